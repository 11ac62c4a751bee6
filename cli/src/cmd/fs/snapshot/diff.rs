//! `ff fs snapshot diff`.
//!
//! The server reports the entries that differ, and nothing below them. This module pairs removed and added entries of one
//! inode as renames, and compares what is below a renamed directory.

use super::{cause, names};
use crate::cmd::fs::looking::kind_name;
use crate::cmd::fs::print;
use anyhow::Result;
use firefly_context::Global;
use firefly_types::text::visible;
use fs3_client::snapshot::{in_snapshot_of, live_inode};
use fs3_client::{Difference, Entry, Inode, InodeKind, Snapshot};
use fs3_vfs::Vfs;
use serde_json::json;
use std::collections::{BTreeMap, HashMap};

/// The sides of a comparison, as indexes.
const FROM: usize = 0;
const TO: usize = 1;

/// Below the snapshots' directory; empty for the directory itself.
type RelativePath = Vec<u8>;

/// A live inode number and its kind.
type Node = (u64, InodeKind);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Removed,
    Added,
    Renamed { from: RelativePath },
    Modified,
}

fn join(dir: &[u8], name: &[u8]) -> RelativePath {
    if dir.is_empty() { name.to_vec() } else { [dir, b"/", name].concat() }
}

fn node(entry: &Entry) -> Node {
    (live_inode(entry.inode_id), entry.kind())
}

/// A rename sets the change time, so that of a renamed entry says nothing.
fn is_modified(old: &Inode, new: &Inode, is_renamed: bool) -> bool {
    let attributes = |inode: &Inode| (inode.mtime, inode.length, inode.mode, inode.uid, inode.gid);
    attributes(old) != attributes(new) || (!is_renamed && old.ctime != new.ctime)
}

struct Comparison<'a> {
    fs: &'a Vfs,
    snapshots: [&'a Snapshot; 2],
    /// The entries of each side that the other side lacks, and that may be part of a rename.
    unmatched: [BTreeMap<RelativePath, Node>; 2],
    changes: BTreeMap<(RelativePath, Change), InodeKind>,
}

impl Comparison<'_> {
    fn add(&mut self, path: RelativePath, nodes: [Option<Node>; 2]) {
        match nodes {
            [Some(old), Some(new)] if old == new => {
                self.changes.insert((path, Change::Modified), new.1);
            }
            _ => (self.unmatched.iter_mut().zip(nodes))
                .for_each(|(side, node)| side.extend(node.map(|node| (path.clone(), node)))),
        }
    }

    async fn inode(&self, side: usize, id: u64) -> Result<Inode> {
        self.fs.client().getattr(in_snapshot_of(self.snapshots[side].root, id)).await.map_err(cause)
    }

    /// `None`: the user may not list the directory. The server omits its contents too.
    async fn entries(&self, side: usize, id: u64) -> Result<Option<Vec<Entry>>> {
        let id = in_snapshot_of(self.snapshots[side].root, id);
        match self.fs.client().list_inode(self.fs.credentials(), id).await {
            Err(error) if names::is_denied(&error) => Ok(None),
            entries => entries.map(Some).map_err(cause),
        }
    }

    /// Removes the pairs of unmatched entries that have the same inode, and returns them.
    fn take_renames(&mut self) -> Vec<([RelativePath; 2], Node)> {
        let mut removed: HashMap<u64, Vec<RelativePath>> = HashMap::new();
        for (path, (id, _)) in &self.unmatched[FROM] {
            removed.entry(*id).or_default().push(path.clone());
        }
        let pair = |(to, node): (&RelativePath, &Node)| {
            Some(([removed.get_mut(&node.0)?.pop()?, to.clone()], *node))
        };
        let renames: Vec<_> = self.unmatched[TO].iter().filter_map(pair).collect();
        for ([from, to], _) in &renames {
            self.unmatched[FROM].remove(from);
            self.unmatched[TO].remove(to);
        }
        renames
    }

    async fn add_rename(&mut self, paths: [RelativePath; 2], (id, kind): Node) -> Result<()> {
        self.changes.insert((paths[TO].clone(), Change::Renamed { from: paths[FROM].clone() }), kind);
        if is_modified(&self.inode(FROM, id).await?, &self.inode(TO, id).await?, true) {
            self.changes.insert((paths[TO].clone(), Change::Modified), kind);
        }
        let mut dirs = Vec::from_iter((kind == InodeKind::Directory).then_some((paths, id)));
        while let Some((paths, id)) = dirs.pop() {
            let (Some(old), Some(new)) = (self.entries(FROM, id).await?, self.entries(TO, id).await?) else {
                continue;
            };
            let mut by_name: BTreeMap<&[u8], [Option<&Entry>; 2]> = BTreeMap::new();
            for (side, entries) in [(FROM, &old), (TO, &new)] {
                entries.iter().for_each(|entry| by_name.entry(&entry.name).or_default()[side] = Some(entry));
            }
            for (name, entries) in by_name {
                let paths = paths.each_ref().map(|dir| join(dir, name));
                if let [Some(old), Some(new)] = entries
                    && node(old) == node(new)
                {
                    if old
                        .inode
                        .as_ref()
                        .zip(new.inode.as_ref())
                        .is_none_or(|(old, new)| is_modified(old, new, false))
                    {
                        self.changes.insert((paths[TO].clone(), Change::Modified), new.kind());
                    }
                    dirs.extend((new.kind() == InodeKind::Directory).then_some((paths, node(new).0)));
                    continue;
                }
                for (side, path) in paths.into_iter().enumerate() {
                    self.unmatched[side].extend(entries[side].map(|entry| (path, node(entry))));
                }
            }
        }
        Ok(())
    }

    /// Replaces the unmatched directories with their entries. False: there were none.
    async fn expand(&mut self) -> Result<bool> {
        let mut has_expanded = false;
        for (side, change) in [(FROM, Change::Removed), (TO, Change::Added)] {
            let is_directory = |_: &RelativePath, node: &mut Node| node.1 == InodeKind::Directory;
            for (path, (id, kind)) in self.unmatched[side].extract_if(.., is_directory).collect::<Vec<_>>() {
                let entries = self.entries(side, id).await?.unwrap_or_default();
                self.unmatched[side]
                    .extend(entries.iter().map(|entry| (join(&path, &entry.name), node(entry))));
                self.changes.insert((path, change.clone()), kind);
                has_expanded = true;
            }
        }
        Ok(has_expanded)
    }

    async fn finish(mut self, recursive: bool) -> Result<BTreeMap<(RelativePath, Change), InodeKind>> {
        loop {
            let renames = self.take_renames();
            if renames.is_empty() && !(recursive && self.expand().await?) {
                break;
            }
            for (paths, node) in renames {
                self.add_rename(paths, node).await?;
            }
        }
        let [mut removed, added] = self.unmatched;
        for (path, (_, kind)) in added {
            // Many programs save a file by replacing it.
            let is_replaced =
                kind != InodeKind::Directory && removed.get(&path).is_some_and(|old| old.1 == kind);
            if is_replaced {
                removed.remove(&path);
            }
            self.changes.insert((path, if is_replaced { Change::Modified } else { Change::Added }), kind);
        }
        self.changes.extend(removed.into_iter().map(|(path, (_, kind))| ((path, Change::Removed), kind)));
        Ok(self.changes)
    }
}

fn path_text(path: &[u8]) -> String {
    if path.is_empty() { ".".into() } else { String::from_utf8_lossy(path).into_owned() }
}

pub(super) async fn run(
    fs: &Vfs,
    dir: &str,
    [from, to]: [&str; 2],
    recursive: bool,
    global: &Global,
) -> Result<()> {
    let (from, to) = (names::find(fs, dir, from).await?, names::find(fs, dir, to).await?);
    let differences = fs.client().diff_snapshots(fs.credentials(), from.id.min(to.id), from.id.max(to.id));
    let mut comparison =
        Comparison { fs, snapshots: [&from, &to], unmatched: Default::default(), changes: BTreeMap::new() };
    for one @ Difference { old_inode, new_inode, .. } in differences.await.map_err(cause)? {
        let [old, new] = [(old_inode, one.old_kind()), (new_inode, one.new_kind())]
            .map(|node| (node.0 != 0).then_some(node));
        comparison.add(one.path, if from.id <= to.id { [old, new] } else { [new, old] });
    }
    let changes = comparison.finish(recursive).await?;
    if global.json {
        let entry = |((path, change), kind): (&(RelativePath, Change), &InodeKind)| {
            let (change, from) = match change {
                Change::Removed => ("removed", None),
                Change::Added => ("added", None),
                Change::Renamed { from } => ("renamed", Some(path_text(from))),
                Change::Modified => ("modified", None),
            };
            json!({ "change": change, "path": path_text(path), "from": from, "kind": kind_name(*kind) })
        };
        return print(&changes.iter().map(entry).collect());
    }
    for ((path, change), kind) in changes {
        let slash = if kind == InodeKind::Directory { "/" } else { "" };
        let shown = |path: &[u8]| format!("{}{slash}", visible(&path_text(path)));
        match change {
            Change::Removed => println!("D {}", shown(&path)),
            Change::Added => println!("A {}", shown(&path)),
            Change::Renamed { from } => println!("R {} -> {}", shown(&from), shown(&path)),
            Change::Modified => println!("M {}", shown(&path)),
        }
    }
    Ok(())
}
