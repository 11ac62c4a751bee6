//! Statistics of the calls that a server or a mount handles, by method.

use crate::names::{FAILURES, RECEIVED, REQUESTS, SENT};
use crate::{Histogram, Sample, Timing};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Long polls, whose duration says nothing about a server's speed.
const LONG_POLLS: [&str; 2] = ["watch", "lock"];

/// The outcome of one call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Call {
    /// Time from arrival to reply.
    pub took: Duration,
    /// It failed through no fault of the caller.
    pub failed: bool,
    /// Payload bytes received.
    pub received: u64,
    /// Payload bytes sent.
    pub sent: u64,
}

/// The counters of one method. Aligned to a cache line, because many threads update them.
#[derive(Debug, Default)]
#[repr(align(64))]
struct MethodStats {
    timing: Timing,
    failed: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
}

/// Counters for a fixed set of methods.
#[derive(Debug)]
pub struct Calls {
    /// An empty name marks an unused method number.
    names: &'static [&'static str],
    kinds: Box<[MethodStats]>,
}

impl Calls {
    /// Creates counters for methods with these names.
    pub fn new(names: &'static [&'static str]) -> Self {
        Self { names, kinds: names.iter().map(|_| MethodStats::default()).collect() }
    }

    /// Records a completed call of method `number`. Unknown methods are ignored.
    pub fn ended(&self, number: usize, call: Call) {
        self.ended_together(number, call.took, [call]);
    }

    /// Records calls of method `number` that all took `time`. It updates each shared counter once.
    pub fn ended_together(&self, number: usize, time: Duration, calls: impl IntoIterator<Item = Call>) {
        let Some(kind) = self.kinds.get(number) else { return };
        let (mut count, mut failed, mut received, mut sent) = (0, 0, 0, 0);
        for call in calls {
            count += 1;
            failed += u64::from(call.failed);
            received += call.received;
            sent += call.sent;
        }
        kind.timing.each_took(count, time);
        for (counter, more) in [(&kind.failed, failed), (&kind.received, received), (&kind.sent, sent)] {
            if more > 0 {
                counter.fetch_add(more, Relaxed);
            }
        }
    }

    /// For each method that was called: its name, its latencies, and its failures, bytes received and bytes
    /// sent.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, Histogram, [u64; 3])> {
        let snapshot = |(name, kind): (&&'static str, &MethodStats)| {
            let counts = [&kind.failed, &kind.received, &kind.sent].map(|counter| counter.load(Relaxed));
            (*name, kind.timing.snapshot(), counts)
        };
        self.names
            .iter()
            .zip(&self.kinds)
            .map(snapshot)
            .filter(|(name, histogram, _)| !name.is_empty() && histogram.count() > 0)
    }

    /// The number of calls, their total microseconds, and the bytes received and sent, excluding long polls.
    pub fn totals(&self) -> [u64; 4] {
        let served = self.all().filter(|(name, ..)| !LONG_POLLS.contains(name));
        served.fold([0; 4], |[calls, micros, all_received, all_sent], (_, histogram, [_, received, sent])| {
            let took = (histogram.seconds * 1e6) as u64;
            [calls + histogram.count(), micros + took, all_received + received, all_sent + sent]
        })
    }

    /// The metric samples for a server of this role.
    pub fn samples(&self, role: &str) -> Vec<Sample> {
        let mut samples = Vec::new();
        for (name, histogram, [failed, received, sent]) in self.all() {
            samples.push(REQUESTS.histogram(&[role, name], histogram));
            samples.push(FAILURES.counts(&[role, name], failed));
            for (metric, bytes) in [(&RECEIVED, received), (&SENT, sent)] {
                // Most methods never have a payload.
                samples.extend((bytes > 0).then(|| metric.counts(&[role, name], bytes)));
            }
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_by_method_and_unknown_ones_are_ignored() {
        let calls = Calls::new(&["", "read", "write"]);
        calls.ended(1, Call { sent: 4096, ..Call::default() });
        calls.ended(1, Call { failed: true, ..Call::default() });
        calls.ended(7, Call::default());
        let all: Vec<_> =
            calls.all().map(|(name, histogram, counts)| (name, histogram.count(), counts)).collect();
        assert_eq!(all, [("read", 2, [1, 0, 4096])]);
        let samples = calls.samples("storage");
        assert_eq!(samples.len(), 3, "{samples:?}");
    }
}
