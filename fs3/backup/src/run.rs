//! A backup run: the snapshot and its holds, the choice of a base, the parts, and the publication.
//!
//! A run holds its snapshot with an expiring hold. A complete backup leaves a permanent hold, and releases those of the
//! earlier backups. That snapshot is the base of the next diff.

use crate::blobs::Blobs;
use crate::catalog::{Backup, Listing, publish};
use crate::content::Client;
use crate::limits::Limits;
use crate::lock::{Access, Lock, reserve_space};
use crate::maintenance::{adopt_packs, repair_count};
use crate::node::to_timestamp;
use crate::packer::Packer;
use crate::parts::{Message, Part, Share};
use crate::record::{Failure, Record, SnapshotName};
use crate::repository::{Operation, Repository};
use crate::selection::Scope;
use crate::upload::Uploader;
use crate::walk::{Walk, Walked};
use anyhow::{Context as _, Result, ensure};
use fs3_client::{CreateSnapshotRequest, InodeKind, Snapshot, SnapshotHold, UpdateSnapshotRequest};
use rustic_core::TreeId;
use rustic_core::repofile::Node;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const RUN_HOLD: &str = "a running backup";
/// The repository's ID follows.
const BASE_HOLD: &str = "the next backup to repository";
/// The snapshot of a killed run is deleted after this time.
const RUN_HOLD_LIFETIME: Duration = Duration::from_secs(15 * 60);
const HOLD_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// The options of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunOptions {
    /// The directory in fs3.
    pub path: String,
    /// Directories to leave out, as for a snapshot.
    pub exclude: Vec<String>,
    /// Labels, by which retention can select backups.
    pub tags: Vec<String>,
    /// Any text.
    pub description: String,
    /// The cluster's ID.
    pub cluster: String,
    /// Visit every directory, and verify that the repository has the chunks of every file.
    pub full: bool,
    /// Read every file, whatever earlier backups have.
    #[serde(default)]
    pub reread: bool,
}

/// A backup whose snapshot is taken. Any process can work on it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    options: RunOptions,
    directory: u64,
    snapshot: SnapshotName,
    #[serde(default)]
    sequence: u64,
    parts: u32,
}

/// How a run found the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// There was no earlier backup, or all files were read again.
    First,
    /// By the diff from the snapshot of the last complete backup.
    Diff,
    /// By comparing the attributes of every file with an earlier backup.
    Walk,
}

/// The work of a run or a part.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Transfer {
    /// Directories that were listed in the snapshot.
    pub directories_listed: u64,
    /// Files whose contents were read.
    pub files_read: u64,
    /// Bytes read from fs3.
    pub bytes_read: u64,
    /// Bytes added to the repository, after deduplication and compression.
    pub bytes_added: u64,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct RunReport {
    /// The new backup, which may be incomplete.
    pub backup: Backup,
    /// How the changes were found.
    pub method: Method,
    /// The sum over all parts.
    #[serde(flatten)]
    pub transfer: Transfer,
}

/// The message with which a part ends.
#[derive(Serialize, Deserialize)]
struct PartResult {
    tree: TreeId,
    transfer: Transfer,
}

impl Plan {
    fn result_of(&self, index: u32) -> Message {
        Message::new(&format!("{} {index}", self.snapshot.name))
    }
}

impl Client {
    async fn hold(&self, id: u64, name: &str, lifetime: Duration) -> Result<()> {
        let hold = Some(SnapshotHold { name: name.into(), lifetime_s: lifetime.as_secs(), uid: 0 });
        self.fs.update_snapshot(&self.who, &UpdateSnapshotRequest { id, hold, ..Default::default() }).await?;
        Ok(())
    }

    async fn release(&self, id: u64, name: &str) {
        let change = UpdateSnapshotRequest { id, release: name.into(), ..Default::default() };
        if let Err(error) = self.fs.update_snapshot(&self.who, &change).await {
            tracing::debug!(%error, snapshot = id, "cannot release a backup's hold");
        }
    }

    /// Gives up the snapshots that a directory's last backups have kept. A further backup then compares all files.
    pub async fn release_bases(&self, directory: u64) -> Result<()> {
        for snapshot in self.fs.snapshots(&self.who, Some(directory), false).await? {
            let holds = snapshot.holds.iter().filter(|_| snapshot.inode_id == directory);
            for hold in holds.filter(|hold| hold.name.starts_with(BASE_HOLD)) {
                self.release(snapshot.id, &hold.name).await;
            }
        }
        Ok(())
    }

    /// `None`: it was deleted.
    pub(crate) async fn snapshot(&self, directory: u64, wanted: &SnapshotName) -> Result<Option<Snapshot>> {
        let mut snapshots = self.fs.snapshots(&self.who, Some(directory), false).await?.into_iter();
        Ok(snapshots.find(|found| (found.id, &found.name) == (wanted.id, &wanted.name) && !found.is_deleted))
    }
}

fn take_snapshot(operation: &Operation, client: &Client, options: &RunOptions, parts: u32) -> Result<Plan> {
    let Client { fs, who } = client;
    let (path, found) = (&options.path, fs.resolve(who, options.path.as_bytes(), true));
    let found = operation.runtime.block_on(found).with_context(|| format!("cannot back up {path}"))?;
    ensure!(
        found.kind() == InodeKind::Directory,
        "cannot back up {path}: it is not a directory; give the directory that contains it"
    );
    let directory = found.inode_id;
    reserve_space(operation);
    adopt_packs(operation)?;
    // The IDs of snapshots can start again lower, after a wrong clock and a loss of the metadata.
    let earlier =
        Listing::read(operation)?.backups.into_iter().filter(|backup| backup.cluster == options.cluster);
    let next = earlier.map(|backup| backup.sequence.saturating_add(1)).max().unwrap_or(0);
    let request = CreateSnapshotRequest {
        inode_id: directory,
        name: format!("backup-{}-{:016x}", operation.repository.id, rand::random::<u64>()),
        exclude: options.exclude.clone(),
        hold: Some(SnapshotHold { name: RUN_HOLD.into(), lifetime_s: RUN_HOLD_LIFETIME.as_secs(), uid: 0 }),
        ..Default::default()
    };
    let Snapshot { id, name, path, .. } = operation.runtime.block_on(fs.create_snapshot(who, &request))?;
    let options = RunOptions { path: String::from_utf8_lossy(&path).into(), ..options.clone() };
    Ok(Plan { options, directory, snapshot: SnapshotName { id, name }, sequence: id.max(next), parts })
}

/// One process's work on a plan. It renews the snapshot's hold.
struct Run<'a> {
    operation: &'a Operation,
    client: &'a Client,
    plan: &'a Plan,
    snapshot: Snapshot,
    renewal: tokio::task::JoinHandle<()>,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// The result of [`Run::store`].
struct Stored {
    /// It has the directory's blobs, and is not flushed.
    packer: Arc<Packer>,
    top: Node,
    method: Method,
    transfer: Transfer,
    failures: Vec<Failure>,
}

impl<'a> Run<'a> {
    fn join(operation: &'a Operation, client: &'a Client, plan: &'a Plan) -> Result<Self> {
        let snapshot = operation.runtime.block_on(client.snapshot(plan.directory, &plan.snapshot))?;
        let snapshot =
            snapshot.context("the snapshot of this backup run no longer exists; start a new run")?;
        let (holder, id) = (client.clone(), snapshot.id);
        operation.runtime.block_on(client.hold(id, RUN_HOLD, RUN_HOLD_LIFETIME))?;
        let renewal = operation.runtime.spawn(async move {
            loop {
                tokio::time::sleep(HOLD_RENEWAL_INTERVAL).await;
                if let Err(error) = holder.hold(id, RUN_HOLD, RUN_HOLD_LIFETIME).await {
                    tracing::warn!("cannot renew the hold on the backup's snapshot: {error:#}");
                }
            }
        });
        Ok(Self { operation, client, plan, snapshot, renewal })
    }

    /// The name of the directory in the backup's top tree.
    fn top_name(&self) -> &OsStr {
        Path::new(&self.plan.options.path).file_name().unwrap_or("fs3".as_ref())
    }

    /// The paths that differ from the base, with their ancestors. `None`: the base cannot be relied on.
    fn changes(&self, base: &Backup) -> Result<Option<HashSet<PathBuf>>> {
        let (Self { operation, client, plan, .. }, runtime) = (self, &self.operation.runtime);
        // A backup whose record has no tree may have stale files in any directory.
        let is_reliable =
            base.complete && base.record.tree.is_some() && base.record.repairs == repair_count(operation)?;
        if plan.options.full || !is_reliable {
            return Ok(None);
        }
        let old = runtime.block_on(client.snapshot(plan.directory, &base.record.snapshot))?;
        // A diff omits what its caller may not list, and another user's backup may have that.
        let Some(old) = old.filter(|old| old.uid == self.snapshot.uid) else { return Ok(None) };
        let differences = runtime.block_on(client.fs.diff_snapshots(&client.who, old.id, self.snapshot.id));
        let Ok(differences) = differences.inspect_err(|error| tracing::info!(%error, "comparing all files"))
        else {
            return Ok(None);
        };
        let mut changed = HashSet::new();
        for difference in differences {
            let path = Path::new(self.top_name()).join(OsStr::from_bytes(&difference.path));
            changed.extend(path.ancestors().map(PathBuf::from));
        }
        Ok(Some(changed))
    }

    /// Stores the snapshot's tree, or one share of its files.
    fn store(&self, share: Option<Share>, parts: Vec<TreeId>) -> Result<Stored> {
        let Self { operation, client, plan, .. } = *self;
        let listing = Listing::read(operation)?;
        listing.damaged.iter().for_each(|error| tracing::warn!("ignoring a backup: {error}"));
        let mut earlier = listing.history(Some(&plan.options.cluster), Scope::Directory(&plan.options.path));
        earlier.retain(|_| !plan.options.reread);
        let base = earlier.iter().find(|backup| backup.complete).or(earlier.first());
        let changed = base.map(|base| self.changes(base)).transpose()?.flatten();
        let method =
            base.map_or(Method::First, |_| if changed.is_some() { Method::Diff } else { Method::Walk });
        // While one file stays unreadable, each run would otherwise read all changes since the last complete backup.
        let newest = earlier.first().filter(|newest| !newest.complete);
        let parts = parts.into_iter().chain(newest.map(|newest| newest.file.tree)).collect();
        let blobs = &Blobs::load(operation)?;
        let packer = Packer::new(operation, blobs.clone());
        let (uploader, path) =
            (&Uploader::new(operation, client, packer.clone()), Path::new(&plan.options.path));
        let walk = Walk { operation, client, blobs, packer: &packer, uploader, path, changed, share };
        let top =
            (self.top_name().to_owned(), operation.runtime.block_on(client.fs.getattr(self.snapshot.root))?);
        let Walked { top, failures, directories_listed } =
            walk.run(top, base.map(|base| base.file.tree), parts)?;
        let transfer = Transfer {
            directories_listed,
            files_read: uploader.files_read.load(Ordering::Relaxed),
            bytes_read: uploader.bytes_read.load(Ordering::Relaxed),
            bytes_added: operation.runtime.block_on(packer.bytes_added()),
        };
        Ok(Stored { packer, top, method, transfer, failures })
    }

    /// Stores the top tree, and makes all blobs durable.
    fn flush(&self, packer: &Arc<Packer>, nodes: Vec<Node>) -> Result<TreeId> {
        self.operation.runtime.block_on(async {
            let tree = packer.add_tree(nodes).await?;
            packer.flush().await.map(|()| tree)
        })
    }

    /// Uploads one share. The final step tries the files that fail here again, and reports them.
    fn part(&self, index: u32) -> Result<Transfer> {
        let Stored { packer, top, transfer, .. } =
            self.store(Some(Share::new(index, self.plan.parts)?), Vec::new())?;
        let tree = self.flush(&packer, vec![top])?;
        self.plan.result_of(index).write(self.operation, &PartResult { tree, transfer })?;
        Ok(transfer)
    }

    /// Stores what no part has uploaded, and publishes the backup.
    fn finish(&self, lock: &Lock) -> Result<RunReport> {
        let Self { operation, client, plan, .. } = *self;
        let runtime = &operation.runtime;
        let results = (0..plan.parts).filter_map(|index| plan.result_of(index).read(operation).transpose());
        let results: Vec<PartResult> = results.collect::<Result<_>>()?;
        let Stored { packer, top, method, mut transfer, failures } =
            self.store(None, results.iter().map(|result| result.tree).collect())?;
        for PartResult { transfer: part, .. } in results {
            transfer.directories_listed += part.directories_listed;
            transfer.files_read += part.files_read;
            transfer.bytes_read += part.bytes_read;
            transfer.bytes_added += part.bytes_added;
        }
        let RunOptions { path, cluster, description, tags, exclude, .. } = plan.options.clone();
        let limits = runtime.block_on(Limits::read(client, &path))?;
        let (firefly, snapshot, repairs) = (Record::VERSION, plan.snapshot.clone(), repair_count(operation)?);
        let record = Record {
            firefly,
            path,
            cluster,
            description,
            tags,
            snapshot,
            repairs,
            limits,
            exclude,
            sequence: plan.sequence,
            tree: top.subtree,
            ..Record::default()
        };
        let record = record.with_failures(failures);
        let file = record
            .to_file(self.flush(&packer, record.top_tree(top)?)?, to_timestamp(self.snapshot.created))?;
        // This also proves that the snapshot has existed during all reads.
        runtime
            .block_on(client.hold(self.snapshot.id, RUN_HOLD, RUN_HOLD_LIFETIME))
            .context("the backup's snapshot was deleted during the run")?;
        lock.confirm()?;
        let backup = publish(operation, file, record)?;
        if backup.complete
            && let Err(error) = runtime.block_on(self.keep_as_base())
        {
            tracing::warn!("cannot keep the snapshot, so the next backup compares all files: {error:#}");
        }
        (0..plan.parts).for_each(|index| plan.result_of(index).remove(operation));
        Ok(RunReport { backup, method, transfer })
    }

    async fn keep_as_base(&self) -> Result<()> {
        let (client, own) = (self.client, &self.snapshot);
        let name = format!("{BASE_HOLD} {}", self.operation.repository.id);
        client.hold(own.id, &name, Duration::ZERO).await?;
        for other in client.fs.snapshots(&client.who, None, false).await? {
            let is_held = other.holds.iter().any(|hold| hold.name == name);
            // The directory may have been renamed, or replaced by another one.
            if is_held && (other.inode_id == own.inode_id || other.path == own.path) && other.id < own.id {
                client.release(other.id, &name).await;
            }
        }
        Ok(())
    }
}

/// Runs the last steps of a plan. Whatever their result, the run's hold ends.
fn conclude(
    operation: &Operation,
    client: &Client,
    plan: &Plan,
    steps: impl FnOnce(&Run<'_>) -> Result<RunReport>,
) -> Result<RunReport> {
    let report = Run::join(operation, client, plan).and_then(|run| steps(&run));
    operation.runtime.block_on(client.release(plan.snapshot.id, RUN_HOLD));
    report
}

fn run_as_part(
    operation: &Operation,
    client: &Client,
    options: &RunOptions,
    part: &Part,
) -> Result<Option<RunReport>> {
    part.share()?;
    let lock = Lock::acquire(operation, Access::Shared, &part.lock_name(part.index))?;
    let announcement = Message::new(&format!("plan {} {} {}", part.run, part.count, options.path));
    if part.index > 0 {
        let plan = announcement.wait(operation, &part.lock_name(0))?;
        let plan =
            plan.context("part 0 has not started this backup; all parts need the same run ID and directory")?;
        return Run::join(operation, client, &plan)?.part(part.index).map(|_| None);
    }
    let plan = take_snapshot(operation, client, options, part.count)?;
    let report = conclude(operation, client, &plan, |run| {
        announcement.write(operation, &plan)?;
        run.part(0)?;
        for index in 1..part.count {
            if plan.result_of(index).wait::<PartResult>(operation, &part.lock_name(index))?.is_none() {
                tracing::warn!("part {index} has not finished; part 0 reads its files");
            }
        }
        run.finish(&lock)
    });
    announcement.remove(operation);
    report.map(Some)
}

impl Repository {
    /// Backs up a directory. If files cannot be read, the result is an incomplete backup, and not an error.
    pub async fn run(&self, client: &Client, options: &RunOptions) -> Result<RunReport> {
        let (client, options) = (client.clone(), options.clone());
        self.operate(move |operation| {
            let lock = Lock::acquire(operation, Access::Shared, "")?;
            let plan = take_snapshot(operation, &client, &options, 0)?;
            conclude(operation, &client, &plan, |run| run.finish(&lock))
        })
        .await
    }

    /// As [`Repository::run`], in one of several processes that have no other coordinator. Only part 0 returns a report.
    pub async fn run_as_part(
        &self,
        client: &Client,
        options: &RunOptions,
        part: &Part,
    ) -> Result<Option<RunReport>> {
        let (client, options, part) = (client.clone(), options.clone(), part.clone());
        self.operate(move |operation| run_as_part(operation, &client, &options, &part)).await
    }

    /// Takes the snapshot for a backup in several parts. It expires 15 minutes after the last work on the plan.
    pub async fn plan(&self, client: &Client, options: &RunOptions, parts: u32) -> Result<Plan> {
        let (client, options) = (client.clone(), options.clone());
        self.operate(move |operation| {
            let _lock = Lock::acquire(operation, Access::Shared, "")?;
            take_snapshot(operation, &client, &options, parts)
        })
        .await
    }

    /// Uploads the files of one part. It may be repeated.
    pub async fn run_part(&self, client: &Client, plan: &Plan, index: u32) -> Result<Transfer> {
        let (client, plan) = (client.clone(), plan.clone());
        self.operate(move |operation| {
            let _lock = Lock::acquire(operation, Access::Shared, "")?;
            Run::join(operation, &client, &plan)?.part(index)
        })
        .await
    }

    /// Writes the trees and the backup. It reads the files of unfinished parts itself.
    pub async fn finish(&self, client: &Client, plan: &Plan) -> Result<RunReport> {
        let (client, plan) = (client.clone(), plan.clone());
        self.operate(move |operation| {
            let lock = Lock::acquire(operation, Access::Shared, "")?;
            conclude(operation, &client, &plan, |run| run.finish(&lock))
        })
        .await
    }
}
