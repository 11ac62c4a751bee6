//! A container's bind mounts. Root mounts them, but every path that a user controls is resolved as that user.

use super::Context;
use super::syscalls::{as_user, restrict};
use crate::sys::Credentials;
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, mkdirat, openat};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use scheduler_job::Mount;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

const PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// A copy of a mount of the host, which is not attached yet.
pub(super) struct Bind {
    tree: OwnedFd,
    pub(super) target: PathBuf,
}

impl Bind {
    /// Copies the source, if `user` can reach it. This process must be in a private copy of the host's namespace.
    pub(super) fn open(mount: &Mount, user: Option<&Credentials>) -> Result<Self, String> {
        let open = || {
            let source = as_user(user, || Ok(openat(CWD, &mount.source, PATH, Mode::empty())?))?;
            let flags = OpenTreeFlags::OPEN_TREE_CLONE
                | OpenTreeFlags::OPEN_TREE_CLOEXEC
                | OpenTreeFlags::AT_RECURSIVE
                | OpenTreeFlags::AT_EMPTY_PATH;
            let tree = open_tree(&source, "", flags)?;
            if mount.read_only {
                restrict(tree.as_fd(), libc::MOUNT_ATTR_RDONLY, true)?;
            }
            io::Result::Ok(tree)
        };
        let tree = open().context(format_args!("mount {} from this node", mount.source.display()))?;
        Ok(Self { tree, target: mount.target.clone() })
    }

    /// Attaches the mount. This process must be in the container.
    pub(super) fn attach(&self, user: Option<&Credentials>) -> Result<(), String> {
        let attach = || {
            let is_directory = FileType::from_raw_mode(fstat(&self.tree)?.st_mode).is_dir();
            let target = create(&self.target, is_directory, user)?;
            let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
            io::Result::Ok(move_mount(&self.tree, "", &target, "", flags)?)
        };
        attach().context(format_args!("mount at {} in the container", self.target.display()))
    }
}

/// Opens a path in the container, and creates the parts that are missing.
pub(super) fn create(path: &Path, is_directory: bool, user: Option<&Credentials>) -> io::Result<OwnedFd> {
    let mut parent = openat(CWD, "/", PATH, Mode::empty())?;
    let layer = fstat(&parent)?.st_dev;
    let mut names = path.iter().skip(1).peekable();
    while let Some(name) = names.next() {
        let open = || as_user(user, || Ok(openat(&parent, name, PATH, Mode::empty())?));
        let is_file = !is_directory && names.peek().is_none();
        let make = || {
            let made = if is_file {
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                openat(&parent, name, flags, Mode::from_raw_mode(0o644)).map(drop)
            } else {
                mkdirat(&parent, name, Mode::from_raw_mode(0o755))
            };
            // Another rank may have been faster.
            made.or_else(|error| if error == rustix::io::Errno::EXIST { Ok(()) } else { Err(error.into()) })
        };
        if open().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            match as_user(user, make) {
                // Root creates files only in the writable layer, never in a directory of the host.
                Err(_) if fstat(&parent)?.st_dev == layer => make()?,
                result => result?,
            }
        }
        parent = open()?;
    }
    Ok(parent)
}
