//! A replicated control plane: failover, recovery and membership changes.

use firefly_group::MemberSettings;
use firefly_local::Shape;
use firefly_node::NodeConfig;
use firefly_tests::{Cluster, eventually, ff, observe};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

const ROLES: [&str; 3] = ["manager", "meta", "scheduler"];

fn members(cluster: &Cluster, role: &str) -> Vec<Value> {
    let printed = cluster.ff(&["--json", "store", "status", role]).ok();
    serde_json::from_str::<Value>(&printed).unwrap().as_array().unwrap().clone()
}

/// Waits until every member of a role has all of the leader's log entries.
#[track_caller]
fn await_replication(cluster: &Cluster, role: &str) {
    eventually("no member lags", || members(cluster, role).iter().all(|member| member["lacks"] == 0));
}

/// The process name of a role's leader.
pub(crate) fn leader(cluster: &Cluster, role: &str) -> String {
    let members = members(cluster, role);
    match members.iter().find(|m| m["state"] == "leads").unwrap()["id"].as_u64().unwrap() {
        1 => role.to_owned(),
        id => format!("{role}-{id}"),
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_new_leader_has_the_job_logs_and_leadership_can_be_transferred() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, control: 3, ..Shape::default() });
    cluster.ff(&["up"]).ok();
    for role in ROLES {
        assert_eq!(members(&cluster, role).len(), 3, "{role}");
    }
    let mount = cluster.mount();
    std::fs::write(mount.join("before"), "here").unwrap();
    let printed = cluster.ff(&["run", "-n", "1", "--name", "short", "--", "seq", "500"]).ok();
    assert!(printed.contains("500"));
    eventually("the followers have copied the job's log", || {
        let sizes = observe(["scheduler", "scheduler-2", "scheduler-3"].map(|member| {
            let log = cluster.local.state().join(member).join("logs/j1.00000000.log");
            log.metadata().map_or(0, |metadata| metadata.len())
        }));
        sizes[0] > 0 && sizes == [sizes[0]; 3]
    });
    assert!(cluster.local.kill_role(&leader(&cluster, "scheduler")).unwrap());
    assert_eq!(cluster.ff(&["job", "logs", "short"]).ok(), printed);

    // A planned leadership transfer, and then a restart of the whole cluster.
    let next =
        members(&cluster, "meta").iter().find(|m| m["state"] == "stands by").unwrap()["id"].to_string();
    cluster.ff(&["store", "transfer-leader", "meta", &next]).ok();
    assert_eq!(
        leader(&cluster, "meta"),
        if next == "1" { "meta".to_owned() } else { format!("meta-{next}") }
    );
    // The old leader causes no warning, and a follower's address leads to the leader.
    let status = cluster.ff(&["status", "--wait"]).ok();
    assert!(!status.contains("no heartbeat"), "{status}");
    let metas = members(&cluster, "meta");
    let other = metas.iter().find(|m| m["state"] == "stands by").unwrap()["address"].as_str().unwrap();
    assert!(cluster.ff(&["store", "status", "meta", "--members", other]).ok().contains("leader"));
    cluster.unmount();
    cluster.ff(&["down"]).ok();
    cluster.ff(&["up"]).ok();
    cluster.ff(&["status", "--wait"]).ok();
    assert!(cluster.ff(&["fs", "ls", "/"]).ok().contains("before"));
}

#[test]
#[ignore = "slow"]
fn slow_the_last_member_is_recovered_and_accepts_a_new_one() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, control: 3, ..Shape::default() });
    cluster.ff(&["up"]).ok();
    let mount = cluster.mount();
    std::fs::write(mount.join("before"), "three").unwrap();
    cluster.ff(&["run", "-n", "1", "--name", "before", "--", "true"]).ok();
    cluster.unmount();

    let state = cluster.local.state().to_owned();
    let recover = |role: &str, more: &[&str]| {
        let mut command = std::process::Command::new(ff());
        command.current_dir(&state).args(["store", "recover", &format!("conf/{role}-3.toml")]).args(more);
        command.output().unwrap()
    };
    for role in ROLES {
        await_replication(&cluster, role);
        assert!(!recover(role, &["--yes"]).status.success(), "{role} runs");
    }
    cluster.ff(&["down"]).ok();
    for role in ROLES {
        for lost in [role.to_owned(), format!("{role}-2")] {
            std::fs::remove_file(state.join(format!("conf/{lost}.toml"))).unwrap();
            std::fs::remove_dir_all(state.join(lost)).unwrap();
        }
        let asked = recover(role, &[]);
        assert!(!asked.status.success() && String::from_utf8_lossy(&asked.stderr).contains("--yes"));
        let done = recover(role, &["--yes"]);
        assert!(done.status.success(), "{role}: {}", String::from_utf8_lossy(&done.stderr));
    }
    cluster.ff(&["up"]).ok();
    for role in ROLES {
        let ids: Vec<_> = members(&cluster, role).iter().map(|m| m["id"].as_u64().unwrap()).collect();
        assert_eq!(ids, [3], "{role}");
    }
    let mount = cluster.mount();
    assert_eq!(std::fs::read_to_string(mount.join("before")).unwrap(), "three");
    std::fs::write(mount.join("after"), "one").unwrap();
    assert!(cluster.ff(&["job", "ls", "--all"]).ok().contains("before"));
    cluster.ff(&["run", "-n", "1", "--", "true"]).ok();

    let [at, peer_address] = addresses();
    std::fs::copy(state.join("conf/meta-3.toml"), state.join("conf/meta.toml")).unwrap();
    configure_member(&cluster, "meta", 4, at, peer_address);
    std::fs::remove_file(state.join("conf/meta.toml")).unwrap();
    cluster.local.start_role(&ff(), "meta-4").unwrap();
    cluster.ff(&["store", "add", "meta", "4", &peer_address.to_string()]).ok();
    assert_eq!(members(&cluster, "meta").len(), 2);
    assert_eq!(std::fs::read_to_string(mount.join("after")).unwrap(), "one");
}

/// Free addresses, different from each other.
fn addresses<const N: usize>() -> [SocketAddr; N] {
    firefly_tests::servers::ports().map(|port| ([127, 0, 0, 1], port).into())
}

/// Configures member `id` of a role, with its own data directory.
fn configure_member(cluster: &Cluster, role: &str, id: u64, at: SocketAddr, peer_address: SocketAddr) {
    let name = if id == 1 { role.to_owned() } else { format!("{role}-{id}") };
    let conf = cluster.local.state().join("conf");
    if id != 1 {
        std::fs::copy(conf.join(format!("{role}.toml")), conf.join(format!("{name}.toml"))).unwrap();
    }
    let member = Some(MemberSettings { id, listen: peer_address, advertise: None });
    cluster.configure(&name, |config: &mut NodeConfig| {
        if let Some(manager) = &mut config.manager {
            (manager.data_dir, manager.listen, manager.member) = (name.clone().into(), at, member.clone());
        }
        if let Some(meta) = &mut config.meta {
            (meta.data_dir, meta.listen, meta.member) = (name.clone().into(), at, member.clone());
            meta.node_id = 1000 * (id as u32 - 1) + 2;
        }
        if let Some(scheduler) = &mut config.scheduler {
            (scheduler.data_dir, scheduler.listen, scheduler.member) = (name.clone().into(), at, member);
        }
    });
}

/// Longer than any process takes to discover a new member. Processes do not expose their member lists.
const DISCOVERY_TIME: Duration = Duration::from_secs(7);

#[test]
#[ignore = "slow"]
fn slow_a_cluster_grows_from_one_member_to_three_and_survives_the_loss_of_the_first() {
    let mut cluster = Cluster::start();
    let mount = cluster.mount();
    std::fs::write(mount.join("before"), "one").unwrap();
    cluster.ff(&["run", "-d", "-n", "2", "--name", "long", "--", "sleep", "600"]).ok();
    let is_running =
        |cluster: &Cluster| cluster.ff(&["job", "status", "long"]).ok().contains("(long): running");
    eventually("the job runs", || is_running(&cluster));

    // As docs/high-availability.md says: only the first machine's own roles are reconfigured.
    for role in ROLES {
        let [two, three, groups @ ..] = addresses::<5>();
        let first = cluster.local.configuration(role).unwrap().listens()[0];
        for (i, at) in [first, two, three].into_iter().enumerate() {
            configure_member(&cluster, role, i as u64 + 1, at, groups[i]);
        }
        cluster.local.kill_role(role).unwrap();
    }
    cluster.ff(&["up"]).ok();
    for role in ROLES {
        await_replication(&cluster, role);
        assert_eq!(members(&cluster, role).len(), 3, "{role}");
    }
    std::fs::write(mount.join("after"), "three").unwrap();
    cluster.ff(&["fs", "ls", "/"]).ok();
    cluster.ff(&["job", "ls"]).ok();
    std::thread::sleep(DISCOVERY_TIME);

    // The first machine is permanently lost, and with it every address in the configuration files.
    for role in ROLES {
        std::fs::remove_file(cluster.local.state().join(format!("conf/{role}.toml"))).unwrap();
        cluster.local.kill_role(role).unwrap();
        std::fs::remove_dir_all(cluster.local.state().join(role)).unwrap();
    }
    assert_eq!(std::fs::read_to_string(mount.join("after")).unwrap(), "three");
    std::fs::write(mount.join("later"), "two").unwrap();
    assert!(is_running(&cluster));
    for role in ROLES {
        cluster.ff(&["store", "remove", role, "1"]).ok();
        let [at, peer_address] = addresses();
        std::fs::copy(
            cluster.local.state().join(format!("conf/{role}-2.toml")),
            cluster.local.state().join(format!("conf/{role}.toml")),
        )
        .unwrap();
        configure_member(&cluster, role, 4, at, peer_address);
        std::fs::remove_file(cluster.local.state().join(format!("conf/{role}.toml"))).unwrap();
        cluster.local.start_role(&ff(), &format!("{role}-4")).unwrap();
        cluster.ff(&["store", "add", role, "4", &peer_address.to_string()]).ok();
        let ids: Vec<_> = members(&cluster, role).iter().map(|m| m["id"].as_u64().unwrap()).collect();
        assert_eq!(ids, [2, 3, 4], "{role}");
    }
    // Processes that start only now also find the remaining members.
    let [storage, agent] = ["storage-3", "agent-1"].map(|name| {
        assert!(cluster.local.kill_role(name).unwrap());
        cluster.local.start_role(&ff(), name).unwrap();
        name
    });
    cluster.ff(&["status", "--wait"]).ok();
    assert!(is_running(&cluster), "the job must survive the restart of {storage} and {agent}");
    cluster.unmount();
    let mount = cluster.mount();
    assert_eq!(std::fs::read_to_string(mount.join("later")).unwrap(), "two");
    cluster.ff(&["job", "stop", "long"]).ok();
    cluster.ff(&["run", "-n", "1", "--", "true"]).ok();
}

#[test]
fn servers_on_every_interface_are_reached_by_name() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    // As in containers, the configuration has only host names.
    let named = |address: &str| format!("localhost:{}", address.rsplit_once(':').unwrap().1);
    for name in cluster.local.roles().unwrap() {
        cluster.configure(&name, |config: &mut NodeConfig| {
            let open = |listen: &mut SocketAddr| {
                let name = named(&listen.to_string());
                listen.set_ip([0, 0, 0, 0].into());
                Some(name)
            };
            if let Some(manager) = &mut config.manager {
                manager.advertise = open(&mut manager.listen);
            }
            if let Some(scheduler) = &mut config.scheduler {
                scheduler.advertise = open(&mut scheduler.listen);
            }
            if let Some(storage) = &mut config.storage {
                storage.advertise = open(&mut storage.listen);
                storage.manager = named(&storage.manager);
            }
            if let Some(meta) = &mut config.meta {
                // The metadata server detects its own address.
                open(&mut meta.listen);
                meta.manager = named(&meta.manager);
            }
            if let Some(agent) = &mut config.agent {
                agent.scheduler = named(&agent.scheduler);
            }
        });
    }
    cluster.configure_commands(|commands| {
        commands.manager = named(&commands.manager);
        commands.scheduler = named(&commands.scheduler);
    });
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let nodes: Value = serde_json::from_str(&cluster.ff(&["--json", "fs", "node", "ls"]).ok()).unwrap();
    for node in nodes.as_array().unwrap() {
        let expected = if node["role"] == "meta" { "127.0.0.1:" } else { "localhost:" };
        assert!(node["address"].as_str().unwrap().starts_with(expected), "{node}");
    }
    let mount = cluster.mount();
    std::fs::write(mount.join("file"), "by name").unwrap();
    assert_eq!(std::fs::read_to_string(mount.join("file")).unwrap(), "by name");
    cluster.ff(&["run", "-n", "2", "--", "true"]).ok();
}
