//! The interface between a machine's agents and its mounts: the attempts that run there, and the mounts' faults.

use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The variable that holds the [`id`] of a process's attempt.
pub const ID_VARIABLE: &str = "FIREFLY_ATTEMPT_ID";
/// Holds a [`Marker`] for each rank that can write, or whose writes a mount may still hold.
pub const MARKER_DIR: &str = "/run/firefly-jobs/attempts";
/// The attribute of a mount's root that holds its [`AffectedProcesses`], as JSON.
pub const AFFECTED_XATTR: &str = "system.firefly.affected";
/// Reading this attribute of a mount's root sends the changes of all exited processes, or fails with `EAGAIN`.
pub const FLUSH_XATTR: &str = "system.firefly.flush";
/// As [`FLUSH_XATTR`], for only the changes of the calling shim's rank.
pub const RANK_FLUSH_XATTR: &str = "system.firefly.flush-rank";
/// Holds each [`record_dir`].
pub const RECORDS_DIR: &str = "/run/firefly-jobs/records";
/// Holds each [`presence_file`].
pub const PRESENCE_DIR: &str = "/run/firefly-jobs/mounts";
/// With a mount's [`presence_id`], the name of the record that the rank has opened or changed something there.
pub const USED_RECORD: &str = "used-";
/// With a mount's [`presence_id`], the name of the record that the rank has changed something there.
pub const CHANGED_RECORD: &str = "changed-";
/// The content of a [`presence_file`] after an orderly end, with and without another mount at its place.
pub const REPLACED: &str = "replaced\n";
/// See [`REPLACED`].
pub const UNMOUNTED: &str = "ended\n";
/// With a mount's [`presence_id`], the name of the record that it may hold changes of the rank.
pub const UNSENT_RECORD: &str = "unsent-";
/// The name of the record that describes a lost change of the rank.
pub const LOSS_RECORD: &str = "loss";
/// The exit code of `ff shim --fence` if killed processes have not exited yet.
pub const EXIT_STILL_EXITING: i32 = 4;

/// An attempt's identity in fs3. It includes the time, because a scheduler that has lost its data reuses job IDs.
pub fn id(job: u64, submitted_unix_ms: u64, epoch: u32) -> u64 {
    let mix = |hash: u64, part: u64| (hash.rotate_left(29) ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    [job, submitted_unix_ms, epoch.into()].into_iter().fold(0, mix)
}

/// A symbolic link to a rank's directory.
#[derive(Debug)]
pub struct Marker {
    /// The [`id`] of the rank's attempt.
    pub attempt: u64,
    /// The link itself.
    pub path: PathBuf,
}

/// The path of a rank's marker.
pub fn marker_path(attempt: u64, rank: u32) -> PathBuf {
    Path::new(MARKER_DIR).join(format!("{attempt}.{rank}"))
}

/// The markers of all agents on this machine.
pub fn markers() -> io::Result<Vec<Marker>> {
    let entries = match fs::read_dir(MARKER_DIR) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<io::Result<_>>()?,
    };
    let parse = |path: PathBuf| Some(Marker { attempt: path.file_stem()?.to_str()?.parse().ok()?, path });
    Ok(entries.iter().map(fs::DirEntry::path).filter_map(parse).collect())
}

/// A symbolic link to the rank's [`record_dir`]. It exists only if the shim has outlived all processes of the rank, so
/// that mounts have recognised all of its changes.
pub fn scope_link(marker: &Path) -> PathBuf {
    marker.with_added_extension("scope")
}

/// Containers can share `/run` without sharing their process IDs.
fn in_pid_namespace(dir: &str, name: impl std::fmt::Display) -> PathBuf {
    static NAMESPACE: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    let namespace = NAMESPACE.get_or_init(|| fs::metadata("/proc/self/ns/pid").map_or(0, |own| own.ino()));
    Path::new(dir).join(format!("{namespace}-{name}"))
}

/// The directory in which mounts keep their records of a shim's rank. The shim [holds](is_held) it.
pub fn record_dir(shim: u32) -> PathBuf {
    in_pid_namespace(RECORDS_DIR, shim)
}

/// The file that the process of a mount [holds](is_held) if it keeps records. It is empty until the mount has ended in an
/// orderly way. The records of use and of unsent changes are hard links to it. `device` is `MAJOR:MINOR`.
pub fn presence_file(device: &str) -> PathBuf {
    in_pid_namespace(PRESENCE_DIR, device)
}

/// The identity of an open [`presence_file`]. Unlike a device number, it is not reused while a record refers to it.
pub fn presence_id(file: &fs::File) -> io::Result<u64> {
    Ok(file.metadata()?.ino())
}

/// Whether a living process has a lock on the file or directory.
pub fn is_held(file: &fs::File) -> bool {
    file.try_lock().map(|()| file.unlock()).is_err()
}

/// The processes that a mount has not served properly. Each list includes their ancestors, and so a rank's shim.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AffectedProcesses {
    /// They are waiting for a reply.
    pub waiting: Vec<u32>,
    /// They have recently waited in an outage.
    pub delayed: Vec<u32>,
    /// They have recently got `EIO` or `ETIMEDOUT`.
    pub failed: Vec<u32>,
    /// Some waiting threads that hold a lock in the kernel, each with its operation. The likeliest obstacles come first.
    pub lock_holders: Vec<(u32, String)>,
    /// The age in milliseconds and the description of the mount's latest loss of any program's changes.
    pub last_loss: Option<(u64, String)>,
}
