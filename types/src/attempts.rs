//! The interface between a machine's agents and its mounts: the attempts that run there, and the mounts' faults.

use serde::{Deserialize, Serialize};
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
}
