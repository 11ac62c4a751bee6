//! Delivery of signals to a job's processes, so that a program can save before its helpers and launchers exit.
//!
//! A signal to a whole process group defeats most trainers. PyTorch's data loader workers die of it, which fails the
//! training loop. Launchers kill their children soon afterwards: mpirun after 1 s, and torchrun after 30 s.

mod receivers;
mod tree;

pub(crate) use receivers::Evidence;
pub(crate) use tree::{Kind, Member, Tree, classify, is_running};

use crate::sys::{self, Process};
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Signals the process group that `leader` leads, except for the data loader workers of a program that
/// catches the signal.
pub(crate) fn signal_group(leader: i32, signal: Signal) {
    // The parent's tree includes the leader.
    let tree = tree::parent(leader).map_or_else(|| Tree::new(Vec::new()), |root| Tree::read(root, None, &[]));
    let catches = |member: &Member| member.catches(signal, Evidence::Any);
    let is_spared =
        |member: &Member| member.kind == Kind::LoaderWorker && tree.ancestors(member).any(catches);
    signal_group_except(&tree, leader, signal, is_spared);
}

/// Sets `$?` in a Bash with the probe's library, so that its EXIT trap sees a failure. Other shells ignore the signal.
pub(crate) fn mark_terminated(shell: Process) {
    sys::signal(shell, Signal::URG);
}

fn signal_group_except(tree: &Tree, group: i32, signal: Signal, is_spared: impl Fn(&Member) -> bool) {
    let members = || tree.members.iter().filter(|member| member.group == group);
    if members().any(&is_spared) {
        members().filter(|member| !is_spared(member)).for_each(|member| sys::signal(member.process, signal));
    } else {
        // This also reaches the processes that have started since the tree was read.
        sys::signal_group(group, signal);
    }
}

/// The members of `group` that SIGTERM would kill while another process still writes to them. A program that prints
/// while it saves would then fail with a broken pipe.
fn pipe_readers(tree: &Tree, group: i32) -> BTreeMap<Process, Vec<Process>> {
    let mut writers = BTreeMap::<&String, Vec<Process>>::new();
    for member in &tree.members {
        for pipe in &member.outputs {
            writers.entry(pipe).or_default().push(member.process);
        }
    }
    let is_filter = |member: &&Member| {
        member.group == group && member.kind == Kind::Other && !member.catches(Signal::TERM, Evidence::Any)
    };
    let with_writers = |member: &Member| Some((member.process, writers.get(member.input.as_ref()?)?.clone()));
    tree.members.iter().filter(is_filter).filter_map(with_writers).collect()
}

/// The termination of one process group. The launchers and data loader workers of a program that catches SIGTERM get
/// the signal only after that program has exited.
#[derive(Default)]
pub(crate) struct GroupTermination {
    receivers: Vec<Process>,
    launchers: Vec<Process>,
    workers: Vec<Process>,
    /// The readers of pipes, such as `tee`, each with the processes that write to it.
    readers: BTreeMap<Process, Vec<Process>>,
    /// The other process groups in which a program has got the signal in place of its launcher.
    pub(crate) other_groups: Vec<i32>,
}

impl GroupTermination {
    /// Sends SIGTERM to a group of this process's descendants. `trace_dir` is as in [`Tree::read`]. With
    /// `held_scripts`, the caller holds the programs' exits, and terminates those scripts itself. No wrapper can then see
    /// its program's exit, so even one without a handler can wait for its signal.
    pub(crate) fn begin(
        group: i32,
        trace_dir: Option<&Path>,
        held_scripts: Option<&BTreeSet<Process>>,
    ) -> Self {
        let holds_exits = held_scripts.is_some();
        let is_held = |member: &Member| held_scripts.is_some_and(|all| all.contains(&member.process));
        let tree = Tree::read(std::process::id().cast_signed(), trace_dir, &[]);
        let (mut termination, mut outside) = (Self::default(), Vec::new());
        let mut forwarded = Vec::new();
        for receiver in tree.programs(Signal::TERM, Evidence::Specific) {
            let of_kind = |kind| move |member: &&Member| member.group == group && member.kind == kind;
            let is_launcher = |member: &&Member| {
                let is_wrapper = member.kind == Kind::Other
                    && (holds_exits || member.catches(Signal::TERM, Evidence::Specific));
                member.group == group && (member.kind == Kind::Launcher || is_wrapper)
            };
            let mut launchers: Vec<&Member> = tree.ancestors(receiver).filter(is_launcher).collect();
            // A deferred make would run its next command. It forwards the signal to its child, and waits for it.
            let path = || [receiver].into_iter().chain(tree.ancestors(receiver));
            let recipe =
                path().zip(path().skip(1)).find(|(_, parent)| parent.is_make() && parent.group == group);
            if let Some((child, _)) = recipe {
                launchers.retain(|launcher| !launcher.is_make());
                forwarded.push(child.process);
            }
            if receiver.group != group {
                let has_held_script =
                    tree.ancestors(receiver).any(|above| above.group == group && is_held(above));
                if launchers.is_empty() && !has_held_script {
                    continue;
                }
                outside.push(receiver.process);
                termination.other_groups.push(receiver.group);
            }
            let workers = tree.descendants(receiver).filter(of_kind(Kind::LoaderWorker));
            termination.workers.extend(workers.map(|worker| worker.process));
            termination.launchers.extend(launchers.iter().map(|launcher| launcher.process));
            termination.receivers.push(receiver.process);
        }
        termination.launchers.sort();
        termination.launchers.dedup();
        termination.readers = pipe_readers(&tree, group);
        let is_deferred = |member: &Member| {
            is_held(member)
                || termination.readers.contains_key(&member.process)
                || forwarded.contains(&member.process)
                || termination.launchers.contains(&member.process)
                || termination.workers.contains(&member.process)
        };
        let shells = tree.members.iter().filter(|member| member.group == group && member.kind == Kind::Shell);
        shells.for_each(|shell| mark_terminated(shell.process));
        signal_group_except(&tree, group, Signal::TERM, is_deferred);
        outside.into_iter().for_each(|process| sys::signal(process, Signal::TERM));
        termination
    }

    /// Sends the deferred signals if they are due. Returns whether some remain.
    pub(crate) fn poll(&mut self) -> bool {
        self.receivers.retain(|process| tree::is_running(*process));
        if self.receivers.is_empty() {
            self.release_launchers();
            self.workers.drain(..).for_each(|process| sys::signal(process, Signal::TERM));
        }
        // A reader gets one more interval after its last writer, in which it copies the rest and exits by itself.
        self.readers.retain(|reader, writers| {
            let is_due = writers.is_empty();
            if is_due {
                sys::signal(*reader, Signal::TERM);
            }
            writers.retain(|process| tree::is_running(*process));
            !is_due
        });
        !(self.launchers.is_empty() && self.workers.is_empty() && self.readers.is_empty())
    }

    /// Signals the launchers now, so that they end programs that do not exit.
    pub(crate) fn release_launchers(&mut self) {
        self.launchers.drain(..).for_each(|process| sys::signal(process, Signal::TERM));
    }
}
