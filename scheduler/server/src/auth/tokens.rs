//! User tokens and their life cycle. This module does no I/O: the caller supplies the time and the
//! keys.

mod users;

pub(super) use users::UNIX_ID;

use super::{Access, Role};
use firefly_control::USER_TOKEN_PREFIX;
use firefly_proto::scheduler as wire;
use firefly_types::bugs::Injected;
use firefly_types::{ClusterSecret, ErrorKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of tokens, including web sessions. Every change scans all of them.
const MAX_TOKENS: usize = 20_000;
/// Maximum concurrent web sessions per user. A new one ends the oldest.
const MAX_SESSIONS: usize = 20;
/// The maximum lifetime of a token.
const MAX_LIFETIME: Duration = Duration::from_secs(10 * 366 * 86_400);
/// The lifetime of a web session.
const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// The lifetime of a login link.
pub(super) const LOGIN_LINK_LIFETIME: Duration = Duration::from_secs(300);
/// How long an expired or revoked user token stays listed.
const RETENTION: Duration = Duration::from_secs(90 * 86_400);

/// The purpose of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// A long-lived user token.
    Person,
    /// A one-time login link for the web UI.
    Entry,
    /// The token of a web session.
    Login,
    /// The token of a running job. It is never stored.
    Job,
    /// The identity of a Unix account for which a daemon has vouched. It is never stored.
    Unix,
}

/// A stored token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) id: u32,
    pub(crate) kind: Kind,
    /// The user that it acts as.
    pub(crate) user: String,
    pub(crate) role: Role,
    /// The uid and gid of the user's processes. Without them, the token cannot submit jobs.
    pub(crate) runs_as: Option<(u32, u32)>,
    /// See [`hash_of`].
    pub(crate) hash: String,
    pub(crate) made_unix_ms: u64,
    pub(crate) made_by: String,
    pub(crate) expires_unix_ms: u64,
    /// 0 if it has not been revoked.
    pub(crate) revoked_unix_ms: u64,
    /// The id of the user token that created it. 0 means the cluster secret, or none.
    pub(crate) opened_by: u32,
}

impl Token {
    /// The time of its expiry or revocation.
    fn ends(&self) -> u64 {
        if self.revoked_unix_ms > 0 {
            self.revoked_unix_ms.min(self.expires_unix_ms)
        } else {
            self.expires_unix_ms
        }
    }

    pub(crate) fn is_alive(&self, unix_ms: u64) -> bool {
        unix_ms < self.ends()
    }

    pub(crate) fn to_wire(&self) -> wire::Token {
        wire::Token {
            id: self.id,
            user: self.user.clone(),
            role: self.role.to_wire().into(),
            made_unix_ms: self.made_unix_ms,
            expires_unix_ms: self.expires_unix_ms,
            revoked_unix_ms: self.revoked_unix_ms,
            made_by: self.made_by.clone(),
            opened_by: self.opened_by,
            is_login: self.kind != Kind::Person,
        }
    }
}

/// Generates the secret text of a new token.
pub(crate) fn fresh() -> String {
    format!("{USER_TOKEN_PREFIX}{}", ClusterSecret::generate().to_hex())
}

/// The stored hash of a token. It is keyed by the cluster secret, so a copy of the cluster with
/// another secret rejects the original's tokens.
pub(crate) fn hash_of(secret: &ClusterSecret, token: &str) -> String {
    ClusterSecret::from_bytes(secret.prove(&[b"firefly person v1", token.as_bytes()])).to_hex()
}

/// The properties of a new token.
#[derive(Clone, Debug)]
pub(crate) struct New {
    pub(crate) kind: Kind,
    pub(crate) user: String,
    pub(crate) role: Role,
    pub(crate) runs_as: Option<(u32, u32)>,
    pub(crate) hash: String,
    pub(crate) made_by: String,
    pub(crate) lasts: Duration,
    pub(crate) opened_by: u32,
}

/// A request to change the tokens.
#[derive(Clone, Debug)]
pub(crate) enum TokenRequest {
    Create(New),
    Revoke(u32),
    Renew {
        id: u32,
        lasts: Duration,
        caller: Option<Arc<Token>>,
    },
    /// Exchanges a user token or a login link for a web session with this hash.
    LogIn {
        presented: String,
        hash: String,
    },
}

/// The reason why a token or a request was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused(pub(crate) ErrorKind, pub(crate) String);

/// A token's new state, or `None` if it was deleted.
pub(crate) type Change = (u32, Option<Arc<Token>>);

/// All tokens.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens {
    tokens: BTreeMap<u32, Arc<Token>>,
    by_hash: HashMap<String, u32>,
    pub(crate) access: Access,
    bug: Injected<users::Bug>,
}

fn check_name(user: &str) -> Result<&str, Refused> {
    if user.is_empty() || user.len() > 255 || user == "*" || user.chars().any(|c| c.is_control() || c == ' ')
    {
        return Err(Refused(ErrorKind::InvalidArgument, format!("{user:?} is not a valid user name")));
    }
    Ok(user)
}

/// A valid lifetime in milliseconds.
fn check_lifetime(lasts: Duration) -> Result<u64, Refused> {
    if lasts.is_zero() || lasts > MAX_LIFETIME {
        let message = "a token's lifetime must be more than zero and at most ten years";
        return Err(Refused(ErrorKind::InvalidArgument, message.into()));
    }
    Ok(lasts.as_millis() as u64)
}

impl Tokens {
    pub(crate) fn of(tokens: Vec<Token>) -> Self {
        let mut table = Self::default();
        tokens.into_iter().for_each(|token| table.put(Arc::new(token)));
        table
    }

    pub(crate) fn with_access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    pub(crate) fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.tokens.values()
    }

    fn put(&mut self, token: Arc<Token>) {
        self.by_hash.insert(token.hash.clone(), token.id);
        self.tokens.insert(token.id, token);
    }

    /// The token with this hash, if it is currently valid.
    pub(crate) fn find(&self, hash: &str, unix_ms: u64) -> Result<Arc<Token>, Refused> {
        let why = |why: &str| Refused(ErrorKind::Unauthenticated, why.to_owned());
        let known = self.by_hash.get(hash).and_then(|id| self.tokens.get(id));
        let token = known.ok_or_else(|| why("this token is invalid: it was not issued by this cluster"))?;
        match token.revoked_unix_ms {
            0 if token.is_alive(unix_ms) => Ok(token.clone()),
            0 if token.kind != Kind::Person => Err(why("this web session has expired: log in again")),
            0 => Err(why(&format!(
                "this token has expired, but your jobs continue: ask an administrator to run `ff token renew {}`{}",
                token.id,
                if self.access.unix_auth {
                    ", or run it yourself on a machine of the cluster, after `ff logout` there"
                } else {
                    ""
                }
            ))),
            _ if token.runs_as.is_some_and(|(uid, _)| self.access.has_account_ended(&token.user, uid)) => {
                Err(why(
                    "this token was revoked, because its user's account was deleted: ask an administrator",
                ))
            }
            _ => Err(why("this token was revoked")),
        }
    }

    /// Applies a request. Returns the token concerned, and all changes.
    pub(crate) fn step(
        &mut self,
        request: TokenRequest,
        unix_ms: u64,
    ) -> Result<(Arc<Token>, Vec<Change>), Refused> {
        let mut changes = self.forget(unix_ms);
        let token = match request {
            TokenRequest::Create(new) => self.create(new, unix_ms, &mut changes)?,
            TokenRequest::Revoke(id) => {
                let gone =
                    || Refused(ErrorKind::NotFound, format!("no token {id}: `ff token ls` lists them"));
                let token = self.tokens.get(&id).cloned().ok_or_else(gone)?;
                let opened = self.tokens.values().filter(|t| t.opened_by == id).map(|t| t.id);
                for id in opened.chain([id]).collect::<Vec<_>>() {
                    self.end(id, unix_ms, &mut changes);
                }
                self.tokens.get(&id).cloned().unwrap_or(token)
            }
            TokenRequest::Renew { id, lasts, caller } => {
                let token = self.renew(id, lasts, caller.as_deref(), unix_ms)?;
                changes.push((id, Some(token.clone())));
                token
            }
            TokenRequest::LogIn { presented, hash } => {
                let presented = self.find(&presented, unix_ms)?;
                let opened_by = match presented.kind {
                    Kind::Person => presented.id,
                    Kind::Entry => {
                        self.end(presented.id, unix_ms, &mut changes);
                        presented.opened_by
                    }
                    Kind::Login | Kind::Job | Kind::Unix => {
                        return Err(Refused(
                            ErrorKind::Unauthenticated,
                            "cannot log in with a session cookie: use a user token".into(),
                        ));
                    }
                };
                // A session never outlives its parent token.
                let parent = self.tokens.get(&opened_by).map_or(u64::MAX, |parent| parent.expires_unix_ms);
                let lasts = SESSION_LIFETIME.min(Duration::from_millis(parent.saturating_sub(unix_ms)));
                let (user, role, runs_as) = (presented.user.clone(), presented.role, presented.runs_as);
                let made_by = presented.made_by.clone();
                let new = New { kind: Kind::Login, user, role, runs_as, hash, made_by, lasts, opened_by };
                self.create(new, unix_ms, &mut changes)?
            }
        };
        Ok((token, changes))
    }

    fn create(&mut self, new: New, unix_ms: u64, changes: &mut Vec<Change>) -> Result<Arc<Token>, Refused> {
        let New { kind, user, role, runs_as, hash, made_by, lasts, opened_by } = new;
        self.check_user(check_name(&user)?)?;
        if opened_by == UNIX_ID {
            self.check_unix(&user)?;
        }
        let lifetime_ms = check_lifetime(lasts)?;
        if kind != Kind::Person {
            let own = |t: &&Arc<Token>| {
                t.kind == kind && t.opened_by == opened_by && t.user == user && t.is_alive(unix_ms)
            };
            let own: Vec<u32> = self.tokens.values().filter(own).map(|t| t.id).collect();
            for id in own.iter().take((own.len() + 1).saturating_sub(MAX_SESSIONS)) {
                self.end(*id, unix_ms, changes);
            }
        }
        if self.tokens.len() >= MAX_TOKENS {
            let what = format!(
                "cannot create a token: the limit of {MAX_TOKENS} is reached; revoke some \
                 first"
            );
            return Err(Refused(ErrorKind::TooLarge, what));
        }
        let token = Arc::new(Token {
            id: self.tokens.keys().next_back().map_or(1, |last| last + 1),
            kind,
            user,
            role,
            runs_as,
            hash,
            made_unix_ms: unix_ms,
            made_by,
            expires_unix_ms: unix_ms.saturating_add(lifetime_ms),
            revoked_unix_ms: 0,
            opened_by,
        });
        self.put(token.clone());
        changes.push((token.id, Some(token.clone())));
        Ok(token)
    }

    fn end(&mut self, id: u32, unix_ms: u64, changes: &mut Vec<Change>) {
        let Some(token) = self.tokens.get(&id).filter(|t| t.revoked_unix_ms == 0) else { return };
        let ended = Arc::new(Token { revoked_unix_ms: unix_ms.max(1), ..(**token).clone() });
        self.tokens.insert(id, ended.clone());
        changes.push((id, Some(ended)));
    }

    /// Deletes tokens that ended long ago. The newest is always kept, so that its id is not reused.
    fn forget(&mut self, unix_ms: u64) -> Vec<Change> {
        let newest = self.tokens.keys().next_back().copied();
        let is_old = |t: &Token| {
            let kept = if t.kind == Kind::Person { RETENTION } else { Duration::ZERO };
            t.ends().saturating_add(u64::try_from(kept.as_millis()).unwrap_or(u64::MAX)) <= unix_ms
        };
        let old: Vec<u32> =
            self.tokens.values().filter(|t| Some(t.id) != newest && is_old(t)).map(|t| t.id).collect();
        for id in &old {
            if let Some(token) = self.tokens.remove(id) {
                self.by_hash.remove(&token.hash);
            }
        }
        old.into_iter().map(|id| (id, None)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn new(user: &str, hash: &str, days: u64) -> TokenRequest {
        TokenRequest::Create(New {
            kind: Kind::Person,
            user: user.into(),
            role: Role::User,
            runs_as: Some((7, 8)),
            hash: hash.into(),
            made_by: "root".into(),
            lasts: Duration::from_millis(days * DAY),
            opened_by: 0,
        })
    }

    fn why(table: &Tokens, hash: &str, at: u64) -> String {
        table.find(hash, at).map_or_else(|r| r.1, |t| t.user.clone())
    }

    /// The tokens as restored from the journal.
    fn kept(store: &mut BTreeMap<u32, Token>, changes: Vec<Change>) -> Tokens {
        for (id, token) in changes {
            match token {
                Some(token) => store.insert(id, (*token).clone()),
                None => store.remove(&id),
            };
        }
        Tokens::of(store.values().cloned().collect())
    }

    #[test]
    fn expiry_and_revocation_also_end_sessions() {
        let (mut table, mut store) = (Tokens::default(), BTreeMap::new());
        let mut step = |request, at| {
            // A rejected request changes nothing.
            let (token, changes) = table.clone().step(request, at)?;
            // Restart after each step, so that only stored state counts.
            table = kept(&mut store, changes);
            Ok::<_, Refused>((token.id, table.clone()))
        };
        let log_in = |presented: &str, hash: &str| TokenRequest::LogIn {
            presented: presented.into(),
            hash: hash.into(),
        };
        step(new("ann", "a", 3), 0).unwrap();
        let (bob, table) = step(new("bob", "b", 30), 0).unwrap();
        assert_eq!((why(&table, "a", DAY), why(&table, "b", DAY)), ("ann".into(), "bob".into()));
        assert!(why(&table, "c", DAY).contains("invalid"));
        assert!(why(&table, "a", 3 * DAY).contains("expired"));
        // A session ends with its parent token, and cannot open another session.
        let (_, table) = step(log_in("a", "browser"), DAY).unwrap();
        assert_eq!(table.find("browser", DAY).unwrap().expires_unix_ms, 3 * DAY);
        assert_eq!(step(log_in("browser", "x"), DAY).unwrap_err().0, ErrorKind::Unauthenticated);
        let (login, table) = step(log_in("b", "browser 2"), DAY).unwrap();
        assert_eq!(table.find("browser 2", 8 * DAY - 1).unwrap().runs_as, Some((7, 8)));
        assert!(table.find("browser 2", 8 * DAY).is_err(), "a week at most");
        let (_, table) = step(TokenRequest::Revoke(bob), 2 * DAY).unwrap();
        assert!(
            why(&table, "b", 2 * DAY).contains("revoked")
                && why(&table, "browser 2", 2 * DAY).contains("revoked")
        );
        // A login link works once, and only for a few minutes.
        let entry = |hash: &str| match new("root", hash, 1) {
            TokenRequest::Create(new) => {
                TokenRequest::Create(New { kind: Kind::Entry, lasts: LOGIN_LINK_LIFETIME, ..new })
            }
            other => other,
        };
        step(entry("e"), 2 * DAY).unwrap();
        step(log_in("e", "browser 3"), 2 * DAY).unwrap();
        assert!(step(log_in("e", "browser 4"), 2 * DAY).is_err());
        step(entry("late"), 2 * DAY).unwrap();
        assert!(step(log_in("late", "browser 5"), 2 * DAY + 300_000).is_err());
        // The ids of deleted tokens are not reused.
        let (last, table) = step(new("eve", "v", 1), 400 * DAY).unwrap();
        assert!(last > login && table.tokens().count() <= 2, "{table:?}");
    }

    #[test]
    fn sessions_per_user_are_capped() {
        let mut table = Tokens::default();
        table.step(new("ann", "a", 300), 0).unwrap();
        for i in 0..3 * MAX_SESSIONS as u64 {
            table.step(TokenRequest::LogIn { presented: "a".into(), hash: format!("{i}") }, i).unwrap();
        }
        let alive = table.tokens().filter(|t| t.is_alive(99)).count();
        assert_eq!(alive, 1 + MAX_SESSIONS);
        assert!(table.tokens().count() <= alive + 2 && table.find("0", 99).is_err());
    }

    #[test]
    fn invalid_requests_are_rejected() {
        let mut table = Tokens::default();
        for (user, days) in [("", 1), ("*", 1), ("a b", 1), ("a\nb", 1), ("ann", 0), ("ann", 4_000)] {
            let refused = table.step(new(user, "h", days), 0).unwrap_err();
            assert_eq!(refused.0, ErrorKind::InvalidArgument, "{user:?} {days}");
        }
        assert_eq!(table.step(TokenRequest::Revoke(7), 0).unwrap_err().0, ErrorKind::NotFound);
    }

    #[test]
    fn hashes_depend_on_the_cluster_secret() {
        let token = fresh();
        let hash = |of: u8| hash_of(&ClusterSecret::from_bytes([of; 32]), &token);
        assert!(
            token.starts_with(USER_TOKEN_PREFIX)
                && token.len() == USER_TOKEN_PREFIX.len() + 64
                && token != fresh()
        );
        assert_eq!(hash(1), hash(1));
        assert_ne!(hash(1), hash(2));
        assert!(!hash(1).contains(&token[USER_TOKEN_PREFIX.len()..]));
    }
}
