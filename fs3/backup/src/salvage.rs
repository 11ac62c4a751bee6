//! The copy of a damaged pack's intact blobs into a new pack.

use crate::backend::{View, hash, sha256};
use crate::packer::{Pack, write_index};
use crate::repository::Operation;
use anyhow::Result;
use bytes::Bytes;
use rustic_core::repofile::{IndexFile, IndexPack};
use rustic_core::{FileType, Id};

/// Stores and indexes the blobs of `pack` that are intact in `bytes`, and returns their number.
pub(crate) fn salvage(operation: &Operation, pack: &IndexPack, bytes: &Bytes) -> Result<usize> {
    let index = IndexFile { packs: vec![pack.clone()], ..IndexFile::default() };
    let index = operation.repository.seal(&serde_json::to_vec(&index)?)?;
    // This session reads only from memory, so a failed request cannot make an intact blob look damaged.
    let overlay = vec![(FileType::Index, hash(&index), index), (FileType::Pack, *pack.id, bytes.clone())];
    let reader = operation.indexed(View { overlay, only_packs: Some(Vec::new()), ..View::default() })?;
    let mut intact = Pack::default();
    for blob in &pack.blobs {
        let Ok(plain) = reader.cat_blob(blob.tpe, blob.id.to_hex().as_str()) else { continue };
        let digest = sha256(&plain);
        let (start, length) = (blob.location.offset as usize, blob.location.length as usize);
        if let Some(sealed) = bytes.get(start..start + length).filter(|_| Id::new(digest) == *blob.id) {
            intact.push(blob.tpe, digest, sealed, blob.location.uncompressed_length.map(Into::into))?;
        }
    }
    let count = intact.len();
    if count > 0 {
        write_index(operation, &[intact.write(operation)?])?;
    }
    Ok(count)
}
