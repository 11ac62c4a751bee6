//! Making a mount, putting it into the tree of files, and taking out that one and no other.

use super::channel::Channel;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, unmount,
};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

/// How the kernel mounts.
#[derive(Clone, Debug)]
pub(crate) struct MountConfig {
    /// Shown in the table of mounts.
    pub(crate) source: String,
    pub(crate) read_only: bool,
    pub(crate) no_exec: bool,
    pub(crate) relatime: bool,
    /// Users other than the one who mounts are let in.
    pub(crate) allow_other: bool,
    pub(crate) suid_and_devices: bool,
    /// Requests come by io_uring if the kernel offers that.
    pub(crate) io_uring: bool,
    /// It takes the place of the mount that is on the folder.
    pub(crate) replaces: bool,
}

/// Number of a file system in this kernel. It is given to another one after this one has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Device(pub(super) u32, pub(super) u32);

impl Device {
    /// Asks the kernel only, and not whoever serves the file system.
    fn of(root: impl AsFd) -> io::Result<Self> {
        let known = statx(root, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        Ok(Self(known.stx_dev_major, known.stx_dev_minor))
    }

    /// Has the kernel read so much ahead of programs that read in order. It offers mounts like this one 128 KiB and no more, which
    /// leaves programs waiting for one request after the other.
    pub(crate) fn read_ahead(self, kibibytes: u32) -> io::Result<()> {
        std::fs::write(format!("/sys/class/bdi/{}:{}/read_ahead_kb", self.0, self.1), kibibytes.to_string())
    }
}

/// Makes a file system that is served by who reads from `channel`. No folder shows it yet.
pub(crate) fn create(channel: &Channel, config: &MountConfig) -> io::Result<(OwnedFd, Device)> {
    let fs = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key: &str, value: String| fsconfig_set_string(&fs, key, value.as_str());
    set("source", config.source.clone())?;
    set("fd", channel.as_fd().as_raw_fd().to_string())?;
    set("rootmode", format!("{:o}", libc::S_IFDIR))?;
    set("user_id", rustix::process::getuid().as_raw().to_string())?;
    set("group_id", rustix::process::getgid().as_raw().to_string())?;
    fsconfig_set_flag(&fs, "default_permissions")?;
    if config.allow_other {
        fsconfig_set_flag(&fs, "allow_other")?;
    }
    // The kernel itself keeps no access times for FUSE. This is what it shows.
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

/// Shows a mount that [`create`] made on the folder `path`.
pub(crate) fn attach(mount: &OwnedFd, path: &Path) -> io::Result<()> {
    move_mount(mount, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(())
}

/// As [`attach`], in place of the mount that is there. Programs that use that one keep it.
pub(crate) fn replace(mount: &OwnedFd, path: &Path) -> io::Result<()> {
    let before = root_at(path)?;
    let beneath = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_BENEATH;
    match move_mount(mount, "", CWD, path, beneath) {
        Ok(()) => take_away(&before),
        // Before Linux 6.5 the folder below shows between two system calls.
        Err(rustix::io::Errno::INVAL) => take_away(&before).and_then(|()| attach(mount, path)),
        Err(error) => Err(error.into()),
    }
}

fn root_at(path: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

/// By the descriptor: a path may lead elsewhere from one call to the next.
fn take_away(root: &OwnedFd) -> io::Result<()> {
    match unmount(format!("/proc/self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
        // EINVAL: somebody else was faster.
        Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Takes the file system `device`, which `channel` belongs to, from the folder `path`; programs that
/// use it keep it. Whatever else stands there by now stays.
pub(crate) fn detach(path: &Path, device: Device, channel: &Channel) -> io::Result<()> {
    let root = match root_at(path) {
        Ok(root) => root,
        Err(rustix::io::Errno::NOENT) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    // In this order: as long as the connection lives, no other file system has the number.
    if Device::of(&root)? != device || !channel.is_connected() {
        return Ok(());
    }
    take_away(&root)
}
