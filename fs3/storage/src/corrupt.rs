//! The chunks of one target that have a corrupt block which no replica could repair, and when each is verified again.

use firefly_types::{Backoff, ChainVersion, ChunkId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The delay between attempts doubles within these bounds. The first ones outlast a failover.
const RETRY_DELAYS: Backoff = Backoff::endless(Duration::from_secs(1), Duration::from_hours(1));

/// The versions of a chunk (`None`: it is removed) and of its chain. A change of either may have brought a repair.
pub(crate) type Versions = (Option<u64>, ChainVersion);

#[derive(Clone, Copy)]
struct Attempt {
    versions: Versions,
    at: Instant,
    repeats: u32,
}

#[derive(Default)]
pub(crate) struct CorruptChunks {
    chunks: BTreeMap<ChunkId, Option<Attempt>>,
    last_finding: u64,
    /// Counts additions and removals.
    changes: u64,
}

impl CorruptChunks {
    /// Returns whether the chunk is a new finding. The time keeps findings distinct across restarts.
    pub(crate) fn insert(&mut self, chunk: ChunkId, unix_ns: u64) -> bool {
        if self.contains(chunk) {
            return false;
        }
        self.chunks.insert(chunk, None);
        self.last_finding = unix_ns.max(self.last_finding + 1);
        self.changes += 1;
        true
    }

    pub(crate) fn remove(&mut self, chunk: ChunkId) {
        self.changes += u64::from(self.chunks.remove(&chunk).is_some());
    }

    pub(crate) fn contains(&self, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&chunk)
    }

    pub(crate) fn all(&self) -> Vec<ChunkId> {
        self.chunks.keys().copied().collect()
    }

    pub(crate) fn count(&self) -> u64 {
        self.chunks.len() as u64
    }

    /// A number that changes with each new finding; 0 while no chunk is corrupt.
    pub(crate) fn last_finding(&self) -> u64 {
        if self.chunks.is_empty() { 0 } else { self.last_finding }
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Whether to verify the chunk again now. If so, this records the attempt.
    pub(crate) fn begin_retry(&mut self, chunk: ChunkId, versions: Versions, now: Instant) -> bool {
        let Some(last) = self.chunks.get_mut(&chunk) else { return false };
        let repeats = match last.filter(|last| last.versions == versions) {
            Some(last) if now < last.at + RETRY_DELAYS.nth(last.repeats) => return false,
            Some(last) => last.repeats + 1,
            None => 0,
        };
        *last = Some(Attempt { versions, at: now, repeats });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::{DataId, Generation};

    #[test]
    fn retries_slow_down_until_the_chunk_or_its_chain_changes() {
        let chunk = ChunkId { data: DataId(7), generation: Generation(0), index: 3 };
        let (mut corrupt, start) = (CorruptChunks::default(), Instant::now());
        assert_eq!([corrupt.insert(chunk, 5), corrupt.insert(chunk, 9)], [true, false]);
        assert_eq!(corrupt.last_finding(), 5);
        let mut retry = |second, version, chain| {
            corrupt.begin_retry(chunk, (version, ChainVersion(chain)), start + Duration::from_secs(second))
        };
        assert_eq!(Vec::from_iter((0..20).filter(|second| retry(*second, Some(1), 1))), [0, 1, 3, 7, 15]);
        assert!(retry(20, Some(2), 1) && retry(20, Some(2), 2) && retry(20, None, 2));
        corrupt.remove(chunk);
        assert_eq!((corrupt.last_finding(), corrupt.changes()), (0, 2));
    }
}
