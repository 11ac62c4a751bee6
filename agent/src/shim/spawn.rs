//! The start of a process whose program or working directory the user has chosen.
//!
//! `Command::spawn` waits until the program runs. On a hung mount that is never, and the shim could not stop the job.

use crate::sys;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, PipeReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// After this time the process counts as running. It can still fail to start.
const MAX_WAIT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// A pipe delivers this much in one piece.
const MAX_FAILURE_BYTES: usize = 4096;

/// Why the command could not be run.
pub(crate) struct Failure {
    /// As a shell would exit: 127 not found, 126 not runnable.
    pub(crate) code: u8,
    pub(crate) message: String,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { code: 126, message }
    }
}

pub(super) struct Spawned {
    pub(super) pid: i32,
    failure: PipeReader,
}

impl Spawned {
    /// The reason why the program has not started, if the process has given one.
    pub(super) fn take_failure(&mut self) -> Option<Failure> {
        let mut bytes = [0; MAX_FAILURE_BYTES];
        let length = self.failure.read(&mut bytes).ok()?;
        let (code, message) = bytes[..length].split_first()?;
        Some(Failure { code: *code, message: String::from_utf8_lossy(message).into_owned() })
    }
}

/// Starts `command`, which must not use `Stdio::piped`. `explain` runs in the child, so it may touch the user's paths.
pub(super) fn start(
    mut command: Command,
    explain: impl FnOnce(io::Error) -> Failure,
) -> Result<Spawned, Failure> {
    let failed = |error: io::Error| format!("cannot start a process: {error}");
    let (reader, mut writer) = io::pipe().map_err(failed)?;
    sys::set_nonblocking(&reader).map_err(failed)?;
    super::code::guard_static_program(&mut command);
    // SAFETY: the child only allocates memory, which the C library supports after a fork, and reads the environment,
    // which no thread of the shim changes. It never returns from this function.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        let Failure { code, message } = explain(command.exec());
        let bytes: Vec<u8> = [code].into_iter().chain(message.bytes()).take(MAX_FAILURE_BYTES).collect();
        let _ = writer.write(&bytes);
        // SAFETY: this ends the child without the parent's exit handlers.
        unsafe { libc::_exit(code.into()) };
    }
    if pid < 0 {
        return Err(failed(io::Error::last_os_error()).into());
    }
    drop((writer, command));
    // An error only shortens the wait.
    let _ = poll(&mut [PollFd::new(&reader, PollFlags::IN)], Some(&MAX_WAIT));
    let mut spawned = Spawned { pid, failure: reader };
    spawned.take_failure().map_or(Ok(spawned), Err)
}
