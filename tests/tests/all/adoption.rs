//! A cluster with only the scheduler, the later addition of fs3, and `ff login`.

use firefly_tests::images::{Tree, is_supported};
use firefly_tests::isolation::PortBlock;
use firefly_tests::machine::Machine;
use firefly_tests::{Ran, eventually, ff, ran};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// The files of `ff init` in `cluster`, and a user's home directory in `home`.
struct Site {
    dir: tempfile::TempDir,
    ports: PortBlock,
}

impl Site {
    fn new() -> Self {
        let site = Self { dir: tempfile::tempdir_in("/tmp").unwrap(), ports: PortBlock::claim() };
        site.admin("chmod 755 .; mkdir -m 755 home shared").ok();
        site
    }

    fn shell(&self, script: &str) -> Command {
        let path = format!("{}:{}", ff().parent().unwrap().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("bash");
        command.args(["-euc", script]).current_dir(self.dir.path()).env_clear().env("PATH", path);
        command.env("HOME", self.dir.path().join("home")).env("BASE", self.ports.base().to_string());
        command
    }

    fn admin(&self, script: &str) -> Ran {
        let mut command = self.shell(script);
        command.env("FIREFLY_STATE", self.dir.path().join("cluster"));
        ran(command)
    }

    /// Runs a script without any variable of Firefly.
    fn user(&self, script: &str) -> Ran {
        ran(self.shell(script))
    }

    fn start(&self, address: &str) -> Machine {
        self.admin(&format!("install -D -m 644 cluster/cluster.toml -t {address}/etc/firefly")).ok();
        Machine::start(address, &self.dir.path().join("cluster"), &self.dir.path().join(address), &ff())
    }
}

#[test]
#[ignore = "slow"]
fn slow_the_scheduler_works_on_a_shared_directory_and_gets_fs3_later() {
    if !is_supported() {
        return;
    }
    let (site, old, new) = (Site::new(), Tree::new("old", &[]), Tree::new("new", &[]));
    let init = "ff init cluster 127.0.0.1 --only scheduler --port-base $BASE --shared-dir $PWD/shared";
    site.admin(&format!("chmod 777 shared; {init}")).fails(2, "is writable by users");
    site.admin(&format!("chmod 755 shared; {init}")).ok();
    let machine = site.start("127.0.0.1");
    eventually("the node is ready", || site.admin("ff status --check && ff run --on 1 true").code == 0);
    for command in ["fs ls /", "fs disk ls", "fs key ls", "fs fsck"] {
        site.admin(&format!("ff {command}")).fails(1, "this cluster has no fs3");
    }
    site.admin("ff upgrade status; ff upgrade finish; ff store status; ff dashboard").ok();
    site.user("FIREFLY_STATE=cluster ff token create nobody | ff login 127.0.0.1:$((BASE + 1))").ok();
    site.user("ff fs ls /").fails(1, "this cluster has no fs3");

    // A saved token needs no cluster.toml of its own on a machine that has one.
    let on_machine = "mount -t tmpfs none /etc; install -D -t /etc/firefly cluster/cluster.toml; ff job ls";
    let save = "install -D -m 600 -t other/firefly home/.local/state/firefly/token";
    site.user(&format!("{save}; XDG_STATE_HOME=$PWD/other unshare --mount sh -ec '{on_machine}'")).ok();

    // An administrator's import, and one that a node does for a user.
    let (old, new) = (old.to_oci(), new.to_oci());
    site.admin(&format!("umask 077; ff image import {old} train")).ok();
    site.user(&format!("cd /; ff image import {new} own")).ok();
    assert_eq!(
        site.user("cd /; ff run --image train cat /version; ff run --image own cat /version").ok(),
        "old\nnew\n"
    );
    site.user("cd /; ff image rm train").fails(1, "not only yours");
    site.user("cd /; ff image rm own").ok();
    site.admin("chmod 775 shared/.firefly/images/names; ff run --image train true").fails(1, "chmod go-w");
    site.admin("chmod 755 shared/.firefly/images/names").ok();

    // Ignored files on the shared file system stay reachable from a snapshot.
    let project = "mkdir -p code/data; cd code; echo data > .gitignore; echo set > data/a; echo first > code";
    let held = "ff job submit --name held --hold --snapshot --image train -- cat code data/a /version";
    let wait = "touch data/started; until [ -e data/end ]; do sleep 0.1; done; cat code";
    site.admin(&format!(
        "{project}; {held}; ff job submit --name long --snapshot -- sh -c '{wait}'; echo second > code"
    ))
    .ok();
    let started = site.dir.path().join("code/data/started");
    eventually("the job runs", || fs::remove_file(&started).is_ok());
    let chain = "mkdir chain; cd chain; echo stale > result; job=$(ff job submit --snapshot sh -c 'echo fresh > result')
        ff run --snapshot --after $job cat result";
    assert_eq!(site.admin(chain).ok(), "fresh\n");

    site.admin("ff init --add cluster 127.0.0.1 --only fs3").ok();
    drop(machine);
    let _machine = site.start("127.0.0.1");
    site.admin("ff status --wait").ok();
    let finish = "touch code/data/end; ff job resume held >&2; ff job wait long held >&2; ff job logs long; ff job logs held";
    assert_eq!(site.admin(finish).ok(), "first\nfirst\nset\nold\n");
    assert!(!started.exists(), "the job was restarted");
    eventually("the login covers the new file system", || site.user("ff fs ls /").code == 0);

    // A new image takes the name over, and its removal does not uncover the old one.
    site.admin(&format!("ff image import {new} train; ff fs stat /.firefly/images/names/train:latest")).ok();
    assert_eq!(site.admin("ff --json image ls").ok().matches("sha256:").count(), 2);
    site.admin("ff image rm train; ff run --image train true").fails(1, "no image train");
    site.admin("ff image rm $(basename shared/.firefly/images/*.json .json)").ok();
    assert_eq!(site.admin("ls shared/.firefly/images").ok(), "@nobody\nlock\nnames\n");
}

#[test]
fn a_login_needs_one_command_and_survives_a_failover() {
    let site = Site::new();
    let addresses = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];
    site.admin("ff init cluster 127.0.0.{1,2,3}=scheduler --port-base $BASE").ok();
    let mut machines = addresses.map(|address| site.start(address));
    eventually("the group is complete", || site.admin("ff store add").code == 0);
    let created = site.admin("ff token create nobody > token; cat token");
    assert!(created.out.starts_with("fft_") && created.out.lines().count() == 1);
    let printed = created.err.lines().last().unwrap().trim();
    assert!(printed.starts_with("ff login 127.0.0.1:") && !created.err.contains("fft_"), "{}", created.err);

    // The last digits identify the servers.
    site.user(&format!("sed 's/.\\{{8\\}}$/00000000/' token | {printed}")).fails(1, "cannot log in");
    site.user(&format!("cut -d_ -f1,2 token | {printed}")).fails(1, "the token lacks the key of its cluster");
    site.user(printed).fails(1, "no token was given");
    site.admin(&format!("{printed} < token")).fails(1, "already has a cluster's secret");
    assert_eq!(site.user("ls -A home").ok(), "");

    // The address of one scheduler is enough.
    site.admin("ff store transfer-leader scheduler 1").ok();
    assert!(
        site.user("ff login 127.0.0.1:$((BASE + 1)) < token").ok().starts_with("logged in as nobody until")
    );
    let token = site.dir.path().join("home/.local/state/firefly/token");
    assert_eq!(token.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    site.user("ff job submit --hold --name kept true").ok();
    machines[0].crash();
    eventually("the new leader answers", || site.user("ff squeue").out.contains("kept"));

    site.user("ff logout").ok();
    assert!(!token.exists() && !token.with_file_name("cluster.toml").exists());
}
