//! The stored list of damaged files, and what each caller may see of it.

use crate::error::{MetaError, if_exists};
use crate::op::{Op, ROOT};
use crate::ops::names::lookup;
use crate::perm::Right;
use crate::schema::keys;
use firefly_proto::meta::{DamageList, DamagePlace, DamagedFile};
use firefly_store::{Kv, transact};
use firefly_types::InodeId;
use fs3_core::snapshots::View;
use prost::Message;

/// The limit on the entries of the list, which is one record and one reply. `ff fs fsck` lists any number.
const MAX_LIST_BYTES: usize = 128 << 10;

pub(super) fn load(kv: &dyn Kv) -> Result<DamageList, MetaError> {
    // The next check replaces a record that cannot be decoded.
    Ok(kv
        .begin()
        .get(&keys::damage())?
        .and_then(|bytes| DamageList::decode(&*bytes).ok())
        .unwrap_or_default())
}

pub(super) async fn store(kv: &dyn Kv, list: &DamageList) -> Result<(), MetaError> {
    transact(kv, |tx| {
        tx.put(&keys::damage(), &list.encode_to_vec());
        Ok::<_, MetaError>(())
    })
    .await
}

/// The list of these files: live ones first, and among those the lost ones. A file's worst damage counts.
pub(super) fn build(mut files: Vec<DamagedFile>) -> DamageList {
    files.sort_by_key(|file| (file.inode_id, file.kind));
    files.dedup_by_key(|file| file.inode_id);
    files.sort_by(|a, b| (a.place, a.kind, &a.path).cmp(&(b.place, b.kind, &b.path)));
    let mut bytes = 0;
    let fits = |file: &&DamagedFile| {
        bytes += file.encoded_len();
        bytes <= MAX_LIST_BYTES
    };
    let rest = files.split_off(files.iter().take_while(fits).count());
    let omitted = rest.iter().filter(|file| file.place() != DamagePlace::Deleted).count() as u64;
    DamageList { files, omitted }
}

/// Whether the file is a version in the snapshot of a backup or a job, which no user can delete.
pub(super) fn is_in_temporary_snapshot(op: &mut Op<'_>, file: &DamagedFile) -> Result<bool, MetaError> {
    let (View::Snapshot(slot), _) = View::split(InodeId(file.inode_id)) else { return Ok(false) };
    Ok(op.snapshots()?.by_slot(slot).is_some_and(|snapshot| snapshot.is_temporary))
}

/// Whether the file was deleted or replaced since the check.
pub(super) fn is_gone(op: &mut Op<'_>, file: &DamagedFile) -> bool {
    match if_exists(op.stored(InodeId(file.inode_id))) {
        Ok(Some(inode)) => inode.nlink == 0 && file.place() == DamagePlace::Live,
        Ok(None) => true,
        // Its record may be what is damaged.
        Err(_) => false,
    }
}

/// Whether the caller can reach the file by its path, and either owns it or could find it by listing directories.
pub(super) fn may_see(op: &mut Op<'_>, file: &DamagedFile) -> bool {
    if op.cred.grant().is_some_and(|grant| grant.root != ROOT) {
        return false;
    }
    let walk = |op: &mut Op<'_>| {
        let (mut at, mut can_list) = (op.directory(ROOT)?, true);
        for name in file.path.split('/').skip(1) {
            can_list &= op.cred.has(&at, Right::Read);
            at = lookup(op, at.id, name.as_bytes())?;
        }
        Ok::<_, MetaError>(at.id.0 == file.inode_id && (can_list || op.cred.owns(&at)))
    };
    op.cred.is_root() || walk(op).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::meta::DamageKind;

    fn file(inode_id: u64, path: &str, kind: DamageKind, place: DamagePlace) -> DamagedFile {
        DamagedFile { inode_id, path: path.into(), kind: kind.into(), place: place.into() }
    }

    #[test]
    fn golden_list() {
        let files = vec![file(9, "/a", DamageKind::Degraded, DamagePlace::Snapshot)];
        let bytes = DamageList { files, omitted: 3 }.encode_to_vec();
        assert_eq!(bytes, b"\x0a\x0a\x08\x09\x12\x02/a\x18\x02\x20\x01\x10\x03");
    }

    #[test]
    fn a_long_list_keeps_the_worst_damage_of_live_files_and_counts_the_rest() {
        let long = "x".repeat(1000);
        let mut files: Vec<_> =
            (1..=300).map(|id| file(id, &long, DamageKind::Degraded, DamagePlace::Live)).collect();
        files.push(file(301, "/deleted", DamageKind::Lost, DamagePlace::Deleted));
        files.push(file(300, &long, DamageKind::Lost, DamagePlace::Live));
        let list = build(files);
        assert_eq!((list.files[0].inode_id, list.files[0].kind()), (300, DamageKind::Lost));
        assert!(list.omitted > 0 && list.files.len() as u64 + list.omitted == 300, "{}", list.omitted);
    }
}
