//! The restart of jobs whose node is lost, and the fences that keep their old attempts from writing to fs3.

use crate::event::Answer;
use crate::fault_actions::NodeLossAction;
use crate::job::{Attempt, Job, RankSlot, RankState};
use crate::node::Node;
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use firefly_types::{AttemptEpoch, JobId, NodeId};
use std::time::Duration;

/// Longer than an agent's restart. With a failover, the other ranks' exit and the fence, a restart takes under a minute.
pub(crate) const FENCE_LOSS_TIMEOUT: Duration = Duration::from_secs(25);

impl Core {
    fn has_fencing(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.record.info.has_fencing)
    }

    /// Whether a fence replaces the proof that the job's ranks on the node have ended.
    fn fence_suffices(&self, job: &Job, node: NodeId) -> bool {
        job.spec.node_loss_action(&self.policy) == NodeLossAction::Fence
            && (self.has_fencing(node) || planted!(self, UnfenceableNodeReleased))
    }

    /// The silence of a node that ends the job's attempt.
    pub(crate) fn loss_timeout(&self, job: &Job, node: NodeId) -> Duration {
        let lease = Duration::from_millis(self.policy.agent_lease_ms);
        if self.fence_suffices(job, node) { lease.min(FENCE_LOSS_TIMEOUT) } else { lease }
    }

    /// Keeps a job off a node that it has lost twice. After one power cut, it would wait beside its idle node.
    pub(crate) fn avoid_if_flapping(&mut self, node: NodeId, id: JobId, now: Now, out: &mut Out) {
        let is_lost = |slot: &RankSlot| match &slot.state {
            RankState::Exited(exit) => exit.code.is_none() && exit.signal.is_none(),
            state => matches!(state, RankState::Lost | RankState::Fenced),
        };
        let is_recent_loss = |attempt: &Attempt| {
            now.unix_ms.saturating_sub(attempt.ended_unix_ms) < self.policy.avoid_ms
                && attempt.ranks.iter().any(|slot| slot.node == node && is_lost(slot))
        };
        if self.jobs.get(&id).is_some_and(|job| job.attempts.iter().rev().skip(1).any(is_recent_loss)) {
            self.avoid(node, id, now, out);
        }
    }

    /// Records that the node may still send writes of the job's newest attempt.
    pub(crate) fn require_fence(&mut self, id: JobId, node: NodeId) {
        let is_possible = self.has_fencing(node) || planted!(self, UnfenceableNodeReleased);
        if let Some(attempt) = self.jobs.get_mut(&id).and_then(|job| job.attempts.last_mut()) {
            attempt.needs_fence |= is_possible;
        }
    }

    pub(crate) fn is_fence_due(&self, job: &Job) -> bool {
        self.unfenced.contains(&job.id) && job.unproven().all(|slot| self.fence_suffices(job, slot.node))
    }

    /// The jobs whose newest attempt fs3 must fence now. The driver answers with [`crate::Event::AttemptFenced`].
    pub fn due_fences(&self) -> impl Iterator<Item = &Job> {
        self.unfenced.iter().filter_map(|id| self.jobs.get(id)).filter(|job| self.is_fence_due(job))
    }

    pub(crate) fn attempt_fenced(
        &mut self,
        id: JobId,
        epoch: AttemptEpoch,
        is_enforced: bool,
        now: Now,
        out: &mut Out,
    ) {
        out.answer = Some(Answer::Job(id));
        let Some(job) = self.jobs.get(&id).filter(|job| job.epoch() == epoch && self.is_fence_due(job))
        else {
            return;
        };
        let lost: Vec<_> =
            job.unproven().filter(|_| is_enforced).map(|slot| (slot.node, job.key_of(slot.rank))).collect();
        for (node, key) in lost {
            // A node that has returned is about to report the end itself.
            if let Some(node) = self.nodes.get_mut(&node).filter(|node| !node.responds()) {
                reached!(self, "ranks released by a fence");
                // The driver closes its stream, so that it lists its ranks before it gets new ones.
                node.connected = false;
                self.set_state(key, RankState::Fenced, now, out);
            }
        }
        if let Some(attempt) = self.jobs.get_mut(&id).and_then(|job| job.attempts.last_mut()) {
            attempt.needs_fence = false;
        }
        let note = match is_enforced {
            true => format!("fs3 has fenced attempt {}", epoch.0),
            false => {
                format!("cannot fence attempt {}: the cluster has no fs3", epoch.0)
            }
        };
        out.notes.push((id, epoch, note));
        out.dirty_jobs.insert(id);
        self.unfenced.remove(&id);
        self.enqueue(id, now, out);
    }

    /// The nodes that may run ranks of the job, and do not respond.
    pub(crate) fn silent_nodes<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Node> {
        let seats = job.attempt().into_iter().flat_map(|attempt| attempt.seats_held());
        seats.filter_map(|seat| self.nodes.get(&seat.node)).filter(|node| !node.responds())
    }

    /// If a node of an unfinished job is lost: that node, and what happens when.
    pub fn node_loss_notice(&self, job: &Job, now: Now) -> Option<String> {
        let node =
            self.silent_nodes(job).min_by_key(|node| node.last_heard).filter(|_| !job.state.is_final())?;
        let (id, silence) = (node.record.id, node.silent(now.mono));
        // Agents need a moment to find a new leader.
        if silence < Duration::from_millis(self.policy.silent_after_ms) {
            return None;
        }
        let is_lost = job.unproven().any(|slot| slot.node == id);
        let can_fence = self.fence_suffices(job, id) && (!is_lost || job.attempt()?.needs_fence);
        let left = |timeout: Duration| timeout.saturating_sub(silence).as_secs();
        let outcome = match left(self.loss_timeout(job, id)) {
            seconds if job.stop.is_some() || job.spec.no_requeue => format!("ends in {seconds} s"),
            0 if can_fence => "restarts as soon as fs3 has fenced this attempt".into(),
            seconds if can_fence => format!("is fenced and restarts in {seconds} s"),
            _ => format!("restarts in {} s, or after `ff node off {id}`", left(self.policy.fence())),
        };
        Some(format!(
            "{id} is lost (no heartbeat for {} s): unless it returns, the job {outcome}",
            silence.as_secs()
        ))
    }
}
