//! Registrations of long-lived memory of the caller, such as gradient buckets, so that its payloads need no copy.
//!
//! A registration pins pages, not addresses. If it outlived its memory, the device would use the old pages while the
//! program uses new ones at the same address. So only tracked memory is registered, and its owner untracks it before
//! freeing it.

use super::Region;
use crate::fabric::Fabric;
use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard};

/// Memory is registered at this use. A temporary buffer is often used twice, and registering costs more than a copy.
const MIN_USES: u32 = 3;
/// Each payload searches the regions in sequence.
const MAX_REGIONS: usize = 512;

struct Allocation {
    len: usize,
    uses: u32,
    region: Option<Region>,
}

impl Allocation {
    /// What counts against the limit of locked memory.
    fn locked_bytes(&self) -> u64 {
        self.region.as_ref().map_or(0, |region| (region.registrations() * self.len) as u64)
    }
}

/// Tracked allocations, by address.
type Allocations = BTreeMap<usize, Allocation>;

/// See the module.
pub struct RegistrationCache {
    allocations: Mutex<Allocations>,
    max_locked_bytes: u64,
    /// The process that has used it; 0 before that.
    owner: AtomicU32,
}

/// Whether `fork` gives the child a copy of pinned pages. Older kernels can only withhold them from it, and a data loader
/// would then crash on a tensor.
fn copies_pinned_pages(kernel_release: &str) -> bool {
    let mut numbers =
        kernel_release.split(|c: char| !c.is_ascii_digit()).map(|text| text.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(5), Some(13))
}

fn default_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: an out parameter. After an error the limit stays 0.
    unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) };
    let release = firefly_types::procfs::read("/proc/sys/kernel/osrelease").unwrap_or_default();
    // The rest is for queue pairs and staging memory, which later groups need.
    if copies_pinned_pages(&release) { limit.rlim_cur / 4 } else { 0 }
}

/// Versions of libibverbs that do not know [`copies_pinned_pages`] withhold registered pages from children.
fn keep_in_children(start: usize, len: usize) {
    // SAFETY: it has no preconditions.
    let first_page = start - start % unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    // SAFETY: this advice changes neither the content nor the mapping in this process.
    unsafe { libc::madvise(first_page as *mut libc::c_void, start + len - first_page, libc::MADV_DOFORK) };
}

impl RegistrationCache {
    fn new(max_locked_bytes: u64) -> Self {
        Self { allocations: Mutex::default(), max_locked_bytes, owner: AtomicU32::new(0) }
    }

    /// The cache of this process. Channels find its regions whichever group has registered them.
    pub fn shared() -> &'static Self {
        static SHARED: LazyLock<RegistrationCache> =
            LazyLock::new(|| RegistrationCache::new(default_limit()));
        &SHARED
    }

    /// `None` in a forked child: the registrations are its parent's, and the lock may have been held at the fork.
    fn allocations(&self) -> Option<MutexGuard<'_, Allocations>> {
        let process = std::process::id();
        let owner = self.owner.compare_exchange(0, process, Ordering::Relaxed, Ordering::Relaxed);
        owner.err().is_none_or(|owner| owner == process).then(|| lock(&self.allocations))
    }

    /// Permits the registration of an allocation. It does nothing if that is tracked already.
    ///
    /// # Safety
    /// The memory must be writable, must not overlap other tracked memory, and must keep its pages until
    /// [`RegistrationCache::untrack`]. Peers may write it as [`Region::register`] says.
    pub unsafe fn track(&self, ptr: *mut u8, len: usize) {
        if let Some(mut allocations) = self.allocations() {
            allocations.entry(ptr as usize).or_insert(Allocation { len, uses: 0, region: None });
        }
    }

    /// Forgets the allocation that starts at `ptr`. On return no device can reach it.
    pub fn untrack(&self, ptr: *mut u8) {
        if let Some(mut allocations) = self.allocations() {
            allocations.remove(&(ptr as usize));
        }
    }

    /// The total size of the tracked allocations.
    pub fn tracked_bytes(&self) -> usize {
        self.allocations().map_or(0, |all| all.values().map(|allocation| allocation.len).sum())
    }

    /// Counts one use of the allocations that contain these addresses, and registers those that are long-lived.
    pub fn note_use(&self, fabric: &Fabric, addresses: &[usize]) {
        let Some(mut allocations) = self.allocations() else { return };
        for start in starts(&allocations, addresses) {
            let Some(allocation) = allocations.get_mut(&start) else { continue };
            allocation.uses = allocation.uses.saturating_add(1);
            // Tried once, because a refusal costs as much as a registration.
            if allocation.uses == MIN_USES {
                let len = allocation.len;
                let region = self.register(&allocations, fabric, start, len);
                allocations.entry(start).and_modify(|allocation| allocation.region = region);
            }
        }
    }

    fn register(
        &self,
        allocations: &Allocations,
        fabric: &Fabric,
        start: usize,
        len: usize,
    ) -> Option<Region> {
        let regions = allocations.values().filter(|allocation| allocation.region.is_some()).count();
        let locked: u64 = allocations.values().map(Allocation::locked_bytes).sum();
        if regions >= MAX_REGIONS || locked + (len * fabric.rails().len()) as u64 > self.max_locked_bytes {
            return None;
        }
        // SAFETY: the promise of `track`. The region is dropped in `untrack` at the latest.
        let region = unsafe { Region::register(fabric, start as *mut u8, len) };
        keep_in_children(start, len);
        region
            .inspect_err(|error| tracing::debug!(%error, len, "cannot register a buffer: it is copied"))
            .ok()
    }

    /// Deregisters the allocations that contain these addresses. Call it when a transfer has failed, and before its memory
    /// is used again: a peer may still be writing it, or the device reading it.
    pub fn revoke(&self, addresses: &[usize]) {
        let Some(mut allocations) = self.allocations() else { return };
        for start in starts(&allocations, addresses) {
            allocations
                .entry(start)
                .and_modify(|allocation| (allocation.uses, allocation.region) = (0, None));
        }
    }
}

/// The starts of the allocations that contain any of the addresses, each once.
fn starts(allocations: &Allocations, addresses: &[usize]) -> Vec<usize> {
    let start_of = |address: &usize| {
        let (start, allocation) = allocations.range(..=address).next_back()?;
        (address - start < allocation.len).then_some(*start)
    };
    let mut starts: Vec<usize> = addresses.iter().filter_map(start_of).collect();
    starts.sort_unstable();
    starts.dedup();
    starts
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::super::contract::{LONG, Pair, header};
    use super::super::{ChannelError, ChannelListener, ChannelOptions, connect_channel};
    use super::*;
    use crate::verbs::null::Adapter;
    use firefly_types::ClusterSecret;
    use firefly_types::costs::Costs;
    use std::time::Instant;

    const MIB: usize = 1 << 20;

    /// Two ends of a channel on null verbs, and a tracked buffer for each.
    struct Bench {
        adapter: Adapter,
        fabric: Fabric,
        pair: Pair,
        cache: RegistrationCache,
        buffers: [Vec<u8>; 2],
    }

    impl Bench {
        fn new(max_locked_bytes: usize) -> Bench {
            let adapter = Adapter::new(1);
            let fabric = adapter.fabric();
            let (options, secret) =
                (ChannelOptions::new(fabric.clone(), 1), ClusterSecret::from_bytes([1; 32]));
            let listener = ChannelListener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let (address, deadline) = (listener.local_addr(), Instant::now() + LONG);
            let pair = std::thread::scope(|scope| {
                let dialled = scope.spawn(|| connect_channel(address, &secret, [42; 32], deadline, &options));
                let (accepted, _) = listener.accept(&secret, deadline, &options).unwrap();
                (dialled.join().unwrap().unwrap(), accepted)
            });
            let (cache, mut buffers) =
                (RegistrationCache::new(max_locked_bytes as u64), [0, 0].map(|_| vec![0; MIB]));
            // SAFETY: the cache is dropped before the buffers.
            buffers.iter_mut().for_each(|buffer| unsafe { cache.track(buffer.as_mut_ptr(), MIB) });
            Bench { adapter, fabric, pair, cache, buffers }
        }

        /// Sends one buffer into the other, and calls `posted` when the sender has yet to learn where to write. Returns the
        /// copied MiB and the registrations.
        fn transfer(&mut self, value: u8, posted: impl Fn(&Self)) -> Result<(u64, u64), ChannelError> {
            let copied = |(left, right): &Pair| left.counters().bytes_copied + right.counters().bytes_copied;
            let (start, copied_before) = (Costs::now(), copied(&self.pair));
            self.buffers[0].fill(value);
            let [from, to] = self.buffers.each_mut().map(|buffer| buffer.as_mut_ptr());
            self.cache.note_use(&self.fabric, &[from as usize, from as usize + 1, to as usize]);
            let mut done = (Vec::new(), Vec::new());
            // SAFETY: the buffers outlive the channels.
            unsafe { self.pair.0.post_send(0, &header(0), from, MIB)? };
            while done.0.is_empty() || done.1.is_empty() {
                self.pair.0.progress(&mut done.0)?;
                self.pair.1.progress(&mut done.1)?;
                if self.pair.1.peek()?.is_some() {
                    // SAFETY: as above.
                    unsafe { self.pair.1.post_recv(0, to, MIB)? };
                    posted(self);
                }
            }
            assert!(self.buffers[0] == self.buffers[1]);
            Ok(((copied(&self.pair) - copied_before) / MIB as u64, Costs::since(start).registrations))
        }

        fn costs<const N: usize>(&mut self) -> [(u64, u64); N] {
            std::array::from_fn(|round| self.transfer(round as u8 + 1, |_| {}).unwrap())
        }
    }

    #[test]
    fn long_lived_memory_costs_one_registration_and_then_no_copy() {
        let mut bench = Bench::new(2 * MIB);
        let locked = bench.adapter.locked_bytes();
        assert_eq!(bench.costs(), [(2, 0), (2, 0), (0, 2), (0, 0), (0, 0)]);
        // As when a tensor is freed, and another one gets its address.
        let address = bench.buffers[1].as_mut_ptr();
        bench.cache.untrack(address);
        assert_eq!(bench.adapter.locked_bytes(), locked + MIB);
        assert_eq!(bench.costs(), [(1, 0); 4], "untracked memory is never registered");
        // SAFETY: as in `Bench::new`.
        unsafe { bench.cache.track(address, MIB) };
        assert_eq!(bench.costs(), [(1, 0), (1, 0), (0, 1)]);
    }

    #[test]
    fn memory_beyond_the_limit_is_copied() {
        assert_eq!(Bench::new(MIB).costs(), [(2, 0), (2, 0), (1, 1), (1, 0)]);
    }

    #[test]
    fn a_late_write_cannot_reach_revoked_memory() {
        for revokes in [true, false] {
            let mut bench = Bench::new(2 * MIB);
            bench.costs::<3>();
            let last_byte = bench.buffers[1].as_ptr() as usize + MIB - 1;
            let result =
                bench.transfer(9, |bench| bench.cache.revoke(&[if revokes { last_byte } else { 0 }]));
            assert_eq!((result.is_err(), bench.buffers[1][0]), (revokes, if revokes { 3 } else { 9 }));
        }
    }

    #[test]
    fn a_forked_child_leaves_the_registrations_of_its_parent_alone() {
        let mut bench = Bench::new(2 * MIB);
        bench.costs::<3>();
        let locked = bench.adapter.locked_bytes();
        bench.cache.owner.fetch_add(1, Ordering::Relaxed);
        bench.cache.untrack(bench.buffers[0].as_mut_ptr());
        assert_eq!(bench.adapter.locked_bytes(), locked);
        assert_eq!(
            ["", "4.18.0-553", "5.10.1", "5.13.0", "6.1\n"].map(copies_pinned_pages),
            [false, false, false, true, true]
        );
    }
}
