//! The verification of a repository's structure, and of a sample of one backup's files.

use crate::backend::View;
use crate::browse::Browser;
use crate::catalog::{Backup, Listing, in_parallel};
use crate::content::{Client, Content};
use crate::lock::{Access, Lock};
use crate::node;
use crate::repository::{Concise as _, Operation, Repository, reword};
use anyhow::{Result, ensure};
use firefly_types::ErrorKind;
use fs3_client::Inode;
use rand::seq::IteratorRandom as _;
use rustic_core::repofile::Node;
use serde::Serialize;
use std::collections::{BTreeSet, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Of a larger file, this many random chunks are read.
const MAX_SAMPLED_CHUNKS: usize = 64;
const SAMPLE_THREADS: usize = 8;

/// The extent of a check.
#[derive(Clone, Debug, Default)]
pub struct CheckOptions {
    /// The number of random files to restore in memory.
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

/// Chooses files with equal probability. Their paths are relative to the backup's directory.
fn choose(browser: &Browser, count: usize) -> Result<Vec<(PathBuf, Node)>> {
    let (mut chosen, mut seen) = (Vec::new(), 0);
    let mut directories = vec![(PathBuf::new(), browser.top.clone())];
    while let Some((path, directory)) = directories.pop().filter(|_| count > 0) {
        for node in browser.children(&directory)?.iter() {
            let entry = || (path.join(node.name()), node.clone());
            if node.is_dir() {
                directories.push(entry());
                continue;
            }
            seen += 1;
            if chosen.len() < count {
                chosen.push(entry());
            } else if let Some(replaced) = chosen.get_mut(rand::random_range(0..seen)) {
                *replaced = entry();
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
    let holes = node::holes(stored)?;
    let mut chunks = browser.chunks(stored)?;
    chunks.retain(|(range, _)| !node::data_ranges(range.clone(), &holes).is_empty());
    for (range, id) in chunks.into_iter().sample(&mut rand::rng(), MAX_SAMPLED_CHUNKS) {
        operation.health.check()?;
        let (bytes, start) = (browser.chunk(&id)?, range.start);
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
    let browser = Browser::open(operation, backup)?;
    let root = |client| operation.runtime.block_on(snapshot_root(client, backup, &browser.top));
    let files = choose(&browser, count)?;
    let mut snapshot = client.zip(client.map(root).transpose()?.flatten());
    loop {
        let results = in_parallel(&files, SAMPLE_THREADS, |file| {
            let error = check_file(operation, &browser, snapshot, file).err()?;
            Some(format!("{}: {error:#}", browser.path.join(&file.0).display()))
        });
        let problems: Vec<_> = results.into_iter().flatten().collect();
        match snapshot {
            // A newer backup has released the snapshot in the meantime.
            Some((client, _)) if !problems.is_empty() && root(client)?.is_none() => snapshot = None,
            _ => {
                return Ok(CheckReport {
                    sampled: files.len(),
                    compared: snapshot.map_or(0, |_| files.len()),
                    problems,
                });
            }
        }
    }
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
            // Concurrent pruning would look like damage.
            let _lock = Lock::acquire(operation, Access::Shared, "")?;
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
