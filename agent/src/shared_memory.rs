//! The agent's directory in `/dev/shm`, for traces and in-memory checkpoints.
//!
//! Every user can create names in `/dev/shm`. So the directory has a random name, and only the agent can write to it.
//! The link `state_dir/memory` points to it.

use crate::worker::Worker;
use crate::{cleaner, files};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

const ROOT: &str = "/dev/shm";
const LINK: &str = "memory";

/// The prefix of an agent's names. Several agents may run on one machine.
fn prefix(state_dir: &Path) -> io::Result<String> {
    let meta = fs::metadata(state_dir)?;
    Ok(format!("firefly-{:x}.{:x}-", meta.dev(), meta.ino()))
}

pub(crate) fn is_directory_of(path: &Path, uid: u32) -> bool {
    path.symlink_metadata().is_ok_and(|meta| meta.is_dir() && meta.uid() == uid)
}

/// The directory, if it exists. After a reboot, a user may have taken its name.
pub(crate) fn dir(state_dir: &Path) -> io::Result<PathBuf> {
    let dir = fs::read_link(state_dir.join(LINK))?;
    is_directory_of(&dir, rustix::process::geteuid().as_raw())
        .then_some(dir)
        .ok_or(io::ErrorKind::NotFound.into())
}

/// Creates the directory unless it exists. Only the agent calls this.
pub(crate) fn create(state_dir: &Path) -> io::Result<PathBuf> {
    dir(state_dir).or_else(|_| {
        let name = format!("{}{:016x}", prefix(state_dir)?, RandomState::new().hash_one(()));
        let (dir, link) = (Path::new(ROOT).join(name), state_dir.join(LINK));
        let _ = fs::remove_file(&link);
        symlink(&dir, link).and_then(|()| files::passage(&dir)).map(|()| dir)
    })
}

/// Removes the directory if it is empty.
pub(crate) fn release(state_dir: &Path) {
    let _ = dir(state_dir).and_then(fs::remove_dir).and_then(|()| fs::remove_file(state_dir.join(LINK)));
}

pub(crate) fn discard(state_dir: &Path, name: &str) {
    if let Ok(dir) = dir(state_dir) {
        cleaner::discard(&dir.join(name));
    }
}

/// The names that earlier agents have left. Resumes their unfinished deletions.
pub(crate) fn leftovers(worker: &Worker, state_dir: &Path) -> Vec<String> {
    let Ok(dir) = dir(state_dir) else { return Vec::new() };
    cleaner::resume(&dir);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().take_while(|_| worker.has_time());
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}
