//! The tokens of persons, and what becomes of them. Pure: time, randomness and keys come from outside.

use super::Role;
use firefly_control::USER_TOKEN_PREFIX;
use firefly_proto::scheduler as wire;
use firefly_types::{ClusterSecret, ErrorKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Most tokens that are kept, log-ins included: all of them are looked at for each change.
const MOST_TOKENS: usize = 20_000;
/// Log-ins that one person has at a time; the oldest ends for one more.
const MOST_LOGINS: usize = 20;
/// Longest life of a token: nobody remembers it for longer.
const LONGEST: Duration = Duration::from_secs(10 * 366 * 86_400);
/// A log-in to the page ends after this time.
const LOGIN: Duration = Duration::from_secs(7 * 86_400);
/// So long is a link good that logs somebody in.
pub(super) const ENTRY: Duration = Duration::from_secs(300);
/// For so long it is told what has become of a person's token.
const REMEMBERED: Duration = Duration::from_secs(90 * 86_400);

/// What a token is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// A person keeps it and shows it.
    Person,
    /// A link to the page, good for one log-in.
    Entry,
    /// A browser has it.
    Login,
}

/// A token as it is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) id: u32,
    pub(crate) kind: Kind,
    /// Whose jobs it submits and sees.
    pub(crate) user: String,
    pub(crate) role: Role,
    /// User and group id of the user's processes on the nodes; without them it submits no jobs.
    pub(crate) runs_as: Option<(u32, u32)>,
    /// See [`hash_of`].
    pub(crate) hash: String,
    pub(crate) made_unix_ms: u64,
    pub(crate) made_by: String,
    pub(crate) expires_unix_ms: u64,
    /// 0: it was not.
    pub(crate) revoked_unix_ms: u64,
    /// The person's token that has opened it; 0: the cluster's secret, or nothing.
    pub(crate) opened_by: u32,
}

impl Token {
    /// When it ended, or will.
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

/// A new token: the text that proves it.
pub(crate) fn fresh() -> String {
    format!("{USER_TOKEN_PREFIX}{}", ClusterSecret::generate().to_hex())
}

/// What is kept of a token. Keyed by the cluster's secret, so that a copy of the cluster, which has another one, does not
/// let in whom the original does.
pub(crate) fn hash_of(secret: &ClusterSecret, token: &str) -> String {
    ClusterSecret::from_bytes(secret.prove(&[b"firefly person v1", token.as_bytes()])).to_hex()
}

/// What a new token shall be.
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

/// What somebody wants of the tokens.
#[derive(Clone, Debug)]
pub(crate) enum Wish {
    Create(New),
    Revoke(u32),
    /// A browser shows a person's token or an entry, and gets a log-in with this hash.
    LogIn {
        shown: String,
        hash: String,
    },
}

/// Why not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused(pub(crate) ErrorKind, pub(crate) String);

/// A token as it is now, or that it is gone.
pub(crate) type Change = (u32, Option<Arc<Token>>);

/// All tokens.
#[derive(Clone, Debug, Default)]
pub(crate) struct People {
    tokens: BTreeMap<u32, Arc<Token>>,
    by_hash: HashMap<String, u32>,
}

impl People {
    pub(crate) fn of(tokens: Vec<Token>) -> Self {
        let mut people = Self::default();
        tokens.into_iter().for_each(|token| people.put(Arc::new(token)));
        people
    }

    pub(crate) fn tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.tokens.values()
    }

    fn put(&mut self, token: Arc<Token>) {
        self.by_hash.insert(token.hash.clone(), token.id);
        self.tokens.insert(token.id, token);
    }

    /// The token with this hash, if it lets somebody in now.
    pub(crate) fn find(&self, hash: &str, unix_ms: u64) -> Result<Arc<Token>, Refused> {
        let why = |why: &str| Refused(ErrorKind::Unauthenticated, why.to_owned());
        let known = self.by_hash.get(hash).and_then(|id| self.tokens.get(id));
        let token = known.ok_or_else(|| why("this token is invalid: it was not issued by this cluster"))?;
        match token.revoked_unix_ms {
            0 if token.is_alive(unix_ms) => Ok(token.clone()),
            0 => Err(why("this token has expired: ask an administrator for a new one (`ff token create`)")),
            _ => Err(why("this token was revoked")),
        }
    }

    /// Does what is wanted; returns the token that it was about, and all that changed.
    pub(crate) fn step(&mut self, wish: Wish, unix_ms: u64) -> Result<(Arc<Token>, Vec<Change>), Refused> {
        let mut changes = self.forget(unix_ms);
        let token = match wish {
            Wish::Create(new) => self.create(new, unix_ms, &mut changes)?,
            Wish::Revoke(id) => {
                let gone =
                    || Refused(ErrorKind::NotFound, format!("no token {id}: `ff token ls` lists them"));
                let token = self.tokens.get(&id).cloned().ok_or_else(gone)?;
                let opened = self.tokens.values().filter(|t| t.opened_by == id).map(|t| t.id);
                for id in opened.chain([id]).collect::<Vec<_>>() {
                    self.end(id, unix_ms, &mut changes);
                }
                self.tokens.get(&id).cloned().unwrap_or(token)
            }
            Wish::LogIn { shown, hash } => {
                let shown = self.find(&shown, unix_ms)?;
                let opened_by = match shown.kind {
                    Kind::Person => shown.id,
                    Kind::Entry => {
                        self.end(shown.id, unix_ms, &mut changes);
                        shown.opened_by
                    }
                    Kind::Login => {
                        return Err(Refused(
                            ErrorKind::Unauthenticated,
                            "cannot log in with a session cookie: use a user token".into(),
                        ));
                    }
                };
                // It goes no further than what opened it.
                let parent = self.tokens.get(&opened_by).map_or(u64::MAX, |parent| parent.expires_unix_ms);
                let lasts = LOGIN.min(Duration::from_millis(parent.saturating_sub(unix_ms)));
                let (user, role, runs_as) = (shown.user.clone(), shown.role, shown.runs_as);
                let made_by = shown.made_by.clone();
                let new = New { kind: Kind::Login, user, role, runs_as, hash, made_by, lasts, opened_by };
                self.create(new, unix_ms, &mut changes)?
            }
        };
        Ok((token, changes))
    }

    fn create(&mut self, new: New, unix_ms: u64, changes: &mut Vec<Change>) -> Result<Arc<Token>, Refused> {
        let New { kind, user, role, runs_as, hash, made_by, lasts, opened_by } = new;
        let wrong = |what: String| Err(Refused(ErrorKind::InvalidArgument, what));
        if user.is_empty()
            || user.len() > 255
            || user == "*"
            || user.chars().any(|c| c.is_control() || c == ' ')
        {
            return wrong(format!("{user:?} is not a valid user name"));
        }
        if lasts.is_zero() || lasts > LONGEST {
            return wrong("a token's lifetime must be more than zero and at most ten years".into());
        }
        if kind != Kind::Person {
            let own = |t: &&Arc<Token>| {
                t.kind == kind && t.opened_by == opened_by && t.user == user && t.is_alive(unix_ms)
            };
            let own: Vec<u32> = self.tokens.values().filter(own).map(|t| t.id).collect();
            for id in own.iter().take((own.len() + 1).saturating_sub(MOST_LOGINS)) {
                self.end(*id, unix_ms, changes);
            }
        }
        if self.tokens.len() >= MOST_TOKENS {
            let what = format!(
                "cannot create a token: the limit of {MOST_TOKENS} is reached; revoke some \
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
            expires_unix_ms: unix_ms.saturating_add(u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX)),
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

    /// Drops what ended long ago. The newest stays in any case: its number must not be given again.
    fn forget(&mut self, unix_ms: u64) -> Vec<Change> {
        let newest = self.tokens.keys().next_back().copied();
        let is_old = |t: &Token| {
            let kept = if t.kind == Kind::Person { REMEMBERED } else { Duration::ZERO };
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

    fn new(user: &str, hash: &str, days: u64) -> Wish {
        Wish::Create(New {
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

    fn why(people: &People, hash: &str, at: u64) -> String {
        people.find(hash, at).map_or_else(|r| r.1, |t| t.user.clone())
    }

    /// What the journal would hold.
    fn kept(store: &mut BTreeMap<u32, Token>, changes: Vec<Change>) -> People {
        for (id, token) in changes {
            match token {
                Some(token) => store.insert(id, (*token).clone()),
                None => store.remove(&id),
            };
        }
        People::of(store.values().cloned().collect())
    }

    #[test]
    fn tokens_end_by_time_and_at_once_and_take_log_ins_with_them() {
        let (mut people, mut store) = (People::default(), BTreeMap::new());
        let mut step = |wish, at| {
            // Of what is refused nothing stays.
            let (token, changes) = people.clone().step(wish, at)?;
            // A restart after each: nothing counts that is not kept.
            people = kept(&mut store, changes);
            Ok::<_, Refused>((token.id, people.clone()))
        };
        let log_in = |shown: &str, hash: &str| Wish::LogIn { shown: shown.into(), hash: hash.into() };
        step(new("ann", "a", 3), 0).unwrap();
        let (bob, people) = step(new("bob", "b", 30), 0).unwrap();
        assert_eq!((why(&people, "a", DAY), why(&people, "b", DAY)), ("ann".into(), "bob".into()));
        assert!(why(&people, "c", DAY).contains("invalid"));
        assert!(why(&people, "a", 3 * DAY).contains("expired"));
        // Log-ins end with what opened them, and open nothing themselves.
        let (_, people) = step(log_in("a", "browser"), DAY).unwrap();
        assert_eq!(people.find("browser", DAY).unwrap().expires_unix_ms, 3 * DAY);
        assert_eq!(step(log_in("browser", "x"), DAY).unwrap_err().0, ErrorKind::Unauthenticated);
        let (login, people) = step(log_in("b", "browser 2"), DAY).unwrap();
        assert_eq!(people.find("browser 2", 8 * DAY - 1).unwrap().runs_as, Some((7, 8)));
        assert!(people.find("browser 2", 8 * DAY).is_err(), "a week at most");
        let (_, people) = step(Wish::Revoke(bob), 2 * DAY).unwrap();
        assert!(
            why(&people, "b", 2 * DAY).contains("revoked")
                && why(&people, "browser 2", 2 * DAY).contains("revoked")
        );
        // An entry opens one log-in, within minutes.
        let entry = |hash: &str| match new("root", hash, 1) {
            Wish::Create(new) => Wish::Create(New { kind: Kind::Entry, lasts: ENTRY, ..new }),
            other => other,
        };
        step(entry("e"), 2 * DAY).unwrap();
        step(log_in("e", "browser 3"), 2 * DAY).unwrap();
        assert!(step(log_in("e", "browser 4"), 2 * DAY).is_err());
        step(entry("late"), 2 * DAY).unwrap();
        assert!(step(log_in("late", "browser 5"), 2 * DAY + 300_000).is_err());
        // What is forgotten leaves its number behind.
        let (last, people) = step(new("eve", "v", 1), 400 * DAY).unwrap();
        assert!(last > login && people.tokens().count() <= 2, "{people:?}");
    }

    #[test]
    fn nobody_fills_the_table_by_logging_in() {
        let mut people = People::default();
        people.step(new("ann", "a", 300), 0).unwrap();
        for i in 0..3 * MOST_LOGINS as u64 {
            people.step(Wish::LogIn { shown: "a".into(), hash: format!("{i}") }, i).unwrap();
        }
        let alive = people.tokens().filter(|t| t.is_alive(99)).count();
        assert_eq!(alive, 1 + MOST_LOGINS);
        assert!(people.tokens().count() <= alive + 2 && people.find("0", 99).is_err());
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        let mut people = People::default();
        for (user, days) in [("", 1), ("*", 1), ("a b", 1), ("a\nb", 1), ("ann", 0), ("ann", 4_000)] {
            let refused = people.step(new(user, "h", days), 0).unwrap_err();
            assert_eq!(refused.0, ErrorKind::InvalidArgument, "{user:?} {days}");
        }
        assert_eq!(people.step(Wish::Revoke(7), 0).unwrap_err().0, ErrorKind::NotFound);
    }

    #[test]
    fn a_copy_of_the_cluster_lets_nobody_in() {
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
