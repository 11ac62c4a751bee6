//! The deletion of directory trees whose content a user controls.
//!
//! `std::fs::remove_dir_all` needs a stack frame and a descriptor for each level, enters mounts, and fails on read-only
//! directories. The walk here needs constant memory, and never follows a link or enters a mount.

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, chmod, fstat, openat, renameat, unlinkat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

/// A directory below this depth is moved to the top of the tree, where the next pass finds it.
const MAX_OPEN_DIRECTORIES: usize = 32;

/// Deletes a file or a directory tree, if it exists. This can take minutes, so a daemon calls it only from a worker.
///
/// An entry that cannot be deleted, such as a mount point, causes an error after all others have been deleted.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    remove(path, None)
}

/// Like [`remove_tree`], but fails with `TimedOut` at the deadline. Another call continues the work.
pub fn remove_tree_until(path: &Path, deadline: Instant) -> io::Result<()> {
    remove(path, Some(deadline))
}

fn remove(path: &Path, deadline: Option<Instant>) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    while let Some(top) = remove_or_open(CWD, &path)? {
        let mut pass = Pass { top, below: Vec::new(), has_progressed: false, error: None };
        while pass.step()? {
            if pass.has_progressed && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        if !pass.has_progressed {
            return match unlinkat(CWD, &path, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT) => Ok(()),
                Err(error) => Err(pass.error.unwrap_or(error).into()),
            };
        }
    }
    Ok(())
}

/// Deletes a file or an empty directory. Opens a directory that has entries.
fn remove_or_open(parent: BorrowedFd<'_>, name: &CStr) -> Result<Option<Dir>, Errno> {
    let removed = match unlinkat(parent, name, AtFlags::empty()) {
        // A mount point fails with EBUSY here, so it is never opened.
        Err(Errno::ISDIR) => unlinkat(parent, name, AtFlags::REMOVEDIR),
        other => other,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT) => return Ok(None),
        Err(Errno::NOTEMPTY | Errno::EXIST) => {}
        Err(error) => return Err(error),
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = match openat(parent, name, flags | OFlags::PATH, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        opened => opened?,
    };
    if !Mode::from_raw_mode(fstat(&dir)?.st_mode).contains(Mode::RWXU) {
        // By descriptor, because the name may have become a link. Root succeeds without it.
        let _ = chmod(format!("/proc/self/fd/{}", dir.as_raw_fd()), Mode::RWXU);
    }
    Dir::new(openat(&dir, c".", flags, Mode::empty())?).map(Some)
}

/// One depth-first walk of a tree.
struct Pass {
    top: Dir,
    /// The open directories below the top, with their names.
    below: Vec<(Dir, CString)>,
    has_progressed: bool,
    /// The first failure, which explains why the directories above it are not empty.
    error: Option<Errno>,
}

impl Pass {
    fn current(&self) -> Result<BorrowedFd<'_>, Errno> {
        self.below.last().map_or(&self.top, |(dir, _)| dir).fd()
    }

    /// Handles one entry. Returns false at the end of the walk.
    fn step(&mut self) -> Result<bool, Errno> {
        let entry = self.below.last_mut().map_or(&mut self.top, |(dir, _)| dir).read();
        let outcome = match entry {
            Some(Ok(entry)) if [c".", c".."].contains(&entry.file_name()) => return Ok(true),
            Some(Ok(entry)) => match remove_or_open(self.current()?, entry.file_name()) {
                Ok(Some(dir)) if self.below.len() + 1 < MAX_OPEN_DIRECTORIES => {
                    self.below.push((dir, entry.file_name().to_owned()));
                    return Ok(true);
                }
                Ok(Some(dir)) => self.move_to_top(entry.file_name(), &dir),
                removed => removed.map(drop),
            },
            Some(Err(error)) => Err(error),
            None => match self.below.pop() {
                Some((_, name)) => unlinkat(self.current()?, &name, AtFlags::REMOVEDIR),
                None => return Ok(false),
            },
        };
        self.has_progressed |= outcome.is_ok();
        self.error = self.error.or(outcome.err());
        Ok(true)
    }

    fn move_to_top(&self, name: &CStr, dir: &Dir) -> Result<(), Errno> {
        let mut number = dir.stat()?.st_ino;
        loop {
            match renameat(self.current()?, name, self.top.fd()?, format!(".{number:x}")) {
                Err(Errno::NOTEMPTY | Errno::EXIST | Errno::NOTDIR) => number = number.wrapping_add(1),
                moved => return moved,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::mkdirat;
    use rustix::mount::{UnmountFlags, mount_bind, unmount};
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    fn nest(top: &Path, levels: usize) {
        fs::create_dir_all(top).unwrap();
        let open = |parent: BorrowedFd<'_>, name: &Path| openat(parent, name, OFlags::PATH, Mode::empty());
        let mut dir = open(CWD, top).unwrap();
        for _ in 0..levels {
            mkdirat(&dir, "d", Mode::RWXU).unwrap();
            dir = open(std::os::fd::AsFd::as_fd(&dir), Path::new("d")).unwrap();
        }
    }

    #[test]
    fn a_deep_tree_is_deleted_on_a_small_stack_across_deadlines() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let top = dir.path().join("top");
        nest(&top, 20_000);
        assert_eq!(remove_tree_until(&top, Instant::now()).unwrap_err().kind(), io::ErrorKind::TimedOut);
        let worker = std::thread::Builder::new().stack_size(128 << 10);
        worker.spawn(move || remove_tree(&top)).unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn closed_directories_are_deleted_without_root_and_links_are_not_followed() {
        let work = || {
            // This changes only the calling thread. It fails for a user other than root, who needs no change.
            let _ = rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534));
            let dir = tempfile::tempdir_in("/dev/shm").unwrap();
            let (top, kept) = (dir.path().join("top"), dir.path().join("kept"));
            nest(&kept, 1);
            nest(&top, 2 * MAX_OPEN_DIRECTORIES);
            symlink(&kept, top.join("d/link")).unwrap();
            for depth in (0..2 * MAX_OPEN_DIRECTORIES).rev() {
                let mode = Permissions::from_mode([0, 0o500][depth % 2]);
                fs::set_permissions(top.join("d/".repeat(depth)), mode).unwrap();
            }
            remove_tree(&top).unwrap();
            symlink(&kept, &top).unwrap();
            remove_tree(&top).unwrap();
            assert!(top.symlink_metadata().is_err() && kept.join("d").exists());
            remove_tree(&top).expect("a missing tree is no error");
        };
        std::thread::spawn(work).join().unwrap();
    }

    #[test]
    fn a_mount_is_left_alone_and_everything_else_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (top, kept) = (dir.path().join("top"), dir.path().join("kept"));
        nest(&kept, 1);
        nest(&top, 2);
        nest(&top.join("other"), 2);
        if mount_bind(&kept, top.join("d/d")).is_err() {
            return firefly_types::testing::skip("needs the right to mount");
        }
        let outcome = remove_tree(&top);
        unmount(top.join("d/d"), UnmountFlags::DETACH).unwrap();
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        assert!(kept.join("d").exists() && !top.join("other").exists());
    }
}
