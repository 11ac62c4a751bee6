//! An open file of this client: attributes as this client sees them, written data that waits,
//! read-ahead. Shared by all handles of the file.
//!
//! Locks, in this order: `gate` (shared by reads and writes, exclusive for truncate, punch and append),
//! `publishing` (one length publication at a time), that of recalls, `state` (the last two never held across an await).
//!
//! The length that is published never covers bytes that are not on storage: others would read zeros in their place.

use crate::cache::changes::Scope;
use crate::cancel::{cancellable, to_completion};
use crate::connection::reply_inode;
use crate::data::state::{DirtyAttrs, State};
use crate::lease::{Lease, ReplyKind, RequestStamp};
use crate::shared::Shared;
use crate::snapshot::deleted_error;
use crate::sparse::fallocate::PendingZeros;
use crate::sparse::missing::to_wire;
use crate::{Credentials, FsError};
use firefly_proto::meta::{Caller, Chunks, GetAttrRequest, HoldRequest, Inode, InodeReply, SyncRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, lock};
use fs3_core::target::payload_crc;
use futures::future::BoxFuture;
use prost::Message;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub(crate) struct OpenInode {
    pub(crate) id: u64,
    /// 0 for a live file.
    pub(crate) snapshot_id: u64,
    pub(crate) has_reported_damage: AtomicBool,
    pub(crate) shared: Arc<Shared>,
    /// For writebacks that outlive their callers.
    pub(crate) this: Weak<Self>,
    pub(crate) gate: RwLock<()>,
    pub(crate) publishing: tokio::sync::Mutex<()>,
    /// This client has left holes in the file.
    pub(crate) made_holes: AtomicBool,
    /// A chunk has been sent.
    pub(crate) changed: Notify,
    /// Somebody has the gate exclusively and waits for the meta server: nothing of ours is on its way.
    quiet: AtomicBool,
    quieted: Notify,
    /// Handles that are open for writing.
    pub(crate) writers: AtomicUsize,
    /// Requests that opened it for writing with its contents kept, which programs tend to repeat.
    pub(crate) reopens: AtomicUsize,
    pub(crate) background_flushes: AtomicUsize,
    /// Direct writes that are still in flight after their cancellation.
    pub(crate) cancelled_writes: AtomicUsize,
    pub(crate) pending_zeros: PendingZeros,
    /// It is among those that [`Shared::flush_in_background`] looks at.
    pub(crate) is_buffering: AtomicBool,
    /// During an outage, periodic flushes would otherwise pile up.
    pub(crate) has_periodic_flush: AtomicBool,
    /// Another node may have seen the stored times. The next synced write commits new ones, or a crash would hide it from rsync.
    pub(crate) has_seen_times: AtomicBool,
    state: Mutex<State>,
}

/// How a read or write may go about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Nobody else writes the file: caches and the write buffer are good.
    Cached,
    /// Others write it, too: straight to storage.
    Direct,
}

impl OpenInode {
    pub(crate) fn new(shared: Arc<Shared>, attr: &Inode) -> Result<Arc<Self>, FsError> {
        let state = Mutex::new(State::new(attr, shared.io.tickets.holder())?);
        Ok(Arc::new_cyclic(|this| Self {
            this: this.clone(),
            id: attr.inode_id,
            snapshot_id: attr.snapshot_id,
            has_reported_damage: AtomicBool::new(false),
            shared,
            gate: RwLock::new(()),
            publishing: tokio::sync::Mutex::new(()),
            made_holes: AtomicBool::new(false),
            changed: Notify::new(),
            quiet: AtomicBool::new(false),
            quieted: Notify::new(),
            writers: AtomicUsize::new(0),
            reopens: AtomicUsize::new(0),
            background_flushes: AtomicUsize::new(0),
            cancelled_writes: AtomicUsize::new(0),
            pending_zeros: PendingZeros::default(),
            is_buffering: AtomicBool::new(false),
            has_periodic_flush: AtomicBool::new(false),
            has_seen_times: AtomicBool::new(true),
            state,
        }))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// False: this file's snapshot was deleted, and the attributes are of a later one that has reused the view number.
    pub(crate) fn is_same(&self, attr: &Inode) -> bool {
        attr.snapshot_id == self.snapshot_id
    }

    pub(crate) fn has_dirty(&self) -> bool {
        self.state().has_dirty()
    }

    /// Takes attributes from the server if they are newer than those known. Those of the same version may come with
    /// what this client alone knows ([`State::view`]).
    ///
    /// Nobody cuts the file before this client has published what it holds, unless the client was silent for too long:
    /// then that is void. Where the server only says that lengths must be measured again, since it went on without
    /// another writer, ours is as good as before.
    pub(crate) fn learn(&self, attr: &Inode) {
        let leases = &self.shared.leases;
        let mut state = self.state();
        if attr.version <= state.attr.version {
            // An open adds rights without a new version.
            state.tickets.add(&attr.tickets);
            // Setting a quota does not change the versions of its files.
            if attr.version == state.attr.version {
                (state.attr.is_limited, state.attr.quota_id) = (attr.is_limited, attr.quota_id);
                state.attr.tickets.clone_from(&attr.tickets);
            }
            return state.update_inline(attr);
        }
        if attr.truncate_version != state.attr.truncate_version {
            if self.quiet.load(Ordering::Acquire) || !state.has_dirty() {
                state.forget_lengths();
            } else if !leases.is_active() {
                drop(state);
                return self.give_up(Some(attr));
            } else if state.data() != (attr.data_id, attr.generation) {
                // It had all been published before the file got new data: only the answer to that is still on its way.
                drop(state);
                return self.reset(attr);
            }
        }
        state.blocks.clear();
        state.set_attr(attr);
    }

    /// Attributes that an answer brought, with their lease.
    pub(crate) fn told(&self, attr: &Inode, asked: RequestStamp, answer: ReplyKind) {
        if self.is_same(attr) {
            self.learn(attr);
            self.believe(attr, asked, answer);
        }
    }

    fn believe(&self, attr: &Inode, asked: RequestStamp, answer: ReplyKind) {
        // A recall that comes now takes the lease away after this.
        let telling = self.shared.leases.view();
        let mut state = self.state();
        let before = state.lease;
        state.lease = telling.lease(attr, asked, answer, before);
        if answer == ReplyKind::Settled {
            state.has_other_writers = attr.shared;
        }
        if before.is_revoked() || !state.lease.is_cached() {
            state.blocks.end_retention();
        }
    }

    /// Lets a read or write begin: the file is as the server says now, or a lease says that nobody changes it. While
    /// the guard is held, no other client's truncation commits.
    pub(crate) async fn enter(&self, write: bool) -> Result<(RwLockReadGuard<'_, ()>, Access), FsError> {
        let leases = &self.shared.leases;
        loop {
            if !leases.is_active() {
                Box::pin(cancellable(self.shared.wait_active())).await??;
            }
            let gate = cancellable(self.gate.read()).await?;
            let lease = self.state().lease;
            if lease.is_writable() || (!write && lease.is_cached()) {
                return Ok((gate, Access::Cached));
            }
            if write && lease.is_direct() {
                return Ok((gate, Access::Direct));
            }
            // A recall waits for the gate, and the server may hold this question until it is answered.
            drop(gate);
            if self.has_pending_create() {
                // This client was silent for a while: only the server knows whether the name is still free.
                self.publish().await?;
                continue;
            }
            let (asked, read_only) = (leases.stamp(), !write && self.writers.load(Ordering::Acquire) == 0);
            let cached = if read_only { self.shared.meta.cache.attributes(self.id) } else { None };
            let cached = cached.filter(|attr| self.is_same(attr));
            let is_cached = cached.is_some();
            let attr = match cached {
                Some(attr) => attr,
                None => self.settled_attributes(read_only).await?,
            };
            let gate = cancellable(self.gate.read()).await?;
            self.told(&attr, asked, if read_only { ReplyKind::Stat } else { ReplyKind::Settled });
            if leases.is_recalled(self.id, asked) || (is_cached && !self.state().lease.is_cached()) {
                continue;
            }
            let access = if self.state().lease.is_cached() { Access::Cached } else { Access::Direct };
            return Ok((gate, access));
        }
    }

    /// Takes the gate exclusively, for a program.
    pub(crate) async fn lock_exclusively(&self) -> Result<RwLockWriteGuard<'_, ()>, FsError> {
        cancellable(self.gate.write()).await
    }

    /// Sends a change of this file. The server has checked the permissions when the file was opened.
    pub(crate) async fn change<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        self.shared.meta.change(what, method, (&Credentials::ROOT, Scope::Inodes(&[self.id])), request).await
    }

    pub(crate) async fn fetch_attr(&self, wanted: GetAttrRequest) -> Result<Inode, FsError> {
        match self.shared.meta.cache.fetch_attr(&self.shared.meta.connection, wanted).await {
            Ok(attr) if !self.is_same(&attr) => Err(deleted_error(self.id)),
            Err(error) if self.snapshot_id != 0 && error.kind() == ErrorKind::NotFound => {
                Err(deleted_error(self.id))
            }
            result => result,
        }
    }

    /// The attributes once nobody is truncating the file. The caller does not hold the gate.
    pub(crate) async fn settled_attributes(&self, read_only: bool) -> Result<Inode, FsError> {
        let read_only = read_only || self.snapshot_id != 0;
        let wanted = GetAttrRequest { inode_id: self.id, settled: true, read_only, ..Default::default() };
        self.fetch_attr(wanted).await.map_err(|error| match error.kind() {
            // As long as the server counts on this client, it keeps what is open here.
            ErrorKind::NotFound => FsError::invalid(
                ErrorKind::Stale,
                format!("inode {} was removed by another node while this client was unreachable", self.id),
            ),
            _ => error,
        })
    }

    /// Whether the file is in a snapshot and its lease has ended. The snapshot may have been deleted during a read, and its
    /// data overwritten.
    pub(crate) fn may_have_lost_snapshot(&self) -> bool {
        fs3_core::snapshots::is_read_only(firefly_types::InodeId(self.id)) && !self.state().lease.is_cached()
    }

    /// Whether a write may be buffered without asking anybody.
    pub(crate) fn may_buffer(&self) -> bool {
        let leases = &self.shared.leases;
        leases.is_active() && self.state().lease.is_writable()
    }

    /// Whether a write there needs no decision where the file's data are to lie.
    pub(crate) fn may_stay(&self, offset: u64, end: u64) -> bool {
        let mut state = self.state();
        if state.is_on_chains() {
            return state.is_own(offset, end);
        }
        state.stays_inline(offset, end, self.shared.leases.max_inline_bytes())
            || state.waits_for_create(offset, end)
    }

    /// Another client is about to change the file: waits for what is on its way here, publishes it and forgets.
    pub(crate) async fn stop(&self) {
        loop {
            let quieted = self.quieted.notified();
            if self.quiet.load(Ordering::Acquire) {
                self.state().lease = Lease::default();
                return;
            }
            tokio::select! {
                _alone = self.gate.write() => {
                    self.state().lease = Lease::default();
                    if let Err(error) = self.flush().await {
                        tracing::warn!(inode = self.id, %error, "cannot flush the file before another node changes it");
                    }
                    return;
                }
                () = quieted => {}
            }
        }
    }

    /// Waits for the meta server on behalf of somebody who has the gate exclusively, has published everything and has
    /// nothing on its way: a recall need not wait for that.
    pub(crate) async fn quietly<T>(&self, waiting: impl Future<Output = T>) -> T {
        struct Quiet<'a>(&'a AtomicBool);
        impl Drop for Quiet<'_> {
            fn drop(&mut self) {
                self.0.store(false, Ordering::Release);
            }
        }
        let _quiet = Quiet(&self.quiet);
        self.quiet.store(true, Ordering::Release);
        self.quieted.notify_waiters();
        waiting.await
    }

    /// Does `work` on a file that others write, too, while the meta server keeps them away. The caller holds the gate exclusively.
    pub(crate) async fn held<T>(&self, work: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
        self.flush().await?;
        let what = "acquiring exclusive access to a file";
        let serial = self.shared.hold_serials.fetch_add(1, Ordering::Relaxed);
        let ask = |caller| HoldRequest { caller: Some(caller), inode_id: self.id, serial };
        let leases = &self.shared.leases;
        let reply: InodeReply = loop {
            self.quietly(self.shared.wait_active()).await?;
            let (expiries, sent) = (leases.expiries(), leases.stamp());
            let reply = self.quietly(self.shared.meta.connection.ask(what, method::HOLD, ask)).await?;
            // Otherwise the hold may have ended while the reply was in flight.
            if leases.is_active_since(expiries) && !leases.has_failed_over(sent) {
                break reply;
            }
        };
        let done = async {
            self.learn(&reply_inode(what, reply.inode)?);
            // As whoever holds a file finds it.
            self.state().goes_to_chains = true;
            work.await
        };
        // Data that stayed in the buffer would later overwrite the appends of other nodes.
        let done = to_completion(done).await;
        let released = self.publish_and(Some(serial)).await;
        done.and_then(|done| released.map(|()| done))
    }

    /// Others have changed the file while this client did not answer: what was written here and not published is void.
    /// `attr`: what the file is now, if it still is.
    pub(crate) fn give_up(&self, attr: Option<&Inode>) {
        self.discard_writes(attr, self.lost_writes_error());
    }

    /// Drops all uncommitted writes. Each handle reports `error`.
    pub(crate) fn discard_writes(&self, attr: Option<&Inode>, error: FsError) {
        self.drop_waiting();
        let known = self.state().attr.clone();
        self.reset(attr.unwrap_or(&known));
        self.record(error);
    }

    /// The file was cut or has other data: nothing counts that was known of the old ones, or written to them.
    pub(crate) fn reset(&self, attr: &Inode) {
        let dropped = self.state().reset(attr);
        self.pending_zeros.remove(&(attr.length..u64::MAX));
        self.shared.budget.give(dropped);
    }

    /// The newest background failure that a handle which has seen `seen` must still report.
    pub(crate) fn unseen_error(&self, seen: u64) -> Option<(u64, FsError)> {
        self.state().error.clone().filter(|(count, _)| *count > seen)
    }

    pub(crate) fn error_count(&self) -> u64 {
        self.state().error.as_ref().map_or(0, |(count, _)| *count)
    }

    pub(crate) fn record(&self, error: FsError) {
        tracing::warn!(inode = self.id, %error, "a background write failed; the next write, fsync or close reports it");
        let mut state = self.state();
        let count = state.error.as_ref().map_or(0, |(count, _)| *count);
        state.error = Some((count + 1, error));
    }

    fn drop_waiting(&self) {
        let dropped = self.state().drop_unsent();
        self.shared.budget.give(dropped);
    }

    /// Publishes length and modification time if they changed.
    pub(crate) async fn publish(&self) -> Result<(), FsError> {
        self.publish_and(None).await
    }

    /// As [`OpenInode::publish`]; `release` ends our hold with that serial, also where there is no news.
    pub(crate) async fn publish_and(&self, release: Option<u64>) -> Result<(), FsError> {
        self.commit(release, false).await
    }

    /// `may_stage`: a pending create waits for data that belong on the chains. Boxed, because the future is large and
    /// most requests that contain it never reach it.
    fn commit(&self, release: Option<u64>, may_stage: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.commit_changes(release, may_stage))
    }

    async fn commit_changes(&self, release: Option<u64>, may_stage: bool) -> Result<(), FsError> {
        let (begun_before, _) = self.state().commits;
        let _one = self.publishing.lock().await;
        // Many that write at once wait for each other here. One publication that began since is enough for all of them.
        if release.is_none() && self.state().commits.1 > begun_before {
            return Ok(());
        }
        loop {
            self.have_small().await?;
            let (pending, number) = {
                let mut state = self.state();
                // First, so that no write relies on the create having no inline data.
                state.lifecycle.begin_commit();
                state.commits.0 += 1;
                (state.lifecycle.pending().cloned(), state.commits.0)
            };
            let news = self.state().dirty_attrs();
            if let Some(pending) = pending {
                self.finish_create(&pending, news, may_stage).await?;
                continue;
            }
            if news.is_empty() && release.is_none() {
                return Ok(());
            }
            let asked = self.shared.leases.stamp();
            if !self.may_commit(&news).await? {
                continue;
            }
            let is_only_time = news.length.is_none() && DirtyAttrs { mtime: None, ..news.clone() }.is_empty();
            if is_only_time && release.is_none() && self.state().awaits_first_write() {
                return Ok(());
            }
            let request = |caller| SyncRequest {
                caller: Some(caller),
                inode_id: self.id,
                length: news.length,
                mtime: news.mtime,
                ctime: news.ctime,
                truncate_version: Some(news.truncate_version),
                tail: news.tail,
                release: release.is_some(),
                hold_serial: release.unwrap_or_default(),
                made_holes: self.made_holes.load(Ordering::Relaxed),
                small: news.small(),
                filled: Some(to_wire(&news.filled)),
                punched: None,
            };
            let reply = self.shared.meta.commit(self.id, request).await;
            let reply = reply.inspect_err(|error| self.refused(&news, error))?;
            if self.published(reply.inode.as_ref(), &news, asked)? {
                self.state().commits.1 = number;
                self.has_seen_times.fetch_and(news.mtime.is_none(), Ordering::AcqRel);
                return Ok(());
            }
        }
    }

    /// Waits for the changes that precede these writes. False: the writes were discarded meanwhile.
    pub(crate) async fn may_commit(&self, dirty: &DirtyAttrs) -> Result<bool, FsError> {
        self.pass_barrier().await?;
        Ok(self.state().truncate_epoch == dirty.truncate_epoch)
    }

    /// The meta server has not taken `news`. If it does not want the data of this file, they go to the chains.
    pub(crate) fn refused(&self, news: &DirtyAttrs, error: &FsError) {
        let mut state = self.state();
        if news.small.is_some() && error.kind() == ErrorKind::Unsupported && !state.attr.is_small {
            tracing::debug!(inode = self.id, %error, "cannot store the file inline; writing it to the storage servers");
            state.goes_to_chains = true;
        }
    }

    /// Whether the data of the file are known that lie with its inode, or need not be.
    fn lacks_small(&self) -> bool {
        let state = self.state();
        !state.is_on_chains() && state.committed_inline().is_none()
    }

    /// Gets the data that lie with the file's inode, if something is written that is to be laid over them.
    pub(crate) async fn have_small(&self) -> Result<(), FsError> {
        while self.state().has_unsent() && self.lacks_small() {
            self.fetch_small().await?;
        }
        Ok(())
    }

    /// Asks for the data that lie with the file's inode.
    pub(crate) async fn fetch_small(&self) -> Result<(), FsError> {
        let (meta, known) = (&self.shared.meta, self.state().attr.clone());
        if meta.cache.inline_data(self.id, known.version).is_some()
            || meta.cache.prefetch_inline_data(&meta.connection, self.id).await?
        {
            let small = meta.cache.inline_data(self.id, known.version);
            let mut state = self.state();
            state.update_inline(&Inode { small, ..known });
            if state.committed_inline().is_some() {
                return Ok(());
            }
        }
        let wanted = GetAttrRequest { inode_id: self.id, with_small: true, ..GetAttrRequest::default() };
        let attr = self.fetch_attr(wanted).await?;
        if attr.is_small && attr.small.is_none() {
            let denied = format!(
                "cannot read inode {}: this client's access key has no read permission; check the file's mode and owner",
                self.id
            );
            return Err(FsError::invalid(ErrorKind::AccessDenied, denied));
        }
        if attr.small.as_ref().is_some_and(|small| payload_crc(&small.data) != small.crc32c) {
            let damaged = format!("the inline data of inode {} were corrupted in transit", self.id);
            return Err(FsError::invalid(ErrorKind::Corrupt, damaged));
        }
        self.learn(&attr);
        Ok(())
    }

    /// Decides that what is written from now on goes to the chains. False: the data of the file lie with its inode, and have
    /// to move first ([`OpenInode::prepare`]).
    pub(crate) async fn choose_chains(&self) -> Result<bool, FsError> {
        if self.state().is_on_chains() {
            return Ok(true);
        }
        let may_go = {
            // What is being published may get there now.
            let _one = self.publishing.lock().await;
            let mut state = self.state();
            state.goes_to_chains = !state.attr.is_small;
            state.goes_to_chains
        };
        // The meta server names the chains.
        if may_go && self.has_pending_create() {
            self.publish().await?;
        }
        Ok(may_go)
    }

    /// Has the data of the file on its chains, and those from `offset` to `end` shared with nobody. The caller holds the gate
    /// exclusively.
    pub(crate) async fn prepare(&self, offset: u64, end: u64) -> Result<(), FsError> {
        self.prepare_by(|state| state.shared_at(offset, end)).await
    }

    /// Turns the shared chunks that lie entirely in the range into holes, so that a punch need not copy them.
    pub(crate) async fn drop_shared(&self, offset: u64, end: u64) -> Result<(), FsError> {
        self.prepare_by(|state| state.shared_within(offset, end)).await
    }

    async fn prepare_by(&self, wanted: impl Fn(&mut State) -> Option<Chunks>) -> Result<(), FsError> {
        loop {
            let on_chains = !self.choose_chains().await?;
            let own = if on_chains { None } else { wanted(&mut self.state()) };
            if !on_chains && own.is_none() {
                return Ok(());
            }
            self.flush().await?;
            let asked = self.shared.leases.stamp();
            let wanted =
                GetAttrRequest { inode_id: self.id, settled: true, on_chains, own, ..Default::default() };
            let attr = self.quietly(self.fetch_attr(wanted)).await?;
            self.told(&attr, asked, ReplyKind::Settled);
        }
    }

    /// The meta server has answered `news` with `attr`. False: it has not taken the length, which still counts and is to
    /// be published again.
    pub(crate) fn published(
        &self,
        attr: Option<&Inode>,
        news: &DirtyAttrs,
        asked: RequestStamp,
    ) -> Result<bool, FsError> {
        let Some(attr) = attr else {
            return Err(FsError::protocol(&"committing a file's size", "the reply has no inode"));
        };
        let mut state = self.state();
        if state.truncate_epoch != news.truncate_epoch {
            // What was measured is of a file that is cut by now.
            drop(state);
            self.learn(attr);
            return Ok(true);
        }
        if attr.truncate_version != news.truncate_version {
            drop(state);
            self.learn(attr);
            state = self.state();
            if state.truncate_epoch != news.truncate_epoch {
                return Ok(true);
            }
            if news.length.is_some() || news.small.is_some() {
                return Ok(false);
            }
        }
        self.shared.budget.give(state.mark_committed(attr, news));
        drop(state);
        if attr.lease_ms > 0 {
            self.believe(attr, asked, ReplyKind::Stat);
        }
        if !news.is_empty() {
            // Whoever asked before may be told of the file as it was, when nobody here knows better any more.
            self.shared.leases.recall(self.id);
        }
        Ok(true)
    }

    /// Flushes data, then publishes.
    pub(crate) async fn flush(&self) -> Result<(), FsError> {
        loop {
            let waits = cancellable(self.flush_data()).await?;
            let published = self.commit(None, true).await;
            if !waits || !self.state().is_on_chains() {
                return published;
            }
        }
    }

    /// Flushes data, then publishes what a reader needs to find them.
    pub(crate) async fn flush_content(&self) -> Result<(), FsError> {
        let waits = cancellable(self.flush_data()).await?;
        let is_known = self.state().has_committed_extent() && !self.has_seen_times.load(Ordering::Acquire);
        if waits || !is_known { self.flush().await } else { Ok(()) }
    }
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(pending) = state.lifecycle.pending() {
            self.shared.meta.delegations.abandon_create(self.id, pending);
        }
        let lost = state.drop_unsent();
        if lost > 0 {
            tracing::error!(inode = self.id, bytes = lost, "discarded buffered writes that were not flushed");
            self.shared.budget.give(lost);
        }
        self.shared.forget(self.id);
    }
}
