//! Termination of a shell script that may have a trap for SIGTERM. After a trap, a shell runs its next command.
//!
//! In Bash, `agent/probe/preload.c` appends an `exit` to the trap. Any other shell gets SIGTERM only if its text shows
//! that the trap exits, and is otherwise ended by a signal that scripts do not trap.

use crate::signalling::{Evidence, Kind, Member, mark_terminated};
use crate::sys::{self, Process};
use crate::worker::Task;
use firefly_types::procfs::{StatFields, read_stat};
use rustix::process::Signal;
use std::io::Read;
use std::time::Duration;

/// Bash still runs its EXIT trap at this signal.
pub(super) const UNTRAPPED: Signal = Signal::VTALARM;
/// The script may be on a hung file system.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// Whether a script is to get the SIGTERM of a stop at once, as under Slurm, because its trap may tell the program to
/// save. It then exits after that trap. A Bash with an EXIT trap must wait, because that may delete the program's files.
pub(super) fn prepare_early_trap(shell: &Member) -> bool {
    if shell.kind != Kind::Shell || !shell.catches(Signal::TERM, Evidence::Specific) {
        return false;
    }
    let can_append_exit = shell.catches(Signal::STKFLT, Evidence::Any);
    if can_append_exit {
        sys::signal(shell.process, Signal::STKFLT);
    }
    can_append_exit || has_exiting_trap(shell.process) == Some(true)
}

fn has_exiting_trap(shell: Process) -> Option<bool> {
    Task::start(READ_TIMEOUT, move |_| trap_exits(&script_of(shell))).wait().flatten()
}

/// Signals a stopped shell so that it ends when it continues. Returns whether that skips a trap.
pub(super) fn terminate(shell: Process) -> bool {
    let stat = read_stat(shell.pid).unwrap_or_default();
    let mask = |field| StatFields::of(&stat).and_then(|fields| fields.get(field)).unwrap_or(0_u64);
    let [ignores, catches] =
        [33, 34].map(mask).map(|mask| move |signal: Signal| mask >> (signal.as_raw() - 1) & 1 == 1);
    let (signals, skips_trap): (&[Signal], bool) = if ignores(Signal::TERM) {
        (&[UNTRAPPED], false)
    } else if !catches(Signal::TERM) {
        (&[Signal::TERM], false)
    } else if catches(Signal::STKFLT) {
        (&[Signal::STKFLT, Signal::TERM], false)
    } else {
        match has_exiting_trap(shell) {
            Some(true) => (&[Signal::TERM], false),
            // With an EXIT trap, Bash catches all signals.
            found => (&[UNTRAPPED], found.is_some() || !catches(UNTRAPPED)),
        }
    };
    mark_terminated(shell);
    signals.iter().for_each(|signal| sys::signal(shell, *signal));
    skips_trap
}

/// The command line of a shell, and the script that it reads.
fn script_of(shell: Process) -> String {
    let read = |path: &str| {
        let mut bytes = Vec::new();
        // A descriptor may also be a pipe or a terminal, which must not be read.
        if std::fs::metadata(path).is_ok_and(|file| file.is_file()) {
            let _ = std::fs::File::open(path)
                .and_then(|file| file.take(MAX_SCRIPT_BYTES).read_to_end(&mut bytes));
        }
        String::from_utf8_lossy(&bytes).replace('\0', "\n")
    };
    // dash keeps its script at the first free descriptor from 10 on, and Bash at the last one up to 255.
    let names =
        (10..20).chain(250..256).map(|descriptor| format!("fd/{descriptor}")).chain(["cmdline".to_owned()]);
    Vec::from_iter(names.map(|name| read(&format!("/proc/{}/{name}", shell.pid)))).join("\n")
}

/// Whether each trap for SIGTERM, or the function that it calls, has an `exit`. `None` if the text has no such trap.
fn trap_exits(text: &str) -> Option<bool> {
    let words = |code: &str| {
        Vec::from_iter(code.split(|c: char| !c.is_alphanumeric() && c != '_').map(str::to_owned))
    };
    let exits = |code: &str| words(code).iter().any(|word| word == "exit") || code.contains("$$");
    let body = |name: &str| {
        let (_, rest) =
            text.split_once(&format!("{name}()")).or_else(|| text.split_once(&format!("{name} ()")))?;
        let end = ["\n}", "; }", ";}"].iter().filter_map(|end| rest.find(end)).min()?;
        (!name.is_empty()).then_some(&rest[..end])
    };
    let results = text.match_indices("trap ").filter_map(|(at, command)| {
        let rest = &text[at + command.len()..];
        let quote = rest.chars().next().filter(|c| ['\'', '"'].contains(c));
        let (action, rest) =
            rest.strip_prefix(['\'', '"']).unwrap_or(rest).split_once(quote.unwrap_or(' '))?;
        let signals = words(rest.split(['\n', ';']).next()?);
        let is_term = signals.iter().any(|word| ["TERM", "SIGTERM", "15"].contains(&word.as_str()));
        (is_term && action != "-")
            .then(|| exits(action) || words(action).iter().filter_map(|name| body(name)).any(exits))
    });
    results.reduce(|all, next| all && next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trap_exits_if_its_action_or_its_function_does() {
        for (text, expected) in [
            ("trap 'cp a b; exit' TERM; train", Some(true)),
            ("save() {\n  cp a b\n  exit 1\n}\ntrap save INT TERM", Some(true)),
            ("trap \"trap - TERM; kill $$\" 15", Some(true)),
            ("trap 'cp a b' TERM; train; exit", Some(false)),
            ("clean() { rm a; }; trap clean EXIT SIGTERM\nother() { exit; }", Some(false)),
            ("trap 'exit' INT; kill -TERM 1", None),
        ] {
            assert_eq!(trap_exits(text), expected, "{text}");
        }
    }
}
