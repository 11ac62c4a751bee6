//! The local files of an import, and their removal however it ends.

use crate::tools::UID;
use anyhow::{Context as _, Result, anyhow};
use scheduler_job::remove_tree;
use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tokio::signal::unix::{SignalKind, signal};

const PREFIX: &str = "ff-image-import-";

/// A private directory that is locked while its import runs.
pub(crate) struct Scratch {
    dir: PathBuf,
    _lock: File,
}

impl Scratch {
    /// Also removes the directories of imports that were killed.
    pub(crate) fn create() -> Result<Self> {
        for entry in std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.path().join("locked").is_dir()
                && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok())
            {
                // It may be another user's.
                let _ = remove_tree(&entry.path());
            }
        }
        let mut builder = tempfile::Builder::new();
        let dir = builder.prefix(PREFIX).permissions(PermissionsExt::from_mode(0o700)).tempdir();
        let dir = dir.context("cannot create a scratch directory: set TMPDIR to a local disk")?;
        let lock = File::open(dir.path())?;
        lock.lock()?;
        std::fs::create_dir(dir.path().join("locked"))?;
        std::os::unix::fs::chown(dir.path(), UID.get().copied(), None)?;
        Ok(Self { dir: dir.keep(), _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next import tries again.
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
