//! What the core is told, and what it answers.

use crate::amount::Usage;
use crate::fault_actions::Observation;
use crate::faults::{Fault, Maintenance};
use crate::job::{Exit, Job};
use crate::job_update::JobUpdate;
use crate::node::{NodeInfo, NodeRecord};
use crate::policy::Policy;
use crate::spec::JobSpec;
use firefly_types::{AttemptEpoch, ErrorKind, JobId, Nanos, NodeId, Rank};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The time of an event, on two clocks: leases and delays use the monotonic one, what people read
/// the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Now {
    /// Monotonic; counts suspend.
    #[serde(with = "nanos")]
    pub mono: Nanos,
    /// Milliseconds since 1970.
    pub unix_ms: u64,
}

/// `Nanos` is a point on some process's clock and has no general encoding; an event log belongs to
/// one process.
mod nanos {
    use firefly_types::Nanos;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(n: &Nanos, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_u64(n.0)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Nanos, D::Error> {
        u64::deserialize(d).map(Nanos)
    }
}

/// Names one process of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RankKey {
    /// Job.
    pub job: JobId,
    /// Attempt.
    pub epoch: AttemptEpoch,
    /// Process.
    pub rank: Rank,
}

impl std::fmt::Display for RankKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.job, self.epoch, self.rank)
    }
}

/// What a node says about one rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankReport {
    pub key: RankKey,
    /// Where it stands.
    pub state: Reported,
    /// Its process, 0 before it started.
    pub pid: u32,
    /// The port that rank 0 keeps for the job's rendezvous; 0 from other ranks.
    pub master_port: u16,
}

/// States in which a node can report a rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reported {
    /// Held at the barrier.
    Prepared,
    /// User code runs.
    Running,
    /// User code has seen that it shall give way.
    SuspendReceived,
    /// User code has saved this step and is about to exit.
    Saved(u64),
    /// Asked to give way, the job needs no more time: all of its ranks may be ended.
    Leaves,
    /// Over.
    Exited(Exit),
}

/// What happened.
#[allow(clippy::large_enum_variant, reason = "submits are rare, and moved a few times at most")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// Somebody wants a job.
    Submit {
        spec: JobSpec,
        /// The same key gives the same job; empty for none.
        key: String,
    },
    /// Somebody wants a job to end.
    Stop {
        job: JobId,
        /// Why, for the record.
        reason: String,
    },
    /// Somebody wants a job to save, give its nodes back and wait.
    Suspend { job: JobId, reason: String },
    /// Somebody wants a job not to start (again).
    Hold { job: JobId, reason: String },
    /// Somebody wants a held job to go on.
    Resume { job: JobId },
    /// A job shall run again under its id, with its whole time limit.
    Requeue {
        job: JobId,
        reason: String,
        /// It is held afterwards.
        hold: bool,
    },
    /// A job's specification changes.
    Update { job: JobId, update: Box<JobUpdate> },
    /// Somebody changes a job's priority.
    SetPriority {
        job: JobId,
        /// New.
        priority: i32,
    },
    /// Somebody reorders jobs of their own.
    SetUserRank {
        job: JobId,
        /// New; lower goes first.
        rank: i32,
    },
    /// A node shall (or shall again) get new ranks.
    Cordon {
        node: NodeId,
        /// True: no new ranks.
        cordon: bool,
        reason: String,
    },
    /// A node that is gone will not come back.
    RemoveNode { node: NodeId },
    /// A node has connected.
    Hello {
        node: NodeId,
        /// What it has.
        info: NodeInfo,
        /// Every rank that it knows, running or ended but not yet forgotten.
        inventory: Vec<RankReport>,
    },
    /// A sign of life.
    Beat {
        /// Whose.
        node: NodeId,
    },
    /// A node's connection broke.
    Gone {
        /// Whose.
        node: NodeId,
    },
    /// News about one rank.
    Rank {
        /// From whom.
        node: NodeId,
        report: RankReport,
        /// Other reports follow at once, or a tick: who may start is decided after the last of them,
        /// when a gang's nodes are free together.
        more: bool,
    },
    /// User code has come to a step.
    Progress {
        /// Which job.
        job: JobId,
        /// Which attempt.
        epoch: AttemptEpoch,
        /// How far.
        step: u64,
        /// Whether the step is saved: nothing before it can be lost.
        saved: bool,
    },
    /// The diagnosis of an attempt has a result.
    Observed { job: JobId, epoch: AttemptEpoch, observation: Observation },
    /// A check of a node has found a fault.
    Health {
        node: NodeId,
        /// What kind.
        fault: Fault,
        /// It must not be used any more; otherwise it is a warning.
        critical: bool,
        /// What was seen.
        evidence: String,
    },
    /// A check of a node, which it makes again and again, has come to something.
    Checked {
        /// Which node.
        node: NodeId,
        /// Names the check.
        check: String,
        /// If jobs fail there: what was seen, and since when, in milliseconds since 1970.
        failed: Option<(String, u64)>,
    },
    /// A node has passed all that is asked of one after a repair.
    Validated {
        node: NodeId,
        /// Checks that fail all the same.
        still: BTreeSet<String>,
    },
    /// A node remembers jobs up to this one. A scheduler that does not has lost them, and gives later numbers from now on.
    Remembered { last: JobId },
    /// A node is provably off (an operator or its power supply says so): nothing on it runs.
    Fenced {
        node: NodeId,
        /// Who says so.
        by: String,
    },
    /// fs3 has answered a request of [`crate::Core::due_fences`]. Without `is_enforced`, it has no fences.
    AttemptFenced { job: JobId, epoch: AttemptEpoch, is_enforced: bool },
    /// Nodes are set aside for a time.
    Maintain(Maintenance),
    /// The window is dropped.
    CancelMaintenance { id: u32 },
    /// Several wishes that take effect together, before anybody else may start: what is wanted of an array.
    /// Those that are refused are passed over, unless all are.
    Each(Vec<Event>),
    /// The site is being taken down: nothing starts until the scheduler has been started again.
    Close {
        /// Why, for the record.
        reason: String,
        /// Jobs that cannot be suspended return to the queue, unless they forbid that.
        requeue: bool,
    },
    /// The site's policy changes.
    Configure(#[serde(deserialize_with = "firefly_types::migrate::policy")] Box<Policy>),
    /// Time has passed.
    Tick,
}

/// What to do. In this order within one step: persist, note, order, answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Decision {
    /// Make this durable before any later decision of the step takes effect. The records of one
    /// step are one transaction: a slot that one job gives up may be taken by another.
    Persist(Record),
    /// Tell the job's log.
    Note {
        /// Whose log.
        job: JobId,
        /// Attempt that the line is about.
        epoch: AttemptEpoch,
        /// One line.
        text: String,
    },
    /// Tell a node, if it is connected; otherwise its next hello brings the order again.
    Order {
        /// Whom.
        node: NodeId,
        order: Order,
    },
    /// To whoever sent the event.
    Answer(Answer),
}

/// A durable fact.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    /// A job's whole state replaces the one before.
    Job(Box<Job>),
    /// A node's.
    Node(Box<NodeRecord>),
    /// The node is no longer known.
    RemoveNode(NodeId),
    /// The job is no longer kept.
    RemoveJob(JobId),
    /// What jobs used that are no longer kept.
    Account(AccountRecord),
    /// A maintenance window.
    Maintenance(Maintenance),
    /// The window is over.
    RemoveMaintenance(u32),
    /// Jobs had the numbers up to this one: the newest of them may not be kept any more.
    Numbered(JobId),
}

/// What a user's jobs used of a group on a day, without those that are still kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountRecord {
    /// Day since 1970, in UTC.
    pub day: u32,
    /// Whose.
    pub user: String,
    /// Of which pool.
    pub group: String,
    /// How much.
    pub used: Usage,
}

/// What a node shall do. Every order can be repeated without harm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Make the rank ready and hold it at the barrier.
    Prepare {
        key: RankKey,
        /// Index of the node in the gang.
        node_rank: u32,
        /// Index of the rank on its node.
        local_rank: u32,
        /// The node's accelerators that are the job's, as a set of bits.
        gpus: u64,
    },
    /// Open the barrier.
    Start {
        key: RankKey,
        /// Node of rank 0.
        master: NodeId,
        /// Port kept for the job on it.
        master_port: u16,
    },
    /// Ask it to save and exit.
    Suspend {
        key: RankKey,
        /// Time that it has.
        grace: Duration,
    },
    /// End it: SIGTERM, then SIGKILL after the grace.
    Stop {
        key: RankKey,
        /// Time in between.
        grace: Duration,
    },
    /// Its end is recorded: its files may go.
    Forget { key: RankKey },
}

impl Order {
    /// Whom the order is about.
    pub fn key(&self) -> RankKey {
        match *self {
            Order::Prepare { key, .. }
            | Order::Start { key, .. }
            | Order::Suspend { key, .. }
            | Order::Stop { key, .. }
            | Order::Forget { key } => key,
        }
    }
}

/// Answer to a person's event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Done or under way, for this job.
    Job(JobId),
    /// Done for this node.
    Node(NodeId),
    /// Done for the site.
    Site,
    /// Not done.
    Refused(Refusal),
}

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The request makes no sense on any cluster.
    #[error("{0}")]
    Invalid(String),
    /// No such job.
    #[error("no job {0}: `ff job ls --all` lists them")]
    NoJob(JobId),
    /// No such node.
    #[error("no node {0}: `ff node ls` lists them")]
    NoNode(NodeId),
    /// No such pool of nodes.
    #[error("no group {group:?}: {}", known_groups(known))]
    NoGroup {
        /// What was asked.
        group: String,
        /// What there is.
        known: String,
    },
    /// More than the site has, even when all of it is there.
    #[error(
        "the job requests {wanted} nodes, but the cluster has only {nodes}{}: request fewer, \
         or declare nodes that will join later in the policy (groups.NAME.nodes)",
        of_group(group)
    )]
    TooLarge {
        /// What was asked.
        wanted: u32,
        /// Of which nodes.
        group: String,
        /// How many there are.
        nodes: usize,
    },
    /// Too few nodes are as large as the job wants them, even when they are idle.
    #[error(
        "{0}; if larger nodes will join later, declare the group's size in the policy \
         (groups.NAME.nodes)"
    )]
    NoSuchNode(String),
    /// The quota can never be enough.
    #[error(
        "the job requests {wanted}, but the quota of {owner} is {most}: request less, or ask \
         for a higher quota (only suspendable jobs may exceed a quota, if the policy allows \
         borrowing)"
    )]
    BeyondQuota {
        /// What was asked.
        wanted: String,
        /// Whose quota.
        owner: String,
        /// How much it is.
        most: String,
    },
    /// What was asked is impossible in the job's present state.
    #[error("{0}")]
    NotNow(String),
    /// No such window.
    #[error("no maintenance window {0}")]
    NoMaintenance(u32),
    /// A limit on one user's jobs.
    #[error("{0}")]
    OverLimit(String),
}

/// Nodes that have not said of which group they are have none.
fn of_group(group: &str) -> String {
    if group.is_empty() { String::new() } else { format!(" in group {group:?}") }
}

fn known_groups(known: &str) -> String {
    match known {
        "none" => "this cluster has no node groups; submit without a group (`-p` in Slurm commands)".into(),
        _ => format!("the groups are {known}"),
    }
}

impl Refusal {
    /// For programs.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Refusal::Invalid(_)
            | Refusal::TooLarge { .. }
            | Refusal::NoSuchNode(_)
            | Refusal::BeyondQuota { .. } => ErrorKind::InvalidArgument,
            Refusal::NotNow(_) => ErrorKind::Unsupported,
            Refusal::OverLimit(_) => ErrorKind::QuotaExceeded,
            Refusal::NoJob(_) | Refusal::NoNode(_) | Refusal::NoGroup { .. } | Refusal::NoMaintenance(_) => {
                ErrorKind::NotFound
            }
        }
    }
}
