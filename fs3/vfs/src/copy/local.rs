//! The local disk as a side of a copy.

use super::side::Side;
use crate::error::Context as _;
use crate::{DirEntry, Metadata, Result};
use fs3_client::Data;
use fs3_client::path::ACL_XATTR;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

pub(super) struct Local;

/// Runs a system call without blocking the other copies.
async fn blocking<T: Send + 'static>(call: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(call).await?
}

async fn at_path<T: Send + 'static>(
    operation: &str,
    path: &Path,
    call: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let owned = path.to_owned();
    blocking(move || call(owned)).await.context(operation, path)
}

async fn on_file<T: Send + 'static>(
    file: &Arc<File>,
    call: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let file = file.clone();
    Ok(blocking(move || call(&file)).await?)
}

async fn has_xattr(path: &Path, name: &'static [u8]) -> Result<bool> {
    let exists = move |path| Ok(rustix::fs::getxattr(path, name, &mut [0_u8; 0][..]).is_ok());
    at_path("read the ACL of", path, exists).await
}

impl Side for Local {
    type File = Arc<File>;

    fn uid(&self) -> u32 {
        rustix::process::geteuid().as_raw()
    }

    fn gid(&self) -> u32 {
        rustix::process::getegid().as_raw()
    }

    async fn metadata(&self, path: &Path) -> Result<Metadata> {
        at_path("stat", path, fs::metadata).await.map(Metadata::from)
    }

    async fn has_acl(&self, path: &Path) -> Result<bool> {
        has_xattr(path, ACL_XATTR).await
    }

    async fn has_default_acl(&self, path: &Path) -> Result<bool> {
        has_xattr(path, b"system.posix_acl_default").await
    }

    async fn read_dir(&self, path: &Path) -> Result<Vec<DirEntry>> {
        let entry = |entry: fs::DirEntry| {
            Ok(DirEntry { name: entry.file_name(), metadata: entry.metadata()?.into() })
        };
        at_path("list", path, move |path| fs::read_dir(path)?.map(|found| found.and_then(entry)).collect())
            .await
    }

    async fn read_link(&self, path: &Path) -> Result<PathBuf> {
        at_path("read the link", path, fs::read_link).await
    }

    async fn symlink(&self, target: &Path, path: &Path) -> Result<()> {
        let target = target.to_owned();
        at_path("create", path, |path| std::os::unix::fs::symlink(target, path)).await
    }

    async fn create_dir_all(&self, path: &Path, mode: u32) -> Result<()> {
        at_path("create", path, move |path| DirBuilder::new().recursive(true).mode(mode).create(path)).await
    }

    async fn set_mode(&self, path: &Path, mode: u32) -> Result<()> {
        at_path("set the mode of", path, move |path| fs::set_permissions(path, Permissions::from_mode(mode)))
            .await
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let from = from.to_owned();
        at_path("create", to, |to| fs::rename(from, to)).await
    }

    async fn remove_file(&self, path: &Path) -> Result<()> {
        at_path("remove", path, fs::remove_file).await
    }

    async fn open(&self, path: &Path, write: bool) -> Result<Arc<File>> {
        at_path("open", path, move |path| File::options().read(!write).write(write).open(path))
            .await
            .map(Arc::new)
    }

    async fn create(&self, path: &Path, mode: u32) -> Result<Arc<File>> {
        let create = move |path| File::options().write(true).create_new(true).mode(mode).open(path);
        at_path("create", path, create).await.map(Arc::new)
    }

    async fn file_metadata(&self, file: &Arc<File>) -> Result<Metadata> {
        Ok(file.metadata()?.into())
    }

    async fn read(&self, file: &Arc<File>, offset: u64, len: usize) -> Result<Data> {
        on_file(file, move |file| {
            let mut data = vec![0; len];
            let count = file.read_at(&mut data, offset)?;
            data.truncate(count);
            Ok(Data::Owned(data))
        })
        .await
    }

    async fn write(&self, file: &Arc<File>, offset: u64, data: Data) -> Result<()> {
        on_file(file, move |file| file.write_all_at(&data, offset)).await
    }

    async fn sync(&self, file: &Arc<File>) -> Result<()> {
        on_file(file, File::sync_data).await
    }

    async fn finish(&self, file: Arc<File>, mtime_ns: i128) -> Result<()> {
        let distance = Duration::from_nanos_u128(mtime_ns.unsigned_abs());
        let mtime = if mtime_ns < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance };
        on_file(&file, move |file| file.set_modified(mtime).and_then(|()| file.sync_all())).await
    }
}
