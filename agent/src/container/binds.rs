//! A container's bind mounts. Root mounts them, but every path that a user controls is resolved as that user.

use super::Context;
use super::syscalls::{as_user, restrict};
use crate::sys::Credentials;
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, mkdirat, openat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create,
    fsconfig_set_string, fsmount, fsopen, move_mount, open_tree,
};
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
            let tree =
                if mount.source == Path::new(Mount::TMPFS) { tmpfs(mount, user) } else { copy(mount, user) }?;
            let has = |option: &str| mount.options.iter().any(|own| own == option);
            let flags = [
                (mount.read_only, libc::MOUNT_ATTR_RDONLY),
                (has("nodev"), libc::MOUNT_ATTR_NODEV),
                (has("noexec"), libc::MOUNT_ATTR_NOEXEC),
            ];
            restrict(
                tree.as_fd(),
                flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum(),
                true,
            )?;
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

fn copy(mount: &Mount, user: Option<&Credentials>) -> io::Result<OwnedFd> {
    let source = as_user(user, || Ok(openat(CWD, &mount.source, PATH, Mode::empty())?))?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(open_tree(&source, "", flags)?)
}

/// An empty file system that belongs to the user. Its content counts towards the job's memory.
fn tmpfs(mount: &Mount, user: Option<&Credentials>) -> io::Result<OwnedFd> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, id) in user.iter().flat_map(|user| [("uid", user.uid), ("gid", user.gid)]) {
        fsconfig_set_string(&context, key, id.to_string())?;
    }
    for (key, value) in mount.options.iter().filter_map(|option| option.split_once('=')) {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let flags = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags)?)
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
