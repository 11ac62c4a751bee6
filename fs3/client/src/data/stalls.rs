//! Reads and writes that need a stalled chain.
//!
//! They wait before they take the file's gate or any memory that other files need, and can be cancelled there.
//! What was under way when the chain stalled stops counting against the limits that it shares with healthy writes.

use super::route::{Route, chains_of};
use super::state::State;
use crate::FsError;
use crate::budget::MOST_AT_ONCE;
use crate::cancel::{self, cancellable};
use crate::chunkio::Wanted;
use crate::inode::OpenInode;
use firefly_types::ChainId;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SemaphorePermit;

/// Interval between the checks of a waiting read for a change of its file.
const CHANGE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The least that a direct write counts for, which limits the number of small ones.
const MIN_COPY_BYTES: usize = 64 << 10;

impl OpenInode {
    /// A stalled chain for which a change of `range` must wait.
    pub(crate) fn blocking_chain(&self, range: Range<u64>, route: Route) -> Option<ChainId> {
        let shared = &self.shared;
        if !shared.io.has_stalls() {
            return None;
        }
        let (state, Range { start, end }) = (self.state(), range);
        let stays_inline =
            route != Route::Direct && state.stays_inline(start, end, shared.leases.max_inline_bytes());
        // A program that only writes a log need not notice the outage.
        let may_buffer = route == Route::Buffered
            && !state.attr.is_small
            && state.is_own(start, end)
            && shared.budget.admits_stalled(end - start);
        if state.lifecycle.is_pending() || stays_inline || may_buffer {
            return None;
        }
        chains_of(&state.layout, start..end).find(|chain| shared.io.is_stalled(*chain))
    }

    /// Waits until a change of `range` has no [`OpenInode::blocking_chain`].
    pub(crate) async fn wait_for_chains(&self, range: Range<u64>, route: Route) -> Result<(), FsError> {
        let needed = || self.blocking_chain(range.clone(), route);
        if needed().is_none() {
            return Ok(());
        }
        let what = format!("changing the data of inode {}", self.id);
        Box::pin(cancellable(self.shared.io.wait_for_chains(&what, needed))).await??;
        cancel::check()
    }

    /// Waits until a direct write may copy its data to payload memory.
    pub(crate) async fn admit_copy(&self, range: Range<u64>) -> Result<SemaphorePermit<'_>, FsError> {
        let bytes = ((range.end - range.start) as usize).clamp(MIN_COPY_BYTES, MOST_AT_ONCE);
        loop {
            let permit = cancellable(self.shared.direct_copies.acquire_many(bytes as u32)).await?;
            if self.blocking_chain(range.clone(), Route::Direct).is_none() {
                return Ok(permit.expect("the semaphore is never closed"));
            }
            drop(permit);
            self.wait_for_chains(range.clone(), Route::Direct).await?;
        }
    }

    /// Awaits the `write` of `range`, and holds `permit` until one of its chains stalls.
    pub(crate) async fn hold_until_stalled<T>(
        &self,
        permit: SemaphorePermit<'_>,
        range: Range<u64>,
        write: impl Future<Output = T>,
    ) -> T {
        let (layout, mut write) = (self.state().layout.clone(), pin!(write));
        let is_needed = |stalled| chains_of(&layout, range.clone()).any(|chain| chain == stalled);
        tokio::select! {
            biased;
            result = &mut write => return result,
            () = self.shared.io.stalled(is_needed) => drop(permit),
        }
        write.await
    }

    /// Returns the dirty bytes on stalled chains. If there are any, it starts the writeback of the other chunks,
    /// which a flush of the whole file may never reach.
    pub(crate) fn write_back_beside_stalls(self: &Arc<Self>) -> usize {
        let io = &self.shared.io;
        if !io.has_stalls() {
            return 0;
        }
        let (state, mut stalled_bytes, mut ready) = (self.state(), 0, Vec::new());
        for (index, buffer) in state.chunks.iter().filter(|_| state.is_on_chains()) {
            if io.is_stalled(state.layout.chain_of(*index)) {
                stalled_bytes += buffer.dirty.bytes() + buffer.inflight.as_ref().map_or(0, |it| it.bytes());
            } else if buffer.inflight.is_none() {
                ready.push(*index);
            }
        }
        drop(state);
        for index in ready.into_iter().filter(|_| stalled_bytes > 0) {
            let inode = self.clone();
            self.shared.runtime.spawn(async move { inode.flush_chunk(index).await });
        }
        stalled_bytes
    }

    /// Waits until the parts of a deferred read are available, or the file has changed so that it may need others.
    /// It releases `gate` first, so that writers and recalls do not wait for the outage too.
    pub(crate) async fn wait_readable(&self, parts: Vec<Wanted>, gate: impl Send) -> Result<(), FsError> {
        let identity = |state: &State| (state.truncate_epoch, state.lease.is_revoked());
        let before = identity(&self.state());
        drop(gate);
        let has_changed = || identity(&self.state()) != before;
        let mut read = pin!(async {
            let mut result = Ok(());
            let mut take = |_, data: Result<_, FsError>| result = data.map(drop).and(result.clone());
            self.shared.io.read_many(&parts, &mut take).await;
            result
        });
        loop {
            match tokio::time::timeout(CHANGE_CHECK_INTERVAL, &mut read).await {
                _ if has_changed() => return Ok(()),
                Ok(result) => return result,
                Err(_) => cancel::check()?,
            }
        }
    }
}
