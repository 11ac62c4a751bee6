//! Runs of many seeds on all cores.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// The outcomes of `seeds`, in order. No later seed begins after an outcome that `is_found`.
pub(crate) fn run_on_all_cores<T: Send>(
    mut seeds: Range<u64>,
    run: impl Fn(u64) -> T + Sync,
    is_found: impl Fn(&T) -> bool + Sync,
) -> Vec<(u64, T)> {
    // The first seed finds most injected bugs, and any run beside it would then be wasted.
    let mut all = Vec::from_iter(seeds.next().map(|seed| (seed, run(seed))));
    if all.iter().any(|(_, outcome)| is_found(outcome)) {
        return all;
    }
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get());
    let (next, end) = (AtomicU64::new(seeds.start), AtomicU64::new(seeds.end));
    let work = || {
        let mut mine = Vec::new();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end.load(Ordering::Relaxed) {
                return mine;
            }
            let outcome = run(seed);
            if is_found(&outcome) {
                end.fetch_min(seed, Ordering::Relaxed);
            }
            mine.push((seed, outcome));
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        all.extend(workers.into_iter().flat_map(|worker| worker.join().unwrap()));
    });
    all.sort_by_key(|(seed, _)| *seed);
    all
}
