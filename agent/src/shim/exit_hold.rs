//! Holding a process at its exit, before its parent can see that exit. Only a tracer can do this.
//!
//! All functions must be called from one thread, because the tracer is a thread.

use super::children::Exit;
use rustix::process::WaitStatus;

/// Starts to trace a process's main thread, without stopping it. Returns false if the system forbids that.
pub(super) fn attach(pid: i32) -> bool {
    request(libc::PTRACE_SEIZE.into(), pid, libc::PTRACE_O_TRACEEXIT)
}

/// Lets a held process exit. This does nothing to any other process.
pub(super) fn release(pid: i32) {
    request(libc::PTRACE_DETACH.into(), pid, 0);
}

/// Handles a stop of a traced process. If it is exiting, it stays held and this returns its exit. Otherwise it behaves
/// as if it were not traced.
pub(super) fn handle_stop(pid: i32, status: WaitStatus) -> Option<Exit> {
    let signal = status.stopping_signal()?;
    match status.as_raw() >> 16 {
        libc::PTRACE_EVENT_EXIT => return Some(exit_of(pid)),
        // Job control has stopped it, and it must stay so until SIGCONT.
        libc::PTRACE_EVENT_STOP if signal != libc::SIGTRAP => request(libc::PTRACE_LISTEN.into(), pid, 0),
        libc::PTRACE_EVENT_STOP => request(libc::PTRACE_CONT.into(), pid, 0),
        _ => request(libc::PTRACE_CONT.into(), pid, signal),
    };
    None
}

fn exit_of(pid: i32) -> Exit {
    let mut status: libc::c_ulong = 0;
    // SAFETY: the request writes one unsigned long.
    unsafe { libc::ptrace(libc::PTRACE_GETEVENTMSG, pid, 0_usize, &raw mut status) };
    let status = i32::try_from(status).unwrap_or(0);
    if libc::WIFEXITED(status) {
        (Some(libc::WEXITSTATUS(status)), None)
    } else {
        (None, Some(libc::WTERMSIG(status)))
    }
}

fn request(request: libc::c_long, pid: i32, data: i32) -> bool {
    let [pid, data] = [pid, data].map(libc::c_long::from);
    // SAFETY: the requests of this module's callers take a number, and access no memory of this process.
    unsafe { libc::syscall(libc::SYS_ptrace, request, pid, 0_usize, data) == 0 }
}
