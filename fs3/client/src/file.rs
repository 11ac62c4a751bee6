//! An open file: writing, making durable. Reading is in `read`.

use crate::FsError;
use crate::budget::MOST_AT_ONCE;
use crate::cancel::cancellable;
use crate::data::overwrite::WriteStart;
use crate::data::read_pattern::ReadPattern;
use crate::data::route::Route;
use crate::hold::{Hold, SharedHold};
use crate::inode::{Access, OpenInode};
use crate::readahead::Stream;
use crate::sparse::missing::to_wire;
use crate::write_buffer::Source;
use firefly_net::Buf;
use firefly_proto::meta::{CloseReply, CloseRequest, Inode};
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::RwLockReadGuard;

/// How far a write has got when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Durability {
    /// In this client's memory; `fsync` or `flush` makes it durable.
    #[default]
    Buffered,
    /// On storage (O_DIRECT); the file's length too if it grew.
    Direct,
    /// As `Direct`, but by way of the buffer (O_DSYNC).
    DataSynced,
    /// On storage, with length and time published (O_SYNC).
    Synced,
}

/// An open file. Handles of one file share its state within one client.
pub struct File {
    pub(crate) inode: Arc<OpenInode>,
    pub(crate) hold: SharedHold,
    writes: bool,
    seen_error: AtomicU64,
    wrote: AtomicBool,
    closed: AtomicBool,
    pub(crate) readahead: Mutex<(ReadPattern, Stream)>,
}

impl File {
    pub(crate) fn new(inode: Arc<OpenInode>, hold: Hold, writes: bool) -> Self {
        // A failure before this open is for the handles of that time to report.
        let seen_error = AtomicU64::new(inode.error_count());
        inode.writers.fetch_add(usize::from(writes), Ordering::AcqRel);
        inode.shared.meta.delegations.note_read(inode.id);
        // An open file does not keep its snapshot, so it needs no session.
        let hold = if inode.snapshot_id == 0 { hold } else { Hold::Session(0) };
        Self {
            inode,
            hold: SharedHold::new(hold.into()),
            writes,
            seen_error,
            wrote: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            readahead: Mutex::default(),
        }
    }

    /// The file's inode number.
    pub fn inode_id(&self) -> u64 {
        self.inode.id
    }

    /// Whether the handle was opened for writing.
    pub fn writable(&self) -> bool {
        self.writes
    }

    /// Attributes as this client sees them now, without asking anybody.
    pub fn attributes(&self) -> Inode {
        self.inode.state().view()
    }

    /// The mode among them.
    pub fn mode(&self) -> u32 {
        self.inode.state().attr.mode
    }

    /// Whether any handle of this client is open for writing.
    pub fn is_written_here(&self) -> bool {
        self.inode.writers.load(Ordering::Acquire) > 0
    }

    /// Length as this client sees it now.
    pub fn length(&self) -> u64 {
        self.inode.state().length()
    }

    pub(crate) fn report(&self) -> Result<(), FsError> {
        let seen = self.seen_error.load(Ordering::Acquire);
        match self.inode.unseen_error(seen) {
            Some((count, error)) if self.seen_error.fetch_max(count, Ordering::AcqRel) < count => Err(error),
            _ => Ok(()),
        }
    }

    /// The file's last failure in the background, and whether this handle has reported it.
    pub(crate) fn failure(&self) -> Option<(FsError, bool)> {
        let (count, error) = self.inode.unseen_error(0)?;
        Some((error, self.seen_error.load(Ordering::Acquire) >= count))
    }

    /// The handle comes from another process, where the file's last failure was this one.
    pub(crate) fn inherit(&self, failure: FsError, is_reported: bool) {
        self.inode.state().error = Some((1, failure));
        self.seen_error.store(is_reported.into(), Ordering::Release);
    }

    fn check_write(&self, offset: u64, len: usize) -> Result<(), FsError> {
        if !self.writes {
            return Err(FsError::invalid(
                ErrorKind::PermissionDenied,
                format!("cannot write to inode {}: it is open for reading only", self.inode.id),
            ));
        }
        self.report()?;
        let most = self.inode.state().layout.max_length();
        if offset.checked_add(len as u64).is_none_or(|end| end > most) {
            return Err(FsError::invalid(
                ErrorKind::TooLarge,
                format!("file too large: the maximum size for this layout is {most} bytes"),
            ));
        }
        self.wrote.store(true, Ordering::Release);
        self.inode.pending_zeros.wrote(len);
        if offset > self.length() {
            self.inode.made_holes.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Buffers a write without waiting, if there is room and nothing excludes it: the fast path of
    /// a thread that must not block. `None` means: use [`File::write_at`].
    pub fn try_write_at(&self, offset: u64, data: &[u8]) -> Option<Result<(), FsError>> {
        self.try_write(Some(offset), &mut Source::Borrowed(data))
    }

    /// As [`File::try_write_at`], at the end of the file. `None` means: use [`File::append`].
    pub fn try_append(&self, data: &[u8]) -> Option<Result<(), FsError>> {
        self.try_write(None, &mut Source::Borrowed(data))
    }

    /// As [`File::try_write_at`], or [`File::try_append`] without an `offset`. It takes `data` unless it returns `None`,
    /// which means: use [`File::write`].
    pub fn try_write(&self, offset: Option<u64>, data: &mut Source<'_>) -> Option<Result<(), FsError>> {
        if data.is_empty() || data.len() > MOST_AT_ONCE {
            return None;
        }
        let gate = &self.inode.gate;
        let (_shared, _alone) = match offset {
            Some(_) => (Some(gate.try_read().ok()?), None),
            None => (None, Some(gate.try_write().ok()?)),
        };
        if !self.inode.may_buffer() {
            return None;
        }
        let offset = offset.unwrap_or_else(|| self.length());
        let end = offset.saturating_add(data.len() as u64);
        if !self.inode.may_stay(offset, end)
            || self.inode.blocking_chain(offset..end, Route::Buffered).is_some()
            || !self.inode.try_reserve(end)
            || !self.inode.take_space(data.len())
        {
            return None;
        }
        if let Err(error) = self.check_write(offset, data.len()) {
            return Some(Err(error));
        }
        self.inode.shared.budget.try_take(data.len()).then(|| self.inode.buffer(offset, std::mem::take(data)))
    }

    /// Writes `data` at `offset`.
    pub fn write_at<'a>(
        &'a self,
        offset: u64,
        data: &'a [u8],
        durability: Durability,
    ) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move { self.write(Some(offset), Source::Borrowed(data), durability).await })
    }

    /// As [`File::write_at`], or [`File::append`] without an `offset`.
    pub async fn write(
        &self,
        offset: Option<u64>,
        data: Source<'_>,
        durability: Durability,
    ) -> Result<(), FsError> {
        let (route, at) = (route(&data, durability), offset.unwrap_or_else(|| self.length()));
        let range = at..at.saturating_add(data.len() as u64);
        let copy;
        let data = match data {
            // Other writers need the write buffers.
            Source::Owned(buffer) if self.inode.blocking_chain(range.clone(), route).is_some() => {
                copy = buffer.to_vec();
                drop(buffer);
                Source::Borrowed(&copy)
            }
            data => data,
        };
        let Some(offset) = offset else { return self.append_from(data, durability).await.map(drop) };
        let start = self.write_start();
        self.inode.wait_for_chains(range, route).await?;
        let (_shared, access) = self.ready(offset, data.len(), route == Route::Direct).await?;
        self.write_gated(start, offset, data, durability, access).await
    }

    /// As [`File::write_at`], from memory of [`Fs3::buffer`](crate::Fs3::buffer): what goes to storage at
    /// once is sent from where it lies, without a copy.
    pub async fn write_buf(&self, offset: u64, data: &Buf, durability: Durability) -> Result<(), FsError> {
        self.write(Some(offset), Source::Pooled(data), durability).await
    }

    /// Call it before an overwrite waits for anything, and [`File::check_not_fenced`] afterwards.
    pub fn write_start(&self) -> WriteStart {
        self.inode.write_start()
    }

    /// Whether this client has been unreachable at any time since `start`.
    pub fn has_expired_since(&self, start: WriteStart) -> bool {
        self.inode.has_expired_since(start)
    }

    /// Whether the known attributes show that another node has taken the file over since `start`.
    pub fn is_fenced_since(&self, start: WriteStart) -> bool {
        self.inode.is_fenced_since(start)
    }

    /// The mode that a write would find now.
    pub async fn current_mode(&self) -> Result<u32, FsError> {
        self.inode.enter(true).await.map(|_| self.mode())
    }

    /// Fails if another node has taken the file over since `start`, while this client was unreachable.
    pub async fn check_not_fenced(&self, start: WriteStart) -> Result<(), FsError> {
        if self.inode.has_expired_since(start) {
            drop(Box::pin(self.inode.enter(true)).await?);
        }
        self.compare_with(start)
    }

    /// As [`File::check_not_fenced`], when the attributes are current.
    fn compare_with(&self, start: WriteStart) -> Result<(), FsError> {
        if self.inode.is_fenced_since(start) {
            self.report()?;
            return Err(self.inode.lost_writes_error());
        }
        Ok(())
    }

    /// Lets a write begin. `direct`: it goes to the chains at once.
    async fn ready(
        &self,
        offset: u64,
        len: usize,
        direct: bool,
    ) -> Result<(RwLockReadGuard<'_, ()>, Access), FsError> {
        loop {
            let (gate, access) = self.inode.enter(true).await?;
            let end = offset.saturating_add(len as u64);
            let may_stay = !direct && access == Access::Cached && self.inode.may_stay(offset, end);
            if may_stay || (self.inode.choose_chains().await? && self.inode.state().is_own(offset, end)) {
                return Ok((gate, access));
            }
            drop(gate);
            let _alone = self.inode.lock_exclusively().await?;
            self.inode.prepare(offset, end).await?;
        }
    }

    /// Writes `data` at the end of the file and returns where that was. Appends do not overlap, from whatever client.
    pub fn append<'a>(
        &'a self,
        data: &'a [u8],
        durability: Durability,
    ) -> BoxFuture<'a, Result<u64, FsError>> {
        Box::pin(async move { self.append_from(Source::Borrowed(data), durability).await })
    }

    async fn append_from(&self, data: Source<'_>, durability: Durability) -> Result<u64, FsError> {
        loop {
            let (length, route) = (self.length(), route(&data, durability));
            self.inode.wait_for_chains(length..length + data.len() as u64, route).await?;
            let (shared, access) = self.inode.enter(true).await?;
            drop(shared);
            let _alone = self.inode.lock_exclusively().await?;
            if access == Access::Direct {
                return self.append_held(data, durability).await;
            }
            if !self.inode.may_buffer() {
                // Recalled in between.
                continue;
            }
            let offset = self.length();
            let end = offset + data.len() as u64;
            if is_unbuffered(&data, durability) || !self.inode.may_stay(offset, end) {
                self.inode.prepare(offset, end).await?;
                if !self.inode.may_buffer() {
                    continue;
                }
            }
            self.write_gated(self.write_start(), offset, data, durability, access).await?;
            return Ok(offset);
        }
    }

    /// An append to a file that others write, too: the meta server keeps them away meanwhile. The caller holds the
    /// gate exclusively.
    async fn append_held(&self, data: Source<'_>, durability: Durability) -> Result<u64, FsError> {
        let appended = async {
            let offset = self.length();
            self.write_gated(self.write_start(), offset, data, durability, Access::Direct)
                .await
                .map(|()| offset)
        };
        let offset = self.inode.held(appended).await?;
        self.report()?;
        Ok(offset)
    }

    async fn write_gated(
        &self,
        start: WriteStart,
        offset: u64,
        data: Source<'_>,
        durability: Durability,
        access: Access,
    ) -> Result<(), FsError> {
        self.check_write(offset, data.len())?;
        if data.is_empty() {
            return Ok(());
        }
        let (len, end) = (data.len(), offset + data.len() as u64);
        self.inode.reserve(end).await?;
        let is_copied = is_unbuffered(&data, durability) && matches!(data, Source::Borrowed(_));
        let permit = if is_copied { Some(self.inode.admit_copy(offset..end).await?) } else { None };
        self.compare_with(start)?;
        if let Some(permit) = permit {
            self.inode
                .hold_until_stalled(permit, offset..end, self.inode.write_through(offset, &data))
                .await?;
            return self.publish_as(end, durability).await;
        }
        if is_unbuffered(&data, durability) {
            match data {
                Source::Owned(buffer) => {
                    self.inode.write_through(offset, &Source::Pooled(&buffer.freeze().payload)).await?;
                }
                data => self.inode.write_through(offset, &data).await?,
            }
            return self.publish_as(end, durability).await;
        }
        let has_space = self.inode.take_space(len);
        if len <= MOST_AT_ONCE {
            self.buffer(start, offset, data).await?;
        } else {
            for (nth, part) in data.chunks(MOST_AT_ONCE).enumerate() {
                self.buffer(start, offset + (nth * MOST_AT_ONCE) as u64, Source::Borrowed(part)).await?;
            }
        }
        if durability > Durability::Direct || access == Access::Direct || !has_space {
            if !has_space {
                // A pending create has no chains yet.
                self.inode.flush_create().await?;
            }
            // By way of the buffer: whoever reads on this node meanwhile, to fill the kernel's cache, gets the new bytes.
            self.inode.flush_range(offset, len as u64).await?;
            self.report()?;
        }
        self.publish_as(end, durability).await
    }

    /// Buffers up to [`MOST_AT_ONCE`] bytes, once the limit on dirty data allows it.
    async fn buffer(&self, start: WriteStart, offset: u64, data: Source<'_>) -> Result<(), FsError> {
        let budget = &self.inode.shared.budget;
        if !budget.try_take(data.len()) {
            let range = offset..offset + data.len() as u64;
            loop {
                self.inode.shared.flush_in_background();
                cancellable(budget.take(data.len())).await?;
                // The chain may have stalled meanwhile, and the memory is then meant for other writers.
                if self.inode.blocking_chain(range.clone(), Route::Buffered).is_none() {
                    break;
                }
                budget.give(data.len());
                self.inode.wait_for_chains(range.clone(), Route::Buffered).await?;
            }
            self.compare_with(start).inspect_err(|_| budget.give(data.len()))?;
        }
        self.inode.buffer(offset, data)
    }

    /// Publishes what has to be known of a write that ends at `end` for its data to last. Whatever else is news goes along with
    /// the next publication, which comes when somebody on another node looks, or soon.
    async fn publish_as(&self, end: u64, durability: Durability) -> Result<(), FsError> {
        let is_known = || {
            let state = self.inode.state();
            let is_recorded = durability == Durability::Direct || !state.filled.has_unreported_chunk();
            state.is_on_chains()
                && end <= state.attr.length
                && is_recorded
                && !self.inode.has_seen_times.load(Ordering::Acquire)
        };
        match durability {
            Durability::Buffered => Ok(()),
            Durability::Direct | Durability::DataSynced if is_known() => Ok(()),
            _ => self.publish_to(end).await,
        }
    }

    /// Publishes a write that ends at `end`. The server may answer that it has gone on without this client: then the data
    /// is dropped, which the record says.
    async fn publish_to(&self, end: u64) -> Result<(), FsError> {
        let is_covered = {
            let state = self.inode.state();
            let is_known = |length| end <= length;
            state.is_on_chains()
                && (is_known(state.attr.length) || state.committable_length().is_some_and(is_known))
        };
        if is_covered {
            self.inode.publish().await?;
        } else {
            // What other writes have left before it must be on storage, too.
            self.inode.flush().await?;
        }
        self.report()
    }

    /// Everything written by this client to the file is on storage, its length published, and room is kept where that was
    /// asked for.
    pub fn fsync(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            let _hurry =
                self.inode.has_pending_create().then(|| self.inode.shared.meta.delegations.journal().hurry());
            let flushed = self.inode.flush().await;
            self.report()?;
            flushed?;
            self.finish_sync().await
        })
    }

    /// As [`File::fsync`], but for the time of the last change, which nobody needs to find the data.
    pub async fn fdatasync(&self) -> Result<(), FsError> {
        let flushed = self.inode.flush_content().await;
        self.report()?;
        flushed?;
        self.finish_sync().await
    }

    async fn finish_sync(&self) -> Result<(), FsError> {
        let meta = &self.inode.shared.meta;
        // As on ext4, a sync also makes the file's last rename durable.
        if meta.cache.has_deferred(self.inode.id) {
            meta.delegations.flush_to(meta.delegations.journal().end()).await?;
        }
        self.inode.write_zeros().await
    }

    /// What close(2) does: as [`File::fsync`] if this handle wrote, nothing otherwise.
    pub async fn flush(&self) -> Result<(), FsError> {
        if self.wrote.load(Ordering::Acquire)
            || (self.writes && self.inode.has_dirty())
            || self.inode.has_pending_create()
        {
            self.fsync().await
        } else {
            self.report()
        }
    }

    /// As [`File::flush`], but it only starts the flush. A later failure is logged, and reported by
    /// [`Fs3::sync_directories`](crate::Fs3::sync_directories).
    pub async fn start_flush(&self) -> Result<(), FsError> {
        self.report()?;
        let inode = &self.inode;
        // During a flush, the next open of a log would find neither cached attributes nor a session to reuse.
        let is_log = inode.reopens.load(Ordering::Relaxed) > 1;
        if is_log || inode.pending_zeros.bytes() > 0 {
            return self.flush().await;
        }
        let needs_flush = self.writes && inode.has_dirty() || inode.has_pending_create();
        if needs_flush && !inode.shared.background_flushes.start(inode).await {
            return self.flush().await;
        }
        Ok(())
    }

    /// Lets a change begin that depends on the file's length. Writes beside other writers go on for a while without
    /// asking for it.
    async fn find_end(&self) -> Result<(), FsError> {
        drop(self.inode.enter(false).await?);
        drop(self.inode.enter(true).await?);
        Ok(())
    }

    /// Whether a recall was acknowledged since [`File::find_end`]. A snapshot or a clone may then have frozen the data.
    fn was_stopped(&self) -> bool {
        self.inode.state().lease.is_revoked()
    }

    /// Makes `offset .. offset + len` read as zeros, and extends the file unless `keep_size`.
    pub async fn zero_range(&self, offset: u64, len: u64, keep_size: bool) -> Result<(), FsError> {
        let mut start = self.write_start();
        self.inode
            .wait_for_chains(offset..offset.saturating_add(len).min(self.length()), Route::Direct)
            .await?;
        let _alone = loop {
            self.find_end().await?;
            // This comes first, because dropping shared chunks already changes the file.
            self.compare_with(start)?;
            start = self.write_start();
            let alone = self.inode.lock_exclusively().await?;
            self.check_write(offset, 0)?;
            self.inode.order_write(&mut self.inode.state())?;
            self.inode.drop_shared(offset, offset.saturating_add(len)).await?;
            // That raises the truncate version, which must not look like a fence after a later expiry.
            if !self.has_expired_since(start) {
                start = self.write_start();
            }
            self.inode.prepare(offset, offset.saturating_add(len)).await?;
            if !self.was_stopped() {
                break alone;
            }
        };
        self.compare_with(start)?;
        // Nobody else opens the file for writing while the gate is held.
        let is_only_writer = self.inode.may_buffer();
        cancellable(self.inode.flush_data()).await?;
        self.report()?;
        self.inode.made_holes.store(true, Ordering::Relaxed);
        self.inode.punch(offset, len, is_only_writer).await?;
        let end = offset.saturating_add(len);
        if !keep_size && end > self.length() {
            self.check_write(end, 0)?;
            self.inode.reserve(end).await?;
            self.inode.state().extended(end, end);
        }
        Ok(())
    }

    /// Makes sure that the file is at least `end` bytes long. No room is kept for that: see [`Fs3::allocate`](crate::Fs3::allocate).
    pub async fn extend(&self, end: u64) -> Result<(), FsError> {
        loop {
            self.find_end().await?;
            let _alone = self.inode.lock_exclusively().await?;
            self.check_write(end, 0)?;
            self.inode.order_write(&mut self.inode.state())?;
            if end <= self.length() {
                return Ok(());
            }
            self.inode.reserve(end).await?;
            self.inode.prepare(end, end).await?;
            if !self.was_stopped() {
                cancellable(self.inode.flush_data()).await?;
                self.inode.state().extended(end, end);
                return Ok(());
            }
        }
    }

    /// Ends the handle: flushes, publishes, closes the session at the meta server. Only the first
    /// call does something.
    pub fn close(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            if self.closed.swap(true, Ordering::AcqRel) {
                return Ok(());
            }
            self.inode.writers.fetch_sub(usize::from(self.writes), Ordering::AcqRel);
            close(self.inode.clone(), self.hold.clone(), self.writes).await?;
            self.report()
        })
    }
}

/// Whether a write bypasses the dirty data.
fn is_unbuffered(data: &Source<'_>, durability: Durability) -> bool {
    durability == Durability::Direct || (durability > Durability::Direct && matches!(data, Source::Pooled(_)))
}

fn route(data: &Source<'_>, durability: Durability) -> Route {
    match durability {
        Durability::Buffered => Route::Buffered,
        _ if is_unbuffered(data, durability) => Route::Direct,
        _ => Route::Synced,
    }
}

async fn close(inode: Arc<OpenInode>, hold: SharedHold, writes: bool) -> Result<(), FsError> {
    inode.flush_create().await?;
    let mut waits = writes && inode.flush_data().await;
    let Some(session) = hold.lock().await.end() else {
        return if writes { inode.flush().await } else { Ok(()) };
    };
    loop {
        let one = inode.publishing.lock().await;
        if writes {
            inode.have_small().await?;
        }
        let news = inode.state().dirty_attrs();
        let asked = inode.shared.leases.stamp();
        if !writes || news.is_empty() {
            let is_reusable = writes && inode.reopens.load(Ordering::Relaxed) > 0;
            inode.shared.meta.deferred_closes.add(inode.id, session, is_reusable.then(|| inode.clone() as _));
            break;
        }
        if !inode.may_commit(&news).await? {
            continue;
        }
        let request = |caller| CloseRequest {
            caller: Some(caller),
            inode_id: inode.id,
            session,
            length: news.length,
            mtime: news.mtime,
            ctime: news.ctime,
            truncate_version: Some(news.truncate_version),
            tail: news.tail,
            made_holes: inode.made_holes.load(Ordering::Relaxed),
            small: news.small(),
            filled: Some(to_wire(&news.filled)),
        };
        let reply: Result<CloseReply, FsError> = inode.change("closing a file", method::CLOSE, request).await;
        let reply = match reply {
            Err(error) => {
                inode.refused(&news, &error);
                if !(waits && inode.state().is_on_chains()) {
                    return Err(error);
                }
                drop(one);
                waits = inode.flush_data().await;
                continue;
            }
            Ok(reply) => reply,
        };
        let is_taken = inode.published(reply.inode.as_ref(), &news, asked)?;
        drop(one);
        if !is_taken {
            return inode.flush().await;
        }
        break;
    }
    // Another handle may have made the file larger in this moment.
    if waits && inode.state().is_on_chains() {
        inode.flush().await?;
    }
    let mut state = inode.state();
    if inode.writers.load(Ordering::Acquire) == 0 && !state.has_dirty() {
        // Everything is committed, so the server's hole map alone says what storage must have.
        state.filled.truncate(0);
    }
    Ok(())
}

impl Drop for File {
    fn drop(&mut self) {
        if !*self.closed.get_mut() {
            self.inode.writers.fetch_sub(usize::from(self.writes), Ordering::AcqRel);
            if let Ok(mut hold) = self.hold.try_lock()
                && matches!(*hold, Hold::Brief | Hold::Lease { .. })
            {
                // Whoever is about to open a session for it must find that it has ended.
                *hold = Hold::Ended;
                return;
            }
            let (inode, hold, writes) = (self.inode.clone(), self.hold.clone(), self.writes);
            let runtime = inode.shared.runtime.clone();
            runtime.spawn(async move {
                if let Err(error) = close(inode, hold, writes).await {
                    tracing::warn!(%error, "cannot close a file whose handle was dropped");
                }
            });
        }
    }
}
