//! Node health checks. A critical result cordons the node until the same check passes or an
//! operator uncordons it. Passing checks never lift a manual cordon.

use crate::event::Answer;
use crate::job::Opportunistic;
use crate::node::Node;
use crate::refusal::Refusal;
use crate::state::{Core, Out, reached};
use crate::time::Now;
use firefly_types::NodeId;
use std::collections::BTreeSet;

/// The name under which a node's answer to its [`Node::check_request`] is reported, after the results.
pub const REQUESTED_CHECKS: &str = "requested-checks";
/// Jobs cannot run without their mounts, so this check is exempt from the limit on automatic cordons.
const MOUNT_CHECK: &str = "mount";

impl Node {
    /// Clears all automatic cordons, because an operator has returned the node to service.
    pub(crate) fn trust(&mut self, now: Now) {
        self.record.failed.clear();
        self.record.auto_cordon_unix_ms = 0;
        self.record.trusted_unix_ms = now.unix_ms;
        self.strikes.clear();
        self.check_request = None;
    }

    /// Whether a check result changes the node's state. `failed` is the time at which the failure
    /// began.
    pub fn heeds(&self, check: &str, failed: Option<u64>) -> bool {
        match (failed, self.record.failed.contains_key(check)) {
            // The operator already knew of failures that began before the uncordon.
            (Some(since_unix_ms), false) => since_unix_ms > self.record.trusted_unix_ms,
            (None, is_known) => is_known,
            (Some(_), true) => false,
        }
    }

    /// The reason for the node's cordon, if it has one other than a maintenance window.
    pub fn cordon_reason(&self) -> Option<String> {
        let (check, evidence) = self.record.failed.first_key_value().unzip();
        let failed =
            check.zip(evidence).map(|(check, evidence)| format!("the check {check} failed: {evidence}"));
        self.record.cordon.clone().or(failed)
    }
}

impl Core {
    /// Applies a check result. `failed` holds the evidence and the start time of a failure.
    pub(crate) fn checked(
        &mut self,
        id: NodeId,
        check: String,
        failed: Option<(String, u64)>,
        now: Now,
        out: &mut Out,
    ) {
        let Some(node) = self.nodes.get_mut(&id) else { return out.refuse(Refusal::NoNode(id)) };
        out.answer = Some(Answer::Node(id));
        if check == REQUESTED_CHECKS {
            node.check_request = None;
            return self.reindex(id);
        }
        if !node.heeds(&check, failed.as_ref().map(|(_, since)| *since)) {
            return;
        }
        // A node that is already cordoned does not count towards the limit on automatic cordons.
        let is_exempt = node.cordon_reason().is_some() || check == MOUNT_CHECK;
        if failed.is_some() && !is_exempt {
            if !self.may_cordon(id, now) {
                return;
            }
            self.count_cordon(id, now);
        }
        let Some(node) = self.nodes.get_mut(&id) else { return };
        match failed {
            Some((evidence, _)) => {
                reached!(self, "failed checks");
                node.record.failed.insert(check, evidence);
                if !is_exempt {
                    node.record.auto_cordon_unix_ms = now.unix_ms.max(1);
                }
            }
            None => {
                node.record.failed.remove(&check);
                if node.cordon_reason().is_none() {
                    node.record.auto_cordon_unix_ms = 0;
                    // The node no longer counts towards the limit.
                    self.auto_cordons.retain(|(_, other)| *other != id);
                }
            }
        }
        out.dirty_nodes.insert(id);
        self.reindex(id);
    }

    /// Starts validation jobs on cordoned nodes. Validation jobs for nodes in service wait in the
    /// queue like other jobs.
    pub(crate) fn start_validations(&mut self, now: Now, out: &mut Out) {
        for id in self.validations.clone() {
            let Some(job) = self.jobs.get(&id).filter(|_| self.queue.contains(id)) else {
                self.validations.remove(&id);
                continue;
            };
            let named = job.spec.only_nodes.iter().filter_map(|name| name.parse().ok());
            let nodes: Vec<NodeId> = named.collect::<BTreeSet<_>>().into_iter().collect();
            let known: Vec<&Node> = nodes.iter().filter_map(|id| self.nodes.get(id)).collect();
            let is_free = |node: &&Node| node.connected && node.heard && node.idle();
            let all = known.len() == job.spec.nodes as usize && known.iter().all(is_free);
            if all && job.spec.suspendable && known.iter().any(|node| !node.in_service()) {
                reached!(self, "validations of nodes that are set aside");
                self.start(id, &nodes, Some(Opportunistic::Fill), now, out);
            }
        }
    }

    /// Records a successful validation. Only a manual cordon and the checks that `still` fail keep
    /// the node out of service.
    pub(crate) fn validated(&mut self, id: NodeId, still: &BTreeSet<String>, now: Now, out: &mut Out) {
        let Some(node) = self.nodes.get_mut(&id) else { return out.refuse(Refusal::NoNode(id)) };
        if node.record.auto_cordon_unix_ms > 0 {
            node.record.cordon = None;
        }
        let mut failed = std::mem::take(&mut node.record.failed);
        node.trust(now);
        failed.retain(|check, _| still.contains(check));
        node.record.failed = failed;
        if node.cordon_reason().is_none() {
            self.auto_cordons.retain(|(_, other)| *other != id);
        }
        out.dirty_nodes.insert(id);
        out.answer = Some(Answer::Node(id));
        self.reindex(id);
    }
}

#[cfg(test)]
mod tests {
    use crate::policy_tests::{bench, gang};
    use crate::unit_tests::Bench;
    use crate::{Event, JobSpec, JobState, NodeState, Policy};
    use firefly_types::NodeId;
    use std::collections::BTreeSet;

    const NODE: NodeId = NodeId(1);

    fn check(b: &mut Bench, check: &str, failed: Option<u64>) -> NodeState {
        let failed = failed.map(|since| ("it smokes".to_owned(), since));
        b.step(Event::Checked { node: NODE, check: check.into(), failed });
        b.core.node(NODE).unwrap().state()
    }

    fn cordon(b: &mut Bench, cordon: bool) -> NodeState {
        b.step(Event::Cordon { node: NODE, cordon, reason: "fan".into() });
        b.core.node(NODE).unwrap().state()
    }

    #[test]
    fn a_node_returns_when_the_same_check_passes() {
        let mut b = bench(3, Policy::default());
        let now = b.now.unix_ms;
        assert_eq!(check(&mut b, "disk", Some(now)), NodeState::Cordoned);
        assert_eq!(b.core.node(NODE).unwrap().cordon_reason().unwrap(), "the check disk failed: it smokes");
        assert_eq!(check(&mut b, "memory", None), NodeState::Cordoned, "another one");
        assert_eq!(check(&mut b, "disk", None), NodeState::Ready);
        // The limit allows one of three nodes to be cordoned, and the first no longer counts.
        let failed = Some(("it smokes".to_owned(), now));
        b.step(Event::Checked { node: NodeId(2), check: "disk".into(), failed });
        assert_eq!(b.core.node(NodeId(2)).unwrap().state(), NodeState::Cordoned);
    }

    #[test]
    fn manual_cordon_and_uncordon_override_checks() {
        let mut b = bench(3, Policy::default());
        let now = b.now.unix_ms;
        check(&mut b, "disk", Some(now));
        cordon(&mut b, true);
        assert_eq!(check(&mut b, "disk", None), NodeState::Cordoned, "the person has not taken it back");
        check(&mut b, "disk", Some(now));
        assert_eq!(cordon(&mut b, false), NodeState::Ready);
        assert_eq!(check(&mut b, "disk", Some(now)), NodeState::Ready, "that was known");
        b.wait(1);
        let later = b.now.unix_ms;
        assert_eq!(check(&mut b, "disk", Some(later)), NodeState::Cordoned);
        let validate = |b: &mut Bench, still: &[&str]| {
            let still = still.iter().map(|check| (*check).to_owned()).collect();
            b.step(Event::Validated { node: NODE, still });
            b.core.node(NODE).unwrap().state()
        };
        assert_eq!(validate(&mut b, &["disk"]), NodeState::Cordoned, "it fails all the same");
        assert_eq!(validate(&mut b, &["memory"]), NodeState::Ready);
        cordon(&mut b, true);
        validate(&mut b, &[]);
        assert_eq!(b.core.node(NODE).unwrap().state(), NodeState::Cordoned);
    }

    #[test]
    fn only_validation_jobs_start_on_a_cordoned_node() {
        let mut b = bench(2, Policy::default());
        let now = b.now.unix_ms;
        check(&mut b, "disk", Some(now));
        let named = |validates| JobSpec { only_nodes: vec!["n1".into()], validates, ..gang(1, "a", 0) };
        let [other, job] = [false, true].map(|validates| b.submit_spec(named(validates)));
        assert_eq!((b.state(other), b.state(job)), (JobState::Pending, JobState::Starting));
        b.run(job);
        b.end(job, 0);
        assert_eq!(b.state(job), JobState::Succeeded);
        assert_eq!(b.state(other), JobState::Pending);
        b.step(Event::Validated { node: NODE, still: BTreeSet::new() });
        assert_eq!(b.state(other), JobState::Starting);
    }

    #[test]
    fn automatic_cordons_are_capped_except_for_mounts() {
        for (check, cordoned) in [("disk", 2), ("mount", 10)] {
            let mut b = bench(10, Policy { auto_cordon_percent: 20, ..Policy::default() });
            let since = b.now.unix_ms;
            for node in (1..=10).map(NodeId) {
                let failed = Some(("no answer".to_owned(), since));
                b.step(Event::Checked { node, check: check.into(), failed });
            }
            assert_eq!(b.core.nodes().filter(|n| n.state() == NodeState::Cordoned).count(), cordoned);
        }
    }
}
