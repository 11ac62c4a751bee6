//! Recursive removal of a directory. One transaction removes its entry and inode, so that nothing in it can
//! be reached or created. Later transactions delete its contents.

use super::link::removable;
use super::trash;
use crate::delegation::MAX_REMOVED_ATTRIBUTES;
use crate::error::MetaError;
use crate::op::Op;
use crate::scan::PAGE;
use crate::schema::{DentryRecord, Kind, keys};
use firefly_types::InodeId;

/// The result of scanning a directory tree before its removal.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The number of entries, including the directory's own.
    pub(crate) names: u64,
    /// The keys and values on which the permission check depends.
    pub(crate) preconditions: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The retention that the trash settings of its directories require.
    pub(crate) retention: trash::Retention,
}

/// Detaches the directory from the namespace. Returns its number of entries.
pub(crate) fn detach(
    op: &mut Op<'_>,
    parent: InodeId,
    name: &[u8],
    survey: &Survey,
) -> Result<u64, MetaError> {
    let (dir, inode) = removable(op, parent, name)?;
    if inode.kind != Kind::Directory {
        return Err(MetaError::NotDirectory(inode.id));
    }
    for (key, held) in &survey.preconditions {
        if op.tx.get(key)? != *held {
            // The tree is scanned again when the client retries.
            return Err(MetaError::Conflict);
        }
    }
    op.remove_entry(parent, name, inode.id);
    op.touch_directory(parent);
    op.add_dir_link(parent, -1)?;
    if !trash::keep_tree(op, &dir, name, &inode, survey.retention)? {
        op.condemn(&inode)?;
    }
    Ok(survey.names)
}

/// Deletes one page of a condemned directory's contents. Returns false if nothing was left.
pub(crate) fn delete_page(op: &mut Op<'_>, dir: InodeId) -> Result<bool, MetaError> {
    let (from, to) = keys::dentries(dir);
    let page = op.tx.range(&from, &to, PAGE)?;
    if page.is_empty() {
        let kept = trash::left_in(op, dir)?;
        if kept.is_empty() {
            op.tx.delete(&keys::condemned(dir));
            return Ok(false);
        }
        for removed in &kept {
            if op.removed_attributes >= MAX_REMOVED_ATTRIBUTES {
                break;
            }
            trash::purge(op, removed)?;
        }
        return Ok(true);
    }
    for (key, value) in &page {
        if op.removed_attributes >= MAX_REMOVED_ATTRIBUTES {
            break;
        }
        let (name, entry) = (keys::dentry_name(key)?, DentryRecord::decode(value)?);
        let mut inode = op.stored(entry.inode)?;
        op.remove_entry(dir, name, inode.id);
        if inode.kind == Kind::Directory {
            op.condemn(&inode)?;
        } else {
            op.drop_link(&mut inode)?;
        }
    }
    Ok(true)
}
