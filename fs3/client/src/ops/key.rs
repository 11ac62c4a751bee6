//! The client's side of an access key. The servers enforce it; the client follows it, so that its caches and
//! deferred changes agree with them.

use crate::{Credentials, Fs3};
use firefly_types::key::{KeyGrant, KeyUsers, NOBODY};

impl Fs3 {
    /// The rights of the client's access key. `None` with the cluster secret.
    pub fn grant(&self) -> Option<&KeyGrant> {
        self.shared.options.identity.secret.grant()
    }

    /// Whether the key turns this user into another one, so that checks made for `uid` do not apply.
    pub fn maps_user(&self, uid: u32) -> bool {
        match self.grant().map(|grant| &grant.users) {
            None | Some(KeyUsers::All) => false,
            Some(KeyUsers::SquashRoot) => uid == 0,
            Some(KeyUsers::One { .. }) => true,
        }
    }

    /// Whether the key replaces the credentials of every user, so that their groups do not matter.
    pub fn has_fixed_user(&self) -> bool {
        self.grant().is_some_and(|grant| matches!(grant.users, KeyUsers::One { .. }))
    }

    /// The credentials that `who` has under the client's key. Pass these to operations.
    pub fn effective(&self, mut who: Credentials) -> Credentials {
        match self.grant().map(|grant| &grant.users) {
            None | Some(KeyUsers::All) => who,
            Some(KeyUsers::SquashRoot) => {
                let squash = |id| if id == 0 { NOBODY } else { id };
                who.groups.retain(|group| *group != 0);
                Credentials { uid: squash(who.uid), gid: squash(who.gid), ..who }
            }
            Some(KeyUsers::One { uid, gid, groups }) => {
                Credentials { uid: *uid, gid: *gid, groups: groups.clone(), umask: who.umask }
            }
        }
    }
}
