//! Erasure-coded chains, tested step by step without a clock.

use crate::event::{Event, Heartbeat, Order, Reply, Role};
use crate::state::ManagerState;
use crate::state_tests::{Bench, status};
use crate::{MgmtdSettings, bootstrap, wire};
use firefly_proto::mgmtd::WorkerState;
use firefly_types::{ChainId, ErrorKind, NodeId, TargetId};
use fs3_core::chain::{LocalState, PublicState};
use std::collections::BTreeSet;

const ALL: [(u32, u64); 4] = [(3, 1), (4, 1), (5, 1), (6, 1)];

/// Four running storage nodes.
fn bench() -> Bench {
    let mut settings = MgmtdSettings::new(ALL.iter().map(|(node, _)| NodeId(*node)).collect());
    settings.timing.rebuild_after_ms = 20_000;
    let tables = bootstrap::first_tables(&settings).unwrap();
    let now = firefly_types::Nanos(1);
    let mut bench = Bench { state: ManagerState::new(settings.clone(), tables, now), settings, now };
    bench.run(1000, &ALL);
    bench
}

impl Bench {
    fn create_groups(&mut self, scheme: &str) -> Result<String, ErrorKind> {
        match self.step(Event::Order(Order::LayGroups(scheme.parse().unwrap()))).reply {
            Ok(Reply::Accepted(message)) => Ok(message),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.kind),
        }
    }

    /// The erasure-coded chains: group, node, state, and whether the target may lack chunks.
    fn coded(&self) -> Vec<(ChainId, u32, u32, PublicState, bool)> {
        let chains = self.state.chains.iter().filter_map(|(id, entry)| {
            let (coding, member) = (entry.coding?, entry.chain.members[0]);
            assert_eq!(entry.chain.members.len(), 1);
            let (node, _) = self.state.owners[&member.target];
            Some((*id, coding.group, node.0, member.state, coding.refilling))
        });
        chains.collect()
    }

    fn chain_on(&self, node: u32) -> (ChainId, TargetId) {
        let (id, ..) = *self.coded().iter().find(|(_, _, at, ..)| *at == node).unwrap();
        (id, self.state.chains[&id].chain.members[0].target)
    }
}

#[test]
fn chunks_of_a_stripe_are_on_different_nodes() {
    let mut bench = bench();
    let before = wire::routing_table(&bench.state, bench.now).stripe_chains;
    assert_eq!(bench.create_groups("6+2"), Err(ErrorKind::InvalidArgument), "four nodes are too few");
    bench.create_groups("2+1").unwrap();
    let created = bench.coded();
    bench.create_groups("2+1").unwrap();
    assert_eq!(bench.coded(), created, "once is enough");
    bench.run(1000, &ALL);
    assert_eq!(created.len(), 12, "each node has three");
    for group in 1..=4 {
        let of_group = |(_, of, node, ..): &(_, u32, u32, _, _)| (*of == group).then_some(*node);
        let nodes: BTreeSet<u32> = created.iter().filter_map(of_group).collect();
        assert_eq!(nodes.len(), 3);
    }
    assert!(bench.coded().iter().all(|(.., state, refilling)| *state == PublicState::Serving && !refilling));
    assert_eq!(
        wire::routing_table(&bench.state, bench.now).stripe_chains,
        before,
        "replicated files do not use these chains"
    );
    bench.create_groups("3+1").unwrap();
    assert_eq!(bench.coded().len(), 16);
    assert!(bench.coded()[12..].iter().all(|(_, group, ..)| *group == 5));
}

#[test]
fn a_lost_target_is_rebuilt_only_if_it_is_recoverable() {
    let mut bench = bench();
    bench.create_groups("2+1").unwrap();
    bench.run(1000, &ALL);
    let (id, lost) = bench.chain_on(6);
    let left = &ALL[..3];
    bench.run(10_000, left);
    assert_eq!(bench.states(id.0), [PublicState::LastSrv], "it may come back");
    assert!(bench.state.workers().iter().any(|w| w.name == "refill" && w.detail.contains("are offline")));

    bench.run(15_000, left);
    let (_, group, node, state, refilling) = *bench.coded().iter().find(|chain| chain.0 == id).unwrap();
    assert_eq!((node != 6, state, refilling), (true, PublicState::Serving, true));
    let nodes: Vec<u32> =
        bench.coded().iter().filter(|chain| chain.1 == group).map(|chain| chain.2).collect();
    assert_eq!(nodes.iter().collect::<BTreeSet<_>>().len(), 3, "still all on different nodes");
    assert!(bench.state.graves.contains_key(&lost));

    // During its rebuild, no other target of its group is recoverable.
    let other = nodes.iter().copied().find(|other| *other != node).unwrap();
    let still: Vec<(u32, u64)> = left.iter().copied().filter(|(node, _)| *node != other).collect();
    bench.run(30_000, &still);
    let waits =
        |bench: &Bench| bench.coded().iter().filter(|chain| chain.1 == group && chain.2 == other).count();
    assert_eq!(waits(&bench), 1, "what it holds is nowhere else");
    let worker = bench.state.workers().into_iter().find(|worker| worker.name == "refill").unwrap();
    assert_eq!(worker.state(), WorkerState::Blocked);
    assert!(worker.detail.contains("must come back"), "{}", worker.detail);

    // A metadata server reports the rebuild, and that survives a restart.
    let refilled = bench.state.chains[&id].chain.members[0].target;
    bench.run(1000, left);
    let beat = Heartbeat {
        node: NodeId(2),
        role: Role::Meta,
        targets: Default::default(),
        refilled: vec![refilled, TargetId(9999)],
        ..bench.heartbeat(3, 1)
    };
    bench.step(Event::Heartbeat(Heartbeat { address: "127.0.0.1:2".into(), ..beat })).reply.unwrap();
    bench.state = ManagerState::new(bench.settings.clone(), bench.state.tables(), bench.now);
    assert!(bench.coded().iter().any(|chain| chain.0 == id && !chain.4));
}

#[test]
fn an_erasure_coded_target_is_copied_or_rebuilt() {
    let mut bench = bench();
    bench.create_groups("2+1").unwrap();
    bench.run(1000, &ALL);
    // Its disk was replaced, so its data is reconstructed.
    let (id, lost) = bench.chain_on(4);
    let mut beat = bench.heartbeat(4, 1);
    beat.targets.insert(lost, status(LocalState::Offline, 0));
    bench.step(Event::Heartbeat(beat)).reply.unwrap();
    assert_eq!(bench.states(id.0), [PublicState::LastSrv]);
    bench.step(Event::Order(Order::ReplaceTarget(lost))).reply.unwrap();
    bench.run(2000, &ALL);
    let entry = &bench.state.chains[&id];
    assert!(entry.coding.unwrap().refilling && entry.chain.state_of(lost).is_none());
    assert_eq!(bench.states(id.0), [PublicState::Serving]);

    // A serving target is copied. One node has no target of its group.
    let (id, target) = bench.chain_on(3);
    bench.step(Event::Order(Order::DrainTarget(target))).reply.unwrap();
    assert_eq!(
        bench.state.chains[&id].chain.members.len(),
        2,
        "the new one is filled before the old one goes"
    );
}
