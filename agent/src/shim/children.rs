//! The reaping and killing of a shim's descendants. The shim is their subreaper, so every orphan becomes its child.

use super::exit_hold;
use crate::cgroup::RankCgroup;
use crate::sys::{self, Process};
use rustix::process::{Pid, Signal, WaitOptions, wait};
use std::io;
use std::time::{Duration, Instant};

/// A process that is blocked in the kernel may never exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// An exit code, or the signal that ended a process.
pub(super) type Exit = (Option<i32>, Option<i32>);

/// Collects dead children. Returns the exit of the rank's first process, if that is among them. `on_held` gets
/// each traced process that is now held at its exit.
pub(super) fn reap(first: Option<Process>, mut on_held: impl FnMut(i32, Exit)) -> io::Result<Option<Exit>> {
    let mut ended = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if status.stopped() => {
                if let Some(exit) = exit_hold::handle_stop(pid.as_raw_pid(), status) {
                    on_held(pid.as_raw_pid(), exit);
                }
            }
            Ok(Some((pid, status))) if first.is_some_and(|first| first.pid == pid.as_raw_pid()) => {
                ended = Some((status.exit_status(), status.terminating_signal()));
            }
            Ok(Some(_)) | Err(rustix::io::Errno::INTR) => {}
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(ended),
            Err(e) => return Err(e.into()),
        }
    }
}

/// Sends SIGKILL to the rank's cgroup, its process group and the shim's children.
pub(super) fn kill(first: Option<Process>, cgroup: Option<&RankCgroup>) {
    if let Some(first) = first {
        cgroup.iter().for_each(|cgroup| _ = cgroup.kill());
        sys::signal_group(first.pid, Signal::KILL);
    }
    for pid in sys::children().into_iter().filter_map(Pid::from_raw) {
        let _ = rustix::process::kill_process(pid, Signal::KILL);
    }
}

/// Kills every descendant. Each that dies hands its children to the shim, until there are none.
pub(super) fn kill_all(first: Option<Process>, cgroup: Option<&RankCgroup>) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        kill(first, cgroup);
        let _ = reap(first, |pid, _| exit_hold::release(pid));
        if (sys::children().is_empty() && cgroup.is_none_or(RankCgroup::kill)) || Instant::now() > deadline {
            return;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
