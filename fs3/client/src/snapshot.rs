//! Rules for the inodes of snapshots, which have view numbers.

use crate::FsError;
use firefly_proto::meta::{Inode, InodeKind};
use firefly_types::{ErrorKind, InodeId};
use fs3_core::snapshots::{self, MAX_SLOT, View};

pub use fs3_core::snapshots::{DIRECTORY, MAX_INODE, PATH_TTL};

/// Whether the inode is in a snapshot, or is a [`DIRECTORY`].
pub fn is_read_only(id: u64) -> bool {
    snapshots::is_read_only(InodeId(id))
}

/// Whether the inode is a [`DIRECTORY`]. No lease covers its entries.
pub fn is_listing(id: u64) -> bool {
    View::split(InodeId(id)).0 == View::Listing
}

/// The number of the live inode that a view number refers to.
pub fn live_inode(id: u64) -> u64 {
    View::split(InodeId(id)).1.0
}

/// The view number of a live inode, in the snapshot that contains `other`.
pub fn in_snapshot_of(other: u64, live: u64) -> u64 {
    View::split(InodeId(other)).0.of(InodeId(live)).0
}

/// The slot of the snapshot that contains the inode. It tells snapshots of the same name apart.
pub fn slot(id: u64) -> Option<u16> {
    if let View::Snapshot(slot) = View::split(InodeId(id)).0 { Some(slot) } else { None }
}

/// The inode number that programs see. It is never that of the live inode, or `cp` would refuse to restore a file.
///
/// * A directory has another number in each snapshot, or `diff -r` would skip it.
/// * A file keeps its number while it is unchanged, so that backup programs do not read it again.
/// * A changed file gets another number. `cmp` and `diff` take two files with one number for equal if their sizes and
///   the whole seconds of their times agree, and `tar` and `cp -a` may take them for hard links.
pub fn visible_inode(inode: &Inode) -> u64 {
    if !is_read_only(inode.inode_id) || inode.kind() == InodeKind::Directory {
        return inode.inode_id;
    }
    let changed = inode.ctime.unwrap_or_default();
    let nanos = i128::from(changed.seconds) * 1_000_000_000 + i128::from(changed.nanos);
    // The modulus is a prime, so clocks of any resolution use all values.
    let version = nanos.rem_euclid(i128::from(MAX_SLOT) + 1) as u16;
    View::Snapshot(version).of(InodeId(live_inode(inode.inode_id))).0
}

/// The error for a change of a snapshot.
pub(crate) fn read_only_error() -> FsError {
    FsError::invalid(ErrorKind::ReadOnly, "snapshots are read-only")
}

/// The error for the use of an inode whose snapshot is gone.
pub fn deleted_error(id: u64) -> FsError {
    FsError::invalid(
        ErrorKind::Stale,
        format!("cannot read inode {}: its snapshot was deleted", live_inode(id)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::meta::Time;

    #[test]
    fn only_an_unchanged_file_has_one_number_in_two_snapshots() {
        let number = |view: View, kind: InodeKind, nanos| {
            let ctime = Some(Time { seconds: 1_800_000_000, nanos });
            visible_inode(&Inode {
                inode_id: view.of(InodeId(5)).0,
                kind: kind.into(),
                ctime,
                ..Inode::default()
            })
        };
        let (first, second) = (View::Snapshot(1), View::Snapshot(2));
        assert_eq!(number(View::Live, InodeKind::File, 0), 5);
        assert_ne!(number(first, InodeKind::File, 0), 5);
        assert_eq!(number(first, InodeKind::File, 0), number(second, InodeKind::File, 0));
        assert_ne!(number(first, InodeKind::File, 0), number(second, InodeKind::File, 1_000_000));
        assert_ne!(number(first, InodeKind::Directory, 0), number(second, InodeKind::Directory, 0));
    }
}
