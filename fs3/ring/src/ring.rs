//! The program's side of a ring.

use crate::fork_marker::ForkMarker;
use crate::layout::{
    Address, Admission, Completion, Hello, Layout, MAX_IO_BYTES, READ, Secret, Submission, WRITE, Welcome,
    ioctls,
};
use crate::memory::{Shared, reaches};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Updater};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketAddrUnix,
    SocketFlags, SocketType,
};
use std::io::{self, IoSliceMut};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long the mount may take to reply to the hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The id of a file that is registered with a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId(pub(crate) u64);

/// The number is that of `fs3_ring_add`. A read with any other fails with `EBADF`.
impl From<u64> for FileId {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

/// Submission and completion queues and a data area, shared with a mount. A ring belongs to the
/// process that opened it: after a fork, the child must open its own.
#[derive(Debug)]
pub struct Ring {
    socket: OwnedFd,
    shared: ManuallyDrop<Shared>,
    secret: Secret,
    /// Counts queued submissions. The next two count those passed to the mount, and the completions
    /// taken.
    queued: u32,
    submitted: u32,
    taken: u32,
    marker: ForkMarker,
}

fn unsupported(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why)
}

fn wrong_process() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "a ring belongs to the process that opened it: open a new one after the fork",
    )
}

fn ended() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the ring is disconnected: the mount has ended")
}

impl Ring {
    /// Opens a ring on the mount that contains `file`, for `entries` requests in flight and `bytes`
    /// of data, both rounded up. Fails with `Unsupported` on other file systems, on mounts without
    /// ring support, and on mounts in another network namespace.
    pub fn open(file: impl AsFd, entries: u32, bytes: usize) -> io::Result<Self> {
        let hello = Hello {
            entries: entries.checked_next_power_of_two().ok_or(io::ErrorKind::InvalidInput)?,
            bytes: bytes.max(1).checked_next_multiple_of(4096).ok_or(io::ErrorKind::InvalidInput)? as u64,
        };
        let layout = Layout::new(hello).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot open a ring: the maximum is 4096 entries and 256 MiB",
            )
        })?;
        // SAFETY: the buffer has the size that the ioctl number encodes.
        let address = unsafe { rustix::ioctl::ioctl(file, Getter::<{ ioctls::ADDRESS }, [u8; 64]>::new()) };
        let address = address.map_err(|_| {
            unsupported("cannot open a ring: the file is not on an fs3 mount that supports rings")
        })?;
        let address = Address::decode(&address).ok_or_else(|| {
            unsupported("cannot open a ring: the mount uses an incompatible protocol version")
        })?;
        let address = SocketAddrUnix::new_abstract_name(address.name())?;
        let flags = SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        rustix::net::connect(&socket, &address).map_err(|_| {
            unsupported("cannot open a ring: the mount is unreachable, probably in another network namespace")
        })?;
        rustix::net::send(&socket, &hello.encode(), SendFlags::NOSIGNAL)?;
        let (welcome, memory) = receive(&socket)?;
        if welcome.errno != 0 {
            return Err(io::Error::from_raw_os_error(welcome.errno));
        }
        let memory =
            memory.ok_or_else(|| unsupported("cannot open a ring: the mount sent no shared memory"))?;
        let (secret, marker) = (welcome.ring, ForkMarker::new()?);
        let shared = ManuallyDrop::new(Shared::open(&memory, layout)?);
        Ok(Self { socket, shared, secret, queued: 0, submitted: 0, taken: 0, marker })
    }

    /// Whether this process opened the ring, as opposed to inheriting it through a fork.
    pub fn is_ours(&self) -> bool {
        !self.marker.is_forked()
    }

    fn check(&self) -> io::Result<()> {
        if self.is_ours() { Ok(()) } else { Err(wrong_process()) }
    }

    /// Registers an open file of the same mount. The ring has the descriptor's access mode, for as
    /// long as the file stays open.
    pub fn add(&self, file: impl AsFd) -> io::Result<FileId> {
        let mut admission = Admission { ring: self.secret, file: 0 }.encode();
        // SAFETY: the buffer has the size that the ioctl number encodes.
        unsafe { rustix::ioctl::ioctl(file, Updater::<{ ioctls::ADMIT }, _>::new(&mut admission))? };
        Ok(FileId(Admission::decode(&admission).file))
    }

    /// The size of the data area.
    pub fn size(&self) -> usize {
        self.shared.layout().data().len()
    }

    /// How many more requests can be queued now.
    pub fn free_entries(&self) -> usize {
        (self.shared.layout().entries() - self.queued.wrapping_sub(self.taken)) as usize
    }

    /// Requests that were queued and whose completions have not been taken.
    pub fn pending(&self) -> usize {
        self.queued.wrapping_sub(self.taken) as usize
    }

    /// Queues a read of `length` bytes at `offset` of a file into the data area at `buffer_offset`.
    /// The completion carries `tag`. Fails with `WouldBlock` if the ring is full: take completions
    /// first.
    pub fn read(
        &mut self,
        file: FileId,
        offset: u64,
        buffer_offset: usize,
        length: usize,
        tag: u64,
    ) -> io::Result<()> {
        self.add_submission(READ, file, offset, buffer_offset..buffer_offset.saturating_add(length), tag)
    }

    /// Queues a write of `length` bytes from the data area at `buffer_offset` to a file at
    /// `offset`. On completion, the data and the file's size are durable. Otherwise as
    /// [`Ring::read`].
    pub fn write(
        &mut self,
        file: FileId,
        offset: u64,
        buffer_offset: usize,
        length: usize,
        tag: u64,
    ) -> io::Result<()> {
        self.add_submission(WRITE, file, offset, buffer_offset..buffer_offset.saturating_add(length), tag)
    }

    fn add_submission(
        &mut self,
        kind: u64,
        file: FileId,
        offset: u64,
        buffer_offset: Range<usize>,
        tag: u64,
    ) -> io::Result<()> {
        if self.free_entries() == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let length = buffer_offset.len() as u64;
        if buffer_offset.end > self.size() || length > MAX_IO_BYTES {
            let why = "invalid ring request: it exceeds 64 MiB or lies outside the ring's memory";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.check()?;
        let buffer_offset = buffer_offset.start as u64;
        self.shared.set_submission(
            self.queued,
            &Submission { kind, file: file.0, offset, buffer_offset, length, tag },
        );
        self.queued = self.queued.wrapping_add(1);
        Ok(())
    }

    /// Submits all queued requests to the mount. [`Ring::wait`] does so too.
    pub fn submit(&mut self) -> io::Result<()> {
        self.check()?;
        if self.submitted == self.queued {
            return Ok(());
        }
        self.submitted = self.queued;
        if self.shared.submit(self.queued) {
            match rustix::net::send(&self.socket, &[1], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
                // A full socket already wakes the mount.
                Ok(_) | Err(Errno::AGAIN) => {}
                Err(_) => return Err(ended()),
            }
        }
        Ok(())
    }

    /// Submits, and waits until `min_count` completions are ready for [`Ring::take`] or the timeout
    /// expires. Returns the number that are ready. Fails with `Interrupted` after a signal, and
    /// with `NotConnected` if the mount has ended; requests in flight then never complete.
    pub fn wait(&mut self, min_count: usize, timeout: Option<Duration>) -> io::Result<usize> {
        self.submit()?;
        let wanted = self.taken.wrapping_add(min_count.min(self.pending()) as u32);
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        while !reaches(self.shared.completed(), wanted) {
            self.shared.waits(Some(wanted));
            let slept =
                if reaches(self.shared.completed(), wanted) { Ok(true) } else { self.sleep(deadline) };
            self.shared.waits(None);
            match slept {
                Ok(true) => {}
                Ok(false) => break,
                // The mount may have completed the requests before it ended.
                Err(_) if reaches(self.shared.completed(), wanted) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.ready())
    }

    fn ready(&self) -> usize {
        // Clamp it, whatever the shared counter says.
        self.shared.completed().wrapping_sub(self.taken).min(self.submitted.wrapping_sub(self.taken)) as usize
    }

    /// The next completion, without waiting. Completions arrive in any order.
    pub fn take(&mut self) -> Option<Completion> {
        (self.ready() > 0).then(|| {
            let completion = self.shared.completion(self.taken);
            self.taken = self.taken.wrapping_add(1);
            completion
        })
    }

    /// Sleeps until the mount sends a wakeup. False: the deadline has passed.
    fn sleep(&self, deadline: Option<Instant>) -> io::Result<bool> {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let left =
            left.map(|left| Timespec::try_from(left).unwrap_or(Timespec { tv_sec: i64::MAX, tv_nsec: 0 }));
        if rustix::event::poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], left.as_ref())? == 0 {
            return Ok(false);
        }
        match rustix::net::recv(&self.socket, &mut [0; 64][..], RecvFlags::DONTWAIT) {
            Ok((0, _)) | Err(Errno::CONNRESET) => Err(ended()),
            Ok(_) | Err(Errno::AGAIN) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// The data area, of [`Ring::size`] bytes. They change while reads into them are in flight.
    pub fn memory(&self) -> *mut u8 {
        self.shared.data(0, 0).as_ptr()
    }

    /// A range of the data area, without copying. Panics if it is out of bounds.
    ///
    /// # Safety
    /// No read into the range is queued or in flight while the result lives.
    pub unsafe fn bytes(&self, buffer_offset: usize, length: usize) -> &[u8] {
        // SAFETY: it is within the mapping, and the caller promises that nothing writes to it.
        unsafe { std::slice::from_raw_parts(self.shared.data(buffer_offset, length).as_ptr(), length) }
    }

    /// Copies bytes into the data area, for [`Ring::write`]. Panics if they are out of bounds.
    pub fn fill(&self, buffer_offset: usize, bytes: &[u8]) {
        self.shared.put(buffer_offset, bytes);
    }

    /// Copies bytes out of the data area. Panics if they are out of bounds.
    pub fn copy(&self, buffer_offset: usize, bytes: &mut [u8]) {
        self.shared.get(buffer_offset, bytes);
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: it is not used again.
        let shared = unsafe { ManuallyDrop::take(&mut self.shared) };
        if self.is_ours() {
            // Shut it down explicitly, because forked children also hold the socket.
            let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
        } else {
            shared.forget();
        }
    }
}

/// Receives the mount's reply to the hello, with the attached descriptor.
fn receive(socket: &OwnedFd) -> io::Result<(Welcome, Option<OwnedFd>)> {
    let timeout = Timespec::try_from(HELLO_TIMEOUT).expect("a few seconds");
    if rustix::event::poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout))? == 0 {
        return Err(unsupported("cannot open a ring: the mount does not respond"));
    }
    let mut bytes = [0; 24];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let message = &mut [IoSliceMut::new(&mut bytes)];
    let received = rustix::net::recvmsg(socket, message, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    // The kernel drops a descriptor that would exceed the process's limit.
    if received.flags.contains(rustix::net::ReturnFlags::CTRUNC) {
        return Err(rustix::io::Errno::MFILE.into());
    }
    let memory = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let welcome = if received.bytes == bytes.len() { Welcome::decode(&bytes) } else { None };
    Ok((
        welcome.ok_or_else(|| {
            unsupported("cannot open a ring: the mount uses an incompatible protocol version")
        })?,
        memory,
    ))
}
