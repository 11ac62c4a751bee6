//! Memory that direct I/O accepts.

use firefly_types::lock;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::any::Any;
use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex};

/// Alignment that every disk accepts for direct I/O: 4Kn drives need it, 512e ones take it.
pub(super) const ALIGN: usize = 4096;

/// The bytes of an update. Clones share them, and nobody changes them.
pub trait Payload: AsRef<[u8]> + Clone + Send + Sync + 'static {
    /// CRC-32C of the whole block that begins at this offset of the payload, if it is known already.
    fn block_crc(&self, from: usize) -> Option<u32> {
        let _ = from;
        None
    }

    /// That of the block that should begin at this offset, if its content is lost on all replicas: the
    /// bytes here are zeros in its place. Only of whole chunks.
    fn lost(&self, from: usize) -> Option<u32> {
        let _ = from;
        None
    }
}

impl Payload for Vec<u8> {}
impl Payload for Arc<[u8]> {}
impl Payload for &'static [u8] {}

/// Memory with one owner, which a read may take and give back.
pub trait Memory: DerefMut<Target = [u8]> + Send + Sync + 'static {}

impl<T: DerefMut<Target = [u8]> + Send + Sync + 'static> Memory for T {}

/// A page-aligned buffer of initialised bytes.
pub struct AlignedBuf {
    memory: NonNull<u8>,
    capacity: usize,
    len: usize,
    owner: Owner,
}

/// Whose memory it is.
enum Owner {
    /// An allocation of its own.
    Itself,
    /// A slot of this arena.
    Arena(Arc<Arena>),
    /// Part of this payload: for reading only.
    Payload(#[expect(dead_code, reason = "held, not read")] Box<dyn Any + Send + Sync>),
}

// SAFETY: plain memory with one owner.
unsafe impl Send for AlignedBuf {}
// SAFETY: shared access only reads.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// `len` zero bytes.
    pub fn zeroed(len: usize) -> Self {
        let capacity = len.max(1).next_multiple_of(ALIGN);
        let layout = Self::layout(capacity);
        // SAFETY: the layout's size is a positive multiple of the alignment.
        let memory = NonNull::new(unsafe { alloc_zeroed(layout) });
        let memory = memory.unwrap_or_else(|| handle_alloc_error(layout));
        Self { memory, capacity, len, owner: Owner::Itself }
    }

    /// Part of a payload where it lies, to be written from there; `None` if it is not aligned.
    pub(super) fn lent<B: Payload>(payload: &B, range: Range<usize>) -> Option<Self> {
        let is_aligned = |bytes: &[u8]| bytes.as_ptr().addr().is_multiple_of(ALIGN);
        if range.is_empty() || !is_aligned(&payload.as_ref()[range.clone()]) {
            return None;
        }
        // Boxed before its address is taken: a payload may hold its bytes in itself.
        let held = Box::new(payload.clone());
        let bytes = (*held).as_ref().get(range).filter(|bytes| is_aligned(bytes))?;
        let (memory, len) = (NonNull::from(bytes).cast(), bytes.len());
        Some(Self { memory, capacity: len, len, owner: Owner::Payload(held) })
    }

    /// Where it begins, for the kernel.
    pub(super) fn start(&self) -> *mut u8 {
        self.memory.as_ptr()
    }

    /// Whether it lies in memory that was registered with the kernel as this arena.
    pub(super) fn is_in(&self, arena: &Arc<Arena>) -> bool {
        matches!(&self.owner, Owner::Arena(mine) if Arc::ptr_eq(mine, arena))
    }

    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, ALIGN).expect("buffers are far smaller than isize::MAX")
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        match &self.owner {
            Owner::Arena(arena) => lock(&arena.free).push(self.memory),
            // SAFETY: allocated in `zeroed` with the same layout, freed only here.
            Owner::Itself => unsafe { dealloc(self.memory.as_ptr(), Self::layout(self.capacity)) },
            Owner::Payload(_) => {}
        }
    }
}

/// Slots of one block each in one piece of memory, which can be registered with the kernel once:
/// then it need not look up the pages for each request.
pub(super) struct Arena {
    memory: AlignedBuf,
    free: Mutex<Vec<NonNull<u8>>>,
}

// SAFETY: the pointers lead into `memory`, each to a slot that nobody else has.
unsafe impl Send for Arena {}
// SAFETY: as above, and the list is behind a lock.
unsafe impl Sync for Arena {}

impl Arena {
    pub(super) fn new(slots: usize) -> Arc<Self> {
        let mut memory = AlignedBuf::zeroed(slots * ALIGN);
        let free =
            memory.as_chunks_mut::<ALIGN>().0.iter_mut().map(|slot| NonNull::from(slot).cast()).collect();
        Arc::new(Self { memory, free: Mutex::new(free) })
    }

    /// A slot, if one is free.
    pub(super) fn take(self: &Arc<Self>) -> Option<AlignedBuf> {
        let memory = lock(&self.free).pop()?;
        Some(AlignedBuf { memory, capacity: ALIGN, len: ALIGN, owner: Owner::Arena(Arc::clone(self)) })
    }

    /// All of it, for the kernel.
    pub(super) fn whole(&self) -> (*mut u8, usize) {
        (self.memory.memory.as_ptr(), self.memory.len)
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `len` is at most the capacity, and all of it was initialised; the owner is held.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        assert!(!matches!(self.owner, Owner::Payload(_)), "the payload of an update is never changed");
        // SAFETY: as above, and `&mut self` makes the access exclusive, since nobody shares the memory.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), self.len) }
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} bytes)", self.len)
    }
}

/// Buffers that were used before: fresh memory costs a page fault for each page.
#[derive(Default)]
pub(super) struct Spare {
    pub(super) arena: Option<Arc<Arena>>,
    buffers: Vec<AlignedBuf>,
    bytes: usize,
}

/// Bytes of spare buffers that are kept: those of eight reads of chunks that were overwritten at random,
/// which fetch twice what they want.
const SPARE_BYTES: usize = 16 << 20;
/// Spare buffers that are kept.
const SPARE_BUFFERS: usize = 64;

impl Spare {
    /// A buffer of `len` bytes with any content.
    pub(super) fn take(&mut self, len: usize) -> AlignedBuf {
        if len <= ALIGN
            && let Some(mut buf) = self.arena.as_ref().and_then(Arena::take)
        {
            buf.len = len;
            return buf;
        }
        // The newest that fits well: it is the likeliest to be in the processor's cache.
        let fits = |b: &AlignedBuf| b.capacity >= len && b.capacity <= 2 * len.max(ALIGN);
        let Some(at) = self.buffers.iter().rposition(fits) else { return AlignedBuf::zeroed(len) };
        let mut buf = self.buffers.remove(at);
        self.bytes -= buf.capacity;
        buf.len = len;
        buf
    }

    pub(super) fn clear(&mut self) {
        self.buffers.clear();
        self.bytes = 0;
    }

    pub(super) fn put(&mut self, buf: AlignedBuf) {
        if !matches!(buf.owner, Owner::Itself) {
            return;
        }
        if buf.capacity > SPARE_BYTES {
            return;
        }
        self.bytes += buf.capacity;
        self.buffers.push(buf);
        // Few, so that looking through them stays cheap; the oldest go, since sizes change with the load.
        while self.buffers.len() > SPARE_BUFFERS || self.bytes > SPARE_BYTES {
            self.bytes -= self.buffers.remove(0).capacity;
        }
    }
}
