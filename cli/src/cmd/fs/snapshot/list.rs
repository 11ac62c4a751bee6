//! `ff fs snapshot list`.

use super::names::{absolute, components, directory, is_denied, optional, recorded_path};
use crate::cmd::fs::print;
use crate::date::moment;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::ByteSize;
use fs3_client::snapshot::live_inode;
use fs3_client::{Snapshot, Time};
use fs3_vfs::Vfs;
use serde_json::{Value, json};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

pub(super) fn time_text(time: Option<Time>) -> String {
    moment(time.map_or(0, |time| time.seconds.max(0).unsigned_abs().saturating_mul(1000)))
}

pub(super) fn to_json(snapshot: &Snapshot) -> Value {
    let holds = snapshot.holds.iter().map(|hold| json!({ "name": hold.name, "uid": hold.uid }));
    json!({
        // As text, because it exceeds the integers of JavaScript and jq.
        "id": snapshot.id.to_string(),
        "name": snapshot.name,
        "path": recorded_path(snapshot),
        "created": time_text(snapshot.created),
        "uid": snapshot.uid,
        "exclude": snapshot.exclude,
        "rule": (!snapshot.rule.is_empty()).then_some(&snapshot.rule),
        "protected": snapshot.is_protected,
        "temporary": snapshot.is_temporary,
        "holds": holds.collect::<Value>(),
        "exclusive_bytes": snapshot.exclusive_bytes,
    })
}

/// The path that the snapshot's directory has now. `None`: it was deleted.
async fn current_path(fs: &Vfs, snapshot: &Snapshot) -> Result<Option<String>> {
    let (client, who) = (fs.client(), fs.credentials());
    let found = match optional(client.resolve(who, &snapshot.path, false).await) {
        Ok(Some(dir)) if dir.inode_id == snapshot.inode_id => return Ok(Some(recorded_path(snapshot))),
        Ok(_) => optional(client.path_of(who, snapshot.inode_id).await),
        Err(error) => Err(error),
    };
    match found {
        Err(error) if is_denied(&error) => Ok(Some(recorded_path(snapshot))),
        found => Ok(found?),
    }
}

fn notes(snapshot: &Snapshot, current: Option<&str>) -> String {
    let flags = [
        (snapshot.is_protected, "protected"),
        (snapshot.is_temporary, "temporary"),
        (current.is_none(), "directory deleted"),
    ];
    let flags = flags.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
    let mut notes: Vec<String> = flags.collect();
    notes.extend(snapshot.holds.iter().map(|hold| format!("held by {}", hold.name)));
    if !snapshot.exclude.is_empty() {
        notes.push(format!("excludes {}", snapshot.exclude.join(" ")));
    }
    notes.join(", ")
}

/// The snapshots to list, oldest first, with the current paths of their directories.
async fn select(fs: &Vfs, dir: Option<&str>) -> Result<Vec<(Snapshot, Option<String>)>> {
    let (client, who, top) = (fs.client(), fs.credentials(), components(dir.unwrap_or("/")));
    let live = directory(fs, &absolute(&top)).await?.map(|dir| live_inode(dir.inode_id));
    let mut found: BTreeMap<u64, (Snapshot, bool)> = BTreeMap::new();
    found.extend(client.snapshots(who, None, true).await?.into_iter().map(|one| (one.id, (one, false))));
    if dir.is_some() && live.is_some() {
        for one in client.snapshots(who, live, false).await? {
            found.entry(one.id).or_insert((one, true)).1 = true;
        }
    }
    found.retain(|_, (snapshot, _)| !snapshot.is_deleted);
    let (mut paths, mut selected) = (HashMap::new(), Vec::new());
    for (snapshot, contains_dir) in found.into_values() {
        let current = match paths.entry(snapshot.inode_id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(current_path(fs, &snapshot).await?),
        };
        // A deleted directory may be in the snapshots of its former parents.
        let is_related = |path: &str| {
            let path = components(path);
            path.starts_with(&top) || (live.is_none() && top.starts_with(&path))
        };
        if contains_dir || is_related(&recorded_path(&snapshot)) || current.as_deref().is_some_and(is_related)
        {
            selected.push((snapshot, current.clone()));
        }
    }
    if live.is_none() && selected.is_empty() {
        bail!("cannot list the snapshots of {}: no such directory", absolute(&top));
    }
    Ok(selected)
}

pub(super) async fn run(fs: &Vfs, dir: Option<&str>, global: &Global) -> Result<()> {
    let snapshots = select(fs, dir).await?;
    if global.json {
        let entry = |(snapshot, current): &(Snapshot, Option<String>)| {
            let mut value = to_json(snapshot);
            value["current_path"] = json!(current);
            value
        };
        return print(&snapshots.iter().map(entry).collect());
    }
    if snapshots.is_empty() {
        println!("no snapshots; take one with `ff fs snapshot create {} NAME`", dir.unwrap_or("DIR"));
        return Ok(());
    }
    let mut out = table(&["DIRECTORY", "NAME", "CREATED", "UID", "FREES", "NOTES"]);
    for (snapshot, current) in &snapshots {
        out.add_row([
            current.clone().unwrap_or_else(|| recorded_path(snapshot)),
            snapshot.name.clone(),
            time_text(snapshot.created),
            snapshot.uid.to_string(),
            snapshot.exclusive_bytes.map_or("-".into(), |bytes| ByteSize(bytes).to_string()),
            notes(snapshot, current.as_deref()),
        ]);
    }
    println!("{out}");
    Ok(())
}
