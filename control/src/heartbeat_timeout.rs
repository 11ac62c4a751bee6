//! The timeout of a server's heartbeats. It has no clock, so the simulator uses it too.

use crate::times::FIRST_HEARTBEAT_TIMEOUT;
use firefly_types::bugs::Injected;
use std::time::Duration;

/// Bugs that the simulator must find.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HeartbeatBug {
    /// The timeout does not grow when replies are late.
    FixedTimeout,
}

/// Short while replies are prompt, so that a server finds a new leader within its lease. Longer while they are late.
#[derive(Clone, Copy, Debug)]
pub struct HeartbeatTimeout {
    current: Duration,
    max: Duration,
    bug: Injected<HeartbeatBug>,
}

impl HeartbeatTimeout {
    /// The timeout before the first reply.
    pub fn new(bug: Injected<HeartbeatBug>) -> Self {
        Self { current: FIRST_HEARTBEAT_TIMEOUT, max: FIRST_HEARTBEAT_TIMEOUT, bug }
    }

    /// The timeout of the next heartbeat.
    pub fn get(&self) -> Duration {
        self.current
    }

    /// Records a reply with the manager's `interval` and `lease`. The lease is zero if it is withheld.
    pub fn answered(&mut self, round_trip: Duration, interval: Duration, lease: Duration) {
        let min = FIRST_HEARTBEAT_TIMEOUT.min(2 * interval);
        // The next heartbeat must arrive before the manager declares this server dead.
        let max = if lease.is_zero() { self.max } else { lease.saturating_sub(interval) };
        self.max = if self.bug.is(HeartbeatBug::FixedTimeout) { min } else { max.max(min) };
        self.current = (2 * round_trip).clamp(min, self.max);
    }

    /// Records a timeout.
    pub fn expired(&mut self) {
        self.current = self.max.min(2 * self.current);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_follows_the_round_trip_and_stays_within_the_lease() {
        let (mut timeout, ms) = (HeartbeatTimeout::new(Injected::NONE), Duration::from_millis);
        for (round_trip, lease, expected) in [(1, 1500, 600), (400, 1500, 800), (900, 0, 1200), (1, 0, 600)] {
            timeout.answered(ms(round_trip), ms(300), ms(lease));
            assert_eq!(timeout.get(), ms(expected));
            (0..3).for_each(|_| timeout.expired());
            assert_eq!(timeout.get(), ms(1200));
        }
    }
}
