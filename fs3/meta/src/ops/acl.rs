//! Storage of POSIX ACLs, and their consistency with the mode. [`fs3_core::acl`] evaluates them.

use crate::error::MetaError;
use crate::op::Op;
use crate::perm::S_ISGID;
use crate::schema::{InodeRecord, Kind, keys};
use fs3_core::acl::Acl;
use std::sync::Arc;

const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The result of reading a key.
type Value = Result<Option<Vec<u8>>, MetaError>;

/// The two kinds of ACL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AclKind {
    /// Controls access.
    Access,
    /// Inherited by new entries of a directory.
    Default,
}

impl AclKind {
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        match name {
            ACCESS => Some(Self::Access),
            DEFAULT => Some(Self::Default),
            _ => None,
        }
    }

    fn name(self) -> &'static [u8] {
        match self {
            Self::Access => ACCESS,
            Self::Default => DEFAULT,
        }
    }

    /// Whether the inode has an ACL of this kind.
    pub(crate) fn is_set_on(self, inode: &InodeRecord) -> bool {
        match self {
            Self::Access => inode.lists.access,
            Self::Default => inode.lists.default,
        }
    }

    fn read(self, get: impl FnOnce(&[u8]) -> Value, inode: &InodeRecord) -> Result<Acl, MetaError> {
        let stored = get(&keys::xattr(inode.id, self.name()))?.unwrap_or_default();
        let what = "POSIX ACL";
        Acl::parse(&stored)
            .ok_or_else(|| MetaError::Corrupt { what, why: format!("the ACL of {} is invalid", inode.id) })
    }
}

/// Loads the inode's access ACL, if it has one.
pub(crate) fn with_acl(
    get: impl FnOnce(&[u8]) -> Value,
    mut inode: InodeRecord,
) -> Result<InodeRecord, MetaError> {
    if inode.lists.access {
        inode.access = Some(Arc::new(AclKind::Access.read(get, &inode)?));
    }
    Ok(inode)
}

/// Sets or clears an ACL. The caller stores the inode.
fn put(op: &mut Op<'_>, inode: &mut InodeRecord, kind: AclKind, acl: Option<Acl>) {
    let key = keys::xattr(inode.id, kind.name());
    match &acl {
        Some(acl) => op.tx.put(&key, &acl.encode()),
        None => op.tx.delete(&key),
    }
    match kind {
        AclKind::Access => (inode.lists.access, inode.access) = (acl.is_some(), acl.map(Arc::new)),
        AclKind::Default => inode.lists.default = acl.is_some(),
    }
}

/// Sets an ACL from the value of its extended attribute, and updates the mode to match.
pub(crate) fn set(
    op: &mut Op<'_>,
    inode: &mut InodeRecord,
    kind: AclKind,
    value: &[u8],
) -> Result<(), MetaError> {
    let acl =
        Acl::parse(value).ok_or_else(|| MetaError::Invalid("the value is not a valid POSIX ACL".into()))?;
    if kind == AclKind::Access {
        inode.mode = inode.mode & !0o777 | acl.mode();
        if !op.cred.is_root() && !op.cred.in_group(inode.gid) {
            inode.mode &= !S_ISGID;
        }
    }
    let is_extended = kind == AclKind::Default || !acl.is_mode();
    put(op, inode, kind, is_extended.then_some(acl));
    Ok(())
}

/// Removes an ACL. The mode is unchanged.
pub(crate) fn remove(op: &mut Op<'_>, inode: &mut InodeRecord, kind: AclKind) {
    if kind.is_set_on(inode) {
        put(op, inode, kind, None);
    }
}

/// Updates the access ACL after a change of the mode.
pub(crate) fn follow_mode(op: &mut Op<'_>, inode: &mut InodeRecord) {
    if let Some(acl) = inode.access.clone() {
        let mut acl = Arc::unwrap_or_clone(acl);
        acl.set_mode(inode.mode);
        put(op, inode, AclKind::Access, Some(acl));
    }
}

/// Applies the default ACL of `dir`, if it has one, to a new inode. `asked` is the mode before the umask.
pub(crate) fn inherit(
    op: &mut Op<'_>,
    dir: &InodeRecord,
    inode: &mut InodeRecord,
    asked: u32,
) -> Result<(), MetaError> {
    if !dir.lists.default || inode.kind == Kind::Symlink {
        return Ok(());
    }
    let default = AclKind::Default.read(|key| op.read(key), dir)?;
    let acl = default.for_new(asked);
    inode.mode = inode.mode & !0o777 | acl.mode();
    if !acl.is_mode() {
        put(op, inode, AclKind::Access, Some(acl));
    }
    if inode.kind == Kind::Directory {
        put(op, inode, AclKind::Default, Some(default));
    }
    Ok(())
}
