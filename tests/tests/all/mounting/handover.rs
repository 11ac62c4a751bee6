//! Handover of a live mount to a new process by `ff fs remount`.

use super::{SERIAL, assert_killable, cluster, is_mounted, mount_processes, program, run};
use firefly_tests::{Cluster, Ran, eventually, observe, ran};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{BufRead, BufReader, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{LazyLock, PoisonError};
use std::thread::sleep;
use std::time::Duration;

/// The ioctls that return a mount's socket addresses: for ring clients, and for its successor.
const RINGS: u32 = 0x8040_f380;
const SUCCESSORS: u32 = 0x8040_f382;

const GREETING: &[u8] = b"FS3MOUNT\x01\0\0\0\x01\0\0\0";

/// Runs commands from a thread without the test's descriptors. A child that inherited them would close them,
/// which flushes their writes and consumes their errors. Starting this thread has the same effect, so it
/// starts early.
static SPAWNER: LazyLock<Sender<(Command, Sender<Ran>)>> = LazyLock::new(|| {
    let (ask, asked) = channel::<(Command, Sender<Ran>)>();
    let (begun, has_begun) = channel();
    std::thread::spawn(move || {
        // SAFETY: this thread has its own descriptor table from here on, and opens all that it uses.
        begun.send(unsafe { libc::close_range(3, u32::MAX, libc::CLOSE_RANGE_UNSHARE as i32) }).unwrap();
        asked.iter().for_each(|(command, reply)| drop(reply.send(ran(command))));
    });
    assert_eq!(has_begun.recv(), Ok(0));
    ask
});

fn remount(cluster: &Cluster, at: &Path) -> Ran {
    let (mut command, (reply, result)) = (Command::new(firefly_tests::ff()), channel());
    command.arg("--state").arg(cluster.local.state()).args(["fs", "remount"]).arg(at);
    SPAWNER.send((command, reply)).unwrap();
    result.recv().unwrap()
}

fn process_of(cluster: &Cluster, at: &Path) -> Vec<PathBuf> {
    let serves = |process: &PathBuf| {
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == at.as_os_str().as_encoded_bytes())
    };
    mount_processes(cluster).into_iter().filter(serves).collect()
}

pub(super) fn pid(process: &Path) -> i32 {
    process.file_name().unwrap().to_str().unwrap().parse().unwrap()
}

/// The mount's line in `mountinfo`, which includes its id and device.
fn mountinfo_line(at: &Path) -> String {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    table.lines().filter(|line| line.split(' ').nth(4) == at.to_str()).collect()
}

#[track_caller]
fn hand_over(cluster: &Cluster, at: &Path) {
    let (before, line) = (process_of(cluster, at), mountinfo_line(at));
    let printed = remount(cluster, at).ok();
    assert!(printed.contains("was handed over"), "{printed}");
    let after = process_of(cluster, at);
    assert!(before.len() == 1 && after.len() == 1 && before != after, "{before:?} and then {after:?}");
    assert_eq!(mountinfo_line(at), line);
}

/// A cluster with a mount that uses /dev/fuse, and a second mount.
fn two_mounts() -> (Cluster, PathBuf, PathBuf) {
    LazyLock::force(&SPAWNER);
    let mut cluster = cluster();
    let (at, other) = (cluster.dir().join("mnt"), cluster.mount());
    cluster.ff(&["fs", "mount", at.to_str().unwrap()]).ok();
    (cluster, at, other)
}

/// Unmounts also when the test fails.
pub(super) struct UnmountOnDrop<'a>(pub(super) &'a Cluster);

impl Drop for UnmountOnDrop<'_> {
    fn drop(&mut self) {
        let _ = fs3_mount::unmount_all(&self.0.local);
    }
}

/// Sets a stop flag for scoped threads, also when the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn open(path: impl AsRef<Path>) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

fn address(at: &Path, ioctl: u32) -> SocketAddr {
    let (root, mut answer) = (File::open(at).unwrap(), [0_u8; 64]);
    // SAFETY: the buffer has the size that the ioctl number encodes.
    assert_eq!(unsafe { libc::ioctl(root.as_raw_fd(), ioctl.into(), answer.as_mut_ptr()) }, 0);
    SocketAddr::from_abstract_name(&answer[8..8 + usize::from(answer[4])]).unwrap()
}

/// Sends a successor's greeting. Returns the stream, the reply's status and its body.
fn ask(address: &SocketAddr, greeting: &[u8]) -> (UnixStream, u8, String) {
    let (mut stream, mut head) = (UnixStream::connect_addr(address).unwrap(), [0; 12]);
    // The mount may reject the connection before this write.
    let _ = stream.write_all(greeting);
    stream.read_exact(&mut head).unwrap();
    let mut body = vec![0; u32::from_le_bytes(head[8..].try_into().unwrap()) as usize];
    stream.read_exact(&mut body).unwrap();
    (stream, head[4], String::from_utf8_lossy(&body).into_owned())
}

/// An exclusive lock of fcntl(2) on ten bytes.
fn lock_records(file: &File, command: i32, start: i64) -> bool {
    let lock = libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start: start, l_len: 10, l_pid: 0 };
    // SAFETY: the kernel reads the lock, which outlives the call.
    unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const lock) == 0 }
}

/// Waits until a thread or process is blocked in a system call that takes a lock.
#[track_caller]
fn await_lock_wait(task: i32) {
    eventually("the task blocks on the lock", || {
        // The file begins with the call's number only while the task is blocked.
        let call = observe(fs::read_to_string(format!("/proc/{task}/syscall")).unwrap());
        let mut words = call.split(' ');
        let number = words.next().and_then(|number| number.parse().ok());
        let is_waiting_command = words.nth(1) == Some(&format!("{:#x}", libc::F_OFD_SETLKW));
        number == Some(libc::SYS_flock) || (number == Some(libc::SYS_fcntl) && is_waiting_command)
    });
}

#[test]
fn a_pending_fallocate_completes_before_the_handover() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, _) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let file = open(at.join("allocated"));
    // SAFETY: the call takes no pointer; the descriptor is open.
    assert_eq!(unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, 1 << 20) }, 0);
    hand_over(&cluster, &at);
    assert_eq!(firefly_tests::space::seek(&file, 0, libc::SEEK_HOLE), Ok(1 << 20));
}

#[test]
fn open_files_keep_working_in_the_new_process() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let large = pattern(3 << 20);
    for directory in ["many", "work", "gone"] {
        fs::create_dir(at.join(directory)).unwrap();
    }
    let mut shell = program(&at.join("work"), "read; echo here >tmp && mv tmp ../moved");
    let gone = File::open(at.join("gone")).unwrap();
    fs::remove_dir(at.join("gone")).unwrap();
    for name in ["read", "removed", "mapped"] {
        fs::write(at.join(name), &large).unwrap();
    }
    // More entries than one listing page of the mount and one buffer of the C library.
    let names: Vec<String> = (0..1200).map(|nth| format!("{nth:040}")).collect();
    names.iter().for_each(|name| drop(File::create(at.join("many").join(name)).unwrap()));
    let mut listing = fs::read_dir(at.join("many")).unwrap().map(|entry| entry.unwrap().file_name());
    let mut listed: Vec<_> = listing.by_ref().take(10).collect();
    // If the new process resumed the listing by position, it would skip an entry.
    fs::remove_file(at.join("many").join(&listed[0])).unwrap();

    let (mut reader, removed) =
        (File::open(at.join("read")).unwrap(), File::open(at.join("removed")).unwrap());
    reader.read_exact(&mut [0; 1000]).unwrap();
    fs::remove_file(at.join("removed")).unwrap();
    let mut appender = OpenOptions::new().append(true).create(true).open(at.join("log")).unwrap();
    let unnamed = OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).open(&at).unwrap();
    let (mut locked_out, mut writer) = (open(at.join("locked-out")), open(at.join("written")));
    locked_out.set_permissions(Permissions::from_mode(0o000)).unwrap();
    std::os::unix::fs::fchown(&locked_out, Some(1234), Some(1234)).unwrap();
    let mapping = {
        let (file, rights) = (open(at.join("mapped")), libc::PROT_READ | libc::PROT_WRITE);
        // SAFETY: a new mapping, which only this slice uses.
        unsafe {
            let start =
                libc::mmap(std::ptr::null_mut(), large.len(), rights, libc::MAP_SHARED, file.as_raw_fd(), 0);
            assert_ne!(start, libc::MAP_FAILED);
            std::slice::from_raw_parts_mut(start.cast::<u8>(), large.len())
        }
    };
    mapping[0] = 255;
    // The mount gets a delegation for the directory, so the metadata server does not know this file yet.
    names[..100].iter().for_each(|name| drop(File::create(at.join("work").join(name)).unwrap()));
    let mut fresh = open(at.join("work/fresh"));
    for mut file in [&appender, &unnamed, &locked_out, &fresh] {
        file.write_all(b"before ").unwrap();
    }
    writer.write_all(&large[..300_000]).unwrap();

    let device = fs::metadata(&at).unwrap().dev();
    hand_over(&cluster, &at);
    assert_eq!(fs::metadata(&at).unwrap().dev(), device);
    OpenOptions::new().append(true).open(other.join("log")).unwrap().write_all(b"other ").unwrap();
    // Longer than the metadata server keeps a removed file that has no session.
    sleep(Duration::from_secs(6));
    hand_over(&cluster, &at);

    for file in [&mut appender, &mut locked_out, &mut fresh] {
        file.write_all(b"after").unwrap();
    }
    (&unnamed).write_all(b"after").unwrap();
    writer.write_all(&large[300_000..]).unwrap();
    assert_eq!(content(&unnamed), b"before after");
    assert!(content(&removed) == large && removed.metadata().unwrap().nlink() == 0);
    assert_eq!(gone.metadata().unwrap().nlink(), 0);
    let mut rest = Vec::new();
    reader.read_to_end(&mut rest).unwrap();
    assert!(rest == large[1000..] && mapping[1..] == large[1..]);
    mapping[2 << 20] = 255;
    // SAFETY: that is the mapping, which is not used after this.
    unsafe {
        assert_eq!(libc::msync(mapping.as_mut_ptr().cast(), large.len(), libc::MS_SYNC), 0);
        assert_eq!(libc::munmap(mapping.as_mut_ptr().cast(), large.len()), 0);
    }
    listed.extend(listing);
    listed.sort();
    assert!(listed.iter().eq(names.iter().map(String::as_str)), "{} names", listed.len());
    drop(shell.stdin.take());
    assert!(shell.wait().unwrap().success());

    let seen = |name: &str| fs::read(other.join(name)).unwrap();
    assert_eq!(seen("log"), b"before other after");
    assert_eq!([seen("locked-out"), seen("work/fresh")], [b"before after"; 2]);
    assert_eq!(seen("moved"), b"here\n");
    assert!(seen("written") == large);
    assert_eq!([0, 1, 2 << 20].map(|place| seen("mapped")[place]), [255, 1, 255]);

    // `ff down` finds the new process.
    let printed = cluster.ff(&["down"]).ok();
    assert!(printed.contains(&format!("(pid {})", std::process::id())), "{printed}");
    assert!(!is_mounted(&at) && mount_processes(&cluster).is_empty());
}

#[test]
fn locks_stay_held_and_waiters_keep_waiting() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let (held, theirs) = (open(at.join("held")), open(other.join("theirs")));
    held.lock().unwrap();
    theirs.lock().unwrap();
    assert!(lock_records(&held, libc::F_SETLK, 10) && lock_records(&theirs, libc::F_SETLK, 10));
    std::thread::scope(|scope| {
        let _unmounts = UnmountOnDrop(&cluster);
        // Each waiter would get its lock if the handover released it even briefly.
        let spawn_waiter = |file: File, lock: fn(&File) -> bool| {
            let (sender, task) = channel();
            let thread = scope.spawn(move || {
                // SAFETY: gettid takes no arguments and cannot fail.
                sender.send(unsafe { libc::gettid() }).unwrap();
                lock(&file)
            });
            await_lock_wait(task.recv().unwrap());
            thread
        };
        let waiting = [other.join("held"), at.join("theirs")].map(|path| {
            let (whole, records) = (open(&path), open(&path));
            [
                spawn_waiter(whole, |file| file.lock().is_ok()),
                spawn_waiter(records, |file| lock_records(file, libc::F_OFD_SETLKW, 15)),
            ]
        });
        let mut killed = program(&at, "exec flock theirs true");
        await_lock_wait(killed.id() as i32);
        // The kernel delivers requests in order, so after this reply the mount has received those of the waiters.
        fs3_mount::stats(&at).unwrap();
        hand_over(&cluster, &at);
        // A process that asks for the mount and gives up.
        assert_eq!(ask(&address(&at, SUCCESSORS), GREETING).1, 0);
        hand_over(&cluster, &at);
        // Longer than the metadata server waits for a silent client.
        sleep(Duration::from_secs(5));
        assert_killable(&mut killed, libc::SIGTERM, "a program that waits for a lock");
        // The new process reclaims the locks from the restarted server.
        assert!(cluster.local.kill_role("meta").unwrap());
        cluster.up();
        let free = open(other.join("held"));
        assert!(lock_records(&free, libc::F_OFD_SETLK, 0) && free.try_lock().is_err());
        held.write_all_at(b"under the lock", 0).unwrap();
        assert!(waiting.iter().flatten().all(|thread| !thread.is_finished()));
        // Closing a file ends its locks.
        drop((held, theirs));
        assert!(waiting.into_iter().flatten().all(|thread| thread.join().unwrap()));
    });
}

#[test]
fn lost_writes_and_lost_locks_are_still_reported() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let signal = |signal| {
        // SAFETY: kill takes no pointers; the process serves our mount.
        assert_eq!(unsafe { libc::kill(pid(&process_of(&cluster, &at)[0]), signal) }, 0);
    };
    let (reported, unreported, locked) =
        (open(at.join("file")), open(at.join("file")), open(at.join("locked")));
    locked.lock().unwrap();
    // Repeat if the mount flushed the write just before it was stopped.
    eventually("a write is lost", || {
        unreported.write_all_at(&pattern(100_000), 0).unwrap();
        signal(libc::SIGSTOP);
        open(other.join("file")).set_len(1).unwrap();
        open(other.join("locked")).lock().unwrap();
        signal(libc::SIGCONT);
        reported.sync_all().is_err()
    });
    assert!(locked.write_all_at(b"lost", 0).is_err());
    hand_over(&cluster, &at);
    hand_over(&cluster, &at);
    reported.sync_all().unwrap();
    assert_eq!(unreported.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    unreported.sync_all().unwrap();
    // Taking another lock does not revive the lost one.
    reported.lock().unwrap();
    assert_eq!(locked.write_all_at(b"lost", 0).unwrap_err().raw_os_error(), Some(libc::EIO));
}

#[test]
fn programs_see_no_error_and_stay_coherent_through_many_handovers() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let (is_done, large) = (AtomicBool::new(false), pattern(2 << 20));
    fs::write(at.join("large"), &large).unwrap();
    fs::write(at.join("shared"), 0_u64.to_le_bytes()).unwrap();
    fs::write(at.join("name-0"), "").unwrap();
    fs::create_dir(at.join("new")).unwrap();
    let (mut written, shared, source) =
        (open(at.join("written")), File::open(at.join("shared")).unwrap(), open(at.join("large")));
    let append = |mount: &Path| OpenOptions::new().append(true).create(true).open(mount.join("log")).unwrap();
    let (mut here, mut there, counter) = (append(&at), append(&other), open(at.join("counter")));
    let works: [&mut (dyn FnMut(u64) + Send); 7] = [
        &mut |nth| written.write_all(&nth.to_le_bytes().repeat(512)).unwrap(),
        &mut |_| assert!(fs::read(at.join("large")).unwrap() == large && content(&source) == large),
        &mut |_| [&mut here, &mut there].iter_mut().for_each(|log| log.write_all(b"line\n").unwrap()),
        &mut |nth| {
            fs::write(at.join(format!("new/{nth}")), nth.to_string()).unwrap();
            if nth % 2 == 1 {
                fs::remove_file(at.join(format!("new/{nth}"))).unwrap();
            }
        },
        &mut |nth| {
            let elsewhere = open(other.join("counter"));
            let file = if nth % 2 == 0 { &counter } else { &elsewhere };
            file.lock().unwrap();
            assert_eq!(file.metadata().unwrap().len(), nth);
            file.write_all_at(b"x", nth).unwrap();
            file.unlock().unwrap();
        },
        // The kernel has cached the file's pages and attributes, and neither its length nor its mtime reveals
        // the change.
        &mut |nth| {
            let file = open(other.join("shared"));
            file.write_all_at(&nth.to_le_bytes(), 0).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            drop(file);
            assert_eq!(content(&shared), nth.to_le_bytes());
        },
        &mut |nth| {
            let (old, new) = (format!("name-{nth}"), format!("name-{}", nth + 1));
            fs::rename(other.join(&old), other.join(&new)).unwrap();
            assert!(!at.join(old).exists() && at.join(new).exists());
        },
    ];
    let rounds: [AtomicU64; 7] = Default::default();
    std::thread::scope(|scope| {
        let (_stop, is_done) = (SetOnDrop(&is_done), &is_done);
        let threads: Vec<_> = std::iter::zip(works, &rounds)
            .map(|(work, rounds)| {
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) {
                        work(rounds.load(Ordering::Relaxed));
                        rounds.fetch_add(1, Ordering::Relaxed);
                        sleep(Duration::from_millis(1));
                    }
                })
            })
            .collect();
        for _ in 0..6 {
            hand_over(&cluster, &at);
            for (thread, rounds) in threads.iter().zip(&rounds) {
                let before = rounds.load(Ordering::Relaxed);
                eventually("each program makes progress", || {
                    rounds.load(Ordering::Relaxed) > before + 2 || thread.is_finished()
                });
            }
        }
    });
    let [blocks, _, lines, files, ..] = rounds.map(AtomicU64::into_inner);
    assert_eq!(written.stream_position().unwrap(), blocks * 4096);
    let expected: Vec<u8> = (0..blocks).flat_map(|nth| nth.to_le_bytes().repeat(512)).collect();
    assert!(fs::read(other.join("written")).unwrap() == expected);
    assert!(fs::read(other.join("log")).unwrap() == b"line\n".repeat(2 * lines as usize));
    assert_eq!(fs::read_dir(other.join("new")).unwrap().count() as u64, files.div_ceil(2));
    for nth in (0..files).step_by(2) {
        assert_eq!(fs::read_to_string(other.join(format!("new/{nth}"))).unwrap(), nth.to_string());
    }
}

/// For rename(2) the kernel looks up both names. If they are the same file, it reports success without
/// sending a request.
#[test]
fn of_two_nodes_that_rename_a_file_during_a_handover_one_succeeds() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let (socket, old, new) = (address(&at, SUCCESSORS), "old", "new");
    fs::write(at.join(old), "").unwrap();
    // Lets the kernel cache the old name, so that it looks up only the new one.
    sleep(Duration::from_secs(2));
    assert!(at.metadata().is_ok() && at.join(old).exists());
    let (pausing, ..) = ask(&socket, GREETING);
    std::thread::scope(|scope| {
        let here = scope.spawn(|| fs::rename(at.join(old), at.join(new)).map_err(|error| error.kind()));
        // Until the lease has expired, so that the metadata server sends no recall.
        sleep(Duration::from_millis(3300));
        let there = fs::rename(other.join(old), other.join(new)).map_err(|error| error.kind());
        drop(pausing);
        let both = [here.join().unwrap(), there];
        assert!(both.contains(&Ok(())) && both.contains(&Err(std::io::ErrorKind::NotFound)), "{both:?}");
    });
}

#[test]
#[ignore = "slow"]
fn slow_the_old_process_keeps_serving_when_the_new_one_fails() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let (before, socket, place) = (process_of(&cluster, &at), address(&at, SUCCESSORS), at.to_str().unwrap());
    let (mut file, mut expected) = (open(at.join("file")), String::new());
    file.lock().unwrap();
    let mut assert_serving = |after: &str| {
        file.write_all(after.as_bytes()).unwrap();
        expected += after;
        assert_eq!(fs::read_to_string(other.join("file")).unwrap(), expected);
        assert!(open(other.join("file")).try_lock().is_err());
        assert_eq!(process_of(&cluster, &at), before, "{after}");
    };

    let (_, verdict, why) = ask(&socket, b"FS3MOUNT\x02\0\0\0\x03\0\0\0");
    assert!(verdict == 2 && why.contains("version 1"), "{why}");
    assert_serving("another version");

    let other_user = || {
        // SAFETY: takes no pointers, and changes this thread only.
        assert_eq!(unsafe { libc::syscall(libc::SYS_setresuid, 1234, 1234, 1234) }, 0);
        ask(&socket, GREETING)
    };
    let (_, verdict, why) = std::thread::scope(|scope| scope.spawn(other_user).join().unwrap());
    assert!(verdict == 2 && why.contains("requires root, but the peer process runs as user 1234"), "{why}");
    assert_serving("another user");

    assert_eq!(ask(&socket, GREETING).1, 0);
    assert_serving("one that ends with the state");

    let (mut half_closed, ..) = ask(&socket, GREETING);
    half_closed.shutdown(std::net::Shutdown::Read).unwrap();
    half_closed.write_all(&[1]).unwrap();
    assert_serving("one that ends when it is ready");

    let (mut slow, ..) = ask(&socket, GREETING);
    assert_serving("one that hangs");
    assert!(slow.write_all(&[1]).is_err());

    // The mount waits for this one's greeting, and the new process for its turn.
    let silent = UnixStream::connect_addr(&socket).unwrap();
    std::thread::scope(|scope| {
        let command = scope.spawn(|| remount(&cluster, &at));
        eventually("the new process runs", || process_of(&cluster, &at).len() == 2);
        let new = process_of(&cluster, &at).into_iter().find(|process| *process != before[0]).unwrap();
        // SAFETY: kill takes no pointers; the process was just found.
        assert_eq!(unsafe { libc::kill(pid(&new), libc::SIGKILL) }, 0);
        command
            .join()
            .unwrap()
            .fails(1, "the previous process still serves it: the new mount process exited (signal: 9");
    });
    drop(silent);
    assert_serving("one that is killed");

    let copy = cluster.dir().join("ff");
    fs::copy(firefly_tests::ff(), &copy).unwrap();
    let mut command = Command::new("bash");
    command.args(["-c", r#"exec 9<"$0"; rm "$0"; exec /proc/self/fd/9 --state "$1" fs remount "$2""#]);
    command.arg(copy).arg(cluster.local.state()).arg(place);
    ran(command).fails(1, "the previous process still serves it: cannot start");
    assert_serving("a program that cannot be started");

    let foreign = super::cluster();
    let taking = ["fs", "mount", "--foreground", "--replace", "--take-over", place];
    foreign.ff(&taking).fails(1, "the mount belongs to another cluster");
    drop(foreign);
    assert_serving("one of another cluster");

    assert!(cluster.local.kill_role("manager").unwrap());
    remount(&cluster, &at).fails(1, "the previous process still serves it");
    cluster.up();
    assert_serving("one that does not reach the cluster");

    // The new process knows which mount is its own.
    hand_over(&cluster, &at);
    // SAFETY: kill takes no pointers; the process was just found.
    assert_eq!(unsafe { libc::kill(pid(&process_of(&cluster, &at)[0]), libc::SIGTERM) }, 0);
    eventually("it ends", || process_of(&cluster, &at).is_empty());
    assert!(!is_mounted(&at));
}

#[track_caller]
fn assert_replaced(cluster: &Cluster, at: &Path, since: &str) {
    let (line, mut file) = (mountinfo_line(at), open(at.join("file")));
    let printed = remount(cluster, at).ok();
    assert!(printed.contains("was replaced by a new mount") && printed.contains(since), "{printed}");
    assert_ne!(mountinfo_line(at), line);
    file.write_all(since.as_bytes()).unwrap();
    file.sync_all().unwrap();
    assert!(fs::read_to_string(at.join("file")).unwrap().starts_with(since));
}

#[test]
fn a_mount_that_cannot_be_handed_over_is_replaced() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, _) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    // A program that already has the address gets its ring from the new process.
    let rings = address(&at, RINGS);
    let printed = cluster.ff(&["--json", "fs", "remount", at.to_str().unwrap()]).ok();
    let printed: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(
        printed,
        serde_json::json!([{ "mounted": at, "users": [], "handed_over": true, "why_anew": null }])
    );
    let (mut ring, mut welcome) = (UnixStream::connect_addr(&rings).unwrap(), [0; 24]);
    ring.write_all(b"FS3RING1\x01\0\0\0\x01\0\0\0\0\x10\0\0\0\0\0\0").unwrap();
    ring.read_exact(&mut welcome).unwrap();
    assert_eq!(welcome[..8], [1, 0, 0, 0, 0, 0, 0, 0]);
    assert_replaced(&cluster, &at, "programs have I/O rings open on the mount");

    fs::copy(firefly_tests::ff(), at.join("ff")).unwrap();
    let mut command = Command::new(at.join("ff"));
    command.arg("--state").arg(cluster.local.state()).args(["fs", "remount"]).arg(&at);
    assert!(
        ran(command)
            .ok()
            .contains("was replaced by a new mount (the new executable is stored on the mount itself")
    );

    // A mount without a handover socket rejects the ioctl, as other file systems do.
    let earlier = cluster.dir().join("earlier");
    fs::create_dir(&earlier).unwrap();
    run("mount", &["-t", "tmpfs", "none"], &earlier);
    let mut command = Command::new(firefly_tests::ff());
    command.arg("--state").arg(cluster.local.state());
    command.args(["fs", "mount", "--foreground", "--replace", "--take-over"]).arg(&earlier);
    let mut new = command.stdout(Stdio::piped()).spawn().unwrap();
    let printed = BufReader::new(new.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(printed.contains("offers no handover") && is_mounted(&earlier), "{printed}");
    run("umount", &[], &earlier);
    assert!(new.wait().unwrap().success());
}

#[test]
fn the_first_process_of_a_container_keeps_its_mount() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let script = r#"(until [ -e "$1/run/mount-1.json" ]; do sleep .1; done
        exec 9<"$2"; "$0" --state "$1" fs remount "$2") & exec "$0" --state "$1" fs mount --foreground "$2""#;
    let mut container = Command::new("unshare");
    container.args(["--pid", "--fork", "--mount-proc", "bash", "-c", script]).arg(firefly_tests::ff());
    container.arg(cluster.local.state()).arg(cluster.dir().join("contained"));
    let printed = ran(container).ok();
    assert!(
        printed.contains("was replaced by a new mount (the mount process is PID 1 of a container"),
        "{printed}"
    );
}

#[test]
fn a_mount_that_cannot_flush_keeps_what_was_written() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let (cluster, at, other) = two_mounts();
    let _unmounts = UnmountOnDrop(&cluster);
    let mut file = open(at.join("file"));
    file.write_all(&pattern(100_000)).unwrap();
    file.sync_all().unwrap();
    let storage = ["storage-3", "storage-4"].map(|role| cluster.local.running(role).unwrap().pid);
    // SAFETY: kill takes no pointers; the processes are our cluster's.
    let signal = |signal| storage.map(|pid| unsafe { libc::kill(pid, signal) });
    signal(libc::SIGSTOP);
    file.write_all(b"more").unwrap();
    let printed = remount(&cluster, &at);
    signal(libc::SIGCONT);
    let printed = printed.ok();
    assert!(
        printed.contains(
            "was replaced by a new mount (the cluster did not complete the mount's pending operations in time"
        ),
        "{printed}"
    );
    file.sync_all().unwrap();
    assert!(fs::read(other.join("file")).unwrap().ends_with(b"more"));
}

#[test]
fn the_new_process_keeps_the_port_and_cgroup_and_inherits_nothing_from_the_shell() {
    let _serial = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = cluster();
    let unmounts = UnmountOnDrop(&cluster);
    let port = firefly_local::Ports::reserve(0, 1).unwrap().take();
    cluster.configure_commands(|commands| commands.metrics.listen = Some(port));
    let at = cluster.dir().join("mnt");
    cluster.ff(&["fs", "mount", at.to_str().unwrap()]).ok();
    hand_over(&cluster, &at);
    std::net::TcpStream::connect(port).unwrap();

    // The new process inherits neither the directory nor the descriptors of the calling shell.
    let mut shell = Command::new("bash");
    shell.args(["-c", r#"exec 9>file; "$0" --state "$1" fs remount"#]).current_dir(&at);
    shell.arg(firefly_tests::ff()).arg(cluster.local.state());
    assert!(ran(shell).ok().contains("was handed over"));
    assert_eq!(fs3_mount::users::users(&at), []);

    let name = format!("firefly-test-{}.mount", std::process::id());
    let roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
    let unit = roots.iter().find(|root| root.join("cgroup.controllers").exists()).map(|root| root.join(name));
    let Some(unit) = unit.filter(|unit| fs::create_dir(unit).is_ok()) else {
        return firefly_types::testing::skip("cannot create a cgroup v2 group");
    };
    let serving = || format!("{}\n", pid(&process_of(&cluster, &at)[0]));
    fs::write(unit.join("cgroup.procs"), serving()).unwrap();
    hand_over(&cluster, &at);
    let (members, new) = (fs::read_to_string(unit.join("cgroup.procs")).unwrap(), serving());
    let watchdog = format!("{}\n", pid(&super::processes_with(&cluster, "watchdog")[0]));
    drop(unmounts);
    eventually("the cgroup is empty", || fs::remove_dir(&unit).is_ok());
    assert!(members == format!("{new}{watchdog}") || members == format!("{watchdog}{new}"), "{members}");
}
