//! The addresses in the `cluster.toml` of a machine that has joined with `ff cluster`. They follow the members, because
//! the file is copied to clients and restored after a reinstallation, without the addresses that were learned since.

use anyhow::Result;
use firefly_context::ClusterDescription;
use firefly_control::Link;
use firefly_control::times::MEMBER_REFRESH_INTERVAL;
use firefly_proto::store::ListServersRequest;
use firefly_proto::store::directory_client::DirectoryClient;
use firefly_types::ClusterSecret;
use firefly_types::atomic_file::{self, Durability, Mode};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The file that `ff cluster` writes next to `cluster.toml`.
pub const JOURNAL_FILE: &str = "machine.toml";
/// The file in which the node of such a machine records its mount point, because a reinstallation loses `/etc/fstab`.
pub const MOUNT_POINT_FILE: &str = "mount-point";

/// Records the first mount point of `/etc/fstab` in `dir`. If there is none, returns the recorded one.
pub(crate) fn track_mount_point(dir: &Path, in_fstab: &[PathBuf]) -> Option<PathBuf> {
    let path = dir.join(MOUNT_POINT_FILE);
    let recorded = fs::read_to_string(&path).ok().map(|line| PathBuf::from(line.trim_end()));
    let Some(current) = in_fstab.first() else { return recorded };
    if recorded.as_ref() != Some(current)
        && dir.join(JOURNAL_FILE).exists()
        && let Err(error) = atomic_file::replace(
            &path,
            format!("{}\n", current.display()),
            Mode::Exact(0o644),
            Durability::SyncAll,
        )
    {
        tracing::warn!(%error, "cannot record the mount point in {}", path.display());
    }
    None
}

/// Keeps `cluster.toml` in `dir` up to date, if `ff cluster` has written it.
pub(crate) async fn follow_members(dir: PathBuf, secret: ClusterSecret) {
    let path = dir.join("cluster.toml");
    let description = firefly_types::config::load::<ClusterDescription>(&path);
    let Some(description) = description.ok().filter(|_| dir.join(JOURNAL_FILE).exists()) else { return };
    let links = [("manager", description.manager), ("scheduler", description.scheduler)]
        .map(|(key, addresses)| Some((key, Link::open(&addresses, &secret).ok()?)));
    loop {
        tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
        for (key, link) in links.iter().flatten() {
            let mut directory = DirectoryClient::new(link.authenticated());
            let Ok(reply) = directory.list_servers(ListServersRequest {}).await else { continue };
            let members: Vec<String> = reply.into_inner().servers.into_iter().map(|it| it.address).collect();
            if let Err(error) = update(&path, key, &members) {
                tracing::debug!(%error, "cannot update the addresses in {}", path.display());
            }
        }
    }
}

fn update(path: &Path, key: &str, members: &[String]) -> Result<()> {
    if with_members(&fs::read_to_string(path)?, key, members).is_none() {
        return Ok(());
    }
    // `ff cluster` holds this lock while it changes the directory.
    let dir = File::open(path.with_file_name("."))?;
    dir.try_lock()?;
    let Some(text) = with_members(&fs::read_to_string(path)?, key, members) else { return Ok(()) };
    Ok(atomic_file::replace(path, text, Mode::Exact(fs::metadata(path)?.mode()), Durability::SyncFile)?)
}

/// `text` with the members' addresses as the value of `key`, or `None` if it has them all. Host names stay.
fn with_members(text: &str, key: &str, members: &[String]) -> Option<String> {
    let prefix = format!("{key} = \"");
    let (line, listed) =
        text.lines().find_map(|line| Some((line, line.strip_prefix(&prefix)?.strip_suffix('"')?)))?;
    let listed: Vec<&str> = listed.split(',').collect();
    // The leader does not know every member's address at once.
    if members.iter().any(String::is_empty) || members.iter().all(|member| listed.contains(&member.as_str()))
    {
        return None;
    }
    let is_name =
        |address: &&str| address.parse::<SocketAddr>().is_err() && members.iter().all(|it| it != address);
    let addresses: Vec<&str> =
        listed.into_iter().filter(is_name).chain(members.iter().map(String::as_str)).collect();
    let replacement = format!("{prefix}{}\"", addresses.join(","));
    Some(
        text.lines()
            .map(|other| if other == line { &replacement } else { other })
            .flat_map(|it| [it, "\n"])
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joined_machine_requires_its_latest_mount_point_once_fstab_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let after_reinstallation = |mount_point: &str| {
            assert_eq!(track_mount_point(dir.path(), &[mount_point.into()]), None);
            track_mount_point(dir.path(), &[])
        };
        assert_eq!(after_reinstallation("/data"), None, "the administrator configures this machine");
        // The journal marks a joined machine.
        fs::write(dir.path().join(JOURNAL_FILE), "").unwrap();
        assert_eq!(after_reinstallation("/data"), Some("/data".into()));
        assert_eq!(after_reinstallation("/moved"), Some("/moved".into()));
    }

    #[test]
    fn only_the_roles_addresses_change_and_only_for_a_missing_member() {
        let text = "# Note\nmanager = \"head:1,10.0.0.1:1,10.0.0.9:1\"\nscheduler = \"10.0.0.1:2\"\n";
        let updated = |members: [&str; 2]| with_members(text, "manager", &members.map(String::from));
        assert_eq!(updated(["10.0.0.1:1", "10.0.0.2:1"]), Some(text.replace(".9:", ".2:")));
        assert_eq!(updated(["10.0.0.9:1", "10.0.0.1:1"]), None);
        assert_eq!(updated(["10.0.0.2:1", ""]), None);
    }
}
