//! fs3 as a side of a copy.

use super::side::Side;
use crate::metadata::set_time;
use crate::{DirEntry, File, Metadata, Replace, Result, Vfs};
use fs3_client::{Data, OpenMode, SetAttr};
use std::path::{Path, PathBuf};

impl Side for Vfs {
    type File = File;

    async fn metadata(&self, path: &Path) -> Result<Metadata> {
        Vfs::metadata(self, path).await
    }

    async fn read_dir(&self, path: &Path) -> Result<Vec<DirEntry>> {
        Vfs::read_dir(self, path).await
    }

    async fn read_link(&self, path: &Path) -> Result<PathBuf> {
        Vfs::read_link(self, path).await
    }

    async fn symlink(&self, target: &Path, path: &Path) -> Result<()> {
        Vfs::symlink(self, target, path).await
    }

    async fn create_dir_all(&self, path: &Path, mode: u32) -> Result<()> {
        Vfs::create_dir_all(self, path, mode).await
    }

    async fn set_mode(&self, path: &Path, mode: u32) -> Result<()> {
        Vfs::set_mode(self, path, mode).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        Vfs::rename(self, from, to, Replace::Yes).await
    }

    async fn remove_file(&self, path: &Path) -> Result<()> {
        Vfs::remove_file(self, path).await
    }

    async fn open(&self, path: &Path, write: bool) -> Result<File> {
        self.open_existing(path, OpenMode { write, ..OpenMode::default() }).await
    }

    async fn create(&self, path: &Path, mode: u32) -> Result<File> {
        self.create_in_place(path, mode, true).await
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
        self.client.setattr(&self.who, file.inner.inode_id(), &change).await?;
        file.sync().await?;
        file.close().await
    }
}
