//! What those behind the head may ask for.
//!
//! The head of a group may have to wait for hours, until jobs that nobody displaces are over. Who stands
//! behind it need not wait as long: one of them at a time may ask others to give way, too. (More at a time
//! made no wait shorter in simulations, and cost more.) Its terms are stricter than the head's, whose wait must
//! not grow:
//!
//! * only a job that can give way itself, within its quota, and only while the head has to wait anyway;
//! * only from those who go after it in the line: who fills the head's nodes is nobody's prey for that alone;
//! * only if all that it needs comes free within a grace. Until then only the head may take its nodes, and it
//!   starts on these very nodes;
//! * on nodes that the head waits for, or that stand by, it fills like everybody else, and leaves when the
//!   head can start.

use crate::amount::Amount;
use crate::capacity::Kept;
use crate::job::Opportunistic;
use crate::node::Node;
use crate::pass_state::Claim;
use crate::policy::Backfill;
use crate::preempt::Grip;
use crate::queue::{ClassId, ShapeId};
use crate::quota::Owner;
use crate::state::{Core, Out, reached};
use crate::time::Now;
use crate::timers::Timer;
use firefly_types::{JobId, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Time after which a shape that nobody can give way to is looked at again.
const LOOKS_AGAIN: Duration = Duration::from_secs(60);

impl Core {
    /// Whether a job behind the head of a group may ask others to give way now.
    pub(crate) fn may_claim(&self, group: &str) -> bool {
        self.policy.backfill == Backfill::Opportunistic
            && !self.policy.preemption.is_empty()
            && self.reservations.get(group).is_some_and(|r| !r.waits.is_empty())
            && !self.claims.values().any(|c| c.group == group)
    }

    /// Asks others to give way for a job behind the head, if that lets it start. Returns whether a job like it
    /// need not ask again for a while.
    pub(crate) fn claim(&mut self, id: JobId, now: Now, out: &mut Out) -> bool {
        self.jobs.settle();
        let Some(job) = self.jobs.get(&id) else { return false };
        if self.own_limits(job, false).is_err() {
            return false;
        }
        let occupants = self.occupants(id, true, now);
        let plan = match occupants.is_empty() {
            true => None,
            false => self.plan_besides(id, &occupants, &BTreeSet::new(), 0, now),
        };
        let Some(plan) = plan.filter(|p| !self.in_several_zones(&p.nodes)) else {
            return true;
        };
        // Something came free since it was offered what is: it starts in the next round.
        if plan.occupants.is_empty() {
            return false;
        }
        if !self.quota_allows(id, &Owner::of(job), self.held_on(job, plan.nodes.iter())) {
            return false;
        }
        reached!(self, "claims");
        let group = job.spec.group.clone();
        let mut nodes: Vec<NodeId> = plan.nodes.into_iter().collect();
        self.sort_by_place(&mut nodes);
        // Twice the grace: who does not leave in time is ended, and that takes a moment.
        let grace = self.longest_grace(plan.occupants.iter().map(|o| &o.job)).unwrap_or_default();
        let until = now.mono.after(2 * grace + Duration::from_secs(1));
        for node in &nodes {
            if let Some(n) = self.nodes.get_mut(node) {
                n.claimed_by = Some(id);
                self.reindex(*node);
            }
        }
        self.claims.insert(id, Claim { group, nodes, until });
        self.timers.set(until, Timer::Claim(id));
        for victim in plan.occupants.iter().filter(|o| o.grip == Grip::Loose) {
            self.displace(victim.job, id, now, out);
        }
        false
    }

    /// Shapes of jobs that may ask now: nobody else of theirs has in vain lately.
    pub(crate) fn claimants(&mut self, group: &str, now: Now) -> Option<Vec<ShapeId>> {
        self.asked.retain(|_, at| now.mono < at.after(LOOKS_AGAIN));
        let able = self.queue.shapes(group).filter(|(id, s)| s.suspendable && !self.asked.contains_key(id));
        let able: Vec<ShapeId> = able.map(|(id, _)| id).collect();
        (!able.is_empty()).then_some(able)
    }

    /// Nobody can give way to this job, so to none of its shape that stands behind it.
    pub(crate) fn asked_in_vain(&mut self, class: ClassId, now: Now) {
        if let Some(shape) = self.queue.shape_of(class) {
            self.asked.insert(shape, now.mono);
        }
    }

    /// Ends a claim; its nodes are open again.
    pub(crate) fn drop_claim(&mut self, id: JobId) {
        let Some(claim) = self.claims.remove(&id) else { return };
        for node in claim.nodes {
            if let Some(n) = self.nodes.get_mut(&node).filter(|n| n.claimed_by == Some(id)) {
                n.claimed_by = None;
                self.reindex(node);
            }
        }
        // Its nodes may count as standbys again. The capacity index does not track that.
        if self.policy.standbys(&claim.group) > 0 {
            self.tried.clear();
            self.wake(&claim.group, false);
        }
    }

    /// It has lasted too long.
    pub(crate) fn claim_over(&mut self, id: JobId, now: Now) {
        if self.claims.get(&id).is_some_and(|c| c.until <= now.mono) {
            reached!(self, "claims given up");
            self.drop_claim(id);
        }
    }

    /// Starts those whose nodes are free, and drops claims that have come to nothing.
    pub(crate) fn settle_claims(&mut self, group: &str, now: Now, out: &mut Out) {
        let ids: Vec<JobId> =
            self.claims.iter().filter(|(_, c)| c.group == group).map(|(id, _)| *id).collect();
        let starts = self.reservations.get(group).is_some_and(|r| r.waits.is_empty());
        for id in ids {
            let (Some(job), Some(claim)) = (self.jobs.get(&id), self.claims.get(&id)) else { continue };
            let nodes = || claim.nodes.iter().filter_map(|n| self.nodes.get(n));
            let free = |n: &Node| n.has_room(&job.spec.request(), job.spec.whole());
            let serves = |n: &Node| n.in_service() && n.record.info.group == group;
            // Once the head has only to wait for those who leave already, its nodes are its own.
            let taken = starts && nodes().any(|n| n.held_for.is_some());
            if taken || !self.queue.contains(id) || !nodes().all(serves) {
                self.drop_claim(id);
                continue;
            }
            if !nodes().all(free) {
                continue;
            }
            let nodes = claim.nodes.clone();
            let owner = Owner::of(job);
            let may = self.own_limits(job, false).is_ok()
                && self.quota_allows(id, &owner, self.held_on(job, nodes.iter()));
            if !may {
                self.drop_claim(id);
                continue;
            }
            reached!(self, "claims fulfilled");
            let fills = self.fills(id, group, &nodes).then_some(Opportunistic::Fill);
            self.start(id, &nodes, fills, now, out);
        }
    }

    /// Whether a job that starts on these nodes has to leave them on demand: they are the head's, or must stand
    /// by.
    fn fills(&self, id: JobId, group: &str, nodes: &[NodeId]) -> bool {
        if nodes.iter().filter_map(|n| self.nodes.get(n)).any(|n| n.held_for.is_some()) {
            return true;
        }
        let standbys = self.policy.standbys(group) as usize;
        let idle = || self.capacity.idle(group, &Amount::default(), Kept::Open);
        standbys > 0 && idle() + self.filled(id, group, standbys).len() < standbys
    }
}
