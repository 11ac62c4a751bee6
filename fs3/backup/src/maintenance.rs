//! Retention, pruning, and the repair of a repository's index.

use crate::backend::{View, hash, object_name};
use crate::catalog::{Backup, Listing, in_parallel};
use crate::check::damaged_backups;
use crate::lock::{Access, Lock};
use crate::parts;
use crate::repository::{Concise as _, Operation, REPAIR_ADVICE, Repository};
use crate::salvage::salvage;
use anyhow::{Result, anyhow, bail, ensure};
use firefly_store::ObjectStore;
use rustic_core::jiff::{Span, Zoned};
use rustic_core::repofile::{IndexFile, IndexPack};
use rustic_core::{FileType, Id, KeepOptions, PruneOptions, RepairIndexOptions};
use serde::Serialize;
use std::collections::{BTreeMap, HashMap, HashSet};

/// One object for each repair. restic ignores this directory.
const REPAIRS: &str = "repairs";
/// Damaged objects are moved here, because their intact parts may be the last copy.
const QUARANTINE: &str = "damaged";
/// An encrypted empty header and its length. The library panics on a shorter pack.
const MIN_PACK_BYTES: u32 = 36;
const VERIFY_THREADS: usize = 4;

/// The backups to keep. The rules apply to the complete backups of each directory and cluster, and their results add up.
#[derive(Clone, Debug, Default)]
pub struct ForgetOptions {
    /// The newest backups. At least one is kept.
    pub keep_last: u32,
    /// The newest backup of each of the last hours that have one.
    pub keep_hourly: u32,
    /// The same for days, in UTC.
    pub keep_daily: u32,
    /// The same for weeks.
    pub keep_weekly: u32,
    /// The same for months.
    pub keep_monthly: u32,
    /// Consider only the backups of this directory.
    pub path: Option<String>,
    /// Consider only the backups of this cluster.
    pub cluster: Option<String>,
    /// Consider only the backups with this tag.
    pub tag: Option<String>,
    /// Remove the backups with these full IDs, in place of applying the rules.
    pub ids: Vec<String>,
    /// Change nothing.
    pub dry_run: bool,
}

/// The result of [`Repository::forget`].
#[derive(Clone, Debug, Serialize)]
pub struct ForgetReport {
    /// The considered backups that stay.
    pub kept: Vec<Backup>,
    /// The others.
    pub removed: Vec<Backup>,
}

/// The result of [`Repository::repair`].
#[derive(Clone, Debug, Default, Serialize)]
pub struct RepairReport {
    /// The names of the damaged and missing objects.
    pub lost: Vec<String>,
    /// The intact blobs that were copied out of damaged packs.
    pub salvaged_blobs: usize,
    /// One line for each backup that still lacks data.
    pub damaged_backups: Vec<String>,
}

/// Applies the rules to backups that are sorted by time.
fn retain(backups: Vec<Backup>, options: &ForgetOptions) -> Result<ForgetReport> {
    let is_considered = |backup: &Backup| {
        options.path.as_ref().is_none_or(|path| *path == backup.path)
            && options.cluster.as_ref().is_none_or(|cluster| *cluster == backup.cluster)
            && options.tag.as_ref().is_none_or(|tag| backup.tags.contains(tag))
    };
    let backups: Vec<_> = backups.into_iter().filter(is_considered).collect();
    let mut groups: BTreeMap<_, Vec<&Backup>> = BTreeMap::new();
    for backup in &backups {
        groups.entry((&backup.path, &backup.cluster)).or_default().push(backup);
    }
    let (mut rules, count) = (KeepOptions::default(), |count: u32| Some(count.min(i32::MAX as u32) as i32));
    rules.keep_last = count(options.keep_last.max(1));
    (rules.keep_hourly, rules.keep_daily) = (count(options.keep_hourly), count(options.keep_daily));
    (rules.keep_weekly, rules.keep_monthly) = (count(options.keep_weekly), count(options.keep_monthly));
    let mut kept = HashSet::new();
    for group in groups.values() {
        let complete = group.iter().filter(|backup| backup.complete).map(|backup| backup.file.clone());
        let decisions = rules.apply(complete.collect(), &Zoned::now()).concise()?;
        kept.extend(decisions.iter().filter(|decision| decision.keep).map(|decision| decision.snapshot.id));
        // An incomplete backup is of use until there is a newer one.
        kept.extend(group.last().map(|backup| backup.file.id));
    }
    let (kept, removed) = backups.into_iter().partition(|backup| match options.ids.is_empty() {
        true => kept.contains(&backup.file.id),
        false => !options.ids.contains(&backup.id),
    });
    Ok(ForgetReport { kept, removed })
}

fn forget(operation: &Operation, options: &ForgetOptions) -> Result<ForgetReport> {
    let lock = (!options.dry_run).then(|| Lock::acquire(operation, Access::Exclusive, "")).transpose()?;
    let listing = Listing::read(operation)?;
    if let Some(error) = listing.damaged.first() {
        bail!("cannot apply the retention rules: {error}; {REPAIR_ADVICE}");
    }
    let report = retain(listing.backups, options)?;
    let Some(lock) = lock else { return Ok(report) };
    let (session, location) = (operation.session(View::default())?, operation.location());
    let removed: Vec<_> = report.removed.iter().map(|backup| backup.file.id).collect();
    let mut prune = PruneOptions::default();
    // The library's delayed deletion replaces locks, and restic does not understand its marks.
    (prune.instant_delete, prune.keep_delete) = (true, Span::new());
    // The plan comes first: it fails if a backup that stays lacks data, and the older ones are then needed.
    prune.ignore_snaps.clone_from(&removed);
    let plan = session.prune_plan(&prune).concise().map_err(|error| {
        anyhow!(
            "cannot prune {}: {error}; run `ff backup check`, and forget damaged backups by their IDs",
            location.name
        )
    })?;
    lock.confirm()?;
    session.delete_snapshots(&removed).concise()?;
    session.prune(&prune, plan).concise()?;
    for directory in ["data", "index", "snapshots", parts::DIRECTORY] {
        for (name, _) in location.objects.list(directory)? {
            if directory == parts::DIRECTORY || name.ends_with(ObjectStore::UNFINISHED) {
                operation.health.check()?;
                location.remove(&name)?;
            }
        }
    }
    Ok(report)
}

/// The differences between the index and the stored packs.
#[derive(Default)]
struct Survey {
    unindexed: Vec<(Id, u32)>,
    /// Indexed packs that are missing or have another size.
    damaged: Vec<Id>,
}

fn survey(operation: &Operation) -> Result<Survey> {
    let mut indexed = HashMap::new();
    // The index is read first, because a concurrent run writes a pack before it indexes it.
    for file in operation.session(View::default())?.stream_files::<IndexFile>().concise()? {
        let (_, file) =
            file.concise().map_err(|error| anyhow!("cannot load the index: {error}; {REPAIR_ADVICE}"))?;
        indexed
            .extend(file.packs.iter().chain(&file.packs_to_delete).map(|pack| (*pack.id, pack.pack_size())));
    }
    let mut survey = Survey::default();
    for (id, size) in operation.location().list("data")? {
        match indexed.remove(&id) {
            None => survey.unindexed.push((id, size)),
            Some(expected) => survey.damaged.extend((size != expected).then_some(id)),
        }
    }
    survey.damaged.extend(indexed.into_keys());
    Ok(survey)
}

/// Indexes the packs that a killed run has left, so that their data are not uploaded again. Fails if a pack is missing or
/// truncated, because a new backup would refer to it.
pub(crate) fn adopt_packs(operation: &Operation) -> Result<()> {
    let Survey { unindexed, damaged } = survey(operation)?;
    if let Some(id) = damaged.first() {
        let (location, name) = (&operation.location().name, object_name("data", id));
        bail!("{location}/{name} is missing or has the wrong size; run `ff backup repair-repository`");
    }
    index_packs(operation, unindexed)
}

/// Indexes those of the packs whose header is readable.
fn index_packs(operation: &Operation, mut unindexed: Vec<(Id, u32)>) -> Result<()> {
    unindexed.retain(|(_, size)| *size >= MIN_PACK_BYTES);
    // In this view the library only adds an index file, which is safe under a shared lock.
    let session = operation.session(View { only_packs: Some(unindexed), ..View::default() })?;
    session.repair_index(&RepairIndexOptions::default(), false).concise()
}

pub(crate) fn repair_count(operation: &Operation) -> Result<usize> {
    Ok(operation.location().list(REPAIRS)?.len())
}

/// The index entries of these packs.
fn index_entries(operation: &Operation, ids: HashSet<Id>) -> Result<HashMap<Id, IndexPack>> {
    let mut entries = HashMap::new();
    for file in operation.session(View::default())?.stream_files::<IndexFile>().concise()? {
        let packs = file.concise()?.1.packs.into_iter().map(|pack| (*pack.id, pack));
        entries.extend(packs.filter(|(id, _)| ids.contains(id)));
    }
    Ok(entries)
}

/// Moves the objects among `ids` whose checksum is wrong out of the repository. The intact blobs of a pack stay.
fn quarantine(operation: &Operation, kind: FileType, ids: &[Id], report: &mut RepairReport) -> Result<()> {
    let (location, name_of) = (operation.location(), |id: &Id| object_name(kind.dirname(), id));
    let checksums = in_parallel(ids, VERIFY_THREADS, |id| -> Result<(Id, Option<Id>)> {
        Ok((*id, location.read_optional(&name_of(id))?.map(|bytes| hash(&bytes))))
    });
    let mut damaged = checksums.into_iter().collect::<Result<Vec<_>>>()?;
    damaged.retain(|(id, checksum)| *checksum != Some(*id));
    let packs = match kind {
        FileType::Pack => index_entries(operation, damaged.iter().map(|(id, _)| *id).collect())?,
        _ => HashMap::new(),
    };
    for (id, checksum) in damaged {
        let name = name_of(&id);
        if let Some(checksum) = checksum {
            let bytes = location.read(&name, 0, u32::MAX)?;
            // A proxy can corrupt one download.
            ensure!(hash(&bytes) == checksum, "two reads of {name} differ; try again");
            if let Some(pack) = packs.get(&id) {
                report.salvaged_blobs += salvage(operation, pack, &bytes)?;
            }
            operation.health.check()?;
            location.write(&format!("{QUARANTINE}/{name}"), &bytes)?;
            location.remove(&name)?;
        }
        report.lost.push(name);
    }
    Ok(())
}

fn repair(operation: &Operation, read_data: bool) -> Result<RepairReport> {
    let _lock = Lock::acquire(operation, Access::Exclusive, "")?;
    operation.write_record(
        REPAIRS,
        None,
        &serde_json::json!({ "time_ms": firefly_types::clock::unix_ms() }),
    )?;
    let all = |kind: FileType| -> Result<Vec<Id>> {
        Ok(operation.location().list(kind.dirname())?.into_iter().map(|(id, _)| id).collect())
    };
    let mut report = RepairReport::default();
    quarantine(operation, FileType::Snapshot, &all(FileType::Snapshot)?, &mut report)?;
    quarantine(operation, FileType::Index, &all(FileType::Index)?, &mut report)?;
    let Survey { unindexed, damaged: mut suspects } = survey(operation)?;
    suspects.extend(if read_data {
        all(FileType::Pack)?
    } else {
        unindexed.iter().map(|(id, _)| *id).collect()
    });
    suspects.sort();
    suspects.dedup();
    // The salvage finds a pack's blobs through the index.
    index_packs(operation, unindexed)?;
    quarantine(operation, FileType::Pack, &suspects, &mut report)?;
    operation.session(View::default())?.repair_index(&RepairIndexOptions::default(), false).concise()?;
    Ok(RepairReport { damaged_backups: damaged_backups(operation)?, ..report })
}

impl Repository {
    /// Removes backups, and the data that no other backup uses. It fails while another operation runs.
    pub async fn forget(&self, options: &ForgetOptions) -> Result<ForgetReport> {
        let options = options.clone();
        self.operate(move |operation| forget(operation, &options)).await
    }

    /// Sets damaged objects aside and rebuilds the index, so that the next run uploads the lost data again. With
    /// `read_data`, it verifies every pack. The intact blobs of a damaged pack stay in the repository.
    pub async fn repair(&self, read_data: bool) -> Result<RepairReport> {
        self.operate(move |operation| repair(operation, read_data)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{Failure, Record};
    use rustic_core::jiff::Timestamp;

    /// One backup per hour: `c` is complete, `i` is incomplete, and `o` is of another cluster.
    fn kept(history: &str, options: ForgetOptions) -> String {
        let backups = history.chars().zip(0..).map(|(kind, hour)| {
            let cluster = if kind == 'o' { "other" } else { "own" }.into();
            let failures = (kind == 'i').then(|| Failure::new("/f".as_ref(), "lost")).into_iter().collect();
            let record =
                Record { firefly: Record::VERSION, cluster, ..Record::default() }.with_failures(failures);
            let file = record.to_file(Default::default(), Timestamp::from_second(hour * 3600).unwrap());
            Backup::from_file(Id::random(), file.unwrap()).unwrap()
        });
        let removed = retain(backups.collect(), &options).unwrap().removed;
        let is_removed = |hour: u64| removed.iter().any(|backup| backup.time_ms == hour * 3_600_000);
        history.chars().zip(0..).map(|(kind, hour)| if is_removed(hour) { '-' } else { kind }).collect()
    }

    #[test]
    fn an_incomplete_backup_never_takes_the_place_of_a_complete_one() {
        let none = ForgetOptions::default;
        assert_eq!(kept("ccciii", none()), "--c--i");
        assert_eq!(kept("cicic", ForgetOptions { keep_last: 2, ..none() }), "--c-c");
        assert_eq!(kept("ccciii", ForgetOptions { keep_hourly: 2, ..none() }), "-cc--i");
        assert_eq!(kept("oocc", none()), "-o-c");
        assert_eq!(kept("oocc", ForgetOptions { cluster: Some("own".into()), ..none() }), "oo-c");
    }
}
