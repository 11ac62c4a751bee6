//! The state of the scheduler: jobs, nodes and their indexes as one value. The decisions build on it.

use crate::baseline::Baseline;
use crate::capacity::Capacity;
use crate::event::{AccountRecord, Answer, Maintenance, Order, Record};
use crate::finished::Finished;
use crate::job::{Job, JobState};
use crate::jobs::Jobs;
use crate::node::{Census, Node};
use crate::pass_state::{Claim, Reservation, Tried};
use crate::policy::Policy;
use crate::queue::{Dependents, Queue, ShapeId};
use crate::quota::{Ledger, Limits};
use crate::refusal::Refusal;
use crate::run_times::GroupRunTimes;
use crate::time::Now;
use crate::timers::Timers;
use crate::users::Users;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Whose account, and of which day.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AccountKey {
    pub(crate) day: u32,
    pub(crate) user: String,
    pub(crate) group: String,
}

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
    pub(crate) accounts: BTreeMap<AccountKey, AccountRecord>,
    /// The teams whose budgets were used up at the last check.
    pub(crate) over_budget: BTreeSet<String>,
    pub(crate) next_budget_check: Option<Nanos>,
    pub(crate) windows: BTreeMap<u32, Maintenance>,
    /// Jobs in the queue that look whether nodes are well.
    pub(crate) validations: BTreeSet<JobId>,
    /// Queued jobs that concern several groups; see `groups`. Some may have left the queue since.
    pub(crate) multi_group: BTreeSet<JobId>,
    /// Nodes that were cordoned without a person, with the time.
    pub(crate) auto_cordons: VecDeque<(Nanos, NodeId)>,
    /// When both clocks were last seen to agree.
    pub(crate) clocks: Option<Now>,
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
    AnyStallRequeued,
    SameStepRetried,
    StorageFenceSkipped,
    UnsentWritesIgnored,
    UnfenceableNodeReleased,
    FaultRequeuesUnbounded,
    UserRankIgnored,
    TurnNotExchanged,
    GpuModelsMixed,
    RolesStartApart,
    RolesOutliveJob,
    GpuQuotaIgnored,
    MaxTimeLimitIgnored,
    BudgetIgnored,
    ReservedNodesShared,
}

/// Whether a test planted this fault; always false outside tests.
macro_rules! planted {
    ($core:expr, $fault:ident) => {{
        #[cfg(test)]
        let planted = $core.planted == Some(crate::state::Planted::$fault);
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
        let without_budget = policy.teams.iter().filter(|(_, team)| team.budget_gpu_hours == Some(0));
        Self {
            over_budget: without_budget.map(|(name, _)| name.clone()).collect(),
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
            next_budget_check: None,
            windows: BTreeMap::new(),
            validations: BTreeSet::new(),
            multi_group: BTreeSet::new(),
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
        let accounts = self.accounts.values().cloned().map(Record::Account);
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

    /// How many more are held, or wait for another job or for a time.
    pub fn blocked(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a job waits only for resources.
    pub fn is_queued(&self, id: JobId) -> bool {
        self.queue.contains(id)
    }
}

/// Whether a job has anything left on any node.
pub(crate) fn is_busy(job: &Job) -> bool {
    matches!(job.state, JobState::Starting | JobState::Running | JobState::Suspending | JobState::Stopping)
        || job.attempt().is_some_and(|a| a.tally.lost > 0)
}
