//! The new process's side of a handover.

use super::state::State;
use super::wire::{self, ADDRESS_IOCTL, CONFIRM, Reply, Verdict, invalid};
use crate::fs::Core;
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

/// Longer than all of the old process's attempts to quiesce.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);

/// Longest wait for the old process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a handover failed. The old process keeps serving the mount.
#[derive(Debug, thiserror::Error)]
pub enum TakeOverError {
    /// This mount cannot be handed over in its current state. It can only be replaced
    /// ([`MountOptions::replaces`]).
    #[error("{0}")]
    Impossible(String),
    /// An I/O or protocol error.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

fn connect(path: &Path) -> Result<UnixStream, TakeOverError> {
    let root = std::fs::File::open(path)?;
    // The process would have to serve its own page faults.
    if std::fs::metadata("/proc/self/exe")?.dev() == root.metadata()?.dev() {
        return Err(TakeOverError::Impossible("the new executable is stored on the mount itself".into()));
    }
    // SAFETY: the buffer has the size that the ioctl number encodes.
    let address = match unsafe { rustix::ioctl::ioctl(root, Getter::<ADDRESS_IOCTL, [u8; 64]>::new()) } {
        Err(rustix::io::Errno::NOTTY) => {
            return Err(TakeOverError::Impossible("the running mount process offers no handover".into()));
        }
        reply => Address::decode(&reply.map_err(io::Error::from)?),
    };
    let address =
        address.ok_or_else(|| invalid("the running mount process reported no valid handover address"))?;
    let stream =
        std::os::unix::net::UnixStream::connect_addr(&SocketAddr::from_abstract_name(address.name())?)?;
    stream.set_nonblocking(true)?;
    Ok(UnixStream::from_std(stream)?)
}

fn explain_disconnect(error: io::Error) -> io::Error {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error.kind() {
        BrokenPipe | ConnectionReset | UnexpectedEof => {
            io::Error::other("the running mount process aborted the handover")
        }
        _ => error,
    }
}

/// Takes over the mount at `path` from the process that serves it, and waits for that process to
/// exit. `path` must contain no symbolic links, and `options` must be those of the mount. `fs` only
/// supplies the cluster and client options: the mount keeps its own client ([`Mounted::fs`]).
pub async fn take_over(fs: &Fs3, path: &Path, options: MountOptions) -> Result<Mounted, TakeOverError> {
    let mut stream = connect(path)?;
    let old_process =
        wire::peer(&stream)?.and_then(Pid::from_raw).map(|pid| pidfd_open(pid, PidfdFlags::empty()));
    wire::greet(&mut stream).await.map_err(explain_disconnect)?;
    let reply = timeout(REPLY_TIMEOUT, wire::receive(&mut stream)).await;
    let Reply { verdict, body, mut descriptors } = reply
        .map_err(|_| io::Error::other("the running mount process did not respond to the handover request"))?
        .map_err(explain_disconnect)?;
    // The mount is paused from here on, so this process must not access it.
    let why = || String::from_utf8_lossy(&body).into_owned();
    let state = match verdict {
        Verdict::Accepted => State::decode(&body[..]).map_err(io::Error::other)?,
        Verdict::Impossible => return Err(TakeOverError::Impossible(why())),
        Verdict::Refused => return Err(io::Error::other(why()).into()),
    };
    if state.source != options.source {
        return Err(invalid(format!("the mount belongs to another cluster, {}", state.source)).into());
    }
    if !fs.has_credentials_of(&state.client) {
        return Err(TakeOverError::Impossible("the mount uses another access key or secret".into()));
    }
    let rings = Address::new(&state.rings).and_then(|address| Some((descriptors.pop()?.into(), address)));
    let client = fs.successor(&state.client).await.map_err(io::Error::other)?;
    let core = Arc::new(Core::new(client.fs(), tokio::runtime::Handle::current(), options));
    crate::coherence::connect(&core);
    let ready = |notifier| core.set_notifier(notifier);
    let Some(session) = Session::inherit(core.clone(), path, state.session, descriptors, ready)? else {
        return Err(TakeOverError::Impossible(
            "the new executable needs different FUSE settings than the mount has".into(),
        ));
    };
    let paused = state.open.restore(&core, &client)?;
    stream.write_u8(CONFIRM).await.map_err(explain_disconnect)?;
    // No timeout: if the old process has sent its confirmation, no other process serves the mount.
    if stream.read_u8().await.map_err(explain_disconnect)? != CONFIRM {
        return Err(invalid("the running mount process did not release the mount").into());
    }
    client.begin();
    core.paused(paused);
    let door = core.open_doors(rings);
    let mounted = Mounted::new(core, session.begin(), door);
    // Wait for the exit, which frees resources such as the metrics port.
    if let Some(Ok(old_process)) = old_process
        // SAFETY: the descriptor is open, and `AsyncFd` owns it.
        && let Ok(old_process) = unsafe { AsyncFd::register_with_interest(old_process, Interest::READABLE) }
        && timeout(EXIT_TIMEOUT, old_process.readable()).await.is_err()
    {
        tracing::warn!("the previous mount process handed the mount over but has not exited");
    }
    Ok(mounted)
}
