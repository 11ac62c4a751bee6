//! Adds the backlinks that earlier releases lack when the store is opened. `schema/migrate.rs` converts their inodes.

use crate::error::MetaError;
use crate::history::Table;
use crate::ids::{read_counter, write_counter};
use crate::op::ROOT;
use crate::schema::{DentryRecord, keys};
use firefly_store::{Kv, Txn, transact};

/// The counter that exists once all entries have backlinks. Releases before 0.4.0 wrote them only for access keys.
const BACKLINKS_COMPLETE: &str = "backlinks";

/// The key of the last entry that has got its backlink.
const BACKLINK_CURSOR: &str = "backlink cursor";

/// Entries that get their backlinks in one transaction.
const BACKLINK_PAGE: usize = 1024;

/// The number of transactions between two progress messages.
const PAGES_PER_MESSAGE: usize = 1024;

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
    use crate::schema::tests::inode as current;
    use crate::schema::{InodeRecord, Kind};
    use crate::{Meta, RootOwner};
    use firefly_store::MemKv;
    use firefly_types::InodeId;
    use std::sync::Arc;

    #[tokio::test]
    async fn opening_adds_all_backlinks_also_after_an_interruption() {
        let entries = 2 * BACKLINK_PAGE as u64 + 5;
        for pages_before_the_kill in 0..3 {
            let kv = Arc::new(MemKv::new());
            let mut tx = kv.begin();
            tx.put(&keys::inode(ROOT), &InodeRecord { kind: Kind::Directory, ..current() }.encode());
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
