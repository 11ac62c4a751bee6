//! The stop of a machine's ranks at shutdown (`firefly-jobs.service`).
//!
//! Ranks outlive their agent's unit, so systemd would stop them only after the mounts and servers that they use.

use crate::files::{self, State, Status};
use crate::{state_file, sys};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// Exists while the machine shuts down. A reboot empties `/run`.
const MARKER: &str = "/run/firefly-shutdown";

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether the machine's ranks have been stopped for a shutdown, so that no new one may start.
pub fn is_in_progress() -> bool {
    Path::new(MARKER).exists()
}

/// A machine's need for the cluster's servers, from the least to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Activity {
    /// No rank runs.
    Idle,
    /// Ranks run, and none has been asked to stop.
    Running,
    /// A rank or a mount is stopping, and may be writing its last data.
    Saving,
}

/// The activity of the ranks in an agent's data directory. The agent need not run.
pub fn rank_activity(data_dir: &Path) -> Activity {
    let activity = |dir: &Path| {
        let status: Status = state_file::read(&dir.join("status.json")).ok()??;
        let orders = [dir.join("stop.json"), files::of_user(dir).join("control/suspend")];
        let is_stopping = status.interrupted || orders.iter().any(|order| order.exists());
        (status.state == State::Running && sys::exists(status.shim)).then_some(if is_stopping {
            Activity::Saving
        } else {
            Activity::Running
        })
    };
    let ranks = fs::read_dir(data_dir.join("ranks")).into_iter().flatten().flatten();
    ranks.filter_map(|rank| activity(&rank.path())).max().unwrap_or(Activity::Idle)
}

/// Stops the ranks of all `firefly@` units, and waits for their exit. Each rank gets its job's grace period.
pub(crate) fn stop_ranks() {
    if sys::is_shutting_down()
        && let Err(error) = fs::write(MARKER, "")
    {
        firefly_types::eprintln!("cannot create {MARKER}: {error}; the agent may still start new ranks");
    }
    // The search is repeated, because the agent may have been starting a shim. A shim ignores repeated signals.
    loop {
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // Identified before the check, so that a reused process ID gets no signal.
        let shims: Vec<_> = pids.map(sys::identify).filter(|process| is_unit_shim(process.pid)).collect();
        if shims.is_empty() {
            return;
        }
        shims.into_iter().for_each(|shim| sys::signal(shim, Signal::TERM));
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_unit_shim(pid: i32) -> bool {
    let read = |name: &str| fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
    // The command line comes last: reading that of a user's process that is stuck on a mount can block.
    fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == 0)
        && String::from_utf8_lossy(&read("cgroup")).contains("/firefly@")
        && read("cmdline").starts_with(b"ff\0shim\0--dir\0")
}
