//! Health checks and startup of compute nodes.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually, ff, ran};
use serde_json::Value;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text:?}"))
}

#[test]
fn nodes_are_validated_and_one_whose_own_check_fails_gets_no_jobs() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 2, ..Shape::default() });
    // The plug-in runs as nobody.
    fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o755)).unwrap();
    let (plugins, broken) = (cluster.dir().join("plugins"), cluster.dir().join("broken"));
    fs::create_dir(&plugins).unwrap();
    let script = format!("#!/bin/sh\n[ ! -e {} ] || {{ echo 'fan 3 stands'; exit 2; }}\n", broken.display());
    fs::write(plugins.join("fan"), script).unwrap();
    fs::set_permissions(plugins.join("fan"), fs::Permissions::from_mode(0o755)).unwrap();
    cluster.configure("agent-1", |config| {
        let checks = &mut config.agent.as_mut().unwrap().checks;
        (checks.plugins, checks.interval_ms) = (Some(plugins), 100);
    });
    cluster.up();
    let nodes = || json(&cluster.ff(&["--json", "node", "ls"]).ok());
    let states = || [0, 1].map(|at| nodes()[at]["state"].as_str().unwrap_or_default().to_owned());
    eventually("both are ready", || states() == ["ready", "ready"]);

    let validate = |more: &[&str]| {
        let amounts = ["--json", "node", "validate", "--memory", "16MiB", "--disk", "1MiB"];
        cluster.ff(&[&amounts, more].concat())
    };
    let found = json(&validate(&[]).ok());
    let rows: Vec<&Value> = found.as_array().unwrap().iter().collect();
    let parts: Vec<&str> = rows.iter().map(|row| row["part"].as_str().unwrap()).collect();
    let each = ["cpu", "memory", "disk", "gpu"];
    assert_eq!(parts, [&each[..], &each, &["collective"]].concat(), "{found:#}");
    assert_eq!(rows[8]["nodes"], serde_json::json!(["n1", "n2"]));

    fs::write(&broken, "").unwrap();
    eventually("n1 is cordoned", || states() == ["cordoned", "ready"]);
    assert_eq!(nodes()[0]["reason"], "the check site/fan failed: fan 3 stands");
    // A cordoned node can be validated, and stays cordoned while its check fails.
    let printed = validate(&["n1"]);
    assert!(printed.code == 0 && printed.err.contains("passed but stays cordoned"), "{printed:?}");
    assert_eq!(states(), ["cordoned", "ready"]);
    fs::remove_file(&broken).unwrap();
    eventually("n1 is back", || states() == ["ready", "ready"]);

    // A failed disk test cordons the node, and `ff node ls` shows the reason.
    let failed = validate(&["--dir", "/no/such/folder", "n2"]);
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(nodes()[1]["reason"].as_str().unwrap().contains("/no/such/folder"), "{:#}", nodes());
    assert_eq!(states(), ["ready", "cordoned"]);
    validate(&["n2"]).ok();
    assert_eq!(states(), ["ready", "ready"]);
}

#[test]
fn a_node_that_has_just_started_gets_no_job_before_its_mount_is_there() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    let (state, dir) = (cluster.local.state(), cluster.dir());
    let (data, fstab, log) = (dir.join("data"), dir.join("fstab"), dir.join("agent.log"));
    fs::create_dir(&data).unwrap();
    fs::write(&fstab, format!("{} {} fs3 _netdev,nofail 0 0\n", state.display(), data.display())).unwrap();
    fs::rename(state.join("conf/agent-1.toml"), state.join("conf/agent")).unwrap();
    cluster.ff(&["up"]).ok();
    cluster.ff(&["fs", "put", fstab.to_str().unwrap(), "/input"]).ok();
    let job = cluster.ff(&["run", "-d", "-w", data.to_str().unwrap(), "--", "cat", "input"]).ok();
    let job = || json(&cluster.ff(&["--json", "job", "status", job.trim()]).ok())["state"].clone();

    // The agent gets its own mount namespace with this fstab.
    let boot = "mount --bind \"$1\" /etc/fstab && exec timeout 300 \"$0\" serve --config conf/agent";
    let mut agent = Command::new("unshare");
    agent.args(["--mount", "sh", "-c", boot]).arg(ff()).arg(&fstab).current_dir(state);
    let mut agent = agent.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let waits = || fs::read_to_string(&log).unwrap().contains("accepts no jobs until");
    eventually("the agent logs that it waits for the mount", || waits() || job() != "pending");
    assert_eq!(job(), "pending");
    let there = |what: &str| {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &agent.id().to_string()]).arg(ff()).arg("--state").arg(state);
        command.args(["fs", what]).arg(&data);
        ran(command).ok()
    };
    there("mount");
    eventually("the job has ended", || job() == "succeeded" || job() == "failed");
    there("umount");
    // SAFETY: kill takes no pointers; the child is not reaped yet.
    unsafe { libc::kill(agent.id() as i32, libc::SIGTERM) };
    agent.wait().unwrap();
    assert_eq!(job(), "succeeded");
}

#[test]
fn when_ff_up_returns_a_job_can_name_a_node_whose_agent_was_slow() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut scheduler = proxy.local_addr().unwrap().to_string();
    cluster.configure("agent-2", |config| {
        std::mem::swap(&mut config.agent.as_mut().unwrap().scheduler, &mut scheduler);
    });
    std::thread::spawn(move || {
        // The agent's first call gets no answer.
        let _first = proxy.accept().unwrap();
        for agent in proxy.incoming() {
            let (agent, Ok(scheduler)) = (agent.unwrap(), TcpStream::connect(&scheduler)) else { return };
            for (from, to) in [(&agent, &scheduler), (&scheduler, &agent)] {
                let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    cluster.ff(&["up"]).ok();
    cluster.ff(&["run", "--on", "n2", "--", "true"]).ok();
}
