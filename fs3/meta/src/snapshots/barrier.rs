//! The barrier that makes a snapshot one instant.
//!
//! Clients acknowledge writes and changes of names before the server knows them, but only under a write session. The barrier
//! stops the holders of all such sessions in the tree at the same time. The store then has everything that any program has
//! done there, so the snapshot is causally consistent.
//!
//! 1. Writers flush, and lose their leases. They continue with direct writes, so a slow one delays nobody else.
//! 2. Changes that could add a session to the tree are paused. Writers stop, and their files are frozen. This repeats until
//!    no session is left, because a flush can commit new ones.

use super::Snapshots;
use crate::error::{MetaError, if_exists};
use crate::history::{SnapshotGuard, Table};
use crate::lease::recalls::{Claim, Liveness, SERVER};
use crate::op::Op;
use crate::ops::clone;
use crate::ops::snapshot::lifecycle::{self, NewSnapshot};
use crate::perm::Cred;
use crate::scan::Scan;
use crate::schema::{Kind, SnapshotRecord, keys};
use firefly_store::{offload, transact};
use firefly_types::{ClientId, InodeId};
use fs3_core::shares::Need;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::{MutexGuard, watch};
use tokio::time::{Instant, timeout_at};

/// The longest wait for writers to flush. Clients wait longer for the reply.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// After this time, the second step gives up, and lets the writers continue.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Files that are frozen in one transaction. Each may have 256 extents and a large hole map.
const MAX_FILES_PER_TXN: usize = 128;

/// Stands for the number of a writer's session if that has expired.
const NO_SESSION: u64 = 0;

/// An inode whose stored state may be incomplete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Unsettled {
    inode: InodeId,
    is_file: bool,
    /// The client and number of a write session. `None`: the file has bytes beyond its length.
    writer: Option<(ClientId, u64)>,
}

/// The tree's writers stay stopped until this is dropped.
pub(crate) struct Barrier<'a> {
    _claims: [Claim; 2],
    _pause: Pause<'a>,
    _turn: MutexGuard<'a, ()>,
}

struct Pause<'a>(&'a watch::Sender<Option<InodeId>>);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

impl Snapshots {
    /// Fails while a barrier pauses a tree that has one of these inodes.
    pub(crate) fn need_unpaused(&self, op: &mut Op<'_>, inodes: &[InodeId]) -> Result<(), MetaError> {
        // A barrier that begins later changes the table, which aborts this transaction unless it has committed.
        op.snapshots()?;
        let Some(root) = *self.paused_tree.borrow() else { return Ok(()) };
        // Without exclusions, because a deferred rename can still end one.
        let tree = Table::new(vec![SnapshotRecord { id: u64::MAX, root, ..SnapshotRecord::default() }]);
        for &id in inodes {
            if !tree.containing(op.tx, id)?.is_empty() {
                return Err(MetaError::Paused);
            }
        }
        Ok(())
    }

    pub(crate) async fn paused(&self) {
        // The sender is a field of `self`, so the wait cannot fail.
        let _ = self.paused_tree.subscribe().wait_for(Option::is_some).await;
    }

    pub(crate) async fn unpaused(&self) {
        // The sender is a field of `self`, so the wait cannot fail.
        let _ = self.paused_tree.subscribe().wait_for(Option::is_none).await;
    }

    /// Checks the request, and stops all writers in its tree.
    pub(crate) async fn barrier(&self, cred: &Cred, new: &NewSnapshot) -> Result<Barrier<'_>, MetaError> {
        self.txns.read(cred, |op| lifecycle::draft(op, new))?;
        self.recaller.settled().await;
        let flushed = self.flush(cred, new).await?;
        let _turn = self.turn.lock().await;
        self.paused_tree.send_replace(Some(new.root));
        let (_pause, deadline) = (Pause(&self.paused_tree), Instant::now() + PAUSE_TIMEOUT);
        transact(self.txns.kv(), Table::invalidate).await?;
        let (mut claim, mut stopped) = (self.txns.claim(SERVER), BTreeSet::new());
        loop {
            let mut round = offload(|| self.unsettled(cred, new)).await?;
            round.retain(|one| stopped.insert(*one));
            if round.is_empty() {
                return Ok(Barrier { _claims: [claim, flushed], _pause, _turn });
            }
            while recall(&mut claim, &round, Claim::take_data).is_err() {
                // A writer may be unresponsive, or need a paused change before it can stop.
                timeout_at(deadline, self.txns.settle(&mut claim)).await.map_err(|_| {
                    let why = "the writers in the directory did not stop in time";
                    MetaError::Unavailable(format!("cannot take a snapshot: {why}; try again"))
                })??;
            }
            let inodes: BTreeSet<InodeId> = round.iter().map(|one| one.inode).collect();
            for page in Vec::from_iter(inodes).chunks(MAX_FILES_PER_TXN) {
                self.freeze(page, &mut claim).await?;
            }
        }
    }

    /// The first step. No writer gets a lease again until the claim is dropped.
    async fn flush(&self, cred: &Cred, new: &NewSnapshot) -> Result<Claim, MetaError> {
        let (mut claim, began, writers) =
            (self.txns.claim(SERVER), Instant::now(), offload(|| self.unsettled(cred, new)).await?);
        while recall(&mut claim, &writers, Claim::touch).is_err() {
            match self.txns.settle(&mut claim).await {
                Err(error) if began.elapsed() > FLUSH_TIMEOUT => return Err(error),
                // The claim counts a failed revocation as done.
                Err(_) => claim = self.txns.claim(SERVER),
                Ok(()) => {}
            }
        }
        claim.fenced();
        // Fencing a client, cutting a tail and merging extents take requests to other servers, which should not lengthen
        // the pause.
        for Unsettled { inode, writer, .. } in writers.into_iter().filter(|one| one.is_file) {
            if writer.is_none_or(|(client, _)| self.recaller.liveness(client) == Liveness::Dead) {
                self.data.take_exclusive(inode, &mut self.txns.claim(SERVER)).await?;
            }
            tokio::task::consume_budget().await;
            let file = self.txns.read(cred, |op| if_exists(op.stored(inode)))?;
            if file.is_some_and(|file| file.shares.next(Need::Clone, 1).is_some()) {
                self.data.unshare(inode, Need::Clone, &mut self.txns.claim(SERVER)).await?;
            }
        }
        Ok(claim)
    }

    /// The write sessions and tails in the tree, at one instant.
    fn unsettled(&self, cred: &Cred, new: &NewSnapshot) -> Result<Vec<Unsettled>, MetaError> {
        self.txns.read(cred, |op| {
            let (tree, mut candidates) = (Table::new(vec![lifecycle::draft(op, new)?]), Vec::new());
            // By client, because each file in the trash has a session too.
            let mut scan = Scan::new(keys::all_client_sessions());
            while let Some(page) = scan.next_page_in(op.tx)? {
                for (key, value) in page {
                    let (inode, number) =
                        (keys::client_session_inode(&value)?, keys::client_session_id(&key)?);
                    let session = op.session(inode, number)?.filter(|session| session.write);
                    candidates.extend(session.map(|session| (inode, Some((session.client, number)))));
                }
            }
            for (key, _) in op.all(keys::tails())? {
                candidates.push((keys::tail_inode(&key)?, None));
            }
            if !op.tables.is_disabled(SnapshotGuard::SessionlessWriters) {
                for (key, _) in op.all(keys::sessionless_writers())? {
                    let (inode, client) = keys::sessionless_writer_parts(&key)?;
                    candidates.push((inode, Some((client, NO_SESSION))));
                }
            }
            let mut found = Vec::new();
            for (inode, writer) in candidates {
                if !tree.containing(op.tx, inode)?.is_empty() {
                    found.push(Unsettled { inode, is_file: op.stored(inode)?.kind == Kind::File, writer });
                }
            }
            let guard =
                |is_file| if is_file { SnapshotGuard::FileBarrier } else { SnapshotGuard::DelegationBarrier };
            found.retain(|one| !op.tables.is_disabled(guard(one.is_file)));
            Ok(found)
        })
    }

    /// Makes the data of these files immutable, so that each later write asks for a copy first. Of directories, it ends the
    /// delegations. The inodes' visible state stays the same.
    pub(crate) async fn freeze(&self, inodes: &[InodeId], claim: &mut Claim) -> Result<(), MetaError> {
        let (_allocating, mut spare) = (self.ids.pin(), Vec::with_capacity(inodes.len()));
        for _ in inodes {
            spare.push(self.ids.for_data(self.txns.kv()).await?);
        }
        let step = |op: &mut Op<'_>| {
            op.is_invisible = true;
            for (id, data) in inodes.iter().zip(&spare) {
                match if_exists(op.inode(*id))? {
                    Some(mut file) if file.kind == Kind::File => drop(clone::freeze(op, &mut file, *data)?),
                    Some(_) => _ = op.recall_delegations(*id)?,
                    None => {}
                }
            }
            op.claim.check()
        };
        loop {
            match self.txns.with_claim(claim, step).await {
                Err(MetaError::Recalling) => self.txns.settle(claim).await?,
                Err(MetaError::Tail(id)) => drop(self.data.take_exclusive(id, claim).await?),
                Err(MetaError::Shared(id, need)) => self.data.unshare(id, need, claim).await?,
                done => return done.map(|()| claim.fenced()),
            }
        }
    }
}

/// Adds the recalls for all writers to the claim, so that they are sent together. Fails if any is pending.
fn recall(
    claim: &mut Claim,
    writers: &[Unsettled],
    take_file: fn(&mut Claim, InodeId),
) -> Result<(), MetaError> {
    for Unsettled { inode, is_file, writer } in writers {
        if *is_file {
            take_file(claim, *inode);
        }
        // Freezing a file fences only the dead writers that have a session. Inode 0 stands for the client alone.
        if let Some((client, session)) = writer
            && claim.stop(*client, *inode) == Liveness::Dead
            && *session == NO_SESSION
        {
            claim.fence(*client, InodeId(0));
        }
    }
    claim.check()
}
