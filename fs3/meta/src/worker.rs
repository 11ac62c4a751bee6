//! The status of a background worker, for `ff fs workers`.

use crate::error::MetaError;
use firefly_control::{Activity, Report, Status, Worker};
use firefly_types::lock;
use std::sync::{Arc, Mutex};

/// A worker's last status. The worker is listed until this is dropped.
pub(crate) struct WorkerStatus(Arc<Mutex<Status>>);

impl WorkerStatus {
    pub(crate) fn register(report: &Report, name: &'static str, throttle: String, status: Status) -> Self {
        let status = Arc::new(Mutex::new(status));
        report.add_worker(Description { name, throttle }, &status);
        Self(status)
    }

    pub(crate) fn set(&self, status: Status) {
        *lock(&self.0) = status;
    }

    /// Logs a failed pass. A corrupt record does not go away with a retry, so it also shows as a blocked worker.
    pub(crate) fn fail(&self, what: &str, error: &MetaError) {
        tracing::warn!(%error, "{what}; retrying later");
        if let MetaError::Corrupt { .. } = error {
            let detail = format!("{what}: {error}; the other items are processed");
            self.set(Status { activity: Activity::Blocked, done: 0, total: 0, detail });
        }
    }
}

/// The status of a worker that has completed `done` units of an unknown total.
pub(crate) fn working(done: u64, detail: &str) -> Status {
    Status { activity: Activity::Working, done, total: 0, detail: detail.into() }
}

struct Description {
    name: &'static str,
    throttle: String,
}

impl Worker<Mutex<Status>> for Description {
    fn name(&self) -> &'static str {
        self.name
    }

    fn throttle(&self, _: &Mutex<Status>) -> String {
        self.throttle.clone()
    }

    fn status(&self, last: &Mutex<Status>) -> Status {
        lock(last).clone()
    }
}
