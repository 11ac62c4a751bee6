//! The mounts of the cluster's file system whose contents can be trusted.

use firefly_mountinfo::MountEntry;
use std::path::PathBuf;

/// The mount points of `source`.
pub fn mount_points(source: &str) -> Vec<PathBuf> {
    trusted(firefly_mountinfo::read().unwrap_or_default(), source, rustix::process::geteuid().as_raw())
}

/// Any user can give a FUSE mount our source and make up its files' owners. Only the kernel sets `user_id`.
fn trusted(table: Vec<MountEntry>, source: &str, uid: u32) -> Vec<PathBuf> {
    let owners = ["user_id=0".to_owned(), format!("user_id={uid}")];
    let is_trusted =
        |entry: &MountEntry| entry.fs_options.split(',').any(|option| owners.contains(&option.into()));
    let ours = table.into_iter().filter(|entry| entry.source == source && is_trusted(entry));
    ours.map(|entry| entry.mountpoint).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_by_another_user_is_not_trusted() {
        let table = b"1 0 0:1 / /fake rw - fuse.fs3 fs3:a rw,user_id=1000,group_id=0\n\
                      2 0 0:2 / /other rw - fuse.fs3 fs3:b rw,user_id=0,group_id=0\n\
                      3 0 0:3 / /real rw - fuse.fs3 fs3:a rw,user_id=0,group_id=0\n";
        assert_eq!(trusted(firefly_mountinfo::parse(table), "fs3:a", 0), [PathBuf::from("/real")]);
    }
}
