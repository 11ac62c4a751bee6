//! Which disks answer reads quickly, and when a second replica is asked as well. Decisions without a clock or a task.

use crate::window::{Bounds, Window};
use firefly_types::TargetId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A read is hedged after this many times the usual latency of its kind, plus the minimum.
const HEDGE_FACTOR: u32 = 3;
pub(crate) const MIN_HEDGE_DELAY: Duration = Duration::from_millis(10);
/// The delay before any latency is known.
const FIRST_HEDGE_DELAY: Duration = Duration::from_millis(50);
/// At most one read in this many is hedged, after a burst, so that hedges cannot deepen an overload.
const READS_PER_HEDGE: u32 = 10;
const MAX_BURST: u32 = 64;
/// An overloaded disk still answers some read within this time.
const MIN_SILENCE: Duration = Duration::from_millis(200);
/// How long a disk is avoided after a hedge has overtaken it. The time doubles while that keeps happening.
const FIRST_PENALTY: Duration = Duration::from_secs(1);
const MAX_PENALTY: Duration = Duration::from_secs(60);

/// The window for reads from one disk. The largest holds 4 ms of a fast disk's data.
const DISK_WINDOW: Bounds =
    Bounds { min_bytes: 1 << 20, initial_bytes: 4 << 20, max_bytes: 32 << 20, max_calls: usize::MAX };

/// Reads whose latencies are comparable.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Small,
    Large,
    Batch,
}

impl Kind {
    pub(crate) fn of(bytes: u32) -> Self {
        if bytes <= 64 << 10 { Self::Small } else { Self::Large }
    }
}

/// Counts a read towards its disk's load until it is dropped, which needs no lock.
pub(crate) struct DiskLoad {
    _count: Arc<()>,
}

struct Disk {
    /// Each read holds a reference, including those that wait for a window.
    load: Arc<()>,
    /// When its penalty began, and how long it lasts.
    penalty: Option<(Instant, Duration)>,
    last_answer: Option<Instant>,
    window: Arc<Window>,
}

impl Default for Disk {
    fn default() -> Self {
        Self { load: Arc::default(), penalty: None, last_answer: None, window: Window::new(DISK_WINDOW) }
    }
}

#[derive(Clone, Copy)]
struct Answer {
    node: u32,
    at: Instant,
    latency: Duration,
}

#[derive(Default)]
pub(crate) struct Latencies {
    /// By node id.
    disks: HashMap<u32, Disk>,
    /// The targets that have failed lately, and when.
    pub(crate) suspects: HashMap<TargetId, Instant>,
    /// Moving averages, by [`Kind`].
    usual: [Option<Duration>; 3],
    /// The last answer, and the last one from another disk than that.
    latest: [Option<Answer>; 2],
    /// Reads that must complete to pay for the hedges so far.
    debt: u32,
}

impl Latencies {
    /// Replicas are asked in the order of this: disks without a penalty first, then those with fewer reads in flight.
    pub(crate) fn rank(&self, node: u32, now: Instant) -> (bool, usize) {
        self.disks.get(&node).map_or((false, 0), |disk| {
            (
                disk.penalty.is_some_and(|(since, length)| now < since + length),
                Arc::strong_count(&disk.load) - 1,
            )
        })
    }

    /// Whether a hedge has overtaken the disk, and it has not been forgiven yet.
    pub(crate) fn was_overtaken(&self, node: u32) -> bool {
        self.disks.get(&node).is_some_and(|disk| disk.penalty.is_some())
    }

    /// A read begins. Returns its disk's window.
    pub(crate) fn begin(&mut self, node: u32) -> (Arc<Window>, DiskLoad) {
        let disk = self.disks.entry(node).or_default();
        (disk.window.clone(), DiskLoad { _count: disk.load.clone() })
    }

    /// The time after which the disk's read that began at `began` should be hedged.
    pub(crate) fn hedge_delay(&self, node: u32, kind: Kind, began: Instant) -> Duration {
        let usual = self.usual[kind as usize]
            .map_or(FIRST_HEDGE_DELAY, |usual| usual * HEDGE_FACTOR + MIN_HEDGE_DELAY);
        // If other disks are as slow, the queue is on the client's link. The average lags behind that.
        let other = self.latest.iter().flatten().find(|answer| answer.node != node && answer.at >= began);
        other.map_or(usual, |answer| usual.max(answer.latency * HEDGE_FACTOR))
    }

    /// Whether the disk was overtaken after `began`, and has stopped answering. It can have more reads in flight than the
    /// budget's burst, and their hedges add no load, because it does not serve them.
    pub(crate) fn is_silent(&self, node: u32, began: Instant, now: Instant) -> bool {
        self.disks.get(&node).is_some_and(|disk| {
            disk.penalty.is_some_and(|(since, _)| since >= began)
                && disk.last_answer.is_none_or(|last| now - last >= MIN_SILENCE)
        })
    }

    /// Takes one hedge from the budget.
    pub(crate) fn may_hedge(&mut self) -> bool {
        let is_allowed = self.debt < MAX_BURST * READS_PER_HEDGE;
        self.debt += if is_allowed { READS_PER_HEDGE } else { 0 };
        is_allowed
    }

    /// The disk has answered a read that began at `began`.
    pub(crate) fn answered(&mut self, node: u32, kind: Kind, began: Instant, now: Instant) {
        let (usual, latency) = (&mut self.usual[kind as usize], now - began);
        // One outlier must not postpone hedges for long.
        *usual =
            Some(usual.map_or(latency, |usual| (usual * 15 + latency.min(4 * usual + MIN_HEDGE_DELAY)) / 16));
        self.debt = self.debt.saturating_sub(1);
        let last = self.latest[0].replace(Answer { node, at: now, latency });
        self.latest[1] = last.filter(|last| last.node != node).or(self.latest[1]);
        if let Some(disk) = self.disks.get_mut(&node) {
            disk.last_answer = Some(now);
            // A disk with a low bandwidth answers its first few reads quickly, so it is forgiven gradually.
            let expired = disk.penalty.filter(|(since, length)| began >= *since + *length);
            if let Some((since, length)) = expired {
                disk.penalty = (length > FIRST_PENALTY).then_some((since, length * 7 / 8));
            }
        }
    }

    /// A hedge has overtaken the disk's read that began at `began`. Returns the disk's window.
    pub(crate) fn overtaken(&mut self, node: u32, began: Instant, now: Instant) -> Arc<Window> {
        let Disk { penalty, window, .. } = self.disks.entry(node).or_default();
        match *penalty {
            // Reads that were in flight together count once.
            Some((since, _)) if began < since => {}
            Some((_, length)) => *penalty = Some((now, (2 * length).min(MAX_PENALTY))),
            None => *penalty = Some((now, FIRST_PENALTY)),
        }
        window.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_is_avoided_for_longer_each_time_and_forgiven_when_it_recovers() {
        let (mut latencies, start) = (Latencies::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        latencies.answered(1, Kind::Large, at(0), at(10));
        assert_eq!(latencies.hedge_delay(2, Kind::Large, at(20)), Duration::from_millis(40));
        let read = latencies.begin(2);
        assert!(latencies.rank(1, at(20)) < latencies.rank(2, at(20)));
        drop(read);
        latencies.overtaken(2, at(20), at(100));
        latencies.overtaken(2, at(30), at(110));
        assert_eq!([1099, 1100].map(|now| latencies.rank(2, at(now)).0), [true, false]);
        latencies.overtaken(2, at(1100), at(1200));
        assert_eq!([3199, 3200].map(|now| latencies.rank(2, at(now)).0), [true, false]);
        (0..10).for_each(|_| latencies.answered(2, Kind::Large, at(4000), at(4010)));
        latencies.overtaken(2, at(5000), at(5100));
        assert!(!latencies.rank(2, at(6100)).0);
    }

    #[test]
    fn a_read_is_not_late_while_other_disks_are_as_slow() {
        let (mut latencies, start) = (Latencies::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        latencies.answered(1, Kind::Small, at(0), at(1));
        latencies.answered(2, Kind::Large, at(10), at(100));
        latencies.answered(2, Kind::Large, at(10), at(110));
        let delay = |node, began| latencies.hedge_delay(node, Kind::Small, at(began)).as_millis();
        assert_eq!([delay(1, 10), delay(2, 10), delay(1, 200)], [300, 13, 13]);
    }

    #[test]
    fn a_disk_is_silent_only_if_it_was_overtaken_and_answers_nothing() {
        let (mut latencies, start) = (Latencies::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        latencies.begin(1);
        latencies.answered(1, Kind::Small, at(0), at(10));
        assert!(!latencies.is_silent(1, at(5), at(900)));
        latencies.overtaken(1, at(5), at(20));
        let reads = [(5, 100), (5, 900), (30, 900)];
        assert_eq!(
            reads.map(|(began, now)| latencies.is_silent(1, at(began), at(now))),
            [false, true, false]
        );
    }

    #[test]
    fn hedges_are_limited_to_a_tenth_of_the_reads() {
        let (mut latencies, now) = (Latencies::default(), Instant::now());
        let mut hedges = 0;
        for _ in 0..10_000 {
            hedges += u32::from(latencies.may_hedge());
            latencies.answered(1, Kind::Small, now, now);
        }
        assert!((1000..=1000 + MAX_BURST + 1).contains(&hedges), "{hedges}");
    }
}
