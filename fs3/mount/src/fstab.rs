//! What `/etc/fstab` says of fs3.

use firefly_context::ClusterDescription;
use std::path::{Path, PathBuf};

/// Where this machine mounts, when it starts, the file system that calls itself `source` in the table of mounts.
pub fn mounts_at_boot(source: &str) -> Vec<PathBuf> {
    let text = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    let is_ours = |state: &Path| {
        let cluster = firefly_types::config::load::<ClusterDescription>(&state.join("cluster.toml"));
        cluster.is_ok_and(|cluster| cluster.mount_source() == source)
    };
    // The table of mounts has names without links.
    let real = |place: PathBuf| place.canonicalize().unwrap_or(place);
    at_boot(&text).filter(|(state, _)| is_ours(state)).map(|(_, place)| real(place)).collect()
}

/// The folder with `cluster.toml` and the place of each mount of fs3 that nobody has to ask for.
fn at_boot(text: &str) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let path = |field: &str| PathBuf::from(crate::mount::unescape(field));
    text.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(move |line| {
        let mut fields = line.split_whitespace();
        let (state, place, kind) = (fields.next()?, fields.next()?, fields.next()?);
        let mut options = fields.next().unwrap_or_default().split(',');
        let on_demand = options.any(|option| ["noauto", "x-systemd.automount"].contains(&option));
        (kind == "fs3" && !on_demand).then(|| (path(state), path(place)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_mounted_unasked_counts() {
        let text = "UUID=1 / ext4 defaults 0 1\n\n #/etc/firefly /old fs3 defaults 0 0\n\
                    /etc/firefly\t/my\\040data  fs3  _netdev,nofail  0  0\r\n/etc/other /b fs3\n/etc/firefly /c\n\
                    /etc/firefly /d fs3 ro,noauto 0 0\n/etc/firefly /e fs3 x-systemd.automount 0 0\n";
        let found: Vec<_> = at_boot(text).collect();
        assert_eq!(found, [("/etc/firefly".into(), "/my data".into()), ("/etc/other".into(), "/b".into())]);
    }
}
