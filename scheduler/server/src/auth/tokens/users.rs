//! The admission of Unix accounts, the revocation of users, and the renewal of tokens.

use super::super::accounts::{AccountId, AccountUpdate};
use super::{Change, Kind, Refused, Role, Token, Tokens, check_lifetime};
use firefly_control::unix_auth::UnixIdentity;
use firefly_proto::scheduler::user_access_request::Change as AccessChange;
use firefly_types::ErrorKind;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The token ID of all Unix accounts in the audit log and in web sessions.
pub(crate) const UNIX_ID: u32 = u32::MAX - 2;
/// The longest lifetime that users can give their own tokens.
const MAX_OWN_RENEWAL: Duration = Duration::from_secs(30 * 86_400);

/// Injected bugs, for negative controls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    AdmitsRoot,
    IgnoresExpiry,
    IgnoresRevocation,
}

fn refuse<T>(cause: impl Into<String>) -> Result<T, Refused> {
    Err(Refused(ErrorKind::Unauthenticated, cause.into()))
}

impl Tokens {
    /// The token for a verified credential. It never expires, so streams and file keys outlive the credential.
    pub(crate) fn admit_unix(&self, identity: &UnixIdentity, unix_ms: u64) -> Result<Arc<Token>, Refused> {
        self.check_unix(&identity.user)?;
        self.check_account(&identity.user, identity.uid)?;
        if identity.uid == 0 && !self.bug.is(Bug::AdmitsRoot) {
            return refuse("Unix authentication does not admit root: use the cluster secret");
        }
        if identity.expires_unix_s <= unix_ms / 1000 && !self.bug.is(Bug::IgnoresExpiry) {
            return refuse(
                "the credential from this machine's Firefly service has expired: check that service and the clock",
            );
        }
        Ok(Arc::new(Token {
            id: UNIX_ID,
            kind: Kind::Unix,
            user: identity.user.clone(),
            role: Role::User,
            runs_as: Some((identity.uid, identity.gid)),
            hash: self.access.epoch_name(&identity.user),
            made_unix_ms: 0,
            made_by: identity.user.clone(),
            expires_unix_ms: u64::MAX,
            revoked_unix_ms: 0,
            opened_by: 0,
        }))
    }

    pub(super) fn check_user(&self, user: &str) -> Result<(), Refused> {
        if self.access.is_revoked(user) && !self.bug.is(Bug::IgnoresRevocation) {
            return refuse(format!(
                "the user {user} was revoked: an administrator can run `ff user restore {user}`"
            ));
        }
        Ok(())
    }

    pub(super) fn check_unix(&self, user: &str) -> Result<(), Refused> {
        self.check_user(user)?;
        if !self.access.unix_auth {
            return refuse(
                "Unix authentication is off in this cluster: run `ff login` with a token, or ask an administrator to \
                 run `ff user unix-auth on`",
            );
        }
        Ok(())
    }

    /// A Unix credential stays valid for a day, and another machine may still have the account.
    fn check_account(&self, user: &str, uid: u32) -> Result<(), Refused> {
        if self.access.has_account_ended(user, uid) {
            return refuse(format!(
                "the account {user} was deleted on the scheduler's machine: an administrator can create it there \
                 again, or run `ff user restore {user}`"
            ));
        }
        Ok(())
    }

    /// The accounts on which credentials may rest.
    pub(crate) fn account_ids(&self) -> impl Iterator<Item = AccountId> {
        let unrevoked = self.tokens().filter(|token| token.revoked_unix_ms == 0);
        let of_tokens = unrevoked.filter_map(|token| Some((token.user.clone(), token.runs_as?.0)));
        of_tokens.chain(self.access.accounts().map(|(id, _)| id))
    }

    /// Stores the result of a lookup. If it ends the account, returns the tokens and web sessions that end with it.
    pub(crate) fn update_account(&mut self, update: &AccountUpdate, unix_ms: u64) -> Option<Vec<Change>> {
        let (user, uid) = &update.id;
        let has_ended = self.access.update_account(update, unix_ms);
        let is_own =
            |token: &&Arc<Token>| token.user == *user && token.runs_as.is_none_or(|ids| ids.0 == *uid);
        has_ended.then(|| {
            let mut changes = Vec::new();
            for id in self.tokens().filter(is_own).map(|token| token.id).collect::<Vec<_>>() {
                self.end(id, unix_ms, &mut changes);
            }
            changes
        })
    }

    /// The present state of a token that was admitted earlier, if it is still valid.
    pub(crate) fn revalidate(&self, token: &Arc<Token>, unix_ms: u64) -> Result<Arc<Token>, Refused> {
        if token.kind != Kind::Unix {
            return self.find(&token.hash, unix_ms);
        }
        self.check_unix(&token.user)?;
        token.runs_as.map_or(Ok(()), |(uid, _)| self.check_account(&token.user, uid))?;
        if token.hash != self.access.epoch_name(&token.user) {
            return refuse("your access was revoked and restored meanwhile: repeat the command");
        }
        Ok(token.clone())
    }

    /// Changes the users' access, and ends the tokens and web sessions that lose theirs.
    pub(crate) fn change_access(
        &mut self,
        change: &AccessChange,
        unix_ms: u64,
    ) -> Result<Vec<Change>, Refused> {
        match change {
            AccessChange::UnixAuth(is_on) if *is_on == self.access.unix_auth => {}
            AccessChange::UnixAuth(false) => self.access.disable(unix_ms),
            AccessChange::UnixAuth(true) => {
                self.locked_out_users(unix_ms).iter().for_each(|user| self.access.revoke(user, unix_ms));
                self.access.unix_auth = true;
            }
            AccessChange::Revoke(user) => self.access.revoke(super::check_name(user)?, unix_ms),
            AccessChange::Restore(user) if self.access.restore(user) => {}
            AccessChange::Restore(user) => {
                let message = format!("cannot restore {user:?}: that user is not revoked; see `ff user ls`");
                return Err(Refused(ErrorKind::NotFound, message));
            }
        }
        let has_lost_access = |token: &&Arc<Token>| {
            self.access.is_revoked(&token.user) || (token.opened_by == UNIX_ID && !self.access.unix_auth)
        };
        let mut changes = Vec::new();
        for id in self.tokens().filter(has_lost_access).map(|token| token.id).collect::<Vec<_>>() {
            self.end(id, unix_ms, &mut changes);
        }
        Ok(changes)
    }

    /// The users who have no valid token, and whose last one was revoked. Unix authentication must not readmit them.
    fn locked_out_users(&self, unix_ms: u64) -> Vec<String> {
        let mut tokens: Vec<_> = self.tokens().filter(|token| token.kind == Kind::Person).collect();
        tokens.sort_by_key(|token| token.ends());
        let last: BTreeMap<_, _> = tokens.into_iter().map(|token| (&token.user, token)).collect();
        let is_locked_out = |token: &&Arc<Token>| {
            let is_decided = self.access.was_revoked_since(&token.user, token.revoked_unix_ms);
            let is_root = token.runs_as.is_some_and(|(uid, _)| uid == 0);
            token.revoked_unix_ms > 0 && !token.is_alive(unix_ms) && !is_decided && !is_root
        };
        last.into_values().filter(is_locked_out).map(|token| token.user.clone()).collect()
    }

    /// Extends a user token, also after its expiry. `caller` is `None` for a holder of the cluster secret.
    pub(super) fn renew(
        &mut self,
        id: u32,
        lasts: Duration,
        caller: Option<&Token>,
        unix_ms: u64,
    ) -> Result<Arc<Token>, Refused> {
        let fail = |kind, cause: &str| Err(Refused(kind, format!("cannot renew token {id}: {cause}")));
        let user = caller.filter(|caller| caller.role != Role::Admin);
        let is_visible =
            |token: &&Arc<Token>| token.kind == Kind::Person && user.is_none_or(|it| it.user == token.user);
        let Some(token) = self.tokens.get(&id).filter(is_visible) else {
            return fail(ErrorKind::NotFound, "it does not exist, or belongs to another user; check the ID");
        };
        if token.revoked_unix_ms > 0 {
            return fail(
                ErrorKind::InvalidArgument,
                "it was revoked; an administrator can run `ff token create`",
            );
        }
        // A stolen token must not keep itself valid, and an account must not extend more rights than it has.
        let may_renew = |user: &Token| {
            user.kind == Kind::Unix
                && (user.role, user.runs_as) == (token.role, token.runs_as)
                && lasts <= MAX_OWN_RENEWAL
        };
        if !user.is_none_or(may_renew) {
            let cause = "users can renew only tokens with their own IDs and the user role, for up to 30 days, on a \
                         cluster machine without `ff login`; otherwise ask an administrator";
            return fail(ErrorKind::PermissionDenied, cause);
        }
        let expires_unix_ms = token.expires_unix_ms.max(unix_ms + check_lifetime(lasts)?);
        let renewed = Arc::new(Token { expires_unix_ms, ..(**token).clone() });
        self.put(renewed.clone());
        Ok(renewed)
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::accounts::{Absences, Finding, Sighting};
    use super::super::{Access, New, TokenRequest};
    use super::AccessChange::{Restore, Revoke, UnixAuth};
    use super::*;

    fn identity(user: &str) -> UnixIdentity {
        UnixIdentity { user: user.into(), uid: 2001, gid: 100, expires_unix_s: 10 }
    }

    fn new_cluster() -> Tokens {
        Tokens::default().with_access(Access::of_new_cluster())
    }

    fn create(tokens: &mut Tokens, user: &str, role: Role, opened_by: u32) -> Result<Arc<Token>, Refused> {
        let kind = if opened_by == 0 { Kind::Person } else { Kind::Login };
        let (hash, lasts) = (super::super::fresh(), Duration::from_secs(1));
        let new = New {
            kind,
            user: user.into(),
            role,
            runs_as: Some((2001, 100)),
            hash,
            made_by: String::new(),
            lasts,
            opened_by,
        };
        Ok(tokens.step(TokenRequest::Create(new), 0)?.0)
    }

    #[test]
    fn root_expired_credentials_and_revoked_users_are_refused() {
        let mut tokens = new_cluster();
        tokens.change_access(&Revoke("bob".into()), 1).unwrap();
        assert_eq!(tokens.admit_unix(&identity("ann"), 9_999).unwrap().role, Role::User);
        for (identity, unix_ms, bug) in [
            (UnixIdentity { uid: 0, ..identity("ann") }, 2, Bug::AdmitsRoot),
            (identity("ann"), 10_000, Bug::IgnoresExpiry),
            (identity("bob"), 2, Bug::IgnoresRevocation),
        ] {
            assert!(tokens.admit_unix(&identity, unix_ms).is_err(), "{bug:?}");
            let faulty = Tokens { bug: Some(bug).into(), ..tokens.clone() };
            assert_eq!(faulty.admit_unix(&identity, unix_ms).is_ok(), firefly_types::bugs::ENABLED);
        }
    }

    #[test]
    fn streams_keys_and_sessions_end_for_good_in_every_order_of_changes() {
        let changes = [
            Revoke("ann".into()),
            UnixAuth(false),
            Restore("ann".into()),
            UnixAuth(true),
            Revoke("bob".into()),
        ];
        for sequence in 0..5usize.pow(5) {
            let (mut tokens, mut issued) = (new_cluster(), Vec::new());
            let mut is_blocked = [false; 2];
            for step in 0..5 {
                let (stream, session) =
                    (tokens.admit_unix(&identity("ann"), 0), create(&mut tokens, "ann", Role::User, UNIX_ID));
                assert_eq!([stream.is_err(), session.is_err()], [is_blocked.contains(&true); 2]);
                issued.extend(stream.ok().zip(session.ok()).map(|pair| (pair, true)));
                let choice = sequence / 5usize.pow(step) % 5;
                // The clock runs backwards.
                let _ = tokens.change_access(&changes[choice], u64::from(9 - step));
                if choice < 4 {
                    is_blocked[choice % 2] = choice < 2;
                }
                for ((stream, session), is_valid) in &mut issued {
                    *is_valid &= choice >= 2;
                    assert_eq!(tokens.revalidate(stream, 1 << 50).is_ok(), *is_valid);
                    assert_eq!(tokens.revalidate(session, 10).is_ok(), *is_valid);
                    assert_ne!(tokens.access.ended_epochs()(&stream.hash), *is_valid);
                }
            }
        }
    }

    #[test]
    fn a_deleted_account_loses_its_credentials_and_a_new_one_of_that_name_gets_none_of_them() {
        let mut tokens = new_cluster();
        let look_up = |tokens: &Tokens, finding| {
            let record = tokens.access.account("ann", 2001).cloned().unwrap_or_default();
            let findings = vec![(("ann".into(), 2001), record, finding)];
            Absences::default().review("m", findings, Duration::ZERO).remove(0)
        };
        let present = || Finding::Present(Sighting { is_local: true, groups: [(100, true)].into() });
        let [token, session] = [0, UNIX_ID].map(|by| create(&mut tokens, "ann", Role::User, by).unwrap());
        let other = create(&mut tokens, "bob", Role::User, 0).unwrap();
        let stream = tokens.admit_unix(&identity("ann"), 0).unwrap();
        assert!(tokens.update_account(&look_up(&tokens, present()), 1).is_none());
        let stored = r#"{"unix_auth":true,"disabled_unix_ms":0,"revocations":{},"accounts":{"ann":{"2001":{"sightings":{"m":{"is_local":true,"groups":{"100":true}}},"left_groups":[],"has_ended":false}}}}"#;
        assert_eq!(serde_json::to_string(&tokens.access).unwrap(), stored);
        assert_eq!(tokens.access, serde_json::from_str(stored).unwrap());

        let deletion = look_up(&tokens, Finding::Missing);
        assert_eq!(tokens.update_account(&deletion, 2).unwrap().len(), 2);
        assert!(tokens.update_account(&deletion, 2).is_none(), "an outdated lookup changes nothing");
        assert!(tokens.admit_unix(&identity("ann"), 3).unwrap_err().1.contains("was deleted"));
        let mut restored = tokens.clone();
        restored.change_access(&Restore("ann".into()), 3).unwrap();
        tokens.update_account(&look_up(&tokens, present()), 3);
        for tokens in [tokens, restored] {
            assert!(tokens.admit_unix(&identity("ann"), 4).is_ok() && tokens.revalidate(&other, 4).is_ok());
            assert!([&token, &session, &stream].iter().all(|old| tokens.revalidate(old, 4).is_err()));
            assert!(tokens.access.ended_epochs()(&stream.hash) && tokens.access.was_revoked_since("ann", 1));
        }
    }

    #[test]
    fn turning_it_on_does_not_readmit_a_user_whose_tokens_were_revoked() {
        let mut tokens = Tokens::default();
        for user in ["ann", "ann", "bob"] {
            create(&mut tokens, user, Role::User, 0).unwrap();
        }
        for id in [2, 3] {
            tokens.step(TokenRequest::Revoke(id), 1).unwrap();
        }
        assert!(tokens.admit_unix(&identity("ann"), 2).unwrap_err().1.contains("unix-auth on"));
        tokens.change_access(&UnixAuth(true), 2).unwrap();
        let stored = r#"{"unix_auth":true,"disabled_unix_ms":0,"revocations":{"bob":{"unix_ms":2,"is_restored":false}}}"#;
        assert_eq!(tokens.access, serde_json::from_str(stored).unwrap());
        for change in [Restore("bob".into()), UnixAuth(false), UnixAuth(true)] {
            tokens.change_access(&change, 3).unwrap();
        }
        assert!(tokens.admit_unix(&identity("bob"), 4).is_ok());
    }

    #[test]
    fn only_an_administrator_or_the_owners_account_renews_a_token() {
        let (mut tokens, month) = (new_cluster(), MAX_OWN_RENEWAL);
        let [own, admin] = [Role::User, Role::Admin].map(|role| create(&mut tokens, "ann", role, 0).unwrap());
        let [ann, bob, namesake] =
            [identity("ann"), identity("bob"), UnixIdentity { uid: 7, ..identity("ann") }]
                .map(|identity| tokens.admit_unix(&identity, 0).unwrap());
        for (id, lasts, caller) in [
            (1, month, &own),
            (1, month, &bob),
            (1, month, &namesake),
            (1, 2 * month, &ann),
            (2, month, &ann),
        ] {
            assert!(tokens.renew(id, lasts, Some(caller), 5_000).is_err(), "{caller:?}");
        }
        assert!(tokens.find(&own.hash, 5_000).unwrap_err().1.contains("ff token renew 1"));
        tokens.renew(1, month, Some(&ann), 5_000).unwrap();
        assert!(tokens.find(&own.hash, 5_000).is_ok());
        let longer = tokens.renew(1, 2 * month, Some(&admin), 5_000).unwrap();
        assert_eq!(tokens.renew(1, month, None, 5_000).unwrap(), longer);
        for change in [Revoke("ann".into()), Restore("ann".into())] {
            tokens.change_access(&change, 6_000).unwrap();
            assert!(
                tokens.renew(1, month, None, 7_000).is_err() && tokens.renew(2, month, None, 7_000).is_err()
            );
        }
    }
}
