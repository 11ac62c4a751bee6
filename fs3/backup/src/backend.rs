//! The storage interface of `rustic_core`, implemented on a backup location.

use crate::throttle::Throttle;
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use firefly_store::ObjectStore;
use firefly_types::clock::unix_ms;
use firefly_types::lock;
use ring::digest::{SHA256, digest};
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

/// Small files and directories are neighbours in their packs, so they are read in aligned blocks of this size.
const BLOCK_BYTES: u32 = 1 << 20;
const MAX_CACHED_BYTES: usize = 128 << 20;

/// On processors without SHA instructions, `ring` is faster than the library's own `sha2`.
pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The ID of a blob or an object with this content.
pub(crate) fn hash(bytes: &[u8]) -> Id {
    Id::new(sha256(bytes))
}

pub(crate) fn object_name(directory: &str, id: &Id) -> String {
    let hex = id.to_hex();
    match directory {
        "config" => directory.into(),
        "data" => format!("data/{}/{}", &hex.as_str()[..2], hex.as_str()),
        _ => format!("{directory}/{}", hex.as_str()),
    }
}

/// A backup location. Its errors name the object.
pub(crate) struct Location {
    pub(crate) name: String,
    pub(crate) objects: ObjectStore,
    pub(crate) throttle: Throttle,
    pub(crate) is_read_only: bool,
}

impl Location {
    pub(crate) fn wait(&self, bytes: usize) {
        std::thread::sleep(self.throttle.delay(bytes as u64, Instant::now()));
    }

    /// Skips files whose name is not an ID, such as unfinished ones.
    pub(crate) fn list(&self, directory: &str) -> Result<Vec<(Id, u32)>> {
        let objects = self.objects.list(directory);
        let objects = objects.with_context(|| format!("cannot list {}/{directory}", self.name))?;
        let parse = |(name, size): (String, u64)| {
            let id = name.rsplit('/').next()?.parse().ok()?;
            (object_name(directory, &id) == name).then_some((id, u32::try_from(size).unwrap_or(u32::MAX)))
        };
        Ok(objects.into_iter().filter_map(parse).collect())
    }

    pub(crate) fn read(&self, name: &str, offset: u32, length: u32) -> Result<Bytes> {
        let bytes = self.objects.read_range(name, offset.into(), length.into());
        let bytes = bytes.with_context(|| format!("cannot read {}/{name}", self.name))?;
        if name.starts_with("data/") {
            self.wait(bytes.len());
        }
        Ok(bytes.into())
    }

    /// `None`: the object does not exist.
    pub(crate) fn read_optional(&self, name: &str) -> Result<Option<Bytes>> {
        let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        match self.read(name, 0, u32::MAX) {
            Err(error) if error.downcast_ref().is_some_and(is_missing) => Ok(None),
            bytes => bytes.map(Some),
        }
    }

    fn require_writable(&self) -> Result<()> {
        ensure!(!self.is_read_only, "cannot change {}: a rehearsal only reads the repository", self.name);
        Ok(())
    }

    pub(crate) fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.require_writable()?;
        self.objects.write(name, bytes).with_context(|| format!("cannot write {}/{name}", self.name))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.require_writable()?;
        self.objects.remove(name).with_context(|| format!("cannot remove {}/{name}", self.name))
    }
}

pub(crate) fn io_kind(error: &anyhow::Error) -> io::ErrorKind {
    error.downcast_ref().map_or(io::ErrorKind::Other, io::Error::kind)
}

/// Whether an operation may continue. All its threads share this.
pub(crate) struct Health {
    failure: OnceLock<(io::ErrorKind, String)>,
    /// Wall-clock time, because other processes judge the lock's age by it, and it advances during a suspend.
    lock_deadline_ms: AtomicU64,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self { failure: OnceLock::new(), lock_deadline_ms: AtomicU64::new(u64::MAX) }
    }

    /// Stops the operation. The first cause is kept.
    pub(crate) fn fail(&self, cause: String) {
        let _ = self.failure.set((io::ErrorKind::Other, cause));
    }

    pub(crate) fn fail_with(&self, error: &anyhow::Error) {
        let _ = self.failure.set((io_kind(error), format!("{error:#}")));
    }

    pub(crate) fn set_lock_deadline(&self, unix_ms: u64) {
        self.lock_deadline_ms.store(unix_ms, Ordering::Relaxed);
    }

    pub(crate) fn check(&self) -> Result<()> {
        if unix_ms() > self.lock_deadline_ms.load(Ordering::Relaxed) {
            self.fail("the lock on the repository was not renewed in time; run the command again".into());
        }
        match self.failure.get() {
            Some((kind, cause)) => Err(io::Error::new(*kind, cause.as_str()).into()),
            None => Ok(()),
        }
    }
}

/// How a session sees the repository.
#[derive(Default)]
pub(crate) struct View {
    /// Objects that exist only in memory.
    pub(crate) overlay: Vec<(FileType, Id, Bytes)>,
    /// List only these packs, and no index files.
    pub(crate) only_packs: Option<Vec<(Id, u32)>>,
    /// Verify a whole pack before any of its chunks is used, because they are copied without being decrypted.
    pub(crate) verifies_packs: bool,
}

/// A pack and an offset in it. `None`: the whole pack.
type BlockKey = (Id, Option<u32>);

#[derive(Default)]
struct Blocks {
    /// Each is locked while it is fetched.
    by_key: HashMap<BlockKey, Arc<Mutex<Option<Bytes>>>>,
    /// The fetched ones and their sizes, oldest first.
    order: VecDeque<(BlockKey, usize)>,
    bytes: usize,
}

pub(crate) struct Backend {
    location: Arc<Location>,
    health: Arc<Health>,
    view: View,
    blocks: Mutex<Blocks>,
}

fn to_library<T>(result: Result<T>) -> RusticResult<T> {
    result.map_err(|error| RusticError::new(ErrorKind::Backend, format!("{error:#}")))
}

impl Backend {
    pub(crate) fn new(location: Arc<Location>, health: Arc<Health>, view: View) -> Self {
        Self { location, health, view, blocks: Mutex::default() }
    }

    fn in_overlay(&self, kind: FileType, id: &Id) -> Option<&Bytes> {
        self.view.overlay.iter().find(|object| (object.0, &object.1) == (kind, id)).map(|object| &object.2)
    }

    /// A failure stops the operation, which keeps the error's kind. The library keeps only its text.
    fn change(&self, change: impl FnOnce() -> Result<()>) -> RusticResult<()> {
        let result = self.health.check().and_then(|()| change());
        to_library(result.inspect_err(|error| self.health.fail_with(error)))
    }

    fn read_verified(&self, kind: FileType, id: &Id) -> Result<Bytes> {
        let name = object_name(kind.dirname(), id);
        let bytes = self.location.read(&name, 0, u32::MAX)?;
        ensure!(hash(&bytes) == *id, "{}/{name} is damaged: its checksum is wrong", self.location.name);
        Ok(bytes)
    }

    fn block(&self, key: BlockKey) -> Result<Bytes> {
        let block = lock(&self.blocks).by_key.entry(key).or_default().clone();
        let mut block = lock(&block);
        if let Some(bytes) = &*block {
            return Ok(bytes.clone());
        }
        let bytes = match key {
            (pack, Some(start)) => self.location.read(&object_name("data", &pack), start, BLOCK_BYTES)?,
            (pack, None) => self.read_verified(FileType::Pack, &pack)?,
        };
        let mut blocks = lock(&self.blocks);
        while blocks.bytes > MAX_CACHED_BYTES
            && let Some((oldest, size)) = blocks.order.pop_front()
        {
            blocks.by_key.remove(&oldest);
            blocks.bytes -= size;
        }
        blocks.order.push_back((key, bytes.len()));
        blocks.bytes += bytes.len();
        Ok(block.insert(bytes).clone())
    }

    fn read_range(&self, kind: FileType, id: &Id, is_tree: bool, offset: u32, length: u32) -> Result<Bytes> {
        let (name, within) = (object_name(kind.dirname(), id), offset % BLOCK_BYTES);
        let (bytes, start) = match self.in_overlay(kind, id) {
            Some(bytes) => (bytes.clone(), offset),
            None if self.view.verifies_packs && !is_tree => (self.block((*id, None))?, offset),
            // The headers of unindexed packs are read only once.
            None if self.view.only_packs.is_none() && length <= BLOCK_BYTES - within => {
                (self.block((*id, Some(offset - within)))?, within)
            }
            None => (self.location.read(&name, offset, length)?, 0),
        };
        let end = start as usize + length as usize;
        if bytes.len() < end {
            bail!("{}/{name} is truncated", self.location.name);
        }
        Ok(bytes.slice(start as usize..end))
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.location.name.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let mut listed = match (kind, &self.view.only_packs) {
            // An existing configuration is always in the overlay.
            (FileType::Config, _) | (FileType::Index, Some(_)) => Vec::new(),
            (FileType::Pack, Some(packs)) => packs.clone(),
            _ => to_library(self.location.list(kind.dirname()))?,
        };
        let overlay = self.view.overlay.iter().filter(|object| object.0 == kind);
        listed.extend(overlay.map(|(_, id, bytes)| (*id, bytes.len() as u32)));
        Ok(listed)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        to_library(self.in_overlay(kind, id).cloned().map_or_else(|| self.read_verified(kind, id), Ok))
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        is_tree: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        to_library(self.read_range(kind, id, is_tree, offset, length))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        object_name(kind.dirname(), id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let (name, bytes) = (object_name(kind.dirname(), id), content.slice().concat());
        self.change(|| {
            if kind == FileType::Pack {
                self.location.wait(bytes.len());
            }
            self.location.write(&name, &bytes)
        })
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.change(|| self.location.remove(&object_name(kind.dirname(), id)))
    }
}
