//! A limit on the bytes per second of several threads.

use firefly_types::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub(crate) struct Throttle {
    bytes_per_second: Option<u64>,
    /// The time at which all earlier transfers are paid for.
    next: Mutex<Instant>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, next: Mutex::new(Instant::now()) }
    }

    /// Accounts for a transfer, and returns how long it must wait. Idle time earns no credit.
    pub(crate) fn delay(&self, bytes: u64, now: Instant) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        let mut next = lock(&self.next);
        let start = (*next).max(now);
        *next = start + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        start - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_waits_for_the_earlier_ones() {
        let throttle = Throttle::new(Some(100));
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        assert_eq!([200, 100, 0].map(|bytes| throttle.delay(bytes, start)), [0, 2, 3].map(seconds));
        assert_eq!([100, 100].map(|bytes| throttle.delay(bytes, start + seconds(60))), [0, 1].map(seconds));
        assert_eq!(Throttle::new(None).delay(u64::MAX, start), Duration::ZERO);
    }
}
