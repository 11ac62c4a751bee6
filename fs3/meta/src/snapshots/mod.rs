//! The work on snapshots that spans transactions: the [barrier] that makes one an instant, the [removal] of deleted ones,
//! [schedules] and the count of their [space]. [`crate::history`] explains how they are stored.
//!
//! * Grant: a hold keeps a snapshot for a job or a backup.
//! * Expiry: it ends with its lifetime, if it has one.
//! * Recall: none. The snapshot's owner can force the deletion.
//! * Failover: snapshots, holds and schedules are stored. A barrier is lost, and the client repeats its request. The new
//!   leader counts the space again, and retries failed schedules at once.

pub(crate) mod barrier;
mod paths;
mod removal;
mod schedules;
mod sessionless;
mod space;

use crate::data::FileData;
use crate::data::retention::Retention;
use crate::ids::Ids;
use crate::lease::recalls::Recaller;
use crate::txn::Transactor;
use firefly_types::InodeId;
use paths::CachedPaths;
use schedules::ScheduleState;
use space::SpaceState;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

/// Leaves half of the time to clients.
async fn throttled<T>(step: impl Future<Output = T>) -> T {
    let (began, done) = (Instant::now(), step.await);
    sleep(began.elapsed()).await;
    done
}

pub(crate) struct Snapshots {
    txns: Arc<Transactor>,
    ids: Arc<Ids>,
    data: Arc<FileData>,
    recaller: Arc<Recaller>,
    retention: Arc<Retention>,
    /// When this server first saw each deleted snapshot that is not released.
    deletion_ticks: std::sync::Mutex<HashMap<u64, u64>>,
    /// Held by the one barrier.
    turn: Mutex<()>,
    /// The root of the barrier's tree. Changes that could add a writer to it wait.
    paused_tree: watch::Sender<Option<InodeId>>,
    pub(crate) paths: CachedPaths,
    schedules: ScheduleState,
    space: SpaceState,
}

impl Snapshots {
    pub(crate) fn new(
        txns: Arc<Transactor>,
        ids: Arc<Ids>,
        data: Arc<FileData>,
        recaller: Arc<Recaller>,
        retention: Arc<Retention>,
    ) -> Self {
        Self {
            schedules: ScheduleState::new(txns.clock().monotonic()),
            space: SpaceState::default(),
            paths: CachedPaths::new(),
            txns,
            ids,
            data,
            recaller,
            retention,
            deletion_ticks: Default::default(),
            turn: Mutex::default(),
            paused_tree: watch::Sender::default(),
        }
    }
}
