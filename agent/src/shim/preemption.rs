//! The signal that asks a rank's programs to save when its job is preempted.

use crate::files::Prepare;
use crate::signalling::{Evidence, Kind, Member, Tree};
use crate::sys::Process;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A program that is still starting may install its handler during the grace period.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Preemption {
    /// The possible signals, in order of preference.
    signals: Vec<(Signal, Evidence)>,
    /// Only the batch script gets the signal, as with `--signal B:…`.
    is_for_script: bool,
    sent: Option<Sent>,
    searched: Option<Instant>,
}

/// The state after the first signal.
struct Sent {
    signal: Signal,
    /// The programs that ran at that time.
    present: BTreeSet<Process>,
    /// The receivers, and the relatives for which they are responsible.
    served: BTreeSet<Process>,
    /// The command lines of the programs among the receivers.
    commands: BTreeSet<String>,
}

impl Sent {
    /// A program that has started since may be copying the checkpoint, unless it is known to train.
    fn allows(&self, member: &Member, signal: Signal) -> bool {
        let is_known = self.present.contains(&member.process) || self.commands.contains(&member.command);
        !self.served.contains(&member.process)
            && (member.kind == Kind::Trainer || (is_known && signal == self.signal))
    }
}

impl Preemption {
    pub(super) fn new(prepare: &Prepare) -> Self {
        let named = |number: u32| Some((Signal::from_named_raw(number.try_into().ok()?)?, Evidence::Any));
        let [term, usr1] = [Signal::TERM, Signal::USR1].map(|signal| Some((signal, Evidence::Specific)));
        let signals = match (prepare.preempt_signal, prepare.warning) {
            (Some(number), _) => vec![named(number)],
            (None, Some(warning)) if warning.script => vec![named(warning.signal)],
            (None, Some(warning)) => vec![named(warning.signal), term],
            // Under Slurm, Lightning catches both signals, and saves only at SIGUSR1. Other programs often use that
            // signal for stack dumps, and only the probe can tell them apart.
            (None, None) if prepare.slurm && prepare.probe => {
                vec![Some((Signal::USR1, Evidence::Probed)), term, usr1]
            }
            (None, None) if prepare.slurm => vec![usr1, term],
            (None, None) => vec![term, usr1],
        };
        let is_for_script = prepare.preempt_signal.is_none() && prepare.warning.is_some_and(|w| w.script);
        Self { signals: signals.into_iter().flatten().collect(), is_for_script, sent: None, searched: None }
    }

    /// Whether it is time to search for receivers.
    pub(super) fn take_due(&mut self) -> bool {
        let is_due = self.searched.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        if is_due {
            self.searched = Some(Instant::now());
        }
        is_due
    }

    /// The signal, and the processes that are to get it now. Each gets it once. `scripts` are as in
    /// [`crate::signals::scripts_and_commands`].
    pub(super) fn select<'a>(
        &mut self,
        tree: &'a Tree,
        scripts: &[i32],
    ) -> Option<(Signal, Vec<&'a Member>)> {
        let search = |find: &dyn Fn(Signal, Evidence) -> Vec<&'a Member>| {
            self.signals.iter().find_map(|&(signal, evidence)| {
                let mut found = find(signal, evidence);
                found.retain(|member| self.sent.as_ref().is_none_or(|sent| sent.allows(member, signal)));
                (!found.is_empty()).then_some((signal, evidence, found))
            })
        };
        let (signal, evidence, receivers) = if self.is_for_script {
            let is_script = |member: &&Member| scripts.contains(&member.process.pid);
            search(&|signal, evidence| {
                tree.members
                    .iter()
                    .filter(is_script)
                    .filter(|script| script.catches(signal, evidence))
                    .collect()
            })
        } else {
            // A shell's trap usually forwards the signal, so the program would get it twice.
            search(&|signal, evidence| tree.programs(signal, evidence))
                .or_else(|| search(&|signal, evidence| tree.shells(signal, evidence)))
        }?;
        // The ranks of one program must get the same signal.
        self.signals.sort_by_key(|(other, _)| *other != signal);
        let is_program = |member: &&Member| member.kind != Kind::Shell;
        let sent = self.sent.get_or_insert_with(|| Sent {
            signal,
            present: tree.members.iter().filter(is_program).map(|member| member.process).collect(),
            served: BTreeSet::new(),
            commands: BTreeSet::new(),
        });
        for receiver in &receivers {
            // A descendant without a handler cannot have got the signal from its parent.
            let below = tree.descendants(receiver).filter(|member| member.catches(signal, evidence));
            sent.served.extend(tree.ancestors(receiver).chain([*receiver]).chain(below).map(|m| m.process));
            if is_program(receiver) && !receiver.command.is_empty() {
                sent.commands.insert(receiver.command.clone());
            }
        }
        Some((signal, receivers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::Warning;

    fn member(pid: i32, parent: i32, kind: Kind, signals: &[Signal]) -> Member {
        let caught = signals.iter().map(|signal| 1 << (signal.as_raw() - 1)).sum();
        Member { process: Process { pid, start: 1 }, parent, kind, caught, ..Member::default() }
    }

    fn select(preemption: &mut Preemption, members: &[Member]) -> Option<(Signal, Vec<i32>)> {
        let tree = Tree::new(members.to_vec());
        let (signal, receivers) = preemption.select(&tree, &[1])?;
        Some((signal, receivers.iter().map(|member| member.process.pid).collect()))
    }

    #[test]
    fn the_signal_follows_the_options_and_the_handlers() {
        let [term, usr1, usr2] = [Signal::TERM, Signal::USR1, Signal::USR2];
        let warning = |script| Some(Warning { signal: 12, after_ms: 0, script, before_ms: 0 });
        let job =
            |slurm, warning, preempt_signal| Prepare { slurm, warning, preempt_signal, ..Prepare::default() };
        for (prepare, caught, expected) in [
            (job(false, None, None), &[term, usr1][..], Some((term, 2))),
            (job(false, None, None), &[usr1], Some((usr1, 2))),
            (job(false, None, None), &[], None),
            (job(true, None, None), &[term, usr1], Some((usr1, 2))),
            (job(true, warning(false), None), &[term, usr2], Some((usr2, 2))),
            (job(true, warning(false), None), &[term], Some((term, 2))),
            (job(true, warning(false), None), &[], Some((usr2, 1))),
            (job(true, warning(true), None), &[term, usr2], Some((usr2, 1))),
            (job(true, warning(true), Some(10)), &[term, usr1], Some((usr1, 2))),
            (job(true, warning(false), Some(0)), &[term, usr2], None),
        ] {
            let members = [member(1, 0, Kind::Shell, &[usr2]), member(2, 1, Kind::Other, caught)];
            let selected = select(&mut Preemption::new(&prepare), &members);
            assert_eq!(selected, expected.map(|(signal, pid)| (signal, vec![pid])), "{caught:?}");
        }
    }

    #[test]
    fn a_slurm_job_prefers_sigusr1_only_for_trainers() {
        let [term, usr1] = [Signal::TERM, Signal::USR1];
        for (kind, caught, expected) in [
            (Kind::Other, &[term, usr1][..], term),
            (Kind::Other, &[usr1], usr1),
            (Kind::Trainer, &[term, usr1], usr1),
            (Kind::Shell, &[term, usr1], usr1),
        ] {
            let mut preemption = Preemption::new(&Prepare { slurm: true, probe: true, ..Prepare::default() });
            assert_eq!(select(&mut preemption, &[member(1, 0, kind, caught)]), Some((expected, vec![1])));
        }
    }

    #[test]
    fn a_late_handler_gets_the_signal_but_relatives_and_successors_do_not() {
        let (mut preemption, term) = (Preemption::new(&Prepare::default()), Signal::TERM);
        let launcher = member(1, 0, Kind::Other, &[term]);
        let trainer = |pid, signals| member(pid, 1, Kind::Trainer, signals);
        let handler = &[term][..];
        let early = [launcher.clone(), trainer(2, handler), trainer(3, &[])];
        assert_eq!(select(&mut preemption, &early), Some((term, vec![2])));
        let late = [launcher.clone(), trainer(2, handler), trainer(3, handler)];
        assert_eq!(select(&mut preemption, &late), Some((term, vec![3])));
        assert_eq!(select(&mut preemption, &[launcher, member(4, 0, Kind::Other, handler)]), None);
    }

    #[test]
    fn a_trainer_that_starts_after_the_signal_gets_it_once() {
        let [term, usr1] = [Signal::TERM, Signal::USR1];
        let mut preemption = Preemption::new(&Prepare::default());
        let (script, importing) = (member(1, 0, Kind::Shell, &[usr1]), member(2, 1, Kind::Other, &[]));
        assert_eq!(select(&mut preemption, &[script.clone(), importing]), Some((usr1, vec![1])));
        let started = [script, member(2, 1, Kind::Trainer, &[term]), member(3, 1, Kind::Trainer, &[term])];
        assert_eq!(select(&mut preemption, &started), Some((term, vec![2, 3])));
        assert_eq!(select(&mut preemption, &started), None);
    }

    #[test]
    fn without_the_probe_a_later_program_gets_the_signal_if_it_has_a_receivers_command_line() {
        let (mut preemption, term) = (Preemption::new(&Prepare::default()), Signal::TERM);
        let program =
            |pid, command: &str| Member { command: command.into(), ..member(pid, 0, Kind::Other, &[term]) };
        assert_eq!(select(&mut preemption, &[program(1, "train")]), Some((term, vec![1])));
        let later = [program(1, "train"), program(2, "train"), program(3, "upload")];
        assert_eq!(select(&mut preemption, &later), Some((term, vec![2])));
    }
}
