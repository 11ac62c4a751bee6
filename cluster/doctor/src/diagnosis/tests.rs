use super::diagnose;
use crate::finding::{Finding, Severity};
use crate::protocol::{PORT, Path, Port, PortKind, Report};
use crate::session::Silence;
use crate::survey::{Clock, Machine};
use std::net::IpAddr;

fn ip(n: usize) -> IpAddr {
    [10, 0, 0, n as u8].into()
}

/// Machines gpu0, gpu1, … on which every test has passed.
fn sound(count: usize) -> Vec<Machine> {
    let ports = [
        (7403, PortKind::Server, "storage"),
        (PORT, PortKind::Server, "doctor"),
        (20_007, PortKind::Job, "rendezvous"),
    ];
    let ports = ports.map(|(number, kind, role)| (Port { number, kind, role: role.into() }, None));
    let path = |to| Path {
        ports: ports.to_vec(),
        large_packets: Some([true; 2]),
        name: Some(vec![ip(to)]),
        rdma: Some(Ok(())),
    };
    let machine = |n: usize| {
        let mut machine = Machine {
            host: ip(n).to_string(),
            is_alive: true,
            clock: Some(Clock { ahead_ms: 5, error_ms: 1 }),
            paths: (0..count).filter(|to| *to != n).map(|to| (ip(to).to_string(), path(to))).collect(),
            has_tested_all: true,
            ..Machine::default()
        };
        machine.set_report(Report {
            host_name: format!("gpu{n}"),
            system: n.to_string(),
            addresses: vec![ip(n)],
            interface: "eth0".into(),
            subnet: "10.0.0.0/24".into(),
            mtu: 9000,
            own_name: Some(vec![ip(n)]),
            runs_jobs: true,
            users: [("ana".to_owned(), 1001), ("bo".to_owned(), 1002)].into(),
            ..Report::default()
        });
        machine
    };
    (0..count).map(machine).collect()
}

/// Applies `fault` to the paths for which `is_hit(from, to)`.
fn damage(machines: &mut [Machine], is_hit: impl Fn(usize, usize) -> bool, fault: impl Fn(&mut Path)) {
    let count = machines.len();
    for (from, machine) in machines.iter_mut().enumerate() {
        for to in (0..count).filter(|to| is_hit(from, *to)) {
            machine.paths.get_mut(&ip(to).to_string()).into_iter().for_each(&fault);
        }
    }
}

fn block(numbers: &[u16]) -> impl Fn(&mut Path) {
    |path| {
        let blocked = path.ports.iter_mut().filter(|(port, _)| numbers.contains(&port.number));
        blocked.for_each(|(_, error)| *error = Some("timed out".into()));
    }
}

fn report(machine: &mut Machine) -> &mut Report {
    machine.report.as_mut().unwrap()
}

#[track_caller]
fn only(machines: &[Machine], culprit: &str, words: &[&str]) -> Finding {
    let findings = diagnose(machines);
    let [finding] = &findings[..] else { panic!("expected one finding: {findings:#?}") };
    assert_eq!(finding.machine, culprit, "{finding}");
    assert!(words.iter().all(|word| finding.to_string().contains(word)), "{finding}");
    finding.clone()
}

const GPU2: &str = "gpu2 (10.0.0.2)";

#[test]
fn sound_machines_have_no_findings() {
    for count in [0, 1, 2, 5] {
        assert_eq!(diagnose(&sound(count)), []);
    }
}

#[test]
fn a_bad_switch_port_is_one_finding_among_128_machines() {
    for count in [3, 128] {
        let mut machines = sound(count);
        damage(&mut machines, |from, to| from == 2 || to == 2, |path| path.large_packets = Some([false; 2]));
        only(
            &machines,
            GPU2,
            &["between it and the other machines", "MTU of 9000", "ip link set eth0 mtu 1500"],
        );
    }
    let mut machines = sound(4);
    damage(&mut machines, |_, to| to == 2, |path| path.large_packets = Some([false, true]));
    only(&machines, GPU2, &["lost to it from the other machines"]);
}

#[test]
fn two_machines_that_lose_large_packets_are_both_suspects() {
    let mut machines = sound(2);
    damage(&mut machines, |_, _| true, |path| path.large_packets = Some([false; 2]));
    let suspects: Vec<String> = diagnose(&machines).into_iter().map(|finding| finding.machine).collect();
    assert_eq!(suspects, ["gpu0 (10.0.0.0)", "gpu1 (10.0.0.1)"]);
}

#[test]
fn a_firewall_is_blamed_on_its_machine() {
    let mut machines = sound(4);
    damage(&mut machines, |_, to| to == 2, block(&[7403]));
    only(&machines, GPU2, &["blocks port 7403 (storage) for the other machines", "ufw allow 7403/tcp"]);

    let mut machines = sound(4);
    damage(&mut machines, |from, _| from == 2, block(&[7403, PORT, 20_007]));
    only(&machines, GPU2, &["it cannot connect to the other machines on any port"]);

    let mut machines = sound(4);
    damage(&mut machines, |from, to| (from, to) == (1, 2), block(&[7403]));
    only(&machines, GPU2, &["for gpu1 (10.0.0.1)"]);

    for firewalls in [&[1, 2][..], &[0, 1, 2]] {
        let mut machines = sound(3);
        damage(&mut machines, |_, to| firewalls.contains(&to), block(&[20_007]));
        let names: Vec<String> = firewalls.iter().map(|n| machines[*n].label()).collect();
        only(&machines, &names.join(", "), &["ports of jobs (20000-31999)", "ufw allow from 10.0.0.0/24"]);
    }
}

#[test]
fn silence_is_explained_by_what_the_others_know() {
    let silent = |silence: Silence, is_alive, blocked: &[u16]| {
        let mut machines = sound(3);
        let (host, name) = (machines[2].host.clone(), machines[2].name.clone());
        machines[2] = Machine { host, name, is_alive, silence: Some(silence), ..Machine::default() };
        damage(&mut machines, |_, to| to == 2, block(blocked));
        machines
    };
    let timeout = || Silence::Unreachable("timed out".into());
    let rejected = only(&silent(Silence::Refused, true, &[]), GPU2, &["not checked", "firewall"]);
    assert_eq!(rejected.severity, Severity::Note);
    only(&silent(Silence::Refused, false, &[7403]), GPU2, &["systemctl start"]);
    only(&silent(timeout(), false, &[7403, PORT, 20_007]), GPU2, &["the machine is off"]);
    only(&silent(timeout(), true, &[PORT]), GPU2, &["ufw allow 7407/tcp"]);
    only(&silent(timeout(), true, &[]), GPU2, &["this command cannot reach it"]);
    let walled = diagnose(&silent(timeout(), true, &[7403, PORT, 20_007]));
    assert!(walled[0].problem.contains("cannot connect to it on any port") && walled[0].machine == GPU2);
}

#[test]
fn the_majority_decides_which_clock_is_wrong() {
    // The command runs on the machine whose clock is ahead.
    let mut machines = sound(3);
    machines[..2]
        .iter_mut()
        .for_each(|machine| machine.clock = Some(Clock { ahead_ms: -28_800_000, error_ms: 1 }));
    only(&machines, GPU2, &["clock is 8.0 h ahead of the other machines"]);
    machines[2].clock = Some(Clock { ahead_ms: -28_803_000, error_ms: 2500 });
    assert_eq!(diagnose(&machines), [], "a slow reply is no evidence");
}

#[test]
fn wrong_names_are_found() {
    let mut machines = sound(3);
    report(&mut machines[2]).own_name = Some(vec![[127, 0, 1, 1].into()]);
    only(&machines, GPU2, &["/etc/hosts", "127.0.1.1"]);

    let mut machines = sound(3);
    damage(&mut machines, |_, to| to == 2, |path| path.name = Some(vec![ip(99)]));
    only(&machines, GPU2, &["wrong address 10.0.0.99", "`10.0.0.2 gpu2`"]);

    let mut machines = sound(3);
    damage(&mut machines, |from, _| from == 2, |path| path.name = Some(Vec::new()));
    only(&machines, GPU2, &["cannot resolve the host names", "`10.0.0.0 gpu0`"]);

    let mut machines = sound(3);
    machines[2].name = "gpu1".into();
    report(&mut machines[2]).host_name = "gpu1".into();
    only(&machines, "gpu1 (10.0.0.1), gpu1 (10.0.0.2)", &["hostnamectl"]);
}

#[test]
fn differing_uids_are_found() {
    let mut machines = sound(3);
    report(&mut machines[2]).users.insert("ana".into(), 1005);
    only(&machines, GPU2, &["UID 1005 here", "usermod -u 1001 ana"]);
    report(&mut machines[2]).users = [("cy".to_owned(), 1001), ("bo".to_owned(), 1002)].into();
    only(&machines, "", &["UID 1001 belongs to ana, cy"]);
}

#[test]
fn differing_groups_and_missing_accounts_are_found() {
    let groups = |entries: &[(&str, u32, &str)]| {
        let group = |gid, member: &str| crate::protocol::UnixGroup { gid, members: vec![member.into()] };
        entries.iter().map(|(name, gid, member)| ((*name).to_owned(), group(*gid, member))).collect()
    };
    let (mut machines, own, vision) = (sound(3), ("bo", 1002, ""), ("vision", 3001, "ana"));
    machines.iter_mut().for_each(|machine| report(machine).groups = groups(&[own, vision]));
    assert_eq!(diagnose(&machines), []);
    for (entries, culprit, words) in [
        (&[own, ("vision", 3002, "ana")][..], GPU2, "groupmod -g 3001 vision"),
        (&[own, ("speech", 3001, "ana")], "", "GID 3001 belongs to speech, vision"),
        (&[own, ("vision", 3001, "")], GPU2, "usermod -aG vision ana"),
        (&[own], GPU2, "groupadd -g 3001 vision"),
    ] {
        report(&mut machines[2]).groups = groups(entries);
        only(&machines, culprit, &[words]);
    }
    report(&mut machines[2]).groups = groups(&[vision]);
    report(&mut machines[2]).users.remove("bo");
    only(&machines, GPU2, &["useradd -m -u 1002 bo"]);
}

#[test]
fn rdma_faults_are_blamed_on_one_machine() {
    let mut machines = sound(4);
    damage(&mut machines, |from, to| from == 2 || to == 2, |path| path.rdma = Some(Err("no path".into())));
    only(&machines, GPU2, &["RDMA fails", "no path"]);
    let mut machines = sound(3);
    report(&mut machines[2]).why_no_rdma = Some("libibverbs.so.1 is not installed".into());
    only(&machines, GPU2, &["most machines use RDMA", "libibverbs"]);
    for machine in &mut machines {
        report(machine).why_no_rdma = Some("libibverbs.so.1 is not installed".into());
    }
    report(&mut machines[2]).has_rdma_device = true;
    only(&machines, GPU2, &["has an RDMA adapter", "libibverbs"]);
}

#[test]
fn unfinished_tests_are_reported() {
    let mut machines = sound(3);
    (machines[2].has_tested_all, machines[2].paths) = (false, Default::default());
    only(&machines, GPU2, &["did not finish"]);
}
