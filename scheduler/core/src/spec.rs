//! What a user asks for, and the limits on it.

use crate::amount::{Amount, MOST_GPUS, WHOLE_GPU};
use crate::fault_actions::{
    HANG_ACTIONS, HangAction, IDLE_GPU_ACTIONS, IdleGpuAction, NODE_LOSS_ACTIONS, NodeLossAction,
    validate_fault_timeout,
};
use crate::hardware::Hardware;
use crate::node::Node;
use crate::policy::Policy;
use crate::previous_release::{INVALID_PINS, UNKNOWN_ENTRYPOINT};
use crate::refusal::Refusal;
use firefly_types::JobId;
use firefly_types::text::is_invisible;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most nodes of one job.
pub const MOST_NODES: u32 = 16_384;
/// Most ranks of one job on one node.
pub(crate) const MOST_RANKS_PER_NODE: u32 = 1_024;
/// Most ranks of one job: bounds the record that a job keeps.
pub(crate) const MOST_RANKS: u32 = 8_192;
/// Bytes of command, environment and working directory together: they are part of the job's record.
pub(crate) const MOST_TEXT_BYTES: usize = 256 << 10;
/// Longest time between SIGTERM and SIGKILL, and for a save when suspended: one hour.
pub(crate) const MOST_GRACE_MS: u32 = 3_600_000;
/// Most jobs of one array: each is a job of its own, and all are recorded in one step.
pub(crate) const MOST_ARRAY: u32 = 10_000;
/// Most jobs that one can wait for.
pub(crate) const MOST_DEPENDENCIES: usize = 256;

/// The size limit of a job's labels, which every listing includes.
const MAX_LABEL_BYTES: usize = 16 << 10;
const MAX_PORTS: usize = 16;
const MAX_PINS: usize = 16;
const MAX_PORT_NAME_BYTES: usize = 32;
/// The size limit of a container's options and the code snapshot's path together.
pub(crate) const MAX_CONTAINER_BYTES: usize = 16 << 10;

/// The events for which a job can request a notification.
pub const NOTIFY_EVENTS: [&str; 5] = ["start", "end", "fail", "requeue", "incident"];

/// The variables of [`RESERVED`] that a Slurm job may set, because Slurm's users choose them.
pub const SLURM_SETTABLE: [&str; 3] = ["MASTER_ADDR", "MASTER_PORT", "WORLD_SIZE"];

/// The last signal before the real-time ones, whose numbers differ between C libraries.
pub const LAST_SIGNAL: u32 = 31;

/// Variables that the launcher sets: a job that sets them itself would not find its peers.
pub const RESERVED: [&str; 14] = [
    "RANK",
    "LOCAL_RANK",
    "WORLD_SIZE",
    "LOCAL_WORLD_SIZE",
    "GROUP_RANK",
    "GROUP_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_RUN_ID",
    "FIREFLY_NODE_ID",
    "FIREFLY_JOB_ID",
    "FIREFLY_EPOCH",
    "FIREFLY_JOB_SECRET",
];

/// When a job that waits for another may go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum After {
    /// The other one succeeded; if it ends otherwise, this one fails.
    Success,
    /// The other one ended, however.
    End,
}

/// Waits for another job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub job: JobId,
    /// For what.
    pub after: After,
    /// Of an array only this job of it, and not all, although it is the first.
    #[serde(default)]
    pub only: bool,
    /// With [`After::End`]: only a failure will do.
    #[serde(default)]
    pub failure: bool,
    /// With [`After::End`]: its start is enough, and the dependent job starts this many milliseconds later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_delay_ms: Option<u64>,
    /// Each job of an array waits only for the job with the same index.
    #[serde(default, skip_serializing_if = "is_default")]
    pub corresponding: bool,
}

impl Dependency {
    /// A dependency on a job, or on the whole array that begins with it.
    pub fn on(job: JobId, after: After) -> Self {
        Self { job, after, only: false, failure: false, start_delay_ms: None, corresponding: false }
    }
}

/// What to run and on how much. Zero or empty: no demand, no limit, the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobSpec {
    /// For people; several jobs may have one name.
    pub name: String,
    /// Program and arguments; never passed through a shell.
    pub command: Vec<String>,
    /// Added to the environment of every rank.
    pub env: BTreeMap<String, String>,
    /// Absolute, or empty for the user's home.
    pub working_directory: String,
    /// Gang size in nodes; of an elastic job the smallest.
    pub nodes: u32,
    /// The largest gang of an elastic job: each attempt has as many nodes as can be had, from `nodes` to this.
    pub most_nodes: u32,
    /// Ranks (slots) on each node.
    pub ranks_per_node: u32,
    /// Higher goes first.
    pub priority: i32,
    /// Restarts allowed after failures of the job itself.
    pub max_restarts: u32,
    /// User to run as.
    pub uid: u32,
    /// Group to run as.
    pub gid: u32,
    /// Name of the user; empty runs the job as the agent's own user.
    pub user: String,
    /// Milliseconds between SIGTERM and SIGKILL.
    pub grace_ms: u32,
    /// Pool of nodes of one kind. Nodes without a group form the pool of the empty name.
    pub group: String,
    /// All groups that it accepts, if they are several. `group` is the one in which it waits or has started.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: Vec<String>,
    /// Accelerators on each node. For a job on whole nodes, this and the other amounts are least demands.
    pub gpus_per_node: u32,
    /// Thousandths of one GPU on each node, instead of whole ones.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_share: u32,
    /// What its nodes must have.
    #[serde(rename = "gpu_type", skip_serializing_if = "is_default")]
    pub hardware: Hardware,
    /// Cores on each node.
    pub cores_per_node: u32,
    /// Memory on each node.
    pub memory_per_node_bytes: u64,
    /// Size of a `/tmp` that the job has for itself on each node; 0: it asks for none.
    pub tmp_per_node_bytes: u64,
    /// It takes whole nodes.
    pub exclusive: bool,
    /// A job on several nodes gets only what it requests of them; see [`crate::Core::shares_nodes`].
    #[serde(skip_serializing_if = "is_default")]
    pub is_shared: bool,
    /// It runs only on the nodes that are reserved for this team.
    #[serde(skip_serializing_if = "is_default")]
    pub reservation: String,
    /// Its place in a job with roles.
    #[serde(skip_serializing_if = "is_default")]
    pub role: Option<Role>,
    /// Only in a submission: the roles besides this one, which is the main role.
    #[serde(skip_serializing_if = "is_default")]
    pub roles: Vec<JobSpec>,
    /// The job takes part in the suspend handshake: it saves when asked and goes on from there.
    pub suspendable: bool,
    /// Milliseconds it may take to save when suspended; 0: the site's default.
    pub suspend_grace_ms: u32,
    /// Milliseconds of running, over all attempts, after which the job is ended; 0: none.
    pub time_limit_ms: u64,
    /// Milliseconds without progress after which the attempt counts as hung; 0: not watched.
    pub progress_timeout_ms: u64,
    /// Never on nodes of several zones, even if the site would allow it.
    pub one_zone: bool,
    /// The user's own order: lower goes first among the user's jobs.
    pub user_rank: i32,
    /// Jobs that must end first.
    pub after: Vec<Dependency>,
    /// Submits so many equal jobs; 0: one that is no array.
    pub array: u32,
    /// The numbers that these get, like `0-99:4` or `1,3,7`: then they say how many there are. Empty: from 0 on.
    pub array_numbers: String,
    /// Most jobs of the array that run at a time; 0: all.
    pub array_parallel: u32,
    /// Milliseconds that the job is expected to run. Only the order `shortest` reads it.
    pub hint_ms: u64,
    /// Held from the start.
    pub hold: bool,
    /// Absolute name of a file that gets what the ranks write, with Slurm's signs (`%j`); empty: only the log.
    pub output: String,
    /// The same for what they write to standard error; empty: where the rest goes.
    pub error: String,
    /// Access that new files of the job do not give (`umask`); none: the node's default.
    pub umask: Option<u32>,
    /// Somebody sends the standard input of rank 0.
    pub input: bool,
    /// Rows and columns of the terminal that rank 0 has.
    pub terminal: Option<(u32, u32)>,
    /// Nodes by id or host name: only on these. Empty: on any.
    pub only_nodes: Vec<String>,
    /// Never on these.
    pub without_nodes: Vec<String>,
    /// Ranks get Slurm's variables as well.
    pub slurm: bool,
    /// The command is a script that runs once, in rank 0.
    pub batch: bool,
    /// It does not start before this time, in milliseconds since 1970.
    pub begin_unix_ms: u64,
    /// What is in the files for its output stays when it starts.
    pub append: bool,
    /// The signal that tells it of its time limit; 0: none.
    pub warn_signal: u32,
    /// So long before the limit.
    pub warn_before_ms: u64,
    /// Only the batch script gets it, not what that runs.
    pub warn_script: bool,
    /// The signal at the start of a preemption's grace period. 0: none. Absent: the node chooses one.
    #[serde(skip_serializing_if = "is_default")]
    pub preempt_signal: Option<u32>,
    /// It looks whether its nodes are well: of those that it names it also gets what is set aside.
    pub validates: bool,
    /// The number of tasks of a Slurm job whose last nodes run one task fewer. 0: every rank is a task.
    #[serde(skip_serializing_if = "is_default")]
    pub tasks: u32,
    /// The job fails instead of restarting after a node failure, and cannot be requeued.
    #[serde(skip_serializing_if = "is_default")]
    pub no_requeue: bool,
    /// One satisfied dependency is enough.
    #[serde(skip_serializing_if = "is_default")]
    pub any_dependency: bool,
    /// Notes such as Slurm's comment. Only `account` has an effect: it selects one of the user's teams.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Environment variables with encrypted values. Only the daemon can decrypt them.
    #[serde(skip_serializing_if = "is_default")]
    pub encrypted_env: BTreeMap<String, String>,
    /// The events that send a notification; see [`NOTIFY_EVENTS`].
    #[serde(skip_serializing_if = "is_default")]
    pub notify: Vec<String>,
    /// The recipient of notifications by mail. Empty: the job's user.
    #[serde(skip_serializing_if = "is_default")]
    pub mail_address: String,
    /// The container in which the ranks run.
    #[serde(skip_serializing_if = "is_default")]
    pub container: Option<Box<Container>>,
    /// The names of the free ports that each rank gets.
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<String>,
    /// The job is ended after so many milliseconds without activity. 0: never.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_timeout_ms: u64,
    /// The directories of fs3 that the job reads from snapshots.
    #[serde(skip_serializing_if = "is_default")]
    pub pins: Vec<Pin>,
    /// The code snapshot of the working directory in which the job runs, as a path from the root of fs3.
    #[serde(skip_serializing_if = "is_default")]
    pub snapshot: String,
    /// The probe is not loaded into the job's Python processes.
    #[serde(skip_serializing_if = "is_default")]
    pub no_probe: bool,
    /// One of [`HANG_ACTIONS`]. Empty: the site's default.
    #[serde(skip_serializing_if = "is_default")]
    pub on_hang: String,
    /// One of [`NODE_LOSS_ACTIONS`]. Empty: the site's default.
    #[serde(skip_serializing_if = "is_default")]
    pub on_node_loss: String,
    /// It is not restarted after this many consecutive failures at one step. 0: only the site's limit applies.
    #[serde(skip_serializing_if = "is_default")]
    pub max_same_step_failures: u32,
    /// The time without progress that counts as a hang. 0: it is learnt from the job's steps.
    #[serde(skip_serializing_if = "is_default")]
    pub hang_timeout_ms: u64,
    /// One of [`IDLE_GPU_ACTIONS`]. Empty: the site's default.
    #[serde(skip_serializing_if = "is_default")]
    pub on_idle_gpus: String,
    /// The time after which idle GPUs are an incident. 0: the site's default.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_gpus_timeout_ms: u64,
    /// The credentials with which it was submitted. The daemon sets it.
    #[serde(skip_serializing_if = "is_default")]
    pub origin: Option<Origin>,
}

/// A job's place among the roles that were submitted with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    pub name: String,
    /// 0 for the main role.
    pub index: u32,
    pub count: u32,
}

/// The container of a job. `Container` in `scheduler.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    pub image: String,
    pub digest: String,
    pub mounts: Vec<String>,
    pub workdir: String,
    pub keep_env: Vec<String>,
    pub read_only: bool,
    pub mount_home: bool,
    pub name: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub entrypoint: bool,
}

/// A directory that a job reads from a snapshot. `Pin` in `scheduler.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pin {
    pub path: String,
    pub snapshot: String,
    pub snapshot_id: u64,
    pub inode: u64,
}

impl Pin {
    /// Whether it has its snapshot. That of a job with dependencies is taken once they are satisfied.
    pub fn is_taken(&self) -> bool {
        !self.snapshot.is_empty()
    }
}

/// The credentials with which a job was submitted, which limit its own token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The ID of the user token behind the submission. 0 means the cluster secret.
    #[serde(skip_serializing_if = "is_default")]
    pub token: u32,
    /// The job whose token submitted it, followed by that job's submitters.
    #[serde(skip_serializing_if = "is_default")]
    pub jobs: Vec<JobId>,
}

/// Leaves unused options out of stored records, to keep them small.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl JobSpec {
    /// The account that the submission names, cut to a length that keeps the stored accounts small.
    pub fn account_label(&self) -> &str {
        self.labels.get("account").map_or("", |name| &name[..name.floor_char_boundary(255)])
    }

    /// The most nodes that it can use.
    pub fn largest(&self) -> u32 {
        self.nodes.max(self.most_nodes)
    }

    /// How many nodes it wants, as people write it: `4`, or `2:8`.
    pub fn size(&self) -> String {
        let more = if self.is_elastic() { format!(":{}", self.most_nodes) } else { String::new() };
        format!("{}{more}", self.nodes)
    }

    /// Whether each attempt may have another number of nodes.
    pub fn is_elastic(&self) -> bool {
        self.largest() > self.nodes
    }

    /// What it needs on each of its nodes.
    pub fn request(&self) -> Amount {
        Amount {
            gpus: self.gpus_per_node,
            slots: self.ranks_per_node,
            cores: self.cores_per_node,
            memory_bytes: self.memory_per_node_bytes,
            tmp_bytes: self.tmp_per_node_bytes,
            gpu_share: self.gpu_share,
        }
    }

    /// How long it must not start yet.
    pub(crate) fn too_early_by(&self, unix_ms: u64) -> Duration {
        Duration::from_millis(self.begin_unix_ms.saturating_sub(unix_ms))
    }

    /// Whether it wants some nodes more than others.
    pub(crate) fn names_nodes(&self) -> bool {
        !self.only_nodes.is_empty() || !self.without_nodes.is_empty() || self.hardware.selects_nodes()
    }

    /// Whether it may run on a node, by the names, its hardware and its container.
    pub(crate) fn wants(&self, node: &Node) -> bool {
        let among = |names: &[String]| names.iter().any(|name| node.is_called(name));
        (self.only_nodes.is_empty() || among(&self.only_nodes))
            && !among(&self.without_nodes)
            && self.hardware.missing_on(&node.record.info).is_none()
            && (self.container.is_none() || node.record.info.can_run_images)
            && !(self.needs_current_agent() && node.record.info.is_outdated)
    }

    pub(crate) fn needs_current_agent(&self) -> bool {
        self.role.is_some() || self.gpu_share > 0
    }

    /// Whether it takes whole nodes.
    pub fn whole(&self) -> bool {
        self.exclusive || (self.largest() > 1 && !self.is_shared)
    }

    /// Whether it can have several nodes, or takes a whole one.
    pub(crate) fn is_gang(&self) -> bool {
        self.exclusive || self.largest() > 1
    }

    /// Refuses what could never run, on any cluster.
    pub fn validate(&self) -> Result<(), Refusal> {
        let refuse = |what: String| Err(Refusal::Invalid(what));
        if !self.roles.is_empty() {
            return self.validate_roles();
        }
        if self.command.is_empty() || self.command[0].is_empty() {
            return refuse("a job needs a command: `ff run -- python train.py`".into());
        }
        if self.nodes == 0 || self.ranks_per_node == 0 {
            return refuse("a job needs at least one node and one rank per node".into());
        }
        if self.most_nodes > 0 && self.most_nodes < self.nodes {
            return refuse(format!(
                "invalid node range {0}:{1}: put the smaller number first, as in {1}:{0}",
                self.nodes, self.most_nodes
            ));
        }
        let nodes = self.largest();
        if nodes > MOST_NODES
            || self.ranks_per_node > MOST_RANKS_PER_NODE
            || nodes.saturating_mul(self.ranks_per_node) > MOST_RANKS
        {
            return refuse(format!(
                "the job is too large (nodes: {}, ranks per node: {}); the limits are \
                 {MOST_NODES} nodes, {MOST_RANKS_PER_NODE} ranks per node and {MOST_RANKS} \
                 ranks",
                nodes, self.ranks_per_node
            ));
        }
        if self.name.len() > 255 || self.name.chars().any(is_invisible) {
            return refuse(
                "a job name can have at most 255 bytes, and no control or text direction \
                 characters"
                    .into(),
            );
        }
        if self.name.parse::<JobId>().is_ok() {
            return refuse(format!("the name {:?} looks like a job id: choose another", self.name));
        }
        if !self.working_directory.is_empty() && !self.working_directory.starts_with('/') {
            return refuse(format!("working directory {:?} is not absolute", self.working_directory));
        }
        for file in [&self.output, &self.error] {
            if !file.is_empty() && !file.starts_with('/') {
                return refuse(format!("the path of the output file {file:?} is not absolute"));
            }
        }
        let text = self.command.iter().map(String::len).sum::<usize>()
            + self.env.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>()
            + self.working_directory.len()
            + self.output.len()
            + self.error.len();
        if text > MOST_TEXT_BYTES {
            let largest = self.env.iter().max_by_key(|(_, value)| value.len());
            let advice = match largest.filter(|(_, value)| value.len() > MOST_TEXT_BYTES / 16) {
                Some((name, value)) => format!("unset {name:?}, which has {} bytes", value.len()),
                None => "shorten the command or the script, or unset variables".into(),
            };
            return refuse(format!(
                "the command and environment are too large: {text} bytes, but the limit is \
                 {MOST_TEXT_BYTES}; {advice}"
            ));
        }
        let parts = self.command.iter().chain(self.env.keys()).chain(self.env.values());
        if parts
            .chain([&self.working_directory, &self.user, &self.output, &self.error])
            .any(|s| s.contains('\0'))
        {
            return refuse("command and environment cannot contain NUL bytes".into());
        }
        for key in self.env.keys() {
            if key.is_empty() || key.contains('=') {
                return refuse(format!("{key:?} is not a valid environment variable name"));
            }
            if RESERVED.contains(&key.as_str()) && !(self.slurm && SLURM_SETTABLE.contains(&key.as_str())) {
                return refuse(format!("{key} is set by the launcher for each rank: do not set it"));
            }
        }
        if self.grace_ms > MOST_GRACE_MS {
            return refuse(format!(
                "the grace period of {} ms exceeds the limit of {MOST_GRACE_MS} ms",
                self.grace_ms
            ));
        }
        self.validate_annotations()?;
        validate_environment(self)?;
        self.validate_policy()
    }

    /// Checks the task count, the labels and the notifications.
    fn validate_annotations(&self) -> Result<(), Refusal> {
        let refuse = |what: String| Err(Refusal::Invalid(what));
        let ranks = self.nodes * self.ranks_per_node;
        let fits = self.tasks <= ranks && self.tasks > ranks - self.nodes && self.tasks >= self.nodes;
        if self.tasks > 0 && !(fits && self.slurm && !self.is_elastic()) {
            return refuse(format!(
                "cannot distribute {} tasks over {} nodes with {} ranks each: leave out the task count",
                self.tasks,
                self.size(),
                self.ranks_per_node
            ));
        }
        let bytes: usize = self.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > MAX_LABEL_BYTES {
            return refuse(format!(
                "the comment and other labels have {bytes} bytes, but the limit is {MAX_LABEL_BYTES}"
            ));
        }
        if self.notify.len() > NOTIFY_EVENTS.len()
            || self.notify.iter().any(|event| !NOTIFY_EVENTS.contains(&event.as_str()))
        {
            return refuse(format!("invalid notification events: choose from {}", NOTIFY_EVENTS.join(", ")));
        }
        if !self.mail_address.is_empty() && !is_mail_address(&self.mail_address) {
            return refuse(format!(
                "invalid mail address {:?}: use a form such as name@example.org",
                self.mail_address.chars().take(255).collect::<String>()
            ));
        }
        Ok(())
    }

    /// Demands, limits and relations that contradict each other.
    fn validate_policy(&self) -> Result<(), Refusal> {
        let refuse = |what: String| Err(Refusal::Invalid(what));
        let hardware = self.hardware.clone().into();
        let names = [("group", &self.group), ("user", &self.user), ("GPU type or feature", &hardware)];
        for (what, name) in names {
            if name.len() > 255 || name.chars().any(is_invisible) || name == "*" {
                return refuse(format!("{name:?} is not a valid {what} name"));
            }
        }
        if self.gpus_per_node > MOST_GPUS {
            return refuse(format!("{} GPUs per node exceed the limit of {MOST_GPUS}", self.gpus_per_node));
        }
        if self.gpu_share >= WHOLE_GPU || (self.gpu_share > 0 && (self.gpus_per_node > 0 || self.whole())) {
            return refuse(
                "a share of a GPU must be below 1, and excludes whole GPUs and --exclusive".into(),
            );
        }
        if self.suspend_grace_ms > MOST_GRACE_MS {
            return refuse(format!(
                "the suspend grace period of {} ms exceeds the limit of {MOST_GRACE_MS} ms",
                self.suspend_grace_ms
            ));
        }
        if self.suspend_grace_ms > 0 && !self.suspendable {
            return refuse("a suspend grace period requires `suspendable`: set both or neither".into());
        }
        if let Some(signal) = self.preempt_signal.filter(|signal| *signal > 0) {
            if !self.suspendable {
                return refuse("a preemption signal requires `suspendable`: add --suspendable".into());
            }
            if signal > LAST_SIGNAL
                || matches!(crate::signal::signal_name(signal.cast_signed()), "SIGKILL" | "SIGSTOP")
            {
                return refuse(format!(
                    "invalid preemption signal {signal}: use one that a program can catch, such as TERM or USR1"
                ));
            }
        }
        if self.warn_signal > LAST_SIGNAL {
            return refuse(format!(
                "invalid signal {}: use a number from 1 to {LAST_SIGNAL}",
                self.warn_signal
            ));
        }
        let limit = self.time_limit_ms;
        for (what, ms) in [
            ("the suspend grace period", u64::from(self.suspend_grace_ms)),
            ("the progress timeout", self.progress_timeout_ms),
        ] {
            if limit > 0 && ms >= limit {
                return refuse(format!(
                    "{what} of {ms} ms must be shorter than the time limit of {limit} ms"
                ));
            }
        }
        if self.array > MOST_ARRAY {
            return refuse(format!("an array of {} jobs exceeds the limit of {MOST_ARRAY}", self.array));
        }
        let jobs = self.numbers()?.map_or(1, |numbers| numbers.iter().count());
        if self.array_parallel as usize > jobs {
            return refuse(format!(
                "the concurrency limit of {} exceeds the array's size of {jobs}",
                self.array_parallel
            ));
        }
        if self.after.len() > MOST_DEPENDENCIES {
            return refuse(format!(
                "{} dependencies exceed the limit of {MOST_DEPENDENCIES}",
                self.after.len()
            ));
        }
        validate_fault_actions(self)
    }
}

/// Whether the text is a comma-separated list of recipients. Mail programs read other text as an option, a file or a
/// pipe.
pub fn is_mail_address(text: &str) -> bool {
    let is_recipient = |one: &str| {
        one.starts_with(char::is_alphanumeric)
            && one.chars().all(|c| c.is_alphanumeric() || "@._+-".contains(c))
    };
    text.len() <= 255 && text.split(',').all(is_recipient)
}

impl JobSpec {
    /// Whether the job waits for a user or a client, so that inactivity is normal.
    pub fn is_interactive(&self) -> bool {
        self.terminal.is_some() || !self.ports.is_empty() || self.idle_timeout_ms > 0 || self.is_side_role()
    }

    /// The job's choice, or else the site's. A site restarts no job that is interactive or must not run twice.
    pub fn hang_action(&self, policy: &Policy) -> HangAction {
        self.hang_action_or(policy.on_hang)
    }

    pub(crate) fn hang_action_or(&self, default: HangAction) -> HangAction {
        match self.on_hang.as_str() {
            "restart" => HangAction::Restart,
            "" if !self.no_requeue && !self.is_interactive() => default,
            _ => HangAction::Report,
        }
    }

    /// The job's choice, or else the site's. The site's does not end a job sooner that cannot restart.
    pub fn node_loss_action(&self, policy: &Policy) -> NodeLossAction {
        match self.on_node_loss.as_str() {
            "fence" => NodeLossAction::Fence,
            "" if !self.no_requeue => policy.on_node_loss,
            _ => NodeLossAction::Wait,
        }
    }

    /// The job's choice, or else the site's.
    pub fn idle_gpu_action(&self, policy: &Policy) -> IdleGpuAction {
        match self.on_idle_gpus.as_str() {
            // A server is idle while its job trains.
            "" if !self.is_side_role() => policy.on_idle_gpus,
            "notify" => IdleGpuAction::Notify,
            "stop" => IdleGpuAction::Stop,
            _ => IdleGpuAction::Report,
        }
    }
}

fn validate_fault_actions(spec: &JobSpec) -> Result<(), Refusal> {
    let options = [
        ("--on-hang", &spec.on_hang, &HANG_ACTIONS[..]),
        ("--on-node-loss", &spec.on_node_loss, &NODE_LOSS_ACTIONS[..]),
        ("--on-idle-gpus", &spec.on_idle_gpus, &IDLE_GPU_ACTIONS[..]),
    ];
    for (option, action, actions) in options {
        if !action.is_empty() && !actions.contains(&action.as_str()) {
            let what = format!("invalid action {action:?} for {option}: choose from {}", actions.join(", "));
            return Err(Refusal::Invalid(what));
        }
    }
    validate_fault_timeout("--hang-timeout", spec.hang_timeout_ms).map_err(Refusal::Invalid)?;
    validate_fault_timeout("--idle-gpus-timeout", spec.idle_gpus_timeout_ms).map_err(Refusal::Invalid)?;
    if spec.on_hang == "restart" && spec.no_requeue {
        return Err(Refusal::Invalid("--on-hang restart conflicts with --no-requeue: remove one".into()));
    }
    Ok(())
}

/// Whether the name of a port or a role can become a part of a variable's name.
pub(crate) fn is_variable_part(name: &str) -> bool {
    name.len() <= MAX_PORT_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
}

/// Checks the pins, the container, the code snapshot, the ports and the idle timeout.
fn validate_environment(spec: &JobSpec) -> Result<(), Refusal> {
    let refuse = |what: String| Err(Refusal::Invalid(what));
    let is_path = |path: &str| {
        path.starts_with('/')
            && !path.chars().any(is_invisible)
            && !path.split('/').any(|name| matches!(name, "." | ".."))
    };
    let is_valid = |pin: &Pin| is_path(&pin.path) && (pin.snapshot.is_empty() || is_path(&pin.snapshot));
    if spec.pins.len() > MAX_PINS || !spec.pins.iter().all(is_valid) {
        return refuse(format!(
            "{INVALID_PINS}: give at most {MAX_PINS} paths on fs3, without '.', '..' or control characters"
        ));
    }
    let mut texts = vec![&spec.snapshot];
    if let Some(container) = &spec.container {
        if container.digest.is_empty() {
            let effect = if container.entrypoint { UNKNOWN_ENTRYPOINT } else { "" };
            return refuse(format!("the job's image has no digest{effect}: submit it with `ff run --image`"));
        }
        texts.extend([&container.image, &container.digest, &container.workdir, &container.name]);
        texts.extend(container.mounts.iter().chain(&container.keep_env));
    }
    if texts.iter().map(|text| text.len() + 1).sum::<usize>() > MAX_CONTAINER_BYTES {
        return refuse(format!("the container's options exceed the limit of {MAX_CONTAINER_BYTES} bytes"));
    }
    if let Some(text) = texts.iter().find(|text| text.chars().any(is_invisible)) {
        return refuse(format!("{text:?} contains a control character: remove it"));
    }
    if spec.snapshot.starts_with('/') || spec.snapshot.contains("..") {
        return refuse(format!(
            "invalid code snapshot {:?}: take one with `ff run --snapshot`",
            spec.snapshot
        ));
    }
    if spec.ports.len() > MAX_PORTS || !spec.ports.iter().all(|name| is_variable_part(name)) {
        return refuse(format!(
            "invalid ports: give at most {MAX_PORTS} names such as `jupyter`, each of at most {MAX_PORT_NAME_BYTES} \
             lower-case letters, digits and underscores"
        ));
    }
    if spec.idle_timeout_ms > 0 && (spec.largest() > 1 || spec.ranks_per_node > 1 || spec.max_restarts > 0) {
        return refuse("an idle timeout requires a job with one rank and no --max-restarts".into());
    }
    Ok(())
}
