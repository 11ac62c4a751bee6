//! Per-channel update watermarks: an age that can be compared between the replicas of a chain.
//!
//! A client numbers its updates per channel, and each replica stores the last number with the data. A replica commits an
//! update only after all serving replicas have made it durable. So if one replica has committed an update that another
//! member of the same serving set does not hold, that other one has lost writes, for example by a rollback of its disk.

use super::machine::Target;
use firefly_types::{ClientId, SessionEpoch};
use std::collections::BTreeMap;

/// The last updates of one channel on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Watermark {
    /// The client's newest session.
    pub epoch: SessionEpoch,
    /// Sequence number of the last committed update.
    pub committed: u64,
    /// Sequence number of the last durable update, committed or pending.
    pub durable: u64,
}

/// The watermarks of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Watermarks {
    /// Channels of older sessions are not listed, so their absence proves nothing.
    pub oldest: SessionEpoch,
    /// By client and channel.
    pub channels: BTreeMap<(ClientId, u32), Watermark>,
}

impl Watermarks {
    fn lacks(&self, other: &Self, sequence: impl Fn(&Watermark) -> u64) -> bool {
        other.channels.iter().any(|(channel, theirs)| match self.channels.get(channel) {
            Some(ours) => ours.durable < sequence(theirs),
            None => theirs.epoch >= self.oldest && sequence(theirs) > 0,
        })
    }

    /// Whether `other` has committed an update that this replica does not hold.
    pub fn lacks_committed(&self, other: &Self) -> bool {
        self.lacks(other, |mark| mark.committed)
    }

    /// Whether this replica holds every update that `other` holds, committed or pending.
    pub fn covers(&self, other: &Self) -> bool {
        !self.lacks(other, |mark| mark.durable)
    }

    /// Keeps at most `limit` channels, those of the newest sessions.
    fn truncate(&mut self, limit: usize) {
        if self.channels.len() > limit {
            let mut epochs: Vec<SessionEpoch> = self.channels.values().map(|mark| mark.epoch).collect();
            let (_, first_dropped, _) = epochs.select_nth_unstable_by(limit, |a, b| b.cmp(a));
            self.oldest = SessionEpoch(first_dropped.0 + 1).max(self.oldest);
            self.channels.retain(|_, mark| mark.epoch >= self.oldest);
        }
    }
}

impl<B: Clone> Target<B> {
    /// The watermarks of at most `limit` channels.
    pub fn watermarks(&self, limit: usize) -> Watermarks {
        let committed = |(channel, epoch, sequence)| {
            (channel, Watermark { epoch, committed: sequence, durable: sequence })
        };
        let channels = self.records.sequences().map(committed).collect();
        let mut marks = Watermarks { oldest: self.records.oldest(), channels };
        let pending = self.active.values().filter_map(|active| active.pending.as_ref());
        for context in pending.filter(|pending| pending.written.is_some()).map(|pending| &pending.context) {
            if context.request().is_some() {
                let mark = marks.channels.entry((context.client, context.channel)).or_default();
                mark.epoch = mark.epoch.max(context.session_epoch);
                mark.durable = mark.durable.max(context.sequence);
            }
        }
        marks.truncate(limit);
        marks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From (client, which is also its session; committed; durable).
    fn marks(oldest: u64, channels: &[(u64, u64, u64)]) -> Watermarks {
        let channel = |&(client, committed, durable): &(u64, u64, u64)| {
            ((ClientId(client), 0), Watermark { epoch: SessionEpoch(client), committed, durable })
        };
        Watermarks { oldest: SessionEpoch(oldest), channels: channels.iter().map(channel).collect() }
    }

    #[test]
    fn only_a_missing_committed_update_proves_lost_writes() {
        let current = marks(0, &[(1, 5, 6), (2, 3, 3)]);
        let without_pending = marks(0, &[(1, 4, 5), (2, 3, 3)]);
        assert!(!without_pending.lacks_committed(&current) && !without_pending.covers(&current));
        assert!(current.covers(&without_pending));
        assert!(marks(0, &[(1, 4, 4), (2, 3, 3)]).lacks_committed(&current));
        assert!(marks(0, &[(2, 3, 3)]).lacks_committed(&current));
        assert!(marks(2, &[(2, 3, 3)]).covers(&current), "it has expired the first session");
    }

    #[test]
    fn truncation_does_not_look_like_lost_writes() {
        let all = marks(0, &[(1, 5, 5), (2, 3, 3), (3, 9, 9)]);
        let mut newest = all.clone();
        newest.truncate(2);
        assert_eq!(newest, marks(2, &[(2, 3, 3), (3, 9, 9)]));
        assert!(newest.covers(&all) && all.covers(&newest));
    }
}
