//! The old process of a handover.

use super::state::{OpenState, State};
use super::wire::{self, MOST_BYTES, Verdict, YES};
use crate::fs::Core;
use crate::kernel::{Notifier, Paused, Session};
use fs3_client::Quiesced;
use fs3ring::layout::Address;
use prost::Message;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};

/// How long the new process may take for its greeting, and for getting ready while programs wait.
const READY: Duration = Duration::from_secs(5);

/// Longest wait for what was written before the pause.
const PUBLISHES: Duration = Duration::from_secs(10);

/// Longest pauses in which the mount tries to come to rest, seconds. It serves in between: an operation may wait for the kernel,
/// and that for a request which nobody has read.
const TRIES: [u64; 4] = [1, 2, 4, 8];
const BETWEEN: Duration = Duration::from_millis(100);

/// Time between two looks at something that is about to end.
const MOMENT: Duration = Duration::from_millis(1);

/// Where new processes ask for the mount.
pub(crate) struct Door(UnixListener);

impl Door {
    pub(crate) fn open(core: &Core) -> io::Result<Self> {
        let (listener, address) = crate::rings::bind("fs3-mount")?;
        let door = Self(UnixListener::from_std(listener)?);
        // Set once, when the mount begins in this process.
        let _ = core.door.set(address);
        Ok(door)
    }
}

/// Returns when another process serves the mount. Whenever this is dropped before, the mount goes on here.
pub(crate) async fn give(door: &Door, core: &Core, session: &Session) {
    loop {
        let given = match door.0.accept().await {
            Ok((stream, _)) => give_to(stream, core, session).await,
            Err(error) => {
                sleep(BETWEEN).await;
                Err(error)
            }
        };
        match given {
            Ok(()) => return,
            // Anybody can cause that, as often as they like.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => tracing::debug!(%error),
            Err(error) => {
                tracing::warn!(%error, "mount handover failed; this process continues to serve the mount")
            }
        }
    }
}

async fn give_to(mut stream: UnixStream, core: &Core, session: &Session) -> io::Result<()> {
    let greeted = async {
        wire::peer(&stream)?;
        timeout(READY, wire::greeted(&mut stream)).await?
    };
    if let Err(error) = greeted.await {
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
    let rest = match rest(core, session).await {
        Ok(rest) => rest,
        Err(error) => return decline(stream, Verdict::Impossible, error).await,
    };
    let Rest { paused, _since, locks, client, mut state } = rest;
    let listener = core.rings.listener();
    state.rings = listener.as_ref().map_or(&[][..], |(_, address)| Address::name(address)).to_vec();
    let body = state.encode_to_vec();
    if body.len() > MOST_BYTES {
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
        wire::send(&mut stream, Verdict::Given, &body, &descriptors).await?;
        stream.read_u8().await
    };
    if timeout(READY, ready).await?? != YES {
        return Err(wire::invalid("the new process is not ready"));
    }
    // No await from here on: once this byte is sent, nothing may resume here.
    rustix::net::send(&stream, &[YES], rustix::net::SendFlags::NOSIGNAL)?;
    paused.leave();
    client.retire();
    std::mem::forget((locks, rings));
    Ok(())
}

async fn decline(mut stream: UnixStream, verdict: Verdict, why: io::Error) -> io::Result<()> {
    // Who has gone misses nothing. There is room for a sentence in the socket.
    let _ = wire::send(&mut stream, verdict, why.to_string().as_bytes(), &[]).await;
    Err(why)
}

fn obstacle(core: &Core) -> Option<&'static str> {
    if core.notifier().is_some_and(Notifier::has_queues) {
        Some("the mount uses FUSE over io_uring")
    } else if !core.fs.has_leases() {
        Some("the mount was created before `ff upgrade finish`")
    } else if std::process::id() == 1 {
        Some("the mount process is PID 1 of a container, which would exit with it")
    } else {
        None
    }
}

/// Since when a mount reads no requests. To be dropped before it does so again.
struct Since<'a>(&'a Core, Instant);

impl Drop for Since<'_> {
    fn drop(&mut self) {
        self.0.paused(self.1);
    }
}

/// A mount that does nothing. It goes on when this is dropped.
struct Rest<'a> {
    client: Quiesced,
    locks: crate::locks::StandBy<'a>,
    _since: Since<'a>,
    paused: Paused<'a>,
    state: State,
}

async fn rest<'a>(core: &'a Core, session: &'a Session) -> io::Result<Rest<'a>> {
    // Programs need not wait for most of it.
    let late = || io::Error::other("the cluster did not complete the mount's pending operations in time");
    timeout(PUBLISHES, settle(core)).await.map_err(|_| late())??;
    for seconds in TRIES {
        if let Ok(rest) = timeout(Duration::from_secs(seconds), try_to_rest(core, session)).await {
            return rest;
        }
        sleep(BETWEEN).await;
    }
    Err(late())
}

async fn try_to_rest<'a>(core: &'a Core, session: &'a Session) -> io::Result<Rest<'a>> {
    let paused = session.pause();
    let since = Since(core, Instant::now());
    while !paused.has_stopped() {
        sleep(MOMENT).await;
    }
    // Only now: no request hears of a signal any more.
    let locks = core.locked.stand_by();
    while !core.only_stands_by() {
        sleep(MOMENT).await;
    }
    loop {
        settle(core).await?;
        // The last is asked while the client rests, so that no recall begins to have names forgotten.
        if let Some(session) = paused.state()
            && let Some(client) = core.fs.quiesce()
            && core.moving.has_forgotten_all()
            && let Some(open) = OpenState::of(core, &client, since.1)
        {
            let source = core.options.source.clone();
            let state = State { source, session, client: client.state(), rings: Vec::new(), open };
            return Ok(Rest { client, locks, _since: since, paused, state });
        }
        sleep(MOMENT).await;
    }
}

async fn settle(core: &Core) -> io::Result<()> {
    // A task of its own, which goes on if nobody waits for it any more.
    let fs = core.fs.clone();
    let settled = tokio::spawn(async move { fs.flush_for_handover().await }).await?;
    settled.map_err(|error| io::Error::other(format!("cannot flush buffered writes: {error}")))
}
