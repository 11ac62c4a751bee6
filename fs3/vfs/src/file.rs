//! Open files, and files that appear under their name only when they are complete.

use crate::error::{Context as _, optional};
use crate::vfs::bytes;
use crate::{Error, FileKind, Metadata, Replace, Result, Vfs};
use fs3_client::path::COPY_BYTES;
use fs3_client::{Data, Durability, OpenMode};
use rustix::io::Errno;
use std::ops::Deref;
use std::path::{Path, PathBuf};

/// The start of the name of every incomplete file.
pub(crate) const PARTIAL_PREFIX: &str = ".ff-part-";

const DEFAULT_FILE_MODE: u32 = 0o666;
const PERMISSION_BITS: u32 = 0o777;
const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };

/// An open file. Several tasks may use it at once.
pub struct File {
    pub(crate) inner: fs3_client::File,
    vfs: Vfs,
    path: PathBuf,
}

/// A file that is written under a temporary name. If it is dropped without [`NewFile::commit`] or
/// [`NewFile::discard`], the temporary file stays.
pub struct NewFile {
    file: File,
    parent: u64,
    temporary_name: String,
    name: Vec<u8>,
    replace: Replace,
}

impl Vfs {
    /// Opens a file for reading.
    pub async fn open(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_existing(path.as_ref(), OpenMode::default()).await
    }

    /// Opens a file for reading and writing in place. A missing file is created.
    pub async fn open_for_writing(&self, path: impl AsRef<Path>) -> Result<File> {
        let path = path.as_ref();
        match optional(self.open_existing(path, WRITE).await)? {
            Some(file) => Ok(file),
            None => {
                let entry = self.locate(path).await.context("create", path)?;
                self.create_in_place(entry, path, DEFAULT_FILE_MODE, false).await
            }
        }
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

    fn file(&self, inner: fs3_client::File, path: &Path) -> File {
        File { inner, vfs: self.clone(), path: path.to_owned() }
    }

    /// Starts a new file, which gets its name in [`NewFile::commit`]. If it replaces a file, it has no permissions
    /// that the old one lacks. A symbolic link at `path` is replaced, not followed.
    pub async fn create(&self, path: impl AsRef<Path>, replace: Replace) -> Result<NewFile> {
        let path = path.as_ref();
        let create = async {
            let (parent, name) = self.locate(path).await?;
            let (mut who, mut mode) = (self.who.clone(), DEFAULT_FILE_MODE);
            match optional(self.resolve(path, false).await)?.as_ref().map(Metadata::from) {
                Some(_) if replace == Replace::No => return Err(Errno::EXIST.into()),
                Some(old) if old.kind == FileKind::Directory => return Err(Errno::ISDIR.into()),
                Some(old) if old.kind == FileKind::File => {
                    (who.umask, mode) = (0, old.mode & PERMISSION_BITS)
                }
                _ => {}
            }
            let temporary_name = format!("{PARTIAL_PREFIX}{:016x}", rand::random::<u64>());
            let (_, inner) =
                self.client.create(&who, parent, temporary_name.as_bytes(), mode, true, WRITE).await?;
            let (file, name) = (self.file(inner, path), name.to_vec());
            Ok::<_, Error>(NewFile { file, parent, temporary_name, name, replace })
        };
        create.await.context("create", path)
    }

    /// Reads a whole file.
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        self.client.read_all(&self.who, bytes(path.as_ref())).await.context("open", path.as_ref())
    }

    /// Creates or replaces a file atomically.
    pub async fn write(&self, path: impl AsRef<Path>, contents: &[u8]) -> Result<()> {
        let file = self.create(path, Replace::Yes).await?;
        file.commit_if(file.write_at(0, contents).await).await
    }

    /// Copies a file atomically. The copy shares the source's chunks where the cluster allows it.
    pub async fn copy_file(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        let (source, copy) = (self.open(from).await?, self.create(to, Replace::Yes).await?);
        let fill = async {
            let cloned = copy.inner.clone_range(&source.inner, 0, source.inner.length()).await;
            let mut offset = cloned.context("clone", &source.path)?.unwrap_or(0);
            loop {
                let data = source.read_at(offset, COPY_BYTES).await?;
                if data.is_empty() {
                    return source.close().await;
                }
                copy.write_at(offset, &data).await?;
                offset += data.len() as u64;
            }
        };
        copy.commit_if(fill.await).await
    }
}

impl File {
    /// The current attributes.
    pub async fn metadata(&self) -> Result<Metadata> {
        Ok((&self.vfs.client.getattr(self.inner.inode_id()).await.context("stat", &self.path)?).into())
    }

    /// Reads `len` bytes, or fewer at the end of the file. One call returns at most 64 MiB.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Data> {
        self.inner.read_at(offset, len, false).await.context("read", &self.path)
    }

    /// Fills `buffer`, and returns the number of bytes. It is smaller only at the end of the file.
    pub async fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<usize> {
        let mut filled = 0;
        for part in buffer.chunks_mut(COPY_BYTES) {
            let data = self.read_at(offset.saturating_add(filled as u64), part.len()).await?;
            part[..data.len()].copy_from_slice(&data);
            filled += data.len();
            if data.len() < part.len() {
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

    /// Makes all writes durable.
    pub async fn sync(&self) -> Result<()> {
        self.inner.fsync().await.context("write", &self.path)
    }

    /// Makes all writes durable, and closes the file. Dropping it does the same, but cannot report an error.
    pub async fn close(&self) -> Result<()> {
        self.inner.close().await.context("close", &self.path)
    }
}

impl NewFile {
    /// Makes the file durable, and then gives it its name. After a failure, the file is discarded.
    pub async fn commit(&self) -> Result<()> {
        self.commit_if(Ok(())).await
    }

    async fn commit_if(&self, written: Result<()>) -> Result<()> {
        let commit = async {
            written?;
            self.file.close().await?;
            let File { vfs, path, .. } = &self.file;
            let (from, to) = ((self.parent, self.temporary_name.as_bytes()), (self.parent, &self.name[..]));
            vfs.client.rename(&vfs.who, from, to, self.replace.rename_flags()).await.context("create", path)
        };
        let committed = commit.await;
        if committed.is_err() {
            // The first error is the cause.
            let _ = self.discard().await;
        }
        committed
    }

    /// Removes the temporary file. The destination is unchanged.
    pub async fn discard(&self) -> Result<()> {
        let File { vfs, path, .. } = &self.file;
        // The data is not needed, so a failed flush does not matter.
        let _ = self.file.close().await;
        let removed = vfs.client.unlink(&vfs.who, self.parent, self.temporary_name.as_bytes(), false).await;
        removed.context("remove the partial copy of", path)
    }
}

impl Deref for NewFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}
