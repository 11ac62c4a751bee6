//! Queries to the node's fs3 mounts. They need no server, but block while a mount's process is stopped.

use firefly_mountinfo::MountEntry;
use firefly_types::attempts::{AFFECTED_XATTR, AffectedProcesses, FLUSH_XATTR, RANK_FLUSH_XATTR};
use rustix::io::Errno;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

const MAX_XATTR_BYTES: usize = 64 << 10;

#[derive(Clone, Debug)]
pub(crate) enum MountState {
    Serving(AffectedProcesses),
    /// Its process has died.
    Dead,
    /// The query has failed for another reason, such as a concurrent unmount.
    Unknown,
    Unresponsive,
}

/// The mounts of `source` that show its root, which has the attributes.
pub(crate) fn list(source: &str) -> Vec<MountEntry> {
    let mut all = scheduler_job::trusted_mounts(source);
    all.retain(|mount| !source.is_empty() && mount.root == Path::new("/"));
    all
}

pub(crate) fn state(mount_point: &Path) -> MountState {
    let mut value = vec![0; MAX_XATTR_BYTES];
    match rustix::fs::getxattr(mount_point, AFFECTED_XATTR, &mut value[..]) {
        Ok(length) => MountState::Serving(serde_json::from_slice(&value[..length]).unwrap_or_default()),
        Err(Errno::NOTCONN | Errno::CONNABORTED) => MountState::Dead,
        Err(_) => MountState::Unknown,
    }
}

/// Sends the changes of all exited processes. False: a mount may still hold some.
pub(crate) fn flush(mounts: &[MountEntry]) -> bool {
    // A fence would change nothing for a mount that is dead, or has been unmounted.
    mounts.iter().all(|mount| {
        let result = rustix::fs::getxattr(&mount.mountpoint, FLUSH_XATTR, &mut [0u8; 1][..]);
        matches!(result, Ok(_) | Err(Errno::NOTCONN | Errno::NODATA | Errno::OPNOTSUPP))
    })
}

/// Sends the changes of the calling shim's rank. False: the mount may still hold some.
pub(crate) fn flush_rank(mount: &MountEntry) -> bool {
    rustix::fs::getxattr(&mount.mountpoint, RANK_FLUSH_XATTR, &mut [0u8; 1][..]).is_ok()
}

/// Whether the open file is on a mount of `source`. Unlike `fstat`, this sends the mount no request.
pub(crate) fn has_file(source: &str, file: &File) -> bool {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).unwrap_or_default();
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    !source.is_empty() && scheduler_job::trusted_mounts(source).iter().any(|mount| Some(mount.id) == id)
}
