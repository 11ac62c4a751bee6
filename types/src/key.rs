//! Access keys: credentials for fs3 with fewer rights than the cluster secret.
//!
//! A key is a [`KeyGrant`] and a secret that is derived from the grant and the cluster secret. A server therefore
//! verifies a key without storing it, and a holder cannot change the grant.

use crate::{ClientId, ClusterSecret, DataId, InodeId, NodeId};

/// The prefix of a key's text, which lets secret scanners recognise it.
pub const KEY_PREFIX: &str = "ffk_";
/// The user and group that root becomes under root squash.
pub const NOBODY: u32 = 65534;
/// Supplementary groups in a grant. The grant must fit in a gRPC header.
pub const MAX_KEY_GROUPS: usize = 512;
/// The size limit of an encoded grant.
pub const MAX_GRANT_BYTES: usize = 64 + 4 * MAX_KEY_GROUPS;

const ENCODING: u8 = 1;

/// A client id is this flag, the low bits of the key's id, and a serial number. Servers check without a table that
/// a key uses only its own clients.
const KEYED_CLIENT: u64 = 1 << 62;
const SERIAL_BITS: u32 = 40;
const TAG_MASK: u64 = (1 << 22) - 1;

/// The users that a key may act as.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyUsers {
    /// Every user, including root.
    All,
    /// Every user except root, which becomes [`NOBODY`].
    SquashRoot,
    /// Every request runs as this user.
    One { uid: u32, gid: u32, groups: Vec<u32> },
}

/// The rights of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyGrant {
    /// The version of the first routing table that lists the key.
    pub id: u64,
    /// The directory that the key is limited to.
    pub root: InodeId,
    /// Seconds since 1970. 0: the key does not expire.
    pub expires_unix_s: u64,
    pub read_only: bool,
    /// The compute node whose agent may attach to the scheduler with this key.
    pub node: Option<NodeId>,
    pub users: KeyUsers,
}

impl KeyGrant {
    /// The only encoding that [`KeyGrant::decode`] accepts for this grant.
    pub fn encode(&self) -> Vec<u8> {
        let (users, ids) = match &self.users {
            KeyUsers::All => (0, Vec::new()),
            KeyUsers::SquashRoot => (1, Vec::new()),
            KeyUsers::One { uid, gid, groups } => (2, [&[*uid, *gid][..], groups].concat()),
        };
        let mut bytes = vec![ENCODING, self.read_only.into(), users];
        bytes.extend([self.id, self.root.0, self.expires_unix_s].iter().flat_map(|n| n.to_le_bytes()));
        bytes.extend(self.node.map_or(0, NodeId::get).to_le_bytes());
        bytes.extend(ids.iter().flat_map(|id| id.to_le_bytes()));
        bytes
    }

    /// `None` if the bytes are not a valid grant.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[ENCODING, read_only @ (0 | 1), users], rest) = bytes.split_first_chunk()? else { return None };
        let (numbers, rest) = rest.split_at_checked(24)?;
        let (&[id, root, expires], []) = numbers.as_chunks() else { return None };
        let ([node, ids @ ..], []) = rest.as_chunks() else { return None };
        let ids: Vec<u32> = ids.iter().copied().map(u32::from_le_bytes).collect();
        let users = match (users, &ids[..]) {
            (0, []) => KeyUsers::All,
            (1, []) => KeyUsers::SquashRoot,
            (2, [uid, gid, groups @ ..]) if groups.len() <= MAX_KEY_GROUPS && !ids.contains(&u32::MAX) => {
                KeyUsers::One { uid: *uid, gid: *gid, groups: groups.to_vec() }
            }
            _ => return None,
        };
        Some(Self {
            id: u64::from_le_bytes(id),
            root: InodeId(u64::from_le_bytes(root)),
            expires_unix_s: u64::from_le_bytes(expires),
            read_only: read_only == 1,
            node: Some(NodeId(u32::from_le_bytes(*node))).filter(|node| node.get() != 0),
            users,
        })
    }

    pub fn is_expired(&self, unix_s: u64) -> bool {
        self.expires_unix_s != 0 && unix_s >= self.expires_unix_s
    }

    /// The id of this key's client with a serial number below 2^40.
    pub fn client(&self, serial: u64) -> ClientId {
        ClientId(KEYED_CLIENT | (self.id & TAG_MASK) << SERIAL_BITS | serial)
    }

    /// Whether `client` was issued to this key.
    pub fn owns(&self, client: ClientId) -> bool {
        client.0 >> SERIAL_BITS == self.client(0).0 >> SERIAL_BITS
    }
}

/// The serial number of a client, with or without a key.
pub fn client_serial(client: ClientId) -> u64 {
    if client.0 >> 62 == 1 { client.0 & ((1 << SERIAL_BITS) - 1) } else { client.0 }
}

/// What a ticket permits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Permit {
    /// Reading the chunks of these data.
    Read(DataId),
    /// Changing them.
    Write(DataId),
    /// Creating files with the preallocated inode numbers that start here.
    Create(InodeId),
}

/// A key as a server sees it, after its holder has authenticated. It may have been revoked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedKey {
    pub grant: KeyGrant,
    /// Only servers can derive this.
    ticket_secret: ClusterSecret,
}

impl VerifiedKey {
    pub fn new(cluster_secret: &ClusterSecret, grant: KeyGrant) -> Self {
        let ticket_secret = cluster_secret.prove(&[b"firefly ticket secret v1", &grant.encode()]);
        Self { grant, ticket_secret: ClusterSecret::from_bytes(ticket_secret) }
    }

    /// The ticket by which one server tells another, through the client, that the key has this permit. Never 0.
    pub fn ticket(&self, permit: Permit) -> u64 {
        let (kind, number) = match permit {
            Permit::Read(data) => (b"r", data.0),
            Permit::Write(data) => (b"w", data.0),
            Permit::Create(first) => (b"c", first.0),
        };
        let mac = self.ticket_secret.prove(&[kind, &number.to_le_bytes()]);
        u64::from_le_bytes(mac.as_chunks().0[0]).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(id: u64) -> KeyGrant {
        let users = KeyUsers::One { uid: 5, gid: 6, groups: vec![7] };
        KeyGrant { id, root: InodeId(2), expires_unix_s: 3, read_only: true, node: Some(NodeId(4)), users }
    }

    #[test]
    fn the_encoding_is_stable_and_unique() {
        let bytes = grant(1).encode();
        let expected =
            "010102 0100000000000000 0200000000000000 0300000000000000 04000000 05000000 06000000 07000000";
        assert_eq!(crate::secret::to_hex(&bytes), expected.replace(' ', ""));
        assert_eq!(KeyGrant::decode(&bytes), Some(grant(1)));
        for (at, value) in (0..bytes.len()).flat_map(|at| (0..=255).map(move |value| (at, value))) {
            let mut changed = bytes.clone();
            changed[at] = value;
            for input in [&changed[..], &changed[..=at]] {
                assert!(KeyGrant::decode(input).is_none_or(|grant| grant.encode() == input));
            }
        }
    }

    #[test]
    fn a_key_owns_only_its_clients() {
        let client = grant(1).client(9);
        assert!(grant(1).owns(client) && client_serial(client) == 9);
        for other in [ClientId(9), grant(2).client(9), ClientId(u64::MAX), ClientId(client.0 | 1 << 63)] {
            assert!(!grant(1).owns(other), "{other}");
        }
    }

    #[test]
    fn a_ticket_is_for_one_key_and_one_permit() {
        let key = |secret, id| VerifiedKey::new(&ClusterSecret::from_bytes([secret; 32]), grant(id));
        let read = Permit::Read(DataId(1));
        let others = [Permit::Read(DataId(2)), Permit::Write(DataId(1)), Permit::Create(InodeId(1))];
        let mut tickets = others.map(|permit| key(1, 1).ticket(permit)).to_vec();
        tickets.extend([key(1, 2).ticket(read), key(2, 1).ticket(read)]);
        assert!(!tickets.contains(&key(1, 1).ticket(read)));
    }
}
