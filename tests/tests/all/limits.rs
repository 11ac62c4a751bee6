//! Servers under clients that stall, and a scheduler whose disk fills up.

use firefly_local::Shape;
use firefly_tests::space::{Disk, MIB};
use firefly_tests::{Cluster, eventually, ff};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

/// What a client sends before it stalls. It reads nothing.
const OPENINGS: [&[u8]; 4] = [
    b"",
    // The start of a TLS handshake.
    b"\x16\x03\x01\x02\x00\x01",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    b"GET /metrics HTTP/1.1\r\nHost: ",
];

/// The TCP ports on which a process listens.
fn ports_of(pid: i32) -> Vec<u16> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let links: Vec<_> = descriptors.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok()).collect();
    let port = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_own = fields[3] == "0A" && links.contains(&format!("socket:[{}]", fields[9]).into());
        is_own.then(|| u16::from_str_radix(fields[1].split_once(':').unwrap().1, 16).unwrap())
    };
    fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap().lines().skip(1).filter_map(port).collect()
}

#[test]
fn every_server_stops_although_its_clients_stall() {
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, control: 3 };
    let cluster = Cluster::start_shape(&shape);
    let client = |args: &[&str]| {
        let mut command = Command::new(ff());
        command.arg("--state").arg(cluster.local.state()).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
    };
    cluster.ff(&["run", "-d", "-w", "/", "--", "sh", "-c", "seq 30000; sleep 600"]).ok();
    eventually("the job runs", || cluster.ff(&["job", "why", "j1"]).ok().contains("is running"));
    // Nobody reads their output after its first byte.
    let mut readers = [client(&["job", "exec", "j1", "--", "yes"]), client(&["job", "logs", "-f", "j1"])];
    for reader in &mut readers {
        reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    }
    let socket = cluster.dir().join("csi.sock");
    let mut driver = client(&["csi", "--socket", socket.to_str().unwrap()]);
    eventually("the driver listens", || UnixStream::connect(&socket).is_ok());
    let mut kubelet = UnixStream::connect(&socket).unwrap();
    kubelet.write_all(OPENINGS[2]).unwrap();

    let (roles, mut stalled) = (cluster.local.roles().unwrap(), Vec::new());
    for port in roles.iter().flat_map(|role| ports_of(cluster.local.running(role).unwrap().pid)) {
        for opening in OPENINGS {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            stream.write_all(opening).unwrap();
            stalled.push(stream);
        }
    }
    assert!(stalled.len() > roles.len() * OPENINGS.len());
    // SAFETY: the process is a child that has not been waited for.
    unsafe { libc::kill(driver.id() as i32, libc::SIGTERM) };
    std::thread::scope(|scope| {
        for role in &roles {
            scope.spawn(|| cluster.local.end_role(role, Duration::from_secs(60)).unwrap());
        }
    });
    for role in &roles {
        let log = fs::read_to_string(cluster.local.log_path(role)).unwrap();
        assert!(log.lines().any(|line| line.ends_with(" stopped")), "{role} did not stop cleanly:\n{log}");
    }
    eventually("the driver exits", || driver.try_wait().unwrap().is_some());
    for mut reader in readers {
        let _ = reader.kill();
        reader.wait().unwrap();
    }
}

#[test]
fn a_full_log_disk_drops_output_and_stops_nothing() {
    // SAFETY: geteuid has no preconditions.
    if unsafe { libc::geteuid() } != 0 {
        return firefly_types::testing::skip("needs root");
    }
    let disk = Disk::new(512 * MIB, false);
    let cluster =
        Cluster::laid_out(&Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 1, control: 1 });
    cluster.configure("scheduler", |config| {
        config.scheduler.as_mut().unwrap().data_dir = disk.path().join("data")
    });
    cluster.up();
    let (filler, (used, free)) = (disk.path().join("filler"), firefly_tests::space::df(&disk.path()));
    let fill =
        Command::new("fallocate").arg("-l").arg((free - (used + free) / 5).to_string()).arg(&filler).status();
    assert!(fill.unwrap().success());

    cluster.ff(&["run", "-d", "-w", "/", "--", "echo", "lost"]).ok();
    cluster.ff(&["job", "wait", "j1"]).ok();
    let log = cluster.ff(&["job", "logs", "j1"]);
    assert!(log.out.is_empty() && log.err.contains("dropped: the scheduler's disk is full"), "{}", log.err);
    fs::remove_file(filler).unwrap();
    assert_eq!(cluster.ff(&["run", "-w", "/", "--", "seq", "3"]).ok(), "1\n2\n3\n");
    let all = cluster.ff(&["--json", "job", "logs", "j2"]).ok();
    let tail = cluster.ff(&["--json", "job", "logs", "--tail", "3", "j2"]).ok();
    assert!(all.ends_with(&tail) && tail.lines().count() == 3, "{all}{tail}");
    let scheduler_log = fs::read_to_string(cluster.local.log_path("scheduler")).unwrap();
    assert_eq!(scheduler_log.matches("agent connected").count(), 1, "{scheduler_log}");

    // The reason reaches the terminals of other users.
    cluster.ff(&["run", "-d", "--hold", "true"]).ok();
    cluster.ff(&["job", "stop", "j3", "--reason", "\x1b[31mred"]).ok();
    for command in ["why", "status", "logs"] {
        let shown = cluster.ff(&["job", command, "j3"]);
        assert!((shown.out + &shown.err).contains(r"\u{1b}[31mred"), "{command}");
    }
}
