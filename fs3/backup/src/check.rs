//! The verification of a repository's structure, and of a sample of one backup's files.

use crate::backend::{View, hash};
use crate::blobs::Blobs;
use crate::browse::Browser;
use crate::catalog::{Backup, Listing};
use crate::content::{Client, Content};
use crate::lock::Lock;
use crate::node;
use crate::parallel::in_parallel;
use crate::repository::{Concise as _, Operation, Repository, reword};
use anyhow::{Result, ensure};
use firefly_types::ErrorKind;
use fs3_client::Inode;
use rand::seq::IteratorRandom as _;
use rustic_core::repofile::{BlobType, Node};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The position at which the next check of each directory continues. restic ignores this directory.
const POSITIONS: &str = "checks";
/// Of a larger file, this many random chunks are read.
const MAX_SAMPLED_CHUNKS: usize = 64;
const SAMPLE_THREADS: usize = 8;

/// The extent of a check.
#[derive(Clone, Debug, Default)]
pub struct CheckOptions {
    /// The number of files to restore in memory. Each check continues with other ones.
    pub sample: usize,
    /// Also read and verify every pack.
    pub read_data: bool,
}

/// The result of a check.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CheckReport {
    /// Files that were read from the repository.
    pub sampled: usize,
    /// Those of them that were compared with the backup's snapshot. 0 if that no longer exists.
    pub compared: usize,
    /// Empty if the check has passed.
    pub problems: Vec<String>,
    /// Nothing could be compared, because the backup's snapshot no longer exists. This is one of the problems.
    #[serde(skip)]
    pub lacks_snapshot: bool,
}

/// One line for a problem that the library has found.
fn describe(text: &str) -> String {
    // The text of a nested error has several paragraphs, and may end with a backtrace.
    let text = match text.split_once("`rustic_core` experienced") {
        Some((context, nested)) => {
            let message = nested.split_once("Message:\n").and_then(|(_, rest)| rest.lines().next());
            format!("{}{}", context.replace(" : ", ": "), reword(message.unwrap_or_default()))
        }
        None => text.replace(": Hash mismatch.", " is damaged: its checksum is wrong."),
    };
    // The library's advice is about its own program.
    text.split(" To repair:").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The problems of the index, the packs and the trees of all backups.
fn structure(operation: &Operation, read_data: bool) -> Result<Vec<String>> {
    let options = rustic_core::CheckOptions::default().read_data(read_data);
    let results = operation.session(View::default())?.check(options).concise()?;
    // Warnings are about unindexed packs, which any running or killed backup has. The level's type is not exported.
    let errors = results.0.iter().filter(|(level, _)| format!("{level:?}") != "Warn");
    let problems: BTreeSet<_> = errors.map(|(_, error)| describe(&error.to_string())).collect();
    let damaged = if problems.is_empty() { Vec::new() } else { damaged_backups(operation)? };
    Ok(damaged.into_iter().chain(problems).collect())
}

/// One line for each backup that refers to a blob which the index lacks. The library names only the files.
pub(crate) fn damaged_backups(operation: &Operation) -> Result<Vec<String>> {
    let indexed = operation.indexed(View::default())?;
    let (mut intact, mut lines) = (HashSet::<rustic_core::TreeId>::new(), Vec::new());
    for backup in Listing::read(operation)?.backups {
        let (mut pending, mut visited, mut is_intact) = (vec![backup.file.tree], HashSet::new(), true);
        while let Some(id) = pending.pop().filter(|_| is_intact) {
            if !intact.contains(&id) && visited.insert(id) {
                let nodes = indexed.get_tree(&id).map(|tree| tree.nodes);
                is_intact = nodes.is_ok();
                for node in nodes.unwrap_or_default() {
                    is_intact &= node.content.iter().flatten().all(|id| indexed.get_index_entry(id).is_ok());
                    pending.extend(node.subtree);
                }
            }
        }
        if is_intact {
            intact.extend(visited);
        } else {
            lines.push(format!("backup {} of {} has lost data", backup.short_id(), backup.path));
        }
    }
    Ok(lines)
}

/// Files by their distance from a position. Their paths are relative to the backup's directory.
type Sample = BTreeMap<u64, (PathBuf, Node)>;

/// The files that follow `position` in a circle of their paths' hashes. So each sample is spread over the whole tree, and
/// successive ones reach every file.
fn choose(browser: &Browser, position: u64, count: usize) -> Result<Sample> {
    let (mut chosen, mut directories) = (Sample::new(), vec![(PathBuf::new(), browser.top.clone())]);
    while let Some((path, directory)) = directories.pop().filter(|_| count > 0) {
        for node in browser.blobs.children(&directory)?.iter() {
            let (path, mut hasher) = (path.join(node.name()), DefaultHasher::new());
            hasher.write(path.as_os_str().as_bytes());
            let distance = hasher.finish().wrapping_sub(position);
            if node.is_dir() {
                directories.push((path, node.clone()));
            } else if chosen.len() < count
                || chosen.last_key_value().is_some_and(|(last, _)| distance < *last)
            {
                chosen.insert(distance, (path, node.clone()));
                if chosen.len() > count {
                    chosen.pop_last();
                }
            }
        }
    }
    Ok(chosen)
}

/// The view number of the directory in the backup's snapshot, if that still exists.
async fn snapshot_root(client: &Client, backup: &Backup, top: &Node) -> Result<Option<u64>> {
    let is_gone =
        |error: &fs3_client::FsError| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory);
    match client.snapshot(top.meta.inode, &backup.record.snapshot).await {
        Err(error) if error.downcast_ref().is_some_and(is_gone) => Ok(None),
        snapshot => Ok(snapshot?.map(|snapshot| snapshot.root)),
    }
}

/// Compares the attributes of a file with those in the snapshot.
async fn original(client: &Client, root: u64, path: &Path, stored: &Node) -> Result<Inode> {
    let mut inode = client.fs.getattr(root).await?;
    for name in path {
        inode = client.fs.lookup(&client.who, inode.inode_id, name.as_bytes()).await?;
    }
    let mut expected = node::from_inode(&stored.name(), &inode)?;
    // A stored node may lack the count of truncations. The contents are compared instead.
    expected.meta.device_id = stored.meta.device_id;
    ensure!(node::is_same_version(&expected, stored), "its attributes differ from the snapshot");
    node::add_xattrs(&mut expected, client.xattrs(inode.inode_id).await?);
    ensure!(
        node::xattrs(&expected) == node::xattrs(stored),
        "its extended attributes differ from the snapshot"
    );
    Ok(inode)
}

fn check_file(
    operation: &Operation,
    browser: &Browser,
    snapshot: Option<(&Client, u64)>,
    (path, stored): &(PathBuf, Node),
) -> Result<()> {
    let (runtime, mut content) = (&operation.runtime, None);
    if let Some((client, root)) = snapshot {
        let inode = runtime.block_on(original(client, root, path, stored))?;
        content = stored.is_file().then(|| runtime.block_on(Content::open(client, &inode))).transpose()?;
    }
    for (range, id) in browser.blobs.chunks(stored)?.into_iter().sample(&mut rand::rng(), MAX_SAMPLED_CHUNKS)
    {
        operation.health.check()?;
        let (bytes, start) = (browser.blobs.read(BlobType::Data, *id)?, range.start);
        if let Some(content) = &content {
            let is_equal = runtime.block_on(content.read(range))? == bytes;
            ensure!(is_equal, "its chunk at byte {start} differs from the snapshot");
        }
    }
    Ok(())
}

fn check_sample(
    operation: &Operation,
    client: Option<&Client>,
    backup: &Backup,
    count: usize,
) -> Result<CheckReport> {
    let browser = Browser::open(Blobs::load(operation)?, backup)?;
    let root = |client| operation.runtime.block_on(snapshot_root(client, backup, &browser.top));
    let key = hash(format!("{} {}", backup.cluster, backup.path).as_bytes());
    // Without a stored position, as in a repository that has always been read-only, the sample is random.
    let position =
        operation.read_record(POSITIONS, &key).ok().flatten().map_or_else(rand::random, |[at]: [u64; 1]| at);
    let sample = choose(&browser, position, count)?;
    let next = sample.last_key_value().map(|(distance, _)| position.wrapping_add(*distance).wrapping_add(1));
    let files = Vec::from_iter(sample.into_values());
    let mut snapshot = client.zip(client.map(root).transpose()?.flatten());
    let mut problems = loop {
        let results = in_parallel(&files, SAMPLE_THREADS, |file| {
            let error = check_file(operation, &browser, snapshot, file).err()?;
            Some(format!("{}: {error:#}", browser.path.join(&file.0).display()))
        });
        let problems: Vec<_> = results.into_iter().flatten().collect();
        match snapshot {
            // A newer backup has released the snapshot in the meantime.
            Some((client, _)) if !problems.is_empty() && root(client)?.is_none() => snapshot = None,
            _ => break problems,
        }
    };
    let lacks_snapshot = client.is_some() && snapshot.is_none() && count > 0;
    if lacks_snapshot {
        problems.push(format!(
            "nothing was compared, because the snapshot of {} no longer exists",
            backup.describe()
        ));
    }
    // After a failure, the next check reads the same files.
    if let Some(next) = next.filter(|_| problems.is_empty())
        && operation.write_record(POSITIONS, Some(key), &[next]).is_err()
    {
        tracing::warn!("cannot store the position of this check, so the next one may read the same files");
    }
    Ok(CheckReport {
        sampled: files.len(),
        compared: snapshot.map_or(0, |_| files.len()),
        problems,
        lacks_snapshot,
    })
}

impl Repository {
    /// Verifies the structure of the repository, and restores a sample of `backup` in memory. With a client, the sample is
    /// compared with the backup's snapshot. Damage is in the report, and not an error.
    pub async fn check(
        &self,
        client: Option<&Client>,
        backup: &Backup,
        options: &CheckOptions,
    ) -> Result<CheckReport> {
        let (client, backup, options) = (client.cloned(), backup.clone(), options.clone());
        self.operate(move |operation| {
            let _lock = Lock::for_checking(operation)?;
            let failed = |error: anyhow::Error| vec![format!("{error:#}")];
            let problems = structure(operation, options.read_data).unwrap_or_else(failed);
            let mut report = check_sample(operation, client.as_ref(), &backup, options.sample)
                .unwrap_or_else(|error| CheckReport { problems: failed(error), ..CheckReport::default() });
            report.problems.splice(..0, problems);
            operation.health.check().map(|()| report)
        })
        .await
    }
}
