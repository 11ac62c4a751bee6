//! Hard links: one name more, one name fewer.

use super::{inherit, trash};
use crate::error::MetaError;
use crate::limits::MAX_LINKS;
use crate::op::Op;
use crate::perm::Right;
use crate::schema::{InodeRecord, Kind};
use firefly_types::InodeId;

/// Gives `id` another name.
pub(crate) fn link(
    op: &mut Op<'_>,
    id: InodeId,
    parent: InodeId,
    name: &[u8],
) -> Result<InodeRecord, MetaError> {
    let dir = op.directory(parent)?;
    op.cred.need(&dir, Right::Execute)?;
    op.settle_names(parent)?;
    let mut inode = op.stored(id)?;
    if op.entry(parent, name)?.is_some() {
        return Err(MetaError::exists(parent, name));
    }
    op.cred.need(&dir, Right::Write)?;
    if inode.kind == Kind::Directory {
        return Err(MetaError::Permission { uid: op.cred.uid, wanted: "create a hard link to a directory" });
    }
    op.need_link_rights(&inode)?;
    // Of files only those that never had a name know a directory. Others were removed, and are only held open.
    if inode.nlink == 0 && std::mem::take(&mut inode.parent) == InodeId(0) {
        return Err(MetaError::NoInode(id));
    }
    if inode.nlink >= MAX_LINKS {
        return Err(MetaError::TooManyLinks { inode: id, most: MAX_LINKS });
    }
    let others = inode.nlink;
    op.enter_quota(&mut inode, dir.quota, others)?;
    // Its other names may be in a directory that wants it erasure-coded.
    if dir.layout.coding.is_some() {
        inherit::enter(op, &mut inode, &dir)?;
    }
    inode.nlink += 1;
    inode.ctime = op.now;
    op.put_entry(parent, name, &inode);
    op.touch_directory(parent);
    op.save(&mut inode);
    Ok(inode)
}

/// A directory, and what a name in it leads to that the caller wants to remove, and may.
pub(crate) fn removable(
    op: &mut Op<'_>,
    parent: InodeId,
    name: &[u8],
) -> Result<(InodeRecord, InodeRecord), MetaError> {
    let dir = op.directory(parent)?;
    op.cred.need(&dir, Right::Execute)?;
    op.settle_names(parent)?;
    let entry = op.need_entry(parent, name)?;
    op.cred.need(&dir, Right::Write)?;
    let inode = op.stored(entry.inode)?;
    op.cred.need_sticky(&dir, &inode)?;
    Ok((dir, inode))
}

/// Removes a name of something that is not a directory.
pub(crate) fn unlink(op: &mut Op<'_>, parent: InodeId, name: &[u8]) -> Result<(), MetaError> {
    let (dir, mut inode) = removable(op, parent, name)?;
    if inode.kind == Kind::Directory {
        return Err(MetaError::IsDirectory(inode.id));
    }
    op.remove_entry(parent, name, inode.id);
    op.touch_directory(parent);
    trash::keep(op, &dir, name, &inode)?;
    op.drop_link(&mut inode)
}

/// Removes an empty directory.
pub(crate) fn rmdir(op: &mut Op<'_>, parent: InodeId, name: &[u8]) -> Result<(), MetaError> {
    let (dir, inode) = removable(op, parent, name)?;
    if inode.kind != Kind::Directory {
        return Err(MetaError::NotDirectory(inode.id));
    }
    op.settle_names(inode.id)?;
    if !op.is_empty(inode.id)? {
        return Err(MetaError::NotEmpty(inode.id));
    }
    op.remove_entry(parent, name, inode.id);
    op.touch_directory(parent);
    op.add_dir_link(parent, -1)?;
    if trash::keep(op, &dir, name, &inode)? { Ok(()) } else { op.remove_directory(&inode) }
}
