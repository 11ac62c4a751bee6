//! Files that appear under their name only when they are complete.

use crate::error::{Context as _, optional};
use crate::file::{DEFAULT_FILE_MODE, WRITE};
use crate::{Error, File, Replace, Result, Vfs};
use fs3_client::path::ACL_XATTR;
use fs3_client::{Credentials, FsError, Inode, InodeKind, OpenMode, SetAttr, symlink_target};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The start of the name of every incomplete file.
pub(crate) const PARTIAL_PREFIX: &str = ".ff-part-";

const PERMISSION_BITS: u32 = 0o777;
const PRIVATE_MODE: u32 = 0o600;
/// The mode bits of a directory like `/tmp`: sticky, and writable by everybody.
const PUBLIC_DIRECTORY_BITS: u32 = 0o1002;
const WRITE_ACCESS: u8 = 2;
/// As in Linux.
const MAX_LINKS: usize = 40;

/// A file that is written under a temporary name. If it is dropped without [`NewFile::commit`] or
/// [`NewFile::discard`], the temporary file stays.
pub struct NewFile {
    file: File,
    parent: u64,
    name: Vec<u8>,
    staging: Staging,
}

/// How the contents reach their destination.
enum Staging {
    /// The temporary file of this name is renamed.
    Rename(String, Replace),
    /// The temporary file of this name is copied into the existing file, which keeps its inode.
    Copy(String),
    /// The existing file is written directly.
    InPlace,
}

pub(crate) fn temporary_name() -> String {
    format!("{PARTIAL_PREFIX}{:016x}", rand::random::<u64>())
}

impl Vfs {
    /// Starts a new file, which gets its name in [`NewFile::commit`]. To replace a file, the user needs permission
    /// to write it. The new file has its mode. A symbolic link at `path` is replaced, not followed.
    pub async fn create(&self, path: impl AsRef<Path>, replace: Replace) -> Result<NewFile> {
        let path = path.as_ref();
        let create = async {
            if replace == Replace::No && optional(self.resolve(path, false).await)?.is_some() {
                return Err(Errno::EXIST.into());
            }
            let (parent, name, old) = self.destination(path, false).await?;
            self.stage((parent, name), path, old.as_ref(), replace, DEFAULT_FILE_MODE).await
        };
        create.await.context("create", path)
    }

    /// As [`Vfs::create`], with the permissions and the result of `open` with `O_TRUNC` on a mount. Symbolic links
    /// are followed, and an existing file keeps its owner, group, ACL and hard links.
    ///
    /// If a new inode cannot have these, [`NewFile::commit`] copies the contents into the old one, which is not
    /// atomic. If the user may not write the directory, the file is truncated at once and written in place.
    pub async fn overwrite(&self, path: impl AsRef<Path>) -> Result<NewFile> {
        self.overwrite_with_mode(path, DEFAULT_FILE_MODE).await
    }

    /// As [`Vfs::overwrite`]. A file that does not exist yet gets `mode`, less the umask.
    pub async fn overwrite_with_mode(&self, path: impl AsRef<Path>, mode: u32) -> Result<NewFile> {
        let path = path.as_ref();
        let overwrite = async {
            let (parent, name, old) = self.destination(path, true).await?;
            let staged = self.stage((parent, name.clone()), path, old.as_ref(), Replace::Yes, mode).await;
            match (staged, old) {
                (Ok(new), Some(old)) => new.keep_identity(&old).await,
                (Err(error), Some(_)) if error.kind() == ErrorKind::PermissionDenied => {
                    let file = self.truncate((parent, &name), path).await?;
                    Ok(NewFile { file, parent, name, staging: Staging::InPlace })
                }
                (staged, _) => staged,
            }
        };
        overwrite.await.context("create", path)
    }

    /// The directory and name that a write to `path` changes, and the regular file there, which the user may write.
    pub(crate) async fn destination(
        &self,
        path: &Path,
        follow: bool,
    ) -> Result<(u64, Vec<u8>, Option<Inode>)> {
        let mut path = path.to_owned();
        for _ in 0..=MAX_LINKS {
            let found = optional(self.resolve(&path, false).await)?;
            if found.as_ref().is_some_and(|found| found.kind() == InodeKind::Directory) {
                return Err(Errno::ISDIR.into());
            }
            let (parent, name) = self.client.locate(&self.who, crate::vfs::bytes(&path)).await?;
            match found {
                Some(file) if file.kind() == InodeKind::File => {
                    self.client.check_access(&self.who, &file, WRITE_ACCESS).await?;
                    return Ok((parent.inode_id, name.to_vec(), Some(file)));
                }
                Some(link) if follow && link.kind() == InodeKind::Symlink => {
                    // The rule of `fs.protected_symlinks`: anybody could redirect the write otherwise.
                    let is_public = parent.mode & PUBLIC_DIRECTORY_BITS == PUBLIC_DIRECTORY_BITS;
                    if is_public && ![self.who.uid, parent.uid].contains(&link.uid) {
                        return Err(Error::new(
                            Errno::ACCESS,
                            "it is another user's link in a sticky directory",
                        ));
                    }
                    path.set_file_name(OsStr::from_bytes(symlink_target(&link)));
                }
                Some(_) if follow => return Err(Error::new(Errno::INVAL, "it is not a regular file")),
                _ => return Ok((parent.inode_id, name.to_vec(), None)),
            }
        }
        Err(Errno::LOOP.into())
    }

    async fn stage(
        &self,
        (parent, name): (u64, Vec<u8>),
        path: &Path,
        old: Option<&Inode>,
        replace: Replace,
        mode: u32,
    ) -> Result<NewFile> {
        let (umask, mode) = old.map_or((self.who.umask, mode), |old| (0, old.mode & PERMISSION_BITS));
        let (who, temporary) = (Credentials { umask, ..self.who.clone() }, temporary_name());
        let (_, inner) = self.client.create(&who, parent, temporary.as_bytes(), mode, true, WRITE).await?;
        Ok(NewFile {
            file: self.file(inner, path),
            parent,
            name,
            staging: Staging::Rename(temporary, replace),
        })
    }

    async fn truncate(&self, (parent, name): (u64, &[u8]), path: &Path) -> Result<File> {
        let mode = OpenMode { read: false, truncate: true, ..WRITE };
        Ok(self
            .file(self.client.create(&self.who, parent, name, DEFAULT_FILE_MODE, false, mode).await?.1, path))
    }

    /// Creates or replaces a file atomically.
    pub async fn write(&self, path: impl AsRef<Path>, contents: &[u8]) -> Result<()> {
        let file = self.create(path, Replace::Yes).await?;
        file.commit_if(file.write_at(0, contents).await).await
    }

    /// Copies a file atomically. The copy shares the source's chunks where the cluster allows it.
    pub async fn copy_file(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        let source = self.open(from).await?;
        self.create(to, Replace::Yes).await?.commit_copy_of(source).await
    }
}

impl NewFile {
    /// Makes the file durable, and then gives it its name. After a failure, the file is discarded.
    pub async fn commit(&self) -> Result<()> {
        self.commit_if(Ok(())).await
    }

    /// Fills the file with the contents of `source`, and commits it. They share chunks where the cluster allows it.
    pub async fn commit_copy_of(&self, source: File) -> Result<()> {
        self.commit_if(self.copy_from(&source).await.and(source.close().await)).await
    }

    async fn commit_if(&self, written: Result<()>) -> Result<()> {
        let (File { vfs, path, .. }, destination) = (&self.file, (self.parent, &self.name[..]));
        let commit = async {
            written?;
            match &self.staging {
                Staging::Rename(temporary, replace) => {
                    self.close().await?;
                    let (from, flags) = ((self.parent, temporary.as_bytes()), replace.rename_flags());
                    vfs.client.rename(&vfs.who, from, destination, flags).await.context("create", path)
                }
                Staging::Copy(_) => {
                    self.sync().await?;
                    let old = vfs.truncate(destination, path).await.context("create", path)?;
                    old.copy_from(self).await.and(old.close().await)
                }
                Staging::InPlace => self.close().await,
            }
        };
        let committed = commit.await;
        if committed.is_err() || matches!(self.staging, Staging::Copy(_)) {
            // The commit's result matters more than a temporary file that stays.
            let _ = self.discard().await;
        }
        committed
    }

    /// Removes the temporary file. The destination is unchanged, unless [`Vfs::overwrite`] writes it in place.
    pub async fn discard(&self) -> Result<()> {
        let File { vfs, path, .. } = &self.file;
        // The data is not needed, so a failed flush does not matter.
        let _ = self.close().await;
        let (Staging::Rename(temporary, _) | Staging::Copy(temporary)) = &self.staging else { return Ok(()) };
        let removed = vfs.client.unlink(&vfs.who, self.parent, temporary.as_bytes(), false).await;
        removed.context("remove the partial copy of", path)
    }

    /// Makes sure that the commit changes only the contents of `old`.
    async fn keep_identity(mut self, old: &Inode) -> Result<Self> {
        if old.nlink == 1 && self.copy_permissions(old).await.is_ok() {
            return Ok(self);
        }
        if let Staging::Rename(temporary, _) = self.staging {
            self.staging = Staging::Copy(temporary);
        }
        // The old mode would grant its rights to another group.
        let (Vfs { client, who }, mode) = (&self.vfs, Some(PRIVATE_MODE));
        if let Err(error) =
            client.setattr(who, self.inner.inode_id(), &SetAttr { mode, ..SetAttr::default() }).await
        {
            let _ = self.discard().await;
            return Err(error.into());
        }
        Ok(self)
    }

    async fn copy_permissions(&self, old: &Inode) -> Result<(), FsError> {
        let (Vfs { client, who }, new) = (&self.vfs, self.inner.attributes());
        let mode = old.mode & PERMISSION_BITS;
        if (new.uid, new.gid, new.mode) != (old.uid, old.gid, mode) {
            let change =
                SetAttr { uid: Some(old.uid), gid: Some(old.gid), mode: Some(mode), ..SetAttr::default() };
            client.setattr(who, new.inode_id, &change).await?;
        }
        if old.has_access_list {
            let acl = client.getxattr(who, old.inode_id, ACL_XATTR).await?;
            client.setxattr(who, new.inode_id, ACL_XATTR, &acl, 0).await?;
        } else if new.has_access_list {
            // It was inherited from the directory.
            client.removexattr(who, new.inode_id, ACL_XATTR).await?;
        }
        Ok(())
    }
}

impl Deref for NewFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}
