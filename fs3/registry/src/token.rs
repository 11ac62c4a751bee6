//! Join tokens: `ffj_SECRET_SERVERKEY`. The secret authenticates the new machine, and the key authenticates the cluster.

use firefly_tls::ServerKey;
use firefly_types::ClusterSecret;
use firefly_types::fuzzing::{Decoder, round_trip};
use firefly_types::secret::{from_hex, to_hex};
use sha2::{Digest, Sha256};
use std::fmt;

/// Lets secret scanners recognise a token.
const PREFIX: &str = "ffj_";
const SECRET_BYTES: usize = 16;

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub secret: [u8; SECRET_BYTES],
    pub server_key: ServerKey,
}

impl JoinToken {
    /// A new token for the cluster with this secret. It is valid once the registry has its hash.
    pub fn generate(cluster: &ClusterSecret) -> Self {
        Self { secret: rand::random(), server_key: ServerKey::of(cluster) }
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (secret, server_key) = text.strip_prefix(PREFIX)?.split_once('_')?;
        Some(Self {
            secret: from_hex(secret, SECRET_BYTES)?.try_into().ok()?,
            server_key: server_key.parse().ok()?,
        })
    }

    /// Not `Display`, so that a token cannot reach a log by accident.
    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}_{}", to_hex(&self.secret), self.server_key)
    }

    /// What the registry stores.
    pub fn secret_hash(&self) -> Vec<u8> {
        hash(&self.secret)
    }

    /// Whether the token is for the cluster of this secret or access key.
    pub fn is_for(&self, credential: &ClusterSecret) -> bool {
        self.server_key == ServerKey::of(credential)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinToken(..)")
    }
}

pub(crate) fn hash(secret: &[u8]) -> Vec<u8> {
    Sha256::digest(secret).to_vec()
}

/// The parsers of this crate, for the fuzzer.
pub const DECODERS: &[Decoder] = &[Decoder {
    name: "join token",
    check: |bytes| {
        let decode = |bytes: &[u8]| JoinToken::parse(str::from_utf8(bytes).ok()?);
        round_trip(bytes, decode, |token| token.to_text().into_bytes())
    },
    seeds: || vec![format!("{PREFIX}{}_{}", "1f".repeat(SECRET_BYTES), "e0".repeat(32)).into_bytes()],
}];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_cluster_and_is_refused_when_truncated() {
        let (ours, theirs) = (ClusterSecret::generate(), ClusterSecret::generate());
        let token = JoinToken::generate(&ours);
        let text = token.to_text();
        assert_eq!(JoinToken::parse(&text), Some(token.clone()));
        assert!((0..text.len()).all(|end| JoinToken::parse(&text[..end]).is_none()));
        assert!(token.is_for(&ours) && !token.is_for(&theirs));
        assert_ne!(token.secret, JoinToken::generate(&ours).secret);
        assert!(!format!("{token:?}").contains(&to_hex(&token.secret)));
        firefly_types::fuzzing::smoke_test(DECODERS);
    }
}
