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

/// A program that one talks with.
struct Talk {
    child: Child,
    says: BufReader<ChildStdout>,
}

impl Talk {
    fn start(name: &str, at: &Path) -> Self {
        let mut command = program(name, at, at);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let says = BufReader::new(child.stdout.take().unwrap());
        Self { child, says }
    }

    fn hears(&mut self) -> String {
        let mut line = String::new();
        self.says.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    fn asked(&mut self) -> String {
        writeln!(self.child.stdin.as_mut().unwrap()).unwrap();
        self.hears()
    }
}

impl Drop for Talk {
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
fn programs_on_two_nodes_lock_as_on_one_disk() {
    let mut cluster = cluster();
    let (a, b) = (cluster.mount(), cluster.mount());
    for name in ["as_local", "count", "database", "ends"] {
        ran(program(name, &a, &b)).ok();
    }
}

#[test]
fn locks_end_with_their_node_and_outlast_the_meta_server() {
    let mut cluster = cluster();
    let (a, b) = (cluster.mount(), cluster.mount());

    // The meta server restarts: nobody gets the lock but by its holder.
    let mut holder = Talk::start("hold", &a);
    assert_eq!(holder.hears(), "held");
    assert!(cluster.local.kill_role("meta").unwrap());
    std::thread::sleep(Duration::from_secs(1));
    cluster.up();
    let mut other = Talk::start("take", &b);
    assert_eq!(other.hears(), "taken");
    assert_eq!(holder.asked(), "written");
    drop(holder);
    assert_eq!(other.hears(), "free");
    drop(other);

    // A node stands still for longer than it may: others get the lock, and it learns of that before it writes.
    let mut holder = Talk::start("hold", &a);
    assert_eq!(holder.hears(), "held");
    let server = server_of(&a);
    signal(server, libc::SIGSTOP);
    let mut other = Talk::start("take", &b);
    // Opening the file for writing waits for the silent node, too, and may take longer.
    let first = other.hears();
    let last = if first == "taken" { other.hears() } else { first };
    assert_eq!(last, "free");
    signal(server, libc::SIGCONT);
    assert_eq!(holder.asked(), "EIO");
    drop((holder, other));

    // A node ends without a word.
    let mut holder = Talk::start("hold", &a);
    assert_eq!(holder.hears(), "held");
    let mut other = Talk::start("take", &b);
    assert_eq!(other.hears(), "taken");
    let killed = Instant::now();
    signal(server, libc::SIGKILL);
    assert_eq!(other.hears(), "free");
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
