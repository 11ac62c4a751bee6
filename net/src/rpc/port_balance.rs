//! The choice of a server's RDMA port for each new connection.
//!
//! [`pair`] names the default port, which is the most likely to reach the client. It is the same for all clients with
//! one port, so the server proposes a less loaded port instead. Addresses cannot prove that this port reaches the
//! client: separate InfiniBand fabrics often have the same subnet prefix. The proposal is therefore a trial, and the
//! connection falls back to the default port if its probe fails.

use super::lanes::Class;
use crate::verbs::ActiveRail;
use crate::verbs::negotiate::Place;
use crate::verbs::pairing::pair;
use crate::verbs::port::same_network;
use crate::verbs::topology::MANAGEMENT_SLOWDOWN;
use firefly_types::lock;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// After this many consecutive failed trials, a port is not proposed in place of the same default port for a while.
const MAX_FAILED_TRIALS: u32 = 3;
const TRIAL_SUSPENSION: Duration = Duration::from_secs(300);

/// The ports of `rails` that may serve the client of `offer`, each with its best address for that client. They exclude
/// ports outside the client's network if any is inside, and ports that are much slower than another.
pub(super) fn candidates(offer: &Place, rails: &[ActiveRail], at: (IpAddr, IpAddr)) -> Vec<ActiveRail> {
    let with_address = |rail: &ActiveRail| {
        let best =
            pair(std::slice::from_ref(offer), std::iter::once((rail.number, &rail.port)), at, 0, None)?;
        let mut rail = rail.clone();
        rail.port.gid = best.gid;
        Some(rail)
    };
    let mut rails: Vec<ActiveRail> = rails.iter().filter_map(with_address).collect();
    let is_near = |rail: &ActiveRail| same_network(&offer.gid, &rail.port.gid.raw);
    if rails.iter().any(is_near) {
        rails.retain(is_near);
    }
    let fastest = rails.iter().map(|rail| rail.port.speed).max().unwrap_or(0);
    rails.retain(|rail| rail.port.speed * MANAGEMENT_SLOWDOWN >= fastest);
    rails
}

/// The client's end of a connection. Classes are balanced separately, or all bulk connections could share a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Caller {
    pub(super) host: IpAddr,
    pub(super) class: Class,
}

/// The decisions, pure. Ports are rail numbers.
#[derive(Default)]
struct Loads {
    by_class: HashMap<(usize, Class), u64>,
    by_caller: HashMap<(usize, Caller), u64>,
    /// The number of consecutive failures and the time of the last, by default port and proposed port.
    failed_trials: HashMap<(usize, usize), (u32, Instant)>,
}

impl Loads {
    /// Chooses among `candidates`, which are ports and their speeds. A host's own connections count first, so that a
    /// client with several ports uses several of the server's.
    fn choose(&self, caller: Caller, default: usize, candidates: &[(usize, u32)], now: Instant) -> usize {
        let is_suspended = |port| {
            let failed = self.failed_trials.get(&(default, port));
            failed.is_some_and(|(count, last)| *count >= MAX_FAILED_TRIALS && now < *last + TRIAL_SUSPENSION)
        };
        let rank = |&(port, speed): &(usize, u32)| {
            let per_speed = |count: u64| (count << 32) / u64::from(speed.max(1));
            let own = self.by_caller.get(&(port, caller)).copied().unwrap_or(0);
            let all = self.by_class.get(&(port, caller.class)).copied().unwrap_or(0);
            (per_speed(own), per_speed(all + 1), port != default, port)
        };
        candidates
            .iter()
            .filter(|(port, _)| !is_suspended(*port))
            .map(rank)
            .min()
            .map_or(default, |(.., port)| port)
    }

    fn add(&mut self, port: usize, caller: Caller) {
        *self.by_class.entry((port, caller.class)).or_default() += 1;
        *self.by_caller.entry((port, caller)).or_default() += 1;
    }

    fn remove(&mut self, port: usize, caller: Caller) {
        self.by_class.entry((port, caller.class)).and_modify(|count| *count -= 1);
        if *self.by_caller.entry((port, caller)).and_modify(|count| *count -= 1).or_default() == 0 {
            self.by_caller.remove(&(port, caller));
        }
    }

    fn record_trial(&mut self, default: usize, port: usize, has_succeeded: bool, now: Instant) {
        let failures = self.failed_trials.remove(&(default, port)).map_or(0, |(count, _)| count);
        if !has_succeeded {
            self.failed_trials.insert((default, port), (failures.saturating_add(1), now));
        }
    }
}

/// The connections on each port of one server.
#[derive(Default)]
pub(super) struct PortBalance(Arc<Mutex<Loads>>);

/// One connection's share of a port's load, until it is dropped.
pub(super) struct Assignment {
    loads: Arc<Mutex<Loads>>,
    caller: Caller,
    pub(super) port: usize,
}

impl PortBalance {
    /// Assigns the least loaded of `candidates`, or `default` if there is none.
    pub(super) fn assign(&self, caller: Caller, default: usize, candidates: &[ActiveRail]) -> Assignment {
        let candidates: Vec<_> = candidates.iter().map(|rail| (rail.number, rail.port.speed)).collect();
        let mut loads = lock(&self.0);
        let port = loads.choose(caller, default, &candidates, Instant::now());
        loads.add(port, caller);
        Assignment { loads: self.0.clone(), caller, port }
    }

    /// Records the result of a trial of `port` in place of `default`.
    pub(super) fn record_trial(&self, default: usize, port: usize, has_succeeded: bool) {
        lock(&self.0).record_trial(default, port, has_succeeded, Instant::now());
    }
}

impl Drop for Assignment {
    fn drop(&mut self) {
        lock(&self.loads).remove(self.port, self.caller);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verbs::null::{Adapter, NullPort};

    const EQUAL_PORTS: [(usize, u32); 2] = [(0, 2000), (1, 2000)];

    fn connect(loads: &mut Loads, host: u8, class: Class, ports: &[(usize, u32)]) -> usize {
        let caller = Caller { host: [192, 0, 2, host].into(), class };
        let port = loads.choose(caller, 0, ports, Instant::now());
        loads.add(port, caller);
        port
    }

    #[test]
    fn each_class_is_spread_in_proportion_to_speed() {
        for (ports, expected) in [(EQUAL_PORTS, [60, 60]), ([(0, 1000), (1, 2000)], [40, 80])] {
            let mut loads = Loads::default();
            for host in 0..120 {
                connect(&mut loads, host, Class::Small, &ports);
                connect(&mut loads, host, Class::Bulk, &ports);
            }
            for class in [Class::Small, Class::Bulk] {
                assert_eq!([0, 1].map(|port| loads.by_class[&(port, class)]), expected);
            }
        }
    }

    #[test]
    fn the_connections_of_one_host_use_different_ports() {
        let mut loads = Loads::default();
        assert_eq!(
            [1, 2, 1, 2].map(|host| connect(&mut loads, host, Class::Bulk, &EQUAL_PORTS)),
            [0, 1, 1, 0]
        );
    }

    #[test]
    fn a_closed_connection_leaves_no_load() {
        let balance = PortBalance::default();
        drop(balance.assign(Caller { host: [192, 0, 2, 1].into(), class: Class::Bulk }, 0, &[]));
        let loads = lock(&balance.0);
        assert!(loads.by_caller.is_empty() && loads.by_class.values().all(|count| *count == 0));
    }

    #[test]
    fn consecutive_failed_trials_suspend_a_port() {
        let (mut loads, now) = (Loads::default(), Instant::now());
        let caller = Caller { host: [192, 0, 2, 1].into(), class: Class::Bulk };
        loads.add(0, caller);
        for has_succeeded in [false, false, true, false, false, false] {
            assert_eq!(loads.choose(caller, 0, &EQUAL_PORTS, now), 1);
            loads.record_trial(0, 1, has_succeeded, now);
        }
        assert_eq!(loads.choose(caller, 0, &EQUAL_PORTS, now), 0);
        assert_eq!(loads.choose(caller, 1, &EQUAL_PORTS, now), 1, "it stays the default of other clients");
        assert_eq!(loads.choose(caller, 0, &EQUAL_PORTS, now + TRIAL_SUSPENSION), 1);
    }

    #[test]
    fn slow_ports_and_other_networks_are_no_candidates() {
        let rails_at = |addresses: &[[u8; 4]]| {
            let ports = addresses.iter().map(|&address| NullPort { address: address.into(), switch: 0 });
            Adapter::with_ports(ports.collect()).fabric().active_rails([0; 4].into())
        };
        let mut rails = rails_at(&[[192, 0, 2, 1], [192, 0, 2, 2], [192, 0, 2, 3], [198, 51, 100, 1]]);
        for (rail, speed) in rails.iter_mut().zip([250, 1000, 2000, 2000]) {
            rail.port.speed = speed;
        }
        let numbers = |client| {
            let found = candidates(&rails_at(&[client])[0].place(), &rails, ([0; 4].into(), [0; 4].into()));
            found.iter().map(|rail| rail.number).collect::<Vec<_>>()
        };
        assert_eq!(numbers([192, 0, 2, 9]), [1, 2]);
        assert_eq!(numbers([203, 0, 113, 9]), [1, 2, 3], "a routed client");
    }
}
