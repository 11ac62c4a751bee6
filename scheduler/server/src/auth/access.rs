//! The switch for Unix authentication, the revoked users, and the known accounts. This module does no I/O.
//!
//! No token is stored for a user who is admitted by a Unix account. Such a user's streams and file keys carry an epoch
//! instead, which a revocation ends for good.

use super::accounts::{Account, AccountId, AccountUpdate};
use firefly_proto::scheduler as wire;
use firefly_types::ClusterSecret;
use firefly_types::secret::to_hex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Revocation {
    unix_ms: u64,
    is_restored: bool,
}

/// The stored record. A cluster without one has Unix authentication turned off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    pub(super) unix_auth: bool,
    /// When Unix authentication was last turned off.
    disabled_unix_ms: u64,
    /// Each user's latest revocation.
    revocations: BTreeMap<String, Revocation>,
    /// By name and UID.
    #[serde(default)]
    accounts: BTreeMap<String, BTreeMap<u32, Account>>,
}

/// A name in the characters and the length that a key's name allows.
pub(super) fn digest(user: &str) -> String {
    to_hex(&ClusterSecret::from_bytes([0; _]).prove(&[user.as_bytes()])[..8])
}

impl Access {
    pub(crate) fn of_new_cluster() -> Self {
        Self { unix_auth: true, ..Self::default() }
    }

    /// The present time, but later than every earlier epoch, because clocks can step back.
    fn next_epoch(&self, unix_ms: u64) -> u64 {
        unix_ms.max(self.latest_epoch() + 1)
    }

    /// It grows with every change that ends somebody's access.
    fn latest_epoch(&self) -> u64 {
        self.epoch(self.revocations.values().max_by_key(|revocation| revocation.unix_ms))
    }

    fn epoch(&self, revocation: Option<&Revocation>) -> u64 {
        revocation.map_or(0, |revocation| revocation.unix_ms).max(self.disabled_unix_ms)
    }

    pub(super) fn disable(&mut self, unix_ms: u64) {
        (self.unix_auth, self.disabled_unix_ms) = (false, self.next_epoch(unix_ms));
    }

    pub(super) fn revoke(&mut self, user: &str, unix_ms: u64) {
        self.revocations
            .insert(user.to_owned(), Revocation { unix_ms: self.next_epoch(unix_ms), is_restored: false });
    }

    /// Returns whether the user was ever revoked.
    pub(super) fn restore(&mut self, user: &str) -> bool {
        self.accounts.get_mut(user).into_iter().for_each(|all| all.retain(|_, account| !account.has_ended));
        self.revocations.get_mut(user).map(|revocation| revocation.is_restored = true).is_some()
    }

    pub(crate) fn account(&self, user: &str, uid: u32) -> Option<&Account> {
        self.accounts.get(user)?.get(&uid)
    }

    pub(super) fn accounts(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        self.accounts.iter().flat_map(|(user, all)| all.iter().map(|(uid, it)| ((user.clone(), *uid), it)))
    }

    pub(super) fn has_account_ended(&self, user: &str, uid: u32) -> bool {
        self.account(user, uid).is_some_and(|account| account.has_ended)
    }

    /// Returns whether this ends the account. That ends the user's epoch too, but admits a later account of that name.
    pub(super) fn update_account(&mut self, update: &AccountUpdate, unix_ms: u64) -> bool {
        let AccountUpdate { id: (user, uid), old, new } = update;
        if self.account(user, *uid).unwrap_or(&Account::default()) != old {
            return false;
        }
        self.accounts.entry(user.clone()).or_default().insert(*uid, new.clone());
        if new.has_ended {
            let revocation =
                Revocation { unix_ms: self.next_epoch(unix_ms), is_restored: !self.is_revoked(user) };
            self.revocations.insert(user.clone(), revocation);
        }
        new.has_ended
    }

    /// Whether the user is revoked now, or was revoked at or after this time.
    pub(super) fn was_revoked_since(&self, user: &str, unix_ms: u64) -> bool {
        self.revocations.get(user).is_some_and(|it| !it.is_restored || it.unix_ms >= unix_ms)
    }

    pub(super) fn is_revoked(&self, user: &str) -> bool {
        self.was_revoked_since(user, u64::MAX)
    }

    /// The name of the user's present epoch. The names of the user's file keys start with it.
    pub(super) fn epoch_name(&self, user: &str) -> String {
        format!("unix-{}-{}", digest(user), self.epoch(self.revocations.get(user)))
    }

    /// A test for the names of epochs that have ended.
    pub(super) fn ended_epochs(&self) -> impl Fn(&str) -> bool {
        let revocations: BTreeMap<_, _> =
            self.revocations.iter().map(|(user, it)| (digest(user), it)).collect();
        move |name| {
            let parts = name.strip_prefix("unix-").and_then(|rest| rest.split_once('-'));
            parts.filter(|(user, _)| user.len() == 16).is_some_and(|(user, epoch)| {
                epoch.parse().is_ok_and(|epoch: u64| epoch < self.epoch(revocations.get(user).copied()))
            })
        }
    }

    pub(crate) fn to_wire(&self) -> wire::UserAccessReply {
        let revoked_users = self.revocations.keys().filter(|user| self.is_revoked(user)).cloned().collect();
        wire::UserAccessReply { unix_auth: self.unix_auth, revoked_users }
    }
}
