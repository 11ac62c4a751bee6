//! The process that serves a mount: startup, handover and shutdown.

use crate::mount::{self, How, MountProcess, Recorded, place};
use crate::remount::{self, Way};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, Global, StateDir};
use firefly_endpoint::Endpoint;
use fs3_client::{ClientOptions, Fs3};
use fs3_fuse::{MountOptions, Mounted, TakeOverError};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub async fn connect(global: &Global, purpose: &str) -> Result<(Context, Arc<Fs3>)> {
    let context = global.open()?;
    context.open_network()?;
    // A client waits for its cluster for longer than a person does.
    context.manager_link().await?;
    let identity = context.identity(&format!("ff fs {purpose}"))?;
    let fs = Fs3::connect(ClientOptions::new(context.cluster.manager.clone(), identity)).await?;
    Ok((context, fs))
}

/// The state folder, and the program that serves new mounts. An error unless this process may mount.
pub fn state_and_program(global: &Global) -> Result<(PathBuf, PathBuf)> {
    let context = global.open()?;
    if !rustix::process::geteuid().is_root() {
        bail!(fs3_fuse::MountError::NotRoot);
    }
    Ok((context.state, std::env::current_exe().context("cannot locate the ff executable")?))
}

pub fn start_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
    let (state, ff) = state_and_program(global)?;
    let dir = place(dir)?;
    // One whose process was killed is mounted anew.
    if mount::is_mounted(&StateDir::at(&state), &dir)? {
        bail!("{} is already mounted: unmount it first with `ff fs umount {}`", dir.display(), dir.display());
    }
    MountProcess::start_as(&ff, &state, &dir, how)?.leave_running();
    if global.json {
        println!("{:#}", json!({ "mounted": dir }));
        return Ok(());
    }
    println!("mounted on {}; unmount with `ff fs umount {}`", dir.display(), dir.display());
    Ok(())
}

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
    firefly_context::process::raise_descriptor_limit();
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
        false => Err(TakeOverError::Impossible("no handover was requested".into())),
    };
    let (mounted, way) = match taken {
        Ok(mounted) => {
            // The mount has brought its own client, and this one has nothing to publish.
            let _ = tokio::time::timeout(PUBLISHING, fs.shutdown()).await;
            (mounted, Way::HandedOver)
        }
        Err(TakeOverError::Impossible(why)) => (mount_anew(fs, dir, options)?, Way::Anew(why)),
        Err(error) => bail!("{error}; replace the mount with `ff fs remount --no-handover`"),
    };
    let told_in = StateDir::at(&context.state).metrics_of(&format!("mount-{}", std::process::id()));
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

pub async fn serve_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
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
        ended.with_context(|| format!("cannot unmount {}", dir.display()))?;
        published
            .context("cannot flush the last writes: the cluster is not responding")?
            .context("cannot flush the last writes")
    };
    tokio::select! {
        result = end => result,
        () = asked() => bail!("interrupted while unmounting: the last writes may not have been flushed"),
    }
}
