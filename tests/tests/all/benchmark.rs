//! `ff fs bench --cluster` on real clusters.

use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::Lab;
use firefly_tests::{Cluster, eventually, ff, observe, ran};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};

const WORKLOADS: [&str; 3] = ["write", "read", "small_read"];

fn arguments<'a>(report: &'a Path, more: &[&'a str]) -> Vec<&'a str> {
    let report = report.to_str().unwrap();
    [&["fs", "bench", "--cluster", "--size", "16MiB", "--report", report], more].concat()
}

fn read(report: &Path) -> Value {
    serde_json::from_slice(&fs::read(report).unwrap()).unwrap()
}

fn list<'a>(report: &'a Value, pointer: &str) -> &'a [Value] {
    report.pointer(pointer).and_then(Value::as_array).unwrap_or_else(|| panic!("no {pointer}: {report:#}"))
}

fn is_measured(part: &Value) -> bool {
    WORKLOADS.iter().all(|workload| part["rates"][workload].as_f64().is_some_and(|rate| rate > 0.0))
}

fn parsed(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json"], args].concat()).ok()).unwrap()
}

fn used_bytes(cluster: &Cluster) -> u64 {
    let targets = parsed(cluster, &["fs", "target", "ls"]);
    list(&targets, "").iter().map(|target| target["used_bytes"].as_u64().unwrap()).sum()
}

fn assert_nothing_remains(cluster: &Cluster) {
    assert!(!cluster.ff(&["fs", "ls", "/"]).ok().contains("bench"));
    eventually("the jobs have ended", || {
        let jobs = observe(parsed(cluster, &["job", "ls"]));
        let mut own = list(&jobs, "").iter().filter(|job| job["name"] == "fs-bench").peekable();
        assert!(own.peek().is_some(), "{jobs:#}");
        own.all(|job| ["succeeded", "stopped"].iter().any(|state| job["state"] == *state))
    });
    eventually("the test files are freed", || observe(used_bytes(cluster)) < 1 << 20);
}

#[test]
#[ignore = "slow"]
fn slow_two_nodes_are_compared_with_the_disk_and_nothing_remains() {
    let cluster = Cluster::start();
    let file = cluster.dir().join("report.json");
    cluster.ff(&["fs", "trash", "on", "/"]).ok();
    cluster.ff(&arguments(&file, &["--seconds", "31"])).fails(2, "at most 30");
    cluster.ff(&arguments(&file, &["--nodes", "n9"])).fails(2, "no node n9");
    cluster.ff(&arguments(&file, &["--nodes", "nope"])).fails(2, "no node has the ID or host name");
    cluster.ff(&arguments(&file, &["--seconds", "0"])).fails(2, "a whole number of seconds, from 1");
    cluster.ff(&arguments(cluster.dir(), &[])).fails(1, "is a directory; name a file");

    let report = parsed(&cluster, &arguments(&file, &["--seconds", "1"]));
    assert_eq!(report, read(&file));
    assert_eq!(report["complete"], true);
    // The three storage servers share one file system.
    let [disks, clients] = ["/measurements/disks", "/measurements/clients"].map(|parts| list(&report, parts));
    assert_eq!((disks.len(), clients.len()), (1, 2), "{report:#}");
    assert!(disks.iter().chain(clients).all(is_measured), "{report:#}");
    for row in list(&report, "/verdict/workloads") {
        assert!(row["fs3"].is_f64() && row["network"].is_null(), "{row}");
    }
    let secret = fs::read_to_string(cluster.local.state().join("secret")).unwrap();
    assert!(!report.to_string().contains(secret.trim()));
    assert!(!cluster.ff(&["fs", "trash", "ls", "/"]).ok().contains("bench"));
    assert_nothing_remains(&cluster);
}

/// A benchmark whose clients have started to write.
struct Writing(Child, BufReader<ChildStderr>);

impl Writing {
    fn start(cluster: &Cluster, report: &Path) -> Self {
        let mut command = Command::new(ff());
        command.arg("--state").arg(cluster.local.state()).args(arguments(report, &["--seconds", "2"]));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(child.stderr.take().unwrap());
        assert!(log.by_ref().lines().any(|line| line.unwrap().contains("measuring fs3")));
        eventually("data are stored", || used_bytes(cluster) >= 1 << 20);
        Self(child, log)
    }

    fn signal(&self, signal: i32) {
        // SAFETY: kill takes no pointers; the child is not reaped yet.
        assert_eq!(unsafe { libc::kill(self.0.id() as i32, signal) }, 0);
    }

    fn end(mut self) -> (Option<i32>, String) {
        let log = std::io::read_to_string(self.1).unwrap();
        (self.0.wait().unwrap().code(), log)
    }
}

#[test]
#[ignore = "runs two benchmarks"]
fn slow_a_server_that_fails_during_the_run_is_reported() {
    let cluster = Cluster::start();
    let file = cluster.dir().join("report.json");
    let degraded_chains = || read(&file)["measurements"]["degraded_chains"].as_u64().unwrap();
    cluster.ff(&arguments(&file, &["--seconds", "1"])).ok();
    assert_eq!(degraded_chains(), 0);
    assert_nothing_remains(&cluster);

    let running = Writing::start(&cluster, &file);
    // The command must not finish before the manager has noticed the failure.
    running.signal(libc::SIGSTOP);
    assert!(cluster.local.kill_role("storage-3").unwrap());
    eventually("a target is offline", || cluster.ff(&["fs", "target", "ls"]).ok().contains("offline"));
    running.signal(libc::SIGCONT);
    let (_, log) = running.end();
    assert!(degraded_chains() > 0, "{log}");
}

#[test]
#[ignore = "runs five benchmarks"]
fn slow_interruptions_suspension_and_busy_nodes_leave_nothing() {
    let cluster = Cluster::start();
    let file = cluster.dir().join("report.json");
    for (signal, code) in [(libc::SIGINT, Some(1)), (libc::SIGKILL, None)] {
        let running = Writing::start(&cluster, &file);
        running.signal(signal);
        assert_eq!(running.end().0, code);
        assert!(!file.exists());
        assert_nothing_remains(&cluster);
    }

    let occupy = |node: &str| {
        let job = cluster.ff(&["job", "submit", "--exclusive", "--on", node, "--", "sleep", "600"]).ok();
        let id = job.split_whitespace().find(|word| word.starts_with('j')).unwrap();
        eventually("the job has the node", || {
            observe(parsed(&cluster, &["job", "status", id]))["state"] == "running"
        });
    };
    let running = Writing::start(&cluster, &file);
    // The command must not finish before the suspension.
    running.signal(libc::SIGSTOP);
    // Each of the two earlier runs had two jobs, so this one is the client on n1.
    cluster.ff(&["job", "suspend", "j5"]).ok();
    occupy("n1");
    running.signal(libc::SIGCONT);
    let (code, log) = running.end();
    assert!(code == Some(1) && log.contains("incomplete"), "{log}");
    let report = read(&file);
    assert!(list(&report, "/measurements/failures")[0].as_str().unwrap().contains("on n1"), "{report:#}");
    assert_eq!(list(&report, "/measurements/clients").iter().filter(|client| is_measured(client)).count(), 1);
    assert_nothing_remains(&cluster);

    let quick = ["--seconds", "1", "--wait", "3s"];
    let output = cluster.ff(&arguments(&file, &quick)).ok();
    assert!(output.contains("skipped: node n1") && output.contains("fs3 with 1 client"), "{output}");
    cluster.ff(&arguments(&file, &["--wait", "0s", "--nodes", "n1"])).fails(1, "it is busy");
    occupy("n2");
    assert!(cluster.ff(&arguments(&file, &quick)).ok().contains("this machine was the only client"));
    assert!(is_measured(&list(&read(&file), "/measurements/clients")[0]));
    assert_nothing_remains(&cluster);
}

#[test]
#[ignore = "starts four machines"]
fn slow_a_throttled_link_of_a_storage_server_without_an_agent_is_named() {
    const MBIT: u32 = 20;
    let machines =
        [(2, "=manager,meta,scheduler,storage"), (3, "=storage"), (4, "=storage,agent"), (5, "=agent")];
    let Some(lab) = Lab::enter(&machines.map(|(n, _)| n)) else { return };
    let dir = tempfile::tempdir().unwrap();
    let (generated, file) = (dir.path().join("cluster"), dir.path().join("report.json"));
    let mut init = Command::new(ff());
    init.arg("init").arg(&generated).args(machines.map(|(n, roles)| Lab::address(n) + roles));
    ran(init).ok();
    let mut running = machines.map(|(n, _)| {
        let program = lab.wrapper(n, &ff(), dir.path());
        Machine::start(&Lab::address(n), &generated, &dir.path().join(n.to_string()), &program)
    });
    let command = |args: &[&str]| run(&ff(), &generated, args);
    eventually("the cluster is up", || observe(command(&["status", "--wait"])).code == 0);
    eventually("both agents are ready", || command(&["node", "ls"]).ok().matches("ready").count() == 2);
    lab.throttle(3, MBIT);

    command(&arguments(&file, &["--seconds", "2"])).ok();
    let (report, slow) = (read(&file), Lab::address(3));
    let machines = list(&report, "/measurements/machines");
    let at = machines.iter().position(|machine| machine["name"] == slow).unwrap();
    let mbit = report["verdict"]["links"][at]["receive"].as_f64().unwrap() * 8e-6;
    assert!(mbit < 1.1 * f64::from(MBIT), "{report:#}");
    let mut findings = list(&report, "/verdict/findings").iter();
    assert!(findings.any(|finding| finding["check"] == "link" && finding["machine"] == slow), "{report:#}");
    let named = json!({ "kind": "hardware", "detail": { "kind": "link", "name": slow } });
    assert_eq!(report["verdict"]["workloads"][0]["bottleneck"], named, "{report:#}");

    // The machine dies while its link is measured.
    let mut bench = Command::new(ff());
    bench.arg("--state").arg(&generated).args(arguments(&file, &["--seconds", "1"]));
    let mut child = bench.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap());
    assert!(log.by_ref().lines().any(|line| line.unwrap().contains("measuring the links")));
    running[1].crash();
    assert_eq!(Writing(child, log).end().0, Some(1));
    let report = read(&file);
    assert!(report["measurements"]["failures"].to_string().contains(&format!("on {slow}")), "{report:#}");
    assert!(list(&report, "/measurements/clients").iter().all(is_measured), "{report:#}");
}
