//! Whether a thread will ever look at the answer that it waits for.

use std::fs;

/// Signals that end no program unless it asks for it: they are ignored or stop it.
const HARMLESS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGURG,
    libc::SIGWINCH,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
];

/// The kernel's flag for a thread that is ending, in field 9 of /proc/TID/stat.
const PF_EXITING: u32 = 0x4;

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map_or("0", str::trim)
}

fn mask(status: &str, name: &str) -> u64 {
    u64::from_str_radix(field(status, name), 16).unwrap_or(0)
}

/// Whether any signal has reached the waiting thread whose /proc/TID/status this is. From then on the kernel lets only fatal
/// ones wake it, which shows as state D. Over io_uring it does not tell of a signal that came before it handed the request over.
fn is_interrupted(status: &str) -> bool {
    let pending = mask(status, "SigPnd") | mask(status, "ShdPnd");
    field(status, "State").starts_with('D') && pending & !mask(status, "SigBlk") != 0
}

/// Whether a signal ends the thread whose /proc/TID/status this is.
///
/// A fatal signal shows as a pending SIGKILL in every thread of the program; one that also dumps core
/// shows as itself.
fn is_killed(status: &str) -> bool {
    let mask = |name| mask(status, name);
    let pending = mask("SigPnd") | mask("ShdPnd");
    if pending & bit(libc::SIGKILL) != 0 {
        return true;
    }
    let harmless = HARMLESS.iter().fold(0, |all, signal| all | bit(*signal));
    // A debugger decides on every other signal itself.
    let traced = field(status, "TracerPid") != "0";
    !traced && pending & !(harmless | mask("SigBlk") | mask("SigIgn") | mask("SigCgt")) != 0
}

/// How the thread whose /proc/TID/stat this is ended, as waitpid(2) reports it. None: it goes on.
fn exit_status(stat: &str) -> Option<i32> {
    // The name, in parentheses, may hold anything.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let flags: u32 = fields.get(6)?.parse().ok()?;
    (flags & PF_EXITING != 0).then(|| fields.last().and_then(|code| code.parse().ok()).unwrap_or(0))
}

/// What has become of a thread that waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It will look at the answer.
    Lives,
    /// The same, and then at a signal.
    Interrupted,
    /// A signal is ending it, or has ended it and its files are being closed.
    Killed,
    /// It has ended by itself, and its files are being closed.
    Ended,
}

pub(crate) fn fate(thread: u32) -> Fate {
    let read = |file| fs::read_to_string(format!("/proc/{thread}/{file}")).unwrap_or_default();
    // 0: nobody waits, or somebody whom this process cannot see.
    match exit_status(&if thread == 0 { String::new() } else { read("stat") }) {
        Some(status) if libc::WIFSIGNALED(status) => Fate::Killed,
        Some(_) => Fate::Ended,
        None if thread == 0 => Fate::Lives,
        None => match read("status") {
            status if is_killed(&status) => Fate::Killed,
            status if is_interrupted(&status) => Fate::Interrupted,
            _ => Fate::Lives,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(tracer: u32, masks: [u64; 5]) -> String {
        let [own, shared, blocked, ignored, caught] = masks;
        format!(
            "Name:\tcat\nState:\tD (disk sleep)\nTracerPid:\t{tracer}\nSigQ:\t1/7\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\n\
             SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"
        )
    }

    #[test]
    fn fatal_signals_are_told_from_others() {
        let (kill, int, chld) = (bit(libc::SIGKILL), bit(libc::SIGINT), bit(libc::SIGCHLD));
        assert!(is_killed(&status(0, [kill, int, 0, 0, 0])));
        assert!(is_killed(&status(7, [0, kill, 0, 0, 0])));
        assert!(is_killed(&status(0, [0, bit(libc::SIGQUIT), 0, 0, 0])));
        // Blocked, ignored, handled, without effect, or for a debugger to decide.
        assert!(!is_killed(&status(0, [0, int, int, 0, 0])));
        assert!(!is_killed(&status(0, [0, int, 0, int, 0])));
        assert!(!is_killed(&status(0, [int, int, 0, 0, int])));
        assert!(!is_killed(&status(0, [0, chld, 0, 0, 0])));
        assert!(!is_killed(&status(7, [0, int, 0, 0, 0])));
        assert!(!is_killed(""));
    }

    #[test]
    fn a_thread_is_interrupted_only_once_the_signal_has_reached_it() {
        let alarm = bit(libc::SIGALRM);
        let reached = status(0, [0, alarm, 0, 0, alarm]);
        assert!(is_interrupted(&reached));
        // Another thread is about to take it.
        assert!(!is_interrupted(&reached.replace("D (disk sleep)", "S (sleeping)")));
        assert!(!is_interrupted(&status(0, [0, alarm, alarm, 0, alarm])));
        assert!(!is_interrupted(&status(0, [0; 5])));
    }

    #[test]
    fn an_ending_thread_says_how_it_ended() {
        let stat = |flags: u32, code| format!("12 (a) b) S 1 12 12 0 -1 {flags} 0 0 {code}\n");
        assert_eq!(exit_status(&stat(0x0040_0004, 9)), Some(9));
        assert_eq!(exit_status(&stat(0x0040_0004, 256)), Some(256));
        assert_eq!(exit_status(&stat(0x0040_0000, 0)), None);
        assert_eq!(exit_status(""), None);
        assert_eq!([fate(0), fate(std::process::id())], [Fate::Lives; 2]);
    }
}
