//! The operations of the storage on a shared directory, such as one on NFS.

use crate::attributes::Attributes;
use anyhow::{Context as _, Result, bail, ensure};
use fs3_client::path::ACL_XATTR;
use fs3_vfs::copy::Progress;
use futures::{StreamExt, TryStreamExt, stream};
use scheduler_job::shared_dir::{check_shared_dir, local_lock_option};
use scheduler_job::store::IMAGES;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const MAX_COPIES_IN_FLIGHT: usize = 16;
/// A copy reports its progress, and can be interrupted, after this many bytes.
const COPY_STEP_BYTES: u64 = 16 << 20;
/// A blocking wait for a lock could not be interrupted.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Directory {
    root: PathBuf,
    /// The locks last while this is open.
    lock_file: Arc<OnceLock<File>>,
}

/// Runs a blocking operation on a path, and names both in its error.
async fn run<T: Send + 'static>(
    verb: &str,
    path: PathBuf,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (result, path) = tokio::task::spawn_blocking(move || (operation(&path), path)).await?;
    result.map_err(|error| io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display())))
}

impl Directory {
    pub(crate) fn open(root: &Path) -> Result<Self> {
        check_shared_dir(root).map_err(anyhow::Error::msg)?;
        Ok(Self { root: root.to_owned(), lock_file: Arc::default() })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Fails unless this process can create files that belong to root, set their modes, and rename them atomically.
    pub(crate) fn check_root_access(&self) -> Result<()> {
        let failed = || format!("cannot change the shared directory {}", self.root.display());
        ensure!(rustix::process::geteuid().is_root(), "{}: only root may do that; use sudo", failed());
        let images = self.root.join(IMAGES);
        let probed = probe(if images.is_dir() { &images } else { &self.root });
        probed.with_context(failed)
    }

    /// Creates a directory whose mode does not depend on the umask, unless it exists.
    pub(crate) fn create_with_exact_mode(&self, path: &str, mode: u32) -> Result<()> {
        let path = self.root.join(path);
        match DirBuilder::new().mode(mode).create(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created.and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode))),
        }
        .with_context(|| format!("cannot create {}", path.display()))
    }

    pub(crate) async fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        run("inspect", self.root.join(path), |path| Ok(path.symlink_metadata()?.into())).await
    }

    pub(crate) async fn read_dir(&self, path: &Path) -> io::Result<Vec<(OsString, Attributes)>> {
        run("list", self.root.join(path), |path| {
            let mut entries = Vec::new();
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                match entry.metadata() {
                    // Another machine has just removed it.
                    Err(error)
                        if [ErrorKind::NotFound, ErrorKind::StaleNetworkFileHandle]
                            .contains(&error.kind()) => {}
                    found => entries.push((entry.file_name(), found?.into())),
                }
            }
            entries.sort_by(|a: &(OsString, Attributes), b| a.0.cmp(&b.0));
            Ok(entries)
        })
        .await
    }

    pub(crate) async fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        run("read the link", self.root.join(path), |path| fs::read_link(path)).await
    }

    pub(crate) async fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        run("read", self.root.join(path), |path| fs::read(path)).await
    }

    /// The file must be new, because another user may have put a link in its place.
    pub(crate) async fn write(&self, path: &Path, contents: &[u8]) -> io::Result<()> {
        let contents = contents.to_vec();
        run("write", self.root.join(path), move |path| {
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
            file.write_all(&contents).and_then(|()| file.sync_all())
        })
        .await
    }

    pub(crate) async fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        run("create", self.root.join(path), move |path| DirBuilder::new().mode(mode).create(path)).await
    }

    pub(crate) async fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        let create = move |path: &Path| DirBuilder::new().recursive(true).mode(mode).create(path);
        run("create", self.root.join(path), create).await
    }

    pub(crate) async fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        let target = target.to_owned();
        run("create", self.root.join(path), |path| std::os::unix::fs::symlink(target, path)).await
    }

    pub(crate) async fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        let set = move |path: &Path| fs::set_permissions(path, Permissions::from_mode(mode));
        run("set the mode of", self.root.join(path), set).await
    }

    pub(crate) async fn set_acl(&self, path: &Path, acl: Vec<u8>) -> io::Result<()> {
        let set = move |path: &Path| {
            Ok(rustix::fs::setxattr(path, ACL_XATTR, &acl, rustix::fs::XattrFlags::empty())?)
        };
        run("set the ACL of", self.root.join(path), set).await
    }

    pub(crate) async fn remove_file(&self, path: &Path) -> io::Result<()> {
        run("remove", self.root.join(path), |path| fs::remove_file(path)).await
    }

    pub(crate) async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        run("remove", self.root.join(path), |path| fs::remove_dir(path)).await
    }

    pub(crate) async fn remove_all(&self, path: &Path) -> io::Result<()> {
        run("remove", self.root.join(path), scheduler_job::remove_tree).await
    }

    pub(crate) async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = self.root.join(from);
        run("replace", self.root.join(to), move |to| {
            fs::rename(from, to)?;
            to.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
        })
        .await
    }

    /// Copies regular files, with their modes and modification times.
    pub(crate) async fn put(&self, paths: Vec<(PathBuf, PathBuf)>, progress: Progress<'_>) -> io::Result<()> {
        let total: u64 = paths.iter().filter_map(|(from, _)| Some(from.metadata().ok()?.len())).sum();
        let done = AtomicU64::new(0);
        let copies = stream::iter(paths).map(async |(from, to)| {
            let to = self.root.join(to);
            let source = run("open", from, |from| File::open(from)).await?;
            let found = source.metadata()?;
            let mode = found.mode() & 0o777;
            let create = move |to: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(to);
            let files = Arc::new((source, run("create", to.clone(), create).await?));
            loop {
                let files = files.clone();
                let step = move |_: &Path| io::copy(&mut (&files.0).take(COPY_STEP_BYTES), &mut &files.1);
                let bytes = run("copy to", to.clone(), step).await?;
                progress(done.fetch_add(bytes, Ordering::Relaxed) + bytes, total);
                if bytes < COPY_STEP_BYTES {
                    break;
                }
            }
            // NFS reports a full disk only when the data are flushed.
            run("write", to, move |_| {
                files.1.sync_all().and_then(|()| files.1.set_modified(found.modified()?))
            })
            .await
        });
        copies.buffer_unordered(MAX_COPIES_IN_FLIGHT).try_collect().await
    }

    /// All calls must name the same file.
    pub(crate) async fn lock(&self, path: &str, byte: u64, waits: bool) -> Result<bool> {
        let path = self.root.join(path);
        let failed = || format!("cannot lock {}", path.display());
        let file = match self.lock_file.get() {
            Some(file) => file,
            None => {
                if let Some(option) = local_lock_option(&self.root) {
                    bail!("{}: other machines would not see the lock; mount it without `{option}`", failed());
                }
                self.check_root_access()?;
                // If users could open the file, they could block imports with a lock.
                let opened =
                    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
                let opened = opened.with_context(failed)?;
                self.lock_file.get_or_init(|| opened)
            }
        };
        while !try_lock(file, byte).with_context(failed)? {
            if !waits {
                return Ok(false);
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        Ok(true)
    }
}

fn try_lock(file: &File, byte: u64) -> io::Result<bool> {
    let (l_type, l_whence) = (libc::F_WRLCK as _, libc::SEEK_SET as _);
    let lock = libc::flock { l_type, l_whence, l_start: byte as _, l_len: 1, l_pid: 0 };
    // SAFETY: the descriptor is open, and the call only reads `lock`.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) } == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) { Ok(false) } else { Err(error) }
}

/// Tries the operations of an import on two temporary files.
fn probe(dir: &Path) -> Result<()> {
    const ROOT_SQUASH: &str = "the file server does not treat this machine's root as root (root squash); export the \
                               directory to this machine with `no_root_squash`";
    const MODE: u32 = 0o640;
    let create = || match tempfile::Builder::new().prefix(".probe-").tempfile_in(dir) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => bail!(ROOT_SQUASH),
        created => Ok(created?.into_temp_path()),
    };
    let (old, new) = (create()?, create()?);
    fs::set_permissions(&new, Permissions::from_mode(MODE))?;
    let before = new.metadata()?;
    ensure!(before.uid() == 0, ROOT_SQUASH);
    ensure!(
        before.mode() & 0o777 == MODE,
        "its file system does not keep file modes; choose another directory"
    );
    fs::rename(&new, &old)?;
    ensure!(
        old.metadata()?.ino() == before.ino(),
        "its file system does not rename files atomically; choose another directory"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_locked_byte_excludes_others_until_its_owner_has_closed() {
        if !rustix::process::geteuid().is_root() {
            return firefly_types::testing::skip("only root can change a shared directory");
        }
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let [first, second] = [(); 2].map(|()| Directory::open(dir.path()).unwrap());
        assert!(first.lock("lock", 1 << 59, false).await.unwrap());
        assert!(first.lock("lock", 1 << 59, false).await.unwrap());
        assert!(!second.lock("lock", 1 << 59, false).await.unwrap());
        assert!(second.lock("lock", 7, false).await.unwrap());
        drop(first);
        assert!(second.lock("lock", 1 << 59, true).await.unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the probe leaves no file");
    }
}
