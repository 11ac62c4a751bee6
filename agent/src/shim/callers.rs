//! Termination of the scripts that have called a preempted program, so that they never run their next command.
//!
//! A trainer that has saved usually exits with code 0, which `train && publish` would take for the end of training. Its
//! callers cannot be terminated while it saves, because they may read its output, or delete its files in an exit trap.
//! So its exit is held, and they get SIGTERM before they can see it. The innermost caller comes first.
//!
//! The later stages of a pipeline are ended too. Their input is kept open until then, so that they never see its end.

use super::children::Exit;
use super::{exit_hold, traps};
use crate::signalling::{Kind, Member, Tree, is_running};
use crate::sys::{self, Process};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::{Duration, Instant};

/// The time that the rest of a pipeline gets to pass its input on.
const FILTER_TIMEOUT: Duration = Duration::from_secs(2);
/// A caller that has done nothing for this long has finished its handler for SIGTERM.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(2);
/// The exit code with which a program says that it has saved for a preemption.
const SAVED: Exit = (Some(85), None);
const SUCCESS: Exit = (Some(0), None);

#[derive(Default)]
struct Caller {
    /// A shell or make, which does nothing for its children and can therefore be stopped.
    is_passive: bool,
    is_shell: bool,
    /// It is a program that may catch or ignore SIGTERM, and continue.
    may_continue: bool,
    handler: Option<RunningHandler>,
    is_stopped: bool,
    /// Its launcher would kill the programs on other nodes if it died, so it stays stopped until the rank is ended.
    must_survive: bool,
    /// Its descendants on the way to the programs, each with whether it is a child.
    awaited: BTreeMap<Process, bool>,
    /// The processes that read the output of those children, such as `tee`.
    filters: BTreeSet<Process>,
    /// If it is a later stage of a pipeline: the process whose exit would end its input.
    writer: Option<Process>,
    /// The write end of that input. A held exit is not enough, because many programs close their output before it.
    input: Option<File>,
    idle_since: Option<Instant>,
}

/// A caller's handler for SIGTERM. It counts as active while the caller uses the CPU, or has a new descendant.
struct RunningHandler {
    family: BTreeSet<u32>,
    cpu_ms: u64,
    active: Instant,
}

impl Caller {
    /// Sends SIGTERM once, while the program's exit is still held. Returns whether the caller has returned to its
    /// wait for that program.
    fn has_run_handler(&mut self, process: Process) -> bool {
        let pid = process.pid.cast_unsigned();
        let family = BTreeSet::from_iter(sys::descendants(pid).into_iter().chain([pid]));
        let (cpu_ms, _) = sys::used_below(0, &[pid]);
        let handler = self.handler.get_or_insert_with(|| {
            sys::signal(process, Signal::TERM);
            RunningHandler { family: family.clone(), cpu_ms, active: Instant::now() }
        });
        if std::mem::replace(&mut handler.cpu_ms, cpu_ms) != cpu_ms || !family.is_subset(&handler.family) {
            handler.active = Instant::now();
        }
        handler.active.elapsed() >= HANDLER_TIMEOUT
    }
}

#[derive(Default)]
pub(super) struct Callers {
    callers: BTreeMap<Process, Caller>,
    /// The programs that may be saving. A launcher may kill them all when one caller dies, so each waits for all.
    programs: BTreeSet<Process>,
    /// The receivers of the preemption signal. They decide for themselves what runs next.
    signalled: BTreeSet<Process>,
    traced: BTreeSet<Process>,
    /// The read ends of the programs' output at a stop. A program must not fail to save because its reader has died.
    pub(super) outputs: Vec<File>,
    /// The IDs of the processes that are held at their exit.
    held: BTreeSet<i32>,
    /// Whether a program may have stopped early. Until then, callers continue as usual.
    pub(super) is_interrupted: bool,
    /// The first failure among the programs and their launchers, or else their success.
    exit: Option<Exit>,
    /// A stop has interrupted the programs, and no preemption.
    is_stop: bool,
    /// A caller has been terminated for a preemption.
    has_terminated: bool,
    /// The programs that are held at an exit with the code for a preemption, and whose callers are not watched yet.
    pub(super) saved: Vec<i32>,
    /// A script was ended without its trap, and the user has not been told yet.
    pub(super) has_skipped_trap: bool,
}

impl Callers {
    /// Records the processes that are about to get the preemption signal.
    pub(super) fn note_receivers(&mut self, receivers: &[&Member]) {
        for receiver in receivers {
            self.is_interrupted = true;
            self.signalled.insert(receiver.process);
            if self.callers.remove(&receiver.process).is_some_and(|caller| caller.is_stopped) {
                sys::signal(receiver.process, Signal::CONT);
            }
        }
    }

    /// Watches the callers of `program`. `has_peers`: the job has other nodes.
    pub(super) fn watch(&mut self, tree: &Tree, program: &Member, has_peers: bool) {
        if !matches!(program.kind, Kind::Shell | Kind::Firefly) {
            self.programs.insert(program.process);
        }
        let path: Vec<&Member> = [program].into_iter().chain(tree.ancestors(program)).collect();
        let writers = self.watch_readers(tree, &path);
        for (at, member) in path.iter().enumerate().skip(1) {
            self.programs.remove(&member.process);
            let is_passive = member.kind == Kind::Shell || member.is_make();
            let is_caller = is_passive || matches!(member.kind, Kind::Other | Kind::Trainer);
            if !is_caller || self.signalled.contains(&member.process) {
                continue;
            }
            let caller = self.callers.entry(member.process).or_default();
            (caller.is_passive, caller.is_shell) = (is_passive, member.kind == Kind::Shell);
            caller.must_survive = is_passive && has_peers && path[at..].iter().any(|above| above.is_mpi());
            caller.awaited.extend(path[..at].iter().map(|m| (m.process, m.parent == member.process.pid)));
            caller.may_continue = member.kind == Kind::Other;
            let filters = writers.iter().filter(|(_, writer)| **writer == path[at - 1].process);
            caller.filters.extend(filters.map(|(reader, _)| reader));
            self.trace(path[at - 1].process);
        }
        self.stop_exposed();
    }

    /// Watches the callers of the programs that a stop is about to signal. Returns the scripts that must not get SIGTERM
    /// with them.
    pub(super) fn watch_stopped(
        &mut self,
        tree: &Tree,
        programs: &[&Member],
        has_peers: bool,
    ) -> BTreeSet<Process> {
        let mut seen = BTreeSet::new();
        for program in programs {
            self.is_stop |= !self.is_interrupted;
            self.is_interrupted = true;
            // make forwards SIGTERM to its recipe, waits for it, and then exits.
            let early = tree.ancestors(program).filter(|caller| {
                seen.insert(caller.process) && (caller.is_make() || traps::prepare_early_trap(caller))
            });
            self.note_receivers(&Vec::from_iter(early));
            self.watch(tree, program, has_peers);
        }
        let is_script = |caller: &Caller| caller.is_shell && caller.writer.is_none();
        seen.into_iter().filter(|process| self.callers.get(process).is_some_and(is_script)).collect()
    }

    /// Watches the later stages of the pipelines that a program and its ancestors write to, except plain filters.
    /// Returns each reader with its last writer.
    fn watch_readers(&mut self, tree: &Tree, path: &[&Member]) -> BTreeMap<Process, Process> {
        let mut writers = BTreeMap::new();
        for (writer, reader) in path.iter().flat_map(|w| tree.readers(w).into_iter().map(|r| (w.process, r)))
        {
            writers.insert(reader.process, writer);
            let may_save = reader.polls || self.signalled.contains(&reader.process);
            if !(reader.is_filter() || may_save || reader.kind == Kind::Firefly) {
                let caller = self.callers.entry(reader.process).or_default();
                (caller.writer, caller.is_shell) = (Some(writer), reader.kind == Kind::Shell);
                caller.may_continue = !caller.is_shell;
                caller.input = caller.input.take().or_else(|| reader.open_other_end(0));
            }
        }
        writers
    }

    /// Makes a process stop at its exit.
    pub(super) fn trace(&mut self, process: Process) {
        if !self.traced.contains(&process) && exit_hold::attach(process.pid) {
            self.traced.insert(process);
        }
    }

    /// Stops the shells that could otherwise see the exit of a child.
    fn stop_exposed(&mut self) {
        let is_exposed = |child: &Process| self.held.contains(&child.pid) || !self.traced.contains(child);
        for (process, caller) in &mut self.callers {
            let is_due = self.is_interrupted && caller.is_passive && !caller.is_stopped;
            if is_due && caller.awaited.iter().any(|(other, is_child)| *is_child && is_exposed(other)) {
                caller.is_stopped = true;
                sys::signal(*process, Signal::STOP);
            }
        }
    }

    /// Records that a traced process is held at its exit.
    pub(super) fn note_exit(&mut self, pid: i32, exit: Exit) {
        self.held.insert(pid);
        self.saved.extend((exit == SAVED).then_some(pid));
        let is_awaited =
            self.callers.values().flat_map(|caller| caller.awaited.keys()).any(|other| other.pid == pid);
        if (is_awaited || exit == SAVED)
            && self.exit.is_none_or(|first| first == SUCCESS)
            && !is_termination(exit)
        {
            self.exit = Some(exit);
        }
    }

    pub(super) fn holds_exits(&self) -> bool {
        !self.held.is_empty()
    }

    /// Terminates the callers whose programs have exited, and releases the exits that no caller can act on any more.
    /// Returns whether a caller has been terminated for a preemption.
    pub(super) fn poll(&mut self) -> bool {
        self.stop_exposed();
        let has_exited = |process: &Process| self.held.contains(&process.pid) || !is_running(*process);
        let are_programs_over = !self.is_interrupted || self.programs.iter().all(has_exited);
        let has_readers = BTreeSet::from_iter(self.callers.values().filter_map(|caller| caller.writer));
        let is_due = |process: &Process, caller: &mut Caller| {
            if !are_programs_over || !caller.awaited.keys().chain(&caller.writer).all(has_exited) {
                return false;
            }
            if !self.is_interrupted || has_exited(process) {
                return true;
            }
            if caller.writer.is_none() && caller.awaited.keys().any(|other| has_readers.contains(other)) {
                return false;
            }
            let is_late = caller.idle_since.get_or_insert_with(Instant::now).elapsed() >= FILTER_TIMEOUT;
            let is_piped = caller.is_stopped && !caller.filters.iter().all(has_exited);
            if caller.must_survive || (!is_late && (is_piped || caller.writer.is_some())) {
                return false;
            }
            self.has_terminated = !self.is_stop;
            !caller.may_continue || caller.has_run_handler(*process)
        };
        for (process, caller) in self.callers.extract_if(.., is_due) {
            if self.is_interrupted && !has_exited(&process) {
                match caller.is_shell {
                    true => self.has_skipped_trap |= traps::terminate(process),
                    false => {
                        sys::signal(process, if caller.may_continue { Signal::KILL } else { Signal::TERM })
                    }
                }
                sys::signal(process, Signal::CONT);
            }
        }
        let running = || self.callers.values().filter(|caller| self.is_interrupted && !caller.is_stopped);
        let is_watched = |pid: &i32| {
            running()
                .flat_map(|caller| &caller.awaited)
                .any(|(other, is_child)| *is_child && other.pid == *pid)
        };
        self.held.extract_if(.., |pid| !is_watched(pid)).for_each(exit_hold::release);
        self.has_terminated
    }

    /// Even SIGKILL does not end a process that is held at its exit.
    pub(super) fn release_exits(&self) {
        self.held.iter().copied().for_each(exit_hold::release);
    }

    /// The exit to report for a rank whose command has ended with `exit`. That of a terminated script says nothing.
    pub(super) fn reported_exit(&self, exit: Exit) -> Exit {
        let is_ours = is_termination(exit)
            || exit == (None, Some(libc::SIGKILL))
            || exit.0 == Some(128 + libc::SIGKILL);
        self.exit.filter(|_| self.has_terminated && is_ours).unwrap_or(exit)
    }
}

fn is_termination(exit: Exit) -> bool {
    let is_by = |signal: i32| exit == (None, Some(signal)) || exit == (Some(128 + signal), None);
    is_by(libc::SIGTERM) || is_by(traps::UNTRAPPED.as_raw())
}
