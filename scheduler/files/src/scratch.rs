//! The local files of an import, and their removal however it ends.

use crate::tools::{Role, identity};
use anyhow::{Context as _, Result, anyhow};
use scheduler_job::remove_tree;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};

const PREFIX: &str = "ff-image-import-";

/// A private directory that is locked while its import runs. Each role of the tools can write to only one part of it.
pub(crate) struct Scratch {
    dir: PathBuf,
    _lock: File,
}

impl Scratch {
    /// Also removes the directories of imports that were killed.
    pub(crate) fn create() -> Result<Self> {
        for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.path().join("locked").is_dir()
                && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok())
            {
                // It may be another user's.
                let _ = remove_tree(&entry.path());
            }
        }
        let mut builder = tempfile::Builder::new();
        let dir = builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700)).tempdir();
        let dir = dir.context("cannot create a scratch directory: set TMPDIR to a local disk")?;
        let lock = File::open(dir.path())?;
        lock.lock()?;
        let scratch = Self { dir: dir.keep(), _lock: lock };
        fs::create_dir(scratch.dir.join("locked"))?;
        for role in [Role::Reader, Role::Builder] {
            fs::create_dir(scratch.of(role))?;
            if let Some((uid, gid)) = identity(role) {
                chown(scratch.of(role), Some(uid), None)?;
                chown(&scratch.dir, None, Some(gid))?;
                fs::set_permissions(&scratch.dir, Permissions::from_mode(0o750))?;
            }
        }
        Ok(scratch)
    }

    /// The directory that the tools of a role write to.
    pub(crate) fn of(&self, role: Role) -> PathBuf {
        self.dir.join(match role {
            Role::Reader => "reader",
            Role::Builder => "builder",
        })
    }

    /// A path that only this process can write to.
    pub(crate) fn own(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next import removes what is left.
        let _ = remove_tree(&self.dir);
    }
}

/// Cancels `work` at SIGINT or SIGTERM, so that the caller can clean up.
pub(crate) async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        done = work => done,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    }
}
