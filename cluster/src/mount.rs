//! The mount of the file system, now and at boot.

use crate::files;
use crate::service::{has_systemd, systemctl};
use anyhow::{Context as _, Result, bail};
use firefly_context::StateDir;
use firefly_mountinfo::fstab::{Entry, FS3_OPTIONS, PATH as FSTAB, entry};
use firefly_node::{CONFIG_DIR, MOUNT_POINT_FILE};
use fs3_mount::{How, MountProcess};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Parses `--mount`. The path goes into fstab and unit names unescaped.
pub(crate) fn parse_mount_point(text: &str) -> Result<String, String> {
    let path = text.trim_end_matches('/');
    let is_plain = path.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.".contains(c));
    let is_normal = path.split('/').skip(1).all(|name| !["", ".", ".."].contains(&name));
    if path.starts_with('/') && is_plain && is_normal {
        return Ok(path.to_owned());
    }
    Err("expected an absolute path of letters, digits and -_.".into())
}

/// Whether the entry mounts this machine's cluster.
fn is_ours(entry: &Entry) -> bool {
    entry.kind == "fs3" && entry.source == Path::new(CONFIG_DIR)
}

/// `fstab` with a line for `dir`, or `None` if it has one.
fn with_entry(fstab: &str, dir: &Path) -> Result<Option<String>> {
    match fstab.lines().filter_map(entry).find(|entry| entry.mountpoint == dir) {
        Some(entry) if is_ours(&entry) => Ok(None),
        Some(entry) => {
            let source = entry.source.display();
            bail!("cannot mount fs3 on {}: {FSTAB} mounts {source} there; change that line", dir.display())
        }
        None => {
            let separator = if fstab.is_empty() || fstab.ends_with('\n') { "" } else { "\n" };
            Ok(Some(format!("{fstab}{separator}{CONFIG_DIR}  {}  fs3  {FS3_OPTIONS}  0  0\n", dir.display())))
        }
    }
}

fn without_entries(fstab: &str) -> String {
    fstab.split_inclusive('\n').filter(|line| entry(line).is_none_or(|entry| !is_ours(&entry))).collect()
}

fn read_fstab() -> Result<String> {
    Ok(files::read(Path::new(FSTAB))?.unwrap_or_default())
}

fn write_fstab(text: &str) -> Result<()> {
    let path = Path::new(FSTAB).canonicalize().unwrap_or(FSTAB.into());
    let mode = fs::metadata(&path).map_or(0o644, |found| found.permissions().mode());
    files::write(&path, text, mode)
}

/// A mount whose process has died does not count.
fn is_mounted(dir: &Path) -> Result<bool> {
    let is_listed = fs3_mount::mounts()?.iter().any(|mount| mount.mountpoint == dir);
    Ok(is_listed && rustix::fs::statvfs(dir).err() != Some(rustix::io::Errno::NOTCONN))
}

/// Fails if fstab has something else for the mount point.
pub(crate) fn check(dir: &Path) -> Result<()> {
    with_entry(&read_fstab()?, dir).map(drop)
}

/// Makes a bare mount point immutable, or undoes that. Otherwise a program that starts before the mount writes to the
/// system disk. Not every file system can do this, and the agent waits for the mount anyway.
fn protect(dir: &Path, is_protected: bool) {
    let is_covered =
        firefly_mountinfo::read().is_ok_and(|mounts| mounts.iter().any(|mount| mount.mountpoint == dir));
    if !is_covered
        && let Ok(file) = File::open(dir)
        && let Ok(mut flags) = ioctl_getflags(&file)
    {
        flags.set(IFlags::IMMUTABLE, is_protected);
        let _ = ioctl_setflags(&file, flags);
    }
}

/// Adds the mount to fstab. The agent reads it at its start, and then accepts no job before the mount is there.
pub(crate) fn install(dir: &Path) -> Result<()> {
    files::create_public_dir(dir)?;
    protect(dir, true);
    with_entry(&read_fstab()?, dir)?.map_or(Ok(()), |text| write_fstab(&text))
}

/// The mount points in fstab.
pub(crate) fn installed() -> Result<Vec<PathBuf>> {
    Ok(read_fstab()?.lines().filter_map(entry).filter(is_ours).map(|entry| entry.mountpoint).collect())
}

/// Creates or removes the immutable mount points of a joined machine, when the package is installed or removed.
pub fn set_mount_points(exist: bool) -> Result<()> {
    for dir in installed()?.iter().filter(|_| files::config_path(firefly_node::JOURNAL_FILE).exists()) {
        if exist {
            install(dir)?;
        } else {
            protect(dir, false);
            // Unprotected, it would collect files on the system disk.
            fs::remove_dir(dir)
                .with_context(|| format!("cannot remove the mount point {}", dir.display()))?;
        }
    }
    Ok(())
}

/// Mounts the file system unless it is mounted.
pub(crate) fn start(dir: &Path) -> Result<()> {
    let dir = fs3_mount::place(dir)?;
    if is_mounted(&dir)? {
        return Ok(());
    }
    if !has_systemd() {
        let ff = std::env::current_exe().context("cannot locate the ff executable")?;
        MountProcess::start_as(&ff, Path::new(CONFIG_DIR), &dir, How::default().with_watchdog())?
            .leave_running();
        return Ok(());
    }
    systemctl(&["daemon-reload"])?;
    systemctl(&["start", "--no-block", &dir.to_string_lossy()])?;
    let deadline = Instant::now() + MOUNT_TIMEOUT;
    while !is_mounted(&dir)? {
        if Instant::now() > deadline {
            bail!("{0} is not mounted: see `systemctl status {0}`, and repeat this command", dir.display());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Unmounts the file system, and removes it from fstab. With `flushes`, each mount first commits what it has deferred.
pub(crate) fn uninstall(flushes: bool) -> Result<()> {
    let dirs = installed()?;
    for dir in dirs.iter().filter(|_| flushes) {
        let dir = fs3_mount::place(dir)?;
        if is_mounted(&dir)?
            && let Err(error) = fs3_mount::commit(&dir).and_then(|()| fs3_mount::unmount(&dir))
        {
            eprintln!("ff: not all changes on {} are durable: {error:#}", dir.display());
        }
    }
    if files::config_path(files::SECRET).exists() && files::config_path(files::DESCRIPTION).exists() {
        fs3_mount::unmount_all(&StateDir::at(Path::new(CONFIG_DIR)))?;
    }
    files::remove(&files::config_path(MOUNT_POINT_FILE))?;
    if dirs.is_empty() {
        return Ok(());
    }
    for dir in &dirs {
        if has_systemd() {
            // The unit may still be waiting for the cluster, or may never have been loaded.
            let _ = systemctl(&["stop", &dir.to_string_lossy()]);
        }
        protect(dir, false);
    }
    write_fstab(&without_entries(&read_fstab()?))?;
    if has_systemd() { systemctl(&["daemon-reload"]) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_gains_one_line_and_keeps_the_others() {
        let before = "# /etc/firefly /mnt/fs3 fs3\nUUID=1 / ext4 defaults 0 1\nnas:/x /data nfs rw 0 0\n/srv/other /b fs3 rw";
        let after = with_entry(before, Path::new("/mnt/fs3")).unwrap().unwrap();
        assert!(after.starts_with(&format!("{before}\n/etc/firefly  /mnt/fs3  fs3  _netdev,nofail,")));
        assert_eq!(with_entry(&after, Path::new("/mnt/fs3")).unwrap(), None);
        assert_eq!(without_entries(&after), format!("{before}\n"));
        assert!(with_entry(before, Path::new("/data")).unwrap_err().to_string().contains("nas:/x"));
        assert_eq!(parse_mount_point("/data/").unwrap(), "/data");
        assert!(["/", "data", "/a b", "/a/../b", "/a\n"].iter().all(|text| parse_mount_point(text).is_err()));
    }
}
