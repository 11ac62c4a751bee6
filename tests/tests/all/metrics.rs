//! The Prometheus metrics of every process, checked by `promtool`, and the commands that show the same
//! figures.

use firefly_endpoint::discovered_address;
use firefly_local::Shape;
use firefly_metrics::names::{
    ALL, BACKUP_AGE, FILE_BACKUP_AGE, FILE_BACKUP_CHECK_AGE, FILE_BACKUP_UNHEALTHY, PROBE_UNANSWERED,
};
use firefly_tests::{Cluster, eventually, observe, project};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Status and body.
fn get(address: &str, path: &str, accept: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap_or_else(|error| panic!("{address}: {error}"));
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nAccept: {accept}\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Prometheus' tool, on the system or where `deploy/setup.sh checks` puts it.
fn promtool() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = project().join(".cache/promtool/usr/bin");
    let found = std::env::split_paths(&path)
        .chain([own])
        .map(|directory| directory.join("promtool"))
        .find(|file| file.exists());
    if found.is_none() {
        firefly_types::testing::skip("promtool is missing; run `deploy/setup.sh checks`");
    }
    found
}

fn check_with_promtool(arguments: &[&str], input: &str) {
    let Some(promtool) = promtool() else { return };
    let mut command = Command::new(promtool);
    command.args(arguments).current_dir(project().join("deploy/monitoring"));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {printed}");
    assert!(arguments[1] != "metrics" || printed.is_empty(), "{printed}");
}

fn endpoints(cluster: &Cluster) -> BTreeMap<String, String> {
    let directory = std::fs::read_dir(cluster.local.state().join("run/metrics")).unwrap();
    let files = directory
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "json"));
    files
        .filter_map(|file| Some((file.file_stem()?.to_str()?.to_owned(), discovered_address(&file)?)))
        .collect()
}

/// The metrics of one of the cluster's processes.
pub(crate) fn scrape(cluster: &Cluster, process: &str) -> String {
    get(&endpoints(cluster)[process], "/metrics", "*/*").1
}

/// Lines without their values.
fn series(text: &str) -> BTreeSet<String> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned())).collect()
}

fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json"], arguments].concat()).ok()).unwrap()
}

#[test]
fn alert_rules_pass_promtool() {
    check_with_promtool(&["check", "rules", "alerts.yml"], "");
    check_with_promtool(&["test", "rules", "alerts_test.yml"], "");
}

#[test]
fn every_process_exports_the_documented_metrics_and_no_user_data() {
    let shape = Shape { port_base: 0, storage_servers: 2, agents: 1, control: 3, ..Shape::default() };
    let mut cluster = Cluster::laid_out(&shape);
    cluster.ff(&["up"]).ok();
    let mount = cluster.mount();
    std::fs::write(mount.join("secret\"name\n"), vec![7; 300_000]).unwrap();
    assert_eq!(std::fs::read(mount.join("secret\"name\n")).unwrap().len(), 300_000);
    // A read that bypasses the page cache.
    let copy = cluster.dir().join("copy");
    cluster.ff(&["fs", "get", "/secret\"name\n", copy.to_str().unwrap()]).ok();
    cluster.ff(&["run", "-n", "1", "--name", "secretjob", "--", "echo", "secretword"]).ok();

    let endpoints = endpoints(&cluster);
    // Nine control plane members, two storage servers, an agent and the mount.
    assert_eq!(endpoints.len(), 13, "{endpoints:?}");
    assert_eq!(cluster.status()["processes"][0]["metrics"], endpoints["manager"].as_str());
    let known: BTreeSet<&str> =
        ALL.iter().flat_map(|(_, metrics)| *metrics).map(|metric| metric.name).collect();
    let mut exported = BTreeSet::new();
    let mut readiness = BTreeMap::new();
    for (name, address) in &endpoints {
        assert_eq!(get(address, "/livez", "*/*"), (200, "ok\n".into()), "{name}");
        eventually("it is ready", || get(address, "/readyz", "*/*").0 == 200);
        readiness.insert(name.as_str(), get(address, "/readyz", "*/*").1);
        let (status, text) = get(address, "/metrics", "*/*");
        assert_eq!(status, 200);
        check_with_promtool(&["check", "metrics"], &text);
        assert!(!text.contains("secret"), "{name}: {text}");
        let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
        for found in names {
            assert!(known.contains(found), "{name} exports the undocumented metric {found}");
            exported.insert(found.to_owned());
        }
        assert!(
            get(address, "/metrics", "application/openmetrics-text; version=1.0.0").1.ends_with("# EOF\n")
        );
        assert_eq!(get(address, "/metrics/x", "*/*").0, 404);
    }
    let missing = known.iter().filter(|name| !exported.contains(**name) && !name.starts_with("DCGM"));
    // There is no backup here, and no other host to probe.
    let absent =
        [&BACKUP_AGE, &FILE_BACKUP_AGE, &FILE_BACKUP_CHECK_AGE, &FILE_BACKUP_UNHEALTHY, &PROBE_UNANSWERED];
    assert_eq!(missing.collect::<Vec<_>>(), absent.map(|metric| &metric.name));
    let managers: Vec<&str> =
        ["manager", "manager-2", "manager-3"].map(|name| readiness[name].trim()).to_vec();
    assert_eq!(managers.iter().filter(|printed| **printed == "manager: leads").count(), 1, "{managers:?}");
    assert_eq!(managers.iter().filter(|printed| printed.contains("stands by")).count(), 2, "{managers:?}");

    // More jobs and users make no more series.
    let schedulers = || -> BTreeSet<String> {
        let all = endpoints.iter().filter(|(name, _)| name.starts_with("scheduler"));
        all.flat_map(|(_, address)| series(&get(address, "/metrics", "*/*").1)).collect()
    };
    // Background work may add a series in any round. A series per job would be added in every round.
    let mut added = Vec::new();
    let is_bounded = (0..5).any(|round| {
        let before = schedulers();
        for name in ["a", "b", "c"] {
            cluster.ff(&["run", "-n", "1", "--name", &format!("{name}{round}"), "--", "true"]).ok();
        }
        added = schedulers().difference(&before).cloned().collect();
        added.is_empty()
    });
    assert!(is_bounded, "every round of jobs added series, the last one {added:?}");

    // The same figures through `ff`.
    let profile = json(&cluster, &["fs", "profile", "--seconds", "0"]);
    let operations = profile["operations"].as_array().unwrap();
    let write = operations.iter().find(|o| o["operation"] == "write").unwrap_or_else(|| panic!("{profile}"));
    assert!(write["bytes"] == 300_000 && write["failed"] == 0, "{write}");
    assert!(write["seconds"].as_f64().is_some_and(|seconds| seconds > 0.0), "{write}");
    let now = json(&cluster, &["fs", "stats", "--watch", "--interval", "1s"]);
    let servers: Vec<&str> =
        now["servers"].as_array().unwrap().iter().filter_map(|s| s["server"].as_str()).collect();
    let is_there = |wanted: &str| servers.iter().any(|server| server.starts_with(wanted));
    assert!(is_there("meta n") && is_there("storage n3") && is_there("storage n4"), "{now}");
    assert_eq!(now["mounts"][0]["mountpoint"], mount.to_str().unwrap());

    cluster.ff(&["run", "-r", "2", "--name", "busy", "-d", "--", "sleep", "60"]).ok();
    eventually("the job runs", || json(&cluster, &["job", "status", "busy"])["state"] == "running");
    let top = json(&cluster, &["job", "top"]);
    assert_eq!((top.as_array().unwrap().len(), top[0]["ranks"].as_array().unwrap().len()), (1, 2), "{top}");
    assert_eq!(top[0]["ranks"][1]["state"], "running", "{top}");
    cluster.ff(&["job", "top", "nobody"]).fails(1, "no job");

    cluster.unmount();
    cluster.ff(&["down"]).ok();
    assert!(self::endpoints(&cluster).is_empty(), "stopped processes must not remain scrape targets");
}

#[test]
fn storage_servers_do_the_copying_and_encoding() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 0, ..Shape::default() });
    cluster.configure("meta", |config| config.meta.as_mut().unwrap().settings.erasure_coding_delay_s = 0);
    cluster.ff(&["up"]).ok();
    let file = cluster.mount().join("file");
    let tasks = |kind: &str| -> f64 {
        let prefix = format!("firefly_storage_tasks_total{{kind=\"{kind}\"}} ");
        let texts: String =
            endpoints(&cluster).values().map(|address| get(address, "/metrics", "*/*").1).collect();
        observe(texts.lines().filter_map(|line| line.strip_prefix(&prefix)?.parse::<f64>().ok()).sum())
    };
    let mut bytes: Vec<u8> = (0..8 << 20).map(|n| (n / 1000) as u8).collect();
    std::fs::write(&file, &bytes).unwrap();
    cluster.ff(&["fs", "erasure-coding", "on", "/", "--scheme", "2+1"]).ok();
    eventually("the file is encoded", || {
        json(&cluster, &["fs", "stat", "/file"])["data"]["coded_chunks"] == 8
    });
    assert!(tasks("encode") >= 4.0);
    assert_eq!(tasks("copy"), 0.0);

    std::fs::File::options().write(true).open(&file).unwrap().write_all(b"new").unwrap();
    bytes[..3].copy_from_slice(b"new");
    assert!(tasks("copy") >= 1.0);
    assert!(std::fs::read(&file).unwrap() == bytes);
}
