//! The disks and location of a storage server, as its configuration file lists them.

use crate::config::{NodeConfig, StorageSection};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_control::disks::MAX_DOMAIN_NAME;
use firefly_proto::mgmtd::Location;
use firefly_types::NodeId;
use fs3_storage::DiskConfig;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which the configuration file is checked for added and removed disks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Disks of one server at most.
const MAX_DISKS: usize = 256;
/// Names the host if the configuration does not. Pods on one machine have different addresses.
const HOST_VARIABLE: &str = "FIREFLY_HOST";

impl StorageSection {
    /// Whether no jobs run on the server's machine. A single-machine cluster runs its agents in other processes.
    pub(crate) fn is_dedicated(&self, has_agent: bool) -> bool {
        !has_agent && !self.listen.ip().is_loopback()
    }

    /// The size of the map cache, on a machine with `memory_bytes`.
    pub(crate) fn map_cache_bytes(&self, memory_bytes: u64, has_agent: bool) -> u64 {
        // Jobs leave only a small reserve to all services.
        let is_shared = !self.is_dedicated(has_agent);
        let default = if is_shared { (memory_bytes / 128).min(4 << 30) } else { memory_bytes / 16 };
        self.map_cache.map_or(default.max(64 << 20), |size| size.0)
    }

    /// The node ID and directory of each disk.
    pub fn all_disks(&self) -> impl Iterator<Item = (u32, &Path)> {
        let single = self.node_id.zip(self.data_dir.as_deref());
        single.into_iter().chain(self.disks.iter().map(|disk| (disk.node_id, disk.data_dir.as_path())))
    }

    pub(crate) fn checked_disks(&self) -> Result<Vec<DiskConfig>> {
        ensure!(
            self.node_id.is_some() == self.data_dir.is_some(),
            "[storage] needs both `node_id` and `data_dir`, or neither"
        );
        let disks: Vec<(u32, &Path)> = self.all_disks().collect();
        ensure!(
            (1..=MAX_DISKS).contains(&disks.len()),
            "[storage] lists {} disks: set `node_id` and `data_dir`, or list 1 to {MAX_DISKS} under `disks`",
            disks.len()
        );
        for (nth, (node, dir)) in disks.iter().enumerate() {
            ensure!(*node != 0, "[storage] gives {} the node ID 0: choose a positive one", dir.display());
            if let Some((_, other)) = disks[..nth].iter().find(|(id, other)| id == node || other == dir) {
                let (dir, other) = (dir.display(), other.display());
                bail!(
                    "[storage] lists {other} and {dir} as one disk: give each disk its own `node_id` and `data_dir`"
                );
            }
        }
        Ok(disks
            .into_iter()
            .map(|(node, dir)| DiskConfig { node_id: NodeId(node), data_dir: dir.to_owned() })
            .collect())
    }

    pub(crate) fn location(&self) -> Result<Location> {
        let host = Some(self.host.clone())
            .filter(|host| !host.is_empty())
            .or_else(|| std::env::var(HOST_VARIABLE).ok());
        let location =
            Location { host: host.unwrap_or_default(), rack: self.rack.clone(), zone: self.zone.clone() };
        for (key, name) in [("host", &location.host), ("rack", &location.rack), ("zone", &location.zone)] {
            let is_valid = name.len() <= MAX_DOMAIN_NAME && !name.chars().any(char::is_control);
            ensure!(
                is_valid,
                "`{key}` in [storage] is invalid: use at most {MAX_DOMAIN_NAME} bytes and no control characters"
            );
        }
        Ok(location)
    }
}

fn load(file: &Path) -> Result<Vec<DiskConfig>> {
    let config = NodeConfig::load(file)?;
    config.storage.context("it has no [storage] section")?.checked_disks()
}

/// Follows the disks in `file`, beginning with `first`, until the receiver is dropped.
pub(crate) fn watch_disks(file: PathBuf, first: Vec<DiskConfig>) -> watch::Receiver<Vec<DiskConfig>> {
    let (sender, receiver) = watch::channel(first);
    tokio::spawn(async move {
        let mut previous = None;
        let mut is_reported = false;
        while tokio::time::timeout(POLL_INTERVAL, sender.closed()).await.is_err() {
            let path = file.clone();
            let Ok(loaded) = tokio::task::spawn_blocking(move || load(&path)).await else { return };
            let loaded = loaded.map_err(|error| format!("{error:#}"));
            // A file that is being written may be valid and incomplete, so a change must be read twice.
            if previous.replace(loaded.clone()).as_ref() != Some(&loaded) {
                is_reported = false;
                continue;
            }
            match loaded {
                Ok(disks) => {
                    _ = sender.send_if_modified(|old| std::mem::replace(old, disks.clone()) != disks)
                }
                Err(_) if std::mem::replace(&mut is_reported, true) => {}
                Err(error) => tracing::warn!(
                    "cannot reload the disks from {}, so they stay unchanged: {error}",
                    file.display()
                ),
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks(keys: &str) -> Result<Vec<u32>, String> {
        let section: StorageSection = toml::from_str(&format!("listen = \"127.0.0.1:1\"\n{keys}")).unwrap();
        let disks = section.checked_disks().and_then(|disks| section.location().map(|_| disks));
        disks
            .map(|disks| disks.iter().map(|disk| disk.node_id.0).collect())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_map_cache_follows_the_memory_and_stays_small_beside_jobs() {
        let mib = |keys: &str, gib: u64, has_agent| {
            toml::from_str::<StorageSection>(keys).unwrap().map_cache_bytes(gib << 30, has_agent) >> 20
        };
        let (remote, local) = ("listen = \"10.0.0.1:1\"", "listen = \"127.0.0.1:1\"");
        assert_eq!(
            [mib(remote, 512, false), mib(remote, 256, true), mib(remote, 2048, true)],
            [32_768, 2048, 4096]
        );
        assert_eq!([mib(local, 256, false), mib(remote, 0, false)], [2048, 64]);
        assert_eq!(mib(&format!("{remote}\nmap_cache = \"1MiB\""), 512, false), 1);
    }

    #[test]
    fn disks_are_listed_in_either_form_and_must_be_distinct() {
        let first = "node_id = 3\ndata_dir = \"/a\"\n";
        assert_eq!(disks(first), Ok(vec![3]));
        assert_eq!(disks(&format!("{first}disks = [{{ node_id = 4, data_dir = \"/b\" }}]")), Ok(vec![3, 4]));
        assert_eq!(disks("disks = [{ node_id = 4, data_dir = \"/b\" }]"), Ok(vec![4]));
        for (keys, why) in [
            (String::new(), "lists 0 disks"),
            ("node_id = 3".into(), "needs both"),
            (format!("{first}disks = [{{ node_id = 3, data_dir = \"/b\" }}]"), "as one disk"),
            (format!("{first}disks = [{{ node_id = 4, data_dir = \"/a/\" }}]"), "as one disk"),
            (format!("{first}rack = \"a\\nb\""), "`rack`"),
        ] {
            assert!(disks(&keys).unwrap_err().contains(why), "{keys}");
        }
    }
}
