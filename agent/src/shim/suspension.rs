//! A shim's response to a preemption request: it signals the programs, and later terminates their callers.

use super::control_link::ControlLink;
use super::ear::Ear;
use super::{Shim, name};
use crate::files::{self, Suspend};
use crate::signalling::{Evidence, Kind, Member, Tree};
use crate::sys::{self, Process};
use crate::{signals, state_file};
use rustix::process::Signal;
use std::collections::BTreeSet;

impl Shim {
    /// Searches for the programs that may save, and sends them the preemption signal once it is due.
    pub(super) fn check_preemption(&mut self) {
        self.status.uses_control |= self.control_link.as_ref().is_some_and(ControlLink::was_followed)
            || self.ear.as_ref().is_some_and(Ear::has_reports);
        let request = state_file::read::<Suspend>(&files::of_user(&self.dir).join("control/suspend"));
        let (Ok(Some(request)), Some(first), None) = (request, self.status.process, &self.stop_detail) else {
            return;
        };
        // A program that has only just started may save and exit before the next regular search.
        let is_urgent = self.has_acknowledged() && !self.callers.is_interrupted;
        self.callers.is_interrupted |= is_urgent;
        if !(self.preemption.take_due() || is_urgent) {
            return;
        }
        let tree = self.tree();
        let (scripts, tasks) = signals::scripts_and_commands(first, self.prepare.batch);
        let is_wanted = self.prepare.preempt_signal.is_some() || !self.status.uses_control;
        let selected = (request.may_signal && is_wanted).then(|| self.preemption.select(&tree, &scripts));
        let (signal, receivers) = selected.flatten().unzip();
        let receivers = receivers.unwrap_or_default();
        self.callers.note_receivers(&receivers);
        let steps: Vec<&Member> = tree.members.iter().filter(|member| member.is_srun()).collect();
        // This shim cannot know whether the tasks of other ranks have been interrupted.
        self.callers.is_interrupted |= self.prepare.batch && steps.len() > tasks.len();
        let polling = tree.members.iter().filter(|member| member.polls);
        for program in receivers.iter().copied().chain(polling).chain(steps) {
            self.callers.watch(&tree, program, self.prepare.nodes > 1);
        }
        if self.status.uses_control && !tree.members.iter().any(|member| member.polls) {
            // Without reports, which come from rank 0, the job polls the directory. It may exit before it can be traced.
            self.status.may_have_seen_request |=
                self.prepare.rank == 0 && !self.ear.as_ref().is_some_and(Ear::has_reports);
            // Any process may be the one that polls, and its script must not continue after it.
            let others =
                tree.members.iter().filter(|member| member.process != first && member.kind != Kind::Firefly);
            others.for_each(|member| self.callers.trace(member.process));
        }
        let Some(signal) = signal else { return };
        self.status.preempt_signal = signal.as_raw().cast_unsigned();
        for receiver in receivers {
            let (signal_name, pid) = (name(signal.as_raw()), receiver.process.pid);
            let program = receiver.name.escape_debug();
            self.streams.log(&format!(
                "firefly: the job is preempted; sending {signal_name} to {program} (process {pid})"
            ));
            sys::signal(receiver.process, signal);
        }
    }

    /// At a stop, a wrapper gets SIGTERM only after its program. It must not take that program's exit for a success.
    /// Returns the scripts among the wrappers.
    pub(super) fn watch_wrappers(&mut self) -> BTreeSet<Process> {
        let tree = self.tree();
        let programs = tree.programs(Signal::TERM, Evidence::Specific);
        for program in &programs {
            self.callers.outputs.extend([1, 2].into_iter().filter_map(|fd| program.open_other_end(fd)));
        }
        self.callers.watch_stopped(&tree, &programs, self.prepare.nodes > 1)
    }

    fn tree(&self) -> Tree {
        Tree::read(self.status.shim.pid, self.trace_dir().as_deref(), &self.sessions.interactive)
    }

    /// Terminates the scripts whose preempted programs have exited.
    pub(super) fn terminate_callers(&mut self) {
        if self.callers.holds_exits() {
            // The program may have acknowledged the request just before its exit.
            self.listen(false);
            self.callers.is_interrupted |= self.has_acknowledged();
        }
        let saved = std::mem::take(&mut self.callers.saved);
        if !saved.is_empty() {
            self.callers.is_interrupted = true;
            let tree = self.tree();
            for program in tree.members.iter().filter(|member| saved.contains(&member.process.pid)) {
                self.callers.watch(&tree, program, self.prepare.nodes > 1);
            }
        }
        if self.callers.poll() && self.status.preempt_signal == 0 {
            // With this, the scheduler runs the job again, whatever its exit code.
            self.status.preempt_signal = libc::SIGTERM.cast_unsigned();
        }
        if std::mem::take(&mut self.callers.has_skipped_trap) {
            self.streams.announce(
                "firefly: the script was ended without its TERM trap, after which it would have run its next \
                 command; end the trap with `exit`",
            );
        }
    }

    fn has_acknowledged(&self) -> bool {
        self.ear.as_ref().is_some_and(Ear::has_acknowledged)
    }

    /// A program may use `$FIREFLY_CONTROL` only to report its progress, and still expect a signal.
    pub(super) fn explain_missing_signal(&mut self, stop_cause: &str) {
        let was_withheld = self.status.uses_control
            && self.prepare.preempt_signal.is_none()
            && self.status.preempt_signal == 0;
        if stop_cause == "preemption"
            && was_withheld
            && self.ear.as_ref().is_some_and(|ear| !ear.has_acknowledged())
        {
            self.streams.log(
                "firefly: the job got no signal at the start of its grace period, because it uses firefly.job or \
                 $FIREFLY_CONTROL; if it saves at a signal, add --preempt-signal",
            );
        }
    }
}
