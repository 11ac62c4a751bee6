//! The pace of the continuous scrub of one disk.
//!
//! The scrub reads fast enough to cover the disk in a week. While the disk has other work, the scrub takes at most 4 % of
//! its time, even if the pass then takes longer.

use std::time::Duration;

const DAY: Duration = Duration::from_hours(24);

/// The planned duration of a pass over a large disk. It leaves as much again for yielding and for outages.
pub const PASS_TIME: Duration = DAY.saturating_mul(7);

/// A target's scrub is overdue if no pass has ended for this long.
pub const MAX_AGE: Duration = DAY.saturating_mul(28);

/// The shortest time from the start of one pass to the start of the next.
pub const MIN_INTERVAL: Duration = Duration::from_secs(60);

/// Work per second on a disk with little data, so that its damage is found in minutes.
const MIN_RATE: f64 = (16 << 20) as f64;

/// Such a disk is scrubbed for at most one part in this many of the time.
const REST_FACTOR: f64 = 10.0;

/// The scrub takes at most one part in this many of a busy disk's time.
const YIELD_FACTOR: f64 = 25.0;

/// The verification of one chunk. *Work* is the bytes of a request plus a fixed amount for the request itself.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The chunk's length.
    pub bytes: u64,
    /// The work of its reads.
    pub work: u64,
    /// Their duration, including the wait behind other requests.
    pub elapsed: Duration,
    /// All work of the disk since the previous step ended, including this step's.
    pub disk_work: u64,
    /// The time that the disk was busy with that work.
    pub disk_busy: Duration,
}

/// The pause after a step, on a disk that stores `stored_bytes`.
pub fn pause(stored_bytes: u64, step: &Step) -> Duration {
    let share_of_pass = step.bytes.max(1) as f64 / stored_bytes.max(1) as f64;
    let mut period = (PASS_TIME.as_secs_f64() * share_of_pass).min(step.work as f64 / MIN_RATE);
    if step.disk_work > step.work {
        // The duration overstates the cost on a disk with a queue, and the average does on one that mostly flushes.
        let average = step.disk_busy.as_secs_f64() * step.work as f64 / step.disk_work as f64;
        period = period.max(YIELD_FACTOR * average.min(step.elapsed.as_secs_f64()));
    }
    Duration::from_secs_f64(period).saturating_sub(step.elapsed)
}

/// Whether a target needs its next pass. Times are seconds since 1970.
pub fn is_due(stored_bytes: u64, started: u64, now: u64) -> bool {
    let interval = Duration::from_secs_f64(REST_FACTOR * stored_bytes as f64 / MIN_RATE);
    // A start in the future is from a wrong clock, and must not postpone the scrub.
    now.checked_sub(started).is_none_or(|age| age >= interval.clamp(MIN_INTERVAL, PASS_TIME).as_secs())
}

/// Whether a target's last pass ended too long ago. Times are seconds since 1970.
pub fn is_overdue(completed: u64, now: u64) -> bool {
    now.saturating_sub(completed) > MAX_AGE.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK_BYTES: u64 = 15_000_000_000_000;
    const MIB: u64 = 1 << 20;

    /// A disk on which users ask for the share `load` of the time.
    struct Disk {
        bytes_per_second: f64,
        load: f64,
        /// The wait of each request behind those of users.
        queue: Duration,
        /// False for the negative control: the rule does not learn of the users.
        reports_users: bool,
    }

    impl Disk {
        fn new(megabytes_per_second: u32, load: f64, queue_ms: u64) -> Self {
            let bytes_per_second = f64::from(megabytes_per_second) * 1e6;
            Self { bytes_per_second, load, queue: Duration::from_millis(queue_ms), reports_users: true }
        }

        /// The days that a pass over 15 TB takes, and the scrub's share of the disk's time.
        fn scrub(&self, chunk_bytes: u64) -> (f64, f64) {
            const STEPS: u32 = 1000;
            let work = chunk_bytes + chunk_bytes.div_ceil(MIB) * (128 << 10);
            let cost = Duration::from_secs_f64(work as f64 / self.bytes_per_second);
            let (elapsed, mut paused, mut total) = (cost + self.queue, Duration::ZERO, Duration::ZERO);
            for _ in 0..STEPS {
                let users = (paused + elapsed).mul_f64(if self.reports_users { self.load } else { 0.0 });
                let disk_work = work + (users.as_secs_f64() * self.bytes_per_second) as u64;
                let step = Step { bytes: chunk_bytes, work, elapsed, disk_work, disk_busy: cost + users };
                paused = pause(DISK_BYTES, &step);
                total += elapsed + paused;
            }
            let step = total / STEPS;
            (step.div_duration_f64(DAY) * (DISK_BYTES / chunk_bytes) as f64, cost.div_duration_f64(step))
        }
    }

    #[test]
    fn a_disk_of_15_tb_is_covered_within_14_days() {
        for (disk, chunk_bytes, max_days) in [
            (Disk::new(200, 0.0, 0), MIB, 7.01),
            (Disk::new(3000, 0.0, 0), 16 << 10, 7.01),
            (Disk::new(3000, 1.0, 20), MIB, 7.01),
            (Disk::new(3000, 1.0, 0), 64 << 10, 7.01),
            (Disk::new(400, 1.0, 50), MIB, 14.0),
            (Disk::new(400, 0.3, 0), 64 * MIB, 14.0),
        ] {
            let (days, _) = disk.scrub(chunk_bytes);
            assert!((6.99..max_days).contains(&days), "{days} days at {} B/s", disk.bytes_per_second);
        }
    }

    #[test]
    fn users_lose_less_than_5_percent_of_any_disk() {
        for speed in [20, 200, 550, 7000] {
            for (load, queue_ms) in [(0.1, 0), (1.0, 0), (1.0, 20)] {
                for chunk_bytes in [4096, MIB, 64 * MIB] {
                    let (_, share) = Disk::new(speed, load, queue_ms).scrub(chunk_bytes);
                    assert!(share < 0.041, "{share} at {speed} MB/s, load {load}, chunks of {chunk_bytes}");
                }
            }
        }
        let (_, share) = Disk { reports_users: false, ..Disk::new(200, 1.0, 0) }.scrub(MIB);
        assert!(share > 0.1, "without yielding, the scrub takes {share}");
    }

    #[test]
    fn small_disks_are_scrubbed_often_and_a_wrong_clock_postpones_nothing() {
        for (stored_bytes, interval) in [(0, 60), (1 << 30, 640), (DISK_BYTES, PASS_TIME.as_secs())] {
            assert!(!is_due(stored_bytes, 1000, 999 + interval));
            assert!(is_due(stored_bytes, 1000, 1000 + interval));
            assert!(is_due(stored_bytes, 1000, 999));
        }
        let limit = 1000 + MAX_AGE.as_secs();
        assert_eq!([0, limit, limit + 1].map(|now| is_overdue(1000, now)), [false, false, true]);
    }
}
