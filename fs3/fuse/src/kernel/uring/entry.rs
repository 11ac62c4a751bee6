//! The memory in which the kernel hands over one request and takes its answer.

use crate::kernel::decode::Malformed;
use crate::kernel::encode::HEADER as OUT_HEADER;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use std::io;
use std::ops::Range;
use std::ptr::NonNull;

// Places in `fuse_uring_req_header`, with which an entry begins.
const OPERATION: usize = 128;
const MOST_OPERATION: usize = 128;
const COMMIT_ID: usize = 264;
const PAYLOAD_BYTES: usize = 272;
const HEADERS: usize = 288;

/// Length of `fuse_in_header`.
const IN_HEADER: usize = 40;

/// Where the two `iovec`s lie that tell the kernel of the entry.
const VECTORS: usize = 512;

/// Eight bytes that nobody looks at.
const SPARE_WORD: usize = 1024;

/// Where names and data begin: at a page, whatever size pages have.
const PAYLOAD: usize = 64 << 10;

/// The kernel writes here only while the entry's thread is in `io_uring_enter`, and only from the moment at which the entry is
/// offered until it has a request. Then the entry belongs to whoever holds that request's place in `Answers`.
pub(super) struct Entry {
    start: NonNull<u8>,
    /// Room for the payload.
    room: usize,
}

// SAFETY: plain memory; the unsafe methods say who may touch it when.
unsafe impl Send for Entry {}
// SAFETY: as above.
unsafe impl Sync for Entry {}

impl Entry {
    /// Only the pages that requests use take memory.
    pub(super) fn new(room: usize) -> io::Result<Self> {
        let (rights, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE | MapFlags::NORESERVE);
        // SAFETY: new memory, at a place that the kernel chooses.
        let start = unsafe { mmap_anonymous(std::ptr::null_mut(), PAYLOAD + room, rights, flags) }?;
        // SAFETY: advice for the new memory. Otherwise a lookup could take a huge page.
        let _ = unsafe { madvise(start, PAYLOAD + room, Advice::LinuxNoHugepage) };
        let entry = Self { start: NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?, room };
        let vector = |at, iov_len| libc::iovec { iov_base: entry.at(at).cast(), iov_len };
        let vectors = [vector(0, HEADERS), vector(PAYLOAD, room)];
        // SAFETY: within the memory and aligned; nobody else knows of it yet.
        unsafe { entry.at(VECTORS).cast::<[libc::iovec; 2]>().write(vectors) };
        Ok(entry)
    }

    fn at(&self, offset: usize) -> *mut u8 {
        self.start.as_ptr().wrapping_add(offset)
    }

    fn number<const N: usize>(&self, offset: usize) -> [u8; N] {
        // SAFETY: callers name places in the headers, which only the entry's thread and its system calls write.
        unsafe { self.at(offset).cast::<[u8; N]>().read() }
    }

    /// # Safety
    /// Nobody else uses that part of the memory.
    unsafe fn put(&self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= PAYLOAD + self.room);
        // SAFETY: within the memory, which is the caller's.
        unsafe { self.at(offset).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// Address of the two `iovec`s.
    pub(super) fn vectors(&self) -> u64 {
        self.at(VECTORS) as u64
    }

    /// Memory that lives as long as the entry, for a read whose result does not matter.
    pub(super) fn spare_word(&self) -> *mut u8 {
        self.at(SPARE_WORD)
    }

    /// The name of the last request that the kernel has put here.
    pub(super) fn unique(&self) -> u64 {
        u64::from_ne_bytes(self.number(COMMIT_ID))
    }

    /// The request as /dev/fuse would have given it. The kernel puts its three parts in three places: the two short ones
    /// are copied to the front of the long one.
    ///
    /// # Safety
    /// The kernel has handed a request over, and nothing is written to the payload while the result is in use.
    pub(super) unsafe fn request(&self) -> Result<&[u8], Malformed> {
        let [length, payload] = [0, PAYLOAD_BYTES].map(|at| u32::from_ne_bytes(self.number(at)) as usize);
        let whole = in_one_piece(length, payload, self.room)?;
        let operation = whole.len() - IN_HEADER - payload;
        // SAFETY: `in_one_piece` has checked all lengths; the room in front of the payload is used for nothing else.
        unsafe {
            self.at(whole.start).copy_from_nonoverlapping(self.at(0), IN_HEADER);
            self.at(PAYLOAD - operation).copy_from_nonoverlapping(self.at(OPERATION), operation);
            Ok(std::slice::from_raw_parts(self.at(whole.start), whole.len()))
        }
    }

    /// Whether an answer of so many bytes fits, with its header.
    pub(super) fn takes(&self, length: usize) -> bool {
        length - OUT_HEADER <= self.room
    }

    /// Puts the data of an answer behind where its `head` will be.
    ///
    /// # Safety
    /// The caller has the right to answer, and the request is not in use unless `data` is empty.
    pub(super) unsafe fn put_data(&self, head: &[u8], data: &[u8]) {
        // SAFETY: as the caller promises.
        unsafe { self.put(PAYLOAD + head.len() - OUT_HEADER, data) };
    }

    /// Completes an answer whose data, so many bytes, are there.
    ///
    /// # Safety
    /// The caller is the entry's thread, and the request is answered and not in use.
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

    /// Gives the memory of the payload back to the system, until a request needs it.
    ///
    /// # Safety
    /// It holds no request and no answer.
    pub(super) unsafe fn shrink(&self) {
        // SAFETY: as the caller promises. If it fails, the memory stays.
        let _ = unsafe { madvise(self.at(PAYLOAD).cast(), self.room, Advice::LinuxDontNeed) };
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        // SAFETY: mapped in `new`; a queue keeps its entries for as long as the kernel may write to them.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), PAYLOAD + self.room) };
    }
}

/// Where a request of `length` bytes lies whose last `payload` bytes stay where they are.
fn in_one_piece(length: usize, payload: usize, room: usize) -> Result<Range<usize>, Malformed> {
    match length.checked_sub(IN_HEADER + payload) {
        Some(operation) if operation <= MOST_OPERATION && payload <= room => {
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
        assert_eq!(in_one_piece(40, 0, 4096), Ok(PAYLOAD - 40..PAYLOAD));
        assert_eq!(in_one_piece(40 + 128 + 4096, 4096, 4096), Ok(PAYLOAD - 168..PAYLOAD + 4096));
        for (length, payload) in [(39, 0), (50, 11), (40 + 129, 0), (40 + 4097, 4097), (0, u32::MAX as usize)]
        {
            assert_eq!(in_one_piece(length, payload, 4096), Err(Malformed), "{length} {payload}");
        }
    }
}
