//! What agent and shim tell each other: small JSON files, each written whole and renamed into
//! place, in one folder per rank. A fifo in each direction only says "look".
//!
//! ```text
//! state_dir/
//!   agent.lock          held by the agent
//!   wake                fifo: shims -> agent
//!   lease               boot-time clock of the last sign of life of the scheduler; see `lease`
//!   memory              link to the directory of traces and checkpoints; see `shared_memory`
//!   gpus.json           the GPU inventory since boot; see `gpu::inventory`
//!   ended.json          job -> newest attempt that is over here: older orders are refused
//!   containers/j3.a1/   the attempt's writable layers; see `container`
//!   ownership/          cached layers that give an image to a user; see `container::ownership`
//!   mounted-images/     the socket of `container::mount_cache`
//!   ranks/j3.a1.r0/
//!     lock              held by the shim for its life
//!     prepare.json      agent -> shim: what to run (mode 0600: holds the job's secret)
//!     start.json        agent -> shim: the barrier is open
//!     stop.json         agent -> shim: end it
//!     violation.json    agent -> shim: fail with this reason; see `rank::gpu_shares`
//!     time_left.json    agent -> shim: the attempt's new time limit in milliseconds
//!     status.json       shim -> agent
//!     ctl               fifo: agent -> shim
//!     said.json         shim -> agent: what user code has said of its progress
//!     step_times.json   shim -> agent: the times of those steps; see `observe::StepTimes`
//!     input.*, input    what the rank reads; see `shim::input`
//!     log.<offset>      output; see `spool`
//!     *.spare*          disk space for changes on a full disk; see `state_file`
//!     outside           under root, a link to the directory in /run that holds the four below
//!     firefly-probe/    the probe's sources; see `observe::delivery`
//!     status/           FIREFLY_STATUS of the rank; see `shim::status_dir`
//!       slurm_script    the batch script
//!     job-control       link to `control`, by which the rank reaches it; see `shim::control_link`
//!     control/          FIREFLY_CONTROL of the rank: the door between user code and scheduler
//!       suspend         agent -> rank: exists once the rank shall save and exit; see [`Suspend`]
//!       say             fifo, rank -> shim, its user's alone; see `shim::ear`
//!       session         socket on which the shim starts sessions; see `shim::sessions`
//! ```

use crate::cgroup::RankCgroup;
use crate::cleaner;
use crate::gpu::{Device, positions};
use crate::sys::Process;
use firefly_proto::scheduler::Container;
use scheduler_job::{OutputMode, TaskLayout};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Version of these files; a shim of 0.5.0 has the same.
pub(crate) const VERSION: u32 = 1;

/// What to run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Prepare {
    pub(crate) version: u32,
    pub(crate) job: u64,
    pub(crate) epoch: u32,
    pub(crate) rank: u32,
    pub(crate) local_rank: u32,
    pub(crate) world_size: u32,
    pub(crate) local_world_size: u32,
    pub(crate) node_rank: u32,
    pub(crate) node_id: u32,
    /// The address at which other nodes reach this one.
    #[serde(default)]
    pub(crate) address: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) trusted_networks: Vec<String>,
    pub(crate) nodes: u32,
    pub(crate) restart_count: u32,
    pub(crate) max_restarts: u32,
    pub(crate) name: String,
    pub(crate) command: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) working_directory: String,
    /// Empty: run as the agent's own user.
    pub(crate) user: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) grace_ms: u64,
    pub(crate) orphan_lease_ms: u64,
    pub(crate) job_secret: String,
    /// Accelerators of the node that the job may use, as a set of bits.
    #[serde(default)]
    pub(crate) gpus: u64,
    /// The devices that those bits stand for. `None` if the job selects its own.
    #[serde(default)]
    pub(crate) devices: Option<Vec<Device>>,
    /// Their indices for `CUDA_VISIBLE_DEVICES`, in PCI order. `None` if only their UUIDs are safe.
    #[serde(default)]
    pub(crate) cuda_indices: Option<Vec<usize>>,
    /// The GPU memory that the job's ranks may use together, if it shares a GPU. Otherwise 0.
    #[serde(default)]
    pub(crate) gpu_share_bytes: u64,
    /// The job's cores, which NUMA binding must leave available. `None` disables the binding.
    #[serde(default)]
    pub(crate) numa_cores: Option<u32>,
    /// The checkpoint to go on from; 0: none is known.
    #[serde(default)]
    pub(crate) saved_step: u64,
    #[serde(default)]
    pub(crate) saved_path: String,
    #[serde(default)]
    pub(crate) array_index: Option<u32>,
    /// Id of that array.
    #[serde(default)]
    pub(crate) array: Option<u64>,
    /// Patterns of files that get the output; see `shim::output_file`.
    #[serde(default)]
    pub(crate) output: String,
    #[serde(default)]
    pub(crate) error: String,
    /// `None`: only those files and the log get the output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) output_mode: Option<OutputMode>,
    #[serde(default)]
    pub(crate) umask: Option<u32>,
    /// Standard input will come; see `shim::input`.
    #[serde(default)]
    pub(crate) input: bool,
    /// Rows and columns of the rank's terminal.
    #[serde(default)]
    pub(crate) terminal: Option<(u32, u32)>,
    /// Slurm's variables are wanted; what follows is for them.
    #[serde(default)]
    pub(crate) slurm: bool,
    #[serde(default)]
    pub(crate) group: String,
    #[serde(default)]
    pub(crate) cores: u32,
    #[serde(default)]
    pub(crate) array_jobs: u32,
    #[serde(default)]
    pub(crate) array_numbers: String,
    #[serde(default)]
    pub(crate) memory_bytes: u64,
    /// Only rank 0 runs the command, once, and gives work to the others; see `crate::steps`.
    #[serde(default)]
    pub(crate) batch: bool,
    /// The first attempt, too, goes on at the end of `output` and `error`.
    #[serde(default)]
    pub(crate) append: bool,
    /// Which start of the machine it is of; empty: unknown.
    #[serde(default)]
    pub(crate) boot: String,
    /// Holds its processes to the job's part of the node. `None`: they use what they like.
    #[serde(default)]
    pub(crate) cell: Option<RankCgroup>,
    #[serde(default)]
    pub(crate) process_limits: ProcessLimits,
    /// Lines for the job's log about features that it needs and the node lacks.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
    /// What it finds at `/tmp`. `None`: the node's.
    #[serde(default)]
    pub(crate) tmp: Option<PathBuf>,
    /// The empty image that the attempt's first shim formats and mounts at `tmp`.
    #[serde(default)]
    pub(crate) tmp_image: Option<PathBuf>,
    #[serde(default)]
    pub(crate) warning: Option<Warning>,
    /// As in `JobSpec`.
    #[serde(default)]
    pub(crate) preempt_signal: Option<u32>,
    /// The number of tasks, if some ranks run none.
    #[serde(default)]
    pub(crate) tasks: u32,
    /// The node's cores, if the job has requested whole nodes.
    #[serde(default)]
    pub(crate) exclusive_cores: u32,
    /// The names of the variables that the shim gets in its environment; see `crate::secrets`.
    #[serde(default)]
    pub(crate) secret_names: Vec<String>,
    #[serde(default)]
    pub(crate) container: Option<Container>,
    /// The source of the cluster's file system in the mount table.
    #[serde(default)]
    pub(crate) mount_source: String,
    /// The directory with images and code snapshots outside fs3.
    #[serde(default)]
    pub(crate) shared_dir: Option<PathBuf>,
    #[serde(default)]
    pub(crate) imports: Imports,
    /// `limits.writable_layer` in bytes, if it is set.
    #[serde(default)]
    pub(crate) layer_bytes: Option<u64>,
    /// These five are as in `JobSpec` and `PrepareRank`.
    #[serde(default)]
    pub(crate) ports: Vec<String>,
    #[serde(default)]
    pub(crate) earlier_ports: Vec<u16>,
    #[serde(default)]
    pub(crate) idle_timeout_ms: u64,
    #[serde(default)]
    pub(crate) snapshot: String,
    #[serde(default)]
    pub(crate) submitted_unix_ms: u64,
    /// The scheduler has ordered the rank after this time since boot.
    #[serde(default)]
    pub(crate) ordered_after: std::time::Duration,
    /// The mount points that the node must have.
    #[serde(default)]
    pub(crate) required_mounts: Vec<PathBuf>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pins: Vec<firefly_proto::scheduler::Pin>,
    /// Its Python processes get the probe.
    #[serde(default)]
    pub(crate) probe: bool,
}

/// The limits of a rank that need no cgroup. 0 leaves each as it is.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessLimits {
    /// See `crate::oom`.
    pub(crate) oom_score: u16,
    /// `RLIMIT_NPROC`, which covers all jobs of the user.
    pub(crate) max_user_processes: u64,
    /// The job's memory request, if no cgroup enforces it; see `shim::memory_watch`.
    pub(crate) watched_memory_bytes: u64,
}

impl Prepare {
    pub(crate) fn attempt_id(&self) -> u64 {
        firefly_types::attempts::id(self.job, self.submitted_unix_ms, self.epoch)
    }

    pub(crate) fn layout(&self) -> TaskLayout {
        TaskLayout::new(self.nodes, self.local_world_size, self.tasks)
    }

    /// The job's cores on each node that runs a task in every rank.
    pub(crate) fn cores_per_node(&self) -> u32 {
        self.cores.max(self.local_world_size).max(self.exclusive_cores)
    }

    /// The UUIDs or indices of the job's GPUs on this node. `None` if the job selects its own.
    pub(crate) fn gpu_ids(&self) -> Option<Vec<String>> {
        match &self.devices {
            Some(devices) => Some(devices.iter().map(|device| device.id.clone()).collect()),
            None => (self.gpus != 0).then(|| positions(self.gpus).map(|index| index.to_string()).collect()),
        }
    }
}

/// A node's settings for changes to the image store; see `container::imports`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Imports {
    pub(crate) cluster_dir: PathBuf,
    pub(crate) quota_bytes: u64,
}

/// A signal that tells a rank of its job's time limit.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Warning {
    pub(crate) signal: u32,
    /// From the rank's start.
    pub(crate) after_ms: u64,
    /// For the batch script, not for what that runs.
    pub(crate) script: bool,
    /// How long before the time limit it is due.
    #[serde(default)]
    pub(crate) before_ms: u64,
}

/// What `control/suspend` says to a rank that wants to know more than that it exists.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Suspend {
    /// On whose behalf.
    pub(crate) reason: String,
    /// Time to save and exit, from when the file appeared.
    pub(crate) grace_ms: u64,
    /// When that is over, milliseconds since 1970.
    pub(crate) deadline_unix_ms: u64,
    /// For the shim; as in `SuspendRank`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_signal: bool,
}

/// What user code has said of its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Said {
    /// Highest step. Only rank 0's count.
    pub(crate) step: u64,
    /// Last checkpoint: step, and where it is if that was said.
    pub(crate) saved: Option<(u64, String)>,
    /// How far it has come in giving way.
    pub(crate) suspend: Phase,
    /// All ranks of the job may be ended for that.
    #[serde(default)]
    pub(crate) leaves: bool,
}

/// How far a rank has come in giving way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    /// It has said nothing.
    #[default]
    None,
    /// It has seen the request.
    Received,
    /// It has saved since.
    Saved,
}

/// The barrier is open.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) master_address: String,
    pub(crate) master_port: u16,
    #[serde(default)]
    pub(crate) hosts: Vec<String>,
    #[serde(default)]
    pub(crate) role_variables: BTreeMap<String, String>,
}

/// The file with the reason for which the agent wants a rank to fail.
pub(crate) const VIOLATION: &str = "violation.json";

/// End it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Stop {
    pub(crate) grace_ms: u64,
    /// As in `StopRank.cause`.
    #[serde(default)]
    pub(crate) cause: String,
}

/// Where a rank stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    #[default]
    Prepared,
    Running,
    Exited,
}

/// What the shim says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) state: State,
    pub(crate) shim: Process,
    /// Leader of the rank's session and process group.
    pub(crate) process: Option<Process>,
    pub(crate) master_port: u16,
    /// The numbers of the named ports.
    #[serde(default)]
    pub(crate) ports: Vec<u16>,
    pub(crate) exit_code: Option<i32>,
    pub(crate) signal: Option<i32>,
    /// While the rank runs: why its killed processes cannot exit.
    pub(crate) detail: String,
    /// Where the log ends; final once exited.
    pub(crate) log_end: u64,
    /// Once exited: processor time of all its processes, and the most memory that one of them had.
    #[serde(default)]
    pub(crate) cpu_ms: u64,
    #[serde(default)]
    pub(crate) most_memory_bytes: u64,
    /// The shim ended the rank in mid-run, and the scheduler had not asked for that.
    #[serde(default)]
    pub(crate) interrupted: bool,
    /// The kernel killed one of its processes for lack of memory.
    #[serde(default)]
    pub(crate) out_of_memory: bool,
    /// When the shim noticed the exit, since boot. 0: unknown.
    #[serde(default)]
    pub(crate) exit_boot_ns: u64,
    /// These two are as in `RankReport`.
    #[serde(default)]
    pub(crate) preempt_signal: u32,
    #[serde(default)]
    pub(crate) uses_control: bool,
    /// A preemption has been requested, and the rank polls its control directory without `firefly.job`.
    #[serde(default)]
    pub(crate) may_have_seen_request: bool,
    /// These three are as in `RankReport`.
    #[serde(default)]
    pub(crate) storage_fault: String,
    #[serde(default)]
    pub(crate) network_fault: String,
    #[serde(default)]
    pub(crate) has_unsent_writes: bool,
    /// These two are as in `RankReport`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) steps: Vec<firefly_proto::scheduler::StepRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) code_digests: Vec<u32>,
}

/// The file in the status directory through which the hub tells the shim of the job's steps.
pub(crate) const STEPS_FILE: &str = "steps.json";

/// Holds root's lease and the directories that its ranks use. Every user can reach it, and it needs no disk space.
pub(crate) const OUTSIDE: &str = "/run/firefly-jobs";

/// The folder that holds what the rank itself reads and writes: `status` and `control`.
pub(crate) fn of_user(dir: &Path) -> PathBuf {
    fs::read_link(dir.join("outside")).unwrap_or_else(|_| dir.to_owned())
}

/// Creates [`OUTSIDE`] unless it exists.
pub(crate) fn outside_dir() -> io::Result<&'static Path> {
    match passage(Path::new(OUTSIDE)) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => Ok(Path::new(OUTSIDE)),
    }
}

/// Sees to it that a user reaches [`of_user`] of a rank's folder `new`, which will be at `dir`.
pub(crate) fn let_in(new: &Path, dir: &Path) -> io::Result<()> {
    // Only root runs jobs of others.
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let outside = outside_dir()?;
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    // Several agents may run on one machine, of one cluster or of several.
    for number in 0u32.. {
        let folder = outside.join(format!("{name}.{number}"));
        match passage(&folder) {
            Ok(()) => return std::os::unix::fs::symlink(&folder, new.join("outside")),
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            Err(_) => {}
        }
    }
    Ok(())
}

/// Makes a folder of ours that others come through, whatever the mask for new files is.
pub(crate) fn passage(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o711))
}

/// Removes a rank's folder, and what lies outside it.
pub(crate) fn remove_rank(dir: &Path) {
    let outside = of_user(dir);
    if outside.starts_with(OUTSIDE) {
        // The link goes first, because another agent may reuse the name.
        let _ = fs::remove_file(dir.join("outside"));
        cleaner::discard(&outside);
    }
    cleaner::discard(dir);
}

/// Rings a fifo. Nobody listening is no error: what matters is in the files.
pub(crate) fn ring(fifo: &Path) {
    let opened = OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(fifo);
    if let Ok(mut fifo) = opened {
        // A full fifo rings anyway.
        let _ = fifo.write(b".");
    }
}

/// Makes a fifo, unless it exists.
pub(crate) fn mkfifo(path: &Path) -> io::Result<()> {
    let mode = rustix::fs::Mode::from_raw_mode(0o600);
    match rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, mode, 0) {
        Err(e) if e != rustix::io::Errno::EXIST => Err(e.into()),
        _ => Ok(()),
    }
}
