//! The fs3 entries of `/etc/fstab`.

use crate::mount_helper::refusal;
use firefly_context::ClusterDescription;
use firefly_mountinfo::fstab;
use std::path::{Path, PathBuf};

/// The mount points at which this machine mounts the file system `source` at boot.
pub fn mounts_at_boot(source: &str) -> Vec<PathBuf> {
    let text = std::fs::read_to_string(fstab::PATH).unwrap_or_default();
    let is_ours = |state: &Path| {
        let cluster = firefly_types::config::load::<ClusterDescription>(&state.join("cluster.toml"));
        cluster.is_ok_and(|cluster| cluster.mount_source() == source)
    };
    // The mount table lists paths with symbolic links resolved.
    let real = |mountpoint: PathBuf| mountpoint.canonicalize().unwrap_or(mountpoint);
    at_boot(&text).filter(|(state, _)| is_ours(state)).map(|(_, mountpoint)| real(mountpoint)).collect()
}

/// The mount points of all fs3 entries, mounted or not, with the reason if an entry's options would be refused.
pub fn fstab_entries() -> Vec<(PathBuf, Option<String>)> {
    let text = std::fs::read_to_string(fstab::PATH).unwrap_or_default();
    let entries = text.lines().filter_map(fstab::entry).filter(|entry| entry.kind == "fs3");
    entries.map(|entry| (entry.mountpoint, refusal(entry.options))).collect()
}

/// The state directory and mount point of each fs3 entry that is mounted at boot.
fn at_boot(text: &str) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    text.lines().filter_map(fstab::entry).filter_map(|entry| {
        let on_demand =
            entry.options.split(',').any(|option| ["noauto", "x-systemd.automount"].contains(&option));
        (entry.kind == "fs3" && !on_demand).then_some((entry.source, entry.mountpoint))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_mounted_at_boot_are_listed() {
        let text = "UUID=1 / ext4 defaults 0 1\n\n #/etc/firefly /old fs3 defaults 0 0\n\
                    /etc/firefly\t/my\\040data  fs3  _netdev,nofail  0  0\r\n/etc/other /b fs3\n/etc/firefly /c\n\
                    /etc/firefly /d fs3 ro,noauto 0 0\n/etc/firefly /e fs3 x-systemd.automount 0 0\n";
        let found: Vec<_> = at_boot(text).collect();
        assert_eq!(found, [("/etc/firefly".into(), "/my data".into()), ("/etc/other".into(), "/b".into())]);
    }
}
