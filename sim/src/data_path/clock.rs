//! Timers with a resolution of nanoseconds on a paused runtime, whose own timers have one of a millisecond.

use crate::mounts::run_on;
use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The clock advances by at most this much at a time, so that the runtime's own timers fire in order.
const MAX_STEP: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct Clock {
    timers: Mutex<BTreeMap<Instant, Vec<oneshot::Sender<()>>>>,
    idle: Notify,
}

impl Clock {
    /// Runs a simulation on this thread.
    pub(super) fn run<F>(simulation: impl FnOnce(Arc<Self>) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let clock = Arc::new(Self::default());
        let (mut runtime, parked) = (tokio::runtime::Builder::new_current_thread(), clock.clone());
        // Without such timers, the runtime advances its clock itself.
        runtime.on_thread_park(move || {
            if !lock(&parked.timers).is_empty() {
                parked.idle.notify_one();
            }
        });
        run_on(runtime, async {
            tokio::spawn(clock.clone().advance());
            // A task, because the runtime also parks while its main future is runnable.
            tokio::spawn(simulation(clock)).await.expect("the simulation does not panic")
        })
    }

    pub(super) async fn sleep_until(&self, deadline: Instant) {
        let (sender, fired) = oneshot::channel();
        lock(&self.timers).entry(deadline).or_default().push(sender);
        let _ = fired.await;
    }

    async fn advance(self: Arc<Self>) {
        loop {
            self.idle.notified().await;
            let Some(next) = lock(&self.timers).keys().next().copied() else { continue };
            tokio::time::advance((next - Instant::now()).min(MAX_STEP)).await;
            if next <= Instant::now() {
                // Dropping the senders wakes the sleepers.
                lock(&self.timers).remove(&next);
            }
        }
    }
}
