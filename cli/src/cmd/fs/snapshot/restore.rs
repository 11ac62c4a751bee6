//! `ff fs snapshot restore`. No step replaces or removes an existing entry.

use super::cause;
use super::names::{absolute, components, directory, optional};
use super::versions::History;
use crate::cmd::fs::say;
use anyhow::{Context as _, Result, bail};
use firefly_console::plural;
use firefly_context::Global;
use firefly_types::ByteSize;
use fs3_client::snapshot::is_read_only;
use fs3_client::{Cloned, Inode, NAME_MAX};
use fs3_vfs::{Replace, Vfs};
use serde_json::json;

async fn existing(fs: &Vfs, path: &str) -> Result<Option<Inode>> {
    optional(fs.client().resolve(fs.credentials(), path.as_bytes(), false).await).map_err(cause)
}

/// A path beside `path` that ends in the suffix, and in a number if that is taken.
async fn free_path(fs: &Vfs, path: &[&str], suffix: &str) -> Result<String> {
    let Some((name, parents)) = path.split_last() else {
        bail!("the root has no parent directory: use --to PATH")
    };
    for nth in 1.. {
        let suffix = if nth == 1 { format!(".{suffix}") } else { format!(".{suffix}.{nth}") };
        let name =
            format!("{}{suffix}", &name[..name.floor_char_boundary(NAME_MAX.saturating_sub(suffix.len()))]);
        let free = absolute(&[parents, &[&name]].concat());
        if existing(fs, &free).await?.is_none() {
            return Ok(free);
        }
    }
    unreachable!("a directory has a limited number of entries")
}

/// Creates the missing parents of `path`, so that a private file stays private. Those in `originals`, which are the
/// innermost ones, get their former owners and permissions. The others get mode 0700 and the owner of `top`, the outermost
/// entry that the snapshot has. Returns the first of those.
async fn create_parents(fs: &Vfs, path: &[&str], originals: &[Inode], top: &Inode) -> Result<Option<String>> {
    let known = path.len().saturating_sub(originals.len());
    let above = absolute(&path[..known.saturating_sub(1)]);
    let created =
        fs.client().create_private_dirs(fs.credentials(), above.as_bytes(), (top.uid, top.gid)).await;
    let (_, private) =
        created.map_err(cause).with_context(|| format!("cannot create the directory {above}"))?;
    for (depth, original) in (known..).zip(originals) {
        let dir = absolute(&path[..depth]);
        if directory(fs, &dir).await?.is_some() {
            continue;
        }
        let entry = (fs.locate(dir.as_ref()).await?.0, path[depth - 1]);
        let created = fs.client().clone_inode(fs.credentials(), original.inode_id, entry).await;
        created.map_err(cause).with_context(|| format!("cannot create the directory {dir}"))?;
    }
    Ok(private.map(|path| String::from_utf8_lossy(path).into_owned()))
}

async fn clone(fs: &Vfs, original: &Inode, to: &str) -> Result<Cloned> {
    let located = fs.client().locate(fs.credentials(), to.as_bytes()).await;
    let (parent, name) = located.map_err(cause).with_context(|| format!("cannot create {to}"))?;
    let name = str::from_utf8(name)?;
    if is_read_only(parent.inode_id) {
        bail!("{to} is in a snapshot: choose a path in the live tree");
    }
    let cloned = fs.client().clone_to(fs.credentials(), original, (parent.inode_id, name)).await;
    cloned.map_err(cause).with_context(|| format!("cannot create {to}"))
}

/// Moves `restored` to `path`, and returns the new path of what was there.
async fn swap(fs: &Vfs, path: &str, restored: &str) -> Result<String> {
    let kept = free_path(fs, &components(path), "before-restore").await?;
    fs.rename(path, &kept, Replace::No).await.with_context(|| format!("the restored copy is {restored}"))?;
    let moved = fs.rename(restored, path, Replace::No).await;
    moved.with_context(|| format!("the restored copy is {restored}, and the former {path} is {kept}"))?;
    Ok(kept)
}

pub(super) async fn run(
    fs: &Vfs,
    (path, name): (&str, &str),
    to: Option<&str>,
    in_place: bool,
    global: &Global,
) -> Result<()> {
    let history = History::of(fs, path).await?;
    let Some(snapshot) = history.candidates().select(name)? else {
        bail!("no snapshot of this name covers the path: see `ff fs snapshot versions {path}`");
    };
    let mut parents = history.resolve(snapshot).await.map_err(cause)?;
    let Some(original) = parents.pop() else {
        bail!("the snapshot does not have this path: see `ff fs snapshot versions {path}`");
    };
    let (path, present) = (absolute(&history.path), existing(fs, path).await?);
    let mut private_parent = None;
    let mut destination = match (to, &present) {
        (Some(to), _) if existing(fs, to).await?.is_some() => {
            bail!("{to} already exists: choose another path")
        }
        (Some(to), _) => to.to_owned(),
        (None, Some(_)) => free_path(fs, &history.path, &format!("restored-{}", snapshot.name)).await?,
        (None, None) => {
            let top = parents.first().unwrap_or(&original);
            private_parent = create_parents(fs, &history.path, &parents, top).await?;
            path.clone()
        }
    };
    let Cloned { names, bytes } = clone(fs, &original, &destination).await?;
    let mut kept = None;
    if in_place && present.is_some() {
        kept = Some(swap(fs, &path, &destination).await?);
        destination = path;
    }
    let output = json!({ "path": destination, "kept": kept, "names": names, "bytes": bytes });
    say(global, &output, || {
        let mut text = format!("restored {destination}: {}, {}", plural(names, "entry"), ByteSize(bytes));
        if let Some(parent) = &private_parent {
            text += &format!("\ncreated {parent} with mode 0700; use chmod to share it");
        }
        if let (Some(kept), Some(present)) = (&kept, present) {
            text += &format!("\nthe former {destination} is now {kept}");
            if present.kind() == fs3_client::InodeKind::Directory {
                text += "; its own snapshots, schedules, quotas and access keys moved with it";
                if !snapshot.exclude.is_empty() {
                    text += &format!(
                        "\nthe snapshot excludes {}: such directories stay in {kept}, so move them back before \
                         you delete it",
                        snapshot.exclude.join(", ")
                    );
                }
            }
        }
        text
    })
}
