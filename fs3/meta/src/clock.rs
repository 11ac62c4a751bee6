//! The time of operations. Ticks order them, and never repeat or go back within one server. File times follow the wall
//! clock, also after it has been set back.

use crate::schema::Stamp;
use firefly_types::clock::unix_ns;
use firefly_types::{Nanos, lock};
use std::sync::Mutex;
use std::time::Instant;

/// File times do not follow a smaller step back, so that the corrections of a time service keep them in order.
const MAX_IGNORED_STEP_NANOS: u64 = 1_000_000_000;

/// Where time comes from. Tests bring their own.
pub trait Clock: Send + Sync + 'static {
    /// Nanoseconds since 1970, larger each time.
    fn tick(&self) -> u64;

    /// The time that files get from an operation with this tick.
    fn file_time(&self, tick: u64) -> u64 {
        tick
    }

    /// Time since some start, which setting the system's clock does not change: for silence.
    fn monotonic(&self) -> Nanos;
}

/// A tick as a time.
pub(crate) fn stamp(tick: u64) -> Stamp {
    Stamp { seconds: (tick / 1_000_000_000) as i64, nanos: (tick % 1_000_000_000) as u32 }
}

/// The system's clock.
#[derive(Debug)]
pub struct WallClock {
    /// The last tick, and its monotonic time.
    last: Mutex<(u64, Nanos)>,
    start: Instant,
}

impl Default for WallClock {
    fn default() -> Self {
        Self { last: Mutex::new((0, Nanos::ZERO)), start: Instant::now() }
    }
}

/// While the wall clock is behind, ticks advance at half speed. Expiries then still pass, and the wall clock catches up.
fn next_tick(last: u64, elapsed: u64, wall: u64) -> u64 {
    wall.max(last + (elapsed / 2).max(1))
}

fn file_time(tick: u64, wall: u64) -> u64 {
    if tick.saturating_sub(wall) > MAX_IGNORED_STEP_NANOS { wall } else { tick }
}

impl Clock for WallClock {
    fn tick(&self) -> u64 {
        let mut last = lock(&self.last);
        let now = self.monotonic();
        *last = (next_tick(last.0, now.since(last.1).as_nanos() as u64, unix_ns()), now);
        last.0
    }

    fn file_time(&self, tick: u64) -> u64 {
        file_time(tick, unix_ns())
    }

    fn monotonic(&self) -> Nanos {
        Nanos::ZERO.after(self.start.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn after_a_correction_file_times_are_right_and_ticks_still_advance() {
        let (wall, ahead) = (1000 * SECOND, 30_000 * SECOND);
        let tick = next_tick(ahead, 10 * SECOND, wall);
        assert_eq!((tick, file_time(tick, wall)), (ahead + 5 * SECOND, wall));
        assert_eq!(next_tick(tick, 0, wall), tick + 1);
        assert_eq!(next_tick(wall, SECOND, wall + SECOND), wall + SECOND);
        assert_eq!(file_time(wall + SECOND / 2, wall), wall + SECOND / 2, "a small step keeps the order");
    }
}
