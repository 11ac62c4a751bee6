//! Leaves of block maps that were read or written lately, bounded in bytes.

use super::format::PagePtr;
use super::leaf::Leaf;
use firefly_types::ChunkId;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Steps of the eviction hand in one call, which bounds the time under the engine's lock.
const MAX_EVICTION_STEPS: usize = 4096;

/// Which leaf of which chunk.
pub(super) type LeafKey = (ChunkId, u32);

/// The memory for the leaves of all targets of a server.
///
/// Each target keeps its leaves under its own lock, so a hit touches nothing that targets share. A target may use all
/// memory that the others leave free. When the budget is exceeded, the targets with more than an equal share evict.
#[derive(Default)]
pub(crate) struct CacheBudget {
    limit: usize,
    used: AtomicUsize,
    caches: AtomicUsize,
}

impl CacheBudget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, ..Self::default() })
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.limit
    }
}

struct Slot {
    at: PagePtr,
    leaf: Arc<Leaf>,
    /// Asked for since the hand passed.
    used: bool,
}

/// Second chance: a hand goes round and drops what was not asked for since its last visit. Good
/// enough against scans, and a hit costs one flag.
pub(super) struct LeafCache {
    slots: HashMap<LeafKey, Slot>,
    hand: VecDeque<LeafKey>,
    bytes: usize,
    budget: Arc<CacheBudget>,
}

impl Default for LeafCache {
    fn default() -> Self {
        Self::new(Arc::default())
    }
}

impl Drop for LeafCache {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
        self.budget.caches.fetch_sub(1, Ordering::Relaxed);
    }
}

impl LeafCache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> Self {
        budget.caches.fetch_add(1, Ordering::Relaxed);
        Self { slots: HashMap::new(), hand: VecDeque::new(), bytes: 0, budget }
    }

    /// The leaf that lies at `at`. Another version of it does not count: a read that began before
    /// an update may have brought that in.
    pub(super) fn get(&mut self, key: LeafKey, at: PagePtr) -> Option<Arc<Leaf>> {
        let slot = self.slots.get_mut(&key).filter(|slot| slot.at == at)?;
        slot.used = true;
        Some(Arc::clone(&slot.leaf))
    }

    pub(super) fn put(&mut self, key: LeafKey, at: PagePtr, leaf: Arc<Leaf>) {
        self.bytes += leaf.memory();
        self.budget.used.fetch_add(leaf.memory(), Ordering::Relaxed);
        match self.slots.insert(key, Slot { at, leaf, used: false }) {
            Some(old) => self.release(&old),
            None => self.hand.push_back(key),
        }
        self.trim();
    }

    /// Evicts leaves while the budget is exceeded and this cache has more than its share.
    pub(super) fn trim(&mut self) {
        let share = self.budget.limit / self.budget.caches.load(Ordering::Relaxed);
        for _ in 0..MAX_EVICTION_STEPS {
            if self.bytes <= share || !self.budget.is_exceeded() {
                break;
            }
            let Some(key) = self.hand.pop_front() else { break };
            match self.slots.get_mut(&key) {
                Some(slot) if slot.used => {
                    slot.used = false;
                    self.hand.push_back(key);
                }
                Some(_) => self.forget(key),
                None => {}
            }
        }
    }

    fn forget(&mut self, key: LeafKey) {
        if let Some(old) = self.slots.remove(&key) {
            self.release(&old);
        }
    }

    fn release(&mut self, slot: &Slot) {
        self.bytes -= slot.leaf.memory();
        self.budget.used.fetch_sub(slot.leaf.memory(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::{DataId, Generation};

    #[test]
    fn it_stays_in_bounds_and_keeps_what_is_asked_for() {
        let mut leaf = Leaf::default();
        leaf.set(0, 1, 1, &[0; 256]);
        let leaf = Arc::new(leaf);
        let mut cache = LeafCache::new(CacheBudget::new(10 * leaf.memory()));
        let at = |n| PagePtr { block: n, crc: 0 };
        let key = |n| (ChunkId { data: DataId(1), generation: Generation(0), index: n }, 0);
        for n in 0..100 {
            cache.put(key(n), at(n), Arc::clone(&leaf));
            assert!(cache.get(key(0), at(0)).is_some(), "dropped after {n}");
            assert!(cache.bytes <= cache.budget.limit && cache.slots.len() <= 10);
        }
        assert!(cache.get(key(1), at(1)).is_none());
        assert!(cache.get(key(0), at(1)).is_none());
    }

    #[test]
    fn a_target_uses_the_whole_budget_until_another_needs_its_share() {
        let leaf = Arc::new(Leaf::default());
        let budget = CacheBudget::new(10 * leaf.memory());
        let [mut first, mut second] = [(); 2].map(|()| LeafCache::new(Arc::clone(&budget)));
        let fill = |cache: &mut LeafCache| {
            for index in 0..100 {
                let chunk = ChunkId { data: DataId(1), generation: Generation(0), index };
                cache.put((chunk, 0), PagePtr { block: index, crc: 0 }, Arc::clone(&leaf));
            }
            cache.slots.len()
        };
        assert_eq!((fill(&mut first), fill(&mut second), budget.is_exceeded()), (10, 5, true));
        first.trim();
        assert_eq!((first.slots.len(), budget.is_exceeded()), (5, false));
        drop(first);
        assert_eq!(fill(&mut second), 10);
    }
}
