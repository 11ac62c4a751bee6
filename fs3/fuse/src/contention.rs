//! The files that another node may be changing: those that were recalled, or have no lease.

use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;

/// The number of signs for each file.
#[derive(Default)]
pub(crate) struct Contention(Mutex<HashMap<u64, u64>>);

impl Contention {
    pub(crate) fn mark(&self, id: u64) {
        *lock(&self.0).entry(id).or_default() += 1;
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.signs(id).is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Call it before a check of the file, for [`Contention::clear`].
    pub(crate) fn signs(&self, id: u64) -> Option<u64> {
        lock(&self.0).get(&id).copied()
    }

    /// Removes the file, unless it was marked again since it had these `signs`.
    pub(crate) fn clear(&self, id: u64, signs: Option<u64>) {
        let mut files = lock(&self.0);
        if files.get(&id).copied() == signs {
            files.remove(&id);
        }
    }

    pub(crate) fn retain(&self, is_needed: impl Fn(u64) -> bool) {
        lock(&self.0).retain(|id, _| is_needed(*id));
    }
}
