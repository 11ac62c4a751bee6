//! Payload memory: page-aligned blocks from a bounded pool.
//!
//! Blocks are fit for O_DIRECT (aligned to 4096, capacity a multiple of it). They are cut from large
//! segments, each of which is registered once with each RDMA device. The buffers in use never exceed
//! the pool's limit, so a flood of requests turns into waiting, not into memory. The segments stay
//! within the same limit, except while fragmentation leaves no space for a buffer that it admits.

mod allocator;
mod extents;
mod external;
mod segment;

pub use external::ExternalMemory;

pub(crate) use segment::Registration;

use crate::scatter::Scatter;
use allocator::{Allocator, Block};
use std::alloc::{Layout, handle_alloc_error};
use std::fmt;
use std::ops::{Bound, Deref, DerefMut, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Alignment and granularity of payload memory: the page, and the largest logical block that
/// O_DIRECT asks for on today's drives.
pub const BUF_ALIGN: usize = 4096;

/// A bounded source of payload memory. Cloning shares the pool.
#[derive(Clone)]
pub struct BufPool {
    /// One permit per page in use. Tokio's semaphore is fair, so a large request is not starved
    /// by small ones.
    pages: Arc<Semaphore>,
    total_pages: u32,
    allocator: Arc<Allocator>,
}

impl BufPool {
    /// A pool that holds at most `limit_bytes` (rounded down to whole pages, at least one).
    pub fn new(limit_bytes: usize) -> BufPool {
        let total_pages = u32::try_from(limit_bytes / BUF_ALIGN).unwrap_or(u32::MAX).max(1);
        let pages = Arc::new(Semaphore::new(total_pages as usize));
        BufPool { pages, total_pages, allocator: Allocator::new(total_pages as usize * BUF_ALIGN) }
    }

    /// Keeps new segments as small as possible, because RDMA devices will pin them.
    pub(crate) fn expect_pinning(&self) {
        self.allocator.expect_pinning();
    }

    /// The most bytes this pool holds.
    pub fn limit(&self) -> usize {
        self.total_pages as usize * BUF_ALIGN
    }

    /// Bytes in use now (not counting free blocks that wait for a taker).
    pub fn in_use(&self) -> usize {
        (self.total_pages as usize - self.pages.available_permits()) * BUF_ALIGN
    }

    /// Memory for `len` bytes if the pool has room for it now. The contents are whatever the
    /// block's last user left, or zeros.
    pub fn try_alloc(&self, len: usize) -> Option<BufMut> {
        let pages = self.class(len);
        if pages > self.total_pages {
            return None;
        }
        let permit = self.pages.clone().try_acquire_many_owned(pages).ok()?;
        let block = self.allocator.allocate(pages as usize * BUF_ALIGN)?;
        Some(BufMut { lease: Lease::new(block, &self.allocator, permit), len, scatter: None })
    }

    /// Memory for `len` bytes, waiting in line until the pool has room. A request for more than
    /// the whole pool waits until it is alone and is then served all the same: check lengths that
    /// come from a peer before asking. The contents are whatever the block's last user left, or
    /// zeros.
    pub async fn alloc(&self, len: usize) -> BufMut {
        let pages = self.class(len);
        let permits = pages.min(self.total_pages);
        let permit =
            self.pages.clone().acquire_many_owned(permits).await.expect("the semaphore is never closed");
        let capacity = pages as usize * BUF_ALIGN;
        let block = self.allocator.allocate(capacity).unwrap_or_else(|| {
            firefly_types::eprintln!(
                "cannot allocate a network buffer: check `ulimit -v` and the free memory"
            );
            handle_alloc_error(
                Layout::from_size_align(capacity, BUF_ALIGN).expect("capacities are far below isize::MAX"),
            )
        });
        BufMut { lease: Lease::new(block, &self.allocator, permit), len, scatter: None }
    }

    /// Pages of the size class for `len`: eight classes per doubling waste at most an eighth and
    /// keep free blocks reusable.
    fn class(&self, len: usize) -> u32 {
        let pages = u32::try_from(len.div_ceil(BUF_ALIGN).max(1)).unwrap_or(u32::MAX);
        if pages <= 8 || pages > 1 << 30 {
            return pages;
        }
        let rounded = pages.next_multiple_of(pages.next_power_of_two() / 16);
        if pages <= self.total_pages { rounded.min(self.total_pages) } else { rounded }
    }
}

impl fmt::Debug for BufPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufPool({} of {} bytes in use)", self.in_use(), self.limit())
    }
}

/// A block in somebody's hands; goes back to its pool when dropped, before its permits do.
struct Lease {
    block: Option<Block>,
    /// A peer may still reach the block, or it cannot be registered: nobody else is given it.
    retired: AtomicBool,
    pool: Arc<Allocator>,
    _permit: OwnedSemaphorePermit,
}

impl Lease {
    fn new(block: Block, pool: &Arc<Allocator>, permit: OwnedSemaphorePermit) -> Lease {
        Lease { block: Some(block), retired: AtomicBool::new(false), pool: pool.clone(), _permit: permit }
    }

    /// Where the block lies in the process's shared memory, if it does.
    fn place(&self) -> Option<u64> {
        self.block().shared_offset()
    }

    fn registration<E>(
        &self,
        fabric: u64,
        mut register: impl FnMut(*mut u8, usize) -> Result<Registration, E>,
    ) -> Result<&Registration, E> {
        let segment = &self.block().segment;
        let mut result = segment.registration(fabric, &mut register);
        // The usual cause is the memory lock limit, against which unused segments count too.
        if result.is_err() && self.pool.release_unused() {
            result = segment.registration(fabric, &mut register);
        }
        // The segment may be too large for that limit. Later buffers must not come from it.
        result.inspect_err(|_| self.retired.store(true, Ordering::Relaxed))
    }

    fn block(&self) -> &Block {
        self.block.as_ref().expect("the block leaves only in drop")
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        match self.block.take() {
            Some(block) if *self.retired.get_mut() => self.pool.retire(block),
            Some(block) => self.pool.free(block),
            None => {}
        }
    }
}

/// Payload memory with one owner, who may write.
pub struct BufMut {
    lease: Lease,
    len: usize,
    scatter: Option<Arc<Scatter>>,
}

impl BufMut {
    /// Bytes that count as content.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no byte counts as content.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Bytes that the memory takes: the length asked for, rounded up to at least a whole page.
    pub fn capacity(&self) -> usize {
        self.lease.block().capacity()
    }

    /// Declares the first `len` bytes to be the content. All of the memory is initialised, so
    /// growing shows old bytes of this process, never undefined ones.
    ///
    /// # Panics
    /// If `len` is over the capacity: a bug of the caller.
    pub fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "set_len({len}) on a buffer of {} bytes", self.capacity());
        self.len = len;
    }

    /// Names the final addresses of the reply for which this is the receive buffer. A transport that can reach them
    /// places the payload there instead, which [`Scatter::is_placed`] then reports.
    pub fn set_scatter(&mut self, scatter: Arc<Scatter>) {
        self.scatter = Some(scatter);
    }

    /// The addresses of [`BufMut::set_scatter`].
    pub fn scatter(&self) -> Option<&Arc<Scatter>> {
        self.scatter.as_ref()
    }

    /// Gives up the right to write in return for cheap sharing.
    pub fn freeze(self) -> Buf {
        Buf { start: 0, len: self.len, owner: Owner::Pool(Arc::new(self.lease)) }
    }

    /// Where it lies in the memory that this machine's servers reach, if it does.
    pub(crate) fn place(&self) -> Option<u64> {
        self.lease.place()
    }

    /// Gives the memory back to the system when its owners are done, and to no other taker: a peer
    /// may still reach it.
    pub(crate) fn retire(&self) {
        self.lease.retired.store(true, Ordering::Relaxed);
    }

    /// The cached registration with fabric instance `fabric`, made by `register(address, length)`
    /// at the first use. It covers the buffer's whole segment.
    pub(crate) fn registration<E>(
        &self,
        fabric: u64,
        register: impl FnMut(*mut u8, usize) -> Result<Registration, E>,
    ) -> Result<&Registration, E> {
        self.lease.registration(fabric, register)
    }
}

impl Deref for BufMut {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `len` <= capacity, the block is initialised and alive as long as the lease.
        unsafe { std::slice::from_raw_parts(self.lease.block().address(), self.len) }
    }
}

impl DerefMut for BufMut {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`; `&mut self` is the only owner of the block.
        unsafe { std::slice::from_raw_parts_mut(self.lease.block().address(), self.len) }
    }
}

impl fmt::Debug for BufMut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufMut({} of {} bytes)", self.len, self.capacity())
    }
}

/// Payload memory that many may read. Cloning and slicing share the block.
#[derive(Clone)]
pub struct Buf {
    owner: Owner,
    start: usize,
    len: usize,
}

#[derive(Clone)]
enum Owner {
    Pool(Arc<Lease>),
    External(ExternalMemory),
}

impl Buf {
    /// Whether it is a part of [`ExternalMemory`]. Its bytes can then change at any time.
    pub fn is_external(&self) -> bool {
        self.external().is_some()
    }

    pub(crate) fn external(&self) -> Option<&ExternalMemory> {
        if let Owner::External(memory) = &self.owner { Some(memory) } else { None }
    }

    /// Part of this buffer, sharing its memory.
    ///
    /// # Panics
    /// If the range is not within the buffer, as slicing a `[u8]` does.
    pub fn slice(&self, range: impl RangeBounds<usize>) -> Buf {
        let from = match range.start_bound() {
            Bound::Included(n) => *n,
            Bound::Excluded(n) => n + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(n) => n + 1,
            Bound::Excluded(n) => *n,
            Bound::Unbounded => self.len,
        };
        assert!(from <= to && to <= self.len, "slice {from}..{to} of a buffer of {} bytes", self.len);
        Buf { owner: self.owner.clone(), start: self.start + from, len: to - from }
    }

    /// Where it lies in the memory that this machine's servers reach, if it does.
    pub(crate) fn place(&self) -> Option<u64> {
        let Owner::Pool(lease) = &self.owner else { return None };
        Some(lease.place()? + self.start as u64)
    }

    /// Gives the memory back to the system when its owners are done, and to no other taker: a peer
    /// may still reach it.
    pub(crate) fn retire(&self) {
        if let Owner::Pool(lease) = &self.owner {
            lease.retired.store(true, Ordering::Relaxed);
        }
    }

    /// As [`BufMut::registration`].
    pub(crate) fn registration<E>(
        &self,
        fabric: u64,
        register: impl FnMut(*mut u8, usize) -> Result<Registration, E>,
    ) -> Result<&Registration, E> {
        match &self.owner {
            Owner::Pool(lease) => lease.registration(fabric, register),
            Owner::External(memory) => memory.registration(fabric, register),
        }
    }
}

impl Deref for Buf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.owner {
            // SAFETY: start + len <= the block's capacity; nobody writes to a frozen block.
            Owner::Pool(lease) => unsafe {
                std::slice::from_raw_parts(lease.block().address().add(self.start), self.len)
            },
            Owner::External(memory) => memory.bytes(self.start..self.start + self.len),
        }
    }
}

impl AsRef<[u8]> for Buf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl From<BufMut> for Buf {
    fn from(buf: BufMut) -> Buf {
        buf.freeze()
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buf({} bytes)", self.len)
    }
}

/// Granularity of [`Heads`], which a semaphore keeps in 32 bits. Heads up to it, as most are, are
/// not counted: the number of calls in flight bounds them.
const HEAD_UNIT: usize = 1 << 10;
/// Long heads of one connection in memory at a time, in and out: several of the longest, or thousands
/// of usual ones.
const CONNECTION_HEADS: usize = 8 << 20;

/// Bounds the memory of messages' heads, which do not come from a pool: of one connection and of
/// all connections of its client or server together. Waiting in line for room is what turns a flood
/// into back pressure.
#[derive(Clone)]
pub(crate) struct Heads {
    all: Arc<Semaphore>,
    connection: Arc<Semaphore>,
    /// The most that one head is counted for, or a limit below it would refuse it for ever.
    most: u32,
}

/// Room that a head takes while its message is acted on.
#[derive(Debug, Default)]
pub(crate) struct HeadRoom {
    #[expect(dead_code, reason = "held, not read")]
    permits: Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

impl Heads {
    /// At most `limit_bytes` for all connections together.
    pub(crate) fn new(limit_bytes: usize) -> Heads {
        let units = (limit_bytes / HEAD_UNIT).clamp(1, u32::MAX as usize >> 3);
        let most = units.min(CONNECTION_HEADS / HEAD_UNIT) as u32;
        Heads { all: Arc::new(Semaphore::new(units)), connection: Arc::new(Semaphore::new(0)), most }
            .of_connection()
    }

    /// The same limit for another connection.
    pub(crate) fn of_connection(&self) -> Heads {
        let connection = Arc::new(Semaphore::new(CONNECTION_HEADS / HEAD_UNIT));
        Heads { all: self.all.clone(), connection, most: self.most }
    }

    fn units(&self, len: usize) -> u32 {
        len.div_ceil(HEAD_UNIT).min(self.most as usize) as u32
    }

    /// Room for a head of `len` bytes if there is some now.
    pub(crate) fn try_take(&self, len: usize) -> Option<HeadRoom> {
        if len <= HEAD_UNIT {
            return Some(HeadRoom::default());
        }
        let connection = self.connection.clone().try_acquire_many_owned(self.units(len)).ok()?;
        let all = self.all.clone().try_acquire_many_owned(self.units(len)).ok()?;
        Some(HeadRoom { permits: Some((connection, all)) })
    }

    /// Bytes of heads that take room now, of all connections.
    #[cfg(test)]
    pub(crate) fn in_use(&self, limit_bytes: usize) -> usize {
        limit_bytes - self.all.available_permits() * HEAD_UNIT
    }

    /// The least room that is counted, waiting in line for it.
    pub(crate) async fn take_some(&self) -> HeadRoom {
        self.take(HEAD_UNIT + 1).await
    }

    /// Room for a head of `len` bytes, waiting in line for it.
    pub(crate) async fn take(&self, len: usize) -> HeadRoom {
        if let Some(room) = self.try_take(len) {
            return room;
        }
        let units = self.units(len);
        let connection = self.connection.clone().acquire_many_owned(units).await;
        let all = self.all.clone().acquire_many_owned(units).await;
        HeadRoom { permits: connection.ok().zip(all.ok()) }
    }
}

impl Default for Heads {
    /// 64 MiB for all connections: sixty-four of the longest, and one part in eight of the default
    /// payload memory.
    fn default() -> Self {
        Heads::new(64 << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn memory_is_aligned_bounded_and_comes_back() {
        let pool = BufPool::new(64 << 10);
        let mut a = pool.try_alloc(5000).unwrap();
        assert_eq!((a.len(), a.capacity(), a.as_ptr() as usize % BUF_ALIGN), (5000, 8192, 0));
        assert!(a.iter().all(|b| *b == 0));
        a.fill(7);
        let b = pool.try_alloc(56 << 10).unwrap();
        assert!(pool.try_alloc(1).is_none());
        assert!(pool.try_alloc(usize::MAX / 2).is_none());
        let shared = a.freeze();
        let part = shared.slice(1000..=1001);
        drop(shared);
        assert_eq!((&*part, pool.in_use()), (&[7u8, 7][..], 64 << 10));
        drop((part, b));
        assert_eq!(pool.in_use(), 0);
        // Free blocks of other sizes yield to a large one, so the limit holds.
        let all = pool.try_alloc(64 << 10).unwrap();
        assert_eq!(pool.allocator.bytes(), 64 << 10);
        drop(all);
    }

    #[test]
    fn a_waiter_is_served_in_line_when_memory_returns() {
        let pool = BufPool::new(16 << 10);
        let held = pool.try_alloc(12 << 10).unwrap();
        let mut large = Box::pin(pool.alloc(16 << 10));
        assert!(large.as_mut().now_or_never().is_none());
        // A page is free, but the large request is first in line.
        assert!(pool.alloc(1).now_or_never().is_none());
        drop(held);
        let got = large.as_mut().now_or_never().expect("served");
        assert_eq!(got.len(), 16 << 10);
        drop(got);
        // More than the pool holds is served alone rather than never.
        let giant = pool.alloc(20 << 10).now_or_never().expect("served alone");
        assert!(pool.try_alloc(1).is_none());
        drop(giant);
        assert!(pool.try_alloc(1).is_some());
        assert!(pool.allocator.bytes() <= 16 << 10);
    }

    #[test]
    fn registrations_live_as_long_as_the_block() {
        let pool = BufPool::new(1 << 20);
        let buf = pool.try_alloc(4096).unwrap();
        let mut made = 0;
        let mut ask = |buf: &BufMut| {
            buf.registration(1, |_, _| {
                made += 1;
                Ok::<_, ()>(Arc::new(42u32) as _)
            })
            .unwrap()
            .clone()
        };
        let first = ask(&buf);
        drop(buf);
        let buf = pool.try_alloc(4096).unwrap();
        let second = ask(&buf);
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(made, 1);
        drop((buf, second));
        drop(pool);
        assert_eq!(Arc::strong_count(&first), 1);
    }

    proptest::proptest! {
        #[test]
        fn classes_waste_at_most_an_eighth(len in 0usize..1 << 34) {
            let pool = BufPool::new(1 << 36);
            let capacity = pool.class(len) as usize * BUF_ALIGN;
            let exact = len.next_multiple_of(BUF_ALIGN).max(BUF_ALIGN);
            proptest::prop_assert!(capacity >= exact && capacity - exact <= exact / 8);
        }
    }
}
