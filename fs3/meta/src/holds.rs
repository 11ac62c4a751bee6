//! One client at a time at a file's data: for appends to a file that several nodes write, and while bytes beyond a
//! file's length are cut.

use crate::caller::Caller;
use crate::door::Caching;
use crate::error::MetaError;
use crate::garbage::ChunkRemover;
use crate::gate;
use crate::meta::{Meta, running};
use crate::op::{ANSWERS, PAGE};
use crate::ops::restored;
use crate::perm::Cred;
use crate::presence::{Claim, Presence, Standing};
use crate::schema::{InodeRecord, Kind, SessionRecord, keys};
use firefly_proto::meta as wire;
use firefly_store::transact;
use firefly_types::{ClientId, InodeId, lock};
use fs3_core::shares::Need;
use prost::Message;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// A client that is there ends its hold when its write has succeeded or was given up, which takes half of this.
const LONGEST: Duration = Duration::from_secs(60);

/// Files that a client keeps others from.
#[derive(Default)]
pub(crate) struct Holds(Mutex<HashMap<InodeId, Hold>>);

struct Hold {
    client: ClientId,
    since: Instant,
    /// Ends with this.
    #[expect(dead_code, reason = "held, not read")]
    claim: Claim,
}

impl Holds {
    /// `client` is done with the file.
    pub(crate) fn end(&self, inode: InodeId, client: ClientId) {
        let mut holds = lock(&self.0);
        let ended = if holds.get(&inode).is_some_and(|hold| hold.client == client) {
            holds.remove(&inode)
        } else {
            None
        };
        drop(holds);
        // Its end takes another lock.
        drop(ended);
    }

    fn end_those_of_the_gone(&self, presence: &Presence) {
        let is_over =
            |hold: &Hold| hold.since.elapsed() > LONGEST || presence.standing(hold.client) == Standing::Gone;
        let over: Vec<Hold> =
            lock(&self.0).extract_if(|_, hold| is_over(hold)).map(|(_, hold)| hold).collect();
        drop(over);
    }
}

impl Meta {
    /// Gives the namespace the means to cut files on storage.
    pub fn cut_with(&self, cutter: Arc<dyn ChunkRemover>) {
        // Set once, by the one call of `serve`.
        let _ = self.cutter.set(cutter);
    }

    /// Carries out what a client says about its caches.
    pub(crate) async fn caching(&self, caller: &Caller, caching: &Caching) -> Result<Vec<u8>, MetaError> {
        gate::pass(&mut self.kv.begin(), caller, false)?;
        self.seen.note(caller.client, self.clock.monotonic());
        Ok(match caching {
            Caching::Watch(poll) if poll.leaving => {
                self.presence.leave(caller.client);
                self.quotas.drop_reservations(|client| client == caller.client);
                self.seen.leave(caller.client, self.clock.monotonic());
                // The next server would wait for it until its leases had ended.
                self.forget(|client| client == caller.client).await?;
                wire::WatchReply::default().encode_to_vec()
            }
            Caching::Watch(poll) => self.watch(caller.client, poll).await?.encode_to_vec(),
            Caching::Recalled { ids } => {
                self.presence.recalled(caller.client, ids);
                wire::RecalledReply {}.encode_to_vec()
            }
            Caching::Numbers => {
                let (inode_id, session, count) = self.ids.give(self.kv.as_ref()).await?;
                // As all sessions of clients that answer recalls.
                wire::NumbersReply { count, inode_id, session: session | ANSWERS }.encode_to_vec()
            }
            Caching::Reserve(request) => self.reserve(caller.client, request).await?.encode_to_vec(),
            Caching::PendingFree => {
                wire::PendingFreeReply { is_pending: self.has_pending_free()? }.encode_to_vec()
            }
            Caching::Hold { inode } => {
                let inode = self.quotas.show(&self.hold(caller, *inode).await?);
                wire::InodeReply { inode: Some(inode) }.encode_to_vec()
            }
        })
    }

    /// Has others do what `claim` waits for.
    pub(crate) async fn settle(&self, claim: &mut Claim) -> Result<(), MetaError> {
        self.holds.end_those_of_the_gone(&self.presence);
        claim.settle().await
    }

    /// Waits until a client may read and write the file's data.
    pub(crate) async fn settle_data(
        &self,
        caller: &Caller,
        id: InodeId,
        read_only: bool,
    ) -> Result<(), MetaError> {
        self.holds.end_those_of_the_gone(&self.presence);
        if !self.presence.wait_for_data(id).await {
            return Err(MetaError::Unavailable("another node is still changing this file: try again".into()));
        }
        if self.kv.begin().get(&keys::tail(id))?.is_some()
            || (!read_only && self.was_left(id, caller.client)?)
        {
            self.alone_with(id, &mut self.presence.claim(caller.client)).await?;
        }
        Ok(())
    }

    /// Whether another client had the file open for writing when it fell silent: it may have sent more than it published,
    /// which would show as soon as somebody makes the file longer.
    pub(crate) fn was_left(&self, id: InodeId, by: ClientId) -> Result<bool, MetaError> {
        let (from, to) = keys::sessions(id);
        for (key, value) in self.kv.begin().snapshot_range(&from, &to, PAGE)? {
            let (number, session) = (keys::session_id(&key)?, SessionRecord::decode(&value)?);
            let is_writer = session.write && number & ANSWERS != 0 && session.client != by;
            if is_writer && self.presence.has_left(session.client, id) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn hold(&self, caller: &Caller, id: InodeId) -> Result<InodeRecord, MetaError> {
        self.presence.settled().await;
        if self.presence.standing(caller.client) == Standing::Gone {
            let why = "cannot grant a delegation to a client that is not watching for recalls: try again after it \
                 reconnects";
            return Err(MetaError::Unavailable(why.into()));
        }
        // A repeated request: the answer to the first one was lost.
        self.holds.end(id, caller.client);
        let mut claim = self.presence.claim(caller.client);
        // It is going to write to the chains, where the file ends.
        let mut inode = self.to_chains(id, &mut claim).await?;
        if let Some(InodeRecord { layout, length, shares, .. }) = &inode
            && let Ok(last) = u32::try_from(length / u64::from(layout.chunk_bytes.max(1)))
            && shares.touches((last, last))
        {
            self.unshare(id, Need::Copies((last, last)), &mut claim).await?;
            inode = self.alone_with(id, &mut claim).await?;
        }
        let hold = Hold { client: caller.client, since: Instant::now(), claim };
        lock(&self.holds.0).insert(id, hold);
        inode.ok_or(MetaError::NoInode(id))
    }

    /// Returns once all other writers of the file have published what they had and nobody starts anew, and nothing
    /// lies beyond its end.
    pub(crate) async fn alone_with(
        &self,
        id: InodeId,
        claim: &mut Claim,
    ) -> Result<Option<InodeRecord>, MetaError> {
        loop {
            match self.stop_all(id, claim).await {
                Err(MetaError::Recalling) => self.settle(claim).await?,
                Ok(Some((inode, true))) => self.cut(&inode).await?,
                Ok(found) => return Ok(found.map(|(inode, _)| inode)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the file, and whether something lies beyond its end.
    async fn stop_all(
        &self,
        id: InodeId,
        claim: &mut Claim,
    ) -> Result<Option<(InodeRecord, bool)>, MetaError> {
        let asker = (claim.client(), 0);
        let cred = Cred::root();
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        let _running = self.quotas.begin();
        let found = transact(self.kv.as_ref(), |tx| {
            let mut op = running(tx, (&cred, &self.quotas), asker, self.clock.tick(), &mut leaving, claim);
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
                // What the client that asks has sent to storage and not published lies there, too.
                op.stop_writers(&mut inode, true)?;
            }
            op.claim.check()?;
            Ok(Some((inode, tail)))
        })
        .await?;
        claim.passed_over();
        Ok(found)
    }

    /// Cuts what lies beyond the file's length, if there may be something.
    pub(crate) async fn cut_tail(&self, id: InodeId, claim: &mut Claim) -> Result<(), MetaError> {
        if self.kv.begin().get(&keys::tail(id))?.is_some() {
            self.alone_with(id, claim).await?;
        }
        Ok(())
    }

    async fn cut(&self, inode: &InodeRecord) -> Result<(), MetaError> {
        if let Some(cutter) = self.cutter.get() {
            let length = if inode.is_small() { 0 } else { inode.length };
            let is_restored = restored::has_tail(&mut self.kv.begin(), inode)?;
            let shared = restored::shared_end(inode).filter(|_| is_restored);
            for (data, generation) in shared.into_iter().chain([(inode.data, inode.generation)]) {
                let cut = cutter.cut(data, generation, &inode.layout, length).await;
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

    /// Cuts what writers that are gone have left, to give its space back.
    pub(crate) async fn cut_tails(&self) -> Result<(), MetaError> {
        let (from, to) = keys::tails();
        for (key, _) in self.kv.begin().snapshot_range(&from, &to, PAGE)? {
            let id = keys::tail_inode(&key)?;
            if let Err(error) = self.cut_tail(id, &mut self.presence.claim(ClientId(0))).await {
                tracing::debug!(inode = %id, %error, "cannot remove the bytes beyond the end of a file yet");
            }
        }
        Ok(())
    }
}
