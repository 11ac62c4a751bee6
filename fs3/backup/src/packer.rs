//! The writer of packs and index files, in restic's format.
//!
//! The library's archiver buffers two chunks for each CPU, and skips files that fail. This writer has a fixed memory bound.

use crate::backend::{hash, object_name, sha256};
use crate::blobs::Blobs;
use crate::repository::{CHUNK_BYTES, Operation, PACK_BYTES};
use anyhow::Result;
use bytes::Bytes;
use firefly_types::lock;
use rustic_core::repofile::{BlobType, Node, Tree};
use rustic_core::{DataId, Id, TreeId};
use serde::Serialize;
use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use tokio::task::{JoinHandle, spawn_blocking};

/// The library counts a pack's blobs in 16 bits.
const MAX_PACK_BLOBS: usize = 10_000;
const MAX_INDEX_BLOBS: usize = 50_000;
/// One upload at a time does not fill a link to S3.
const MAX_UPLOADS: usize = 4;
/// A smaller blob is encoded faster than it is handed to another thread.
const MIN_OFFLOADED_BYTES: usize = 32 << 10;

#[derive(Serialize)]
struct IndexedBlob {
    id: Id,
    #[serde(rename = "type")]
    kind: BlobType,
    offset: u32,
    length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    uncompressed_length: Option<u32>,
}

/// The index entry of a stored pack.
#[derive(Serialize)]
pub(crate) struct IndexedPack {
    id: Id,
    blobs: Vec<IndexedBlob>,
}

/// A pack that is being filled.
#[derive(Default)]
pub(crate) struct Pack {
    content: Vec<u8>,
    header: Vec<u8>,
    blobs: Vec<IndexedBlob>,
}

impl Pack {
    pub(crate) fn len(&self) -> usize {
        self.blobs.len()
    }

    /// Appends an encrypted blob. `uncompressed_length` is given if it is compressed.
    pub(crate) fn push(
        &mut self,
        kind: BlobType,
        digest: [u8; 32],
        sealed: &[u8],
        uncompressed_length: Option<u32>,
    ) -> Result<()> {
        let (offset, length) = (self.content.len().try_into()?, u32::try_from(sealed.len())?);
        self.content.extend_from_slice(sealed);
        self.header.push(u8::from(kind == BlobType::Tree) + 2 * u8::from(uncompressed_length.is_some()));
        self.header.extend([length].into_iter().chain(uncompressed_length).flat_map(u32::to_le_bytes));
        self.header.extend(digest);
        self.blobs.push(IndexedBlob { id: Id::new(digest), kind, offset, length, uncompressed_length });
        Ok(())
    }

    pub(crate) fn write(mut self, operation: &Operation) -> Result<IndexedPack> {
        let header = operation.repository.seal(&self.header)?;
        self.content.extend_from_slice(&header);
        self.content.extend(u32::try_from(header.len())?.to_le_bytes());
        let id = hash(&self.content);
        operation.location().wait(self.content.len());
        operation.health.check()?;
        operation.location().write(&object_name("data", &id), &self.content)?;
        Ok(IndexedPack { id, blobs: self.blobs })
    }
}

pub(crate) fn write_index(operation: &Operation, packs: &[IndexedPack]) -> Result<()> {
    #[derive(Serialize)]
    struct Index<'a> {
        packs: &'a [IndexedPack],
    }
    let json = serde_json::to_vec(&Index { packs })?;
    // The first byte marks a compressed file.
    let plain =
        operation.repository.compress(&json)?.map_or(json, |compressed| [&[2], &compressed[..]].concat());
    let sealed = operation.repository.seal(&plain)?;
    operation.health.check()?;
    operation.location().write(&object_name("index", &hash(&sealed)), &sealed)
}

#[derive(Default)]
struct Pending {
    /// For small data, for trees, and for whole chunks. A large file thus leaves packs that pruning frees without a copy.
    packs: [Pack; 3],
    uploads: VecDeque<JoinHandle<Result<IndexedPack>>>,
    unindexed: Vec<IndexedPack>,
    bytes_added: u64,
}

/// A blob's hash. A new one also has its encrypted bytes, and its length if they are compressed.
type Encoded = ([u8; 32], Option<(Bytes, Option<u32>)>);

/// Stores blobs that the repository lacks. They are durable after [`Packer::flush`]. Any failure stops the operation.
pub(crate) struct Packer {
    operation: Operation,
    stored: Arc<Blobs>,
    /// The blobs in this packer's packs, and whether each is a tree.
    added: Mutex<HashSet<(bool, [u8; 32])>>,
    /// It stays locked during a wait for an upload, which slows the readers down.
    pending: tokio::sync::Mutex<Pending>,
}

impl Packer {
    pub(crate) fn new(operation: &Operation, stored: Arc<Blobs>) -> Arc<Self> {
        Arc::new(Self {
            operation: operation.clone(),
            stored,
            added: Mutex::default(),
            pending: Default::default(),
        })
    }

    /// The library identifies blobs without their type when it prunes, so it would lose a chunk that equals a tree. Such a
    /// chunk is stored as two.
    pub(crate) async fn add_chunk(self: &Arc<Self>, mut bytes: Vec<u8>) -> Result<Vec<DataId>> {
        let mut ids = Vec::new();
        if bytes.starts_with(br#"{"nodes":["#) && bytes.ends_with(b"]}\n") {
            ids.push(self.add(BlobType::Data, vec![bytes.remove(0)]).await?.into());
        }
        ids.push(self.add(BlobType::Data, bytes).await?.into());
        Ok(ids)
    }

    /// `nodes` are sorted by name.
    pub(crate) async fn add_tree(self: &Arc<Self>, nodes: Vec<Node>) -> Result<TreeId> {
        let mut json = serde_json::to_vec(&Tree { nodes })?;
        json.push(b'\n');
        Ok(self.add(BlobType::Tree, json).await?.into())
    }

    fn encode(&self, kind: BlobType, plain: &[u8]) -> Result<Encoded> {
        let (digest, repository) = (sha256(plain), &self.operation.repository);
        if self.stored.has(kind, Id::new(digest))
            || lock(&self.added).contains(&(kind == BlobType::Tree, digest))
        {
            return Ok((digest, None));
        }
        let (length, compressed) = (u32::try_from(plain.len())?, repository.compress(plain)?);
        let sealed = repository.seal(compressed.as_deref().unwrap_or(plain))?;
        Ok((digest, Some((sealed, compressed.map(|_| length)))))
    }

    async fn add(self: &Arc<Self>, kind: BlobType, plain: Vec<u8>) -> Result<Id> {
        let is_whole_chunk = kind == BlobType::Data && plain.len() as u64 == CHUNK_BYTES;
        let add = async {
            let (digest, new) = if plain.len() < MIN_OFFLOADED_BYTES {
                self.encode(kind, &plain)?
            } else {
                let packer = self.clone();
                spawn_blocking(move || packer.encode(kind, &plain)).await??
            };
            if let Some((sealed, length)) = new {
                let (mut pending, is_tree) = (self.pending.lock().await, kind == BlobType::Tree);
                if lock(&self.added).insert((is_tree, digest)) {
                    pending.bytes_added += sealed.len() as u64;
                    let pack = &mut pending.packs[if is_whole_chunk { 2 } else { usize::from(is_tree) }];
                    pack.push(kind, digest, &sealed, length)?;
                    if pack.content.len() as u64 >= PACK_BYTES || pack.len() == MAX_PACK_BLOBS {
                        let full = std::mem::take(pack);
                        self.upload(&mut pending, full).await?;
                    }
                }
            }
            anyhow::Ok(Id::new(digest))
        };
        add.await.inspect_err(|error| self.operation.health.fail_with(error))
    }

    async fn upload(&self, pending: &mut Pending, pack: Pack) -> Result<()> {
        self.index(pending, MAX_UPLOADS - 1, MAX_INDEX_BLOBS).await?;
        let operation = self.operation.clone();
        pending.uploads.push_back(spawn_blocking(move || {
            pack.write(&operation).inspect_err(|error| operation.health.fail_with(error))
        }));
        Ok(())
    }

    /// Waits until at most `max_uploads` are in flight, and indexes the stored packs if they have `min_blobs`.
    async fn index(&self, pending: &mut Pending, max_uploads: usize, min_blobs: usize) -> Result<()> {
        while pending.uploads.len() > max_uploads
            && let Some(upload) = pending.uploads.pop_front()
        {
            pending.unindexed.push(upload.await??);
        }
        if pending.unindexed.iter().map(|pack| pack.blobs.len()).sum::<usize>() >= min_blobs {
            let (operation, packs) = (self.operation.clone(), std::mem::take(&mut pending.unindexed));
            spawn_blocking(move || write_index(&operation, &packs)).await??;
        }
        Ok(())
    }

    /// The encrypted size of all new blobs.
    pub(crate) async fn bytes_added(&self) -> u64 {
        self.pending.lock().await.bytes_added
    }

    pub(crate) async fn flush(&self) -> Result<()> {
        let mut pending = self.pending.lock().await;
        for pack in std::mem::take(&mut pending.packs).into_iter().filter(|pack| pack.len() > 0) {
            self.upload(&mut pending, pack).await?;
        }
        self.index(&mut pending, 0, 1).await?;
        self.operation.health.check()
    }
}
