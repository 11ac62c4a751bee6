//! fs3 in the simulation: mounts that send the writes of ended ranks late, fences, and evidence of faults.

use super::{Check, NODES, SimState, World};
use crate::{EndCause, Event, Exit, REQUESTED_CHECKS, RankKey};
use firefly_types::{AttemptEpoch, JobId, NodeId};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;

/// Its mount ignores fences. It has no buffer, because nothing could protect against that.
pub(super) const NODE_WITHOUT_FENCING: NodeId = NodeId(3);

pub(super) struct Storage {
    rng: ChaCha8Rng,
    unsent: BTreeSet<(NodeId, RankKey)>,
    fenced: BTreeSet<(JobId, AttemptEpoch)>,
}

impl Storage {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed << 32), unsent: BTreeSet::new(), fenced: BTreeSet::new() }
    }

    pub(super) fn refuses(&self, node: NodeId, key: RankKey) -> bool {
        node != NODE_WITHOUT_FENCING && self.fenced.contains(&(key.job, key.epoch))
    }

    pub(super) fn rank_ended(&mut self, node: NodeId, key: RankKey, exit: &mut Exit) {
        exit.has_unsent_writes = node != NODE_WITHOUT_FENCING && self.rng.random_ratio(1, 3);
        self.unsent.extend(exit.has_unsent_writes.then_some((node, key)));
        // These jobs always fail with evidence, as on a damaged file.
        if key.job.0.is_multiple_of(4) && exit.code == Some(0) && exit.preempt_signal == 0 {
            (exit.code, exit.storage_fault) = (Some(1), "EIO".into());
        }
    }

    pub(super) fn power_off(&mut self, node: NodeId) {
        self.unsent.retain(|(on, _)| *on != node);
    }
}

impl World {
    /// Checks the invariants, and lets fs3, an agent or an operator act. `is_settling`: nothing is delayed.
    pub(super) fn act_on_storage(&mut self, is_settling: bool) -> Check {
        self.check_storage()?;
        let Some(storage) = &mut self.storage else { return Ok(()) };
        let mut events = Vec::new();
        for job in self.core.due_fences().filter(|_| is_settling || storage.rng.random_ratio(1, 30)) {
            storage.fenced.insert((job.id, job.epoch()));
            events.push(Event::AttemptFenced { job: job.id, epoch: job.epoch(), is_enforced: true });
        }
        for node in self.core.nodes().filter(|node| node.check_request.is_some() && node.responds()) {
            if is_settling || storage.rng.random_ratio(1, 10) {
                events.push(Event::Checked {
                    node: node.record.id,
                    check: REQUESTED_CHECKS.into(),
                    failed: None,
                });
            }
        }
        let node = NodeId(storage.rng.random_range(1..=NODES));
        if !self.nodes[&node].linked && node != NODE_WITHOUT_FENCING && storage.rng.random_ratio(1, 100) {
            self.see("running nodes declared off");
            events.push(Event::Fenced { node, by: "a mistaken operator".into() });
        }
        for event in events {
            self.step(event, !is_settling)?;
            // As the server does after a fence.
            for id in (1..=NODES).map(NodeId) {
                if self.nodes[&id].linked && self.core.node(id).is_some_and(|node| !node.connected) {
                    self.unlink(id);
                }
            }
        }
        Ok(())
    }

    fn check_storage(&self) -> Check {
        let Some(storage) = &self.storage else { return Ok(()) };
        let running = self.nodes.iter().flat_map(|(id, node)| {
            node.ranks.iter().filter(|(_, rank)| rank.state == SimState::Running).map(|(key, _)| (*id, *key))
        });
        for (node, key) in running.chain(storage.unsent.iter().copied()) {
            let is_replaced = self.ever_prepared.contains_key(&(key.job, AttemptEpoch(key.epoch.0 + 1)));
            if is_replaced && !storage.refuses(node, key) {
                return Err(format!(
                    "a write of {key} on {node} can reach fs3 after the next attempt has started"
                ));
            }
        }
        for job in self.core.jobs().filter(|job| job.saved_step == 0 && job.requeued.is_none()) {
            let excused = job
                .attempts
                .iter()
                .filter(|a| a.cause == Some(EndCause::StorageFault) && a.end_reason.ends_with("EIO"));
            if excused.count() as u64 > self.policy.max_fault_requeues {
                return Err(format!("{} was requeued for storage faults beyond the limit", job.id));
            }
        }
        Ok(())
    }
}
