//! The life of a mount: what people and scripts do to it from outside.

mod handover;

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually};
use fs3_fuse::testing::IoUringOffered;
use fs3_mount::mounts;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A process that one test starts has the open files of the others until it runs its program: those would keep a mount
/// in use.
static ALONE: Mutex<()> = Mutex::new(());

fn cluster() -> Cluster {
    Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 1, ..Shape::default() })
}

/// Whether fs3 is mounted there. A folder in the temporary folder has no links in its path.
fn is_mounted(at: &Path) -> bool {
    mounts().unwrap().iter().any(|mount| mount.mountpoint == at)
}

/// The processes that serve mounts of this cluster.
fn mount_processes(cluster: &Cluster) -> Vec<PathBuf> {
    let state = cluster.local.state().to_str().unwrap().to_owned();
    let serves = |process: &Path| {
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        let arguments: Vec<_> = line.split(|byte| *byte == 0).collect();
        arguments.contains(&state.as_bytes()) && arguments.contains(&&b"--foreground"[..])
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
fn dies(child: &mut Child, signal: i32, what: &str) {
    // SAFETY: kill takes no pointers; the child is not reaped yet.
    assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
    let asked = Instant::now();
    while child.try_wait().unwrap().is_none() {
        assert!(asked.elapsed() < Duration::from_secs(20), "{what} cannot be killed");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_mount_stays_until_somebody_unmounts_it() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let at = cluster.dir().join("mnt");
    let place = at.to_str().unwrap();
    let log = cluster.local.logs().join("mount.log");
    let mut used: Vec<File> = Vec::new();
    for round in 0..50 {
        cluster.ff(&["fs", "mount", place]).ok();
        assert!(is_mounted(&at), "round {round}: mounted, and gone");
        // The kernel reads ahead as much as one request brings; some containers let nobody say so.
        let device = fs::metadata(&at).unwrap().dev();
        let ahead = format!("/sys/class/bdi/{}:{}/read_ahead_kb", libc::major(device), libc::minor(device));
        if File::options().write(true).open(&ahead).is_ok() {
            assert_eq!(fs::read_to_string(ahead).unwrap().trim(), "1024");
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
                let said = cluster.ff(&["fs", "umount", place]).ok();
                let own = format!("(pid {})", std::process::id());
                assert_eq!(said.contains(&own), in_use, "round {round}: {said:?}");
            }
        }
        assert!(!is_mounted(&at), "round {round}: unmounted, and still there");
        // Mounts that end while the next one lives.
        used.drain(..used.len().saturating_sub(2));
    }
    cluster.ff(&["fs", "mount", place]).ok();
    drop(used);
    eventually("the earlier mounts end", || mount_processes(&cluster).len() == 1);
    assert!(is_mounted(&at));
    assert_eq!(fs::read_to_string(at.join("file")).unwrap(), "49");

    // What every program asks of every file is not worth a line.
    // Background work may log in any round. A line per open would be logged in every round.
    let is_quiet = (0..5).any(|_| {
        let before = fs::metadata(&log).unwrap().len();
        let script = "for i in range(300): open('file').close()";
        let mut python = Command::new("python3");
        assert!(python.args(["-c", script]).current_dir(&at).status().unwrap().success());
        fs::metadata(&log).unwrap().len() == before
    });
    assert!(is_quiet, "{}", fs::read_to_string(&log).unwrap());

    // Something else stands on the folder when the mount ends.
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
fn a_new_mount_takes_the_place_of_one_that_is_in_use() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let at = cluster.dir().join("mnt");
    let place = at.to_str().unwrap();
    assert!(cluster.ff(&["fs", "remount"]).ok().contains("not mounted on this machine"));
    cluster.ff(&["fs", "remount", place]).fails(1, "is not a mount of this cluster");
    let offered = IoUringOffered::now();
    cluster.ff(&["fs", "mount", "--no-exec", "--no-io-uring", place]).ok();
    let before = mount_processes(&cluster);
    let mut log = File::create(at.join("log")).unwrap();
    log.write_all(b"before ").unwrap();
    log.lock().unwrap();

    let (is_done, device) = (AtomicBool::new(false), fs::metadata(&at).unwrap().dev());
    let (said, missed) = std::thread::scope(|scope| {
        let looking = scope.spawn(|| {
            let looks = std::iter::repeat_with(|| at.join("log").exists());
            looks.take_while(|_| !is_done.load(Ordering::Relaxed)).filter(|is_there| !is_there).count()
        });
        let said = cluster.ff(&["fs", "remount", "--no-handover"]);
        is_done.store(true, Ordering::Relaxed);
        (said.ok(), looking.join().unwrap())
    });
    assert!(said.contains(&format!("(pid {})", std::process::id())), "{said}");
    // Kernels that offer io_uring can also put a mount beneath another.
    assert!(missed == 0 || offered.is_none(), "the underlying directory was visible {missed} times");
    assert_ne!(fs::metadata(&at).unwrap().dev(), device);
    let there: Vec<_> = mounts().unwrap().into_iter().filter(|mount| mount.mountpoint == at).collect();
    assert!(there.len() == 1 && there[0].options.contains("noexec"), "{there:?}");
    assert!(!fs3_mount::stats(&at).unwrap().io_uring);
    drop(offered);

    // The file is still open and locked, and what was not synced is there.
    log.write_all(b"after").unwrap();
    assert_eq!(fs::read_to_string(at.join("log")).unwrap(), "before after");
    assert!(File::open(at.join("log")).unwrap().try_lock().is_err());
    drop(log);
    eventually("the old mount exits", || !mount_processes(&cluster).contains(&before[0]));
    assert!(is_mounted(&at));
    assert_eq!(cluster.ff(&["fs", "cat", "/log", "log"]).ok(), "before afterbefore after");
    cluster.ff(&["fs", "cat", "/"]).fails(1, "is a directory");
    cluster.ff(&["fs", "cat", "/nothing"]).fails(1, "/nothing");
    cluster.ff(&["fs", "umount", place]).ok();
    assert!(!is_mounted(&at));
}

#[test]
fn programs_on_a_mount_can_be_ended_whatever_the_cluster_does() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = cluster();
    let at = cluster.dir().join("mnt");
    let place = at.to_str().unwrap().to_owned();
    cluster.ff(&["fs", "mount", &place]).ok();
    fs::write(at.join("old"), vec![1; 3 << 20]).unwrap();

    // Servers away: whatever a program waits for, a signal ends it.
    let writing = "exec dd if=/dev/zero of=new bs=4k status=none";
    let mut writers = [program(&at, writing), program(&at, &writing.replace("new", "other"))];
    eventually("they write", || fs::metadata(at.join("other")).is_ok_and(|file| file.len() > 0));
    // Nobody can enter a folder of a cluster that is not there: these are in it before.
    let waiting = ["dd if=old of=/dev/null iflag=direct bs=1M status=none", "ls -l", "touch made"];
    let mut others = waiting.map(|script| program(&at, &format!("read; exec {script}")));
    for role in ["meta", "storage-3", "storage-4"] {
        assert!(cluster.local.kill_role(role).unwrap());
    }
    others.iter_mut().for_each(|other| drop(other.stdin.take()));
    std::thread::sleep(Duration::from_secs(3));
    let [one, two] = &mut writers;
    dies(one, libc::SIGKILL, "a writer");
    dies(two, libc::SIGTERM, "a writer");
    for (child, what) in others.iter_mut().zip(["a reader", "ls", "touch"]) {
        dies(child, libc::SIGKILL, what);
    }

    // The cluster is stopped while programs use the mount.
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let mut writer = program(&at, writing);
    let mut idle = program(&at, "exec sleep 1000");
    eventually("it writes", || fs::metadata(at.join("new")).is_ok_and(|file| file.len() > 1 << 20));
    let said = cluster.ff(&["down"]).ok();
    for (name, child) in [("dd", &writer), ("sleep", &idle)] {
        assert!(said.contains(&format!("{name} (pid {})", child.id())), "{said}");
    }
    assert!(!is_mounted(&at) && mount_processes(&cluster).is_empty());
    // Its next write failed, so it may be gone already.
    if writer.try_wait().unwrap().is_none() {
        dies(&mut writer, libc::SIGKILL, "a writer without its mount");
    }
    dies(&mut idle, libc::SIGTERM, "a program whose working directory is gone");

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
fn a_mount_of_fstab_waits_for_a_meta_server_that_starts_after_the_manager() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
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
    assert_eq!(fs::read_to_string(&log).unwrap(), "mount.fs3: no meta server runs; trying again\n");
    cluster.up();
    assert!(mount.wait().unwrap().success() && is_mounted(&at));
    cluster.ff(&["fs", "umount", at.to_str().unwrap()]).ok();
}
