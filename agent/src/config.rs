//! The agent's configuration.

use firefly_types::{ByteSize, ClusterSecret, NodeId};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// A node's place in the network's tree: the scheduler packs gangs by it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// One fat tree; few links join zones.
    pub zone: String,
    /// Group of leaves.
    pub spine: String,
    /// Switch that the node is on.
    pub leaf: String,
}

/// How jobs are held to their part of the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JobLimits {
    /// Whether the kernel holds jobs to what they asked for, by cgroups. Default: true. Where the agent may not use them,
    /// `ff node ls` says so.
    pub cgroups: bool,
    /// Processes and threads that a job may have on the node. Default: half of all that the kernel allows.
    pub processes: Option<u32>,
    /// Gives each job a `/tmp` of its own that has not asked for one: in memory, which counts as the job's, of this size at
    /// most, and gone with the job. Default: they share the node's.
    pub tmp: Option<ByteSize>,
    /// What jobs can ask for as `/tmp` of their own (`--tmp`), all on the node together; 0: nothing. Default: half of the disk.
    pub tmp_room: Option<ByteSize>,
    /// Folder on the disk that this is taken from. Default: in `data_dir`.
    pub tmp_folder: Option<PathBuf>,
}

impl Default for JobLimits {
    fn default() -> Self {
        Self { cgroups: true, processes: None, tmp: None, tmp_room: None, tmp_folder: None }
    }
}

/// How the agent looks after its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CheckSettings {
    /// Checks that are left out, by the names that `ff node ls` shows. Default: none.
    pub off: Vec<String>,
    /// Time between two looks. Default: a minute.
    pub every_ms: u64,
    /// Folder with programs of the site's own that look at the node, in the manner of Nagios' plug-ins: exit code 0 is well, 1
    /// a warning, 2 keeps jobs away, and the first line of output says why. Default: none.
    pub plugins: Option<PathBuf>,
    /// Time that each of them has. Default: 30 s.
    pub plugin_timeout_ms: u64,
    /// Whether they run as root, if the agent does. Default: false, they run as nobody.
    pub plugins_as_root: bool,
    /// Mounts that jobs need: while one of them fails, the node gets none. Others of the cluster's file system are only told
    /// of. Default: none.
    pub mounts: Vec<PathBuf>,
    /// A mount that does not answer for so long has failed. Default: a minute.
    pub mount_timeout_ms: u64,
    /// Room that must be left on the disk of `data_dir`; a warning comes at sixteen times as much. Default: 16 MiB.
    pub least_room: ByteSize,
    /// Difference to the scheduler's clock that is a warning. Default: 1 s.
    pub clock_off_ms: u64,
    /// Memory errors that were corrected since the start of the machine and are a warning. Default: 10,000.
    pub corrected_errors: u64,
}

impl Default for CheckSettings {
    fn default() -> Self {
        Self {
            off: Vec::new(),
            every_ms: 60_000,
            plugins: None,
            plugin_timeout_ms: 30_000,
            plugins_as_root: false,
            mounts: Vec::new(),
            mount_timeout_ms: 60_000,
            least_room: ByteSize(16 << 20),
            clock_off_ms: 1_000,
            corrected_errors: 10_000,
        }
    }
}

/// How to run an agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// This node's id among the scheduler's nodes.
    pub node_id: NodeId,
    /// gRPC address of the scheduler, "ip:port".
    pub scheduler: String,
    /// Folder for the state of ranks; survives the agent. One agent per folder.
    pub state_dir: PathBuf,
    /// Address at which ranks of this node can be reached by ranks of others (no port).
    pub address: String,
    /// Membership.
    pub secret: ClusterSecret,
    /// Ranks that the node takes. `None`: one per core.
    pub slots: Option<u32>,
    /// Pool of nodes of one kind that the node belongs to; may be empty.
    pub group: String,
    /// Where the node stands in the network's tree; unknown levels are empty.
    pub place: Place,
    /// Command that runs a shim; it gets `--dir DIR` appended. Empty: this program with the
    /// argument `shim`.
    pub shim_command: Vec<String>,
    /// How jobs are held to their part of the node.
    pub limits: JobLimits,
    /// How it looks after its node.
    pub checks: CheckSettings,
    /// What mounts of the cluster's file system are called in the table of mounts; empty: it is not known.
    pub mount_source: String,
    /// Where the machine mounts that file system when it starts. An agent without ranks takes none before these are there.
    pub boot_mounts: Vec<PathBuf>,
}

impl AgentConfig {
    /// With defaults for everything that can be found out.
    pub fn new(node_id: NodeId, scheduler: String, state_dir: PathBuf, secret: ClusterSecret) -> Self {
        Self {
            node_id,
            scheduler,
            state_dir,
            address: "127.0.0.1".into(),
            secret,
            slots: None,
            group: String::new(),
            place: Place::default(),
            shim_command: Vec::new(),
            limits: JobLimits::default(),
            checks: CheckSettings::default(),
            mount_source: String::new(),
            boot_mounts: Vec::new(),
        }
    }
}
