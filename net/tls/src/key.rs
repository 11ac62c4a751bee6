//! The key that all members of a cluster derive from its secret.

use firefly_types::{ClusterSecret, key_from_hex};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{CertifiedKey, SigningKey};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The prefix of a 32-byte Ed25519 seed in PKCS #8 (RFC 8410).
const PRIVATE: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The prefix of a public key.
const PUBLIC: [u8; 12] = *b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// The cluster's public key, which authenticates its servers and is not secret. Written as 64 hexadecimal
/// digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServerKey([u8; 32]);

impl ServerKey {
    /// The key of the cluster with this secret or access key.
    pub fn of(secret: &ClusterSecret) -> Self {
        if let Some(key) = secret.server_key() {
            return Self(key);
        }
        let public = KeyPair::of(secret).public;
        let bytes = public.strip_prefix(&PUBLIC).and_then(|bytes| bytes.try_into().ok());
        Self(bytes.expect("a public Ed25519 key"))
    }

    pub fn to_bytes(self) -> [u8; 32] {
        self.0
    }

    pub(crate) fn to_der(self) -> SubjectPublicKeyInfoDer<'static> {
        [&PUBLIC[..], &self.0].concat().into()
    }
}

impl fmt::Display for ServerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&firefly_types::secret::to_hex(&self.0))
    }
}

impl FromStr for ServerKey {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        key_from_hex(text).map(Self).ok_or(())
    }
}

/// The private and the public key.
pub(crate) struct KeyPair {
    pub(crate) public: SubjectPublicKeyInfoDer<'static>,
    pub(crate) certified: Arc<CertifiedKey>,
}

impl KeyPair {
    pub(crate) fn of(secret: &ClusterSecret) -> Self {
        let mut key = PRIVATE.to_vec();
        // HMAC of a label with the secret as its key: one block of HKDF's expansion (RFC 5869).
        key.extend_from_slice(&secret.prove(&[b"firefly net tls key 1"]));
        let key = any_eddsa_type(&PrivatePkcs8KeyDer::from(key)).expect("32 bytes are an Ed25519 key");
        let public = key.public_key().expect("it has a public half").into_owned();
        Self::assemble(public, key)
    }

    fn assemble(public: SubjectPublicKeyInfoDer<'static>, key: Arc<dyn SigningKey>) -> Self {
        let presented = vec![CertificateDer::from(public.to_vec())];
        Self { public, certified: Arc::new(CertifiedKey::new(presented, key)) }
    }

    /// Signs with the same private key, but presents another public key.
    #[cfg(test)]
    pub(crate) fn presenting(&self, public: &SubjectPublicKeyInfoDer<'static>) -> Self {
        Self::assemble(public.clone(), self.certified.key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_key_round_trips_through_text() {
        let key = ServerKey::of(&ClusterSecret::from_bytes([7; 32]));
        assert_eq!(key.to_string().parse(), Ok(key));
        assert_eq!(key.to_string().len(), 64);
        for wrong in ["", "12", &"g".repeat(64), &format!("{key}0")] {
            assert_eq!(wrong.parse::<ServerKey>(), Err(()), "{wrong}");
        }
    }
}
