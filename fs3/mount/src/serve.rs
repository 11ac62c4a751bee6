//! The process that serves a mount: startup, handover and shutdown.

use crate::fencing::MachineAttempts;
use crate::mount::{self, How, MountProcess, Recorded, place};
use crate::owner::{owner, sudo_user};
use crate::remount::{self, Takeover};
use crate::watchdog::{Watchdog, is_dead, set_process_name};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, Global, StateDir};
use firefly_endpoint::Endpoint;
use fs3_client::fencing::{self, LocalAttempts};
use fs3_client::{ClientOptions, Fs3};
use fs3_fuse::{MountOptions, Mounted, TakeOverError};
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The state directory and the path of `ff`. Fails unless this process may mount.
pub fn state_and_program(global: &Global) -> Result<(PathBuf, PathBuf)> {
    let context = global.open()?;
    if !rustix::process::geteuid().is_root() {
        bail!(fs3_fuse::MountError::NotRoot);
    }
    Ok((context.state, std::env::current_exe().context("cannot locate the ff executable")?))
}

/// Mounts `dir` in a background process, and waits until it serves.
pub fn start_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
    let (state, ff) = state_and_program(global)?;
    let dir = place(dir)?;
    // A mount whose process was killed is replaced.
    if mount::is_mounted(&StateDir::at(&state), &dir)? {
        bail!("{} is already mounted: unmount it first with `ff fs umount {}`", dir.display(), dir.display());
    }
    MountProcess::start_as(&ff, &state, &dir, how.with_watchdog())?.leave_running();
    if global.json {
        println!("{:#}", json!({ "mounted": dir }));
        return Ok(());
    }
    println!("mounted on {}; unmount with `ff fs umount {}`", dir.display(), dir.display());
    let context = global.open()?;
    if !how.allow_other && (context.has_token || owner(&context, None).is_some()) {
        println!(
            "the mount acts as one user, so it refuses other local users; see --allow-uid and --allow-other"
        );
    }
    Ok(())
}

/// How long a mount tries to flush dirty data when it is asked to stop.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// A mount that this process serves.
struct Serving {
    mounted: Mounted,
    takeover: Takeover,
    endpoint: Endpoint,
    watchdog: Option<Watchdog>,
    _recorded: Recorded,
    /// SIGTERM and SIGINT.
    signals: [Signal; 2],
}

/// How long a new mount waits for a manager that is busy or restarting. `ff fs mount` waits 30 s for the mount.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(20);

/// An attempt to connect fails sooner than this only if waiting cannot help: the cluster is stopped, or its
/// description is invalid.
const MIN_ATTEMPT_DURATION: Duration = Duration::from_secs(1);

/// Waits for the manager longer than other commands do, because all nodes of a cluster may mount at once.
async fn await_manager(context: &Context) -> Result<()> {
    let deadline = Instant::now() + MANAGER_TIMEOUT;
    loop {
        let attempt = Instant::now();
        match context.manager_link().await {
            Err(error) if attempt.elapsed() >= MIN_ATTEMPT_DURATION && Instant::now() < deadline => {
                tracing::warn!("{error:#}; retrying");
            }
            result => return result.map(drop),
        }
    }
}

/// An agent leaves 1/16 of the memory to all services together.
fn default_metadata_cache_bytes() -> u64 {
    (firefly_types::memory::usable_bytes() / 32).clamp(128 << 20, 2 << 30)
}

async fn begin_mount(dir: &Path, how: How, global: &Global) -> Result<Serving> {
    let is_restart = how.restarts.is_some_and(|count| count > 0);
    if is_restart {
        set_process_name("ff");
    }
    firefly_context::process::protect_from_oom_killer();
    firefly_context::process::release_freed_memory();
    let context = global.open()?.for_files().await?;
    context.open_network()?;
    await_manager(&context).await?;
    let identity = context.identity(&format!("ff fs mount {}", dir.display()))?;
    let fs = Fs3::connect(ClientOptions::new(context.cluster.manager.clone(), identity)).await?;
    let attempts = Arc::<MachineAttempts>::default();
    fencing::guard(&fs, LocalAttempts::Hosted(attempts.clone())).await?;
    let mut job_changes = attempts.changes.lock().await;
    let cache_bytes = how.metadata_cache.map_or_else(default_metadata_cache_bytes, |size| size.0);
    fs.set_metadata_cache_bytes(usize::try_from(cache_bytes).unwrap_or(usize::MAX));
    let source = context.cluster.mount_source();
    let How { read_only, no_exec, relatime, relaxed_close, replace, take_over, .. } = how;
    let dead_mount = if replace { None } else { claim_dead_mount(&context.state, dir)? };
    if is_restart && dead_mount.is_none() {
        bail!("cannot restart the mount on {}: it was unmounted or replaced meanwhile", dir.display());
    }
    let only_user =
        owner(&context, sudo_user()).filter(|_| !how.allow_other).map(|uid| how.allow_uid.unwrap_or(uid));
    if how.allow_uid.is_some() && only_user.is_none() {
        bail!(
            "cannot mount {} for one user: that needs a user's key or token, and with this credential all local users \
             have their own rights; omit the UID",
            dir.display()
        );
    }
    let options = MountOptions {
        only_user,
        source,
        read_only: read_only || fs.grant().is_some_and(|grant| grant.read_only),
        no_exec,
        relatime,
        relaxed_close,
        timeout: how.timeout.map(|seconds| Duration::from_secs(seconds.get().into())),
        replaces: replace || dead_mount.is_some(),
        ..Default::default()
    };
    let signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    mount::make_folder(dir)?;
    // Recorded before the old process exits, so that `ff down` always finds one of the two.
    let early = take_over.then(|| Recorded::new(&context.state, dir)).transpose()?;
    let taken = match take_over {
        true => fs3_fuse::take_over(&fs, dir, options.clone()).await,
        false => Err(TakeOverError::Impossible("no handover was requested".into())),
    };
    let (mounted, takeover) = match taken {
        Ok(mounted) => {
            // The mount came with its own client, so this one has nothing to flush.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, fs.shutdown()).await;
            (mounted, Takeover::HandedOver)
        }
        Err(TakeOverError::Impossible(why)) => (fs3_fuse::mount(fs, dir, options)?, Takeover::NewMount(why)),
        Err(error) => bail!("{error}; replace the mount with `ff fs remount --no-handover`"),
    };
    *job_changes = Some(mounted.job_changes());
    drop(job_changes);
    let discovery_file = StateDir::at(&context.state).metrics_of(&format!("mount-{}", std::process::id()));
    let endpoint = Endpoint::open(&context.cluster.metrics, Some(discovery_file)).await?;
    endpoint.mark_started();
    let watchdog = how.restarts.map(|_| Watchdog::start(&context.state, dir, how)).transpose()?;
    let _recorded = early.map_or_else(|| Recorded::new(&context.state, dir), Ok)?;
    Ok(Serving { mounted, takeover, endpoint, watchdog, _recorded, signals })
}

/// If `dir` has a dead mount, returns a lock that keeps a watchdog and an administrator from both replacing it.
fn claim_dead_mount(state: &Path, dir: &Path) -> Result<Option<File>> {
    if !is_dead(dir) {
        return Ok(None);
    }
    let records = StateDir::at(state).records();
    let lock = || {
        std::fs::create_dir_all(&records)?;
        let file = File::options().create(true).append(true).mode(0o600).open(records.join("mount.lock"))?;
        file.lock().map(|()| file)
    };
    let lock = lock().with_context(|| format!("cannot lock {}", records.display()))?;
    Ok(is_dead(dir).then_some(lock))
}

/// Serves a mount in this process until a signal or a handover ends it.
pub async fn serve_mount(dir: &Path, how: How, global: &Global) -> Result<()> {
    let dir = place(dir)?;
    let serving = begin_mount(&dir, how, global).await;
    if how.replace {
        remount::report(serving.as_ref().map(|serving| &serving.takeover));
    }
    let Serving {
        mut mounted, endpoint, watchdog, _recorded, signals: [mut terminate, mut interrupt], ..
    } = serving?;
    let mut stop_signal = async || tokio::select! { _ = terminate.recv() => (), _ = interrupt.recv() => () };
    let serving = async {
        tokio::select! { () = stop_signal() => false, handed_over = mounted.handed_over() => handed_over }
    };
    let is_handed_over = match watchdog {
        Some(watchdog) => watchdog.guard(serving).await,
        None => serving.await,
    };
    endpoint.close();
    if is_handed_over {
        return Ok(());
    }
    let (fs, job_changes) = (mounted.fs(), mounted.job_changes());
    let end = async {
        let ended = tokio::task::spawn_blocking(move || mounted.unmount()).await?;
        let is_replaced = mount::mounts().is_ok_and(|all| all.iter().any(|other| other.mountpoint == dir));
        let flushed = tokio::time::timeout(FLUSH_TIMEOUT, fs.shutdown()).await;
        job_changes.end(matches!(flushed, Ok(Ok(()))), is_replaced);
        ended.with_context(|| format!("cannot unmount {}", dir.display()))?;
        flushed
            .context("cannot flush the last writes: the cluster is not responding")?
            .context("cannot flush the last writes")
    };
    tokio::select! {
        result = end => result,
        () = stop_signal() => bail!("interrupted while unmounting: the last writes may not have been flushed"),
    }
}
