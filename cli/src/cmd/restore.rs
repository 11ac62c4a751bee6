//! `ff store restore`: restoration of lost control plane roles from their backups.

use super::recover::{allow_for_lost_commits, warn_of_revocations};
use crate::date::moment;
use anyhow::{Context as _, Result, bail};
use firefly_context::Global;
use firefly_local::LocalCluster;
use firefly_node::NodeConfig;
use firefly_node::members::Role;
use firefly_store::{Backup, BackupPlace, Store, StoreOptions};
use firefly_types::{ClusterId, ClusterSecret};
use serde_json::json;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// A role's store, as configured.
struct RoleStore {
    role: Role,
    dir: PathBuf,
    member: u64,
    cluster: ClusterId,
    secret: ClusterSecret,
    /// The root of all backups, and the location of this role's backup.
    backup: Option<(BackupPlace, BackupPlace)>,
}

/// The stores of one configuration, whose paths are relative to `base`.
fn configured_stores(
    mut config: NodeConfig,
    base: &Path,
    from: Option<&BackupPlace>,
) -> Result<Vec<RoleStore>> {
    let cluster: ClusterId = config.cluster_id.parse().context("cluster_id is not 32 hexadecimal digits")?;
    config.backup = from.or(config.backup.as_ref()).cloned();
    config.backup_credentials_file = config.backup_credentials_file.map(|keys| base.join(keys));
    let secret = ClusterSecret::load(&base.join(&config.secret_file))
        .context("cannot decrypt the backup without the cluster secret; the recovery file has a copy")?;
    let all = config.all_backups();
    let store = |(role, dir, member): (Role, PathBuf, Option<u64>)| {
        let backup = all.clone().map(|all| (all.clone(), NodeConfig::backup_in(&all, cluster, role.name())));
        let (dir, member) = (base.join(dir), member.unwrap_or(1));
        RoleStore { role, dir, member, cluster, secret: secret.clone(), backup }
    };
    Ok(config.stores().map(store).collect())
}

/// The stores to restore: the first member of each role. The other members replicate from it.
fn stores_to_restore(
    file: Option<&Path>,
    from: Option<&BackupPlace>,
    global: &Global,
) -> Result<Vec<RoleStore>> {
    let mut places = match file {
        Some(file) => configured_stores(NodeConfig::load(file)?, Path::new(""), from)?,
        None => {
            let cluster = LocalCluster::at(&global.state_dir()?);
            let mut all = Vec::new();
            for name in cluster.roles()? {
                all.extend(configured_stores(cluster.configuration(&name)?, cluster.state(), from)?);
            }
            all
        }
    };
    places.sort_by_key(|store| (store.role.name(), store.member));
    places.dedup_by_key(|store| store.role);
    Ok(places)
}

impl RoleStore {
    /// Finds the store's backup. If there is none, the error lists the clusters that have one, because a
    /// wrong cluster ID is a common mistake.
    fn find(&self, skip_damaged: bool) -> Result<Backup> {
        let (name, cluster) = (self.role.name(), self.cluster);
        let (all, own) = self.backup.as_ref().with_context(|| {
            format!("cannot restore the {name}: no `backup` is configured; pass --from LOCATION")
        })?;
        let found = if skip_damaged { Backup::find_intact(own) } else { Backup::find(own) };
        if let Some(backup) = found? {
            return Ok(backup);
        }
        let others: Vec<String> =
            all.parts()?.into_iter().filter(|part| part.parse::<ClusterId>().is_ok()).collect();
        match others.as_slice() {
            [] => bail!("{all} holds no backup: pass the backup's location with --from LOCATION"),
            others if others.contains(&cluster.to_string()) => {
                bail!("{all} holds no backup of the {name}, only of other roles of this cluster")
            }
            others => bail!(
                "{all} holds no backup of this cluster ({cluster}), only of {}: use that cluster's \
                 configuration, or pass another location with --from LOCATION",
                others.join(", ")
            ),
        }
    }

    /// The directory that holds the restored store until all stores are complete.
    fn staging_dir(&self) -> PathBuf {
        self.dir.with_extension("restored")
    }

    /// Returns the credentials that are valid in the restored store.
    async fn restore(&self, backup: &Backup) -> Result<Vec<String>> {
        let staging_dir = self.staging_dir();
        match fs::remove_dir_all(&staging_dir) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot remove {}", staging_dir.display()));
            }
            _ => {}
        }
        backup.restore(&staging_dir, self.member, &self.secret).await?;
        // Machines that have met an empty replacement meanwhile must accept the restored store.
        firefly_node::order_founding(&staging_dir, None)?;
        let store = Store::open_alone(&staging_dir, StoreOptions::default(), self.member)?;
        allow_for_lost_commits(self.role, store).await
    }

    /// Moves the restored store to the role's data directory.
    fn install(&self) -> Result<()> {
        let context = || format!("cannot create {}", self.dir.display());
        fs::rename(self.staging_dir(), &self.dir).with_context(context)?;
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))
            .and_then(|parent| parent.sync_all())
            .with_context(context)
    }
}

/// Restores all missing stores or none. Existing stores are unchanged.
pub(super) async fn run(
    file: Option<&Path>,
    from: Option<&BackupPlace>,
    skip_damaged: bool,
    global: &Global,
) -> Result<()> {
    let mut found = Vec::new();
    for store in stores_to_restore(file, from, global)? {
        let name = store.role.name();
        if store.dir.join("state.redb").exists() {
            if !global.json {
                println!("{name}: skipped, because {} already contains a store", store.dir.display());
            }
            continue;
        }
        if fs::read_dir(&store.dir).is_ok_and(|mut entries| entries.next().is_some()) {
            bail!(
                "cannot restore into {}: it contains no store but is not empty; move it away first",
                store.dir.display()
            );
        }
        super::found::refuse_second_group(store.role, &store.cluster.to_string(), global).await?;
        let (store, backup) = tokio::task::spawn_blocking(move || {
            let backup = store.find(skip_damaged);
            (store, backup)
        })
        .await?;
        found.push((backup?, store));
    }
    if found.is_empty() {
        bail!(
            "nothing to restore: every role has a store. To restore a role, move its data directory away \
             first"
        );
    }
    let mut credentials = Vec::new();
    for (backup, store) in &found {
        if let Err(error) = store.restore(backup).await.map(|valid| credentials.push(valid)) {
            for (_, store) in &found {
                // The next attempt removes any leftovers.
                let _ = fs::remove_dir_all(store.staging_dir());
            }
            return Err(error).with_context(|| {
                format!("cannot use the {}'s backup; nothing was restored", store.role.name())
            });
        }
    }
    let mut list = Vec::new();
    for ((backup, store), credentials) in found.into_iter().zip(credentials) {
        store.install()?;
        let name = store.role.name();
        let at = backup.moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        if !global.json {
            println!("{name}: restored to its state at {} UTC", moment(at));
            for why in &backup.skipped {
                println!("{name}: WARNING: skipped a newer but damaged part of the backup: {why}");
            }
        }
        warn_of_revocations(store.role, &format!("after {} UTC", moment(at)), &credentials);
        list.push(json!({
            "role": name, "folder": store.dir, "unix_ms": at, "skipped": backup.skipped, "valid_credentials": credentials,
        }));
    }
    if global.json {
        println!("{}", serde_json::to_string_pretty(&list)?);
    }
    Ok(())
}
