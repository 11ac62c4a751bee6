//! Payload memory that belongs to no pool, such as the data area of a program's ring.

use super::segment::{Registration, Segment};
use super::{Buf, Owner};
use std::any::Any;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Memory of the caller that payloads are sent from and received in. Each RDMA device registers it once, at its first
/// use. Cloning shares it.
#[derive(Clone)]
pub struct ExternalMemory(Arc<Inner>);

struct Inner {
    segment: Segment,
    /// An attempt pins pages until it fails, which is too slow to repeat for each call.
    has_failed_registration: AtomicBool,
}

impl ExternalMemory {
    /// Wraps `len` bytes at `address`. `owner` is dropped when no call and no device can reach them.
    ///
    /// # Safety
    /// The bytes are initialised, readable and writable while `owner` lives. Another process may change them at any
    /// time, so the caller must use slices of them only to copy and to checksum.
    pub unsafe fn new(address: NonNull<u8>, len: usize, owner: impl Any + Send + Sync) -> Self {
        let segment = Segment::external(address, len, Box::new(owner));
        Self(Arc::new(Inner { segment, has_failed_registration: AtomicBool::new(false) }))
    }

    /// A payload that is sent from `range` without a copy. Panics if the range is out of bounds.
    pub fn payload(&self, range: Range<usize>) -> Buf {
        self.address(&range);
        Buf { owner: Owner::External(self.clone()), start: range.start, len: range.len() }
    }

    /// The current bytes of `range`. Panics if it is out of bounds.
    pub fn bytes(&self, range: Range<usize>) -> &[u8] {
        // SAFETY: the range is in bounds, and the contract of `new` covers concurrent changes.
        unsafe { std::slice::from_raw_parts(self.address(&range), range.len()) }
    }

    /// Copies `bytes` to position `at`. Panics if they are out of bounds.
    pub fn write(&self, at: usize, bytes: &[u8]) {
        // SAFETY: as in `bytes`.
        unsafe { std::ptr::copy(bytes.as_ptr(), self.address(&(at..at + bytes.len())), bytes.len()) }
    }

    /// Fills `range` with zeros. Panics if it is out of bounds.
    pub fn zero(&self, range: Range<usize>) {
        // SAFETY: as in `bytes`.
        unsafe { self.address(&range).write_bytes(0, range.len()) }
    }

    /// The address of `range`. Panics if it is out of bounds.
    pub(crate) fn address(&self, range: &Range<usize>) -> *mut u8 {
        let len = self.0.segment.len();
        assert!(range.start <= range.end && range.end <= len, "range {range:?} of {len} bytes of memory");
        self.0.segment.address().wrapping_add(range.start)
    }

    /// As [`Segment::registration`].
    pub(crate) fn registration<E>(
        &self,
        device: u64,
        register: impl FnOnce(*mut u8, usize) -> Result<Registration, E>,
    ) -> Result<&Registration, E> {
        let result = self.0.segment.registration(device, register);
        result.inspect_err(|_| self.0.has_failed_registration.store(true, Relaxed))
    }

    pub(crate) fn has_failed_registration(&self) -> bool {
        self.0.has_failed_registration.load(Relaxed)
    }
}
