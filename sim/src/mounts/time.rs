//! Simulated time. The runtime's clock is paused while any task can run, and jumps when all tasks wait.

use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
    static LAST: Cell<u64> = const { Cell::new(0) };
}

/// Marks this thread as running a simulation until it is dropped.
pub(super) struct Running;

impl Running {
    pub(super) fn begin() -> Self {
        BEGAN.set(Some(Instant::now()));
        LAST.set(0);
        Self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        BEGAN.set(None);
    }
}

/// The time since this thread's simulation began, or `None` outside a simulation.
pub fn now() -> Option<Duration> {
    // Taken out during the call, because the runtime may read the system clock and re-enter this function.
    let began = BEGAN.try_with(Cell::take).ok()??;
    let now = began.elapsed();
    BEGAN.set(Some(began));
    Some(now)
}

pub(super) fn elapsed() -> Duration {
    now().unwrap_or_default()
}

/// A strictly increasing timestamp for the history.
pub(super) fn moment() -> u64 {
    let now = (elapsed().as_nanos() as u64).max(LAST.get() + 1);
    LAST.set(now);
    now
}

/// The metadata server's clock in unit tests. Unlike seeded runs, they do not replace the system clock.
#[cfg(test)]
#[derive(Default)]
pub(super) struct WallClock(());

#[cfg(test)]
impl fs3_meta::clock::Clock for WallClock {
    fn tick(&self) -> u64 {
        const START_OF_2024: u64 = 1_704_067_200_000_000_000;
        START_OF_2024 + moment()
    }

    fn monotonic(&self) -> firefly_types::Nanos {
        firefly_types::Nanos::ZERO.after(elapsed())
    }
}
