//! The versions of a path in snapshots, and `ff fs snapshot versions`.

use super::list::time_text;
use super::names::{Candidates, absolute, components, directory, is_denied, is_own, optional, recorded_path};
use crate::cmd::fs::looking::kind_name;
use crate::cmd::fs::print;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, Usage};
use firefly_types::ByteSize;
use fs3_client::snapshot::{DIRECTORY, in_snapshot_of, is_read_only, live_inode};
use fs3_client::{FsError, Inode, InodeKind, Snapshot};
use fs3_vfs::Vfs;
use serde_json::json;
use std::collections::BTreeMap;

/// A row of the table names so many snapshots, and counts the others.
const MAX_SHOWN_NAMES: usize = 4;

/// A snapshot that may have a path.
struct Source {
    snapshot: Snapshot,
    /// The snapshot contains a directory that is on the path now.
    is_live: bool,
    /// Where to start: a directory in the snapshot, and the number of the path's components that lead to it.
    starts: Vec<(u64, usize)>,
}

/// The snapshots that may have a path of the live tree.
pub(super) struct History<'a> {
    fs: &'a Vfs,
    pub(super) path: Vec<&'a str>,
    /// By snapshot id.
    sources: BTreeMap<u64, Source>,
}

impl<'a> History<'a> {
    pub(super) async fn of(fs: &'a Vfs, path: &'a str) -> Result<Self> {
        let (client, who, path) = (fs.client(), fs.credentials(), components(path));
        if path.contains(&"..") {
            bail!(Usage("give the path without '..'".into()));
        }
        // The directories on the path that exist, by depth. A final symbolic link is not followed.
        let mut live = Vec::new();
        for depth in 0..path.len() {
            let Some(dir) = directory(fs, &absolute(&path[..depth])).await? else { break };
            live.push(dir.inode_id);
        }
        let last = optional(client.resolve(who, absolute(&path).as_bytes(), false).await)?;
        live.extend(last.filter(|last| last.kind() == InodeKind::Directory).map(|dir| dir.inode_id));
        if live.iter().any(|id| is_read_only(*id)) {
            bail!(Usage(format!("give the path in the live tree, without {DIRECTORY}/NAME")));
        }
        let mut sources = BTreeMap::new();
        for snapshot in client.snapshots(who, None, false).await?.into_iter().filter(|one| !one.is_deleted) {
            let (depth, recorded) =
                (live.iter().rposition(|id| *id == snapshot.inode_id), recorded_path(&snapshot));
            let (mut starts, recorded) = (Vec::from_iter(depth), components(&recorded));
            if depth != Some(recorded.len()) && path.starts_with(&recorded) && is_own(fs, &snapshot).await {
                starts.push(recorded.len());
            }
            let starts = starts.into_iter().map(|depth| (snapshot.root, depth)).collect();
            sources.insert(snapshot.id, Source { snapshot, is_live: depth.is_some(), starts });
        }
        // A directory may have had another path in the snapshot, and an access key does not reach the directories above its own.
        for (depth, dir) in live.iter().enumerate().rev() {
            let containing = match client.snapshots(who, Some(*dir), false).await {
                Err(error) if is_denied(&error) => break,
                containing => containing?,
            };
            for snapshot in containing {
                let start = (in_snapshot_of(snapshot.root, *dir), depth);
                let source = sources.entry(snapshot.id).or_insert(Source {
                    snapshot,
                    is_live: true,
                    starts: Vec::new(),
                });
                source.is_live = true;
                if !source.starts.contains(&start) {
                    source.starts.push(start);
                }
            }
        }
        sources.retain(|_, source| !source.starts.is_empty());
        Ok(Self { fs, path, sources })
    }

    pub(super) fn candidates(&self) -> Candidates<'_> {
        Candidates {
            snapshots: self.sources.values().map(|source| (&source.snapshot, source.is_live)).collect(),
        }
    }

    /// The inodes of the path's last components in the snapshot. Empty: the snapshot lacks the path.
    pub(super) async fn resolve(&self, snapshot: &Snapshot) -> Result<Vec<Inode>, FsError> {
        for start in self.sources.get(&snapshot.id).iter().flat_map(|source| &source.starts) {
            if let Some(trail) = optional(self.walk(*start).await)? {
                return Ok(trail);
            }
        }
        Ok(Vec::new())
    }

    async fn walk(&self, (mut dir, depth): (u64, usize)) -> Result<Vec<Inode>, FsError> {
        let (client, who) = (self.fs.client(), self.fs.credentials());
        let mut trail = vec![client.getattr(dir).await?];
        for name in &self.path[depth..] {
            let inode = client.lookup(who, dir, name.as_bytes()).await?;
            dir = inode.inode_id;
            trail.push(inode);
        }
        Ok(trail)
    }
}

/// The attributes of a directory do not show changes further down, so each snapshot of it counts as a version.
fn is_same_version(a: &Inode, b: &Inode) -> bool {
    let version = |inode: &Inode| (live_inode(inode.inode_id), inode.ctime, inode.mtime, inode.length);
    a.kind() != InodeKind::Directory && version(a) == version(b)
}

fn names_text(names: &[String]) -> String {
    match names {
        [first, .., last] if names.len() > MAX_SHOWN_NAMES => {
            format!("{first}, {} more, {last}", names.len() - 2)
        }
        _ => names.join(", "),
    }
}

pub(super) async fn run(fs: &Vfs, path: &str, global: &Global) -> Result<()> {
    let history = History::of(fs, path).await?;
    let (candidates, mut versions, mut denied) =
        (history.candidates(), Vec::<(Inode, Vec<String>)>::new(), 0);
    for (snapshot, _) in &candidates.snapshots {
        let inode = match history.resolve(snapshot).await {
            Err(error) if is_denied(&error) => {
                denied += 1;
                continue;
            }
            trail => trail?.pop(),
        };
        let (Some(inode), name) = (inode, candidates.label(snapshot)) else { continue };
        match versions.iter_mut().find(|(known, _)| is_same_version(known, &inode)) {
            Some((_, names)) => names.push(name),
            None => versions.push((inode, vec![name])),
        }
    }
    if denied > 0 {
        eprintln!("skipped {}: permission denied", firefly_console::plural(denied, "snapshot"));
    }
    let live = optional(fs.client().resolve(fs.credentials(), path.as_bytes(), false).await)?;
    if versions.is_empty() && live.is_none() {
        bail!(
            "{path} does not exist, and no snapshot has it: see `ff fs snapshot list` and `ff fs trash ls`"
        );
    }
    let is_current = |inode: &Inode| live.as_ref().is_some_and(|live| is_same_version(live, inode));
    if global.json {
        let entry = |(inode, names): &(Inode, Vec<String>)| {
            json!({
                "kind": kind_name(inode.kind()), "length": inode.length, "modified": time_text(inode.mtime),
                "uid": inode.uid, "current": is_current(inode), "snapshots": names,
            })
        };
        return print(&versions.iter().map(entry).collect());
    }
    if versions.is_empty() {
        println!("no snapshot has {path}");
        return Ok(());
    }
    let mut out = table(&["MODIFIED", "SIZE", "CURRENT", "SNAPSHOTS"]);
    for (inode, names) in &versions {
        out.add_row([
            time_text(inode.mtime),
            if inode.kind() == InodeKind::File {
                ByteSize(inode.length).to_string()
            } else {
                kind_name(inode.kind()).into()
            },
            if is_current(inode) { "yes" } else { "" }.into(),
            names_text(names),
        ]);
    }
    println!("{out}");
    Ok(())
}
