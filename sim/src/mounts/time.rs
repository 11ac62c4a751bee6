//! The time of a simulated world. Its runtime's clock stands still while anything runs, and jumps when everybody waits.

use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
    static LAST: Cell<u64> = const { Cell::new(0) };
}

/// A world runs on this thread until this is dropped.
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

/// Time since the world of this thread began; none if there is none.
pub fn now() -> Option<Duration> {
    // Taken away meanwhile: the runtime may ask for the machine's time itself.
    let began = BEGAN.try_with(Cell::take).ok()??;
    let now = began.elapsed();
    BEGAN.set(Some(began));
    Some(now)
}

pub(super) fn elapsed() -> Duration {
    now().unwrap_or_default()
}

/// The present as a moment of the history: what happens later has a larger one, also within one millisecond.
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
