//! A server's status report: the progress of its background workers, and event counters. Heartbeats carry it
//! to the manager, where `ff fs workers` reads it.

use firefly_metrics::{Calls, Sample, names};
use firefly_proto::mgmtd::{Counter as Count, WorkerInfo, WorkerState};
use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// The state of a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// Nothing to do.
    Idle,
    /// Making progress.
    Working,
    /// There is work that cannot be done now; [`Status::detail`] says why.
    Blocked,
}

/// The progress of a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// Its state.
    pub activity: Activity,
    /// Completed work, in the unit that `detail` names.
    pub done: u64,
    /// Total work; zero if unknown.
    pub total: u64,
    /// A description for operators.
    pub detail: String,
}

impl Status {
    /// Nothing to do.
    pub fn idle(detail: impl Into<String>) -> Self {
        Self { activity: Activity::Idle, done: 0, total: 0, detail: detail.into() }
    }
}

/// A background worker over a state `S`, as operators see it. It has no state of its own that a restart could
/// lose: the remaining work follows from `S`.
pub trait Worker<S: ?Sized> {
    /// A short, unique name.
    fn name(&self) -> &'static str;
    /// A description of its rate limit.
    fn throttle(&self, state: &S) -> String;
    /// Its progress. Called for every heartbeat, so it must not block.
    fn status(&self, state: &S) -> Status;
}

/// The wire form of a worker's status.
pub fn worker_info<S: ?Sized>(worker: &(impl Worker<S> + ?Sized), state: &S) -> WorkerInfo {
    let Status { activity, done, total, detail } = worker.status(state);
    let activity = match activity {
        Activity::Idle => WorkerState::Idle,
        Activity::Working => WorkerState::Working,
        Activity::Blocked => WorkerState::Blocked,
    };
    let (name, throttle) = (worker.name().to_owned(), worker.throttle(state));
    WorkerInfo { name, state: activity.into(), done, total, detail, throttle }
}

/// The metric sample for a worker.
pub fn blocked(role: &str, worker: &WorkerInfo) -> Sample {
    let is_blocked = worker.state() == WorkerState::Blocked;
    names::BLOCKED.counts(&[role, &worker.name], is_blocked.into())
}

/// An event counter, which starts at zero with the server.
#[derive(Clone, Debug, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    /// Adds to the counter.
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Raises the counter to a total that is counted elsewhere.
    pub fn reach(&self, total: u64) {
        self.0.fetch_max(total, Ordering::Relaxed);
    }
}

type StatusFn = Box<dyn Fn() -> Option<WorkerInfo> + Send + Sync>;

/// The workers and counters of one server.
#[derive(Default)]
pub struct Report {
    workers: Mutex<Vec<StatusFn>>,
    counters: Mutex<BTreeMap<&'static str, Counter>>,
    calls: OnceLock<Arc<Calls>>,
}

/// The names of the counters of served requests. `ff fs stats` matches on them.
pub const REQUEST_COUNTERS: [&str; 4] =
    ["requests answered", "microseconds for them", "bytes taken in", "bytes given out"];

impl Report {
    /// Adds `worker` to the report for as long as `state` exists.
    pub fn add_worker<S: Send + Sync + 'static>(
        &self,
        worker: impl Worker<S> + Send + Sync + 'static,
        state: &Arc<S>,
    ) {
        let state: Weak<S> = Arc::downgrade(state);
        lock(&self.workers).push(Box::new(move || Some(worker_info(&worker, &*state.upgrade()?))));
    }

    /// The counter of this name.
    pub fn counter(&self, name: &'static str) -> Counter {
        lock(&self.counters).entry(name).or_default().clone()
    }

    /// Adds the statistics of the server's requests to the report.
    pub fn set_calls(&self, calls: Arc<Calls>) {
        let _ = self.calls.set(calls);
    }

    /// Whether the report includes the statistics of the server's requests.
    pub fn has_calls(&self) -> bool {
        self.calls.get().is_some()
    }

    /// The current status of all workers.
    pub fn workers(&self) -> Vec<WorkerInfo> {
        lock(&self.workers).iter().filter_map(|status| status()).collect()
    }

    /// The current values of all counters.
    pub fn counters(&self) -> Vec<Count> {
        let count = |(name, counter): (&&str, &Counter)| Count {
            name: (*name).to_owned(),
            value: counter.0.load(Ordering::Relaxed),
        };
        let served = self.calls.get().map(|calls| calls.totals()).into_iter().flatten();
        let served = REQUEST_COUNTERS.iter().zip(served);
        let served = served.map(|(name, value)| Count { name: (*name).to_owned(), value });
        lock(&self.counters).iter().map(count).chain(served).collect()
    }

    /// The metric samples for a server of this role.
    pub fn samples(&self, role: &str) -> Vec<Sample> {
        let mut samples = self.calls.get().map_or_else(Vec::new, |calls| calls.samples(role));
        for (event, Counter(count)) in &*lock(&self.counters) {
            samples.push(names::EVENTS.counts(&[role, event], count.load(Ordering::Relaxed)));
        }
        samples.extend(self.workers().iter().map(|worker| blocked(role, worker)));
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Sweeper;

    impl Worker<Mutex<u64>> for Sweeper {
        fn name(&self) -> &'static str {
            "sweeper"
        }
        fn throttle(&self, _: &Mutex<u64>) -> String {
            "one broom".into()
        }
        fn status(&self, left: &Mutex<u64>) -> Status {
            match *lock(left) {
                0 => Status::idle("clean"),
                left => {
                    Status { activity: Activity::Blocked, done: 1, total: left, detail: "no broom".into() }
                }
            }
        }
    }

    #[test]
    fn the_report_has_the_current_workers_and_counters() {
        let (report, rooms) = (Report::default(), Arc::new(Mutex::new(3)));
        report.add_worker(Sweeper, &rooms);
        let [info] = &report.workers()[..] else { panic!("one worker") };
        assert_eq!(
            (info.state(), info.done, info.total, info.throttle.as_str()),
            (WorkerState::Blocked, 1, 3, "one broom")
        );
        *lock(&rooms) = 0;
        assert_eq!(report.workers()[0].state(), WorkerState::Idle);
        drop(rooms);
        assert_eq!(report.workers(), [], "its state is gone");

        report.counter("rooms").add(2);
        report.counter("brooms lost");
        report.counter("rooms").reach(1);
        report.counter("rooms").reach(3);
        let counted: Vec<_> = report.counters().into_iter().map(|c| (c.name, c.value)).collect();
        assert_eq!(counted, [("brooms lost".to_owned(), 0), ("rooms".to_owned(), 3)]);

        let calls = Arc::new(Calls::new(&["read", "watch"]));
        report.set_calls(calls.clone());
        for kind in 0..2 {
            let took = std::time::Duration::from_millis(3);
            calls.ended(kind, firefly_metrics::Call { took, sent: 5, ..Default::default() });
        }
        let counted: Vec<_> = report.counters().into_iter().map(|c| c.value).collect();
        assert_eq!(counted, [0, 3, 1, 3_000, 0, 5], "a watch is held until there is news");
    }
}
