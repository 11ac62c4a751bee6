//! Credentials, the permission checks that the client makes itself, and the user mapping of access keys.
//!
//! * **Grants:** an access key grants a directory, a set of users, and read or write access. The servers enforce it. The
//!   client follows it, so that its caches and deferred changes agree with them.
//! * **Expires:** at the key's expiry time.
//! * **Recalled by:** a revocation, which the next poll reports. The client then never becomes active again.
//! * **Failover:** no effect.

use firefly_proto::meta::{Inode, InodeKind};
use firefly_types::key::{KeyUsers, NOBODY};

/// The user on whose behalf an operation runs.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Credentials {
    /// User.
    pub uid: u32,
    /// Primary group.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Permission bits that a new inode does not get, unless its directory has a default ACL.
    pub umask: u32,
}

impl Credentials {
    /// The superuser: for operations that the kernel has already authorized.
    pub const ROOT: Credentials = Credentials { uid: 0, gid: 0, groups: Vec::new(), umask: 0 };

    /// A user without supplementary groups.
    pub fn user(uid: u32, gid: u32) -> Self {
        Self { uid, gid, ..Self::ROOT }
    }

    pub(crate) const READ: u32 = 4;
    pub(crate) const WRITE: u32 = 2;
    pub(crate) const EXECUTE: u32 = 1;

    pub(crate) fn is_in(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }

    /// Whether the server would certainly grant these rights. Only the server evaluates ACLs.
    pub(crate) fn may(&self, attr: &Inode, rights: u32) -> bool {
        if self.uid == 0 {
            return attr.kind() != InodeKind::File || rights & Self::EXECUTE == 0 || attr.mode & 0o111 != 0;
        }
        !attr.has_access_list
            && fs3_core::mode_bits::grants(attr.mode, self.uid == attr.uid, self.is_in(attr.gid), rights)
    }

    /// The credentials that the servers use under a key for these users.
    pub(crate) fn mapped(mut self, users: &KeyUsers) -> Self {
        match users {
            KeyUsers::All => self,
            KeyUsers::SquashRoot => {
                let squash = |id| if id == 0 { NOBODY } else { id };
                self.groups.retain(|group| *group != 0);
                Self { uid: squash(self.uid), gid: squash(self.gid), ..self }
            }
            KeyUsers::One { uid, gid, groups } => {
                Self { uid: *uid, gid: *gid, groups: groups.clone(), ..self }
            }
        }
    }
}
