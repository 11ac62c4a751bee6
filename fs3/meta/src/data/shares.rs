//! Storage operations on shared data: copy-on-write of the chunks that a file is about to modify, and
//! deletion of individual chunks that no file refers to any more.

use crate::data::retention::Verdict;
use crate::error::MetaError;
use crate::garbage::ChunkRemover;
use crate::lease::recalls::Claim;
use crate::meta::{Meta, running};
use crate::op::PAGE;
use crate::ops::{coding, holes, sharing};
use crate::perm::Cred;
use crate::schema::{DroppedRecord, InodeRecord, keys};
use firefly_store::transact;
use firefly_types::{ErrorKind, InodeId, WireError};
use fs3_core::format;
use fs3_core::shares::{Data, Need, Span, Step, uncovered};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Bytes copied per step before the file's record is updated. A larger copy proceeds in steps, so a client
/// that times out resumes from the last one.
const MAX_STEP_BYTES: u32 = 4 << 20;

/// The time that an operation may take from its tick to its commit, for comparisons with the backup's moment.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);

impl Meta {
    /// Unshares the chunks of a file that `need` requires.
    ///
    /// A copy is durable before the file refers to it. An interrupted copy is repeated, which is safe because
    /// nothing has been written there.
    pub(crate) async fn unshare(&self, id: InodeId, need: Need, claim: &mut Claim) -> Result<(), MetaError> {
        let is_write = matches!(need, Need::Copies(_));
        // A write that spans two shared data would otherwise swap them for ever.
        let mut may_swap = is_write;
        let unavailable = |why| MetaError::NoCopy(id, WireError::new(ErrorKind::Unavailable, why));
        loop {
            let Some(inode) = self.take_exclusive(id, claim).await? else { return Ok(()) };
            let max_chunks = MAX_STEP_BYTES / inode.layout.chunk_bytes.max(1);
            let Some(step @ Step { share, copies }) = inode.shares.next(need, max_chunks) else {
                return Ok(());
            };
            // An earlier leader may have begun a copy of these chunks, also if this step makes none.
            if let Some(chunks) = self.chunk_store.get() {
                chunks.fence().await.map_err(unavailable)?;
            }
            if is_write && self.take_back(&inode, share.data, false, claim).await? {
                continue;
            }
            if let Some(chunks) = self.chunk_store.get().filter(|_| copies) {
                let (own, coded) = ((inode.data, inode.generation), inode.codings.get(&share.data.0));
                // A copy only overwrites as much as its source stores. An interrupted copy, or a write that a restore has
                // undone, may have left more in its place.
                let full_chunks = inode.length / u64::from(inode.layout.chunk_bytes.max(1));
                // A source that has lost data stores less than a full chunk too, and an undone write must not replace it.
                let was_restored = crate::ids::restore_boundary(&mut self.kv.begin())?.is_some();
                if was_restored || !inode.holes.ranges().is_empty() || u64::from(share.span.1) >= full_chunks
                {
                    chunks.remove_some(own, share.span, &inode.layout).await.map_err(unavailable)?;
                }
                let copied = chunks.copy(&share, coded, own, &inode.layout).await;
                if copied.as_ref().is_err_and(|error| error.kind == ErrorKind::NoSpace)
                    && std::mem::take(&mut may_swap)
                    && self.take_back(&inode, share.data, true, claim).await?
                {
                    continue;
                }
                copied.map_err(|error| MetaError::NoCopy(id, error))?;
            }
            match self.drop_share(&inode, step, claim).await {
                Err(MetaError::Recalling) => self.settle(claim).await?,
                taken => taken?,
            }
        }
    }

    /// Makes shared data the file's own if it is their last holder; see [`sharing::take_back`]. Returns whether it did.
    async fn take_back(
        &self,
        known: &InodeRecord,
        data: Data,
        may_swap: bool,
        claim: &mut Claim,
    ) -> Result<bool, MetaError> {
        let (cred, requester, cutoffs) = (Cred::root(), claim.client(), self.cutoffs(COMMIT_MARGIN));
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        loop {
            let taken = transact(self.kv.as_ref(), |tx| {
                let context = (&cred, &self.quotas);
                let mut op = running(tx, context, (requester, 0), self.clock.tick(), &mut leaving, claim);
                let mut inode = op.inode(known.id)?;
                let is_taken = sharing::take_back(&mut op, &mut inode, data, may_swap, &cutoffs)?;
                op.claim.check()?;
                Ok(is_taken)
            });
            match taken.await {
                Err(MetaError::Recalling) => self.settle(claim).await?,
                taken => return taken,
            }
        }
    }

    /// Switches these chunks of the file from shared data to its own. The caller has exclusive access to the
    /// file.
    async fn drop_share(&self, known: &InodeRecord, step: Step, claim: &mut Claim) -> Result<(), MetaError> {
        let (cred, requester) = (Cred::root(), claim.client());
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        transact(self.kv.as_ref(), |tx| {
            let context = (&cred, &self.quotas);
            let mut op = running(tx, context, (requester, 0), self.clock.tick(), &mut leaving, claim);
            let mut inode = op.inode(known.id)?;
            let is_same = |inode: &InodeRecord| (inode.data, inode.generation, inode.shares.clone());
            if is_same(&inode) != is_same(known) {
                return Err(MetaError::Unavailable(format!(
                    "{} was changed concurrently: try again",
                    known.id
                )));
            }
            op.stores_holes = self.has_format(format::NEWEST);
            if !step.copies {
                let ((first, last), bytes) = (step.share.span, u64::from(inode.layout.chunk_bytes));
                let hole = u64::from(first) * bytes..(u64::from(last) + 1) * bytes;
                inode.set_holes(true);
                holes::punch(&mut op, &mut inode, &std::iter::once(hole).collect())?;
            }
            let shares = inode.shares.without(step.share.span);
            sharing::refer(&mut op, &mut inode, shares)?;
            op.save(&mut inode);
            op.claim.check()
        })
        .await
    }

    /// Deletes the chunks of shared data that files have dropped, unless another file refers to them. No
    /// reference can appear later, because a file gets shared data only from a file that refers to it.
    pub async fn remove_dropped(
        &self,
        chunks: &dyn ChunkRemover,
        min_age: Duration,
    ) -> Result<(), MetaError> {
        let (cutoffs, mut retained) = (self.cutoffs(min_age), 0);
        let (mut from, to) = keys::all_dropped();
        loop {
            let page = self.kv.begin().snapshot_range(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else {
                self.retention.retained_chunks.store(retained, Relaxed);
                return Ok(());
            };
            from = keys::after(last);
            for (key, value) in page {
                let data = keys::data_id(&key)?;
                let verdict = cutoffs.judge(keys::dropped_at(&key)?);
                if matches!(verdict, Verdict::Young | Verdict::Retain) {
                    retained += u64::from(verdict == Verdict::Retain);
                    continue;
                }
                let DroppedRecord { layout, spans } = DroppedRecord::decode(&value)?;
                let mut removed = Ok(());
                for span in self.unneeded(data, spans, cutoffs.first_kept())? {
                    self.retention.released.fetch_add((verdict == Verdict::Release).into(), Relaxed);
                    removed = removed.and(chunks.remove_some(data, span, &layout).await);
                }
                if let Err(error) = removed {
                    tracing::warn!(error, "cannot delete unreferenced chunks; retrying later");
                    continue;
                }
                transact(self.kv.as_ref(), |tx| {
                    tx.delete(&key);
                    coding::note_last_holder(tx, data)
                })
                .await?;
            }
        }
    }

    /// Which of these chunks of shared data no file refers to. Where none refers to any of the data, those are in the garbage
    /// queue as a whole. Chunks that another file dropped at the tick `first_kept` or later are left to that file's record.
    fn unneeded(&self, data: Data, mut spans: Vec<Span>, first_kept: u64) -> Result<Vec<Span>, MetaError> {
        let mut tx = self.kv.begin();
        let (mut from, to) = keys::holders(data);
        let mut has_holder = false;
        // Among thousands of clones, the first few usually still need the chunks.
        while !spans.is_empty() {
            let page = tx.snapshot_range(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else { break };
            (from, has_holder) = (keys::after(last), true);
            for (key, _) in &page {
                let id = keys::holder_inode(key)?;
                let Some(stored) = tx.get(&keys::inode(id))? else { continue };
                let inode = InodeRecord::decode(id, &stored)?;
                let held = inode.shares.iter().filter(|share| share.data == data).map(|share| share.span);
                spans = spans.into_iter().flat_map(|span| uncovered(span, held.clone())).collect();
                if spans.is_empty() {
                    break;
                }
            }
        }
        if !has_holder {
            return Ok(Vec::new());
        }
        let (mut from, to) = keys::dropped_since(data, first_kept);
        while !spans.is_empty() {
            let page = tx.snapshot_range(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else { break };
            from = keys::after(last);
            for (_, value) in &page {
                let kept = DroppedRecord::decode(value)?.spans;
                spans = spans.into_iter().flat_map(|span| uncovered(span, kept.iter().copied())).collect();
            }
        }
        Ok(spans)
    }
}
