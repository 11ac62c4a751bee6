use super::*;
use crate::bench::measurements::{Client, Disk, Hardware, Machine, PerWorkload};
use crate::bench::plan;

fn all(value: f64) -> PerWorkload {
    Workload::ALL.map(|workload| (workload, value)).into()
}

/// Machines m0, m1, … with these link rates and two replicas. The first have one disk each, and the last one client
/// each. The clients together reach `fs3`.
fn cluster(links: &[f64], disks: &[f64], clients: usize, fs3: f64) -> Measurements {
    let share = |at: usize| if at < disks.len() { 1.0 / disks.len() as f64 } else { 0.0 };
    let machine =
        |at| Machine { name: format!("m{at}"), data_share: share(at), cpu: all(0.3), ..Machine::default() };
    let disk = |(at, rate): (usize, &f64)| Disk {
        machine: at,
        path: "/d".into(),
        data_share: share(at),
        rates: all(*rate),
        ..Disk::default()
    };
    let client = |at: &usize| Client {
        name: format!("m{at}"),
        machine: *at,
        rates: all(fs3 / clients as f64),
        ..Client::default()
    };
    let round = |pairs: Vec<(usize, usize)>| {
        let flow = |&(from, to): &(usize, usize)| {
            let sent = links[from] / pairs.iter().filter(|pair| pair.0 == from).count() as f64;
            Flow {
                from,
                to,
                rate: sent.min(links[to] / pairs.iter().filter(|pair| pair.1 == to).count() as f64),
            }
        };
        pairs.iter().map(flow).collect()
    };
    let every = Vec::from_iter(0..links.len());
    let (storage, compute) = (&every[..disks.len()], &every[links.len() - clients..]);
    let mut measured = Measurements {
        replication: 2,
        machines: (0..links.len()).map(machine).collect(),
        disks: disks.iter().enumerate().map(disk).collect(),
        clients: compute.iter().map(client).collect(),
        ..Measurements::default()
    };
    measured.links.rings = plan::rings(&every).into_iter().map(round).collect();
    measured.links.to_clients = round(plan::across(storage, compute));
    measured.links.to_storage = round(plan::across(compute, storage));
    measured
}

fn write(measured: &Measurements) -> Comparison {
    judge(measured).workloads.swap_remove(0)
}

fn read(measured: &Measurements) -> Comparison {
    judge(measured).workloads.swap_remove(1)
}

fn rounded(limit: Option<Limit>) -> Option<f64> {
    limit.map(|limit| limit.rate.round())
}

fn blamed(measured: &Measurements) -> Vec<String> {
    judge(measured).findings.iter().map(|finding| format!("{} {}", finding.check, finding.machine)).collect()
}

#[test]
fn writes_load_the_disks_and_the_storage_links_once_for_each_replica() {
    let measured = cluster(&[1000.0; 8], &[100.0; 4], 4, 190.0);
    let (write, read) = (write(&measured), read(&measured));
    assert_eq!(write.bottleneck, Bottleneck::Hardware(Resource::Disks));
    assert_eq!(write.efficiency, Some(0.95));
    assert_eq!(
        [write.disks, write.network, read.disks, read.network].map(rounded),
        [200.0, 2000.0, 400.0, 4000.0].map(Some)
    );
    assert_eq!(read.bottleneck, Bottleneck::Software);
    assert!(blamed(&measured).is_empty());
}

#[test]
fn one_slow_disk_is_named_unless_reads_avoid_it() {
    let disks = [100.0, 10.0, 100.0, 100.0];
    let held_up = cluster(&[1000.0; 8], &disks, 4, 19.0);
    assert_eq!(write(&held_up).bottleneck.to_string(), "the disk m1:/d");
    assert_eq!(blamed(&held_up), ["disk m1"]);
    assert_eq!(
        read(&cluster(&[1000.0; 8], &disks, 4, 70.0)).bottleneck.to_string(),
        "probably the disk m1:/d"
    );
    assert_eq!(
        read(&cluster(&[1000.0; 8], &disks, 4, 280.0)).bottleneck,
        Bottleneck::Hardware(Resource::Disks)
    );
}

#[test]
fn one_slow_link_is_named_and_its_peers_are_not() {
    for machines in 3..10 {
        for slow in 0..machines {
            let links: Vec<f64> = (0..machines).map(|at| if at == slow { 10.0 } else { 1000.0 }).collect();
            let mut measured = cluster(&links, &vec![1e6; machines], machines, 0.0);
            let limit = write(&measured).network.unwrap().rate;
            measured.clients.iter_mut().for_each(|client| client.rates = all(0.9 * limit / machines as f64));
            assert_eq!(write(&measured).bottleneck.to_string(), format!("the link of m{slow}"));
            assert_eq!(blamed(&measured), [format!("link m{slow}")]);
        }
    }
}

#[test]
fn a_slow_client_link_is_reported_but_does_not_limit_the_others() {
    let measured = cluster(&[1000.0, 1000.0, 100.0, 100.0, 100.0, 5.0], &[1e6; 2], 4, 290.0);
    assert_eq!(read(&measured).bottleneck, Bottleneck::Hardware(Resource::ClientLinks));
    assert_eq!(blamed(&measured), ["link m5"]);
}

#[test]
fn two_machines_share_the_blame_and_one_has_no_network() {
    assert_eq!(
        read(&cluster(&[10.0, 1000.0], &[1e6], 1, 9.0)).bottleneck.to_string(),
        "the link of m0 or m1"
    );
    let alone = read(&cluster(&[0.0], &[100.0], 1, 80.0));
    assert_eq!((alone.network, alone.bottleneck.to_string()), (None, "the disk m0:/d".into()));
}

#[test]
fn an_oversubscribed_switch_is_not_blamed_on_fs3() {
    let mut measured = cluster(&[1000.0; 8], &[1e6; 4], 4, 900.0);
    assert_eq!(read(&measured).bottleneck, Bottleneck::Software);
    measured.links.to_clients.iter_mut().for_each(|flow| flow.rate = 250.0);
    assert_eq!(read(&measured).bottleneck, Bottleneck::Hardware(Resource::Switches));
}

#[test]
fn rdma_is_not_compared_with_the_tcp_network() {
    let mut measured = cluster(&[10.0; 4], &[1e6; 2], 2, 19.0);
    for machine in &mut measured.machines {
        machine.hardware =
            Some(Hardware { rdma_ports: [("p".into(), 1000.0)].into(), ..Hardware::default() });
    }
    assert_eq!(rounded(read(&measured).network), Some(20.0));
    measured.clients.iter_mut().for_each(|client| client.uses_rdma = true);
    assert_eq!(rounded(read(&measured).network), Some(2000.0));
    assert_eq!(read(&measured).bottleneck, Bottleneck::Software);

    // Measured rates replace the nominal ones, and show a slow link that the ports do not.
    measured.rdma_links = cluster(&[500.0; 4], &[1e6; 2], 2, 19.0).links;
    assert_eq!((rounded(read(&measured).network), blamed(&measured)), (Some(1000.0), vec![]));
    measured.rdma_links = cluster(&[500.0, 100.0, 500.0, 500.0], &[1e6; 2], 2, 19.0).links;
    assert_eq!(blamed(&measured), ["link m1"]);
}

#[test]
fn saturated_cpus_and_earlier_load_are_named() {
    let mut measured = cluster(&[1000.0; 4], &[1000.0; 2], 2, 100.0);
    (measured.machines[1].cpu, measured.machines[2].cpu_before) = (all(0.95), Some(0.6));
    assert_eq!(read(&measured).bottleneck, Bottleneck::Cpu(vec!["m1".into()]));
    assert_eq!(blamed(&measured), ["load m2"]);
}

#[test]
fn missing_or_contradictory_measurements_blame_nothing() {
    let changes: [fn(&mut Measurements); 7] = [
        |measured| measured.disks[0].rates.clear(),
        |measured| measured.links = Default::default(),
        |measured| measured.clients[0].rates.clear(),
        |measured| measured.machines[0].cpu.clear(),
        |measured| measured.clients.clear(),
        |measured| measured.disks.iter_mut().for_each(|disk| disk.rates = all(10.0)),
        |measured| *measured = Measurements::default(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut measured = cluster(&[1000.0; 4], &[1000.0; 2], 2, 100.0);
        assert_eq!(read(&measured).bottleneck, Bottleneck::Software);
        change(&mut measured);
        assert!(matches!(read(&measured).bottleneck, Bottleneck::Unknown(_)), "change {number}");
    }
}

#[test]
fn degraded_chains_dropped_limits_and_nominal_links_are_explained() {
    let mut measured = cluster(&[1000.0; 8], &[100.0; 4], 4, 190.0);
    measured.degraded_chains = 3;
    measured.machines[7].hardware =
        Some(Hardware { rdma_ports: [("mlx5_0".into(), 1000.0)].into(), ..Hardware::default() });
    measured.clients[3].uses_rdma = true;
    measured.clients.iter_mut().for_each(|client| _ = client.rates.insert(Workload::Read, 150.0));
    assert_eq!(blamed(&measured), ["chains ", "limit ", "rdma m7"]);
    let Verdict { workloads, findings, .. } = judge(&measured);
    assert!(findings[0].problem.contains("3 chains"), "{}", findings[0]);
    assert!(
        findings[1].problem.contains("(read, 1 MiB) exceeded the limit of 400B/s for the disks"),
        "{}",
        findings[1]
    );
    assert_eq!((&workloads[1].disks, rounded(workloads[1].dropped.clone())), (&None, Some(400.0)));
}
