//! Capacity summary per node group: what is used, reserved, free and unavailable.

use crate::amount::Amount;
use crate::forecast::Forecast;
use crate::job::{JobState, Stage};
use crate::node::{Node, NodeState};
use crate::state::Core;
use crate::time::Now;
use firefly_types::JobId;
use std::collections::BTreeMap;

/// A group's resources by use. Each GPU, slot, core and byte is in exactly one category.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// Used by running jobs.
    pub used: Amount,
    /// Used by jobs that are starting, suspending or stopping.
    pub in_transition: Amount,
    /// Free, but reserved for the next job.
    pub reserved: Amount,
    /// Free and unreserved.
    pub free: Amount,
    /// Free on cordoned nodes, including those under maintenance.
    pub cordoned: Amount,
    /// All resources of lost nodes.
    pub lost: Amount,
}

/// The summary of one node group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    /// Its resources by use.
    pub share: Share,
    /// The number of nodes.
    pub nodes: usize,
    /// The number of nodes in service.
    pub ready: usize,
    /// The number of idle nodes in service.
    pub idle: usize,
    /// The number of idle nodes reserved for the next job.
    pub reserved: usize,
    /// The number of idle nodes that the policy reserves for restarts after failures.
    pub standbys: usize,
    /// The number of jobs that wait only for resources.
    pub waiting: usize,
    /// The job at the head of the queue, for which nodes are reserved.
    pub head: Option<JobId>,
}

impl Core {
    /// The summary of each group. It visits every node once.
    pub fn overview(&self) -> BTreeMap<String, Pool> {
        let mut pools: BTreeMap<String, Pool> = BTreeMap::new();
        for node in self.nodes.values() {
            let group = &node.record.info.group;
            if !pools.contains_key(group) {
                pools.insert(group.clone(), Pool::default());
            }
            if let Some(pool) = pools.get_mut(group) {
                self.add_to(pool, node);
            }
        }
        for group in self.queue.groups() {
            pools.entry(group.clone()).or_default();
        }
        for (group, pool) in &mut pools {
            pool.waiting = self.queue.classes_of(group).map(|(.., jobs)| jobs).sum();
            pool.head = self.heads.get(group).copied().filter(|head| self.queue.contains(*head));
            pool.standbys = self.policy.standbys(group) as usize;
        }
        pools
    }

    fn add_to(&self, pool: &mut Pool, node: &Node) {
        let state = node.state();
        let all = node.record.info.amount();
        pool.nodes += 1;
        let share = &mut pool.share;
        if state == NodeState::Lost {
            share.lost = share.lost.plus(&all);
            return;
        }
        let mut rest = all;
        let shared = Amount {
            gpus: u32::try_from(node.shared_gpus(|_| false).len()).unwrap_or(0),
            ..Amount::default()
        };
        (rest, share.used) = (rest.minus(&shared), share.used.plus(&shared));
        for (job, (_, amount, _)) in &node.seats {
            // An exclusive job uses the whole node.
            let held = if node.whole == Some(*job) { rest } else { *amount };
            rest = rest.minus(&held);
            let stage = self.jobs.get(job).and_then(|job| job.attempt()).map(|attempt| attempt.stage);
            let part = if stage == Some(Stage::Running) { &mut share.used } else { &mut share.in_transition };
            *part = part.plus(&held);
        }
        let is_kept = node.held_for.is_some() || node.claimed_by.is_some();
        if state == NodeState::Ready {
            pool.ready += 1;
            pool.idle += usize::from(node.idle());
            pool.reserved += usize::from(node.idle() && is_kept);
        }
        let part = match state {
            NodeState::Ready if is_kept => &mut share.reserved,
            NodeState::Ready => &mut share.free,
            _ => &mut share.cordoned,
        };
        *part = part.plus(&rest);
    }

    /// The pending jobs of a group that the forecast reaches, and then the other queued jobs as the policy's rules sort
    /// them now, which predicts nothing.
    pub fn queue_order(&self, group: &str, forecast: &Forecast, now: Now) -> Vec<JobId> {
        let mut jobs = self.queue.in_order(group, |user| self.users.turn(user, now.mono).rounded());
        let is_waiting = |id: &JobId| {
            self.waiting.contains(id)
                && self.job(*id).is_some_and(|job| job.state == JobState::Pending && job.spec.group == group)
        };
        jobs.extend(forecast.keys().copied().filter(is_waiting));
        jobs.sort_by_cached_key(|id| forecast.get(id).map_or(u32::MAX, |start| start.position));
        jobs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Policy;
    use crate::unit_tests::{Bench, spec};
    use crate::{Event, JobSpec, NodeInfo};
    use firefly_types::NodeId;

    #[test]
    fn each_resource_is_in_exactly_one_category() {
        let mut b = Bench::with(Policy::default(), &[]);
        for node in 1..=5 {
            let info = NodeInfo { slots: 8, cores: 16, gpus: 4, ..NodeInfo::default() };
            b.join(node, info, Vec::new());
        }
        let gang = b.submit_spec(spec(2, 1, 0, 0));
        b.run(gang);
        let part = b.submit_spec(JobSpec { gpus_per_node: 1, cores_per_node: 2, ..spec(1, 1, 0, 0) });
        b.step(Event::Cordon { node: NodeId(5), cordon: true, reason: "fan".into() });
        let waits = b.submit_spec(spec(3, 1, 0, 0));
        b.submit_spec(spec(4, 1, 0, 0));
        let pool = b.core.overview().remove("").unwrap();
        let gpus = |of: &Amount| of.gpus;
        let share = &pool.share;
        assert_eq!(
            (gpus(&share.used), gpus(&share.in_transition), gpus(&share.cordoned)),
            (8, 1, 4),
            "{pool:#?}"
        );
        assert_eq!(gpus(&share.reserved) + gpus(&share.free), 7, "{pool:#?}");
        let parts =
            [&share.used, &share.in_transition, &share.reserved, &share.free, &share.cordoned, &share.lost];
        let sum = parts.into_iter().fold(Amount::default(), |sum, part| sum.plus(part));
        assert_eq!((sum.gpus, sum.slots, sum.cores), (20, 40, 80));
        assert_eq!((pool.nodes, pool.ready, pool.idle, pool.waiting), (5, 4, 1, 2));
        assert_eq!(pool.head, Some(waits));
        assert!(b.core.job(part).unwrap().attempt().is_some());
        b.step(Event::Gone { node: NodeId(4) });
        b.pass(std::time::Duration::from_secs(600), &[1, 2, 3, 5]);
        assert_eq!(gpus(&b.core.overview()[""].share.lost), 4);
    }

    #[test]
    fn queue_order_follows_the_policy_and_user_ranks() {
        let mut b = Bench::with(Policy::default(), &[1]);
        let mut submit = |user: &str, priority, user_rank| {
            b.submit_spec(JobSpec { user: user.into(), user_rank, ..spec(1, 1, priority, 0) })
        };
        submit("ann", 0, 0);
        let (low, second, first, high) =
            (submit("ann", 0, 2), submit("ann", 5, 1), submit("ann", 5, 0), submit("bob", 9, 0));
        assert_eq!(b.core.queue_order("", &Forecast::new(), b.now), [high, first, second, low]);
        assert_eq!(b.core.queue_order("none", &Forecast::new(), b.now), []);
    }
}
