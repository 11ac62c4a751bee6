//! The idle timeout of an interactive job. This module does no I/O.

use std::time::{Duration, Instant};

/// A job that uses more than 1/n of a core is working. An idle notebook server stays far below.
const BUSY_DIVISOR: u128 = 50;
const SAMPLES_PER_TIMEOUT: u32 = 10;
/// CPU time is counted in ticks of 10 ms, so shorter samples would mistake one tick for work.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct IdleWatch {
    timeout: Duration,
    active: Instant,
    /// The last sample.
    sampled: Instant,
    output_bytes: u64,
    cpu_ms: u64,
}

impl IdleWatch {
    /// `None` for a timeout of zero.
    pub(super) fn new(timeout: Duration, now: Instant) -> Option<Self> {
        (!timeout.is_zero()).then_some(Self {
            timeout,
            active: now,
            sampled: now,
            output_bytes: 0,
            cpu_ms: 0,
        })
    }

    /// Whether it is time for a sample.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now - self.sampled >= (self.timeout / SAMPLES_PER_TIMEOUT).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Takes a sample. The counts are totals since the job's start.
    pub(super) fn has_expired(
        &mut self,
        now: Instant,
        had_session: bool,
        output_bytes: u64,
        cpu_ms: u64,
    ) -> bool {
        let is_busy =
            u128::from(cpu_ms.abs_diff(self.cpu_ms)) * BUSY_DIVISOR > (now - self.sampled).as_millis();
        if had_session || is_busy || output_bytes != self.output_bytes {
            self.active = now;
        }
        (self.sampled, self.output_bytes, self.cpu_ms) = (now, output_bytes, cpu_ms);
        now - self.active >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_output_and_cpu_use_each_keep_a_job_alive() {
        let start = Instant::now();
        let expiry = |sample: fn(u64) -> (bool, u64, u64)| {
            let mut watch = IdleWatch::new(Duration::from_secs(10), start).unwrap();
            (1..100).find(|second| {
                let (had_session, output, cpu) = sample(*second);
                watch.has_expired(start + Duration::from_secs(*second), had_session, output, cpu)
            })
        };
        assert_eq!(expiry(|second| (false, 0, second * 10)), Some(10));
        assert_eq!(expiry(|second| (second <= 30, 0, 0)), Some(40));
        assert_eq!(expiry(|second| (false, second.min(30), 0)), Some(40));
        assert_eq!(expiry(|second| (false, 0, second.min(30) * 100)), Some(40));
    }
}
