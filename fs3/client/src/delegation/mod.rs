//! Directory delegations.
//!
//! * **Grants:** the right to acknowledge changes in a directory before they are committed ([`deferred`], [`journal`]). A
//!   client acquires it after many changes in one directory, and the directories that it creates there inherit it.
//! * **Expires:** with the client. If another client then uses the directory, the server refuses the uncommitted changes
//!   ([`fence`]). A delegation is also returned after [`IDLE_TIMEOUT`] without a change.
//! * **Recalled by:** another client's change in the directory. Before that, and before another client's read, the holder
//!   commits. So the delay is not observable.
//! * **Failover:** no effect, because the server stores delegations as sessions. The journal repeats its batch.
//!
//! The open files are above this module. It reaches them only through [`NewFile`] and [`LossHandler`].

mod deferred;
mod deferred_attrs;
mod directories;
pub(crate) mod fence;
mod ids;
mod journal;
pub(crate) mod new_file;
mod removals;
pub(crate) mod staging;

use crate::FsError;
use crate::cache::MetaCache;
use crate::capacity::reservations::Reservations;
use crate::capacity::space_grant::SpaceGrant;
use crate::connection::Connection;
use crate::deferred_close::DeferredCloses;
use crate::lease::Leases;
use directories::Directories;
pub(crate) use directories::{IDLE_TIMEOUT, Intent};
use fence::Fence;
use firefly_types::lock;
use journal::Journal;
pub(crate) use journal::LossHandler;
use new_file::NewFile;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use tokio::sync::Notify;

/// Files with a pending create and its position in the journal, by inode number.
type NewFiles = BTreeMap<u64, (u64, Weak<dyn NewFile>)>;

pub(crate) struct Delegations {
    connection: Arc<Connection>,
    cache: MetaCache,
    leases: Arc<Leases>,
    deferred_closes: Arc<DeferredCloses>,
    reservations: Arc<Reservations>,
    space_grant: Arc<SpaceGrant>,
    loss_handler: Weak<dyn LossHandler>,
    /// The changes in one directory that trigger a delegation.
    threshold: u32,
    /// Set by [`Fs3::defer_changes`](crate::Fs3::defer_changes).
    defers_changes: AtomicBool,
    /// Time of the last locally acknowledged operation.
    last_used: AtomicU64,
    dirs: Mutex<Directories>,
    acquired: Notify,
    new_files: Mutex<NewFiles>,
    ids: Mutex<ids::PreallocatedIds>,
    journal: Journal,
    fence: Fence,
}

impl Delegations {
    pub(crate) fn new(
        connection: Arc<Connection>,
        (cache, leases): (MetaCache, Arc<Leases>),
        deferred_closes: Arc<DeferredCloses>,
        (reservations, space_grant): (Arc<Reservations>, Arc<SpaceGrant>),
        loss_handler: Weak<dyn LossHandler>,
        threshold: u32,
    ) -> Arc<Self> {
        Arc::new(Self {
            connection,
            cache,
            leases,
            deferred_closes,
            reservations,
            space_grant,
            loss_handler,
            threshold,
            defers_changes: AtomicBool::new(false),
            last_used: AtomicU64::new(0),
            dirs: Mutex::default(),
            acquired: Notify::new(),
            new_files: Mutex::default(),
            ids: Mutex::default(),
            journal: Journal::default(),
            fence: Fence::default(),
        })
    }

    /// Deferred operations hold this lock until they are in the journal, so a recall misses none.
    fn lock(&self) -> MutexGuard<'_, Directories> {
        lock(&self.dirs)
    }

    pub(crate) fn defer_changes(&self) {
        self.defers_changes.store(true, Ordering::Relaxed);
    }

    pub(crate) fn defers_changes(&self) -> bool {
        self.defers_changes.load(Ordering::Relaxed)
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(crate) fn fence(&self) -> &Fence {
        &self.fence
    }

    /// Commits all operations that were acknowledged before the call.
    pub(crate) async fn flush(self: &Arc<Self>) -> Result<(), FsError> {
        let end = self.journal.end();
        if let Some(commits) = self.commit_creates(end) {
            commits.await;
        }
        self.journal.wait_for(end).await
    }

    /// As [`MetaCache::prefetch_page`].
    pub(crate) async fn prefetch_page(
        self: &Arc<Self>,
        dir: u64,
        name: &[u8],
    ) -> Option<Result<(), FsError>> {
        self.cache.prefetch_page(&self.connection, (dir, name), self.flush()).await
    }
}
