//! Unreachable servers, on a modelled network with the default timing.

use crate::event::{Event, Heartbeat, Location, Order, ProbeReport, Reply, Role};
use crate::state::ManagerState;
use crate::state_tests::Bench;
use crate::{ClientOrigin, FaultKind, MgmtdSettings, bootstrap};
use firefly_types::{ClientId, Nanos, NodeId};
use fs3_core::chain::{LocalState, PublicState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const STEP_MS: u32 = 300;

/// Hosts are numbered from 1. Each has one server. Clients are on the hosts from 101 on.
struct Lab {
    bench: Bench,
    hosts: u32,
    disks_per_host: u32,
    /// The paths from one host to another that fail, and for how long they have.
    broken: BTreeMap<(u32, u32), u32>,
    answers_small: bool,
    /// Hosts that send no heartbeats, and hosts that send no probes.
    silent: Vec<u32>,
    old: Vec<u32>,
    /// Each client's host and key.
    clients: Vec<(u32, Option<u64>)>,
    metadata_host: Option<u32>,
    leases: BTreeMap<u32, Duration>,
}

fn address(host: u32) -> String {
    format!("10.0.0.{host}:7403")
}

impl Lab {
    fn new(hosts: u32, disks_per_host: u32, replication: u32) -> Self {
        let mut settings = MgmtdSettings::new((1..=hosts * disks_per_host).map(NodeId).collect());
        (settings.replication, settings.chains_per_node) = (Some(replication), Some(1));
        let (tables, now) = (bootstrap::first_tables(&settings).unwrap(), Nanos(1));
        let bench = Bench { state: ManagerState::new(settings.clone(), tables, now), settings, now };
        let (broken, silent, old, clients, leases) = Default::default();
        let mut lab = Self {
            bench,
            hosts,
            disks_per_host,
            broken,
            answers_small: false,
            silent,
            old,
            clients,
            metadata_host: None,
            leases,
        };
        lab.run(6000);
        lab
    }

    fn host(&self, disk: NodeId) -> u32 {
        (disk.0 - 1) % self.hosts + 1
    }

    fn cut(&mut self, from: impl IntoIterator<Item = u32>, to: impl IntoIterator<Item = u32> + Clone) {
        for from in from {
            self.broken.extend(to.clone().into_iter().filter(|to| *to != from).map(|to| ((from, to), 0)));
        }
    }

    fn isolate(&mut self, host: u32) {
        self.cut(1..=self.hosts, [host]);
        self.cut([host], 1..=self.hosts);
    }

    fn probes(&self, from: u32) -> Vec<ProbeReport> {
        let report = |to| {
            let unanswered_ms = self.broken.get(&(from, to)).copied().unwrap_or(0);
            ProbeReport { address: address(to), unanswered_ms, answers_small: self.answers_small }
        };
        (1..=self.hosts).filter(|to| *to != from && !self.old.contains(&from)).map(report).collect()
    }

    fn run(&mut self, ms: u32) {
        for _ in 0..ms / STEP_MS {
            self.bench.now = self.bench.now.after(Duration::from_millis(STEP_MS.into()));
            self.broken.values_mut().for_each(|ms| *ms += STEP_MS);
            for disk in 1..=self.hosts * self.disks_per_host {
                let host = self.host(NodeId(disk));
                if !self.silent.contains(&host) {
                    self.beat(disk, host);
                }
            }
            if let Some(host) = self.metadata_host {
                let (role, address) = (Role::Meta, format!("10.0.0.{host}:7402"));
                self.bench.step(Event::Heartbeat(Heartbeat {
                    role,
                    address,
                    ..self.bench.heartbeat(1000, 1)
                }));
            }
            for (id, (host, key)) in (1..).zip(self.clients.clone()) {
                let (origin, probes) =
                    (ClientOrigin { ip: format!("10.0.0.{host}"), key }, self.probes(host));
                self.bench.step(Event::ClientProbes { client: ClientId(id), origin, probes });
            }
            self.bench.step(Event::Tick);
        }
    }

    /// Resyncs end at once.
    fn beat(&mut self, disk: u32, host: u32) {
        let location = Some(Location { host: format!("h{host}"), ..Location::default() });
        let mut beat = Heartbeat {
            address: address(host),
            location,
            probes: self.probes(host),
            ..self.bench.heartbeat(disk, 1)
        };
        for (target, status) in
            beat.targets.iter_mut().filter(|(_, status)| status.local != LocalState::Offline)
        {
            let chain = self.bench.state.chain(self.bench.state.owners[target].1).unwrap();
            (status.local, status.synced_at) = (LocalState::UpToDate, chain.version);
        }
        let Ok(Reply::Lease { lease, .. }) = self.bench.step(Event::Heartbeat(beat)).reply else { panic!() };
        self.leases.insert(disk, lease);
    }

    /// The hosts that are out as unreachable.
    fn out(&self) -> Vec<u32> {
        let state = &self.bench.state;
        let disks = state.nodes.keys().filter(|id| state.fault(**id) == Some(FaultKind::Unreachable));
        disks.map(|id| self.host(*id)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn reason(&self, disk: u32) -> &str {
        &self.bench.state.nodes[&NodeId(disk)].fault.as_ref().unwrap().reason
    }

    fn states(&self, host: u32) -> BTreeSet<PublicState> {
        let own = self.bench.state.owners.iter().filter(|(_, (disk, _))| self.host(*disk) == host);
        own.filter_map(|(target, _)| self.bench.state.state_of(*target)).collect()
    }

    #[track_caller]
    fn assert_only_out(&self, host: u32) {
        assert_eq!(self.out(), [host]);
        for other in 1..=self.hosts {
            let expected = if other == host { PublicState::Offline } else { PublicState::Serving };
            assert_eq!(self.states(other), [expected].into(), "host {other}");
        }
    }
}

#[test]
fn a_faulty_server_leaves_every_place_in_its_chains_and_returns_after_the_repair() {
    type Break = fn(&mut Lab);
    let faults: [(Break, &str); 4] = [
        (|lab| lab.cut(1..=lab.hosts, [2]), "cannot connect to 10.0.0.2:7403"),
        (|lab| lab.cut([2], 1..=lab.hosts), "10.0.0.2:7403 cannot connect to h1, h3"),
        (|lab| lab.isolate(2), "nor the reverse"),
        (
            |lab| {
                lab.isolate(2);
                lab.answers_small = true;
            },
            "only small packets with h1, h3",
        ),
    ];
    for (hosts, disks, replication) in [(3, 1, 2), (3, 2, 3), (7, 1, 3)] {
        for (fault, reason) in faults {
            let mut lab = Lab::new(hosts, disks, replication);
            fault(&mut lab);
            lab.run(3300);
            assert!(lab.states(2).contains(&PublicState::Serving), "its lease may still run");
            lab.run(1200);
            lab.assert_only_out(2);
            assert!(lab.reason(2).contains(reason), "{}", lab.reason(2));
            let version = lab.bench.state.routing_version();
            lab.run(9000);
            assert_eq!(lab.bench.state.routing_version(), version, "nothing flaps, and nothing is rebuilt");
            lab.broken.clear();
            lab.run(4200);
            assert_eq!((lab.out(), lab.states(2)), (vec![], [PublicState::Serving].into()));
        }
    }
}

#[test]
fn the_verdict_outlasts_the_manager_and_a_relapse_delays_the_return() {
    let mut lab = Lab::new(3, 1, 2);
    lab.isolate(3);
    lab.run(4500);
    lab.bench.state = ManagerState::new(lab.bench.settings.clone(), lab.bench.state.tables(), lab.bench.now);
    for _ in 0..30 {
        lab.run(STEP_MS);
        lab.assert_only_out(3);
    }
    lab.broken.clear();
    lab.run(4200);
    lab.isolate(3);
    lab.run(4500);
    lab.broken.clear();
    lab.run(5400);
    lab.assert_only_out(3);
    lab.run(1200);
    assert_eq!(lab.out(), [0; 0]);
}

#[test]
fn one_broken_path_takes_out_one_of_its_ends() {
    let mut lab = Lab::new(4, 1, 2);
    lab.cut([1], [2]);
    lab.cut([2], [1]);
    lab.run(3300);
    assert_eq!(lab.out(), [0; 0], "one witness needs longer");
    lab.run(30_000);
    lab.assert_only_out(2);
}

#[test]
fn of_two_servers_a_client_or_else_the_metadata_leader_decides() {
    for faulty in [1, 2] {
        for witness in [None, Some(None), Some(Some(7))] {
            let mut lab = Lab::new(2, 1, 2);
            lab.metadata_host = Some(if witness.is_some() { faulty } else { 3 - faulty });
            lab.clients.extend(witness.map(|key| (101, key)));
            lab.isolate(faulty);
            lab.cut([101], [faulty]);
            lab.run(6300);
            lab.assert_only_out(faulty);
        }
    }
}

#[test]
fn clients_take_a_server_out_only_from_two_hosts_with_the_secret_that_reach_others() {
    let out = |clients: &[(u32, Option<u64>)], unreachable: &[u32]| {
        let mut lab = Lab::new(3, 1, 2);
        lab.clients = clients.to_vec();
        lab.cut([101, 102], unreachable.to_vec());
        lab.run(12_000);
        lab.out()
    };
    assert_eq!(out(&[(101, None), (102, None)], &[2]), [2]);
    assert_eq!(out(&[(101, None), (101, None)], &[2]), [0; 0]);
    assert_eq!(out(&[(101, None), (102, Some(1)), (102, Some(2))], &[2]), [0; 0]);
    assert_eq!(out(&[(101, None), (102, None)], &[1, 2, 3]), [0; 0]);
}

#[test]
fn a_fault_of_the_whole_network_takes_nobody_out() {
    for (hosts, half) in [(3, 3), (4, 4), (8, 4)] {
        let mut lab = Lab::new(hosts, 1, 2);
        lab.cut(1..=half, if half == hosts { 1..=hosts } else { half + 1..=hosts });
        lab.run(12_000);
        assert_eq!(lab.out(), [0; 0], "{hosts} hosts");
    }
    let mut lab = Lab::new(4, 1, 3);
    lab.isolate(1);
    lab.isolate(2);
    lab.run(4500);
    assert_eq!(lab.out(), [1, 2]);
}

#[test]
fn the_time_in_which_a_server_was_paused_is_no_evidence() {
    let mut lab = Lab::new(3, 1, 2);
    lab.silent = vec![2];
    lab.isolate(2);
    lab.run(9000);
    // It continues, and the probes in flight take a moment.
    lab.silent.clear();
    lab.run(1500);
    assert_eq!(lab.out(), [0; 0]);
}

#[test]
fn servers_without_probes_accuse_nobody_and_can_be_accused() {
    let mut lab = Lab::new(3, 1, 2);
    lab.old = vec![2, 3];
    lab.run(9000);
    assert_eq!(lab.out(), [0; 0]);
    lab.old = vec![2];
    lab.isolate(2);
    lab.run(4500);
    lab.assert_only_out(2);
}

#[test]
fn a_last_replica_keeps_serving_and_never_outlasts_a_sound_one() {
    let mut lab = Lab::new(3, 1, 1);
    lab.isolate(2);
    lab.run(9000);
    assert_eq!((lab.out(), lab.states(2)), (vec![2], [PublicState::Serving].into()));
    assert!(!lab.leases[&2].is_zero());

    // Both replicas leave together, and the unreachable one is back first.
    let mut lab = Lab::new(2, 1, 2);
    lab.cut([1], [2]);
    lab.run(4200);
    assert_eq!(lab.out(), [2]);
    lab.silent = vec![1, 2];
    lab.run(3000);
    lab.silent = vec![1];
    lab.run(9000);
    lab.silent.clear();
    lab.run(3000);
    lab.assert_only_out(2);
    // A server whose accusers are gone for good does not stay out for ever.
    lab.silent = vec![1];
    lab.run(54_000);
    assert_eq!(lab.out(), [0; 0]);
}

#[test]
fn an_erasure_coded_target_leaves_and_is_not_rebuilt_at_once() {
    let mut lab = Lab::new(3, 1, 2);
    lab.bench.step(Event::Order(Order::LayGroups("2+1".parse().unwrap()))).reply.unwrap();
    lab.run(1500);
    lab.isolate(2);
    lab.run(12_000);
    assert_eq!(lab.states(2), [PublicState::LastSrv, PublicState::Offline].into());
    lab.broken.clear();
    lab.run(4200);
    assert_eq!(lab.states(2), [PublicState::Serving].into());
    assert!(lab.bench.state.chains.values().all(|entry| entry.coding.is_none_or(|coding| !coding.refilling)));
}

#[test]
fn a_stall_takes_out_the_blamed_head_and_not_its_sound_successor() {
    let mut lab = Lab::new(3, 1, 3);
    lab.isolate(1);
    lab.run(1200);
    let state = &mut lab.bench.state;
    let chain = state
        .chains
        .values()
        .map(|entry| &entry.chain.members)
        .find(|m| state.owners[&m[0].target].0 == NodeId(1));
    let [head, next] = [0, 1].map(|place| chain.unwrap()[place].target);
    state.stalls.insert(head, next);
    assert_eq!([1, 2, 3].map(|disk| state.judge_stalls(NodeId(disk))), [vec![head], vec![], vec![]]);
}
