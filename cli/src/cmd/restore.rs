//! `ff store restore`: managers, meta servers and schedulers that are lost come back from their backup.

use super::recover::{doubt, stores};
use crate::date::moment;
use anyhow::{Context as _, Result, bail};
use firefly_context::Global;
use firefly_local::LocalCluster;
use firefly_node::NodeConfig;
use firefly_node::members::Role;
use firefly_store::{Backup, BackupPlace, Store, StoreOptions};
use firefly_types::ClusterId;
use serde_json::json;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// A role's store as a configuration names it.
struct Place {
    role: Role,
    dir: PathBuf,
    member: u64,
    cluster: ClusterId,
    /// Where all backups are, and this one.
    backup: Option<(BackupPlace, BackupPlace)>,
}

/// The stores of one configuration, whose paths are relative to `base`.
fn places(mut config: NodeConfig, base: &Path, from: Option<&BackupPlace>) -> Result<Vec<Place>> {
    let cluster: ClusterId = config.cluster_id.parse().context("cluster_id is not 32 hexadecimal digits")?;
    config.backup = from.or(config.backup.as_ref()).cloned();
    config.backup_keys = config.backup_keys.map(|keys| base.join(keys));
    let all = config.all_backups();
    let place = |(role, dir, member): (Role, PathBuf, Option<u64>)| {
        let backup = all.clone().map(|all| (all.clone(), NodeConfig::backup_in(&all, cluster, role.name())));
        Place { role, dir: base.join(dir), member: member.unwrap_or(1), cluster, backup }
    };
    Ok(stores(config).map(place).collect())
}

/// What is to be restored: of each role the first member. The others get the data from it.
fn wanted(file: Option<&Path>, from: Option<&BackupPlace>, global: &Global) -> Result<Vec<Place>> {
    let mut places = match file {
        Some(file) => places(firefly_types::config::load(file)?, Path::new(""), from)?,
        None => {
            let cluster = LocalCluster::at(&global.state_dir()?);
            let mut all = Vec::new();
            for name in cluster.roles()? {
                all.extend(self::places(cluster.configuration(&name)?, cluster.state(), from)?);
            }
            all
        }
    };
    places.sort_by_key(|place| (place.role.name(), place.member));
    places.dedup_by_key(|place| place.role);
    Ok(places)
}

impl Place {
    /// Its backup. Looks whose others are there if there is none: a wrong identity is a slip that is easily made.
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

    /// Where its store is made until all of them are whole.
    fn draft(&self) -> PathBuf {
        self.dir.with_extension("restored")
    }

    async fn restore(&self, backup: &Backup) -> Result<()> {
        let draft = self.draft();
        match fs::remove_dir_all(&draft) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot remove {}", draft.display()));
            }
            _ => {}
        }
        backup.restore(&draft, self.member).await?;
        doubt(self.role, Store::open_alone(&draft, StoreOptions::default(), self.member)?).await
    }

    /// Puts the store where the role looks for it.
    fn put(&self) -> Result<()> {
        let wrong = || format!("cannot create {}", self.dir.display());
        fs::rename(self.draft(), &self.dir).with_context(wrong)?;
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new("."))).and_then(|parent| parent.sync_all()).with_context(wrong)
    }
}

/// Restores the stores that are lost, all or none; those that are there stay as they are.
pub(super) async fn run(
    file: Option<&Path>,
    from: Option<&BackupPlace>,
    skip_damaged: bool,
    global: &Global,
) -> Result<()> {
    let mut found = Vec::new();
    for place in wanted(file, from, global)? {
        let name = place.role.name();
        if place.dir.join("state.redb").exists() {
            if !global.json {
                println!("{name}: skipped, because {} already contains a store", place.dir.display());
            }
            continue;
        }
        if fs::read_dir(&place.dir).is_ok_and(|mut entries| entries.next().is_some()) {
            bail!(
                "cannot restore into {}: it contains no store but is not empty; move it away first",
                place.dir.display()
            );
        }
        let (place, backup) = tokio::task::spawn_blocking(move || {
            let backup = place.find(skip_damaged);
            (place, backup)
        })
        .await?;
        found.push((backup?, place));
    }
    if found.is_empty() {
        bail!(
            "nothing to restore: every role has a store. To restore a role, move its data directory away \
             first"
        );
    }
    for (backup, place) in &found {
        if let Err(error) = place.restore(backup).await {
            for (_, place) in &found {
                // What stays is removed by the next try.
                let _ = fs::remove_dir_all(place.draft());
            }
            return Err(error).with_context(|| {
                format!("cannot use the {}'s backup; nothing was restored", place.role.name())
            });
        }
    }
    let mut list = Vec::new();
    for (backup, place) in found {
        place.put()?;
        let name = place.role.name();
        let at = backup.moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        if !global.json {
            println!("{name}: restored to its state at {} UTC", moment(at));
            for why in &backup.skipped {
                println!("{name}: WARNING: skipped a newer but damaged part of the backup: {why}");
            }
        }
        list.push(json!({ "role": name, "folder": place.dir, "unix_ms": at, "skipped": backup.skipped }));
    }
    if global.json {
        println!("{}", serde_json::to_string_pretty(&list)?);
    }
    Ok(())
}
