//! Creating, attaching, replacing and detaching a mount.

use super::channel::Channel;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, unmount,
};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

/// Mount options for the kernel.
#[derive(Clone, Debug)]
pub(crate) struct MountConfig {
    /// Shown in the mount table.
    pub(crate) source: String,
    pub(crate) read_only: bool,
    pub(crate) no_exec: bool,
    pub(crate) relatime: bool,
    /// Allows access by users other than the one who mounts.
    pub(crate) allow_other: bool,
    pub(crate) suid_and_devices: bool,
    /// The kernel checks permissions, for the local user.
    pub(crate) default_permissions: bool,
    /// Uses FUSE over io_uring if the kernel offers it.
    pub(crate) io_uring: bool,
    /// Replaces the existing mount on the mount point.
    pub(crate) replaces: bool,
}

/// A file system's device number. The kernel reuses it after the file system has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Device(pub(super) u32, pub(super) u32);

impl Device {
    /// Sends no request to the file system's server.
    fn of(root: impl AsFd) -> io::Result<Self> {
        let known = statx(root, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        Ok(Self(known.stx_dev_major, known.stx_dev_minor))
    }

    /// Sets the kernel's read-ahead. The default for FUSE is 128 KiB, which makes sequential
    /// readers wait for each request in turn.
    pub(crate) fn read_ahead(self, kibibytes: u32) -> io::Result<()> {
        std::fs::write(format!("/sys/class/bdi/{}:{}/read_ahead_kb", self.0, self.1), kibibytes.to_string())
    }
}

/// Creates a detached mount that is served through `channel`.
pub(crate) fn create(channel: &Channel, config: &MountConfig) -> io::Result<(OwnedFd, Device)> {
    let fs = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key: &str, value: String| fsconfig_set_string(&fs, key, value.as_str());
    set("source", config.source.clone())?;
    set("fd", channel.as_fd().as_raw_fd().to_string())?;
    set("rootmode", format!("{:o}", libc::S_IFDIR))?;
    set("user_id", rustix::process::getuid().as_raw().to_string())?;
    set("group_id", rustix::process::getgid().as_raw().to_string())?;
    if config.default_permissions {
        fsconfig_set_flag(&fs, "default_permissions")?;
    }
    if config.allow_other {
        fsconfig_set_flag(&fs, "allow_other")?;
    }
    // The kernel keeps no access times for FUSE, so this only affects the displayed options.
    let mut attributes = match config.relatime {
        true => MountAttrFlags::MOUNT_ATTR_RELATIME,
        false => MountAttrFlags::MOUNT_ATTR_NOATIME,
    };
    if config.read_only {
        fsconfig_set_flag(&fs, "ro")?;
        attributes |= MountAttrFlags::MOUNT_ATTR_RDONLY;
    }
    if config.no_exec {
        attributes |= MountAttrFlags::MOUNT_ATTR_NOEXEC;
    }
    if !config.suid_and_devices {
        attributes |= MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    }
    fsconfig_create(&fs)?;
    let mount = fsmount(&fs, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    let device = Device::of(&mount)?;
    Ok((mount, device))
}

/// Attaches a mount from [`create`] at `path`.
pub(crate) fn attach(mount: &OwnedFd, path: &Path) -> io::Result<()> {
    move_mount(mount, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(())
}

/// As [`attach`], but replaces the existing mount. Programs that use the old one keep it.
pub(crate) fn replace(mount: &OwnedFd, path: &Path) -> io::Result<()> {
    let before = root_at(path)?;
    let beneath = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_BENEATH;
    match move_mount(mount, "", CWD, path, beneath) {
        Ok(()) => lazy_unmount(&before),
        // Before Linux 6.5, the underlying directory is visible between the two system calls.
        Err(rustix::io::Errno::INVAL) => lazy_unmount(&before).and_then(|()| attach(mount, path)),
        Err(error) => Err(error.into()),
    }
}

fn root_at(path: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

/// Unmounts by descriptor, because the path may refer to another mount by now.
fn lazy_unmount(root: &OwnedFd) -> io::Result<()> {
    match unmount(format!("/proc/self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
        // EINVAL: it is already unmounted.
        Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Lazily unmounts the file system `device`, which `channel` serves, from `path`. Any other mount
/// at `path` is left alone.
pub(crate) fn detach(path: &Path, device: Device, channel: &Channel) -> io::Result<()> {
    let root = match root_at(path) {
        Ok(root) => root,
        Err(rustix::io::Errno::NOENT) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    // Order matters: the device number is not reused while the connection is alive.
    if Device::of(&root)? != device || !channel.is_connected() {
        return Ok(());
    }
    lazy_unmount(&root)
}
