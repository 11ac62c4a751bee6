//! Converts the stored data of earlier releases. No other module knows their formats.
//!
//! Inodes are converted by their decoder, because snapshots and the trash hold records that never change. Backlinks are added
//! when the store is opened.

use crate::error::MetaError;
use crate::history::Table;
use crate::ids::{read_counter, write_counter};
use crate::op::ROOT;
use crate::schema::records::INODE_VERSION;
use crate::schema::{DentryRecord, InodeRecord, Kind, keys};
use firefly_store::{Kv, Txn, transact};
use firefly_types::{DataId, InodeId};
use fs3_core::sparse::HoleMap;

/// The bytes that inodes of versions 1, 2 and 3 lack at their end. Version 2 added the quota (8) and the ACL flags (1),
/// version 3 the number of shared ranges (4), and version 4 the number of holes (4). Zero means "none" in each.
const MISSING_INODE_BYTES: [usize; 3] = [17, 8, 4];

/// Stores that 0.1.0 created count data ids from 1, and that release did not flag sparse files. Later releases begin above
/// this number, with a number from the clock.
const FIRST_FLAGGED_DATA: DataId = DataId(1 << 40);

/// The counter that exists once all entries have backlinks. Releases before 0.4.0 wrote them only for access keys.
const BACKLINKS_COMPLETE: &str = "backlinks";

/// The key of the last entry that has got its backlink.
const BACKLINK_CURSOR: &str = "backlink cursor";

/// Entries that get their backlinks in one transaction.
const BACKLINK_PAGE: usize = 1024;

/// The number of transactions between two progress messages.
const PAGES_PER_MESSAGE: usize = 1024;

/// Decodes an inode of version 1, 2 or 3. Returns `None` for any other version.
pub(crate) fn inode(id: InodeId, bytes: &[u8]) -> Option<Result<InodeRecord, MetaError>> {
    let (version, fields) = bytes.split_first()?;
    let missing = *MISSING_INODE_BYTES.get(usize::from(version.checked_sub(1)?))?;
    let mut padded = [&[INODE_VERSION], fields].concat();
    padded.resize(padded.len() + missing, 0);
    Some(InodeRecord::decode(id, &padded).map(with_unknown_holes))
}

/// Without a hole map, any byte of a file may be in a hole, unless its record proves that it has none.
fn with_unknown_holes(mut inode: InodeRecord) -> InodeRecord {
    let is_flagged_sparse = inode.rdev == 1;
    let is_dense = inode.is_small() || (!is_flagged_sparse && inode.data >= FIRST_FLAGGED_DATA);
    if inode.kind == Kind::File && !is_dense {
        (inode.holes, inode.has_unknown_holes) = (HoleMap::unknown(inode.length), true);
    }
    inode
}

/// Records that the store needs no migration.
pub(crate) fn mark_current(tx: &mut Txn) -> Result<(), MetaError> {
    write_counter(tx, BACKLINKS_COMPLETE, 1);
    // A server of 0.5.0 maintains backlinks only if the snapshot table has a version.
    Table::invalidate(tx)
}

/// Migrates the store before it is served. After an interruption, the next call continues.
pub(crate) async fn run(kv: &dyn Kv) -> Result<(), MetaError> {
    if kv.begin().get(&keys::inode(ROOT))?.is_none() {
        return Ok(());
    }
    let mut pages = 0;
    while read_counter(&mut kv.begin(), BACKLINKS_COMPLETE)?.is_none() {
        if pages % PAGES_PER_MESSAGE == 0 {
            let entries = pages * BACKLINK_PAGE;
            tracing::info!(
                entries,
                "indexing the directory entries of an earlier release before serving them"
            );
        }
        transact(kv, add_backlinks).await?;
        pages += 1;
    }
    Ok(())
}

/// Adds the backlinks of the next page of entries.
fn add_backlinks(tx: &mut Txn) -> Result<(), MetaError> {
    let ((first, end), cursor) = (keys::all_dentries(), keys::counter(BACKLINK_CURSOR));
    let from = tx.get(&cursor)?.map_or(first, |last| keys::after(&last));
    let page = tx.range(&from, &end, BACKLINK_PAGE)?;
    for (key, value) in &page {
        let inode = DentryRecord::decode(value)?.inode;
        tx.put(&keys::backlink(inode, keys::entry_parent(key)?, keys::dentry_name(key)?), &[]);
    }
    let Some((last, _)) = page.get(BACKLINK_PAGE - 1) else {
        tx.delete(&cursor);
        return mark_current(tx);
    };
    tx.put(&cursor, last);
    // If a server of 0.5.0 takes over now, it must maintain the backlinks before the cursor.
    Table::invalidate(tx)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::WallClock;
    use crate::schema::Lists;
    use crate::schema::tests::{INODE_FIELDS, INODE_SHARES, hex, inode as current, shares};
    use crate::{Meta, RootOwner};
    use firefly_store::MemKv;
    use std::sync::Arc;

    fn decode(bytes: &[u8]) -> Result<InodeRecord, MetaError> {
        InodeRecord::decode(current().id, bytes)
    }

    /// The record as version 1, which has neither a quota nor shares nor holes.
    fn version_1(inode: InodeRecord) -> Vec<u8> {
        let bytes = inode.encode();
        [&[1], &bytes[1..bytes.len() - 17]].concat()
    }

    #[test]
    fn inodes_of_every_version_decode_and_are_written_in_the_newest() {
        let plain =
            InodeRecord { holes: HoleMap::unknown(current().length), has_unknown_holes: true, ..current() };
        let limited =
            InodeRecord { quota: 0x77, lists: Lists { access: true, default: true }, ..plain.clone() };
        let sharing = InodeRecord { shares: shares(), ..limited.clone() };
        for (text, expected) in [
            (format!("01 {INODE_FIELDS}"), plain),
            (format!("02 {INODE_FIELDS} 7700000000000000 03"), limited),
            (format!("03 {INODE_FIELDS} 7700000000000000 03 {INODE_SHARES}"), sharing),
        ] {
            let bytes = hex(&text);
            assert_eq!(decode(&bytes).as_ref(), Ok(&expected));
            let written = expected.encode();
            assert_eq!(written[0], 4);
            assert_eq!(decode(&written), Ok(InodeRecord { has_unknown_holes: false, ..expected }));
            for len in 0..bytes.len() {
                assert!(decode(&bytes[..len]).is_err(), "version {} cut to {len} bytes", bytes[0]);
            }
            assert!(decode(&[&bytes[..], &[0]].concat()).is_err());
        }
    }

    #[test]
    fn a_file_without_a_hole_map_is_dense_only_if_its_release_flagged_sparse_files() {
        let (unflagged, flagged) = (DataId(0x11), DataId(14_000_000_000_000));
        for (kind, data, rdev, length, bounds, has_holes) in [
            (Kind::File, unflagged, 0, 9, &[0, 9][..], false),
            (Kind::File, unflagged, 0, 0, &[], false),
            (Kind::File, unflagged, 2, 9, &[], false),
            (Kind::File, flagged, 0, 9, &[], false),
            (Kind::File, flagged, 1, 9, &[0, 9], true),
            (Kind::Symlink, DataId(0), 0, 9, &[], false),
            (Kind::Directory, DataId(0), 1, 0, &[], false),
        ] {
            let old = decode(&version_1(InodeRecord { kind, data, rdev, length, ..current() })).unwrap();
            for inode in [decode(&old.encode()).unwrap(), old] {
                let found = (inode.holes.ranges().bounds(), inode.has_holes(), inode.rdev);
                assert_eq!(found, (bounds.to_vec(), has_holes, rdev), "{kind:?}, {data}, {length} bytes");
            }
        }
    }

    #[tokio::test]
    async fn opening_adds_all_backlinks_also_after_an_interruption() {
        let entries = 2 * BACKLINK_PAGE as u64 + 5;
        for pages_before_the_kill in 0..3 {
            let kv = Arc::new(MemKv::new());
            let mut tx = kv.begin();
            tx.put(&keys::inode(ROOT), &version_1(InodeRecord { kind: Kind::Directory, ..current() }));
            for nth in 0..entries {
                let entry = DentryRecord { inode: InodeId(2 + nth), kind: Kind::File };
                tx.put(&keys::dentry(ROOT, &nth.to_be_bytes()), &entry.encode());
            }
            tx.commit().await.unwrap();
            for _ in 0..pages_before_the_kill {
                transact(&*kv, add_backlinks).await.unwrap();
            }
            let owner = RootOwner { uid: 0, gid: 0, mode: 0o755 };
            Meta::open(kv.clone(), Arc::new(WallClock::default()), owner).await.unwrap();
            let mut tx = kv.begin();
            for nth in 0..entries {
                assert!(
                    tx.get(&keys::backlink(InodeId(2 + nth), ROOT, &nth.to_be_bytes())).unwrap().is_some()
                );
            }
            assert!(tx.get(&keys::counter(BACKLINK_CURSOR)).unwrap().is_none());
            assert!(read_counter(&mut tx, "snapshot table").unwrap().is_some());
            run(&*kv).await.unwrap();
            assert_eq!(kv.begin().version(), tx.version(), "a migrated store is not written again");
        }
    }
}
