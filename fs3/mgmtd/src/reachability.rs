//! Storage servers that send heartbeats, but with which other machines cannot exchange data.
//!
//! Servers and clients report their probes (`fs3/chunks/src/probes.rs`), and `blame` finds the faulty server. Its disks
//! get [`FaultKind::Unreachable`]. They get no lease until the targets that their chains can spare have left, which needs
//! nothing from the server. The last replica of a chain keeps serving whoever reaches it.
//!
//! All durations are multiples of the lease, so a longer lease makes this more tolerant too.

use crate::blame::{Evidence, Failure, Server, Witness, blame};
use crate::event::Role;
use crate::faults::{Fault, FaultKind};
use crate::probe_log::{ClientOrigin, Probation, ProbeLog};
use crate::state::{ManagerState, Plant, Work, chains_of};
use firefly_control::host_of;
use firefly_proto::mgmtd::ProbeReport;
use firefly_types::{ClientId, NodeId, TargetId};
use fs3_core::chain::PublicState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A path counts as failing after this many leases without an answer.
const FAILING_LEASES: f64 = 0.5;
/// A server is taken out after this many leases of failing paths with several hosts, or with a single one. Both exceed
/// the silence after which a paused server is declared dead.
const SEVERAL_HOSTS_LEASES: f64 = 1.5;
const SINGLE_HOST_LEASES: f64 = 2.5;
/// It returns after this many leases of answered probes. The time doubles with each relapse, at most so many times.
const RETURN_LEASES: u32 = 2;
const MAX_RETURN_DOUBLINGS: u32 = 4;
/// Clients whose reports are kept, in all and for one access key.
const MAX_CLIENTS: usize = 1024;
const MAX_CLIENTS_PER_KEY: usize = 4;

/// A storage server that sends heartbeats.
struct Live<'a> {
    server: Server<'a>,
    disks: Vec<NodeId>,
    /// That of the disk with the latest heartbeat.
    log: &'a ProbeLog,
    /// The reason, if it is out as unreachable.
    verdict: Option<&'a Fault>,
}

type Servers<'a> = BTreeMap<&'a str, Live<'a>>;

impl ManagerState {
    pub(crate) fn record_client_probes(
        &mut self,
        client: ClientId,
        origin: ClientOrigin,
        reports: Vec<ProbeReport>,
    ) {
        let clients = &mut self.reachability.clients;
        let is_full = || match origin.key {
            Some(_) => {
                clients.len() >= MAX_CLIENTS / 2
                    || clients.values().filter(|(other, _)| other.key == origin.key).count()
                        >= MAX_CLIENTS_PER_KEY
            }
            None => clients.len() >= MAX_CLIENTS,
        };
        if clients.contains_key(&client) || !is_full() {
            let (_, log) = clients.entry(client).or_insert((origin, ProbeLog::default()));
            log.record(reports, self.now, self.timing.dead_after());
        }
    }

    /// Takes out the servers that the evidence blames, and lets those return that it no longer blames.
    pub(crate) fn judge_reachability(&mut self, work: &mut Work) {
        let (now, lease) = (self.now, self.timing.lease());
        let (max_age, memory) = (self.timing.dead_after(), crate::config::ms(self.timing.rebuild_after_ms));
        self.reachability.clients.retain(|_, (_, log)| now.since(log.received) <= max_age);
        self.reachability.returns.retain(|_, (at, _)| now.since(*at) <= memory);

        let logs = self.contacts.values().map(|contact| &contact.probes);
        let mut reports =
            logs.chain(self.reachability.clients.values().map(|(_, log)| log)).flat_map(|log| &log.reports);
        if reports.all(|report| report.unanswered_ms == 0)
            && self.nodes.values().all(|node| node.fault.is_none())
        {
            return self.reachability.blamed.clear();
        }
        let servers = self.live_servers();
        let failures = self.failures(&servers);
        let is_out = |address: &str| servers.get(address).is_some_and(|live| live.verdict.is_some());
        let (mut faults, mut probation, mut returning) = (Vec::new(), BTreeMap::new(), None);
        for (address, live) in servers.iter().filter(|(_, live)| live.verdict.is_some()) {
            let since = self.probation(live, &servers, &failures);
            let relapses = self.reachability.returns.get(*address).map_or(0, |(_, count)| *count);
            let wait = |doublings: u32| lease * (RETURN_LEASES << doublings.min(MAX_RETURN_DOUBLINGS));
            // Without witnesses, nothing shows that the fault has ended. But they may never come back.
            let is_due =
                now.since(since.answered) >= wait(relapses) || now.since(since.unaccused) >= wait(u32::MAX);
            // One at a time, because the next one may be unable to reach it.
            if is_due && returning.is_none() {
                returning = Some(((*address).to_owned(), (now, relapses.saturating_add(1))));
                faults.push((live.disks.clone(), None));
            } else {
                probation.insert((*address).to_owned(), since);
                // Also for a disk that was added meanwhile.
                faults.push((live.disks.clone(), live.verdict.cloned()));
            }
        }

        let mut blamed: BTreeSet<String> = probation.keys().cloned().collect();
        let is_new = |failure: &Failure| {
            !is_out(failure.to.address) && !other_end(failure, failure.to.address).is_some_and(is_out)
        };
        for evidence in self.blame_servers(&servers, failures.into_iter().filter(is_new).collect()) {
            blamed.insert(evidence.server.address.to_owned());
            if evidence.is_sufficient(lease.mul_f64(SEVERAL_HOSTS_LEASES), lease.mul_f64(SINGLE_HOST_LEASES))
            {
                let fault = Fault { kind: FaultKind::Unreachable, reason: evidence.describe() };
                faults.push((servers[evidence.server.address].disks.clone(), Some(fault)));
            }
        }

        (self.reachability.probation, self.reachability.blamed) = (probation, blamed);
        self.reachability.returns.extend(returning);
        for (disks, fault) in faults {
            disks.into_iter().for_each(|disk| self.set_unreachable(disk, fault.as_ref(), work));
        }
    }

    /// The probation of a server that is out. Other servers that are out count neither for nor against it.
    fn probation(&self, live: &Live, servers: &Servers, failures: &[Failure]) -> Probation {
        let Server { address, host } = live.server;
        let is_out = |other: &str| servers.get(other).is_some_and(|other| other.verdict.is_some());
        let is_relevant = |failure: &&Failure| {
            failure.involves(address) && !other_end(failure, address).is_some_and(is_out)
        };
        let relevant: Vec<Failure> = failures.iter().filter(is_relevant).copied().collect();
        let is_accused = Evidence::against(live.server, &relevant)
            .is_sufficient(Duration::ZERO, Duration::ZERO)
            && !self.plant.is(Plant::ReturnUnprobed);
        let probes = |from: &Live, to: &Live| {
            from.log.reports.iter().any(|report| report.address == to.server.address)
        };
        let mut peers = servers.values().filter(|peer| peer.verdict.is_none() && peer.server.host != host);
        let has_witness = peers.any(|peer| probes(peer, live) || probes(live, peer));
        let old = self.reachability.probation.get(address).filter(|_| !is_accused);
        let unaccused = old.map_or(self.now, |old| old.unaccused).max(live.log.running_since);
        let answered = old.filter(|_| has_witness).map_or(self.now, |old| old.answered).max(unaccused);
        Probation { unaccused, answered }
    }

    fn set_unreachable(&mut self, disk: NodeId, fault: Option<&Fault>, work: &mut Work) {
        let is_changed = match self.fault(disk) {
            Some(FaultKind::Unreachable) => fault.is_none(),
            // A slow disk that still serves would block its chains.
            Some(FaultKind::Slow) => fault.is_some() && !self.evicted.contains(&disk),
            Some(FaultKind::Failed) => false,
            None => fault.is_some(),
        };
        if is_changed {
            self.set_fault(disk, fault.cloned(), work);
        }
        // Its lease expires without an event.
        self.dirty.extend(chains_of(&self.owners, disk));
    }

    fn live_servers(&self) -> Servers<'_> {
        let mut servers = Servers::new();
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.role == Role::Storage && node.alive) {
            let Some(log) = self.contacts.get(id).map(|contact| &contact.probes) else { continue };
            let server = Server { address: &node.address, host: node.domains()[0].1 };
            let live = servers.entry(&node.address).or_insert(Live {
                server,
                disks: Vec::new(),
                log,
                verdict: None,
            });
            live.disks.push(*id);
            live.log = if log.received > live.log.received { log } else { live.log };
            live.verdict =
                live.verdict.or(node.fault.as_ref().filter(|fault| fault.kind == FaultKind::Unreachable));
        }
        servers
    }

    /// The failing paths between different hosts.
    fn failures<'a>(&'a self, servers: &Servers<'a>) -> Vec<Failure<'a>> {
        let min_duration = self.timing.lease().mul_f64(FAILING_LEASES);
        let mut failures = Vec::new();
        if self.plant.is(Plant::IgnoreProbes) {
            return failures;
        }
        let mut add = |from: Witness<'a>, host: &str, log: &ProbeLog| {
            let remote = log.reports.iter().filter_map(|report| {
                Some((report, servers.get(report.address.as_str()).filter(|to| to.server.host != host)?))
            });
            let is_answered =
                |report: &ProbeReport| Duration::from_millis(report.unanswered_ms.into()) < min_duration;
            // A client that reaches no server has a fault of its own.
            if !matches!(from, Witness::Server(_)) && !remote.clone().any(|(report, _)| is_answered(report)) {
                return;
            }
            for (report, to) in remote {
                let (duration, answers_small) = (log.failed_for(report, to.log), report.answers_small);
                if duration >= min_duration {
                    failures.push(Failure { from, to: to.server, duration, answers_small });
                }
            }
        };
        servers.values().for_each(|live| add(Witness::Server(live.server), live.server.host, live.log));
        let hosts: BTreeMap<&str, &str> =
            servers.values().map(|live| (host_of(live.server.address), live.server.host)).collect();
        for (ClientOrigin { ip, key }, log) in self.reachability.clients.values() {
            let host = hosts.get(ip.as_str()).copied().unwrap_or(ip);
            add(key.map_or(Witness::Client(host), Witness::Key), host, log);
            if self.plant.is(Plant::TrustOneClient) {
                add(Witness::Client("its double"), host, log);
            }
        }
        failures
    }

    /// Nobody is blamed if too many servers would be out, because the fault is then the network's. Taking them out would
    /// only cost redundancy.
    fn blame_servers<'a>(
        &'a self,
        servers: &Servers<'a>,
        mut failures: Vec<Failure<'a>>,
    ) -> Vec<Evidence<'a>> {
        if failures.is_empty() {
            return Vec::new();
        }
        if self.plant.is(Plant::BlameAccused) {
            return failures.iter().map(|failure| Evidence::against(failure.to, &failures)).collect();
        }
        let storage =
            self.nodes.values().filter(|node| node.role == Role::Storage && !node.address.is_empty());
        let hosts = storage.map(|node| node.domains()[0]).collect::<BTreeSet<_>>().len();
        let max_hosts = (hosts / 3).max(2.min(hosts / 2)).max(1);
        let out: BTreeSet<&str> =
            servers.values().filter(|live| live.verdict.is_some()).map(|live| live.server.host).collect();
        let is_plausible = |blamed: &[Evidence]| {
            let hosts = blamed.iter().map(|evidence| evidence.server.host);
            hosts.chain(out.iter().copied()).collect::<BTreeSet<_>>().len() <= max_hosts
        };
        let leader = self
            .nodes
            .values()
            .filter(|node| node.role == Role::Meta && node.alive)
            .max_by_key(|node| node.incarnation);
        let is_beside = |live: &&Live| {
            leader.is_some_and(|leader| host_of(&leader.address) == host_of(live.server.address))
        };
        let metadata_host = servers.values().find(is_beside).map(|live| live.server.host);
        blame(failures.clone(), metadata_host, is_plausible)
            .or_else(|| {
                // Clients with a fault in common must not hide that of a server.
                failures.retain(|failure| matches!(failure.from, Witness::Server(_)));
                blame(failures, metadata_host, is_plausible)
            })
            .unwrap_or_default()
    }

    /// Whether the target is on an unreachable server, and its chain does better without it.
    fn must_leave(&self, target: TargetId) -> bool {
        if self.fault_of(target) != Some(FaultKind::Unreachable) {
            return false;
        }
        let Some(chain) = self.owners.get(&target).and_then(|(_, id)| self.chain(*id)) else { return false };
        let is_sound =
            |other| !matches!(self.fault_of(other), Some(FaultKind::Unreachable | FaultKind::Failed));
        chain.complete().all(|complete| complete != target)
            || chain.complete().any(is_sound)
            || self.is_recoverable(chain.id, is_sound)
    }

    /// Whether the target counts as silent because its server is unreachable.
    pub(crate) fn is_excluded(&self, target: TargetId) -> bool {
        let has_lease = || self.owners.get(&target).is_some_and(|(node, _)| !self.has_lease_expired(*node));
        self.must_leave(target) && (self.state_of(target) != Some(PublicState::Serving) || !has_lease())
    }

    /// Whether the disk gets no lease, because one of its serving targets must leave.
    pub(crate) fn has_leaving_target(&self, disk: NodeId) -> bool {
        let is_leaving = |target: &TargetId| {
            self.state_of(*target) == Some(PublicState::Serving) && self.must_leave(*target)
        };
        self.fault(disk) == Some(FaultKind::Unreachable)
            && self.contacts.get(&disk).is_some_and(|contact| contact.targets.keys().any(is_leaving))
    }
}

/// The address of the server at the end of the path that is not `address`.
fn other_end<'a>(failure: &Failure<'a>, address: &str) -> Option<&'a str> {
    match failure.from {
        Witness::Server(from) if from.address == address => Some(failure.to.address),
        Witness::Server(from) => Some(from.address),
        Witness::Client(_) | Witness::Key(_) => None,
    }
}
