//! Copy-on-write of the shared chunks that a file is about to modify.

use super::FileData;
use crate::error::MetaError;
use crate::lease::recalls::Claim;
use crate::op::Op;
use crate::ops::{holes, sharing};
use crate::schema::InodeRecord;
use firefly_types::{ErrorKind, InodeId, WireError};
use fs3_core::shares::{Data, Need, Step};
use std::time::Duration;

/// Bytes copied per step before the file's record is updated. A larger copy proceeds in steps, so a client
/// that times out resumes from the last one.
const MAX_STEP_BYTES: u32 = 4 << 20;

/// The time that an operation may take from its tick to its commit, for comparisons with the backup's moment.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);

impl FileData {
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
            if let Some(chunks) = self.txns.chunk_store() {
                chunks.fence().await.map_err(unavailable)?;
            }
            if is_write && self.take_back(&inode, share.data, false, claim).await? {
                continue;
            }
            if let Some(chunks) = self.txns.chunk_store().filter(|_| copies) {
                let (own, coded) = ((inode.data, inode.generation), inode.codings.get(&share.data.0));
                // A copy only overwrites as much as its source stores. An interrupted copy, or a write that a restore has
                // undone, may have left more in its place.
                let full_chunks = inode.length / u64::from(inode.layout.chunk_bytes.max(1));
                // A source that has lost data stores less than a full chunk too, and an undone write must not replace it.
                let was_restored = crate::ids::restore_boundary(&mut self.txns.kv().begin())?.is_some();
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
                Err(MetaError::Recalling) => self.txns.settle(claim).await?,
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
        let cutoffs = self.retention.cutoffs(COMMIT_MARGIN);
        let step = |op: &mut Op<'_>| {
            let mut inode = op.inode(known.id)?;
            let is_taken = sharing::take_back(op, &mut inode, data, may_swap, |at| cutoffs.is_in_backup(at))?;
            op.claim.check()?;
            Ok(is_taken)
        };
        loop {
            match self.txns.with_claim(claim, step).await {
                Err(MetaError::Recalling) => self.txns.settle(claim).await?,
                taken => return taken,
            }
        }
    }

    /// Switches these chunks of the file from shared data to its own. The caller has exclusive access to the
    /// file.
    async fn drop_share(&self, known: &InodeRecord, step: Step, claim: &mut Claim) -> Result<(), MetaError> {
        let switch = |op: &mut Op<'_>| {
            let mut inode = op.inode(known.id)?;
            let is_same = |inode: &InodeRecord| (inode.data, inode.generation, inode.shares.clone());
            if is_same(&inode) != is_same(known) {
                return Err(MetaError::Unavailable(format!(
                    "{} was changed concurrently: try again",
                    known.id
                )));
            }
            if !step.copies {
                let ((first, last), bytes) = (step.share.span, u64::from(inode.layout.chunk_bytes));
                let hole = u64::from(first) * bytes..(u64::from(last) + 1) * bytes;
                inode.set_holes(true);
                holes::punch(op, &mut inode, &std::iter::once(hole).collect())?;
            }
            let shares = inode.shares.without(step.share.span);
            sharing::refer(op, &mut inode, shares)?;
            op.save(&mut inode);
            op.claim.check()
        };
        self.txns.with_claim(claim, switch).await
    }
}
