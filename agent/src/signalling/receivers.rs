//! The choice of the processes that may save at a signal. This module does no I/O.

use super::tree::{Kind, Member, Tree};
use rustix::process::Signal;
use std::collections::BTreeSet;

/// Only a handler for all signals catches these two: that of Go's runtime, or of a shell's `trap … EXIT`.
const CATCH_ALL: u64 = 1 << (libc::SIGVTALRM - 1) | 1 << (libc::SIGSYS - 1);

/// Which handlers show that a process wants a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// Any handler, because the user has named the signal.
    Any,
    /// A handler for all signals does not count, nor a native library's in a Python trainer with its own.
    Specific,
    /// As `Specific`, but a program's handler counts only if the probe has seen that program train.
    Probed,
}

impl Member {
    pub(crate) fn catches(&self, signal: Signal, evidence: Evidence) -> bool {
        if evidence == Evidence::Probed && self.kind == Kind::Other {
            return false;
        }
        let has = |mask: u64| mask >> (signal.as_raw() - 1) & 1 == 1;
        let is_specific = |mask: u64| mask & CATCH_ALL != CATCH_ALL;
        let counts = evidence == Evidence::Any || self.kind == Kind::Trainer || is_specific(self.caught);
        // `sigwait` and `signalfd` need a blocked signal. Shells block signals only while they fork.
        let waits = self.kind != Kind::Shell && has(self.blocked) && is_specific(self.blocked);
        let is_incidental = evidence != Evidence::Any && self.library_signal == Some(signal.as_raw());
        (has(self.caught) && counts && !is_incidental) || waits
    }
}

impl Tree {
    /// The programs that catch a signal. A program is responsible for its own children, so they are left out.
    pub(crate) fn programs(&self, signal: Signal, evidence: Evidence) -> Vec<&Member> {
        let trainers = || self.members.iter().filter(|member| member.kind == Kind::Trainer);
        let catches = |member: &&Member| member.catches(signal, evidence);
        let above = |trainer| self.ancestors(trainer).map(|ancestor| ancestor.process.pid);
        let wrappers: BTreeSet<i32> = trainers().flat_map(above).collect();
        let launchers: BTreeSet<i32> = trainers().filter(catches).flat_map(above).collect();
        let has_trainers = trainers().next().is_some();
        // A program that waits for another one, or for its output, has nothing to save. Its forked workers have its
        // command line.
        let is_wrapper = |member: &Member| {
            let is_other = |below: &&Member| below.kind == Kind::Other && below.command != member.command;
            let is_captured =
                |below: &Member| below.outputs.iter().any(|pipe| !member.outputs.contains(pipe));
            let mut programs = self.descendants(member).filter(is_other).filter(catches);
            programs.any(|below| member.is_waiting || is_captured(below))
        };
        let is_candidate = |member: &&Member| match member.kind {
            Kind::Trainer => true,
            // Any other program beside a trainer may be a service that the trainer needs.
            Kind::Other if has_trainers => {
                wrappers.contains(&member.process.pid) && !launchers.contains(&member.process.pid)
            }
            Kind::Other if is_wrapper(member) => false,
            Kind::Other => self.ancestors(member).all(|ancestor| ancestor.kind != Kind::LoaderWorker),
            _ => false,
        };
        self.topmost(self.members.iter().filter(catches).filter(is_candidate))
    }

    /// The shells that have a trap for a signal.
    pub(crate) fn shells(&self, signal: Signal, evidence: Evidence) -> Vec<&Member> {
        let is_trapping = |member: &&Member| member.kind == Kind::Shell && member.catches(signal, evidence);
        self.topmost(self.members.iter().filter(is_trapping))
    }

    fn topmost<'a>(&'a self, candidates: impl Iterator<Item = &'a Member>) -> Vec<&'a Member> {
        let mut chosen = BTreeSet::new();
        let is_topmost = |member: &&'a Member| {
            !self.ancestors(member).any(|ancestor| chosen.contains(&ancestor.process.pid))
                && chosen.insert(member.process.pid)
        };
        candidates.filter(is_topmost).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::Process;
    use Kind::{Firefly, Launcher, LoaderWorker, Other, Shell, Trainer};

    const TERM: u64 = 1 << (libc::SIGTERM - 1);

    /// Each row is the parent, the kind and the caught signals of a process. Process IDs count from 1.
    fn tree(rows: &[(i32, Kind, u64)]) -> Tree {
        let member = |(pid, &(parent, kind, caught))| Member {
            process: Process { pid, start: 1 },
            parent,
            kind,
            caught,
            ..Member::default()
        };
        Tree::new((1..).zip(rows).map(member).collect())
    }

    fn pids(members: Vec<&Member>) -> Vec<i32> {
        members.iter().map(|member| member.process.pid).collect()
    }

    #[test]
    fn only_the_programs_that_may_save_are_chosen() {
        let chosen = |rows: &[_]| pids(tree(rows).programs(Signal::TERM, Evidence::Specific));
        for program in [Other, Trainer] {
            let launched = |caught| {
                let above = [(0, Firefly, TERM), (1, Shell, TERM), (2, Launcher, TERM)];
                chosen(
                    &[&above[..], &[(3, program, caught), (3, program, caught), (4, LoaderWorker, TERM)]]
                        .concat(),
                )
            };
            assert_eq!((launched(TERM), launched(0)), (vec![4, 5], vec![]), "torchrun");
            assert_eq!(
                chosen(&[(0, program, TERM), (1, program, TERM)]),
                [1],
                "Lightning forwards the signal"
            );
            assert_eq!(chosen(&[(0, Other, 0), (1, program, TERM), (1, program, TERM)]), [2, 3], "mp.spawn");
            assert_eq!(chosen(&[(0, program, 0), (1, Other, u64::MAX)]), [0; 0], "a helper written in Go");
        }
        assert_eq!(chosen(&[(0, Other, TERM), (1, Trainer, TERM)]), [2], "an unknown launcher");
        assert_eq!(chosen(&[(0, Other, TERM), (1, Trainer, 0)]), [1], "a wrapper that saves");
        assert_eq!(chosen(&[(0, Shell, 0), (1, Other, TERM), (1, Trainer, TERM)]), [3], "a service");
    }

    #[test]
    fn a_program_that_captures_the_output_of_another_is_its_wrapper() {
        for (pipe, expected) in [("captured", [2]), ("shared", [1])] {
            let mut tree = tree(&[(0, Other, TERM), (1, Other, TERM)]);
            tree.members[0].outputs = vec!["shared".into()];
            (tree.members[1].command, tree.members[1].outputs) = ("train".into(), vec![pipe.into()]);
            assert_eq!(pids(tree.programs(Signal::TERM, Evidence::Specific)), expected);
        }
    }

    #[test]
    fn an_exit_trap_is_no_handler_and_sigwait_is_one() {
        let mut tree = tree(&[(0, Shell, u64::MAX), (1, Shell, TERM), (2, Other, 0)]);
        assert_eq!(pids(tree.shells(Signal::TERM, Evidence::Specific)), [2]);
        assert_eq!(pids(tree.shells(Signal::TERM, Evidence::Any)), [1]);
        for (blocked, expected) in [(TERM, vec![3]), (u64::MAX, vec![])] {
            tree.members[2].blocked = blocked;
            assert_eq!(pids(tree.programs(Signal::TERM, Evidence::Any)), expected);
        }
    }
}
