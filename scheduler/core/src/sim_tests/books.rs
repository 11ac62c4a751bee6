//! The judge's own books: what the core promises, computed from what it decided, not from what it
//! remembers.

use super::world::{Check, Seen};
use crate::*;
use firefly_types::{AttemptEpoch, JobId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// What was seen so far.
#[derive(Default)]
pub(crate) struct Books {
    pub(super) stop_promised: BTreeSet<JobId>,
    /// Jobs that people hold, with the newest attempt at that time: it goes on.
    pub(super) held: BTreeMap<JobId, AttemptEpoch>,
    pub(super) finals: BTreeMap<JobId, JobState>,
    /// The job whose requeue request is being processed.
    pub(super) requeue_asked: Option<JobId>,
    /// Requeued jobs, with the attempt that the request ended.
    pub(super) requeue_promised: BTreeMap<JobId, AttemptEpoch>,
    /// Every final state that a job has had. A requeued job may have several.
    outcomes: BTreeMap<JobId, Vec<JobState>>,
    /// Jobs that have run.
    started: BTreeSet<JobId>,
    /// Each job's dependencies, and whether one of them is enough.
    dependencies: BTreeMap<JobId, (Vec<Dependency>, bool)>,
    /// Each array job's index.
    indices: BTreeMap<JobId, u32>,
    /// Each job's run time when it was last requeued.
    time_used: BTreeMap<JobId, (AttemptEpoch, u64)>,
    /// Jobs of each array, by the first of them.
    arrays: BTreeMap<JobId, BTreeSet<JobId>>,
    /// Newest attempt that the books know of each job.
    epochs: BTreeMap<JobId, AttemptEpoch>,
    /// When each attempt's barrier opened, as ordered.
    running_since: BTreeMap<(JobId, AttemptEpoch), u64>,
    /// Attempts that were asked to give way.
    asked: BTreeSet<(JobId, AttemptEpoch)>,
    /// What jobs that are gone used, by day, user and group.
    gone: BTreeMap<(u32, String, String), Usage>,
    /// Attempts whose end has been checked for a retry.
    ended: BTreeSet<(JobId, AttemptEpoch)>,
    /// Cordons without a person: when, and which.
    cordons: Vec<(u64, NodeId)>,
}

/// A new attempt stays off the nodes of other teams, and within its team's budget and GPU quotas.
fn within_team_rules(core: &Core, job: &Job, attempt: &Attempt, now: Now) -> Check {
    // A role that restarts alone keeps the nodes that it had.
    if job.spec.is_side_role() && attempt.epoch.0 > 1 {
        return Ok(());
    }
    let name = core.policy().team_of(&job.spec.user);
    for window in core.maintenance().filter(|w| !w.team.is_empty() && w.team != name) {
        if window.from_unix_ms <= now.unix_ms && attempt.seats.iter().any(|s| window.nodes.contains(&s.node))
        {
            return Err(format!("{} starts on the nodes of {window:?}", job.id));
        }
    }
    let Some(team) = core.policy().teams.get(name) else { return Ok(()) };
    let thousandths = |attempt: &Attempt, gpu_type: &str| {
        let model = |node| core.node(node).map_or("", |node| &node.record.info.gpu_type);
        let seats =
            attempt.seats_held().filter(|s| gpu_type == "*" || model(s.node).eq_ignore_ascii_case(gpu_type));
        seats.map(|seat| seat.amount.gpus * 1_000 + seat.amount.partial_gpu()).sum::<u32>()
    };
    if team.budget_gpu_hours == Some(0) && thousandths(attempt, "*") > 0 {
        return Err(format!("{} gets GPUs without a budget", job.id));
    }
    for (gpu_type, quota) in team.gpus.iter().filter(|_| attempt.opportunistic.is_none()) {
        let attempts = core.jobs().filter(|j| team.users.contains_key(&j.spec.user)).filter_map(Job::attempt);
        let held: u32 =
            attempts.filter(|a| a.opportunistic.is_none()).map(|a| thousandths(a, gpu_type)).sum();
        if thousandths(attempt, gpu_type) > 0 && held > quota * 1_000 {
            return Err(format!("with {}, the team holds {held} thousandths of {gpu_type}", job.id));
        }
    }
    Ok(())
}

impl Books {
    /// Judges one step of the core.
    pub(super) fn after_step(&mut self, core: &Core, now: Now, decisions: &[Decision]) -> Check {
        for decision in decisions {
            if let Decision::Order { order: Order::Start { key, .. }, .. } = decision
                && key.rank.0 == 0
            {
                self.running_since.entry((key.job, key.epoch)).or_insert(now.unix_ms);
            }
        }
        self.starts(core, now)?;
        self.retries(core, decisions)?;
        self.displacements(core, now, decisions)?;
        self.zones(core)?;
        self.accounts(core)
    }

    /// No job is restarted after too many failures at one step.
    fn retries(&mut self, core: &Core, decisions: &[Decision]) -> Check {
        for decision in decisions {
            let Decision::Persist(Record::Job(job)) = decision else { continue };
            let has_ended = job.attempt().is_some_and(|attempt| attempt.stage == Stage::Ended);
            if !has_ended || !self.ended.insert((job.id, job.epoch())) {
                continue;
            }
            let is_repeated = |attempt: &&Attempt| {
                matches!(attempt.cause, Some(EndCause::RankFailed | EndCause::Hang))
                    && (attempt.step, attempt.failure_step) == (0, Some(7))
                    && Some(attempt.epoch) > job.requeued.map(|(epoch, _)| epoch)
            };
            let failures = job.attempts.iter().rev().take_while(is_repeated).count() as u64;
            if (1..=failures).contains(&core.policy().max_same_step_failures) && !job.state.is_final() {
                return Err(format!("{} is restarted after {failures} failures at one step", job.id));
            }
        }
        Ok(())
    }

    /// New attempts of this step: within quota, gangs whole, in the zones that they may span.
    fn starts(&mut self, core: &Core, now: Now) -> Check {
        let mut fresh = Vec::new();
        for job in core.jobs() {
            let epoch = job.epoch();
            if epoch.0 > 0 && self.epochs.insert(job.id, epoch) < Some(epoch) {
                fresh.push(job);
            }
        }
        for job in fresh {
            let Some(attempt) = job.attempt().filter(|a| a.stage == Stage::Preparing) else { continue };
            within_team_rules(core, job, attempt, now)?;
            if attempt.opportunistic.is_some() {
                continue;
            }
            let (mut nodes, mut gpus) = (0, 0);
            for other in core.jobs() {
                let same = other.spec.user == job.spec.user
                    && other.spec.group == job.spec.group
                    && other.priority == job.priority;
                let Some(a) = other.attempt().filter(|a| same && a.opportunistic.is_none()) else { continue };
                for seat in a.seats.iter().filter(|s| s.returned_unix_ms == 0) {
                    nodes += u32::from(other.spec.exclusive || other.spec.largest() > 1);
                    gpus += seat.amount.gpus;
                }
            }
            let quota = core.policy().quotas.iter().rfind(|q| q.user == job.spec.user || q.user == "*");
            let own = core.policy().quotas.iter().rfind(|q| q.user == job.spec.user).or(quota);
            if let Some(q) = own
                && (q.nodes.is_some_and(|n| nodes > n) || q.gpus.is_some_and(|n| gpus > n))
            {
                return Err(format!("{} holds {nodes} nodes and {gpus} GPUs of {q}", job.spec.user));
            }
        }
        Ok(())
    }

    /// Nobody gives way in vain, or too early.
    fn displacements(&mut self, core: &Core, now: Now, decisions: &[Decision]) -> Check {
        for decision in decisions {
            let Decision::Order { order: Order::Suspend { key, .. }, .. } = decision else { continue };
            let Some(job) = core.job(key.job) else { continue };
            let Some(attempt) = job.attempt() else { continue };
            let reason = attempt.suspend.as_ref().map(|s| s.reason.as_str()).unwrap_or_default();
            let winner = reason.split(' ').next().and_then(|w| w.parse::<JobId>().ok());
            // Repeated orders after a reconnection were judged when they were first given.
            let first = attempt.suspend.as_ref().is_some_and(|s| s.since == now.mono)
                && key.rank.0 == 0
                && self.asked.insert((key.job, key.epoch));
            let Some(winner) = winner.filter(|_| first && reason.ends_with("needs its nodes")) else {
                continue;
            };
            if let Some(since) = self.running_since.get(&(key.job, key.epoch))
                && attempt.opportunistic.is_none()
                && attempt.running_since.0 > 0
                && now.unix_ms.saturating_sub(*since) < core.policy().quantum_ms
            {
                return Err(format!("{} gives way after {} ms", key.job, now.unix_ms - since));
            }
            let Some(waiting) = core.job(winner) else {
                return Err(format!("{winner} displaces and is gone"));
            };
            let held: Vec<&Node> =
                core.nodes().filter(|n| n.held_for == Some(winner) || n.claimed_by == Some(winner)).collect();
            // What stands by afterwards may have to come free, too.
            let standbys = core.policy().groups.get(&waiting.spec.group).map_or(0, |g| g.standbys as usize);
            let want = waiting.spec.nodes as usize;
            let most = core.roles(waiting).map(|role| role.spec.nodes as usize).sum::<usize>();
            let fits = (want..=most + standbys).contains(&held.len());
            if waiting.state == JobState::Pending && !fits {
                return Err(format!(
                    "{} gives way to {winner}, which has {} of {} nodes then; the heads are {:?}; {:#?}",
                    key.job,
                    held.len(),
                    waiting.spec.nodes,
                    core.heads,
                    core.why(winner, now)
                ));
            }
            for node in held.iter().filter(|_| waiting.spec.whole() && waiting.spec.role.is_none()) {
                for other in node.jobs().filter_map(|j| core.job(core.main_role(j))) {
                    let leaving =
                        other.attempt().is_some_and(|a| matches!(a.stage, Stage::Suspending | Stage::Ending));
                    if !leaving {
                        return Err(format!(
                            "{} gives way to {winner}, but {} stays on {}",
                            key.job, other.id, node.record.id
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn zones(&self, core: &Core) -> Check {
        let spans = |job: &&Job| {
            let seats = job.attempt().into_iter().flat_map(|a| &a.seats);
            let zones: BTreeSet<&str> = seats
                .clone()
                .filter_map(|s| core.node(s.node))
                .map(|n| n.record.info.place.zone.as_str())
                .collect();
            zones.len() > 1 && seats.into_iter().any(|s| s.returned_unix_ms == 0)
        };
        let crossing: Vec<JobId> = core.jobs().filter(spans).map(|j| j.id).collect();
        if crossing.len() > core.policy().cross_zone_jobs as usize {
            return Err(format!("{crossing:?} span zones at a time"));
        }
        Ok(())
    }

    /// What users are charged is the sum of the intervals.
    fn accounts(&mut self, core: &Core) -> Check {
        for job in core.jobs() {
            // Of older attempts the record has forgotten the seats.
            if job.attempts.first().is_some_and(|a| a.epoch.0 > 1) {
                continue;
            }
            let mut sum = Usage::default();
            for attempt in &job.attempts {
                for seat in attempt.seats.iter().filter(|s| s.returned_unix_ms > 0) {
                    let ms = seat.returned_unix_ms - attempt.started_unix_ms;
                    let fills_node = job.spec.whole() || (job.spec.largest() > 1 && seat.milli == 1_000);
                    sum.add(&Usage::of(&seat.amount, fills_node, ms));
                }
            }
            if sum != job.days.total() {
                return Err(format!("{} is charged {:?}, its seats say {sum:?}", job.id, job.days));
            }
        }
        Ok(())
    }

    /// The scheduler starts again from what is durable: cordons that people have lifted since are
    /// forgotten.
    pub(super) fn crashed(&mut self, durable: &BTreeSet<NodeId>) {
        self.cordons.retain(|(_, n)| durable.contains(n));
    }

    /// An account became durable: it never shrinks.
    pub(super) fn account_durable(&mut self, account: &AccountRecord) -> Check {
        let used = account.used;
        let key = (account.day, account.user.clone(), account.group.clone());
        let before = self.gone.insert(key, used).unwrap_or_default();
        if used.node_ms < before.node_ms || used.slot_ms < before.slot_ms {
            return Err(format!("the account of {} has shrunk from {before:?} to {used:?}", account.user));
        }
        Ok(())
    }

    /// A person has removed a node: its cordon counts no more.
    pub(super) fn node_removed(&mut self, id: NodeId) {
        self.cordons.retain(|(_, node)| *node != id);
    }

    /// A node's record became durable.
    pub(super) fn node_durable(&mut self, core: &Core, node: &NodeRecord, now: Now) -> Check {
        if node.auto_cordon_unix_ms != now.unix_ms {
            return Ok(());
        }
        let policy = core.policy();
        self.cordons.retain(|(at, n)| {
            now.unix_ms.saturating_sub(*at) < policy.auto_cordon_window_ms && *n != node.id
        });
        self.cordons.push((now.unix_ms, node.id));
        let most = (core.nodes().count() * policy.auto_cordon_percent as usize / 100).max(1);
        if self.cordons.len() > most {
            return Err(format!(
                "{} nodes were cordoned without a person, {most} may be",
                self.cordons.len()
            ));
        }
        Ok(())
    }

    /// A record became durable.
    pub(super) fn durable(&mut self, job: &Job, seen: &mut Seen) -> Check {
        self.dependencies.entry(job.id).or_insert_with(|| (job.spec.after.clone(), job.spec.any_dependency));
        if let Some((first, index)) = job.array {
            self.arrays.entry(first).or_default().insert(job.id);
            self.indices.insert(job.id, index);
        }
        if job.attempts.iter().any(|attempt| attempt.running_unix_ms > 0) {
            self.started.insert(job.id);
        }
        self.requeues(job)?;
        if let Some(before) = self.finals.get(&job.id).filter(|s| **s != job.state) {
            return Err(format!("{} was {before:?} and became {:?}", job.id, job.state));
        }
        let mut see = |what| *seen.entry(what).or_default() += 1;
        if job.state.is_final() && self.finals.insert(job.id, job.state).is_none() {
            self.outcomes.entry(job.id).or_default().push(job.state);
            see(match job.state {
                JobState::Succeeded => "successes",
                JobState::Failed => "failures",
                _ => "stops",
            });
        }
        if job.state == JobState::Held {
            see("held jobs");
        }
        let Some(attempt) = job.attempt() else { return Ok(()) };
        if attempt.epoch.0 > 1 && attempt.stage == Stage::Preparing {
            see("restarts");
        }
        if attempt.ranks.iter().any(|r| r.state == RankState::Fenced) {
            see("fenced ranks");
        }
        if attempt.stage == Stage::Ended {
            see(match attempt.cause {
                Some(EndCause::NodeLost) => "lost nodes",
                Some(EndCause::StartTimeout) => "start timeouts",
                Some(EndCause::Suspended) => "ends by suspension",
                Some(EndCause::SuspendForced) => "ends by force",
                Some(EndCause::GpuFault | EndCause::NetworkFault) => "ends by GPU or network",
                Some(EndCause::StorageFault | EndCause::HostFault) => "ends by storage or host",
                Some(EndCause::Hang) => "hangs",
                Some(EndCause::TimeLimit) => "time limits",
                Some(EndCause::RankFailed) => "failed ranks",
                Some(EndCause::Completed | EndCause::Stopped) | None => "other ends",
            });
        }
        Ok(())
    }

    /// A requeued job runs again, with its whole time limit. Only a requeue reopens a finished job.
    fn requeues(&mut self, job: &Job) -> Check {
        if self.requeue_asked == Some(job.main_role())
            && !job.state.is_final()
            && self.finals.remove(&job.id).is_some()
        {
            self.stop_promised.remove(&job.id);
            self.held.remove(&job.id);
        }
        let has_ended_by_itself =
            matches!(job.state, JobState::Succeeded | JobState::Failed) && !job.dependency_failed;
        let is_promised = self.requeue_promised.get(&job.id) == Some(&job.epoch());
        if is_promised
            && (has_ended_by_itself
                || (job.attempt().is_some() && !job.requeue && job.requeued.is_none() && job.stop.is_none()))
        {
            return Err(format!("{} was requeued and is {:?} without a new attempt", job.id, job.state));
        }
        if let Some((epoch, _)) = job.requeued.filter(|(epoch, _)| *epoch == job.epoch()) {
            self.time_used.insert(job.id, (epoch, job.ran_ms));
        }
        let timed_out = job.attempt().is_some_and(|attempt| attempt.cause == Some(EndCause::TimeLimit));
        if let Some((epoch, before)) = self.time_used.get(&job.id).filter(|_| timed_out && !job.requeue)
            && job.epoch() > *epoch
            && job.ran_ms - before < job.spec.time_limit_ms
        {
            return Err(format!("{} timed out {} ms after it was requeued", job.id, job.ran_ms - before));
        }
        Ok(())
    }

    /// Whether a dependency of `job` has been satisfied at some time.
    fn is_satisfied(&self, job: JobId, d: &Dependency) -> bool {
        let named = BTreeSet::from([d.job]);
        let all = self.arrays.get(&d.job).filter(|_| !d.only).unwrap_or(&named);
        let index =
            self.indices.get(&job).filter(|_| d.corresponding && !d.only && self.arrays.contains_key(&d.job));
        let partner = all.iter().find(|other| index.is_some() && self.indices.get(*other) == index);
        let others: Vec<&JobId> = partner.map_or_else(|| all.iter().collect(), |partner| vec![partner]);
        let had = |other: &JobId, is: &dyn Fn(JobState) -> bool| {
            self.outcomes.get(other).is_some_and(|states| states.iter().copied().any(is))
        };
        let is_decided = |other: &&JobId| match d.after {
            After::Success => had(other, &|state| state == JobState::Succeeded),
            After::End => {
                had(other, &|_| true) || (d.start_delay_ms.is_some() && self.started.contains(*other))
            }
        };
        others.iter().all(is_decided)
            && (!d.failure || others.iter().any(|other| had(other, &|state| state != JobState::Succeeded)))
    }

    /// A rank of this job is ordered to prepare.
    pub(super) fn prepared(&self, key: RankKey) -> Check {
        let job = key.job;
        if self.stop_promised.contains(&job) {
            return Err(format!("{job} is prepared although it was stopped"));
        }
        if self.held.get(&job).is_some_and(|epoch| key.epoch > *epoch) {
            return Err(format!("{job} is prepared although it is held"));
        }
        if let Some((all, any)) = self.dependencies.get(&job).filter(|(all, _)| !all.is_empty()) {
            let satisfied = all.iter().filter(|d| self.is_satisfied(job, d)).count();
            if satisfied < if *any { 1 } else { all.len() } {
                return Err(format!("{job} is prepared although it depends on {all:?}"));
            }
        }
        Ok(())
    }
}
