//! Operators' work on a cluster that is in use, by the commands that they type; and what those say to
//! programs.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually};
use serde_json::Value;
use std::path::Path;

const FILES: usize = 24;

fn content(file: usize) -> Vec<u8> {
    (0..300_000 + file * 1000).map(|i| (i * 31 + i / 4096 + file * 97) as u8).collect()
}

fn check(mount: &Path) {
    for file in 0..FILES {
        let found = std::fs::read(mount.join(format!("f{file}"))).unwrap();
        assert!(found == content(file), "f{file} differs");
    }
}

#[track_caller]
fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let said = cluster.ff(&[&["--json", "fs"], args].concat()).ok();
    serde_json::from_str(&said).unwrap_or_else(|error| panic!("{args:?} says {said:?}: {error}"))
}

/// Targets of each storage server, in order of their numbers.
fn loads(cluster: &Cluster) -> Vec<(u64, u64)> {
    let nodes = json(cluster, &["node", "ls"]);
    let storage = nodes.as_array().unwrap().iter().filter(|n| n["role"] == "storage");
    storage.map(|n| (n["node"].as_u64().unwrap(), n["targets"].as_u64().unwrap())).collect()
}

#[test]
fn a_cluster_grows_changes_a_disk_and_shrinks_while_its_files_are_used() {
    let mut cluster = Cluster::start_shape(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    let mount = cluster.mount();
    for file in 0..FILES {
        std::fs::write(mount.join(format!("f{file}")), content(file)).unwrap();
    }
    let before = loads(&cluster);
    let in_all: u64 = before.iter().map(|(_, targets)| targets).sum();
    assert_eq!(before.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [3, 4, 5]);

    let added = json(&cluster, &["node", "add", "--local"]);
    assert_eq!(added["name"], "storage-6", "{added}");
    assert_eq!(loads(&cluster).last(), Some(&(6, 0)), "a new server is empty until a rebalance");
    let worker = json(&cluster, &["rebalance", "--wait"]);
    assert_eq!((&worker["worker"], &worker["state"]), (&"rebalance".into(), &"idle".into()), "{worker}");
    let even = loads(&cluster);
    assert!(even.iter().all(|(_, targets)| *targets == in_all / 4), "{even:?}");
    check(&mount);

    // A new disk in the place of an old one.
    let targets = json(&cluster, &["target", "ls"]);
    let old = targets.as_array().unwrap().iter().find(|t| t["node"] == 4).unwrap()["target"].clone();
    json(&cluster, &["target", "replace", &format!("t{old}"), "--wait"]);
    let targets = json(&cluster, &["target", "ls"]);
    let targets = targets.as_array().unwrap();
    assert!(targets.iter().all(|t| t["target"] != old && t["state"] == "serving"), "{targets:#?}");
    assert_eq!(loads(&cluster), even);
    check(&mount);

    // One target goes to another server.
    let moved = targets.iter().find(|t| t["node"] == 5).unwrap()["target"].clone();
    json(&cluster, &["target", "drain", &format!("t{moved}"), "--wait"]);
    let left = loads(&cluster).into_iter().find(|(node, _)| *node == 5);
    assert_eq!(left, Some((5, in_all / 4 - 1)));
    check(&mount);

    json(&cluster, &["node", "drain", "n3", "--wait"]);
    assert_eq!(loads(&cluster)[0], (3, 0));
    cluster.ff(&["fs", "node", "remove", "n4"]).fails(1, "holds");
    json(&cluster, &["node", "remove", "n3"]);
    assert_eq!(loads(&cluster).len(), 3);
    // Nothing brings it back.
    assert!(!cluster.local.roles().unwrap().contains(&"storage-3".to_owned()));
    assert!(
        cluster.local.running("storage-3").is_none() && !cluster.local.state().join("storage-3").exists()
    );
    let chains = json(&cluster, &["chain", "ls"]);
    let shares = &chains["recovery_per_survivor"];
    let [most, mean] = ["most_targets", "mean_targets"].map(|key| shares[key].as_f64().unwrap());
    assert!(most >= mean && mean > 0.0, "{shares}");
    for chain in chains["chains"].as_array().unwrap() {
        let members = chain["targets"].as_array().unwrap();
        assert!(members.len() == 2 && members.iter().all(|t| t["state"] == "serving"), "{chain}");
    }

    let scrub = json(&cluster, &["scrub", "start", "--rate", "1GiB", "--wait"]);
    assert_eq!((&scrub["active"], &scrub["chunks_bad"]), (&false.into(), &0.into()), "{scrub}");
    let scrubbed = scrub["targets"].as_array().unwrap();
    assert!(scrubbed.len() as u64 == in_all && scrubbed.iter().all(|t| t["done"] == true), "{scrub}");
    assert!(scrubbed.iter().any(|t| t["chunks_checked"].as_u64() > Some(0)), "{scrub}");
    let workers = json(&cluster, &["workers"]);
    for worker in workers.as_array().unwrap() {
        assert!(worker["throttle"].is_string() && worker["detail"].is_string(), "{worker}");
    }
    let garbage = workers.as_array().unwrap().iter().find(|w| w["worker"] == "garbage").unwrap();
    assert!(garbage["server"].as_str().unwrap().starts_with("meta n"), "{garbage}");
    let counters = json(&cluster, &["workers", "--counters"]);
    let of = |server: &str| counters.as_array().unwrap().iter().filter(|c| c["server"] == server).count();
    assert!(of(garbage["server"].as_str().unwrap()) > 1 && of("storage n3") > 1, "{counters}");
    // Nothing of it comes out of a cache.
    let fresh = cluster.mount();
    check(&fresh);
}

#[test]
fn servers_that_are_started_from_a_shell_have_descriptors_for_many_mounts() {
    let cluster =
        Cluster::laid_out(&Shape { port_base: 0, storage_servers: 2, agents: 1, ..Shape::default() });
    let mut shell = std::process::Command::new("bash");
    shell
        .args(["-c", r#"ulimit -Sn 256; "$0" --state "$1" up"#])
        .arg(firefly_tests::ff())
        .arg(cluster.local.state());
    firefly_tests::ran(shell).ok();
    let server = cluster.local.running("storage-3").unwrap();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.pid)).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let numbers: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(numbers[0], numbers[1], "soft and hard limit");
}

#[test]
fn a_command_that_waits_outlasts_a_restart_of_the_manager() {
    let cluster = Cluster::start();
    let file = cluster.dir().join("file");
    std::fs::write(&file, vec![1; 8 << 20]).unwrap();
    cluster.ff(&["fs", "put", file.to_str().unwrap(), "/file"]).ok();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| cluster.ff(&["fs", "scrub", "start", "--rate", "1MiB", "--wait"]));
        let is_scrubbing = |worker: &Value| worker["name"] == "scrub" && worker["state"] == "working";
        eventually("the scrub runs", || {
            waiting.is_finished() || json(&cluster, &["workers"]).as_array().unwrap().iter().any(is_scrubbing)
        });
        assert!(cluster.local.kill_role("manager").unwrap());
        std::thread::sleep(std::time::Duration::from_secs(2));
        cluster.local.start_role(&firefly_tests::ff(), "manager").unwrap();
        waiting.join().unwrap().ok();
    });
}
