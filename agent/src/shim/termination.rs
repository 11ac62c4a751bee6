//! Delivery of SIGTERM to all of a rank's processes. Each gets it once, because many programs abort at a second one.

use crate::sys;
use rustix::process::{Pid, Signal, getpgid};
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Termination {
    /// The process groups that have been signalled.
    groups: BTreeSet<i32>,
}

impl Termination {
    /// Signals the command's process group, and the daemons that have left it. Processes in other groups are left to
    /// their parents, such as torchrun, which forward the signal.
    pub(super) fn begin(&mut self, leader: i32) {
        // Listed first, because the signal makes more orphans.
        let orphans = sys::children();
        self.groups.insert(leader);
        sys::signal_group(leader, Signal::TERM);
        self.signal_groups_of(&orphans);
    }

    /// Signals the processes whose parents have exited without ending them. Returns false if no process is left.
    pub(super) fn reach_orphans(&mut self) -> bool {
        let orphans = sys::children();
        self.signal_groups_of(&orphans);
        !orphans.is_empty()
    }

    fn signal_groups_of(&mut self, processes: &[i32]) {
        let groups = processes.iter().filter_map(|pid| getpgid(Some(Pid::from_raw(*pid)?)).ok());
        for group in groups.map(Pid::as_raw_pid) {
            if self.groups.insert(group) {
                sys::signal_group(group, Signal::TERM);
            }
        }
    }
}
