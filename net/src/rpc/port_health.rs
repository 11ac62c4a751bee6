//! The state of a client's RDMA ports towards one server, and the schedule of their probes.
//!
//! It is pure: time and jitter are arguments. Ports are rail numbers.

use firefly_types::Backoff;
use firefly_types::bugs::Injected;
use std::time::{Duration, Instant};

/// The delay after a failed probe. It starts short, because a link that flaps is back within seconds.
const PROBE_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), most: Duration::from_secs(60), total: Duration::MAX };
/// The delay for a port that failed in use, because each return to it can stall calls again. It also applies to a port
/// that has never worked although another does, which is probably on another fabric.
const LONG_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(4), most: Duration::from_secs(600), total: Duration::MAX };
/// A port that has worked for this long starts with the shortest delay again.
const MIN_STABLE_TIME: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    ProbeClearsErrors,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Waiting { until: Instant },
    Probing,
    Working { since: Instant },
}

#[derive(Clone)]
struct Port {
    state: State,
    has_worked: bool,
    /// Consecutive failed probes.
    failed_probes: u32,
    /// Failures in use. A successful probe does not clear them, because it cannot detect every fault.
    errors: u32,
    reason: Option<String>,
}

pub(super) struct PortHealth {
    ports: Vec<Port>,
    /// Whether TCP may carry the calls while no port works.
    pub(super) has_fallback: bool,
    bug: Injected<Bug>,
}

impl PortHealth {
    pub(super) fn new(ports: usize, has_fallback: bool, now: Instant) -> Self {
        let state = State::Waiting { until: now };
        let port = Port { state, has_worked: false, failed_probes: 0, errors: 0, reason: None };
        Self { ports: vec![port; ports], has_fallback, bug: Injected::NONE }
    }

    fn select(&self, predicate: impl Fn(State) -> bool) -> Vec<usize> {
        (0..self.ports.len()).filter(|port| predicate(self.ports[*port].state)).collect()
    }

    pub(super) fn working(&self) -> Vec<usize> {
        self.select(|state| matches!(state, State::Working { .. }))
    }

    /// The ports that are not in a backoff.
    pub(super) fn candidates(&self, now: Instant) -> Vec<usize> {
        self.select(|state| !matches!(state, State::Waiting { until } if until > now))
    }

    pub(super) fn next_probe(&self) -> Option<Instant> {
        let time = |port: &Port| if let State::Waiting { until } = port.state { Some(until) } else { None };
        self.ports.iter().filter_map(time).min()
    }

    /// Returns the ports that are due. The caller must record a result for each.
    pub(super) fn start_probes(&mut self, now: Instant) -> Vec<usize> {
        let due = self.select(|state| matches!(state, State::Waiting { until } if until <= now));
        due.iter().for_each(|port| self.ports[*port].state = State::Probing);
        due
    }

    pub(super) fn record_success(&mut self, port: usize, now: Instant) {
        let port = &mut self.ports[port];
        if !matches!(port.state, State::Working { .. }) {
            let errors = if self.bug.is(Bug::ProbeClearsErrors) { 0 } else { port.errors };
            let state = State::Working { since: now };
            *port = Port { state, has_worked: true, failed_probes: 0, errors, reason: None };
        }
    }

    /// Returns whether this is the first failed probe since the port last worked.
    pub(super) fn record_failed_probe(
        &mut self,
        port: usize,
        reason: String,
        now: Instant,
        jitter: f64,
    ) -> bool {
        let is_foreign = !self.ports[port].has_worked && !self.working().is_empty();
        self.ports[port].failed_probes += 1;
        let failures = self.ports[port].failed_probes;
        self.suspend(port, reason, now, self.delay(is_foreign, failures, jitter));
        failures == 1
    }

    /// Records a failure in use. Returns false if another connection has already reported it.
    pub(super) fn record_error(&mut self, port: usize, reason: String, now: Instant, jitter: f64) -> bool {
        let State::Working { since } = self.ports[port].state else { return false };
        let errors = 1 + if now < since + MIN_STABLE_TIME { self.ports[port].errors } else { 0 };
        self.ports[port].errors = errors;
        // Without TCP, a longer delay would be a longer outage.
        let attempt = if self.has_fallback { errors } else { 1 };
        self.suspend(port, reason, now, self.delay(true, attempt, jitter));
        true
    }

    fn delay(&self, is_long: bool, attempt: u32, jitter: f64) -> Duration {
        let backoff = if is_long && self.has_fallback { LONG_BACKOFF } else { PROBE_BACKOFF };
        backoff.delay(attempt, Duration::ZERO, jitter).unwrap_or(backoff.most)
    }

    fn suspend(&mut self, port: usize, reason: String, now: Instant, delay: Duration) {
        let port = &mut self.ports[port];
        // A connection attempt that fails late must not shorten the running delay.
        if !matches!(port.state, State::Waiting { until } if until > now) {
            (port.state, port.reason) = (State::Waiting { until: now + delay }, Some(reason));
        }
    }

    /// The reasons why ports are not in use.
    pub(super) fn reasons(&self) -> Option<String> {
        let mut reasons: Vec<&str> = self.ports.iter().filter_map(|port| port.reason.as_deref()).collect();
        reasons.dedup();
        if reasons.is_empty() {
            return self.working().is_empty().then(|| "no probe of an RDMA port has finished yet".into());
        }
        Some(reasons.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The failures in one hour of a port that passes each probe and then fails in use.
    fn errors_per_hour(bug: Option<Bug>) -> usize {
        let start = Instant::now();
        let mut health = PortHealth { bug: bug.into(), ..PortHealth::new(1, true, start) };
        let mut errors = 0;
        while let Some(now) = health.next_probe().filter(|now| *now < start + Duration::from_secs(3600)) {
            assert_eq!(health.start_probes(now), [0]);
            health.record_success(0, now);
            assert!(health.record_error(0, "lost".into(), now, 1.0));
            assert!(!health.record_error(0, "another connection".into(), now, 1.0));
            health.record_failed_probe(0, "a late attempt".into(), now, 1.0);
            assert_eq!(health.reasons().unwrap(), "lost");
            errors += 1;
        }
        errors
    }

    #[test]
    fn a_port_that_fails_only_in_use_is_retried_ever_less_often() {
        assert_eq!(errors_per_hour(None), 13);
        if firefly_types::bugs::ENABLED {
            assert_eq!(errors_per_hour(Some(Bug::ProbeClearsErrors)), 900);
        }
    }

    #[test]
    fn the_delay_stays_short_after_stable_use_and_without_a_fallback() {
        for (has_fallback, uptime, backoff) in
            [(true, MIN_STABLE_TIME, LONG_BACKOFF), (false, Duration::ZERO, PROBE_BACKOFF)]
        {
            let mut health = PortHealth::new(1, has_fallback, Instant::now());
            for _ in 0..3 {
                let now = health.next_probe().unwrap();
                health.record_success(0, now);
                health.record_error(0, "lost".into(), now + uptime, 1.0);
                assert_eq!(health.next_probe(), Some(now + uptime + backoff.first));
            }
        }
    }

    proptest! {
        #[test]
        fn a_port_has_one_probe_at_a_time_and_always_returns(
            events in prop::collection::vec((0usize..4, 0u8..3, 0u64..4000, 0.0..1.0f64), 0..80),
        ) {
            let mut now = Instant::now();
            let mut health = PortHealth::new(4, true, now);
            let (mut is_probing, mut works, mut earliest) = ([false; 4], [false; 4], [now; 4]);
            for (port, event, wait, jitter) in events {
                now += Duration::from_millis(wait);
                for due in health.start_probes(now) {
                    prop_assert!(!is_probing[due] && !works[due] && earliest[due] <= now);
                    is_probing[due] = true;
                }
                match event {
                    0 if is_probing[port] => health.record_success(port, now),
                    1 if is_probing[port] => _ = health.record_failed_probe(port, "lost".into(), now, jitter),
                    2 if health.record_error(port, "lost".into(), now, jitter) => prop_assert!(works[port]),
                    _ => continue,
                }
                (is_probing[port], works[port]) = (false, event == 0);
                earliest[port] = now + PROBE_BACKOFF.first / 2;
                prop_assert_eq!(health.working(), Vec::from_iter((0..4).filter(|port| works[*port])));
            }
            let waiting = Vec::from_iter((0..4).filter(|port| !is_probing[*port] && !works[*port]));
            prop_assert_eq!(health.start_probes(now + LONG_BACKOFF.most), waiting);
        }
    }
}
