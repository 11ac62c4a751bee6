//! `ff fs mount`, `remount`, `umount` and `stats`.

use super::{connect, print};
use crate::context::Global;
use crate::endpoint::{self, Endpoint};
use crate::local::LocalCluster;
use crate::mount::{self, How, MountEntry, MountProcess, Recorded, place};
use crate::remount::{self, Way};
use crate::table::table;
use crate::users;
use anyhow::{Context as _, Result, bail};
use firefly_types::ByteSize;
use fs3_client::Fs3;
use fs3_fuse::{MountOptions, Mounted, TakeOverError};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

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

pub(super) fn remount(only: Option<&Path>, anew: bool, global: &Global) -> Result<()> {
    let (state, ff) = state_and_program(global)?;
    let mut done = Vec::new();
    for dir in my_mounts(only, global)? {
        let shown = dir.display();
        // The first release's process would take the new mount away when it ends.
        let Some(before) = LocalCluster::at(&state).mount_process(&dir)? else {
            bail!(
                "the process of {shown} is dead or of the first release: when no program uses it any more, \
                 `ff fs umount {shown}` and `ff fs mount {shown}`"
            );
        };
        let in_use = users::users(&dir);
        let (said, why, staying) = match remount::replace(&ff, &state, &before, anew)? {
            Way::HandedOver => ("is handed over to a new process".to_owned(), None, Vec::new()),
            Way::Anew(why) => (format!("is mounted anew, since {why}"), Some(why), in_use),
        };
        if !global.json && staying.is_empty() {
            println!("{shown} {said}");
        } else if !global.json {
            println!("{shown} {said}; the mount before goes on for {}", users::named(&staying));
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

const NO_MOUNT: &str = "no mount of this cluster on this machine; `ff fs mount DIR` makes one";

/// How long a mount that is asked to end tries to publish what programs wrote.
const PUBLISHING: Duration = Duration::from_secs(30);

/// A mount that this process has begun to serve.
struct Serving {
    mounted: Mounted,
    way: Way,
    endpoint: Endpoint,
    _recorded: Recorded,
    /// SIGTERM and SIGINT.
    signals: [Signal; 2],
}

async fn begin_mount(dir: &Path, how: How, global: &Global) -> Result<Serving> {
    crate::serve::raise_descriptor_limit();
    let (context, fs) = connect(global, &format!("mount {}", dir.display())).await?;
    let source = context.cluster.mount_source();
    let How { read_only, no_exec, relatime, no_io_uring, replace: replaces, take_over } = how;
    let io_uring = !no_io_uring;
    let options =
        MountOptions { source, read_only, no_exec, relatime, io_uring, replaces, ..Default::default() };
    let signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    mount::make_folder(dir)?;
    // Before the other process ends, so that `ff down` finds one of the two at any moment.
    let early = take_over.then(|| Recorded::new(&context.state, dir)).transpose()?;
    let taken = match take_over {
        true => fs3_fuse::take_over(&fs, dir, options.clone()).await,
        false => Err(TakeOverError::Impossible("that was asked for".into())),
    };
    let (mounted, way) = match taken {
        Ok(mounted) => {
            // The mount has brought its own client, and this one has nothing to publish.
            let _ = tokio::time::timeout(PUBLISHING, fs.shutdown()).await;
            (mounted, Way::HandedOver)
        }
        Err(TakeOverError::Impossible(why)) => (mount_anew(fs, dir, options)?, Way::Anew(why)),
        Err(error) => bail!("{error}; `ff fs remount --anew` puts a new mount in its place"),
    };
    let told_in = endpoint::file_of_mount(&context.state);
    let endpoint = Endpoint::open(&context.cluster.metrics, Some(told_in)).await?;
    endpoint.has_begun();
    let _recorded = early.map_or_else(|| Recorded::new(&context.state, dir), Ok)?;
    Ok(Serving { mounted, way, endpoint, _recorded, signals })
}

fn mount_anew(fs: Arc<Fs3>, dir: &Path, options: MountOptions) -> Result<Mounted> {
    match fs3_fuse::mount(fs.clone(), dir, options.clone()) {
        // What a killed process has left. Nobody can use it, and nobody may be there to unmount it.
        Err(fs3_fuse::MountError::Dead(_)) => {
            mount::unmount(dir)?;
            Ok(fs3_fuse::mount(fs, dir, options)?)
        }
        mounted => Ok(mounted?),
    }
}

pub(super) async fn serve_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
    let dir = place(dir)?;
    let serving = begin_mount(&dir, how, global).await;
    if how.replace {
        remount::tell(serving.as_ref().map(|serving| &serving.way));
    }
    let Serving { mut mounted, endpoint, _recorded, signals: [mut terminate, mut interrupt], .. } = serving?;
    let mut asked = async || tokio::select! { _ = terminate.recv() => (), _ = interrupt.recv() => () };
    let is_handed_over = tokio::select! { () = asked() => false, is_so = mounted.handed_over() => is_so };
    endpoint.ends();
    if is_handed_over {
        return Ok(());
    }
    let fs = mounted.fs();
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
