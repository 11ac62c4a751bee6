//! Disks that are empty, outdated, foreign or lost, under real servers.

use firefly_local::Shape;
use firefly_tests::space::{Disk, MIB};
use firefly_tests::{Cluster, eventually, ran};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A cluster without mounts that restarts quickly.
struct Lab(Cluster);

fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(from).arg(to);
    ran(cp).ok();
}

/// Long enough to have a chunk on each chain.
fn contents(seed: u64) -> Vec<u8> {
    (0..MIB).flat_map(|n| (n + seed).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes()).collect()
}

impl Lab {
    fn laid_out(storage_servers: u32, min_write_replicas: u32) -> Self {
        let cluster =
            Cluster::laid_out(&Shape { port_base: 0, agents: 0, storage_servers, ..Shape::default() });
        cluster.configure("manager", |config| {
            let settings = &mut config.manager.as_mut().unwrap().settings;
            settings.min_write_replicas = Some(min_write_replicas);
            settings.timing.takeover_ms = 100;
        });
        cluster.configure("meta", |config| {
            let settings = &mut config.meta.as_mut().unwrap().settings;
            (settings.erasure_coding_delay_s, settings.garbage_delay_s) = (0, 0);
        });
        Self(cluster)
    }

    fn start(min_write_replicas: u32) -> Self {
        let lab = Self::laid_out(3, min_write_replicas);
        lab.heal();
        lab
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.0.ff(&[&["--json"], args].concat()).out).expect("JSON")
    }

    fn targets(&self) -> Vec<Value> {
        self.json(&["fs", "target", "ls"]).as_array().expect("a list").clone()
    }

    /// Starts what does not run, and waits until all replicas serve. A manager that has just started still shows the
    /// chains of its predecessor, so the servers must also be the ones that it names.
    fn heal(&self) {
        self.0.up();
        eventually("all replicas serve", || {
            let nodes = self.json(&["fs", "node", "ls"]);
            let is_current = |node: &Value| {
                let incarnation =
                    fs::read_to_string(self.dir(node["node"].as_u64().unwrap()).join("incarnation"));
                node["role"] != "storage"
                    || incarnation.is_ok_and(|text| text.parse().ok() == node["incarnation"].as_u64())
            };
            nodes.as_array().unwrap().iter().all(is_current) && self.0.is_whole()
        });
    }

    fn dir(&self, node: u64) -> PathBuf {
        self.0.local.state().join(format!("storage-{node}"))
    }

    fn kill(&self, node: u64) {
        assert!(self.0.local.kill_role(&format!("storage-{node}")).unwrap());
    }

    /// Kills a server, and waits until its chains have changed.
    fn lose(&self, node: u64) {
        self.kill(node);
        eventually("its targets leave their chains", || {
            self.targets().iter().all(|target| target["node"] != node || target["state"] != "serving")
        });
    }

    /// The manager goes first, so that no chain changes.
    fn power_cut(&self) {
        for role in ["manager", "storage-3", "storage-4", "storage-5"] {
            self.0.local.kill_role(role).unwrap();
        }
    }

    /// Copies a running server's directory, as a snapshot of its disk would.
    fn snapshot(&self, node: u64) -> PathBuf {
        let pid = self.0.local.running(&format!("storage-{node}")).unwrap().pid;
        let image = self.0.dir().join("image");
        // SAFETY: kill takes no pointers, and the process belongs to this test's cluster.
        let signal = |signal| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
        signal(libc::SIGSTOP);
        copy(&self.dir(node), &image);
        signal(libc::SIGCONT);
        image
    }

    fn roll_back(&self, node: u64, image: &Path) {
        fs::remove_dir_all(self.dir(node)).unwrap();
        fs::rename(image, self.dir(node)).unwrap();
    }

    fn write(&self, path: &str, seed: u64) {
        let local = self.0.dir().join("put");
        fs::write(&local, contents(seed)).unwrap();
        self.0.ff(&["fs", "put", local.to_str().unwrap(), path]).ok();
    }

    /// Reads several times, because reads alternate between replicas.
    #[track_caller]
    fn check(&self, path: &str, seed: u64) {
        let local = self.0.dir().join("got");
        for _ in 0..3 {
            self.0.ff(&["fs", "get", path, local.to_str().unwrap()]).ok();
            assert!(fs::read(&local).unwrap() == contents(seed), "{path} has other contents");
            fs::remove_file(&local).unwrap();
        }
    }

    fn recovery(&self, list: &str) -> Vec<Value> {
        self.json(&["status"])["recovery"][list].as_array().cloned().unwrap_or_default()
    }
}

#[test]
fn an_empty_disk_is_resynced_after_the_first_power_cut() {
    let lab = Lab::start(2);
    lab.write("/file", 1);
    lab.power_cut();
    fs::remove_dir_all(lab.dir(3)).unwrap();
    lab.heal();
    lab.check("/file", 1);
    lab.lose(4);
    lab.check("/file", 1);
}

#[test]
fn a_disk_that_was_rolled_back_without_a_chain_change_is_resynced() {
    let lab = Lab::start(2);
    lab.write("/old", 1);
    let image = lab.snapshot(3);
    lab.write("/new", 2);
    lab.power_cut();
    lab.roll_back(3, &image);
    lab.heal();
    lab.check("/new", 2);
    lab.lose(4);
    lab.check("/new", 2);
    lab.check("/old", 1);
}

#[test]
fn the_other_replica_takes_over_when_the_last_one_to_serve_is_replaced() {
    let lab = Lab::start(2);
    lab.write("/file", 1);
    [5, 4, 3].into_iter().for_each(|node| lab.lose(node));
    fs::remove_dir_all(lab.dir(3)).unwrap();
    lab.heal();
    lab.check("/file", 1);
}

#[test]
fn an_outdated_last_replica_keeps_its_chains_down_until_a_survivor_is_promoted() {
    let lab = Lab::start(1);
    let image = lab.snapshot(3);
    lab.write("/file", 1);
    assert!(lab.0.ff(&["fs", "chain", "promote"]).ok().contains("no chain is down"));
    [5, 4, 3].into_iter().for_each(|node| lab.lose(node));
    lab.roll_back(3, &image);
    lab.0.up();
    eventually("the chains of n3 wait, and their other replicas are the survivors", || {
        let (down, targets) = (lab.recovery("down_chains"), lab.targets());
        let is_outdated = |t: &&Value| t["node"] == 3 && t["reason"].as_str().unwrap().contains("outdated");
        let is_waiting = |chain: &Value| {
            targets.iter().any(|t| t["target"] == chain["survivor"] && t["state"] == "waiting")
        };
        down.len() == 4 && targets.iter().filter(is_outdated).count() == 4 && down.iter().all(is_waiting)
    });
    assert!(lab.0.ff(&["status"]).out.contains("ff fs chain promote"));
    let unconfirmed = lab.0.ff(&["fs", "chain", "promote"]);
    assert!(unconfirmed.out.contains("  /file\n"), "{}", unconfirmed.out);
    unconfirmed.fails(1, "--yes");
    assert_eq!(lab.recovery("down_chains").len(), 4);
    let done = lab.json(&["fs", "chain", "promote", "--yes"]);
    assert_eq!((&done["files"], &done["promoted"]), (&serde_json::json!(["/file"]), &Value::Bool(true)));
    lab.heal();
    lab.check("/file", 1);
}

#[test]
#[ignore = "slow"]
fn slow_a_directory_that_is_not_the_servers_disk_is_refused_until_it_is_accepted() {
    let disk = Disk::new(512 * MIB, false);
    let lab = Lab::laid_out(3, 1);
    std::os::unix::fs::symlink(disk.path(), lab.dir(3)).unwrap();
    lab.heal();
    lab.write("/old", 1);
    let refused = |cause: &str| {
        lab.0.up();
        eventually("the directory is refused", || !lab.recovery("refused_disks").is_empty());
        assert!(lab.0.ff(&["status"]).out.contains(cause));
        lab.0.ff(&["status"]).fails(1, "ff fs node accept-disk n3");
    };

    // The disk is not mounted.
    lab.lose(3);
    fs::remove_file(lab.dir(3)).unwrap();
    refused("but the disk was mounted at");
    assert!(
        fs::read_dir(lab.dir(3)).unwrap().all(|entry| entry.unwrap().path().is_file()),
        "it has made a target"
    );
    let log = lab.0.local.logs().join("storage-3.log");
    eventually("the server names the command", || {
        fs::read_to_string(&log).unwrap().contains("accept-disk n3")
    });
    lab.0.ff(&["fs", "node", "accept-disk", "3"]).ok();
    lab.heal();
    lab.write("/new", 2);

    // Another server's disk.
    lab.lose(3);
    fs::remove_dir_all(lab.dir(3)).unwrap();
    std::os::unix::fs::symlink(lab.dir(4), lab.dir(3)).unwrap();
    let error = lab.0.local.start_role(&firefly_tests::ff(), "storage-3").unwrap_err().to_string();
    assert!(error.contains("belongs to server n4"), "{error}");

    // The first disk returns, and lacks what was written since.
    fs::remove_file(lab.dir(3)).unwrap();
    std::os::unix::fs::symlink(disk.path(), lab.dir(3)).unwrap();
    refused("an earlier disk");
    lab.0.ff(&["fs", "node", "accept-disk", "3"]).ok();
    lab.heal();
    lab.lose(4);
    lab.check("/old", 1);
    lab.check("/new", 2);
}

impl Lab {
    fn write_coded(&self, seed: u64) {
        let local = self.0.dir().join("coded");
        fs::create_dir(&local).unwrap();
        fs::write(local.join("file"), contents(seed)).unwrap();
        self.0.ff(&["fs", "put", "-r", local.to_str().unwrap(), "/coded"]).ok();
        self.0.ff(&["fs", "erasure-coding", "on", "/coded", "--scheme", "2+1"]).ok();
        eventually("the file is erasure-coded", || {
            self.json(&["fs", "stat", "/coded/file"])["data"]["coded_chunks"] == 8
        });
    }
}

#[test]
fn erasure_coded_targets_on_a_replaced_disk_are_rebuilt_without_a_command() {
    let lab = Lab::start(2);
    lab.write_coded(1);
    lab.kill(3);
    fs::remove_dir_all(lab.dir(3)).unwrap();
    lab.heal();
    lab.lose(4);
    lab.check("/coded/file", 1);
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_data_that_only_a_snapshot_has_survive_a_rebuild_and_a_drain() {
    let lab = Lab::laid_out(4, 1);
    lab.heal();
    lab.write("/file", 1);
    lab.write_coded(2);
    lab.0.ff(&["fs", "snapshot", "create", "/", "one"]).ok();
    lab.0.ff(&["fs", "rm", "/file"]).ok();
    lab.0.ff(&["fs", "rm", "/coded/file"]).ok();
    lab.kill(3);
    fs::remove_dir_all(lab.dir(3)).unwrap();
    lab.heal();
    for target in ["t1", "t2"] {
        lab.0.ff(&["fs", "target", "drain", target, "--wait"]).ok();
    }
    lab.heal();
    lab.0.ff(&["fs", "fsck"]).ok();
    // Reads now depend on the rebuilt disk.
    lab.lose(4);
    lab.check("/.snapshots/one/file", 1);
    lab.check("/.snapshots/one/coded/file", 2);
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_a_restored_manager_adopts_the_targets_made_since_its_backup() {
    let lab = Lab::laid_out(4, 1);
    let (backup, lagging) = (lab.0.dir().join("backup"), lab.0.dir().join("lagging"));
    lab.0.ff(&["up", "--backup", backup.to_str().unwrap()]).ok();
    lab.heal();
    lab.0.await_backup(&["manager"]);
    lab.0.ff(&["down"]).ok();
    let backup = fs::read_dir(&backup).unwrap().next().expect("the cluster's directory").unwrap().path();
    copy(&backup.join("manager"), &lagging);
    lab.0.ff(&["up"]).ok();
    lab.heal();

    // Both replicas of one chain move, and erasure-coding groups are made.
    for target in ["t1", "t2"] {
        lab.0.ff(&["fs", "target", "drain", target, "--wait"]).ok();
    }
    lab.write("/file", 1);
    lab.write_coded(2);
    lab.0.ff(&["down"]).ok();
    fs::remove_dir_all(lab.0.local.state().join("manager")).unwrap();
    fs::remove_dir_all(backup.join("manager")).unwrap();
    fs::rename(&lagging, backup.join("manager")).unwrap();
    fs::create_dir(lab.dir(3).join("t9999")).unwrap();
    lab.0.ff(&["store", "restore"]).ok();
    lab.0.ff(&["up"]).ok();
    lab.heal();
    lab.check("/file", 1);
    lab.check("/coded/file", 2);
    assert_eq!(
        lab.recovery("unknown_targets"),
        [serde_json::json!({ "target": 9999, "node": 3, "chain": null })]
    );
    assert!(lab.0.ff(&["status"]).ok().contains("t9999 on n3"));
    lab.0.ff(&["fs", "target", "adopt", "t9999"]).fails(1, "no label");
}
