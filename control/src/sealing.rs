//! Encryption of small stored values with a key that the caller derives from the cluster secret.
//!
//! The text is a random salt and the ciphertext, in hexadecimal. Each value has a key of its own, so the nonce can be constant.

use firefly_types::secret::{from_hex, to_hex};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

type Salt = [u8; 32];

fn cipher(key: [u8; 32]) -> Option<(LessSafeKey, Nonce)> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).ok()?;
    Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; _])))
}

/// Encrypts a value. `key` must depend on the salt. `None`: the value is too long.
pub fn seal(key: impl FnOnce(&Salt) -> [u8; 32], mut value: Vec<u8>) -> Option<String> {
    let salt = rand::random();
    let (cipher, nonce) = cipher(key(&salt))?;
    cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut value).ok()?;
    Some(to_hex(&salt) + &to_hex(&value))
}

/// Decrypts a value. `None`: the text is damaged, or has another key.
pub fn unseal(key: impl FnOnce(&Salt) -> [u8; 32], text: &str) -> Option<Vec<u8>> {
    let mut bytes = from_hex(text, usize::MAX)?;
    let (salt, rest) = bytes.split_first_chunk_mut()?;
    let (cipher, nonce) = cipher(key(salt))?;
    Some(cipher.open_in_place(nonce, Aad::empty(), rest).ok()?.to_vec())
}
