//! The life cycle of a mount: mounting, unmounting, replacing and killing it.

mod caching;
mod fence;
mod handover;
mod job_output;
mod jobs;
mod restart;
mod waiting;

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually};
use fs3_mount::mounts;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Serialises the tests of one process. Between fork and exec, a child of one test holds the open files of
/// the others, which would keep their mounts busy.
static SERIAL: Mutex<()> = Mutex::new(());

fn cluster() -> Cluster {
    Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 1, ..Shape::default() })
}

/// Whether fs3 is mounted at `at`. The path must contain no symbolic links.
fn is_mounted(at: &Path) -> bool {
    mounts().unwrap().iter().any(|mount| mount.mountpoint == at)
}

/// The processes that serve mounts of this cluster.
fn mount_processes(cluster: &Cluster) -> Vec<PathBuf> {
    processes_with(cluster, "--foreground")
}

fn processes_with(cluster: &Cluster, argument: &str) -> Vec<PathBuf> {
    let state = cluster.local.state().to_str().unwrap().to_owned();
    let serves = |process: &Path| {
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        let arguments: Vec<_> = line.split(|byte| *byte == 0).collect();
        arguments.contains(&state.as_bytes()) && arguments.contains(&argument.as_bytes())
    };
    fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).filter(|path| serves(path)).collect()
}

fn run(program: &str, arguments: &[&str], at: &Path) {
    let status = Command::new(program).args(arguments).arg(at).status().unwrap();
    assert!(status.success(), "{program} {arguments:?} {}", at.display());
}

/// A program that works in the mount.
fn program(at: &Path, script: &str) -> Child {
    let mut command = Command::new("bash");
    command.args(["-c", script]).current_dir(at).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
}

#[track_caller]
fn assert_killable(child: &mut Child, signal: i32, what: &str) {
    // SAFETY: kill takes no pointers; the child is not reaped yet.
    assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
    let asked = Instant::now();
    while child.try_wait().unwrap().is_none() {
        assert!(asked.elapsed() < Duration::from_secs(20), "{what} cannot be killed");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_mount_stays_until_it_is_unmounted() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let at = cluster.dir().join("mnt");
    let mountpoint_text = at.to_str().unwrap();
    let log = cluster.local.logs().join("mount.log");
    let mut used: Vec<File> = Vec::new();
    for round in 0..50 {
        cluster.ff(&["fs", "mount", mountpoint_text]).ok();
        assert!(is_mounted(&at), "round {round}: mounted, and gone");
        // The mount sets the kernel's readahead, unless a container prevents that.
        let device = fs::metadata(&at).unwrap().dev();
        let ahead = format!("/sys/class/bdi/{}:{}/read_ahead_kb", libc::major(device), libc::minor(device));
        if File::options().write(true).open(&ahead).is_ok() {
            assert_eq!(fs::read_to_string(ahead).unwrap().trim(), "256");
        }
        fs::write(at.join("file"), round.to_string()).unwrap();
        if round % 3 == 0 {
            used.push(File::open(at.join("file")).unwrap());
        }
        let in_use = round % 3 == 0;
        match round % 4 {
            0 | 1 if in_use => run("umount", &["-l"], &at),
            0 | 1 => run("umount", &[], &at),
            _ => {
                let printed = cluster.ff(&["fs", "umount", mountpoint_text]).ok();
                let own = format!("(pid {})", std::process::id());
                assert_eq!(printed.contains(&own), in_use, "round {round}: {printed:?}");
            }
        }
        assert!(!is_mounted(&at), "round {round}: unmounted, and still there");
        // Old mounts exit while the next one is in use.
        used.drain(..used.len().saturating_sub(2));
    }
    cluster.ff(&["fs", "mount", mountpoint_text]).ok();
    drop(used);
    eventually("the earlier mounts end", || mount_processes(&cluster).len() == 1);
    assert!(is_mounted(&at));
    assert_eq!(fs::read_to_string(at.join("file")).unwrap(), "49");

    // Routine requests must not be logged.
    let is_quiet = (0..5).any(|_| {
        let before = fs::metadata(&log).unwrap().len();
        let script = "for i in range(300): open('file').close()";
        let mut python = Command::new("python3");
        assert!(python.args(["-c", script]).current_dir(&at).status().unwrap().success());
        fs::metadata(&log).unwrap().len() == before
    });
    assert!(is_quiet, "{}", fs::read_to_string(&log).unwrap());

    // Another file system is mounted on the directory when the old mount exits.
    let file = File::open(at.join("file")).unwrap();
    run("umount", &["-l"], &at);
    run("mount", &["-t", "tmpfs", "none"], &at);
    fs::write(at.join("kept"), "").unwrap();
    drop(file);
    eventually("the mount ends", || mount_processes(&cluster).is_empty());
    assert!(at.join("kept").exists());
    run("umount", &[], &at);
}

#[test]
fn a_new_mount_replaces_one_that_is_in_use() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let at = cluster.dir().join("mnt");
    let mountpoint_text = at.to_str().unwrap();
    assert!(cluster.ff(&["fs", "remount"]).ok().contains("not mounted on this machine"));
    cluster.ff(&["fs", "remount", mountpoint_text]).fails(1, "is not a mount of this cluster");
    cluster.ff(&["fs", "mount", "--no-exec", mountpoint_text]).ok();
    let before = mount_processes(&cluster);
    let mut log = File::create(at.join("log")).unwrap();
    log.write_all(b"before ").unwrap();
    log.lock().unwrap();

    let (is_done, device) = (AtomicBool::new(false), fs::metadata(&at).unwrap().dev());
    let (printed, missed) = std::thread::scope(|scope| {
        let poller = scope.spawn(|| {
            let probes = std::iter::repeat_with(|| at.join("log").exists());
            probes.take_while(|_| !is_done.load(Ordering::Relaxed)).filter(|is_there| !is_there).count()
        });
        let printed = cluster.ff(&["fs", "remount", "--no-handover"]);
        is_done.store(true, Ordering::Relaxed);
        (printed.ok(), poller.join().unwrap())
    });
    assert!(printed.contains(&format!("(pid {})", std::process::id())), "{printed}");
    // Linux 6.5 can put a mount beneath another.
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let kernel: Vec<u32> = release.split(['.', '-']).take(2).map(|number| number.parse().unwrap()).collect();
    assert!(missed == 0 || kernel < vec![6, 5], "the underlying directory was visible {missed} times");
    assert_ne!(fs::metadata(&at).unwrap().dev(), device);
    let there: Vec<_> = mounts().unwrap().into_iter().filter(|mount| mount.mountpoint == at).collect();
    assert!(there.len() == 1 && there[0].options.contains("noexec"), "{there:?}");

    // The file is still open and locked, and what was not synced is there.
    log.write_all(b"after").unwrap();
    assert_eq!(fs::read_to_string(at.join("log")).unwrap(), "before after");
    assert!(File::open(at.join("log")).unwrap().try_lock().is_err());
    drop(log);
    eventually("the old mount exits", || !mount_processes(&cluster).contains(&before[0]));
    assert!(is_mounted(&at));
    assert_eq!(cluster.ff(&["fs", "cat", "/log", "fs3://log"]).ok(), "before afterbefore after");
    cluster.ff(&["fs", "cat", "/"]).fails(1, "is a directory");
    cluster.ff(&["fs", "cat", "/nothing"]).fails(1, "/nothing");
    cluster.ff(&["fs", "umount", mountpoint_text]).ok();
    assert!(!is_mounted(&at));
}

#[test]
fn programs_on_a_mount_can_be_killed_in_any_cluster_state() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.dir().join("mnt");
    let mountpoint_text = at.to_str().unwrap().to_owned();
    cluster.ff(&["fs", "mount", &mountpoint_text]).ok();
    fs::write(at.join("old"), vec![1; 3 << 20]).unwrap();

    // With the servers down, a signal interrupts any blocked call.
    let writing = "exec dd if=/dev/zero of=new bs=4k status=none";
    let mut writers = [program(&at, writing), program(&at, &writing.replace("new", "other"))];
    eventually("they write", || fs::metadata(at.join("other")).is_ok_and(|file| file.len() > 0));
    // These programs start early, because entering the mount needs the servers.
    let waiting = ["dd if=old of=/dev/null iflag=direct bs=1M status=none", "ls -l", "touch made"];
    let mut others = waiting.map(|script| program(&at, &format!("read; exec {script}")));
    for role in ["meta", "storage-3", "storage-4"] {
        assert!(cluster.local.kill_role(role).unwrap());
    }
    others.iter_mut().for_each(|other| drop(other.stdin.take()));
    std::thread::sleep(Duration::from_secs(3));
    let [one, two] = &mut writers;
    assert_killable(one, libc::SIGKILL, "a writer");
    assert_killable(two, libc::SIGTERM, "a writer");
    for (child, what) in others.iter_mut().zip(["a reader", "ls", "touch"]) {
        assert_killable(child, libc::SIGKILL, what);
    }

    // The cluster is stopped while programs use the mount.
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let mut writer = program(&at, writing);
    let mut idle = program(&at, "exec sleep 1000");
    eventually("it writes", || fs::metadata(at.join("new")).is_ok_and(|file| file.len() > 1 << 20));
    let printed = cluster.ff(&["down"]).ok();
    for (name, child) in [("dd", &writer), ("sleep", &idle)] {
        assert!(printed.contains(&format!("{name} (pid {})", child.id())), "{printed}");
    }
    assert!(!is_mounted(&at) && mount_processes(&cluster).is_empty());
    // Its next write failed, so it may be gone already.
    if writer.try_wait().unwrap().is_none() {
        assert_killable(&mut writer, libc::SIGKILL, "a writer without its mount");
    }
    assert_killable(&mut idle, libc::SIGTERM, "a program whose working directory is gone");

    // SIGTERM ends the process that serves a mount.
    cluster.up();
    let mounted = cluster.mount();
    let [process] = &mount_processes(&cluster)[..] else { panic!("one mount, one process") };
    let pid: i32 = process.file_name().unwrap().to_str().unwrap().parse().unwrap();
    // SAFETY: kill takes no pointers; the process was just found.
    assert_eq!(unsafe { libc::kill(pid, libc::SIGTERM) }, 0);
    eventually("the mount's process ends", || !mount_processes(&cluster).contains(process));
    assert!(!is_mounted(&mounted));
}

#[test]
fn an_fstab_mount_waits_for_a_metadata_server_that_starts_after_the_manager() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let (helper, at, log) =
        (cluster.dir().join("mount.fs3"), cluster.dir().join("data"), cluster.dir().join("said"));
    std::os::unix::fs::symlink(firefly_tests::ff(), &helper).unwrap();
    assert!(cluster.local.kill_role("meta").unwrap());
    eventually("the manager detects the failure", || {
        cluster.ff(&["--json", "fs", "node", "ls"]).ok().contains("\"alive\": false")
    });
    let mut mount = Command::new(helper);
    mount.arg(cluster.local.state()).arg(&at).stdout(Stdio::null()).stderr(File::create(&log).unwrap());
    let mut mount = mount.spawn().unwrap();
    eventually("the mount helper prints a line", || fs::read_to_string(&log).unwrap().contains('\n'));
    assert_eq!(fs::read_to_string(&log).unwrap(), "mount.fs3: no metadata server is running; retrying\n");
    cluster.up();
    assert!(mount.wait().unwrap().success() && is_mounted(&at));
    cluster.ff(&["fs", "umount", at.to_str().unwrap()]).ok();
}
