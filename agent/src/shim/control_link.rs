//! Detection of programs that handle preemption through `$FIREFLY_CONTROL`.
//!
//! Polling for a missing file leaves no trace in its directory. The variable therefore names a symbolic link to the
//! directory, and the kernel updates a link's access time when a lookup follows it.

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) struct ControlLink {
    pub(super) path: PathBuf,
}

impl ControlLink {
    /// `dir` contains the directory `control`.
    pub(super) fn create(dir: &Path) -> io::Result<Self> {
        let path = dir.join("job-control");
        std::os::unix::fs::symlink("control", &path)?;
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps { last_access: time(0), last_modification: time(UTIME_OMIT) };
        utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(Self { path })
    }

    /// Always false on a file system that is mounted with `noatime`.
    pub(super) fn was_followed(&self) -> bool {
        self.path.symlink_metadata().is_ok_and(|link| link.atime() != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_for_a_missing_file_is_noticed() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        std::fs::create_dir(dir.path().join("control")).unwrap();
        let link = ControlLink::create(dir.path()).unwrap();
        assert!(!dir.path().join("control/suspend").exists() && !link.was_followed() && !link.was_followed());
        assert!(!link.path.join("suspend").exists() && link.was_followed());
    }
}
