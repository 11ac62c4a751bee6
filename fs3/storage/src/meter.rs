//! How long a disk is busy, and how much work it completes. The manager compares disks by that.

use firefly_types::lock;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A request counts as this many bytes more than it moves, so that small requests do not make a disk look slow.
const REQUEST_BYTES: u64 = 128 << 10;

/// The work of a request that moves `bytes`.
pub(crate) fn work_bytes(bytes: usize) -> u64 {
    bytes as u64 + REQUEST_BYTES
}

#[derive(Default)]
pub(crate) struct Meter(Mutex<State>);

#[derive(Default)]
struct State {
    in_flight: usize,
    busy_since: Option<Instant>,
    busy: Duration,
    work_bytes: u64,
}

/// A request in flight. It completes when this is dropped.
pub(crate) struct Metered(Arc<Meter>, u64);

impl Meter {
    pub(crate) fn begin(self: &Arc<Self>, bytes: usize) -> Metered {
        self.start();
        Metered(Arc::clone(self), work_bytes(bytes))
    }

    /// Marks the disk as busy until the matching [`Meter::finish`].
    pub(crate) fn start(&self) {
        let mut state = lock(&self.0);
        state.in_flight += 1;
        state.busy_since.get_or_insert_with(Instant::now);
    }

    pub(crate) fn finish(&self, work_bytes: u64) {
        let mut state = lock(&self.0);
        state.in_flight -= 1;
        state.work_bytes += work_bytes;
        if state.in_flight == 0 {
            let busy = state.busy_since.take().map_or(Duration::ZERO, |since| since.elapsed());
            state.busy += busy;
        }
    }

    /// The busy time, including that of requests in flight, and the completed work.
    pub(crate) fn totals(&self) -> (Duration, u64) {
        let state = lock(&self.0);
        (state.busy + state.busy_since.map_or(Duration::ZERO, |since| since.elapsed()), state.work_bytes)
    }
}

impl Drop for Metered {
    fn drop(&mut self) {
        self.0.finish(self.1);
    }
}
