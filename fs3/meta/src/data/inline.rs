//! The size limit for inline data, and the move of inline data to chunks.

use crate::error::MetaError;
use crate::lease::recalls::Claim;
use crate::limits::MAX_SMALL;
use crate::meta::{Meta, running};
use crate::ops::inline;
use crate::perm::Cred;
use crate::schema::{InodeRecord, SmallRecord, keys};
use firefly_store::transact;
use firefly_types::InodeId;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size limit for inline data, in bytes.
pub(crate) struct InlineLimit(AtomicUsize);

impl Default for InlineLimit {
    fn default() -> Self {
        Self(AtomicUsize::new(MAX_SMALL))
    }
}

impl Meta {
    /// Sets the size limit for inline data, up to [`MAX_SMALL`].
    pub fn set_inline_limit(&self, bytes: usize) {
        self.inline_limit.0.store(bytes.min(MAX_SMALL), Ordering::Relaxed);
    }

    /// The limit that is announced to clients. It is 0 when the budget is spent, or when the store's disk space must be
    /// kept for metadata.
    pub(crate) fn small_bytes(&self) -> u32 {
        let is_allowed = self.has_format(fs3_core::format::SECOND)
            && self.kv.has_plenty()
            && !self.inline_budget.is_spent();
        if is_allowed { self.inline_limit.0.load(Ordering::Relaxed) as u32 } else { 0 }
    }

    /// Moves a file's inline data to its chains. Returns the file, if it still exists.
    ///
    /// The chunks are durable before the inode refers to them. An interrupted move leaves a tail.
    pub(crate) async fn to_chains(
        &self,
        id: InodeId,
        claim: &mut Claim,
    ) -> Result<Option<InodeRecord>, MetaError> {
        loop {
            match self.take_exclusive(id, claim).await? {
                Some(inode) if inode.is_small() => match self.move_inline(&inode, claim).await {
                    Err(MetaError::Recalling) => self.settle(claim).await?,
                    moved => return moved.map(Some),
                },
                found => return Ok(found),
            }
        }
    }

    /// The caller has exclusive access to the file.
    async fn move_inline(&self, inode: &InodeRecord, claim: &mut Claim) -> Result<InodeRecord, MetaError> {
        let (id, cred) = (inode.id, Cred::root());
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        // `written` is the data that is already on the chains.
        let mut step = async |written: Option<&SmallRecord>| {
            transact(self.kv.as_ref(), |tx| {
                let (context, requester) = ((&cred, &self.quotas), (claim.client(), 0));
                let mut op = running(tx, context, requester, self.clock.tick(), &mut leaving, claim);
                let mut inode = op.inode(id)?;
                let stored = inline::get(&mut op, &inode)?;
                let Some(stored) = stored.filter(|stored| written.is_none_or(|written| written == stored))
                else {
                    return Err(MetaError::Unavailable(format!("{id} was changed concurrently: try again")));
                };
                if written.is_some() {
                    op.tx.delete(&keys::small(id));
                    op.tx.delete(&keys::tail(id));
                    inode.set_small(false);
                    op.save(&mut inode);
                    op.claim.check()?;
                } else {
                    op.leave_tail(&inode);
                }
                Ok((inode, stored))
            })
            .await
        };
        let (_, stored) = step(None).await?;
        if let Some(chunks) = self.chunk_store.get() {
            let written = chunks.write(inode.data, inode.generation, &inode.layout, &stored.data).await;
            written.map_err(|error| {
                MetaError::Unavailable(format!("cannot move the inline data of {id} to chunks yet: {error}"))
            })?;
        }
        Ok(step(Some(&stored)).await?.0)
    }
}
