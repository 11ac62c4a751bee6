//! Memory for what is under way, kept between operations so that its pages stay mapped and, where peers are reached by
//! RDMA, registered: contributions land in it, and leave it, without a copy.
//!
//! An operation that runs alone has the group's one block. Of those that are a part of another several run at the same time:
//! they borrow blocks.

use firefly_net::{Fabric, Region};
use firefly_types::lock;
use std::mem::MaybeUninit;
use std::sync::{Arc, Mutex};

/// Larger blocks, and more of borrowed ones, are given back after use.
const KEPT_BYTES: usize = 32 << 20;
/// A registered block is at least this large: registering costs more than mapping, so it should
/// not happen again for each operation that is a little larger than all before.
const LEAST_REGISTERED: usize = 1 << 20;
/// Smaller blocks are not worth keeping.
const LEAST_LENT: usize = 64 << 10;

#[repr(align(64))]
#[derive(Clone, Copy)]
struct Line(#[expect(dead_code, reason = "only its size and alignment count")] [u8; 64]);

/// Memory aligned to 64, not cleared: it is written by transfers and kernels before anybody reads it, and
/// clearing it would cost as much as they do.
#[derive(Default)]
pub(crate) struct Lines(Vec<MaybeUninit<Line>>);

impl Lines {
    pub(crate) fn new(bytes: usize) -> Self {
        let count = bytes.div_ceil(64);
        let mut lines = Vec::with_capacity(count);
        // SAFETY: the capacity is there, and MaybeUninit needs no value.
        unsafe { lines.set_len(count) };
        Self(lines)
    }

    pub(crate) fn as_mut_ptr(&mut self) -> *mut u8 {
        self.0.as_mut_ptr().cast()
    }

    fn bytes(&self) -> usize {
        self.0.len() * 64
    }
}

/// Memory that devices may know.
#[derive(Default)]
struct Block {
    /// Of `lines`. Declared, and dropped, before them: afterwards no device touches them, whatever
    /// links are still open.
    _region: Option<Region>,
    lines: Lines,
}

/// A block that goes back to its group when this is dropped.
#[derive(Default)]
pub(crate) struct Lent {
    block: Block,
    home: Option<Arc<Mutex<Vec<Block>>>>,
}

impl Lent {
    pub(crate) fn as_mut_ptr(&mut self) -> *mut u8 {
        self.block.lines.as_mut_ptr()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.home.is_none()
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let Some(home) = self.home.take() else { return };
        let mut free = lock(&home);
        let kept: usize = free.iter().map(|block| block.lines.bytes()).sum();
        if kept + self.block.lines.bytes() <= KEPT_BYTES {
            free.push(std::mem::take(&mut self.block));
        }
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Scratch {
    /// Where blocks are registered, if anywhere.
    fabric: Option<Fabric>,
    block: Block,
    /// Blocks that nobody has borrowed.
    free: Arc<Mutex<Vec<Block>>>,
}

impl Scratch {
    /// Blocks are registered with the devices of `fabric`.
    pub(crate) fn new(fabric: Option<Fabric>) -> Self {
        Self { fabric, ..Self::default() }
    }

    pub(crate) fn fabric(&self) -> Option<&Fabric> {
        self.fabric.as_ref()
    }

    /// `bytes` of memory aligned to 64, valid until the next call of `take` or `trim`.
    pub(crate) fn take(&mut self, bytes: usize) -> *mut u8 {
        if self.block.lines.bytes() < bytes {
            let bytes = match self.fabric {
                Some(_) => bytes.next_power_of_two().max(LEAST_REGISTERED),
                None => bytes,
            };
            self.block = Block::default();
            self.block = self.make(bytes);
        }
        self.block.lines.as_mut_ptr()
    }

    /// `bytes` of memory aligned to 64 for as long as the result lives.
    pub(crate) fn lend(&mut self, bytes: usize) -> Lent {
        let home = Some(self.free.clone());
        let mut free = lock(&self.free);
        let fits = |block: &Block| (bytes..=4 * bytes.max(LEAST_LENT)).contains(&block.lines.bytes());
        if let Some(found) = free.iter().position(fits) {
            return Lent { block: free.swap_remove(found), home };
        }
        drop(free);
        Lent { block: self.make(bytes.next_power_of_two().max(LEAST_LENT)), home }
    }

    fn make(&mut self, bytes: usize) -> Block {
        let mut lines = Lines::new(bytes);
        // SAFETY: a block's region is dropped before its lines, which are used by raw pointers only.
        let _region = unsafe { self.register(lines.as_mut_ptr(), lines.bytes()) };
        Block { _region, lines }
    }

    /// Makes memory known to the devices that carry messages, if there are any and they take it.
    ///
    /// # Safety
    /// As [`Region::register`].
    pub(crate) unsafe fn register(&mut self, ptr: *mut u8, len: usize) -> Option<Region> {
        let fabric = self.fabric.as_ref()?;
        // SAFETY: the caller's promise.
        match unsafe { Region::register(fabric, ptr, len) } {
            Ok(region) => Some(region),
            Err(error) => {
                tracing::warn!(
                    %error,
                    len,
                    "cannot register the staging memory for RDMA: payloads are copied instead"
                );
                // Asked once; the limit will not go away.
                self.fabric = None;
                None
            }
        }
    }

    /// Called when no operation uses the group's one block.
    pub(crate) fn trim(&mut self) {
        if self.block.lines.bytes() > KEPT_BYTES {
            self.block = Block::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_come_back_and_are_lent_again() {
        let mut scratch = Scratch::default();
        let (mut first, mut second) = (scratch.lend(100_000), scratch.lend(100_000));
        let places = [first.as_mut_ptr(), second.as_mut_ptr()];
        assert_ne!(places[0], places[1]);
        drop(first);
        assert_eq!(scratch.lend(90_000).as_mut_ptr(), places[0]);
        assert_ne!(scratch.lend(10_000_000).as_mut_ptr(), places[0], "too small");
        drop(second);
        // What outlives the group goes with its owner.
        let last = scratch.lend(100_000);
        drop(scratch);
        drop(last);
        assert!(Lent::default().is_empty());
    }

    #[test]
    fn no_more_is_kept_than_the_limit() {
        let mut scratch = Scratch::default();
        let many: Vec<Lent> = (0..5).map(|_| scratch.lend(10 << 20)).collect();
        drop(many);
        let kept: usize = lock(&scratch.free).iter().map(|block| block.lines.bytes()).sum();
        assert!((16 << 20..=KEPT_BYTES).contains(&kept), "{kept}");
    }
}
