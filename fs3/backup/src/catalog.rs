//! The list of a repository's backups, in the order in which they were taken.

use crate::blobs::Blobs;
use crate::parallel::in_parallel;
use crate::record::{Failure, Gaps, Record};
use crate::repository::{Operation, REPAIR_ADVICE, Repository};
use anyhow::{Result, anyhow, bail};
use firefly_types::clock::unix_ms;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id};
use serde::Serialize;
use std::collections::HashMap;
use std::path::Path;
use std::sync::LazyLock;

const LIST_THREADS: usize = 8;
/// A later date came from a wrong clock.
const MAX_CLOCK_SKEW_MS: u64 = 300_000;

/// One backup of a directory. restic calls it a snapshot.
#[derive(Clone, Debug, Serialize)]
pub struct Backup {
    /// restic's snapshot ID.
    pub id: String,
    /// The directory in fs3.
    pub path: String,
    /// As in [`crate::RunOptions`]. Empty if restic has dropped the only copy of its record.
    pub cluster: String,
    /// As in [`crate::RunOptions`].
    #[serde(skip)]
    pub description: String,
    /// As in [`crate::RunOptions`].
    pub tags: Vec<String>,
    /// The time of its fs3 snapshot, in milliseconds since 1970.
    pub time_ms: u64,
    /// Usually the ID of its fs3 snapshot. It grows within a cluster, whatever the clock does.
    #[serde(skip)]
    pub sequence: u64,
    /// Whether it has every file.
    pub complete: bool,
    /// The first of the files that it lacks.
    pub failures: Vec<Failure>,
    /// The number of files that it lacks. A directory that could not be listed counts once.
    pub failure_count: u64,
    #[serde(skip)]
    pub(crate) gaps: Gaps,
    #[serde(skip)]
    pub(crate) file: SnapshotFile,
    #[serde(skip)]
    pub(crate) record: Record,
}

impl Backup {
    pub(crate) fn new(id: Id, file: SnapshotFile, record: Record) -> Self {
        let Record { path, cluster, description, tags, failures, failure_count, snapshot, .. } =
            record.clone();
        Self {
            id: id.to_hex().as_str().into(),
            time_ms: file.time.timestamp().as_millisecond().max(0) as u64,
            sequence: snapshot.id.max(record.sequence),
            complete: failure_count == 0,
            gaps: record.gaps(),
            file: SnapshotFile { id: id.into(), ..file },
            path,
            cluster,
            description,
            tags,
            failures,
            failure_count,
            record,
        }
    }

    /// The first digits of the ID, as restic shows them.
    pub fn short_id(&self) -> &str {
        &self.id[..8]
    }

    /// Its ID, directory and time, for a message.
    pub fn describe(&self) -> String {
        let time = self.file.time.timestamp().strftime("%Y-%m-%d %H:%M:%S UTC");
        format!("backup {} of {} ({time})", self.short_id(), self.path.escape_debug())
    }

    /// The patterns that have left directories out of it, as far as they can match below `path`.
    pub fn exclusions_below(&self, path: &Path) -> Vec<&str> {
        let can_match = |pattern: &&str| {
            !pattern.contains('/') || Path::new(&self.path).join(pattern.trim_matches('/')).starts_with(path)
        };
        self.record.exclude.iter().map(String::as_str).filter(can_match).collect()
    }

    /// Whether a wrong clock has given it its date.
    pub fn is_from_future(&self) -> bool {
        self.time_ms > unix_ms() + MAX_CLOCK_SKEW_MS
    }
}

/// The backups of a repository.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Listing {
    /// Oldest first. Those of other programs are left out.
    pub backups: Vec<Backup>,
    /// The errors of those that cannot be read.
    pub damaged: Vec<String>,
}

impl Listing {
    /// The dates only interleave the clusters. Each cluster's backups are in the order of their snapshots.
    pub fn new(mut backups: Vec<Backup>) -> Self {
        backups.sort_by_key(|backup| backup.time_ms);
        let places: Vec<String> = backups.iter().map(|backup| backup.cluster.clone()).collect();
        // `restic rewrite` can leave an incomplete twin.
        backups.sort_by_key(|backup| (backup.sequence, backup.sequence > 0 && backup.complete));
        let mut clusters: HashMap<String, Vec<Backup>> = HashMap::new();
        backups
            .into_iter()
            .rev()
            .for_each(|backup| clusters.entry(backup.cluster.clone()).or_default().push(backup));
        let backups = places.iter().filter_map(|cluster| clusters.get_mut(cluster)?.pop()).collect();
        Self { backups, damaged: Vec::new() }
    }

    pub(crate) fn read(operation: &Operation) -> Result<Self> {
        let (directory, blobs) = (FileType::Snapshot.dirname(), LazyLock::new(|| Blobs::load(operation)));
        let read = |(id, _): &(Id, u32)| -> Result<Option<Backup>> {
            let Some(file) = operation.read_record::<SnapshotFile>(directory, id)? else { return Ok(None) };
            let record =
                Record::read(&file, || blobs.as_ref().map_err(|error| anyhow!("{error:#}"))?.tree(file.tree));
            let record = record.map_err(|error| anyhow!("cannot read backup {id}: {error:#}"))?;
            Ok(record.map(|record| Backup::new(*id, file, record)))
        };
        let (mut backups, mut damaged) = (Vec::new(), Vec::new());
        for backup in in_parallel(&operation.location().list(directory)?, LIST_THREADS, read) {
            match backup {
                Ok(backup) => backups.extend(backup),
                Err(error) => damaged.push(format!("{error:#}")),
            }
        }
        Ok(Self { damaged, ..Self::new(backups) })
    }

    /// The backup whose ID starts with `id`. `restic copy` and `restic tag` change the ID, and the former one matches too.
    pub fn with_id(&self, id: &str) -> Result<&Backup> {
        let mut matching: Vec<_> = self.backups.iter().filter(|backup| backup.id.starts_with(id)).collect();
        if matching.is_empty() {
            let had_id =
                |backup: &&Backup| backup.file.original.is_some_and(|old| old.to_hex().starts_with(id));
            matching.extend(self.backups.iter().filter(had_id));
        }
        match matching[..] {
            [backup] => Ok(backup),
            [] => bail!("there is no readable backup {id}; see `ff backup list`"),
            _ => bail!("several backups have an ID that starts with {id:?}; give more digits"),
        }
    }

    /// Fails if an unreadable backup may be the newest one.
    pub fn require_intact(&self) -> Result<()> {
        match self.damaged.first() {
            Some(error) => {
                bail!(
                    "cannot tell which backup is the newest: {error}; name one with --backup-id, or {REPAIR_ADVICE}"
                )
            }
            None => Ok(()),
        }
    }
}

/// Saves a backup. From then on, it counts.
pub(crate) fn publish(operation: &Operation, file: SnapshotFile, record: Record) -> Result<Backup> {
    operation.health.check()?;
    Ok(Backup::new(operation.write_record(FileType::Snapshot.dirname(), None, &file)?, file, record))
}

impl Repository {
    /// Lists the backups.
    pub async fn list(&self) -> Result<Listing> {
        self.operate(Listing::read).await
    }
}
