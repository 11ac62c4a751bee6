//! The memory that program and mount share, as either sees it.
//!
//! The other side can write any of it at any time. So nothing here gives a reference into it: words are atomic, and
//! bytes are copied in or out.

use crate::layout::{Completion, Layout, Submission};
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::mm::{Advice, MapFlags, ProtFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, fence};

/// A mapping of a ring's memory, and where everything lies in it.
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
    /// New memory, and the descriptor by which the program maps it, too. It never gets smaller: reading what is not
    /// there any more would kill the mount.
    pub fn create(layout: Layout) -> io::Result<(Self, OwnedFd)> {
        let make = |flags| {
            rustix::fs::memfd_create("fs3-ring", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | flags)
        };
        // Some systems insist on memory that cannot be run; kernels before 6.3 do not know the flag.
        let memory = make(MemfdFlags::NOEXEC_SEAL).or_else(|_| make(MemfdFlags::empty()))?;
        rustix::fs::ftruncate(&memory, layout.data().end as u64)?;
        rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((Self::map(&memory, layout, MapFlags::SHARED)?, memory))
    }

    /// The program's mapping. It takes the memory now, so that it counts as the program's and not as the mount's. Its
    /// children do not get it.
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
        // SAFETY: the kernel chooses a free place.
        let start = unsafe {
            rustix::mm::mmap(ptr::null_mut(), layout.data().end, protection, flags, memory.as_fd(), 0)?
        };
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, layout })
    }

    /// Lets go of the mapping without giving the addresses back: they were never this process's, which is a child of the
    /// one that mapped them.
    pub fn forget(self) {
        std::mem::forget(self);
    }

    /// Where everything lies.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    fn word(&self, at: usize) -> &AtomicU32 {
        assert!(at.is_multiple_of(4) && at + 4 <= self.layout.data().start);
        // SAFETY: it lies in the mapping, aligned; everybody uses it as an atomic word.
        unsafe { AtomicU32::from_ptr(self.start.as_ptr().add(at).cast()) }
    }

    fn long(&self, at: usize) -> &AtomicU64 {
        assert!(at.is_multiple_of(8) && at + 8 <= self.layout.data().start);
        // SAFETY: as in `word`.
        unsafe { AtomicU64::from_ptr(self.start.as_ptr().add(at).cast()) }
    }

    /// How many submissions there were.
    pub fn submitted(&self) -> u32 {
        self.word(Layout::SUBMITTED).load(Acquire)
    }

    /// Makes all submissions before this number known. True: the mount sleeps.
    pub fn submit(&self, submitted: u32) -> bool {
        self.word(Layout::SUBMITTED).store(submitted, Release);
        // One of the two sees what the other has written: this one that the mount sleeps, or that one the submission.
        fence(SeqCst);
        self.word(Layout::SLEEPS).load(Relaxed) != 0
    }

    /// The mount is about to sleep, or awake. It must look once more at `submitted` before it sleeps.
    pub fn sleeps(&self, sleeps: bool) {
        self.word(Layout::SLEEPS).store(sleeps.into(), Relaxed);
        fence(SeqCst);
    }

    /// How many completions there were.
    pub fn completed(&self) -> u32 {
        self.word(Layout::COMPLETED).load(Acquire)
    }

    /// Makes all completions before this number known. True: the program sleeps for no more than these, and it is the
    /// caller's to wake it.
    pub fn complete(&self, completed: u32) -> bool {
        self.word(Layout::COMPLETED).store(completed, Release);
        fence(SeqCst);
        let waits = self.long(Layout::WAITS);
        let seen = waits.load(Relaxed);
        // Taken back, so that it is woken once.
        seen != 0
            && reaches(completed, seen as u32)
            && waits.compare_exchange(seen, 0, SeqCst, Relaxed).is_ok()
    }

    /// The program is about to sleep until there are so many completions, or awake. It must look once more at `completed`
    /// before it sleeps.
    pub fn waits(&self, until: Option<u32>) {
        self.long(Layout::WAITS).store(until.map_or(0, |until| 1 << 32 | u64::from(until)), Relaxed);
        fence(SeqCst);
    }

    /// Copies a submission out.
    pub fn submission(&self, number: u32) -> Submission {
        let at = self.layout.submission(number);
        let [kind, file, offset, place, length, tag] =
            [0, 8, 16, 24, 32, 40].map(|field| self.long(at + field).load(Relaxed));
        Submission { kind, file, offset, place, length, tag }
    }

    /// Writes a submission down.
    pub fn set_submission(&self, number: u32, submission: &Submission) {
        let at = self.layout.submission(number);
        let &Submission { kind, file, offset, place, length, tag } = submission;
        for (field, value) in [kind, file, offset, place, length, tag].into_iter().enumerate() {
            self.long(at + 8 * field).store(value, Relaxed);
        }
    }

    /// Copies a completion out.
    pub fn completion(&self, number: u32) -> Completion {
        let at = self.layout.completion(number);
        Completion { tag: self.long(at).load(Relaxed), result: self.long(at + 8).load(Relaxed) as i64 }
    }

    /// Writes a completion down.
    pub fn set_completion(&self, number: u32, completion: Completion) {
        let at = self.layout.completion(number);
        self.long(at).store(completion.tag, Relaxed);
        self.long(at + 8).store(completion.result as u64, Relaxed);
    }

    /// Where a part of the data area lies in this process. Panics if it does not lie in it as a whole.
    pub fn data(&self, place: usize, length: usize) -> NonNull<u8> {
        let data = self.layout.data();
        assert!(
            place <= data.len() && length <= data.len() - place,
            "the range is outside the ring's memory"
        );
        // SAFETY: it lies in the mapping.
        unsafe { self.start.add(data.start + place) }
    }

    /// Copies bytes into the data area. Panics as `data`.
    pub fn put(&self, place: usize, bytes: &[u8]) {
        let to = self.data(place, bytes.len());
        // SAFETY: there is room, and nobody has a reference to it. Others may write there at the same time; then it is
        // anybody's guess what they find, and nothing here depends on it.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to.as_ptr(), bytes.len()) };
    }

    /// Copies bytes out of the data area. Panics as `data`.
    pub fn get(&self, place: usize, bytes: &mut [u8]) {
        let from = self.data(place, bytes.len());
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

/// Whether a counter has come to `wanted`. Both go round at 2³² and are never far apart.
pub fn reaches(counter: u32, wanted: u32) -> bool {
    counter.wrapping_sub(wanted) < 1 << 31
}
