//! The differences between the file backup and the newer backup of the metadata.

use anyhow::Result;
use firefly_store::Kv;
use firefly_types::text::visible;
use fs3_backup::{Browser, Entry};
use fs3_client::InodeKind;
use fs3_meta::ROOT;
use fs3_meta::schema::{InodeRecord, Kind};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const MAX_EXAMPLES: usize = 20;

/// The paths of one kind of loss.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Paths {
    pub count: u64,
    /// The first ones. The report file has all.
    pub examples: Vec<String>,
}

/// The differences between the recovered files and the files at the time of the loss.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Losses {
    /// The time of the metadata's backup.
    pub unix_ms: u64,
    /// Created or moved there after the file backup, or excluded from it.
    pub missing: Paths,
    /// Recovered with older contents or attributes.
    pub outdated: Paths,
    /// Recovered, although they were deleted or moved away after the file backup.
    pub undeleted: Paths,
}

fn is_current(backed_up: &Entry, lost: &InodeRecord) -> bool {
    match lost.kind {
        // A directory's times change with its entries, which are compared themselves.
        Kind::Directory => (backed_up.mode, backed_up.uid, backed_up.gid) == (lost.mode, lost.uid, lost.gid),
        _ => backed_up.inode == lost.id.0 && backed_up.ctime == lost.ctime.into(),
    }
}

/// Compares the lost cluster's `metadata` with the backup, and writes a line for each difference to `report`. The paths
/// in `older` come from other backups.
pub(crate) fn compare(
    metadata: &dyn Kv,
    backup: &Browser,
    older: &BTreeSet<PathBuf>,
    report: &mut impl Write,
) -> Result<Losses> {
    let mut losses = Losses::default();
    let mut note = |paths: &mut Paths, word: &str, path: &Path| {
        let path = visible(&path.to_string_lossy()).into_owned();
        paths.count += 1;
        let written = writeln!(report, "{word}\t{path}");
        paths.examples.extend((paths.examples.len() < MAX_EXAMPLES).then_some(path));
        written
    };
    let mut stack = vec![(PathBuf::from("/"), ROOT, true)];
    while let Some((dir, id, is_backed_up)) = stack.pop() {
        let entries = if is_backed_up { backup.entries(&dir)? } else { Vec::new() };
        let mut entries: BTreeMap<_, _> =
            entries.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
        for (name, lost) in fs3_meta::offline::entries(metadata, id)? {
            let name = OsStr::from_bytes(&name);
            let (path, entry) = (dir.join(name), entries.remove(name));
            if older.contains(Path::new(&*path.to_string_lossy())) {
                continue;
            }
            let is_directory = |entry: &Entry| entry.kind == InodeKind::Directory;
            match &entry {
                None => note(&mut losses.missing, "missing", &path)?,
                Some(entry)
                    if is_directory(entry) == (lost.kind == Kind::Directory) && is_current(entry, &lost) => {}
                Some(_) => note(&mut losses.outdated, "outdated", &path)?,
            }
            if lost.kind == Kind::Directory {
                stack.push((path, lost.id, entry.as_ref().is_some_and(is_directory)));
            }
        }
        entries.keys().try_for_each(|name| note(&mut losses.undeleted, "undeleted", &dir.join(name)))?;
    }
    Ok(losses)
}
