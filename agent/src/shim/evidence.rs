//! Evidence that a mount or the network has failed a rank. The scheduler decides what follows from it.

use crate::check_result::clean;
use crate::files::{Prepare, Status};
use crate::mounts::{self, MountState};
use crate::worker::Task;
use crate::{fencing, sys};
use firefly_mountinfo::MountEntry;
use std::time::{Duration, Instant};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(3);
/// A shorter silence of the scheduler can be a failover.
const MIN_DISCONNECTION: Duration = Duration::from_secs(10);
/// An older disconnection does not explain a failure.
const MAX_DISCONNECTION_AGE: Duration = Duration::from_secs(60);

pub(super) struct Evidence {
    initial_mounts: Vec<MountEntry>,
    /// The end and the length of the latest disconnection.
    disconnection: Option<(Instant, Duration)>,
}

impl Evidence {
    pub(super) fn new(prepare: &Prepare) -> Self {
        Self { initial_mounts: mounts::list(&prepare.mount_source), disconnection: None }
    }

    /// Takes the time since the last contact with the scheduler.
    pub(super) fn note_silence(&mut self, silence: Duration) {
        if silence >= MIN_DISCONNECTION {
            self.disconnection = Some((Instant::now(), silence));
        }
    }

    /// Completes the status of a rank whose processes were killed, and removes its marker if its writes are sent.
    pub(super) fn conclude(&self, prepare: &Prepare, status: &mut Status) {
        let current = mounts::list(&prepare.mount_source);
        let replaced =
            self.initial_mounts.iter().find(|old| !contains(&current, old)).map(|old| &old.mountpoint);
        let missing = prepare
            .required_mounts
            .iter()
            .find(|path| self.initial_mounts.iter().all(|m| m.mountpoint != **path));
        let fault = (missing.map(|path| (path, "was missing")))
            .or(replaced.map(|path| (path, "was restarted or unmounted")))
            .or_else(|| current.iter().find_map(|mount| Some((&mount.mountpoint, fault_of(mount)?))));
        if let Some((path, fault)) = fault {
            status.storage_fault = clean(&format!("the mount {} {fault}", path.display()));
        }
        // A job on one node has no peers to lose.
        if let Some((_, length)) =
            self.disconnection.filter(|(end, _)| prepare.nodes > 1 && end.elapsed() < MAX_DISCONNECTION_AGE)
        {
            status.network_fault = format!("the node was disconnected for {} s", length.as_secs());
        }
        // A replaced mount can still hold writes, but has no path for a flush.
        status.has_unsent_writes = replaced.is_some()
            || !sys::children().is_empty()
            || (!current.is_empty()
                && Task::start(MOUNT_TIMEOUT, move |_| mounts::flush(&current)).wait() != Some(true));
        if !status.has_unsent_writes {
            let _ = std::fs::remove_file(fencing::marker_of(prepare));
        } else if replaced.is_some() {
            fencing::keep_marker(prepare);
        }
    }
}

fn contains(mounts: &[MountEntry], wanted: &MountEntry) -> bool {
    mounts.iter().any(|mount| (mount.id, &mount.device) == (wanted.id, &wanted.device))
}

fn state_of(mount: &MountEntry) -> MountState {
    let path = mount.mountpoint.clone();
    Task::start(MOUNT_TIMEOUT, move |_| mounts::state(&path)).wait().unwrap_or(MountState::Unresponsive)
}

/// The mounts that have recently kept the rank waiting in an outage.
pub(super) fn delaying_mounts(prepare: &Prepare) -> Vec<MountEntry> {
    let (mut all, shim) = (mounts::list(&prepare.mount_source), std::process::id());
    all.retain(
        |mount| matches!(state_of(mount), MountState::Serving(affected) if affected.delayed.contains(&shim)),
    );
    all
}

/// Flushes the mounts, however long that takes. False: one of them has ended meanwhile.
pub(super) fn flush_patiently(prepare: &Prepare, delaying: Vec<MountEntry>) -> Task<bool> {
    let source = prepare.mount_source.clone();
    Task::start(Duration::ZERO, move |_| {
        let are_mounted = || delaying.iter().all(|mount| contains(&mounts::list(&source), mount));
        while are_mounted() && !mounts::flush(&delaying) {
            std::thread::sleep(super::TICK);
        }
        delaying.iter().all(|mount| matches!(mounts::state(&mount.mountpoint), MountState::Serving(_)))
            && are_mounted()
    })
}

fn fault_of(mount: &MountEntry) -> Option<&'static str> {
    let shim = std::process::id();
    match state_of(mount) {
        MountState::Serving(affected) if affected.failed.contains(&shim) => Some("gave the job I/O errors"),
        MountState::Serving(affected) if affected.delayed.contains(&shim) => {
            Some("kept the job waiting in an outage")
        }
        MountState::Serving(_) | MountState::Outdated => None,
        MountState::Dead => Some("has lost its process"),
        MountState::Unresponsive => Some("does not respond"),
    }
}
