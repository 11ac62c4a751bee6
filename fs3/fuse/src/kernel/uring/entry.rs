//! The buffer in which the kernel delivers one request and receives its reply.

use crate::kernel::decode::Malformed;
use crate::kernel::encode::HEADER as OUT_HEADER;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use std::io;
use std::ops::Range;
use std::ptr::NonNull;

// Offsets in `fuse_uring_req_header`, with which an entry begins.
const OPERATION: usize = 128;
const MAX_OPERATION_BYTES: usize = 128;
const COMMIT_ID: usize = 264;
const PAYLOAD_BYTES: usize = 272;
const HEADERS: usize = 288;

/// Length of `fuse_in_header`.
const IN_HEADER: usize = 40;

/// Offset of the two `iovec`s that describe the entry to the kernel.
const VECTORS: usize = 512;

/// Offset of eight scratch bytes.
const SPARE_WORD: usize = 1024;

/// Offset of names and data, aligned for any page size.
const PAYLOAD: usize = 64 << 10;

/// The kernel writes here only while the queue's thread is in `io_uring_enter`, and only between
/// the entry's submission and the delivery of a request. After that, the entry belongs to the
/// thread that removes the request from `Replies`.
pub(super) struct Entry {
    start: NonNull<u8>,
    /// Size of the payload area.
    capacity: usize,
}

// SAFETY: plain memory; the unsafe methods state who may access it when.
unsafe impl Send for Entry {}
// SAFETY: as above.
unsafe impl Sync for Entry {}

impl Entry {
    /// Only the pages that requests use take memory.
    pub(super) fn new(capacity: usize) -> io::Result<Self> {
        let (protection, flags) =
            (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE | MapFlags::NORESERVE);
        // SAFETY: a new mapping at an address that the kernel chooses.
        let start = unsafe { mmap_anonymous(std::ptr::null_mut(), PAYLOAD + capacity, protection, flags) }?;
        // SAFETY: advice for the new memory. Otherwise a lookup could take a huge page.
        let _ = unsafe { madvise(start, PAYLOAD + capacity, Advice::LinuxNoHugepage) };
        let entry = Self { start: NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?, capacity };
        let vector = |at, iov_len| libc::iovec { iov_base: entry.at(at).cast(), iov_len };
        let vectors = [vector(0, HEADERS), vector(PAYLOAD, capacity)];
        // SAFETY: within the mapping and aligned; it is not shared yet.
        unsafe { entry.at(VECTORS).cast::<[libc::iovec; 2]>().write(vectors) };
        Ok(entry)
    }

    fn at(&self, offset: usize) -> *mut u8 {
        self.start.as_ptr().wrapping_add(offset)
    }

    fn number<const N: usize>(&self, offset: usize) -> [u8; N] {
        // SAFETY: callers pass offsets in the headers, which only the queue's thread and its system
        // calls write.
        unsafe { self.at(offset).cast::<[u8; N]>().read() }
    }

    /// # Safety
    /// No other thread uses that part of the memory.
    unsafe fn put(&self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= PAYLOAD + self.capacity);
        // SAFETY: within the memory, which is the caller's.
        unsafe { self.at(offset).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// Address of the two `iovec`s.
    pub(super) fn vectors(&self) -> u64 {
        self.at(VECTORS) as u64
    }

    /// Scratch memory that lives as long as the entry, for a read whose result is ignored.
    pub(super) fn spare_word(&self) -> *mut u8 {
        self.at(SPARE_WORD)
    }

    /// The id of the last request that the kernel delivered here.
    pub(super) fn unique(&self) -> u64 {
        u64::from_ne_bytes(self.number(COMMIT_ID))
    }

    /// The request in the format of /dev/fuse. The kernel stores its three parts separately, so the
    /// two headers are copied in front of the payload.
    ///
    /// # Safety
    /// The kernel has delivered a request, and nothing writes to the payload while the result is in
    /// use.
    pub(super) unsafe fn request(&self) -> Result<&[u8], Malformed> {
        let [length, payload] = [0, PAYLOAD_BYTES].map(|at| u32::from_ne_bytes(self.number(at)) as usize);
        let whole = contiguous_range(length, payload, self.capacity)?;
        let operation = whole.len() - IN_HEADER - payload;
        // SAFETY: `contiguous_range` has checked all lengths; the space in front of the payload is
        // otherwise unused.
        unsafe {
            self.at(whole.start).copy_from_nonoverlapping(self.at(0), IN_HEADER);
            self.at(PAYLOAD - operation).copy_from_nonoverlapping(self.at(OPERATION), operation);
            Ok(std::slice::from_raw_parts(self.at(whole.start), whole.len()))
        }
    }

    /// Whether a reply of this length, including its header, fits.
    pub(super) fn fits(&self, length: usize) -> bool {
        length - OUT_HEADER <= self.capacity
    }

    /// Writes a reply's data after the space for its `head`.
    ///
    /// # Safety
    /// The caller has the right to reply, and the request is not in use unless `data` is empty.
    pub(super) unsafe fn put_data(&self, head: &[u8], data: &[u8]) {
        // SAFETY: as the caller promises.
        unsafe { self.put(PAYLOAD + head.len() - OUT_HEADER, data) };
    }

    /// Completes a reply whose `data` bytes are already written.
    ///
    /// # Safety
    /// The caller is the queue's thread, and the request is answered and not in use.
    pub(super) unsafe fn put_head(&self, head: &[u8], data: usize) {
        let (header, body) = head.split_at(OUT_HEADER);
        // SAFETY: as the caller promises.
        unsafe {
            self.put(0, header);
            self.put(PAYLOAD, body);
            self.put(PAYLOAD_BYTES, &((body.len() + data) as u32).to_ne_bytes());
        }
    }

    #[cfg(test)]
    pub(super) fn first_byte(&self) -> u8 {
        self.number::<1>(PAYLOAD)[0]
    }

    /// Releases the payload's pages until a request needs them.
    ///
    /// # Safety
    /// The entry holds no request and no reply.
    pub(super) unsafe fn shrink(&self) {
        // SAFETY: as the caller promises. If it fails, the memory stays.
        let _ = unsafe { madvise(self.at(PAYLOAD).cast(), self.capacity, Advice::LinuxDontNeed) };
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        // SAFETY: mapped in `new`; a queue keeps its entries for as long as the kernel may write to them.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), PAYLOAD + self.capacity) };
    }
}

/// The range of a reassembled request of `length` bytes, whose last `payload` bytes stay in place.
fn contiguous_range(length: usize, payload: usize, capacity: usize) -> Result<Range<usize>, Malformed> {
    match length.checked_sub(IN_HEADER + payload) {
        Some(operation) if operation <= MAX_OPERATION_BYTES && payload <= capacity => {
            Ok(PAYLOAD - operation - IN_HEADER..PAYLOAD + payload)
        }
        _ => Err(Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_that_do_not_fit_the_entry_are_refused() {
        assert_eq!(contiguous_range(40, 0, 4096), Ok(PAYLOAD - 40..PAYLOAD));
        assert_eq!(contiguous_range(40 + 128 + 4096, 4096, 4096), Ok(PAYLOAD - 168..PAYLOAD + 4096));
        for (length, payload) in [(39, 0), (50, 11), (40 + 129, 0), (40 + 4097, 4097), (0, u32::MAX as usize)]
        {
            assert_eq!(contiguous_range(length, payload, 4096), Err(Malformed), "{length} {payload}");
        }
    }
}
