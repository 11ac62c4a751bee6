//! The nodes that have been the straggler in several jobs.

use crate::text::duration;
use firefly_proto::scheduler::{Incident, IncidentKind};
use firefly_types::JobId;
use std::collections::BTreeMap;

/// The time for which a straggler counts against its node.
const WINDOW_MS: u64 = 24 * 3_600_000;
const MIN_JOBS: usize = 2;

/// For each node and job, the time and the slowdown of the latest straggler.
#[derive(Clone, Debug, Default)]
pub struct SlowNodes(BTreeMap<u32, BTreeMap<JobId, (u64, f64)>>);

impl SlowNodes {
    /// Takes an incident of a job with this many nodes.
    pub fn add(&mut self, job: JobId, nodes: u32, incident: &Incident) {
        // Slow computation says something about a node only in comparison with another.
        let blames_node = incident.cause == "node" || (incident.cause == "computation" && nodes > 1);
        if let Some(node) =
            incident.node_id.filter(|_| incident.kind() == IncidentKind::Straggler && blames_node)
        {
            let jobs = self.0.entry(node).or_default();
            jobs.retain(|_, (at, _)| incident.detected_unix_ms.saturating_sub(*at) < WINDOW_MS);
            jobs.insert(job, (incident.detected_unix_ms, incident.slowdown));
        }
    }

    fn slowdowns(&self, node: u32, unix_ms: u64) -> impl Iterator<Item = f64> {
        let jobs = self.0.get(&node).into_iter().flat_map(BTreeMap::values);
        jobs.filter(move |(at, _)| unix_ms.saturating_sub(*at) < WINDOW_MS).map(|(_, slowdown)| *slowdown)
    }

    /// The report for the operator. It names no job, because every user can list the nodes.
    pub fn evidence(&self, node: u32, unix_ms: u64) -> Option<String> {
        let jobs = self.slowdowns(node, unix_ms).count();
        let percent = self.slowdowns(node, unix_ms).fold(0.0, f64::max) * 100.0;
        (jobs >= MIN_JOBS).then(|| {
            format!("it slowed {jobs} jobs down by up to {percent:.0} % in the last {}", duration(WINDOW_MS))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_reported_for_a_day_after_it_slowed_two_jobs() {
        let mut slow = SlowNodes::default();
        let mut add = |job, nodes, cause: &str| {
            let kind = IncidentKind::Straggler.into();
            let incident = Incident {
                kind,
                node_id: Some(3),
                cause: cause.into(),
                slowdown: 0.3,
                ..Incident::default()
            };
            slow.add(JobId(job), nodes, &incident);
            slow.evidence(3, 0)
        };
        for (job, nodes, cause) in
            [(1, 1, "node"), (1, 1, "node"), (2, 2, "data"), (3, 2, "gc"), (4, 1, "computation")]
        {
            assert_eq!(add(job, nodes, cause), None);
        }
        assert_eq!(add(5, 2, "computation").unwrap(), "it slowed 2 jobs down by up to 30 % in the last 24 h");
        assert_eq!((slow.evidence(3, WINDOW_MS), slow.evidence(4, 0)), (None, None));
    }
}
