//! The checks of one machine. They only read.

mod compute;
mod disks;
mod mounts;
mod system;

pub use compute::node_findings;
pub(crate) use mounts::{missing_mount, mount_points};
pub(crate) use system::has_rdma_device;

use crate::finding::Finding;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The longest wait for a check, which a failing disk or driver can block.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// What a machine runs, or is about to run.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The address at which other machines reach it.
    pub address: Option<IpAddr>,
    /// Addresses that must be free.
    pub listens: Vec<SocketAddr>,
    /// The directories of control plane roles and of the agent. They need not exist.
    pub data_dirs: Vec<PathBuf>,
    /// The directories of the storage server. They need not exist.
    pub disks: Vec<PathBuf>,
    /// The directory at which the file system is to be mounted.
    pub mount_point: Option<PathBuf>,
    /// Whether it runs jobs.
    pub agent: bool,
    /// The cluster's name in the mount table. If it is set, the mounts are compared with `/etc/fstab`.
    pub mount_source: Option<String>,
    /// Whether this process runs the roles, so that its resource limits are theirs.
    pub is_daemon: bool,
}

type Check = fn(&Plan) -> Vec<Finding>;

/// Each check, with what it examines.
const CHECKS: [(&str, &str, Check); 8] = [
    ("boot", "the service", system::boot),
    ("address", "the addresses", system::addresses),
    ("kernel", "the kernel", system::kernel),
    ("disk-space", "the data directories", system::disk_space),
    ("disks", "the disks", disks::check),
    ("mount", "the mount points", mounts::check),
    ("features", "cgroups and container tools", compute::features),
    ("gpu", "the GPUs", compute::gpus),
];

/// Checks this machine, and returns the problems, worst first. Blocks for a few seconds at most.
pub fn check_machine(plan: &Plan) -> Vec<Finding> {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    let running = CHECKS.map(|(name, subject, check)| {
        let (plan, (sender, result)) = (plan.clone(), mpsc::channel());
        // A thread that cannot start drops the sender, and is reported like one that hangs.
        let _ = std::thread::Builder::new().spawn(move || sender.send(check(&plan)));
        (name, subject, result)
    });
    let mut findings = Vec::new();
    for (name, subject, result) in running {
        let found = result.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        findings.extend(found.unwrap_or_else(|_| {
            let problem = format!("the check of {subject} did not finish in {} s", CHECK_TIMEOUT.as_secs());
            vec![Finding::warning(name, problem, "look for a hung disk, mount or driver: `dmesg | tail`")]
        }));
    }
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}
