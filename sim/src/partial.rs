//! Partial network faults, which spare heartbeats, and the probes that reveal them.
//!
//! The servers and clients of some runs send probes. Such a run begins with one partial fault and no
//! other, so that the manager's verdict can be checked. Later ones happen among all other faults.

use crate::network::{End, PartialKind as Kind};
use crate::world::{Happens, World};
use firefly_types::ClientId;
use fs3_chunks::probe_ring::{Ring, Server};
use fs3_core::chain::PublicState;
use fs3_mgmtd::{ClientOrigin, Event, FaultKind, ProbeReport};
use rand::RngExt;
use std::collections::BTreeSet;
use std::time::Duration;

/// The duration of the first fault. It is as many leases as ten seconds are by default.
const FIRST_FAULT: Duration = Duration::from_millis(530);
const CLIENT_HOSTS: [&str; 2] = ["c1", "c2"];
/// The longest time that a report takes to the manager, and its verdict back.
const REPORT_DELAY: Duration = Duration::from_millis(100);

impl World {
    fn has_probes(&self) -> bool {
        matches!(self.options.seed % 20, 1 | 11 | 15) && !self.options.library
    }

    /// Returns for how long all other faults must be delayed.
    pub(crate) fn plan_first_partial_fault(&mut self) -> Duration {
        if !self.has_probes() {
            return Duration::ZERO;
        }
        self.at(Duration::from_millis(80), Happens::PartialFault);
        FIRST_FAULT
    }

    /// Starts the first fault. Each kind has its turn.
    pub(crate) fn first_partial_fault(&mut self) {
        self.partial.is_first = true;
        self.start_partial_fault((self.options.seed / 10 % 6) as usize, FIRST_FAULT);
        self.at(FIRST_FAULT, Happens::PartialFaultCheck);
    }

    /// Sometimes starts another fault.
    pub(crate) fn later_partial_fault(&mut self) {
        if self.has_probes()
            && self.partial_fault().is_none()
            && self.damaged.is_empty()
            && self.rng.random_bool(0.15)
        {
            let (kind, duration) = (self.rng.random_range(0..6), self.micros(20_000, 450_000));
            self.start_partial_fault(kind, duration);
        }
    }

    fn start_partial_fault(&mut self, kind: usize, duration: Duration) {
        let node = self.rng.random_range(0..self.nodes.len());
        // The server two places on is on another host.
        let other = (node + 2) % self.nodes.len();
        let (kind, counter) = [
            (Kind::OneWay, "servers that can connect to nobody"),
            (Kind::OneClient, "clients with a bad cable"),
            (Kind::Mtu, "servers that lose large messages"),
            (Kind::Address, "servers at an unreachable address"),
            (Kind::Pair(other), "servers that cannot connect to one other"),
            (Kind::Clients, "servers that no client reaches"),
        ][kind];
        self.reach(counter);
        self.trace(None, || format!("n{} has the network fault {kind:?} for {duration:?}", node + 1));
        self.partial.fault = Some((kind, node, self.now.after(duration)));
    }

    fn partial_fault(&self) -> Option<(Kind, usize)> {
        self.partial
            .fault
            .filter(|(.., until)| self.now < *until && !self.is_calm)
            .map(|(kind, node, _)| (kind, node))
    }

    /// Whether the manager may be about to take a server out as unreachable.
    pub(crate) fn has_failing_probes(&self) -> bool {
        self.partial_fault().is_some() || self.now < self.partial.settles_at
    }

    /// Whether the current fault drops a message of a call from `caller` to `server`.
    pub(crate) fn drops(&self, caller: End, server: usize, is_large: impl FnOnce() -> bool) -> bool {
        let Some((kind, faulty)) = self.partial_fault() else { return false };
        let (is_from, is_to) = (caller == End::Node(faulty), server == faulty);
        match kind {
            Kind::Address => is_to,
            Kind::OneWay => is_from,
            Kind::Mtu => (is_from || is_to) && is_large(),
            Kind::Pair(other) => is_from && server == other,
            Kind::Clients => is_to && caller == End::Clients,
            Kind::OneClient => false,
        }
    }

    /// The results of the probes that the server or client host `name` sends.
    pub(crate) fn probes(&mut self, name: &str, from: End) -> Vec<ProbeReport> {
        // The intact replica must not leave its chain while another one is damaged.
        if !self.has_probes() || !self.damaged.is_empty() {
            return Vec::new();
        }
        let table = match from {
            End::Node(node) => &self.nodes[node].table,
            _ => &self.manager.published,
        };
        let servers = table.nodes.values().filter(|node| node.alive).map(|node| Server {
            address: node.address.clone(),
            host: node.location.as_ref().map_or(&node.address, |location| &location.host).clone(),
            is_unreachable: node.fault.as_ref().is_some_and(|fault| fault.kind == FaultKind::Unreachable),
        });
        let ring = Ring::new(servers.collect());
        let neighbours = ring.neighbours(name);
        let mut reports = Vec::new();
        for to in 0..self.nodes.len() {
            let (peer, address) = (&self.nodes[to], self.nodes[to].id.to_string());
            let is_bad_client =
                name == CLIENT_HOSTS[0] && self.partial_fault() == Some((Kind::OneClient, to));
            let answers_small = peer.is_up
                && peer.frozen_until <= self.now
                && !(self.is_cut(from, End::Node(to)) || self.is_cut(End::Node(to), from))
                && !(self.drops(from, to, || false) || is_bad_client);
            let is_answered = answers_small && !self.drops(from, to, || true);
            // A call that fails makes its server a suspect, so a server that does not answer is always probed.
            if is_answered || !ring.contains(&address) {
                self.partial.unanswered.remove(&(name.to_owned(), to));
                if neighbours.contains(&address.as_str()) {
                    reports.push(ProbeReport { address, unanswered_ms: 0, answers_small: false });
                }
            } else {
                let since = *self.partial.unanswered.entry((name.to_owned(), to)).or_insert(self.now);
                self.partial.settles_at = self.now.after(REPORT_DELAY);
                reports.push(ProbeReport {
                    address,
                    unanswered_ms: self.now.since(since).as_millis() as u32,
                    answers_small,
                });
            }
        }
        reports
    }

    /// The clients report, and the verdicts on the first fault are checked.
    pub(crate) fn partial_fault_tick(&mut self) {
        if !self.has_probes() {
            return;
        }
        for (id, host) in (1..).zip(CLIENT_HOSTS) {
            let probes = self.probes(host, End::Clients);
            if probes.iter().any(|probe| probe.unanswered_ms > 0) {
                let origin = ClientOrigin { ip: host.to_owned(), key: None };
                self.decide(Event::ClientProbes { client: ClientId(id), origin, probes });
            }
        }
        let out = self.unreachable_servers();
        self.reach_times("servers that are out as unreachable", out.len() as u64);
        let Some((kind, faulty)) = self.partial_fault().filter(|_| self.partial.is_first) else { return };
        let is_faulty =
            |node: &usize| (*node == faulty && kind != Kind::OneClient) || kind == Kind::Pair(*node);
        let detail = format!("{kind:?} at n{}, and the servers with the indices {out:?} are out", faulty + 1);
        if out.len() > 1 || !out.iter().all(is_faulty) {
            self.truth.fail("only a faulty server is taken out as unreachable", None, detail);
        } else if !self.partial.taken_out.is_subset(&out) {
            self.truth.fail("an unreachable server stays out while its fault lasts", None, detail);
        }
        self.partial.taken_out = out;
    }

    fn unreachable_servers(&self) -> BTreeSet<usize> {
        let fault = |node: &usize| self.manager.published.nodes[&self.nodes[*node].id].fault.as_ref();
        (0..self.nodes.len())
            .filter(|node| fault(node).is_some_and(|f| f.kind == FaultKind::Unreachable))
            .collect()
    }

    /// At the end of the first fault, every chain must be served, and by reachable servers only.
    pub(crate) fn check_partial_fault(&mut self) {
        self.partial.is_first = false;
        let (out, table) = (self.unreachable_servers(), &self.manager.published);
        let is_served = |entry: &&fs3_mgmtd::ChainEntry| {
            let owners: Vec<usize> =
                entry.chain.in_state(PublicState::Serving).filter_map(|t| Self::owner(table, t)).collect();
            !owners.is_empty() && owners.iter().all(|owner| !out.contains(owner))
        };
        let Some((kind, faulty, _)) = self.partial.fault else { return };
        let blocked = table.chains.values().find(|entry| !is_served(entry)).map(|entry| &entry.chain);
        if kind != Kind::OneClient && (out.is_empty() || blocked.is_some()) {
            let detail = format!("{kind:?} at n{}; out: {out:?}; blocked: {blocked:?}", faulty + 1);
            self.truth.fail("an unreachable server leaves its chains in time", None, detail);
        }
    }
}
