//! Cluster-wide file locks. The metadata server owns the lock table, and the client records its own locks.
//!
//! * **Grants:** `flock` and `fcntl` locks, all in one [`LockSession`].
//! * **Expires:** when the session's renewals, one per second, keep failing. Before the server grants the locks to
//!   others, the session stops being valid and I/O under its locks must wait.
//! * **Recalled by:** nothing. Writes are flushed before a lock is released, so the next holder sees them even if this
//!   node crashes.
//! * **Failover:** the client reclaims its locks during the new leader's grace period.
//!
//! Each request runs in its own task, so the caller may stop waiting at any time. The task continues until it knows
//! the outcome.

mod handover;
mod session;

use crate::FsError;
use crate::connection::Connection;
use crate::lanes::Lanes;
use firefly_proto::meta::{self as wire, LockAnswer, LockFindReply, LockFindRequest, LockReply, LockRequest};
use firefly_proto::methods::locks as method;
use firefly_types::{ErrorKind, lock};
pub use fs3_core::locks::{Family as LockFamily, Mode as LockMode, Range as LockRange};
use fs3_core::locks::{MAX_LOCKS, Ranges};
pub(crate) use handover::LocksState;
pub use session::LockSession;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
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

impl FileLock {
    /// The `pid` of a lock that a node holds for all its processes. Other nodes see it too.
    pub const WHOLE_NODE: u32 = u32::MAX;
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
    connection: Arc<Connection>,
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
pub(crate) struct Change {
    pub(crate) of: LockOwner,
    pub(crate) range: LockRange,
    /// `None` unlocks.
    pub(crate) mode: Option<LockMode>,
    pub(crate) pid: u32,
    pub(crate) waits: bool,
}

type ResultReceiver = oneshot::Receiver<Result<Arc<LockSession>, LockError>>;

/// The client's open files.
pub(crate) trait OpenFiles: Send + Sync + 'static {
    /// Flushes this client's writes, so that the next lock holder sees them.
    fn flush_before_unlock(&self, inode: u64) -> impl Future<Output = ()> + Send;
}

impl Locks {
    pub(crate) fn new(connection: Arc<Connection>) -> Arc<Self> {
        // This limit is never reached, because the server refuses that many blocked requests.
        let (lanes, session_id) = (Lanes::new(2 * MAX_LOCKS), watch::Sender::new(0));
        Arc::new(Self { connection, lanes, state: Mutex::default(), session_id, wanted: Notify::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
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

impl Locks {
    /// Spawns a request and returns the receiver of its result.
    fn start_change(
        self: &Arc<Self>,
        files: Arc<impl OpenFiles>,
        change: Change,
        cancellation: CancellationToken,
    ) -> ResultReceiver {
        let (sender, receiver) = oneshot::channel();
        // Take the gate here, so that the client cannot quiesce between a request and the one that
        // undoes it.
        let (locks, awake) = (self.clone(), self.connection.gate.clone().try_read_owned());
        self.connection.runtime.spawn(async move {
            let _awake = match awake {
                Ok(awake) => awake,
                Err(_) => locks.connection.gate.clone().read_owned().await,
            };
            locks.run_change(files, change, cancellation, sender).await;
        });
        receiver
    }

    /// Runs a request until its outcome is known. `cancellation` fires when the caller stops
    /// waiting.
    async fn run_change(
        self: Arc<Self>,
        files: Arc<impl OpenFiles>,
        change: Change,
        cancellation: CancellationToken,
        sender: oneshot::Sender<Result<Arc<LockSession>, LockError>>,
    ) {
        // An unlock is never cancelled.
        let cancellation = if change.mode.is_some() { cancellation } else { CancellationToken::new() };
        let mut sender = Some(sender);
        // False: the caller is gone, or already has a result.
        let mut respond = |result| sender.take().is_some_and(|sender| sender.send(result).is_ok());
        let is_release = self.is_release(change);
        if is_release {
            files.flush_before_unlock(change.of.inode).await;
        }
        let converts = is_release && change.mode.is_some() && change.of.family == LockFamily::Flock;
        loop {
            let session = tokio::select! {
                session = self.session_id() => session,
                () = cancellation.cancelled() => {
                    respond(Err(LockError::Interrupted));
                    return;
                }
                () = self.connection.stop.cancelled() => return,
            };
            let Some(session) = session else {
                respond(Err(timeout_error().into()));
                if change.mode.is_some() {
                    return;
                }
                continue;
            };
            if converts {
                self.state().held.remove(&change.of);
            }
            let lane = self.lanes.take().await;
            let (channel, sequence) = (lane.channel(), lane.sequence());
            let answer = loop {
                let cancel = cancellation.is_cancelled();
                let request = self.send_lock_request(change, session, (channel, sequence), cancel);
                let answer = tokio::select! {
                    answer = request => answer,
                    // Resend the request as a cancellation.
                    () = cancellation.cancelled(), if !cancel => continue,
                    () = self.connection.stop.cancelled() => return,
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
            let Some(result) = self.apply_reply(change, session, answer) else {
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
                drop(self.start_change(files, none, CancellationToken::new()));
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
        let request = |caller| LockRequest {
            caller: Some(wire::Caller { channel, sequence, ..caller }),
            tenure: session,
            lock: Some(to_wire(change.of, change.range, change.mode, change.pid)),
            waits: change.waits,
            hold_ms: self.long_poll_ms(),
            cancel,
        };
        let reply: LockReply = self.connection.ask("locking a file", method::LOCK, request).await?;
        Ok(reply.answer())
    }

    /// How long the server may delay its reply to a blocked request.
    fn long_poll_ms(&self) -> u32 {
        (self.connection.timeout * 2 / 3).as_millis() as u32
    }

    /// Sends a request, and waits for its result or until `interrupted` resolves.
    pub(crate) async fn change(
        self: &Arc<Self>,
        files: Arc<impl OpenFiles>,
        change: Change,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Arc<LockSession>, LockError> {
        let cancellation = CancellationToken::new();
        // Cancels the request if this future is dropped.
        let guard = cancellation.clone().drop_guard();
        let mut receiver = self.start_change(files, change, cancellation);
        let received = tokio::select! {
            received = &mut receiver => {
                guard.disarm();
                received.ok()
            }
            () = interrupted => {
                drop(guard);
                tokio::time::timeout(CANCEL_TIMEOUT, receiver).await.ok().and_then(Result::ok)
            }
        };
        received.unwrap_or(Err(LockError::Interrupted))
    }

    pub(crate) fn holds(&self, of: LockOwner) -> bool {
        self.state().held.contains_key(&of)
    }

    /// Whether the request releases or downgrades a held lock, whatever its outcome.
    pub(crate) fn is_release(&self, change: Change) -> bool {
        let state = self.state();
        let Some(held) = state.held.get(&change.of) else { return false };
        let mut had = held.ranges.iter().filter(|(range, _)| range.overlaps(change.range));
        match change.mode {
            None => had.next().is_some(),
            // flock(2) releases the old lock before it takes the new one.
            Some(mode) if change.of.family == LockFamily::Flock => had.any(|(_, had)| had != mode),
            Some(mode) => had.any(|(_, had)| mode < had),
        }
    }

    /// A lock that conflicts with the given one.
    pub(crate) async fn find(
        self: &Arc<Self>,
        of: LockOwner,
        lock: FileLock,
    ) -> Result<Option<FileLock>, LockError> {
        let (lock, hold_ms) = (Some(to_wire(of, lock.range, Some(lock.mode), lock.pid)), self.long_poll_ms());
        let reply = loop {
            let session = self.session_id().await.ok_or_else(timeout_error)?;
            let request = |caller| LockFindRequest { caller: Some(caller), tenure: session, lock, hold_ms };
            let reply: LockFindReply =
                self.connection.ask("querying a file's locks", method::FIND, request).await?;
            match reply.answer() {
                LockAnswer::Waits => {}
                LockAnswer::Stranger => self.forget_session(session),
                _ => break reply,
            }
        };
        Ok(reply.lock.and_then(|found| {
            let mode = match found.mode() {
                wire::LockMode::Exclusive => LockMode::Exclusive,
                _ => LockMode::Shared,
            };
            let is_local = reply.client_id == self.connection.session.client_id;
            let pid = if is_local || found.pid == FileLock::WHOLE_NODE { found.pid } else { 0 };
            Some(FileLock { range: LockRange::new(found.first, found.last)?, mode, pid })
        }))
    }
}

fn timeout_error() -> FsError {
    let message = "the metadata server does not respond".to_owned();
    FsError::Call { what: "locking a file".into(), kind: ErrorKind::Timeout, message }
}
