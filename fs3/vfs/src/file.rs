//! Open files.

use crate::error::{Context as _, optional};
use crate::vfs::bytes;
use crate::{Metadata, Result, Vfs};
use fs3_client::path::COPY_BYTES;
use fs3_client::{Data, Durability, OpenMode};
use std::path::{Path, PathBuf};

pub(crate) const DEFAULT_FILE_MODE: u32 = 0o666;
pub(crate) const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };

/// An open file. Several tasks may use it at once.
pub struct File {
    pub(crate) inner: fs3_client::File,
    pub(crate) vfs: Vfs,
    pub(crate) path: PathBuf,
}

impl Vfs {
    /// Opens a file for reading.
    pub async fn open(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_existing(path.as_ref(), OpenMode::default()).await
    }

    /// Opens a file for reading and writing in place. A missing file is created.
    pub async fn open_for_writing(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_or_create(path.as_ref(), WRITE).await
    }

    /// As [`Vfs::open_for_writing`], but needs no read permission.
    pub async fn open_for_appending(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_or_create(path.as_ref(), OpenMode { read: false, ..WRITE }).await
    }

    async fn open_or_create(&self, path: &Path, mode: OpenMode) -> Result<File> {
        if let Some(file) = optional(self.open_existing(path, mode).await)? {
            return Ok(file);
        }
        let (parent, name, _) = self.destination(path, true).await.context("create", path)?;
        self.create_in_place((parent, &name), path, DEFAULT_FILE_MODE, false).await
    }

    pub(crate) async fn open_existing(&self, path: &Path, mode: OpenMode) -> Result<File> {
        Ok(self.file(self.client.open_at(&self.who, bytes(path), mode).await.context("open", path)?, path))
    }

    pub(crate) async fn create_in_place(
        &self,
        (parent, name): (u64, &[u8]),
        path: &Path,
        mode: u32,
        exclusive: bool,
    ) -> Result<File> {
        let created = self.client.create(&self.who, parent, name, mode, exclusive, WRITE).await;
        Ok(self.file(created.context("create", path)?.1, path))
    }

    pub(crate) fn file(&self, inner: fs3_client::File, path: &Path) -> File {
        File { inner, vfs: self.clone(), path: path.to_owned() }
    }

    /// Reads a whole file.
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        self.client.read_all(&self.who, bytes(path.as_ref())).await.context("open", path.as_ref())
    }
}

impl File {
    /// The current attributes.
    pub async fn metadata(&self) -> Result<Metadata> {
        let id = self.inner.inode_id();
        // A later snapshot may reuse the number, and a file in a snapshot never changes.
        if fs3_client::snapshot::is_read_only(id) {
            return Ok((&self.inner.attributes()).into());
        }
        Ok((&self.vfs.client.getattr(id).await.context("stat", &self.path)?).into())
    }

    /// Reads `len` bytes, or fewer at the end of the file. One call returns at most 64 MiB.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Data> {
        self.inner.read_at(offset, len, false).await.context("read", &self.path)
    }

    /// Fills `buffer`, and returns the number of bytes. It is smaller only at the end of the file, and the rest of
    /// the buffer is then unspecified.
    pub async fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<usize> {
        let mut filled = 0;
        for part in buffer.chunks_mut(COPY_BYTES) {
            let (start, len) = (offset.saturating_add(filled as u64), part.len());
            let mut write = |at: usize, bytes: &[u8]| part[at..at + bytes.len()].copy_from_slice(bytes);
            let read =
                self.inner.read_into(start, len, false, &mut write).await.context("read", &self.path)?;
            filled += read;
            if read < len {
                break;
            }
        }
        Ok(filled)
    }

    /// Writes all of `data`. It is durable after [`File::sync`] or [`File::close`].
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.inner.write_at(offset, data, Durability::Buffered).await.context("write", &self.path)
    }

    /// Writes at the end of the file. Appends of different clients do not overlap.
    pub async fn append(&self, data: &[u8]) -> Result<()> {
        self.inner.append(data, Durability::Buffered).await.map(drop).context("write", &self.path)
    }

    /// Fills this empty file with the contents of `source`, sharing its chunks where the cluster allows it.
    pub(crate) async fn copy_from(&self, source: &File) -> Result<()> {
        let cloned = self.inner.clone_range(&source.inner, 0, source.inner.length()).await;
        let mut offset = cloned.context("clone", &source.path)?.unwrap_or(0);
        loop {
            let data = source.read_at(offset, COPY_BYTES).await?;
            if data.is_empty() {
                return Ok(());
            }
            self.write_at(offset, &data).await?;
            offset += data.len() as u64;
        }
    }

    /// Makes all writes durable.
    pub async fn sync(&self) -> Result<()> {
        self.inner.fsync().await.context("write", &self.path)
    }

    /// Makes all writes durable, and closes the file. Dropping it does the same, but cannot report an error.
    pub async fn close(&self) -> Result<()> {
        self.inner.close().await.context("close", &self.path)
    }
}
