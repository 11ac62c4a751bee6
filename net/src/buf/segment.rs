//! A segment: one mapping of payload memory, and its registrations with RDMA devices.

use crate::huge_pages::{self, HUGE_PAGE_BYTES};
use crate::shared::{Memory, Piece};
use firefly_types::costs::{Cost, count};
use firefly_types::lock;
use rustix::mm::{Advice, MapFlags, ProtFlags};
use std::any::Any;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, Once, OnceLock};

/// A device's handle on registered memory. Dropping it ends the registration.
pub(crate) type Registration = Arc<dyn Any + Send + Sync>;

/// An entry of a list that only grows, so that a lookup needs no lock.
struct Entry {
    device: u64,
    registration: Registration,
    next: OnceLock<Box<Entry>>,
}

/// The owner of a segment's memory.
enum Mapping {
    /// The segment itself.
    Private,
    /// With the attempt to allocate each whole huge page.
    Shared(Piece, Box<[Once]>),
    External {
        _owner: Box<dyn Any + Send + Sync>,
    },
}

pub(super) struct Segment {
    address: NonNull<u8>,
    len: usize,
    mapping: Mapping,
    registrations: OnceLock<Box<Entry>>,
    /// Held during a registration, so that concurrent first uses register once.
    registering: Mutex<()>,
}

// SAFETY: a segment never accesses its memory. Each block in it has one owner, who does.
unsafe impl Send for Segment {}
// SAFETY: as above.
unsafe impl Sync for Segment {}

impl Segment {
    /// Maps `len` zeroed bytes, a positive multiple of the page size. They are private if shared memory is unavailable.
    /// Pages are allocated on the NUMA node of the thread that first touches or registers them.
    pub(super) fn map(len: usize, is_shared: bool) -> Option<Segment> {
        let is_huge = len >= HUGE_PAGE_BYTES;
        // A huge page of a file starts at an aligned offset.
        let alignment = if is_huge { HUGE_PAGE_BYTES } else { 1 };
        let piece =
            is_shared.then(Memory::get).flatten().and_then(|memory| memory.piece(len, alignment).ok());
        let address = match &piece {
            Some(piece) => piece.at(),
            None => {
                count(Cost::Mapping, 1);
                let access = ProtFlags::READ | ProtFlags::WRITE;
                // SAFETY: a new mapping at an address of the kernel's choice touches nothing that exists.
                let mapped = unsafe {
                    rustix::mm::mmap_anonymous(std::ptr::null_mut(), len, access, MapFlags::PRIVATE)
                };
                NonNull::new(mapped.ok()?.cast())?
            }
        };
        if is_huge {
            // SAFETY: the range was just mapped, and the advice changes no content. A refusal only costs speed.
            let _ = unsafe { rustix::mm::madvise(address.as_ptr().cast(), len, Advice::LinuxHugepage) };
        }
        let shared =
            |piece| Mapping::Shared(piece, (0..len / HUGE_PAGE_BYTES).map(|_| Once::new()).collect());
        Some(Segment::new(address, len, piece.map_or(Mapping::Private, shared)))
    }

    /// Memory that stays mapped while `owner` lives.
    pub(super) fn external(address: NonNull<u8>, len: usize, owner: Box<dyn Any + Send + Sync>) -> Segment {
        Segment::new(address, len, Mapping::External { _owner: owner })
    }

    fn new(address: NonNull<u8>, len: usize, mapping: Mapping) -> Segment {
        Segment { address, len, mapping, registrations: OnceLock::new(), registering: Mutex::default() }
    }

    /// Gives a range of shared memory its huge pages. It must precede the first use, because pinned pages cannot move.
    pub(super) fn prepare(&self, range: Range<usize>) {
        let Mapping::Shared(_, pages) = &self.mapping else { return };
        let pages = pages.iter().enumerate().take(range.end.div_ceil(HUGE_PAGE_BYTES));
        for (number, page) in pages.skip(range.start / HUGE_PAGE_BYTES) {
            page.call_once(|| {
                if let Err(error) =
                    // SAFETY: a piece is such a mapping, and only its whole huge pages are listed.
                    unsafe { huge_pages::allocate(self.address.add(number * HUGE_PAGE_BYTES)) }
                {
                    tracing::debug!(%error, "cannot allocate a huge page for payloads; using small pages");
                }
            });
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn address(&self) -> *mut u8 {
        self.address.as_ptr()
    }

    /// Its offset in the process's shared memory, if it is there.
    pub(super) fn shared_offset(&self) -> Option<u64> {
        if let Mapping::Shared(piece, _) = &self.mapping { Some(piece.offset()) } else { None }
    }

    /// Its registration with `device`. The first use makes it with `register(address, length)`.
    pub(super) fn registration<E>(
        &self,
        device: u64,
        register: impl FnOnce(*mut u8, usize) -> Result<Registration, E>,
    ) -> Result<&Registration, E> {
        if let Some(entry) = self.slot(device).get().filter(|entry| entry.device == device) {
            return Ok(&entry.registration);
        }
        let _registering = lock(&self.registering);
        let slot = self.slot(device);
        if let Some(entry) = slot.get() {
            return Ok(&entry.registration);
        }
        self.prepare(0..self.len);
        let entry =
            Entry { device, registration: register(self.address(), self.len)?, next: OnceLock::new() };
        Ok(&slot.get_or_init(|| Box::new(entry)).registration)
    }

    /// The slot with the entry of `device`, or the empty slot at the end. Without the lock, another device's entry
    /// may fill that slot at any time.
    fn slot(&self, device: u64) -> &OnceLock<Box<Entry>> {
        let mut slot = &self.registrations;
        while let Some(entry) = slot.get().filter(|entry| entry.device != device) {
            slot = &entry.next;
        }
        slot
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        // Devices must lose access before the memory is unmapped.
        self.registrations.take();
        if matches!(self.mapping, Mapping::Private) {
            // SAFETY: `map` has made this mapping. Every block holds the segment, so none is left.
            if let Err(error) = unsafe { rustix::mm::munmap(self.address().cast(), self.len) } {
                tracing::warn!(%error, "cannot unmap payload memory");
            }
        }
    }
}
