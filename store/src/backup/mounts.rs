//! Detection of a backup directory whose file system is configured but not mounted. Such a directory looks empty, and what
//! is written to it lands on the local disk.

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Fails if `/etc/fstab` or a systemd mount unit names a mount point above `directory` on which nothing is mounted.
pub(super) fn require_mounted(directory: &Path) -> io::Result<()> {
    check(directory, Path::new("/etc"))
}

fn check(directory: &Path, etc: &Path) -> io::Result<()> {
    let (written, resolved) = (std::path::absolute(directory)?, resolve(directory));
    for (mount_point, source) in configured(etc) {
        // Other mount points are not touched: `stat` on a dead NFS mount blocks.
        let is_above = written.starts_with(&mount_point) || resolved.starts_with(&mount_point);
        if is_above && !is_mounted(&mount_point) {
            let (mount_point, source) = (mount_point.display(), source.display());
            return Err(io::Error::other(format!(
                "{mount_point} is not mounted: mount it, or remove it from {source}"
            )));
        }
    }
    Ok(())
}

/// Resolves the symbolic links in the part of `path` that exists, also one whose target is missing.
fn resolve(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|ancestor| {
        let target = || Some(ancestor.parent()?.join(fs::read_link(ancestor).ok()?));
        Some(ancestor.canonicalize().ok().or_else(target)?.join(path.strip_prefix(ancestor).ok()?))
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

/// Mount points, each with the file that configures it.
fn configured(etc: &Path) -> Vec<(PathBuf, PathBuf)> {
    let text = |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let (mut found, fstab) = (Vec::new(), etc.join("fstab"));
    for line in text(&fstab).lines().filter(|line| !line.trim_start().starts_with('#')) {
        found
            .extend(line.split_whitespace().nth(1).map(|field| (field.replace("\\040", " "), fstab.clone())));
    }
    let units =
        fs::read_dir(etc.join("systemd/system")).into_iter().flatten().flatten().map(|entry| entry.path());
    for unit in units.filter(|path| path.extension().is_some_and(|extension| extension == "mount")) {
        let mount_point =
            text(&unit).lines().find_map(|line| Some(line.strip_prefix("Where=")?.trim().to_owned()));
        found.extend(mount_point.map(|mount_point| (mount_point, unit)));
    }
    // The root is always there, but in a chroot it is no mount point.
    found.retain(|(mount_point, _)| mount_point.starts_with('/') && mount_point != "/");
    found.into_iter().map(|(mount_point, source)| (mount_point.into(), source)).collect()
}

/// True also if the kernel cannot tell.
fn is_mounted(path: &Path) -> bool {
    let root = StatxAttributes::MOUNT_ROOT;
    match statx(CWD, path, AtFlags::empty(), StatxFlags::empty()) {
        Ok(status) => status.stx_attributes.contains(root) || !status.stx_attributes_mask.contains(root),
        Err(error) => error != rustix::io::Errno::NOENT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_below_a_configured_mount_point_needs_the_mount() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let at = root.display();
        fs::create_dir_all(root.join("systemd/system")).unwrap();
        fs::create_dir(root.join("nfs share")).unwrap();
        std::os::unix::fs::symlink("nfs share/firefly", root.join("link")).unwrap();
        let fstab = format!(
            "/dev/a / ext4 defaults\n/dev/b none swap sw\nproc /proc proc defaults\n\
             #host:/ {at}/local nfs\nhost:/ {at}/nfs\\040share nfs _netdev\n"
        );
        fs::write(root.join("fstab"), fstab).unwrap();
        fs::write(root.join("systemd/system/unit.mount"), format!("[Mount]\nWhere={at}/unit\n")).unwrap();
        for (directory, source) in [("nfs share/a/b", "fstab"), ("link/a", "fstab"), ("unit", "unit.mount")] {
            let error = check(&root.join(directory), &root).unwrap_err().to_string();
            assert!(error.contains("is not mounted") && error.ends_with(source), "{error}");
        }
        for directory in [root.join("local/a"), root.join("unit2"), "/proc/a".into()] {
            check(&directory, &root).unwrap();
        }
    }
}
