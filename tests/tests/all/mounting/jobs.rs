//! Jobs on real mounts: the fencing of old attempts, and failures that are not the job's fault.

use super::handover::UnmountOnDrop;
use super::{SERIAL, cluster};
use firefly_local::Shape;
use firefly_tests::{Cluster, eventually, ff, observe, ran};
use firefly_types::attempts::{ID_VARIABLE, markers};
use fs3_mount::How;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::PoisonError;

/// The first attempt ignores errors, and keeps opening new files.
const WRITER: &str = r#"
import itertools, os, sys, time
if os.environ["FIREFLY_EPOCH"] != "1":
    sys.exit()
root = sys.argv[1]
log = os.open(root + "/log", os.O_CREAT | os.O_WRONLY)
os.write(log, bytes(100_000))
os.fsync(log)
for step in itertools.count():
    for change in (lambda: os.pwrite(log, b"%9d" % step, 0), lambda: open(f"{root}/{step}", "w").close()):
        try:
            change()
        except OSError:
            pass
        time.sleep(0.05)
    if step == 2:
        print("writer", os.getpid(), os.getppid(), os.environ["FIREFLY_ATTEMPT_ID"], flush=True)
"#;

/// A process that is stopped until this is dropped.
pub(super) struct Paused(i32);

impl Paused {
    pub(super) fn new(pid: i32) -> Self {
        // SAFETY: kill takes no pointers, and the process belongs to the test's cluster.
        assert_eq!(unsafe { libc::kill(pid, libc::SIGSTOP) }, 0);
        // The other threads run on until one has received the signal.
        eventually("the process has stopped", || {
            let runs = |stat: String| !stat.contains(") T ");
            let mut threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
            !threads.any(|thread| fs::read_to_string(thread.path().join("stat")).is_ok_and(runs))
        });
        Self(pid)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        // SAFETY: as above.
        unsafe { libc::kill(self.0, libc::SIGCONT) };
    }
}

#[track_caller]
pub(super) fn await_text(cluster: &Cluster, command: &[&str], text: &str) {
    eventually(text, || {
        let printed = cluster.ff(command);
        observe(printed.out + &printed.err).contains(text)
    });
}

fn contents(dir: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let start = |entry: fs::DirEntry| {
        (entry.file_name(), fs::read(entry.path()).unwrap().into_iter().take(9).collect())
    };
    fs::read_dir(dir).unwrap().map(Result::unwrap).map(start).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Loss {
    Wait,
    DeclaredOff,
    Fence,
    /// Only the agent stops, so the rank keeps writing until the fence.
    FenceWithLiveMount,
    /// The negative control: the mount does not know the attempt.
    FenceWithoutMarker,
}

/// Suspends n1 until its job has run on n2. Its mount and rank then return first, so that only fencing protects fs3.
fn lose_node(loss: Loss) {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 2, ..Shape::default() });
    let _unmounts = UnmountOnDrop(&cluster);
    let policy = match loss {
        Loss::Wait => "agent_lease_ms = 8000\norphan_lease_ms = 12000\norphan_margin_ms = 1000",
        Loss::DeclaredOff => "",
        _ => "agent_lease_ms = 8000",
    };
    let path = cluster.local.state().join("conf/scheduler.toml");
    fs::write(&path, format!("{}\n[scheduler.policy]\n{policy}\n", fs::read_to_string(&path).unwrap()))
        .unwrap();
    cluster.ff(&["job", "policy", "--reload"]).ok();
    let at = cluster.dir().join("mnt");
    cluster.ff(&["fs", "mount", at.to_str().unwrap()]).ok();
    let mount_pid = || super::mount_processes(&cluster).first().map(|process| super::handover::pid(process));
    let old_mount = mount_pid().unwrap();
    let dir = at.join("run");
    fs::create_dir(&dir).unwrap();

    cluster.ff(&["node", "cordon", "n2"]).ok();
    let action = if matches!(loss, Loss::Wait | Loss::DeclaredOff) { "wait" } else { "fence" };
    cluster
        .ff(&["run", "-d", "--on-node-loss", action, "--", "python3", "-c", WRITER, dir.to_str().unwrap()])
        .ok();
    await_text(&cluster, &["job", "logs", "j1"], "writer ");
    let log = cluster.ff(&["job", "logs", "j1"]).ok();
    let words: Vec<&str> = log.split_once("writer ").unwrap().1.split_whitespace().collect();
    let (rank, shim, attempt) = (words[0], words[1], words[2]);
    cluster.ff(&["node", "uncordon", "n2"]).ok();
    assert!(cluster.ff(&["node", "off", "n1"]).err.contains("still sends heartbeats"));
    if loss == Loss::FenceWithoutMarker {
        let marker = markers().unwrap().into_iter().find(|marker| marker.attempt.to_string() == attempt);
        fs::remove_file(marker.unwrap().path).unwrap();
    }

    let supervisors = [cluster.local.running("agent-1").unwrap().pid, shim.parse().unwrap()].map(Paused::new);
    let mount = (loss != Loss::FenceWithLiveMount).then(|| Paused::new(old_mount));
    if loss == Loss::DeclaredOff {
        await_text(&cluster, &["job", "status", "j1"], "n1 is lost");
        await_text(&cluster, &["job", "why", "j1"], "or after `ff node off n1`");
        cluster.ff(&["node", "off", "n1"]).ok();
    }
    await_text(&cluster, &["job", "logs", "j1"], "attempt 2 is running");
    await_text(&cluster, &["job", "status", "j1"], "1 so far, limit 0 (only its own failures count: 0 used)");
    // A second mount on this machine would kill the old rank, so the library reads the files.
    let stored = || {
        let copy = tempfile::tempdir().unwrap();
        cluster.ff(&["fs", "get", "-r", "fs3://run", copy.path().join("run").to_str().unwrap()]).ok();
        contents(&copy.path().join("run"))
    };
    let at_restart = stored();
    drop(mount);
    if loss == Loss::FenceWithoutMarker {
        eventually("the old attempt writes", || contents(&dir) != at_restart);
    } else {
        eventually("the old rank is dead", || {
            !fs::read(format!("/proc/{rank}/cmdline")).is_ok_and(|line| !line.is_empty())
        });
        eventually("the mount accepts changes", || {
            fs::File::create(at.join("after")).and_then(|file| file.sync_all()).is_ok()
        });
        assert_eq!([stored(), contents(&dir)], [at_restart.clone(), at_restart]);
        assert!(
            loss != Loss::FenceWithLiveMount || mount_pid() == Some(old_mount),
            "a live mount keeps running"
        );
    }
    let mut library = Command::new(ff());
    library.arg("--state").arg(cluster.local.state()).args(["fs", "ls", "/"]).env(ID_VARIABLE, attempt);
    ran(library).fails(1, "was fenced");
    drop(supervisors);
    cluster.ff(&["job", "wait", "j1"]).ok();
    await_text(&cluster, &["job", "why", "j1"], "uses no restart");
    cluster.ff(&["run", "--on", "n1", "--", "true"]).ok();
}

#[test]
fn a_mount_stops_a_fenced_attempt_whose_agent_is_lost() {
    lose_node(Loss::FenceWithLiveMount);
}

#[test]
#[ignore = "waits for the loss of a node three times; make test-slow runs it"]
fn slow_an_old_attempt_writes_nothing_when_its_suspended_node_returns() {
    [Loss::DeclaredOff, Loss::Fence, Loss::Wait].into_iter().for_each(lose_node);
}

#[test]
#[ignore = "waits for the loss of a node; make test-slow runs it"]
fn slow_without_its_marker_an_old_attempt_writes_again() {
    lose_node(Loss::FenceWithoutMarker);
}

#[test]
fn a_dead_mount_cordons_its_node_and_requeues_its_job_while_a_bug_still_fails() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster =
        Cluster::laid_out(&Shape { port_base: 0, storage_servers: 2, agents: 1, ..Shape::default() });
    let at = cluster.dir().join("mnt0");
    cluster.configure("agent-1", |config| config.agent.as_mut().unwrap().checks.mounts = vec![at.clone()]);
    cluster.up();
    cluster.mount();
    let program = cluster.dir().join("fail.py");
    fs::write(&program, "raise OSError('no file')\n").unwrap();
    let script = format!(
        "[ $FIREFLY_EPOCH = 1 ] || exit 3; while touch file; do sleep 0.1; done; cd /; python3 {program:?}"
    );
    cluster.ff(&["run", "-d", "-w", at.to_str().unwrap(), "--", "sh", "-c", &script]).ok();
    eventually("the job writes", || at.join("file").exists());
    cluster.signal_mount(libc::SIGKILL);
    await_text(&cluster, &["job", "why", "j1"], "had a storage failure");
    await_text(&cluster, &["job", "why", "j1"], "OSError: no file");
    await_text(&cluster, &["status"], "the check mount failed");
    assert_eq!(cluster.ff(&["status", "--check"]).code, 1);
    cluster.kill_mount();
    cluster.mount();
    await_text(&cluster, &["job", "why", "j1"], "j1 failed: rank 0 on n1 exited with code 3");
    assert!(!cluster.ff(&["job", "logs", "j1"]).err.contains("attempt 3"));
    let host = firefly_types::procfs::host_name().unwrap();
    assert!(cluster.ff(&["node", "drain", &host]).ok().contains("drained"));
    assert!(cluster.ff(&["audit", &host]).ok().contains(" n1 "));
}

#[test]
#[ignore = "outlasts a progress timeout; make test-slow runs it"]
fn slow_an_outage_is_no_hang_and_excuses_only_the_job_that_got_errors() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let hard = cluster.mount();
    let soft = cluster.mount_as(How { timeout: Some(25.try_into().unwrap()), ..How::default() });
    let done = cluster.dir().join("done");
    for (name, at) in [("hard", &hard), ("soft", &soft)] {
        let script = format!("until [ -e {done:?} ]; do date | tee {:?}; sleep 0.2; done", at.join(name));
        let timeouts = ["--progress-timeout=10s", "--hang-timeout=10s"];
        cluster.ff(&[&["run", "-d"], &timeouts[..], &["--", "sh", "-ec", &script]].concat()).ok();
        eventually("the job writes", || at.join(name).exists());
    }
    assert!(cluster.local.kill_role("meta").unwrap());
    await_text(&cluster, &["job", "status", "j1"], "is waiting for storage");
    await_text(&cluster, &["job", "why", "j2"], "gave the job I/O errors");
    cluster.ff(&["job", "stop", "j2"]).ok();
    cluster.local.start_role(&ff(), "meta").unwrap();
    assert_eq!(cluster.ff(&["run", "--", "sh", "-c", "exit $((2 + FIREFLY_EPOCH))"]).code, 3);
    fs::write(done, "").unwrap();
    cluster.ff(&["job", "wait", "j1"]).ok();
    let why = cluster.ff(&["job", "why", "j1"]).ok();
    assert!(!why.contains("hang") && !why.contains("attempt 1"), "{why}");
}

#[test]
#[ignore = "outlasts the timeout of a close at exit twice; make test-slow runs it"]
fn slow_a_job_that_exits_in_an_outage_succeeds_only_with_its_output() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.mount();
    for (job, loses_mount) in [("j1", false), ("j2", true)] {
        let (go, result) = (cluster.dir().join(job), at.join(job));
        let script = format!(
            "import os, time\nfile = os.open({result:?}, os.O_CREAT | os.O_WRONLY)\nprint('opened', flush=True)\n\
             while not os.path.exists({go:?}): time.sleep(0.1)\nos.write(file, b'x' * 200_000)"
        );
        cluster.ff(&["run", "-d", "--", "python3", "-c", &script]).ok();
        await_text(&cluster, &["job", "logs", job], "opened");
        let servers =
            ["storage-3", "storage-4"].map(|role| Paused::new(cluster.local.running(role).unwrap().pid));
        fs::write(&go, "").unwrap();
        await_text(&cluster, &["job", "logs", job], "waiting until fs3 has its writes");
        await_text(&cluster, &["job", "status", job], "is waiting for storage");
        if loses_mount {
            cluster.ff(&["node", "cordon", "n1"]).ok();
            cluster.kill_mount();
            await_text(&cluster, &["job", "why", job], "before its writes were sent");
            cluster.mount();
            cluster.ff(&["node", "uncordon", "n1"]).ok();
        }
        drop(servers);
        cluster.ff(&["job", "wait", job]).ok();
        assert!(fs::read(&result).unwrap() == [b'x'; 200_000]);
    }
}
