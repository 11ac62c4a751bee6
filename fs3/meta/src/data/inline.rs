//! The move of inline data to chunks.

use super::FileData;
use crate::error::MetaError;
use crate::lease::recalls::Claim;
use crate::op::Op;
use crate::ops::inline;
use crate::schema::{InodeRecord, SmallRecord, keys};
use firefly_types::InodeId;

impl FileData {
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
                    Err(MetaError::Recalling) => self.txns.settle(claim).await?,
                    moved => return moved.map(Some),
                },
                found => return Ok(found),
            }
        }
    }

    /// The caller has exclusive access to the file.
    async fn move_inline(&self, inode: &InodeRecord, claim: &mut Claim) -> Result<InodeRecord, MetaError> {
        let id = inode.id;
        let (_, stored) = self.txns.with_claim(claim, |op| move_step(op, id, None)).await?;
        if let Some(chunks) = self.txns.chunk_store() {
            let written = chunks.write(inode.data, inode.generation, &inode.layout, &stored.data).await;
            written.map_err(|error| MetaError::Storage("move the inline data of", id, error))?;
        }
        Ok(self.txns.with_claim(claim, |op| move_step(op, id, Some(&stored))).await?.0)
    }
}

/// Begins a move, or completes it once the data has been `written` to the chains.
fn move_step(
    op: &mut Op<'_>,
    id: InodeId,
    written: Option<&SmallRecord>,
) -> Result<(InodeRecord, SmallRecord), MetaError> {
    let mut inode = op.inode(id)?;
    let stored = inline::get(op, &inode)?;
    let Some(stored) = stored.filter(|stored| written.is_none_or(|written| written == stored)) else {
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
}
