//! Descriptors of /dev/fuse, and the pending requests of each.

use super::decode::Header;
use super::encode::Message;
use super::id_map::IdMap;
use super::pending::{CallStart, PendingRequests, Suspect};
use super::process_log::ProcessLog;
use super::signals::{self, ThreadState};
use super::types::{Errno, INodeNo};
use firefly_metrics::Calls;
use firefly_types::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Interval between checks of the threads behind interrupted and old requests.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Ticks that an exiting program waits for its files to be closed: 30 s. It can no longer be
/// killed, and nobody sees the result of close(2).
const EXIT_CLOSE_TICKS: u32 = 120;

/// SIGINT interrupts only a request that has waited this long. On a local disk, it would interrupt none.
const MIN_INTERRUPTED_WAIT: Duration = Duration::from_secs(5);

/// Operations that change nothing, so that a program may repeat them after EINTR.
const READ_ONLY_OPERATIONS: [&str; 9] =
    ["lookup", "getattr", "readlink", "read", "statfs", "getxattr", "listxattr", "readdir", "readdirplus"];

/// The bit that turns a request's id into the id of its interrupt.
const INTERRUPT: u64 = 1;

/// `FUSE_DEV_IOC_CLONE`: `_IOR(229, 0, uint32_t)`.
const CLONE: libc::Ioctl = 0x8004_e500_u32 as libc::Ioctl;

/// The data of a message that has none.
pub(super) const NO_DATA: [&[u8]; 2] = [&[], &[]];

/// A simulated kernel's handler for the bytes that a mount writes. The simulation has one thread,
/// so it returns [`io::ErrorKind::WouldBlock`] where a real kernel would block.
pub type SimulatedKernel = Arc<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

/// Metric slots of ring I/O, at opcodes that the kernel does not use.
pub(crate) const RING_READ: usize = 0;
pub(crate) const RING_WRITE: usize = 7;

/// Operation names for metrics, by FUSE opcode. Empty: no program waits for it.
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
    "access",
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
    "syncfs",
    "tmpfile",
    "",
    "copy_file_range_64",
];

fn operation_name(opcode: u32) -> &'static str {
    OPERATIONS.get(opcode as usize).copied().unwrap_or_default()
}

/// How replies reach the kernel.
enum Route {
    Device,
    /// To a simulated kernel.
    Simulated(SimulatedKernel),
}

/// One descriptor of /dev/fuse. The kernel accepts a reply only on the channel of its request.
pub(crate) struct Channel {
    device: File,
    route: Route,
    pending: Mutex<PendingRequests>,
    ticks: Arc<AtomicU32>,
    /// Call statistics, shared by all channels.
    pub(super) calls: Arc<Calls>,
    /// The callers that have got an I/O error, shared by all channels.
    pub(super) failed: Arc<ProcessLog>,
    /// The changes that continue although their program has ended. It is locked before `pending`.
    abandoned: Mutex<HashSet<u64>>,
    /// The files whose pages were locked by a waiting read at the last tick. Only the first channel has them.
    pub(super) locked_files: Mutex<HashSet<u64>>,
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
        Ok(Self::of(device, Route::Device))
    }

    /// A channel to a simulated kernel, which delivers its requests directly.
    pub(crate) fn simulated(kernel: SimulatedKernel) -> io::Result<Self> {
        let device = File::open("/dev/null")?;
        Ok(Self::of(device, Route::Simulated(kernel)))
    }

    fn of(device: File, route: Route) -> Self {
        let calls = Arc::new(Calls::new(&OPERATIONS));
        let (pending, ticks, failed, abandoned, locked_files) = Default::default();
        Self { device, route, pending, ticks, calls, failed, abandoned, locked_files }
    }

    pub(crate) fn is_simulated(&self) -> bool {
        matches!(self.route, Route::Simulated(_))
    }

    /// Another descriptor of the same connection, so that two threads do not share a lock.
    pub(crate) fn clone_device(&self) -> io::Result<Self> {
        let other = Self {
            ticks: self.ticks.clone(),
            calls: self.calls.clone(),
            failed: self.failed.clone(),
            ..Self::open()?
        };
        let own = self.device.as_raw_fd() as u32;
        // SAFETY: the kernel reads one u32 behind the pointer, which outlives the call.
        if unsafe { libc::ioctl(other.device.as_raw_fd(), CLONE, &raw const own) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(other)
    }

    /// Channels for descriptors that were inherited in a handover.
    pub(super) fn inherited(devices: Vec<OwnedFd>) -> Vec<Arc<Self>> {
        let (ticks, calls) = (Arc::<AtomicU32>::default(), Arc::new(Calls::new(&OPERATIONS)));
        let failed = Arc::<ProcessLog>::default();
        let of = |device: OwnedFd| Self {
            failed: failed.clone(),
            ticks: ticks.clone(),
            calls: calls.clone(),
            ..Self::of(device.into(), Route::Device)
        };
        devices.into_iter().map(of).map(Arc::new).collect()
    }

    fn pending(&self) -> MutexGuard<'_, PendingRequests> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u32 {
        self.ticks.load(Ordering::Relaxed)
    }

    /// Waits for one request. `None`: the mount has ended. `before` runs before each read(2), which
    /// a signal interrupts.
    pub(crate) fn read<'a>(&self, buffer: &'a mut [u8], before: impl Fn()) -> io::Result<Option<&'a [u8]>> {
        loop {
            before();
            match rustix::io::read(&self.device, &mut *buffer) {
                Ok(length) => return Ok(Some(&buffer[..length])),
                // ENOENT: the request was aborted while it was being copied.
                Err(rustix::io::Errno::NOENT | rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {}
                Err(rustix::io::Errno::NODEV) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Whether the file system is still mounted, or in use after it was unmounted.
    pub(crate) fn is_connected(&self) -> bool {
        // POLLERR is always reported.
        let mut device = [PollFd::new(&self.device, PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        loop {
            match poll(&mut device, Some(&now)) {
                Err(rustix::io::Errno::INTR) => {}
                ready => return ready == Ok(0),
            }
        }
    }

    /// Registers a request that needs a reply.
    pub(crate) fn begin(&self, header: &Header, call: CallStart) {
        self.pending().begin(header.unique, header.pid, self.now(), call);
    }

    /// Saves a registered request's bytes, for [`Channel::unanswered`].
    pub(super) fn keep(&self, unique: u64, request: &[u8]) {
        self.pending().keep(unique, request);
    }

    /// The bytes of all pending requests. `None`: one of them was not saved.
    pub(super) fn unanswered(&self) -> Option<Vec<Vec<u8>>> {
        self.pending().kept()
    }

    /// Drops the pending requests, which the new process answers.
    pub(super) fn forget_unanswered(&self) {
        *self.pending() = PendingRequests::default();
    }

    /// Sends a reply, whose data are in two consecutive parts. False: the request is no longer pending.
    pub(crate) fn reply(&self, unique: u64, message: Message, data: [&[u8]; 2]) -> bool {
        let Some(call) = self.end(unique) else { return false };
        let is_delivered = self.delivered(self.send(unique, 0, message, data));
        self.calls.ended(call.opcode as usize, call.ended(false, data[0].len() + data[1].len()));
        is_delivered
    }

    /// Sends an error reply. False: the request is no longer pending.
    pub(crate) fn fail(&self, unique: u64, errno: Errno) -> bool {
        if errno.is_fault() && !self.is_simulated() {
            let request = self.pending().get(unique);
            request.into_iter().for_each(|(thread, _)| self.failed.record(thread));
        }
        self.end(unique).is_some_and(|call| self.send_error(unique, call, errno))
    }

    /// Records the end of an operation. `None`: its request is no longer pending.
    fn end(&self, unique: u64) -> Option<CallStart> {
        let call = self.pending().end(unique);
        if call.is_none() {
            lock(&self.abandoned).remove(&unique);
        }
        call
    }

    /// Fails a request with EINTR while its operation continues.
    fn abandon(&self, unique: u64) {
        let mut abandoned = lock(&self.abandoned);
        let Some(call) = self.pending().end(unique) else { return };
        if !READ_ONLY_OPERATIONS.contains(&operation_name(call.opcode)) {
            abandoned.insert(unique);
        }
        drop(abandoned);
        self.send_error(unique, call, Errno::EINTR);
    }

    fn send_error(&self, unique: u64, call: CallStart, errno: Errno) -> bool {
        let is_delivered = self.delivered(self.send(unique, -errno.code(), Message::new(), NO_DATA));
        self.calls.ended(call.opcode as usize, call.ended(errno.is_fault(), 0));
        is_delivered
    }

    fn delivered(&self, result: io::Result<()>) -> bool {
        match result {
            Ok(()) => true,
            Err(error) => {
                // ENOENT: the kernel aborted the request because the mount ended.
                if error.raw_os_error() != Some(libc::ENOENT) {
                    tracing::warn!(%error, "cannot send a FUSE reply to the kernel");
                }
                false
            }
        }
    }

    /// Sends a notification to the kernel.
    pub(crate) fn notify(&self, code: i32, message: Message, data: &[u8]) -> io::Result<()> {
        self.send(0, code, message, [data, &[]])
    }

    /// Sends a notification that announces one byte of data, but lets the kernel's copy of that byte fail.
    pub(super) fn notify_without_data(&self, code: i32, message: Message) -> io::Result<()> {
        let message = message.finish(0, code, 1);
        let bytes = message.bytes();
        if let Route::Simulated(kernel) = &self.route {
            return kernel(bytes);
        }
        let parts = [(bytes.as_ptr(), bytes.len()), (std::ptr::null(), 1)]
            .map(|(base, iov_len)| libc::iovec { iov_base: base.cast_mut().cast(), iov_len });
        // SAFETY: the kernel only reads the parts, and reports the null pointer as EFAULT.
        let written = unsafe { libc::writev(self.device.as_raw_fd(), parts.as_ptr(), 2) };
        let error = io::Error::last_os_error();
        if written >= 0 || error.raw_os_error() == Some(libc::EFAULT) { Ok(()) } else { Err(error) }
    }

    fn send(&self, unique: u64, error: i32, message: Message, data: [&[u8]; 2]) -> io::Result<()> {
        let [first, second] = data;
        let message = message.finish(unique, error, first.len() + second.len());
        if let Route::Simulated(kernel) = &self.route {
            return kernel(&[message.bytes(), first, second].concat());
        }
        let message = message.bytes();
        // The kernel never accepts part of a message.
        if first.is_empty() && second.is_empty() {
            rustix::io::write(&self.device, message)?;
        } else {
            rustix::io::writev(&self.device, &[message, first, second].map(IoSlice::new))?;
        }
        Ok(())
    }

    fn fail_on_sigint(&self, unique: u64, pid: u32, is_repeatable: impl FnOnce(u32) -> bool) {
        let opcode = self.pending().interrupted_after(unique, MIN_INTERRUPTED_WAIT);
        // A failed read for a page fault would become SIGBUS.
        if opcode.is_some_and(is_repeatable)
            && !self.pending().is_page_read(unique)
            && signals::has_sigint(pid)
        {
            self.abandon(unique);
        }
    }

    /// Fails a request with EINTR if its program will never see the reply. The operation itself
    /// continues until it can be cancelled.
    ///
    /// Failed read-ahead only leaves its pages unread. A program that needs them sends its own request.
    fn release(&self, suspect: Suspect) {
        let Suspect { unique, pid, age } = suspect;
        let process = self.pending().process(unique);
        let is_page_read = self.pending().is_page_read(unique);
        match signals::thread_state(pid) {
            ThreadState::Running => {
                if process.is_none() && age > 0 {
                    let process = signals::process_of(pid);
                    self.pending().set_process(unique, process);
                }
                self.fail_on_sigint(unique, pid, |opcode| {
                    READ_ONLY_OPERATIONS.contains(&operation_name(opcode))
                });
            }
            _ if is_page_read => self.abandon(unique),
            // Another thread may collect the result of asynchronous direct I/O.
            ThreadState::Gone => {
                if matches!(process.map(signals::thread_state), Some(ThreadState::Killed | ThreadState::Gone))
                {
                    self.abandon(unique);
                }
            }
            ThreadState::Exiting if age < EXIT_CLOSE_TICKS => {}
            ThreadState::Killed | ThreadState::Exiting => self.abandon(unique),
        }
    }
}

/// All channels of one mount.
#[derive(Debug)]
pub(crate) struct Connection(pub(crate) Vec<Arc<Channel>>);

impl Connection {
    /// The threads that have waited for at least `age`, except for a file lock.
    pub(crate) fn waiting_threads(&self, age: Duration) -> Vec<u32> {
        let requests = self.0.iter().flat_map(|channel| channel.pending().older_than(age));
        requests
            .filter(|(.., opcode)| operation_name(*opcode) != "setlkw")
            .map(|(_, thread, _)| thread)
            .collect()
    }

    /// The threads that have waited for at least `age` while they hold a lock in the kernel, with their operations. Those
    /// that lock a directory exclusively come first, and among equals the oldest.
    pub(crate) fn lock_holders(&self, age: Duration) -> Vec<(u32, &'static str)> {
        let precedence =
            |operation| match operation {
                "create" | "mkdir" | "mknod" | "symlink" | "link" | "unlink" | "rmdir" | "rename"
                | "rename2" => Some(0),
                "lookup" | "readdir" | "readdirplus" | "fsyncdir" | "setattr" | "setxattr"
                | "removexattr" => Some(1),
                "open" | "write" | "fsync" | "flush" | "fallocate" | "copy_file_range"
                | "copy_file_range_64" => Some(2),
                _ => None,
            };
        let requests = self.0.iter().flat_map(|channel| channel.pending().older_than(age));
        let holder = |(unique, thread, opcode)| {
            let operation = operation_name(opcode);
            (thread != 0).then_some((precedence(operation)?, unique, thread, operation))
        };
        let mut holders: Vec<_> = requests.filter_map(holder).collect();
        holders.sort_unstable();
        holders.into_iter().map(|(.., thread, operation)| (thread, operation)).collect()
    }

    /// The requests that can change something for a program that has ended. The kernel sends some writes asynchronously.
    pub(crate) fn possible_late_changes(&self) -> HashSet<u64> {
        let requests = self.0.iter().flat_map(|channel| channel.pending().older_than(Duration::ZERO));
        let writes =
            requests.filter(|(.., opcode)| operation_name(*opcode) == "write").map(|(unique, ..)| unique);
        writes.chain(self.0.iter().flat_map(|channel| lock(&channel.abandoned).clone())).collect()
    }

    /// Handles `FUSE_INTERRUPT` for the request `unique`.
    pub(crate) fn interrupt(&self, unique: u64) {
        for channel in &self.0 {
            let suspect = channel.pending().interrupt(unique, channel.now());
            if let Some(suspect) = suspect {
                return channel.release(suspect);
            }
        }
        // Either the reply is in flight, or another thread has read the request and not registered
        // it yet. EAGAIN makes the kernel repeat the interrupt while the request exists. The kernel
        // searches only the descriptor that is written to, and returns ENOENT on the others.
        std::thread::yield_now();
        for channel in &self.0 {
            let _ = channel.send(unique | INTERRUPT, -libc::EAGAIN, Message::new(), NO_DATA);
        }
    }

    /// Checks for requests whose threads were killed without an interrupt. Call it every [`TICK`].
    pub(crate) fn tick(&self) {
        let mut locked_files = HashSet::new();
        for channel in &self.0 {
            let suspects = channel.pending().suspects(channel.now());
            suspects.into_iter().for_each(|suspect| channel.release(suspect));
            locked_files.extend(channel.pending().files_with_locked_pages(channel.now()));
        }
        if let Some(first) = self.0.first() {
            *lock(&first.locked_files) = locked_files;
            first.ticks.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The context of a request: its caller and channel.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(super) header: Header,
    pub(super) channel: Arc<Channel>,
    pub(super) ids: IdMap,
    /// Whether the kernel may cache the directory entries in the reply.
    pub(super) caches_entries: bool,
}

impl fs3_client::cancel::Requester for Request {
    fn has_ended(&self) -> bool {
        !self.is_pending()
    }
}

impl Request {
    /// The inode of the operation, or an alias of it.
    pub(crate) fn node(&self) -> INodeNo {
        self.header.node
    }

    /// The stored form of an owner that the caller names.
    pub(crate) fn stored_owner(&self, uid: Option<u32>, gid: Option<u32>) -> (Option<u32>, Option<u32>) {
        (uid.map(|uid| self.ids.uid(uid)), gid.map(|gid| self.ids.gid(gid)))
    }

    pub(crate) fn uid(&self) -> u32 {
        self.header.uid
    }

    pub(crate) fn gid(&self) -> u32 {
        self.header.gid
    }

    /// The calling thread.
    pub(crate) fn pid(&self) -> u32 {
        self.header.pid
    }

    /// Whether the request uses an alias. The kernel's caches of the real inode must then be
    /// invalidated explicitly.
    pub(crate) fn is_alias(&self) -> bool {
        self.header.node.unalias().is_some()
    }

    /// Whether the program still waits for the reply.
    pub(crate) fn is_pending(&self) -> bool {
        self.channel.pending().contains(self.header.unique)
    }

    /// Checks now whether the program is ending, as if the request had already `waited`.
    pub(crate) fn release_if_ending(&self, waited: Duration) {
        let age = waited.div_duration_f32(TICK) as u32;
        self.channel.release(Suspect { unique: self.header.unique, pid: self.header.pid, age });
    }

    /// Lets SIGINT end a request that has had no effect yet. Returns whether the request has ended, for any reason.
    pub(crate) fn cancel_on_signal(&self) -> bool {
        self.channel.fail_on_sigint(self.header.unique, self.header.pid, |_| true);
        !self.is_pending()
    }

    /// Whether [`Request::interrupted`] would resolve at once.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.channel.pending().is_interrupted(self.header.unique)
    }

    /// Resolves when any signal reaches the calling thread, or the request is answered. It is for
    /// interruptible operations such as a blocking lock; fatal signals are handled elsewhere.
    pub(crate) fn interrupted(&self) -> impl Future<Output = ()> + Send + 'static {
        let receiver = self.channel.pending().listen(self.header.unique);
        async move {
            let _ = receiver.await;
        }
    }
}
