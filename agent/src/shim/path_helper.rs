//! The process that opens and looks up a job's paths for the shim, as the job's user.
//!
//! Any of these paths may be on a hung mount. The shim only polls a socket, and can give up or be stopped meanwhile.
//! The helper answers each request with one packet: a number, which is negative for an error, and any opened file.

use super::inherited;
use crate::sys::{self, Credentials};
use firefly_types::descriptors;
use rustix::fs::{MemfdFlags, Mode, OFlags, fcntl_setfl, memfd_create};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, socketpair};
use scheduler_job::program::program;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// Holds the requests. Other users could read an argument.
const REQUEST_VARIABLE: &str = "FIREFLY_PATH_REQUEST";
const LEASE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Opens a file for appending. It is truncated only before this time since boot. The answer is 1 if that has
    /// passed and the file has content.
    Output { path: PathBuf, truncate_before: Option<Duration> },
    /// The answer is the index of the first path that exists.
    Find(Vec<PathBuf>),
    /// Finds a code snapshot like [`Self::Find`], and adds the output of the job's dependencies to it. If that fails,
    /// the answer has a file with the reason.
    Snapshot { paths: Vec<PathBuf>, shared_dir: Option<PathBuf> },
}

pub(super) type Answer = io::Result<(usize, Option<File>)>;

/// The shim's side of a helper.
pub(super) struct PathHelper(OwnedFd);

impl PathHelper {
    pub(super) fn start(user: Option<&Credentials>, requests: &[&Request]) -> io::Result<Self> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut command = program(false);
        command
            .args(["shim", "--paths"])
            .env_clear()
            .env(REQUEST_VARIABLE, serde_json::to_string(&(user, requests))?);
        // SAFETY: the function makes only async-signal-safe system calls.
        unsafe { command.pre_exec(|| sys::become_rank(None, c"/")) };
        // The shim reaps all of its children.
        command.stdin(theirs).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Self(ours))
    }

    /// Readable when there is an answer.
    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// The next answer, if it has arrived.
    pub(super) fn poll(&self) -> Option<Answer> {
        let mut number = [0; 4];
        let files = match descriptors::receive(&self.0, &mut number, 1, RecvFlags::DONTWAIT) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR)) => return None,
            Ok(received) if received.bytes == number.len() => received.descriptors,
            _ => return Some(Err(io::Error::other("the process that opens it has exited"))),
        };
        let file = files.into_iter().next().map(File::from);
        let number = i32::from_ne_bytes(number);
        let error = |_| io::Error::from_raw_os_error(number.saturating_neg());
        Some(usize::try_from(number).map(|number| (number, file)).map_err(error))
    }
}

/// Runs the helper.
pub(super) fn helper_main() -> ! {
    std::process::exit(i32::from(serve().is_err()))
}

fn serve() -> io::Result<()> {
    let (user, requests): (Option<Credentials>, Vec<Request>) =
        serde_json::from_str(&std::env::var(REQUEST_VARIABLE).unwrap_or_default())?;
    user.as_ref().map(sys::become_user).transpose()?;
    requests.iter().try_for_each(|request| send(request.answer()))
}

impl Request {
    pub(super) fn answer(&self) -> Answer {
        match self {
            Self::Output { path, truncate_before } => {
                let file = open_output(path)?;
                let meta = file.metadata()?;
                match truncate_before.filter(|_| meta.is_file()) {
                    Some(deadline) if sys::boottime() >= deadline => {
                        return Ok(((meta.len() > 0).into(), Some(file)));
                    }
                    Some(_) => file.set_len(0)?,
                    None => {}
                }
                Ok((0, Some(file)))
            }
            Self::Find(paths) => Ok((find(paths)?, None)),
            Self::Snapshot { paths, shared_dir } => {
                let index = find(paths)?;
                let can_clone = !shared_dir.as_ref().is_some_and(|dir| paths[index].starts_with(dir));
                let Err(error) = inherited::add_outputs(&paths[index], paths, can_clone) else {
                    return Ok((index, None));
                };
                let mut file = File::from(memfd_create("reason", MemfdFlags::CLOEXEC)?);
                write!(file, "{error}")?;
                file.rewind().map(|()| (index, Some(file)))
            }
        }
    }
}

fn find(paths: &[PathBuf]) -> io::Result<usize> {
    Ok(paths.iter().position(|path| path.exists()).ok_or(Errno::NOENT)?)
}

fn open_output(path: &Path) -> io::Result<File> {
    // The ranks share the file, so each must append. A FIFO without a reader fails with ENXIO instead of blocking.
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND | OFlags::NONBLOCK | OFlags::NOCTTY;
    loop {
        match rustix::fs::open(path, flags, Mode::from_raw_mode(0o666)) {
            // Another program is being asked to give up its lease on the file.
            Err(Errno::AGAIN) => std::thread::sleep(LEASE_RETRY_INTERVAL),
            opened => return Ok(opened.and_then(|fd| fcntl_setfl(&fd, OFlags::APPEND).map(|()| fd))?.into()),
        }
    }
}

fn send(answer: Answer) -> io::Result<()> {
    let (number, file) = match answer {
        Ok((number, file)) => (i32::try_from(number).unwrap_or(i32::MAX), file),
        Err(error) => (-error.raw_os_error().unwrap_or(libc::EINVAL), None),
    };
    let files: Vec<_> = file.iter().map(AsFd::as_fd).collect();
    descriptors::send(io::stdin(), &number.to_ne_bytes(), &files, SendFlags::empty()).map(drop)
}
