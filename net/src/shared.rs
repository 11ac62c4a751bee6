//! Payload memory that other processes of this machine can reach: one file without a name, mapped
//! piece by piece, whose descriptor is given to servers on the same machine (`link::local`).
//!
//! No offset is ever used twice. So whoever still holds the descriptor when a piece is given back can
//! reach nothing that somebody else was given: at worst it fills a hole that nobody maps.

use crate::huge_pages;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use rustix::mm::Advice;
use rustix::process::{Resource, getrlimit};
use std::io;
use std::ptr::NonNull;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Smaller buffers stay in private memory: their bytes travel with the messages.
pub(crate) const LEAST: usize = 20 << 10;
/// Length of the file, which is all holes at first: room for a hundred GB/s for a year.
const FILE_BYTES: u64 = 1 << 61;

static MEMORY: OnceLock<Option<Memory>> = OnceLock::new();

/// The process's shared memory.
pub(crate) struct Memory {
    file: OwnedFd,
    next: AtomicU64,
    page_bytes: usize,
    /// A child that was forked and not executed shares the file, and must leave it alone.
    owner: rustix::process::Pid,
}

/// A mapped piece of [`Memory`], zeroed at first.
pub(crate) struct Piece {
    memory: &'static Memory,
    at: NonNull<u8>,
    len: usize,
    offset: u64,
}

// SAFETY: a piece is plain memory; who may read and write it is the affair of its owner.
unsafe impl Send for Piece {}
// SAFETY: as above.
unsafe impl Sync for Piece {}

impl Memory {
    /// The process's, made at first use; none where the kernel refuses or after a fork.
    pub(crate) fn get() -> Option<&'static Memory> {
        let memory = MEMORY.get_or_init(|| {
            Memory::new()
                .inspect_err(
                    |error| tracing::info!(%error, "cannot create shared memory for servers on this machine"),
                )
                .ok()
        });
        memory.as_ref().filter(|memory| memory.is_ours())
    }

    fn new() -> io::Result<Memory> {
        // The kernel would end the process with SIGXFSZ.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < FILE_BYTES) {
            return Err(io::Error::other("the size of files is limited (ulimit -f)"));
        }
        let file =
            rustix::fs::memfd_create("firefly-payload", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&file, FILE_BYTES)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        // SAFETY: the call takes no pointer, and cannot fail for this name.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        Ok(Memory { file, next: AtomicU64::new(0), page_bytes, owner: rustix::process::getpid() })
    }

    fn is_ours(&self) -> bool {
        rustix::process::getpid() == self.owner
    }

    /// What a server is given.
    pub(crate) fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// A new piece of at least `len` bytes, which is positive. Its offset is a multiple of
    /// `alignment`.
    pub(crate) fn piece(&'static self, len: usize, alignment: usize) -> io::Result<Piece> {
        // Buffers are multiples of 4 KiB, but pages may be larger, and the next piece must start at one.
        let len = len.next_multiple_of(self.page_bytes);
        let align = |offset: u64| offset.next_multiple_of(alignment as u64);
        let offset =
            align(self.next.update(Ordering::Relaxed, Ordering::Relaxed, |next| align(next) + len as u64));
        let at = huge_pages::map_aligned(&self.file, offset, len)?;
        let piece = Piece { memory: self, at, len, offset };
        // SAFETY: the range was mapped just now. A child that is forked does without it.
        unsafe { rustix::mm::madvise(at.as_ptr().cast(), len, Advice::LinuxDontFork) }?;
        Ok(piece)
    }
}

impl Piece {
    /// Where it is mapped.
    pub(crate) fn at(&self) -> NonNull<u8> {
        self.at
    }

    /// Where it lies in the file.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        if !self.memory.is_ours() {
            return;
        }
        // SAFETY: the owner is gone, and with it every reference into the mapping.
        let unmapped = unsafe { rustix::mm::munmap(self.at.as_ptr().cast(), self.len) };
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let freed = rustix::fs::fallocate(&self.memory.file, hole, self.offset, self.len as u64);
        if let Err(error) = unmapped.and(freed) {
            tracing::warn!(%error, "cannot free payload memory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_start_at_a_page_of_64_kib() {
        static LARGE_PAGES: OnceLock<Memory> = OnceLock::new();
        let memory = LARGE_PAGES.get_or_init(|| Memory { page_bytes: 64 << 10, ..Memory::new().unwrap() });
        let offsets = [20, 132, 20].map(|kib| memory.piece(kib << 10, 1).unwrap().offset() >> 10);
        assert_eq!(offsets, [0, 64, 256]);
    }
}
