//! Exclusive access to a file's data: for appends from several nodes, and for removing bytes beyond the end
//! of a file.

use super::FileData;
use crate::caller::Caller;
use crate::error::{MetaError, if_exists};
use crate::lease::holds::{Holder, Standing};
use crate::lease::recalls::{Claim, Liveness, SERVER};
use crate::op::Op;
use crate::ops::restored;
use crate::perm::Cred;
use crate::scan::{PAGE, Scan};
use crate::schema::{InodeRecord, Kind, SessionRecord, keys};
use firefly_store::transact;
use firefly_types::{ClientId, InodeId};
use fs3_core::shares::Need;
use fs3_core::snapshots::is_read_only;

impl FileData {
    /// Waits until a client may read and write the file's data.
    pub(crate) async fn settle_data(
        &self,
        caller: &Caller,
        id: InodeId,
        read_only: bool,
    ) -> Result<(), MetaError> {
        self.holds.end_expired(&self.recaller);
        if !self.recaller.wait_for_data(id).await {
            return Err(MetaError::Unavailable("another node is still changing this file: try again".into()));
        }
        if self.txns.kv().begin().get(&keys::tail(id))?.is_some()
            || (!read_only && self.has_dead_writer(id, caller.client)?)
        {
            self.take_exclusive(id, &mut self.txns.claim(caller.client)).await?;
        }
        Ok(())
    }

    /// Whether another client had the file open for writing when it became unresponsive. It may have written
    /// beyond the committed length, and those bytes would appear when the file is extended.
    pub(crate) fn has_dead_writer(&self, id: InodeId, by: ClientId) -> Result<bool, MetaError> {
        let (from, to) = keys::write_sessions(id);
        for (_, value) in self.txns.kv().begin().snapshot_range(&from, &to, usize::MAX)? {
            let session = SessionRecord::decode(&value)?;
            let is_writer = session.write && session.client != by;
            if is_writer && self.recaller.has_left(session.client, id) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Gives a client exclusive access to a file, for an append. Returns the file.
    pub(crate) async fn hold(&self, id: InodeId, holder: Holder) -> Result<InodeRecord, MetaError> {
        self.recaller.settled().await;
        if self.recaller.liveness(holder.client) == Liveness::Dead {
            let why = "cannot grant exclusive file access to a client that is not watching for recalls: try \
                 again after it reconnects";
            return Err(MetaError::Unavailable(why.into()));
        }
        if self.holds.request(id, holder)? == Standing::Granted {
            return self.txns.read(&Cred::root(), |op| op.inode(id));
        }
        let mut claim = self.txns.claim(holder.client);
        // The client will append to the file's chunks, so inline data must move there first.
        let mut inode = self.to_chains(id, &mut claim).await?;
        if let Some(InodeRecord { layout, length, shares, .. }) = &inode
            && let Ok(last) = u32::try_from(length / u64::from(layout.chunk_bytes.max(1)))
            && shares.touches((last, last))
        {
            self.unshare(id, Need::Copies((last, last)), &mut claim).await?;
            inode = self.take_exclusive(id, &mut claim).await?;
        }
        self.holds.grant(id, holder, claim)?;
        inode.ok_or(MetaError::NoInode(id))
    }

    /// Takes exclusive access to a file. Returns once all other writers have flushed and stopped, and no
    /// bytes remain beyond the end of the file.
    pub(crate) async fn take_exclusive(
        &self,
        id: InodeId,
        claim: &mut Claim,
    ) -> Result<Option<InodeRecord>, MetaError> {
        if is_read_only(id) {
            return Err(MetaError::ReadOnly);
        }
        loop {
            match self.stop_all_writers(id, claim).await {
                Err(MetaError::Recalling) => self.txns.settle(claim).await?,
                Ok(Some((inode, true))) => self.cut(&inode).await?,
                Ok(found) => return Ok(found.map(|(inode, _)| inode)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the file, and whether it has bytes beyond its end.
    async fn stop_all_writers(
        &self,
        id: InodeId,
        claim: &mut Claim,
    ) -> Result<Option<(InodeRecord, bool)>, MetaError> {
        let step = |op: &mut Op<'_>| {
            let Some(mut inode) = if_exists(op.inode(id))? else { return Ok(None) };
            if inode.kind != Kind::File {
                return Err(MetaError::Invalid(format!("{id} is not a file")));
            }
            op.claim.take_data(id);
            op.stop_writers(&mut inode, false)?;
            let tail = op.has_tail(&inode)?;
            if tail {
                // The requesting client's own uncommitted writes are beyond the end too.
                op.stop_writers(&mut inode, true)?;
            }
            op.claim.check()?;
            Ok(Some((inode, tail)))
        };
        let found = self.txns.with_claim(claim, step).await?;
        claim.fenced();
        Ok(found)
    }

    /// Removes the bytes beyond the file's length, if it may have any.
    pub(crate) async fn cut_tail(&self, id: InodeId, claim: &mut Claim) -> Result<(), MetaError> {
        if self.txns.kv().begin().get(&keys::tail(id))?.is_some() {
            self.take_exclusive(id, claim).await?;
        }
        Ok(())
    }

    async fn cut(&self, inode: &InodeRecord) -> Result<(), MetaError> {
        if let Some(chunk_store) = self.txns.chunk_store() {
            let length = if inode.is_small() { 0 } else { inode.length };
            let is_restored = restored::has_tail(&mut self.txns.kv().begin(), inode)?;
            let shared = restored::shared_end(inode).filter(|_| is_restored);
            for (data, generation) in shared.into_iter().chain([(inode.data, inode.generation)]) {
                let cut = chunk_store.cut(data, generation, &inode.layout, length).await;
                cut.map_err(|error| MetaError::Storage("truncate", inode.id, error))?;
            }
        }
        let (key, generation) = (keys::tail(inode.id), inode.generation.0.to_be_bytes());
        transact(self.txns.kv(), |tx| {
            if tx.get(&key)?.is_some_and(|of| of == generation) {
                tx.delete(&key);
            }
            restored::mark_clean(tx, inode)
        })
        .await
    }

    /// Removes the tails that dead writers have left, to free their space.
    pub(crate) async fn cut_tails(&self) -> Result<(), MetaError> {
        let (mut scan, mut done) = (Scan::new(keys::tails()), 0);
        // Only successes count towards the limit of a pass, so that files which keep failing do not hold up later ones.
        while done < PAGE
            && let Some(page) = scan.next_page(self.txns.kv())?
        {
            for (key, _) in page {
                let id = keys::tail_inode(&key)?;
                match self.cut_tail(id, &mut self.txns.claim(SERVER)).await {
                    Ok(()) => done += 1,
                    Err(error) => {
                        tracing::debug!(inode = %id, %error, "cannot remove the bytes beyond the end of a file yet")
                    }
                }
            }
        }
        Ok(())
    }
}
