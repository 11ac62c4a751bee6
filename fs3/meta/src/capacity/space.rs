//! Disk space for buffered writes.
//!
//! A buffered write succeeds before storage has seen it, so a full disk would show only at `close`. The metadata server
//! therefore divides the free space among the clients once a second. A client that has used its grant sends each write to
//! storage before it returns.

use super::unlinked::Unlinked;
use crate::clock::Clock;
use crate::error::MetaError;
use crate::limits::MAX_SMALL;
use crate::schema::Tally;
use firefly_control::{Link, Space, fetch_space};
use firefly_proto::meta::SpaceGrant;
use firefly_store::Kv;
use firefly_types::{ClientId, Nanos, lock};
use std::collections::HashSet;
use std::sync::Mutex;
use std::time::Duration;

/// Time between two usage reports from the manager.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// All clients share one such part of the free space, and those that write share another. A grant is based on figures that
/// are up to three reports old, and the grants of three reports must fit together.
const GRANT_DIVISOR: u64 = 8;

/// Disks count as nearly full while less than this fraction of their space is free.
const MIN_FREE_DIVISOR: u64 = 10;

/// How many bytes must be freed before the disks no longer count as nearly full.
pub(crate) fn missing_bytes(disks: Space) -> u64 {
    ((disks.used + disks.free) / MIN_FREE_DIVISOR).saturating_sub(disks.free)
}

#[derive(Default)]
pub(crate) struct DiskSpace(Mutex<State>);

#[derive(Default)]
struct State {
    report: Option<Report>,
    /// The free space with the disks' margins, which are never granted.
    total_free_bytes: Option<u64>,
    /// Clients that wrote since this report arrived, and between it and the one before.
    writers: HashSet<ClientId>,
    earlier_writers: usize,
    /// Time from a deletion until its space is free.
    free_delay: Duration,
    pending_free_until: Nanos,
}

#[derive(Clone, Copy)]
struct Report {
    number: u64,
    free_bytes: u64,
    clients: usize,
}

impl DiskSpace {
    /// The share of a client that polls. `None`: the free space is unknown.
    pub(crate) fn grant(&self, client: ClientId, is_writing: bool) -> Option<SpaceGrant> {
        let mut state = lock(&self.0);
        let report = state.report?;
        let share = |clients: usize| report.free_bytes / GRANT_DIVISOR / clients.max(1) as u64;
        let mut bytes = share(report.clients);
        if is_writing {
            state.writers.insert(client);
            bytes += share(state.writers.len().max(state.earlier_writers));
        }
        Some(SpaceGrant { report: report.number, bytes })
    }

    /// Records a usage report, whose free space is divided among `clients`.
    pub(crate) fn set_report(&self, number: u64, free_bytes: u64, clients: usize) {
        let mut state = lock(&self.0);
        state.report = Some(Report { number, free_bytes, clients });
        state.earlier_writers = std::mem::take(&mut state.writers).len();
    }

    /// The bytes that can still be written to replicated files, if that is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        lock(&self.0).total_free_bytes
    }

    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        lock(&self.0).total_free_bytes = Some(bytes);
    }

    pub(crate) fn set_free_delay(&self, delay: Duration) {
        lock(&self.0).free_delay = delay;
    }

    /// Notes a committed change. Small deletions are ignored: lock files would keep writers waiting on a full disk.
    pub(crate) fn note_freed(&self, usage: &Tally, clock: &dyn Clock) {
        if usage.all.bytes < -(MAX_SMALL as i64) {
            let mut state = lock(&self.0);
            state.pending_free_until = clock.monotonic().after(state.free_delay);
        }
    }

    /// Whether a writer that finds the disks full should wait for the space of deleted data.
    pub(crate) fn has_pending_free(&self, kv: &dyn Kv, clock: &dyn Clock) -> Result<bool, MetaError> {
        // In this order: a file that is removed in between is found by the second check.
        let kept = Unlinked::of_brief_readers().next_page(&kv.begin(), |_| true)?.unwrap_or_default();
        Ok(kept.iter().any(|file| file.length > MAX_SMALL as u64)
            || clock.monotonic() < lock(&self.0).pending_free_until)
    }
}

/// Passes the grantable and the free bytes of each usage report to `report`. Without new reports the grants run out, and clients write through.
pub(crate) async fn run(manager: &Link, report: impl Fn(u64, u64)) {
    loop {
        match fetch_space(manager).await {
            Ok(space) => space.grantable_bytes.into_iter().for_each(|bytes| report(bytes, space.free_bytes)),
            Err(error) => tracing::debug!(%error, "cannot get disk usage from the manager"),
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_clients_do_not_slow_a_writer_down() {
        let space = DiskSpace::default();
        assert_eq!(space.grant(ClientId(1), true), None);
        space.set_report(1, 8_000_000, 1000);
        let bytes = |client, is_writing| space.grant(ClientId(client), is_writing).unwrap().bytes;
        assert_eq!([bytes(1, false), bytes(2, true), bytes(3, true)], [1000, 1_001_000, 501_000]);
    }
}
