//! The thread that keeps a store's backup, and the status that it reports.

use super::BackupPlace;
use super::bucket::Retry;
use super::copier::{APPEND_INTERVAL, Clock, Copier, Limits};
use crate::StoreError;
use crate::data::Data;
use crate::store::Shared;
use crate::writes::Writes;
use firefly_types::{ClusterSecret, lock};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;

/// Limit for writing the last changes when the store is closed: the location may be unreachable.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The store as the backup reads it.
pub(crate) struct Source {
    pub(crate) data: Arc<Data>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) shared: Arc<Shared>,
    /// This process created the store, so no earlier run can be its backup.
    pub(crate) started_empty: bool,
    /// The keys of the files are derived from it.
    pub(crate) secret: ClusterSecret,
}

/// The state of a store's backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// The location, for messages.
    pub place: String,
    /// A restore brings back everything that was committed before this time, as far as verification knows. `None`: no
    /// restorable state is known, or this member does not lead. It goes back when damage is found.
    pub moment: Option<SystemTime>,
    /// Why the backup is unhealthy.
    pub why: Option<String>,
}

impl BackupStatus {
    /// An older backup lags. Normally it is one or two seconds old.
    pub const MAX_HEALTHY_AGE: Duration = Duration::from_secs(15);

    /// Whether the backup is complete, current, and passed its last verification.
    pub fn is_healthy(&self) -> bool {
        let is_current = |moment: SystemTime| moment.elapsed().unwrap_or_default() <= Self::MAX_HEALTHY_AGE;
        self.why.is_none() && self.moment.is_some_and(is_current)
    }
}

struct SystemClock;

impl Clock for SystemClock {
    fn unix_ms(&self) -> u64 {
        super::now()
    }

    fn monotonic(&self) -> Duration {
        Duration::from_nanos(crate::driver::now().0)
    }
}

/// The thread. It writes the last changes when this is dropped.
pub(crate) struct Keeper {
    stop: Option<mpsc::Sender<()>>,
    /// Never locked: the mutex only makes the store `Sync`.
    ended: Mutex<mpsc::Receiver<()>>,
    status: Arc<Mutex<BackupStatus>>,
}

impl Keeper {
    pub(crate) fn start(source: Source, location: &BackupPlace) -> Result<Self, StoreError> {
        let ((stop, stopped), (ends, ended)) = (mpsc::channel(), mpsc::channel());
        let status =
            Arc::new(Mutex::new(BackupStatus { place: location.to_string(), ..BackupStatus::default() }));
        let (leadership, published) = (source.shared.leads.subscribe(), status.clone());
        let copier =
            Copier::new(source, location.open(Retry::BACKGROUND), Box::new(SystemClock), Limits::default());
        let started = std::thread::Builder::new().name("store-backup".into()).spawn(move || {
            keep(copier, leadership, &stopped, &published);
            // Only now, because the copier holds the store's database open.
            drop(ends);
        });
        started.map_err(|error| StoreError::io("starting the thread for the store's backup", error))?;
        Ok(Self { stop: Some(stop), ended: Mutex::new(ended), status })
    }

    pub(crate) fn status(&self) -> BackupStatus {
        lock(&self.status).clone()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop = None;
        let ended = self.ended.get_mut().unwrap_or_else(PoisonError::into_inner);
        if ended.recv_timeout(FLUSH_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("the backup is missing the last changes: the upload timed out");
        }
    }
}

fn keep(
    mut copier: Copier,
    mut leadership: watch::Receiver<bool>,
    stopped: &mpsc::Receiver<()>,
    status: &Mutex<BackupStatus>,
) {
    let (place, mut pause) = (lock(status).place.clone(), Duration::ZERO);
    while stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
        let has_changed = leadership.has_changed().unwrap_or(true);
        let leads = *leadership.borrow_and_update();
        if has_changed || !leads {
            copier.reset();
            *lock(status) = BackupStatus { place: place.clone(), ..BackupStatus::default() };
        }
        pause = APPEND_INTERVAL;
        if leads {
            pause = copier.step();
            *lock(status) = copier.status(place.clone());
        }
    }
    // Whoever leads by now, the changes that this member has applied are committed.
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while copier.flush_step() && Instant::now() < deadline {}
}
