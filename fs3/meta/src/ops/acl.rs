//! Access lists: which an inode has, and what they say together with its mode. What they grant is decided in
//! [`fs3_core::acl`].

use crate::error::MetaError;
use crate::op::Op;
use crate::perm::S_ISGID;
use crate::schema::{InodeRecord, Kind, keys};
use firefly_store::Txn;
use fs3_core::acl::Acl;
use std::sync::Arc;

const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// One of the two lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum List {
    /// Decides about access.
    Access,
    /// What new names in a directory begin with.
    Default,
}

impl List {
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

    /// Whether the inode has it.
    pub(crate) fn is_of(self, inode: &InodeRecord) -> bool {
        match self {
            Self::Access => inode.lists.access,
            Self::Default => inode.lists.default,
        }
    }

    fn read(self, tx: &mut Txn, inode: &InodeRecord) -> Result<Acl, MetaError> {
        let stored = tx.get(&keys::xattr(inode.id, self.name()))?.unwrap_or_default();
        let what = "POSIX ACL";
        Acl::parse(&stored)
            .ok_or_else(|| MetaError::Corrupt { what, why: format!("the ACL of {} is invalid", inode.id) })
    }
}

/// The inode with the list that decides about access, if it has one.
pub(crate) fn with_list(tx: &mut Txn, mut inode: InodeRecord) -> Result<InodeRecord, MetaError> {
    if inode.lists.access {
        inode.access = Some(Arc::new(List::Access.read(tx, &inode)?));
    }
    Ok(inode)
}

/// The inode gets this list, or none. Whoever calls stores the inode.
fn put(op: &mut Op<'_>, inode: &mut InodeRecord, list: List, acl: Option<Acl>) {
    let key = keys::xattr(inode.id, list.name());
    match &acl {
        Some(acl) => op.tx.put(&key, &acl.encode()),
        None => op.tx.delete(&key),
    }
    match list {
        List::Access => (inode.lists.access, inode.access) = (acl.is_some(), acl.map(Arc::new)),
        List::Default => inode.lists.default = acl.is_some(),
    }
}

/// Sets a list from the value of its attribute, and the mode that goes with it.
pub(crate) fn set(
    op: &mut Op<'_>,
    inode: &mut InodeRecord,
    list: List,
    value: &[u8],
) -> Result<(), MetaError> {
    let acl =
        Acl::parse(value).ok_or_else(|| MetaError::Invalid("the value is not a valid POSIX ACL".into()))?;
    if list == List::Access {
        inode.mode = inode.mode & !0o777 | acl.mode();
        if !op.cred.is_root() && !op.cred.in_group(inode.gid) {
            inode.mode &= !S_ISGID;
        }
    }
    let says_more = list == List::Default || !acl.is_mode();
    put(op, inode, list, says_more.then_some(acl));
    Ok(())
}

/// Takes a list away; the mode stays.
pub(crate) fn remove(op: &mut Op<'_>, inode: &mut InodeRecord, list: List) {
    if list.is_of(inode) {
        put(op, inode, list, None);
    }
}

/// The mode has changed: the list follows.
pub(crate) fn follow_mode(op: &mut Op<'_>, inode: &mut InodeRecord) {
    if let Some(acl) = inode.access.clone() {
        let mut acl = Arc::unwrap_or_clone(acl);
        acl.set_mode(inode.mode);
        put(op, inode, List::Access, Some(acl));
    }
}

/// Something new in `dir` begins with that one's default list, if there is one. `asked`: the mode before the umask.
pub(crate) fn inherit(
    op: &mut Op<'_>,
    dir: &InodeRecord,
    inode: &mut InodeRecord,
    asked: u32,
) -> Result<(), MetaError> {
    if !dir.lists.default || inode.kind == Kind::Symlink {
        return Ok(());
    }
    let default = List::Default.read(op.tx, dir)?;
    let acl = default.for_new(asked);
    inode.mode = inode.mode & !0o777 | acl.mode();
    if !acl.is_mode() {
        put(op, inode, List::Access, Some(acl));
    }
    if inode.kind == Kind::Directory {
        put(op, inode, List::Default, Some(default));
    }
    Ok(())
}
