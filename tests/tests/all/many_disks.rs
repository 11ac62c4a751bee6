//! The cluster of docs/deployment.md: three machines with four disks each. Every machine has its own network namespace,
//! and every disk its own file system.

use firefly_node::{DiskSection, NodeConfig};
use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::{HUB, Lab};
use firefly_tests::space::{Disk, MIB};
use firefly_tests::{Ran, eventually, ff, observe, project, ran, rewrite};
use fs3_mount::MountProcess;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Each of a disk's targets takes several MiB even when it is empty, and a rebuild adds more.
const DISK_BYTES: u64 = 512 * MIB;
/// Enough chunks to use many chains.
const FILE_BYTES: usize = 20 << 20;

fn contents(seed: u64) -> Vec<u8> {
    (0..FILE_BYTES as u64 / 8).flat_map(|n| (n * 0x9e37_79b9 + seed).to_le_bytes()).collect()
}

/// The words of the guide's `ff init` command that lists disks.
fn command_of_the_guide() -> Vec<String> {
    let guide = fs::read_to_string(project().join("docs/deployment.md")).unwrap().replace("\\\n", "");
    let line = guide.lines().find(|line| line.starts_with("ff init cluster") && line.contains("--disks"));
    line.expect("the guide has the command").split_whitespace().skip(1).map(str::to_owned).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    Default,
    /// Two replicas, and the control plane on the first machine only.
    Minimal,
}

struct Site {
    mount: Option<MountProcess>,
    machines: Vec<Machine>,
    /// In the order of their node IDs, from 3.
    disks: Vec<Disk>,
    dir: tempfile::TempDir,
    lab: Lab,
}

impl Site {
    fn start() -> Option<Self> {
        Lab::enter(&[2, 3]).map(|lab| Self::start_in(lab, Layout::Default))
    }

    fn start_in(lab: Lab, layout: Layout) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addresses = [HUB.to_owned(), Lab::address(2), Lab::address(3)];
        let mut init = Command::new(ff());
        let address = |word: String| {
            word.strip_prefix("10.0.0.")
                .map(|n| addresses[n.parse::<usize>().unwrap() - 1].clone())
                .unwrap_or(word)
        };
        init.args(command_of_the_guide().into_iter().map(address)).current_dir(dir.path());
        if layout == Layout::Minimal {
            // Without a backup, the status of a single member would not be healthy.
            init.args(["--control=1", "--replication=2", "--backup"]).arg(dir.path());
        }
        ran(init).ok();

        let (generated, mut disks) = (dir.path().join("cluster"), Vec::new());
        let programs = [ff(), lab.wrapper(2, &ff(), dir.path()), lab.wrapper(3, &ff(), dir.path())];
        let start = |(address, program): (&String, &PathBuf)| {
            rewrite(&generated.join(format!("{address}.toml")), |config: &mut NodeConfig| {
                for disk in &mut config.storage.as_mut().unwrap().disks {
                    disks.push(Disk::new(DISK_BYTES, false));
                    disk.data_dir = disks[disks.len() - 1].path();
                }
                if let Some(manager) = &mut config.manager {
                    // A busy test machine would make some disks look slow.
                    manager.settings.timing.slow_after_ms = 0;
                }
                if let Some(meta) = &mut config.meta {
                    meta.settings.erasure_coding_delay_s = 0;
                }
            });
            Machine::start(address, &generated, &dir.path().join(address), program)
        };
        let machines = addresses.iter().zip(&programs).map(start).collect();
        let mut site = Self { mount: None, machines, disks, dir, lab };
        assert_eq!(site.disks.len(), 12);
        if layout == Layout::Default {
            site.ff(&["store", "add"]).ok();
        }
        site.ff(&["status", "--wait"]).ok();
        site.await_health();
        site.mount = Some(MountProcess::start(&ff(), &generated, &site.path("")).unwrap());
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("mnt").join(name)
    }

    fn ff(&self, args: &[&str]) -> Ran {
        run(&ff(), &self.dir.path().join("cluster"), args)
    }

    fn listed_disks(&self) -> Vec<Value> {
        serde_json::from_str(&self.ff(&["--json", "fs", "disk", "ls"]).ok()).unwrap()
    }

    fn listed_disk(&self, node: u32) -> Value {
        observe(self.listed_disks().into_iter().find(|disk| disk["node"] == node).unwrap_or_default())
    }

    fn await_health(&self) {
        eventually("nothing needs attention", || self.ff(&["status", "--check"]).code == 0);
    }

    fn write(&self, name: &str, seed: u64) {
        fs::write(self.path(name), contents(seed)).unwrap();
        File::open(self.path(name)).unwrap().sync_all().unwrap();
    }

    /// Reads past the mount's cache.
    fn check(&self, name: &str, seed: u64) {
        let copy = self.dir.path().join("copy");
        self.ff(&["fs", "get", &format!("/{name}"), copy.to_str().unwrap()]).ok();
        assert!(fs::read(&copy).unwrap() == contents(seed), "{name} differs");
        fs::remove_file(copy).unwrap();
    }
}

/// Runs `work` while a thread overwrites and verifies blocks all over a file. Returns the time of the longest write.
fn while_writing(file: &Path, work: impl FnOnce()) -> Duration {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let is_done = AtomicBool::new(false);
    let file = File::options().read(true).write(true).create_new(true).open(file).unwrap();
    let offset = |round: u64| round % 16 * MIB;
    let mut longest = Duration::ZERO;
    let rounds = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut round = 0u64;
            while round < 16 || !is_done.load(Relaxed) {
                let began = Instant::now();
                file.write_all_at(&round.to_le_bytes().repeat(4096), offset(round)).unwrap();
                file.sync_data().unwrap();
                longest = longest.max(began.elapsed());
                std::thread::sleep(Duration::from_millis(20));
                round += 1;
            }
            round
        });
        let stop = Stop(&is_done);
        work();
        drop(stop);
        writer.join().unwrap()
    });
    // SAFETY: posix_fadvise takes no pointers.
    unsafe { libc::posix_fadvise(std::os::fd::AsRawFd::as_raw_fd(&file), 0, 0, libc::POSIX_FADV_DONTNEED) };
    for round in rounds - 16..rounds {
        let mut block = vec![0; 8 * 4096];
        file.read_exact_at(&mut block, offset(round)).unwrap();
        assert!(block == round.to_le_bytes().repeat(4096), "round {round}");
    }
    longest
}

#[test]
#[ignore = "slow"]
fn slow_files_stay_readable_and_writable_when_a_machine_is_lost() {
    let Some(mut site) = Site::start() else { return };
    let hosts: BTreeSet<String> = site.listed_disks().iter().map(|disk| disk["host"].to_string()).collect();
    assert_eq!(hosts.len(), 3);
    let host = hosts.first().unwrap().trim_matches('"');
    site.ff(&["fs", "disk", "drain", host]).fails(2, "has several nodes");
    assert!(site.ff(&["status"]).ok().contains("survive the loss of any one host"));
    site.write("replicated", 1);

    // Twelve disks are not enough for a stripe that needs eight hosts.
    fs::create_dir(site.path("cold")).unwrap();
    site.ff(&["fs", "erasure-coding", "on", "/cold"]).fails(1, "hosts");
    site.ff(&["fs", "erasure-coding", "on", "/cold", "--scheme", "2+1"]).ok();
    site.write("cold/coded", 2);
    eventually("the file is erasure-coded", || {
        let stat: Value =
            serde_json::from_str(&site.ff(&["--json", "fs", "stat", "/cold/coded"]).ok()).unwrap();
        observe(&stat["data"]["coded_chunks"]) == 20
    });

    site.machines[2].crash();
    site.check("replicated", 1);
    site.check("cold/coded", 2);
    site.write("new", 3);
    let file = File::options().write(true).open(site.path("replicated")).unwrap();
    file.write_all_at(&contents(4), 0).unwrap();
    file.sync_all().unwrap();
    site.ff(&["status", "--check"]).fails(1, "");

    site.machines[2].boot();
    site.await_health();
    site.machines[1].crash();
    for (name, seed) in [("cold/coded", 2), ("new", 3), ("replicated", 4)] {
        site.check(name, seed);
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_failed_disk_is_rebuilt_and_replaced_while_its_server_runs() {
    let Some(site) = Site::start() else { return };
    site.write("file", 1);
    while_writing(&site.path("busy"), || {
        site.disks[5].fail();
        eventually("the disk is reported as failed", || site.listed_disk(8)["state"] == "failed");
        site.ff(&["status"]).fails(1, "disk n8");
        assert_eq!(site.listed_disks().iter().filter(|disk| disk["state"] == "up").count(), 11);
        eventually("its targets are rebuilt", || site.listed_disk(8)["targets"] == 0);

        // The bare mount point must not be used in its place.
        site.disks[5].detach();
        eventually("the mount point is rejected", || site.ff(&["status"]).out.contains("accept-disk"));
        site.disks[5].attach_new(DISK_BYTES);
        eventually("the new disk is in service", || site.listed_disk(8)["state"] == "up");
        site.ff(&["fs", "rebalance", "--wait"]).ok();
    });
    site.await_health();
    assert!(site.listed_disk(8)["targets"].as_u64() > Some(0));
    site.check("file", 1);
}

#[test]
#[ignore = "slow"]
fn slow_disks_are_added_and_removed_and_the_replication_is_changed_while_clients_write() {
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    // The control plane must outlast two machines.
    let mut site = Site::start_in(lab, Layout::Minimal);
    site.write("file", 1);
    let added = Disk::new(2 * DISK_BYTES, false);
    let change_disks = |change: &dyn Fn(&mut Vec<DiskSection>)| {
        rewrite(&site.machines[1].config(), |config: &mut NodeConfig| {
            change(&mut config.storage.as_mut().unwrap().disks)
        });
    };
    while_writing(&site.path("busy"), || {
        change_disks(&|disks| disks.push(DiskSection { node_id: 15, data_dir: added.path() }));
        site.ff(&["fs", "disk", "add", "15"]).ok();
        eventually("the disk is in service", || site.listed_disk(15)["state"] == "up");
        site.ff(&["fs", "rebalance", "--wait"]).ok();
        assert!(site.listed_disk(15)["targets"].as_u64() > site.listed_disk(7)["targets"].as_u64());

        site.ff(&["fs", "disk", "drain", "7", "--wait"]).ok();
        site.ff(&["fs", "disk", "remove", "7"]).ok();
        change_disks(&|disks| disks.retain(|disk| disk.node_id != 7));
        eventually("the server has closed the disk", || {
            Command::new("umount").arg(site.disks[4].path()).output().unwrap().status.success()
        });

        site.ff(&["fs", "replication", "4"]).fails(1, "hosts");
        site.ff(&["fs", "replication", "3", "--wait"]).ok();
    });
    site.await_health();
    site.machines[1].crash();
    site.machines[2].crash();
    site.check("file", 1);
    site.machines[1].boot();
    site.machines[2].boot();
    site.await_health();
    while_writing(&site.path("busy again"), || _ = site.ff(&["fs", "replication", "2", "--wait"]).ok());
    site.await_health();
    assert!(site.ff(&["status"]).ok().contains("survive the loss of any one host"));
    site.check("file", 1);
}

#[test]
#[ignore = "slow"]
fn slow_writers_that_outrun_the_servers_wait_and_send_their_data_once() {
    const WRITERS: u64 = 8;
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    // Only data may cross the slow links.
    let site = Site::start_in(lab, Layout::Minimal);
    let tc = |args: String| {
        let mut command = Command::new("tc");
        command.args(args.split(' '));
        ran(command).ok()
    };
    // The writes then take longer than a client retries without progress.
    let links = ["p2", "p3"];
    for link in links {
        tc(format!("qdisc add dev {link} root tbf rate 20mbit burst 256k limit 256k"));
    }
    let state = site.dir.path().join("cluster");
    let mount = |nth| MountProcess::start(&ff(), &state, &site.dir.path().join(format!("mnt{nth}"))).unwrap();
    let _mounts: Vec<MountProcess> = (0..WRITERS).map(mount).collect();
    std::thread::scope(|scope| {
        for nth in 0..WRITERS {
            let path = site.dir.path().join(format!("mnt{nth}/shard{nth}"));
            scope.spawn(move || {
                let file = File::create(path).unwrap();
                file.write_all_at(&contents(nth), 0).unwrap();
                file.sync_all().unwrap();
            });
        }
    });
    let sent = |link| {
        let statistics: Value = serde_json::from_str(&tc(format!("-s -j qdisc show dev {link}"))).unwrap();
        statistics[0]["bytes"].as_f64().unwrap()
    };
    let stored =
        site.listed_disks()[4..].iter().map(|disk| disk["used_bytes"].as_f64().unwrap()).sum::<f64>();
    let ratio = links.map(sent).iter().sum::<f64>() / stored;
    assert!(ratio < 1.3, "{ratio} times the stored bytes were sent");
    (0..WRITERS).for_each(|nth| site.check(&format!("shard{nth}"), nth));
}

/// Prints the pauses that docs/disks.md states.
#[test]
#[ignore = "slow"]
fn slow_a_machine_with_an_mtu_fault_or_a_one_way_link_leaves_its_chains_and_returns() {
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    lab.use_jumbo_frames();
    let site = Site::start_in(lab, Layout::Minimal);
    site.write("file", 1);
    let nodes: Vec<Value> = serde_json::from_str(&site.ff(&["--json", "fs", "node", "ls"]).ok()).unwrap();
    let address = &nodes.iter().find(|node| node["role"] == "storage").unwrap()["address"];
    let storage_port = address.as_str().unwrap().parse::<std::net::SocketAddr>().unwrap().port();
    type Switch<'a> = &'a dyn Fn(bool);
    let faults: [(u32, &str, Switch); 2] = [
        (3, "MTU", &|is_on| site.lab.set_port_mtu(3, if is_on { 1500 } else { 9000 })),
        (2, "cannot connect to", &|is_on| site.lab.mute_port(2, storage_port, is_on)),
    ];
    for (machine, reason, set_fault) in faults {
        let is_faulty = |disk: &Value| disk["host"] == Lab::address(machine);
        let file = site.path(&format!("busy{machine}"));
        let pause = while_writing(&file, || {
            eventually("the writer has used all of its chains", || {
                fs::metadata(&file).unwrap().len() > 15 * MIB
            });
            set_fault(true);
            let began = Instant::now();
            site.check("file", 1);
            println!("{reason}: reading the file took {:?}", began.elapsed());
            site.write(&format!("new{machine}"), 2);
            eventually("only the faulty machine is out", || {
                let is_out = |disk: &Value| {
                    disk["state"] == "unreachable" && disk["reason"].as_str().unwrap().contains(reason)
                };
                observe(site.listed_disks())
                    .iter()
                    .all(|disk| if is_faulty(disk) { is_out(disk) } else { disk["state"] == "up" })
            });
        });
        println!("{reason}: the longest write took {pause:?}");
        assert_ne!(site.ff(&["status", "--check"]).code, 0);
        set_fault(false);
        eventually("it returns", || observe(site.listed_disks()).iter().all(|disk| disk["state"] == "up"));
        site.await_health();
        site.check(&format!("new{machine}"), 2);
    }
}
