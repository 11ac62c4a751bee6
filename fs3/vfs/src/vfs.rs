//! Path resolution and operations on the namespace.

use crate::error::{Context as _, optional};
use crate::{DirEntry, Error, FileKind, Metadata, Result};
use fs3_client::{Credentials, Fs3, Inode, InodeKind, SetAttr, symlink_target};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// `RENAME_NOREPLACE`.
const NO_REPLACE: u32 = 1;

/// A connection to a file system. Clones share the connection and its caches.
#[derive(Clone)]
pub struct Vfs {
    pub(crate) client: Arc<Fs3>,
    pub(crate) who: Credentials,
}

/// Whether an operation may replace an existing destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    /// Replace it atomically.
    Yes,
    /// Fail with `EEXIST`.
    No,
}

impl Replace {
    pub(crate) fn rename_flags(self) -> u32 {
        if self == Self::No { NO_REPLACE } else { 0 }
    }
}

impl Vfs {
    /// Uses an existing client on behalf of `who`.
    pub fn new(client: Arc<Fs3>, who: Credentials) -> Self {
        Self { who: client.effective(who), client }
    }

    /// The inode-level client, for locks, extended attributes and statistics.
    pub fn client(&self) -> &Arc<Fs3> {
        &self.client
    }

    /// Flushes all files and ends the session, so that other nodes need not wait for its leases to expire.
    pub async fn shutdown(&self) -> Result<()> {
        Ok(self.client.shutdown().await?)
    }

    /// Every path of this crate is resolved here.
    pub(crate) async fn resolve(&self, path: &Path, follow: bool) -> Result<Inode> {
        Ok(self.client.resolve(&self.who, path.as_os_str().as_bytes(), follow).await?)
    }

    /// The inode number of the parent directory, and the last name.
    pub(crate) async fn locate<'a>(&self, path: &'a Path) -> Result<(u64, &'a [u8])> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(Error::new(Errno::INVAL, "the path does not name a directory entry"));
        };
        Ok((self.directory(parent).await?, name.as_bytes()))
    }

    async fn directory(&self, path: &Path) -> Result<u64> {
        let inode = self.resolve(path, true).await?;
        if inode.kind() == InodeKind::Directory { Ok(inode.inode_id) } else { Err(Errno::NOTDIR.into()) }
    }

    /// The attributes of a path. Follows symbolic links.
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        let path = path.as_ref();
        Ok((&self.resolve(path, true).await.context("stat", path)?).into())
    }

    /// As [`Vfs::metadata`], but a final symbolic link is not followed.
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        let path = path.as_ref();
        Ok((&self.resolve(path, false).await.context("stat", path)?).into())
    }

    /// The entries of a directory, without `.` and `..`.
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<Vec<DirEntry>> {
        let path = path.as_ref();
        let list = async {
            let (directory, mut entries) = (self.directory(path).await?, Vec::new());
            for entry in self.client.list_inode(&self.who, directory).await? {
                let inode = match entry.inode {
                    Some(inode) => Some(inode),
                    None => {
                        let found = self.client.lookup(&self.who, directory, &entry.name).await;
                        optional(found.map_err(Error::from))?
                    }
                };
                let name = OsString::from_vec(entry.name);
                entries.extend(inode.map(|inode| DirEntry { name, metadata: (&inode).into() }));
            }
            Ok::<_, Error>(entries)
        };
        list.await.context("list", path)
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, path: impl AsRef<Path>) -> Result<PathBuf> {
        let path = path.as_ref();
        let target = self.resolve(path, false).await.and_then(|inode| match inode.kind() {
            InodeKind::Symlink => Ok(OsStr::from_bytes(symlink_target(&inode)).into()),
            _ => Err(Error::new(Errno::INVAL, "it is not a symbolic link")),
        });
        target.context("read the link", path)
    }

    /// Creates a symbolic link at `path`.
    pub async fn symlink(&self, target: impl AsRef<Path>, path: impl AsRef<Path>) -> Result<()> {
        let (target, path) = (target.as_ref().as_os_str().as_bytes(), path.as_ref());
        let (parent, name) = self.locate(path).await.context("create", path)?;
        self.client.symlink(&self.who, parent, name, target).await.map(drop).context("create", path)
    }

    /// Creates a directory. The umask applies to `mode`.
    pub async fn create_dir(&self, path: impl AsRef<Path>, mode: u32) -> Result<()> {
        let path = path.as_ref();
        let (parent, name) = self.locate(path).await.context("create", path)?;
        self.client.mkdir(&self.who, parent, name, mode).await.map(drop).context("create", path)
    }

    /// Creates a directory and its parents, unless they exist.
    pub async fn create_dir_all(&self, path: impl AsRef<Path>, mode: u32) -> Result<()> {
        let (path, mut missing) = (path.as_ref(), Vec::new());
        for ancestor in path.ancestors() {
            if optional(self.metadata(ancestor).await)?.is_some() {
                break;
            }
            missing.push(ancestor);
        }
        for directory in missing.into_iter().rev().filter(|path| path.file_name().is_some()) {
            match self.create_dir(directory, mode).await {
                // Another process was faster.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created?,
            }
        }
        match self.metadata(path).await?.kind {
            FileKind::Directory => Ok(()),
            _ => Err(Errno::EXIST).context("create the directory", path),
        }
    }

    /// Removes a file or a symbolic link.
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        self.unlink(path.as_ref(), false).await
    }

    /// Removes an empty directory.
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        self.unlink(path.as_ref(), true).await
    }

    async fn unlink(&self, path: &Path, is_directory: bool) -> Result<()> {
        let (parent, name) = self.locate(path).await.context("remove", path)?;
        self.client.unlink(&self.who, parent, name, is_directory).await.context("remove", path)
    }

    /// Removes a file, a symbolic link, or a directory with its contents.
    pub async fn remove_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        let (parent, name) = self.locate(path).await.context("remove", path)?;
        let inode = self.client.lookup(&self.who, parent, name).await.context("remove", path)?;
        let removed = match inode.kind() {
            InodeKind::Directory => {
                self.client.remove_directory(&self.who, parent, name, inode.inode_id).await.map(drop)
            }
            _ => self.client.unlink(&self.who, parent, name, false).await,
        };
        removed.context("remove", path)
    }

    /// Renames a file or a directory atomically.
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>, replace: Replace) -> Result<()> {
        let (from, to) = (from.as_ref(), to.as_ref());
        let rename = async {
            let (from, to) = (self.locate(from).await?, self.locate(to).await?);
            Ok::<_, Error>(self.client.rename(&self.who, from, to, replace.rename_flags()).await?)
        };
        rename.await.context(&format!("rename {} to", from.display()), to)
    }

    /// Sets the permission bits.
    pub async fn set_mode(&self, path: impl AsRef<Path>, mode: u32) -> Result<()> {
        self.set_attributes(path.as_ref(), SetAttr { mode: Some(mode), ..SetAttr::default() }).await
    }

    /// Sets the modification time, in nanoseconds since 1970.
    pub async fn set_mtime(&self, path: impl AsRef<Path>, mtime_ns: i128) -> Result<()> {
        let mtime = Some(crate::metadata::set_time(mtime_ns));
        self.set_attributes(path.as_ref(), SetAttr { mtime, ..SetAttr::default() }).await
    }

    async fn set_attributes(&self, path: &Path, change: SetAttr) -> Result<()> {
        const OPERATION: &str = "set the attributes of";
        let inode = self.resolve(path, true).await.context(OPERATION, path)?;
        self.client.setattr(&self.who, inode.inode_id, &change).await.map(drop).context(OPERATION, path)
    }
}
