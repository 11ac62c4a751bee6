//! The disk space available to this process. statfs(2) does not reflect its user and group quotas.

use rustix::fs::{fstatvfs, major, minor, stat, statfs, statvfs};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

/// The size of a file system, limited by this process's quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Left {
    /// Free and used bytes.
    pub total: u64,
    /// Free bytes.
    pub free: u64,
}

/// The space on the file system that holds an open file or directory.
///
/// # Errors
/// If statfs(2) fails.
pub fn left(file: impl AsFd) -> io::Result<Left> {
    let disk = fstatvfs(&file)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let mut left = Left { total: bytes(disk.f_blocks), free: bytes(disk.f_bavail) };
    let (user, group) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    for (kind, id) in [(libc::USRQUOTA, user), (libc::GRPQUOTA, group)] {
        if let Some((limit, used)) = quota(file.as_fd(), kind, id) {
            left = Left { total: left.total.min(limit), free: left.free.min(limit.saturating_sub(used)) };
        }
    }
    Ok(left)
}

/// The free bytes that this process can use beyond [`left`], because ext4 reserves them for root. Jobs that fill the
/// disk cannot take them. 0 for other users and other file systems.
pub fn root_reserve(dir: &Path) -> u64 {
    /// The limit of [`internal_blocks`] in older kernels, which keep 2 % of a smaller disk.
    const MAX_INTERNAL_BLOCKS: u64 = 4096;
    // Root in a user namespace is an ordinary user to the file system.
    let maps_all_ids =
        || std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| map.contains("4294967295"));
    let is_ext4 = || statfs(dir).is_ok_and(|disk| disk.f_type == libc::EXT4_SUPER_MAGIC);
    if !(rustix::process::geteuid().is_root() && is_ext4() && maps_all_ids()) {
        return 0;
    }
    statvfs(dir).map_or(0, |disk| {
        // The estimate is rounded up, because `f_blocks` omits the file system's overhead.
        let internal = internal_blocks(dir).unwrap_or(MAX_INTERNAL_BLOCKS.min(disk.f_blocks / 32));
        disk.f_bfree.saturating_sub(disk.f_bavail + internal).saturating_mul(disk.f_frsize)
    })
}

/// The blocks that ext4 keeps from root too. Their number depends on the kernel's version.
fn internal_blocks(dir: &Path) -> Option<u64> {
    let device = stat(dir).ok()?.st_dev;
    let link = std::fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
    let setting = Path::new("/sys/fs/ext4").join(link.file_name()?).join("reserved_clusters");
    std::fs::read_to_string(setting).ok()?.trim().parse().ok()
}

/// The hard limit and the usage of a user or group, in bytes. `None` if there is no limit.
fn quota(file: BorrowedFd<'_>, kind: i32, id: u32) -> Option<(u64, u64)> {
    /// The unit of quota limits, in bytes.
    const BLOCK: u64 = 1024;
    // SAFETY: zeros are a valid dqblk; the kernel fills it, and it outlives the call. The descriptor is open.
    let (result, quota) = unsafe {
        let mut quota: libc::dqblk = std::mem::zeroed();
        let command = libc::QCMD(libc::Q_GETQUOTA, kind);
        let result = libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, id, &raw mut quota);
        (result, quota)
    };
    (result == 0 && quota.dqb_bhardlimit > 0)
        .then(|| (quota.dqb_bhardlimit.saturating_mul(BLOCK), quota.dqb_curspace))
}
