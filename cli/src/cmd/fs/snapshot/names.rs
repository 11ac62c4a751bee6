//! The search for snapshots by path and name.
//!
//! A snapshot belongs to its directory, wherever that is moved. It is also found under the path that the directory had when
//! the snapshot was taken, because the directory may be deleted.

use anyhow::{Result, bail};
use firefly_types::ErrorKind;
use fs3_client::snapshot::slot;
use fs3_client::{FsError, Inode, Snapshot};
use fs3_vfs::Vfs;
use std::cmp::Reverse;

pub(super) fn components(path: &str) -> Vec<&str> {
    path.split('/').filter(|name| !matches!(*name, "" | ".")).collect()
}

pub(super) fn absolute(components: &[&str]) -> String {
    format!("/{}", components.join("/"))
}

/// The directory's path when the snapshot was taken.
pub(super) fn recorded_path(snapshot: &Snapshot) -> String {
    String::from_utf8_lossy(&snapshot.path).into_owned()
}

/// Turns the absence of a path into `None`.
pub(crate) fn optional<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn is_denied(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::PermissionDenied)
}

/// The live directory at a path, if there is one.
pub(super) async fn directory(fs: &Vfs, path: &str) -> Result<Option<Inode>> {
    let found = optional(fs.client().resolve_directory(fs.credentials(), path.as_bytes()).await);
    found.map_err(|error| super::cause(error).context(format!("cannot look up {path}")))
}

/// Whether the user may read the snapshot by its recorded path. The parent directories that kept others out may be gone.
pub(super) async fn is_own(fs: &Vfs, snapshot: &Snapshot) -> bool {
    let uid = fs.credentials().uid;
    [0, snapshot.uid].contains(&uid)
        || fs.client().getattr(snapshot.root).await.is_ok_and(|dir| dir.uid == uid)
}

/// A name that no other snapshot has, as in a `.snapshots` directory.
fn unique_name(snapshot: &Snapshot) -> String {
    format!("{}@{}", snapshot.name, slot(snapshot.root).unwrap_or_default())
}

/// Snapshots that one path leads to.
#[derive(Default)]
pub(super) struct Candidates<'a> {
    /// Each with whether the path leads to it in the live tree, and not only as its recorded path.
    pub(super) snapshots: Vec<(&'a Snapshot, bool)>,
}

impl<'a> Candidates<'a> {
    /// The snapshots that `name` selects. Among those of one name, that of the innermost live directory wins.
    fn matching(&self, name: &str) -> Vec<&'a Snapshot> {
        let rank = |(snapshot, is_live): &(&Snapshot, bool)| (!is_live, Reverse(snapshot.path.len()));
        let named = self.snapshots.iter().filter(|(one, _)| one.name == name || unique_name(one) == name);
        let best = named.clone().map(rank).min();
        named.filter(|one| Some(rank(one)) == best).map(|(snapshot, _)| *snapshot).collect()
    }

    /// `None`: no snapshot has the name.
    pub(super) fn select(&self, name: &str) -> Result<Option<&'a Snapshot>> {
        let matching = self.matching(name);
        if matching.len() > 1 {
            let names: Vec<String> = matching.into_iter().map(unique_name).collect();
            bail!(
                "several snapshots are named {name:?}: give one of {}, which are sorted by age",
                names.join(", ")
            );
        }
        Ok(matching.first().copied())
    }

    /// The shortest name that selects the snapshot.
    pub(super) fn label(&self, snapshot: &Snapshot) -> String {
        match self.matching(&snapshot.name)[..] {
            [only] if only.id == snapshot.id => snapshot.name.clone(),
            _ => unique_name(snapshot),
        }
    }
}

/// The snapshot with this name that was taken of `dir`.
pub(super) async fn find(fs: &Vfs, dir: &str, name: &str) -> Result<Snapshot> {
    let (client, who) = (fs.client(), fs.credentials());
    let (live, path) = (directory(fs, dir).await?.map(|dir| dir.inode_id), absolute(&components(dir)));
    let (all, mut candidates) = (client.snapshots(who, None, false).await?, Candidates::default());
    for snapshot in all.iter().filter(|snapshot| !snapshot.is_deleted) {
        let is_live = Some(snapshot.inode_id) == live;
        if is_live || (recorded_path(snapshot) == path && is_own(fs, snapshot).await) {
            candidates.snapshots.push((snapshot, is_live));
        }
    }
    if let Some(snapshot) = candidates.select(name)? {
        return Ok(snapshot.clone());
    }
    let outer = if live.is_some() { client.snapshots(who, live, false).await? } else { Vec::new() };
    match outer.iter().find(|snapshot| snapshot.name == name).map(recorded_path) {
        Some(root) => bail!("snapshot {name:?} was taken of {root}, not of {dir}: give that directory"),
        None => bail!("{dir} has no snapshot named {name:?}: see `ff fs snapshot list`"),
    }
}

/// The unique names of the other snapshots that have the name of `of`, and were taken at the path `dir`.
pub(super) async fn namesakes(fs: &Vfs, dir: &str, of: &Snapshot) -> Result<Vec<String>> {
    let (path, mut names) = (absolute(&components(dir)), Vec::new());
    for other in fs.client().snapshots(fs.credentials(), None, false).await? {
        let is_namesake = other.id != of.id && other.name == of.name && recorded_path(&other) == path;
        if is_namesake && !other.is_deleted && is_own(fs, &other).await {
            names.push(unique_name(&other));
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_the_innermost_live_directory_and_never_guesses() {
        let snapshot = |id: u64, path: &str| Snapshot {
            id,
            name: "s".into(),
            path: path.into(),
            root: 1 << 63 | id << 50,
            ..Snapshot::default()
        };
        let [outer, inner, deleted, older] =
            [(1, "/a"), (2, "/a/b"), (3, "/a/b"), (4, "/a/b")].map(|(id, path)| snapshot(id, path));
        let all = Candidates { snapshots: vec![(&outer, true), (&inner, true), (&deleted, false)] };
        let selected = |name| all.select(name).unwrap().map(|snapshot| snapshot.id);
        assert_eq!(["s", "s@1", "s@3", "t"].map(selected), [Some(2), Some(1), Some(3), None]);
        assert_eq!([&outer, &inner].map(|snapshot| all.label(snapshot)), ["s@1", "s"]);
        let former = Candidates { snapshots: vec![(&deleted, false), (&older, false)] };
        assert!(former.select("s").unwrap_err().to_string().contains("s@3, s@4"));
    }
}
