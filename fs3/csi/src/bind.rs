//! Bind mounts of volumes.

use super::validation::Restrictions;
use rustix::fs::CWD;
use rustix::mount::{
    MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount_bind, mount_remount, move_mount,
    open_tree, unmount,
};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// Mounts `dir` on `target`, on top of any existing mount.
///
/// Containers receive a copy of the mount at the moment when it is attached, and later changes of its options do not
/// reach them. So the restrictions are set first.
pub(super) fn attach(dir: &OwnedFd, target: &Path, restrictions: Restrictions) -> io::Result<()> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let mount = open_tree(dir, c"", flags)?;
    match set_attributes(&mount, restrictions) {
        Ok(()) => Ok(move_mount(mount, c"", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?),
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => attach_as_peer(dir, target, restrictions),
        Err(error) => Err(error),
    }
}

fn set_attributes(mount: &OwnedFd, restrictions: Restrictions) -> io::Result<()> {
    let flag = |is_set: bool, flag: u64| if is_set { flag } else { 0 };
    // The fields of `struct mount_attr`: flags to set, flags to clear, propagation, user namespace.
    // The mount leaves the peer group of the node's mount. Otherwise a mount on top of it would also appear on other
    // volumes of the same directory, and make read-only ones writable.
    let attributes: [u64; 4] = [
        flag(restrictions.read_only, libc::MOUNT_ATTR_RDONLY)
            | flag(restrictions.no_exec, libc::MOUNT_ATTR_NOEXEC),
        0,
        libc::MS_PRIVATE,
        0,
    ];
    // SAFETY: the path is NUL-terminated, and the kernel reads only the given size of `attributes`.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The fallback before Linux 5.12. The mount stays a peer of the node's mount, so nothing is ever mounted on top of it.
fn attach_as_peer(dir: &OwnedFd, target: &Path, restrictions: Restrictions) -> io::Result<()> {
    mount_bind(format!("/proc/self/fd/{}", dir.as_raw_fd()), target)?;
    if restrictions != Restrictions::default() {
        let mut flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
        flags.set(MountFlags::RDONLY, restrictions.read_only);
        flags.set(MountFlags::NOEXEC, restrictions.no_exec);
        mount_remount(target, flags, c"").inspect_err(|_| {
            let _ = unmount(target, UnmountFlags::DETACH);
        })?;
    }
    Ok(())
}
