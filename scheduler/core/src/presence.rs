//! Nodes come, fall silent and come back: what is thought of a node, and what it says itself.

use crate::event::{Answer, Order, Record};
use crate::faults::MAX_SAMPLE_DELAY;
use crate::job::Job;
use crate::node::{Node, NodeInfo, NodeRecord};
use crate::node_loss::FENCE_LOSS_TIMEOUT;
use crate::rank_key::RankKey;
use crate::refusal::Refusal;
use crate::state::{Core, Out, reached};
use crate::time::Now;
use crate::timers::Timer;
use firefly_types::{JobId, Nanos, NodeId, Rank};
use std::collections::BTreeSet;
use std::time::Duration;

impl Core {
    /// A node is heard on a stream that never broke. If it had been silent for so long that its
    /// ranks were given up, it has not been told: without a hello nothing else would bring it up.
    pub(crate) fn sign_of_life(&mut self, id: NodeId, now: Now, out: &mut Out) {
        let was_silent = self.nodes.get(&id).is_some_and(|n| !n.heard);
        self.heard(id, now);
        if !was_silent {
            return;
        }
        for (job, rank) in self.ranks_on(id) {
            let Some(owner) = self.jobs.get(&job) else { continue };
            if owner.unproven().any(|s| s.rank == rank) {
                reached!(self, "lost ranks stopped later");
                let order = Order::Stop { key: owner.key_of(rank), grace: Duration::ZERO };
                out.orders.push((id, order));
            }
        }
    }

    pub(crate) fn heard(&mut self, id: NodeId, now: Now) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.last_heard = node.last_heard.max(now.mono);
        if !node.connected || !node.heard {
            (node.connected, node.heard) = (true, true);
            for job in node.jobs() {
                if let Some(attempt) = self.jobs.get_mut(&job).and_then(|job| job.attempts.last_mut()) {
                    attempt.progress_at = now.mono.after(MAX_SAMPLE_DELAY);
                }
            }
            if self.policy.silent_after_ms > 0 {
                let at = node.last_heard.after(Duration::from_millis(self.policy.silent_after_ms));
                self.look_at(id, at);
            }
            self.reindex(id);
        }
    }

    pub(crate) fn gone(&mut self, id: NodeId, now: Now) {
        if !self.nodes.get(&id).is_some_and(|n| n.connected) {
            return;
        }
        if self.policy.silent_after_ms == 0 {
            self.vouch(id, now);
            self.look_at(id, now.mono);
        }
        if let Some(node) = self.nodes.get_mut(&id) {
            node.connected = false;
        }
        self.reindex(id);
    }

    /// Where nobody counts beats, a connection is a sign of life for as long as it lasts.
    pub(crate) fn vouch(&mut self, id: NodeId, now: Now) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|n| n.connected) {
            node.last_heard = node.last_heard.max(now.mono);
        }
    }

    /// Sets a node's timer.
    pub(crate) fn look_at(&mut self, id: NodeId, at: Nanos) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.look_at = at;
            self.timers.set(at, Timer::Silence(id));
        }
    }

    /// A node may have been silent for too long. One timer follows each node; signs of life in
    /// between only move the time at which it looks again.
    pub(crate) fn silence(&mut self, id: NodeId, now: Now, out: &mut Out) {
        let watched = self.policy.silent_after_ms > 0;
        let Some(node) = self.nodes.get_mut(&id).filter(|n| watched || !n.connected) else { return };
        let silence = node.silent(now.mono);
        let shown = Duration::from_millis(self.policy.silent_after_ms);
        let lease = Duration::from_millis(self.policy.agent_lease_ms);
        let fence = self.policy.fence();
        if silence >= shown && node.heard {
            node.heard = false;
            self.reindex(id);
        }
        let early_lease = lease.min(FENCE_LOSS_TIMEOUT);
        if silence >= early_lease {
            self.lose_node(id, silence, now, out);
        }
        if silence >= fence {
            self.fence_node(id, now, out);
        }
        let next = [shown, early_lease, lease, fence].into_iter().filter(|d| *d > silence).min();
        if let (Some(next), Some(node)) = (next, self.nodes.get(&id)) {
            self.look_at(id, node.last_heard.after(next));
        }
    }

    /// Brings the index of free capacity up to date with one node. Whoever changes a node calls it.
    pub(crate) fn reindex(&mut self, id: NodeId) {
        let before = self.capacity.generation;
        let node = self.nodes.get(&id);
        // Which jobs are too large, and which may span zones, goes by the nodes in service.
        let moves = self.capacity.set(id, node);
        let Some(node) = node else { return };
        let grown = self.capacity.generation != before;
        // A claim to a node that is gone has come to nothing.
        let lost = node.claimed_by.is_some() && !node.in_service();
        let group = (grown || lost).then(|| node.record.info.group.clone());
        if let Some(owner) = node.held_for.filter(|_| !node.in_service()) {
            // What the blocked job waits for is gone: it looks for something else.
            for reservation in self.reservations.values_mut().filter(|r| r.job == owner) {
                reservation.stale = true;
            }
            if let Some(group) = self.jobs.get(&owner).map(|j| j.spec.group.clone()) {
                self.wake(&group, false);
            }
        }
        if let Some(group) = group {
            if moves {
                self.expire_easy_reservation(&group);
            }
            self.wake(&group, moves);
        }
    }

    /// Sees to it that there is a record of the node.
    pub(crate) fn know(&mut self, id: NodeId, now: Now) {
        if !self.nodes.contains_key(&id) {
            let record = NodeRecord::new(id);
            self.census.add(&record.info);
            self.nodes.insert(id, Node::new(record, now.mono));
            self.grown = Some(now.mono);
        }
    }

    /// Forgets a node that will not come back. What may still run on it needs its record.
    pub(crate) fn remove_node(&mut self, id: NodeId, out: &mut Out) {
        let Some(node) = self.nodes.get(&id) else { return out.refuse(Refusal::NoNode(id)) };
        if node.connected {
            return out.refuse(Refusal::NotNow(format!(
                "cannot remove {id}: it is connected; stop its agent first"
            )));
        }
        if !node.idle() {
            let jobs: Vec<String> = node.jobs().map(|job| job.to_string()).collect();
            let what = format!(
                "cannot remove {id}: it may still be running {}; if it is powered off, run `ff node off {id}` first",
                jobs.join(", ")
            );
            return out.refuse(Refusal::NotNow(what));
        }
        self.forget_node(id);
        out.records.push(Record::RemoveNode(id));
        out.answer = Some(Answer::Node(id));
    }

    pub(crate) fn forget_node(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.remove(&id) {
            self.census.remove(&node.record.info);
            self.reindex(id);
        }
    }

    /// Brings what we think of a node and what it says together.
    pub(crate) fn hello(
        &mut self,
        id: NodeId,
        info: NodeInfo,
        inventory: &[crate::event::RankReport],
        now: Now,
        out: &mut Out,
    ) {
        self.know(id, now);
        let old = self.nodes.get(&id).map(|n| n.record.info.group.clone()).unwrap_or_default();
        let slices = [old, info.group.clone()].map(|group| (self.time_slices(&group), group));
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.check_request = node.check_request.filter(|_| info.has_check_requests);
        if node.record.info.address != info.address && !node.seats.is_empty() {
            node.record.address_changed_unix_ms = now.unix_ms;
        }
        if node.record.info != info {
            self.census.remove(&node.record.info);
            self.census.add(&info);
            node.record.info = info;
            node.described += 1;
            out.dirty_nodes.insert(id);
            // A new GPU type or feature may suit a waiting job, although no capacity was added.
            self.wake(&slices[1].1, true);
            if slices.iter().any(|(slice, group)| self.time_slices(group) != *slice) {
                self.line_up_again(now);
            }
        }
        self.heard(id, now);
        let reported: BTreeSet<RankKey> = inventory.iter().map(|r| r.key).collect();
        if let Some(node) = self.nodes.get_mut(&id) {
            // Strays that the node no longer knows are over.
            node.strays.retain(|key| reported.contains(key));
        }
        for (job, rank) in self.ranks_on(id) {
            let Some(key) = self.jobs.get(&job).map(|j| j.key_of(rank)) else { continue };
            if !reported.contains(&key) {
                self.absent(id, key, now, out);
            }
        }
        for report in inventory {
            self.report(id, report, true, now, out);
        }
        self.reindex(id);
    }

    /// Ranks of ours that occupy a node.
    pub(crate) fn ranks_on(&self, id: NodeId) -> Vec<(JobId, Rank)> {
        let Some(node) = self.nodes.get(&id) else { return Vec::new() };
        let mut ranks = Vec::new();
        for (job, (seat, ..)) in &node.seats {
            let Some(attempt) = self.jobs.get(job).and_then(Job::attempt) else { continue };
            let slots = attempt.ranks.get(attempt.ranks_of_seat(*seat as usize)).unwrap_or_default();
            ranks.extend(slots.iter().filter(|r| r.state.occupies()).map(|r| (*job, r.rank)));
        }
        ranks
    }
}
