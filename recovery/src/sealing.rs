//! Encryption with the cluster secret. Access keys with root's rights can read what fs3 stores, but must not get the
//! backup's credentials.

use anyhow::{Context as _, Result};
use firefly_types::ClusterSecret;
use firefly_types::secret::{from_hex, to_hex};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Each value has a key of its own, so the nonce can be constant.
fn key(secret: &ClusterSecret, salt: &[u8; 32]) -> Option<(LessSafeKey, Nonce)> {
    let key =
        UnboundKey::new(&CHACHA20_POLY1305, &secret.prove(&[b"firefly backup schedule v1", salt])).ok()?;
    Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; _])))
}

pub(crate) fn seal(secret: &ClusterSecret, value: &impl Serialize) -> Result<String> {
    let (salt, mut bytes) = (rand::random::<[u8; 32]>(), serde_json::to_vec(value)?);
    let sealed = key(secret, &salt)
        .and_then(|(key, nonce)| key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).ok());
    sealed.context("cannot encrypt the backup schedule")?;
    Ok(to_hex(&salt) + &to_hex(&bytes))
}

/// `None` if the text is damaged, or was sealed with another secret.
pub(crate) fn unseal<T: DeserializeOwned>(secret: &ClusterSecret, text: &str) -> Option<T> {
    let mut bytes = from_hex(text, usize::MAX)?;
    let (salt, rest) = bytes.split_first_chunk_mut::<32>()?;
    let (key, nonce) = key(secret, salt)?;
    serde_json::from_slice(key.open_in_place(nonce, Aad::empty(), rest).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cluster_secret_opens_an_intact_value() {
        let secret = ClusterSecret::generate();
        let sealed = seal(&secret, &"password").unwrap();
        assert!(!sealed.contains(&to_hex(b"password")));
        assert_eq!(unseal(&secret, &sealed), Some("password".to_owned()));
        assert_eq!(unseal::<String>(&ClusterSecret::generate(), &sealed), None);
        assert!((0..sealed.len()).all(|end| unseal::<String>(&secret, &sealed[..end]).is_none()));
    }
}
