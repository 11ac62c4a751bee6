//! The encryption of a backup's files, with keys that are derived from the cluster secret.
//!
//! The header and a checksum stay in clear. Selection and verification therefore need no secret, and a restore can tell a
//! damaged file from a wrong secret. `docs/formats.md`, section "store backup", is the specification.

use super::file::{HEAD_BYTES, Head, Reader, VERSION_BYTES, damaged};
use firefly_types::ClusterSecret;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use std::io;

/// The format version of an encrypted file. Releases before 0.6.0 wrote their files in clear.
const VERSION: [u8; 4] = 2u32.to_le_bytes();
const CLEAR_VERSION: [u8; 4] = super::file::VERSION.to_le_bytes();
const KEY_PURPOSE: &[u8] = b"firefly store backup v2";

pub(super) type Salt = [u8; 32];

/// Each file has a key of its own, so the nonce can be constant.
fn cipher(secret: &ClusterSecret, salt: &Salt) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &secret.prove(&[KEY_PURPOSE, salt]));
    (LessSafeKey::new(key.expect("the cipher takes 32 bytes")), Nonce::assume_unique_for_key([0; _]))
}

fn with_version(file: &[u8], version: [u8; 4]) -> Vec<u8> {
    let mut header = file[..HEAD_BYTES].to_vec();
    header[VERSION_BYTES].copy_from_slice(&version);
    header
}

/// Encrypts the result of [`super::file::Writer::end`]. `salt` must be random.
pub(super) fn encrypt(clear: &[u8], secret: &ClusterSecret, salt: Salt) -> Vec<u8> {
    let (header, (key, nonce)) = (with_version(clear, VERSION), cipher(secret, &salt));
    let mut body = clear[HEAD_BYTES..].to_vec();
    let tag = key.seal_in_place_separate_tag(nonce, Aad::from(&header), &mut body);
    let tag = tag.expect("a file is far below the cipher's size limit");
    let crc = [&header[..], &salt, &body, tag.as_ref()].into_iter().fold(0, crc32c::crc32c_append);
    [&header[..], &salt, &body, tag.as_ref(), &crc.to_le_bytes()].concat()
}

fn is_encrypted(file: &[u8]) -> bool {
    file.get(VERSION_BYTES) == Some(&VERSION[..])
}

/// The salt and the ciphertext of an encrypted file.
fn split(file: &[u8]) -> Option<(&Salt, &[u8])> {
    file.get(HEAD_BYTES..)?.split_last_chunk::<4>()?.0.split_first_chunk()
}

/// Verifies the checksum of a file, whether it is encrypted or not, and returns its header.
pub(super) fn verify(file: &[u8]) -> io::Result<Head> {
    if !is_encrypted(file) {
        let mut reader = Reader::new(file)?;
        while reader.next()?.is_some() {}
        return Ok(reader.head);
    }
    let (rest, crc) = split(file).and(file.split_last_chunk()).ok_or_else(|| damaged("it is truncated"))?;
    if crc32c::crc32c(rest) != u32::from_le_bytes(*crc) {
        return Err(damaged("it fails its checksum"));
    }
    Ok(Reader::new(with_version(file, CLEAR_VERSION).as_slice())?.head)
}

/// The clear form of a verified file. `None`: it has another secret, or somebody has altered it and its checksum.
pub(super) fn decrypt(file: Vec<u8>, secret: &ClusterSecret) -> Option<Vec<u8>> {
    if !is_encrypted(&file) {
        return Some(file);
    }
    let (salt, ciphertext) = split(&file)?;
    let ((key, nonce), mut body) = (cipher(secret, salt), ciphertext.to_vec());
    let body = key.open_in_place(nonce, Aad::from(&file[..HEAD_BYTES]), &mut body).ok()?;
    Some([&with_version(&file, CLEAR_VERSION)[..], &*body].concat())
}
