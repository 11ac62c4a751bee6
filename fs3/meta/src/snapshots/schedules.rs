//! The worker that takes scheduled snapshots and deletes expired ones. [`fs3_core::schedule`] makes the decisions.

use super::{Snapshots, throttled};
use crate::error::MetaError;
use crate::op::Op;
use crate::ops::snapshot::lifecycle::{self, NewSnapshot};
use crate::ops::snapshot::schedule;
use crate::perm::Cred;
use crate::schema::{ScheduleRecord, keys};
use crate::worker::WorkerStatus;
use firefly_control::{Activity, Report, Status};
use firefly_types::key::NOBODY;
use firefly_types::{InodeId, Nanos, lock};
use fs3_core::schedule::{Clocks, Rule};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

const INTERVAL: Duration = Duration::from_secs(5);

/// The pause of a schedule after a failure. Each attempt may stop the writers of its tree.
const RETRY_DELAY_S: u64 = 60;

/// The leader's memory of one schedule. Times are seconds of its uptime.
#[derive(Default)]
struct Attempts {
    /// By rule.
    last_taken: BTreeMap<String, u64>,
    /// The cause, and the time of the next attempt.
    failure: Option<(String, u64)>,
}

pub(super) struct ScheduleState {
    leader_since: Nanos,
    attempts: Mutex<BTreeMap<InodeId, Attempts>>,
    changed: Notify,
}

impl ScheduleState {
    pub(super) fn new(leader_since: Nanos) -> Self {
        Self { leader_since, attempts: Mutex::default(), changed: Notify::new() }
    }

    fn with<T>(&self, dir: InodeId, change: impl FnOnce(&mut Attempts) -> T) -> T {
        change(lock(&self.attempts).entry(dir).or_default())
    }
}

/// A schedule as one pass has read it.
struct Schedule {
    dir: InodeId,
    record: ScheduleRecord,
    owner: Cred,
}

impl Schedule {
    /// Whether it is unchanged and its directory is in use. The transaction conflicts with a change of either.
    fn is_active(&self, op: &mut Op<'_>) -> Result<bool, MetaError> {
        Ok(schedule::get(op, self.dir)?.as_ref() == Some(&self.record)
            && schedule::live_path(op, self.dir)?.is_some())
    }

    /// The ids and times of a rule's snapshots, in the order of their creation.
    fn snapshots(&self, op: &mut Op<'_>, rule: &Rule) -> Result<(Vec<u64>, Vec<u64>), MetaError> {
        let table = op.snapshots()?;
        let own = table.snapshots().iter().filter(|snapshot| self.record.manages(self.dir, rule, snapshot));
        Ok(own.map(|snapshot| (snapshot.id, u64::try_from(snapshot.created.seconds).unwrap_or(0))).unzip())
    }
}

impl Snapshots {
    /// Why the last scheduled snapshot of a directory failed.
    pub(crate) fn schedule_failure(&self, dir: InodeId) -> Option<String> {
        Some(lock(&self.schedules.attempts).get(&dir)?.failure.clone()?.0)
    }

    /// Makes the worker apply a directory's new schedule at once.
    pub(crate) fn note_schedule_change(&self, dir: InodeId) {
        self.schedules.with(dir, |attempts| attempts.failure = None);
        self.schedules.changed.notify_one();
    }

    fn uptime(&self) -> u64 {
        self.txns.clock().monotonic().since(self.schedules.leader_since).as_secs()
    }

    /// Applies all schedules once. Returns the worker's status.
    pub(crate) async fn apply_schedules(&self) -> Result<Status, MetaError> {
        let all = self.txns.read(&Cred::root(), schedule::all)?;
        lock(&self.schedules.attempts).retain(|dir, _| all.binary_search_by_key(dir, |(id, _)| *id).is_ok());
        let (total, mut failures) = (all.len() as u64, Vec::new());
        for (dir, record) in all {
            let schedule = Schedule { dir, owner: Cred::new(record.uid, NOBODY, Vec::new(), None), record };
            let retry_at = self.schedules.with(dir, |attempts| attempts.failure.as_ref().map(|(_, at)| *at));
            if retry_at.is_none_or(|at| at <= self.uptime()) {
                let error = self.apply(&schedule).await.err();
                if let Some(error) = &error {
                    tracing::warn!(%error, directory = %dir, "cannot apply a snapshot schedule; retrying later");
                }
                let failure = error.map(|error| (error.to_string(), self.uptime() + RETRY_DELAY_S));
                self.schedules.with(dir, |attempts| attempts.failure = failure);
            }
            failures.extend(self.schedule_failure(dir).map(|cause| (schedule, cause)));
            tokio::task::yield_now().await;
        }
        let Some((Schedule { dir, record, .. }, cause)) = failures.first() else {
            return Ok(if total == 0 { no_schedule() } else { Status::idle("no scheduled snapshot is due") });
        };
        let live = self.txns.read(&Cred::root(), |op| schedule::live_path(op, *dir)).ok().flatten();
        let path = String::from_utf8_lossy(live.as_ref().unwrap_or(&record.path));
        let detail = format!("cannot take the scheduled snapshot of {path:?}: {cause}");
        Ok(Status { activity: Activity::Blocked, done: total - failures.len() as u64, total, detail })
    }

    async fn apply(&self, schedule: &Schedule) -> Result<(), MetaError> {
        let (root, dir) = (Cred::root(), schedule.dir);
        if self.txns.read(&root, |op| schedule::is_purged(op, dir))? {
            let remove = |op: &mut Op<'_>| {
                op.tx.delete(&keys::schedule(dir));
                Ok(())
            };
            self.txns.internal(&root, remove).await?;
            tracing::info!(directory = %dir, "removed the snapshot schedule of a deleted directory; its snapshots stay");
            return Ok(());
        }
        let mut result = Ok(());
        // After a failure, the other rules would wait for the same writers and delay the other schedules.
        for rule in &schedule.record.rules {
            if result.is_ok() {
                result = self.take_if_due(schedule, rule).await;
            }
        }
        // Also after a failure, because it may free the missing space.
        for rule in &schedule.record.rules {
            result = result.and(self.delete_expired(schedule, rule).await);
        }
        result
    }

    async fn take_if_due(&self, schedule: &Schedule, rule: &Rule) -> Result<(), MetaError> {
        let (Schedule { dir, record, owner }, clock) = (schedule, self.txns.clock());
        let clocks = Clocks {
            wall: Duration::from_nanos(clock.file_time(clock.tick())).as_secs(),
            uptime: self.uptime(),
            last_taken: self.schedules.with(*dir, |attempts| attempts.last_taken.get(&rule.name).copied()),
        };
        let is_due = |op: &mut Op<'_>| {
            Ok(rule.is_due(&schedule.snapshots(op, rule)?.1, clocks) && schedule.is_active(op)?)
        };
        if !self.txns.read(owner, is_due)? {
            return Ok(());
        }
        if self.txns.kv().is_short() {
            return Err(MetaError::NoRoom);
        }
        let new = NewSnapshot {
            root: *dir,
            name: rule.snapshot_name(clocks.wall),
            exclude: record.exclude.clone(),
            rule: rule.name.clone(),
            ..NewSnapshot::default()
        };
        let create = |op: &mut Op<'_>| {
            // The barrier may have waited for writers, and the name must tell the snapshot's instant.
            let name = rule.snapshot_name(u64::try_from(op.now.seconds).unwrap_or(0));
            is_due(op)?.then(|| lifecycle::create(op, &NewSnapshot { name, ..new.clone() })).transpose()
        };
        let take = async {
            let _barrier = self.barrier(owner, &new).await?;
            self.txns.internal(owner, create).await
        };
        if throttled(take).await?.is_some() {
            let now = self.uptime();
            self.schedules.with(*dir, |attempts| attempts.last_taken.insert(rule.name.clone(), now));
        }
        Ok(())
    }

    async fn delete_expired(&self, schedule: &Schedule, rule: &Rule) -> Result<(), MetaError> {
        let expired = |op: &mut Op<'_>| Ok(rule.expired(&schedule.snapshots(op, rule)?.0).to_vec());
        for id in self.txns.read(&schedule.owner, expired)? {
            // A user may have deleted a newer snapshot meanwhile.
            let delete = |op: &mut Op<'_>| {
                let is_expired = expired(op)?.contains(&id) && schedule.is_active(op)?;
                is_expired.then(|| lifecycle::delete(op, id, false)).transpose()
            };
            match self.txns.internal(&schedule.owner, delete).await {
                // It expires once it is neither protected nor held.
                Ok(_) | Err(MetaError::SnapshotInUse { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Runs the worker.
    pub(crate) async fn run_schedules(&self, report: &Report) {
        let throttle = "one snapshot at a time, for half of the time".to_owned();
        let worker = WorkerStatus::register(report, "snapshot schedules", throttle, no_schedule());
        loop {
            worker.set(self.apply_schedules().await.unwrap_or_else(|error| {
                let detail = format!("cannot read the snapshot schedules: {error}");
                Status { activity: Activity::Blocked, done: 0, total: 0, detail }
            }));
            // A timeout starts the next pass too.
            let _ = timeout(INTERVAL, self.schedules.changed.notified()).await;
        }
    }
}

fn no_schedule() -> Status {
    Status::idle("no directory has a snapshot schedule")
}
