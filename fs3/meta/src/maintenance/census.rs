//! The census: the set of all data that files and their versions refer to, read from one snapshot of the store. It proves that data are orphaned
//! without a reverse index, which older stores lack and every create would have to write.
//!
//! Data that are unreferenced in the snapshot can get a reference in only three ways:
//!
//! | way | guard |
//! | --- | --- |
//! | a new data id | the census covers only ids below its horizon, and those have all been used or abandoned |
//! | a new generation, by truncation | ids below the horizon are sealed before the snapshot: truncation takes a new id |
//! | adoption (`fsck --salvage`) | each one is counted in the store; a census that has missed one is discarded |
//!
//! Clones, snapshots and erasure coding only pass on references that exist. So a census stays valid, and one scan serves many requests.

use crate::delegation::staging::data_horizon;
use crate::error::MetaError;
use crate::ids::{Ids, read_counter, seal, write_counter};
use crate::op::Op;
use crate::ops::reclaim;
use crate::schema::{HistoryRecord, InodeRecord, Kind, keys};
use crate::txn::Transactor;
use firefly_store::{Txn, transact};
use firefly_types::{Nanos, lock};
use fs3_core::coding::is_coded;
use fs3_core::shares::Data;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};

/// Inodes that are read between two yields.
const SCAN_PAGE: usize = 1024;

/// One request scans for this long at most. The client repeats it, and the scan resumes.
const SCAN_SLICE: Duration = Duration::from_secs(1);

/// An unused census is dropped after this time, with its memory and its snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The counter of adoptions.
const ADOPTIONS: &str = "adoptions";

/// A set of data as bitmaps of 64 consecutive ids. Ids are allocated in sequence, so a file takes a few bytes at most where
/// many of its neighbours still exist, and about 50 where none does.
#[derive(Default)]
struct DataSet(BTreeMap<(u64, u32), u64>);

impl DataSet {
    fn insert(&mut self, (id, generation): Data) {
        *self.0.entry((id.0 / 64, generation.0)).or_default() |= 1 << (id.0 % 64);
    }

    fn contains(&self, (id, generation): Data) -> bool {
        self.0.get(&(id.0 / 64, generation.0)).is_some_and(|bits| bits >> (id.0 % 64) & 1 == 1)
    }
}

/// A live inode, or a version in the history.
fn decode_inode(key: &[u8], value: &[u8]) -> Result<Option<InodeRecord>, MetaError> {
    if let Some(live) = keys::versioned(key) {
        return InodeRecord::decode(live.inode(), value).map(Some);
    }
    let id = keys::inode_number(&keys::history_origin(key)?.0)?;
    HistoryRecord::decode(value)?.0.map(|version| InodeRecord::decode(id, &version)).transpose()
}

/// A census, complete or in progress.
pub(super) struct Census {
    /// The snapshot and the unread key ranges, until the scan is complete. The lock only makes the census `Sync`.
    scan: Option<(std::sync::Mutex<Txn>, Vec<keys::KeyRange>)>,
    referenced: DataSet,
    /// Data that this census has had deleted. They must not be adopted, even after they have left the garbage queue.
    condemned: DataSet,
    horizon: u64,
    /// The value of the adoption counter that `referenced` reflects.
    adoptions: u64,
    used_at: Nanos,
}

/// The server's one census. Its lock also serialises adoption and condemnation.
#[derive(Default)]
pub(super) struct CensusSlot(Mutex<Option<Census>>);

/// A complete census, locked.
pub(super) type CensusGuard<'a> = MappedMutexGuard<'a, Census>;

impl Census {
    /// Whether a file may refer to the data.
    pub(super) fn may_be_referenced(&self, data: Data) -> bool {
        data.0.0 >= self.horizon || self.referenced.contains(data)
    }

    /// Whether nothing refers to the data when `op` commits, and they are not being deleted.
    pub(super) fn is_orphan(&self, op: &mut Op<'_>, data: Data) -> Result<bool, MetaError> {
        if read_counter(op.tx, ADOPTIONS)?.unwrap_or(0) != self.adoptions {
            return Err(MetaError::Unavailable(
                "orphaned data were adopted during the check: try again".into(),
            ));
        }
        let is_known = self.may_be_referenced(data)
            || reclaim::has_holder(op, data)?
            // The record exists from the start of encoding, before any file refers to the data.
            || (is_coded(data) && op.tx.get(&keys::coded(data.0))?.is_some())
            || op.tx.get(&keys::garbage(data.0, data.1))?.is_some();
        Ok(!is_known)
    }

    /// Whether this census has had the data deleted.
    pub(super) fn has_condemned(&self, data: Data) -> bool {
        self.condemned.contains(data)
    }

    /// Records that the data are being deleted.
    pub(super) fn note_condemned(&mut self, data: Data) {
        self.condemned.insert(data);
    }

    /// Counts an adoption in its transaction. [`Census::note_adopted`] follows the commit.
    pub(super) fn count_adoption(&self, op: &mut Op<'_>) {
        write_counter(op.tx, ADOPTIONS, self.adoptions + 1);
    }

    /// Records a committed adoption.
    pub(super) fn note_adopted(&mut self, data: Data) {
        self.referenced.insert(data);
        self.adoptions += 1;
    }

    /// Reads the next page of inodes. Returns false when the scan is complete.
    fn scan_page(&mut self) -> Result<bool, MetaError> {
        let Some((snapshot, ranges)) = &mut self.scan else { return Ok(false) };
        while let Some((from, to)) = ranges.last_mut() {
            let page = lock(snapshot).snapshot_range(from, to, SCAN_PAGE)?;
            for (key, value) in &page {
                if let Some(inode) = decode_inode(key, value)?.filter(|inode| inode.kind == Kind::File) {
                    self.referenced.insert((inode.data, inode.generation));
                    inode.shares.iter().for_each(|share| self.referenced.insert(share.data));
                }
            }
            if let Some((last, _)) = page.get(SCAN_PAGE - 1) {
                *from = keys::after(last);
                return Ok(true);
            }
            ranges.pop();
        }
        self.scan = None;
        Ok(false)
    }
}

impl CensusSlot {
    /// The complete census; `None` while the scan needs more time. A complete census from an earlier request is replaced if
    /// `is_outdated` says so.
    pub(super) async fn get(
        &self,
        txns: &Transactor,
        ids: &Ids,
        is_outdated: impl FnOnce(&Census) -> bool,
    ) -> Result<Option<CensusGuard<'_>>, MetaError> {
        let began = txns.clock().monotonic();
        let mut slot = self.0.lock().await;
        let adoptions = read_counter(&mut txns.kv().begin(), ADOPTIONS)?.unwrap_or(0);
        slot.take_if(|census| {
            census.adoptions != adoptions || (census.scan.is_none() && is_outdated(census))
        });
        let census = match &mut *slot {
            Some(census) => census,
            empty => empty.insert(Self::begin(txns, ids).await?),
        };
        census.used_at = began;
        while census.scan_page()? {
            if txns.clock().monotonic().since(began) >= SCAN_SLICE {
                return Ok(None);
            }
            tokio::task::yield_now().await;
        }
        Ok(MutexGuard::try_map(slot, Option::as_mut).ok())
    }

    async fn begin(txns: &Transactor, ids: &Ids) -> Result<Census, MetaError> {
        let horizon = data_horizon(txns.kv(), ids)?;
        transact(txns.kv(), |tx| seal(tx, horizon)).await?;
        let (mut snapshot, live) = (txns.kv().begin(), keys::inodes());
        Ok(Census {
            adoptions: read_counter(&mut snapshot, ADOPTIONS)?.unwrap_or(0),
            scan: Some((snapshot.into(), vec![keys::history_between(&live.0, &live.1), live])),
            referenced: DataSet::default(),
            condemned: DataSet::default(),
            horizon,
            used_at: txns.clock().monotonic(),
        })
    }

    /// Drops a census that no request has used for a while.
    pub(super) fn drop_idle(&self, now: Nanos) {
        if let Ok(mut slot) = self.0.try_lock() {
            slot.take_if(|census| now.since(census.used_at) >= IDLE_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::{DataId, Generation};

    #[test]
    fn a_set_tells_generations_apart() {
        let mut set = DataSet::default();
        let data = |id, generation| (DataId(id), Generation(generation));
        for (id, generation) in [(63, 0), (64, 2), (64, u32::MAX), (65, 0), (u64::MAX, 1)] {
            set.insert(data(id, generation));
        }
        let found = [(64, 2), (64, 0), (65, 0), (1, 0)].map(|(id, of)| set.contains(data(id, of)));
        assert_eq!(found, [true, false, true, false]);
    }
}
