//! The delegation of each directory: when it is acquired, recalled and returned.

use super::Delegations;
use super::fence::Fenced;
use crate::cache::MetaCache;
use crate::lease::Leases;
use crate::snapshot::is_read_only;
use crate::{FsError, clock};
use firefly_proto::meta::{HoldNamesReply, HoldNamesRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, Nanos};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Changes within [`BURST_WINDOW`] that trigger a delegation if another directory was just delegated. Otherwise
/// [`ClientOptions::holds_after`](crate::ClientOptions) applies.
const MIN_CHANGES_IN_BURST: u32 = 3;
const BURST_WINDOW: Duration = Duration::from_secs(1);

/// Time without a new delegation after another node wanted the directory.
const RECALL_BACKOFF: Duration = Duration::from_secs(10);

/// The same after the server wanted it for a snapshot. New deferred changes would lengthen that snapshot's pause.
const INTERNAL_RECALL_BACKOFF: Duration = Duration::from_millis(200);

/// A delegation without changes for this long is returned.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delegations that a recursive delete acquires ahead of its need.
const MAX_PREFETCH: usize = 64;

/// The kind of change that a program is about to make.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    Create,
    Rename,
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
pub(super) struct Held {
    pub(super) session: u64,
    /// The chunk size of new files. 0: creates go to the server.
    pub(super) chunk_bytes: u32,
    /// Other clients may cache the directory's entries until this time, so only new ones can be deferred.
    pub(super) removes_from: Nanos,
    /// No other client had used the directory before this time.
    private_at: Option<Nanos>,
    /// Lease expiry count at acquisition. The delegation is invalid once the count changes.
    expiries: u64,
    last_used: Nanos,
    /// Another node wants the directory, or it was removed.
    is_ending: bool,
}

/// The state of each directory that this client has changed recently.
#[derive(Default)]
pub(super) struct Directories {
    states: HashMap<u64, Dir>,
    /// When another node last had this client flush an inode. Its request can outlast a delegation.
    observed: HashMap<u64, Nanos>,
    /// Directories removed in the current burst, and when the last one was.
    removed: (usize, Nanos),
}

impl Held {
    fn is_valid(&self, leases: &Leases) -> bool {
        !self.is_ending && leases.is_active_since(self.expiries)
    }
}

impl Directories {
    /// Whether another node may know files that were created under the directory's delegation.
    pub(super) fn is_observed(&self, id: u64) -> bool {
        self.observed.contains_key(&id)
    }

    /// From this time on, the server knows every entry that another node has found in the directory. It may be in the future.
    pub(super) fn alone_since(&self, id: u64, held: Held) -> Nanos {
        self.observed
            .get(&id)
            .map_or(held.removes_from, |at| held.removes_from.max(at.after(Duration::from_nanos(1))))
    }

    /// Whether no other node has ever used the directory.
    pub(super) fn is_private(&self, id: u64, held: Held) -> bool {
        held.private_at.is_some_and(|at| self.observed.get(&id).is_none_or(|observed| *observed < at))
    }

    fn recent_removals(&self, now: Nanos) -> usize {
        if now.since(self.removed.1) < BURST_WINDOW { self.removed.0 } else { 0 }
    }

    /// The directories that a recursive delete is likely to enter after `id`. They are marked as being acquired.
    fn plan_prefetch(&mut self, cache: &MetaCache, id: u64, now: Nanos) -> Vec<u64> {
        let limit = (2 * self.recent_removals(now)).min(MAX_PREFETCH);
        let parent = |dir: &u64| Some(cache.attributes(*dir)?.parent).filter(|parent| parent != dir);
        let delegated_parent =
            |dir: &u64| parent(dir).filter(|dir| matches!(self.states.get(dir), Some(Dir::Held(_))));
        let top = std::iter::successors(Some(id), delegated_parent).take(MAX_PREFETCH).last().unwrap_or(id);
        let next = cache.descendants(top, limit, |dir| !self.states.contains_key(&dir));
        self.states.extend(next.iter().map(|dir| (*dir, Dir::Acquiring)));
        next
    }

    /// Adds the delegation of a new subdirectory.
    pub(super) fn inherit(&mut self, parent: Held, id: u64, session: u64) {
        self.states.insert(id, Dir::Held(Held { session, removes_from: Nanos::ZERO, ..parent }));
    }

    /// Stops using the delegation of a removed directory. Recalls still commit its pending operations.
    pub(super) fn end(&mut self, id: u64) {
        if let Some(Dir::Held(held)) = self.states.get_mut(&id) {
            held.is_ending = true;
        }
    }
}

impl Delegations {
    /// The directory's delegation, if this client may use it.
    pub(super) fn held(&self, dirs: &mut Directories, id: u64) -> Option<Held> {
        let Some(Dir::Held(held)) = dirs.states.get_mut(&id) else { return None };
        held.last_used = clock::now();
        (held.is_valid(&self.leases) && self.fence.check(|| [Fenced::Directory(id)]).is_ok()).then_some(*held)
    }

    /// Returns all delegations after a loss, because the server may have revoked any of them.
    pub(super) fn end_all(&self, dirs: &mut Directories) {
        let until = clock::now().after(BURST_WINDOW);
        for (id, dir) in dirs.states.iter_mut().collect::<BTreeMap<_, _>>() {
            if let Dir::Held(held) = std::mem::replace(dir, Dir::Backoff { until }) {
                self.release(*id, held.session);
            }
        }
    }

    /// Counts an `rmdir`. Several in a row indicate a recursive delete.
    pub(crate) fn count_removal(&self) {
        let (mut dirs, now) = (self.lock(), clock::now());
        dirs.removed = (dirs.recent_removals(now) + 1, now);
    }

    /// Stops deferred creates in a directory whose settings change, because new files inherit them.
    pub(crate) fn invalidate_defaults(&self, id: u64) {
        match self.lock().states.get_mut(&id) {
            Some(Dir::Held(held)) => held.chunk_bytes = 0,
            Some(dir @ Dir::Acquiring) => *dir = Dir::Backoff { until: clock::now().after(BURST_WINDOW) },
            _ => {}
        }
    }

    /// Counts a change that could not be deferred, and requests a delegation after enough of them.
    pub(crate) fn count(self: &Arc<Self>, id: u64, intent: Intent) {
        if is_read_only(id) {
            return;
        }
        let (mut dirs, now) = (self.lock(), clock::now());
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
            (true, Intent::Create | Intent::Rename) => self.threshold.min(MIN_CHANGES_IN_BURST),
            _ => self.threshold,
        };
        *dir = Dir::Counting { since, changed };
        if changed >= threshold && self.leases.is_active() {
            *dir = Dir::Acquiring;
            let prefetch =
                if intent == Intent::Remove { dirs.plan_prefetch(&self.cache, id, now) } else { Vec::new() };
            self.connection.spawn(self.clone().acquire(id, prefetch));
            if intent != Intent::Remove {
                drop(self.refill_ids());
            }
        }
    }

    /// Waits for a request for the delegation, if one is in flight. Returns whether the delegation is held.
    pub(super) async fn wait(&self, id: u64) -> bool {
        loop {
            let acquired = self.acquired.notified();
            match self.lock().states.get(&id) {
                Some(Dir::Acquiring) => {}
                dir => return matches!(dir, Some(Dir::Held(held)) if held.is_valid(&self.leases)),
            }
            acquired.await;
        }
    }

    /// Commits the directory's pending operations, because another node needs it.
    pub(crate) async fn flush_directory(self: &Arc<Self>, id: u64) {
        self.lock().observed.insert(id, clock::now());
        if !matches!(self.lock().states.get(&id), Some(Dir::Held(_))) || !self.cache.has_deferred(id) {
            return;
        }
        // The other node must not proceed while they can still commit.
        while self.flush().await.is_err() {}
    }

    /// Commits and returns the delegation, because another node or the server is about to change the directory.
    pub(crate) async fn recall(self: &Arc<Self>, id: u64, is_internal: bool) {
        let until = clock::now().after(if is_internal { INTERNAL_RECALL_BACKOFF } else { RECALL_BACKOFF });
        match self.lock().states.get_mut(&id) {
            Some(Dir::Held(held)) => held.is_ending = true,
            // An acquisition in flight sees this and returns the delegation.
            Some(dir @ (Dir::Acquiring | Dir::Counting { .. })) => *dir = Dir::Backoff { until },
            _ => return,
        }
        self.flush_directory(id).await;
        let before = self.lock().states.insert(id, Dir::Backoff { until });
        if let Some(Dir::Held(held)) = before {
            self.release(id, held.session);
        }
    }

    /// Whether no delegation is held or being acquired.
    pub(crate) fn is_empty(&self) -> bool {
        !self.lock().states.values().any(|dir| matches!(dir, Dir::Held(_) | Dir::Acquiring))
    }

    /// Returns the delegations that have been unused for `idle`.
    pub(crate) fn return_idle(&self, idle: Duration) {
        let now = clock::now();
        self.cache.expire_sharing(now);
        let is_finished = |id: &u64, dir: &mut Dir| match dir {
            Dir::Held(held) => {
                (now.since(held.last_used) >= idle || !held.is_valid(&self.leases))
                    && !self.cache.has_deferred(*id)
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
                self.release(id, held.session);
            }
        }
    }

    async fn acquire(self: Arc<Self>, id: u64, prefetch: Vec<u64>) {
        let (expiries, began) = (self.leases.expiries(), clock::now());
        // The server takes a new delegation as the sign that all changes from before an expiry have arrived.
        let is_expired = |dir: &Dir| matches!(dir, Dir::Held(held) if held.expiries != expiries);
        if expiries > 0 && self.lock().states.values().any(is_expired) {
            while self.flush().await.is_err() {}
        }
        let request =
            |caller| HoldNamesRequest { caller: Some(caller), inode_id: id, prefetch: prefetch.clone() };
        let what = "acquiring a directory delegation";
        let reply = tokio::select! {
            biased;
            // After an outage, a retry could overtake those changes.
            () = self.leases.expired() => Err(FsError::invalid(ErrorKind::Timeout, "the metadata server does not respond")),
            reply = self.connection.change::<_, HoldNamesReply>(what, method::HOLD_NAMES, request) => reply,
        };
        if reply.is_ok() && !self.cache.has_listing(id) {
            self.prefetch_page(id, &[]).await;
        }
        self.record_grants(id, &prefetch, reply, (expiries, began));
        self.acquired.notify_waiters();
        self.check_directories(&prefetch).await;
    }

    fn record_grants(
        &self,
        id: u64,
        prefetch: &[u64],
        reply: Result<HoldNamesReply, FsError>,
        (expiries, began): (u64, Nanos),
    ) {
        let now = clock::now();
        let mut dirs = self.lock();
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
                self.release(id, reply.session);
                continue;
            };
            let wait = Duration::from_millis(if reply.is_unvisited { 0 } else { reply.wait_ms.into() });
            *dir = Dir::Held(Held {
                session: reply.session,
                chunk_bytes: reply.chunk_bytes,
                removes_from: now.after(wait),
                private_at: reply.is_private.then_some(began),
                expiries,
                last_used: now,
                is_ending: false,
            });
        }
        for refused in prefetch {
            if let Some(dir @ Dir::Acquiring) = dirs.states.get_mut(refused) {
                *dir = Dir::Counting { since: now, changed: 0 };
            }
        }
    }

    fn release(&self, id: u64, session: u64) {
        self.cache.drop_attributes(id);
        self.deferred_closes.add(id, session, None);
    }
}
