//! Cluster-wide file locks. The metadata server owns the lock table. The client records its own
//! locks so that it can reclaim them after a server restart.
//!
//! * Each request runs in its own task, so the caller may stop waiting at any time. The task
//!   continues until it knows the outcome.
//! * Writes are flushed before a lock is released, so the next holder sees them even if this node
//!   crashes.
//! * The client renews its [`LockSession`] every second. If renewals fail, the server eventually
//!   grants the locks to others. Before that, the session stops being valid and I/O under its locks
//!   must wait.

mod handover;
mod session;

use crate::lanes::Lanes;
use crate::shared::Shared;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{self as wire, LockAnswer, LockFindReply, LockFindRequest, LockReply, LockRequest};
use firefly_proto::methods::locks as method;
use firefly_types::ErrorKind;
pub use fs3_core::locks::{Family as LockFamily, Mode as LockMode, Range as LockRange};
use fs3_core::locks::{MAX_LOCKS, Ranges};
pub(crate) use handover::LocksState;
pub use session::LockSession;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// How long an interrupted caller waits to learn whether the lock was granted after all.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// A lock owner on one file.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LockOwner {
    /// The file.
    pub inode: u64,
    /// flock(2) or fcntl(2).
    pub family: LockFamily,
    /// Identifies the process or open file description within this client.
    pub owner: u64,
}

/// A requested or held lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileLock {
    /// The locked bytes.
    pub range: LockRange,
    pub mode: LockMode,
    /// The process; 0 if it is on another node.
    pub pid: u32,
}

/// The reason why a lock request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LockError {
    /// Another owner holds a conflicting lock.
    #[error("cannot lock the file: another owner holds a conflicting lock")]
    Conflict,
    /// Waiting would deadlock.
    #[error("cannot lock the file: waiting for the lock would deadlock")]
    Deadlock,
    /// The limit on locks is reached.
    #[error("cannot lock the file: the limit of {MAX_LOCKS} locks per file or per node is reached")]
    Full,
    /// The caller cancelled the request.
    #[error("interrupted")]
    Interrupted,
    /// The request to the server failed.
    #[error(transparent)]
    Failed(#[from] FsError),
}

impl LockError {
    /// The errno (Linux numbers) that a program gets.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Conflict => 11,   // EAGAIN
            Self::Deadlock => 35,   // EDEADLK
            Self::Full => 37,       // ENOLCK
            Self::Interrupted => 4, // EINTR
            // EAGAIN would claim that another owner holds the lock.
            Self::Failed(error) if error.kind().is_retryable() => 5, // EIO
            Self::Failed(error) => error.kind().errno(),
        }
    }
}

pub(crate) struct Locks {
    lanes: Lanes,
    state: Mutex<State>,
    /// The server's id of the lock session; 0: none is open.
    session_id: watch::Sender<u64>,
    /// Wakes the renewal task when a session is needed.
    wanted: Notify,
}

#[derive(Default)]
struct State {
    held: HashMap<LockOwner, Held>,
    /// The session of all locks in `held`.
    session: Arc<LockSession>,
    is_renewing: bool,
    /// The number of attempts to open a session. The next two fields are from the last reply.
    joins: u64,
    last_session: u64,
    lapse_ms: u32,
}

#[derive(Default)]
struct Held {
    pid: u32,
    ranges: Ranges,
}

/// A lock or unlock request.
#[derive(Clone, Copy)]
struct Change {
    of: LockOwner,
    range: LockRange,
    /// `None` unlocks.
    mode: Option<LockMode>,
    pid: u32,
    waits: bool,
}

type ResultReceiver = oneshot::Receiver<Result<Arc<LockSession>, LockError>>;

impl Default for Locks {
    fn default() -> Self {
        Self {
            // This limit is never reached, because the server refuses that many blocked requests.
            lanes: Lanes::new(2 * MAX_LOCKS),
            state: Mutex::default(),
            session_id: watch::Sender::new(0),
            wanted: Notify::new(),
        }
    }
}

impl Locks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the server's reply. `None`: it belongs to an ended session.
    fn apply_reply(
        &self,
        change: Change,
        session: u64,
        answer: LockAnswer,
    ) -> Option<Result<Arc<LockSession>, LockError>> {
        let mut state = self.state();
        if answer == LockAnswer::Stranger || *self.session_id.borrow() != session {
            return None;
        }
        Some(match answer {
            LockAnswer::Done => {
                let held = state.held.entry(change.of).or_default();
                held.ranges.set(change.range, change.mode);
                if change.mode.is_some() {
                    held.pid = change.pid;
                } else if held.ranges.is_empty() {
                    state.held.remove(&change.of);
                }
                Ok(state.session.clone())
            }
            LockAnswer::Conflict => Err(LockError::Conflict),
            LockAnswer::Deadlock => Err(LockError::Deadlock),
            LockAnswer::Full => Err(LockError::Full),
            _ => Err(LockError::Interrupted),
        })
    }
}

fn to_wire(of: LockOwner, range: LockRange, mode: Option<LockMode>, pid: u32) -> wire::FileLock {
    let mode = match mode {
        None => wire::LockMode::Unspecified,
        Some(LockMode::Shared) => wire::LockMode::Shared,
        Some(LockMode::Exclusive) => wire::LockMode::Exclusive,
    };
    wire::FileLock {
        inode_id: of.inode,
        whole: of.family == LockFamily::Flock,
        owner: of.owner,
        pid,
        first: range.first,
        last: range.last,
        mode: mode.into(),
    }
}

impl State {
    /// Every lock that is held.
    fn to_wire(&self) -> Vec<wire::FileLock> {
        let of_owner = self.held.iter().flat_map(|(of, held)| {
            held.ranges.iter().map(|(range, mode)| to_wire(*of, range, Some(mode), held.pid))
        });
        of_owner.collect()
    }
}

impl Change {
    /// Whether the request releases or downgrades a held lock, whatever its outcome.
    fn releases(&self, held: Option<&Held>) -> bool {
        let Some(held) = held else { return false };
        let of_range = |(range, mode): (LockRange, LockMode)| range.overlaps(self.range).then_some(mode);
        let mut had = held.ranges.iter().filter_map(of_range);
        match self.mode {
            None => had.next().is_some(),
            // flock(2) releases the old lock before it takes the new one.
            Some(mode) if self.of.family == LockFamily::Flock => had.any(|had| had != mode),
            Some(mode) => had.any(|had| mode < had),
        }
    }
}

impl Shared {
    /// Flushes this client's writes, so that the next lock holder sees them.
    async fn flush_before_unlock(&self, inode: u64) {
        if let Some(open) = self.find(inode)
            && open.has_dirty()
            && let Err(error) = open.flush().await
        {
            // The file's handles report the error. Other owners must not wait for the lock forever.
            tracing::warn!(inode, %error, "cannot flush the file before unlocking it; the next lock holder may miss these writes");
        }
    }

    /// Spawns a request and returns the receiver of its result.
    fn start_change(self: &Arc<Self>, change: Change, cancellation: CancellationToken) -> ResultReceiver {
        let (sender, receiver) = oneshot::channel();
        // Take the gate here, so that the client cannot quiesce between a request and the one that
        // undoes it.
        let (shared, awake) = (self.clone(), self.meta.gate.clone().try_read_owned());
        self.runtime.spawn(async move {
            let _awake = match awake {
                Ok(awake) => awake,
                Err(_) => shared.meta.gate.clone().read_owned().await,
            };
            shared.change_lock(change, cancellation, sender).await;
        });
        receiver
    }

    /// Runs a request until its outcome is known. `cancellation` fires when the caller stops
    /// waiting.
    async fn change_lock(
        self: Arc<Self>,
        change: Change,
        cancellation: CancellationToken,
        sender: oneshot::Sender<Result<Arc<LockSession>, LockError>>,
    ) {
        // An unlock is never cancelled.
        let cancellation = if change.mode.is_some() { cancellation } else { CancellationToken::new() };
        let mut sender = Some(sender);
        // False: the caller is gone, or already has a result.
        let mut respond = |result| sender.take().is_some_and(|sender| sender.send(result).is_ok());
        let is_release = change.releases(self.locks.state().held.get(&change.of));
        if is_release {
            self.flush_before_unlock(change.of.inode).await;
        }
        let converts = is_release && change.mode.is_some() && change.of.family == LockFamily::Flock;
        loop {
            let session = tokio::select! {
                session = self.session_id() => session,
                () = cancellation.cancelled() => {
                    respond(Err(LockError::Interrupted));
                    return;
                }
                () = self.stop.cancelled() => return,
            };
            let Some(session) = session else {
                respond(Err(timeout_error().into()));
                if change.mode.is_some() {
                    return;
                }
                continue;
            };
            if converts {
                self.locks.state().held.remove(&change.of);
            }
            let lane = self.locks.lanes.take().await;
            let (channel, sequence) = (lane.channel(), lane.sequence());
            let answer = loop {
                let cancel = cancellation.is_cancelled();
                let request = self.send_lock_request(change, session, (channel, sequence), cancel);
                let answer = tokio::select! {
                    answer = request => answer,
                    // Resend the request as a cancellation.
                    () = cancellation.cancelled(), if !cancel => continue,
                    () = self.stop.cancelled() => return,
                };
                match answer {
                    Ok(LockAnswer::Waits) => {}
                    Ok(answer) => break answer,
                    // The outcome is unknown. Release the caller, but retry until it is known.
                    Err(error @ FsError::GaveUp { .. }) => {
                        respond(Err(error.into()));
                        if change.mode.is_some() {
                            cancellation.cancel();
                        }
                    }
                    Err(error) => {
                        // The server rejected the request.
                        lane.answered();
                        respond(Err(error.into()));
                        return;
                    }
                }
            };
            lane.answered();
            let Some(result) = self.locks.apply_reply(change, session, answer) else {
                // A reply from an ended session is void.
                self.forget_session(session);
                continue;
            };
            let was_cancelled = matches!(result, Err(LockError::Interrupted));
            let has_lock = change.mode.is_some() && result.is_ok();
            let is_delivered = respond(result);
            if (has_lock && !is_delivered) || (converts && was_cancelled) {
                // The caller does not know that it holds the lock, or a conversion was cancelled
                // before the server released the old lock.
                let none = Change { mode: None, waits: false, ..change };
                drop(self.start_change(none, CancellationToken::new()));
            }
            return;
        }
    }

    async fn send_lock_request(
        &self,
        change: Change,
        session: u64,
        (channel, sequence): (u32, u64),
        cancel: bool,
    ) -> Result<LockAnswer, FsError> {
        let hold_ms = (self.options.call_timeout * 2 / 3).as_millis() as u32;
        let reply: LockReply = self
            .meta
            .ask("locking a file", method::LOCK, &Credentials::ROOT, |caller| LockRequest {
                caller: Some(wire::Caller { channel, sequence, ..caller }),
                tenure: session,
                lock: Some(to_wire(change.of, change.range, change.mode, change.pid)),
                waits: change.waits,
                hold_ms,
                cancel,
            })
            .await?;
        Ok(reply.answer())
    }
}

fn timeout_error() -> FsError {
    let message = "the metadata server does not respond".to_owned();
    FsError::Call { what: "locking a file".into(), kind: ErrorKind::Timeout, message }
}

impl Fs3 {
    async fn change_lock(
        &self,
        change: Change,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Arc<LockSession>, LockError> {
        let cancellation = CancellationToken::new();
        // Cancels the request if this future is dropped.
        let guard = cancellation.clone().drop_guard();
        let mut receiver = self.shared.start_change(change, cancellation);
        let closed = || Err(LockError::Interrupted);
        let received = tokio::select! {
            received = &mut receiver => Some(received),
            () = interrupted => None,
        };
        if let Some(received) = received {
            guard.disarm();
            return received.unwrap_or_else(|_| closed());
        }
        drop(guard);
        match tokio::time::timeout(CANCEL_TIMEOUT, receiver).await {
            Ok(Ok(result)) => result,
            _ => closed(),
        }
    }

    /// Whether the metadata server supports file locks. Servers of 0.1.0 do not.
    pub async fn offers_locks(&self) -> bool {
        let renew = |caller| wire::LockRenewRequest { caller: Some(caller), tenure: 0 };
        let what = "checking for file lock support";
        let reply: Result<wire::LockRenewReply, _> =
            self.shared.meta.ask(what, method::RENEW, &Credentials::ROOT, renew).await;
        !reply.is_err_and(|error| error.kind() == ErrorKind::Unsupported)
    }

    /// Takes or converts a lock. If `waits`, it blocks until the lock is free or `interrupted`
    /// resolves. The lock lasts as long as the returned session.
    pub async fn lock(
        &self,
        of: LockOwner,
        lock: FileLock,
        waits: bool,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Arc<LockSession>, LockError> {
        let FileLock { range, mode, pid } = lock;
        self.change_lock(Change { of, range, mode: Some(mode), pid, waits }, interrupted).await
    }

    /// Releases the owner's locks on this range.
    pub async fn unlock(&self, of: LockOwner, range: LockRange) -> Result<(), LockError> {
        let change = Change { of, range, mode: None, pid: 0, waits: false };
        if !change.releases(self.shared.locks.state().held.get(&of)) {
            return Ok(());
        }
        self.change_lock(change, std::future::pending()).await.map(drop)
    }

    /// Whether the owner has any lock on the file.
    pub fn holds_lock(&self, of: LockOwner) -> bool {
        self.shared.locks.state().held.contains_key(&of)
    }

    /// Releases all of the owner's locks on the file, when it exits or closes the file.
    pub async fn release_owner(&self, of: LockOwner) -> Result<(), LockError> {
        self.unlock(of, LockRange::ALL).await
    }

    /// A lock that conflicts with the given one, as for `F_GETLK`.
    pub async fn get_lock(&self, of: LockOwner, lock: FileLock) -> Result<Option<FileLock>, LockError> {
        let shared = &self.shared;
        let hold_ms = (shared.options.call_timeout * 2 / 3).as_millis() as u32;
        loop {
            let session = shared.session_id().await.ok_or_else(timeout_error)?;
            let reply: LockFindReply = shared
                .meta
                .ask("querying a file's locks", method::FIND, &Credentials::ROOT, |caller| LockFindRequest {
                    caller: Some(caller),
                    tenure: session,
                    lock: Some(to_wire(of, lock.range, Some(lock.mode), lock.pid)),
                    hold_ms,
                })
                .await?;
            match reply.answer() {
                LockAnswer::Waits => {}
                LockAnswer::Stranger => shared.forget_session(session),
                _ => {
                    let is_ours = reply.client_id == self.client_id();
                    return Ok(reply.lock.and_then(|found| {
                        let mode = match found.mode() {
                            wire::LockMode::Exclusive => LockMode::Exclusive,
                            _ => LockMode::Shared,
                        };
                        let pid = if is_ours { found.pid } else { 0 };
                        Some(FileLock { range: LockRange::new(found.first, found.last)?, mode, pid })
                    }));
                }
            }
        }
    }
}
