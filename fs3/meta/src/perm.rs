//! POSIX permission rules: who may do what to an inode with these bits, or with this access list.

use crate::error::MetaError;
use crate::schema::{InodeRecord, Kind};
use firefly_types::key::{KeyGrant, KeyUsers, NOBODY, VerifiedKey};
use fs3_core::acl::Subject;
use fs3_core::new_inode::{Creator, S_IXGRP, group_and_mode};
pub(crate) use fs3_core::new_inode::{MODE_BITS, S_ISGID, S_ISVTX};
use std::borrow::Cow;
use std::sync::Arc;

/// Set-user-id.
pub(crate) const S_ISUID: u32 = 0o4000;

/// A right that mode bits grant, as the bit of its triple.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Right {
    /// Read a file, list a directory.
    Read = 4,
    /// Write a file, change a directory's names.
    Write = 2,
    /// Run a file, walk through a directory.
    Execute = 1,
}

/// Who asks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cred {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    /// The client's access key. `None` for the cluster secret.
    pub(crate) key: Option<Arc<VerifiedKey>>,
    /// Has the rights of every user except root together. This is what root means under root squash: a mount asks as
    /// root where the kernel has checked the permissions, and the key's holder could name any of those users anyway.
    is_any_user: bool,
}

impl Cred {
    /// The server itself.
    pub(crate) fn root() -> Self {
        Self::new(0, 0, Vec::new(), None)
    }

    /// The user that a request names, as far as its key permits.
    pub(crate) fn new(uid: u32, gid: u32, mut groups: Vec<u32>, key: Option<Arc<VerifiedKey>>) -> Self {
        let squash = |id| if id == 0 { NOBODY } else { id };
        match key.as_ref().map(|key| &key.grant.users) {
            None | Some(KeyUsers::All) => Self { uid, gid, groups, key, is_any_user: false },
            Some(KeyUsers::SquashRoot) => {
                groups.retain(|group| *group != 0);
                Self { uid: squash(uid), gid: squash(gid), groups, key, is_any_user: uid == 0 }
            }
            Some(KeyUsers::One { uid, gid, groups }) => {
                Self { uid: *uid, gid: *gid, groups: groups.clone(), is_any_user: false, key }
            }
        }
    }

    pub(crate) fn grant(&self) -> Option<&KeyGrant> {
        self.key.as_ref().map(|key| &key.grant)
    }

    /// The most that a request with the same key can be.
    pub(crate) fn widest(&self) -> Cow<'_, Self> {
        match self.grant().map(|grant| &grant.users) {
            Some(KeyUsers::One { .. }) => Cow::Borrowed(self),
            _ => Cow::Owned(Self::new(0, 0, Vec::new(), self.key.clone())),
        }
    }

    pub(crate) fn is_root(&self) -> bool {
        self.uid == 0
    }

    pub(crate) fn need_root(&self, wanted: &'static str) -> Result<(), MetaError> {
        if self.is_root() { Ok(()) } else { Err(MetaError::Permission { uid: self.uid, wanted }) }
    }

    pub(crate) fn in_group(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }

    pub(crate) fn owns(&self, inode: &InodeRecord) -> bool {
        self.is_root() || self.uid == inode.uid || (self.is_any_user && inode.uid != 0)
    }

    /// Whether the access list grants `right`, or the bits where there is none. The first class that matches decides (POSIX 4.5): an owner
    /// without the bit is refused even if everybody else has it.
    pub(crate) fn has(&self, inode: &InodeRecord, right: Right) -> bool {
        if self.is_root() {
            // Root runs only what somebody may run; everything else it may.
            return right != Right::Execute || inode.kind == Kind::Directory || inode.mode & 0o111 != 0;
        }
        if self.is_any_user {
            // An owner could change the mode.
            let by_list = |acl: &fs3_core::acl::Acl| acl.grants_somebody_but_root(inode.gid, right as u8);
            let by_group = inode.gid != 0 && inode.mode >> 3 & right as u32 != 0;
            return inode.uid != 0
                || inode.mode & right as u32 != 0
                || inode.access.as_deref().map_or(by_group, by_list);
        }
        if let Some(acl) = &inode.access {
            return acl.grants((inode.uid, inode.gid), self, right as u8);
        }
        fs3_core::mode_bits::grants(inode.mode, self.uid == inode.uid, self.in_group(inode.gid), right as u32)
    }

    /// Refuses unless the bits grant `right`.
    pub(crate) fn need(&self, inode: &InodeRecord, right: Right) -> Result<(), MetaError> {
        if self.has(inode, right) {
            return Ok(());
        }
        let wanted = match (right, inode.kind) {
            (Right::Read, Kind::Directory) => "list it",
            (Right::Write, Kind::Directory) => "change its entries",
            (Right::Execute, Kind::Directory) => "search it",
            (Right::Read, _) => "read it",
            (Right::Write, _) => "write it",
            (Right::Execute, _) => "execute it",
        };
        Err(MetaError::Access { inode: inode.id, uid: self.uid, wanted })
    }

    /// The sticky bit of `dir`: only the owner of `victim` or of the directory removes the name.
    pub(crate) fn need_sticky(&self, dir: &InodeRecord, victim: &InodeRecord) -> Result<(), MetaError> {
        if dir.mode & S_ISVTX == 0 || self.owns(dir) || self.owns(victim) {
            return Ok(());
        }
        Err(MetaError::Permission {
            uid: self.uid,
            wanted: "remove another user's entry from a sticky directory",
        })
    }

    pub(crate) fn need_owner(&self, inode: &InodeRecord, wanted: &'static str) -> Result<(), MetaError> {
        if self.owns(inode) { Ok(()) } else { Err(MetaError::Permission { uid: self.uid, wanted }) }
    }
}

impl Subject for Cred {
    fn is_user(&self, uid: u32) -> bool {
        self.uid == uid
    }

    fn is_in(&self, gid: u32) -> bool {
        self.in_group(gid)
    }
}

/// The mode after a write or a change of owner by somebody: set-user-id goes, and set-group-id
/// where it means what it says (without group execution it marks mandatory locking).
pub(crate) fn without_set_id(kind: Kind, mode: u32) -> u32 {
    if kind == Kind::Directory {
        return mode;
    }
    let mode = mode & !S_ISUID;
    if mode & S_IXGRP != 0 { mode & !S_ISGID } else { mode }
}

/// Owner group and mode of something new in `dir`.
pub(crate) fn for_new(cred: &Cred, dir: &InodeRecord, kind: Kind, mode: u32) -> (u32, u32) {
    let creator = Creator { gid: cred.gid, is_root: cred.is_root(), is_in_group: cred.in_group(dir.gid) };
    group_and_mode((dir.mode, dir.gid), &creator, kind == Kind::Directory, mode & MODE_BITS)
}
