//! Detection of disks and network links that are persistently slow.
//!
//! Overload makes every disk slow, and evicting one would make that worse. So a disk or link counts as slow only if it is
//! slow in absolute terms and also far slower than the median of the others, in several measurements in a row.

use crate::faults::{Fault, FaultKind};
use crate::state::{ManagerState, Work};
use firefly_types::{ByteSize, Nanos, NodeId, TargetId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Measurements within `slow_after_ms`.
const STRIKES: u32 = 3;
/// How many times slower than the median a slow part is.
const FACTOR: f64 = 10.0;
/// A disk that does this much work per second while it is busy is never slow. See `DiskHealth::work_bytes`.
const MIN_DISK_RATE: f64 = (10 << 20) as f64;
/// A link whose forwards take less time than this is never slow. Flow control keeps busy links below it.
const MAX_LINK_SECONDS: f64 = 0.25;
/// At most one disk in this many is out of service for being slow, because many at once suggest another cause.
const MAX_SLOW_SHARE: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Slowness {
    /// When the counters below were read.
    since: Nanos,
    disks: BTreeMap<NodeId, (Duration, u64)>,
    forwards: BTreeMap<TargetId, (u64, Duration)>,
    /// Each disk's most recent rate.
    rates: BTreeMap<NodeId, f64>,
    /// Consecutive slow measurements of each node's disk (false) and link (true).
    strikes: BTreeMap<(NodeId, bool), u32>,
}

/// For each part that was measured, the evidence if it was slow.
type Verdicts = Vec<(NodeId, Option<String>)>;

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

impl ManagerState {
    /// Takes a measurement if one is due, and marks the disks that have been slow for long enough.
    pub(crate) fn find_slow_disks(&mut self, work: &mut Work) {
        let elapsed = self.now.since(self.slowness.since);
        if self.timing.slow_after_ms == 0 || elapsed < crate::config::ms(self.timing.slow_after_ms) / STRIKES
        {
            return;
        }
        self.slowness.since = self.now;
        let disks = self.measure_disks(elapsed).into_iter().map(|verdict| (false, verdict));
        for (is_link, (node, evidence)) in
            disks.chain(self.measure_links().into_iter().map(|verdict| (true, verdict)))
        {
            let Some(reason) = evidence.filter(|_| self.fault(node).is_none()) else {
                self.slowness.strikes.remove(&(node, is_link));
                continue;
            };
            let strikes = self.slowness.strikes.entry((node, is_link)).or_default();
            *strikes += 1;
            if *strikes >= STRIKES && self.may_mark_slow() {
                self.slowness.strikes.remove(&(node, is_link));
                self.set_fault(node, Some(Fault { kind: FaultKind::Slow, reason }), work);
            }
        }
    }

    fn may_mark_slow(&self) -> bool {
        let slow = self.nodes.keys().filter(|id| self.fault(**id) == Some(FaultKind::Slow)).count();
        slow < (self.nodes.values().filter(|node| node.role == crate::Role::Storage).count() / MAX_SLOW_SHARE)
            .max(1)
    }

    fn measure_disks(&mut self, elapsed: Duration) -> Verdicts {
        let alive = self.contacts.iter().filter(|(id, _)| self.nodes.get(id).is_some_and(|node| node.alive));
        let counters: BTreeMap<NodeId, (Duration, u64)> =
            alive.map(|(id, c)| (*id, (c.health.busy, c.health.work_bytes))).collect();
        self.slowness.rates.retain(|id, _| counters.contains_key(id));
        let mut measured = Vec::new();
        for (id, (busy, work)) in &counters {
            // The counters begin at zero when a disk is reopened.
            let before = self.slowness.disks.get(id).filter(|before| before.0 < *busy && before.1 <= *work);
            if let Some((busy, work)) = before.map(|before| (*busy - before.0, work - before.1)) {
                let rate = work as f64 / busy.as_secs_f64();
                self.slowness.rates.insert(*id, rate);
                measured.push((*id, rate, busy >= elapsed / 2));
            }
        }
        self.slowness.disks = counters;
        let file_system = |id: NodeId| self.space(id).map(|space| space.file_system_id);
        let judge = |(id, rate, is_busy): (NodeId, f64, bool)| {
            let is_peer = |other: NodeId| {
                other != id && (file_system(id).is_none() || file_system(other) != file_system(id))
            };
            let peers =
                self.slowness.rates.iter().filter(|(other, _)| is_peer(**other)).map(|(_, rate)| *rate);
            let usual = (rate < MIN_DISK_RATE)
                .then(|| median(peers))
                .flatten()
                .filter(|usual| rate * FACTOR < *usual);
            let Some(usual) = usual else { return Some((id, None)) };
            let [own, usual] = [rate, usual].map(|rate| ByteSize(rate as u64));
            is_busy.then(|| {
                (id, Some(format!("the disk is slow: {own}/s while busy, against {usual}/s on other disks")))
            })
        };
        measured.into_iter().filter_map(judge).collect()
    }

    /// The mean time on the network of the forwards between two disks, since the last call.
    fn link_latencies(&mut self) -> BTreeMap<(NodeId, NodeId), f64> {
        let (mut counters, mut sums) = (BTreeMap::new(), BTreeMap::<_, (u64, Duration)>::new());
        for pair in self.chains.values().flat_map(|entry| entry.chain.members.windows(2)) {
            let node = |at: usize| self.owners.get(&pair[at].target).map(|(node, _)| *node);
            let (Some(status), Some(ends)) = (self.current_status(pair[0].target), node(0).zip(node(1)))
            else {
                continue;
            };
            let (calls, time) = status.forwards;
            counters.insert(pair[0].target, status.forwards);
            if let Some(before) =
                self.slowness.forwards.get(&pair[0].target).filter(|before| before.0 < calls)
            {
                let sum = sums.entry(ends).or_default();
                *sum = (
                    sum.0.saturating_add(calls - before.0),
                    sum.1.saturating_add(time.saturating_sub(before.1)),
                );
            }
        }
        self.slowness.forwards = counters;
        sums.into_iter().map(|(ends, (calls, time))| (ends, time.as_secs_f64() / calls as f64)).collect()
    }

    fn measure_links(&mut self) -> Verdicts {
        let latencies = self.link_latencies();
        let Some(usual) = median(latencies.values().copied()) else { return Vec::new() };
        let host = |id: &NodeId| self.nodes.get(id).map(|node| node.domains()[0]);
        // For each node and direction: its peers, and the latencies to those that are slow.
        let mut ends: BTreeMap<NodeId, [(usize, Vec<f64>); 2]> = BTreeMap::new();
        for ((from, to), latency) in &latencies {
            let is_slow = *latency > MAX_LINK_SECONDS.max(usual * FACTOR) && host(from) != host(to);
            for (direction, node) in [from, to].into_iter().enumerate() {
                let (peers, slow) = &mut ends.entry(*node).or_default()[direction];
                *peers += 1;
                slow.extend(is_slow.then_some(*latency));
            }
        }
        // One slow pair does not say which of its ends is the cause.
        let evidence = |((peers, slow), direction): ((usize, Vec<f64>), &str)| {
            let is_cause = slow.len() >= 2 && 4 * slow.len() >= 3 * peers;
            let [own, usual] =
                [median(slow.into_iter()).filter(|_| is_cause)?, usual].map(|seconds| seconds * 1e3);
            Some(format!(
                "its network link is slow: updates {direction} it take {own:.0} ms, against {usual:.0} ms elsewhere"
            ))
        };
        ends.into_iter()
            .map(|(id, both)| (id, both.into_iter().zip(["from", "to"]).find_map(evidence)))
            .collect()
    }
}
