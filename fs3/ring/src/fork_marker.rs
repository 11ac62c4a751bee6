//! Detection of a fork without a system call. `getpid` would cost one for each request.

use rustix::mm::{Advice, MapFlags, ProtFlags};
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// A byte that the kernel clears in a forked child.
#[derive(Debug)]
pub(crate) struct ForkMarker(NonNull<AtomicU8>);

// SAFETY: it owns the page, and accesses it atomically.
unsafe impl Send for ForkMarker {}
// SAFETY: as above.
unsafe impl Sync for ForkMarker {}

impl ForkMarker {
    pub(crate) fn new() -> io::Result<Self> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses a free address. It rounds this length, and those below, up to a page.
        let page =
            unsafe { rustix::mm::mmap_anonymous(std::ptr::null_mut(), 1, protection, MapFlags::PRIVATE)? };
        let marker = Self(NonNull::new(page.cast()).ok_or(io::ErrorKind::OutOfMemory)?);
        // SAFETY: the mapping is ours.
        unsafe { rustix::mm::madvise(page, 1, Advice::LinuxWipeOnFork)? };
        marker.byte().store(1, Relaxed);
        Ok(marker)
    }

    /// Whether this process is a fork of the one that created the marker.
    pub(crate) fn is_forked(&self) -> bool {
        self.byte().load(Relaxed) == 0
    }

    fn byte(&self) -> &AtomicU8 {
        // SAFETY: the page is mapped until the drop, also in a child.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for ForkMarker {
    fn drop(&mut self) {
        // SAFETY: no reference to the page is left.
        let _ = unsafe { rustix::mm::munmap(self.0.as_ptr().cast(), 1) };
    }
}
