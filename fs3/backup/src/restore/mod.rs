//! The restore of a backup into fs3.
//!
//! One thread walks the backup and creates the directories, and workers write the files. Directories get their attributes
//! last, because new entries change their times and inherit their ACLs.

mod gaps;
mod survey;
mod writer;

pub use gaps::{Older, Recovered};
pub use survey::Size;

use crate::blobs::Blobs;
use crate::browse::Browser;
use crate::catalog::Backup;
use crate::content::Client;
use crate::limits::Applied;
use crate::lock::Lock;
use crate::parallel::in_parallel;
use crate::parts::{Message, Part, Share};
use crate::record::Failure;
use crate::repository::{Operation, Repository};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_types::{ByteSize, ErrorKind, lock};
use fs3_client::{Inode, InodeKind};
use rustic_core::repofile::Node;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use survey::{content_id, survey};
use writer::{Target, Writer};

/// A small file takes a few round trips, so many must be in flight.
const WORKERS: usize = 32;

/// The selection and the destination of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Files and directories, by their absolute paths at the time of the backup. Empty: the backup's directory.
    pub paths: Vec<PathBuf>,
    /// The new path of the one selected file or directory. `None`: the original paths.
    pub to: Option<PathBuf>,
    /// Accept an existing destination, and skip the files that have the size and modification time of the backup.
    pub resume: bool,
    /// Accept an existing destination, and replace its files atomically.
    pub overwrite: bool,
    /// Restore only a share of the files. It requires `resume` or `overwrite`.
    pub part: Option<Part>,
    /// Start although the files may not fit.
    pub ignores_capacity: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RestoreReport {
    /// Restored entries other than directories.
    pub files: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Entries that had been restored already.
    pub skipped: u64,
    /// Those of the skipped entries that got the backup's attributes back.
    pub attributes_restored: u64,
    /// Existing files that differ from the backup, and were not replaced.
    pub kept: Vec<String>,
    /// One line for each quota or snapshot schedule that the restore changed, and for each mode that it withheld.
    pub changed_settings: Vec<String>,
    /// The outermost of the parent directories that the backup lacks, and that were created with mode 0700.
    #[serde(default)]
    pub private_parents: Vec<String>,
    /// The directories whose erasure coding could not be turned on.
    #[serde(default)]
    pub uncoded: Vec<Uncoded>,
    /// What could not be restored.
    pub failures: Vec<Failure>,
}

/// A restored directory that lacks its erasure coding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Uncoded {
    /// Its path in fs3.
    pub path: String,
    /// Its inode number.
    pub inode: u64,
    /// Such as `6+2`.
    pub scheme: String,
    /// The cause.
    pub error: String,
}

impl RestoreReport {
    /// A line for the user, if files have lost their erasure coding.
    pub fn coding_warning(&self) -> Option<String> {
        let Uncoded { path, error, .. } = self.uncoded.iter().min()?;
        let others = if self.uncoded.len() > 1 { " and in other directories" } else { "" };
        Some(format!("erasure coding is off in {path}{others}, so their files are replicated: {error}"))
    }
}

/// A selected entry, and the path that it gets.
struct Selected {
    /// The nodes from the backup's directory down to the entry.
    lineage: Vec<Node>,
    destination: PathBuf,
}

/// What the walk leaves for the end.
#[derive(Default)]
struct Remainder {
    directories: Vec<(Target, Inode)>,
    /// The names of files with several links, by inode number.
    links: HashMap<u64, Vec<Target>>,
}

struct Restore<'a> {
    writer: Writer<'a>,
    share: Share,
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

impl Restore<'_> {
    /// Checks all paths before anything is written.
    fn select(&self) -> Result<Vec<Selected>> {
        let Writer { browser, options, .. } = self.writer;
        let mut paths =
            if options.paths.is_empty() { vec![browser.path.clone()] } else { options.paths.clone() };
        ensure!(options.to.is_none() || paths.len() == 1, "only one path can be restored under another name");
        paths.sort();
        paths.dedup_by(|path, above| path.starts_with(above));
        let mut selected = Vec::new();
        for path in paths {
            let destination = Path::new("/").join(options.to.as_ref().unwrap_or(&path));
            let shown = destination.display();
            ensure!(
                !destination.components().any(|part| part == Component::ParentDir),
                "{shown} contains `..`"
            );
            match browser.lineage(&path).and_then(|found| found.context("it is not in the backup")) {
                Ok(lineage) => {
                    let is_directory = lineage.last().is_some_and(Node::is_dir);
                    if !options.resume && !options.overwrite && !self.is_free(&destination, is_directory)? {
                        bail!(
                            "cannot restore to {shown}: it exists; choose another path with --to, continue a \
                             restore with --resume, or replace files with --overwrite"
                        );
                    }
                    selected.push(Selected { lineage, destination });
                }
                Err(error) => self.writer.fail(&path, &error),
            }
        }
        Ok(selected)
    }

    fn is_free(&self, path: &Path, is_directory: bool) -> Result<bool> {
        let Client { fs, who } = self.writer.client;
        self.writer.operation.runtime.block_on(async {
            match fs.resolve(who, bytes(path), false).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
                Ok(inode) if is_directory && inode.kind() == InodeKind::Directory => {
                    Ok(fs.readdir(who, inode.inode_id, &[], 1, false).await?.entries.is_empty())
                }
                found => Ok(found.map(|_| false)?),
            }
        })
    }

    /// Creates the directories above a selected entry. In place, those that the backup has get their attributes.
    fn ancestors(&self, selected: Selected, remainder: &mut Remainder) -> Result<Target> {
        let (Selected { mut lineage, destination }, writer) = (selected, &self.writer);
        let node = lineage.pop().context("the path is empty")?;
        if writer.options.to.is_some() {
            lineage.clear();
        }
        let path = destination.ancestors().nth(lineage.len() + 1).unwrap_or(Path::new("/"));
        let Client { fs, who } = writer.client;
        let top = &lineage.first().unwrap_or(&node).meta;
        let owner = (top.uid.unwrap_or(0), top.gid.unwrap_or(0));
        let (dir, created) =
            writer.operation.runtime.block_on(fs.create_private_dirs(who, bytes(path), owner))?;
        lock(&writer.report)
            .private_parents
            .extend(created.map(|path| String::from_utf8_lossy(path).into_owned()));
        let mut parent = dir.inode_id;
        let paths: Vec<_> = destination.ancestors().skip(1).take(lineage.len()).collect();
        for (node, above) in lineage.into_iter().zip(paths.into_iter().rev()) {
            let target = Target { parent, path: above.to_owned(), node };
            let inode = writer.directory(&target)?;
            parent = inode.inode_id;
            if writer::is_unfinished(&inode) {
                writer.set_layout(&target, &inode, None);
                remainder.directories.push((target, inode));
            }
        }
        Ok(Target { parent, path: destination, node })
    }

    fn walk(&self, selected: Vec<Selected>, files: SyncSender<Target>) -> Result<Remainder> {
        let (writer, mut remainder) = (&self.writer, Remainder::default());
        let mut directories: Vec<(Target, Option<Node>)> = Vec::new();
        let visit = |target: Target, above: Option<&Node>, links: &mut HashMap<u64, Vec<Target>>| {
            let meta = &target.node.meta;
            if target.node.is_dir() {
                return Some((target, above.cloned()));
            }
            // Equal files are in one share, so that they are cloned.
            let is_own = self.share.has(content_id(&target.node).map_or(meta.inode, |id| id.as_u32().into()));
            if is_own && meta.links > 1 {
                links.entry(meta.inode).or_default().push(target);
            } else if is_own {
                // It fails only after a panic of all workers, which their scope reports.
                let _ = files.send(target);
            }
            None
        };
        for selected in selected {
            let path = selected.destination.clone();
            match self.ancestors(selected, &mut remainder) {
                Ok(target) => directories.extend(visit(target, None, &mut remainder.links)),
                Err(error) => writer.fail(&path, &error),
            }
        }
        while let Some((target, above)) = directories.pop() {
            writer.operation.health.check()?;
            let entered = writer
                .directory(&target)
                .and_then(|inode| Ok((inode, writer.browser.blobs.children(&target.node)?)));
            let Ok((inode, children)) = entered.inspect_err(|error| writer.fail(&target.path, error)) else {
                continue;
            };
            writer.set_layout(&target, &inode, above.as_ref());
            let first = directories.len();
            for node in children.iter() {
                let (name, parent) = (node.name(), inode.inode_id);
                let path = target.path.join(&name);
                ensure!(path.file_name() == Some(&*name), "the backup has the invalid name {name:?}");
                let child = Target { parent, path, node: node.clone() };
                directories.extend(visit(child, Some(&target.node), &mut remainder.links));
            }
            // The packs have the files in the order of their names.
            directories[first..].reverse();
            remainder.directories.push((target, inode));
        }
        Ok(remainder)
    }

    /// Restores this share's files, and returns the directories.
    fn files(&self, selected: Vec<Selected>) -> Result<Vec<(Target, Inode)>> {
        let (sender, receiver) = sync_channel(4 * WORKERS);
        let receiver = Mutex::new(receiver);
        let Remainder { directories, links } = std::thread::scope(|scope| {
            for _ in 0..WORKERS {
                scope.spawn(|| {
                    let next = || lock(&receiver).recv().ok();
                    std::iter::from_fn(next).for_each(|target| self.writer.names(&[target]));
                });
            }
            self.walk(selected, sender)
        })?;
        in_parallel(&Vec::from_iter(links.into_values()), WORKERS, |names| self.writer.names(names));
        self.writer.operation.health.check().map(|()| directories)
    }
}

/// Fails if the files cannot fit. Existing files may be among them, so such a restore is compared with the whole capacity.
fn require_space(writer: &Writer<'_>, size: Size) -> Result<()> {
    let Writer { operation, client, options, .. } = writer;
    // An access key may not reach the root, and servers that have just started report no capacity.
    let space = operation.runtime.block_on(client.fs.statfs(fs3_client::ROOT)).unwrap_or_default();
    let available = if options.resume || options.overwrite { space.total_bytes } else { space.free_bytes };
    ensure!(
        options.ignores_capacity || space.total_bytes == 0 || size.bytes <= available,
        "cannot restore the files: they need {size}, and the file system has space for {}; add disks, select fewer \
         paths, lower `ff fs replication`, or try with --ignore-capacity",
        ByteSize(available)
    );
    Ok(())
}

/// The selected files that the backup lacks.
fn lacking(backup: &Backup, options: &RestoreOptions) -> Vec<Failure> {
    let is_selected = |lacking: &Path| {
        let overlaps = |path: &PathBuf| lacking.starts_with(path) || path.starts_with(lacking);
        options.paths.is_empty() || options.paths.iter().any(overlaps)
    };
    let listed = backup
        .failures
        .iter()
        .map(|Failure { path, error }| (Path::new(path), format!("the backup lacks it: {error}")));
    let is_unlisted = |gap: &&PathBuf| backup.failures.iter().all(|failure| Path::new(&failure.path) != *gap);
    let unlisted = backup
        .gaps
        .0
        .iter()
        .filter(is_unlisted)
        .map(|gap| (&**gap, "the backup lacks it, or files below it".into()));
    listed
        .chain(unlisted)
        .filter(|(path, _)| is_selected(path))
        .map(|(path, error)| Failure::new(path, error))
        .collect()
}

fn restore(
    operation: &Operation,
    client: &Client,
    (backup, browser): (&Backup, &Browser),
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    let single = Part { run: String::new(), index: 0, count: 1 };
    let part = options.part.as_ref().unwrap_or(&single);
    ensure!(
        part.count == 1 || options.resume || options.overwrite,
        "a restore in parts needs --resume or --overwrite, because each part finds the files of the others"
    );
    // Small files are then committed in batches. Several parts would only take the directories from each other.
    if part.count == 1 {
        client.fs.defer_changes();
    }
    let writer =
        Writer { operation, client, browser, options, copies: HashMap::new(), report: Mutex::default() };
    let mut restore = Restore { writer, share: part.share()? };
    let selected = restore.select()?;
    let (size, copies) = survey(&browser.blobs, selected.iter().map(|selected| &selected.lineage[..]));
    require_space(&restore.writer, size)?;
    restore.writer.copies = copies.into_iter().map(|id| (id, Mutex::default())).collect();
    let (directories, writer) = (restore.files(selected)?, &restore.writer);
    let result_of = |index| {
        let RestoreOptions { paths, to, .. } = options;
        Message::new(&format!("restore {} {index}/{} {} {paths:?} {to:?}", part.run, part.count, backup.id))
    };
    if part.index > 0 {
        let report = lock(&writer.report).clone();
        return result_of(part.index).write(operation, &report).map(|()| report);
    }
    for index in 1..part.count {
        let other: Option<RestoreReport> = result_of(index).wait(operation, &part.lock_name(index))?;
        let other =
            other.with_context(|| format!("part {index} has not finished; restore again with --resume"))?;
        result_of(index).remove(operation);
        let mut report = lock(&writer.report);
        report.files += other.files;
        report.bytes += other.bytes;
        report.skipped += other.skipped;
        report.attributes_restored += other.attributes_restored;
        report.kept.extend(other.kept);
        report.failures.extend(other.failures);
    }
    in_parallel(&directories, WORKERS, |(target, inode)| writer.finish_directory(target, inode));
    operation.runtime.block_on(client.fs.sync_directories()).context("cannot commit the restored files")?;
    let restored =
        directories.iter().map(|(target, inode)| (target.node.meta.inode, (inode.inode_id, &*target.path)));
    let is_everything = options.paths.iter().all(|path| path == Path::new("/")) && options.to.is_none();
    let Applied { changes, failures } =
        operation.runtime.block_on(backup.record.limits.apply(client, &restored.collect(), is_everything))?;
    let mut report = lock(&writer.report).clone();
    report.changed_settings.extend(changes);
    report.kept.sort();
    report.failures.extend(failures.into_iter().map(|(path, error)| Failure::new(path, error)));
    Ok(report)
}

impl Repository {
    /// Restores files into fs3. Files that fail are in the report, and the others are restored. It turns on
    /// [`fs3_client::Fs3::defer_changes`] for the connection.
    pub async fn restore(
        &self,
        client: &Client,
        backup: &Backup,
        options: &RestoreOptions,
    ) -> Result<RestoreReport> {
        let (client, backup, options) = (client.without_umask(), backup.clone(), options.clone());
        self.operate(move |operation| {
            let name = options.part.as_ref().map(|part| part.lock_name(part.index));
            let _lock = Lock::for_reading(operation, &name.unwrap_or_default());
            let browser = Browser::open(Blobs::load(operation)?, &backup)?;
            let mut report = restore(operation, &client, (&backup, &browser), &options)?;
            report.failures.extend(lacking(&backup, &options));
            report.failures.sort();
            report.failures.dedup();
            Ok(report)
        })
        .await
    }
}

impl Browser {
    /// The space that a restore of the whole backup needs.
    pub fn size(&self) -> Size {
        survey(&self.blobs, [std::slice::from_ref(&self.top)].into_iter()).0
    }
}
