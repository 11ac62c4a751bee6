//! The cluster secret: who holds it is a member. It never leaves the process: on the wire travel
//! only proofs (HMAC-SHA-256, RFC 2104) of holding it.

use crate::key::{KEY_PREFIX, KeyGrant, MAX_GRANT_BYTES, VerifiedKey};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// Bytes in a secret.
pub const SECRET_BYTES: usize = 32;

/// A secret shared by the members of one cluster, or by the ranks of one job. A client may hold an
/// [access key](crate::key) in its place.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret {
    bytes: [u8; SECRET_BYTES],
    key: Option<Arc<PublicPart>>,
}

/// The part of an access key that is not secret.
#[derive(PartialEq, Eq)]
struct PublicPart {
    grant: KeyGrant,
    /// The holder cannot derive the servers' public TLS key.
    server_key: [u8; 32],
}

/// Why a secret could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file cannot be read.
    #[error("cannot read the cluster secret {path}: {source}")]
    Read {
        /// Which file.
        path: String,
        source: std::io::Error,
    },
    /// The file's content is something else.
    #[error(
        "{0} does not hold a cluster secret: expected 64 hexadecimal digits, or a key that starts with ffk_"
    )]
    Malformed(String),
}

impl ClusterSecret {
    /// Wraps raw key bytes.
    pub fn from_bytes(bytes: [u8; SECRET_BYTES]) -> Self {
        Self { bytes, key: None }
    }

    /// Makes a new secret from the system's random source.
    pub fn generate() -> Self {
        let mut bytes = [0; SECRET_BYTES];
        rand::Rng::fill_bytes(&mut rand::rng(), &mut bytes);
        Self::from_bytes(bytes)
    }

    /// Reads the cluster secret or the access key in `path`.
    pub fn load(path: &Path) -> Result<Self, SecretError> {
        let text = std::fs::read_to_string(path)
            .map_err(|source| SecretError::Read { path: path.display().to_string(), source })?;
        Self::parse(text.trim()).ok_or_else(|| SecretError::Malformed(path.display().to_string()))
    }

    /// Parses the result of [`ClusterSecret::to_text`].
    pub fn parse(text: &str) -> Option<Self> {
        if !text.starts_with(KEY_PREFIX) {
            return Self::from_hex(text);
        }
        let (grant, rest) = split_grant(text)?;
        let (secret, server_key) = rest.split_once('_')?;
        let key = PublicPart { grant, server_key: key_from_hex(server_key)? };
        Some(Self { bytes: key_from_hex(secret)?, key: Some(Arc::new(key)) })
    }

    /// The content of a secret file.
    pub fn to_text(&self) -> String {
        match &self.key {
            Some(key) => join_grant(&key.grant, &format!("{}_{}", self.to_hex(), to_hex(&key.server_key))),
            None => self.to_hex(),
        }
    }

    /// The access key for `grant`. `server_key` is this cluster's public TLS key.
    pub fn derive_key(&self, grant: KeyGrant, server_key: [u8; 32]) -> Self {
        Self { bytes: self.key_secret(&grant).bytes, key: Some(Arc::new(PublicPart { grant, server_key })) }
    }

    /// The secret that the holder of the key for `grant` proves.
    pub fn key_secret(&self, grant: &KeyGrant) -> Self {
        Self::from_bytes(self.prove(&[b"firefly access key v1", &grant.encode()]))
    }

    /// The rights of an access key. `None` for the cluster secret.
    pub fn grant(&self) -> Option<&KeyGrant> {
        self.key.as_ref().map(|key| &key.grant)
    }

    /// The servers' public TLS key, if this is an access key.
    pub fn server_key(&self) -> Option<[u8; 32]> {
        self.key.as_ref().map(|key| key.server_key)
    }

    /// Verifies the bearer token of an access key of this cluster.
    pub fn verify_key_token(&self, token: &str) -> Option<VerifiedKey> {
        let (grant, proof) = split_grant(token)?;
        let is_valid = self.key_secret(&grant).verify(BEARER, &key_from_hex(proof)?);
        is_valid.then(|| VerifiedKey::new(self, grant))
    }

    /// Parses 64 hexadecimal digits.
    pub fn from_hex(text: &str) -> Option<Self> {
        key_from_hex(text).map(Self::from_bytes)
    }

    /// The text that [`ClusterSecret::load`] reads. Write it only to a file of mode 0600 or into
    /// the environment of a process of the same user.
    pub fn to_hex(&self) -> String {
        to_hex(&self.bytes)
    }

    /// Proof of holding the secret, bound to `parts`. Each part is length-prefixed, so no two
    /// lists of parts give the same message.
    pub fn prove(&self, parts: &[&[u8]]) -> [u8; 32] {
        self.mac(parts).finalize().into_bytes().into()
    }

    /// Checks a proof in constant time.
    pub fn verify(&self, parts: &[&[u8]], proof: &[u8]) -> bool {
        self.mac(parts).verify_slice(proof).is_ok()
    }

    fn mac(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.bytes).expect("HMAC takes a key of any length");
        for part in parts {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac
    }

    /// The bearer token of the gRPC services: derived, so that a token seen on a wire does not
    /// give away the key of the data path.
    pub fn bearer_token(&self) -> String {
        let proof = to_hex(&self.prove(BEARER));
        self.grant().map(|grant| join_grant(grant, &proof)).unwrap_or(proof)
    }
}

const BEARER: &[&[u8]] = &[b"firefly grpc bearer v1"];

fn join_grant(grant: &KeyGrant, rest: &str) -> String {
    format!("{KEY_PREFIX}{}_{rest}", to_hex(&grant.encode()))
}

fn split_grant(text: &str) -> Option<(KeyGrant, &str)> {
    let (grant, rest) = text.strip_prefix(KEY_PREFIX)?.split_once('_')?;
    Some((KeyGrant::decode(&from_hex(grant, MAX_GRANT_BYTES)?)?, rest))
}

/// The bytes as lower-case hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Parses hexadecimal digits. `None` if they are invalid, or amount to more than `max_bytes`.
pub fn from_hex(text: &str, max_bytes: usize) -> Option<Vec<u8>> {
    if text.len() / 2 <= max_bytes { hex::decode(text).ok() } else { None }
}

/// The bytes of a key that is written as 64 hexadecimal digits.
pub fn key_from_hex(text: &str) -> Option<[u8; SECRET_BYTES]> {
    from_hex(text, SECRET_BYTES)?.try_into().ok()
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proofs_bind_every_part() {
        let secret = ClusterSecret::from_bytes([7; 32]);
        let proof = secret.prove(&[b"ab", b"c"]);
        assert!(secret.verify(&[b"ab", b"c"], &proof));
        assert!(!secret.verify(&[b"a", b"bc"], &proof));
        assert!(!secret.verify(&[b"ab", b"c"], &proof[..31]));
        assert!(!ClusterSecret::from_bytes([8; 32]).verify(&[b"ab", b"c"], &proof));
    }

    #[test]
    fn a_key_is_valid_only_with_its_grant_and_in_its_cluster() {
        let (secret, users) = (ClusterSecret::from_bytes([7; 32]), crate::key::KeyUsers::SquashRoot);
        let root = crate::InodeId(1);
        let grant = KeyGrant { id: 3, root, expires_unix_s: 0, read_only: true, node: None, users };
        let key = secret.derive_key(grant.clone(), [9; 32]);
        assert_eq!(ClusterSecret::parse(&key.to_text()), Some(key.clone()));
        assert_eq!(secret.verify_key_token(&key.bearer_token()).unwrap().grant, grant);
        assert!(ClusterSecret::from_bytes([8; 32]).verify_key_token(&key.bearer_token()).is_none());
        let writable = ClusterSecret::parse(&key.to_text().replace("ffk_0101", "ffk_0100")).unwrap();
        assert!(!writable.grant().unwrap().read_only);
        assert!(secret.verify_key_token(&writable.bearer_token()).is_none());
        let text = key.to_text();
        assert!((0..text.len()).all(|end| ClusterSecret::parse(&text[..end]).is_none()));
    }

    #[test]
    fn hex_round_trips_and_debug_is_silent() {
        let secret = ClusterSecret::generate();
        assert_eq!(ClusterSecret::from_hex(&secret.to_hex()), Some(secret.clone()));
        assert!(!format!("{secret:?}").contains(&secret.to_hex()[..8]));
        assert!(ClusterSecret::from_hex("12").is_none());
        assert!(ClusterSecret::from_hex(&"zz".repeat(32)).is_none());
    }
}
