//! Programs that make random system calls on a few shared paths through several mounts, and record each call
//! with its start time, end time and result.
//!
//! Each program is a thread. The kernel treats its calls independently, and a call that is blocked on a mount
//! fails when the mount dies.

use firefly_sim::posix::{Attributes, Call, Errno, Fd, Hold, OpenFlags, Operation, Reply, Time};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs::{File, OpenOptions};
use std::io::{Error, Result, Write};
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The file paths. Their directory is also created and removed at random.
const FILES: [&str; 4] = ["a", "b", "folder/a", "folder/b"];
const DIRECTORY: &str = "folder";
/// A file of fixed length that is never renamed or removed, so that it can be read through `mmap`.
const MAPPED: &str = "mapped";
const MAPPED_LENGTH: usize = 8192;
/// The maximum number of open descriptors per program.
const MAX_OPEN: usize = 3;
/// Write offsets: both ends of the first block, and one further on.
const OFFSETS: [u64; 5] = [0, 7, 4090, 4096, 9000];

/// State shared by the programs of one history.
pub struct Shared {
    clock: Instant,
    next_fd: AtomicU64,
    /// The number of completed calls.
    pub calls: AtomicU64,
    /// Ends the programs.
    pub is_over: AtomicBool,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            clock: Instant::now(),
            next_fd: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
        }
    }
}

impl Shared {
    /// The time since the history began.
    pub fn now(&self) -> Time {
        self.clock.elapsed().as_nanos() as Time
    }
}

/// The recorded calls and locks of a program.
#[derive(Default)]
pub struct Recording {
    /// Its calls.
    pub operations: Vec<Operation>,
    /// Its locks.
    pub holds: Vec<Hold>,
}

impl Recording {
    /// Merges another recording into this one.
    pub fn add(&mut self, other: Recording) {
        self.operations.extend(other.operations);
        self.holds.extend(other.holds);
    }
}

/// A descriptor of a program.
struct Open {
    fd: Fd,
    file: File,
    inode: Option<u64>,
    /// When the descriptor acquired its file's lock.
    locked: Option<Time>,
    /// It is [`MAPPED`].
    is_mapped: bool,
    appends: bool,
    /// O_SYNC or O_DIRECT.
    durable: bool,
}

/// One program.
pub struct Program<'a> {
    shared: &'a Shared,
    /// The directory under test. Paths are resolved relative to it, so that they never reach the directory
    /// beneath a dead mount.
    directory: File,
    node: u32,
    number: u32,
    rng: ChaCha8Rng,
    open: Vec<Open>,
    done: Recording,
    /// The mount has ended.
    is_disconnected: bool,
}

/// Classifies an error as a definite failure or as an unknown result.
fn classify_error(error: &Error) -> Reply {
    const DEFINITE: [i32; 11] = [
        libc::ENOENT,
        libc::EEXIST,
        libc::ENOTDIR,
        libc::EISDIR,
        libc::EINVAL,
        libc::ENOSPC,
        libc::ENOTEMPTY,
        libc::EDQUOT,
        libc::ESTALE,
        libc::ENOTCONN,
        libc::ECONNABORTED,
    ];
    match error.raw_os_error() {
        Some(errno) if DEFINITE.contains(&errno) => Reply::Failed(Errno(errno)),
        _ => Reply::Unknown,
    }
}

fn reply<T>(result: Result<T>, convert: impl FnOnce(T) -> Reply) -> Reply {
    match result {
        Ok(value) => convert(value),
        Err(error) => classify_error(&error),
    }
}

fn done(result: Result<()>) -> Reply {
    reply(result, |()| Reply::Done)
}

fn attributes(metadata: &std::fs::Metadata) -> Reply {
    match metadata.is_dir() {
        true => Reply::Directory,
        false => Reply::File(Attributes {
            inode: metadata.ino(),
            length: metadata.len(),
            links: Some(metadata.nlink()),
        }),
    }
}

impl<'a> Program<'a> {
    /// Creates a program without running it.
    pub fn new(shared: &'a Shared, directory: &Path, node: u32, number: u32, seed: u64) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed ^ u64::from(number) << 32);
        let directory = File::open(directory).expect("the directory under test");
        Self {
            shared,
            directory,
            node,
            number,
            rng,
            open: vec![],
            done: Recording::default(),
            is_disconnected: false,
        }
    }

    /// Makes up to `calls` calls with random pauses of up to `pause`, and then closes all descriptors.
    pub fn run(mut self, calls: usize, pause: Duration) -> Recording {
        for _ in 0..calls {
            if self.shared.is_over.load(Ordering::Relaxed) || self.is_disconnected {
                break;
            }
            self.step();
            self.shared.calls.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(pause.mul_f64(self.rng.random()));
        }
        while !self.open.is_empty() && !self.is_disconnected {
            self.close(0);
        }
        self.done
    }

    /// Creates the mapped file, before the other programs start.
    pub fn prepare(mut self) -> Recording {
        self.open(MAPPED.to_owned(), OpenFlags { create: true, ..OpenFlags::default() }, libc::O_SYNC);
        self.write_at(0, 0, vec![b'.'; MAPPED_LENGTH]);
        self.close(0);
        self.done
    }

    /// Lists, stats and reads everything once.
    pub fn read_all(mut self) -> Recording {
        for path in ["", DIRECTORY] {
            self.list(path.to_owned());
        }
        for path in FILES.into_iter().chain([MAPPED]) {
            self.stat(path.to_owned());
            self.open(path.to_owned(), OpenFlags::default(), 0);
            if !self.open.is_empty() {
                self.read(0, 0, 1 << 20);
                self.close(0);
            }
        }
        self.done
    }

    fn record_call(&mut self, call: Call, make: impl FnOnce(&mut Self) -> Reply) {
        let begin = self.shared.now();
        let mut reply = make(self);
        let end = self.shared.now();
        if let Reply::Failed(Errno(libc::ENOTCONN | libc::ECONNABORTED)) = reply {
            self.is_disconnected = true;
            reply = Reply::Unknown;
        }
        // The mount was partitioned until its session expired, and another node removed the file.
        if reply == Reply::Failed(Errno(libc::ESTALE)) && call.is_on_descriptor() {
            reply = Reply::Unknown;
        }
        self.done.operations.push(Operation {
            node: self.node,
            program: self.number,
            begin,
            end,
            call,
            reply,
        });
    }

    fn path(&self, name: &str) -> PathBuf {
        Path::new("/proc/thread-self/fd").join(self.directory.as_raw_fd().to_string()).join(name)
    }

    fn file(&mut self) -> String {
        FILES[self.rng.random_range(0..FILES.len())].to_owned()
    }

    fn name(&mut self) -> String {
        if self.rng.random_bool(0.15) { DIRECTORY.to_owned() } else { self.file() }
    }

    fn step(&mut self) {
        if !self.open.is_empty() && self.rng.random_bool(0.65) {
            return self.use_descriptor();
        }
        match self.rng.random_range(0..20) {
            0 if self.open.len() < MAX_OPEN => self.open(MAPPED.to_owned(), OpenFlags::default(), 0),
            0..=7 if self.open.len() < MAX_OPEN => {
                let path = self.file();
                let create = self.rng.random_bool(0.7);
                let exclusive = create && self.rng.random_bool(0.2);
                let how = OpenFlags { create, exclusive, truncate: self.rng.random_bool(0.3) };
                let flags = [0, 0, 0, libc::O_APPEND, libc::O_APPEND, libc::O_SYNC, libc::O_DIRECT];
                let flags = flags[self.rng.random_range(0..flags.len())];
                self.open(path, how, flags);
            }
            0..=9 => {
                let path = self.name();
                self.stat(path);
            }
            10..=11 => {
                let path = self.file();
                self.record_call(Call::Unlink { path: path.clone() }, |s| {
                    done(std::fs::remove_file(s.path(&path)))
                });
            }
            12..=13 => {
                // Never rename the directory: the model does not cover a path lookup that continues inside a
                // moved directory.
                let (from, to) = (self.file(), self.name());
                self.record_call(Call::Rename { from: from.clone(), to: to.clone() }, |s| {
                    done(std::fs::rename(s.path(&from), s.path(&to)))
                });
            }
            14 => {
                let (from, to) = (self.file(), self.file());
                self.record_call(Call::Link { from: from.clone(), to: to.clone() }, |s| {
                    done(std::fs::hard_link(s.path(&from), s.path(&to)))
                });
            }
            15 => {
                let (path, length) = (self.file(), self.rng.random_range(0..5000));
                self.record_call(Call::Truncate { path: path.clone(), length }, |s| {
                    done(truncate(&s.path(&path), length))
                });
            }
            16..=17 => self.record_call(Call::MakeDir { path: DIRECTORY.to_owned() }, |s| {
                done(std::fs::create_dir(s.path(DIRECTORY)))
            }),
            18 => self.record_call(Call::RemoveDir { path: DIRECTORY.to_owned() }, |s| {
                done(std::fs::remove_dir(s.path(DIRECTORY)))
            }),
            _ => {
                let path = if self.rng.random() { "" } else { DIRECTORY };
                self.list(path.to_owned());
            }
        }
    }

    fn use_descriptor(&mut self) {
        let which = self.rng.random_range(0..self.open.len());
        let Open { fd, is_mapped, .. } = self.open[which];
        let (longest, offsets) = if is_mapped { (60, &OFFSETS[..4]) } else { (5000, &OFFSETS[..]) };
        let at = offsets[self.rng.random_range(0..offsets.len())];
        match self.rng.random_range(0..24) {
            0..=7 => {
                // A unique payload, so that the checker can identify the write.
                let mark = format!("{}:{} ", self.number, self.done.operations.len()).into_bytes();
                let length = [5, 60, longest][self.rng.random_range(0..3)];
                self.write_at(which, at, mark.iter().copied().cycle().take(length).collect());
            }
            8..=12 if is_mapped && self.rng.random() => self.read_mapping(which, at, 100),
            8..=12 => {
                let want = [3, 100, 10_000][self.rng.random_range(0..3)];
                self.read(which, at, want);
            }
            13 => self.record_call(Call::Sync { fd }, |s| done(s.open[which].file.sync_all())),
            14 => {
                let length = [3, 100, 5000][self.rng.random_range(0..3)];
                self.record_call(Call::Punch { fd, at, length }, |s| {
                    done(punch(&s.open[which].file, at, length))
                });
            }
            15 if !is_mapped => {
                let length = self.rng.random_range(0..5000);
                self.record_call(Call::SetLength { fd, length }, |s| {
                    done(s.open[which].file.set_len(length))
                });
            }
            15..=17 => self.record_call(Call::StatOpen { fd }, |s| {
                reply(s.open[which].file.metadata(), |found| attributes(&found))
            }),
            18..=21 => return self.lock_or_unlock(which),
            _ => return self.close(which),
        }
        // A descriptor that its mount has invalidated would fail on every further call.
        if self.done.operations.last().is_some_and(|last| last.reply == Reply::Unknown)
            && !self.is_disconnected
        {
            self.close(which);
        }
    }

    /// Tries to take the file's exclusive lock, or releases it. Half of the files use flock, the others
    /// fcntl.
    fn lock_or_unlock(&mut self, which: usize) {
        self.record_unlock(which);
        let open = &mut self.open[which];
        let (Some(inode), file) = (open.inode, open.file.as_raw_fd()) else { return };
        let take = open.locked.take().is_none();
        // SAFETY: the descriptor is open; the record outlives the call.
        let result = unsafe {
            if inode % 2 == 0 {
                libc::flock(file, if take { libc::LOCK_EX | libc::LOCK_NB } else { libc::LOCK_UN })
            } else {
                let mut record: libc::flock = std::mem::zeroed();
                record.l_type = if take { libc::F_WRLCK } else { libc::F_UNLCK } as i16;
                libc::fcntl(file, libc::F_OFD_SETLK, &record)
            }
        };
        open.locked = (take && result == 0).then(|| self.shared.now());
    }

    /// Records the end of a lock, just before its release.
    fn record_unlock(&mut self, which: usize) {
        if let Open { inode: Some(inode), locked: Some(from), .. } = self.open[which] {
            let (node, program, to) = (self.node, self.number, self.shared.now());
            self.done.holds.push(Hold { inode, node, program, from, to });
        }
    }

    fn open(&mut self, path: String, how: OpenFlags, flags: i32) {
        let fd = self.shared.next_fd.fetch_add(1, Ordering::Relaxed);
        self.record_call(Call::Open { path: path.clone(), fd, how }, |s| {
            let mut options = OpenOptions::new();
            let flags = if how.truncate { flags | libc::O_TRUNC } else { flags };
            options.read(true).write(true).create(how.create).create_new(how.exclusive).custom_flags(flags);
            reply(options.open(s.path(&path)), |file| {
                s.open.push(Open {
                    fd,
                    file,
                    appends: flags & libc::O_APPEND != 0,
                    durable: flags & (libc::O_SYNC | libc::O_DIRECT) != 0,
                    inode: None,
                    locked: None,
                    is_mapped: path == MAPPED,
                });
                Reply::Opened(None)
            })
        });
        // The inode number takes a separate call.
        if self.done.operations.last().is_some_and(|last| last.reply == Reply::Opened(None)) {
            let open = self.open.last_mut().expect("what was opened");
            open.inode = open.file.metadata().ok().map(|found| found.ino());
            let inode = open.inode;
            self.done.operations.last_mut().expect("the open").reply = Reply::Opened(inode);
        }
    }

    fn close(&mut self, which: usize) {
        self.record_unlock(which);
        self.record_call(Call::Close { fd: self.open[which].fd }, |s| {
            // Dropping a `File` would discard the result of close.
            let file = s.open.remove(which).file.into_raw_fd();
            // SAFETY: the descriptor is open and nobody else's.
            let result = unsafe { libc::close(file) };
            done(if result == 0 { Ok(()) } else { Err(Error::last_os_error()) })
        });
    }

    fn read(&mut self, which: usize, at: u64, want: u64) {
        self.record_call(Call::Read { fd: self.open[which].fd, at, want }, |s| {
            let mut bytes = vec![0; want as usize];
            reply(s.open[which].file.read_at(&mut bytes, at), |count| {
                bytes.truncate(count);
                Reply::Bytes(bytes)
            })
        });
    }

    /// Reads through a mapping, which exposes the kernel's page cache.
    fn read_mapping(&mut self, which: usize, at: u64, want: u64) {
        let want = want.min(MAPPED_LENGTH as u64 - at);
        self.record_call(Call::Read { fd: self.open[which].fd, at, want }, |s| {
            let copy = || {
                let file = s.open[which].file.as_raw_fd();
                // SAFETY: the kernel chooses the address, and the mapping is removed below. A system call
                // copies the bytes, because touching an unreadable page would raise SIGBUS.
                unsafe {
                    let (length, shared) = (MAPPED_LENGTH, libc::MAP_SHARED);
                    let map = libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, shared, file, 0);
                    if map == libc::MAP_FAILED {
                        return Err(Error::last_os_error());
                    }
                    let memory = File::from_raw_fd(libc::memfd_create(c"copy".as_ptr(), 0));
                    let from = map.byte_add(at as usize);
                    let count = libc::pwrite(memory.as_raw_fd(), from, want as usize, 0);
                    let error = Error::last_os_error();
                    libc::munmap(map, length);
                    if count < want as isize {
                        return Err(error);
                    }
                    let mut bytes = vec![0; want as usize];
                    memory.read_exact_at(&mut bytes, 0)?;
                    Ok(bytes)
                }
            };
            reply(copy(), Reply::Bytes)
        });
    }

    fn write_at(&mut self, which: usize, at: u64, mut data: Vec<u8>) {
        let Open { fd, appends, durable, .. } = self.open[which];
        let call = |data: Vec<u8>| match appends {
            true => Call::Append { fd, data, durable },
            false => Call::Write { fd, at, data, durable },
        };
        self.record_call(call(data.clone()), |s| {
            let file = &mut s.open[which].file;
            let written = if appends { file.write(&data) } else { file.write_at(&data, at) };
            reply(written, |count| {
                data.truncate(count);
                Reply::Done
            })
        });
        let last = self.done.operations.last_mut().expect("the write");
        last.call = call(data);
    }

    fn stat(&mut self, path: String) {
        self.record_call(Call::Stat { path: path.clone() }, |s| {
            reply(s.path(&path).symlink_metadata(), |found| attributes(&found))
        });
    }

    fn list(&mut self, path: String) {
        self.record_call(Call::List { path: path.clone() }, |s| {
            let names = std::fs::read_dir(s.path(&path))
                .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>());
            reply(names, |names| {
                Reply::Names(names.into_iter().map(|name| name.to_string_lossy().into_owned()).collect())
            })
        });
    }
}

/// Gives this thread its own descriptor table, so that processes started by other threads do not inherit its
/// files. Otherwise a restarting server would block on the mount while closing them, and the mount would wait
/// for that server.
pub fn unshare_descriptors() {
    // SAFETY: the thread continues with a copy of the table.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_FILES) }, 0);
}

fn punch(file: &File, at: u64, length: u64) -> Result<()> {
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: the descriptor is open; the call takes no pointers.
    match unsafe { libc::fallocate(file.as_raw_fd(), mode, at as i64, length as i64) } {
        0 => Ok(()),
        _ => Err(Error::last_os_error()),
    }
}

fn truncate(path: &Path, length: u64) -> Result<()> {
    use std::os::unix::ffi::OsStrExt;
    let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the path is NUL-terminated and outlives the call.
    match unsafe { libc::truncate(path.as_ptr(), length as i64) } {
        0 => Ok(()),
        _ => Err(Error::last_os_error()),
    }
}
