//! File locks that hold on all nodes. The meta server has them; this client keeps a list of what its programs hold, to
//! claim it after a restart of the server.
//!
//! * A lock is a task of its own, so that whoever asked may stop waiting for it at any moment: the task goes on until
//!   it knows what the server has made of the request.
//! * What was written to the file under a lock is published before the lock is given up: whoever gets it next finds
//!   that even if this node dies.
//! * While this client has locks it says every second that it lives. If it cannot, the server gives its locks on after
//!   a while; before that the [`Tenure`] of each is in doubt, and whoever writes under it must wait.

mod handover;
mod keeper;

use crate::lanes::Lanes;
use crate::shared::Shared;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{self as wire, LockAnswer, LockFindReply, LockFindRequest, LockReply, LockRequest};
use firefly_proto::methods::locks as method;
use firefly_types::ErrorKind;
pub use fs3_core::locks::{Family as LockFamily, Mode as LockMode, Range as LockRange};
use fs3_core::locks::{MOST_LOCKS, Ranges};
pub(crate) use handover::LocksState;
pub use keeper::Tenure;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// How long a program that was interrupted may wait to hear whether it has got the lock at the last moment.
const LAST_MOMENT: Duration = Duration::from_secs(2);

/// Whose locks on what.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LockOwner {
    /// The file.
    pub inode: u64,
    /// Of flock(2) or of fcntl(2).
    pub family: LockFamily,
    /// The process or open file, by any number that is its own within this client.
    pub owner: u64,
}

/// A lock that somebody wants or has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileLock {
    /// Which bytes.
    pub range: LockRange,
    pub mode: LockMode,
    /// The process; 0 if it is on another node.
    pub pid: u32,
}

/// Why there is no lock.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LockError {
    /// Another owner has one that conflicts.
    #[error("cannot lock the file: another owner holds a conflicting lock")]
    Taken,
    /// Waiting would never end.
    #[error("cannot lock the file: waiting for the lock would deadlock")]
    Deadlock,
    /// Over the limit.
    #[error("cannot lock the file: the limit of {MOST_LOCKS} locks per file or per node is reached")]
    Full,
    /// Whoever asked does not want it any more.
    #[error("interrupted")]
    Interrupted,
    /// The server cannot be asked.
    #[error(transparent)]
    Failed(#[from] FsError),
}

impl LockError {
    /// The errno (Linux numbers) that a program gets.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Taken => 11,      // EAGAIN
            Self::Deadlock => 35,   // EDEADLK
            Self::Full => 37,       // ENOLCK
            Self::Interrupted => 4, // EINTR
            // EAGAIN would say that somebody has the lock.
            Self::Failed(error) if error.kind().is_retryable() => 5, // EIO
            Self::Failed(error) => error.kind().errno(),
        }
    }
}

pub(crate) struct Locks {
    lanes: Lanes,
    state: Mutex<State>,
    /// The server's number for our tenure; 0: none at present.
    tenure: watch::Sender<u64>,
    /// Rung for the keeper: somebody needs a tenure.
    wanted: Notify,
}

#[derive(Default)]
struct State {
    held: HashMap<LockOwner, Held>,
    /// Of everything in `held`.
    tenure: Arc<Tenure>,
    is_kept: bool,
    /// How often this client has tried to join, and what the server answered last.
    joins: u64,
    last_tenure: u64,
    lapse_ms: u32,
}

#[derive(Default)]
struct Held {
    pid: u32,
    ranges: Ranges,
}

/// What is asked of the server.
#[derive(Clone, Copy)]
struct Change {
    of: LockOwner,
    range: LockRange,
    /// `None` gives it up.
    mode: Option<LockMode>,
    pid: u32,
    waits: bool,
}

type Told = oneshot::Receiver<Result<Arc<Tenure>, LockError>>;

impl Default for Locks {
    fn default() -> Self {
        Self {
            // Never the limit: the server refuses more waiting requests than this.
            lanes: Lanes::new(2 * MOST_LOCKS),
            state: Mutex::default(),
            tenure: watch::Sender::new(0),
            wanted: Notify::new(),
        }
    }
}

impl Locks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes down what the server has answered. `None` if that is void.
    fn note(
        &self,
        change: Change,
        tenure: u64,
        answer: LockAnswer,
    ) -> Option<Result<Arc<Tenure>, LockError>> {
        let mut state = self.state();
        if answer == LockAnswer::Stranger || *self.tenure.borrow() != tenure {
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
                Ok(state.tenure.clone())
            }
            LockAnswer::Conflict => Err(LockError::Taken),
            LockAnswer::Deadlock => Err(LockError::Deadlock),
            LockAnswer::Full => Err(LockError::Full),
            _ => Err(LockError::Interrupted),
        })
    }
}

fn on_wire(of: LockOwner, range: LockRange, mode: Option<LockMode>, pid: u32) -> wire::FileLock {
    let mode = match mode {
        None => wire::LockMode::Unspecified,
        Some(LockMode::Shared) => wire::LockMode::Shared,
        Some(LockMode::Exclusive) => wire::LockMode::Exclusive,
    };
    wire::FileLock {
        inode_id: of.inode,
        whole: of.family == LockFamily::Whole,
        owner: of.owner,
        pid,
        first: range.first,
        last: range.last,
        mode: mode.into(),
    }
}

impl State {
    /// Every lock that is held.
    fn on_wire(&self) -> Vec<wire::FileLock> {
        let of_owner = self.held.iter().flat_map(|(of, held)| {
            held.ranges.iter().map(|(range, mode)| on_wire(*of, range, Some(mode), held.pid))
        });
        of_owner.collect()
    }
}

impl Change {
    /// The change takes something from what the owner has, whatever comes of it.
    fn loses(&self, held: Option<&Held>) -> bool {
        let Some(held) = held else { return false };
        let of_range = |(range, mode): (LockRange, LockMode)| range.overlaps(self.range).then_some(mode);
        let mut had = held.ranges.iter().filter_map(of_range);
        match self.mode {
            None => had.next().is_some(),
            // flock(2) lets go of the lock that it has before it takes another one.
            Some(mode) if self.of.family == LockFamily::Whole => had.any(|had| had != mode),
            Some(mode) => had.any(|had| mode < had),
        }
    }
}

impl Shared {
    /// Publishes what this client has written to the file, for whoever gets the lock next.
    async fn publish_for_next(&self, inode: u64) {
        if let Some(open) = self.find(inode)
            && open.has_dirty()
            && let Err(error) = open.flush().await
        {
            // The file's own handles report it; others must not wait for the lock for ever.
            tracing::warn!(inode, %error, "cannot flush the file before unlocking it; the next lock holder may miss these writes");
        }
    }

    /// Has a change made; what comes of it is sent back.
    fn start_change(self: &Arc<Self>, change: Change, unwanted: CancellationToken) -> Told {
        let (told, hears) = oneshot::channel();
        // Taken here, so that the client does not rest between a change and the one that undoes it.
        let (shared, awake) = (self.clone(), self.meta.gate.clone().try_read_owned());
        self.runtime.spawn(async move {
            let _awake = match awake {
                Ok(awake) => awake,
                Err(_) => shared.meta.gate.clone().read_owned().await,
            };
            shared.change_lock(change, unwanted, told).await;
        });
        hears
    }

    /// What the server makes of a change. `unwanted` fires when nobody wants it any more.
    async fn change_lock(
        self: Arc<Self>,
        change: Change,
        unwanted: CancellationToken,
        told: oneshot::Sender<Result<Arc<Tenure>, LockError>>,
    ) {
        // What is to be given up goes, whoever waits for it.
        let unwanted = if change.mode.is_some() { unwanted } else { CancellationToken::new() };
        let mut told = Some(told);
        // False: nobody listens any more, or has been told something else.
        let mut tell = |result| told.take().is_some_and(|told| told.send(result).is_ok());
        let lets_go = change.loses(self.locks.state().held.get(&change.of));
        if lets_go {
            self.publish_for_next(change.of.inode).await;
        }
        let converts = lets_go && change.mode.is_some() && change.of.family == LockFamily::Whole;
        loop {
            let tenure = tokio::select! {
                tenure = self.tenure_number() => tenure,
                () = unwanted.cancelled() => {
                    tell(Err(LockError::Interrupted));
                    return;
                }
                () = self.stop.cancelled() => return,
            };
            let Some(tenure) = tenure else {
                tell(Err(no_answer().into()));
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
                let cancel = unwanted.is_cancelled();
                let asked = self.ask_for_lock(change, tenure, (channel, sequence), cancel);
                let answer = tokio::select! {
                    answer = asked => answer,
                    // Asks again, to cancel.
                    () = unwanted.cancelled(), if !cancel => continue,
                    () = self.stop.cancelled() => return,
                };
                match answer {
                    Ok(LockAnswer::Waits) => {}
                    Ok(answer) => break answer,
                    // The server may or may not have done it: nobody is kept waiting, but it must be known.
                    Err(error @ FsError::GaveUp { .. }) => {
                        tell(Err(error.into()));
                        if change.mode.is_some() {
                            unwanted.cancel();
                        }
                    }
                    Err(error) => {
                        // It was refused.
                        lane.answered();
                        tell(Err(error.into()));
                        return;
                    }
                }
            };
            lane.answered();
            let Some(result) = self.locks.note(change, tenure, answer) else {
                // What it answered under a tenure that is over is void.
                self.tenure_over(tenure);
                continue;
            };
            let was_cancelled = matches!(result, Err(LockError::Interrupted));
            let has_lock = change.mode.is_some() && result.is_ok();
            let is_known = tell(result);
            if (has_lock && !is_known) || (converts && was_cancelled) {
                // Nobody knows of the lock; or the request was cancelled before the server let go of the old one.
                let none = Change { mode: None, waits: false, ..change };
                drop(self.start_change(none, CancellationToken::new()));
            }
            return;
        }
    }

    async fn ask_for_lock(
        &self,
        change: Change,
        tenure: u64,
        (channel, sequence): (u32, u64),
        cancel: bool,
    ) -> Result<LockAnswer, FsError> {
        let hold_ms = (self.options.call_timeout * 2 / 3).as_millis() as u32;
        let reply: LockReply = self
            .meta
            .ask("locking a file", method::LOCK, &Credentials::ROOT, |caller| LockRequest {
                caller: Some(wire::Caller { channel, sequence, ..caller }),
                tenure,
                lock: Some(on_wire(change.of, change.range, change.mode, change.pid)),
                waits: change.waits,
                hold_ms,
                cancel,
            })
            .await?;
        Ok(reply.answer())
    }
}

fn no_answer() -> FsError {
    let message = "the metadata server does not respond".to_owned();
    FsError::Call { what: "locking a file".into(), kind: ErrorKind::Timeout, message }
}

impl Fs3 {
    async fn change_lock(
        &self,
        change: Change,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Arc<Tenure>, LockError> {
        let unwanted = CancellationToken::new();
        // Also if this future is dropped.
        let guard = unwanted.clone().drop_guard();
        let mut hears = self.shared.start_change(change, unwanted);
        let closed = || Err(LockError::Interrupted);
        let heard = tokio::select! {
            heard = &mut hears => Some(heard),
            () = interrupted => None,
        };
        if let Some(heard) = heard {
            guard.disarm();
            return heard.unwrap_or_else(|_| closed());
        }
        drop(guard);
        match tokio::time::timeout(LAST_MOMENT, hears).await {
            Ok(Ok(result)) => result,
            _ => closed(),
        }
    }

    /// Whether the meta server has locks. One of the first release has none.
    pub async fn offers_locks(&self) -> bool {
        let renew = |caller| wire::LockRenewRequest { caller: Some(caller), tenure: 0 };
        let what = "checking for file lock support";
        let reply: Result<wire::LockRenewReply, _> =
            self.shared.meta.ask(what, method::RENEW, &Credentials::ROOT, renew).await;
        !reply.is_err_and(|error| error.kind() == ErrorKind::Unsupported)
    }

    /// Takes a lock, or changes the one that the owner has. `waits`: until it is free, or `interrupted` resolves.
    /// The lock lasts as long as the tenure that this returns.
    pub async fn lock(
        &self,
        of: LockOwner,
        lock: FileLock,
        waits: bool,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Arc<Tenure>, LockError> {
        let FileLock { range, mode, pid } = lock;
        self.change_lock(Change { of, range, mode: Some(mode), pid, waits }, interrupted).await
    }

    /// Gives up what the owner has of these bytes.
    pub async fn unlock(&self, of: LockOwner, range: LockRange) -> Result<(), LockError> {
        let change = Change { of, range, mode: None, pid: 0, waits: false };
        if !change.loses(self.shared.locks.state().held.get(&of)) {
            return Ok(());
        }
        self.change_lock(change, std::future::pending()).await.map(drop)
    }

    /// Whether the owner has any lock on the file.
    pub fn holds_lock(&self, of: LockOwner) -> bool {
        self.shared.locks.state().held.contains_key(&of)
    }

    /// Gives up everything that the owner has: it ends, or closes the file.
    pub async fn release_owner(&self, of: LockOwner) -> Result<(), LockError> {
        self.unlock(of, LockRange::ALL).await
    }

    /// The lock that keeps the owner from having this one now.
    pub async fn get_lock(&self, of: LockOwner, lock: FileLock) -> Result<Option<FileLock>, LockError> {
        let shared = &self.shared;
        let hold_ms = (shared.options.call_timeout * 2 / 3).as_millis() as u32;
        loop {
            let tenure = shared.tenure_number().await.ok_or_else(no_answer)?;
            let reply: LockFindReply = shared
                .meta
                .ask("querying a file's locks", method::FIND, &Credentials::ROOT, |caller| LockFindRequest {
                    caller: Some(caller),
                    tenure,
                    lock: Some(on_wire(of, lock.range, Some(lock.mode), lock.pid)),
                    hold_ms,
                })
                .await?;
            match reply.answer() {
                LockAnswer::Waits => {}
                LockAnswer::Stranger => shared.tenure_over(tenure),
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
