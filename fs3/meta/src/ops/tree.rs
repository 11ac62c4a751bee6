//! Removing a directory with everything in it: its own name and inode go in one transaction, so that nothing in it can be
//! reached or made any more; what it held goes in later ones.

use super::hold::MANY_ATTRIBUTES;
use super::link::removable;
use super::trash;
use crate::error::MetaError;
use crate::op::{Op, PAGE};
use crate::schema::{DentryRecord, Kind, keys};
use firefly_types::InodeId;

/// What was found in a directory that is to be removed.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Names in it, and its own.
    pub(crate) names: u64,
    /// What the right to remove them rests on: keys and what they held.
    pub(crate) grounds: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// What the trash settings of all its directories ask for.
    pub(crate) retention: trash::Retention,
}

/// Takes the directory out of the namespace. Returns how many names it had.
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
    for (key, held) in &survey.grounds {
        if op.tx.get(key)? != *held {
            // Looked at again when the client repeats it.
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

/// Removes some of what a condemned directory holds. False: there was nothing left.
pub(crate) fn take_apart(op: &mut Op<'_>, dir: InodeId) -> Result<bool, MetaError> {
    let (from, to) = keys::dentries(dir);
    let page = op.tx.range(&from, &to, PAGE)?;
    if page.is_empty() {
        let kept = trash::left_in(op, dir)?;
        if kept.is_empty() {
            op.tx.delete(&keys::condemned(dir));
            return Ok(false);
        }
        for removed in &kept {
            if op.removed_attributes >= MANY_ATTRIBUTES {
                break;
            }
            trash::purge(op, removed)?;
        }
        return Ok(true);
    }
    for (key, value) in &page {
        if op.removed_attributes >= MANY_ATTRIBUTES {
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
