//! The disk space available to this process. statfs(2) does not reflect its user and group quotas.

use rustix::fs::fstatvfs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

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
