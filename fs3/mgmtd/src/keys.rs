//! The list of valid access keys. The routing table carries their ids to all servers.

use crate::event::{Reply, Write};
use crate::state::{ManagerState, Work};
use firefly_proto::mgmtd::KeyInfo;
use firefly_types::key::KeyGrant;
use firefly_types::{ErrorKind, RoutingVersion, WireError};

/// Every routing table lists all keys.
pub const MAX_KEYS: usize = 16_384;
const MAX_NAME_BYTES: usize = 64;
/// Longer paths are shortened, so that a page of keys fits in one reply.
const MAX_PATH_BYTES: usize = 1024;

/// A valid key. The manager stores no secret of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyEntry {
    pub name: String,
    /// The path of the grant's directory when the key was created, for listings.
    pub path: String,
    pub grant: KeyGrant,
}

impl KeyEntry {
    /// Validates a request or a stored record.
    pub(crate) fn from_wire(info: KeyInfo) -> Result<Self, WireError> {
        let invalid = |message: String| WireError::new(ErrorKind::InvalidArgument, message);
        let KeyInfo { name, mut path, grant } = info;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.chars().all(is_allowed) {
            return Err(invalid(format!(
                "invalid key name: use 1 to {MAX_NAME_BYTES} letters, digits and -_.@"
            )));
        }
        path.truncate(path.floor_char_boundary(MAX_PATH_BYTES));
        let grant =
            KeyGrant::decode(&grant).ok_or_else(|| invalid(format!("key {name} has invalid rights")))?;
        Ok(Self { name, path, grant })
    }

    pub(crate) fn to_wire(&self) -> KeyInfo {
        KeyInfo { name: self.name.clone(), path: self.path.clone(), grant: self.grant.encode() }
    }
}

/// A request about keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyRequest {
    /// Adds a key, and drops those that have expired by `unix_s`. The manager assigns the id. Repeating the request
    /// returns the same key.
    Create { key: KeyEntry, unix_s: u64 },
    /// Removes the key with this name.
    Revoke(String),
    /// One page of keys after this id.
    List { after: u64 },
}

/// Keys in one reply, which must stay below gRPC's 4 MiB.
const PAGE: usize = 512;

impl ManagerState {
    pub(crate) fn key_request(&mut self, request: KeyRequest, work: &mut Work) -> Result<Reply, WireError> {
        Ok(Reply::Keys(match request {
            KeyRequest::Create { key, unix_s } => vec![self.create_key(key, unix_s, work)?],
            KeyRequest::Revoke(name) => {
                let id = self.key_named(&name).map(|key| key.grant.id).ok_or_else(|| {
                    let message =
                        format!("cannot revoke key {name:?}: it does not exist; see `ff fs key ls`");
                    WireError::new(ErrorKind::NotFound, message)
                })?;
                self.remove_key(id, "revoked", work).into_iter().collect()
            }
            KeyRequest::List { after } => {
                self.keys.range(after.saturating_add(1)..).take(PAGE).map(|(_, key)| key.clone()).collect()
            }
        }))
    }

    fn key_named(&self, name: &str) -> Option<&KeyEntry> {
        self.keys.values().find(|key| key.name == name)
    }

    fn create_key(&mut self, mut key: KeyEntry, unix_s: u64, work: &mut Work) -> Result<KeyEntry, WireError> {
        let name = key.name.clone();
        let refuse =
            |kind, cause: &str| Err(WireError::new(kind, format!("cannot create key {name}: {cause}")));
        let expired = self.keys.values().filter(|key| key.grant.is_expired(unix_s));
        for id in expired.map(|key| key.grant.id).collect::<Vec<_>>() {
            self.remove_key(id, "expired", work);
        }
        if let Some(existing) = self.key_named(&name) {
            key.grant.id = existing.grant.id;
            if key.grant == existing.grant {
                return Ok(existing.clone());
            }
            return refuse(
                ErrorKind::AlreadyExists,
                "it exists with other rights; revoke it or use another name",
            );
        }
        if self.keys.len() >= MAX_KEYS {
            return refuse(ErrorKind::TooLarge, &format!("the limit is {MAX_KEYS} keys; revoke some"));
        }
        // The id is the version of the table that this decision publishes. Two keys must not share client ids.
        key.grant.id = self.routing_version.0 + 1;
        while self.keys.values().any(|other| other.grant.owns(key.grant.client(0))) {
            key.grant.id += 1;
        }
        self.routing_version = RoutingVersion(key.grant.id - 1);
        work.note(format!("key {} ({name}) created", key.grant.id));
        work.writes.insert(Write::Key(key.grant.id));
        work.publishes = true;
        self.keys.insert(key.grant.id, key.clone());
        Ok(key)
    }

    /// Ends the key's sessions too, so that other clients do not wait for its locks and leases.
    fn remove_key(&mut self, id: u64, cause: &str, work: &mut Work) -> Option<KeyEntry> {
        let key = self.keys.remove(&id)?;
        for client in self.sessions.end_all(|client| key.grant.owns(client)) {
            work.takes_session(client);
        }
        work.note(format!("key {id} ({}) {cause}", key.name));
        work.writes.insert(Write::Key(id));
        work.publishes = true;
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Event;
    use crate::state_tests::Bench;
    use firefly_control::check_key;
    use firefly_types::InodeId;
    use firefly_types::key::KeyUsers;

    fn create(
        bench: &mut Bench,
        name: &str,
        expires_unix_s: u64,
        unix_s: u64,
    ) -> Result<KeyGrant, ErrorKind> {
        let users = KeyUsers::SquashRoot;
        let grant = KeyGrant { id: 0, root: InodeId(1), expires_unix_s, read_only: false, node: None, users };
        let key = KeyEntry { name: name.into(), path: "/".into(), grant };
        match bench.step(Event::Keys(KeyRequest::Create { key, unix_s })).reply.map_err(|error| error.kind)? {
            Reply::Keys(mut keys) => Ok(keys.remove(0).grant),
            other => panic!("{other:?}"),
        }
    }

    fn check(bench: &Bench, key: &KeyGrant) -> Result<(), ErrorKind> {
        check_key(&crate::routing_table(&bench.state, bench.now), key).map_err(|error| error.kind)
    }

    #[test]
    fn a_key_is_unknown_then_valid_then_revoked_with_its_sessions() {
        let (before, mut bench) = (Bench::running(), Bench::running());
        let key = create(&mut bench, "a", 0, 0).unwrap();
        assert_eq!(
            check(&before, &key),
            Err(ErrorKind::Unavailable),
            "a lagging server must not call it revoked"
        );
        assert_eq!(check(&bench, &key), Ok(()));
        assert_eq!(create(&mut bench, "a", 0, 0), Ok(key.clone()), "a retry");
        assert_eq!(create(&mut bench, "a", 9, 0), Err(ErrorKind::AlreadyExists));
        let open = || Event::OpenKeySession { client: None, description: String::new(), key: key.clone() };
        let Ok(Reply::Session { client, .. }) = bench.step(open()).reply else { panic!("no session") };
        let (member, _) = bench.open(None, None).unwrap();
        assert!(key.owns(client) && !key.owns(member));

        bench.step(Event::Keys(KeyRequest::Revoke("a".into()))).reply.unwrap();
        assert_eq!(check(&bench, &key), Err(ErrorKind::PermissionDenied));
        assert!(bench.state.session(client).is_none() && bench.state.session(member).is_some());
        assert!(bench.step(open()).reply.is_err());
        assert_ne!(create(&mut bench, "a", 0, 0).unwrap().id, key.id, "the revoked secret must not return");
    }

    #[test]
    fn keys_never_share_client_ids_and_expired_ones_are_dropped() {
        let mut bench = Bench::running();
        let first = create(&mut bench, "a", 10, 0).unwrap();
        bench.state.routing_version = RoutingVersion(first.id + (1 << 22) - 1);
        let second = create(&mut bench, "b", 0, 9).unwrap();
        assert!(!first.owns(second.client(1)) && second.id == bench.state.routing_version().0);
        assert_eq!(bench.state.keys.len(), 2);
        create(&mut bench, "c", 0, 10).unwrap();
        assert!(!bench.state.keys.contains_key(&first.id));
    }
}
