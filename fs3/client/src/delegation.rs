//! Directory delegations: the client acknowledges creates and unlinks locally and commits them
//! later.
//!
//! Without them, each create or unlink waits for a durable transaction. After many changes in one
//! directory, the client acquires a delegation for it (`HoldNames`). It then commits unlinks in
//! batches a moment later, and commits a new file with its contents when the file is closed or
//! synced.
//!
//! The metadata server recalls the delegation before another client reads or changes the directory,
//! so the delay is not observable. This client's own requests also wait for the commits, unless the
//! delegation's cache can answer them.
//!
//! As with buffered writes, a client crash loses uncommitted changes unless the directory was
//! synced.

use crate::dentry_cache::{CacheStamp, DentryCache};
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::reservations::{Resource, Scope};
use crate::shared::Shared;
use crate::{Credentials, FsError, lease, state};
use firefly_proto::meta::{
    CloseReply, CloseRequest, HoldNamesReply, HoldNamesRequest, Inode, InodeKind, Layout, NumbersReply,
    NumbersRequest, ReadDirReply, ReadDirRequest, RemoveNamesReply, RemoveNamesRequest, Time,
};
use firefly_proto::methods::meta as method;
use firefly_types::{Nanos, lock};
use fs3_core::leases::LEASE;
use fs3_core::new_inode::{Creator, group_and_mode};
use futures::future::BoxFuture;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// Changes within [`BURST_WINDOW`] that trigger a delegation if another directory was just
/// delegated, as during a recursive delete. Otherwise
/// [`ClientOptions::holds_after`](crate::ClientOptions) applies.
const MIN_CHANGES_IN_BURST: u32 = 3;
const BURST_WINDOW: Duration = Duration::from_secs(1);

/// Time without a new delegation after another node wanted the directory.
const RECALL_BACKOFF: Duration = Duration::from_secs(10);

/// A delegation without creates or unlinks for this long is returned.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Limit on pending unlinks over all directories.
const MAX_PENDING_UNLINKS: usize = 8192;
const MAX_BATCH_NAMES: usize = 512;
/// Bytes of names per request, which must fit in a frame header.
const MAX_BATCH_BYTES: usize = 32 << 10;

/// Limit on cached failed lookups per directory.
const MAX_NEGATIVE_ENTRIES: usize = 4096;
/// A directory with at most this many entries is listed when the delegation is acquired. The client
/// then tracks all its entries, up to [`MAX_TRACKED_ENTRIES`].
const MAX_INITIAL_ENTRIES: u32 = 1024;
const MAX_TRACKED_ENTRIES: usize = 65_536;

/// More ids are preallocated when this many are left.
const ID_REFILL_THRESHOLD: u64 = 256;

/// How long unlinks accumulate, unless a caller is waiting for them.
const BATCH_DELAY: Duration = Duration::from_millis(4);

/// Delay before a failed commit is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Delegations {
    dirs: Mutex<HashMap<u64, Dir>>,
    /// Unlinks that were acknowledged and are not committed.
    pending_unlinks: AtomicUsize,
    /// Sequence number of the newest unlink.
    last_unlink: AtomicU64,
    /// Time of the last locally acknowledged operation.
    last_used: AtomicU64,
    /// Time of the last commit of unlinks.
    last_commit: AtomicU64,
    /// Cuts [`BATCH_DELAY`] short.
    expedite: Notify,
    done: Notify,
    /// Files with a pending create, by inode number.
    pending_files: Mutex<HashMap<u64, PendingFile>>,
    /// Counts this client's server-side operations that add directory entries.
    name_changes: AtomicU64,
    /// Directory and name of each such operation in flight.
    in_flight_names: Mutex<Vec<(u64, Vec<u8>)>>,
    ids: Mutex<PreallocatedIds>,
}

/// An open file with a pending create.
struct PendingFile {
    parent: u64,
    file: Weak<OpenInode>,
}

/// Inode and session numbers for deferred creates.
#[derive(Default)]
struct PreallocatedIds {
    inodes: Range<u64>,
    sessions: Range<u64>,
    is_refilling: bool,
}

/// A create that was acknowledged to the program and is not committed.
#[derive(Debug)]
pub(crate) struct PendingCreate {
    pub(crate) who: Credentials,
    pub(crate) parent: u64,
    pub(crate) name: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) session: u64,
    pub(crate) made: Time,
    /// The reservation that the file's inode was taken from, if a quota limits it.
    pub(crate) reserved: Option<Scope>,
}

/// The directory's attributes that new files inherit.
#[derive(Clone, Copy)]
struct CreateDefaults {
    mode: u32,
    gid: u32,
    chunk_bytes: u32,
    quota_id: u64,
}

/// Guard for a request in flight that may add a directory entry.
pub(crate) struct InFlightName<'a> {
    delegations: &'a Delegations,
    parent: u64,
    name: &'a [u8],
}

impl Drop for InFlightName<'_> {
    fn drop(&mut self) {
        let mut dirs = self.delegations.lock();
        self.delegations.note_new_name(&mut dirs, self.parent, self.name);
        let mut in_flight_names = lock(&self.delegations.in_flight_names);
        if let Some(at) =
            in_flight_names.iter().position(|(dir, name)| *dir == self.parent && name == self.name)
        {
            in_flight_names.swap_remove(at);
        }
    }
}

enum Dir {
    Counting {
        since: Nanos,
        changed: u32,
    },
    /// With the entries added since the request was sent, if they are known.
    Acquiring(Option<HashSet<Vec<u8>>>),
    Held(Box<Held>),
    Backoff {
        until: Nanos,
    },
}

struct Held {
    session: u64,
    /// Other clients may hold leases on the directory's entries until this time.
    usable_from: Nanos,
    /// Lease expiry count at acquisition. The delegation is invalid once the count changes.
    expiries: u64,
    /// Cached attributes of the directory; its times may be stale. Cleared by this client's other
    /// changes.
    attr: Option<Inode>,
    /// Time of this client's last create or unlink in the directory.
    changed_at: Option<Time>,
    last_used: Nanos,
    pending_unlinks: Vec<Vec<u8>>,
    /// Unlinks that are being committed.
    in_flight: Arc<Vec<Vec<u8>>>,
    /// Sequence number of the newest acknowledged unlink.
    last_unlink: u64,
    committed_unlink: u64,
    is_sending: bool,
    /// Another node wants the directory.
    is_recalled: bool,
    /// `None`: creates go to the server.
    defaults: Option<CreateDefaults>,
    /// A superset of the directory's entries, if known. No other client can add any.
    entries: Option<HashSet<Vec<u8>>>,
    /// Negative entries: names that the server did not find.
    missing: HashSet<Vec<u8>>,
    /// Inode numbers by name.
    pending_creates: HashMap<Vec<u8>, u64>,
    /// Recent unlinks, in two generations. An older listing may still contain these names.
    unlinked: [HashSet<Vec<u8>>; 2],
    rotated_at: Nanos,
}

impl Held {
    fn is_unlinked(&self, name: &[u8]) -> bool {
        self.unlinked.iter().any(|half| half.contains(name))
    }

    /// Unlinked names that the server may still have.
    fn pending(&self) -> HashSet<Vec<u8>> {
        self.pending_unlinks.iter().chain(self.in_flight.iter()).cloned().collect()
    }

    /// Whether the delegation has neither expired nor been recalled.
    fn is_valid(&self, shared: &Shared) -> bool {
        !self.is_recalled && shared.leases.is_active_since(self.expiries)
    }

    fn is_missing(&self, name: &[u8]) -> bool {
        self.missing.contains(name) || self.entries.as_ref().is_some_and(|all| !all.contains(name))
    }

    /// Records that the name exists, or may exist.
    fn add_name(&mut self, name: &[u8]) {
        self.missing.remove(name);
        if let Some(all) = &mut self.entries {
            all.insert(name.to_vec());
        }
        self.entries.take_if(|all| all.len() > MAX_TRACKED_ENTRIES);
    }

    fn is_idle(&self) -> bool {
        self.pending_unlinks.is_empty() && !self.is_sending && self.pending_creates.is_empty()
    }

    /// Whether this client may acknowledge an operation locally now.
    fn is_usable(&self, shared: &Shared, now: Nanos) -> bool {
        now >= self.usable_from && self.is_valid(shared)
    }
}

impl Delegations {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Dir>> {
        lock(&self.dirs)
    }

    /// Whether all unlinks are committed.
    pub(crate) fn is_flushed(&self) -> bool {
        self.pending_unlinks.load(Ordering::Acquire) == 0
    }

    /// Whether a cached link count may predate this client's recent unlinks.
    pub(crate) fn may_have_stale_nlink(&self, attr: &Inode) -> bool {
        let is_recent = || match Nanos(self.last_commit.load(Ordering::Acquire)) {
            Nanos::ZERO => false,
            removed => lease::now().since(removed) < 2 * LEASE,
        };
        attr.nlink > 1 && attr.kind() != InodeKind::Directory && (!self.is_flushed() || is_recent())
    }

    /// Commits all creates and unlinks that were acknowledged before the call.
    pub(crate) async fn flush(&self) {
        self.commit_creates(None).await;
        if self.is_flushed() {
            return;
        }
        let last_unlink = |(id, dir): (&u64, &Dir)| match dir {
            Dir::Held(held) if held.committed_unlink < held.last_unlink => Some((*id, held.last_unlink)),
            _ => None,
        };
        let last_unlink: Vec<(u64, u64)> = self.lock().iter().filter_map(last_unlink).collect();
        for (id, newest) in last_unlink {
            self.wait_for_unlinks(id, newest).await;
        }
    }

    /// Waits until the directory's unlinks are committed up to sequence number `newest`.
    async fn wait_for_unlinks(&self, id: u64, newest: u64) {
        loop {
            let done = self.done.notified();
            tokio::pin!(done);
            done.as_mut().enable();
            if !matches!(self.lock().get(&id), Some(Dir::Held(held)) if held.committed_unlink < newest) {
                return;
            }
            self.expedite.notify_waiters();
            // The batching task may have missed the notification.
            let _ = tokio::time::timeout(BATCH_DELAY, done).await;
        }
    }

    /// Commits the pending creates of one directory, or of all. A failure is reported when the file
    /// is closed.
    // The future is boxed because it is recursive: a commit sends requests, and requests wait for
    // it.
    fn commit_creates(&self, parent: Option<u64>) -> BoxFuture<'_, ()> {
        let is_wanted =
            |pending_files: &PendingFile| parent.is_none_or(|parent| pending_files.parent == parent);
        let files: Vec<Arc<OpenInode>> = {
            let mut all = lock(&self.pending_files);
            if all.is_empty() {
                return Box::pin(std::future::ready(()));
            }
            all.retain(|_, pending_files| pending_files.file.strong_count() > 0);
            all.values()
                .filter(|pending_files| is_wanted(pending_files))
                .filter_map(|pending_files| pending_files.file.upgrade())
                .collect()
        };
        Box::pin(async move {
            let mut commits: Vec<BoxFuture<'_, Result<(), FsError>>> = Vec::with_capacity(files.len());
            for file in &files {
                commits.push(Box::pin(file.publish()));
            }
            for error in all(commits).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "cannot commit a deferred create yet");
            }
        })
    }

    /// Creates a file locally, if the name is known to be free. The caller has checked permissions.
    /// `None`: the create must go to the server.
    pub(crate) fn create(
        &self,
        shared: &Arc<Shared>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        mode: u32,
    ) -> Option<(Inode, PendingCreate)> {
        let now = lease::now();
        let mut dirs = self.lock();
        let dir = dirs.entry(parent).or_insert(Dir::Counting { since: now, changed: 0 });
        let Dir::Held(held) = dir else {
            self.count(shared, parent, dir, now);
            return None;
        };
        held.last_used = now;
        let defaults = held.defaults.filter(|_| held.is_usable(shared, now) && held.is_missing(name))?;
        if shared.space_grant.is_store_low() {
            return None;
        }
        let (inode_id, session) = self.next_ids(shared)?;
        let scope = |resource| Scope { quota_id: defaults.quota_id, uid: who.uid, resource };
        let reserved = shared.reserve_create(scope(Resource::Files))?;
        held.add_name(name);
        held.pending_creates.insert(name.to_vec(), inode_id);
        self.last_used.store(now.0, Ordering::Relaxed);
        let is_in = who.gid == defaults.gid || who.groups.contains(&defaults.gid);
        let creator = Creator { gid: who.gid, is_root: who.uid == 0, is_in_group: is_in };
        let (gid, permissions) =
            group_and_mode((defaults.mode, defaults.gid), &creator, false, mode & !who.umask);
        let made = state::now();
        held.changed_at = Some(made);
        let attr = Inode {
            inode_id,
            kind: InodeKind::File.into(),
            mode: permissions,
            uid: who.uid,
            gid,
            nlink: 1,
            atime: Some(made),
            mtime: Some(made),
            ctime: Some(made),
            btime: Some(made),
            is_limited: shared.reservations.may_be_limited(scope(Resource::Bytes)),
            quota_id: defaults.quota_id,
            // The server chooses the chains when the file first needs them.
            layout: Some(Layout { chunk_bytes: defaults.chunk_bytes, chains: vec![0] }),
            ..Inode::default()
        };
        Some((
            attr,
            PendingCreate { who: who.clone(), parent, name: name.to_vec(), mode, session, made, reserved },
        ))
    }

    /// Registers the file, so that its create is committed before another client can look it up.
    pub(crate) fn add_pending_create(&self, pending_create: &PendingCreate, file: &Arc<OpenInode>) {
        let pending_files = PendingFile { parent: pending_create.parent, file: Arc::downgrade(file) };
        lock(&self.pending_files).insert(file.id, pending_files);
    }

    /// Unregisters a create that was committed or abandoned.
    pub(crate) fn remove_pending_create(&self, pending_create: &PendingCreate, id: u64) {
        lock(&self.pending_files).remove(&id);
        if let Some(Dir::Held(held)) = self.lock().get_mut(&pending_create.parent)
            && held.pending_creates.get(&pending_create.name) == Some(&id)
        {
            held.pending_creates.remove(&pending_create.name);
        }
    }

    /// The inode and session numbers for a new file.
    fn next_ids(&self, shared: &Arc<Shared>) -> Option<(u64, u64)> {
        let mut ids = lock(&self.ids);
        let left = ids.inodes.end - ids.inodes.start;
        if left <= ID_REFILL_THRESHOLD && !std::mem::replace(&mut ids.is_refilling, true) {
            shared.runtime.spawn(preallocate_ids(shared.clone()));
        }
        Some((ids.inodes.next()?, ids.sessions.next()?))
    }

    /// The inode number of the pending create with this name.
    pub(crate) fn find_pending_create(&self, shared: &Shared, parent: u64, name: &[u8]) -> Option<u64> {
        match self.lock().get(&parent) {
            Some(Dir::Held(held)) if held.is_valid(shared) => held.pending_creates.get(name).copied(),
            _ => None,
        }
    }

    /// Whether the name is known not to exist, without a request.
    pub(crate) fn is_known_missing(&self, shared: &Shared, parent: u64, name: &[u8]) -> bool {
        matches!(self.lock().get(&parent), Some(Dir::Held(held)) if held.is_missing(name) && held.is_usable(shared, lease::now()))
    }

    /// Allows a lookup on the server without committing pending operations first. The name must not
    /// be a pending create. Pass the result to [`Delegations::cache_missing`].
    pub(crate) fn begin_lookup(&self, shared: &Shared, parent: u64) -> Option<u64> {
        let name_changes = self.name_changes.load(Ordering::Acquire);
        match self.lock().get(&parent) {
            Some(Dir::Held(held)) if held.is_usable(shared, lease::now()) => Some(name_changes),
            _ => None,
        }
    }

    /// Caches a failed lookup, unless this client has added entries `since` it began.
    pub(crate) fn cache_missing(&self, shared: &Shared, (parent, name): (u64, &[u8]), since: u64) {
        if let Some(Dir::Held(held)) = self.lock().get_mut(&parent)
            && held.is_valid(shared)
            && self.name_changes.load(Ordering::Acquire) == since
        {
            if held.missing.len() >= MAX_NEGATIVE_ENTRIES {
                held.missing.clear();
            }
            held.missing.insert(name.to_vec());
        }
    }

    /// Tracks a request that may add this entry. Keep the guard until the reply arrives.
    pub(crate) fn track_new_name<'a>(&'a self, parent: u64, name: &'a [u8]) -> InFlightName<'a> {
        let mut dirs = self.lock();
        self.note_new_name(&mut dirs, parent, name);
        lock(&self.in_flight_names).push((parent, name.to_vec()));
        InFlightName { delegations: self, parent, name }
    }

    fn note_new_name(&self, dirs: &mut HashMap<u64, Dir>, parent: u64, name: &[u8]) {
        self.name_changes.fetch_add(1, Ordering::AcqRel);
        match dirs.get_mut(&parent) {
            Some(Dir::Held(held)) => held.add_name(name),
            Some(Dir::Acquiring(Some(names))) => {
                names.insert(name.to_vec());
            }
            _ => {}
        }
    }

    /// Drops what is known about absent names. Call it before and after a request that adds unknown
    /// entries.
    pub(crate) fn invalidate_entries(&self) {
        let mut dirs = self.lock();
        self.name_changes.fetch_add(1, Ordering::AcqRel);
        for dir in dirs.values_mut() {
            match dir {
                Dir::Held(held) => {
                    held.missing.clear();
                    held.entries = None;
                }
                Dir::Acquiring(names) => *names = None,
                Dir::Counting { .. } | Dir::Backoff { .. } => {}
            }
        }
    }

    /// Stops deferred creates in a directory whose attributes change, because new files inherit
    /// from them.
    pub(crate) fn invalidate_defaults(&self, id: u64) {
        if let Some(Dir::Held(held)) = self.lock().get_mut(&id) {
            held.defaults = None;
        }
    }

    /// Drops the cached directory attributes when this client makes any other change.
    pub(crate) fn invalidate_attributes(&self) {
        for dir in self.lock().values_mut() {
            if let Dir::Held(held) = dir {
                held.attr = None;
                held.unlinked = [held.pending(), HashSet::new()];
            }
        }
    }

    /// Whether the name was unlinked, although a cached listing may still contain it.
    pub(crate) fn is_removed(&self, shared: &Shared, dir: u64, name: &[u8]) -> bool {
        matches!(self.lock().get(&dir), Some(Dir::Held(held)) if held.is_valid(shared) && held.is_unlinked(name))
    }

    /// The cached attributes of a delegated directory.
    pub(crate) fn attributes(&self, shared: &Shared, dir: u64) -> Option<Inode> {
        let dirs = self.lock();
        let Some(Dir::Held(held)) = dirs.get(&dir) else { return None };
        let mut attr = held.attr.clone().filter(|_| held.is_valid(shared))?;
        let is_newer = |known: Option<Time>| time(held.changed_at) > time(known);
        if is_newer(attr.mtime) {
            attr.mtime = held.changed_at;
        }
        if is_newer(attr.ctime) {
            attr.ctime = held.changed_at;
        }
        Some(Inode { lease_ms: 0, ..attr })
    }

    /// Caches a directory's attributes, unless this client has changed anything since `before`.
    pub(crate) fn cache_attributes(&self, dentries: &DentryCache, before: CacheStamp, attr: &Inode) {
        // Lock before the check: a concurrent change invalidates the dentry cache first and these
        // attributes second.
        if let Some(Dir::Held(held)) = self.lock().get_mut(&attr.inode_id)
            && dentries.is_unchanged_since(before)
        {
            held.attr = Some(attr.clone());
        }
    }

    /// Acknowledges an unlink locally. The caller has checked that the name exists and may be
    /// removed. False: the unlink must go to the server.
    pub(crate) fn unlink(&self, shared: &Arc<Shared>, id: u64, name: &[u8]) -> bool {
        let now = lease::now();
        let mut dirs = self.lock();
        let dir = dirs.entry(id).or_insert(Dir::Counting { since: now, changed: 0 });
        match dir {
            Dir::Held(held) => {
                held.last_used = now;
                if !held.is_usable(shared, now)
                    || held.pending_creates.contains_key(name)
                    || self.pending_unlinks.load(Ordering::Acquire) >= MAX_PENDING_UNLINKS
                {
                    return false;
                }
                if now.since(held.rotated_at) >= 2 * LEASE {
                    held.unlinked = [held.pending(), std::mem::take(&mut held.unlinked[0])];
                    held.rotated_at = now;
                }
                self.pending_unlinks.fetch_add(1, Ordering::AcqRel);
                held.unlinked[0].insert(name.to_vec());
                held.pending_unlinks.push(name.to_vec());
                self.last_used.store(now.0, Ordering::Relaxed);
                held.last_unlink = self.last_unlink.fetch_add(1, Ordering::AcqRel) + 1;
                held.changed_at = Some(state::now());
                if !std::mem::replace(&mut held.is_sending, true) {
                    shared.runtime.spawn(flush_unlinks(shared.clone(), id));
                }
                true
            }
            _ => {
                self.count(shared, id, dir, now);
                false
            }
        }
    }

    /// Counts a change in a directory without a delegation, and requests one after enough changes.
    fn count(&self, shared: &Arc<Shared>, id: u64, dir: &mut Dir, now: Nanos) {
        match dir {
            Dir::Counting { since, changed } if now.since(*since) < BURST_WINDOW => {
                *changed += 1;
                let is_burst = now.since(Nanos(self.last_used.load(Ordering::Relaxed))) < BURST_WINDOW;
                let threshold = shared.options.holds_after;
                if *changed >= if is_burst { threshold.min(MIN_CHANGES_IN_BURST) } else { threshold }
                    && shared.leases.is_active()
                    && !shared.leases.is_disabled()
                {
                    let in_flight_names = lock(&self.in_flight_names);
                    let names =
                        in_flight_names.iter().filter(|(dir, _)| *dir == id).map(|(_, name)| name.clone());
                    *dir = Dir::Acquiring(Some(names.collect()));
                    shared.runtime.spawn(acquire(shared.clone(), id));
                }
            }
            Dir::Counting { .. } => *dir = Dir::Counting { since: now, changed: 1 },
            Dir::Backoff { until } if now >= *until => *dir = Dir::Counting { since: now, changed: 1 },
            Dir::Backoff { .. } | Dir::Acquiring(_) | Dir::Held(_) => {}
        }
    }

    /// Commits the directory's pending operations, because another node is reading it.
    pub(crate) async fn flush_directory(&self, id: u64) {
        self.commit_creates(Some(id)).await;
        let newest = match self.lock().get(&id) {
            Some(Dir::Held(held)) => held.last_unlink,
            _ => return,
        };
        self.wait_for_unlinks(id, newest).await;
    }

    /// Commits and returns the delegation, because another node is about to change the directory.
    pub(crate) async fn recall(&self, shared: &Arc<Shared>, id: u64) {
        let until = lease::now().after(RECALL_BACKOFF);
        match self.lock().get_mut(&id) {
            Some(Dir::Held(held)) => held.is_recalled = true,
            // An acquisition in flight sees this and returns the delegation.
            Some(dir @ (Dir::Acquiring(_) | Dir::Counting { .. })) => *dir = Dir::Backoff { until },
            _ => return,
        }
        self.flush_directory(id).await;
        // The record of recent unlinks is dropped, so listings that predate them must go too.
        shared.meta.dentries.invalidate();
        if let Some(Dir::Held(held)) = self.lock().insert(id, Dir::Backoff { until }) {
            shared.runtime.spawn(release(shared.clone(), id, held.session));
        }
    }

    /// Whether no delegation is held or being acquired.
    pub(crate) fn is_empty(&self) -> bool {
        !self.lock().values().any(|dir| matches!(dir, Dir::Held(_) | Dir::Acquiring(_)))
    }

    /// Returns the delegations that have been unused for `idle`.
    pub(crate) async fn return_idle(&self, shared: &Arc<Shared>, idle: Duration) {
        let now = lease::now();
        let is_finished = |dir: &Dir| match dir {
            Dir::Held(held) => {
                held.is_idle() && (now.since(held.last_used) >= idle || !held.is_valid(shared))
            }
            Dir::Counting { since, .. } => now.since(*since) >= BURST_WINDOW,
            Dir::Backoff { until } => now >= *until,
            Dir::Acquiring(_) => false,
        };
        if self.lock().values().any(|dir| matches!(dir, Dir::Held(_)) && is_finished(dir)) {
            shared.meta.dentries.invalidate();
        }
        let over: Vec<(u64, Dir)> = self.lock().extract_if(|_, dir| is_finished(dir)).collect();
        for (id, dir) in over {
            if let Dir::Held(held) = dir {
                release(shared.clone(), id, held.session).await;
            }
        }
    }
}

fn time(time: Option<Time>) -> Option<(i64, u32)> {
    time.map(|time| (time.seconds, time.nanos))
}

async fn preallocate_ids(shared: Arc<Shared>) {
    let request = |caller| NumbersRequest { caller: Some(caller) };
    let what = "preallocating inode numbers";
    let reply: Result<NumbersReply, FsError> =
        shared.meta.ask(what, method::NUMBERS, &Credentials::ROOT, request).await;
    let mut ids = lock(&shared.meta.delegations.ids);
    ids.is_refilling = false;
    match reply {
        Ok(NumbersReply { count, inode_id, session }) => {
            // Unused ids of the previous range are dropped, which is harmless.
            (ids.inodes, ids.sessions) = (inode_id..inode_id + count, session..session + count);
        }
        Err(error) => tracing::debug!(%error, "cannot preallocate inode numbers; creates stay synchronous"),
    }
}

async fn acquire(shared: Arc<Shared>, id: u64) {
    let (delegations, expiries) = (&shared.meta.delegations, shared.leases.expiries());
    let request = |caller| HoldNamesRequest { caller: Some(caller), inode_id: id };
    let reply: Result<HoldNamesReply, FsError> = shared
        .meta
        .change("acquiring a directory delegation", method::HOLD_NAMES, &Credentials::ROOT, request)
        .await;
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => {
            tracing::debug!(inode = id, %error, "cannot acquire a directory delegation; creates and unlinks stay synchronous");
            delegations.lock().insert(id, Dir::Backoff { until: lease::now().after(RECALL_BACKOFF) });
            return;
        }
    };
    let listed = list(&shared, id).await;
    let now = lease::now();
    let is_held = match delegations.lock().get_mut(&id) {
        Some(dir @ Dir::Acquiring(_)) => {
            let added = if let Dir::Acquiring(added) = dir { added.take() } else { None };
            let last_unlink = delegations.last_unlink.load(Ordering::Acquire);
            *dir = Dir::Held(Box::new(Held {
                defaults: reply.inode.filter(|dir| !dir.has_default_list && reply.chunk_bytes > 0).map(
                    |dir| CreateDefaults {
                        mode: dir.mode,
                        gid: dir.gid,
                        chunk_bytes: reply.chunk_bytes,
                        quota_id: dir.quota_id,
                    },
                ),
                entries: listed.zip(added).map(|(listed, added)| listed.into_iter().chain(added).collect()),
                missing: HashSet::new(),
                pending_creates: HashMap::new(),
                session: reply.session,
                usable_from: now.after(Duration::from_millis(reply.wait_ms.into())),
                expiries,
                attr: None,
                changed_at: None,
                last_used: now,
                pending_unlinks: Vec::new(),
                in_flight: Arc::default(),
                last_unlink,
                committed_unlink: last_unlink,
                is_sending: false,
                is_recalled: false,
                unlinked: Default::default(),
                rotated_at: now,
            }));
            true
        }
        // It was recalled in the meantime.
        _ => false,
    };
    if !is_held {
        release(shared, id, reply.session).await;
    }
}

/// All entries of a directory, if it has at most [`MAX_INITIAL_ENTRIES`].
async fn list(shared: &Shared, id: u64) -> Option<Vec<Vec<u8>>> {
    let request = |caller| ReadDirRequest {
        caller: Some(caller),
        inode_id: id,
        limit: MAX_INITIAL_ENTRIES,
        ..ReadDirRequest::default()
    };
    let limit = shared.options.call_timeout;
    let listed: Result<ReadDirReply, FsError> = shared
        .meta
        .ask_within(limit, "listing a delegated directory", method::READ_DIR, &Credentials::ROOT, request)
        .await;
    listed
        .ok()
        .filter(|listed| listed.end)
        .map(|listed| listed.entries.into_iter().map(|entry| entry.name).collect())
}

async fn release(shared: Arc<Shared>, inode_id: u64, session: u64) {
    let request = |caller| CloseRequest { caller: Some(caller), inode_id, session, ..Default::default() };
    let closed: Result<CloseReply, FsError> = shared
        .meta
        .change("returning a directory delegation", method::CLOSE, &Credentials::ROOT, request)
        .await;
    if let Err(error) = closed {
        // Usually the directory was removed.
        tracing::debug!(inode = inode_id, %error, "cannot return a directory delegation");
    }
}

/// Commits a directory's pending unlinks in batches until none is left.
async fn flush_unlinks(shared: Arc<Shared>, id: u64) {
    let delegations = &shared.meta.delegations;
    loop {
        let _ = tokio::time::timeout(BATCH_DELAY, delegations.expedite.notified()).await;
        let (session, names, newest, mtime) = match delegations.lock().get_mut(&id) {
            Some(Dir::Held(held)) => {
                held.in_flight = Arc::new(std::mem::take(&mut held.pending_unlinks));
                (held.session, held.in_flight.clone(), held.last_unlink, held.changed_at)
            }
            _ => return,
        };
        commit_unlinks(&shared, id, session, &names, mtime).await;
        let is_finished = match delegations.lock().get_mut(&id) {
            Some(Dir::Held(held)) => {
                (held.in_flight, held.committed_unlink) = (Arc::default(), newest);
                held.is_sending = !held.pending_unlinks.is_empty();
                !held.is_sending
            }
            _ => true,
        };
        delegations.last_commit.store(lease::now().0, Ordering::Release);
        delegations.pending_unlinks.fetch_sub(names.len(), Ordering::AcqRel);
        delegations.done.notify_waiters();
        if is_finished {
            return;
        }
    }
}

/// The number of names that fit in one request; at least one.
pub(crate) fn batch_len<'a>(names: impl Iterator<Item = &'a Vec<u8>>) -> usize {
    let mut bytes = 0;
    let fits = names.take(MAX_BATCH_NAMES).take_while(|name| {
        bytes += name.len() + 4;
        bytes <= MAX_BATCH_BYTES
    });
    fits.count().max(1)
}

async fn commit_unlinks(shared: &Shared, id: u64, session: u64, names: &[Vec<u8>], mtime: Option<Time>) {
    let mut left = names;
    while !left.is_empty() {
        let batch = &left[..batch_len(left.iter())];
        let request = |caller| RemoveNamesRequest {
            caller: Some(caller),
            parent: id,
            session,
            names: batch.to_vec(),
            mtime,
        };
        let reply: Result<RemoveNamesReply, FsError> = shared
            .meta
            .change("committing deferred unlinks", method::REMOVE_NAMES, &Credentials::ROOT, request)
            .await;
        match reply {
            Ok(reply) => left = &left[(reply.removed as usize).clamp(1, batch.len())..],
            Err(error) if error.kind().is_retryable() && !shared.stop.is_cancelled() => {
                tracing::warn!(inode = id, %error, "cannot commit deferred unlinks; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => {
                tracing::error!(inode = id, names = left.len(), %error, "cannot commit deferred unlinks; the files still exist and must be removed again");
                return;
            }
        }
    }
}
