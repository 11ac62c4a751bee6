use super::backups::RoleBackup;
use super::{Facts, Group, ManagerFacts, Membership, Part, Reach, judge};
use firefly_proto::mgmtd::{
    ChainInfo, DiskFault, FaultKind, Location, NodeInfo, NodeRole, PublicState, RefusedDisk, RoutingTable,
    TargetInfo,
};
use firefly_proto::scheduler::{Check, Node};
use firefly_proto::store::Member;

const ROLES: [&str; 3] = ["manager", "meta", "scheduler"];

fn member(id: u64) -> Member {
    let address = format!("10.0.0.{id}:7404");
    Member { id, address, votes: true, leads: id == 1, answers: Some(true), ..Member::default() }
}

/// Three converged machines, gpu1 to gpu3, with the disks n1 to n3 and `members` members in each role.
fn healthy(members: u64) -> Facts {
    let server = |n: u32, role: NodeRole| NodeInfo {
        node_id: if role == NodeRole::Meta { 9 } else { n },
        role: role.into(),
        address: format!("10.0.0.{n}:7403"),
        alive: true,
        location: Some(Location { host: format!("gpu{n}"), ..Location::default() }),
        ..NodeInfo::default()
    };
    let states = vec![PublicState::Serving.into(); 2];
    let routing = RoutingTable {
        nodes: (1..=3).map(|n| server(n, NodeRole::Storage)).chain([server(1, NodeRole::Meta)]).collect(),
        targets: (1..=2).map(|n| TargetInfo { target_id: n, node_id: n, ..TargetInfo::default() }).collect(),
        chains: vec![ChainInfo { chain_id: 1, targets: vec![1, 2], states, ..ChainInfo::default() }],
        replication: 2,
        ..RoutingTable::default()
    };
    let node = |n: u32| Node {
        node_id: n,
        host: format!("gpu{n}"),
        address: format!("10.0.0.{n}"),
        state: "ready".into(),
        ..Node::default()
    };
    let membership = match members {
        0 => Membership::NotReplicated,
        _ => Membership::Known { leader: Some(1), members: (1..=members).map(member).collect() },
    };
    Facts {
        has_file_system: true,
        manager: Part::Up(ManagerFacts { routing, ..ManagerFacts::default() }),
        scheduler: Part::Up((1..=3).map(node).collect()),
        manager_addresses: vec!["10.0.0.1:7400".into()],
        scheduler_addresses: vec!["10.0.0.1:7401".into()],
        groups: ROLES.map(|role| Group { role, membership: membership.clone(), waiting: Vec::new() }).into(),
        ..Facts::default()
    }
}

fn manager(facts: &mut Facts) -> &mut ManagerFacts {
    let Part::Up(manager) = &mut facts.manager else { unreachable!() };
    manager
}

fn nodes(facts: &mut Facts) -> &mut Vec<Node> {
    let Part::Up(nodes) = &mut facts.scheduler else { unreachable!() };
    nodes
}

fn members(group: &mut Group) -> (&mut Option<u64>, &mut Vec<Member>) {
    let Membership::Known { leader, members } = &mut group.membership else { unreachable!() };
    (leader, members)
}

fn problems(facts: &Facts) -> Vec<String> {
    judge(facts).problems.iter().map(ToString::to_string).collect()
}

/// Returns whether the only problem fails `ff status` without `--check`.
#[track_caller]
fn only(facts: &Facts, words: &[&str]) -> bool {
    let problems = judge(facts).problems;
    let [problem] = &problems[..] else { panic!("expected one problem: {problems:#?}") };
    assert!(words.iter().all(|word| problem.to_string().contains(word)), "{problem}");
    problem.is_failure
}

#[test]
fn healthy_clusters_of_every_shape_have_no_problem() {
    for members in 0..=5 {
        assert_eq!(problems(&healthy(members)), [""; 0], "{members} members");
    }
    let only_files = Facts { scheduler: Part::Absent, ..healthy(3) };
    let no_manager = Facts { has_file_system: false, manager: Part::Absent, ..healthy(0) };
    let empty_manager =
        Facts { has_file_system: false, manager: Part::Up(ManagerFacts::default()), ..healthy(3) };
    for facts in [only_files, no_manager, empty_manager] {
        assert_eq!(problems(&facts), [""; 0]);
    }
}

#[test]
fn damaged_files_are_a_problem_that_names_no_path_until_they_are_deleted() {
    use firefly_proto::meta::{DamageKind, DamageList, DamagePlace, DamageReply, DamagedFile};
    let with = |kind: DamageKind, place: DamagePlace| {
        let file =
            DamagedFile { inode_id: 9, path: "/secret".into(), kind: kind.into(), place: place.into() };
        let list = Some(DamageList { files: vec![file], omitted: 0 });
        Facts { damage: Some(DamageReply { list, ..DamageReply::default() }), ..healthy(3) }
    };
    let lost = with(DamageKind::Lost, DamagePlace::Live);
    assert!(only(&lost, &["damaged in 1 file", "ff backup repair"]));
    assert!(!problems(&lost)[0].contains("secret"));
    assert_eq!(super::damage::lines(&lost), ["/secret: data are missing or corrupt"]);
    assert!(!only(&with(DamageKind::Lost, DamagePlace::Snapshot), &["delete those snapshots"]));
    assert!(!only(&with(DamageKind::Degraded, DamagePlace::Live), &["stripes lack chunks"]));
    assert_eq!(problems(&with(DamageKind::Lost, DamagePlace::Deleted)), [""; 0]);
    let damage = Some(DamageReply { has_unchecked_findings: true, ..DamageReply::default() });
    assert!(!only(&Facts { damage, ..healthy(3) }, &["being determined"]));
}

#[test]
fn an_overdue_scrub_is_a_problem() {
    let mut facts = healthy(3);
    let target = &mut manager(&mut facts).routing.targets[1];
    target.set_state(PublicState::Serving);
    target.scrub = Some(firefly_proto::mgmtd::ScrubProgress { is_overdue: true, ..Default::default() });
    assert!(!only(&facts, &["the scrub is overdue on disk n2"]));
}

#[test]
fn a_new_chain_is_not_reported_as_lost() {
    let mut facts = healthy(3);
    manager(&mut facts).routing.chains[0].states.fill(PublicState::Lastsrv.into());
    manager(&mut facts).routing.chains[0].version = 1;
    assert!(!only(&facts, &["start of 1 new chain"]));
    manager(&mut facts).routing.chains[0].version = 3;
    assert!(only(&facts, &["no replica is serving in 1 chain"]));
}

#[test]
fn a_stopped_group_is_not_reported_as_empty() {
    let mut facts = healthy(3);
    facts.groups[2].membership = Membership::Known { leader: None, members: Vec::new() };
    only(&facts, &["none of its members responds"]);
    facts.groups[2].waiting.push(member(1));
    only(&facts, &["members are empty"]);
}

#[test]
fn every_unsound_member_is_named() {
    type Fault = fn(&mut Member);
    let faults: [(Fault, &str); 4] = [
        (|member| member.answers = Some(false), "does not answer"),
        (|member| member.problem = "its disk is full".into(), "its disk is full"),
        (|member| member.lacks = Some(1 << 20), "lags"),
        (|member| member.votes = false, "still joining"),
    ];
    for (fault, words) in faults {
        let mut facts = healthy(4);
        fault(&mut members(&mut facts.groups[1]).1[2]);
        assert!(!only(&facts, &["meta member 3 on gpu3 (10.0.0.3)", words]));
    }
    let mut facts = healthy(3);
    facts.groups[1].membership = Membership::Unknown("timed out".into());
    only(&facts, &["cannot check the members of the metadata server"]);
}

#[test]
fn configured_members_that_have_not_joined_need_attention() {
    let mut facts = healthy(2);
    facts.manager_addresses = (1..=3).map(|n| format!("10.0.0.{n}:7400")).collect();
    only(&facts, &["names 3 control plane members, but manager has 2", "ff store add"]);
    facts.groups[1].waiting.push(Member { problem: "it is empty".into(), ..member(3) });
    assert_eq!(problems(&facts)[0], "meta member 3 on gpu3 (10.0.0.3): it is empty");
    facts.registry.insert("10.0.0.3".into(), "gpu3".into());
    assert_eq!(problems(&facts), [""; 0], "a standby is normal");
}

#[test]
fn a_lost_quorum_is_not_blamed_on_a_stopped_server() {
    let down = || "connection refused".to_owned();
    let mut facts = Facts { manager: Part::Down(down()), scheduler: Part::Down(down()), ..healthy(3) };
    facts.reach.insert("10.0.0.1:7401".into(), Reach::Refused);
    for group in &mut facts.groups {
        let (leader, members) = members(group);
        (*leader, members[0].leads) = (None, false);
        members[1..].iter_mut().for_each(|member| member.answers = Some(false));
    }
    let all = problems(&facts).join("\n");
    assert!(all.contains("the scheduler has no quorum: 1 of 3 members are available"), "{all}");
    assert!(!all.contains("start it") && !all.contains("ff status"), "{all}");
    assert!(judge(&facts).problems[0].is_failure && facts.is_partial());
    assert_eq!(facts.machines().len(), 3, "the members are still known");
}

#[test]
fn only_a_closed_port_means_that_a_server_is_stopped() {
    for (reach, advice) in
        [(Reach::Refused, "start it"), (Reach::Silent, "firewall"), (Reach::Open, "`ff doctor`")]
    {
        let mut facts = Facts { scheduler: Part::Down("no reply".into()), ..healthy(0) };
        facts.reach.insert("10.0.0.1:7401".into(), reach);
        assert!(!only(&facts, &["the scheduler does not respond", advice]));
        let mut facts = healthy(0);
        manager(&mut facts).routing.nodes[2].alive = false;
        facts.reach.insert("10.0.0.3:7403".into(), reach);
        only(&facts, &["disk n3 (gpu3) is down", advice]);
        assert_eq!(problems(&facts)[0].contains("start its server"), reach == Reach::Refused);
    }
}

#[test]
fn excluded_servers_and_refused_copies_are_named() {
    let mut facts = healthy(3);
    let fault = DiskFault { kind: FaultKind::Unreachable.into(), reason: "probable MTU mismatch".into() };
    manager(&mut facts).routing.nodes[2].fault = Some(fault);
    assert!(only(&facts, &["disk n3 (gpu3) is excluded as unreachable: probable MTU mismatch"]));
    let mut facts = healthy(3);
    manager(&mut facts)
        .recovery
        .refused_disks
        .push(RefusedDisk { node_id: 3, problem: "a copy of n3".into() });
    assert!(only(&facts, &["a copy of n3"]));
    let mut facts = healthy(3);
    nodes(&mut facts)[2].refused_copy = "a copy of the agent".into();
    only(&facts, &["a copy of the agent"]);
    let mut facts = healthy(3);
    nodes(&mut facts)[2].slow_evidence = "it slowed 2 jobs down".into();
    only(&facts, &["may be slow: it slowed 2 jobs down"]);
}

#[test]
fn a_failed_mount_needs_attention_although_its_node_is_ready() {
    let mut facts = healthy(3);
    let (name, state, evidence) = ("mount".into(), "warning".into(), "the mount /data failed".into());
    nodes(&mut facts)[2].checks.push(Check { name, state, evidence, ..Check::default() });
    only(&facts, &["n3 (gpu3): the mount /data failed"]);

    // As with `ff up`, the doctor knows this machine by its name.
    nodes(&mut facts)[2].address = "127.0.0.1".into();
    let report = crate::protocol::Report { system: crate::host::system(), ..Default::default() };
    let local = crate::survey::Machine { host: "gpu3".into(), report: Some(report), ..Default::default() };
    let cause = crate::Finding::error("mount", "", "").on("gpu3");
    let findings = crate::status_findings(&judge(&facts).problems, &[cause], &[local]);
    assert!(findings.iter().all(|finding| finding.severity == crate::Severity::Note), "{findings:?}");
}

#[test]
fn a_node_that_is_not_ready_gets_the_step_for_its_cause() {
    let mut facts = healthy(3);
    nodes(&mut facts)[2].checks.push(Check {
        name: "mount".into(),
        state: "critical".into(),
        ..Check::default()
    });
    for (state, step) in [("cordoned", "`ff fs mount DIR`"), ("lost", "no job waits for it")] {
        nodes(&mut facts)[2].state = state.into();
        only(&facts, &[step]);
    }
    nodes(&mut facts)[2].jobs.push(7);
    only(&facts, &["`ff node off 3`"]);
}

#[test]
fn the_wrong_clock_is_named_with_and_without_agents() {
    const HOURS_8: i64 = 8 * 3_600_000;
    let mut facts = Facts { scheduler: Part::Absent, ..healthy(3) };
    manager(&mut facts).recovery.clock_offsets_ms = [(1, 0), (2, 900), (3, HOURS_8)].into();
    only(&facts, &["the clock of gpu3 (10.0.0.3) is 8.0 h ahead"]);
    manager(&mut facts).recovery.clock_offsets_ms = [(1, 0), (2, -HOURS_8), (3, 7 - HOURS_8)].into();
    only(&facts, &["the clock of the manager on gpu1 (10.0.0.1) is 8.0 h ahead of the other machines"]);

    let mut facts = healthy(3);
    let warning = Check { name: "clock".into(), state: "warning".into(), ..Check::default() };
    nodes(&mut facts)[0].checks.push(Check { state: "unknown".into(), ..warning.clone() });
    nodes(&mut facts)[2].checks.push(warning.clone());
    only(&facts, &["the clock of n3 (gpu3)"]);
    nodes(&mut facts)[1].checks.push(warning);
    only(&facts, &["the clock of the scheduler on gpu1"]);
}

#[test]
fn stale_and_failing_backups_need_attention() {
    let with = |age_ms, why: Option<&str>| {
        let (place, why) = ("/backup".to_owned(), why.map(str::to_owned));
        Facts { backups: vec![RoleBackup { role: "meta", place, age_ms, why, healthy: false }], ..healthy(3) }
    };
    only(&with(Some(7_200_000), None), &["backup of the metadata server is stale: 2 h old"]);
    only(&with(Some(1000), Some("verification failed")), &["is failing", "verification failed"]);
    only(&with(None, Some("/backup is not mounted")), &["is not mounted"]);
    assert_eq!(problems(&with(Some(1000), Some("a full copy is in progress"))), [""; 0]);
}

#[test]
fn a_control_plane_on_one_disk_needs_attention_from_the_second_machine_on() {
    let without_backup = |members| Facts { roles_without_backup: ROLES.into(), ..healthy(members) };
    only(&without_backup(0), &["metadata server", "no second copy", "add members"]);
    let mut facts = Facts { registry: [("10.0.0.1".into(), "gpu1".into())].into(), ..without_backup(1) };
    only(&facts, &["no second copy", "`ff store add`"]);
    assert_eq!(problems(&without_backup(2)), [""; 0]);

    nodes(&mut facts).truncate(1);
    for server in &mut manager(&mut facts).routing.nodes {
        server.location = Some(Location { host: "gpu1".into(), ..Location::default() });
    }
    assert_eq!(problems(&facts), [""; 0]);
}

#[test]
fn waiting_writes_and_a_shared_disk_are_stated() {
    let forecast = |facts: &Facts| judge(facts).next_failure.join("\n");
    let mut facts = healthy(1);
    manager(&mut facts).routing.min_write_replicas = 2;
    assert!(!forecast(&facts).contains("writes"));
    manager(&mut facts).routing.nodes[2].alive = false;
    assert!(!forecast(&facts).contains("writes"));
    manager(&mut facts).routing.nodes.remove(2);
    assert!(forecast(&facts).contains("min_write_replicas = 1") && problems(&facts).is_empty());
    manager(&mut facts).routing.nodes[1].alive = false;
    assert!(problems(&facts)[1].starts_with("writes wait"));
    manager(&mut facts).routing.min_write_replicas = 1;
    only(&facts, &["disk n2 (gpu2) is down"]);

    let mut facts = healthy(0);
    for target in &mut manager(&mut facts).routing.targets {
        (target.node_id, target.disk_id) = (1, 7);
    }
    assert!(forecast(&facts).contains("all replicas share one disk"));
}

#[test]
fn a_stopped_machine_explains_only_its_own_problems() {
    let mut facts = healthy(3);
    facts.groups.iter_mut().for_each(|group| members(group).1[1].answers = Some(false));
    manager(&mut facts).routing.nodes[1].alive = false;
    manager(&mut facts).routing.chains[0].states[1] = PublicState::Offline.into();
    nodes(&mut facts)[1].state = "lost".into();
    let errors = |facts: &Facts, check: &str, machine: &str| {
        let cause = crate::Finding::error(check, "", "").on(machine);
        let findings = crate::status_findings(&judge(facts).problems, &[cause], &facts.machines());
        findings.iter().filter(|finding| finding.severity == crate::Severity::Error).count()
    };
    assert_eq!(errors(&facts, "reachability", "gpu2 (10.0.0.2)"), 0);
    assert_eq!(errors(&facts, "reachability", "gpu3 (10.0.0.3)"), 6);
    assert_eq!(errors(&facts, "users", "gpu2 (10.0.0.2)"), 6);
    members(&mut facts.groups[0]).1[2].lacks = Some(1 << 20);
    assert_eq!(errors(&facts, "reachability", "gpu2 (10.0.0.2)"), 1);

    let server = &mut manager(&mut facts).routing.nodes[1];
    (server.alive, server.is_unconfirmed) = (true, true);
    assert!(!facts.machines()[1].is_alive, "a firewall would be blamed");
}

#[test]
fn the_cost_of_the_next_failure_is_stated() {
    let cost = |facts: &Facts| judge(facts).next_failure;
    let roles = "the manager, metadata server, scheduler";
    let data = "losing any one host leaves all file data readable";
    assert_eq!(cost(&healthy(3)), [&format!("losing any 1 member of 3 does not stop {roles}"), data]);
    assert!(cost(&healthy(4))[0].ends_with("3 members would tolerate as many"));
    assert!(cost(&healthy(2))[0].ends_with("add a third"));
    for members in [0, 1] {
        let line = &cost(&healthy(members))[0];
        assert!(
            line.starts_with(&format!("losing gpu1 (10.0.0.1) stops {roles}")) && line.contains("no backup")
        );
    }
    let mut facts = healthy(3);
    members(&mut facts.groups[1]).1[2].answers = Some(false);
    manager(&mut facts).routing.chains[0].states[1] = PublicState::Offline.into();
    let lines = cost(&facts);
    assert_eq!(lines[1], "losing gpu1 (10.0.0.1) or gpu2 (10.0.0.2) stops the metadata server (no quorum)");
    assert_eq!(lines[2], "losing one disk can lose file data");
}
