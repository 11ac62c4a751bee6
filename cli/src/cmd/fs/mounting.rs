//! `ff fs mount`, `remount`, `umount` and `stats`.

use super::super::status::table;
use super::{connect, print};
use crate::context::Global;
use crate::endpoint::{self, Endpoint};
use crate::local::LocalCluster;
use crate::mount::{self, How, MountEntry, MountProcess, place};
use crate::users;
use anyhow::{Context as _, Result, bail};
use firefly_types::ByteSize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The state folder, and the program that serves new mounts. An error unless this process may mount.
fn state_and_program(global: &Global) -> Result<(PathBuf, PathBuf)> {
    let context = global.open()?;
    if !rustix::process::geteuid().is_root() {
        bail!(fs3_fuse::MountError::NotRoot);
    }
    Ok((context.state, std::env::current_exe().context("cannot find this program's own file")?))
}

pub(super) fn start_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
    let (state, ff) = state_and_program(global)?;
    let dir = place(dir)?;
    // One whose process was killed is mounted anew.
    if LocalCluster::at(&state).is_mounted(&dir)? {
        bail!("{} is mounted already: unmount it first with `ff fs umount {}`", dir.display(), dir.display());
    }
    MountProcess::start_as(&ff, &state, &dir, how)?.leave_running();
    if global.json {
        return print(&json!({ "mounted": dir }));
    }
    println!("mounted on {}; `ff fs umount {}` ends it", dir.display(), dir.display());
    Ok(())
}

pub(super) fn remount(only: Option<&Path>, global: &Global) -> Result<()> {
    let (state, ff) = state_and_program(global)?;
    let mut done = Vec::new();
    for dir in my_mounts(only, global)? {
        let shown = dir.display();
        // The first release's process would take the new mount away when it ends.
        let Some(how) = LocalCluster::at(&state).how_mounted(&dir)? else {
            bail!(
                "the process of {shown} is dead or of the first release: when no program uses it any more, \
                 `ff fs umount {shown}` and `ff fs mount {shown}`"
            );
        };
        let in_use = users::users(&dir);
        MountProcess::start_as(&ff, &state, &dir, How { replace: true, ..how })?.leave_running();
        if !global.json && in_use.is_empty() {
            println!("{shown} is mounted anew");
        } else if !global.json {
            println!("{shown} is mounted anew; the mount before goes on for {}", users::named(&in_use));
        }
        done.push(json!({ "mounted": dir, "users": in_use }));
    }
    if global.json {
        return print(&json!(done));
    }
    if done.is_empty() {
        println!("{NO_MOUNT}");
    }
    Ok(())
}

const NO_MOUNT: &str = "no mount of this cluster on this machine; `ff fs mount DIR` makes one";

/// How long a mount that is asked to end tries to publish what programs wrote.
const PUBLISHING: Duration = Duration::from_secs(30);

pub(super) async fn serve_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let dir = place(dir)?;
    crate::serve::raise_descriptor_limit();
    let (context, fs) = connect(global, &format!("mount {}", dir.display())).await?;
    let source = context.cluster.mount_source();
    let How { read_only, no_exec, relatime, no_io_uring, replace: replaces } = how;
    let io_uring = !no_io_uring;
    let options = fs3_fuse::MountOptions {
        source,
        read_only,
        no_exec,
        relatime,
        io_uring,
        replaces,
        ..Default::default()
    };
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut asked = async || tokio::select! { _ = terminate.recv() => (), _ = interrupt.recv() => () };
    mount::make_folder(&dir)?;
    let mounted = match fs3_fuse::mount(fs.clone(), &dir, options.clone()) {
        // What a killed process has left. Nobody can use it, and nobody may be there to unmount it.
        Err(fs3_fuse::MountError::Dead(_)) => {
            mount::unmount(&dir)?;
            fs3_fuse::mount(fs.clone(), &dir, options)
        }
        mounted => mounted,
    }?;
    let told_in = endpoint::file_of_mount(&context.state);
    let endpoint = Endpoint::open(&context.cluster.metrics, Some(told_in)).await?;
    endpoint.has_begun();
    let _recorded = mount::Recorded::new(&context.state, &dir)?;
    // umount(8) ends the mount from outside and tells nobody.
    let ended = async {
        while !mounted.ended() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! { () = asked() => (), () = ended => () }
    endpoint.ends();
    let end = async {
        let ended = tokio::task::spawn_blocking(move || mounted.unmount()).await?;
        let published = tokio::time::timeout(PUBLISHING, fs.shutdown()).await;
        ended.with_context(|| format!("unmounting {}", dir.display()))?;
        published
            .context("the cluster does not answer, and what was written last is not published")?
            .context("what was written last is not published")
    };
    tokio::select! {
        result = end => result,
        () = asked() => bail!("ended at once, and what was written last may not be published"),
    }
}

pub(super) fn umount(dir: &Path, global: &Global) -> Result<()> {
    let dir = place(dir)?;
    if !mount::mounts()?.iter().any(|m| m.mountpoint == dir) {
        bail!("{} is not a mount of fs3: `ff fs stats` lists them", dir.display());
    }
    let in_use = mount::unmount(&dir)?;
    if global.json {
        return print(&json!({ "unmounted": dir, "users": in_use }));
    }
    if !in_use.is_empty() {
        println!("unmounted, but still used by {}: they keep it until they close it", users::named(&in_use));
    }
    Ok(())
}

/// The mounts of this cluster on this machine.
pub(super) fn my_mounts(only: Option<&Path>, global: &Global) -> Result<Vec<PathBuf>> {
    let context = global.open()?;
    let source = context.cluster.mount_source();
    // Parts of a mount that lie elsewhere, in pods for instance, are no mounts of their own.
    let is_own = |entry: &MountEntry| entry.source == source && entry.root == Path::new("/");
    let mut dirs: Vec<PathBuf> = mount::mounts()?.into_iter().filter(is_own).map(|m| m.mountpoint).collect();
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
    let mut found = Vec::new();
    for dir in my_mounts(only, global)? {
        let stats = mount::stats(&dir)?;
        found.push((dir, stats));
    }
    if global.json {
        let all: Vec<Value> = found.iter().map(|(dir, s)| json!({ "mountpoint": dir, "stats": s })).collect();
        return print(&json!(all));
    }
    if found.is_empty() {
        println!("{NO_MOUNT}");
        return Ok(());
    }
    let mut out = table(&["MOUNT", "READ", "WRITTEN", "RETRIES", "LONGEST PAUSE", "REQUESTS BY"]);
    for (dir, s) in found {
        out.add_row([
            dir.display().to_string(),
            ByteSize(s.bytes_read).to_string(),
            ByteSize(s.bytes_written).to_string(),
            s.retries.to_string(),
            format!("{} ms", s.longest_pause_ms),
            if s.io_uring { "io_uring" } else { "/dev/fuse" }.to_owned(),
        ]);
    }
    println!("{out}");
    Ok(())
}
