//! Checks that the storage server's directories are on the intended disks, now and after a reboot.

use super::Plan;
use crate::finding::Finding;
use firefly_mountinfo::{MountEntry, fstab};
use std::path::{Path, PathBuf};

pub(super) fn check(plan: &Plan) -> Vec<Finding> {
    let table = firefly_mountinfo::read().unwrap_or_default();
    let listed = mount_points(&std::fs::read_to_string(fstab::PATH).unwrap_or_default());
    let real = |dir: &PathBuf| dir.canonicalize().unwrap_or_else(|_| dir.clone());
    plan.disks.iter().filter_map(|dir| problem(&real(dir), &table, &listed)).collect()
}

fn mount_points(text: &str) -> Vec<PathBuf> {
    text.lines().filter_map(fstab::entry).map(|entry| entry.mountpoint).collect()
}

/// `listed` has the mount points of `/etc/fstab`.
fn problem(dir: &Path, table: &[MountEntry], listed: &[PathBuf]) -> Option<Finding> {
    let covering = table.iter().filter(|entry| dir.starts_with(&entry.mountpoint));
    let mount = covering.max_by_key(|entry| entry.mountpoint.components().count())?;
    let (shown, actual) = (dir.display(), mount.mountpoint.display());
    if let Some(missing) =
        listed.iter().find(|point| dir.starts_with(point) && !mount.mountpoint.starts_with(point))
    {
        let missing = missing.display();
        let problem = format!(
            "{missing} is in /etc/fstab, but is not mounted, so the data of {shown} would go to {actual}"
        );
        return Some(Finding::error("disks", problem, format!("`mount {missing}`")));
    }
    if ["tmpfs", "ramfs"].contains(&mount.fs_type.as_str()) {
        let problem = format!("{shown} is in memory ({}), so a reboot loses its data", mount.fs_type);
        return Some(Finding::warning("disks", problem, "use a disk with ext4 or XFS"));
    }
    (mount.mountpoint == dir && !listed.contains(&mount.mountpoint)).then(|| {
        Finding::warning(
            "disks",
            format!("{shown} is not in /etc/fstab, so it may be missing after a reboot"),
            format!(
                "`findmnt -no UUID,TARGET,FSTYPE {shown} | sed 's/^/UUID=/; s/$/ nofail 0 2/' >> /etc/fstab`"
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_must_be_mounted_durable_and_in_fstab() {
        let table = firefly_mountinfo::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:9 / /ram rw - tmpfs none rw\n\
              3 1 8:17 / /a rw - xfs /dev/sdb1 rw\n4 1 8:33 / /b rw - xfs /dev/sdc1 rw\n",
        );
        let listed = mount_points(
            "/dev/sda1 / ext4\n/dev/sdb1 /a/ xfs\n# /dev/sdc1 /b xfs\n/dev/sdd1 /c xfs\nx none swap\n",
        );
        let found = |dir: &str| problem(Path::new(dir), &table, &listed).map(|finding| finding.problem);
        assert_eq!(["/a", "/a/fs3", "/var/lib/firefly/storage"].map(found), [None, None, None]);
        for (dir, cause) in
            [("/c/fs3", "is not mounted"), ("/ram/fs3", "in memory"), ("/b", "not in /etc/fstab")]
        {
            assert!(found(dir).unwrap().contains(cause), "{dir}");
        }
    }
}
