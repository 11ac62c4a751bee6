//! Directory delegations: the right to acknowledge changes in a directory before they are committed.
//!
//! A client acquires a delegation after many changes in one directory (`HoldNames`), and the directories that it
//! creates there inherit it. [`crate::delegation::deferred`] has the operations.
//!
//! The metadata server has the holder commit before another client reads the directory, and recalls the
//! delegation before another client changes it. So the delay is not observable.

pub(crate) mod deferred;
pub(crate) mod deferred_attrs;
pub(crate) mod fence;
pub(crate) mod journal;
pub(crate) mod staging;

use crate::cache::changes::Scope;
use crate::delegation::fence::Fenced;
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::shared::Shared;
use crate::{Credentials, FsError, lease};
use firefly_proto::meta::{HoldNamesReply, HoldNamesRequest, NumbersReply, NumbersRequest, NumbersTicket};
use firefly_proto::methods::meta as method;
use firefly_types::{Nanos, lock};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// Changes within [`BURST_WINDOW`] that trigger a delegation if another directory was just delegated. Otherwise
/// [`ClientOptions::holds_after`](crate::ClientOptions) applies.
const MIN_CHANGES_IN_BURST: u32 = 3;
const BURST_WINDOW: Duration = Duration::from_secs(1);

/// Time without a new delegation after another node wanted the directory.
const RECALL_BACKOFF: Duration = Duration::from_secs(10);

/// A delegation without changes for this long is returned.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delegations that a recursive delete acquires ahead of its need.
const MAX_PREFETCH: usize = 64;

/// More ids are preallocated when this many are left.
const ID_REFILL_THRESHOLD: u64 = 256;

#[derive(Default)]
pub(crate) struct Delegations {
    dirs: Mutex<Directories>,
    /// The server accepts batches.
    is_enabled: AtomicBool,
    /// Time of the last locally acknowledged operation.
    last_used: AtomicU64,
    acquired: Notify,
    /// Files with a pending create, by inode number.
    pending_files: Mutex<BTreeMap<u64, PendingFile>>,
    ids: Mutex<PreallocatedIds>,
}

/// An open file with a pending create.
struct PendingFile {
    /// In the journal.
    position: u64,
    file: Weak<OpenInode>,
}

/// Inode and session numbers for deferred creates.
#[derive(Default)]
struct PreallocatedIds {
    inodes: Range<u64>,
    sessions: Range<u64>,
    ticket: Option<NumbersTicket>,
    is_refilling: bool,
}

/// The kind of change that a program is about to make.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    Create,
    /// A recursive delete empties each directory that it enters, so the first removal justifies a delegation.
    Remove,
}

enum Dir {
    Counting { since: Nanos, changed: u32 },
    Acquiring,
    Held(Held),
    Backoff { until: Nanos },
}

#[derive(Clone, Copy)]
pub(crate) struct Held {
    pub(crate) session: u64,
    /// The chunk size of new files. 0: creates go to the server.
    pub(crate) chunk_bytes: u32,
    /// Other clients may cache the directory's entries until this time, so only new ones can be deferred.
    pub(crate) removes_from: Nanos,
    /// Lease expiry count at acquisition. The delegation is invalid once the count changes.
    expiries: u64,
    last_used: Nanos,
    /// Another node wants the directory, or it was removed.
    is_ending: bool,
}

/// The state of each directory that this client has changed recently.
#[derive(Default)]
pub(crate) struct Directories {
    states: HashMap<u64, Dir>,
    /// When another node last had this client flush an inode. Its request can outlast a delegation.
    observed: HashMap<u64, Nanos>,
    /// Directories removed in the current burst, and when the last one was.
    removed: (usize, Nanos),
}

impl Held {
    fn is_valid(&self, shared: &Shared) -> bool {
        !self.is_ending && shared.leases.is_active_since(self.expiries)
    }
}

impl Directories {
    /// The directory's delegation, if this client may use it.
    pub(crate) fn held(&mut self, shared: &Shared, id: u64) -> Option<Held> {
        let Some(Dir::Held(held)) = self.states.get_mut(&id) else { return None };
        held.last_used = lease::now();
        Some(*held).filter(|held| {
            held.is_valid(shared) && shared.meta.fence.check(|| [Fenced::Directory(id)]).is_ok()
        })
    }

    /// Whether another node may know files that were created under the directory's delegation.
    pub(crate) fn is_observed(&self, id: u64) -> bool {
        self.observed.contains_key(&id)
    }

    /// Counts an `rmdir`. Several in a row indicate a recursive delete.
    pub(crate) fn count_removal(&mut self) {
        let now = lease::now();
        self.removed = (self.recent_removals(now) + 1, now);
    }

    fn recent_removals(&self, now: Nanos) -> usize {
        if now.since(self.removed.1) < BURST_WINDOW { self.removed.0 } else { 0 }
    }

    /// The directories that a recursive delete is likely to enter after `id`. They are marked as being acquired.
    fn plan_prefetch(&mut self, shared: &Shared, id: u64, now: Nanos) -> Vec<u64> {
        let (cache, limit) = (&shared.meta.cache, (2 * self.recent_removals(now)).min(MAX_PREFETCH));
        let parent = |dir: &u64| Some(cache.attributes(*dir)?.parent).filter(|parent| parent != dir);
        let delegated_parent =
            |dir: &u64| parent(dir).filter(|dir| matches!(self.states.get(dir), Some(Dir::Held(_))));
        let top = std::iter::successors(Some(id), delegated_parent).take(MAX_PREFETCH).last().unwrap_or(id);
        let next = cache.descendants(top, limit, |dir| !self.states.contains_key(&dir));
        self.states.extend(next.iter().map(|dir| (*dir, Dir::Acquiring)));
        next
    }

    /// Adds the delegation of a new subdirectory.
    pub(crate) fn inherit(&mut self, parent: Held, id: u64, session: u64) {
        self.states.insert(id, Dir::Held(Held { session, removes_from: Nanos::ZERO, ..parent }));
    }

    /// Stops using the delegation of a removed directory. Recalls still commit its pending operations.
    pub(crate) fn end(&mut self, id: u64) {
        if let Some(Dir::Held(held)) = self.states.get_mut(&id) {
            held.is_ending = true;
        }
    }

    /// Returns all delegations after a loss, because the server may have revoked any of them.
    pub(crate) fn end_all(&mut self, shared: &Arc<Shared>) {
        let until = lease::now().after(BURST_WINDOW);
        for (id, dir) in self.states.iter_mut().collect::<BTreeMap<_, _>>() {
            if let Dir::Held(held) = std::mem::replace(dir, Dir::Backoff { until }) {
                release(shared, *id, held.session);
            }
        }
    }
}

impl Delegations {
    /// Deferred operations hold this lock until they are in the journal, so a recall misses none.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Directories> {
        lock(&self.dirs)
    }

    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    /// Records a locally acknowledged operation.
    pub(crate) fn note_use(&self) {
        self.last_used.store(lease::now().0, Ordering::Relaxed);
    }

    /// Registers the file, so that its create is committed before another client can look it up.
    pub(crate) fn add_pending_create(&self, position: u64, file: &Arc<OpenInode>) {
        lock(&self.pending_files).insert(file.id, PendingFile { position, file: Arc::downgrade(file) });
    }

    /// Unregisters a create that was committed or abandoned.
    pub(crate) fn remove_pending_create(&self, id: u64) {
        lock(&self.pending_files).remove(&id);
    }

    pub(crate) fn is_pending_create(&self, id: u64) -> bool {
        lock(&self.pending_files).contains_key(&id)
    }

    /// Commits the pending creates before this position of the journal. A failure is reported when the file is closed.
    // The future is boxed because it is recursive: a commit sends requests, and requests wait for it.
    pub(crate) fn commit_creates(&self, end: u64) -> Option<BoxFuture<'static, ()>> {
        let files: Vec<Weak<OpenInode>> = lock(&self.pending_files)
            .values()
            .filter(|pending| pending.position < end)
            .map(|pending| pending.file.clone())
            .collect();
        let files: Vec<Arc<OpenInode>> = files.iter().filter_map(Weak::upgrade).collect();
        let shared = files.first()?.shared.clone();
        Some(Box::pin(async move {
            let _hurry = shared.meta.journal.hurry();
            let mut commits: Vec<BoxFuture<'_, Result<(), FsError>>> = Vec::with_capacity(files.len());
            for file in &files {
                commits.push(Box::pin(file.commit_create()));
            }
            for error in all(commits).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "cannot commit a deferred create yet");
            }
        }))
    }

    /// The inode and session numbers for a new inode, and the ticket that an access key needs for them.
    pub(crate) fn next_ids(&self, shared: &Arc<Shared>) -> Option<(u64, u64, Option<NumbersTicket>)> {
        let mut ids = self.refill_ids(shared);
        Some((ids.inodes.next()?, ids.sessions.next()?, ids.ticket))
    }

    fn refill_ids(&self, shared: &Arc<Shared>) -> MutexGuard<'_, PreallocatedIds> {
        let mut ids = lock(&self.ids);
        let left = ids.inodes.end - ids.inodes.start;
        if left <= ID_REFILL_THRESHOLD && !std::mem::replace(&mut ids.is_refilling, true) {
            shared.runtime.spawn(preallocate_ids(shared.clone()));
        }
        ids
    }

    /// Stops deferred creates in a directory whose settings change, because new files inherit them.
    pub(crate) fn invalidate_defaults(&self, id: u64) {
        match self.lock().states.get_mut(&id) {
            Some(Dir::Held(held)) => held.chunk_bytes = 0,
            Some(dir @ Dir::Acquiring) => *dir = Dir::Backoff { until: lease::now().after(BURST_WINDOW) },
            _ => {}
        }
    }

    /// Counts a change that could not be deferred, and requests a delegation after enough of them.
    pub(crate) fn count(&self, shared: &Arc<Shared>, id: u64, intent: Intent) {
        let (mut dirs, now) = (self.lock(), lease::now());
        let is_deleting_tree = dirs.recent_removals(now) >= MIN_CHANGES_IN_BURST as usize;
        let dir = dirs.states.entry(id).or_insert(Dir::Counting { since: now, changed: 0 });
        let (since, changed) = match *dir {
            Dir::Counting { since, changed } if now.since(since) < BURST_WINDOW => (since, changed + 1),
            Dir::Counting { .. } => (now, 1),
            Dir::Backoff { until } if now >= until => (now, 1),
            Dir::Backoff { .. } | Dir::Acquiring | Dir::Held(_) => return,
        };
        let last_used = Nanos(self.last_used.load(Ordering::Relaxed));
        let threshold = match (last_used > Nanos::ZERO && now.since(last_used) < BURST_WINDOW, intent) {
            (is_burst, Intent::Remove) if is_burst || is_deleting_tree => 1,
            (true, Intent::Create) => shared.options.holds_after.min(MIN_CHANGES_IN_BURST),
            _ => shared.options.holds_after,
        };
        *dir = Dir::Counting { since, changed };
        if changed >= threshold && self.is_enabled.load(Ordering::Relaxed) && shared.leases.is_active() {
            *dir = Dir::Acquiring;
            let prefetch =
                if intent == Intent::Remove { dirs.plan_prefetch(shared, id, now) } else { Vec::new() };
            shared.runtime.spawn(acquire(shared.clone(), id, prefetch));
            if intent == Intent::Create {
                drop(self.refill_ids(shared));
            }
        }
    }

    /// Waits for a request for the delegation, if one is in flight. Returns whether the delegation is held.
    pub(crate) async fn wait(&self, shared: &Shared, id: u64) -> bool {
        loop {
            let acquired = self.acquired.notified();
            match self.lock().states.get(&id) {
                Some(Dir::Acquiring) => {}
                dir => return matches!(dir, Some(Dir::Held(held)) if held.is_valid(shared)),
            }
            acquired.await;
        }
    }

    /// Commits the directory's pending operations, because another node needs it.
    pub(crate) async fn flush_directory(&self, shared: &Shared, id: u64) {
        self.lock().observed.insert(id, lease::now());
        if !matches!(self.lock().states.get(&id), Some(Dir::Held(_))) || !shared.meta.cache.has_deferred(id) {
            return;
        }
        // The other node must not proceed while they can still commit.
        while shared.meta.flush_deferred().await.is_err() {}
    }

    /// Commits and returns the delegation, because another node is about to change the directory.
    pub(crate) async fn recall(&self, shared: &Arc<Shared>, id: u64) {
        let until = lease::now().after(RECALL_BACKOFF);
        match self.lock().states.get_mut(&id) {
            Some(Dir::Held(held)) => held.is_ending = true,
            // An acquisition in flight sees this and returns the delegation.
            Some(dir @ (Dir::Acquiring | Dir::Counting { .. })) => *dir = Dir::Backoff { until },
            _ => return,
        }
        self.flush_directory(shared, id).await;
        let before = self.lock().states.insert(id, Dir::Backoff { until });
        if let Some(Dir::Held(held)) = before {
            release(shared, id, held.session);
        }
    }

    /// Whether no delegation is held or being acquired.
    pub(crate) fn is_empty(&self) -> bool {
        !self.lock().states.values().any(|dir| matches!(dir, Dir::Held(_) | Dir::Acquiring))
    }

    /// Returns the delegations that have been unused for `idle`.
    pub(crate) fn return_idle(&self, shared: &Arc<Shared>, idle: Duration) {
        let now = lease::now();
        let is_finished = |id: &u64, dir: &mut Dir| match dir {
            Dir::Held(held) => {
                (now.since(held.last_used) >= idle || !held.is_valid(shared))
                    && !shared.meta.cache.has_deferred(*id)
            }
            Dir::Counting { since, .. } => now.since(*since) >= BURST_WINDOW,
            Dir::Backoff { until } => now >= *until,
            Dir::Acquiring => false,
        };
        let finished: BTreeMap<u64, Dir> = {
            let Directories { states, observed, .. } = &mut *self.lock();
            observed.retain(|id, at| states.contains_key(id) || now.since(*at) < RECALL_BACKOFF);
            states.extract_if(is_finished).collect()
        };
        for (id, dir) in finished {
            if let Dir::Held(held) = dir {
                release(shared, id, held.session);
            }
        }
    }
}

async fn preallocate_ids(shared: Arc<Shared>) {
    let request = |caller| NumbersRequest { caller: Some(caller) };
    let what = "preallocating inode numbers";
    let reply: Result<NumbersReply, FsError> =
        shared.meta.ask(what, method::NUMBERS, &Credentials::ROOT, request).await;
    let mut ids = lock(&shared.meta.delegations.ids);
    ids.is_refilling = false;
    match reply {
        Ok(NumbersReply { count, inode_id, session, ticket }) => {
            ids.ticket = ticket;
            // Unused ids of the previous range are dropped, which is harmless.
            (ids.inodes, ids.sessions) = (inode_id..inode_id + count, session..session + count);
        }
        Err(error) => tracing::debug!(%error, "cannot preallocate inode numbers; creates stay synchronous"),
    }
}

async fn acquire(shared: Arc<Shared>, id: u64, prefetch: Vec<u64>) {
    let (delegations, expiries) = (&shared.meta.delegations, shared.leases.expiries());
    // The server takes a new delegation as the sign that all changes from before an expiry have arrived.
    let is_expired = |dir: &Dir| matches!(dir, Dir::Held(held) if held.expiries != expiries);
    if expiries > 0 && delegations.lock().states.values().any(is_expired) {
        while shared.meta.flush_deferred().await.is_err() {}
    }
    let request =
        |caller| HoldNamesRequest { caller: Some(caller), inode_id: id, prefetch: prefetch.clone() };
    let what = "acquiring a directory delegation";
    let reply: Result<HoldNamesReply, FsError> =
        shared.meta.change(what, method::HOLD_NAMES, (&Credentials::ROOT, Scope::Nothing), request).await;
    if reply.is_ok() && !shared.meta.cache.has_listing(id) {
        shared.prefetch_page(id, &[]).await;
    }
    let now = lease::now();
    let mut dirs = delegations.lock();
    let granted = match reply {
        Ok(mut reply) => {
            let others = std::mem::take(&mut reply.prefetched).into_iter();
            others
                .filter_map(|other| Some((other.inode.as_ref()?.inode_id, other)))
                .chain([(id, reply)])
                .collect()
        }
        Err(error) => {
            tracing::debug!(inode = id, %error, "cannot acquire a directory delegation; changes stay synchronous");
            dirs.states.insert(id, Dir::Backoff { until: now.after(RECALL_BACKOFF) });
            Vec::new()
        }
    };
    for (id, reply) in granted {
        let Some(dir @ Dir::Acquiring) = dirs.states.get_mut(&id) else {
            // It was recalled in the meantime.
            release(&shared, id, reply.session);
            continue;
        };
        let wait = Duration::from_millis(if reply.is_unvisited { 0 } else { reply.wait_ms.into() });
        *dir = Dir::Held(Held {
            session: reply.session,
            chunk_bytes: reply.chunk_bytes,
            removes_from: now.after(wait),
            expiries,
            last_used: now,
            is_ending: false,
        });
    }
    for refused in prefetch {
        if let Some(dir @ Dir::Acquiring) = dirs.states.get_mut(&refused) {
            *dir = Dir::Counting { since: now, changed: 0 };
        }
    }
    drop(dirs);
    delegations.acquired.notify_waiters();
}

fn release(shared: &Arc<Shared>, id: u64, session: u64) {
    shared.meta.cache.drop_attributes(id);
    shared.meta.deferred_closes.add(shared, id, session);
}
