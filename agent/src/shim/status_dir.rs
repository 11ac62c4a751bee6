//! The directory `FIREFLY_STATUS`, which only the rank's user can enter.
//!
//! Under root it is a small tmpfs, so that a job cannot fill the agent's disk through it.

use crate::files;
use crate::sys::Credentials;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::ffi::CString;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

const MAX_MEBIBYTES: u32 = 64;
const MAX_FILES: u32 = 200_000;

/// Has the path, because the rank's directory may be deleted before the rank ends.
pub(super) struct StatusDir(PathBuf);

impl StatusDir {
    pub(super) fn of(rank_dir: &Path) -> Self {
        Self(files::of_user(rank_dir).join("status"))
    }

    pub(super) fn create(&self, user: Option<&Credentials>) -> io::Result<()> {
        let Self(dir) = self;
        fs::DirBuilder::new().mode(0o700).create(dir)?;
        let options = CString::new(format!("size={MAX_MEBIBYTES}m,nr_inodes={MAX_FILES},mode=700"))?;
        if rustix::process::geteuid().is_root()
            && let Err(error) =
                mount("firefly-status", dir, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, &*options)
        {
            firefly_types::eprintln!("cannot limit the size of {}: {error}", dir.display());
        }
        // The job's umask may have removed the owner's rights.
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        user.map_or(Ok(()), |user| chown(dir, Some(user.uid), Some(user.gid)))
    }

    pub(super) fn size_of(&self, name: &str) -> Option<u64> {
        Some(self.0.join(name).symlink_metadata().ok()?.len())
    }

    /// Frees the directory's memory. Returns a line for the job's log if the job has reached a limit.
    pub(super) fn release(&self) -> Option<String> {
        let space = rustix::fs::statvfs(&self.0).ok()?;
        unmount(&self.0, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).ok()?;
        (space.f_bfree == 0 || space.f_ffree == 0).then(|| {
            format!(
                "ff: warning: $FIREFLY_STATUS has reached its limit of {MAX_MEBIBYTES} MiB or {MAX_FILES} files; \
                 use `--tmp` for scratch files"
            )
        })
    }
}
