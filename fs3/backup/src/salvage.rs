//! The copy of a damaged pack's intact blobs into a new pack.

use crate::backend::{View, hash, object_name, sha256};
use crate::repository::Operation;
use anyhow::Result;
use bytes::Bytes;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile, IndexPack};
use rustic_core::{FileType, Id};

fn index_of(pack: IndexPack) -> IndexFile {
    IndexFile { packs: vec![pack], ..IndexFile::default() }
}

/// A blob's entry in the header of a restic pack.
fn header_entry(blob: &IndexBlob, id: &[u8]) -> Vec<u8> {
    let uncompressed = blob.location.uncompressed_length;
    let mut entry = vec![u8::from(blob.tpe == BlobType::Tree) + 2 * u8::from(uncompressed.is_some())];
    entry.extend(blob.location.length.to_le_bytes());
    entry.extend(uncompressed.into_iter().flat_map(|length| length.get().to_le_bytes()));
    entry.extend(id);
    entry
}

/// Stores and indexes the blobs of `pack` that are intact in `bytes`, and returns their number.
pub(crate) fn salvage(operation: &Operation, pack: &IndexPack, bytes: &Bytes) -> Result<usize> {
    let index = operation.repository.seal(&serde_json::to_vec(&index_of(pack.clone()))?)?;
    // This session reads only from memory, so a failed request cannot make an intact blob look damaged.
    let overlay = vec![(FileType::Index, hash(&index), index), (FileType::Pack, *pack.id, bytes.clone())];
    let reader = operation.indexed(View { overlay, only_packs: Some(Vec::new()), ..View::default() })?;
    let (mut content, mut header, mut blobs) = (Vec::new(), Vec::new(), Vec::new());
    for mut blob in pack.blobs.iter().copied() {
        let Ok(plain) = reader.cat_blob(blob.tpe, blob.id.to_hex().as_str()) else { continue };
        let digest = sha256(&plain);
        let (start, length) = (blob.location.offset as usize, blob.location.length as usize);
        let Some(sealed) = bytes.get(start..start + length).filter(|_| Id::new(digest) == *blob.id) else {
            continue;
        };
        blob.location.offset = u32::try_from(content.len())?;
        content.extend_from_slice(sealed);
        header.extend(header_entry(&blob, &digest));
        blobs.push(blob);
    }
    let count = blobs.len();
    if count > 0 {
        let header = operation.repository.seal(&header)?;
        content.extend_from_slice(&header);
        content.extend(u32::try_from(header.len())?.to_le_bytes());
        let id = hash(&content);
        operation.health.check()?;
        operation.location().write(&object_name(FileType::Pack.dirname(), &id), &content)?;
        let pack = IndexPack { id: id.into(), blobs, time: Some(Timestamp::now()), size: None };
        operation.write_record(FileType::Index.dirname(), None, &index_of(pack))?;
    }
    Ok(count)
}
