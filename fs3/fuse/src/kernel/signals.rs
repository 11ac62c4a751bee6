//! Detection of killed threads through /proc.

/// Signals whose default action is to ignore them, or to stop or continue the program.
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

/// The kernel's flag for an exiting thread, in field 9 of /proc/TID/stat.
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

/// Whether /proc/TID/status shows a fatal signal.
///
/// It appears as a pending SIGKILL in every thread of the program. A signal that dumps core appears
/// as itself.
fn is_killed(status: &str) -> bool {
    let mask = |name| mask(status, name);
    let pending = mask("SigPnd") | mask("ShdPnd");
    if pending & bit(libc::SIGKILL) != 0 {
        return true;
    }
    let harmless = HARMLESS.iter().fold(0, |all, signal| all | bit(*signal));
    // A debugger can suppress every other signal.
    let traced = field(status, "TracerPid") != "0";
    !traced && pending & !(harmless | mask("SigBlk") | mask("SigIgn") | mask("SigCgt")) != 0
}

/// A thread, its process and that one's ancestors.
pub(super) fn lineage(mut thread: u32) -> Vec<u32> {
    let mut all = vec![thread];
    while let Ok(status) = firefly_types::procfs::read(&format!("/proc/{thread}/status")) {
        all.extend(field(&status, "Tgid").parse::<u32>());
        thread = field(&status, "PPid").parse().unwrap_or(0);
    }
    all
}

/// Whether SIGINT is pending for the thread. Programs do not expect other signals to fail a file operation.
pub(crate) fn has_sigint(thread: u32) -> bool {
    let status = firefly_types::procfs::read(&format!("/proc/{thread}/status")).unwrap_or_default();
    let mask = |name| mask(&status, name);
    (mask("SigPnd") | mask("ShdPnd")) & !mask("SigBlk") & bit(libc::SIGINT) != 0
}

/// The waitpid(2) status from /proc/TID/stat. `None`: the thread is not exiting.
fn exit_status(stat: &str) -> Option<i32> {
    // The name in parentheses may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let flags: u32 = fields.get(6)?.parse().ok()?;
    (flags & PF_EXITING != 0).then(|| fields.last().and_then(|code| code.parse().ok()).unwrap_or(0))
}

/// The state of a thread that waits for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThreadState {
    /// It will see the reply.
    Running,
    /// A signal is killing it, or its files are being closed after that.
    Killed,
    /// It has exited normally, and its files are being closed.
    Exiting,
    /// It no longer exists, so the request is an asynchronous one.
    Gone,
}

/// Unlike a missing entry in /proc, this cannot be the effect of `hidepid` or of another PID namespace.
fn is_gone(thread: u32) -> bool {
    // SAFETY: it only takes a number.
    let session = unsafe { libc::getsid(thread.cast_signed()) };
    session < 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::ESRCH)
}

/// The process of a thread. 0: unknown.
pub(super) fn process_of(thread: u32) -> u32 {
    let status = firefly_types::procfs::read(&format!("/proc/{thread}/status")).unwrap_or_default();
    field(&status, "Tgid").parse().unwrap_or(0)
}

pub(crate) fn thread_state(thread: u32) -> ThreadState {
    let read = |file| firefly_types::procfs::read(&format!("/proc/{thread}/{file}")).unwrap_or_default();
    // 0: there is no calling thread, or this process cannot see it.
    match exit_status(&if thread == 0 { String::new() } else { read("stat") }) {
        Some(status) if libc::WIFSIGNALED(status) => ThreadState::Killed,
        Some(_) => ThreadState::Exiting,
        None if thread == 0 => ThreadState::Running,
        None if is_gone(thread) => ThreadState::Gone,
        None if is_killed(&read("status")) => ThreadState::Killed,
        None => ThreadState::Running,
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
    fn fatal_signals_are_distinguished_from_others() {
        let (kill, int, chld) = (bit(libc::SIGKILL), bit(libc::SIGINT), bit(libc::SIGCHLD));
        assert!(is_killed(&status(0, [kill, int, 0, 0, 0])));
        assert!(is_killed(&status(7, [0, kill, 0, 0, 0])));
        assert!(is_killed(&status(0, [0, bit(libc::SIGQUIT), 0, 0, 0])));
        // Blocked, ignored, handled, harmless, or left to a debugger.
        assert!(!is_killed(&status(0, [0, int, int, 0, 0])));
        assert!(!is_killed(&status(0, [0, int, 0, int, 0])));
        assert!(!is_killed(&status(0, [int, int, 0, 0, int])));
        assert!(!is_killed(&status(0, [0, chld, 0, 0, 0])));
        assert!(!is_killed(&status(7, [0, int, 0, 0, 0])));
        assert!(!is_killed(""));
    }

    #[test]
    fn the_exit_status_of_an_exiting_thread_is_parsed() {
        let stat = |flags: u32, code| format!("12 (a) b) S 1 12 12 0 -1 {flags} 0 0 {code}\n");
        assert_eq!(exit_status(&stat(0x0040_0004, 9)), Some(9));
        assert_eq!(exit_status(&stat(0x0040_0004, 256)), Some(256));
        assert_eq!(exit_status(&stat(0x0040_0000, 0)), None);
        assert_eq!(exit_status(""), None);
        assert_eq!([thread_state(0), thread_state(std::process::id())], [ThreadState::Running; 2]);
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert_eq!(thread_state(child.id()), ThreadState::Gone);
    }
}
