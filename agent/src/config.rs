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
    /// Enforce each job's requested resources with cgroups. `ff node ls` reports nodes where the
    /// agent cannot use cgroups. Default: true.
    pub cgroups: bool,
    /// Bind each rank's CPUs and memory to the NUMA node of its GPU. Default: true.
    pub numa_binding: bool,
    /// Maximum number of processes and threads per job on the node. Default: half of the kernel's
    /// limit.
    pub processes: Option<u32>,
    /// Memory that jobs together must leave to the machine's services. The scheduler offers only the
    /// rest. Default: 1/16 of the memory, between 512 MiB and 16 GiB, and at most half.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserved_memory: Option<ByteSize>,
    /// Number of processes and threads that jobs together must leave to the machine's services.
    /// Default: a quarter of the kernel's limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserved_processes: Option<u32>,
    /// Share of the CPU time that the machine's services get when they compete with jobs, from 1 to
    /// 99. Jobs get all that the services do not use. Default: 50.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserved_cpu_percent: Option<u32>,
    /// Size of the private `/tmp` for jobs that do not request one. It is in memory, counts towards
    /// the job's memory limit, and is deleted when the job ends. Default: these jobs share the
    /// node's `/tmp`.
    pub tmp: Option<ByteSize>,
    /// Total disk space on the node for private `/tmp` directories requested with `--tmp`. 0
    /// disables them. Default: half of the disk.
    pub tmp_capacity: Option<ByteSize>,
    /// Directory that stores the private `/tmp` directories requested with `--tmp`. Default: in
    /// `data_dir`.
    pub tmp_dir: Option<PathBuf>,
    /// Total size of the images that a user without the cluster secret may import through this node. 0 leaves imports
    /// to administrators. Default: 200 GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images_per_user: Option<ByteSize>,
    /// Maximum size of each container's writable layer, which can hold one file per 16 KiB of it. A layer gets less while
    /// the disk of `data_dir` is short of space. Default: 128 GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writable_layer: Option<ByteSize>,
    /// Number of recently used images that stay mounted between jobs, so that their files stay in the page cache. 0
    /// disables this. Default: 16.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mounted_images: Option<u32>,
}

impl Default for JobLimits {
    fn default() -> Self {
        Self {
            cgroups: true,
            numa_binding: true,
            processes: None,
            reserved_memory: None,
            reserved_processes: None,
            reserved_cpu_percent: None,
            tmp: None,
            tmp_capacity: None,
            tmp_dir: None,
            images_per_user: None,
            writable_layer: None,
            mounted_images: None,
        }
    }
}

/// How the agent looks after its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CheckSettings {
    /// Health checks to disable, by the names that `ff node ls` shows. Default: none.
    pub disabled: Vec<String>,
    /// Interval between health checks. Default: 1 minute.
    pub interval_ms: u64,
    /// Directory of custom health checks in the style of Nagios plugins. Exit code 0 means healthy,
    /// 1 is a warning, and 2 cordons the node. The first line of output is the reason. Default:
    /// none.
    pub plugins: Option<PathBuf>,
    /// Timeout for each plugin. Default: 30 s.
    pub plugin_timeout_ms: u64,
    /// Run plugins as root if the agent runs as root. Default: false, which runs them as `nobody`.
    pub plugins_as_root: bool,
    /// Mounts that jobs require, besides the cluster's entries in /etc/fstab. The node is cordoned while one of them
    /// fails. A failure of any other mount of the cluster's file system is only a warning. Default: none.
    pub mounts: Vec<PathBuf>,
    /// Time after which an unresponsive mount counts as failed. Default: 1 minute.
    pub mount_timeout_ms: u64,
    /// Minimum free disk space in `data_dir`. Below it the node is cordoned, and below 16 times
    /// this value there is a warning. Default: 16 MiB.
    pub min_free_space: ByteSize,
    /// Clock offset from the scheduler that causes a warning. Default: 1 s.
    pub max_clock_skew_ms: u64,
    /// Number of corrected memory errors since boot that causes a warning. Default: 10,000.
    pub corrected_errors: u64,
    /// Number of physical GPUs in the node. The node is cordoned while the driver finds fewer.
    /// Default: the highest number found since boot.
    pub expected_gpus: Option<u32>,
}

impl Default for CheckSettings {
    fn default() -> Self {
        Self {
            disabled: Vec::new(),
            interval_ms: 60_000,
            plugins: None,
            plugin_timeout_ms: 30_000,
            plugins_as_root: false,
            mounts: Vec::new(),
            mount_timeout_ms: 60_000,
            min_free_space: ByteSize(16 << 20),
            max_clock_skew_ms: 1_000,
            corrected_errors: 10_000,
            expected_gpus: None,
        }
    }
}

/// The name and the GPUs that a node reports in place of its real ones, for trying a scheduling policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Simulation {
    /// Name of the node. Default: the host name.
    pub name: String,
    /// Number of simulated GPUs, on which programs cannot compute. Default: 0.
    pub gpus: u32,
    /// Their model. Default: `simulated`.
    pub gpu_type: String,
    /// Memory of each. Default: 80 GiB.
    pub gpu_memory: ByteSize,
}

impl Default for Simulation {
    fn default() -> Self {
        Self { name: String::new(), gpus: 0, gpu_type: "simulated".into(), gpu_memory: ByteSize(80 << 30) }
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
    /// The subnets in which ranks connect without encryption.
    pub trusted_networks: Vec<String>,
    /// Membership.
    pub secret: ClusterSecret,
    /// Ranks that the node takes. `None`: one per core.
    pub slots: Option<u32>,
    /// Pool of nodes of one kind that the node belongs to; may be empty.
    pub group: String,
    /// The features that jobs can require of the node.
    pub labels: Vec<String>,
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
    /// The directory with images and code snapshots outside fs3.
    pub shared_dir: Option<PathBuf>,
    /// The directory with this node's `secret` and `cluster.toml`, for imports of images. Empty: there is none.
    pub cluster_dir: PathBuf,
    /// Where the machine mounts that file system when it starts. An agent without ranks takes none before these are there.
    pub boot_mounts: fn(&str) -> Vec<PathBuf>,
    /// The directory whose `dev`, `proc` and `sys` describe the GPUs. It is `/` except in tests.
    pub gpu_root: PathBuf,
    /// What the node reports in place of its real name and GPUs.
    pub simulation: Option<Simulation>,
}

impl AgentConfig {
    /// With defaults for everything that can be found out.
    pub fn new(node_id: NodeId, scheduler: String, state_dir: PathBuf, secret: ClusterSecret) -> Self {
        Self {
            node_id,
            scheduler,
            state_dir,
            address: "127.0.0.1".into(),
            trusted_networks: Vec::new(),
            secret,
            slots: None,
            group: String::new(),
            labels: Vec::new(),
            place: Place::default(),
            shim_command: Vec::new(),
            limits: JobLimits::default(),
            checks: CheckSettings::default(),
            mount_source: String::new(),
            shared_dir: None,
            cluster_dir: PathBuf::new(),
            boot_mounts: |_| Vec::new(),
            gpu_root: "/".into(),
            simulation: None,
        }
    }
}
