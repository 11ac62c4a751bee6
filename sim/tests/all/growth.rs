//! A file system that starts empty and grows, and one whose servers start late, on the model of `fleet`.

use firefly_control::disks::Domain;
use firefly_sim::fleet::{Disk, Fleet};
use fs3_mgmtd::{Order, Plant};
use rand::{RngExt, SeedableRng};

const GB: u64 = 1_000_000_000;
/// Small disks have few targets, which keeps the planning short.
const DISK_SIZE: u64 = 4 * GB;
/// This divides evenly among the chains of one disk.
const DATA: u64 = 1_400_000_000;

fn join(fleet: &mut Fleet, host: usize, disks: usize) {
    (0..disks).for_each(|_| fleet.add(Disk::new(host, 0, DISK_SIZE)));
}

/// Runs until the routing table has stayed the same for longer than any of the manager's waits.
fn finish(fleet: &mut Fleet) {
    let mut quiet = 0;
    while quiet < 10 {
        let before = fleet.table().targets.iter().map(|target| target.target_id).collect::<Vec<_>>();
        fleet.round();
        let is_same = fleet.table().targets.iter().map(|target| target.target_id).eq(before);
        quiet = if is_same && fleet.run_until(Fleet::is_whole).is_zero() { quiet + 1 } else { 0 };
    }
}

/// Whether every chain has its replicas on different hosts, and no disk lacks its share of the data.
fn is_balanced(fleet: &Fleet, replicas: u32) -> bool {
    let share = u64::from(replicas) * DATA / fleet.disks.len() as u64;
    fleet.table().replication == replicas
        && fleet.redundancy().survives == Some(Domain::Host)
        && fleet.used().values().all(|used| used.abs_diff(share) <= share / 4)
}

#[test]
fn one_disk_is_usable_and_later_hosts_get_replicas_and_their_share() {
    let mut fleet = Fleet::new(Vec::new(), |_| (), None);
    assert!(fleet.table().chains.is_empty());
    join(&mut fleet, 0, 1);
    finish(&mut fleet);
    assert_eq!((fleet.table().replication, fleet.table().min_write_replicas), (1, 1));
    assert!(fleet.write(DATA));

    join(&mut fleet, 1, 1);
    fleet.run_until(|fleet| fleet.table().replication == 2);
    assert_eq!(fleet.table().min_write_replicas, 1, "writes continue while the replicas are added");
    finish(&mut fleet);
    assert!(is_balanced(&fleet, 2));
    assert_eq!((fleet.table().min_write_replicas, fleet.table().write_during_resync), (2, true));
    assert_eq!(fleet.totals.copied_bytes, DATA, "each byte is copied once");

    fleet.fail_over();
    join(&mut fleet, 2, 1);
    finish(&mut fleet);
    assert!(is_balanced(&fleet, 3), "{:?}", fleet.used());
    assert_eq!((fleet.table().min_write_replicas, fleet.table().write_during_resync), (2, false));
    assert_eq!(fleet.totals.copied_bytes, 2 * DATA);

    join(&mut fleet, 3, 1);
    finish(&mut fleet);
    assert!(is_balanced(&fleet, 3), "{:?}", fleet.used());
}

#[test]
fn a_third_replica_waits_for_enough_space_and_no_write_depends_on_one_disk_meanwhile() {
    // The third host is small, or the first two are nearly full.
    for (third_size, data) in [(DISK_SIZE / 4, DATA / 10), (DISK_SIZE, DISK_SIZE * 9 / 10)] {
        let mut fleet = Fleet::new(Vec::new(), |_| (), None);
        (0..2).for_each(|host| join(&mut fleet, host, 1));
        finish(&mut fleet);
        assert!(fleet.write(data));
        fleet.round();
        fleet.add(Disk::new(2, 0, third_size));
        finish(&mut fleet);
        assert_eq!((fleet.table().replication, fleet.table().write_during_resync), (2, false));
        join(&mut fleet, 3, 1);
        finish(&mut fleet);
        assert_eq!(fleet.table().replication, 3);
    }
}

#[test]
fn writes_need_a_second_replica_before_the_third_is_complete() {
    let mut fleet = Fleet::new(Vec::new(), |_| (), None);
    join(&mut fleet, 0, 1);
    finish(&mut fleet);
    assert!(fleet.write(DATA));
    (1..3).for_each(|host| join(&mut fleet, host, 1));
    fleet.run_until(|fleet| fleet.table().replication == 3);
    fleet.disks.values_mut().last().unwrap().is_up = false;
    fleet.run_until(|fleet| fleet.table().min_write_replicas == 2);
}

#[test]
fn a_host_gets_its_share_again_after_an_outage_has_emptied_it() {
    let mut fleet = Fleet::new(Vec::new(), |settings| settings.replication = Some(2), None);
    (0..3).for_each(|host| join(&mut fleet, host, 1));
    finish(&mut fleet);
    assert!(fleet.write(DATA));
    let lost = *fleet.disks.keys().next().unwrap();
    (fleet.has_writers, fleet.disks.get_mut(&lost).unwrap().is_up) = (true, false);
    fleet.run_until(|fleet| fleet.table().targets.iter().all(|target| target.node_id != lost.0));
    fleet.fail_over();
    fleet.disks.get_mut(&lost).unwrap().is_up = true;
    finish(&mut fleet);
    assert!(is_balanced(&fleet, 2), "{:?}", fleet.used());
}

#[test]
fn an_operator_s_replication_factor_wins() {
    let mut ordered = Fleet::new(Vec::new(), |_| (), None);
    join(&mut ordered, 0, 1);
    ordered.order(Order::SetReplication(1)).unwrap();
    ordered.fail_over();
    (1..3).for_each(|host| join(&mut ordered, host, 1));
    finish(&mut ordered);
    assert_eq!(ordered.table().replication, 1);

    let mut configured = Fleet::new(Vec::new(), |settings| settings.replication = Some(3), None);
    (0..2).for_each(|host| join(&mut configured, host, 1));
    finish(&mut configured);
    assert!(configured.table().chains.is_empty(), "no data get fewer replicas than the operator wants");
    join(&mut configured, 2, 1);
    finish(&mut configured);
    assert!(configured.write(GB) && configured.used().values().all(|used| *used > 0));
    assert_eq!(configured.table().replication, 3);
}

#[test]
fn a_cluster_with_a_list_of_disks_waits_for_the_operator() {
    let mut fleet = Fleet::new(vec![Disk::new(0, 0, DISK_SIZE)], |_| (), None);
    join(&mut fleet, 1, 1);
    finish(&mut fleet);
    assert_eq!(fleet.table().replication, 1);
    assert!(fleet.table().targets.iter().all(|target| target.node_id == 1));
}

/// Four hosts join while the manager fails over and hosts restart. Returns whether the cluster ends up balanced.
fn grows_through_faults(seed: u64, plant: Option<Plant>) -> bool {
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    let mut fleet = Fleet::new(Vec::new(), |_| (), plant);
    let disks = rng.random_range(1..=2);
    join(&mut fleet, 0, disks);
    finish(&mut fleet);
    assert!(fleet.write(DATA));
    for host in 1..4 {
        join(&mut fleet, host, disks);
        for _ in 0..rng.random_range(1..5) {
            let victim = format!("h{}", rng.random_range(0..=2 * host));
            if rng.random_bool(0.5) {
                fleet.fail_over();
            }
            for is_up in [false, true] {
                let of_host = fleet.disks.values_mut().filter(|disk| disk.location.host == victim);
                of_host.for_each(|disk| disk.is_up = is_up);
                (0..rng.random_range(0..8)).for_each(|_| fleet.round());
            }
        }
    }
    finish(&mut fleet);
    is_balanced(&fleet, 3)
}

#[test]
fn growth_survives_failovers_and_restarts() {
    for seed in 0..8 {
        assert!(grows_through_faults(seed, None), "seed {seed}");
    }
    assert!((0..8).any(|seed| !grows_through_faults(seed, Some(Plant::ForgetJoiningDisks))));
}

#[test]
#[ignore = "many seeds"]
fn slow_growth_survives_more_failovers_and_restarts() {
    for seed in 8..100 {
        assert!(grows_through_faults(seed, None), "seed {seed}");
    }
}

#[test]
fn servers_that_start_very_late_get_their_share_of_the_first_chains() {
    for (disks_per_host, early_hosts) in [(1, 1), (2, 1), (2, 2), (4, 2)] {
        let disk = |nth: usize| {
            let mut disk = Disk::new(nth / disks_per_host, 0, DISK_SIZE);
            disk.is_up = nth / disks_per_host < early_hosts;
            disk
        };
        let mut fleet = Fleet::start((0..3 * disks_per_host).map(disk).collect(), |_| (), None);
        (0..60).for_each(|_| fleet.round());
        fleet.fail_over();
        fleet.disks.values_mut().for_each(|disk| disk.is_up = true);
        finish(&mut fleet);
        assert!(fleet.write(DATA));
        assert!(is_balanced(&fleet, 2), "{disks_per_host} {early_hosts}: {:?}", fleet.used());
    }
}
