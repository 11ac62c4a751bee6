//! The mounts of the cluster's file system whose contents can be trusted.

use firefly_mountinfo::MountEntry;
use std::path::{Path, PathBuf};

/// The mount points of `source`.
pub fn mount_points(source: &str) -> Vec<PathBuf> {
    trusted_mounts(source).into_iter().map(|entry| entry.mountpoint).collect()
}

/// The mount that a canonical local path is on, and the path in its file system. `table` has all mounts, because any can
/// hide another.
pub fn locate_on_mount<'a>(table: &'a [MountEntry], path: &Path) -> Option<(&'a MountEntry, PathBuf)> {
    let outermost_on = |parent: Option<u32>| {
        let above = table.iter().filter(|mount| path.starts_with(&mount.mountpoint));
        let attached = above.filter(|mount| parent.is_none_or(|id| mount.parent_id == id && mount.id != id));
        attached.min_by_key(|mount| mount.mountpoint.as_os_str().len())
    };
    let mount = std::iter::successors(outermost_on(None), |mount| outermost_on(Some(mount.id))).last()?;
    Some((mount, mount.root.join(path.strip_prefix(&mount.mountpoint).ok()?).components().collect()))
}

/// The mounts of `source`.
pub fn trusted_mounts(source: &str) -> Vec<MountEntry> {
    trusted(firefly_mountinfo::read().unwrap_or_default(), source, rustix::process::geteuid().as_raw())
}

/// Any user can give a FUSE mount our source and make up its files' owners. Only the kernel sets `user_id`.
fn trusted(table: Vec<MountEntry>, source: &str, uid: u32) -> Vec<MountEntry> {
    let owners = ["user_id=0".to_owned(), format!("user_id={uid}")];
    let is_trusted =
        |entry: &MountEntry| entry.fs_options.split(',').any(|option| owners.contains(&option.into()));
    table.into_iter().filter(|entry| entry.source == source && is_trusted(entry)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_by_another_user_is_not_trusted() {
        let table = b"1 0 0:1 / /fake rw - fuse.fs3 fs3:a rw,user_id=1000,group_id=0\n\
                      2 0 0:2 / /other rw - fuse.fs3 fs3:b rw,user_id=0,group_id=0\n\
                      3 0 0:3 / /real rw - fuse.fs3 fs3:a rw,user_id=0,group_id=0\n";
        let mounts = trusted(firefly_mountinfo::parse(table), "fs3:a", 0);
        assert_eq!(mounts.iter().map(|mount| &mount.mountpoint).collect::<Vec<_>>(), [Path::new("/real")]);
    }

    #[test]
    fn a_path_is_located_on_the_innermost_mount() {
        let table =
            b"1 0 0:1 / /m rw - fuse.fs3 fs3:a rw\n2 1 0:1 /a/.snapshots/s /m/a rw - fuse.fs3 fs3:a rw\n\
              3 1 0:2 / /m/a/b rw - tmpfs hidden rw\n";
        let locate = |path: &str| {
            locate_on_mount(&firefly_mountinfo::parse(table), path.as_ref()).map(|found| found.1)
        };
        assert_eq!(locate("/m/ab"), Some("/ab".into()));
        assert_eq!(locate("/m/a/b"), Some("/a/.snapshots/s/b".into()));
        assert_eq!(locate("/other"), None);
    }
}
