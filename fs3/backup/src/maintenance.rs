//! The repair of a repository's index.

use crate::backend::{View, hash, object_name};
use crate::check::damaged_backups;
use crate::lock::{Access, Lock};
use crate::parallel::in_parallel;
use crate::repository::{Concise as _, Operation, REPAIR_ADVICE, Repository};
use crate::salvage::salvage;
use anyhow::{Result, anyhow, bail, ensure};
use rustic_core::repofile::{IndexFile, IndexPack};
use rustic_core::{FileType, Id, RepairIndexOptions};
use serde::Serialize;
use std::collections::{HashMap, HashSet};

/// One object for each repair. restic ignores this directory.
const REPAIRS: &str = "repairs";
/// Damaged objects are moved here, because their intact parts may be the last copy.
const QUARANTINE: &str = "damaged";
/// An encrypted empty header and its length. The library panics on a shorter pack.
const MIN_PACK_BYTES: u32 = 36;
const VERIFY_THREADS: usize = 4;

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
        let packs = file.packs.iter().chain(&file.packs_to_delete).chain(&file.packs_to_recover);
        indexed.extend(packs.map(|pack| (*pack.id, pack.pack_size())));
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
    /// Sets damaged objects aside and rebuilds the index, so that the next run uploads the lost data again. With
    /// `read_data`, it verifies every pack. The intact blobs of a damaged pack stay in the repository.
    pub async fn repair(&self, read_data: bool) -> Result<RepairReport> {
        self.operate(move |operation| repair(operation, read_data)).await
    }
}
