//! `ff cluster` on machines in namespaces.

use firefly_tests::eventually;
use firefly_tests::host::Host;
use firefly_tests::netns::Lab;
use serde_json::Value;
use std::fs;

const CREATE: &str = "ff cluster create --disks /mnt/disk1";

/// The join command in the output of `create` or `invite`.
pub(crate) fn command_in(output: &str) -> String {
    let line = output.lines().map(str::trim).find(|line| line.starts_with("ff cluster join "));
    line.unwrap_or_else(|| panic!("no join command in: {output}")).to_owned()
}

fn invite(host: &Host, options: &str) -> String {
    command_in(&host.run(&format!("ff cluster invite {options}")).ok())
}

pub(crate) fn ask(host: &Host, command: &str) -> Value {
    serde_json::from_str(&host.run(&format!("ff --json {command}")).ok()).unwrap()
}

fn names(host: &Host) -> Vec<String> {
    let machines = ask(host, "cluster ls")["machines"].take();
    let mut names: Vec<String> =
        machines.as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap().into()).collect();
    names.sort();
    names
}

/// Asserts that exactly the machines with these last address bytes vote in all three groups.
#[track_caller]
fn assert_members(host: &Host, machines: &[u32]) {
    let status = ask(host, "store status");
    for (role, port) in [("manager", 7404), ("scheduler", 7405), ("meta", 7406)] {
        let members = status
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["role"] == role && (it["state"] == "leads" || it["state"] == "stands by"));
        let mut addresses: Vec<&str> = members.map(|member| member["address"].as_str().unwrap()).collect();
        addresses.sort_unstable();
        let expected: Vec<String> = machines.iter().map(|n| format!("{}:{port}", Lab::address(*n))).collect();
        assert_eq!(addresses, expected, "{status}");
    }
}

/// Every file that a command may write, with its content.
fn fingerprint(host: &Host) -> String {
    host.run("find /etc/firefly /etc/fstab /var/lib/firefly /mnt/disk1 -type f -exec md5sum {} + 2>/dev/null | sort").ok()
}

/// Asserts that a command fails for this cause on a machine that runs nothing, and changes no file.
#[track_caller]
fn assert_refused(host: &Host, line: &str, cause: &str) {
    let before = fingerprint(host);
    host.run(line).fails(1, cause);
    assert_eq!(fingerprint(host), before, "{line}");
}

fn await_replicas(host: &Host, replicas: usize) {
    eventually("every chain has its replicas", || {
        let chains = host.run("ff fs chain ls").ok();
        ask(host, "fs replication")["replication"] == replicas
            && !chains.contains("syncing")
            && host.run("ff status --wait").code == 0
    });
}

#[test]
fn three_commands_make_a_replicated_cluster_and_bad_input_changes_nothing() {
    let Some(lab) = Lab::enter(&[2, 3, 4, 5]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let [first, second, third, compute] = [2, 3, 4, 5].map(|n| Host::install(&lab, n, scratch.path()));
    let blank = fingerprint(&first);
    first.run(&format!("{CREATE} --dry-run")).ok();
    assert_eq!(fingerprint(&first), blank);
    let join = command_in(&first.run(CREATE).ok());
    fs::write(first.path("/mnt/fs3/file"), "text").unwrap();

    let (address, token) = join.split_once(" --token ").unwrap();
    let (secret, server_key) = token.rsplit_once('_').unwrap();
    assert_refused(&second, &format!("{address} --token {secret}_{}", "12".repeat(32)), "another cluster");
    assert_refused(&second, &format!("{address} --token ffj_{}_{server_key}", "12".repeat(16)), "unknown");
    second.run(&join[..join.len() - 1]).fails(2, "incomplete");
    assert_refused(&second, &format!("{join} --name gpu2"), "--replace");
    let expiring = invite(&first, "--expires 1s");
    eventually("the invitation has expired", || {
        ask(&first, "cluster ls")["invitations"].as_array().unwrap().len() == 1
    });
    assert_refused(&second, &expiring, "expired");
    // To a new cluster, the first machine's disk is another cluster's.
    fs::copy(first.path("/mnt/disk1/disk"), second.path("/mnt/disk1/disk")).unwrap();
    assert_refused(&second, CREATE, "another cluster");
    assert_refused(&second, &format!("{join} --disks /mnt/disk1"), "disk n3 of gpu2");
    fs::remove_file(second.path("/mnt/disk1/disk")).unwrap();
    second.run(&format!("{join} --dry-run")).ok();
    assert_eq!(fingerprint(&second), blank);

    std::thread::scope(|scope| {
        scope.spawn(|| second.run(&format!("{join} --disks /mnt/disk1")).ok());
        scope.spawn(|| third.run(&format!("echo {token} | {address} --token -")).ok());
    });
    assert_members(&third, &[2, 3, 4]);
    assert_eq!(fs::read_to_string(third.path("/mnt/fs3/file")).unwrap(), "text");
    third.run(&join).ok();
    assert_eq!(fs::read_to_string(third.path("/etc/fstab")).unwrap().lines().count(), 2);
    third.run(CREATE).fails(1, "already belongs");
    assert_refused(&compute, &join, "used up");

    compute.run(&invite(&second, "--compute-only")).ok();
    let cluster_secret = fs::read_to_string(first.path("/etc/firefly/secret")).unwrap();
    assert_eq!(
        compute.run(&format!("grep -rl {} /etc/firefly /var/lib/firefly", cluster_secret.trim())).code,
        1
    );
    compute.run("ff cluster invite").fails(1, "secret");
    first.run("cd /mnt/fs3 && ff run -n 4 -- sh -c 'touch from-$(hostname)'").ok();
    assert!(first.path("/mnt/fs3/from-gpu5").exists());
    for host in [&first, &second, &third] {
        let log = fs::read_to_string(host.path("/var/lib/firefly/node.log")).unwrap();
        assert!(!log.contains(&secret[4..]) && !log.contains(cluster_secret.trim()));
    }
    compute.run("ff cluster leave").ok();
    assert_eq!(names(&first), ["gpu2", "gpu3", "gpu4"]);
    assert_eq!(fs::read_to_string(compute.path("/etc/fstab")).unwrap(), "# The original line.\n");
    assert!(!first.run("ff fs key ls").ok().contains("gpu5"));
}

#[test]
#[ignore = "slow"]
fn slow_two_machines_without_a_backup_lose_nothing_with_a_system_disk() {
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let [first, second] = [2, 3].map(|n| Host::install(&lab, n, scratch.path()));
    let created = first.run(CREATE).ok();
    assert!(created.contains("usable space:") && created.contains("with 1 replica of"), "{created}");
    let joined = second.run(&format!("{} --disks /mnt/disk1", command_in(&created))).ok();
    assert!(joined.contains("with 2 replicas of") && joined.contains("whole cluster waits"), "{joined}");
    assert_members(&first, &[2, 3]);

    // A periodic copy would lack these last changes.
    first.run("ff job submit --name last --nodes 2 -- true").ok();
    first.run("cd /mnt/fs3 && head -c 1M /dev/urandom > data && md5sum data > sums && sync data sums .").ok();
    drop(first);
    second.run("kill $(pgrep -f '^[^ ]*ff serve')").ok();
    eventually("the survivor has stopped", || second.run("pgrep -f '^[^ ]*ff serve'").code == 1);
    second.run("ff store recover /etc/firefly/node.toml --yes").ok();
    second.run("setsid -f ff serve --config /etc/firefly/node.toml >> /var/lib/firefly/node.log 2>&1").ok();
    let first = Host::install(&lab, 2, scratch.path());
    first.run(&format!("{} --replace", invite(&second, ""))).ok();
    assert_members(&first, &[2, 3]);
    first.run("cd /mnt/fs3 && md5sum -c sums").ok();
    assert!(first.run("ff job ls --all").ok().contains("last"));
}

#[test]
#[ignore = "waits for a rebuild"]
fn slow_one_of_three_machines_is_removed_after_its_loss() {
    let Some(lab) = Lab::enter(&[2, 3, 4]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let [first, second, third] = [2, 3, 4].map(|n| Host::install(&lab, n, scratch.path()));
    let join = command_in(&first.run(CREATE).ok());
    second.run(&join).ok();
    assert!(third.run(&join).ok().contains("with 3 replicas of"));
    await_replicas(&first, 3);
    drop(third);
    first.run("cd /mnt/fs3 && head -c 4M /dev/urandom > data && md5sum data > sums && sync data sums").ok();
    first.run("ff cluster remove gpu4").fails(1, "ff fs replication 2");
    first.run("ff fs replication 2 && ff cluster remove gpu4").ok();
    await_replicas(&first, 2);
    second.run("cd /mnt/fs3 && md5sum -c sums").ok();
}

#[test]
#[ignore = "moves data and memberships several times"]
fn slow_machines_are_replaced_and_leave_without_a_loss() {
    let Some(lab) = Lab::enter(&[2, 3, 4, 5]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let install = |n| Host::install(&lab, n, scratch.path());
    let [first, second, third] = [2, 3, 4].map(install);
    let join = command_in(&first.run(CREATE).ok());
    first.run("ff cluster leave").fails(1, "last machine");
    second.run(&join).ok();
    third.run(&join).ok();
    first.run("cd /mnt/fs3 && head -c 8M /dev/urandom > data && md5sum data > sums && sync data sums").ok();
    let verify = |host: &Host| host.run("cd /mnt/fs3 && md5sum -c sums").ok();
    await_replicas(&first, 3);
    second.run("ff cluster remove gpu2").fails(1, "still up");

    eventually("the first machine lists the other members", || {
        fs::read_to_string(first.path("/etc/firefly/cluster.toml")).unwrap().contains("10.77.0.4:7400")
    });

    // The first machine is reinstalled under a job, and its data disk survives.
    first.run("ff job submit -n 3 -- sh -c 'touch /run/started; sleep infinity'").ok();
    eventually("the job runs", || first.path("/run/started").exists());
    drop(first);
    let first = install(2);
    assert_refused(&first, CREATE, "--replace");
    let replace = invite(&second, "");
    assert_refused(&first, &replace, "--replace");
    assert!(!first.run(&format!("{replace} --replace")).ok().contains("still waits"));
    eventually("the job has restarted", || first.path("/run/started").exists());
    first.run("ff job stop j1").ok();
    assert_members(&second, &[2, 3, 4]);
    assert_eq!(ask(&first, "cluster ls")["machines"][2]["disks"][0]["node"], 3);
    assert_eq!(names(&first), ["gpu2", "gpu3", "gpu4"]);
    verify(&first);
    await_replicas(&first, 3);

    // This one loses its data too, and somebody restores its configuration.
    let saved = scratch.path().join("saved.tar").display().to_string();
    second.run(&format!("tar -C / -cf {saved} etc/firefly")).ok();
    drop(second);
    let second = install(3);
    second.run(&format!("tar -C / -xf {saved}")).ok();
    assert_refused(&second, &invite(&third, ""), "--replace");
    second.run(&format!("{} --replace", invite(&third, ""))).ok();
    await_replicas(&first, 3);
    verify(&second);

    // A standby takes the place of a member that is gone.
    let fourth = install(5);
    fourth.run(&invite(&first, "")).ok();
    assert_members(&fourth, &[2, 3, 4]);
    drop(third);
    first.run("ff cluster remove gpu4").ok();
    assert_members(&first, &[2, 3, 5]);

    first.run("ff cluster leave").fails(1, "ff fs replication 2");
    first.run("ff fs replication 2 --wait && ff cluster leave").ok();
    assert_members(&second, &[3, 5]);
    second.run("ff cluster leave").fails(1, "ff fs replication 1");
    first.run(&format!("{} --disks /mnt/disk1", invite(&second, ""))).ok();
    assert_members(&first, &[2, 3, 5]);
    verify(&first);
}

#[test]
#[ignore = "starts two clusters"]
fn slow_the_other_part_is_added_while_a_job_runs() {
    let Some(lab) = Lab::enter(&[2, 3, 4]) else { return };
    for (only, other) in [("scheduler", "fs3"), ("fs3", "scheduler")] {
        let scratch = tempfile::tempdir().unwrap();
        let hosts = [2, 3, 4].map(|n| Host::install(&lab, n, scratch.path()));
        let join = command_in(&hosts[0].run(&format!("ff cluster create --only {only}")).ok());
        hosts[1..].iter().for_each(|host| drop(host.run(&join).ok()));
        if only == "scheduler" {
            hosts[0].run("ff job submit -n 3 -- sh -c 'echo started >> /run/starts; sleep infinity'").ok();
            eventually("the job runs", || hosts.iter().all(|host| host.path("/run/starts").exists()));
        }
        for n in [1, 0, 2] {
            hosts[n].run(&format!("ff cluster enable {other}")).ok();
        }
        assert_members(&hosts[0], &[2, 3, 4]);
        if only == "scheduler" {
            assert!(hosts[0].run("ff job ls").ok().contains("running"));
            assert_eq!(fs::read_to_string(hosts[1].path("/run/starts")).unwrap(), "started\n");
            hosts[0].run("ff job stop j1").ok();
        }
        hosts[2].run("ff cluster enable fs3 --disks /mnt/disk1").ok();
        hosts[0].run("cd /mnt/fs3 && ff run -n 3 -- sh -c 'touch $(hostname)'").ok();
        assert!(hosts[0].path("/mnt/fs3/gpu4").exists());
    }
}

/// Kills a command at each change of a file, and at more and more of its waits, until it succeeds.
fn kill_at_every_step(host: &Host, line: &str) {
    let phase = || {
        let journal = fs::read_to_string(host.path("/etc/firefly/machine.toml")).unwrap_or_default();
        journal.lines().find(|line| line.starts_with("phase")).unwrap_or("configuring").to_owned()
    };
    let (mut nth, mut kills) = (1, 0);
    loop {
        let before = phase();
        let writes_files = before.contains("configuring") || before.contains("removed");
        let calls = if writes_files {
            &[libc::SYS_fsync, libc::SYS_unlinkat][..]
        } else {
            &[libc::SYS_fsync, libc::SYS_futex]
        };
        if !host.run_until_call(line, calls, nth) {
            break;
        }
        kills += 1;
        nth = if phase() != before { 1 } else { nth + 1 + if writes_files { 0 } else { nth / 4 } };
    }
    assert!(kills > 4, "{line} was killed only {kills} times");
}

#[test]
#[ignore = "runs each command dozens of times"]
fn slow_commands_that_are_killed_at_every_step_succeed_when_repeated() {
    let Some(lab) = Lab::enter(&[2, 3, 4, 5]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let [first, second, third, compute] = [2, 3, 4, 5].map(|n| Host::install(&lab, n, scratch.path()));
    kill_at_every_step(&first, CREATE);
    fs::write(first.path("/mnt/fs3/file"), "text").unwrap();
    let join = invite(&first, "--machines 2");
    kill_at_every_step(&second, &join);
    kill_at_every_step(&third, &join);
    kill_at_every_step(&compute, &invite(&first, "--compute-only"));
    assert_eq!(names(&first), ["gpu2", "gpu3", "gpu4", "gpu5"]);
    assert_members(&first, &[2, 3, 4]);
    assert_eq!(ask(&first, "fs disk ls").as_array().unwrap().len(), 3);

    kill_at_every_step(&compute, "ff cluster leave");
    first.run("ff fs replication 2 --wait").ok();
    kill_at_every_step(&first, "ff cluster leave");
    assert_eq!(names(&second), ["gpu3", "gpu4"]);
    assert_members(&second, &[3, 4]);
    first.run(&format!("{} --disks /mnt/disk1", invite(&second, ""))).ok();
    assert_eq!(fs::read_to_string(first.path("/mnt/fs3/file")).unwrap(), "text");
}
