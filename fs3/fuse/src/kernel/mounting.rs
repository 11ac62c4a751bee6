//! Creating, attaching, replacing and detaching a mount.

use super::channel::Channel;
use super::types::{Generation, INodeNo};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, open_tree, unmount,
};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Each attempt fails only if another event of the file overlaps it.
const MAX_REFRESH_ATTEMPTS: u32 = 20;

/// Mount options for the kernel.
#[derive(Clone, Debug)]
pub(crate) struct MountConfig {
    /// Shown in the mount table.
    pub(crate) source: String,
    pub(crate) read_only: bool,
    pub(crate) no_exec: bool,
    pub(crate) relatime: bool,
    pub(crate) suid_and_devices: bool,
    /// The kernel checks permissions, for the local user.
    pub(crate) default_permissions: bool,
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

/// A mount as this process's own system calls reach it. It holds no descriptor, which would keep the mount busy.
#[derive(Clone, Debug)]
pub(crate) struct MountPoint {
    pub(super) path: PathBuf,
    pub(super) device: Device,
}

impl MountPoint {
    /// As the mount table shows it.
    pub(crate) fn device(&self) -> String {
        format!("{}:{}", self.device.0, self.device.1)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the kernel look up the directory with these path components. That sends requests to this process.
    pub(crate) async fn look_up(&self, names: Vec<Vec<u8>>) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let step = move |dir, name: &Vec<u8>| rustix::fs::openat(&dir, &name[..], flags, Mode::empty());
        self.with_root(move |root| Ok(names.iter().try_fold(root, step).map(drop)?)).await
    }

    /// Makes the kernel ask for the attributes of a cached inode, until it has taken a reply.
    pub(crate) async fn refresh_attributes(&self, node: INodeNo, generation: Generation) -> io::Result<()> {
        self.with_root(move |root| {
            let file = open_by_handle(&root, node, generation)?;
            let attributes = |sync| {
                let found = statx(&file, "", AtFlags::EMPTY_PATH | sync, StatxFlags::BASIC_STATS)?;
                io::Result::Ok((found.stx_size, found.stx_mode, found.stx_uid, found.stx_gid))
            };
            for _ in 0..MAX_REFRESH_ATTEMPTS {
                if attributes(AtFlags::STATX_FORCE_SYNC)? == attributes(AtFlags::STATX_DONT_SYNC)? {
                    return Ok(());
                }
            }
            Err(io::Error::other("the file keeps changing"))
        })
        .await
    }

    /// The size that the kernel has now, without a request for it.
    pub(crate) async fn cached_size(&self, node: INodeNo, generation: Generation) -> io::Result<u64> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        self.with_root(move |root| {
            Ok(statx(open_by_handle(&root, node, generation)?, "", flags, StatxFlags::SIZE)?.stx_size)
        })
        .await
    }

    /// Runs `calls` on the mount's root, in a new thread that gives up the process's descriptors.
    async fn with_root<T: Send + 'static>(
        &self,
        calls: impl FnOnce(OwnedFd) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let this = self.clone();
        let thread =
            move || std::thread::Builder::new().spawn(move || calls(this.root()?))?.join().expect("no panic");
        tokio::task::spawn_blocking(thread).await?
    }

    fn root(&self) -> io::Result<OwnedFd> {
        // If the process is killed, this thread waits for its reply until /dev/fuse is closed. So it must not hold that.
        // SAFETY: it closes only copies in a new table, and this thread uses none of them.
        if unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // The clone lacks the mounts below this one, which could hide the path.
        let dir =
            open_tree(CWD, &self.path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        if Device::of(&dir)? != self.device {
            return Err(io::Error::other("the mount was detached or replaced"));
        }
        Ok(dir)
    }
}

/// Opens a cached inode without its name, which it may have lost.
fn open_by_handle(root: &OwnedFd, INodeNo(node): INodeNo, generation: Generation) -> io::Result<OwnedFd> {
    const FILEID_INO64_GEN: u32 = 0x81;
    // The system call does not take an `O_PATH` descriptor.
    let root = rustix::fs::openat(root, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    // A `struct file_handle`: the length, the type, and what `fuse_encode_fh` writes.
    let handle = [12, FILEID_INO64_GEN, (node >> 32) as u32, node as u32, generation.0 as u32];
    let flags = libc::O_PATH | libc::O_CLOEXEC;
    // SAFETY: the kernel reads the header and the 12 bytes that it announces.
    match unsafe { libc::syscall(libc::SYS_open_by_handle_at, root.as_raw_fd(), handle.as_ptr(), flags) } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the descriptor is new.
        file => Ok(unsafe { OwnedFd::from_raw_fd(file as i32) }),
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
    // Without this flag, the kernel admits one pair of IDs. A private mount must admit root too, for this process's own
    // calls and for a handover, so it refuses other users itself.
    fsconfig_set_flag(&fs, "allow_other")?;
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
