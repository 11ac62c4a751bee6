//! Admission of ring clients (`fs3-ring`) and their files. `ring` serves the I/O.
//!
//! A program finds the mount's socket with an ioctl on any of its files, sends a hello, and
//! receives the shared memory. It then registers open files with another ioctl, so the kernel
//! vouches that it has them open. A ring thus uses the same open file as `read(2)`, for as long as
//! the program keeps it open.

use crate::fs::Core;
use crate::kernel::{Errno, FileHandle};
use crate::ring::Ring;
use firefly_types::descriptors;
use fs3_client::{CallingThread, ClientShard, UnixSocket};
use fs3ring::layout::{Address, Admission, Hello, Layout, Secret, Welcome, ioctls};
use fs3ring::memory::Shared;
use rustix::net::SendFlags;
use rustix::process::Resource;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, SocketAddr, UnixListener};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockWriteGuard};
use tokio::task::{AbortHandle, JoinSet};

/// How long a program may take to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after `accept` fails, typically for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The rings of one mount.
#[derive(Default)]
pub(crate) struct Rings {
    address: OnceLock<Address>,
    open: Mutex<HashMap<Secret, Arc<Ring>>>,
    listening: OnceLock<(AbortHandle, Weak<Listener>)>,
    /// Read-locked by each connection, and write-locked while new ones are held off.
    connected: Arc<RwLock<()>>,
}

type Listener = AsyncFd<UnixListener>;

/// Limits for the whole mount. One user gets at most half.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limits {
    rings: usize,
    bytes: u64,
}

impl Limits {
    fn find() -> Self {
        // Each ring takes two descriptors, and enough must remain for the connections to the
        // servers.
        let descriptors = rustix::process::getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        // SAFETY: sysconf takes no pointers.
        let [pages, page] =
            [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
        let memory = u64::try_from(pages).unwrap_or(0).saturating_mul(u64::try_from(page).unwrap_or(0));
        Self { rings: (descriptors / 4).min(1 << 14) as usize, bytes: memory / 4 }
    }

    /// Whether a user may open another ring of this size. `open` has the user and size of each
    /// existing ring.
    fn allow(self, user: u32, bytes: u64, open: impl Iterator<Item = (u32, u64)>) -> bool {
        let (mut all, mut own) = ((1, bytes), (1, bytes));
        for (owner, bytes) in open {
            all = (all.0 + 1, all.1 + bytes);
            if owner == user {
                own = (own.0 + 1, own.1 + bytes);
            }
        }
        let Self { rings, bytes } = self;
        all.0 <= rings && all.1 <= bytes && own.0 <= rings / 2 && own.1 <= bytes / 2
    }
}

impl Rings {
    fn open(&self) -> MutexGuard<'_, HashMap<Secret, Arc<Ring>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The processes of the rings that match.
    pub(crate) fn processes(&self, matches: fn(&Ring) -> bool) -> Vec<u32> {
        self.open().values().filter(|ring| matches(ring)).map(|ring| ring.pid).collect()
    }

    /// Closes all rings and stops accepting new ones.
    pub(crate) fn stop(&self) {
        if let Some((listening, _)) = self.listening.get() {
            listening.abort();
        }
    }

    /// Holds off new rings while the guard exists. `None`: a program is connected.
    pub(crate) fn close(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        self.connected.try_write().ok()
    }

    /// The listener, for a handover: programs may already know its address.
    pub(crate) fn listener(&self) -> Option<(Arc<Listener>, &Address)> {
        Some((self.listening.get()?.1.upgrade()?, self.address.get()?))
    }
}

/// Listens on a random abstract socket name that begins with `prefix`.
pub(crate) fn bind(prefix: &str) -> io::Result<(UnixListener, Address)> {
    let name = format!("{prefix}-{:032x}", rand::random::<u128>());
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    listener.set_nonblocking(true)?;
    Ok((listener, Address::new(name.as_bytes()).ok_or(io::ErrorKind::InvalidInput)?))
}

impl Core {
    /// Handles a ring ioctl on an open file.
    pub(crate) fn ring_ioctl(
        &self,
        file: Option<FileHandle>,
        command: u32,
        data: &[u8],
    ) -> Result<Vec<u8>, Errno> {
        match command {
            ioctls::ADDRESS => self.rings.address.get().map(|at| at.encode().to_vec()).ok_or(Errno::ENOTTY),
            ioctls::ADMIT => {
                let admission = Admission::decode(data.try_into().map_err(|_| Errno::EINVAL)?);
                let ring = self.rings.open().get(&admission.ring).cloned().ok_or(Errno::ENXIO)?;
                let FileHandle(file) = file.ok_or(Errno::EISDIR)?;
                ring.admit(file, |file| self.files.get(file).is_some());
                Ok(Admission { file, ..admission }.encode().to_vec())
            }
            _ => Err(Errno::ENOTTY),
        }
    }

    /// Starts accepting rings, on the inherited listener if there is one. Without it, programs fall
    /// back to `read(2)`.
    pub(crate) fn listen(self: &Arc<Self>, inherited: Option<(UnixListener, Address)>) -> io::Result<()> {
        // The name need not be secret: connecting yields a ring, but access to no file.
        let (listener, address) = inherited.map_or_else(|| bind("fs3-ring"), Ok)?;
        // SAFETY: the descriptor is open, and `AsyncFd` owns it.
        let listener = Arc::new(unsafe { AsyncFd::register(listener) }?);
        let connected = self.rings.connected.clone();
        let kept = Arc::downgrade(&listener);
        let listening = tokio::spawn(accept(Arc::downgrade(self), listener, connected, Limits::find()));
        // Set once, when this process starts serving.
        let _ = self.rings.listening.set((listening.abort_handle(), kept));
        let _ = self.rings.address.set(address);
        Ok(())
    }
}

/// Accepts a connection only while holding the read lock. During a handover, connections stay
/// queued for the new process.
async fn next(
    listener: &Listener,
    connected: &Arc<RwLock<()>>,
) -> io::Result<(net::UnixStream, OwnedRwLockReadGuard<()>)> {
    loop {
        let mut ready = listener.readable().await?;
        let guard = connected.clone().read_owned().await;
        if let Ok(accepted) = ready.try_io(|listener| listener.get_ref().accept()) {
            let (stream, _) = accepted?;
            stream.set_nonblocking(true)?;
            return Ok((stream, guard));
        }
    }
}

async fn accept(core: Weak<Core>, listener: Arc<Listener>, connected: Arc<RwLock<()>>, limits: Limits) {
    // Dropped with this task, which closes all connections.
    let mut served = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = next(&listener, &connected) => accepted,
            Some(_) = served.join_next() => continue,
        };
        match accepted {
            // Connections that have not sent a hello count too.
            Ok((stream, guard)) if served.len() < limits.rings => {
                let Some(core) = core.upgrade() else { return };
                let shard = ClientShard::least_loaded();
                let runtime = shard.as_ref().map_or_else(Handle::current, |shard| shard.runtime().clone());
                let connection = async move {
                    serve(core, stream, limits).await;
                    drop((shard, guard));
                };
                served.spawn_on(connection, &runtime);
            }
            Ok(_) => tracing::warn!(
                rings = limits.rings,
                "refused a ring: the mount has reached its limit of rings"
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a ring connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves one connection from its hello to its end.
async fn serve(core: Arc<Core>, stream: net::UnixStream, limits: Limits) {
    let mut stream = match UnixStream::from_std(stream) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "cannot register the socket of a ring"),
    };
    let mut hello = [0; 24];
    if !matches!(tokio::time::timeout(HELLO_TIMEOUT, stream.read_exact(&mut hello)).await, Ok(Ok(_))) {
        return;
    }
    let Some(hello) = Hello::decode(&hello) else {
        return refuse(&stream, Errno::EPROTO);
    };
    let Some(layout) = Layout::new(hello) else {
        return refuse(&stream, Errno::EINVAL);
    };
    let Ok(peer) = stream.peer_cred() else { return };
    let stream = match UnixSocket::new(stream) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "cannot register the socket of a ring"),
    };
    let secret: Secret = rand::random();
    let (ring, memory) = match Shared::create(layout) {
        Ok((shared, memory)) => (Arc::new(Ring::new(shared, stream, peer.uid(), peer.pid())), memory),
        Err(error) => {
            tracing::warn!(%error, "cannot create the shared memory for a ring");
            return refuse(&stream, Errno::from_i32(error.raw_os_error().unwrap_or(libc::ENOMEM)));
        }
    };
    {
        let mut open = core.rings.open();
        let others = open.values().map(|ring| (ring.user, ring.bytes()));
        if !limits.allow(peer.uid(), hello.bytes, others) {
            drop(open);
            tracing::warn!(
                user = peer.uid(),
                "refused a ring: the limit on rings or ring memory for this user or mount is reached"
            );
            return refuse(&ring.stream, Errno::from_i32(libc::EUSERS));
        }
        open.insert(secret, ring.clone());
    }
    let _open = Open { core: &core, secret };
    if let Err(error) = send(&ring.stream, Welcome { errno: 0, ring: secret }, Some(memory)) {
        return tracing::debug!(%error, "the program disconnected before its ring was set up");
    }
    CallingThread(peer.pid().unwrap_or(0) as u32).run(ring.serve(&core)).await;
    // Requests that wait for the cluster keep the memory, so it still counts towards the limits.
    ring.drained().await;
}

/// Unregisters a ring when dropped.
struct Open<'a> {
    core: &'a Core,
    secret: Secret,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.core.rings.open().remove(&self.secret);
    }
}

fn refuse(stream: &impl AsFd, errno: Errno) {
    // A peer that has left needs no reply.
    let _ = send(stream, Welcome { errno: errno.code(), ring: Secret::default() }, None);
}

/// Sends the first message, which always fits in the socket buffer.
fn send(stream: &impl AsFd, welcome: Welcome, memory: Option<OwnedFd>) -> io::Result<()> {
    let memory = memory.as_ref().map(AsFd::as_fd);
    descriptors::send(stream, &welcome.encode(), memory.as_slice(), SendFlags::DONTWAIT).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_user_gets_more_than_half_of_the_limits() {
        let limits = Limits { rings: 6, bytes: 100 };
        let allow = |user, bytes, open: &[(u32, u64)]| limits.allow(user, bytes, open.iter().copied());
        assert!(allow(1, 50, &[]) && !allow(1, 51, &[]));
        assert!(allow(1, 10, &[(1, 10), (1, 30)]) && !allow(1, 11, &[(1, 10), (1, 30)]));
        assert!(!allow(1, 1, &[(1, 1), (1, 1), (1, 1)]), "a fourth one");
        assert!(allow(2, 1, &[(1, 1), (1, 1), (1, 1)]));
        assert!(!allow(3, 11, &[(1, 50), (2, 40)]), "the mount's memory limit is reached");
        assert!(!allow(3, 1, &[(1, 1), (1, 1), (1, 1), (2, 1), (2, 1), (2, 1)]));
    }
}
