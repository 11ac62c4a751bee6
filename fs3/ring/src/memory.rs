//! The memory that a program and the mount share.
//!
//! The other side can write to it at any time. So this module hands out no references into it:
//! counters are atomic, and data are copied in or out.

use crate::layout::{Completion, Layout, Submission};
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::mm::{Advice, MapFlags, ProtFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, fence};

/// A mapping of a ring's memory, with its layout.
#[derive(Debug)]
pub struct Shared {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: all access is by atomic words, or copies of bytes that others may change meanwhile.
unsafe impl Send for Shared {}
// SAFETY: as above.
unsafe impl Sync for Shared {}

impl Shared {
    /// Creates the memory, and a descriptor for the program to map it. Its size is sealed, because
    /// shrinking it would crash the mount with SIGBUS.
    pub fn create(layout: Layout) -> io::Result<(Self, OwnedFd)> {
        let make = |flags| {
            rustix::fs::memfd_create("fs3-ring", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | flags)
        };
        // Some systems require non-executable memfds; kernels before 6.3 do not know the flag.
        let memory = make(MemfdFlags::NOEXEC_SEAL).or_else(|_| make(MemfdFlags::empty()))?;
        rustix::fs::ftruncate(&memory, layout.data().end as u64)?;
        rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((Self::map(&memory, layout, MapFlags::SHARED)?, memory))
    }

    /// Maps the memory in the program. It is populated now, so that it is charged to the program
    /// instead of the mount. Child processes do not inherit it.
    pub fn open(memory: &OwnedFd, layout: Layout) -> io::Result<Self> {
        if rustix::fs::fstat(memory)?.st_size != layout.data().end as i64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "cannot map the ring: the mount sent shared memory of the wrong size",
            ));
        }
        let shared = Self::map(memory, layout, MapFlags::SHARED | MapFlags::POPULATE)?;
        // SAFETY: the mapping is ours.
        unsafe {
            rustix::mm::madvise(shared.start.as_ptr().cast(), layout.data().end, Advice::LinuxDontFork)?
        };
        Ok(shared)
    }

    fn map(memory: &OwnedFd, layout: Layout, flags: MapFlags) -> io::Result<Self> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses a free address.
        let start = unsafe {
            rustix::mm::mmap(ptr::null_mut(), layout.data().end, protection, flags, memory.as_fd(), 0)?
        };
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, layout })
    }

    /// Drops the mapping without unmapping it. For a forked child, which never had the mapping.
    pub fn forget(self) {
        std::mem::forget(self);
    }

    /// The layout of the memory.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    fn word(&self, at: usize) -> &AtomicU32 {
        assert!(at.is_multiple_of(4) && at + 4 <= self.layout.data().start);
        // SAFETY: it is within the mapping and aligned; both sides access it atomically.
        unsafe { AtomicU32::from_ptr(self.start.as_ptr().add(at).cast()) }
    }

    fn long(&self, at: usize) -> &AtomicU64 {
        assert!(at.is_multiple_of(8) && at + 8 <= self.layout.data().start);
        // SAFETY: as in `word`.
        unsafe { AtomicU64::from_ptr(self.start.as_ptr().add(at).cast()) }
    }

    /// The submission count.
    pub fn submitted(&self) -> u32 {
        self.word(Layout::SUBMITTED).load(Acquire)
    }

    /// Publishes all submissions before this number. True: the mount is sleeping and must be woken.
    pub fn submit(&self, submitted: u32) -> bool {
        self.word(Layout::SUBMITTED).store(submitted, Release);
        // Either this side sees that the mount sleeps, or the mount sees the submission.
        fence(SeqCst);
        self.word(Layout::SLEEPS).load(Relaxed) != 0
    }

    /// Sets whether the mount is sleeping. It must check `submitted` once more before it sleeps.
    pub fn sleeps(&self, sleeps: bool) {
        self.word(Layout::SLEEPS).store(sleeps.into(), Relaxed);
        fence(SeqCst);
    }

    /// The completion count.
    pub fn completed(&self) -> u32 {
        self.word(Layout::COMPLETED).load(Acquire)
    }

    /// Publishes all completions before this number. True: the program's wait is satisfied, and the
    /// caller must wake it.
    pub fn complete(&self, completed: u32) -> bool {
        self.word(Layout::COMPLETED).store(completed, Release);
        fence(SeqCst);
        let waits = self.long(Layout::WAITS);
        let seen = waits.load(Relaxed);
        // Clear the flag, so that the program is woken only once.
        seen != 0
            && reaches(completed, seen as u32)
            && waits.compare_exchange(seen, 0, SeqCst, Relaxed).is_ok()
    }

    /// Sets the completion count that the program sleeps for. It must check `completed` once more
    /// before it sleeps.
    pub fn waits(&self, until: Option<u32>) {
        self.long(Layout::WAITS).store(until.map_or(0, |until| 1 << 32 | u64::from(until)), Relaxed);
        fence(SeqCst);
    }

    /// Copies a submission out.
    pub fn submission(&self, number: u32) -> Submission {
        let at = self.layout.submission(number);
        let [kind, file, offset, buffer_offset, length, tag] =
            [0, 8, 16, 24, 32, 40].map(|field| self.long(at + field).load(Relaxed));
        Submission { kind, file, offset, buffer_offset, length, tag }
    }

    /// Stores a submission.
    pub fn set_submission(&self, number: u32, submission: &Submission) {
        let at = self.layout.submission(number);
        let &Submission { kind, file, offset, buffer_offset, length, tag } = submission;
        for (field, value) in [kind, file, offset, buffer_offset, length, tag].into_iter().enumerate() {
            self.long(at + 8 * field).store(value, Relaxed);
        }
    }

    /// Copies a completion out.
    pub fn completion(&self, number: u32) -> Completion {
        let at = self.layout.completion(number);
        Completion { tag: self.long(at).load(Relaxed), result: self.long(at + 8).load(Relaxed) as i64 }
    }

    /// Stores a completion.
    pub fn set_completion(&self, number: u32, completion: Completion) {
        let at = self.layout.completion(number);
        self.long(at).store(completion.tag, Relaxed);
        self.long(at + 8).store(completion.result as u64, Relaxed);
    }

    /// A pointer to a range of the data area. Panics if the range is out of bounds.
    pub fn data(&self, buffer_offset: usize, length: usize) -> NonNull<u8> {
        let data = self.layout.data();
        assert!(
            buffer_offset <= data.len() && length <= data.len() - buffer_offset,
            "the range is outside the ring's memory"
        );
        // SAFETY: it is within the mapping.
        unsafe { self.start.add(data.start + buffer_offset) }
    }

    /// Copies bytes into the data area. Panics as `data`.
    pub fn put(&self, buffer_offset: usize, bytes: &[u8]) {
        let to = self.data(buffer_offset, bytes.len());
        // SAFETY: the range is in bounds, and no reference to it exists. A concurrent write leaves
        // unspecified bytes, on which nothing here depends.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to.as_ptr(), bytes.len()) };
    }

    /// Copies bytes out of the data area. Panics as `data`.
    pub fn get(&self, buffer_offset: usize, bytes: &mut [u8]) {
        let from = self.data(buffer_offset, bytes.len());
        // SAFETY: as in `put`.
        unsafe { ptr::copy_nonoverlapping(from.as_ptr(), bytes.as_mut_ptr(), bytes.len()) };
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // SAFETY: nobody has references into the mapping.
        let _ = unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), self.layout.data().end) };
    }
}

/// Whether a counter has reached `wanted`. Both wrap at 2³² and are never far apart.
pub fn reaches(counter: u32, wanted: u32) -> bool {
    counter.wrapping_sub(wanted) < 1 << 31
}
