//! Control plane machines of `ff init` that lose their data, or whose store fails.

use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::Lab;
use firefly_tests::{Ran, eventually, ff, observe, ran};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Machines on loopback addresses, in a network namespace that has the default ports to itself.
struct Site {
    machines: Vec<Machine>,
    dir: tempfile::TempDir,
}

fn address(machine: usize) -> String {
    format!("127.0.0.{}", machine + 1)
}

impl Site {
    fn start(roles: &[&str]) -> Self {
        let mut site = Self { machines: Vec::new(), dir: tempfile::tempdir().unwrap() };
        let mut init = Command::new(ff());
        init.arg("init").arg(site.state());
        init.args(roles.iter().enumerate().map(|(machine, roles)| format!("{}={roles}", address(machine))));
        ran(init).ok();
        for machine in 0..roles.len() {
            site.machines.push(Machine::start(&address(machine), &site.state(), &site.root(machine), &ff()));
        }
        site
    }

    fn state(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    fn root(&self, machine: usize) -> PathBuf {
        self.dir.path().join(address(machine))
    }

    fn data(&self, machine: usize) -> PathBuf {
        self.root(machine).join("var/lib/firefly")
    }

    fn ff(&self, args: &[&str]) -> Ran {
        run(&ff(), &self.state(), args)
    }

    /// Runs a command on a machine that has only `cluster.toml` and the secret, and has never used the cluster.
    fn ff_elsewhere(&self, args: &[&str]) -> Ran {
        let state = tempfile::tempdir().unwrap();
        for file in ["cluster.toml", "secret"] {
            fs::copy(self.state().join(file), state.path().join(file)).unwrap();
        }
        run(&ff(), state.path(), args)
    }

    fn reinstall(&mut self, machine: usize) {
        self.machines[machine].crash();
        fs::remove_dir_all(self.data(machine)).unwrap();
        fs::remove_file(self.root(machine).join("log")).unwrap();
        self.machines[machine].boot();
    }

    fn await_log(&self, machine: usize, text: &str) {
        eventually(text, || fs::read_to_string(self.root(machine).join("log")).unwrap().contains(text));
    }

    fn meta_member(&self, id: u64) -> Value {
        let printed = self.ff_elsewhere(&["--json", "store", "status", "meta"]).out;
        let members: Vec<Value> = serde_json::from_str(&printed).unwrap_or_default();
        members.into_iter().find(|member| member["id"] == id).unwrap_or_default()
    }
}

const CONTROL: &str = "manager,meta,scheduler";

#[test]
#[ignore = "slow"]
fn slow_a_group_is_founded_once_and_a_failed_member_restarts_in_place() {
    let Some(_lab) = Lab::enter(&[]) else { return };
    let mut site = Site::start(&[CONTROL, CONTROL, &format!("{CONTROL},storage")]);
    site.ff(&["store", "add"]).ok();
    site.ff(&["status", "--wait"]).ok();

    // A client that knows only followers, as after the leader has moved.
    let description = site.state().join("cluster.toml");
    let complete = fs::read_to_string(&description).unwrap();
    fs::write(&description, complete.replace("127.0.0.1:7401,", "")).unwrap();
    site.ff(&["store", "transfer-leader", "scheduler", "1"]).ok();
    site.ff_elsewhere(&["job", "ls"]).ok();
    fs::write(&description, complete).unwrap();

    // Each membership change writes a checkpoint, which needs a new file in the log's directory.
    let (log, hidden) = (site.data(2).join("meta/log"), site.data(2).join("meta/hidden"));
    fs::rename(&log, &hidden).unwrap();
    fs::write(&log, "").unwrap();
    eventually("the member has failed", || {
        site.ff(&["store", "add", "meta", "2", "127.0.0.2:7406"]);
        site.meta_member(3)["disk"] == "failed"
    });
    site.ff(&["status", "--wait"]).ok();
    fs::remove_file(&log).unwrap();
    fs::rename(&hidden, &log).unwrap();
    eventually("the member is back", || site.meta_member(3)["disk"] == "ok");

    // After a power cut, only the reinstalled machine is up.
    site.machines.iter_mut().for_each(Machine::crash);
    site.reinstall(0);
    eventually("it waits", || site.meta_member(1)["state"] == "waits");
    let mut add = Command::new(ff());
    let mut add = add.arg("--state").arg(site.state()).args(["store", "add"]).spawn().unwrap();
    assert_eq!(site.meta_member(1)["state"], "waits");
    site.machines[1..].iter_mut().for_each(Machine::boot);
    assert!(add.wait().unwrap().success());
    site.await_log(0, "meta member 1: its data directory is empty, but its group has had a member 1");
    let config = site.machines[0].config();
    site.ff(&["store", "found", config.to_str().unwrap(), "--yes"]).fails(1, "its group is running");
    site.ff_elsewhere(&["store", "remove", "meta", "1"]).ok();
    for store in ["manager", "meta", "scheduler/store"] {
        assert!(!site.data(0).join(store).exists(), "{store}");
    }
}

#[test]
fn a_server_that_knows_only_the_founder_finds_the_new_leader() {
    let Some(_lab) = Lab::enter(&[]) else { return };
    let mut site = Site::start(&["storage", CONTROL, "manager", "manager"]);
    // As on a machine that has joined a cluster of one, and has not refreshed its list since the group grew.
    site.machines[0].crash();
    let config = site.machines[0].config();
    let complete = fs::read_to_string(&config).unwrap();
    let founder_only = complete.replace(",127.0.0.3:7400,127.0.0.4:7400", "");
    assert_ne!(founder_only, complete);
    fs::write(&config, founder_only).unwrap();
    site.ff(&["store", "add"]).ok();
    eventually("the leader has changed", || site.ff(&["store", "transfer-leader", "manager", "2"]).code == 0);
    site.machines[0].boot();
    eventually("the disk is in service", || {
        observe(site.ff(&["status"]).out).contains("disks: 1 of 1 in service")
    });
}

#[test]
fn an_unreplicated_control_plane_that_starts_empty_again_stops_until_it_is_confirmed() {
    let Some(_lab) = Lab::enter(&[]) else { return };
    let mut site = Site::start(&[CONTROL, "storage,agent"]);
    site.ff(&["status", "--wait"]).ok();
    eventually("the agent has joined", || site.ff(&["status"]).out.contains("compute nodes: 1 of 1 ready"));

    // The other machine's memory survives its own restart.
    site.machines[1].crash();
    site.reinstall(0);
    site.machines[1].boot();
    site.await_log(0, "used an earlier manager");
    site.await_log(0, "used an earlier scheduler");
    site.machines.iter_mut().for_each(Machine::crash);
    fs::remove_file(site.root(0).join("log")).unwrap();
    site.machines[0].boot();
    site.await_log(0, "used an earlier scheduler");
    site.ff_elsewhere(&["job", "ls"]).fails(1, "cannot reach the scheduler");

    let config = site.machines[0].config();
    site.ff(&["store", "found", config.to_str().unwrap(), "scheduler", "--yes"]).ok();
    site.machines[1].boot();
    eventually("the agent has joined again", || site.ff(&["node", "ls"]).out.contains("ready"));
}
