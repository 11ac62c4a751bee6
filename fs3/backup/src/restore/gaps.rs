//! The restore of the newest state of a history. Older backups supply the files that the newest one lacks.

use super::{RestoreOptions, RestoreReport, lacking, restore};
use crate::blobs::Blobs;
use crate::browse::Browser;
use crate::catalog::Backup;
use crate::content::Client;
use crate::lock::Lock;
use crate::record::{Failure, Gaps};
use crate::repository::{Operation, Repository};
use anyhow::Result;
use serde::Serialize;
use std::path::PathBuf;

/// A file or directory that comes from an older backup.
#[derive(Clone, Debug, Serialize)]
pub struct Older {
    /// Its path in fs3.
    pub path: String,
    /// The ID of that backup.
    pub backup: String,
    /// Its time, in milliseconds since 1970.
    pub backup_unix_ms: u64,
}

/// The result of [`Repository::recover`].
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// It has failures only if damage was not to be skipped. The recovery has then stopped.
    pub report: RestoreReport,
    /// The paths that come from older backups.
    pub older: Vec<Older>,
    /// The paths that no backup could supply, or not completely.
    pub lost: Vec<Failure>,
}

/// A backup that was restored, and the paths that failed.
type Layer = (Browser, Gaps);

/// The topmost selected entries of `older` that are in a gap, and that no layer has supplied.
fn missing(layers: &[Layer], older: &Browser, gaps: &Gaps, selected: &[PathBuf]) -> Vec<PathBuf> {
    let (mut found, mut stack) = (Vec::new(), Vec::new());
    for path in selected {
        stack.extend(older.node(path).ok().flatten().map(|node| (path.clone(), node)));
    }
    while let Some((path, node)) = stack.pop() {
        let supplied = layers.iter().find_map(|(layer, failed)| {
            layer.node(&path).ok()?.filter(|newer| newer.is_dir() || !failed.covers(&path))
        });
        match supplied {
            None if gaps.covers(&path) => found.push(path),
            Some(newer) if newer.is_dir() => {
                let children = older.blobs.children(&node).unwrap_or_default();
                let children = children.iter().map(|child| (path.join(child.name()), child));
                stack.extend(
                    children
                        .filter(|(path, _)| gaps.overlaps(path))
                        .map(|(path, child)| (path, child.clone())),
                );
            }
            _ => {}
        }
    }
    found
}

fn recover(
    operation: &Operation,
    client: &Client,
    (newest, history): (&Backup, &[Backup]),
    options: &RestoreOptions,
    skips_damaged: bool,
) -> Result<Recovered> {
    let _lock = Lock::for_reading(operation, "");
    let blobs = Blobs::load(operation)?;
    let browser = Browser::open(blobs.clone(), newest)?;
    let mut report = restore(operation, client, (newest, &browser), options)?;
    let selected = if options.paths.is_empty() { vec![browser.path.clone()] } else { options.paths.clone() };
    let (mut lost, mut older) = ([lacking(newest, options), report.failures.clone()].concat(), Vec::new());
    let mut gaps = Gaps(&newest.gaps.0 | &Gaps::of(&report.failures).0);
    let mut layers = vec![(browser, Gaps::of(&report.failures))];
    for backup in history {
        if gaps.0.is_empty() || !skips_damaged && !report.failures.is_empty() {
            break;
        }
        let Ok(browser) = Browser::open(blobs.clone(), backup) else { continue };
        let paths = missing(&layers, &browser, &gaps, &selected);
        gaps = gaps.intersection(&backup.gaps);
        if paths.is_empty() {
            continue;
        }
        let options = RestoreOptions { paths, ..options.clone() };
        let filled = restore(operation, client, (backup, &browser), &options)?;
        let failed = Gaps::of(&filled.failures);
        for path in options.paths.iter().filter(|path| !failed.covers(path)) {
            older.push(Older {
                path: path.display().to_string(),
                backup: backup.id.clone(),
                backup_unix_ms: backup.time_ms,
            });
        }
        report.files += filled.files;
        report.bytes += filled.bytes;
        report.skipped += filled.skipped;
        report.uncoded.extend(filled.uncoded);
        lost.extend(filled.failures.iter().cloned());
        report.failures.extend(filled.failures);
        gaps.0.extend(failed.0.iter().cloned());
        layers.push((browser, failed));
    }
    older.sort_by(|a, b| a.path.cmp(&b.path));
    let is_older = |path: &String| older.binary_search_by(|older| older.path.cmp(path)).is_ok();
    lost.retain(|failure| !is_older(&failure.path));
    lost.sort_by(|a, b| a.path.cmp(&b.path));
    lost.dedup_by(|a, b| a.path == b.path);
    report.failures.retain(|_| !skips_damaged);
    Ok(Recovered { report, older, lost })
}

impl Repository {
    /// Restores `newest` in place, and fills its gaps from `history`, which has older backups, newest first. With
    /// `skips_damaged`, a file that cannot be restored is a gap too. `options` must resume.
    pub async fn recover(
        &self,
        client: &Client,
        newest: &Backup,
        history: &[Backup],
        options: &RestoreOptions,
        skips_damaged: bool,
    ) -> Result<Recovered> {
        let (client, newest, history, options) =
            (client.without_umask(), newest.clone(), history.to_vec(), options.clone());
        self.operate(move |operation| {
            recover(operation, &client, (&newest, &history), &options, skips_damaged)
        })
        .await
    }
}
