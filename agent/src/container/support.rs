//! The requirements of containers on a node.

use super::{runtime, syscalls};
use crate::disk_image::{self, find_program};
use rustix::mount::{FsOpenFlags, fsopen};
use scheduler_job::program::is_at_least;
use std::path::Path;

/// The first kernel that can ID-map squashfs.
const MIN_ID_MAPPING_KERNEL: &str = "6.2";

/// The reason why this node cannot run containers, if there is one.
pub(crate) fn unsupported_reason() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("the agent does not run as root".into());
    }
    if runtime::find().is_none() {
        return Some("neither crun nor runc is installed; install one and restart the agent".into());
    }
    // This also loads the module.
    let is_missing =
        |name: &&str| fsopen(*name, FsOpenFlags::FSOPEN_CLOEXEC).err() == Some(rustix::io::Errno::NODEV);
    match ["squashfs", "overlay", "ext4"].into_iter().find(is_missing) {
        Some(name) => Some(format!("the kernel lacks the file system {name}")),
        None => disk_image::unsupported_reason().map(str::to_owned),
    }
}

/// The reason why jobs cannot own their images' files on this node, which can otherwise run containers.
pub(crate) fn unwritable_reason() -> Option<String> {
    let obstacle = if !Path::new("/sys/module/overlay/parameters/metacopy").exists() {
        "overlayfs lacks `metacopy`"
    } else if find_program("chown").is_none() {
        "chown is not installed"
    } else {
        return None;
    };
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let can_map = is_at_least(&kernel, MIN_ID_MAPPING_KERNEL) && syscalls::user_namespace(1, 1).is_ok();
    (!can_map).then(|| {
        format!("ID mapping requires Linux {MIN_ID_MAPPING_KERNEL} with user namespaces, and {obstacle}")
    })
}
