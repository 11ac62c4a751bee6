//! Disk space for buffered writes.
//!
//! A buffered write succeeds before storage has seen it, so a full disk would show only at `close`. The metadata server
//! therefore divides the free space among the clients once a second. A client that has used its grant sends each write to
//! storage before it returns.

use crate::error::MetaError;
use crate::limits::MAX_SMALL;
use crate::meta::Meta;
use crate::readers::BRIEF_READERS;
use crate::reservations::kept_for_readers;
use crate::schema::{Tally, keys};
use firefly_control::{Link, Manager};
use firefly_proto::meta::SpaceGrant;
use firefly_proto::mgmtd::{GetRoutingRequest, PublicState, RoutingTable};
use firefly_types::{ClientId, Nanos, lock};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time between two usage reports from the manager.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes of each disk that are never granted. They absorb writes that do not spread evenly over the chains.
const DISK_MARGIN: u64 = 128 << 20;

/// All clients share one such part of the free space, and those that write share another. A grant is based on figures that
/// are up to three reports old, and the grants of three reports must fit together.
const GRANT_DIVISOR: u64 = 8;

#[derive(Default)]
pub(crate) struct DiskSpace(Mutex<State>);

#[derive(Default)]
struct State {
    report: Option<Report>,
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
}

impl Meta {
    /// Takes a usage report: the bytes that can be written before the first chain is nearly full.
    pub fn set_free_space(&self, free_bytes: u64) {
        let report = Report { number: self.clock.tick(), free_bytes, clients: self.recaller.clients().len() };
        let mut state = lock(&self.space.0);
        state.report = Some(report);
        state.earlier_writers = std::mem::take(&mut state.writers).len();
    }

    /// Sets how long it takes until the space of deleted data is free.
    pub fn set_free_delay(&self, delay: Duration) {
        lock(&self.space.0).free_delay = delay;
    }

    /// Notes a committed change. Small deletions are ignored: lock files would keep writers waiting on a full disk.
    pub(crate) fn note_freed(&self, usage: &Tally) {
        if usage.all.bytes < -(MAX_SMALL as i64) {
            let mut state = lock(&self.space.0);
            state.pending_free_until = self.clock.monotonic().after(state.free_delay);
        }
    }

    /// Whether a writer that finds the disks full should wait for the space of deleted data.
    pub(crate) fn has_pending_free(&self) -> Result<bool, MetaError> {
        // In this order: a file that is removed in between is found by the second check.
        let (kept, _) =
            self.snapshot(|op| kept_for_readers(op, &keys::client_sessions(BRIEF_READERS).0, |_| true))?;
        Ok(kept.iter().any(|file| file.length > MAX_SMALL as u64)
            || self.clock.monotonic() < lock(&self.space.0).pending_free_until)
    }
}

/// Bytes that can be written evenly to all replicated chains before a disk has only its margin left. `None`: no target has
/// reported yet.
fn grantable(table: &RoutingTable) -> Option<u64> {
    let coded: HashSet<u32> =
        table.chains.iter().filter(|chain| chain.coding.is_some()).map(|chain| chain.chain_id).collect();
    let (mut chains, mut disks) = (HashSet::new(), HashMap::new());
    for target in &table.targets {
        if target.state() != PublicState::Serving
            || target.capacity_bytes == 0
            || coded.contains(&target.chain_id)
        {
            continue;
        }
        chains.insert(target.chain_id);
        // Servers of the first release name no disk.
        let disk = if target.disk_id == 0 { (0, target.node_id) } else { (target.disk_id, 0) };
        let (free, replicas) = disks.entry(disk).or_insert((u64::MAX, 0));
        *free = target.capacity_bytes.saturating_sub(target.used_bytes).min(*free);
        *replicas += 1;
    }
    let per_chain =
        disks.values().map(|(free, replicas)| free.saturating_sub(DISK_MARGIN) / replicas).min()?;
    Some(per_chain.saturating_mul(chains.len() as u64))
}

/// Fetches usage reports until `stop`. Without new ones the grants run out, and clients write through.
pub(crate) async fn run(meta: Arc<Meta>, manager: Link, stop: CancellationToken) {
    let reports = async {
        loop {
            match manager.get_routing(GetRoutingRequest::default()).await {
                Ok(table) => grantable(&table).into_iter().for_each(|bytes| meta.set_free_space(bytes)),
                Err(error) => tracing::debug!(%error, "cannot get disk usage from the manager"),
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(reports).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::TargetInfo;

    /// Targets as (chain, disk, free bytes beyond the margin, state).
    fn grantable_of(targets: &[(u32, u64, u64, PublicState)]) -> Option<u64> {
        let targets = targets.iter().map(|&(chain_id, disk_id, free, state)| TargetInfo {
            chain_id,
            disk_id,
            capacity_bytes: DISK_MARGIN + free,
            state: state.into(),
            ..TargetInfo::default()
        });
        grantable(&RoutingTable { targets: targets.collect(), ..RoutingTable::default() })
    }

    #[test]
    fn the_fullest_serving_disk_limits_all_grants() {
        let (up, down) = (PublicState::Serving, PublicState::Offline);
        assert_eq!(
            grantable_of(&[(1, 7, 600, up), (1, 7, 600, up), (2, 7, 600, up), (2, 7, 600, up)]),
            Some(300)
        );
        assert_eq!(
            grantable_of(&[(1, 7, 600, up), (1, 8, 10, up), (2, 7, 600, up), (2, 9, 600, up)]),
            Some(20)
        );
        assert_eq!(grantable_of(&[(1, 7, 600, up), (1, 8, 0, up)]), Some(0));
        assert_eq!(grantable_of(&[(1, 7, 600, up), (1, 8, 0, down)]), Some(600));
        assert_eq!(grantable_of(&[]), None);
    }

    #[test]
    fn idle_clients_do_not_slow_a_writer_down() {
        let space = DiskSpace::default();
        assert_eq!(space.grant(ClientId(1), true), None);
        lock(&space.0).report = Some(Report { number: 1, free_bytes: 8_000_000, clients: 1000 });
        let bytes = |client, is_writing| space.grant(ClientId(client), is_writing).unwrap().bytes;
        assert_eq!([bytes(1, false), bytes(2, true), bytes(3, true)], [1000, 1_001_000, 501_000]);
    }
}
