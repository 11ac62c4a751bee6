//! Why a job is where it is, and the smallest change that would let it go on.
//!
//! The answer is computed from the same functions that decide: the obstacle that keeps a job out
//! of the queue, the block that keeps a queued job from starting, and the plan by which its nodes
//! would come free.

use crate::amount::Amount;
use crate::capacity::Kept;
use crate::fit::Block;
use crate::job::{Attempt, EndCause, Job, JobState, RankState};
use crate::node::{Node, NodeState};
use crate::preempt::Grip;
use crate::quota::{self, Owner};
use crate::reserve::Plan;
use crate::restart::{Verdict, verdict};
use crate::spec::After;
use crate::state::{Core, planted};
use crate::text::counted;
use crate::time::Now;
use firefly_types::{ByteSize, JobId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Nodes and jobs that an explanation names before it only counts them.
const NAMED: usize = 8;

/// What keeps a pending job from starting: the binding constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Binding {
    /// It does not wait.
    None,
    /// A person or a breaker holds it.
    Held,
    /// Another job must end first.
    Dependency(JobId),
    /// It is a role that has exited, while this main role still runs.
    MainRole(JobId),
    /// Ranks of its last attempt may still run.
    Unproven,
    /// The delay of a restart.
    Delay,
    /// Its array has enough running.
    Array,
    /// Its owner's quota is used up.
    Quota,
    /// Its team's budget of GPU hours is used up.
    Budget,
    /// Its nodes are reserved for another team, or its own reservation is not in force.
    Reservation,
    /// Enough jobs span zones.
    CrossZone,
    /// Too few nodes in service are large enough, even if they were idle.
    TooFewNodes,
    /// There would be enough nodes without maintenance that goes on, or that begins before the job is over.
    Maintenance,
    /// What is free is kept for recoveries.
    Standbys,
    /// Too few nodes are free.
    NoRoom,
    /// There is room, but this job goes first.
    Behind(JobId),
}

/// The smallest change that lets the job start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing is needed.
    None,
    /// A person must release it.
    Resume,
    /// This job must end.
    End(JobId),
    /// These nodes must come back, or time must pass.
    Proof(BTreeSet<NodeId>),
    /// Time must pass.
    Wait,
    /// The quota of this user must be raised, or these jobs of the user must end.
    Quota {
        /// Whose.
        user: String,
        /// The fewest of the user's jobs whose end makes room in it.
        jobs: BTreeSet<JobId>,
    },
    /// One of these jobs, which span zones, must end.
    OneOf(BTreeSet<JobId>),
    /// So many more nodes that are large enough must be in service (in one zone, unless it spans
    /// zones).
    MoreNodes(u32),
    /// These jobs must leave these nodes.
    Free { jobs: BTreeSet<JobId>, nodes: BTreeSet<NodeId> },
}

/// An explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// What binds.
    pub binding: Binding,
    /// What would help.
    pub change: Change,
    /// When that happens at the latest, if time limits, quanta and maintenance windows say so.
    pub latest: Option<Duration>,
    /// The same for people, the most important first.
    pub lines: Vec<String>,
}

/// What keeps a pending job out of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Held,
    Dependency(JobId),
    Unproven,
    Delay,
    /// Only the snapshots of its pins are missing.
    Pins,
    /// It starts together with this other role, which waits or stands in the queue for it.
    Role(JobId),
}

fn external_fault_line(attempt: &Attempt) -> Option<String> {
    let culprit = match attempt.cause.filter(|cause| verdict(*cause) == Verdict::Foreign)? {
        EndCause::StorageFault => "storage",
        EndCause::NetworkFault => "network",
        _ => "node",
    };
    Some(format!(
        "attempt {} had a {culprit} failure, which is not the job's fault and uses no restart",
        attempt.epoch.0
    ))
}

/// What became of a role that has exited or restarted.
fn ended_role_line(role: &Job) -> Option<String> {
    let ended = role.attempts.iter().rfind(|attempt| !attempt.end_reason.is_empty())?;
    let state = if ended.epoch == role.epoch() { "no longer runs" } else { "runs again" };
    let (name, id, epoch) = (role.role_name(), role.id, ended.epoch.0);
    Some(format!("its role {name} ({id}) {state}; attempt {epoch} ended: {}", ended.end_reason))
}

impl Core {
    /// What keeps a pending job out of the queue.
    pub(crate) fn obstacle(&self, id: JobId, now: Now) -> Option<Obstacle> {
        let job = self.jobs.get(&id)?;
        let own = self.own_obstacle(job, now);
        if job.spec.role.is_none() || own.is_some() {
            return own;
        }
        let is_in_the_way =
            |other: &&Job| other.state != JobState::Pending || self.own_obstacle(other, now).is_some();
        let other =
            self.roles(job).find(is_in_the_way).map_or_else(|| self.queued_role(job), |other| other.id);
        (other != id).then_some(Obstacle::Role(other))
    }

    fn own_obstacle(&self, job: &Job, now: Now) -> Option<Obstacle> {
        if job.state == JobState::Held {
            return Some(Obstacle::Held);
        }
        if let Some(first) = job.waits_for.first()
            && !planted!(self, DependencyIgnored)
        {
            return Some(Obstacle::Dependency(first.job));
        }
        if job.attempt().is_some_and(|a| a.tally.lost > 0) && !planted!(self, FenceIgnored) {
            return Some(Obstacle::Unproven);
        }
        if job.attempt().is_some_and(|a| a.needs_fence) && !planted!(self, StorageFenceSkipped) {
            return Some(Obstacle::Unproven);
        }
        if job.not_before > now.mono {
            return Some(Obstacle::Delay);
        }
        // The main role takes the pins of all roles.
        (!job.spec.is_side_role() && job.spec.pins.iter().any(|pin| !pin.is_taken()))
            .then_some(Obstacle::Pins)
    }

    /// The jobs that wait only for the snapshots of their pins, which [`crate::JobUpdate::pins`] gives them.
    pub fn due_pins(&self, now: Now) -> impl Iterator<Item = &Job> {
        let due = self.waiting.iter().filter(move |id| self.obstacle(**id, now) == Some(Obstacle::Pins));
        due.filter_map(|id| self.jobs.get(id)).filter(|job| job.state == JobState::Pending)
    }

    /// Sentences for people, the most important first; empty if there is no such job.
    pub fn why(&self, id: JobId, now: Now) -> Vec<String> {
        self.explain(id, now).map(|e| e.lines).unwrap_or_default()
    }

    /// Why a job is where it is, and what would let it go on; `None` if there is no such job.
    pub fn explain(&self, id: JobId, now: Now) -> Option<Explanation> {
        let job = self.jobs.get(&id)?;
        let nothing =
            |lines| Explanation { binding: Binding::None, change: Change::None, latest: None, lines };
        let label = job.label();
        let mut lines = Vec::new();
        match job.state {
            JobState::Pending | JobState::Held => return Some(self.explain_pending(job, now)),
            JobState::Starting => {
                lines.push(format!("{label} is placed; its ranks are being prepared"));
                for slot in job.attempt().into_iter().flat_map(|a| &a.ranks) {
                    if slot.state == RankState::Assigned {
                        lines.push(format!("rank {} on {} is not ready yet", slot.rank.0, slot.node));
                    }
                }
            }
            JobState::Suspending => {
                lines.push(format!(
                    "{label} is being suspended: {}; it resumes when it is scheduled again",
                    job.reason
                ));
            }
            JobState::Running => match job.attempt().filter(|a| !a.end_reason.is_empty()) {
                Some(a) => lines.push(format!(
                    "attempt {} of {label} is stopping: {}; the job will then restart or fail",
                    a.epoch.0, a.end_reason
                )),
                None if self.opportunistic.contains(&id) => {
                    lines.push(format!(
                        "{label} is running on idle capacity: it can be preempted at any time"
                    ));
                }
                None => lines.push(format!("{label} is running")),
            },
            JobState::Stopping => {
                lines.push(format!("{label} is being stopped: {}", job.reason));
                for slot in job.attempt().into_iter().flat_map(|a| &a.ranks).filter(|s| s.state.is_live()) {
                    lines.push(format!("rank {} on {} has not ended yet", slot.rank.0, slot.node));
                }
            }
            JobState::Succeeded => lines.push(format!("{label} succeeded: {}", job.reason)),
            JobState::Failed => lines.push(format!("{label} failed: {}", job.reason)),
            JobState::Stopped => lines.push(format!("{label} was stopped: {}", job.reason)),
        }
        lines.extend(self.node_loss_notice(job, now));
        if job.spec.is_elastic() && matches!(job.state, JobState::Starting | JobState::Running) {
            lines.push(format!("it has {} of {} nodes", job.nodes(), job.spec.size()));
            lines.extend(self.explain_growth(job, now));
        }
        if job.state == JobState::Running {
            lines.extend(self.side_roles(id).iter().filter_map(|role| ended_role_line(self.jobs.get(role)?)));
        }
        if job.state.is_final() || job.state == JobState::Running {
            for attempt in job.attempts.iter().rev().skip(1).take(3).filter(|a| !a.end_reason.is_empty()) {
                lines.push(format!("attempt {} ended: {}", attempt.epoch.0, attempt.end_reason));
                lines.extend(external_fault_line(attempt));
            }
        }
        Some(nothing(lines))
    }

    fn explain_pending(&self, job: &Job, now: Now) -> Explanation {
        let mut lines = Vec::new();
        if !job.reason.is_empty() {
            lines.push(job.reason.clone());
        }
        lines.extend(job.attempt().and_then(external_fault_line));
        lines.extend(self.node_loss_notice(job, now));
        let (binding, change, latest) = match self.obstacle(job.id, now) {
            Some(obstacle) => self.explain_obstacle(job, obstacle, now, &mut lines),
            None => self.explain_block(job, now, &mut lines),
        };
        Explanation { binding, change, latest, lines }
    }

    fn explain_obstacle(
        &self,
        job: &Job,
        obstacle: Obstacle,
        now: Now,
        lines: &mut Vec<String>,
    ) -> (Binding, Change, Option<Duration>) {
        match obstacle {
            Obstacle::Held => {
                lines.push(format!("it is held: release it with `ff job resume {}`", job.label()));
                (Binding::Held, Change::Resume, None)
            }
            Obstacle::Dependency(other) => {
                for d in job.waits_for.iter().take(NAMED) {
                    let what = match d.after {
                        After::Success => "succeeds",
                        After::End if d.start_delay_ms.is_some() => "starts",
                        After::End if d.failure => "fails",
                        After::End => "ends",
                    };
                    let states: Vec<JobState> =
                        self.members(d.job).filter(|j| !d.only || j.id == d.job).map(|j| j.state).collect();
                    let state = match states[..] {
                        [] => "no longer kept".to_owned(),
                        [state] => format!("{state:?} now").to_lowercase(),
                        _ => {
                            let ended = states.iter().filter(|s| s.is_final()).count();
                            format!("{ended} of {} have ended", states.len())
                        }
                    };
                    lines.push(format!("it starts after {} {what} ({state})", self.label_of(d)));
                }
                (Binding::Dependency(other), Change::End(other), None)
            }
            Obstacle::Role(other) => match self.jobs.get(&other) {
                Some(other) if matches!(other.state, JobState::Pending | JobState::Held) => {
                    lines.push(format!(
                        "it starts together with the role {} ({})",
                        other.role_name(),
                        other.id
                    ));
                    let theirs = self.explain_pending(other, now);
                    lines.extend(theirs.lines);
                    (theirs.binding, theirs.change, theirs.latest)
                }
                _ => {
                    lines.push(format!("this role runs again only if all of {} restarts", job.main_role()));
                    (Binding::MainRole(job.main_role()), Change::None, None)
                }
            },
            Obstacle::Pins => {
                lines.push(
                    "it waits until fs3 has taken its pinned snapshots; if this lasts, see `ff status`"
                        .into(),
                );
                (Binding::Delay, Change::Wait, None)
            }
            Obstacle::Unproven if self.is_fence_due(job) => {
                lines.push(format!(
                    "it waits until fs3 has fenced attempt {}; if this lasts, see `ff status`",
                    job.epoch().0
                ));
                (Binding::Unproven, Change::Wait, None)
            }
            Obstacle::Unproven => {
                let mut nodes = BTreeSet::new();
                let mut latest = Duration::ZERO;
                for slot in job.unproven() {
                    let silent = self.nodes.get(&slot.node).map_or(Duration::MAX, |n| n.silent(now.mono));
                    let left = self.policy.fence().saturating_sub(silent);
                    latest = latest.max(left);
                    if nodes.insert(slot.node) && nodes.len() <= NAMED {
                        lines.push(format!(
                            "rank {} of attempt {} may still run on {}, which is not \
                             responding: the next attempt starts when {} reconnects, or in {} \
                             s",
                            slot.rank.0,
                            job.epoch().0,
                            slot.node,
                            slot.node,
                            left.as_secs()
                        ));
                    }
                }
                (Binding::Unproven, Change::Proof(nodes), Some(latest))
            }
            Obstacle::Delay => {
                let left = job.not_before.since(now.mono);
                let seconds = left.as_secs() + 1;
                lines.push(match job.attempt() {
                    None => format!("may start in {seconds} s, at its requested start time"),
                    Some(_) => format!(
                        "restarts in {seconds} s: the delay grows with each consecutive \
                         attempt that ends early ({} so far)",
                        job.unstable
                    ),
                });
                (Binding::Delay, Change::Wait, Some(left))
            }
        }
    }

    fn explain_block(
        &self,
        job: &Job,
        now: Now,
        lines: &mut Vec<String>,
    ) -> (Binding, Change, Option<Duration>) {
        if self.closed {
            lines.push("the cluster is shutting down: no job starts until `ff up` or the next boot".into());
            return (Binding::Maintenance, Change::Wait, None);
        }
        let id = job.id;
        let ahead = self.ahead_of(job);
        let is_head = self.reservations.get(&job.spec.group).is_some_and(|r| r.job == id);
        let kept = if is_head { Kept::Claimed } else { Kept::Open };
        let choice = match job.spec.role {
            Some(_) => self.own_limits(job, false).and_then(|()| self.explain_roles(job, kept, now, lines)),
            None => self.choose(job, false, kept, now).map(drop),
        };
        match choice {
            Err(Block::Quota) if self.lacks_budget(job) => self.explain_budget(job, lines),
            Err(Block::TooLarge) if !job.spec.reservation.is_empty() => {
                self.explain_own_reservation(job, now, lines)
            }
            Err(Block::TooLarge) if self.roles(job).any(|role| self.is_short_of_gpu_quota(role, now)) => {
                self.explain_gpu_quota(job, lines)
            }
            Err(Block::TooLarge) if job.spec.role.is_some() => {
                lines.push("its roles do not fit together on the nodes that are ready now".into());
                (Binding::TooFewNodes, Change::Wait, None)
            }
            Ok(()) => match ahead {
                Some(other) => {
                    let priority = self.jobs.get(&other).map_or(0, |j| j.priority);
                    lines.push(format!(
                        "it would fit, but the free nodes are reserved for {} (priority {priority})",
                        self.label(other)
                    ));
                    (Binding::Behind(other), Change::End(other), None)
                }
                None => {
                    lines.push("it fits and is about to start".into());
                    (Binding::None, Change::None, Some(Duration::ZERO))
                }
            },
            Err(Block::Array) => {
                lines.push(format!(
                    "its array has reached its limit of running jobs ({})",
                    job.spec.array_parallel
                ));
                let first = job.array.map(|(first, _)| first);
                let mates = self
                    .active
                    .iter()
                    .filter(|j| self.jobs.get(j).is_some_and(|j| j.array.map(|(f, _)| f) == first));
                (Binding::Array, Change::OneOf(mates.copied().collect()), None)
            }
            Err(Block::Quota) => self.explain_quota(job, now, lines),
            Err(Block::CrossZone) => {
                let names: Vec<String> = self.crossing.iter().map(|j| self.label(*j)).collect();
                lines.push(format!(
                    "no single zone has {} nodes, and the limit of jobs that span zones ({}) \
                     is reached by {}",
                    job.spec.nodes,
                    self.policy.cross_zone_jobs,
                    names.join(" ")
                ));
                (Binding::CrossZone, Change::OneOf(self.crossing.clone()), None)
            }
            Err(Block::TooLarge) => self.explain_too_large(job, now, lines),
            Err(block @ (Block::NoRoom | Block::Standby)) => {
                self.explain_no_room(job, block, ahead, now, lines)
            }
        }
    }

    /// Describes the role that lacks room, if there is one.
    fn explain_roles(&self, job: &Job, kept: Kept, now: Now, lines: &mut Vec<String>) -> Result<(), Block> {
        let Err((block, role)) = self.place_roles(job, kept, now) else { return Ok(()) };
        if let Some(role) = self.jobs.get(&role).filter(|_| matches!(block, Block::NoRoom | Block::TooLarge))
        {
            lines.push(format!(
                "all roles start together, and there are not enough free resources for the role {}",
                role.role_name()
            ));
            self.describe_nodes(role, now, lines);
        }
        Err(block)
    }

    fn explain_budget(&self, job: &Job, lines: &mut Vec<String>) -> (Binding, Change, Option<Duration>) {
        let team = self.policy.teams.get(&job.team);
        let hours = counted(team.and_then(|team| team.budget_gpu_hours).unwrap_or(0), "GPU hour");
        let period =
            team.and_then(|team| team.budget_days).map(|days| format!(" in {}", counted(days, "day")));
        lines.push(format!(
            "the team {} has used up its budget of {hours}{}: ask an administrator to raise it",
            job.team,
            period.unwrap_or_default()
        ));
        (Binding::Budget, Change::None, None)
    }

    fn explain_gpu_quota(&self, job: &Job, lines: &mut Vec<String>) -> (Binding, Change, Option<Duration>) {
        let quotas = self.policy.teams.get(&job.team).into_iter().flat_map(|team| &team.gpus);
        let least = self.least_held_in(&job.team, &job.spec).by_type;
        lines.push(match self.check_gpu_quota(&job.spec, least) {
            Ok(()) => format!("the job would exceed a GPU quota of the team {}", job.team),
            Err(refusal) => refusal.to_string(),
        });
        for ((gpu_type, gpus), held) in quotas.zip(self.held_by_team(job.id, &job.team).0) {
            let (name, held) = (crate::teams::type_name(gpu_type), f64::from(held) / 1_000.0);
            lines.push(format!("the team's quota of {name} is {gpus}, and it holds {held}"));
        }
        let user = format!("the team {}", job.team);
        (Binding::Quota, Change::Quota { user, jobs: BTreeSet::new() }, None)
    }

    fn explain_own_reservation(
        &self,
        job: &Job,
        now: Now,
        lines: &mut Vec<String>,
    ) -> (Binding, Change, Option<Duration>) {
        let name = &job.spec.reservation;
        let begins_in = |w: &crate::event::Maintenance| w.from_unix_ms.saturating_sub(now.unix_ms) / 1_000;
        lines.push(match self.reservations_of(name).map(begins_in).max() {
            None => format!("the reservation {name} has ended: submit the job again without it"),
            Some(_) if let Err(refusal) = self.check_reservation(&job.spec) => refusal.to_string(),
            Some(0) => format!("too few nodes of the reservation {name} are ready"),
            Some(seconds) => format!("it runs only in the reservation {name}, which begins in {seconds} s"),
        });
        (Binding::Reservation, Change::Wait, None)
    }

    fn explain_quota(
        &self,
        job: &Job,
        now: Now,
        lines: &mut Vec<String>,
    ) -> (Binding, Change, Option<Duration>) {
        let owner = Owner::of(job);
        let held = self.ledger.held(&owner);
        let quota = self.limits.of(&owner);
        let least = self.roles(job).filter(|role| role.spec.group == owner.group);
        let least = least.fold(held, |sum, role| sum.plus(quota::least_held(&role.spec)));
        if self.policy.gpu_quotas(&job.team).is_some() && quota.is_none_or(|quota| quota.allows(least)) {
            return self.explain_gpu_quota(job, lines);
        }
        let limit = quota.map(ToString::to_string).unwrap_or_default();
        lines.push(format!(
            "the quota of {:?} in group {:?} at priority {} is {limit}; {} nodes, {} GPUs, {} \
             cores are in use",
            owner.user, owner.group, owner.priority, held.nodes, held.gpus, held.cores
        ));
        let mates = self.active.iter().filter_map(|j| self.jobs.get(j)).filter(|j| Owner::of(j) == owner);
        let mates = mates.map(|j| (j.entitled_held(&self.policy), j.id)).collect();
        let jobs = fewest(quota, held, crate::quota::least_held(&job.spec), mates);
        let latest = self.latest_end(&jobs, None, now);
        if self.policy.borrow && job.spec.suspendable && job.spec.role.is_none() {
            lines.push("it may also start over its quota, on idle nodes that support suspension".into());
        }
        if jobs.is_empty() {
            lines.push(
                "the job exceeds the quota on its own: ask for a higher quota, or request \
                 fewer nodes"
                    .into(),
            );
        } else {
            lines.push(format!(
                "it starts after the same user's {} {}",
                self.names(&jobs),
                if jobs.len() == 1 { "ends" } else { "end" }
            ));
        }
        (Binding::Quota, Change::Quota { user: owner.user, jobs }, latest)
    }

    fn explain_too_large(
        &self,
        job: &Job,
        now: Now,
        lines: &mut Vec<String>,
    ) -> (Binding, Change, Option<Duration>) {
        let (want, each) = (job.spec.nodes, job.spec.request());
        self.describe_nodes(job, now, lines);
        let mut zones = self.capacity.large_enough(&job.spec.group, &each);
        let has_model = |node: &Node, model: &str| node.record.info.gpu_type == model;
        let ready =
            |model: &&str| self.nodes.values().filter(|n| n.in_service() && has_model(n, model)).count();
        let model = self.gpu_choices(&job.spec).into_iter().map(|(model, _)| model).max_by_key(ready);
        let is_usable =
            |node: &Node| job.spec.wants(node) && model.is_none_or(|model| has_model(node, model));
        for node in self.nodes.values().filter(|node| node.in_service() && !is_usable(node)) {
            let info = &node.record.info;
            if info.group == job.spec.group && each.fits(&info.amount()) {
                zones.entry(&info.place.zone).and_modify(|n| *n = n.saturating_sub(1));
            }
        }
        let mut after = zones.clone();
        let mut maintained = self.maintained(job, now);
        maintained.retain(|id| self.nodes.get(id).is_some_and(is_usable));
        for node in maintained.iter().filter_map(|n| self.nodes.get(n)) {
            let zone = node.record.info.place.zone.as_str();
            if node.in_service() {
                zones.entry(zone).and_modify(|n| *n -= 1);
            } else {
                *after.entry(zone).or_default() += 1;
            }
        }
        let may_cross = !job.spec.one_zone && self.policy.cross_zone_jobs > 0;
        let missing = |zones: &BTreeMap<&str, usize>| {
            let most = zones.values().max().copied().unwrap_or(0);
            let large = if may_cross { zones.values().sum() } else { most };
            want.saturating_sub(u32::try_from(large).unwrap_or(u32::MAX))
        };
        if missing(&after) == 0 {
            let windows =
                self.windows.values().filter(|w| !w.admits(job) && !w.nodes.is_disjoint(&maintained));
            let last = windows.max_by_key(|w| w.until_unix_ms);
            let reason = last.map(|w| format!(" ({})", w.reason)).unwrap_or_default();
            let left = last.map(|w| Duration::from_millis(w.until_unix_ms.saturating_sub(now.unix_ms)));
            if let Some(window) = last.filter(|window| !window.team.is_empty()) {
                lines.push(format!(
                    "it needs nodes that are reserved for the team {} ({}); the reservation ends in {} s",
                    window.team,
                    node_names(&window.nodes),
                    left.unwrap_or_default().as_secs()
                ));
                return (Binding::Reservation, Change::Wait, left);
            }
            lines.push(format!(
                "maintenance{reason} makes {} unavailable: the job starts after the \
                 maintenance, in {} s at the earliest",
                node_names(&maintained),
                left.unwrap_or_default().as_secs()
            ));
            if maintained.iter().filter_map(|n| self.nodes.get(n)).any(Node::in_service) {
                lines.push(
                    "it could start earlier with a time limit that ends before the \
                     maintenance begins"
                        .into(),
                );
            }
            return (Binding::Maintenance, Change::Wait, left);
        }
        let missing = missing(&zones);
        let zone = if may_cross || zones.len() < 2 { "" } else { " in one zone" };
        let what = if each.gpus + each.gpu_share + each.cores == 0 && each.memory_bytes + each.tmp_bytes == 0
        {
            counted(each.slots, "slot")
        } else {
            each.to_string()
        };
        lines.push(format!(
            "it cannot start on the nodes that are ready now: it needs {missing} more with at \
             least {what}{zone}"
        ));
        // Nodes can shrink after the submission, for example when an upgrade reserves memory.
        if each.memory_bytes > 0
            && self.census.nodes(&job.spec.group) >= job.spec.nodes as usize
            && let Err(refusal) = self.large_enough(&job.spec)
        {
            lines.push(refusal.to_string());
        }
        (Binding::TooFewNodes, Change::MoreNodes(missing), None)
    }

    fn explain_no_room(
        &self,
        job: &Job,
        block: Block,
        ahead: Option<JobId>,
        now: Now,
        lines: &mut Vec<String>,
    ) -> (Binding, Change, Option<Duration>) {
        if job.spec.role.is_none() {
            self.describe_nodes(job, now, lines);
        }
        let is_usable = |node: &Node| node.idle() || node.has_room(&job.spec.request(), job.spec.whole());
        let reserved = self.reservations.get(&job.spec.group).into_iter().flat_map(|r| &r.nodes);
        let has_free_nodes = reserved.filter_map(|node| self.nodes.get(node)).any(is_usable);
        if let Some(other) = ahead.filter(|_| has_free_nodes) {
            let priority = self.jobs.get(&other).map_or(0, |j| j.priority);
            lines.push(format!("free nodes are reserved for {} (priority {priority})", self.label(other)));
        }
        let standbys = self.policy.standbys(&job.spec.group) as usize;
        if block == Block::Standby {
            lines.push(format!(
                "the policy reserves {} for jobs that restart after a failure",
                counted(standbys, "idle node")
            ));
        }
        if let Some(claim) = self.claims.get(&job.id) {
            let nodes: BTreeSet<NodeId> = claim.nodes.iter().copied().collect();
            let jobs = nodes.iter().filter_map(|n| self.nodes.get(n)).flat_map(|n| n.jobs()).collect();
            lines.push(format!("it takes over {} from {}", node_names(&nodes), self.names(&jobs)));
            let latest = self.longest_grace(&jobs);
            return (Binding::NoRoom, Change::Free { jobs, nodes }, latest);
        }
        let occupants = self.occupants(job.id, false, now);
        // What a head waits for will be the head's: other nodes help, if there are enough.
        let claim = self.reservations.get(&job.spec.group).filter(|r| r.job != job.id);
        let plan = claim.and_then(|r| self.plan_besides(job.id, &occupants, &r.nodes, standbys, now));
        let plan = plan.or_else(|| self.plan(job.id, &occupants, now)).unwrap_or_default();
        let Plan { nodes, occupants } = plan;
        let jobs: BTreeSet<JobId> = occupants.iter().map(|o| o.job).collect();
        let of =
            |grip| occupants.iter().filter(move |o| o.grip == grip).map(|o| o.job).collect::<BTreeSet<_>>();
        let (leaving, loose, firm) = (of(Grip::Leaving), of(Grip::Loose), of(Grip::Firm));
        if !leaving.is_empty() {
            lines.push(format!("releasing nodes now: {}", self.names(&leaving)));
        }
        if !loose.is_empty() {
            lines
                .push(format!("{} will be preempted as soon as that frees enough nodes", self.names(&loose)));
        }
        let next = ahead.is_none().then_some(job);
        let latest =
            if firm.is_empty() { self.longest_grace(&jobs) } else { self.latest_end(&firm, next, now) };
        if !firm.is_empty() {
            let when = latest.map(|l| format!(", in {} s at the latest", l.as_secs())).unwrap_or_default();
            let is_suspendable = |id: &JobId| self.jobs.get(id).is_some_and(|job| job.spec.suspendable);
            let or = if firm.iter().any(is_suspendable) { " or be preempted" } else { "" };
            lines.push(format!("{} must finish{or} first{when}", self.names(&firm)));
        }
        lines.push(if jobs.is_empty() {
            "it starts with the next free nodes".into()
        } else {
            format!("it starts when enough of these slots are free: on {}", node_names(&nodes))
        });
        let binding = match (ahead, block) {
            (_, Block::Standby) => Binding::Standbys,
            (Some(other), _) if jobs.is_empty() => Binding::Behind(other),
            _ => Binding::NoRoom,
        };
        match binding {
            Binding::Behind(other) => (binding, Change::End(other), None),
            _ => (binding, Change::Free { jobs, nodes }, latest),
        }
    }

    /// When all of these have left: at their time limits, or when their turn is over and `next` may take
    /// their nodes.
    fn latest_end(&self, jobs: &BTreeSet<JobId>, next: Option<&Job>, now: Now) -> Option<Duration> {
        let ends = jobs.iter().map(|id| {
            let job = self.jobs.get(id)?;
            let left = job.time_limit_ms().saturating_sub(job.ran(now.mono));
            let limit = Duration::from_millis(left + u64::from(job.spec.grace_ms));
            let limit = (job.spec.time_limit_ms > 0).then_some(limit);
            let turn = next.and_then(|next| self.gives_way_in(next, job, now));
            limit.into_iter().chain(turn).min()
        });
        ends.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Nodes that would be large enough, and that nothing but maintenance keeps from the job: it goes on, or
    /// it begins before the job would be over.
    fn maintained(&self, job: &Job, now: Now) -> BTreeSet<NodeId> {
        let (group, each) = (&job.spec.group, job.spec.request());
        let closing = self.closing_nodes(job, now);
        let open = self.windows.values().filter(|w| w.from_unix_ms <= now.unix_ms && !w.admits(job));
        let open = open.flat_map(|w| &w.nodes);
        let mut nodes: BTreeSet<NodeId> = open.chain(&closing).copied().collect();
        nodes.retain(|n| {
            self.nodes.get(n).is_some_and(|n| {
                let info = &n.record.info;
                let present = n.cordon_reason().is_none() && n.connected && n.heard;
                present && info.group == *group && each.fits(&info.amount()) && job.spec.wants(n)
            })
        });
        nodes
    }

    fn describe_nodes(&self, job: &Job, now: Now, lines: &mut Vec<String>) {
        let closing = self.closing_nodes(job, now);
        let (want, each, group) = (job.spec.size(), job.spec.request(), &job.spec.group);
        let ready: usize = self.capacity.in_service(group).map(|(_, nodes)| nodes).sum();
        let large: usize = self.capacity.large_enough(group, &each).values().sum();
        let free = self.capacity.available(group, &each, job.spec.whole(), Kept::Claimed);
        let kind = if job.spec.whole() { "whole node" } else { "node" };
        lines.push(format!(
            "needs {} with {each} each; free nodes: {free} of {ready} ready, \
             {large} large enough",
            counted(want, kind)
        ));
        lines.extend(self.missing_group(&job.spec));
        let models = Vec::from_iter(
            self.gpu_choices(&job.spec).iter().map(|(model, n)| format!("{n} with {model:?}")),
        );
        if models.len() > 1 {
            let models = models.join(", ");
            lines.push(format!("without --mixed-gpus, its nodes need one GPU model; there are {models}"));
        }
        for node in self.nodes.values().filter(|n| n.record.info.group == *group).take(NAMED) {
            let id = node.record.id;
            lines.push(match node.state() {
                NodeState::Cordoned => match node.cordon_reason() {
                    Some(reason) => format!("{id} is cordoned: {reason}"),
                    None => format!("{id} is under maintenance"),
                },
                NodeState::Lost => format!("{id} is not responding"),
                NodeState::Ready if !node.in_service() => {
                    format!("{id} runs its health checks, because jobs have failed there")
                }
                NodeState::Ready => {
                    let jobs: Vec<String> = node.jobs().map(|j| self.label(j)).collect();
                    let by = if !node.strays.is_empty() {
                        format!(" (ranks of unknown jobs still stopping: {})", node.strays.len())
                    } else if jobs.is_empty() {
                        String::new()
                    } else {
                        format!(" (used by {})", jobs.join(" "))
                    };
                    let not_for_it = match job.avoid.get(&id) {
                        _ if let Some(missing) = job.spec.hardware.missing_on(&node.record.info) => {
                            &format!("; it does not have {missing}")
                        }
                        _ if job.spec.container.is_some() && !node.record.info.can_run_images => {
                            "; its agent cannot run images"
                        }
                        _ if job.spec.needs_current_agent() && node.record.info.is_outdated => {
                            "; its agent needs an upgrade"
                        }
                        _ if !job.spec.wants(node) => "; excluded by the job's node list",
                        _ if closing.contains(&id) => "; it is reserved, or due for maintenance",
                        _ if !job.spec.reservation.is_empty()
                            && !self
                                .reservations_of(&job.spec.reservation)
                                .any(|w| w.nodes.contains(&id)) =>
                        {
                            "; it is outside the job's reservation"
                        }
                        Some(until) if *until > now.unix_ms => {
                            "; avoided if possible, because an attempt failed there"
                        }
                        _ => &shortage(&each, &node.free()),
                    };
                    let (free, all) = (node.free().slots, node.record.info.slots);
                    format!("{id}: {free} of {all} slots free{by}{not_for_it}")
                }
            });
        }
        let all = self.census.nodes(group);
        if all > NAMED {
            lines.push(format!("… and {} more nodes", all - NAMED));
        }
    }

    fn names(&self, jobs: &BTreeSet<JobId>) -> String {
        let first: Vec<String> = jobs.iter().take(NAMED).map(|j| self.label(*j)).collect();
        let more = jobs.len().saturating_sub(NAMED);
        if more > 0 { format!("{} and {more} more", first.join(" ")) } else { first.join(" ") }
    }

    /// The head that holds this job back.
    fn ahead_of(&self, job: &Job) -> Option<JobId> {
        self.heads.get(&job.spec.group).copied().filter(|head| *head != job.id)
    }
}

/// The fewest of these holdings without which the quota covers `more`; none if all are too few.
fn fewest(
    quota: Option<&crate::policy::Quota>,
    mut held: quota::Held,
    more: quota::Held,
    mut mates: Vec<(quota::Held, JobId)>,
) -> BTreeSet<JobId> {
    let enough = |held: quota::Held| quota.is_none_or(|q| q.allows(held.plus(more)));
    mates.sort_unstable();
    let mut jobs = BTreeSet::new();
    while !enough(held) {
        // The smallest that is enough by itself, or else the largest and more.
        let last = mates.iter().position(|(theirs, _)| enough(held.minus(*theirs)));
        let Some(next) = last.or(mates.len().checked_sub(1)) else { return BTreeSet::new() };
        let (theirs, id) = mates.remove(next);
        held = held.minus(theirs);
        jobs.insert(id);
    }
    jobs
}

/// The resources of which a node has too little free, apart from slots, as the end of a sentence.
fn shortage(wanted: &Amount, free: &Amount) -> String {
    let short = [
        (wanted.gpus > free.gpus, counted(free.gpus, "GPU")),
        (wanted.gpu_share > free.gpu_share, format!("{} of a GPU", f64::from(free.gpu_share) / 1_000.0)),
        (wanted.cores > free.cores, counted(free.cores, "core")),
        (wanted.memory_bytes > free.memory_bytes, format!("{} of memory", ByteSize(free.memory_bytes))),
        (wanted.tmp_bytes > free.tmp_bytes, format!("{} for /tmp", ByteSize(free.tmp_bytes))),
    ];
    let short = Vec::from_iter(short.into_iter().filter_map(|(is_short, text)| is_short.then_some(text)));
    if short.is_empty() { String::new() } else { format!("; it has only {} free", short.join(" and ")) }
}

fn node_names(nodes: &BTreeSet<NodeId>) -> String {
    let first: Vec<String> = nodes.iter().take(NAMED).map(NodeId::to_string).collect();
    let more = nodes.len().saturating_sub(NAMED);
    if more > 0 { format!("{} and {more} more", first.join(" ")) } else { first.join(" ") }
}
