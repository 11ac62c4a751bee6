//! The transaction context. It runs an [`Op`] on the store, and keeps leases, quotas and workers in step with the commit.

use crate::caller::Caller;
use crate::capacity::quotas::{Quotas, Taken};
use crate::capacity::space::DiskSpace;
use crate::chunk_store::ChunkRemover;
use crate::clock::{Clock, stamp};
use crate::error::MetaError;
use crate::gate;
use crate::history::TableCache;
use crate::lease::holds::Holds;
use crate::lease::recalls::{Claim, Recaller, SERVER};
use crate::op::Op;
use crate::ops::snapshot::preserve;
use crate::perm::Cred;
use crate::readers::{Leaving, Readers};
use crate::scan::PAGE;
use crate::schema::{Tally, keys};
use firefly_store::{Kv, Txn, attempt, transact};
use firefly_types::ClientId;
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

pub(crate) struct Transactor {
    kv: Arc<dyn Kv>,
    clock: Arc<dyn Clock>,
    readers: Arc<Readers>,
    recaller: Arc<Recaller>,
    holds: Arc<Holds>,
    quotas: Arc<Quotas>,
    space: Arc<DiskSpace>,
    /// Unset in tests without storage.
    chunk_store: OnceLock<Arc<dyn ChunkRemover>>,
    garbage: Notify,
    condemned: Notify,
    deleted_snapshot: Notify,
    tables: TableCache,
}

/// The state of an operation that outlives the attempts of its transaction. Drop it after the commit.
pub(crate) struct Frame<'a> {
    pub(crate) claim: Claim,
    leaving: Leaving,
    cred: &'a Cred,
    epoch: u64,
    quotas: &'a Quotas,
    tables: &'a TableCache,
}

impl Frame<'_> {
    /// The operation for one attempt. Read-only operations have the tick 0.
    pub(crate) fn op<'a>(&'a mut self, tx: &'a mut Txn, tick: u64) -> Op<'a> {
        Op::new(
            tx,
            self.cred,
            self.epoch,
            tick,
            &mut self.leaving,
            &mut self.claim,
            (self.quotas, self.tables),
        )
    }

    /// The operation for one attempt of a change.
    pub(crate) fn change<'a>(&'a mut self, tx: &'a mut Txn, clock: &dyn Clock) -> Op<'a> {
        let tick = clock.tick();
        let now = stamp(clock.file_time(tick));
        Op { now, ctime: now, ..self.op(tx, tick) }
    }
}

/// The effects of an operation outside the store.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) usage: Tally,
    made_garbage: bool,
    has_condemned: bool,
    deleted_snapshot: bool,
    /// A path through `.snapshots` now leads elsewhere, or nowhere.
    pub(crate) changed_snapshot_path: bool,
}

impl Effects {
    /// Completes the transaction of an operation.
    pub(crate) fn complete(mut op: Op<'_>) -> Result<Self, MetaError> {
        preserve::written_keys(&mut op)?;
        let Op { usage, made_garbage, has_condemned, deleted_snapshot, hides_snapshot, .. } = op;
        let changed_snapshot_path = deleted_snapshot || hides_snapshot;
        Ok(Self { usage, made_garbage, has_condemned, deleted_snapshot, changed_snapshot_path })
    }
}

impl Transactor {
    pub(crate) fn new(
        kv: Arc<dyn Kv>,
        clock: Arc<dyn Clock>,
        readers: Arc<Readers>,
        recaller: Arc<Recaller>,
        holds: Arc<Holds>,
        quotas: Arc<Quotas>,
        space: Arc<DiskSpace>,
    ) -> Self {
        let (chunk_store, garbage, condemned, deleted_snapshot, tables) = Default::default();
        Self {
            kv,
            clock,
            readers,
            recaller,
            holds,
            quotas,
            space,
            chunk_store,
            garbage,
            condemned,
            deleted_snapshot,
            tables,
        }
    }

    pub(crate) fn tables(&self) -> &TableCache {
        &self.tables
    }

    pub(crate) fn kv(&self) -> &dyn Kv {
        self.kv.as_ref()
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        self.clock.as_ref()
    }

    /// Only the first call has an effect.
    pub(crate) fn set_chunk_store(&self, chunk_store: Arc<dyn ChunkRemover>) {
        let _ = self.chunk_store.set(chunk_store);
    }

    pub(crate) fn chunk_store(&self) -> Option<&dyn ChunkRemover> {
        self.chunk_store.get().map(Arc::as_ref)
    }

    /// Begins a change that spans several transactions.
    pub(crate) fn claim(&self, client: ClientId) -> Claim {
        self.recaller.claim(client)
    }

    /// Begins an operation for a client's session.
    pub(crate) fn frame<'a>(&'a self, cred: &'a Cred, client: ClientId, epoch: u64) -> Frame<'a> {
        let leaving = self.readers.leaving(self.clock.monotonic());
        Frame { claim: self.claim(client), leaving, cred, epoch, quotas: &self.quotas, tables: &self.tables }
    }

    /// Runs a read-only step for the caller on one snapshot. It may run twice.
    pub(crate) async fn inspect<T>(
        &self,
        caller: &Caller,
        mut step: impl FnMut(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        let run = |tx: &mut Txn| step(&mut self.frame(&caller.cred, caller.client, caller.epoch).op(tx, 0));
        attempt(|| self.kv.begin().read_only(), run).await.1
    }

    /// Runs a read-only step outside any client request.
    pub(crate) fn read<T>(
        &self,
        cred: &Cred,
        step: impl FnOnce(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        step(&mut self.frame(cred, SERVER, 0).op(&mut self.kv.begin().read_only(), 0))
    }

    /// Runs a transaction outside any client request, after recalling the leases that it invalidates.
    pub(crate) async fn internal<T>(
        &self,
        cred: &Cred,
        mut step: impl FnMut(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        // Workers call this in loops, and a transaction without writes never waits.
        tokio::task::yield_now().await;
        let _running = self.quotas.begin();
        let mut frame = self.frame(cred, SERVER, 0);
        loop {
            let done = transact(self.kv(), |tx| {
                let mut op = frame.change(tx, &*self.clock);
                let done = step(&mut op)?;
                op.claim.check()?;
                let effects = Effects::complete(op)?;
                Ok((done, self.charge(tx, &keys::usage_base(), &effects, false)?, effects))
            });
            match done.await {
                Err(MetaError::Recalling) => self.settle(&mut frame.claim).await?,
                Err(error) => return Err(error),
                Ok((done, taken, effects)) => {
                    taken.commit();
                    self.announce(&effects);
                    frame.claim.committed(None);
                    return Ok(done);
                }
            }
        }
    }

    /// Runs one transaction of a longer change, as root. The step must not change any usage, and the caller settles `claim`.
    pub(crate) async fn with_claim<T>(
        &self,
        claim: &mut Claim,
        mut step: impl FnMut(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        let (root, mut leaving) = (Cred::root(), self.readers.leaving(self.clock.monotonic()));
        let _running = self.quotas.begin();
        transact(self.kv(), |tx| {
            let mut op =
                Op::new(tx, &root, 0, self.clock.tick(), &mut leaving, claim, (&self.quotas, &self.tables));
            op.now = stamp(self.clock.file_time(op.tick));
            let done = step(&mut op)?;
            Effects::complete(op).map(|_| done)
        })
        .await
    }

    /// Performs the recalls that `claim` is waiting for.
    pub(crate) async fn settle(&self, claim: &mut Claim) -> Result<(), MetaError> {
        self.holds.end_expired(&self.recaller);
        // In a transaction of its own, because a change that is refused has also seen the directory without the holder's changes.
        for page in claim.take_delegations().chunks(PAGE) {
            transact(self.kv.as_ref(), |tx| {
                for &(holder, dir, session) in page {
                    tx.delete(&keys::session(dir, session));
                    tx.delete(&keys::client_session(holder, session));
                }
                Ok::<_, MetaError>(())
            })
            .await?;
        }
        // A paused process sends what it had queued when it continues, whatever has become of its leases.
        for client in claim.take_revocations() {
            let Some(chunk_store) = self.chunk_store() else { break };
            let late = |error| {
                MetaError::Unavailable(format!("cannot fence the unresponsive {client} yet: {error}"))
            };
            chunk_store.fence_client(client).await.map_err(late)?;
        }
        claim.settle().await
    }

    /// Adds an operation's usage to the totals under `key`, and takes its quota. With `strict`, fails beyond a limit.
    pub(crate) fn charge(
        &self,
        tx: &mut Txn,
        key: &[u8],
        effects: &Effects,
        strict: bool,
    ) -> Result<Taken<'_>, MetaError> {
        gate::add_usage(tx, key, &effects.usage)?;
        self.quotas.take(&effects.usage, strict)
    }

    /// Passes the effects of a committed operation on to writers and workers.
    pub(crate) fn announce(&self, effects: &Effects) {
        self.space.note_freed(&effects.usage, self.clock());
        if effects.made_garbage {
            self.garbage.notify_one();
        }
        if effects.has_condemned {
            self.condemned.notify_one();
        }
        if effects.deleted_snapshot {
            self.deleted_snapshot.notify_one();
        }
    }

    /// Waits until a transaction has deleted a snapshot.
    pub(crate) async fn wait_for_deleted_snapshot(&self) {
        self.deleted_snapshot.notified().await;
    }

    /// Waits until a transaction has added to the garbage queue.
    pub(crate) async fn wait_for_garbage(&self) {
        self.garbage.notified().await;
    }

    /// Waits until a transaction has removed a directory that still has entries.
    pub(crate) async fn wait_for_condemned(&self) {
        self.condemned.notified().await;
    }
}
