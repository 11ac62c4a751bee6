//! The old process's side of a handover.

use super::state::{OpenState, State};
use super::wire::{self, CONFIRM, MAX_STATE_BYTES, Verdict};
use crate::fs::Core;
use crate::kernel::{Paused, Session};
use fs3_client::Quiesced;
use fs3ring::layout::Address;
use prost::Message;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};

/// How long the new process may take to send its greeting, and later to get ready while programs
/// wait.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of the flush before the pause.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeouts of the attempts to quiesce. The mount serves requests between attempts, because an
/// operation may wait for the kernel, which waits for an unread request.
const QUIESCE_TIMEOUTS_S: [u64; 4] = [1, 2, 4, 8];
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Interval for polling a condition that is about to hold.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The socket on which new processes request the mount.
pub(crate) struct HandoverListener(UnixListener);

impl HandoverListener {
    pub(crate) fn open(core: &Core) -> io::Result<Self> {
        let (listener, address) = crate::ring_listener::bind("fs3-mount")?;
        let endpoint = Self(UnixListener::from_std(listener)?);
        // Set once, when this process starts serving.
        let _ = core.door.set(address);
        Ok(endpoint)
    }
}

/// Returns when another process serves the mount. If the future is dropped earlier, this process
/// keeps serving.
pub(crate) async fn hand_over(endpoint: &HandoverListener, core: &Core, session: &Session) {
    loop {
        let result = match endpoint.0.accept().await {
            Ok((stream, _)) => hand_over_to(stream, core, session).await,
            Err(error) => {
                sleep(RETRY_DELAY).await;
                Err(error)
            }
        };
        match result {
            Ok(()) => return,
            // Any user can trigger this repeatedly, so it must not flood the log.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => tracing::debug!(%error),
            Err(error) => {
                tracing::warn!(%error, "mount handover failed; this process continues to serve the mount")
            }
        }
    }
}

async fn hand_over_to(mut stream: UnixStream, core: &Core, session: &Session) -> io::Result<()> {
    let handshake = async {
        wire::peer(&stream)?;
        timeout(READY_TIMEOUT, wire::read_greeting(&mut stream)).await?
    };
    if let Err(error) = handshake.await {
        return decline(stream, Verdict::Refused, error).await;
    }
    if let Some(why) = obstacle(core) {
        return decline(stream, Verdict::Impossible, io::Error::other(why)).await;
    }
    let Some(rings) = core.rings.close() else {
        return decline(
            stream,
            Verdict::Impossible,
            io::Error::other("programs have I/O rings open on the mount"),
        )
        .await;
    };
    let quiesced = match quiesce(core, session).await {
        Ok(quiesced) => quiesced,
        Err(error) => return decline(stream, Verdict::Impossible, error).await,
    };
    let QuiescedMount { paused, _pause, locks, client, mut state } = quiesced;
    let listener = core.rings.listener();
    state.rings = listener.as_ref().map_or(&[][..], |(_, address)| Address::name(address)).to_vec();
    let body = state.encode_to_vec();
    if body.len() > MAX_STATE_BYTES {
        return decline(
            stream,
            Verdict::Impossible,
            io::Error::other("too many files are open on the mount"),
        )
        .await;
    }
    let descriptors: Vec<BorrowedFd<'_>> =
        paused.devices().chain(listener.as_ref().map(|(listener, _)| listener.as_fd())).collect();
    let ready = async {
        wire::send(&mut stream, Verdict::Accepted, &body, &descriptors).await?;
        stream.read_u8().await
    };
    if timeout(READY_TIMEOUT, ready).await?? != CONFIRM {
        return Err(wire::invalid("the new process is not ready"));
    }
    // No await from here on: once this byte is sent, this process must not resume.
    rustix::net::send(&stream, &[CONFIRM], rustix::net::SendFlags::NOSIGNAL)?;
    paused.retire();
    client.retire();
    std::mem::forget((locks, rings));
    Ok(())
}

async fn decline(mut stream: UnixStream, verdict: Verdict, why: io::Error) -> io::Result<()> {
    // A peer that has left needs no reply. The short text fits in the socket buffer.
    let _ = wire::send(&mut stream, verdict, why.to_string().as_bytes(), &[]).await;
    Err(why)
}

fn obstacle(core: &Core) -> Option<&'static str> {
    if std::process::id() == 1 {
        Some("the mount process is PID 1 of a container, which would exit with it")
    } else if core.mappings.is_tracking() {
        Some("a program has a writable mapping of a file that another node writes too")
    } else {
        None
    }
}

/// The start of a pause. Drop it before the mount reads requests again.
struct PauseGuard<'a>(&'a Core, Instant);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.paused(self.1);
    }
}

/// A mount that does nothing. It resumes when this is dropped.
struct QuiescedMount<'a> {
    client: Quiesced,
    locks: crate::locks::SuspendGuard<'a>,
    _pause: PauseGuard<'a>,
    paused: Paused<'a>,
    state: State,
}

async fn quiesce<'a>(core: &'a Core, session: &'a Session) -> io::Result<QuiescedMount<'a>> {
    // Flush most data before the pause, so that programs do not wait for it.
    let timed_out =
        || io::Error::other("the cluster did not complete the mount's pending operations in time");
    timeout(FLUSH_TIMEOUT, flush(core)).await.map_err(|_| timed_out())??;
    for seconds in QUIESCE_TIMEOUTS_S {
        if let Ok(quiesced) = timeout(Duration::from_secs(seconds), try_quiesce(core, session)).await {
            return quiesced;
        }
        sleep(RETRY_DELAY).await;
    }
    Err(timed_out())
}

async fn try_quiesce<'a>(core: &'a Core, session: &'a Session) -> io::Result<QuiescedMount<'a>> {
    let paused = session.pause();
    let pause = PauseGuard(core, Instant::now());
    while !paused.has_stopped() {
        sleep(POLL_INTERVAL).await;
    }
    // Suspend only now, when no request can be interrupted any more.
    let locks = core.locks.suspend();
    while !core.only_stands_by() {
        sleep(POLL_INTERVAL).await;
    }
    // One may have arisen since the first check.
    if let Some(why) = obstacle(core) {
        return Err(io::Error::other(why));
    }
    loop {
        flush(core).await?;
        // Check invalidations after the client is quiesced, so that no recall can start a new one.
        if let Some(session) = paused.state()
            && let Some(client) = core.fs.quiesce()
            && core.rename_races.has_no_invalidations()
            && let Some(open) = OpenState::of(core, &client, pause.1)
        {
            let source = core.options.source.clone();
            let state = State { source, session, client: client.state(), rings: Vec::new(), open };
            return Ok(QuiescedMount { client, locks, _pause: pause, paused, state });
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn flush(core: &Core) -> io::Result<()> {
    // The flush is not cancellation-safe, so it runs in its own task.
    let fs = core.fs.clone();
    let flushed = tokio::spawn(async move { fs.flush_for_handover().await }).await?;
    flushed.map_err(|error| io::Error::other(format!("cannot flush buffered writes: {error}")))
}
