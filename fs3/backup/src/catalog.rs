//! The list of a repository's backups, and what Firefly records in each.

use crate::backend::View;
use crate::limits::Limits;
use crate::repository::{Concise as _, Operation, REPAIR_ADVICE, Repository};
use anyhow::{Context as _, Result, bail};
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{SnapshotFile, StringList};
use rustic_core::{FileType, Id, TreeId};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::path::Path;

/// A backup records this many of its failures.
const MAX_FAILURES: usize = 100;
const LIST_THREADS: usize = 8;

/// A file that was not backed up or restored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Failure {
    /// Its path in fs3.
    pub path: String,
    /// The cause.
    pub error: String,
}

impl Failure {
    pub(crate) fn new(path: &Path, error: impl Display) -> Self {
        Self { path: path.display().to_string(), error: format!("{error:#}") }
    }
}

/// The identity of a snapshot. Its name is random, because a recovered cluster assigns the same IDs again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotName {
    pub(crate) id: u64,
    pub(crate) name: String,
}

/// The JSON in the `description` of a restic snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The version of this format.
    pub(crate) firefly: u32,
    pub(crate) path: String,
    pub(crate) cluster: String,
    pub(crate) description: String,
    pub(crate) tags: Vec<String>,
    pub(crate) snapshot: SnapshotName,
    pub(crate) failures: Vec<Failure>,
    pub(crate) failure_count: u64,
    /// The number of earlier repairs of the repository. After another one, this backup may lack data.
    pub(crate) repairs: usize,
    pub(crate) limits: Limits,
}

impl Record {
    pub(crate) const VERSION: u32 = 1;

    pub(crate) fn with_failures(self, mut failures: Vec<Failure>) -> Self {
        failures.sort();
        let failure_count = failures.len() as u64;
        failures.truncate(MAX_FAILURES);
        Self { failures, failure_count, ..self }
    }

    pub(crate) fn to_file(&self, tree: TreeId, time: Timestamp) -> Result<SnapshotFile> {
        let (mut paths, mut tags) = (StringList::default(), StringList::default());
        paths.add(self.path.clone());
        self.tags.iter().for_each(|tag| tags.add(tag.clone()));
        // restic's retention groups by host, so it never keeps an incomplete backup in place of a complete one.
        let (host, tag) = if self.failure_count == 0 {
            ("firefly", "complete")
        } else {
            ("firefly-incomplete", "incomplete")
        };
        tags.add(tag.into());
        Ok(SnapshotFile {
            time: time.to_zoned(TimeZone::UTC),
            program_version: concat!("firefly ", env!("CARGO_PKG_VERSION")).into(),
            hostname: host.into(),
            description: Some(serde_json::to_string(self)?),
            tree,
            paths,
            tags,
            ..SnapshotFile::default()
        })
    }
}

/// One backup of a directory. restic calls it a snapshot.
#[derive(Clone, Debug, Serialize)]
pub struct Backup {
    /// restic's snapshot ID.
    pub id: String,
    /// The directory in fs3.
    pub path: String,
    /// As in [`crate::RunOptions`].
    pub cluster: String,
    /// As in [`crate::RunOptions`].
    #[serde(skip)]
    pub description: String,
    /// As in [`crate::RunOptions`].
    pub tags: Vec<String>,
    /// The time of its fs3 snapshot, in milliseconds since 1970.
    pub time_ms: u64,
    /// Whether it has every file.
    pub complete: bool,
    /// The first of the files that it lacks.
    pub failures: Vec<Failure>,
    /// The number of files that it lacks. A directory that could not be listed counts once.
    pub failure_count: u64,
    #[serde(skip)]
    pub(crate) file: SnapshotFile,
    #[serde(skip)]
    pub(crate) record: Record,
}

impl Backup {
    /// `None`: another program made it.
    pub(crate) fn from_file(id: Id, file: SnapshotFile) -> Option<Self> {
        let record: Record = serde_json::from_str(file.description.as_ref()?).ok()?;
        let Record { path, cluster, description, tags, failures, failure_count, firefly, .. } =
            record.clone();
        (firefly == Record::VERSION).then(|| Self {
            id: id.to_hex().as_str().into(),
            time_ms: file.time.timestamp().as_millisecond().max(0) as u64,
            complete: failure_count == 0,
            file: SnapshotFile { id: id.into(), ..file },
            path,
            cluster,
            description,
            tags,
            failures,
            failure_count,
            record,
        })
    }

    /// The first digits of the ID, as restic shows them.
    pub fn short_id(&self) -> &str {
        &self.id[..8]
    }

    /// The time of its snapshot, for a message.
    pub fn time(&self) -> String {
        self.file.time.timestamp().strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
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
    pub(crate) fn read(operation: &Operation) -> Result<Self> {
        let directory = FileType::Snapshot.dirname();
        let (ids, mut listing) = (operation.location().list(directory)?, Self::default());
        let read = |(id, _): &(Id, u32)| {
            Ok(operation.read_record(directory, id)?.and_then(|file| Backup::from_file(*id, file)))
        };
        for backup in in_parallel(&ids, LIST_THREADS, read) {
            match backup {
                Ok(backup) => listing.backups.extend(backup),
                Err::<_, anyhow::Error>(error) => listing.damaged.push(format!("{error:#}")),
            }
        }
        listing.backups.sort_by_key(|backup| backup.file.time.timestamp());
        Ok(listing)
    }

    fn select(self, id: Option<&str>, path: Option<&str>, cluster: Option<&str>) -> Result<Backup> {
        if let Some(id) = id {
            let mut matching = self.backups.into_iter().filter(|backup| backup.id.starts_with(id));
            return match (matching.next(), matching.next()) {
                (Some(backup), None) => Ok(backup),
                (None, _) => bail!("there is no readable backup {id}; see `ff backup list`"),
                _ => bail!("several backups have an ID that starts with {id:?}; give more digits"),
            };
        }
        if let Some(error) = self.damaged.first() {
            bail!(
                "cannot tell which backup is the newest: {error}; name one with --backup-id, or {REPAIR_ADVICE}"
            );
        }
        let contains = |backup: &Backup| path.is_none_or(|path| Path::new(path).starts_with(&backup.path));
        let mut complete: Vec<_> =
            self.backups.into_iter().filter(|backup| backup.complete && contains(backup)).collect();
        // A rehearsal of a recovery writes its backups to the same repository.
        let is_own = |backup: &Backup| Some(backup.cluster.as_str()) == cluster;
        if complete.iter().any(is_own) {
            complete.retain(is_own);
        }
        if path.is_none() && complete.iter().any(|backup| backup.path != complete[0].path) {
            bail!(
                "the repository has backups of several directories; name a path, or a backup with --backup-id"
            );
        }
        let of = path.map(|path| format!(" that contains {path}")).unwrap_or_default();
        complete
            .into_iter()
            .last()
            .with_context(|| format!("there is no complete backup{of}; see `ff backup list`"))
    }
}

/// Maps `items` on several threads, and keeps their order.
pub(crate) fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    map: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    if items.len() < 2 {
        return items.iter().map(map).collect();
    }
    std::thread::scope(|scope| {
        let shares = items.chunks(items.len().div_ceil(threads));
        let threads: Vec<_> =
            shares.map(|share| scope.spawn(|| share.iter().map(&map).collect::<Vec<_>>())).collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.flat_map(|results| results.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// Saves a backup. From then on, it counts.
pub(crate) fn publish(operation: &Operation, file: SnapshotFile) -> Result<Backup> {
    let (session, backend) = operation.session_and_backend(View::default())?;
    session.save_snapshots(vec![file.clone()]).concise()?;
    backend.saved_backup.get().and_then(|id| Backup::from_file(*id, file)).context("the backup was not saved")
}

impl Repository {
    /// Lists the backups.
    pub async fn list(&self) -> Result<Listing> {
        self.operate(Listing::read).await
    }

    /// The backup whose ID starts with `id`, or else the newest complete one that contains `path`. Backups of `cluster` take
    /// precedence over those of others.
    pub async fn find(&self, id: Option<&str>, path: Option<&str>, cluster: Option<&str>) -> Result<Backup> {
        self.list().await?.select(id, path, cluster)
    }
}
