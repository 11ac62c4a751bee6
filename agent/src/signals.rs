//! Signals requested by a job's owner, either immediately or before the time limit.

use crate::files::Warning;
use crate::signalling;
use crate::sys::{self, Process};
use firefly_proto::scheduler::{JobSpec, Receivers};
use rustix::process::{Pid, Signal, getpgid};

/// If the warning is already due at the start, the program gets this long to install its handler.
const SETUP_MS: u64 = 30_000;

/// The name of a signal that ends programs, or that asks them to save.
pub(crate) fn name(signal: i32) -> Option<&'static str> {
    macro_rules! names {
        ($($name:ident)*) => { match signal { $(libc::$name => Some(stringify!($name)),)* _ => None } };
    }
    names!(SIGABRT SIGBUS SIGFPE SIGHUP SIGILL SIGINT SIGKILL SIGSEGV SIGTERM SIGUSR1 SIGUSR2 SIGXCPU)
}

/// The time from the start of an attempt that may run for `left_ms` to its warning. `None` without a time limit.
pub(crate) fn warning_delay_ms(before_ms: u64, left_ms: u64) -> Option<u64> {
    (left_ms > 0).then(|| match left_ms.saturating_sub(before_ms) {
        0 => SETUP_MS.min(left_ms / 2),
        after_ms => after_ms,
    })
}

/// The warning signal for an attempt that may run for `left_ms`. Without a limit it is never due, until one is set.
pub(crate) fn warning(spec: &JobSpec, left_ms: u64) -> Option<Warning> {
    let (before_ms, script) = (spec.warn_before_ms, spec.warn_script);
    let after_ms = warning_delay_ms(before_ms, left_ms).unwrap_or(u64::MAX);
    (spec.warn_signal > 0).then_some(Warning { signal: spec.warn_signal, after_ms, script, before_ms })
}

/// The processes that count as a rank's script, and the leaders of its commands.
pub(crate) fn scripts_and_commands(first: Process, batch: bool) -> (Vec<i32>, Vec<i32>) {
    // In a batch job the first process is the hub or a host, which must not be signalled. The
    // script is its child in the same process group, and each `srun` command leads its own group.
    if batch {
        let group = |pid: i32| getpgid(Some(Pid::from_raw(pid)?)).ok();
        sys::children_of(first.pid).into_iter().partition(|child| group(*child) == Pid::from_raw(first.pid))
    } else {
        (vec![first.pid], vec![first.pid])
    }
}

/// Signals the processes of the rank whose first process is `first`.
pub(crate) fn send(first: Process, batch: bool, number: u32, receivers: Receivers) {
    let signal = i32::try_from(number).ok().and_then(Signal::from_named_raw);
    let Some(signal) = signal.filter(|_| sys::exists(first)) else { return };
    let (scripts, commands) = scripts_and_commands(first, batch);
    let signal_one = |pid: i32| sys::signal(sys::identify(pid), signal);
    match receivers {
        Receivers::Commands => {
            commands.into_iter().for_each(|leader| signalling::signal_group(leader, signal))
        }
        Receivers::Script => scripts.into_iter().for_each(signal_one),
        Receivers::ScriptAndChildren => {
            for script in scripts {
                let below = sys::descendants(script.cast_unsigned());
                signal_one(script);
                below.into_iter().map(u32::cast_signed).for_each(signal_one);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_precedes_the_limit_but_never_comes_at_the_start() {
        let after = |left_ms| warning_delay_ms(90_000, left_ms);
        assert_eq!(
            [3_600_000, 90_000, 20_000, 0].map(after),
            [Some(3_510_000), Some(30_000), Some(10_000), None]
        );
        assert!(warning(&JobSpec::default(), 3_600_000).is_none());
    }
}
