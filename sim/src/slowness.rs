//! Slowness that remains when the faults have ended. The cluster must converge nevertheless.
//!
//! The simulator's lease is 80 ms instead of 1.5 s. Comments give the corresponding real times.

use crate::bugs::Bug;
use firefly_control::HeartbeatTimeout;
use firefly_types::Nanos;
use std::ops::Range;
use std::time::Duration;

/// The shortest duration of a slow phase. It outlasts the leases from before.
const MIN_DURATION: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// All round trips take 200 ms.
    Distance,
    /// This node's messages wait in a queue for 50 to 250 ms, in each direction.
    SaturatedLink(usize),
    /// Messages wait for a CPU for up to 100 ms, and the manager's replies for over two heartbeat intervals.
    Overload,
}

pub(crate) struct Slowness {
    kind: Kind,
    since: Nanos,
    /// Each node's timeout, and whether its last heartbeat has exceeded it.
    heartbeats: Vec<(HeartbeatTimeout, bool)>,
}

impl Slowness {
    /// The slowness of a run, with the name of its counter. No other choice depends on the seed modulo seven.
    pub(crate) fn of(
        seed: u64,
        nodes: usize,
        bug: Option<Bug>,
        since: Nanos,
    ) -> Option<(Self, &'static str)> {
        let (kind, counter) = match seed % 7 {
            0 | 1 => (Kind::Overload, "recoveries on overloaded CPUs"),
            2 | 3 => (Kind::Distance, "recoveries with long round trips"),
            4 | 5 => (Kind::SaturatedLink(seed as usize % nodes), "recoveries with a saturated link"),
            _ => return None,
        };
        let bug = if let Some(Bug::Heartbeat(bug)) = bug { Some(bug) } else { None };
        let heartbeats = vec![(HeartbeatTimeout::new(bug.into()), false); nodes];
        Some((Self { kind, since, heartbeats }, counter))
    }

    /// Whether it has lasted long enough, and all nodes renew their leases.
    pub(crate) fn is_tolerated(&self, now: Nanos) -> bool {
        now.since(self.since) >= MIN_DURATION && self.heartbeats.iter().all(|(_, is_late)| !is_late)
    }

    /// The delay of a message in microseconds, if its path is slow. `has_end` selects the nodes at its ends.
    pub(crate) fn delay(&self, is_from_manager: bool, has_end: impl Fn(usize) -> bool) -> Option<Range<u64>> {
        match self.kind {
            Kind::Distance => Some(5300..5400),
            Kind::SaturatedLink(node) => has_end(node).then_some(2700..13_300),
            Kind::Overload if is_from_manager => Some(42_000..46_000),
            Kind::Overload => Some(40..5300),
        }
    }

    /// Whether the node still waits for this reply to a heartbeat.
    pub(crate) fn accepts_reply(
        &mut self,
        node: usize,
        round_trip: Duration,
        interval: Duration,
        lease: Duration,
    ) -> bool {
        let (timeout, is_late) = &mut self.heartbeats[node];
        *is_late = round_trip > timeout.get();
        if *is_late {
            timeout.expired();
        } else {
            timeout.answered(round_trip, interval, lease);
        }
        !*is_late
    }
}
