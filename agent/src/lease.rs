//! The orphan lease: the time at which the scheduler was last known to be alive.
//!
//! The agent writes it to `state_dir/lease`, in nanoseconds since boot. A shim ends its rank when it is too old. So a
//! renewal must not depend on the disk that jobs write to: under root, the file is a link into `/run`.

use crate::{files, state_file, sys};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io};

const FILE: &str = "lease";

/// The agent's side. A thread does the writing, because a busy disk must not delay heartbeats.
#[derive(Clone)]
pub(crate) struct Lease {
    renewals: mpsc::SyncSender<Duration>,
    in_memory: Option<PathBuf>,
}

impl Lease {
    pub(crate) fn open(state_dir: &Path) -> io::Result<Self> {
        let on_disk = state_dir.join(FILE);
        let _ = state_file::reserve(&on_disk);
        let in_memory =
            rustix::process::geteuid().is_root().then(|| move_to_memory(state_dir).ok()).flatten();
        let mut preferred = in_memory.clone();
        let (renewals, pending) = mpsc::sync_channel(1);
        std::thread::Builder::new().name(FILE.into()).spawn(move || {
            for at in pending {
                // After a failure, the file on disk replaces the link.
                preferred = preferred.filter(|path| write(path, at).is_ok());
                if preferred.is_none()
                    && let Err(error) = write(&on_disk, at)
                {
                    tracing::warn!(%error, "cannot forward the scheduler's heartbeat to the shims");
                }
            }
        })?;
        Ok(Self { renewals, in_memory })
    }

    pub(crate) fn renew(&self, at: Duration) {
        // If the thread is busy, the next heartbeat follows in a second.
        let _ = self.renewals.try_send(at);
    }

    /// Cleans up `/run` when the agent stops and leaves no shim.
    pub(crate) fn remove(self) {
        if let Some(path) = self.in_memory {
            let _ = fs::remove_file(path);
        }
    }
}

fn write(path: &Path, at: Duration) -> io::Result<()> {
    state_file::replace(path, at.as_nanos().to_string().as_bytes(), 0o600)
}

fn move_to_memory(state_dir: &Path) -> io::Result<PathBuf> {
    let dir = fs::metadata(state_dir)?;
    let target = files::outside_dir()?.join(format!("{FILE}.{:x}.{:x}", dir.dev(), dir.ino()));
    // Running shims must never find an older time.
    write(&target, last_renewal(state_dir))?;
    let (path, link) = (state_dir.join(FILE), state_dir.join("lease.link"));
    if fs::read_link(&path).is_ok_and(|current| current == target) {
        return Ok(target);
    }
    let _ = fs::remove_file(&link);
    symlink(&target, &link).and_then(|()| fs::rename(&link, path)).map(|()| target)
}

/// The time of the last renewal since boot, or zero if it is unknown.
pub(crate) fn last_renewal(state_dir: &Path) -> Duration {
    let text = fs::read_to_string(state_dir.join(FILE)).unwrap_or_default();
    let renewed = text.trim().parse().map_or(Duration::ZERO, Duration::from_nanos);
    // A time in the future is from before a reboot.
    if renewed > sys::boottime() { Duration::ZERO } else { renewed }
}
