//! The interface that the rooms above see.

use crate::txn::BoxFuture;
use crate::{BackupStatus, StoreError, Txn};
use firefly_types::Backoff;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A transactional, serializable key-value store.
pub trait Kv: Send + Sync + 'static {
    /// Starts a transaction on a snapshot that holds every commit acknowledged so far. An error
    /// in taking the snapshot is reported by the transaction's first read or its commit.
    fn begin(&self) -> Txn;

    /// Resolves once what is known here is the newest; fails if another member of the store's group leads. Ask before you
    /// answer from memory what was read from the store.
    fn assured(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Whether the disk has so little room that it is to be kept for removals. Nothing is refused here: what a
    /// transaction is for, its caller knows.
    fn is_short(&self) -> bool {
        false
    }

    /// Whether the disk has so much room that it may also be used for what could lie elsewhere.
    fn has_plenty(&self) -> bool {
        true
    }

    /// How the copy elsewhere fares; `None`: there is to be none.
    fn backup(&self) -> Option<BackupStatus> {
        None
    }
}

/// Conflicts resolve in the time of a few commits, so waits are short; under constant contention
/// somebody always wins, so a long total is progress of others, not a hang.
const CONFLICT_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(1),
    most: Duration::from_millis(100),
    total: Duration::from_secs(10),
};

/// A transaction with more lookups and scanned pairs would delay the other tasks of its thread.
const MAX_INLINE_READS: usize = 8192;

/// Runs long synchronous work while another thread takes over the runtime's tasks. On a single-threaded runtime, such as a
/// simulator's, it only runs the work.
pub async fn offload<T>(work: impl FnOnce() -> T) -> T {
    if !Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        return work();
    }
    // An RPC handler runs in its connection's task until it first waits, and would block the requests behind it.
    tokio::task::yield_now().await;
    tokio::task::block_in_place(work)
}

/// Runs `f` on a transaction from `begin`, without committing it. If `f` reads too much, its reads fail, and it runs again
/// under [`offload`]. Short transactions therefore need no thread switch.
pub async fn attempt<T>(begin: impl Fn() -> Txn, mut f: impl FnMut(&mut Txn) -> T) -> (Txn, T) {
    let mut run = move |max_reads| {
        let mut txn = begin();
        txn.max_reads = max_reads;
        let result = f(&mut txn);
        (txn, result)
    };
    if let Some(done) = Some(run(MAX_INLINE_READS)).filter(|(txn, _)| !txn.exceeds_max_reads()) {
        return done;
    }
    offload(move || run(usize::MAX)).await
}

/// Runs `f` in a transaction and commits it, again from the start whenever it loses against a
/// concurrent one (for at most 10 s). `f` may run several times: it must have no effects but on
/// the transaction and its result. An error of `f` drops the transaction.
pub async fn transact<T, E, F>(kv: &dyn Kv, mut f: F) -> Result<T, E>
where
    F: FnMut(&mut Txn) -> Result<T, E>,
    E: From<StoreError>,
{
    let started = Instant::now();
    let mut attempt = 0;
    loop {
        let (txn, result) = self::attempt(|| kv.begin(), &mut f).await;
        let lost = match result {
            Ok(value) => match txn.commit().await {
                Ok(_) => return Ok(value),
                Err(StoreError::Conflict) => E::from(StoreError::Conflict),
                Err(error) => return Err(error.into()),
            },
            // A read of a snapshot that is too old fails inside `f`, in whatever form `f` gave it.
            Err(error) if txn.is_conflicted() => error,
            Err(error) => return Err(error),
        };
        attempt += 1;
        match CONFLICT_BACKOFF.delay(attempt, started.elapsed(), rand::random::<f64>()) {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return Err(lost),
        }
    }
}
