//! Settings, and single passes of the background work. Tests and the simulator call these instead of running the workers.

use super::Meta;
use crate::chunk_store::ChunkRemover;
use crate::data::coding;
use crate::delegation::staging;
use crate::error::MetaError;
use crate::history::SnapshotGuard;
use crate::layout::ClusterLayout;
use crate::maintenance::damage::Inspector;
use crate::maintenance::{collector, inheritance, quota_scan, term, trash, trees};
use crate::perm::Cred;
use firefly_control::{Space, Status};
use firefly_types::{ChainId, ClientId, SessionEpoch};
use fs3_chunks::Rebuilt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

impl Meta {
    /// Sets the layout of new files.
    pub fn set_layout(&self, layout: ClusterLayout) {
        self.cluster.set_layout(layout);
    }

    /// Sets the storage client with which the server truncates, copies and removes chunks.
    pub fn set_chunk_store(&self, chunk_store: Arc<dyn ChunkRemover>) {
        self.txns.set_chunk_store(chunk_store);
    }

    /// Sets the check of the file system from which the list of damaged files is made.
    pub fn set_inspector(&self, inspector: Arc<dyn Inspector>) {
        self.damage.set_inspector(inspector);
    }

    /// Sets the size limit for inline data, up to [`MAX_SMALL`](crate::limits::MAX_SMALL).
    pub fn set_inline_limit(&self, bytes: usize) {
        self.inline_budget.set_file_limit(bytes);
    }

    /// Sets the limit on the total size of inline data, and counts what is stored.
    pub async fn set_inline_budget(&self, bytes: u64) -> Result<(), MetaError> {
        self.inline_budget.count(self.kv(), bytes).await
    }

    /// Takes a usage report: the bytes that can be written before the first chain is nearly full.
    pub fn set_free_space(&self, grantable_bytes: u64, free_bytes: u64) {
        self.space.set_report(self.clock.tick(), grantable_bytes, self.recaller.clients().len());
        self.space.set_free_bytes(free_bytes);
    }

    /// Sets how long it takes until the space of deleted data is free.
    pub fn set_free_delay(&self, delay: Duration) {
        self.space.set_free_delay(delay);
    }

    /// Sets how long deleted data are kept at most for a lagging [backup](firefly_store::Kv::backup).
    pub fn set_backup_retention(&self, limit: Duration) {
        self.retention.set_limit(limit);
    }

    /// Sets the silence after which an expired client also loses its unsynced writes, deferred changes and recorded
    /// replies. It is zero at first.
    pub fn set_client_retention(&self, retention: Duration) {
        self.clients.set_retention(retention);
    }

    /// Reports how full the disks are. Nearly full disks end the retention for the backup.
    pub fn set_disk_space(&self, disks: Space) {
        self.retention.set_disk_space(disks);
    }

    /// What a lagging backup means for deleted data; `None` if it has no effect.
    pub fn retention_notice(&self) -> Option<String> {
        self.retention.notice()
    }

    /// Negative control for the exactly-once tests: without the records, a retry runs again.
    #[doc(hidden)]
    pub fn switch_off_dedupe(&self) {
        self.dedupe.store(false, Ordering::Relaxed);
    }

    /// Negative control for tests: the server accepts a client's claim that data are orphaned.
    #[doc(hidden)]
    pub fn switch_off_orphan_check(&self) {
        self.orphans.switch_off_check();
    }

    /// Negative control for tests: snapshots lack one of their mechanisms.
    #[doc(hidden)]
    pub fn switch_off_snapshot_guard(&self, guard: SnapshotGuard) {
        self.txns.tables().disabled_guard.get_or_init(|| guard);
    }

    /// Starts a term that is higher than any before. Only the leader can commit it.
    pub async fn begin_term(&self) -> Result<u32, MetaError> {
        term::begin(&self.txns).await
    }

    /// Closes the sessions of clients that have left, or that were silent for `timeout` and whose session with the manager
    /// `has_ended`. Returns the number of clients.
    pub async fn expire_clients(
        &self,
        timeout: Duration,
        has_ended: impl Fn(ClientId, SessionEpoch) -> bool,
    ) -> Result<usize, MetaError> {
        self.clients.expire_clients(timeout, has_ended).await
    }

    /// Ends the sessions that keep unlinked files for readers without a session.
    pub async fn end_brief_sessions(&self) -> Result<(), MetaError> {
        self.clients.end_brief_sessions().await
    }

    /// Moves expired staging slots to the garbage queue.
    pub async fn expire_staging_slots(&self) -> Result<(), MetaError> {
        while self.txns.internal(&Cred::root(), staging::expire_page).await? {}
        Ok(())
    }

    /// Releases the locks of unresponsive clients, until `stop`.
    pub async fn expire_lock_sessions(&self, stop: CancellationToken) {
        self.locks.expire_clients(stop).await;
    }

    /// Releases the file locks of an unresponsive client.
    pub async fn expire_locks(&self, client: ClientId) -> Result<(), MetaError> {
        self.locks.expire_client(client).await
    }

    /// Removes the data that have been in the garbage queue for `min_age`. Writers that have missed a truncation need that long
    /// to stop writing the old generation. Data that the backup refers to stay longer ([`Meta::set_backup_retention`]).
    pub async fn collect_garbage(
        &self,
        chunks: &dyn ChunkRemover,
        min_age: Duration,
    ) -> Result<collector::Pass, MetaError> {
        self.collector.collect(chunks, min_age).await
    }

    /// Removes the inline data of deleted files. Returns the number of files.
    pub async fn collect_small(&self) -> Result<u64, MetaError> {
        self.collector.collect_inline().await
    }

    /// Deletes the chunks of shared data that no file refers to any more.
    pub async fn remove_dropped(
        &self,
        chunks: &dyn ChunkRemover,
        min_age: Duration,
    ) -> Result<(), MetaError> {
        self.collector.remove_dropped(chunks, min_age).await
    }

    /// The number of entries in the garbage queue, up to `limit`.
    pub fn garbage_length(&self, limit: usize) -> Result<usize, MetaError> {
        self.collector.queue_length(limit)
    }

    /// Deletes the contents of removed directories. Returns the number of entries deleted.
    pub async fn delete_condemned(&self) -> Result<u64, MetaError> {
        trees::delete_condemned(&self.txns, drop).await
    }

    /// Ends expired holds on snapshots, and releases the records and data of deleted snapshots.
    pub async fn remove_deleted_snapshots(&self) -> Result<(), MetaError> {
        self.snapshots.remove_deleted(drop).await
    }

    /// Takes the scheduled snapshots that are due, and deletes expired ones. Returns the status of that worker.
    pub async fn apply_snapshot_schedules(&self) -> Result<Status, MetaError> {
        self.snapshots.apply_schedules().await
    }

    /// Counts the space that snapshots hold, however large their history is.
    pub async fn count_snapshot_space(&self) -> Result<(), MetaError> {
        self.snapshots.count_space(false).await
    }

    /// Purges expired trash entries. Returns their number.
    pub async fn expire_trash(&self) -> Result<u64, MetaError> {
        trash::expire(&self.txns).await
    }

    /// Purges the oldest trash entries if disk space is low. Returns whether it purged any.
    pub async fn free_trash_space(&self, disks: Space) -> Result<bool, MetaError> {
        trash::free_space(&self.txns, disks).await
    }

    /// Completes the usage of every quota that has a pending scan.
    pub async fn count_for_quotas(&self) -> Result<(), MetaError> {
        quota_scan::count(&self.txns, &self.quotas).await
    }

    /// Passes inherited settings down from some directories. Returns their number; 0 if none is left.
    pub async fn push_settings_down(&self) -> Result<usize, MetaError> {
        inheritance::push_settings_down(&self.txns).await
    }

    /// Erasure-codes the files that have not been written for `idle`.
    pub async fn code_files(
        &self,
        chunks: &dyn ChunkRemover,
        idle: Duration,
    ) -> Result<coding::Pass, MetaError> {
        self.coder.code_files(chunks, idle).await
    }

    /// Discards the output of interrupted erasure coding. Call this before [`Meta::code_files`].
    pub async fn drop_unfinished(&self) -> Result<(), MetaError> {
        self.coder.drop_unfinished().await
    }

    /// Rebuilds the missing erasure-coded chunks on a chain.
    pub async fn refill(&self, chunks: &dyn ChunkRemover, chain: ChainId) -> Result<Rebuilt, MetaError> {
        self.coder.refill(chunks, chain, |_| ()).await
    }
}
