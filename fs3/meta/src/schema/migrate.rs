//! Converts the inodes of earlier releases at the decoder, because snapshots and the trash hold records that never change.

use super::records::{INODE_VERSION, InodeRecord, Kind};
use crate::error::MetaError;
use firefly_types::{DataId, InodeId};
use fs3_core::sparse::HoleMap;

/// The bytes that inodes of versions 1, 2 and 3 lack at their end. Version 2 added the quota (8) and the ACL flags (1),
/// version 3 the number of shared ranges (4), and version 4 the number of holes (4). Zero means "none" in each.
const MISSING_INODE_BYTES: [usize; 3] = [17, 8, 4];

/// Stores that 0.1.0 created count data ids from 1, and that release did not flag sparse files. Later releases begin above
/// this number, with a number from the clock.
const FIRST_FLAGGED_DATA: DataId = DataId(1 << 40);

/// Decodes an inode of version 1, 2 or 3. Returns `None` for any other version.
pub(super) fn inode(id: InodeId, bytes: &[u8]) -> Option<Result<InodeRecord, MetaError>> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Lists;
    use crate::schema::tests::{INODE_FIELDS, INODE_SHARES, hex, inode as current, shares};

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
}
