//! The fence: refusals after the loss of changes that programs were told had succeeded.
//!
//! A program's next change may depend on a lost one: a `done` marker on a rename, or anything on a lock directory. So
//! a loss makes changes fail for a while. The program then runs into an error, and so do its cleanup handlers.

use crate::{FsError, clock};
use firefly_types::{ErrorKind, Nanos, lock};
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::futures::TaskLocalFuture;

/// How long changes keep failing after the first error.
const FENCE_TIME: Duration = Duration::from_secs(5);

tokio::task_local! {
    static THREAD: u32;
}

/// The caller of an operation, for clients that serve several programs. If a deferred change is lost, the fence stays up
/// for the caller's session until that has got an error.
#[derive(Clone, Copy)]
pub struct CallingThread(pub u32);

impl CallingThread {
    /// The caller of the running operation. 0: unknown.
    pub fn current() -> Self {
        Self(THREAD.try_with(|thread| *thread).unwrap_or(0))
    }

    /// Runs an operation on behalf of the thread.
    pub fn run<F: Future>(self, operation: F) -> TaskLocalFuture<u32, F> {
        THREAD.scope(self.0, operation)
    }

    /// As [`CallingThread::run`], for an operation that does not wait.
    pub fn call<T>(self, operation: impl FnOnce() -> T) -> T {
        THREAD.sync_scope(self.0, operation)
    }
}

/// 0: the thread is unknown or has exited.
fn session_of(thread: i32) -> i32 {
    // SAFETY: it only takes a number.
    if thread > 0 { unsafe { libc::getsid(thread) }.max(0) } else { 0 }
}

/// What a fence stops.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Fenced {
    /// Every change.
    Node,
    /// The changes of one session, which includes the commands of a script. All unknown callers share session 0.
    Session(i32),
    /// Changes in a directory. The first read fails too.
    Directory(u64),
    /// The removal of a name whose creation was lost. It may be another node's lock by now.
    Name(u64, Vec<u8>),
}

impl Fenced {
    pub(crate) fn caller() -> Self {
        Self::Session(session_of(CallingThread::current().0 as i32))
    }
}

#[derive(Default)]
pub(crate) struct Fence {
    /// Saves the lock while there are no entries.
    is_raised: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When each ends. `None`: it has caused no error yet.
    entries: HashMap<Fenced, Option<Nanos>>,
    /// The description of the last loss.
    loss: String,
    /// The first loss that no sync has reported, with the names that were to be created.
    unsynced: Option<String>,
    lost_names: Vec<Fenced>,
}

fn error(loss: &str) -> FsError {
    FsError::invalid(ErrorKind::Internal, format!("{loss}; check the files, and repeat the lost changes"))
}

impl Fence {
    /// Records a loss. Without entries, only the next sync reports it.
    pub(crate) fn raise(&self, loss: String, entries: Vec<Fenced>) {
        tracing::error!("{}", error(&loss));
        let (mut state, until) = (lock(&self.state), clock::now().after(FENCE_TIME));
        state.unsynced.get_or_insert_with(|| loss.clone());
        if entries.is_empty() {
            return;
        }
        (state.loss, state.lost_names) = (loss, Vec::new());
        for entry in entries {
            match entry {
                Fenced::Name(..) => state.lost_names.push(entry),
                // Programs that have lost nothing must not meet it hours later.
                Fenced::Node => drop(state.entries.insert(entry, Some(until))),
                _ => drop(state.entries.insert(entry, None)),
            }
        }
        self.is_raised.store(true, Ordering::Release);
    }

    /// Fails if the caller may not make a change that affects these directories and names.
    pub(crate) fn check<I: IntoIterator<Item = Fenced>>(
        &self,
        affected: impl FnOnce() -> I,
    ) -> Result<(), FsError> {
        if !self.is_raised.load(Ordering::Acquire) {
            return Ok(());
        }
        let (mut state, now, mut is_refused) = (lock(&self.state), clock::now(), false);
        for entry in [Fenced::Node, Fenced::caller()].into_iter().chain(affected()) {
            match state.entries.get_mut(&entry).map(|until| *until.get_or_insert(now.after(FENCE_TIME))) {
                Some(until) if now < until => is_refused = true,
                _ => drop(state.entries.remove(&entry)),
            }
        }
        self.is_raised.store(!state.entries.is_empty(), Ordering::Release);
        if is_refused { Err(error(&state.loss)) } else { Ok(()) }
    }

    /// Fails if a change in the directory was lost, and no operation there has reported it.
    pub(crate) fn report(&self, dir: u64) -> Result<(), FsError> {
        if !self.is_raised.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut state = lock(&self.state);
        let Some(until @ None) = state.entries.get_mut(&Fenced::Directory(dir)) else { return Ok(()) };
        *until = Some(clock::now().after(FENCE_TIME));
        Err(error(&state.loss))
    }

    /// Reports what was lost since the last call, or what the caller has lost. Only other sessions stay fenced.
    pub(crate) fn sync(&self) -> Result<(), FsError> {
        let (State { entries, loss, unsynced, lost_names }, until) =
            (&mut *lock(&self.state), clock::now().after(FENCE_TIME));
        let is_new_to_caller = !entries.is_empty() && entries.remove(&Fenced::caller()) == Some(None);
        let Some(loss) = unsynced.take().or_else(|| is_new_to_caller.then(|| loss.clone())) else {
            return Ok(());
        };
        entries.retain(|entry, _| matches!(entry, Fenced::Session(_)));
        entries.extend(lost_names.iter().map(|name| (name.clone(), Some(until))));
        self.is_raised.store(!entries.is_empty(), Ordering::Release);
        Err(error(&loss))
    }
}
