//! Names: what is one, and finding what it points to.

use super::snapshot::view::hidden_entry;
use crate::error::MetaError;
use crate::limits::{MAX_DEPTH, MAX_NAME, MAX_TARGET};
use crate::op::{Op, ROOT};
use crate::perm::Right;
use crate::schema::InodeRecord;
use firefly_types::InodeId;

/// Refuses what cannot be a name in a directory.
pub(crate) fn check(name: &[u8]) -> Result<(), MetaError> {
    if name.len() > MAX_NAME {
        return Err(MetaError::NameTooLong { got: name.len(), most: MAX_NAME });
    }
    if name.is_empty() {
        return Err(MetaError::Invalid("the name is empty".into()));
    }
    if name.contains(&b'/') || name.contains(&0) {
        return Err(MetaError::Invalid("the name contains '/' or NUL".into()));
    }
    Ok(())
}

/// Refuses also `.` and `..`, which are nobody's to make or remove.
pub(crate) fn check_own(name: &[u8]) -> Result<(), MetaError> {
    check(name)?;
    if is_dots(name) {
        return Err(MetaError::Invalid("'.' and '..' cannot be created, removed or renamed".into()));
    }
    Ok(())
}

/// Refuses what cannot be the target of a symbolic link.
pub(crate) fn check_target(target: &[u8]) -> Result<(), MetaError> {
    if target.is_empty() || target.contains(&0) {
        return Err(MetaError::Invalid("the target of the symbolic link is empty or contains NUL".into()));
    }
    if target.len() > MAX_TARGET {
        return Err(MetaError::NameTooLong { got: target.len(), most: MAX_TARGET });
    }
    Ok(())
}

pub(crate) fn is_dots(name: &[u8]) -> bool {
    name == b"." || name == b".."
}

/// Looks at a directory and at each one above it. They are part of the read set then: a concurrent move of one of them is a
/// conflict.
pub(crate) fn climb(
    op: &mut Op<'_>,
    mut at: InodeRecord,
    mut look: impl FnMut(&InodeRecord) -> Result<(), MetaError>,
) -> Result<(), MetaError> {
    for _ in 0..MAX_DEPTH {
        look(&at)?;
        if at.id == ROOT {
            return Ok(());
        }
        at = op.directory(at.parent)?;
    }
    Err(MetaError::TooLarge { what: "a directory depth", got: MAX_DEPTH as u64 + 1, most: MAX_DEPTH as u64 })
}

/// What `name` in `parent` is.
pub(crate) fn lookup(op: &mut Op<'_>, parent: InodeId, name: &[u8]) -> Result<InodeRecord, MetaError> {
    let dir = op.directory(parent)?;
    op.cred.need(&dir, Right::Execute)?;
    let found = match name {
        b"." => parent,
        b".." => dir.parent,
        _ => match op.entry(parent, name)? {
            Some(entry) => entry.inode,
            None => hidden_entry(op, parent, name)?.ok_or_else(|| MetaError::no_entry(parent, name))?,
        },
    };
    op.inode(found)
}
