//! Disk identity, outdated replicas, takeover, promotion and adoption, without a clock.

use crate::event::{DiskReport, Event, Order, UnknownTarget};
use crate::state::{ManagerState, Plant};
use crate::state_tests::Bench;
use firefly_types::machine::MachineIdentity;
use firefly_types::{ChainId, ClientId, ErrorKind, Incarnation, NodeId, SessionEpoch, TargetId, WireError};
use fs3_core::chain::PublicState::{self, LastSrv, Offline, Serving, Syncing, Waiting};
use fs3_core::coding::Scheme;
use fs3_core::target::{Watermark, Watermarks};
use std::collections::BTreeMap;

/// Chain 1 consists of these, on n3 and n4.
const T1: TargetId = TargetId(1);
const T2: TargetId = TargetId(2);

/// A storage server whose targets all have the same age.
#[derive(Clone)]
struct Server {
    disk: DiskReport,
    position: u64,
    /// Committed and durable sequence number of the only client.
    sequences: (u64, u64),
    is_missing: bool,
    is_running: bool,
    /// It sends heartbeats without targets.
    is_opening: bool,
    unknown: Vec<UnknownTarget>,
}

struct Lab {
    bench: Bench,
    servers: BTreeMap<u32, Server>,
    starts: u64,
    plant: Option<Plant>,
}

impl Lab {
    /// Three servers with six chains of two, which have stored their progress.
    fn new(min_write_replicas: u32) -> Self {
        let lab = Self::with_replication(2, min_write_replicas);
        assert_eq!(lab.chain(), [(T1, Serving), (T2, Serving)]);
        lab
    }

    fn with_replication(replication: u32, min_write_replicas: u32) -> Self {
        let mut lab = Self { bench: Bench::new(), servers: BTreeMap::new(), starts: 0, plant: None };
        let Bench { state, settings, now } = &mut lab.bench;
        (settings.replication, settings.min_write_replicas) = (Some(replication), Some(min_write_replicas));
        *state = ManagerState::new(settings.clone(), crate::bootstrap::first_tables(settings).unwrap(), *now);
        for node in [3, 4, 5] {
            lab.start(node, Self::empty(node.into(), "/data"));
            lab.server(node).is_missing = false;
        }
        lab.write(10);
        lab
    }

    fn empty(id: u64, mount_point: &str) -> Server {
        let disk = DiskReport {
            id,
            mount_point: mount_point.into(),
            has_targets: false,
            starts: Vec::new(),
            machine: MachineIdentity::named("gpu"),
        };
        Server {
            disk,
            position: 1,
            sequences: (0, 0),
            is_missing: true,
            is_running: false,
            is_opening: false,
            unknown: Vec::new(),
        }
    }

    fn server(&mut self, node: u32) -> &mut Server {
        self.servers.get_mut(&node).unwrap()
    }

    fn start(&mut self, node: u32, mut server: Server) {
        self.starts += 1;
        server.disk.starts.push(Incarnation(self.starts));
        self.servers.insert(node, Server { is_running: true, ..server });
    }

    fn restart(&mut self, node: u32) {
        self.start(node, self.servers[&node].clone());
    }

    fn stop(&mut self, node: u32) {
        self.server(node).is_running = false;
        self.run(4000);
    }

    fn restart_manager(&mut self) {
        let Bench { state, settings, now } = &mut self.bench;
        *state = ManagerState::new(settings.clone(), state.tables(), *now);
        state.plant(self.plant);
    }

    /// Everything restarts at once, and n3 has this disk then.
    fn power_cut(&mut self, n3: Server) {
        self.restart_manager();
        self.start(3, n3);
        self.restart(4);
        self.restart(5);
        self.run(6000);
    }

    /// The running servers write up to this position and report it.
    fn write(&mut self, position: u64) {
        for server in self.servers.values_mut().filter(|server| server.is_running) {
            (server.position, server.sequences) = (position, (position, position));
        }
        self.run(3000);
    }

    fn beat(&mut self, node: u32) -> Result<(), WireError> {
        let server = self.servers[&node].clone();
        let mut beat = self.bench.heartbeat(node, server.disk.starts.last().unwrap().0);
        for (target, status) in &mut beat.targets {
            let (committed, durable) = server.sequences;
            let channels =
                [((ClientId(1), 0), Watermark { epoch: SessionEpoch(1), committed, durable })].into();
            let state = &self.bench.state;
            let entry = &state.chains[&state.owners[target].1];
            let is_complete = entry.chain.complete().any(|t| t == *target) && !entry.chain.is_new();
            let may_be_empty =
                entry.replicas.accepts_empty || entry.coding.is_some_and(|coding| coding.refilling);
            status.age.is_missing = server.is_missing && is_complete && !may_be_empty && entry.is_down();
            if status.age.is_missing {
                status.local = fs3_core::chain::LocalState::Offline;
                continue;
            }
            if is_complete {
                status.local = fs3_core::chain::LocalState::UpToDate;
            }
            status.age.position = server.position;
            status.age.watermarks = Some(Watermarks { channels, ..Watermarks::default() });
        }
        if server.is_opening {
            beat.targets.clear();
        }
        (beat.disk, beat.unknown) = (Some(server.disk), server.unknown);
        self.bench.step(Event::Heartbeat(beat)).reply.map(drop)
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 500 {
            for node in [3, 4, 5] {
                if self.servers[&node].is_running {
                    let _ = self.beat(node);
                }
            }
            self.bench.run(500, &[]);
        }
    }

    fn order(&mut self, order: Order) -> Result<(), ErrorKind> {
        self.bench.step(Event::Order(order)).reply.map(drop).map_err(|error| error.kind)
    }

    fn members(&self, chain: u32) -> Vec<(TargetId, PublicState)> {
        self.bench.state.chain(ChainId(chain)).unwrap().members.iter().map(|m| (m.target, m.state)).collect()
    }

    fn chain(&self) -> Vec<(TargetId, PublicState)> {
        self.members(1)
    }
}

#[test]
fn intact_replicas_restart_together_without_a_resync() {
    let mut lab = Lab::new(2);
    lab.power_cut(lab.servers[&3].clone());
    assert_eq!(lab.chain(), [(T1, Serving), (T2, Serving)]);
}

#[test]
fn an_empty_or_rolled_back_disk_is_resynced_after_a_total_outage() {
    let mut lab = Lab::new(2);
    lab.power_cut(Lab::empty(30, "/data"));
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);

    // No chain changes between the image and the outage, and the watermarks do not show the loss.
    let mut lab = Lab::new(2);
    lab.write(20);
    lab.power_cut(Server { position: 10, ..lab.servers[&3].clone() });
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);
}

#[test]
fn peers_expose_a_rollback_of_writes_that_no_heartbeat_reported() {
    let mut lab = Lab::new(2);
    lab.server(4).sequences = (11, 11);
    lab.power_cut(lab.servers[&3].clone());
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);

    // A pending update may have been acknowledged.
    let mut lab = Lab::new(2);
    lab.server(4).sequences = (10, 11);
    lab.power_cut(lab.servers[&3].clone());
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);
}

#[test]
fn a_chain_waits_for_a_replica_that_is_being_opened_but_not_forever() {
    let slow_start = || {
        let mut lab = Lab::new(2);
        (lab.server(4).sequences, lab.server(4).is_opening) = ((11, 11), true);
        lab.power_cut(lab.servers[&3].clone());
        lab
    };
    let mut lab = slow_start();
    lab.server(4).is_opening = false;
    lab.run(3000);
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);

    let mut lab = slow_start();
    lab.run(15_000);
    assert_eq!(lab.chain()[0], (T1, Serving));
}

#[test]
fn a_lone_replica_of_three_waits_for_a_second_one_to_compare_with() {
    // n3 returns first after a power cut, and lacks a write that no heartbeat has reported.
    let lone_return = |min_write_replicas| {
        let mut lab = Lab::with_replication(3, min_write_replicas);
        for node in [4, 5] {
            (lab.server(node).sequences, lab.server(node).is_running) = ((11, 11), false);
        }
        lab.restart_manager();
        lab.restart(3);
        lab.run(60_000);
        lab
    };
    let serving_nodes = |lab: &Lab| {
        let serving = lab.chain().into_iter().filter(|(_, state)| *state == Serving);
        serving.map(|(target, _)| lab.bench.state.owners[&target].0.0).collect::<Vec<_>>()
    };
    let mut lab = lone_return(2);
    assert_eq!(serving_nodes(&lab), [0; 0]);
    lab.restart(4);
    lab.run(6000);
    assert_eq!(serving_nodes(&lab), [4]);

    // The wait ends after `rebuild_after_ms`, or with a promotion.
    let mut lab = lone_return(2);
    lab.run(600_000);
    assert_eq!(serving_nodes(&lab), [3]);
    let mut lab = lone_return(2);
    lab.order(Order::Promote(lab.bench.state.survivor(ChainId(1)).unwrap().target)).unwrap();
    lab.run(1000);
    assert_eq!(serving_nodes(&lab), [3]);

    // The negative control: a replica that may acknowledge writes alone does not wait, and the write is lost.
    assert_eq!(serving_nodes(&lone_return(1)), [3]);
}

#[test]
fn a_rolled_back_last_replica_stays_out_until_the_right_disk_returns() {
    let mut lab = Lab::new(1);
    lab.stop(4);
    let image = lab.servers[&3].clone();
    lab.write(20);
    let current = lab.servers[&3].clone();
    lab.power_cut(image);
    assert_eq!(lab.chain(), [(T1, LastSrv), (T2, Waiting)]);
    // Restarts advance the log.
    lab.power_cut(Server { position: 25, ..lab.servers[&3].clone() });
    assert_eq!(lab.chain(), [(T1, LastSrv), (T2, Waiting)]);
    lab.power_cut(current);
    assert_eq!(lab.chain(), [(T1, Serving), (T2, Syncing)]);
}

#[test]
fn an_image_from_before_the_last_start_is_outdated_whatever_its_position() {
    let chain_with = |plant| {
        let mut lab = Lab { plant, ..Lab::new(1) };
        lab.stop(4);
        let image = Server { position: 99, ..lab.servers[&3].clone() };
        lab.restart(3);
        lab.write(20);
        lab.power_cut(image);
        lab.chain()
    };
    assert_eq!(chain_with(None), [(T1, LastSrv), (T2, Waiting)]);
    assert_eq!(chain_with(Some(Plant::IgnoreLineage))[0], (T1, Serving));
}

#[test]
fn without_the_takeover_a_chain_waits_for_its_lost_replica() {
    let first_with = |plant| {
        let mut lab = Lab { plant, ..Lab::new(2) };
        lab.stop(4);
        lab.power_cut(Lab::empty(30, "/data"));
        lab.chain()[0]
    };
    assert_eq!(first_with(None), (T2, Serving));
    assert_eq!(first_with(Some(Plant::NeverTakeOver)), (T1, LastSrv));
}

#[test]
fn a_directory_that_is_not_the_mounted_disk_needs_the_operator() {
    let mut lab = Lab::new(2);
    assert_eq!(lab.order(Order::AcceptDisk(NodeId(3))), Err(ErrorKind::NotFound));
    let original = lab.servers[&3].clone();
    lab.start(3, Lab::empty(30, "/"));
    let refusal = lab.beat(3).unwrap_err().message;
    assert!(
        refusal.contains("mounted at /data") && refusal.contains("ff fs node accept-disk n3"),
        "{refusal}"
    );
    lab.run(4000);
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Offline)]);
    lab.order(Order::AcceptDisk(NodeId(3))).unwrap();
    lab.run(1000);
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);

    lab.start(3, Server { disk: DiskReport { has_targets: true, ..original.disk.clone() }, ..original });
    assert!(lab.beat(3).unwrap_err().message.contains("an earlier disk"));
}

fn on_machine(mut server: Server, machine: MachineIdentity) -> Server {
    server.disk.machine = machine;
    server
}

fn refusals(lab: &Lab) -> Vec<String> {
    let report = crate::wire::recovery_report(&lab.bench.state);
    report.refused_disks.into_iter().map(|disk| disk.problem).collect()
}

#[test]
fn a_copy_on_another_machine_is_refused_and_named_whether_or_not_the_original_runs() {
    for is_clone in [false, true] {
        let mut lab = Lab::new(2);
        let original = lab.servers[&3].clone();
        let copy = if is_clone { original.clone() } else { Lab::empty(30, "/data") };
        let copy = on_machine(copy, MachineIdentity::named("copy"));
        let known = lab.bench.state.tables().nodes[&NodeId(3)].clone();
        lab.start(3, copy.clone());
        assert!(lab.beat(3).unwrap_err().message.starts_with("copy at "));
        assert_eq!(lab.order(Order::AcceptDisk(NodeId(3))), Err(ErrorKind::NotFound), "the original runs");
        lab.servers.insert(3, original.clone());
        lab.beat(3).unwrap();
        assert!(refusals(&lab)[0].contains("refused as disk n3"));

        lab.stop(3);
        lab.restart_manager();
        lab.start(3, copy);
        lab.run(6000);
        assert_eq!(lab.chain(), [(T2, Serving), (T1, Offline)]);
        assert_eq!(lab.bench.state.tables().nodes[&NodeId(3)].disk, known.disk);
        assert_eq!(refusals(&lab).len(), 1);

        lab.start(3, original);
        lab.beat(3).unwrap();
        lab.run(11_000);
        assert_eq!(refusals(&lab), [""; 0], "the copy has stopped");
    }
}

#[test]
fn an_operator_moves_a_disk_to_another_machine_with_either_command() {
    for is_takeover in [false, true] {
        let mut lab = Lab::new(2);
        let (original, new) = (lab.servers[&3].clone(), MachineIdentity::named("new"));
        lab.stop(3);
        lab.start(3, on_machine(original.clone(), new.clone()));
        lab.beat(3).unwrap_err();
        match is_takeover {
            true => lab.start(3, on_machine(original.clone(), new.take_over(1))),
            false => lab.order(Order::AcceptDisk(NodeId(3))).unwrap(),
        }
        lab.beat(3).unwrap();
        assert_eq!(refusals(&lab), [""; 0]);
        lab.stop(3);
        lab.start(3, original);
        assert!(lab.beat(3).unwrap_err().message.contains("another machine, new at"));
    }
}

#[test]
fn a_standby_takes_over_from_a_lost_last_replica() {
    let mut lab = Lab::new(2);
    lab.stop(4);
    lab.power_cut(Lab::empty(30, "/data"));
    assert_eq!(lab.chain(), [(T2, Serving), (T1, Syncing)]);

    // A server that is only offline gets `rebuild_after_ms` to return.
    let mut lab = Lab::new(2);
    lab.stop(4);
    lab.stop(3);
    lab.restart(4);
    lab.run(590_000);
    assert_eq!(lab.chain(), [(T1, LastSrv), (T2, Waiting)]);
    lab.run(15_000);
    assert_eq!(lab.chain()[0], (T2, Serving));
}

#[test]
fn a_replica_that_may_have_missed_writes_serves_only_when_promoted() {
    for lowered_later in [false, true] {
        let mut lab = Lab::new(if lowered_later { 2 } else { 1 });
        assert_eq!(lab.order(Order::Promote(T2)), Err(ErrorKind::Conflict), "the chain serves");
        lab.stop(4);
        lab.bench.settings.min_write_replicas = Some(1);
        lab.power_cut(Lab::empty(30, "/data"));
        assert_eq!(lab.chain(), [(T1, LastSrv), (T2, Waiting)]);
        let survivor = lab.bench.state.survivor(ChainId(1)).unwrap();
        assert_eq!((survivor.target, survivor.is_complete), (T2, false));
        assert_eq!(lab.order(Order::Promote(T1)), Err(ErrorKind::Unavailable), "it is empty");
        // A move must not remove the only survivor.
        lab.order(Order::DrainTarget(T2)).unwrap();
        lab.order(Order::Promote(T2)).unwrap();
        assert_eq!(lab.chain()[0], (T2, Serving));
    }
}

#[test]
fn a_chain_without_any_data_restarts_empty_when_promoted() {
    let mut lab = Lab::new(2);
    lab.servers.insert(4, Lab::empty(40, "/data"));
    lab.power_cut(Lab::empty(30, "/data"));
    assert_eq!(lab.chain(), [(T1, LastSrv), (T2, LastSrv)]);
    assert!(lab.bench.state.survivor(ChainId(1)).unwrap().is_empty);
    lab.order(Order::Promote(T1)).unwrap();
    lab.run(1000);
    assert_eq!(lab.chain(), [(T1, Serving), (T2, Syncing)]);
    assert!(!lab.bench.state.chains[&ChainId(1)].replicas.accepts_empty);
}

#[test]
fn an_erasure_coded_target_on_a_new_disk_is_rebuilt_at_once() {
    let mut lab = Lab::new(2);
    lab.order(Order::LayGroups(Scheme::new(2, 1).unwrap())).unwrap();
    lab.write(20);
    let old = lab.members(7)[0].0;
    lab.power_cut(Lab::empty(30, "/data"));
    let [(new, Serving)] = lab.members(7)[..] else { panic!("{:?}", lab.members(7)) };
    assert!(new != old && lab.bench.state.chains[&ChainId(7)].coding.unwrap().refilling);
}

#[test]
fn unknown_targets_are_adopted_or_reported() {
    let mut lab = Lab::new(2);
    let unknown = |target, chain: Option<u32>, coding| UnknownTarget {
        target: TargetId(target),
        chain: chain.map(ChainId),
        coding,
    };
    let coded = unknown(50, Some(7), Some((1, Scheme::new(2, 1).unwrap())));
    lab.server(5).unknown = vec![coded, unknown(51, Some(1), None), unknown(52, None, None)];
    lab.run(1000);
    assert_eq!(lab.members(7), [(TargetId(50), Serving)]);
    let reported: Vec<u32> = lab.bench.state.unknown_targets().map(|(_, found)| found.target.0).collect();
    assert_eq!(reported, [51, 52]);
    for (target, kind) in [(51, ErrorKind::Conflict), (52, ErrorKind::Conflict), (53, ErrorKind::NotFound)] {
        assert_eq!(lab.order(Order::Adopt(TargetId(target))), Err(kind));
    }
    lab.stop(3);
    lab.stop(4);
    lab.order(Order::Adopt(TargetId(51))).unwrap();
    lab.run(1000);
    lab.order(Order::Promote(TargetId(51))).unwrap();
    assert_eq!(lab.chain()[0], (TargetId(51), Serving));
    assert!(lab.bench.state.tables().next_target > 51);
}

/// Restarts everything with a manager whose backup had assigned the target ids below `backup_next_target`.
fn restore_manager(lab: &mut Lab, backup_next_target: u32) {
    for node in [3, 4, 5] {
        lab.server(node).is_running = false;
    }
    for entry in lab.bench.state.chains.values_mut() {
        entry.chain.members.iter_mut().for_each(|member| member.state = LastSrv);
        (entry.is_doubtful, entry.backup_next_target) = (true, backup_next_target);
    }
    lab.power_cut(lab.servers[&3].clone());
}

#[test]
fn a_leftover_target_from_before_the_backup_replaces_no_member() {
    let scheme = Scheme::new(2, 1).unwrap();
    for (chain, coding) in [(1, None), (7, Some((1, scheme)))] {
        // The second case is the control: the same target counts if the backup is older than it.
        for (backup_next_target, is_adopted) in [(51, false), (50, true)] {
            let mut lab = Lab::new(2);
            lab.order(Order::LayGroups(scheme)).unwrap();
            lab.write(20);
            let member = lab.members(chain)[0].0;
            let found = UnknownTarget { target: TargetId(50), chain: Some(ChainId(chain)), coding };
            lab.server(5).unknown = vec![found];
            restore_manager(&mut lab, backup_next_target);
            let first = if is_adopted { found.target } else { member };
            assert_eq!(lab.members(chain)[0], (first, Serving), "chain {chain}");
            assert_eq!(lab.bench.state.unknown_targets().count(), usize::from(!is_adopted));
        }
    }
}

#[test]
fn the_newest_erasure_coding_target_is_adopted_and_its_rebuild_is_repeated() {
    let scheme = Scheme::new(2, 1).unwrap();
    for targets in [[50, 60], [60, 50]] {
        let mut lab = Lab::new(2);
        lab.order(Order::LayGroups(scheme)).unwrap();
        lab.write(20);
        for (node, target) in [4, 5].into_iter().zip(targets) {
            let (chain, coding) = (Some(ChainId(7)), Some((1, scheme)));
            lab.server(node).unknown = vec![UnknownTarget { target: TargetId(target), chain, coding }];
        }
        restore_manager(&mut lab, 40);
        assert_eq!(lab.members(7), [(TargetId(60), Serving)]);
        assert!(lab.bench.state.chains[&ChainId(7)].coding.unwrap().refilling);
    }
}
