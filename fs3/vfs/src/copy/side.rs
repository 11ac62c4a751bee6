//! The operations that a copy needs from its source and its destination.

use crate::{DirEntry, Metadata, Result};
use fs3_client::Data;
use std::path::{Path, PathBuf};

pub(super) trait Side {
    type File;

    /// The user on whose behalf operations run.
    fn uid(&self) -> u32;
    /// The group that the user's new files get, unless their directory passes on its own.
    fn gid(&self) -> u32;

    /// Follows symbolic links.
    async fn metadata(&self, path: &Path) -> Result<Metadata>;
    async fn has_acl(&self, path: &Path) -> Result<bool>;
    async fn has_default_acl(&self, path: &Path) -> Result<bool>;
    async fn read_dir(&self, path: &Path) -> Result<Vec<DirEntry>>;
    async fn read_link(&self, path: &Path) -> Result<PathBuf>;
    async fn symlink(&self, target: &Path, path: &Path) -> Result<()>;
    async fn create_dir_all(&self, path: &Path, mode: u32) -> Result<()>;
    async fn set_mode(&self, path: &Path, mode: u32) -> Result<()>;
    async fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    async fn remove_file(&self, path: &Path) -> Result<()>;

    async fn open(&self, path: &Path, write: bool) -> Result<Self::File>;
    /// Fails if the path exists. The umask applies, as it does to directories.
    async fn create(&self, path: &Path, mode: u32) -> Result<Self::File>;
    async fn file_metadata(&self, file: &Self::File) -> Result<Metadata>;
    /// Returns no data at the end of the file.
    async fn read(&self, file: &Self::File, offset: u64, len: usize) -> Result<Data>;
    async fn write(&self, file: &Self::File, offset: u64, data: Data) -> Result<()>;
    async fn sync(&self, file: &Self::File) -> Result<()>;
    /// Sets the modification time, makes the file durable, and closes it.
    async fn finish(&self, file: Self::File, mtime_ns: i128) -> Result<()>;
}
