//! The space that snapshots hold. No request keeps these figures up to date, because a write would have to examine all other
//! holders of its chunks. A worker counts them instead, and a listing counts a small history itself.

mod count;
mod references;

use super::{Snapshots, throttled};
use crate::error::MetaError;
use crate::history::SnapshotSpace;
use crate::perm::Cred;
use crate::schema::keys;
use crate::worker::WorkerStatus;
use count::Count;
use firefly_control::{Activity, Report, Status};
use firefly_store::offload;
use firefly_types::{ByteSize, lock};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A listing counts a history of at most this many steps, which is about a thousand changed files.
const MAX_REQUEST_STEPS: usize = 32;

/// The shortest time between two counts of the worker.
const INTERVAL: Duration = Duration::from_secs(5);

/// After a count, the worker waits this many times as long as the count took.
const PAUSE_FACTOR: u32 = 10;

#[derive(Default)]
struct LastCount {
    space: Arc<SnapshotSpace>,
    /// The store's version when it began. `None`: nothing was counted yet.
    version: Option<u64>,
    is_large: bool,
}

#[derive(Default)]
pub(super) struct SpaceState(Mutex<LastCount>);

impl Snapshots {
    /// The result of the last count.
    pub(crate) fn space(&self) -> Arc<SnapshotSpace> {
        lock(&self.space.0).space.clone()
    }

    /// Counts the space for a listing, unless that would take long.
    pub(crate) async fn refresh_space(&self) {
        let is_large = lock(&self.space.0).is_large;
        // A damaged record must not prevent the listing. The worker reports it.
        if (!is_large || self.has_snapshots() == Ok(false))
            && let Err(error) = self.count_space(true).await
        {
            tracing::debug!(%error, "cannot count the space of snapshots");
        }
    }

    /// Whether any snapshot exists or still holds space.
    pub(crate) fn has_snapshots(&self) -> Result<bool, MetaError> {
        let (from, to) = keys::snapshots();
        Ok(!self.txns.kv().begin().snapshot_range(&from, &to, 1)?.is_empty())
    }

    /// Counts the space, unless the store is unchanged. A request gives up on a large history.
    pub(crate) async fn count_space(&self, is_request: bool) -> Result<(), MetaError> {
        let (root, version) = (Cred::root(), Some(self.txns.kv().begin().version()));
        if lock(&self.space.0).version == version {
            return Ok(());
        }
        let (mut count, mut steps) = (self.txns.read(&root, |op| Ok(Count::new(&*op.snapshots()?)))?, 0);
        let space = loop {
            let mut read = || self.txns.read(&root, |op| count.step(op));
            // One file can take a walk through any number of ancestors.
            let step = async { if self.has_snapshots()? { offload(read).await } else { read() } };
            if let Some(space) = if is_request { step.await } else { throttled(step).await }? {
                break space;
            }
            steps += 1;
            if is_request && steps >= MAX_REQUEST_STEPS {
                lock(&self.space.0).is_large = true;
                return Ok(());
            }
            tokio::task::yield_now().await;
        };
        let mut last = lock(&self.space.0);
        // A count that began later may have ended earlier.
        if last.version < version {
            *last = LastCount { space: Arc::new(space), version, is_large: steps >= MAX_REQUEST_STEPS };
        }
        Ok(())
    }

    /// Runs the worker. `ff status` reads the total from its status.
    pub(crate) async fn run_space_count(&self, report: &Report) {
        let throttle = format!("counts for at most 1/{PAUSE_FACTOR} of the time");
        let worker =
            WorkerStatus::register(report, "snapshot space", throttle, Status::idle("not counted yet"));
        let (mut next_count, mut failure) = (Instant::now(), None);
        loop {
            let began = Instant::now();
            if began >= next_count || self.has_snapshots() == Ok(false) {
                failure = self.count_space(false).await.err();
                next_count = Instant::now() + began.elapsed() * PAUSE_FACTOR;
            }
            let done = self.space().total;
            let (activity, detail) = match &failure {
                Some(error) => (Activity::Blocked, format!("cannot count the space of snapshots: {error}")),
                None => (Activity::Idle, format!("snapshots hold {} of file data", ByteSize(done))),
            };
            worker.set(Status { activity, done, total: 0, detail });
            sleep(INTERVAL).await;
        }
    }
}
