//! Huge pages for shared memory.
//!
//! Direct I/O pins each page, and gives the device one descriptor for each contiguous range. For 1 MiB, that is 256 small
//! pages, or half of a huge one. Most distributions ignore `MADV_HUGEPAGE` for shared memory, but `MADV_COLLAPSE`
//! (Linux 6.1) does not depend on that setting.

use firefly_types::costs::{Cost, count};
use rustix::fd::AsFd;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};
use std::io;
use std::ptr::NonNull;
use std::sync::LazyLock;

/// The size of a transparent huge page.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// From linux/mman.h. Not every C library has it.
const MADV_COLLAPSE: i32 = 25;

/// `MADV_COLLAPSE` would also override an administrator who has disabled all transparent huge pages.
static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled")
        .is_ok_and(|modes| !modes.contains("[never]"))
});

/// Maps `len` bytes of `file` for reading and writing, at an address where a huge page can start. If another
/// thread takes that address first, the mapping gets any other, and small pages.
pub(crate) fn map_aligned(file: impl AsFd, offset: u64, len: usize) -> io::Result<NonNull<u8>> {
    count(Cost::Mapping, 1);
    let (reserved_len, access) = (len + HUGE_PAGE_BYTES, ProtFlags::READ | ProtFlags::WRITE);
    // SAFETY: only the reservation is unmapped, and the kernel places both mappings in free ranges.
    let mapped = unsafe {
        let reserved =
            mmap_anonymous(std::ptr::null_mut(), reserved_len, ProtFlags::empty(), MapFlags::PRIVATE)?;
        munmap(reserved, reserved_len)?;
        // Only a hint: after a failure with `MAP_FIXED`, the range may or may not still be reserved.
        let hint = reserved.map_addr(|address| address.next_multiple_of(HUGE_PAGE_BYTES));
        mmap(hint, len, access, MapFlags::SHARED, file, offset)?
    };
    NonNull::new(mapped.cast()).ok_or_else(|| io::ErrorKind::OutOfMemory.into())
}

/// Allocates the huge page at `start`. After an error, its range works with small pages.
///
/// # Safety
/// The range is part of a mapping of [`map_aligned`].
pub(crate) unsafe fn allocate(start: NonNull<u8>) -> io::Result<()> {
    if !*IS_ENABLED {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // SAFETY: the range is mapped, and neither advice changes its content.
    unsafe {
        // The kernel does not collapse a range without any page.
        madvise(start.as_ptr().cast(), 1, Advice::LinuxPopulateWrite)?;
        match libc::madvise(start.as_ptr().cast(), HUGE_PAGE_BYTES, MADV_COLLAPSE) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The KiB of huge pages in the mapping that contains `address`.
    fn huge_kib(address: usize) -> usize {
        let contains = |line: &str| {
            let mut bounds = line.split([' ', '-']).map(|bound| usize::from_str_radix(bound, 16).ok());
            Some((bounds.next()??..bounds.next()??).contains(&address))
        };
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut fields = maps.lines().skip_while(|line| contains(line) != Some(true));
        let size = fields.find_map(|line| line.strip_prefix("ShmemPmdMapped:")).unwrap();
        size.trim_end_matches("kB").trim().parse().unwrap()
    }

    #[test]
    fn a_pool_has_huge_pages_if_the_kernel_gives_any() {
        let file = rustix::fs::memfd_create("probe", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        rustix::fs::ftruncate(&file, HUGE_PAGE_BYTES as u64).unwrap();
        let probe = map_aligned(&file, 0, HUGE_PAGE_BYTES).unwrap();
        assert!(probe.addr().get().is_multiple_of(HUGE_PAGE_BYTES));
        // SAFETY: it was just mapped.
        if let Err(error) = unsafe { allocate(probe) } {
            // No failure even where all tests are required, because it depends on the fragmentation of memory.
            return eprintln!("SKIPPED: the kernel gives no huge pages: {error}");
        }
        // The kernel may fail an attempt for a temporary reason.
        assert!((0..5).any(|_| {
            let buffer = crate::BufPool::new(64 << 20).try_alloc(100_000).unwrap();
            assert!(buffer.iter().all(|byte| *byte == 0));
            huge_kib(buffer.as_ptr().addr()) >= HUGE_PAGE_BYTES >> 10
        }));
    }
}
