//! Exclusive access to a file's data: for appends from several nodes, and for removing bytes beyond the end
//! of a file.

use crate::caller::Caller;
use crate::door::Caching;
use crate::error::MetaError;
use crate::garbage::ChunkRemover;
use crate::gate;
use crate::lease::holds::{Holder, Standing};
use crate::lease::recalls::{Claim, Liveness};
use crate::meta::{Meta, running};
use crate::op::{ANSWERS, PAGE};
use crate::ops::restored;
use crate::perm::Cred;
use crate::schema::{InodeRecord, Kind, SessionRecord, keys};
use firefly_proto::meta as wire;
use firefly_store::transact;
use firefly_types::key::Permit;
use firefly_types::{ClientId, InodeId};
use fs3_core::shares::Need;
use prost::Message;
use std::sync::Arc;

impl Meta {
    /// Sets the storage client with which the server truncates, copies and removes chunks.
    pub fn set_chunk_store(&self, chunk_store: Arc<dyn ChunkRemover>) {
        // Set once, by the one call of `serve`.
        let _ = self.chunk_store.set(chunk_store);
    }

    /// Handles a cache coherence request.
    pub(crate) async fn caching(&self, caller: &Caller, caching: &Caching) -> Result<Vec<u8>, MetaError> {
        gate::pass(&mut self.kv.begin(), caller, false)?;
        self.seen.note(caller.client, self.clock.monotonic());
        Ok(match caching {
            Caching::Watch(poll) if poll.leaving => {
                self.recaller.leave(caller.client);
                self.quotas.drop_reservations(|client| client == caller.client);
                self.seen.leave(caller.client, self.clock.monotonic());
                // Otherwise the next leader would wait until the client's leases expire.
                self.forget(|client| client == caller.client).await?;
                wire::WatchReply::default().encode_to_vec()
            }
            Caching::Watch(poll) => self.watch(caller.client, poll).await?.encode_to_vec(),
            Caching::Recalled { ids, open } => {
                self.note_brief_opens(caller, open)?;
                self.readers.opened_under_lease(open, self.clock.monotonic());
                self.recaller.recalled(caller.client, ids);
                wire::RecalledReply {}.encode_to_vec()
            }
            Caching::Numbers => {
                let (inode_id, session, count) = self.ids.give(self.kv.as_ref()).await?;
                let ticket = caller.cred.key.as_ref().map(|key| wire::NumbersTicket {
                    first: inode_id,
                    ticket: key.ticket(Permit::Create(InodeId(inode_id))),
                });
                // The flag marks all sessions of clients that respond to recalls.
                wire::NumbersReply { count, inode_id, session: session | ANSWERS, ticket }.encode_to_vec()
            }
            Caching::Reserve(request) => self.reserve(caller.client, request).await?.encode_to_vec(),
            Caching::PendingFree => {
                wire::PendingFreeReply { is_pending: self.has_pending_free()? }.encode_to_vec()
            }
            Caching::Hold { inode, serial } => {
                let inode = self.hold(*inode, Holder { client: caller.client, serial: *serial }).await?;
                let inode = self.inspect(caller, |op| Ok(op.show(&inode)))?;
                wire::InodeReply { inode: Some(inode) }.encode_to_vec()
            }
        })
    }

    /// Performs the recalls that `claim` is waiting for.
    pub(crate) async fn settle(&self, claim: &mut Claim) -> Result<(), MetaError> {
        self.holds.end_expired(&self.recaller);
        // A paused process sends what it had queued when it continues, whatever has become of its leases.
        for client in claim.take_revocations() {
            let Some(chunk_store) = self.chunk_store.get() else { break };
            let late = |error| {
                MetaError::Unavailable(format!("cannot fence the unresponsive {client} yet: {error}"))
            };
            chunk_store.fence_client(client).await.map_err(late)?;
        }
        claim.settle().await
    }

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
        if self.kv.begin().get(&keys::tail(id))?.is_some()
            || (!read_only && self.has_dead_writer(id, caller.client)?)
        {
            self.take_exclusive(id, &mut self.recaller.claim(caller.client)).await?;
        }
        Ok(())
    }

    /// Whether another client had the file open for writing when it became unresponsive. It may have written
    /// beyond the committed length, and those bytes would appear when the file is extended.
    pub(crate) fn has_dead_writer(&self, id: InodeId, by: ClientId) -> Result<bool, MetaError> {
        let (from, to) = keys::sessions(id);
        for (key, value) in self.kv.begin().snapshot_range(&from, &to, PAGE)? {
            let (number, session) = (keys::session_id(&key)?, SessionRecord::decode(&value)?);
            let is_writer = session.write && number & ANSWERS != 0 && session.client != by;
            if is_writer && self.recaller.has_left(session.client, id) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn hold(&self, id: InodeId, holder: Holder) -> Result<InodeRecord, MetaError> {
        self.recaller.settled().await;
        if self.recaller.liveness(holder.client) == Liveness::Dead {
            let why = "cannot grant exclusive file access to a client that is not watching for recalls: try \
                 again after it reconnects";
            return Err(MetaError::Unavailable(why.into()));
        }
        if self.holds.request(id, holder)? == Standing::Granted {
            let stored = self.kv.begin().get(&keys::inode(id))?.ok_or(MetaError::NoInode(id))?;
            return InodeRecord::decode(id, &stored);
        }
        let mut claim = self.recaller.claim(holder.client);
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
        loop {
            match self.stop_all_writers(id, claim).await {
                Err(MetaError::Recalling) => self.settle(claim).await?,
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
        let requester = (claim.client(), 0);
        let cred = Cred::root();
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        let _running = self.quotas.begin();
        let found = transact(self.kv.as_ref(), |tx| {
            let mut op =
                running(tx, (&cred, &self.quotas), requester, self.clock.tick(), &mut leaving, claim);
            let mut inode = match op.inode(id) {
                Ok(inode) if inode.kind == Kind::File => inode,
                Ok(_) => return Err(MetaError::Invalid(format!("{id} is not a file"))),
                Err(MetaError::NoInode(_)) => return Ok(None),
                Err(error) => return Err(error),
            };
            op.claim.take_data(id);
            op.stop_writers(&mut inode, false)?;
            let tail = op.has_tail(&inode)?;
            if tail {
                // The requesting client's own uncommitted writes are beyond the end too.
                op.stop_writers(&mut inode, true)?;
            }
            op.claim.check()?;
            Ok(Some((inode, tail)))
        })
        .await?;
        claim.fenced();
        Ok(found)
    }

    /// Removes the bytes beyond the file's length, if it may have any.
    pub(crate) async fn cut_tail(&self, id: InodeId, claim: &mut Claim) -> Result<(), MetaError> {
        if self.kv.begin().get(&keys::tail(id))?.is_some() {
            self.take_exclusive(id, claim).await?;
        }
        Ok(())
    }

    async fn cut(&self, inode: &InodeRecord) -> Result<(), MetaError> {
        if let Some(chunk_store) = self.chunk_store.get() {
            let length = if inode.is_small() { 0 } else { inode.length };
            let is_restored = restored::has_tail(&mut self.kv.begin(), inode)?;
            let shared = restored::shared_end(inode).filter(|_| is_restored);
            for (data, generation) in shared.into_iter().chain([(inode.data, inode.generation)]) {
                let cut = chunk_store.cut(data, generation, &inode.layout, length).await;
                cut.map_err(|error| {
                    MetaError::Unavailable(format!("cannot truncate {} yet: {error}", inode.id))
                })?;
            }
        }
        let (key, generation) = (keys::tail(inode.id), inode.generation.0.to_be_bytes());
        transact(self.kv.as_ref(), |tx| {
            if tx.get(&key)?.is_some_and(|of| of == generation) {
                tx.delete(&key);
            }
            restored::mark_clean(tx, inode)
        })
        .await
    }

    /// Removes the tails that dead writers have left, to free their space.
    pub(crate) async fn cut_tails(&self) -> Result<(), MetaError> {
        let (from, to) = keys::tails();
        for (key, _) in self.kv.begin().snapshot_range(&from, &to, PAGE)? {
            let id = keys::tail_inode(&key)?;
            if let Err(error) = self.cut_tail(id, &mut self.recaller.claim(ClientId(0))).await {
                tracing::debug!(inode = %id, %error, "cannot remove the bytes beyond the end of a file yet");
            }
        }
        Ok(())
    }
}
