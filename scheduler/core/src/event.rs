//! What the core is told, and what it answers.

use crate::amount::{AccountPart, Usage};
use crate::fault_actions::Observation;
use crate::job::{EndCause, Exit, Job};
use crate::job_update::JobUpdate;
use crate::node::{NodeInfo, NodeRecord};
use crate::policy::Policy;
use crate::rank_key::RankKey;
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use firefly_types::{AttemptEpoch, JobId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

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
    /// The numbers of its named ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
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
    /// The parts of `used` whose account or GPU type is known. Release 0.5.0 drops them and keeps the total.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<AccountPart>,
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

/// What a check of a node found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// An accelerator.
    Gpu,
    /// A link or an adapter.
    Network,
    /// A mount or a disk.
    Storage,
    /// Anything else of the machine.
    Host,
}

impl Fault {
    /// What it means for an attempt on the node.
    pub fn cause(self) -> EndCause {
        match self {
            Fault::Gpu => EndCause::GpuFault,
            Fault::Network => EndCause::NetworkFault,
            Fault::Storage => EndCause::StorageFault,
            Fault::Host => EndCause::HostFault,
        }
    }
}

/// Nodes set aside for a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// Names the window.
    pub id: u32,
    /// Which nodes.
    pub nodes: BTreeSet<NodeId>,
    /// Milliseconds since 1970.
    pub from_unix_ms: u64,
    /// Milliseconds since 1970.
    pub until_unix_ms: u64,
    pub reason: String,
    /// The team for which the nodes are reserved. Empty: they run no jobs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub team: String,
}
