//! fs3 as a side of a copy.

use super::side::Side;
use crate::error::Context as _;
use crate::metadata::set_time;
use crate::{DirEntry, File, Metadata, Result, Vfs};
use fs3_client::{Data, OpenMode, SetAttr};
use std::cell::RefCell;
use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

pub(super) struct Remote {
    vfs: Vfs,
    /// Inode numbers of the destination's directories. The copy's own changes invalidate the client's cache, so
    /// resolving each file's path would cost requests.
    directories: RefCell<HashMap<PathBuf, u64>>,
    /// One change at a time per directory. Concurrent requests would keep its listing out of the cache, and the
    /// client defers changes only in a directory whose listing it has.
    turns: RefCell<HashMap<u64, Arc<Mutex<()>>>>,
}

impl Remote {
    pub(super) fn new(vfs: &Vfs) -> Self {
        Self { vfs: vfs.clone(), directories: RefCell::default(), turns: RefCell::default() }
    }

    async fn turn(&self, directory: u64) -> OwnedMutexGuard<()> {
        let turn = self.turns.borrow_mut().entry(directory).or_default().clone();
        turn.lock_owned().await
    }

    async fn locate<'a>(&self, path: &'a Path) -> Result<(u64, &'a [u8])> {
        let parent = path.parent().unwrap_or(path);
        if let (Some(id), Some(name)) = (self.directories.borrow().get(parent), path.file_name()) {
            return Ok((*id, name.as_bytes()));
        }
        let (id, name) = self.vfs.locate(path).await?;
        self.directories.borrow_mut().insert(parent.to_owned(), id);
        Ok((id, name))
    }
}

impl Side for Remote {
    type File = File;

    fn uid(&self) -> u32 {
        self.vfs.who.uid
    }

    fn gid(&self) -> u32 {
        self.vfs.who.gid
    }

    async fn metadata(&self, path: &Path) -> Result<Metadata> {
        self.vfs.metadata(path).await
    }

    async fn has_acl(&self, path: &Path) -> Result<bool> {
        Ok(self.vfs.inode(path, true).await?.has_access_list)
    }

    async fn has_default_acl(&self, path: &Path) -> Result<bool> {
        Ok(self.vfs.inode(path, true).await?.has_default_list)
    }

    async fn read_dir(&self, path: &Path) -> Result<Vec<DirEntry>> {
        self.vfs.read_dir(path).await
    }

    async fn read_link(&self, path: &Path) -> Result<PathBuf> {
        self.vfs.read_link(path).await
    }

    async fn symlink(&self, target: &Path, path: &Path) -> Result<()> {
        self.vfs.symlink(target, path).await
    }

    async fn create_dir_all(&self, path: &Path, mode: u32) -> Result<()> {
        let Vfs { client, who } = &self.vfs;
        if let Ok((parent, name)) = self.locate(path).await
            && let Ok(created) = client.mkdir(who, parent, name, mode).await
        {
            self.directories.borrow_mut().insert(path.to_owned(), created.inode_id);
            return Ok(());
        }
        // This creates missing parents, accepts an existing directory, or reports the error.
        self.vfs.create_dir_all(path, mode).await
    }

    async fn set_mode(&self, path: &Path, mode: u32) -> Result<()> {
        self.vfs.set_mode(path, mode).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let (old, new) = (self.locate(from).await?, self.locate(to).await?);
        let _turn = self.turn(new.0).await;
        self.vfs.client.rename(&self.vfs.who, old, new, 0).await.context("create", to)
    }

    async fn remove_file(&self, path: &Path) -> Result<()> {
        self.vfs.remove_file(path).await
    }

    async fn open(&self, path: &Path, write: bool) -> Result<File> {
        self.vfs.open_existing(path, OpenMode { write, ..OpenMode::default() }).await
    }

    async fn create(&self, path: &Path, mode: u32) -> Result<File> {
        let entry = self.locate(path).await?;
        let _turn = self.turn(entry.0).await;
        self.vfs.create_in_place(entry, path, mode, true).await
    }

    async fn file_metadata(&self, file: &File) -> Result<Metadata> {
        file.metadata().await
    }

    async fn read(&self, file: &File, offset: u64, len: usize) -> Result<Data> {
        file.read_at(offset, len).await
    }

    async fn write(&self, file: &File, offset: u64, data: Data) -> Result<()> {
        file.write_at(offset, &data).await
    }

    async fn sync(&self, file: &File) -> Result<()> {
        file.sync().await
    }

    async fn finish(&self, file: File, mtime_ns: i128) -> Result<()> {
        // Before the sync, so that a deferred create commits the time together with the contents.
        let change = SetAttr { mtime: Some(set_time(mtime_ns)), ..SetAttr::default() };
        self.vfs.client.setattr(&self.vfs.who, file.inner.inode_id(), &change).await?;
        file.sync().await?;
        file.close().await
    }
}
