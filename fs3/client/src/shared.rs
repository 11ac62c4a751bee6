//! What all parts of one client share.

use crate::FsError;
use crate::budget::{Budget, MOST_AT_ONCE};
use crate::cache::MetaCache;
use crate::capacity::full_disk::FullDisk;
use crate::capacity::reservations::Reservations;
use crate::capacity::space::SpaceCache;
use crate::capacity::space_grant::SpaceGrant;
use crate::chunkio::ChunkIo;
use crate::connection::Connection;
use crate::data::atime::PendingAtimes;
use crate::data::background_flush::BackgroundFlushes;
use crate::deferred_close::DeferredCloses;
use crate::delegation::fence::Fenced;
use crate::delegation::staging::Slots;
use crate::delegation::{Delegations, IDLE_TIMEOUT};
use crate::hold::Readers;
use crate::inode::OpenInode;
use crate::lease::Leases;
use crate::locks::Locks;
use crate::metaio::MetaIo;
use crate::options::ClientOptions;
use crate::readahead::ReadAhead;
use crate::routing::RoutingCache;
use crate::stats::Stats;
use crate::transport::Transport;
use crate::write_buffer::WriteBuffers;
use firefly_control::Session;
use firefly_proto::meta::{Inode, QuotaRecall};
use firefly_types::lock;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

type LossListener = Box<dyn Fn(&HashSet<Fenced>, &str) + Send + Sync>;

pub(crate) struct Shared {
    pub(crate) options: ClientOptions,
    pub(crate) io: ChunkIo,
    pub(crate) meta: Arc<MetaIo>,
    pub(crate) session: Arc<Session>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) budget: Budget,
    pub(crate) write_buffers: WriteBuffers,
    /// The bytes of payload memory that direct writes may take for copies of their data.
    pub(crate) direct_copies: Semaphore,
    pub(crate) readahead: ReadAhead,
    /// Held by the one write that tries again where a disk is full.
    pub(crate) overwriting: tokio::sync::Mutex<()>,
    pub(crate) readers: Readers,
    pub(crate) background_flushes: BackgroundFlushes,
    pub(crate) atimes: PendingAtimes,
    /// The serial of the next hold. It starts at the time, so it keeps growing when another process takes over the session.
    pub(crate) hold_serials: AtomicU64,
    pub(crate) space: SpaceCache,
    pub(crate) full_disk: FullDisk,
    pub(crate) space_grant: Arc<SpaceGrant>,
    pub(crate) reservations: Arc<Reservations>,
    pub(crate) staging: Arc<Slots>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) locks: Arc<Locks>,
    /// See [`crate::unsent::on_loss`].
    pub(crate) loss_listener: OnceLock<LossListener>,
    pub(crate) runtime: tokio::runtime::Handle,
    /// Ends before `stop` does: the client says that it leaves while it still follows who the servers are.
    pub(crate) listens: CancellationToken,
    pub(crate) stop: CancellationToken,
    open: Mutex<HashMap<u64, Weak<OpenInode>>>,
    /// Those of them that were written to since a writer last found no room.
    buffering: Mutex<HashSet<u64>>,
}

impl Shared {
    pub(crate) fn new(
        options: ClientOptions,
        net: Arc<dyn Transport>,
        routing: RoutingCache,
        session: Arc<Session>,
        stats: Arc<Stats>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        Arc::new_cyclic(|client: &Weak<Self>| {
            let io = ChunkIo::new(&options, net.clone(), routing.clone(), session.clone(), stats.clone());
            let owner = (client.clone() as Weak<dyn Send + Sync>, stop.clone());
            let connection =
                Arc::new(Connection::new(&options, (net, routing), session.clone(), stats.clone(), owner));
            let (cache, leases) = (MetaCache::default(), Arc::<Leases>::default());
            let (reservations, space_grant) =
                (Reservations::new(connection.clone()), Arc::new(SpaceGrant::new()));
            let deferred_closes = DeferredCloses::new(connection.clone());
            let delegations = Delegations::new(
                connection.clone(),
                (cache.clone(), leases.clone()),
                deferred_closes.clone(),
                (reservations.clone(), space_grant.clone()),
                client.clone(),
                options.holds_after,
            );
            let updates = io.updates.clone();
            Self {
                budget: Budget::new(options.dirty_bytes, move || updates.limit() as usize),
                write_buffers: WriteBuffers::new(io.net().pool().clone()),
                direct_copies: Semaphore::new((io.net().pool().limit() / 4).max(MOST_AT_ONCE)),
                readahead: ReadAhead::new(&options),
                overwriting: tokio::sync::Mutex::default(),
                readers: Readers::default(),
                background_flushes: BackgroundFlushes::new(),
                atimes: PendingAtimes::default(),
                hold_serials: AtomicU64::new(UNIX_EPOCH.elapsed().map_or(1, |time| time.as_nanos() as u64)),
                space: SpaceCache::default(),
                full_disk: FullDisk::default(),
                space_grant,
                reservations,
                staging: Slots::new(connection.clone()),
                leases,
                locks: Locks::new(connection.clone()),
                loss_listener: OnceLock::new(),
                options,
                io,
                meta: Arc::new(MetaIo { connection, cache, deferred_closes, delegations }),
                session,
                stats,
                runtime: tokio::runtime::Handle::current(),
                listens: stop.child_token(),
                stop,
                open: Mutex::default(),
                buffering: Mutex::default(),
            }
        })
    }

    /// Waits until the client is active, up to its timeout.
    pub(crate) async fn wait_active(&self) -> Result<(), FsError> {
        self.leases.wait_active(|| self.stats.waits.timeout()).await
    }

    /// The file, if some handle of this client has it open.
    pub(crate) fn find(&self, id: u64) -> Option<Arc<OpenInode>> {
        lock(&self.open).get(&id)?.upgrade()
    }

    /// The file as open in this client; its attributes become `attr` unless they are older.
    pub(crate) fn opened(self: &Arc<Self>, attr: &Inode) -> Result<Arc<OpenInode>, FsError> {
        let mut table = lock(&self.open);
        let known = table.get(&attr.inode_id).and_then(Weak::upgrade);
        let inode = match &known {
            Some(inode) if inode.is_same(attr) => {
                drop(table);
                inode.learn(attr);
                return Ok(inode.clone());
            }
            _ => OpenInode::new(self.clone(), attr),
        };
        if let Ok(inode) = &inode {
            table.insert(attr.inode_id, Arc::downgrade(inode));
        }
        // Dropping the last reference to `known` locks the table.
        drop(table);
        inode
    }

    /// The last user of the file is gone.
    pub(crate) fn forget(&self, id: u64) {
        let mut table = lock(&self.open);
        // Another thread may have opened it anew since.
        if table.get(&id).is_some_and(|inode| inode.strong_count() == 0) {
            table.remove(&id);
            lock(&self.buffering).remove(&id);
        }
    }

    pub(crate) fn all_open(&self) -> Vec<Arc<OpenInode>> {
        lock(&self.open).values().filter_map(Weak::upgrade).collect()
    }

    /// The file holds data that [`Shared::flush_in_background`] can send.
    pub(crate) fn buffers(&self, inode: &OpenInode) {
        if !inode.is_buffering.swap(true, Ordering::AcqRel) {
            lock(&self.buffering).insert(inode.id);
        }
    }

    /// Starts sending everything that waits, to make room for a writer. Files that are only open cost nothing.
    pub(crate) fn flush_in_background(&self) {
        let buffering = std::mem::take(&mut *lock(&self.buffering));
        for inode in buffering.into_iter().filter_map(|id| self.find(id)) {
            inode.is_buffering.store(false, Ordering::Release);
            if inode.has_dirty() && inode.write_back_beside_stalls() == 0 {
                self.runtime.spawn(async move {
                    // What cannot be published stays, and is tried again.
                    let _hurry = inode.shared.meta.delegations.journal().hurry();
                    if inode.flush_data().await
                        && let Err(error) = inode.flush().await
                    {
                        tracing::debug!(inode = inode.id, %error, "cannot flush inline data; they stay in the write buffer");
                        inode.shared.buffers(&inode);
                    }
                });
            }
        }
    }

    /// Sends and publishes everything that waits; failures are in each file's record.
    pub(crate) async fn flush_everything(&self) -> Result<(), FsError> {
        let mut result = self.meta.delegations.flush().await;
        for inode in self.all_open() {
            if inode.has_dirty()
                && let Err(error) = inode.flush().await
            {
                result = Err(error);
            }
        }
        result
    }

    /// Gives held directories back, and sends the closes and access times that wait. Returns reserved quota.
    pub(crate) async fn settle_metadata(&self) {
        self.meta.delegations.return_idle(Duration::ZERO);
        self.meta.deferred_closes.flush().await;
        self.reservations.return_unused(&QuotaRecall::default()).await;
        self.atimes.flush(&self.meta).await;
    }

    /// The periodic publisher: bounds what a crash of this client loses, and what others miss.
    pub(crate) async fn publish_periodically(shared: Weak<Self>, every: Duration, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(every) => {}
            }
            let Some(shared) = shared.upgrade() else { return };
            let readers = shared.clone();
            shared.runtime.spawn(async move { readers.readers.hold(&readers.meta, every).await });
            let read = shared.clone();
            shared.runtime.spawn(async move { read.atimes.flush(&read.meta).await });
            shared.meta.delegations.return_idle(IDLE_TIMEOUT);
            shared.meta.delegations.fence().prune();
            // Stalled writes can hold a part of the payload memory that read-ahead counts on.
            let pool = shared.io.net().pool();
            let is_memory_short = shared.readahead.take_shortage() || pool.in_use() > pool.limit() / 8 * 7;
            let mut stalled_bytes = 0;
            for inode in shared.all_open() {
                stalled_bytes += inode.write_back_beside_stalls();
                inode.state().blocks.expire(is_memory_short);
                if inode.has_dirty() && !inode.has_periodic_flush.swap(true, Ordering::AcqRel) {
                    shared.runtime.spawn(async move {
                        if let Err(error) = inode.flush().await {
                            tracing::warn!(inode = inode.id, %error, "cannot commit the file size; retrying");
                        }
                        inode.has_periodic_flush.store(false, Ordering::Release);
                    });
                }
            }
            shared.budget.set_stalled(stalled_bytes);
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Tasks that held on to this for a moment may have kept the client's own end from ending the loops.
        self.stop.cancel();
    }
}
