//! `ff fs remount`, `umount` and `stats`.

use super::print;
use anyhow::{Context as _, Result, bail, ensure};
use firefly_console::table::table;
use firefly_context::{Global, StateDir};
use firefly_types::ByteSize;
use fs3_mount::remount::{self, Takeover};
use fs3_mount::{MountEntry, MountStats, Waiting, place, state_and_program, users};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

pub(super) fn remount(only: Option<&Path>, anew: bool, global: &Global) -> Result<()> {
    let (state, ff) = state_and_program(global)?;
    let mut done = Vec::new();
    for dir in my_mounts(only, global)? {
        let shown = dir.display();
        let Some(before) = fs3_mount::mount_process(&StateDir::at(&state), &dir)? else {
            bail!(
                "cannot remount {shown}: its process is dead. When no application \
                 uses it, run `ff fs umount {shown}` and `ff fs mount {shown}`"
            );
        };
        let in_use = users::users(&dir);
        let (said, why, staying) = match remount::replace(&ff, &state, &before, anew)? {
            Takeover::HandedOver => ("was handed over to a new process".to_owned(), None, Vec::new()),
            Takeover::NewMount(why) => (format!("was replaced by a new mount ({why})"), Some(why), in_use),
        };
        if !global.json && staying.is_empty() {
            println!("{shown} {said}");
        } else if !global.json {
            println!("{shown} {said}; the old mount is still used by {}", users::named(&staying));
        }
        done.push(json!({ "mounted": dir, "users": staying, "handed_over": why.is_none(), "why_anew": why }));
    }
    if global.json {
        return print(&json!(done));
    }
    if done.is_empty() {
        println!("{NO_MOUNT}");
    }
    Ok(())
}

const NO_MOUNT: &str = "this cluster is not mounted on this machine; mount it with `ff fs mount DIR`";

pub(super) fn umount(dir: &Path, global: &Global) -> Result<()> {
    let dir = place(dir)?;
    if !fs3_mount::mounts()?.iter().any(|m| m.mountpoint == dir) {
        bail!("{} is not an fs3 mount: `ff fs stats` lists the mounts", dir.display());
    }
    let committed = fs3_mount::commit(&dir);
    let in_use = fs3_mount::unmount(&dir)?;
    if global.json {
        print(&json!({ "unmounted": dir, "users": in_use }))?;
    } else if !in_use.is_empty() {
        println!(
            "unmounted, but still used by {}: the mount exits when they close their files",
            users::named(&in_use)
        );
    }
    committed.with_context(|| format!("{} was unmounted, but not all its changes are durable", dir.display()))
}

/// The mounts of this cluster on this machine.
pub(super) fn my_mounts(only: Option<&Path>, global: &Global) -> Result<Vec<PathBuf>> {
    let context = global.open()?;
    let source = context.cluster.mount_source();
    // Parts of a mount that lie elsewhere, in pods for instance, are no mounts of their own.
    let is_own = |entry: &MountEntry| entry.source == source && entry.root == Path::new("/");
    let mut dirs: Vec<PathBuf> =
        fs3_mount::mounts()?.into_iter().filter(is_own).map(|m| m.mountpoint).collect();
    if let Some(only) = only {
        let only = place(only)?;
        dirs.retain(|dir| *dir == only);
        if dirs.is_empty() {
            bail!("{} is not a mount of this cluster", only.display());
        }
    }
    Ok(dirs)
}

pub(super) fn stats(only: Option<&Path>, global: &Global) -> Result<()> {
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for dir in my_mounts(only, global)? {
        match fs3_mount::stats(&dir) {
            Ok(stats) => found.push((dir, stats)),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    // A dead or hung mount does not hide the others.
    if errors.is_empty() || !found.is_empty() {
        print_stats(found, global)?;
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

fn print_stats(found: Vec<(PathBuf, MountStats)>, global: &Global) -> Result<()> {
    if global.json {
        let all: Vec<Value> = found.iter().map(|(dir, s)| json!({ "mountpoint": dir, "stats": s })).collect();
        return print(&json!(all));
    }
    if found.is_empty() {
        println!("{NO_MOUNT}");
        return Ok(());
    }
    let mut out = table(&["MOUNT", "FETCHED", "DELIVERED", "WRITTEN", "RETRIES", "LONGEST PAUSE"]);
    for (dir, s) in &found {
        let reads = s.operations.iter().filter(|it| matches!(&*it.operation, "read" | "ring_read"));
        out.add_row([
            dir.display().to_string(),
            ByteSize(s.bytes_read).to_string(),
            ByteSize(reads.map(|it| it.sent).sum()).to_string(),
            ByteSize(s.bytes_written).to_string(),
            s.retries.to_string(),
            format!("{} ms", s.longest_pause_ms),
        ]);
    }
    println!("{out}");
    for (dir, stats) in found {
        if let Some(Waiting { seconds, reason }) = stats.waiting {
            println!("{} has waited {seconds} s for the cluster: {reason}", dir.display());
        }
    }
    Ok(())
}
