//! The backlinks of entries that are older than the cluster's format. Snapshots need one for every entry.
//!
//! The first step makes every new entry get a backlink. The others add those of the existing entries. A new file system has
//! none, so only an upgraded one takes time.

use super::Snapshots;
use crate::error::MetaError;
use crate::history::Table;
use crate::ids::{read_counter, write_counter};
use crate::op::Op;
use crate::perm::Cred;
use crate::scan::PAGE;
use crate::schema::{DentryRecord, keys};
use fs3_core::format;
use std::time::Duration;
use tokio::time::Instant;

/// The counter that exists once all entries have backlinks.
const COMPLETE: &str = "backlinks";

/// The key of the last entry that has got its backlink.
const CURSOR: &str = "backlink cursor";

/// A request for a snapshot works on the index for this long.
const REQUEST_SLICE: Duration = Duration::from_secs(20);

impl Snapshots {
    /// Indexes one page of entries. Returns their number, or `None` if the index is complete.
    pub(super) async fn index_page(&self) -> Result<Option<usize>, MetaError> {
        self.txns.internal(&Cred::root(), step).await
    }

    /// Completes the index, unless that takes long.
    pub(crate) async fn need_index(&self) -> Result<(), MetaError> {
        self.cluster.need_format(format::FOURTH).await?;
        let began = Instant::now();
        while self.index_page().await?.is_some() {
            if began.elapsed() > REQUEST_SLICE {
                let why = "the names are still being indexed after the upgrade; try again when `ff fs workers` \
                           shows \"snapshots\" as idle";
                return Err(MetaError::Unsupported(format!("cannot take a snapshot yet: {why}")));
            }
        }
        Ok(())
    }
}

fn step(op: &mut Op<'_>) -> Result<Option<usize>, MetaError> {
    if read_counter(op.tx, COMPLETE)?.is_some() {
        return Ok(None);
    }
    if !op.snapshots()?.links_all_entries() {
        return Table::invalidate(op.tx).map(|()| Some(0));
    }
    let ((first, end), cursor) = (keys::all_dentries(), keys::counter(CURSOR));
    let from = op.tx.get(&cursor)?.map_or(first, |last| keys::after(&last));
    let page = op.tx.snapshot_range(&from, &end, 4 * PAGE)?;
    for (key, value) in &page {
        // This conflicts with the entry's removal. A new entry beside it has its backlink, and need not conflict.
        op.tx.get(key)?;
        let inode = DentryRecord::decode(value)?.inode;
        op.tx.put(&keys::backlink(inode, keys::entry_parent(key)?, keys::dentry_name(key)?), &[]);
    }
    match page.get(4 * PAGE - 1) {
        Some((last, _)) => op.tx.put(&cursor, last),
        None => {
            op.tx.delete(&cursor);
            write_counter(op.tx, COMPLETE, 1);
        }
    }
    Ok(Some(page.len()))
}
