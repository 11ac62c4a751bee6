//! The new process of a handover.

use super::state::State;
use super::wire::{self, Answer, Verdict, WHERE, YES, invalid};
use crate::fs::{Core, MountFs};
use crate::kernel::Session;
use crate::mount::{MountOptions, Mounted};
use fs3_client::Fs3;
use fs3ring::layout::Address;
use prost::Message;
use rustix::ioctl::Getter;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Longer than the old process tries to come to rest.
const ANSWER: Duration = Duration::from_secs(40);

/// Longest wait for the old process to end.
const ENDS: Duration = Duration::from_secs(5);

/// Why a mount was not taken over. Its process goes on serving it.
#[derive(Debug, thiserror::Error)]
pub enum TakeOverError {
    /// Not as this mount is, or is used now: only a new one can take its place ([`MountOptions::replaces`]).
    #[error("{0}")]
    Impossible(String),
    /// Something went wrong.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

fn connect(path: &Path) -> Result<UnixStream, TakeOverError> {
    let root = std::fs::File::open(path)?;
    // It would have to serve its own pages.
    if std::fs::metadata("/proc/self/exe")?.dev() == root.metadata()?.dev() {
        return Err(TakeOverError::Impossible("the new executable is stored on the mount itself".into()));
    }
    // SAFETY: the answer fits into what the number says.
    let address = match unsafe { rustix::ioctl::ioctl(root, Getter::<WHERE, [u8; 64]>::new()) } {
        Err(rustix::io::Errno::NOTTY) => {
            return Err(TakeOverError::Impossible(
                "the running mount process is too old to support handover".into(),
            ));
        }
        answer => Address::decode(&answer.map_err(io::Error::from)?),
    };
    let address =
        address.ok_or_else(|| invalid("the running mount process reported no valid handover address"))?;
    let stream =
        std::os::unix::net::UnixStream::connect_addr(&SocketAddr::from_abstract_name(address.name())?)?;
    stream.set_nonblocking(true)?;
    Ok(UnixStream::from_std(stream)?)
}

fn gone(error: io::Error) -> io::Error {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error.kind() {
        BrokenPipe | ConnectionReset | UnexpectedEof => {
            io::Error::other("the running mount process aborted the handover")
        }
        _ => error,
    }
}

/// Serves the mount on `path`, which has no links in it, in place of the process that does so now, and waits for that one to end.
/// `options` are those that it was mounted with. `fs` is only a pattern: the mount keeps its own client ([`Mounted::fs`]).
pub async fn take_over(fs: &Fs3, path: &Path, options: MountOptions) -> Result<Mounted, TakeOverError> {
    let has_locks = fs.offers_locks().await;
    let mut stream = connect(path)?;
    let before = wire::peer(&stream)?.and_then(Pid::from_raw).map(|pid| pidfd_open(pid, PidfdFlags::empty()));
    wire::greet(&mut stream).await.map_err(gone)?;
    let answer = timeout(ANSWER, wire::receive(&mut stream)).await;
    let Answer { verdict, body, mut descriptors } = answer
        .map_err(|_| io::Error::other("the running mount process did not respond to the handover request"))?
        .map_err(gone)?;
    // From here on programs wait, and so would this process if it used the mount.
    let why = || String::from_utf8_lossy(&body).into_owned();
    let state = match verdict {
        Verdict::Given => State::decode(&body[..]).map_err(io::Error::other)?,
        Verdict::Impossible => return Err(TakeOverError::Impossible(why())),
        Verdict::Refused => return Err(io::Error::other(why()).into()),
    };
    if state.source != options.source {
        return Err(invalid(format!("the mount belongs to another cluster, {}", state.source)).into());
    }
    let rings = Address::new(&state.rings).and_then(|address| Some((descriptors.pop()?.into(), address)));
    let client = fs.successor(&state.client).await.map_err(io::Error::other)?;
    let core = Arc::new(Core::new(client.fs(), tokio::runtime::Handle::current(), options, has_locks));
    crate::coherence::connect(&core);
    let ready = |notifier| core.set_notifier(notifier);
    let Some(session) = Session::inherit(MountFs(core.clone()), path, state.session, descriptors, ready)?
    else {
        return Err(TakeOverError::Impossible(
            "the new executable needs different FUSE settings than the mount has".into(),
        ));
    };
    let paused = state.open.restore(&core, &client)?;
    stream.write_u8(YES).await.map_err(gone)?;
    // Without a limit: the other process may have sent it, and then nobody else serves.
    if stream.read_u8().await.map_err(gone)? != YES {
        return Err(invalid("the running mount process did not release the mount").into());
    }
    client.begin();
    core.paused(paused);
    let door = core.open_doors(rings);
    let mounted = Mounted::new(core, session.begin(), door);
    // What it has is free then, such as the port of its metrics.
    if let Some(Ok(before)) = before
        // SAFETY: the descriptor is open, and `AsyncFd` owns it.
        && let Ok(before) = unsafe { AsyncFd::register_with_interest(before, Interest::READABLE) }
        && timeout(ENDS, before.readable()).await.is_err()
    {
        tracing::warn!("the previous mount process handed the mount over but has not exited");
    }
    Ok(mounted)
}
