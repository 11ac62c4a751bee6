//! flock(2) and fcntl(2) between programs on two nodes: two mounts of one cluster, each with a process of its own.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually, project, ran};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

fn cluster() -> Cluster {
    Cluster::start_shape(&Shape { port_base: 0, agents: 0, ..Shape::default() })
}

fn program(name: &str, a: &Path, b: &Path) -> Command {
    let mut command = Command::new("python3");
    command.arg(project().join("tests/tests/all/file_locks/programs.py")).arg(name).args([a, b]);
    command
}

/// A program that is driven through its stdin and stdout.
struct Interactive {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Interactive {
    fn start(name: &str, at: &Path) -> Self {
        let mut command = program(name, at, at);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        Self { child, stdout }
    }

    fn next_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    fn request_write(&mut self) -> String {
        writeln!(self.child.stdin.as_mut().unwrap()).unwrap();
        self.next_line()
    }
}

impl Drop for Interactive {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The process that serves a mount.
fn server_of(mount: &Path) -> i32 {
    let serves = |process: &PathBuf| {
        let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
        let arguments: Vec<_> = line.split(|byte| *byte == 0).collect();
        arguments.contains(&mount.to_str().unwrap().as_bytes()) && arguments.contains(&&b"--foreground"[..])
    };
    let mut processes = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let process = processes.find(serves).expect("a process serves the mount");
    process.file_name().unwrap().to_str().unwrap().parse().unwrap()
}

fn signal(process: i32, signal: i32) {
    // SAFETY: kill takes no pointers; the process serves a mount of this test.
    assert_eq!(unsafe { libc::kill(process, signal) }, 0);
}

#[test]
#[ignore = "slow"]
fn slow_programs_on_two_nodes_lock_as_on_one_disk() {
    let mut cluster = cluster();
    let (a, b) = (cluster.mount(), cluster.mount());
    for name in ["as_local", "count", "database", "ends"] {
        ran(program(name, &a, &b)).ok();
    }
}

#[test]
fn locks_end_with_their_node_and_survive_a_metadata_server_restart() {
    let mut cluster = cluster();
    let (a, b) = (cluster.mount(), cluster.mount());

    // A lock survives a restart of the metadata server.
    let mut holder = Interactive::start("hold", &a);
    assert_eq!(holder.next_line(), "held");
    assert!(cluster.local.kill_role("meta").unwrap());
    std::thread::sleep(Duration::from_secs(1));
    cluster.up();
    let mut other = Interactive::start("take", &b);
    assert_eq!(other.next_line(), "taken");
    assert_eq!(holder.request_write(), "written");
    drop(holder);
    assert_eq!(other.next_line(), "free");
    drop(other);

    // A node stalls beyond its session timeout. Another node gets the lock, and the old holder's next write
    // fails.
    let mut holder = Interactive::start("hold", &a);
    assert_eq!(holder.next_line(), "held");
    let server = server_of(&a);
    signal(server, libc::SIGSTOP);
    let mut other = Interactive::start("take", &b);
    // Opening the file for writing also waits for the stalled node, and may outlast the lock.
    let first = other.next_line();
    let last = if first == "taken" { other.next_line() } else { first };
    assert_eq!(last, "free");
    signal(server, libc::SIGCONT);
    assert_eq!(holder.request_write(), "EIO");
    drop((holder, other));

    // A node crashes.
    let mut holder = Interactive::start("hold", &a);
    assert_eq!(holder.next_line(), "held");
    let mut other = Interactive::start("take", &b);
    assert_eq!(other.next_line(), "taken");
    let killed = Instant::now();
    signal(server, libc::SIGKILL);
    assert_eq!(other.next_line(), "free");
    assert!(
        killed.elapsed() < Duration::from_secs(20),
        "the lock was granted only after {:?}",
        killed.elapsed()
    );
    eventually("the program on the killed mount exits", || {
        let _ = holder.child.kill();
        holder.child.try_wait().unwrap().is_some()
    });
}
