//! Direct access to a metadata store, for backups and for the recovery from total loss.

use crate::clock::WallClock;
use crate::error::MetaError;
use crate::meta::{Meta, RootOwner};
use crate::op::ROOT;
use crate::scan::Scan;
use crate::schema::{DentryRecord, DirTimes, InodeRecord, Kind, Tally, Usage, keys};
use crate::{gate, ids};
use firefly_store::{Kv, Txn, transact};
use firefly_types::InodeId;
use std::sync::Arc;

/// An extended attribute of the root directory. Empty if it is absent.
pub fn root_attribute(kv: &dyn Kv, name: &[u8]) -> Result<Vec<u8>, MetaError> {
    Ok(kv.begin().get(&keys::xattr(ROOT, name))?.unwrap_or_default())
}

fn inode(tx: &mut Txn, id: InodeId) -> Result<InodeRecord, MetaError> {
    let missing = || MetaError::Corrupt { what: "directory entry", why: format!("{id} does not exist") };
    InodeRecord::decode(id, &tx.get(&keys::inode(id))?.ok_or_else(missing)?)
}

/// The entries of a directory, sorted by name. The records of subdirectories lack their times and link counts.
pub fn entries(kv: &dyn Kv, dir: InodeId) -> Result<Vec<(Vec<u8>, InodeRecord)>, MetaError> {
    let (mut scan, mut all) = (Scan::new(keys::dentries(dir)), Vec::new());
    while let Some(page) = scan.next_page(kv)? {
        let mut tx = kv.begin();
        for (key, value) in page {
            all.push((
                keys::dentry_name(&key)?.to_vec(),
                inode(&mut tx, DentryRecord::decode(&value)?.inode)?,
            ));
        }
    }
    Ok(all)
}

/// A directory that keeps its inode number in a new file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NumberedDirectory {
    pub parent: InodeId,
    pub name: Vec<u8>,
    pub id: InodeId,
}

/// Creates the file system that succeeds a lost one, in an empty store. `directories` has parents before their children,
/// and `attribute` is the name and the value of an extended attribute of the root.
///
/// Access keys name directories by number. So apart from `directories`, no number of the lost file system is used again.
pub async fn seed(
    kv: Arc<dyn Kv>,
    owner: RootOwner,
    directories: &[NumberedDirectory],
    attribute: (&[u8], &[u8]),
) -> Result<(), MetaError> {
    Meta::open(kv.clone(), Arc::new(WallClock::default()), owner).await?;
    for NumberedDirectory { parent, name, id } in directories {
        transact(&*kv, |tx| {
            let record = InodeRecord { id: *id, parent: *parent, ..inode(tx, *parent)? };
            let times = DirTimes { mtime: record.btime, ctime: record.btime, version: 1 };
            let links = tx.get(&keys::dir_links(*parent))?;
            let links = links.and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes);
            tx.put(&keys::inode(*id), &record.encode());
            tx.put(&keys::dir_times(*id), &times.encode());
            tx.put(
                &keys::dentry(*parent, name),
                &DentryRecord { inode: *id, kind: Kind::Directory }.encode(),
            );
            tx.put(&keys::backlink(*id, *parent, name), &[]);
            tx.put(&keys::dir_links(*parent), &(links + 1).to_be_bytes());
            let usage = Tally { all: Usage { inodes: 1, bytes: 0 }, ..Tally::default() };
            gate::add_usage(tx, &keys::usage_base(), &usage)
        })
        .await?;
    }
    let mut tx = kv.begin();
    tx.put(&keys::xattr(ROOT, attribute.0), attribute.1);
    ids::write_counter(&mut tx, "inode", directories.iter().map(|dir| dir.id.0).fold(ROOT.0, u64::max) + 1);
    tx.commit().await?;
    ids::skip(&*kv).await
}
