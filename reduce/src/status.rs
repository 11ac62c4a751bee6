//! This rank's status page, as it is written. What it holds, and how others read it, is
//! [`firefly_types::rank_status`].

use crate::ReduceError;
use crate::fork::{self, Guarded};
use crate::shm::segment::memory_file;
use firefly_types::RankStatus;
use firefly_types::rank_status::{PAGE_BYTES, PAGE_NAME};
use rustix::fs::SealFlags;
use rustix::mm::{MapFlags, ProtFlags};
use std::os::fd::{AsFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering, fence};

const MAPPED_BYTES: usize = 4096;
const TURN_WORD: usize = 1;

/// The page of one group, seen by its writer.
pub(crate) struct Page {
    base: NonNull<AtomicU64>,
    turn: u64,
    _guard: Guarded,
    _file: OwnedFd,
}

// SAFETY: the mapping is written through atomics only, by whoever holds the Page.
unsafe impl Send for Page {}

impl Page {
    pub(crate) fn create() -> Result<Self, ReduceError> {
        let file =
            memory_file(PAGE_NAME).map_err(|e| ReduceError::system("memfd_create of the status page", e))?;
        rustix::fs::ftruncate(&file, MAPPED_BYTES as u64)
            .map_err(|e| ReduceError::system("ftruncate of the status page", e))?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
            .map_err(|e| ReduceError::system("sealing the status page", e))?;
        // SAFETY: a new mapping at an address of the kernel's choice.
        let base = unsafe {
            rustix::mm::mmap(
                std::ptr::null_mut(),
                MAPPED_BYTES,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &file,
                0,
            )
        }
        .map_err(|e| ReduceError::system("mmap of the status page", e))?;
        // SAFETY: the range was mapped just now. A forked child must not write this rank's page.
        let _ = unsafe { rustix::mm::madvise(base, MAPPED_BYTES, rustix::mm::Advice::LinuxDontFork) };
        let guard = fork::guard(file.as_fd());
        let base = NonNull::new(base.cast()).expect("mmap returns no null");
        Ok(Self { base, turn: 0, _guard: guard, _file: file })
    }

    pub(crate) fn write(&mut self, status: &RankStatus) {
        // SAFETY: the mapping holds as many words, aligned, and is only ever accessed atomically here.
        let words = unsafe { std::slice::from_raw_parts(self.base.as_ptr(), PAGE_BYTES / 8) };
        self.turn += 2;
        words[TURN_WORD].store(self.turn - 1, Ordering::Relaxed);
        fence(Ordering::Release);
        for (i, (word, bytes)) in words.iter().zip(status.encode(self.turn).as_chunks().0).enumerate() {
            if i != TURN_WORD {
                word.store(u64::from_le_bytes(*bytes), Ordering::Relaxed);
            }
        }
        words[TURN_WORD].store(self.turn, Ordering::Release);
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // SAFETY: mapped by us with this length, and used by nobody else.
        let _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), MAPPED_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::rank_status::of_process;

    #[test]
    fn a_page_is_found_and_never_read_half_written() {
        // No group of another test in this process is so large.
        const RANK: u32 = 54_321;
        let mut page = Page::create().unwrap();
        let sample = |n: u64| RankStatus {
            pid: std::process::id(),
            rank: RANK,
            issued: n,
            completed: n,
            group: format!("page {n}"),
            ..RankStatus::default()
        };
        page.write(&sample(1));
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut n = 1;
                while !stop.load(Ordering::Relaxed) {
                    n += 1;
                    page.write(&sample(n));
                }
            });
            for _ in 0..200 {
                let pages = of_process(std::process::id()).unwrap();
                for read in pages.iter().filter(|p| p.rank == RANK) {
                    assert_eq!(read.issued, read.completed);
                    assert_eq!(read.group, format!("page {}", read.issued));
                }
            }
            stop.store(true, Ordering::Relaxed);
        });
        let pages = of_process(std::process::id()).unwrap();
        assert!(pages.iter().any(|p| p.rank == RANK), "{pages:?}");
    }
}
