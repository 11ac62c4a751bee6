//! Evidence that a mount or the network has failed a rank. The scheduler decides what follows from it.

use super::unsent::Unsent;
use crate::check_result::clean;
use crate::files::{Prepare, Status};
use crate::mounts::{self, MountState};
use crate::worker::Task;
use crate::{fencing, sys};
use firefly_mountinfo::MountEntry;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(3);
/// A shorter silence of the scheduler can be a failover.
const MIN_DISCONNECTION: Duration = Duration::from_secs(10);
/// An older disconnection does not explain a failure.
const MAX_DISCONNECTION_AGE: Duration = Duration::from_secs(60);

pub(super) struct Evidence {
    unsent: Arc<Unsent>,
    /// False for a host name, or behind NAT.
    had_address: bool,
    /// The end and the length of the latest disconnection.
    disconnection: Option<(Instant, Duration)>,
}

impl Evidence {
    pub(super) fn new(prepare: &Prepare) -> Self {
        Self {
            unsent: Arc::new(Unsent::new(prepare)),
            had_address: has_address(prepare) == Some(true),
            disconnection: None,
        }
    }

    pub(super) fn unsent(&self) -> Arc<Unsent> {
        self.unsent.clone()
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
        let replaced = self.unsent.lost_mount();
        let missing = prepare
            .required_mounts
            .iter()
            .find(|path| self.unsent.initial_mount_points().all(|own| own != *path));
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
        // `srun` and `MASTER_ADDR` use the address even on one node, and their connections take minutes to fail.
        if self.had_address && has_address(prepare) == Some(false) {
            status.network_fault = format!("the node has lost its address {}", prepare.address);
        }
        // A process that is left can still write, and the mounts would no longer know whose it is.
        let (unsent, has_processes) = (self.unsent(), !sys::children().is_empty());
        let flushed = Task::start(MOUNT_TIMEOUT, move |_| unsent.flush()).wait();
        status.has_unsent_writes =
            has_processes || flushed.is_none_or(|outcome| outcome.is_pending || outcome.needs_fence);
        let marker = fencing::marker_of(prepare);
        if !status.has_unsent_writes {
            let _ = std::fs::remove_file(&marker);
        } else {
            // A detached mount can still hold writes, but has no path for a flush.
            let kept = replaced.map(|_| fencing::keep_marker(prepare));
            for marker in kept.iter().chain([&marker]).filter(|_| !has_processes && self.unsent.is_tracked())
            {
                fencing::limit_scope(marker, std::process::id());
            }
        }
        self.unsent.remove_records();
    }
}

/// Whether an interface has the address that the rank was given.
fn has_address(prepare: &Prepare) -> Option<bool> {
    let ip: IpAddr = prepare.address.parse().ok()?;
    Some(firefly_types::interfaces::addresses().ok()?.iter().any(|own| own.ip == ip))
}

fn state_of(mount: &MountEntry) -> MountState {
    let path = mount.mountpoint.clone();
    Task::start(MOUNT_TIMEOUT, move |_| mounts::state(&path)).wait().unwrap_or(MountState::Unresponsive)
}

fn fault_of(mount: &MountEntry) -> Option<&'static str> {
    let shim = std::process::id();
    match state_of(mount) {
        MountState::Serving(affected) if affected.failed.contains(&shim) => Some("gave the job I/O errors"),
        MountState::Serving(affected) if affected.delayed.contains(&shim) => {
            Some("kept the job waiting in an outage")
        }
        MountState::Serving(_) | MountState::Unknown => None,
        MountState::Dead => Some("has lost its process"),
        MountState::Unresponsive => Some("does not respond"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_lost_address_is_evidence_and_a_foreign_one_is_not() {
        let test = std::thread::spawn(|| {
            // SAFETY: the call takes no pointers, and affects only this thread and its children.
            if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
                return firefly_types::testing::skip("needs root for a network namespace");
            }
            let change = |verb| {
                let ip = Command::new("ip").args(["address", verb, "192.0.2.1/32", "dev", "lo"]).status();
                assert!(ip.unwrap().success());
            };
            let prepare = Prepare { address: "192.0.2.1".into(), ..Prepare::default() };
            let fault = |evidence: &Evidence| {
                let mut status = Status::default();
                evidence.conclude(&prepare, &mut status);
                status.network_fault
            };
            assert_eq!(fault(&Evidence::new(&prepare)), "");
            change("add");
            let evidence = Evidence::new(&prepare);
            assert_eq!(fault(&evidence), "");
            change("delete");
            assert_eq!(fault(&evidence), "the node has lost its address 192.0.2.1");
        });
        test.join().unwrap();
    }
}
