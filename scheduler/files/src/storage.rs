//! The place of images and code snapshots: fs3, or a shared directory. Paths are relative to its root.

use crate::attributes::Attributes;
use crate::directory::Directory;
use anyhow::{Result, bail, ensure};
use firefly_context::Context;
use fs3_client::path::ACL_XATTR;
use fs3_client::{Credentials, FileLock, LockError, LockFamily, LockMode, LockOwner, LockRange};
use fs3_vfs::copy::{self, Progress, Request};
use fs3_vfs::{Replace, Vfs};
use scheduler_job::store::SNAPSHOTS;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) enum Storage {
    Fs3(Vfs),
    Directory(Directory),
}

/// Calls the method of this name on either kind of storage.
macro_rules! forward {
    ($storage:expr, $method:ident($($argument:expr),*)) => {
        match $storage {
            Storage::Fs3(fs) => Ok(fs.$method($($argument),*).await?),
            Storage::Directory(dir) => dir.$method($($argument),*).await,
        }
    };
}

impl Storage {
    /// The storage for new files, and the shared directory if that only holds the files from before fs3 was added.
    pub(crate) async fn open(context: &Context, client_name: &str) -> Result<(Self, Option<Self>)> {
        let directory =
            context.cluster.shared_dir.as_deref().map(|dir| Directory::open(dir).map(Self::Directory));
        if context.cluster.has_file_system() {
            let fs = Vfs::connect(Some(&context.state), client_name).await?;
            let warn = |error: &anyhow::Error| eprintln!("ff: warning: {error}");
            return Ok((Self::Fs3(fs), directory.and_then(|opened| opened.inspect_err(warn).ok())));
        }
        let Some(directory) = directory else {
            bail!(
                "this cluster has no fs3 file system and no shared directory for images and code snapshots: set \
                 `shared_dir` (docs/adoption.md)"
            );
        };
        Ok((directory?, None))
    }

    /// The same storage with root's rights on fs3. A directory is always accessed with the process's own rights.
    pub(crate) fn as_root(&self) -> Self {
        match self {
            Self::Fs3(fs) => Self::Fs3(Vfs::new(fs.client().clone(), Credentials::ROOT)),
            Self::Directory(dir) => Self::Directory(dir.clone()),
        }
    }

    /// A path as messages name it.
    pub(crate) fn describe(&self, path: impl AsRef<Path>) -> String {
        match self {
            Self::Fs3(_) => format!("/{} on fs3", path.as_ref().display()),
            Self::Directory(dir) => dir.root().join(path).display().to_string(),
        }
    }

    /// Creates the directory of snapshots, and `more` beside it. This requires the cluster secret on fs3, and root's
    /// rights in a directory.
    pub(crate) async fn create_layout(&self, more: &[&str]) -> Result<()> {
        if let Self::Directory(dir) = self {
            dir.check_root_access()?;
        }
        let storage = self.as_root();
        let more = more.iter().map(|path| (*path, 0o755));
        for (path, mode) in [(".firefly", 0o755), (SNAPSHOTS, 0o1777)].into_iter().chain(more) {
            match &storage {
                Self::Fs3(fs) => fs.create_dir_all(path, mode).await?,
                Self::Directory(dir) => dir.create_with_exact_mode(path, mode)?,
            }
            let owner = storage.attributes(path).await?.uid;
            ensure!(
                owner == 0,
                "{} belongs to uid {owner}, but must belong to root: remove it",
                self.describe(path)
            );
        }
        Ok(())
    }

    /// A symbolic link is not followed.
    pub(crate) async fn attributes(&self, path: impl AsRef<Path>) -> io::Result<Attributes> {
        match self {
            Self::Fs3(fs) => Ok(fs.symlink_metadata(path).await?.into()),
            Self::Directory(dir) => dir.attributes(path.as_ref()).await,
        }
    }

    pub(crate) async fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<Vec<(OsString, Attributes)>> {
        match self {
            Self::Fs3(fs) => Ok(fs
                .read_dir(path)
                .await?
                .into_iter()
                .map(|entry| (entry.name, entry.metadata.into()))
                .collect()),
            Self::Directory(dir) => dir.read_dir(path.as_ref()).await,
        }
    }

    pub(crate) async fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        forward!(self, read(path.as_ref()))
    }

    /// The new file has mode 0600, whatever the umask permits.
    pub(crate) async fn write(&self, path: impl AsRef<Path>, contents: &[u8]) -> io::Result<()> {
        match self {
            Self::Fs3(fs) => {
                let who = Credentials { umask: 0o077, ..fs.credentials().clone() };
                Ok(Vfs::new(fs.client().clone(), who).write(path, contents).await?)
            }
            Self::Directory(dir) => dir.write(path.as_ref(), contents).await,
        }
    }

    /// Lets only its owner and the user with this UID enter and list a directory.
    pub(crate) async fn admit_only(&self, path: &Path, uid: u32) -> io::Result<()> {
        // Linux's format: the version, then the tag, rights and ID for the owner, the user, the group, the mask and others.
        let entries: [(u32, u32, u32); 5] = [(1, 7, !0), (2, 5, uid), (4, 0, !0), (16, 5, !0), (32, 0, !0)];
        let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
        let acl: Vec<u8> = [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect();
        match self {
            Self::Fs3(fs) => {
                let id = fs.inode(path, false).await?.inode_id;
                let set = fs.client().setxattr(fs.credentials(), id, ACL_XATTR, &acl, 0).await;
                Ok(set.map_err(fs3_vfs::Error::from)?)
            }
            Self::Directory(dir) => dir.set_acl(path, acl).await,
        }
    }

    pub(crate) async fn create_dir(&self, path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
        forward!(self, create_dir(path.as_ref(), mode))
    }

    pub(crate) async fn create_dir_all(&self, path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
        forward!(self, create_dir_all(path.as_ref(), mode))
    }

    pub(crate) async fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        forward!(self, symlink(target, path))
    }

    pub(crate) async fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        forward!(self, read_link(path))
    }

    /// Copies a regular file within the storage, with its mode. On fs3, the copy is a clone.
    pub(crate) async fn copy_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self {
            Self::Fs3(fs) => {
                fs.copy_file(from, to).await?;
                Ok(fs.set_mode(to, fs.metadata(from).await?.mode & 0o777).await?)
            }
            Self::Directory(dir) => dir.put(vec![(dir.root().join(from), to.to_owned())], &|_, _| {}).await,
        }
    }

    pub(crate) async fn set_mode(&self, path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
        forward!(self, set_mode(path.as_ref(), mode))
    }

    pub(crate) async fn remove_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        forward!(self, remove_file(path.as_ref()))
    }

    pub(crate) async fn remove_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        forward!(self, remove_dir(path.as_ref()))
    }

    pub(crate) async fn remove_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        forward!(self, remove_all(path.as_ref()))
    }

    /// Replaces `to` atomically and durably.
    pub(crate) async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self {
            Self::Fs3(fs) => fs.rename(from, to, Replace::Yes).await?,
            Self::Directory(dir) => dir.rename(from, to).await?,
        }
        self.sync().await
    }

    /// Waits until other machines see the new directory entries.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        if let Self::Fs3(fs) = self {
            fs.client().sync_directories().await.map_err(fs3_vfs::Error::from)?;
        }
        Ok(())
    }

    /// Copies local files into the storage.
    pub(crate) async fn put(&self, paths: Vec<(PathBuf, PathBuf)>, progress: Progress<'_>) -> io::Result<()> {
        match self {
            Self::Fs3(fs) => {
                Ok(copy::put(fs, &Request { paths, resume: false }, progress).await.map(drop)?)
            }
            Self::Directory(dir) => dir.put(paths, progress).await,
        }
    }

    /// Locks one byte of a file until the storage is closed. Returns false if it is locked and `waits` is not set.
    pub(crate) async fn lock(&self, path: &str, byte: u64, waits: bool) -> Result<bool> {
        let fs = match self {
            Self::Fs3(fs) => fs,
            Self::Directory(dir) => return dir.lock(path, byte, waits).await,
        };
        let file = fs.open_for_writing(path).await?;
        let owner = LockOwner { inode: file.metadata().await?.inode, family: LockFamily::Posix, owner: 1 };
        file.close().await?;
        // Otherwise any user could block imports with a lock.
        fs.set_mode(path, 0o600).await?;
        let range = LockRange { first: byte, last: byte };
        let lock = FileLock { range, mode: LockMode::Exclusive, pid: std::process::id() };
        match fs.client().lock(owner, lock, waits, std::future::pending()).await {
            Err(LockError::Conflict) => Ok(false),
            locked => Ok(locked.map(|_| true)?),
        }
    }

    /// Ends the connection, and releases its locks.
    pub(crate) async fn close(self) -> Result<()> {
        if let Self::Fs3(fs) = self {
            fs.shutdown().await?;
        }
        Ok(())
    }
}
