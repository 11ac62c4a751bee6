//! A worker that reports its last recorded status.

use firefly_control::{Status, Worker};
use firefly_types::lock;
use std::sync::Mutex;

pub(crate) struct StatusWorker {
    pub(crate) name: &'static str,
    pub(crate) throttle: String,
}

impl Worker<Mutex<Status>> for StatusWorker {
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
