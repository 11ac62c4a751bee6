//! How much of the log a leader keeps in memory for members that are catching up.
//!
//! A member that has received a snapshot still needs every entry written since the snapshot was taken. Raft leaves the
//! state `Snapshot` as soon as the delivery is reported. If those entries are compacted then, it sends another snapshot,
//! and under steady writes that repeats forever.

use raft::{Progress, ProgressState};

/// Log bytes that are kept for a member that lags without a recent snapshot.
const MAX_BACKLOG_BYTES: usize = 256 << 20;

/// The index of the last entry that a member has, or will have once it has installed its snapshot.
pub(crate) fn acquired_index(progress: &Progress) -> u64 {
    match progress.state {
        ProgressState::Snapshot => progress.pending_snapshot,
        ProgressState::Probe => progress.next_idx.saturating_sub(1),
        ProgressState::Replicate => progress.matched,
    }
}

#[derive(Default)]
pub(crate) struct Retention {
    /// Log bytes in memory when the last snapshot was delivered; 0 once no member lags.
    backlog_at_delivery: usize,
}

impl Retention {
    pub(crate) fn snapshot_delivered(&mut self, log_bytes: usize) {
        self.backlog_at_delivery = log_bytes;
    }

    /// The index up to which to compact: `wanted`, or less for the slowest of the responsive members.
    ///
    /// The limit grows with the backlog of a snapshot's transfer, so that a large store can catch up too. Installing the
    /// snapshot may take as long again.
    pub(crate) fn compaction_index(&mut self, wanted: u64, slowest: Option<u64>, log_bytes: usize) -> u64 {
        let limit = MAX_BACKLOG_BYTES + 2 * self.backlog_at_delivery;
        match slowest.filter(|index| *index < wanted) {
            Some(index) if log_bytes <= limit => return index,
            Some(index) => tracing::warn!(
                index,
                log_bytes,
                "a member of the store's group is slower than the writes and will need a snapshot: check its disk and network"
            ),
            None => {}
        }
        self.backlog_at_delivery = 0;
        wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_kept_for_a_lagging_member_up_to_a_limit_that_covers_its_snapshot() {
        let (mut retention, large) = (Retention::default(), 2 * MAX_BACKLOG_BYTES);
        assert_eq!(retention.compaction_index(9, None, 0), 9);
        assert_eq!(retention.compaction_index(9, Some(12), 0), 9);
        assert_eq!(retention.compaction_index(9, Some(3), MAX_BACKLOG_BYTES), 3);
        assert_eq!(retention.compaction_index(9, Some(3), large), 9);
        retention.snapshot_delivered(large);
        assert_eq!(retention.compaction_index(9, Some(3), 2 * large), 3);
        assert_eq!(retention.compaction_index(9, Some(9), 2 * large), 9);
        assert_eq!(
            retention.compaction_index(9, Some(3), large),
            9,
            "the allowance ends when the member has caught up"
        );
    }
}
