//! The choice of the backup for a recovery. The scheduled tasks use it too, so they judge what a recovery would find.

use crate::branches::{Branch, competitors};
use crate::manifest::{Manifest, lineage};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_types::ClusterSecret;
use fs3_backup::{Backup, Listing, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// The notes must fit in an extended attribute.
const MAX_NAMED_BACKUPS: usize = 10;

/// The backup to select.
#[derive(Clone, Copy)]
pub(crate) enum Choice<'a> {
    /// The newest one, unless several clusters have competing histories.
    Newest,
    /// The newest one of the cluster with this ID.
    NewestOf(&'a str),
    /// The one whose ID starts with this.
    Id(&'a str),
}

pub(crate) struct Selected {
    pub(crate) backup: Backup,
    pub(crate) manifest: Manifest,
    /// The backups before it, also those of the cluster's predecessors. The newest is first.
    pub(crate) older: Vec<Backup>,
    /// What an administrator must know about this choice.
    pub(crate) notes: Vec<String>,
}

/// The recoverable backups of all clusters, newest first.
type Described<'a> = [(&'a Backup, Manifest)];

/// The clusters of these backups, by their IDs.
fn branches<'a>(backups: &Described<'a>) -> BTreeMap<&'a str, Branch> {
    let mut branches = BTreeMap::new();
    for (backup, manifest) in backups {
        let branch = Branch { newest_ms: backup.time_ms, newest_sequence: backup.sequence, source: None };
        let branch = branches.entry(backup.cluster.as_str()).or_insert(branch);
        // `ff backup schedule off` removes the record, so later backups lack it.
        branch.source = branch.source.take().or(manifest.source.clone());
    }
    for source in branches.values_mut().filter_map(|branch| branch.source.as_mut()) {
        let is_source =
            |backup: &&Backup| (&backup.cluster, backup.time_ms) == (&source.cluster, source.time_ms);
        let found = backups.iter().map(|(backup, _)| *backup).find(is_source);
        source.sequence = source.sequence.or(found.map(|backup| backup.sequence));
    }
    branches
}

/// The newest backup of the one cluster that continues the histories of all others.
fn newest<'a>(backups: &Described<'a>) -> Result<Option<&'a Backup>> {
    let (branches, mut seen) = (branches(backups), BTreeSet::new());
    let heads: Vec<_> =
        backups.iter().map(|(backup, _)| *backup).filter(|it| seen.insert(&it.cluster)).collect();
    let winners: Vec<_> =
        heads.iter().filter(|head| competitors(&branches, &head.cluster).is_empty()).collect();
    if heads.is_empty() || winners.len() == 1 {
        return Ok(winners.first().map(|head| **head));
    }
    let describe = |head: &&Backup| {
        let source = branches[head.cluster.as_str()].source.as_ref();
        let source = source.map(|source| format!(", recovered from backup {:.8}", source.backup));
        format!("\n  {}, cluster {}{}", head.describe(), head.cluster, source.unwrap_or_default())
    };
    bail!(
        "cannot choose a backup: several clusters have backups with different histories, as after a recovery from an \
         older backup. Choose one with --backup-id ID. The newest of each cluster:{}",
        heads.iter().map(describe).collect::<String>()
    )
}

fn older<'a>(backups: &Described<'a>, chosen: &Backup) -> Vec<&'a Backup> {
    let (mut branches, all) = (branches(backups), backups.iter().map(|(backup, _)| *backup));
    let mut older: Vec<_> =
        all.clone().filter(|it| it.cluster == chosen.cluster && it.sequence < chosen.sequence).collect();
    let mut cluster = chosen.cluster.clone();
    while let Some(source) = branches.remove(cluster.as_str()).and_then(|branch| branch.source) {
        older.extend(
            all.clone().filter(|it| it.cluster == source.cluster && source.includes(it.sequence, it.time_ms)),
        );
        cluster = source.cluster;
    }
    older
}

/// One line for each directory of which these clusters have a newer backup.
fn passed_over(listing: &Listing, chosen: &Backup, is_related: impl Fn(&str) -> bool) -> Vec<String> {
    let (newer, mut seen) =
        (listing.backups.iter().rev().take_while(|backup| backup.id != chosen.id), BTreeSet::new());
    let newer: Vec<_> =
        newer.filter(|it| is_related(&it.cluster) && seen.insert((&it.cluster, &it.path))).collect();
    let line = |backup: &&Backup| {
        let (backup, id) = (backup.describe(), backup.short_id());
        format!(
            "{backup} is newer, and is not used; `ff backup restore --backup-id {id} --to NEW-PATH` restores it"
        )
    };
    let more =
        (newer.len() > MAX_NAMED_BACKUPS).then(|| "more backups are newer: see `ff backup list`".into());
    newer.iter().take(MAX_NAMED_BACKUPS).map(line).chain(more).collect()
}

/// A backup of `/` of the cluster with this secret, or of one of its successors. It may be incomplete.
pub(crate) fn select(listing: &Listing, secret: &ClusterSecret, choice: Choice<'_>) -> Result<Selected> {
    let described = listing.history(None, Scope::Recoverable).into_iter();
    let described = described
        .filter_map(|backup| Some((backup, serde_json::from_str::<Manifest>(&backup.description).ok()?)));
    let (own, foreign): (Vec<_>, Vec<_>) =
        described.partition(|(_, manifest)| manifest.lineage == lineage(secret));
    let backup = match choice {
        Choice::Id(id) => Some(listing.with_id(id)?),
        Choice::NewestOf(cluster) => {
            own.iter().map(|(backup, _)| *backup).find(|backup| backup.cluster == cluster)
        }
        // A copy by restic may have lost its record, and so has no cluster.
        Choice::Newest => newest(&own)?.or(listing.history(Some(""), Scope::Directory("/")).first().copied()),
    };
    if !matches!(choice, Choice::Id(_)) {
        listing.require_intact()?;
    }
    let backup = backup.context(
        "the repository has no backup of this cluster with its settings: `ff backup list` shows its backups, and \
         --backup-id selects any backup of /",
    )?;
    ensure!(
        backup.path == "/" && foreign.iter().all(|(other, _)| other.cluster != backup.cluster),
        "cannot recover from {}: it is not a backup of this cluster's /; use `ff backup restore` for it",
        backup.describe()
    );
    let mut notes =
        passed_over(listing, backup, |cluster| foreign.iter().all(|(other, _)| other.cluster != cluster));
    if backup.is_from_future() {
        notes.push(format!("{} has a date in the future: check the clocks", backup.describe()));
    }
    // A manual backup may have no manifest. The one before it names checkpoints that it probably has.
    let mut same_cluster = own.iter().filter(|(other, _)| other.cluster == backup.cluster);
    let described = same_cluster
        .clone()
        .find(|(other, _)| other.sequence <= backup.sequence)
        .or(same_cluster.next_back());
    if described.is_none() {
        notes.push("the backup lacks the cluster's settings, such as TLS, the policy and the backup schedule: set them again".into());
    }
    let manifest = described.map(|(_, manifest)| manifest.clone()).unwrap_or_default();
    Ok(Selected {
        older: older(&own, backup).into_iter().cloned().collect(),
        backup: backup.clone(),
        manifest,
        notes,
    })
}
