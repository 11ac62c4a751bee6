//! State that is split by key, so that requests about different keys take different locks.

use firefly_types::lock;
use std::sync::{Mutex, MutexGuard};

/// Aligned, so that two locks never share a cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard<T>(Mutex<T>);

/// `N` values of `T`, each behind its own lock.
#[derive(Debug)]
pub(crate) struct Shards<T, const N: usize>(Box<[Shard<T>]>);

impl<T: Default, const N: usize> Default for Shards<T, N> {
    fn default() -> Self {
        Self((0..N).map(|_| Shard::default()).collect())
    }
}

impl<T, const N: usize> Shards<T, N> {
    /// Hashed, because ids are handed out in blocks whose sizes are powers of two.
    fn index(key: u64) -> usize {
        (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % N
    }

    pub(crate) fn lock(&self, key: u64) -> MutexGuard<'_, T> {
        lock(&self.0[Self::index(key)].0)
    }

    /// Locks one shard after the other, starting with that of `key`.
    pub(crate) fn each_from(&self, key: u64) -> impl Iterator<Item = MutexGuard<'_, T>> {
        (0..N).map(move |offset| lock(&self.0[(Self::index(key) + offset) % N].0))
    }
}
