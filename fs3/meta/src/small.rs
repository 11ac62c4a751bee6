//! Small files as the server handles them: how large they may be, and how their data get to the chains when somebody wants
//! them there.

use crate::error::MetaError;
use crate::limits::MAX_SMALL;
use crate::meta::{Meta, running};
use crate::ops::small;
use crate::perm::Cred;
use crate::presence::Claim;
use crate::schema::{InodeRecord, SmallRecord, keys};
use firefly_store::transact;
use firefly_types::InodeId;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Most bytes of a file whose data may lie with its inode.
pub(crate) struct Most(AtomicUsize);

impl Default for Most {
    fn default() -> Self {
        Self(AtomicUsize::new(MAX_SMALL))
    }
}

impl Meta {
    /// Files with more bytes are not small; [`MAX_SMALL`] is the most.
    pub fn set_most_small(&self, bytes: usize) {
        self.most_small.0.store(bytes.min(MAX_SMALL), Ordering::Relaxed);
    }

    /// What clients are told of that: none, where the store's disk is to be kept for names.
    pub(crate) fn small_bytes(&self) -> u32 {
        let may_be = self.has_format(fs3_core::format::SECOND) && self.kv.has_plenty();
        if may_be { self.most_small.0.load(Ordering::Relaxed) as u32 } else { 0 }
    }

    /// Moves the data of a small file to its chains. Returns the file, if it is still there.
    ///
    /// They are durable there before the file says so. What a move that was cut short has left is a tail.
    pub(crate) async fn to_chains(
        &self,
        id: InodeId,
        claim: &mut Claim,
    ) -> Result<Option<InodeRecord>, MetaError> {
        loop {
            match self.alone_with(id, claim).await? {
                Some(inode) if inode.is_small() => match self.move_small(&inode, claim).await {
                    Err(MetaError::Recalling) => self.settle(claim).await?,
                    moved => return moved.map(Some),
                },
                found => return Ok(found),
            }
        }
    }

    /// Nobody else reads or writes the file meanwhile.
    async fn move_small(&self, inode: &InodeRecord, claim: &mut Claim) -> Result<InodeRecord, MetaError> {
        let (id, cred) = (inode.id, Cred::root());
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        // `written`: what is on the chains by now.
        let mut step = async |written: Option<&SmallRecord>| {
            transact(self.kv.as_ref(), |tx| {
                let (who, asker) = ((&cred, &self.quotas), (claim.client(), 0));
                let mut op = running(tx, who, asker, self.clock.tick(), &mut leaving, claim);
                let mut inode = op.inode(id)?;
                let held = small::get(&mut op, &inode)?;
                let Some(held) = held.filter(|held| written.is_none_or(|written| written == held)) else {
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
                Ok((inode, held))
            })
            .await
        };
        let (_, held) = step(None).await?;
        if let Some(chunks) = self.cutter.get() {
            let written = chunks.write(inode.data, inode.generation, &inode.layout, &held.data).await;
            written.map_err(|error| {
                MetaError::Unavailable(format!("cannot move the inline data of {id} to chunks yet: {error}"))
            })?;
        }
        Ok(step(Some(&held)).await?.0)
    }
}
