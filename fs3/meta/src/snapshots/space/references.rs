//! The references to the chunks of one data id, and the space that follows from them. Pure.

use crate::history::SnapshotSpace;
use fs3_core::sparse::ByteRanges;
use std::collections::BTreeMap;
use std::ops::Range;

/// Ranges are file offsets. Those of references cover whole units of deletion, such as chunks.
#[derive(Default)]
pub(super) struct References {
    /// The references of live files.
    live: ByteRanges,
    /// The bytes that versions have on storage: all, and by quota number.
    stored: ByteRanges,
    by_quota: BTreeMap<u64, ByteRanges>,
    /// The references of any snapshot, and of more than one.
    any: ByteRanges,
    several: ByteRanges,
    /// By snapshot id: the references of the versions that only this snapshot has.
    by_snapshot: BTreeMap<u64, ByteRanges>,
}

fn without(mut ranges: ByteRanges, others: &ByteRanges) -> ByteRanges {
    others.iter().for_each(|range| ranges.remove(range));
    ranges
}

fn add_bytes(sum: &mut u64, ranges: impl Iterator<Item = Range<u64>>) {
    *sum = ranges.fold(*sum, |sum, range| sum.saturating_add(range.end - range.start));
}

impl References {
    pub(super) fn add_live(&mut self, range: Range<u64>) {
        self.live.insert(range);
    }

    /// Adds a reference of a version that these snapshots have, and that counted for these quotas. `stored` is the part of
    /// `range` that takes space.
    pub(super) fn add_version(
        &mut self,
        range: Range<u64>,
        stored: &ByteRanges,
        snapshots: &[u64],
        quotas: &[u64],
    ) {
        for part in stored.iter() {
            self.stored.insert(part.clone());
            quotas.iter().for_each(|quota| self.by_quota.entry(*quota).or_default().insert(part.clone()));
        }
        match snapshots {
            // Its snapshot is deleted, and the version is about to go.
            [] => return,
            [only] => {
                let own = self.by_snapshot.entry(*only).or_default();
                let of_others = without(self.any.within(range.clone()).collect(), own);
                of_others.iter().for_each(|part| self.several.insert(part));
                own.insert(range.clone());
            }
            _ => self.several.insert(range.clone()),
        }
        self.any.insert(range);
    }

    pub(super) fn add_to(self, space: &mut SnapshotSpace) {
        let unused = without(self.stored, &self.live);
        add_bytes(&mut space.total, unused.iter());
        for (quota, stored) in self.by_quota {
            add_bytes(space.quotas.entry(quota).or_default(), without(stored, &self.live).iter());
        }
        for (snapshot, own) in self.by_snapshot {
            // A snapshot that was taken during the count has missed a part of it.
            if let Some(sum) = space.exclusive.get_mut(&snapshot) {
                add_bytes(sum, without(own, &self.several).iter().flat_map(|range| unused.within(range)));
            }
        }
    }
}
