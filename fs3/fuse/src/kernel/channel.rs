//! Descriptors of /dev/fuse, and the requests that were read from each.

use super::decode::Header;
use super::encode::Message;
use super::signals::{self, Fate};
use super::types::Errno;
use super::uring::Answers;
use super::waiting::{Suspect, Waiting, Wish};
use firefly_metrics::Calls;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fmt;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Time between two looks at the threads of interrupted and of old requests.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Ticks that a program which ended by itself waits for its files to be closed: 30 s. The kernel
/// takes no signal for it any more, so nobody else could end it, and nobody sees what close(2)
/// would have returned.
const LAST_CLOSE: u32 = 120;

/// The bit that makes of a request's name that of its interrupt.
const INTERRUPT: u64 = 1;

/// `FUSE_DEV_IOC_CLONE`: `_IOR(229, 0, uint32_t)`.
const CLONE: libc::Ioctl = 0x8004_e500_u32 as libc::Ioctl;

/// What a simulated kernel does with the bytes that a mount writes. It has one thread: where a real one would make the
/// writer wait, it says [`io::ErrorKind::WouldBlock`].
pub type Taker = Arc<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

/// Reads and writes that do not come by the kernel, at numbers that it does not use.
pub(crate) const RING_READ: usize = 0;
pub(crate) const RING_WRITE: usize = 7;

/// What programs ask for, by the numbers of the kernel's protocol. Empty: nothing that anybody waits for.
pub(super) static OPERATIONS: [&str; 54] = [
    "ring_read",
    "lookup",
    "",
    "getattr",
    "setattr",
    "readlink",
    "symlink",
    "ring_write",
    "mknod",
    "mkdir",
    "unlink",
    "rmdir",
    "rename",
    "link",
    "open",
    "read",
    "write",
    "statfs",
    "",
    "",
    "fsync",
    "setxattr",
    "getxattr",
    "listxattr",
    "removexattr",
    "flush",
    "",
    "opendir",
    "readdir",
    "",
    "fsyncdir",
    "getlk",
    "setlk",
    "setlkw",
    "",
    "create",
    "",
    "",
    "",
    "ioctl",
    "",
    "",
    "",
    "fallocate",
    "readdirplus",
    "rename2",
    "lseek",
    "copy_file_range",
    "",
    "",
    "",
    "tmpfile",
    "",
    "copy_file_range_64",
];

/// How answers reach the kernel.
enum Way {
    Device,
    /// By the queue of one processor; notifications go by the device.
    Queue(Arc<Answers>),
    /// In place of the device.
    Simulated(Taker),
}

/// One descriptor of /dev/fuse, or one queue. The kernel takes an answer only by the way that the request came.
pub(crate) struct Channel {
    device: Arc<File>,
    way: Way,
    waiting: Mutex<Waiting>,
    ticks: Arc<AtomicU32>,
    /// What was answered, of all descriptors.
    pub(super) calls: Arc<Calls>,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").field("device", &self.device).finish_non_exhaustive()
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

impl Channel {
    pub(crate) fn open() -> io::Result<Self> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        Ok(Self::of(device, Way::Device))
    }

    /// One to a simulated kernel, whose requests come by another way.
    pub(crate) fn simulated(kernel: Taker) -> io::Result<Self> {
        let device = File::open("/dev/null")?;
        Ok(Self::of(device, Way::Simulated(kernel)))
    }

    fn of(device: File, way: Way) -> Self {
        let calls = Arc::new(Calls::new(&OPERATIONS));
        Self { device: Arc::new(device), way, waiting: Mutex::default(), ticks: Arc::default(), calls }
    }

    pub(crate) fn is_simulated(&self) -> bool {
        matches!(self.way, Way::Simulated(_))
    }

    /// For the requests of a queue of the same connection.
    pub(super) fn of_queue(&self, answers: Arc<Answers>) -> Self {
        let (device, ticks, calls) = (self.device.clone(), self.ticks.clone(), self.calls.clone());
        Self { device, way: Way::Queue(answers), waiting: Mutex::default(), ticks, calls }
    }

    /// Another descriptor of the same connection, so that two threads do not share a lock.
    pub(crate) fn another(&self) -> io::Result<Self> {
        let other = Self { ticks: self.ticks.clone(), calls: self.calls.clone(), ..Self::open()? };
        let own = self.device.as_raw_fd() as u32;
        // SAFETY: the kernel reads one u32 behind the pointer, which outlives the call.
        if unsafe { libc::ioctl(other.device.as_raw_fd(), CLONE, &raw const own) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(other)
    }

    /// Those of a connection that another process has served.
    pub(super) fn inherited(devices: Vec<OwnedFd>) -> Vec<Arc<Self>> {
        let (ticks, calls) = (Arc::<AtomicU32>::default(), Arc::new(Calls::new(&OPERATIONS)));
        let of = |device: OwnedFd| Self {
            ticks: ticks.clone(),
            calls: calls.clone(),
            ..Self::of(device.into(), Way::Device)
        };
        devices.into_iter().map(of).map(Arc::new).collect()
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u32 {
        self.ticks.load(Ordering::Relaxed)
    }

    /// Waits for one request. None: the mount has ended. `before` is called before each try; a signal ends one.
    pub(crate) fn read<'a>(&self, buffer: &'a mut [u8], before: impl Fn()) -> io::Result<Option<&'a [u8]>> {
        loop {
            before();
            match rustix::io::read(&self.device, &mut *buffer) {
                Ok(length) => return Ok(Some(&buffer[..length])),
                // ENOENT: the request was taken back while it was being copied.
                Err(rustix::io::Errno::NOENT | rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {}
                Err(rustix::io::Errno::NODEV) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Whether the file system is still mounted, or in use after it was unmounted.
    pub(crate) fn is_connected(&self) -> bool {
        // POLLERR is reported unasked.
        let mut device = [PollFd::new(&self.device, PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        loop {
            match poll(&mut device, Some(&now)) {
                Err(rustix::io::Errno::INTR) => {}
                ready => return ready == Ok(0),
            }
        }
    }

    /// Someone waits for the answer to this request.
    pub(crate) fn begin(&self, header: &Header, wish: Wish) {
        self.waiting().begin(header.unique, header.pid, self.now(), wish);
    }

    /// Keeps a request that has begun, for [`Channel::unanswered`].
    pub(super) fn keep(&self, unique: u64, request: &[u8]) {
        self.waiting().keep(unique, request);
    }

    /// None: one of them was not kept.
    pub(super) fn unanswered(&self) -> Option<Vec<Vec<u8>>> {
        self.waiting().kept()
    }

    /// Another process answers them.
    pub(super) fn forget_unanswered(&self) {
        *self.waiting() = Waiting::default();
    }

    /// Sends an answer. False: nobody waits for it any more.
    pub(crate) fn answer(&self, unique: u64, message: Message, data: &[u8]) -> bool {
        let Some(wish) = self.waiting().end(unique) else { return false };
        let is_there = self.delivered(self.send(unique, 0, message, data));
        self.calls.ended(wish.opcode as usize, wish.ended(false, data.len()));
        is_there
    }

    /// Sends an error as the answer. False: nobody waits for it any more.
    pub(crate) fn fail(&self, unique: u64, errno: Errno) -> bool {
        let Some(wish) = self.waiting().end(unique) else { return false };
        let is_there = self.delivered(self.send(unique, -errno.code(), Message::new(), &[]));
        self.calls.ended(wish.opcode as usize, wish.ended(errno.is_fault(), 0));
        is_there
    }

    fn delivered(&self, result: io::Result<()>) -> bool {
        match result {
            Ok(()) => true,
            Err(error) => {
                // ENOENT: the kernel gave the request up, since the mount ended.
                if error.raw_os_error() != Some(libc::ENOENT) {
                    tracing::warn!(%error, "cannot send a FUSE reply to the kernel");
                }
                false
            }
        }
    }

    /// Tells the kernel something that it did not ask for.
    pub(crate) fn notify(&self, code: i32, message: Message, data: &[u8]) -> io::Result<()> {
        self.send(0, code, message, data)
    }

    fn send(&self, unique: u64, error: i32, message: Message, data: &[u8]) -> io::Result<()> {
        let message = message.finish(unique, error, data.len());
        match &self.way {
            Way::Simulated(kernel) => return kernel(&[message.bytes(), data].concat()),
            Way::Queue(answers) if unique != 0 => return answers.give(unique, message, data),
            Way::Queue(_) | Way::Device => {}
        }
        let message = message.bytes();
        // The kernel takes a message whole or not at all.
        if data.is_empty() {
            rustix::io::write(&self.device, message)?;
        } else {
            rustix::io::writev(&self.device, &[IoSlice::new(message), IoSlice::new(data)])?;
        }
        Ok(())
    }

    /// Answers a request if its thread will never look at the answer. Its operation goes on.
    fn release(&self, suspect: Suspect) {
        let Suspect { unique, pid, age } = suspect;
        match signals::fate(pid) {
            Fate::Lives => {}
            Fate::Interrupted => drop(self.waiting().interrupt(unique, self.now())),
            Fate::Ended if age < LAST_CLOSE => {}
            Fate::Killed | Fate::Ended => {
                self.fail(unique, Errno::EINTR);
            }
        }
    }
}

/// All descriptors of one mount.
#[derive(Debug)]
pub(crate) struct Connection(pub(crate) Vec<Arc<Channel>>);

impl Connection {
    /// A signal reached the thread that waits for `unique`.
    pub(crate) fn interrupt(&self, unique: u64) {
        for channel in &self.0 {
            let suspect = channel.waiting().interrupt(unique, channel.now());
            if let Some(suspect) = suspect {
                return channel.release(suspect);
            }
        }
        // Either the answer is on its way, or this overtook the request, which another thread has
        // read and not noted yet. Asked to try again, the kernel repeats the interrupt as long as
        // the request is there; it looks for it only among those of the descriptor that it is asked
        // by, and reports ENOENT for the others. Those of queues it does not find: `tick` does, a second later.
        std::thread::yield_now();
        for channel in self.0.iter().filter(|channel| !matches!(channel.way, Way::Queue(_))) {
            let _ = channel.send(unique | INTERRUPT, -libc::EAGAIN, Message::new(), &[]);
        }
    }

    /// Looks after requests whose threads may have been killed unnoticed. To be called every [`TICK`].
    pub(crate) fn tick(&self) {
        for channel in &self.0 {
            let suspects = channel.waiting().suspects(channel.now());
            suspects.into_iter().for_each(|suspect| channel.release(suspect));
        }
        if let Some(first) = self.0.first() {
            first.ticks.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// On whose behalf an operation runs.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(super) header: Header,
    pub(super) channel: Arc<Channel>,
}

impl Request {
    pub(crate) fn uid(&self) -> u32 {
        self.header.uid
    }

    pub(crate) fn gid(&self) -> u32 {
        self.header.gid
    }

    /// The thread that waits.
    pub(crate) fn pid(&self) -> u32 {
        self.header.pid
    }

    /// The kernel takes the inode for another one than the file's: what it keeps of that one it must be told.
    pub(crate) fn is_apart(&self) -> bool {
        self.header.node.own().is_some()
    }

    /// Whether [`Request::interrupted`] would resolve at once.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.channel.waiting().is_interrupted(self.header.unique)
    }

    /// Resolves when any signal has reached the waiting thread, or the request was answered. For
    /// operations that signals interrupt, such as waiting for a lock; fatal ones are taken care of.
    pub(crate) fn interrupted(&self) -> impl Future<Output = ()> + Send + 'static {
        let heard = self.channel.waiting().listen(self.header.unique);
        async move {
            let _ = heard.await;
        }
    }
}
