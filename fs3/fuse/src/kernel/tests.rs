//! Tests on real mounts of a file system whose replies the test controls.

use super::*;
use std::ffi::OsStr;
use std::io::{self, BufRead};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Replies that the test holds back, and a record of requests.
#[derive(Default)]
struct HeldReplies {
    data: Vec<ReplyData>,
    opens: Vec<ReplyOpen>,
    closes: Vec<ReplyEmpty>,
    /// Handles that were released.
    released: Vec<u64>,
    locks: Vec<(Lock, bool)>,
    /// A lookup of "stall" blocks its reader thread until the test clears this.
    stalls: bool,
}

/// Each file blocks in the operation that it is named after.
struct SlowFs {
    held: Arc<Mutex<HeldReplies>>,
    runtime: tokio::runtime::Handle,
}

const FILES: [&str; 5] = ["free", "read", "open", "close", "lock"];
const FREE: u64 = 2;
const READ: u64 = 3;
const OPEN: u64 = 4;
const CLOSE: u64 = 5;

fn attributes(ino: INodeNo) -> FileAttr {
    let now = Timestamp { seconds: -2, nanos: 500_000_000 };
    FileAttr {
        ino,
        size: 5,
        blocks: 1,
        atime: now,
        mtime: now,
        ctime: now,
        kind: if ino.0 == 1 { FileType::Directory } else { FileType::RegularFile },
        perm: 0o777,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
    }
}

impl Filesystem for SlowFs {
    fn init(&self, config: &mut KernelConfig) -> io::Result<()> {
        config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS).unwrap();
        Ok(())
    }

    fn handle(self: Arc<Self>, request: &Request, operation: Operation<'_>) {
        let (ino, held) = (request.node(), || self.held.lock().unwrap());
        match (operation, ino.0) {
            (Operation::Lookup { name }, _) => self.lookup(name, ReplyEntry::to(request)),
            (Operation::Forget { .. } | Operation::BatchForget { .. }, _) => {}
            (Operation::GetAttr { .. }, _) => ReplyAttr::to(request).attr(&(60 * SECOND), &attributes(ino)),
            (Operation::Open { .. }, OPEN) => held().opens.push(ReplyOpen::to(self.clone(), request, false)),
            (Operation::Open { .. }, _) => ReplyOpen::to(self.clone(), request, false)
                .opened(FileHandle(ino.0), FopenFlags::FOPEN_DIRECT_IO),
            (Operation::Read(Read { offset: 0, .. }), READ) => held().data.push(ReplyData::to(request)),
            (Operation::Read(Read { offset: 0, .. }), _) => ReplyData::to(request).data(b"hello"),
            (Operation::Read(_), _) => ReplyData::to(request).data(b""),
            (Operation::Flush { .. }, CLOSE) => held().closes.push(ReplyEmpty::to(request)),
            (Operation::Flush { .. }, _) => ReplyEmpty::to(request).ok(),
            (Operation::Release(fh), _) => {
                held().released.push(fh.0);
                ReplyEmpty::to(request).ok();
            }
            (Operation::GetLk(lock), _) => {
                let conflict = Lock { kind: LockKind::Write, start: 3, end: 7, pid: 0, ..lock };
                ReplyGetLk::to(request).conflict(Some(&conflict));
            }
            (Operation::SetLk { lock, wait, .. }, _) => {
                self.setlk(request, lock, wait, ReplySetLk::to(request))
            }
            (Operation::IoCtl(_), _) => ReplyEmpty::to(request).error(Errno::ENOTTY),
            _ => ReplyEmpty::to(request).error(Errno::ENOSYS),
        }
    }

    fn abandon(self: Arc<Self>, fh: FileHandle, _: bool) {
        self.held.lock().unwrap().released.push(fh.0);
    }
}

impl SlowFs {
    fn lookup(&self, name: &OsStr, reply: ReplyEntry) {
        if name == "stall" {
            self.held.lock().unwrap().stalls = true;
            while self.held.lock().unwrap().stalls {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        match FILES.iter().position(|file| *file == name) {
            Some(at) => {
                let attr = attributes(INodeNo(at as u64 + FREE));
                reply.entry_with_ttls(&(60 * SECOND), &(60 * SECOND), &attr, Generation(0));
            }
            None => reply.error(Errno::from_i32(libc::ENOENT)),
        }
    }

    /// A blocking request is never granted.
    fn setlk(&self, request: &Request, lock: Lock, wait: bool, reply: ReplySetLk) {
        self.held.lock().unwrap().locks.push((lock, wait));
        if !wait || lock.kind == LockKind::Unlock {
            assert!(reply.ok());
            return;
        }
        let interrupted = request.interrupted();
        self.runtime.spawn(async move {
            interrupted.await;
            reply.error(Errno::EINTR);
        });
    }
}

struct TestMount {
    dir: tempfile::TempDir,
    held: Arc<Mutex<HeldReplies>>,
    session: Session,
    notifier: Notifier,
    _runtime: tokio::runtime::Runtime,
}

impl TestMount {
    /// `None`: this machine does not support mounts.
    fn new(threads: usize) -> Option<Self> {
        if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
            firefly_types::testing::skip("mounting needs root and /dev/fuse");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let held = Arc::new(Mutex::new(HeldReplies::default()));
        let fs = Arc::new(SlowFs { held: held.clone(), runtime: runtime.handle().clone() });
        let config = MountConfig {
            // End-to-end tests recognise this prefix, and drop the copy in their mount namespace.
            source: "fs3-slow".into(),
            read_only: false,
            no_exec: false,
            relatime: false,
            suid_and_devices: false,
            default_permissions: true,
            replaces: false,
        };
        let notifier = OnceLock::new();
        let session = Session::mount(fs, dir.path(), &config, threads, |n| notifier.set(n).unwrap()).unwrap();
        let notifier = notifier.into_inner().unwrap();
        Some(Self { dir, held, session, notifier, _runtime: runtime })
    }

    fn shell(&self, script: &str) -> Child {
        let mut command = Command::new("bash");
        command.args(["-c", script]).current_dir(self.dir.path()).stdout(Stdio::piped());
        // A shell's background jobs ignore these signals, and their children inherit that.
        let reset_signals = || {
            for number in [libc::SIGINT, libc::SIGQUIT] {
                // SAFETY: signal may be called after a fork.
                unsafe { libc::signal(number, libc::SIG_DFL) };
            }
            Ok(())
        };
        // SAFETY: as above.
        unsafe { command.pre_exec(reset_signals) }.spawn().unwrap()
    }

    fn python(&self, script: &str) -> Child {
        let mut command = Command::new("python3");
        // Isolated mode, or Python would search for modules in the mount, which cannot list
        // directories.
        command
            .args(["-I", "-c", script])
            .current_dir(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    }

    /// Waits for a condition on the held replies.
    fn until(&self, what: impl Fn(&HeldReplies) -> bool) {
        let started = Instant::now();
        while !what(&self.held.lock().unwrap()) {
            assert!(started.elapsed() < 20 * SECOND, "the expected request did not arrive");
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

impl Drop for TestMount {
    fn drop(&mut self) {
        self.session.detach().unwrap();
        let started = Instant::now();
        while !self.session.ended() {
            assert!(started.elapsed() < 20 * SECOND, "the mount does not end");
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

fn signal(child: &Child, signal: i32) {
    // SAFETY: kill takes no pointers; the child has not been waited for, so the pid is its own.
    assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
}

/// The program's exit status. Panics if it runs longer than `within`.
fn wait_for_exit(child: &mut Child, within: Duration) -> ExitStatus {
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        assert!(started.elapsed() < within, "the program is still blocked");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn a_program_blocked_on_the_mount_can_be_killed() {
    use std::os::unix::process::ExitStatusExt;
    let Some(mount) = TestMount::new(2) else { return };
    for number in [libc::SIGKILL, libc::SIGINT, libc::SIGQUIT] {
        let mut reader = mount.shell("ulimit -c 0; exec cat read");
        mount.until(|held| !held.data.is_empty());
        signal(&reader, number);
        assert_eq!(wait_for_exit(&mut reader, 5 * SECOND).signal(), Some(number));
        // The late reply must be harmless.
        mount.held.lock().unwrap().data.drain(..).for_each(|reply| reply.data(b"late"));
    }
    // Killed in another operation, it blocks again when the kernel closes its files.
    for number in [libc::SIGTERM, libc::SIGQUIT] {
        let mut closer = mount.shell("ulimit -c 0; exec 3< close; exec cat read");
        mount.until(|held| !held.data.is_empty());
        signal(&closer, number);
        mount.until(|held| !held.closes.is_empty());
        assert_eq!(wait_for_exit(&mut closer, 5 * SECOND).signal(), Some(number));
        *mount.held.lock().unwrap() = HeldReplies::default();
    }
}

#[test]
fn a_second_signal_kills_as_well() {
    let Some(mount) = TestMount::new(2) else { return };
    // The kernel reports the first signal only.
    let script =
        "import signal; signal.signal(signal.SIGUSR1, lambda *_: None); open('read', 'rb', 0).read(5)";
    let mut reader = mount.python(script);
    mount.until(|held| !held.data.is_empty());
    signal(&reader, libc::SIGUSR1);
    std::thread::sleep(SECOND);
    assert!(reader.try_wait().unwrap().is_none(), "a signal that is handled ended the read");
    signal(&reader, libc::SIGKILL);
    wait_for_exit(&mut reader, 5 * SECOND);
}

#[test]
fn handled_signals_do_not_disturb_reads() {
    let Some(mount) = TestMount::new(2) else { return };
    let script = "import os, signal; signal.signal(signal.SIGUSR1, lambda *_: print('signal', flush=True))
fd = os.open('read', os.O_RDONLY); print(os.pread(fd, 5, 0))";
    let reader = mount.python(script);
    mount.until(|held| !held.data.is_empty());
    signal(&reader, libc::SIGUSR1);
    std::thread::sleep(SECOND / 2);
    let reply = mount.held.lock().unwrap().data.pop().unwrap();
    reply.data(b"hello");
    let output = reader.wait_with_output().unwrap().stdout;
    let mut lines: Vec<_> = std::str::from_utf8(&output).unwrap().lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["b'hello'", "signal"]);
    assert!(mount.held.lock().unwrap().data.is_empty(), "the read was repeated");
}

#[test]
fn a_file_opened_for_a_dead_program_is_closed() {
    let Some(mount) = TestMount::new(2) else { return };
    let mut opener = mount.shell("exec cat open");
    mount.until(|held| !held.opens.is_empty());
    signal(&opener, libc::SIGKILL);
    wait_for_exit(&mut opener, 5 * SECOND);
    let reply = mount.held.lock().unwrap().opens.pop().unwrap();
    reply.opened(FileHandle(77), FopenFlags::empty());
    assert_eq!(mount.held.lock().unwrap().released, [77]);
}

#[test]
fn lock_requests_carry_kind_range_and_owner() {
    let Some(mount) = TestMount::new(2) else { return };
    let script = "import fcntl, os, signal, struct
f = open('lock'); g = open('lock', 'r+')
fcntl.flock(f, fcntl.LOCK_SH | fcntl.LOCK_NB)
fcntl.lockf(g, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 5)
lock = fcntl.fcntl(g, fcntl.F_GETLK, struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 0, 0, 0)); print(struct.unpack('hhqqi4x', lock)[:4])
class Stop(Exception): pass
def stop(*_): raise Stop
signal.signal(signal.SIGALRM, stop)
for wait in (lambda: fcntl.flock(f, fcntl.LOCK_EX), lambda: fcntl.lockf(g, fcntl.LOCK_EX)):
    signal.setitimer(signal.ITIMER_REAL, 0.3)
    try: wait(); print('locked')
    except Stop: print('stopped')
";
    let mut program = mount.python(script);
    let pid = program.id();
    wait_for_exit(&mut program, 10 * SECOND);
    let output = program.wait_with_output().unwrap().stdout;
    assert_eq!(std::str::from_utf8(&output).unwrap(), "(1, 0, 3, 5)\nstopped\nstopped\n");
    let held = mount.held.lock().unwrap();
    let seen: Vec<_> = held.locks.iter().map(|(l, wait)| (l.kind, l.start, l.end, l.flock, *wait)).collect();
    let all = i64::MAX as u64;
    assert_eq!(
        seen[..4],
        [
            (LockKind::Read, 0, all, true, false),
            (LockKind::Write, 5, 14, false, false),
            (LockKind::Write, 0, all, true, true),
            (LockKind::Write, 0, all, false, true),
        ]
    );
    assert!(held.locks[0].0.pid == pid && held.locks[0].0.owner != held.locks[1].0.owner);
    assert_eq!(held.locks[0].0.owner, held.locks[2].0.owner);
}

/// A Python prelude whose `stall()` blocks one of the mount's reader threads.
const STALLS: &str = "import fcntl, os, signal, sys, threading, time
def stall():
    threading.Thread(target=os.path.exists, args=['stall'], daemon=True).start()
    sys.stdin.readline()
";

impl TestMount {
    /// Runs a script that calls `stall()` and then prints a line, which resumes the mount.
    fn stalled(&self, script: &str) -> (Child, impl FnMut() -> String + use<>) {
        let mut program = self.python(&format!("{STALLS}{script}"));
        let mut output = io::BufReader::new(program.stdout.take().unwrap()).lines();
        self.until(|held| held.stalls);
        drop(program.stdin.take());
        assert_eq!(output.next().unwrap().unwrap(), "all wait");
        self.held.lock().unwrap().stalls = false;
        (program, move || output.next().unwrap().unwrap())
    }
}

#[test]
fn many_blocked_locks_do_not_starve_other_requests() {
    let script = "files = [open('lock') for _ in range(100)]
stall()
for file in files:
    threading.Thread(target=fcntl.flock, args=[file, fcntl.LOCK_EX]).start()
time.sleep(0.3)
print('all wait', flush=True)
time.sleep(100)";
    for mount in [1, 2].into_iter().filter_map(TestMount::new) {
        let (mut program, _) = mount.stalled(script);
        mount.until(|held| held.locks.len() == 100);
        signal(&program, libc::SIGKILL);
        wait_for_exit(&mut program, 10 * SECOND);
    }
}

#[test]
fn a_signal_before_delivery_interrupts_a_blocking_lock() {
    let script = "file = open('lock')
class Stop(Exception): pass
def stop(*_): raise Stop
signal.signal(signal.SIGUSR1, stop)
stall()
def disturb():
    time.sleep(0.3)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    time.sleep(0.1)
    print('all wait', flush=True)
threading.Thread(target=disturb).start()
try: fcntl.flock(file, fcntl.LOCK_EX)
except Stop: print('stopped', flush=True)";
    // A second thread would read the request at once.
    let Some(mount) = TestMount::new(1) else { return };
    let (mut program, mut output) = mount.stalled(script);
    assert!(wait_for_exit(&mut program, 10 * SECOND).success());
    assert_eq!(output(), "stopped");
}

#[test]
fn the_kernel_accepts_invalidations() {
    let Some(mount) = TestMount::new(2) else { return };
    let (notifier, root) = (&mount.notifier, INodeNo(1));
    let missing = |result: io::Result<()>| result.unwrap_err().raw_os_error() == Some(libc::ENOENT);
    assert!(missing(notifier.inval_inode(INodeNo(99), -1, 0)));
    assert!(missing(notifier.inval_entry(root, OsStr::new("free"))));
    std::fs::metadata(mount.dir.path().join("free")).unwrap();
    notifier.inval_inode(INodeNo(FREE), 0, 0).unwrap();
    notifier.inval_entry(root, OsStr::new("free")).unwrap();
    match notifier.inc_epoch() {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
        result => result.unwrap(),
    }
}

#[test]
fn detach_leaves_a_newer_mount_in_place() {
    let Some(mount) = TestMount::new(2) else { return };
    let path = mount.dir.path();
    let run = |program: &str, arguments: &[&str]| {
        assert!(Command::new(program).args(arguments).arg(path).status().unwrap().success());
    };
    let times = std::fs::metadata(path.join("free")).unwrap();
    assert_eq!((std::os::unix::fs::MetadataExt::mtime(&times), times.len()), (-2, 5));
    // An open file keeps the session alive.
    let file = std::fs::File::open(path.join("free")).unwrap();
    run("umount", &["-l"]);
    run("mount", &["-t", "tmpfs", "none"]);
    std::fs::write(path.join("kept"), "").unwrap();
    mount.session.detach().unwrap();
    assert!(path.join("kept").exists());
    drop(file);
    let started = Instant::now();
    while !mount.session.ended() {
        assert!(started.elapsed() < 10 * SECOND);
        std::thread::sleep(Duration::from_millis(2));
    }
    mount.session.detach().unwrap();
    assert!(path.join("kept").exists());
    run("umount", &[]);
}
