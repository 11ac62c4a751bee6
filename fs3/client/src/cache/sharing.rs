//! The server's answers to whether other nodes can reach an inode without its directory. Any change of the inode drops its answer.

use super::{MetaCache, Slot, Stamp};
use crate::clock;
use firefly_types::{Nanos, lock};
use std::collections::HashSet;
use std::time::Duration;

/// Answers are dropped after this time, so those about files that are never deleted do not accumulate.
const MAX_AGE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(crate) struct Sharing {
    pub(crate) is_unshared: bool,
    /// When the question was sent.
    pub(crate) at: Nanos,
}

impl MetaCache {
    /// The inodes among `limit` entries from `name` on that have no answer from `since` or later, and could get one now.
    pub(crate) fn unchecked_entries(
        &self,
        (dir, name): (u64, &[u8]),
        limit: usize,
        since: Nanos,
    ) -> Vec<u64> {
        let (state, now) = (lock(&self.0), clock::now());
        let Some(node) = state.table.peek(dir, now).filter(|_| since <= now) else { return Vec::new() };
        let ids = node.listing().from(name).take(limit).filter_map(|slot| match slot {
            Slot::Entry(id, _) => Some(id),
            Slot::Absent | Slot::Unknown => None,
        });
        let is_unchecked = |id: &u64| state.sharing.get(id).is_none_or(|known| known.at < since);
        ids.filter(|id| is_unchecked(id) && !state.pins.contains_key(id)).collect()
    }

    pub(crate) fn insert_sharing(&self, asked: &[u64], unshared: &HashSet<u64>, stamp: Stamp) {
        let mut state = lock(&self.0);
        for id in asked {
            if state.is_current(*id, stamp) {
                state.sharing.insert(*id, Sharing { is_unshared: unshared.contains(id), at: stamp.at });
            }
        }
    }

    pub(crate) fn expire_sharing(&self, now: Nanos) {
        let sharing = &mut lock(&self.0).sharing;
        sharing.retain(|_, known| now.since(known.at) < MAX_AGE);
        sharing.shrink_to(2 * sharing.len());
    }
}
