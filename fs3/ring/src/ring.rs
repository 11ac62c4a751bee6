//! The program's side.

use crate::layout::{
    Address, Admission, Completion, Hello, Layout, MOST_READ, READ, Secret, Submission, WRITE, Welcome,
    question,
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

/// Longest wait for the mount's answer to a greeting.
const GREETING: Duration = Duration::from_secs(5);

/// What a file is called in a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId(pub(crate) u64);

/// Memory that this program shares with a mount. It belongs to the process that opened it: after a fork, the child opens
/// its own.
#[derive(Debug)]
pub struct Ring {
    socket: OwnedFd,
    shared: ManuallyDrop<Shared>,
    secret: Secret,
    /// Submissions that are written down, those that the mount knows, and completions that the caller knows.
    written: u32,
    submitted: u32,
    taken: u32,
    process: rustix::process::Pid,
}

fn unsupported(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why)
}

fn foreign() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "a ring belongs to the process that opened it: open a new one after the fork",
    )
}

fn ended() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the ring is disconnected: the mount has ended")
}

impl Ring {
    /// Asks the mount that `file` lies on for a ring with room for so many reads and writes at once and so many bytes, both rounded up.
    /// Fails with `Unsupported` where there is none: on other file systems, on a mount of an older release, or one whose
    /// network namespace is another.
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
        // SAFETY: the answer fits into what the number says.
        let address = unsafe { rustix::ioctl::ioctl(file, Getter::<{ question::ADDRESS }, [u8; 64]>::new()) };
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
        let shared = ManuallyDrop::new(Shared::open(&memory, layout)?);
        let (secret, process) = (welcome.ring, rustix::process::getpid());
        Ok(Self { socket, shared, secret, written: 0, submitted: 0, taken: 0, process })
    }

    /// Whether this process has opened it, and not the one that this is a fork of.
    pub fn is_ours(&self) -> bool {
        rustix::process::getpid() == self.process
    }

    fn check(&self) -> io::Result<()> {
        if self.is_ours() { Ok(()) } else { Err(foreign()) }
    }

    /// Shows an open file of the same mount to the ring. It can be read and written as its descriptor can, for as long as that
    /// is open.
    pub fn add(&self, file: impl AsFd) -> io::Result<FileId> {
        let mut admission = Admission { ring: self.secret, file: 0 }.encode();
        // SAFETY: question and answer are as long as the number says.
        unsafe { rustix::ioctl::ioctl(file, Updater::<{ question::ADMIT }, _>::new(&mut admission))? };
        Ok(FileId(Admission::decode(&admission).file))
    }

    /// Bytes of the data area.
    pub fn size(&self) -> usize {
        self.shared.layout().data().len()
    }

    /// How many reads or writes more can be written down now.
    pub fn room(&self) -> usize {
        (self.shared.layout().entries() - self.written.wrapping_sub(self.taken)) as usize
    }

    /// Reads and writes that are written down and whose completions the caller has not got.
    pub fn pending(&self) -> usize {
        self.written.wrapping_sub(self.taken) as usize
    }

    /// Writes down that `length` bytes from `offset` of a file are to be read to `place` in the data area. `tag` comes back
    /// with the completion. Fails with `WouldBlock` if there is no room: get completions first.
    pub fn read(
        &mut self,
        file: FileId,
        offset: u64,
        place: usize,
        length: usize,
        tag: u64,
    ) -> io::Result<()> {
        self.add_submission(READ, file, offset, place..place.saturating_add(length), tag)
    }

    /// Writes down that `length` bytes at `place` in the data area are to be written to a file at `offset`. When it is done,
    /// they are on storage, and so is the file's length. Otherwise as [`Ring::read`].
    pub fn write(
        &mut self,
        file: FileId,
        offset: u64,
        place: usize,
        length: usize,
        tag: u64,
    ) -> io::Result<()> {
        self.add_submission(WRITE, file, offset, place..place.saturating_add(length), tag)
    }

    fn add_submission(
        &mut self,
        kind: u64,
        file: FileId,
        offset: u64,
        place: Range<usize>,
        tag: u64,
    ) -> io::Result<()> {
        if self.room() == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let length = place.len() as u64;
        if place.end > self.size() || length > MOST_READ {
            let why = "invalid ring request: it exceeds 64 MiB or lies outside the ring's memory";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.check()?;
        let place = place.start as u64;
        self.shared
            .set_submission(self.written, &Submission { kind, file: file.0, offset, place, length, tag });
        self.written = self.written.wrapping_add(1);
        Ok(())
    }

    /// Lets the mount begin with all that is written down. [`Ring::wait`] does so, too.
    pub fn submit(&mut self) -> io::Result<()> {
        self.check()?;
        if self.submitted == self.written {
            return Ok(());
        }
        self.submitted = self.written;
        if self.shared.submit(self.written) {
            match rustix::net::send(&self.socket, &[1], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
                // Full: there is enough to wake it.
                Ok(_) | Err(Errno::AGAIN) => {}
                Err(_) => return Err(ended()),
            }
        }
        Ok(())
    }

    /// Submits, and waits until `least` reads and writes are done that [`Ring::take`] has not given yet, or for so long. Gives how many
    /// are. Fails with `Interrupted` after a signal, and with `NotConnected` when the mount has ended: what was on its way
    /// is void then.
    pub fn wait(&mut self, least: usize, timeout: Option<Duration>) -> io::Result<usize> {
        self.submit()?;
        let wanted = self.taken.wrapping_add(least.min(self.pending()) as u32);
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        while !reaches(self.shared.completed(), wanted) {
            self.shared.waits(Some(wanted));
            let slept =
                if reaches(self.shared.completed(), wanted) { Ok(true) } else { self.sleep(deadline) };
            self.shared.waits(None);
            match slept {
                Ok(true) => {}
                Ok(false) => break,
                // It may have answered before.
                Err(_) if reaches(self.shared.completed(), wanted) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.ready())
    }

    fn ready(&self) -> usize {
        // Never more than there can be, whatever stands there.
        self.shared.completed().wrapping_sub(self.taken).min(self.submitted.wrapping_sub(self.taken)) as usize
    }

    /// The next read or write that is done, without waiting. They come in any order.
    pub fn take(&mut self) -> Option<Completion> {
        (self.ready() > 0).then(|| {
            let completion = self.shared.completion(self.taken);
            self.taken = self.taken.wrapping_add(1);
            completion
        })
    }

    /// Until the mount sends something. False: the time is over.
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

    /// The data area: [`Ring::size`] bytes. They change while reads into them are on their way.
    pub fn memory(&self) -> *mut u8 {
        self.shared.data(0, 0).as_ptr()
    }

    /// Bytes of the data area, where they lie. Panics outside of it.
    ///
    /// # Safety
    /// No read into them is written down or on its way while the result lives.
    pub unsafe fn bytes(&self, place: usize, length: usize) -> &[u8] {
        // SAFETY: it lies in the mapping; nobody writes, by the caller's promise.
        unsafe { std::slice::from_raw_parts(self.shared.data(place, length).as_ptr(), length) }
    }

    /// Copies bytes into the data area, for [`Ring::write`]. Panics outside of it.
    pub fn fill(&self, place: usize, bytes: &[u8]) {
        self.shared.put(place, bytes);
    }

    /// Copies bytes out of the data area. Panics outside of it.
    pub fn copy(&self, place: usize, bytes: &mut [u8]) {
        self.shared.get(place, bytes);
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: it is not used again.
        let shared = unsafe { ManuallyDrop::take(&mut self.shared) };
        if self.is_ours() {
            // Children that were forked meanwhile have the socket, too.
            let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
        } else {
            shared.forget();
        }
    }
}

/// The mount's answer to a greeting, with the descriptor that came along.
fn receive(socket: &OwnedFd) -> io::Result<(Welcome, Option<OwnedFd>)> {
    let patience = Timespec::try_from(GREETING).expect("a few seconds");
    if rustix::event::poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&patience))? == 0 {
        return Err(unsupported("cannot open a ring: the mount does not respond"));
    }
    let mut bytes = [0; 24];
    let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut room);
    let message = &mut [IoSliceMut::new(&mut bytes)];
    let received = rustix::net::recvmsg(socket, message, &mut control, RecvFlags::CMSG_CLOEXEC)?;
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
