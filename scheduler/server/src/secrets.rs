//! Encryption of a job's secret environment variables. The journal, its backups and the event log hold only
//! ciphertext.

use firefly_types::ClusterSecret;
use firefly_types::secret::{from_hex, to_hex};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use scheduler_core::JobSpec;

/// The length of a value's random salt in hexadecimal digits.
const SALT_DIGITS: usize = 64;

/// Each value has a key of its own, so the nonce can be constant. The key binds the value to its owner and name.
fn key(secret: &ClusterSecret, salt: &str, user: &str, name: &str) -> Option<(LessSafeKey, Nonce)> {
    let parts = ["firefly job variable v1", salt, user, "\0", name].map(str::as_bytes);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &secret.prove(&parts)).ok()?;
    Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; _])))
}

pub(crate) fn encrypt(secret: &ClusterSecret, user: &str, name: &str, value: &str) -> Option<String> {
    let salt = ClusterSecret::generate().to_hex();
    let (key, nonce) = key(secret, &salt, user, name)?;
    let mut bytes = value.as_bytes().to_vec();
    key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).ok()?;
    Some(salt + &to_hex(&bytes))
}

/// The value of a job's secret variable. `None` if it has none, or if the cluster secret has changed.
pub(crate) fn decrypt(secret: &ClusterSecret, spec: &JobSpec, name: &str) -> Option<String> {
    let (salt, hex) = spec.encrypted_env.get(name)?.split_at_checked(SALT_DIGITS)?;
    let (key, nonce) = key(secret, salt, &spec.user, name)?;
    let mut bytes = from_hex(hex, usize::MAX)?;
    String::from_utf8(key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_decrypts_only_for_its_cluster_owner_and_name() {
        let secret = ClusterSecret::generate();
        let encrypted = encrypt(&secret, "ann", "A", "välue").unwrap();
        assert_ne!(encrypted, encrypt(&secret, "ann", "A", "välue").unwrap());
        let open = |secret: &ClusterSecret, user: &str, name: &str| {
            let encrypted_env = [(name.to_owned(), encrypted.clone())].into();
            decrypt(secret, &JobSpec { user: user.into(), encrypted_env, ..JobSpec::default() }, name)
        };
        assert_eq!(open(&secret, "ann", "A").as_deref(), Some("välue"));
        assert_eq!(open(&secret, "bob", "A").or(open(&secret, "ann", "B")), None);
        assert_eq!(open(&ClusterSecret::generate(), "ann", "A"), None);
    }
}
