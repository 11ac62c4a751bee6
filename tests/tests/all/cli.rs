//! The command line's doors: every wrong input gets one clear sentence and the documented exit
//! code (1 failed, 2 wrong usage), and changes nothing.

use firefly_context::process::start_ticks;
use firefly_local::Shape;
use firefly_tests::{Cluster, eventually, ff, ran};
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

fn bare(args: &[&str]) -> Command {
    let mut command = Command::new(ff());
    command.args(args);
    command
}

#[test]
fn without_a_cluster_every_command_says_how_to_start_one() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().to_str().unwrap();
    for args in [
        vec!["status"],
        vec!["fs", "ls", "/"],
        vec!["job", "ls"],
        vec!["node", "ls"],
        vec!["run", "--", "true"],
    ] {
        let mut all = vec!["--state", state];
        all.extend(args);
        ran(bare(&all)).fails(1, "ff up");
    }
}

#[test]
fn wrong_usage_is_exit_code_2() {
    for args in [
        vec!["frobnicate"],
        vec!["up", "--agents", "0"],
        vec!["up", "--port-base", "99999"],
        vec!["run"],
        vec!["run", "-n", "0", "--", "true"],
        vec!["run", "-n", "-1", "--", "true"],
        vec!["job", "status"],
        vec!["fs", "put", "one-argument"],
        vec!["completion", "tcsh"],
    ] {
        let run = ran(bare(&args));
        assert_eq!(run.code, 2, "{args:?}: {run:?}");
        assert!(!run.err.contains("panicked"), "{args:?}: {}", run.err);
    }
}

#[test]
fn help_completion_and_man_pages_exist() {
    let dir = tempfile::tempdir().unwrap();
    let help = ran(bare(&["--help"])).ok();
    // A command starts its line, indented by two spaces. The same word may occur in any description.
    let listed: Vec<&str> =
        help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    for command in ["quickstart", "up", "down", "status", "fs", "run", "job", "node", "dashboard"] {
        assert!(listed.contains(&command), "{command} is not listed in:\n{help}");
    }
    ran(bare(&["page"])).fails(2, "unrecognized subcommand");
    assert!(["shim", "native-train", "supervise"].iter().all(|internal| !help.contains(internal)), "{help}");
    for shell in ["bash", "zsh", "fish"] {
        assert!(ran(bare(&["completion", shell])).ok().contains("quickstart"));
    }
    ran(bare(&["man", dir.path().to_str().unwrap()])).ok();
    assert!(dir.path().join("ff-quickstart.1").exists());
}

#[test]
fn every_door_refuses_bad_input_with_a_sentence() {
    let cluster = Cluster::start();
    let long = "n".repeat(256);
    let long_path = format!("/{long}");
    let cases: [(&[&str], i32, &str); 12] = [
        (&["job", "status", "j999"], 1, "999"),
        (&["job", "stop", "nobody"], 1, "nobody"),
        (&["job", "logs", "j999"], 1, "999"),
        (&["job", "why", "j999"], 1, "999"),
        (&["node", "cordon", "77"], 1, "77"),
        (&["fs", "ls", "/missing"], 1, "missing"),
        (&["fs", "stat", "/missing"], 1, "missing"),
        (&["fs", "get", "/missing", "/tmp/never-written"], 1, "missing"),
        (&["fs", "put", "/nonexistent-local-file", "/x"], 1, "nonexistent-local-file"),
        (&["fs", "rm", "/missing"], 1, "missing"),
        (&["fs", "put", "/etc/hostname", &long_path], 1, "name"),
        (&["fs", "mount", "/etc/hostname"], 1, "hostname"),
    ];
    for (args, code, what) in cases {
        let run = cluster.ff(args);
        assert_eq!(run.code, code, "{args:?}: {run:?}");
        assert!(run.err.to_lowercase().contains(what), "{args:?}: {what:?} is not in {}", run.err);
        assert!(!run.err.contains("panicked"), "{args:?}: {}", run.err);
    }
    assert!(!std::path::Path::new("/tmp/never-written").exists());
    // The path is named, and once.
    for (run, path) in [
        (cluster.ff(&["fs", "ls", "/missing"]), "missing"),
        (ran(bare(&["--state", "/proc/state", "up"])), "/proc/state"),
    ] {
        assert_eq!(run.err.matches(path).count(), 1, "{run:?}");
    }
    assert!(cluster.ff(&["--json", "fs", "ls", "/"]).ok().trim_start().starts_with(['[', '{']));
    // Programs are told in JSON, too.
    for (args, code, what) in [(&["job", "status", "j999"][..], 1, "j999"), (&["job", "status"], 2, "<JOB>")]
    {
        let run = cluster.ff(&[&["--json"], args].concat());
        let told: serde_json::Value =
            serde_json::from_str(&run.err).unwrap_or_else(|e| panic!("{e}: {run:?}"));
        assert!(told["exit_code"] == code && told["error"].as_str().unwrap().contains(what), "{told}");
    }
}

#[test]
fn a_stranger_with_the_wrong_secret_is_refused() {
    let cluster = Cluster::start();
    let other = cluster.dir().join("stranger");
    std::fs::create_dir(&other).unwrap();
    std::fs::copy(cluster.local.state().join("cluster.toml"), other.join("cluster.toml")).unwrap();
    std::fs::write(other.join("secret"), format!("{}\n", "ab".repeat(32))).unwrap();
    let state = other.to_str().unwrap();
    for args in [["fs", "ls", "/"].as_slice(), &["job", "ls"], &["node", "ls"], &["run", "--", "true"]] {
        let mut all = vec!["--state", state];
        all.extend(args);
        let run = ran(bare(&all));
        assert_eq!(run.code, 1, "{args:?}: {run:?}");
        assert!(run.err.contains("token") || run.err.contains("secret"), "{args:?}: {}", run.err);
    }
}

/// What it stored would carry the wrong identity, and nobody could read it after a correction.
#[test]
fn a_server_that_was_told_another_clusters_identity_does_not_serve() {
    let cluster = Cluster::start();
    let state = cluster.local.state();
    let id = cluster.local.context().unwrap().cluster.cluster_id;
    let text = std::fs::read_to_string(state.join("conf/storage-3.toml")).unwrap();
    let text = text
        .replace(&id, &"0".repeat(32))
        .replace("storage-3", "storage-9")
        .replace("node_id = 3", "node_id = 9");
    std::fs::write(state.join("wrong.toml"), text).unwrap();
    let mut serve = bare(&["serve", "--config", "wrong.toml"]);
    serve.current_dir(state);
    ran(serve).fails(1, "`cluster_id` is 00000000");
}

/// Whatever else fills the disk with the logs: the ranks of a node depend on its agent.
#[test]
fn a_role_goes_on_though_its_log_cannot_be_written() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let ready = cluster.dir().join("ready");
    let mut agent = bare(&["serve", "--config", "conf/agent-1.toml", "--ready-file"]);
    agent.arg(&ready).current_dir(cluster.local.state()).stdout(full.try_clone().unwrap()).stderr(full);
    let mut agent = agent.spawn().unwrap();
    eventually("it serves", || ready.exists());
    // SAFETY: kill takes no pointers; the child is not reaped yet.
    unsafe { libc::kill(agent.id() as i32, libc::SIGTERM) };
    assert!(agent.wait().unwrap().success());
}

#[test]
fn a_closed_pipe_ends_a_command_quietly_and_never_its_work() {
    let cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    let unread = |args: &[&str]| {
        let (_, pipe) = std::io::pipe().unwrap();
        let ended = bare(args).env("FIREFLY_STATE", cluster.local.state()).stdout(pipe).output().unwrap();
        (ended.status, String::from_utf8(ended.stderr).unwrap())
    };
    assert!(unread(&["up"]).0.success());
    // At once, too, all is well.
    cluster.ff(&["status"]).ok();
    let file = cluster.dir().join("long.out");
    let (ended, said) =
        unread(&["run", "--name", "long", "-o", file.to_str().unwrap(), "--", "seq", "200000"]);
    assert!(
        ended.success()
            && said.contains("j1 succeeded")
            && !said.contains("does not answer")
            && !said.contains("cannot reach"),
        "{said}"
    );
    assert!(unread(&["fs", "put", "/etc/hostname", "/file"]).0.success());
    for line in [
        "status",
        "fs ls /",
        "fs cat /file",
        "fs chain show 1",
        "job logs long",
        "--json job ls",
        "squeue -i 1",
    ] {
        let (ended, said) = unread(&line.split(' ').collect::<Vec<_>>());
        let is_about_job = |line: &str| line.starts_with("-- attempt");
        assert!(
            ended.signal() == Some(libc::SIGPIPE) && said.lines().all(is_about_job),
            "{line}: {ended}, {said}"
        );
    }
}

#[test]
fn an_error_that_nobody_can_be_told_is_still_told_by_the_exit_code() {
    for args in [&["--state", "/nowhere", "status"][..], &["frobnicate", "--json"]] {
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let wanted = ran(bare(args)).code;
        assert_eq!(bare(args).stderr(full).status().unwrap().code(), Some(wanted), "{args:?}");
    }
}

#[test]
fn up_again_brings_back_what_was_ended_and_down_ends_all() {
    let cluster = Cluster::start();
    cluster.ff(&["status"]).ok();
    let before = cluster.local.running("meta").unwrap();
    assert!(cluster.local.kill_role("meta").unwrap());
    cluster.ff(&["status"]).fails(1, "ff up");
    let up = cluster.ff(&["up", "--port-base", "7400", "--agents", "3"]);
    assert!(up.code == 0 && up.err.contains("ignoring --port-base, --agents"), "{up:?}");
    assert_ne!(cluster.local.running("meta").unwrap().pid, before.pid);
    // All nodes are known, so nobody waits for one that is never to come.
    cluster.ff(&["run", "--gpus", "60", "--", "true"]).fails(2, "no node has 60 GPUs");
    let rank = cluster.dir().join("rank");
    let script = format!("echo $$ > {0}.new; mv {0}.new {0}; exec sleep 1000", rank.display());
    cluster.ff(&["run", "-d", "--", "sh", "-c", &script]).ok();
    eventually("the rank runs", || rank.exists());
    let pid = std::fs::read_to_string(&rank).unwrap().trim().parse().unwrap();
    let down = cluster.ff(&["down"]).ok();
    assert!(down.contains("manager"), "{down}");
    assert!(start_ticks(pid).is_none(), "a rank outlived `ff down`");
    for role in cluster.local.roles().unwrap() {
        assert!(cluster.local.running(&role).is_none(), "{role} still runs");
    }
    assert!(cluster.ff(&["down"]).ok().contains("nothing was running"));
    for command in [["fs", "ls"], ["fs", "workers"], ["job", "ls"]] {
        cluster.ff(&command).fails(1, "cannot reach the");
    }
}

/// libibverbs is looked up at run time, so that one binary starts on machines with and without it.
#[test]
fn no_binary_is_linked_against_the_rdma_libraries() {
    let library = ff().with_file_name("libffreduce.so");
    assert!(library.exists(), "{} is not built: run `cargo build --workspace`", library.display());
    for file in [ff(), library] {
        let mut command = Command::new("readelf");
        command.arg("--dynamic").arg("--wide").arg(&file);
        let table = ran(command).ok();
        let needed: Vec<&str> = table.lines().filter(|line| line.contains("(NEEDED)")).collect();
        // The control: what is linked shows.
        assert!(needed.iter().any(|line| line.contains("libc.so.6")), "{table}");
        for line in needed {
            assert!(!line.contains("ibverbs") && !line.contains("rdmacm"), "{}: {line}", file.display());
        }
    }
}

#[test]
fn status_says_which_transport_is_used_and_why_not_rdma() {
    let cluster = Cluster::start();
    let status = |transport: &str, devices: Option<&str>| {
        let mut command = bare(&["--json", "status", "--state"]);
        command.arg(cluster.local.state()).env("FIREFLY_TRANSPORT", transport);
        devices.map(|devices| command.env("FIREFLY_RDMA_DEVICES", devices));
        ran(command)
    };
    let told: serde_json::Value = serde_json::from_str(&status("tcp", None).ok()).unwrap();
    let network = &told["network"];
    assert_eq!(network["here"]["why_not"], "TCP was asked for", "{network:#}");
    let servers = network["servers"].as_array().unwrap();
    assert_eq!(servers.len(), 4, "{network:#}");
    for server in servers {
        assert_eq!(server["from_here"]["connections"][0]["transport"], "tcp", "{server:#}");
        assert_eq!(server["there"]["fabric"]["transport"], "auto", "{server:#}");
    }
    // Options that mean nothing are refused, not passed over.
    status("udp", None).fails(1, "auto, tcp or rdma");
    let files = |transport: &str| {
        let mut command = bare(&["fs", "ls", "/", "--state"]);
        command.arg(cluster.local.state()).env("FIREFLY_TRANSPORT", transport);
        ran(command)
    };
    files("udp").fails(1, "auto, tcp or rdma");
    files("tcp").ok();
}

#[test]
fn collectives_are_measured_and_examined_without_a_cluster() {
    let mut perf =
        bare(&["--json", "reduce", "perf", "-b", "1K", "-e", "4K", "-f", "4", "-n", "5", "-g", "3"]);
    perf.env("FIREFLY_BIND_ADDR", "127.0.0.1");
    let told = ran(perf).ok();
    assert!(told.contains("4096"), "{told}");
    let told = ran(bare(&["--json", "reduce", "doctor", "--ranks", "3", "--network", "--mib", "1"])).ok();
    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    assert_eq!(told["ranks"][2].as_str().unwrap().rsplit(", ").next(), Some("lo 127.0.0.1"), "{told:#}");
    assert_eq!(told["pairs"].as_array().unwrap().len(), 3, "{told:#}");
    let table = ran(bare(&["reduce", "doctor", "--mib", "1"])).ok();
    assert!(table.contains("0 - 1") && table.contains("shm"), "{table}");
}

#[test]
fn a_url_is_never_taken_for_a_local_path() {
    let dir = tempfile::tempdir().unwrap();
    for line in [
        "fs get -r /model s3://bucket/model",
        "fs get /model fs3://copy",
        "fs put https://example.org/a /a",
        "sim gen -o gs://bucket/jobs.csv",
        "run -w fs3://project true",
        "run -o s3://bucket/log true",
    ] {
        let mut command = bare(&Vec::from_iter(line.split(' ')));
        command.current_dir(&dir);
        ran(command).fails(2, "cannot use the URL");
    }
}

#[test]
fn a_huge_input_file_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len((1 << 30) + 1).unwrap();
    for line in [
        "job submit -f",
        "job policy --check",
        "sbatch",
        "serve --config",
        "sim replay --jobs",
        "sim replay --nodes",
        "sim replay --policy",
    ] {
        let words = Vec::from_iter(line.split(' ').chain(file.path().to_str()));
        ran(bare(&words)).fails(2, "exceeds the size limit");
    }
}

#[test]
fn a_workload_is_written_replayed_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (jobs, page, plots) = (file("jobs.csv"), file("report.html"), file("plots"));
    ran(bare(&["sim", "gen", "--cluster", "20", "--days", "1", "-o", &jobs])).ok();
    let replay =
        ["sim", "replay", "--cluster", "20", "--jobs", &jobs, "--warm-up", "0.2d", "--window", "0.8d"];
    let mut all = replay.to_vec();
    all.extend(["--policies", "easy,ours", "--html", &page, "--svg", &plots]);
    let table = ran(bare(&all)).ok();
    assert!(table.contains("EASY backfill") && table.contains("Firefly") && table.contains(&page), "{table}");
    assert!(std::fs::read_to_string(&page).unwrap().contains("<svg"));
    assert!(std::fs::read_dir(&plots).unwrap().count() > 2);
    ran(bare(&replay[..6])).fails(2, "no job is submitted in the window from day 2.00 to day 9.00: shorten");
    std::fs::write(file("nodes.csv"), "group,gpus,cores,memory_mib\na100,8,128,1048576\n").unwrap();
    let grouped = ["sim", "replay", "--nodes", &file("nodes.csv"), "--jobs", &jobs, "--standbys", "2"];
    ran(bare(&grouped)).fails(2, "all nodes have a group");
    // A line that is no job is named.
    let mut text = std::fs::read_to_string(&jobs).unwrap();
    let lines = text.lines().count();
    text.push_str("what,is,this\n");
    std::fs::write(&jobs, text).unwrap();
    ran(bare(&replay)).fails(1, &format!("line {}", lines + 1));
}
