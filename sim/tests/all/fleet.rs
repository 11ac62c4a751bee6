//! Placement, capacity, growth and faults of whole clusters, on the shipped manager with modelled disks.

use firefly_control::Space;
use firefly_control::disks::{Domain, disks};
use firefly_proto::mgmtd::{ChainInfo, PublicState};
use firefly_sim::fleet::{Disk, Fleet};
use firefly_types::{ByteSize, NodeId};
use fs3_mgmtd::{Order, Plant};
use prost::Message;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

const GB: u64 = 1_000_000_000;

/// The disks of one host have consecutive node ids, as with `ff init`.
fn hardware(hosts: usize, disks_per_host: usize, hosts_per_rack: usize, size: u64) -> Vec<Disk> {
    (0..hosts * disks_per_host)
        .map(|nth| nth / disks_per_host)
        .map(|host| Disk::new(host, host / hosts_per_rack, size))
        .collect()
}

fn rebalance(fleet: &mut Fleet) {
    fleet.order(Order::Rebalance { start: true }).unwrap();
    fleet.settle();
}

fn rounds(fleet: &mut Fleet, count: usize) {
    (0..count).for_each(|_| fleet.round());
}

fn states(fleet: &Fleet) -> Vec<&'static str> {
    disks(fleet.table()).iter().map(|disk| disk.state).collect()
}

fn set_host(fleet: &mut Fleet, host: &str, is_up: bool) {
    fleet.disks.values_mut().filter(|disk| disk.location.host == host).for_each(|disk| disk.is_up = is_up);
}

/// Founding, coding, a drain, a failure and another replica. Returns the weakest redundancy in between.
fn weakest_redundancy(plant: Option<Plant>) -> Option<Domain> {
    let mut fleet = Fleet::new(hardware(8, 4, 2, 100 * GB), |_| (), plant);
    assert!(fleet.write(500 * GB));
    let mut weakest = fleet.redundancy().survives;
    for order in [
        Order::DrainNode(NodeId(1)),
        Order::SetReplication(3),
        Order::SetReplication(2),
        Order::LayGroups("4+2".parse().unwrap()),
    ] {
        fleet.order(order).unwrap();
        fleet.settle();
        weakest = weakest.min(fleet.redundancy().survives);
        if order == Order::SetReplication(3) {
            fleet.disks.get_mut(&NodeId(9)).unwrap().has_failed = true;
            fleet.run_until(|fleet| fleet.used()[&NodeId(9)] == 0 && fleet.is_whole());
            weakest = weakest.min(fleet.redundancy().survives);
        }
    }
    assert_eq!(fleet.used()[&NodeId(1)], 0);
    weakest
}

#[test]
fn every_way_of_moving_data_keeps_racks_apart() {
    assert_eq!(weakest_redundancy(None), Some(Domain::Rack));
    assert_eq!(weakest_redundancy(Some(Plant::ShareHosts)), Some(Domain::Disk));
}

#[test]
fn rebalance_repairs_a_cluster_whose_replicas_share_hosts() {
    let mut fleet = Fleet::new(hardware(3, 4, 3, 100 * GB), |settings| settings.auto_rebalance = false, None);
    assert!(fleet.write(200 * GB));
    assert_eq!(fleet.redundancy().survives, Some(Domain::Disk));
    assert!(fleet.redundancy().misplaced > 0);
    rebalance(&mut fleet);
    assert_eq!((fleet.redundancy().survives, fleet.redundancy().misplaced), (Some(Domain::Host), 0));
    let refusal = fleet.order(Order::LayGroups("6+2".parse().unwrap())).unwrap_err();
    assert!(refusal.contains("needs 8 hosts") && refusal.contains("--scheme 2+1"), "{refusal}");
}

#[test]
fn a_rebuild_waits_instead_of_putting_both_replicas_on_one_host() {
    let mut fleet =
        Fleet::new(hardware(2, 3, 2, 100 * GB), |settings| settings.timing.rebuild_after_ms = 20_000, None);
    fleet.has_writers = true;
    set_host(&mut fleet, "h1", false);
    rounds(&mut fleet, 30);
    assert!(fleet.table().chains.iter().all(|chain| chain.moving.is_none() && chain.targets.len() == 2));
}

#[test]
fn waiting_writers_start_a_rebuild_that_the_return_of_the_host_cancels() {
    let mut fleet = Fleet::new(hardware(3, 2, 3, 50_000 * GB), |_| (), None);
    assert!(fleet.write(50_000 * GB));
    let targets =
        |fleet: &Fleet| fleet.table().targets.iter().map(|target| target.target_id).collect::<Vec<_>>();
    let before = targets(&fleet);
    set_host(&mut fleet, "h2", false);
    rounds(&mut fleet, 20);
    assert_eq!(targets(&fleet), before, "nothing is copied while nobody writes");
    fleet.has_writers = true;
    let takes_writes = |chain: &ChainInfo| {
        chain.states().filter(|s| matches!(s, PublicState::Serving | PublicState::Syncing)).count() == 2
    };
    assert!(fleet.run_until(|fleet| fleet.table().chains.iter().all(takes_writes)) <= Duration::from_secs(6));
    set_host(&mut fleet, "h2", true);
    fleet.settle();
    assert_eq!(targets(&fleet), before);
}

#[test]
fn unequal_disks_are_filled_and_df_predicts_it() {
    for sizes in [
        &[250, 1000, 1000, 1000, 1000, 1000][..],
        &[500, 1000, 2000, 4000, 4000, 8000, 700],
        &[1000, 1000, 1500],
    ] {
        let all = sizes.iter().enumerate().map(|(host, size)| Disk::new(host, 0, size * GB));
        let mut fleet = Fleet::new(all.collect(), |_| (), None);
        let (best, promised) = (sizes.iter().sum::<u64>() * GB / 2, Space::of(fleet.table()).free);
        let mut written = 0;
        while fleet.write(best / 200) {
            written += best / 200;
            rounds(&mut fleet, 2);
        }
        let [of_best, of_promised] = [best, promised].map(|bytes| written as f64 / bytes as f64);
        println!("{sizes:?}: {of_best:.3} of the best, {of_promised:.3} of what df promised");
        assert!(of_best >= 0.9 && of_promised >= 0.95, "{sizes:?}: {of_best}, {of_promised}");
    }
}

#[test]
fn data_leave_a_disk_before_it_fills() {
    let mut fleet = Fleet::new(hardware(4, 1, 4, 100 * GB), |_| (), None);
    assert!(fleet.write(100 * GB));
    // Another program takes most of the rest of one disk.
    fleet.disks.get_mut(&NodeId(1)).unwrap().size = 52 * GB;
    fleet.settle();
    assert!(fleet.used()[&NodeId(1)] <= 43 * GB, "{:?}", fleet.used());
}

#[test]
fn a_growing_cluster_is_filled_evenly_and_moves_little() {
    for (first, steps) in [(3, &[30][..]), (3, &[4, 7, 16, 29]), (12, &[13, 40])] {
        let mut fleet = Fleet::new(hardware(first, 1, 100, 100 * GB), |_| (), None);
        assert!(fleet.write(30 * GB * first as u64));
        for count in steps {
            let (before, chains) = (fleet.totals.copied_bytes, fleet.table().chains.len());
            let added = count - fleet.disks.len();
            (fleet.disks.len()..*count).for_each(|host| fleet.add(Disk::new(host, 0, 100 * GB)));
            rounds(&mut fleet, 2);
            rebalance(&mut fleet);
            let used: Vec<f64> = fleet.used().values().map(|bytes| *bytes as f64).collect();
            let mean = used.iter().sum::<f64>() / *count as f64;
            let fullest = used.iter().copied().fold(0.0, f64::max) / mean;
            let moved = (fleet.totals.copied_bytes - before) as f64 / (mean * added as f64);
            println!(
                "{first} to {count} disks: fullest {fullest:.3}, moved {moved:.3}, {chains} to {} chains",
                fleet.table().chains.len()
            );
            assert!(fullest <= 1.1 && moved <= 1.3, "{first} to {count}: fullest {fullest}, moved {moved}");
            assert!(disks(fleet.table()).iter().all(|disk| disk.targets >= 18), "{:?}", disks(fleet.table()));
        }
    }
}

#[test]
fn a_rebalance_ends_although_clients_keep_changing_the_sizes() {
    let mut fleet =
        Fleet::new(hardware(3, 2, 3, 100 * GB), |settings| settings.chains_per_node = Some(3), None);
    assert!(fleet.write(10 * GB));
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    fleet.order(Order::Rebalance { start: true }).unwrap();
    let mut newest_targets = Vec::new();
    for _ in 0..2 {
        for _ in 0..150 {
            fleet.resize(|| rng.random_range(GB / 10..GB));
            fleet.round();
        }
        newest_targets.push(fleet.table().targets.iter().map(|target| target.target_id).max());
    }
    assert_eq!(newest_targets[0], newest_targets[1]);
}

#[test]
fn only_a_disk_or_link_that_is_far_slower_than_the_others_is_taken_out() {
    let changes: [fn(&mut Disk); 2] =
        [|disk| disk.reported_rate = 2 << 20, |disk| disk.send_latency = Duration::from_secs(1)];
    for change in changes {
        let mut fleet = Fleet::new(hardware(6, 1, 6, 100 * GB), |_| (), None);
        assert!(fleet.write(50 * GB));
        let healthy = fleet.disks.clone();
        let restore = |fleet: &mut Fleet, nodes: std::ops::RangeInclusive<u32>| {
            for node in nodes.map(NodeId) {
                let disk = fleet.disks.get_mut(&node).unwrap();
                (disk.reported_rate, disk.send_latency) =
                    (healthy[&node].reported_rate, healthy[&node].send_latency);
            }
        };
        // Overload.
        fleet.disks.values_mut().for_each(change);
        rounds(&mut fleet, 30);
        assert_eq!(states(&fleet), ["up"; 6]);
        restore(&mut fleet, 2..=6);
        fleet.run_until(|fleet| fleet.used()[&NodeId(1)] == 0 && fleet.is_whole());
        // It stays out, although it is idle now.
        restore(&mut fleet, 1..=1);
        rebalance(&mut fleet);
        assert_eq!(
            (states(&fleet), fleet.used()[&NodeId(1)]),
            (vec!["slow", "up", "up", "up", "up", "up"], 0)
        );
        fleet.order(Order::ResumeDisk(NodeId(1))).unwrap();
        rebalance(&mut fleet);
        assert!(fleet.used()[&NodeId(1)] > 0);
    }
}

#[test]
fn a_slow_disk_keeps_serving_while_its_chains_cannot_do_without_it() {
    let mut fleet = Fleet::new(hardware(2, 1, 2, 100 * GB), |_| (), None);
    fleet.disks.get_mut(&NodeId(1)).unwrap().reported_rate = 1 << 20;
    rounds(&mut fleet, 30);
    assert_eq!((states(&fleet), fleet.is_whole()), (vec!["slow", "up"], true));
}

/// Prints the table in docs/benchmarks.md.
#[test]
#[ignore = "slow: models hours of a cluster with 2,880 disks"]
fn slow_fire_flyer_2_loses_a_disk_a_host_and_a_rack() {
    const CLIENTS: usize = 1250;
    let mut fleet = Fleet::new(hardware(180, 16, 18, 15_360 * GB), |_| (), None);
    fleet.connect(CLIENTS);
    assert!(fleet.write(180 * 16 * 15_360 * GB / 4));
    fleet.has_writers = true;
    let table = fleet.table();
    println!(
        "{} targets, a table of {}, founded: {:?}",
        table.targets.len(),
        ByteSize(table.encoded_len() as u64),
        fleet.totals
    );
    println!("| lost | rebuild time | copied | routing traffic | manager CPU | longest step |");
    for (name, lost) in [("disk", 1..=1), ("host", 17..=32), ("rack", 289..=576)] {
        assert_eq!(fleet.redundancy().survives, Some(Domain::Rack));
        fleet.totals.longest_step = Duration::ZERO;
        let before = fleet.totals;
        for node in lost.map(NodeId) {
            let disk = fleet.disks.get_mut(&node).unwrap();
            (disk.has_failed, disk.is_up) = (name == "disk", name == "disk");
        }
        let time = fleet.run_until(|fleet| !fleet.is_whole()) + fleet.run_until(Fleet::is_whole);
        let copied = (fleet.totals.copied_bytes - before.copied_bytes) as f64 / 1e12;
        let routing = ByteSize((fleet.totals.routing_bytes - before.routing_bytes) * (CLIENTS as u64 + 180));
        let cpu =
            (fleet.totals.manager_time - before.manager_time).as_secs_f64() / time.as_secs_f64() * 100.0;
        println!(
            "| {name} | {} min | {copied:.1} TB | {routing} | {cpu:.1} % | {:?} |",
            time.as_secs() / 60,
            fleet.totals.longest_step
        );
    }
    assert_eq!(fleet.redundancy().survives, Some(Domain::Rack));
}
