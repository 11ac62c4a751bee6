//! The step machine: jobs and nodes as one value.

use crate::accounts::AccountKey;
use crate::amount::Usage;
use crate::baseline::Baseline;
use crate::capacity::Capacity;
use crate::claim::Claim;
use crate::event::{AccountRecord, Answer, Decision, Event, Now, Order, Record, Refusal};
use crate::faults::Maintenance;
use crate::job::{Job, JobState, Stage};
use crate::jobs::Jobs;
use crate::node::{Census, Node};
use crate::pass::Tried;
use crate::policy::Policy;
use crate::queue::{Dependents, Queue, ShapeId};
use crate::quota::{Ledger, Limits};
use crate::reserve::Reservation;
use crate::retention::Finished;
use crate::run_times::GroupRunTimes;
use crate::timers::{Timer, Timers};
use crate::users::Users;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Difference of the two clocks that needs no attention: they are read one after the other, and
/// the wall clock is always being corrected a little.
const CLOCKS_AGREE_MS: u64 = 1_000;

/// The whole state of the scheduler.
#[derive(Clone, Debug)]
pub struct Core {
    pub(crate) policy: Policy,
    pub(crate) jobs: Jobs,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) census: Census,
    /// When a node came that was not known before, since the start.
    pub(crate) grown: Option<Nanos>,
    /// Jobs that could start if there were room.
    pub(crate) queue: Queue,
    /// Pending jobs that wait for something else than room.
    pub(crate) waiting: BTreeSet<JobId>,
    /// Jobs that have an attempt which is not over, or ranks whose end is not proven: all that
    /// hold seats.
    pub(crate) active: BTreeSet<JobId>,
    /// The waiting jobs whose last attempt needs a fence.
    pub(crate) unfenced: BTreeSet<JobId>,
    /// Attempts that give way on demand.
    pub(crate) opportunistic: BTreeSet<JobId>,
    /// Elastic jobs that can use more nodes than they have, and since when these have been idle.
    pub(crate) growing: BTreeMap<JobId, Option<Nanos>>,
    /// Elastic jobs that could start and wait for nodes that are just coming free, and until when.
    pub(crate) gathering: BTreeMap<JobId, Nanos>,
    /// Jobs that span zones.
    pub(crate) crossing: BTreeSet<JobId>,
    /// Jobs of each array that hold seats.
    pub(crate) arrays: BTreeMap<JobId, u32>,
    pub(crate) dependents: Dependents,
    pub(crate) keys: BTreeMap<String, JobId>,
    pub(crate) next_job: u64,
    /// The last [`Record::Numbered`].
    pub(crate) numbered: JobId,
    /// Jobs with ranks that have ended without that being persisted: it need not be, since their
    /// nodes report it again, until another job takes their slots.
    pub(crate) unsaved: BTreeSet<JobId>,
    pub(crate) finished: Finished,
    /// The site is being taken down: nothing starts.
    pub(crate) closed: bool,
    pub(crate) capacity: Capacity,
    pub(crate) timers: Timers,
    pub(crate) users: Users,
    /// The policy's quotas, for look-up.
    pub(crate) limits: Limits,
    /// What is held against quotas.
    pub(crate) ledger: Ledger,
    /// The first blocked job of each group, as of the last pass.
    pub(crate) heads: BTreeMap<String, JobId>,
    /// What the blocked job at the head of each group waits for.
    pub(crate) reservations: BTreeMap<String, Reservation>,
    /// What jobs behind the heads wait for.
    pub(crate) claims: BTreeMap<JobId, Claim>,
    /// Shapes of jobs that asked others in vain to give way, and when.
    pub(crate) asked: BTreeMap<ShapeId, Nanos>,
    /// Shapes that did not fit, and when that was tried.
    pub(crate) tried: BTreeMap<ShapeId, Tried>,
    /// By group, how it would go by age alone.
    pub(crate) baselines: BTreeMap<String, Baseline>,
    /// [`Capacity::changes`] that they know of.
    pub(crate) resized: u64,
    /// By group, how long jobs run, and when that was estimated.
    pub(crate) spans: BTreeMap<String, GroupRunTimes>,
    pub(crate) estimated: Nanos,
    /// What jobs used that are no longer kept.
    pub(crate) accounts: BTreeMap<AccountKey, Usage>,
    pub(crate) windows: BTreeMap<u32, Maintenance>,
    /// Jobs in the queue that look whether nodes are well.
    pub(crate) validations: BTreeSet<JobId>,
    /// Nodes that were cordoned without a person, with the time.
    pub(crate) auto_cordons: VecDeque<(Nanos, NodeId)>,
    /// When both clocks were last seen to agree.
    clocks: Option<Now>,
    /// Groups in which something changed that may let a job start, and whether somebody else may
    /// be first in line.
    pub(crate) awake: BTreeMap<String, bool>,
    #[cfg(test)]
    pub(crate) planted: Option<Planted>,
    /// Rare paths that were taken, for tests to prove that they visited them.
    #[cfg(test)]
    pub(crate) reached: BTreeMap<&'static str, u64>,
}

/// Faults that tests plant, to prove that their checkers would find them.
#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Planted {
    PartialGang,
    ElasticUnbounded,
    BarrierOpensEarly,
    StaleEpochAccepted,
    FenceIgnored,
    OrderBeforePersist,
    RoomOvercommitted,
    SeatLeaked,
    StopForgottenOnRestart,
    QuotaOffByOne,
    ReservationLeftBehind,
    SeatReturnedTwice,
    CrossZoneUncounted,
    GangSharesNodes,
    PreemptsInVain,
    HeldJobStarts,
    DependencyIgnored,
    AutoCordonUncapped,
    QuantumIgnored,
    IndexMissesRelease,
    HeadOvertaken,
    FreedRoomUnnoticed,
    RequeueForgotten,
    RequeueKeepsTimeUsed,
    PreemptSignalIgnored,
    ReservationOutdated,
    StaleHangAccepted,
    HangActionIgnored,
    SameStepRetried,
    StorageFenceSkipped,
    UnsentWritesIgnored,
    UnfenceableNodeReleased,
    FaultRequeuesUnbounded,
}

/// Whether a test planted this fault; always false outside tests.
macro_rules! planted {
    ($core:expr, $fault:ident) => {{
        #[cfg(test)]
        let planted = $core.planted == Some(crate::machine::Planted::$fault);
        #[cfg(not(test))]
        let planted = false;
        planted
    }};
}
pub(crate) use planted;

/// Counts that a path was taken; nothing outside tests.
macro_rules! reached {
    ($core:expr, $what:literal) => {{
        #[cfg(test)]
        {
            *$core.reached.entry($what).or_default() += 1;
        }
    }};
}
pub(crate) use reached;

/// What one step gathers.
#[derive(Default)]
pub(crate) struct Out {
    pub(crate) dirty_jobs: BTreeSet<JobId>,
    pub(crate) dirty_nodes: BTreeSet<NodeId>,
    pub(crate) removed: Vec<JobId>,
    /// The arrays whose dependents have been reviewed for a failure.
    pub(crate) failed_arrays: BTreeSet<JobId>,
    pub(crate) records: Vec<Record>,
    pub(crate) notes: Vec<(JobId, AttemptEpoch, String)>,
    pub(crate) orders: Vec<(NodeId, Order)>,
    pub(crate) answer: Option<Answer>,
}

impl Out {
    pub(crate) fn refuse(&mut self, refusal: Refusal) {
        self.answer = Some(Answer::Refused(refusal));
    }
}

impl Core {
    /// An empty cluster.
    pub fn new(policy: Policy) -> Self {
        Self {
            users: Users::new(&policy),
            limits: Limits::new(&policy.quotas),
            policy: policy.resolved(),
            jobs: Jobs::default(),
            nodes: BTreeMap::new(),
            census: Census::default(),
            grown: None,
            queue: Queue::default(),
            waiting: BTreeSet::new(),
            active: BTreeSet::new(),
            unfenced: BTreeSet::new(),
            opportunistic: BTreeSet::new(),
            growing: BTreeMap::new(),
            gathering: BTreeMap::new(),
            crossing: BTreeSet::new(),
            arrays: BTreeMap::new(),
            dependents: Dependents::default(),
            keys: BTreeMap::new(),
            next_job: 1,
            numbered: JobId(0),
            unsaved: BTreeSet::new(),
            finished: Finished::default(),
            closed: false,
            capacity: Capacity::default(),
            timers: Timers::default(),
            ledger: Ledger::default(),
            heads: BTreeMap::new(),
            reservations: BTreeMap::new(),
            claims: BTreeMap::new(),
            asked: BTreeMap::new(),
            tried: BTreeMap::new(),
            baselines: BTreeMap::new(),
            resized: 0,
            spans: BTreeMap::new(),
            estimated: Nanos(0),
            accounts: BTreeMap::new(),
            windows: BTreeMap::new(),
            validations: BTreeSet::new(),
            auto_cordons: VecDeque::new(),
            clocks: None,
            awake: BTreeMap::new(),
            #[cfg(test)]
            planted: None,
            #[cfg(test)]
            reached: BTreeMap::new(),
        }
    }

    /// Everything that must be durable for [`Core::restore`].
    pub fn records(&self) -> Vec<Record> {
        let jobs = self.jobs.values().map(|j| Record::Job(Box::new(j.clone())));
        let accounts = self.accounts.iter().map(|(key, used)| {
            let AccountKey { day, user, group } = key.clone();
            Record::Account(AccountRecord { day, user, group, used: *used })
        });
        jobs.chain(self.nodes.values().map(|n| Record::Node(Box::new(n.record.clone()))))
            .chain(accounts)
            .chain(self.windows.values().map(|w| Record::Maintenance(w.clone())))
            .chain((self.numbered > JobId(0)).then_some(Record::Numbered(self.numbered)))
            .collect()
    }

    /// The site's policy.
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// A job.
    pub fn job(&self, id: JobId) -> Option<&Job> {
        self.jobs.get(&id)
    }

    /// All jobs, oldest first.
    pub fn jobs(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.values()
    }

    /// Those of a user, oldest first.
    pub fn jobs_of<'a>(&'a self, user: &str) -> impl DoubleEndedIterator<Item = &'a Job> + use<'a> {
        self.jobs.of_user(user)
    }

    /// The jobs from this id on, of one user or of all, oldest first.
    pub fn jobs_from<'a>(&'a self, id: JobId, user: Option<&str>) -> Box<dyn Iterator<Item = &'a Job> + 'a> {
        self.jobs.starting_at(id, user)
    }

    /// Jobs that wait for the end of this one, or of the array that begins with it.
    pub fn followers(&self, id: JobId) -> Vec<JobId> {
        self.dependents.of(id)
    }

    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Maintenance windows that are open or to come.
    pub fn maintenance(&self) -> impl Iterator<Item = &Maintenance> {
        self.windows.values()
    }

    /// When time alone changes something next: a driver without a steady clock (the simulator)
    /// sends its next [`Event::Tick`] then.
    pub fn next_deadline(&self) -> Option<Nanos> {
        self.timers.next()
    }

    /// Jobs that could start if there were room.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Takes one event. The decisions come in the order in which they must take effect.
    pub fn step(&mut self, event: Event, now: Now) -> Vec<Decision> {
        let mut out = Out::default();
        let more = matches!(event, Event::Rank { more: true, .. });
        self.follow_clock(now);
        self.take(event, now, &mut out);
        self.expire(now, &mut out);
        if !more {
            self.estimate_run_times(now);
            self.advance_baseline(now, &mut out);
            self.pass(now, &mut out);
        }
        self.sweep(now, &mut out);
        let decisions = self.collect(out);
        self.jobs.settle();
        decisions
    }

    fn take(&mut self, event: Event, now: Now, out: &mut Out) {
        match event {
            Event::Submit { spec, key } => self.submit(spec, key, now, out),
            Event::Stop { job, reason } => self.stop(job, reason, now, out),
            Event::Suspend { job, reason } => self.suspend_for_person(job, reason, now, out),
            Event::Hold { job, reason } => self.hold(job, reason, now, out),
            Event::Resume { job } => self.resume(job, now, out),
            Event::Requeue { job, reason, hold } => self.requeue(job, reason, hold, now, out),
            Event::Update { job, update } => self.update(job, *update, &mut None, now, out),
            Event::SetPriority { job, priority } => self.reorder(job, now, out, |j| j.priority = priority),
            Event::SetUserRank { job, rank } => self.set_user_rank(job, rank, now, out),
            Event::Cordon { node, cordon, reason } => self.cordon(node, cordon, reason, now, out),
            Event::RemoveNode { node } => self.remove_node(node, out),
            Event::Hello { node, info, inventory } => self.hello(node, info, &inventory, now, out),
            Event::Beat { node } => self.sign_of_life(node, now, out),
            Event::Gone { node } => {
                self.gone(node, now);
            }
            Event::Rank { node, report, .. } => {
                self.sign_of_life(node, now, out);
                self.report(node, &report, false, now, out);
            }
            Event::Progress { job, epoch, step, saved } => self.progress(job, epoch, step, saved, now, out),
            Event::Observed { job, epoch, observation } => self.observed(job, epoch, observation, now, out),
            Event::Health { node, fault, critical, evidence } => {
                self.health(node, fault, critical, &evidence, now, out);
            }
            Event::Checked { node, check, failed } => self.checked(node, check, failed, now, out),
            Event::Validated { node, still } => self.validated(node, &still, now, out),
            Event::Remembered { last } => self.skip_numbers(last, out),
            Event::Fenced { node, by } => self.fenced(node, &by, now, out),
            Event::AttemptFenced { job, epoch, is_enforced } => {
                self.attempt_fenced(job, epoch, is_enforced, now, out)
            }
            Event::Maintain(window) => self.maintain(window, now, out),
            Event::CancelMaintenance { id } => self.cancel_maintenance(id, out),
            Event::Close { reason, requeue } => self.close(&reason, requeue, now, out),
            Event::Configure(policy) => self.configure(*policy, now, out),
            Event::Each(events) => {
                let (mut answer, mut checked) = (None, None);
                for event in events {
                    if let Event::Update { job, update } = event {
                        self.update(job, *update, &mut checked, now, out);
                    } else {
                        checked = None;
                        self.take(event, now, out);
                    }
                    let accepted = !matches!(answer, None | Some(Answer::Refused(_)));
                    answer = answer.filter(|_| accepted).or(out.answer.take());
                }
                out.answer = answer;
            }
            Event::Tick => {}
        }
    }

    /// Somebody may have set the wall clock. What is still measured by it moves along, so that
    /// nobody waits longer, runs shorter or pays more for that.
    fn follow_clock(&mut self, now: Now) {
        let clocks = *self.clocks.get_or_insert(now);
        let passed = crate::job::millis(now.mono.since(clocks.mono));
        let expected = clocks.unix_ms.saturating_add(passed);
        if now.unix_ms.abs_diff(expected) <= CLOCKS_AGREE_MS {
            return;
        }
        reached!(self, "set clocks");
        self.clocks = Some(now);
        let moved = |at: u64| match at {
            0 => 0,
            _ if now.unix_ms > expected => at.saturating_add(now.unix_ms - expected),
            _ => at.saturating_sub(expected - now.unix_ms).max(1),
        };
        for job in self.jobs.values_mut().filter(|j| !j.state.is_final()) {
            job.waiting_unix_ms = moved(job.waiting_unix_ms);
            job.suspended_unix_ms.iter_mut().chain(job.avoid.values_mut()).for_each(|at| *at = moved(*at));
            if let Some(attempt) = job.attempts.last_mut().filter(|a| a.stage != Stage::Ended) {
                attempt.started_unix_ms = moved(attempt.started_unix_ms);
                attempt.running_unix_ms = moved(attempt.running_unix_ms);
                attempt.seats.iter_mut().for_each(|s| s.returned_unix_ms = moved(s.returned_unix_ms));
            }
        }
        for window in self.windows.keys() {
            self.timers.set(now.mono, Timer::Maintenance(*window));
        }
    }

    fn collect(&mut self, out: Out) -> Vec<Decision> {
        let mut decisions = Vec::new();
        for id in &out.dirty_nodes {
            decisions.extend(
                self.nodes.get(id).map(|n| Decision::Persist(Record::Node(Box::new(n.record.clone())))),
            );
        }
        for id in &out.dirty_jobs {
            self.unsaved.remove(id);
            decisions.extend(self.jobs.get(id).map(|j| Decision::Persist(Record::Job(Box::new(j.clone())))));
        }
        decisions.extend(out.records.into_iter().map(Decision::Persist));
        if out.removed.iter().any(|id| *id > self.numbered) {
            self.numbered = JobId(self.next_job - 1);
            decisions.push(Decision::Persist(Record::Numbered(self.numbered)));
        }
        decisions.extend(out.removed.into_iter().map(|id| Decision::Persist(Record::RemoveJob(id))));
        decisions.extend(out.notes.into_iter().map(|(job, epoch, text)| Decision::Note { job, epoch, text }));
        let orders = out.orders.into_iter().map(|(node, order)| Decision::Order { node, order });
        if planted!(self, OrderBeforePersist) {
            let persists = std::mem::replace(&mut decisions, orders.collect());
            decisions.extend(persists);
        } else {
            decisions.extend(orders);
        }
        decisions.extend(out.answer.map(Decision::Answer));
        decisions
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

    /// What happens by time alone.
    fn expire(&mut self, now: Now, out: &mut Out) {
        while let Some((at, timer)) = self.timers.pop(now.mono) {
            match timer {
                Timer::Silence(node) => {
                    if self.nodes.get(&node).is_some_and(|n| n.look_at == at) {
                        self.silence(node, now, out);
                    }
                }
                Timer::Start(job, epoch) => self.start_timeout(job, epoch, now, out),
                Timer::Delay(job) | Timer::Memory(job) => self.enqueue(job, now, out),
                Timer::Overdue(job) => self.overdue(job, now),
                Timer::Due(job) => self.due(job, now, out),
                Timer::Pace => {}
                Timer::Limit(job, epoch) => self.time_limit(job, epoch, now, out),
                Timer::Progress(job, epoch) => self.progress_timeout(job, epoch, now, out),
                Timer::Demotion(job, epoch) => self.demote(job, epoch, now, out),
                Timer::Suspend(job, epoch) => self.suspend_timeout(job, epoch, now, out),
                Timer::Claim(job) => self.claim_over(job, now),
                Timer::Quantum(job, epoch) => self.quantum_over(job, epoch, now),
                Timer::Grow(job, epoch) => self.may_grow_now(job, epoch),
                Timer::Gather(job) => {
                    if let Some(group) = self.jobs.get(&job).map(|job| job.spec.group.clone()) {
                        self.wake(&group, false);
                    }
                }
                Timer::Maintenance(id) => self.window_timer(id, now, out),
            }
        }
    }
}

/// Whether a job has anything left on any node.
pub(crate) fn is_busy(job: &Job) -> bool {
    matches!(job.state, JobState::Starting | JobState::Running | JobState::Suspending | JobState::Stopping)
        || job.attempt().is_some_and(|a| a.tally.lost > 0)
}
