//! Delivery of SIGTERM to all of a rank's processes. Each gets it once, because many programs abort at a second one.

use crate::signalling::GroupTermination;
use crate::sys::{self, Process};
use rustix::process::{Pid, getpgid};
use std::collections::BTreeSet;
use std::path::PathBuf;

#[derive(Default)]
pub(super) struct Termination {
    /// The process groups that have been signalled.
    groups: BTreeSet<i32>,
    /// Those in which some processes get the signal later.
    unfinished: Vec<GroupTermination>,
    trace_dir: Option<PathBuf>,
    /// The scripts that [`super::callers::Callers`] terminates after their programs have exited.
    scripts: BTreeSet<Process>,
}

impl Termination {
    /// Signals the command's process group, and the daemons that have left it. Processes in other groups are left to
    /// their parents, which forward the signal.
    pub(super) fn begin(&mut self, leader: i32, trace_dir: Option<PathBuf>, scripts: BTreeSet<Process>) {
        // Listed first, because the signal makes more orphans.
        let orphans = sys::children();
        (self.trace_dir, self.scripts) = (trace_dir, scripts);
        self.signal_group(leader);
        self.signal_groups_of(&orphans);
    }

    /// Sends the signals that had to wait for a program's exit.
    pub(super) fn poll(&mut self) {
        self.unfinished.retain_mut(GroupTermination::poll);
    }

    /// Signals the processes whose parents have exited without ending them. Returns false if no process is left.
    pub(super) fn reach_orphans(&mut self) -> bool {
        let orphans = sys::children();
        self.signal_groups_of(&orphans);
        !orphans.is_empty()
    }

    fn signal_groups_of(&mut self, processes: &[i32]) {
        let groups = processes.iter().filter_map(|pid| getpgid(Some(Pid::from_raw(*pid)?)).ok());
        groups.for_each(|group| self.signal_group(group.as_raw_pid()));
    }

    fn signal_group(&mut self, group: i32) {
        if self.groups.insert(group) {
            let termination = GroupTermination::begin(group, self.trace_dir.as_deref(), Some(&self.scripts));
            self.groups.extend(&termination.other_groups);
            self.unfinished.push(termination);
        }
    }
}
