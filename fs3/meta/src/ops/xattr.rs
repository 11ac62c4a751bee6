//! Extended attributes: `user.`, `trusted.` and `security.`, kept as blobs, the two POSIX ACLs ([`acl`]),
//! and those of directories that say what is done with files in them ([`DirAttr`]).

use super::acl::{self, AclKind};
use super::dir_attr::DirAttr;
use super::inherit;
use crate::error::MetaError;
use crate::layout::ClusterLayout;
use crate::limits::{MAX_XATTR_LIST, MAX_XATTR_NAME, MAX_XATTR_TOTAL, MAX_XATTR_VALUE, check_limit};
use crate::op::Op;
use crate::perm::{Right, S_ISVTX};
use crate::schema::{InodeRecord, Kind, keys};
use firefly_types::InodeId;

/// Fails if the attribute exists.
const CREATE: u32 = 1;
/// Fails if it does not.
const REPLACE: u32 = 2;

/// What a name's prefix means for who may do what.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Space {
    User,
    Trusted,
    Security,
    Acl(AclKind),
    Own(DirAttr),
}

fn space(name: &[u8]) -> Result<Space, MetaError> {
    if let Some(own) = DirAttr::named(name) {
        return Ok(Space::Own(own));
    }
    if let Some(list) = AclKind::named(name) {
        return Ok(Space::Acl(list));
    }
    match name {
        _ if has_more(name, b"user.") => Ok(Space::User),
        _ if has_more(name, b"trusted.") => Ok(Space::Trusted),
        _ if has_more(name, b"security.") => Ok(Space::Security),
        _ => Err(MetaError::Unsupported(format!(
            "unsupported attribute {:?}: names must start with user., trusted., security. or \
             system.posix_acl_",
            String::from_utf8_lossy(name)
        ))),
    }
}

fn has_more(name: &[u8], prefix: &[u8]) -> bool {
    name.starts_with(prefix) && name.len() > prefix.len()
}

/// Looks at a name.
pub(crate) fn check_name(name: &[u8]) -> Result<(), MetaError> {
    if name.len() > MAX_XATTR_NAME {
        return Err(MetaError::NameTooLong { got: name.len(), most: MAX_XATTR_NAME });
    }
    if name.is_empty() || name.contains(&0) {
        return Err(MetaError::Invalid("the attribute name is empty or contains NUL".into()));
    }
    Ok(())
}

/// Looks at what is to be set.
pub(crate) fn check_set(name: &[u8], value: &[u8], flags: u32) -> Result<(), MetaError> {
    check_name(name)?;
    check_limit("an attribute value size", value.len(), MAX_XATTR_VALUE)?;
    if flags & !(CREATE | REPLACE) != 0 || flags == CREATE | REPLACE {
        return Err(MetaError::Invalid(format!(
            "invalid attribute flags {flags:#x}: use 1 (create) or 2 (replace)"
        )));
    }
    Ok(())
}

pub(crate) fn no_attribute(inode: InodeId, name: &[u8]) -> MetaError {
    MetaError::NoAttribute { inode, name: String::from_utf8_lossy(name).into_owned() }
}

fn may_have_user(inode: &InodeRecord) -> bool {
    matches!(inode.kind, Kind::File | Kind::Directory)
}

fn need_set(op: &mut Op<'_>, inode: &InodeRecord, space: Space) -> Result<(), MetaError> {
    let uid = op.cred.uid;
    match space {
        Space::User if !may_have_user(inode) => Err(MetaError::Permission {
            uid,
            wanted: "set user attributes on anything but regular files and directories",
        }),
        Space::User if inode.kind == Kind::Directory && inode.mode & S_ISVTX != 0 => {
            op.cred.need_owner(inode, "set attributes of another user's sticky directory")
        }
        Space::User => op.cred.need(inode, Right::Write),
        Space::Trusted | Space::Security if !op.cred.is_root() => {
            Err(MetaError::Permission { uid, wanted: "set trusted or security attributes" })
        }
        Space::Trusted | Space::Security => Ok(()),
        Space::Acl(_) if inode.kind == Kind::Symlink => {
            Err(MetaError::Unsupported("a symbolic link cannot have an ACL".into()))
        }
        Space::Acl(_) => op.cred.need_owner(inode, "change the ACL of another user's file"),
        Space::Own(own) if inode.kind != Kind::Directory => {
            Err(MetaError::Unsupported(format!("{} can only be set on directories", own.name())))
        }
        Space::Own(_) => op.cred.need_owner(inode, "change the settings of another user's directory"),
    }
}

/// The inode whose attributes are about to change, if that is allowed.
fn to_change(op: &mut Op<'_>, id: InodeId, space: Space) -> Result<InodeRecord, MetaError> {
    let inode = op.inode(id)?;
    need_set(op, &inode, space)?;
    if matches!(space, Space::Own(DirAttr::Trash | DirAttr::Coding)) {
        inherit::need_settled(op, &inode)?;
    }
    if inode.kind == Kind::Directory {
        // Who makes files there for the server goes by the access lists of now, and by what else files there follow.
        op.settle_names(id)?;
    }
    Ok(inode)
}

/// Sets an attribute.
pub(crate) fn set(
    op: &mut Op<'_>,
    id: InodeId,
    name: &[u8],
    value: &[u8],
    flags: u32,
    cluster: &ClusterLayout,
) -> Result<(), MetaError> {
    let space = space(name)?;
    let mut inode = to_change(op, id, space)?;
    if space == Space::Acl(AclKind::Default) && inode.kind != Kind::Directory {
        return Err(MetaError::Access {
            inode: id,
            uid: op.cred.uid,
            wanted: "set a default ACL on it: it is not a directory",
        });
    }
    let present = match space {
        Space::Acl(list) => list.is_set_on(&inode),
        Space::Own(own) => own.get(&inode).is_some(),
        _ => op.tx.get(&keys::xattr(id, name))?.is_some(),
    };
    match flags {
        CREATE if present => return Err(MetaError::exists(id, name)),
        REPLACE if !present => return Err(no_attribute(id, name)),
        _ => {}
    }
    match space {
        Space::Own(own) => {
            own.set(&mut inode, value, cluster)?;
            look_at_files(op, id, own);
        }
        Space::Acl(list) => {
            need_room(op, id, name, value)?;
            acl::set(op, &mut inode, list, value)?;
        }
        _ => {
            need_room(op, id, name, value)?;
            op.tx.put(&keys::xattr(id, name), value);
        }
    }
    inode.ctime = op.now;
    op.save(&mut inode);
    Ok(())
}

/// Refuses what would be over the limits of one inode together with the other attributes.
fn need_room(op: &mut Op<'_>, id: InodeId, name: &[u8], value: &[u8]) -> Result<(), MetaError> {
    let (mut listing, mut total) = (name.len() + 1, name.len() + value.len());
    for (key, value) in op.all(keys::xattrs(id))? {
        let other = keys::xattr_name(&key)?;
        if other != name {
            listing += other.len() + 1;
            total += other.len() + value.len();
        }
    }
    if listing > MAX_XATTR_LIST || total > MAX_XATTR_TOTAL {
        return Err(MetaError::NoAttributeSpace(id));
    }
    Ok(())
}

/// Files that are in the directory already follow it, too.
fn look_at_files(op: &mut Op<'_>, dir: InodeId, changed: DirAttr) {
    if changed == DirAttr::Coding {
        op.tx.put(&keys::uncoded(dir), &[]);
    }
}

/// The value of an attribute.
pub(crate) fn get(op: &mut Op<'_>, id: InodeId, name: &[u8]) -> Result<Vec<u8>, MetaError> {
    let space = space(name)?;
    let inode = op.inode(id)?;
    match space {
        Space::User if !may_have_user(&inode) => return Err(no_attribute(id, name)),
        Space::User => op.cred.need(&inode, Right::Read)?,
        // To others, trusted attributes do not exist.
        Space::Trusted if !op.cred.is_root() => return Err(no_attribute(id, name)),
        Space::Acl(list) if !list.is_set_on(&inode) => return Err(no_attribute(id, name)),
        Space::Own(own) => {
            return own.get(&inherit::resolved(op, inode)?).ok_or_else(|| no_attribute(id, name));
        }
        _ => {}
    }
    op.read(&keys::xattr(id, name))?.ok_or_else(|| no_attribute(id, name))
}

/// The names of all attributes that the caller may know of.
pub(crate) fn list(op: &mut Op<'_>, id: InodeId) -> Result<Vec<Vec<u8>>, MetaError> {
    let inode = op.stored(id)?;
    let inode = inherit::resolved(op, inode)?;
    let mut all = names(op, id)?;
    if !op.cred.is_root() {
        all.retain(|name| !name.starts_with(b"trusted."));
    }
    let own = DirAttr::ALL.into_iter().filter(|own| own.get(&inode).is_some());
    Ok(own.map(|own| own.name().into()).chain(all).collect())
}

fn names(op: &mut Op<'_>, id: InodeId) -> Result<Vec<Vec<u8>>, MetaError> {
    op.all(keys::xattrs(id))?.iter().map(|(key, _)| keys::xattr_name(key).map(<[u8]>::to_vec)).collect()
}

/// Removes an attribute.
pub(crate) fn remove(op: &mut Op<'_>, id: InodeId, name: &[u8]) -> Result<(), MetaError> {
    let space = space(name)?;
    let mut inode = to_change(op, id, space)?;
    match space {
        // As on other file systems, one that is not there is no error.
        Space::Acl(list) => acl::remove(op, &mut inode, list),
        Space::Own(own) if own.get(&inode).is_some() => {
            own.clear(&mut inode);
            look_at_files(op, id, own);
        }
        Space::Own(_) => return Err(no_attribute(id, name)),
        _ => {
            let key = keys::xattr(id, name);
            if op.tx.get(&key)?.is_none() {
                return Err(no_attribute(id, name));
            }
            op.tx.delete(&key);
        }
    }
    inode.ctime = op.now;
    op.save(&mut inode);
    Ok(())
}
