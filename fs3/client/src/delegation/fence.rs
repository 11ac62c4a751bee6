//! The fence: refusals after the loss of changes that programs were told had succeeded.
//!
//! A program's next change may depend on a lost one: a `done` marker on a rename, or anything on a lock directory. So
//! a loss makes the changes of its session fail for a while. The program then runs into an error, and so do its cleanup
//! handlers. The same holds for sessions that have seen a lost change. All others continue.

use crate::{FsError, clock};
use firefly_proto::meta::Name;
use firefly_types::{ErrorKind, Nanos, lock};
use std::collections::HashMap;
use std::fs::DirEntry;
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

/// Whether the session has a process. Until it has none, its ID is not reused.
fn session_exists(id: i32) -> bool {
    let is_member =
        |entry: DirEntry| entry.file_name().to_string_lossy().parse().is_ok_and(|pid| session_of(pid) == id);
    session_of(id) == id || std::fs::read_dir("/proc").ok().is_none_or(|all| all.flatten().any(is_member))
}

/// What a fence stops.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Fenced {
    /// The changes of unknown callers, such as the writeback of a shared mapping. They may belong to a fenced session.
    Unknown,
    /// The changes of one session, which includes the commands of a script. All unknown callers share session 0.
    Session(i32),
    /// Changes in a directory. The first read fails too.
    Directory(u64),
    /// The removal of a name whose creation was lost. It may be another node's lock by now.
    Name(u64, Vec<u8>),
}

impl Fenced {
    pub(crate) const NO_SESSION: Self = Self::Session(0);

    pub(crate) fn caller() -> Self {
        Self::Session(session_of(CallingThread::current().0 as i32))
    }
}

#[derive(Default)]
pub(crate) struct Fence {
    /// Saves the lock while there are no entries.
    is_raised: AtomicBool,
    /// A caller is fenced. A directory can stay fenced for ever, which must not slow writes down.
    stops_writes: AtomicBool,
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
    lost_names: Vec<Name>,
}

/// The fence in the state of a handover.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FenceState {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<EntryState>,
    #[prost(string, tag = "2")]
    loss: String,
    #[prost(string, optional, tag = "3")]
    unsynced: Option<String>,
    #[prost(message, repeated, tag = "4")]
    lost_names: Vec<Name>,
}

/// A [`Fenced`], and its end. Without a session or a directory, it is [`Fenced::Unknown`].
#[derive(Clone, PartialEq, prost::Message)]
struct EntryState {
    #[prost(int32, optional, tag = "1")]
    session: Option<i32>,
    #[prost(uint64, optional, tag = "2")]
    directory: Option<u64>,
    #[prost(bytes, optional, tag = "3")]
    name: Option<Vec<u8>>,
    #[prost(uint32, optional, tag = "4")]
    remaining_ms: Option<u32>,
}

fn error(loss: &str) -> FsError {
    FsError::invalid(ErrorKind::Internal, format!("{loss}; check the files, and repeat the lost changes"))
}

impl Fence {
    fn update_flags(&self, entries: &HashMap<Fenced, Option<Nanos>>) {
        self.is_raised.store(!entries.is_empty(), Ordering::Release);
        let stops_writes = entries.keys().any(|entry| matches!(entry, Fenced::Unknown | Fenced::Session(_)));
        self.stops_writes.store(stops_writes, Ordering::Release);
    }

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
                Fenced::Name(parent, name) => state.lost_names.push(Name { parent, name }),
                // Programs that have lost nothing must not meet it hours later.
                Fenced::Unknown => drop(state.entries.insert(entry, Some(until))),
                _ => drop(state.entries.insert(entry, None)),
            }
        }
        self.update_flags(&state.entries);
    }

    /// Fails if the caller may not write to a file.
    pub(crate) fn check_write(&self) -> Result<(), FsError> {
        if self.stops_writes.load(Ordering::Acquire) { self.check(|| []) } else { Ok(()) }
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
        let caller = Fenced::caller();
        let unknown = (caller == Fenced::NO_SESSION).then_some(Fenced::Unknown);
        for entry in unknown.into_iter().chain([caller]).chain(affected()) {
            let until =
                state.entries.get_mut(&entry).map(|until| *until.get_or_insert(now.after(FENCE_TIME)));
            is_refused |= until.is_some_and(|until| now < until);
        }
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
        let names = lost_names.iter().map(|lost| Fenced::Name(lost.parent, lost.name.clone()));
        entries.extend(names.map(|name| (name, Some(until))));
        self.update_flags(entries);
        Err(error(&loss))
    }

    /// The error of the next [`Fence::sync`] by any caller.
    pub(crate) fn unsynced(&self) -> Result<(), FsError> {
        lock(&self.state).unsynced.as_deref().map(error).map_or(Ok(()), Err)
    }

    /// Drops the entries that have expired, and those of sessions that have ended. Call it periodically.
    pub(crate) fn prune(&self) {
        if !self.is_raised.load(Ordering::Acquire) {
            return;
        }
        let session = |entry: &Fenced| if let Fenced::Session(id @ 1..) = entry { Some(*id) } else { None };
        let mut ended: Vec<i32> = lock(&self.state).entries.keys().filter_map(session).collect();
        // Without the lock, because this may list all processes.
        ended.retain(|id| !session_exists(*id));
        let (entries, now) = (&mut lock(&self.state).entries, clock::now());
        entries.retain(|entry, until| {
            until.is_none_or(|until| now < until) && session(entry).is_none_or(|id| !ended.contains(&id))
        });
        self.update_flags(entries);
    }

    pub(crate) fn export(&self) -> FenceState {
        let (State { entries, loss, unsynced, lost_names }, now) = (&*lock(&self.state), clock::now());
        let export = |(entry, until): (&Fenced, &Option<Nanos>)| {
            let (session, directory, name) = match entry.clone() {
                Fenced::Unknown => (None, None, None),
                Fenced::Session(id) => (Some(id), None, None),
                Fenced::Directory(dir) => (None, Some(dir), None),
                Fenced::Name(dir, name) => (None, Some(dir), Some(name)),
            };
            let remaining_ms = until.map(|until| until.since(now).as_millis() as u32);
            EntryState { session, directory, name, remaining_ms }
        };
        let entries = entries.iter().map(export).collect();
        FenceState { entries, loss: loss.clone(), unsynced: unsynced.clone(), lost_names: lost_names.clone() }
    }

    pub(crate) fn inherit(&self, FenceState { entries, loss, unsynced, lost_names }: FenceState) {
        let restore = |EntryState { session, directory, name, remaining_ms }| {
            let entry = match (directory, name) {
                (Some(dir), Some(name)) => Fenced::Name(dir, name),
                (Some(dir), None) => Fenced::Directory(dir),
                (None, _) => session.map_or(Fenced::Unknown, Fenced::Session),
            };
            (entry, remaining_ms.map(|ms| clock::now().after(Duration::from_millis(ms.into()))))
        };
        let mut state = lock(&self.state);
        *state = State { entries: entries.into_iter().map(restore).collect(), loss, unsynced, lost_names };
        self.update_flags(&state.entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    fn entries(fence: &Fence) -> Vec<Fenced> {
        fence.prune();
        lock(&fence.state).entries.keys().cloned().collect()
    }

    #[test]
    fn a_session_stays_fenced_until_its_last_process_exits() {
        // The leader exits at once, and leaves a process that ends with its input.
        let mut command = Command::new("setsid");
        let mut leader =
            command.args(["sh", "-c", "exec 3<&0; cat <&3 &"]).stdin(Stdio::piped()).spawn().unwrap();
        let input = leader.stdin.take();
        leader.wait().unwrap();
        let (fence, session) = (Fence::default(), Fenced::Session(leader.id() as i32));
        fence.raise("loss".into(), vec![session.clone()]);
        assert!(entries(&fence) == [session]);
        drop(input);
        assert!((0..2000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            entries(&fence).is_empty()
        }));
    }

    #[test]
    fn an_unused_directory_keeps_its_report_but_leaves_the_write_path() {
        let fence = Fence::default();
        fence.raise("loss".into(), vec![Fenced::Unknown, Fenced::Directory(7)]);
        assert!(fence.check_write().is_err());
        lock(&fence.state).entries.insert(Fenced::Unknown, Some(Nanos::ZERO));
        assert!(entries(&fence) == [Fenced::Directory(7)] && !fence.stops_writes.load(Ordering::Acquire));
        assert!(fence.report(7).is_err());
    }

    #[test]
    fn a_handover_keeps_every_kind_of_entry() {
        let hand_over = |old: Fence| {
            let new = Fence::default();
            new.inherit(old.export());
            new
        };
        let (fence, name) = (Fence::default(), || Fenced::Name(7, b"lock".to_vec()));
        fence.raise("loss".into(), vec![Fenced::Unknown, Fenced::Session(5), Fenced::Directory(7), name()]);
        let fence = hand_over(fence);
        assert!(fence.check_write().is_err() && fence.report(7).is_err() && fence.sync().is_err());
        let fence = hand_over(fence);
        assert!(fence.check_write().is_ok() && fence.check(|| [name()]).is_err());
        assert_eq!(lock(&fence.state).entries[&Fenced::Session(5)], None);
    }
}
