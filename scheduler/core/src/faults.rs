//! Faults of nodes and what follows: whom to blame, whom to keep away, when to stop trusting the
//! alarm; maintenance; the breakers of loops.

use crate::event::{Answer, Fault, Maintenance, Record};
use crate::fault_actions::{HangAction, Observation};
use crate::job::{EndCause, Job, RankState, Stage};
use crate::node::Node;
use crate::refusal::Refusal;
use crate::state::{Core, Out, planted, reached};
use crate::text::duration;
use crate::time::Now;
use crate::timers::Timer;
use firefly_types::{AttemptEpoch, JobId, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Activity is sampled every few seconds, so the next sample gets this much time beyond the progress timeout.
pub(crate) const MAX_SAMPLE_DELAY: Duration = Duration::from_secs(10);

impl Core {
    pub(crate) fn cordon(&mut self, id: NodeId, cordon: bool, reason: String, now: Now, out: &mut Out) {
        let Some(node) = self.nodes.get_mut(&id) else { return out.refuse(Refusal::NoNode(id)) };
        node.record.cordon = cordon.then_some(reason);
        node.record.auto_cordon_unix_ms = 0;
        if !cordon {
            node.trust(now);
        }
        out.dirty_nodes.insert(id);
        out.answer = Some(Answer::Node(id));
        self.reindex(id);
    }

    pub(crate) fn health(
        &mut self,
        id: NodeId,
        fault: Fault,
        critical: bool,
        evidence: &str,
        now: Now,
        out: &mut Out,
    ) {
        let Some(node) = self.nodes.get(&id) else { return out.refuse(Refusal::NoNode(id)) };
        out.answer = Some(Answer::Node(id));
        let jobs: Vec<JobId> = node.jobs().collect();
        let reason = format!("{fault:?} fault of {id}: {evidence}");
        if !critical {
            // Without a job it is one more look at the same thing: strikes count by job.
            for job in jobs {
                self.blame(id, job, &reason, now, out);
            }
            return;
        }
        for job in jobs {
            self.blame(id, job, &reason, now, out);
            self.begin_end(job, fault.cause(), reason.clone(), now, out);
        }
        self.auto_cordon(id, &reason, now, out);
    }

    /// Nothing runs on the node: what we thought of it is over.
    pub(crate) fn fenced(&mut self, id: NodeId, by: &str, now: Now, out: &mut Out) {
        let Some(node) = self.nodes.get_mut(&id) else { return out.refuse(Refusal::NoNode(id)) };
        node.connected = false;
        node.heard = false;
        node.strays.clear();
        out.answer = Some(Answer::Node(id));
        self.reindex(id);
        for (job, rank) in self.ranks_on(id) {
            let Some(owner) = self.jobs.get(&job) else { continue };
            let (key, was_lost) = (owner.key_of(rank), owner.unproven().any(|slot| slot.rank == rank));
            // The declaration can be wrong.
            self.require_fence(job, id);
            self.set_state(key, RankState::Fenced, now, out);
            out.dirty_jobs.insert(job);
            if !was_lost {
                let reason = format!("{by} reports that {id} is powered off; rank {} ran there", rank.0);
                self.avoid(id, job, now, out);
                self.begin_end(job, EndCause::NodeLost, reason, now, out);
            }
        }
    }

    /// A node did a job harm: the job stays away from it for a while, and a node that harms several
    /// jobs is set aside.
    pub(crate) fn blame(&mut self, id: NodeId, job: JobId, reason: &str, now: Now, out: &mut Out) {
        self.avoid(id, job, now, out);
        let window = Duration::from_millis(self.policy.strike_window_ms);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.strikes.retain(|(at, other)| now.mono.since(*at) < window && *other != job);
        node.strikes.push((now.mono, job));
        if node.strikes.len() >= self.policy.strikes && self.policy.strikes > 0 {
            let reason =
                format!("{} jobs failed on this node; the last failure: {reason}", node.strikes.len());
            self.auto_cordon(id, &reason, now, out);
        }
    }

    /// Keeps a job off a node for `avoid_ms`, if it fits elsewhere.
    pub(crate) fn avoid(&mut self, id: NodeId, job: JobId, now: Now, out: &mut Out) {
        let until = now.unix_ms.saturating_add(self.policy.avoid_ms);
        if let Some(owner) = self.jobs.get_mut(&job) {
            owner.avoid.retain(|_, until| *until > now.unix_ms);
            owner.avoid.insert(id, until);
            while owner.avoid.len() > self.policy.max_avoided_nodes {
                let Some(oldest) = owner.avoid.iter().min_by_key(|(_, u)| **u).map(|(n, _)| *n) else {
                    break;
                };
                owner.avoid.remove(&oldest);
            }
            out.dirty_jobs.insert(job);
            let at = now.mono.after(Duration::from_millis(self.policy.avoid_ms));
            self.timers.set(at, Timer::Memory(job));
        }
    }

    /// Whether a node may be set aside without a person. Many alarms at a time mean that the checker or the switch is
    /// broken, not the nodes.
    pub(crate) fn may_cordon(&mut self, id: NodeId, now: Now) -> bool {
        let window = Duration::from_millis(self.policy.auto_cordon_window_ms);
        while self.auto_cordons.front().is_some_and(|(at, _)| now.mono.since(*at) >= window) {
            self.auto_cordons.pop_front();
        }
        let Some(node) = self.nodes.get(&id) else { return false };
        let same_group = |n: &Node| n.record.info.group == node.record.info.group;
        let same_leaf = |n: &Node| same_group(n) && n.record.info.place == node.record.info.place;
        let cordoned = |same: &dyn Fn(&Node) -> bool| {
            let others = self.auto_cordons.iter().filter(|(_, n)| *n != id);
            others.filter(|(_, n)| self.nodes.get(n).is_some_and(same)).count()
        };
        let most = |percent: u32, all: usize| (all * percent as usize / 100).max(1);
        let (group, leaf) = self.census.like(&node.record.info);
        let within = cordoned(&same_group) < most(self.policy.auto_cordon_percent, group)
            && cordoned(&same_leaf) < most(self.policy.auto_cordon_leaf_percent, leaf);
        if !within {
            reached!(self, "capped cordons");
        }
        within || planted!(self, AutoCordonUncapped)
    }

    /// A node was set aside without a person: each counts once.
    pub(crate) fn count_cordon(&mut self, id: NodeId, now: Now) {
        self.auto_cordons.retain(|(_, other)| *other != id);
        self.auto_cordons.push_back((now.mono, id));
    }

    /// Sets a node aside without a person, within limits.
    pub(crate) fn auto_cordon(&mut self, id: NodeId, reason: &str, now: Now, out: &mut Out) {
        if self.nodes.get(&id).is_none_or(|n| n.record.cordon.is_some()) || !self.may_cordon(id, now) {
            return;
        }
        reached!(self, "auto cordons");
        if let Some(node) = self.nodes.get_mut(&id) {
            node.record.cordon = Some(reason.to_owned());
            node.record.auto_cordon_unix_ms = now.unix_ms.max(1);
        }
        self.count_cordon(id, now);
        out.dirty_nodes.insert(id);
        self.reindex(id);
    }

    pub(crate) fn progress(
        &mut self,
        id: JobId,
        epoch: AttemptEpoch,
        step: u64,
        saved: bool,
        now: Now,
        out: &mut Out,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(attempt) = job.attempts.last_mut().filter(|a| a.epoch == epoch) else { return };
        if !matches!(attempt.stage, Stage::Running | Stage::Suspending) {
            return;
        }
        if step > attempt.step {
            attempt.step = step;
            attempt.progress_at = now.mono;
        }
        if saved {
            attempt.saved_at = now.mono;
            if let Some(suspend) = &mut attempt.suspend {
                suspend.saved = Some(step);
            }
            if step > job.saved_step {
                job.saved_step = step;
                job.no_progress = 0;
                job.fault_requeues = 0;
                out.dirty_jobs.insert(id);
            }
        }
    }

    pub(crate) fn observed(
        &mut self,
        id: JobId,
        epoch: AttemptEpoch,
        observation: Observation,
        now: Now,
        out: &mut Out,
    ) {
        let (ignores_epoch, ignores_action) =
            (planted!(self, StaleHangAccepted), planted!(self, HangActionIgnored));
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let restarts = job.spec.hang_action(&self.policy) == HangAction::Restart || ignores_action;
        let Some(attempt) = job.attempts.last_mut().filter(|a| a.epoch == epoch || ignores_epoch) else {
            return;
        };
        match observation {
            Observation::Activity { step } if attempt.stage == Stage::Running => {
                attempt.observed_step = attempt.observed_step.max(step);
                attempt.progress_at = now.mono.after(MAX_SAMPLE_DELAY);
            }
            Observation::FailureStep(step) if attempt.stage != Stage::Ended => attempt.failure_step = step,
            Observation::Stall if attempt.stage == Stage::Running => self.stalled(id, now, out),
            Observation::Hang { node, reason } if attempt.stage == Stage::Running && restarts => {
                reached!(self, "restarts after hangs");
                // Most hangs are the program's fault, so the node gets no strike.
                if let Some(node) = node {
                    self.avoid(node, id, now, out);
                }
                self.begin_end(id, EndCause::Hang, reason, now, out);
            }
            _ => {}
        }
    }

    pub(crate) fn progress_timeout(&mut self, id: JobId, epoch: AttemptEpoch, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id) else { return };
        let Some(attempt) = job.attempt().filter(|a| a.epoch == epoch && a.stage == Stage::Running) else {
            return;
        };
        let limit = Duration::from_millis(job.spec.progress_timeout_ms);
        if limit.is_zero() {
            return;
        }
        if now.mono.since(attempt.progress_at) < limit {
            return self.watch_attempt(id, now);
        }
        // A silent node cannot report progress. Its return restarts the timeout.
        if self.silent_nodes(job).next().is_some() {
            return self.timers.set(now.mono.after(limit), Timer::Progress(id, epoch));
        }
        let step = if attempt.step > 0 { attempt.step } else { attempt.observed_step };
        let reason = format!("no progress for {} s after step {step}", limit.as_secs());
        self.begin_end(id, EndCause::Hang, reason, now, out);
    }

    pub(crate) fn time_limit(&mut self, id: JobId, epoch: AttemptEpoch, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id).filter(|j| j.epoch() == epoch) else { return };
        let running = job.attempt().is_some_and(|a| matches!(a.stage, Stage::Running | Stage::Suspending));
        let limit = job.spec.time_limit_ms;
        // The main role's limit ends all roles.
        if running && limit > 0 && !job.spec.is_side_role() && job.ran(now.mono) >= job.time_limit_ms() {
            let reason = format!("it reached its time limit of {}", duration(limit));
            self.begin_end(id, EndCause::TimeLimit, reason, now, out);
        }
    }

    pub(crate) fn demote(&mut self, id: JobId, epoch: AttemptEpoch, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id).filter(|j| j.epoch() == epoch && !j.state.is_final()) else {
            return;
        };
        let (ran, roles) = (job.ran(now.mono), job.role_ids());
        let rule =
            self.policy.demotions.iter().find(|r| r.from == job.priority && ran >= r.after_ms).copied();
        if let Some(rule) = rule.filter(|_| !job.spec.is_side_role()) {
            reached!(self, "demotions");
            let text = format!(
                "its priority was lowered to {} after {} of running",
                rule.to,
                duration(ran / 1_000 * 1_000)
            );
            out.notes.push((id, epoch, text));
            roles.for_each(|role| self.change_order(role, now, out, |j| j.priority = rule.to));
            self.watch_attempt(id, now);
        }
    }

    pub(crate) fn maintain(&mut self, window: Maintenance, now: Now, out: &mut Out) {
        if window.until_unix_ms <= window.from_unix_ms || window.until_unix_ms <= now.unix_ms {
            let what = "invalid maintenance window: its end must be after its start and in the future";
            return out.refuse(Refusal::Invalid(what.into()));
        }
        if let Some(unknown) = window.nodes.iter().find(|n| !self.nodes.contains_key(n)) {
            return out.refuse(Refusal::NoNode(*unknown));
        }
        if let Some(Err(refusal)) = (!window.team.is_empty()).then(|| self.check_new_reservation(&window)) {
            return out.refuse(refusal);
        }
        let id = window.id;
        if let Some(old) = self.windows.insert(id, window.clone()) {
            self.close_window(&old);
        }
        out.records.push(Record::Maintenance(window));
        out.answer = Some(Answer::Site);
        self.window_timer(id, now, out);
    }

    pub(crate) fn cancel_maintenance(&mut self, id: u32, out: &mut Out) {
        let Some(window) = self.windows.remove(&id) else { return out.refuse(Refusal::NoMaintenance(id)) };
        self.close_window(&window);
        out.records.push(Record::RemoveMaintenance(id));
        out.answer = Some(Answer::Site);
        self.forget_tries();
    }

    fn close_window(&mut self, window: &Maintenance) {
        for node in &window.nodes {
            if self.nodes.get_mut(node).is_some_and(|n| n.maintenance.remove(&window.id)) {
                self.reindex(*node);
            }
        }
    }

    /// A window comes near, opens or closes.
    pub(crate) fn window_timer(&mut self, id: u32, now: Now, out: &mut Out) {
        let Some(window) = self.windows.get(&id).cloned() else { return };
        let lead = window.from_unix_ms.saturating_sub(self.policy.maintenance_lead_ms);
        let edges = [lead, window.from_unix_ms, window.until_unix_ms];
        if let Some(next) = edges.into_iter().find(|at| *at > now.unix_ms) {
            let at = now.mono.after(Duration::from_millis(next - now.unix_ms));
            self.timers.set(at, Timer::Maintenance(id));
        }
        self.forget_tries();
        if !window.team.is_empty() {
            // The nodes stay in service, so nothing else makes the waiting jobs plan again.
            self.drop_reservations(|_| true);
            Vec::from_iter(self.claims.keys().copied()).into_iter().for_each(|job| self.drop_claim(job));
        }
        if now.unix_ms >= window.until_unix_ms {
            self.windows.remove(&id);
            self.close_window(&window);
            out.records.push(Record::RemoveMaintenance(id));
        } else if now.unix_ms >= window.from_unix_ms && !window.team.is_empty() {
            self.begin_reservation(&window, now, out);
        } else if now.unix_ms >= window.from_unix_ms {
            reached!(self, "maintenance windows");
            for node in &window.nodes {
                let Some(n) = self.nodes.get_mut(node).filter(|n| !n.maintenance.contains(&id)) else {
                    continue;
                };
                n.maintenance.insert(id);
                let jobs: Vec<JobId> = n.jobs().collect();
                self.reindex(*node);
                for job in jobs {
                    // The others finish first: the window opens for them when they end.
                    if self.jobs.get(&job).is_some_and(|j| j.spec.suspendable) {
                        let colon = if window.reason.is_empty() { "" } else { ": " };
                        let reason = format!("maintenance of {node}{colon}{}", window.reason);
                        self.suspend(job, reason, false, now, out);
                    }
                }
            }
        }
    }

    /// Nodes on which the job could run into a maintenance window that it cannot give way to.
    pub(crate) fn closing_nodes(&self, job: &Job, now: Now) -> BTreeSet<NodeId> {
        let mut closing = BTreeSet::new();
        for window in self.windows.values().filter(|window| !window.admits(job)) {
            let is_reserved = !window.team.is_empty() && now.unix_ms >= window.from_unix_ms;
            let near = now.unix_ms.saturating_add(self.policy.maintenance_lead_ms) >= window.from_unix_ms;
            let left = job.unused_limit_ms();
            let in_time =
                job.spec.time_limit_ms > 0 && now.unix_ms.saturating_add(left) <= window.from_unix_ms;
            if (is_reserved && !planted!(self, ReservedNodesShared))
                || (near && !in_time && !job.spec.suspendable)
            {
                closing.extend(&window.nodes);
            }
        }
        closing
    }

    /// Nodes that a job must not get within its team's quotas.
    pub(crate) fn barred_nodes(&self, job: &Job, now: Now) -> BTreeSet<NodeId> {
        let mut barred = self.closed_nodes(job, now);
        barred.append(&mut self.over_quota_nodes(job));
        barred
    }

    /// Nodes that a job must not get: a window closes them, it has named others, or they cannot run its image.
    pub(crate) fn closed_nodes(&self, job: &Job, now: Now) -> BTreeSet<NodeId> {
        let mut barred = self.closing_nodes(job, now);
        if !job.spec.reservation.is_empty() {
            let outside = self.nodes_not_reserved_for(&job.spec.reservation, now);
            barred.extend(outside.unwrap_or_else(|| self.nodes.keys().copied().collect()));
        }
        // The census saves most jobs a visit to every node.
        if job.spec.names_nodes()
            || (job.spec.container.is_some() && self.census.has_nodes_without_images(&job.spec.group))
            || (job.spec.needs_current_agent() && self.census.has_outdated_agents(&job.spec.group))
        {
            barred.extend(self.nodes.values().filter(|n| !job.spec.wants(n)).map(|n| n.record.id));
        }
        barred
    }
}
