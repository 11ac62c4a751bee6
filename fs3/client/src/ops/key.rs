//! The client's access key ([`crate::access`]).

use crate::{Credentials, Fs3};
use firefly_types::key::{KeyGrant, KeyUsers};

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
    pub fn effective(&self, who: Credentials) -> Credentials {
        who.mapped(self.grant().map_or(&KeyUsers::All, |grant| &grant.users))
    }
}
