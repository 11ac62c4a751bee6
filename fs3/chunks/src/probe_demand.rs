//! The demand for large probes. They would be most of an idle server's traffic, and a path that loses only large
//! packets harms nobody until it is used.

use firefly_types::lock;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Longer than the timeouts of calls, so that a client's retries keep the demand up.
const ACTIVITY_TTL: Duration = Duration::from_secs(10);

/// Whether something has happened recently.
#[derive(Default)]
pub(crate) struct Activity {
    /// Saves the data path the clock and the lock.
    is_noted: AtomicBool,
    last: Mutex<Option<Instant>>,
}

impl Activity {
    pub(crate) fn note(&self) {
        if !self.is_noted.load(Relaxed) {
            self.is_noted.store(true, Relaxed);
        }
    }

    pub(crate) fn is_recent(&self, now: Instant) -> bool {
        let mut last = lock(&self.last);
        if self.is_noted.swap(false, Relaxed) {
            *last = Some(now);
        }
        last.is_some_and(|last| now.duration_since(last) < ACTIVITY_TTL)
    }
}

/// One process's reasons for large probes.
#[derive(Default)]
pub(crate) struct Demand {
    /// Its requests and failing probes. A server reports these to those who probe it.
    pub(crate) own: Activity,
    /// Such reports. The manager needs third parties to tell which end of a path is faulty.
    pub(crate) peers: Activity,
}

impl Demand {
    pub(crate) fn exists(&self, now: Instant) -> bool {
        [&self.own, &self.peers].map(|activity| activity.is_recent(now)).contains(&true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_demand_of_peers_expires_and_is_not_passed_on() {
        let (demand, now) = (Demand::default(), Instant::now());
        assert!(!demand.exists(now));
        demand.peers.note();
        assert!(demand.exists(now) && !demand.own.is_recent(now));
        assert!(demand.exists(now + ACTIVITY_TTL / 2) && !demand.exists(now + ACTIVITY_TTL));
    }
}
