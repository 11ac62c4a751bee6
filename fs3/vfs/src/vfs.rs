//! Path resolution and operations on the namespace.

use crate::error::{Context as _, optional};
use crate::{DirEntry, Error, Metadata, Result};
use fs3_client::{Credentials, Fs3, Inode, InodeKind, SetAttr, SetTime, symlink_target};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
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

pub(crate) fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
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

    /// The user on whose behalf operations run, as the access key maps it. Pass it to [`Vfs::client`].
    pub fn credentials(&self) -> &Credentials {
        &self.who
    }

    /// Flushes all files and ends the session, so that other nodes need not wait for its leases to expire.
    pub async fn shutdown(&self) -> Result<()> {
        Ok(self.client.shutdown().await?)
    }

    pub(crate) async fn resolve(&self, path: &Path, follow: bool) -> Result<Inode> {
        Ok(self.client.resolve(&self.who, bytes(path), follow).await?)
    }

    /// The inode number of the parent directory, and the last name, for [`Vfs::client`].
    pub async fn locate<'a>(&self, path: &'a Path) -> Result<(u64, &'a [u8])> {
        let (parent, name) = self.client.locate(&self.who, bytes(path)).await?;
        Ok((parent.inode_id, name))
    }

    /// The inode at a path, for [`Vfs::client`]. A final symbolic link is followed if `follow`.
    pub async fn inode(&self, path: impl AsRef<Path>, follow: bool) -> Result<Inode> {
        self.resolve(path.as_ref(), follow).await.context("stat", path.as_ref())
    }

    /// The attributes of a path. Follows symbolic links.
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.stat(path.as_ref(), true).await
    }

    /// As [`Vfs::metadata`], but a final symbolic link is not followed.
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.stat(path.as_ref(), false).await
    }

    async fn stat(&self, path: &Path, follow: bool) -> Result<Metadata> {
        let mut inode = self.inode(path, follow).await?;
        // A lookup does not wait for a writer that cannot reach its storage servers.
        if inode.shared {
            inode = self.client.getattr(inode.inode_id).await.context("stat", path)?;
        }
        Ok((&inode).into())
    }

    /// The entries of a directory, without `.` and `..`.
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<Vec<DirEntry>> {
        let path = path.as_ref();
        let list = async {
            let directory = self.client.resolve_directory(&self.who, bytes(path)).await?.inode_id;
            let mut entries = Vec::new();
            for entry in self.client.list_inode(&self.who, directory).await? {
                // A listing lacks the buffered writes of other clients.
                let inode = match entry.inode.filter(|inode| !inode.shared) {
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
        let (target, path) = (bytes(target.as_ref()), path.as_ref());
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
        let created = self.client.create_dirs(&self.who, bytes(path.as_ref()), mode).await;
        created.map(drop).context("create the directory", path.as_ref())
    }

    /// Removes a file or a symbolic link, and with `recursive` also a directory with its contents. Returns the
    /// number of removed entries.
    pub async fn remove(&self, path: impl AsRef<Path>, recursive: bool) -> Result<u64> {
        self.client
            .remove_at(&self.who, bytes(path.as_ref()), recursive)
            .await
            .context("remove", path.as_ref())
    }

    /// Removes a file or a symbolic link.
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        self.remove(path, false).await.map(drop)
    }

    /// Removes a file, a symbolic link, or a directory with its contents.
    pub async fn remove_all(&self, path: impl AsRef<Path>) -> Result<()> {
        self.remove(path, true).await.map(drop)
    }

    /// Removes an empty directory.
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        let (parent, name) = self.locate(path).await.context("remove", path)?;
        self.client.unlink(&self.who, parent, name, true).await.context("remove", path)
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

    /// Sets the access and modification times to now. Unlike [`Vfs::set_mtime`], write permission is enough.
    pub async fn touch(&self, path: impl AsRef<Path>) -> Result<()> {
        let now = Some(SetTime::Now);
        self.set_attributes(path.as_ref(), SetAttr { atime: now, mtime: now, ..SetAttr::default() }).await
    }

    async fn set_attributes(&self, path: &Path, change: SetAttr) -> Result<()> {
        const OPERATION: &str = "set the attributes of";
        let inode = self.resolve(path, true).await.context(OPERATION, path)?;
        self.client.setattr(&self.who, inode.inode_id, &change).await.map(drop).context(OPERATION, path)
    }
}
