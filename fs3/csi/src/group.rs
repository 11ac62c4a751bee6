//! A pod's `fsGroup`. The driver applies it, because the kubelet would rewrite the group and mode of every file.

use super::contract::Use;
use super::controller::MARK;
use rustix::fs::{Gid, Mode, chmod, chown, fstat, getxattr};
use rustix::io::Errno;
use std::os::fd::{AsRawFd, OwnedFd};
use tonic::Status;

/// Setgid, so that new files get the group, and full access for the group.
const GROUP_BITS: u32 = 0o2070;

/// The group that the request names, if any.
pub(super) fn requested(request: &Use) -> Result<Option<Gid>, Status> {
    let group = request.mount.as_ref().map_or("", |mount| &mount.group);
    match group.parse() {
        _ if group.is_empty() => Ok(None),
        Ok(id) if id != u32::MAX => Ok(Some(Gid::from_raw(id))),
        _ => Err(Status::invalid_argument(format!("cannot apply fsGroup {group:?}: use a numeric group id"))),
    }
}

/// Gives `group` the top directory of a volume that the driver has created, unless another group has it already.
pub(super) fn assign(dir: &OwnedFd, group: Gid) -> Result<(), Errno> {
    // The descriptor is opened with O_PATH, which the calls below do not accept.
    let path = format!("/proc/self/fd/{}", dir.as_raw_fd());
    let found = fstat(dir)?;
    // The owner of any directory can set the marker on it.
    if found.st_uid != 0 || found.st_gid != 0 {
        return Ok(());
    }
    match getxattr(&path, MARK, &mut [0u8; 0][..]) {
        Err(Errno::NODATA) => return Ok(()),
        marker => marker?,
    };
    // The group comes last, so that the retry of an interrupted call repeats both steps.
    chmod(&path, Mode::from_raw_mode(found.st_mode | GROUP_BITS))?;
    chown(&path, None, Some(group))
}
