//! The life of a server's disks: each is started, probed, reopened and stopped independently of the others.

use crate::engine::is_full;
use crate::labels::DataDir;
use crate::node::Node;
use crate::server::Server;
use crate::{manager, scrub};
use firefly_control::Link;
use firefly_types::NodeId;
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::clock::unix_ns;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// A file in the data directory that is rewritten to find out whether the disk works.
const PROBE_FILE: &str = "probe";
/// Interval between the probes of a disk whose targets all work.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// Interval between checks of the label, and between the probes of a disk with a target that is offline.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// An idle target gets one tick in this many.
const IDLE_TARGET_TICKS: u32 = 20;

/// One disk of a storage server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    /// Its id in the cluster.
    pub node_id: NodeId,
    /// Holds one directory per target, `t<ID>`.
    pub data_dir: PathBuf,
}

/// What the tasks of every disk need.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) server: Arc<Server>,
    pub(crate) listen: SocketAddr,
    pub(crate) manager: Link,
    /// Stops the whole server.
    pub(crate) stop: CancellationToken,
}

/// A data directory that was opened.
pub(crate) struct Opened {
    /// `None` if the disk was too full for a label.
    pub(crate) label: Option<DataDir>,
    pub(crate) incarnation: u64,
}

pub(crate) fn open(server: &Server, disk: &DiskConfig) -> io::Result<Opened> {
    let label = crate::migrate::label(&disk.data_dir, server.shared.config.identity.cluster, disk.node_id)?;
    Ok(Opened { label, incarnation: next_incarnation(&disk.data_dir)? })
}

/// Runs the disks that `wanted` lists until the server stops. `first` is the first disk, if it is open already.
pub(crate) async fn run_all(
    context: Context,
    mut wanted: watch::Receiver<Vec<DiskConfig>>,
    mut first: Option<Opened>,
) {
    let mut running: BTreeMap<NodeId, (DiskConfig, CancellationToken, JoinHandle<()>)> = BTreeMap::new();
    loop {
        let disks = wanted.borrow_and_update().clone();
        for (disk, stop, _) in
            running.values().filter(|(disk, stop, _)| !disks.contains(disk) && !stop.is_cancelled())
        {
            tracing::info!(node = %disk.node_id, "closing {}: it was removed from the configuration", disk.data_dir.display());
            stop.cancel();
        }
        for disk in disks {
            if running.get(&disk.node_id).is_some_and(|(_, stop, _)| !stop.is_cancelled()) {
                continue;
            }
            let (previous, stop) = (running.remove(&disk.node_id), context.stop.child_token());
            let life = run(context.clone(), disk.clone(), first.take(), stop.clone());
            let task = tokio::spawn(async move {
                // Two directories must not act as one node.
                if let Some((.., previous)) = previous {
                    let _ = previous.await;
                }
                life.await;
            });
            running.insert(disk.node_id, (disk, stop, task));
        }
        tokio::select! {
            () = context.stop.cancelled() => break,
            Ok(()) = wanted.changed() => {}
        }
    }
    for (.., task) in running.into_values() {
        let _ = task.await;
    }
}

/// Runs one disk until `stop`, and reopens it when it has been replaced or works again.
async fn run(context: Context, disk: DiskConfig, mut opened: Option<Opened>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let (server, config) = (Arc::clone(&context.server), disk.clone());
        let result = match opened.take() {
            Some(opened) => Ok(opened),
            None => {
                spawn_blocking(move || open(&server, &config)).await.unwrap_or_else(|error| Err(error.into()))
            }
        };
        let node = Node::new(Arc::clone(&context.server.shared), disk.clone(), result);
        {
            let mut disks = context.server.disks_mut();
            // Requests are counted for the whole server, so only one disk reports them.
            if !disks.values().any(|other| other.report.has_calls()) {
                node.report.set_calls(Arc::clone(&context.server.shared.calls));
            }
            disks.insert(disk.node_id, Arc::clone(&node));
        }
        serve(&context, &node, stop.child_token()).await;
        context.server.disks_mut().remove(&disk.node_id);
    }
}

async fn serve(context: &Context, node: &Arc<Node>, stop: CancellationToken) {
    let tasks = [
        tokio::spawn(manager::routing(Arc::clone(node), stop.clone())),
        tokio::spawn(scrub::run(Arc::clone(node), stop.clone())),
        tokio::spawn(reopen_targets(Arc::clone(node), stop.clone())),
        tokio::spawn(monitor(Arc::clone(&context.server), Arc::clone(node), stop.clone())),
    ];
    let fenced = stop.child_token();
    let heartbeats = tokio::spawn(manager::heartbeats(
        Arc::clone(node),
        context.listen,
        context.manager.clone(),
        fenced.clone(),
    ));
    let (mut clock, mut ticks) = (ticker(Duration::from_millis(25)), 0);
    while fenced.run_until_cancelled(clock.tick()).await.is_some() {
        node.tick(ticks == 0);
        ticks = (ticks + 1) % IDLE_TARGET_TICKS;
    }
    if !stop.is_cancelled() {
        // Another process has started as this node.
        context.stop.cancel();
    }
    let closing = Arc::clone(node);
    // Joins threads and closes files.
    let _ = spawn_blocking(move || closing.stop()).await;
    for task in tasks.into_iter().chain([heartbeats]) {
        let _ = task.await;
    }
}

fn ticker(period: Duration) -> tokio::time::Interval {
    let mut clock = tokio::time::interval(period);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    clock
}

async fn reopen_targets(node: Arc<Node>, stop: CancellationToken) {
    let mut clock = ticker(Duration::from_millis(250));
    while stop.run_until_cancelled(clock.tick()).await.is_some() {
        let node = Arc::clone(&node);
        let _ = spawn_blocking(move || node.look_for_room()).await;
    }
}

/// Reports the disk's failure, and cancels `reopen` when it has been replaced or works again.
async fn monitor(server: Arc<Server>, node: Arc<Node>, reopen: CancellationToken) {
    let (mut clock, mut probed) = (ticker(CHECK_INTERVAL), Instant::now());
    while reopen.run_until_cancelled(clock.tick()).await.is_some() {
        let is_probe_due =
            probed.elapsed() >= PROBE_INTERVAL || (node.failure().is_none() && node.has_offline_target());
        if is_probe_due {
            probed = Instant::now();
        }
        let (server, disk) = (Arc::clone(&server), Arc::clone(&node));
        if let Ok(Some(why)) = spawn_blocking(move || check(&server, &disk, is_probe_due)).await {
            tracing::info!(node = %node.disk.node_id, "reopening {}: {why}", node.disk.data_dir.display());
            reopen.cancel();
        }
    }
}

/// Returns why the disk must be reopened, if so.
fn check(server: &Server, node: &Node, is_probe_due: bool) -> Option<&'static str> {
    let dir = &node.disk.data_dir;
    if node.is_replaced() {
        return Some("it has another label, or none");
    }
    if !is_probe_due {
        return None;
    }
    if !node.is_open {
        return open(server, &node.disk).is_ok().then_some("it can be opened now");
    }
    let metered = node.meter.begin(0);
    let result = probe(dir);
    drop(metered);
    match result {
        Ok(()) => node.failure().map(|_| "it works again"),
        // A lack of space or of descriptors says nothing about the disk.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::EIO | libc::EROFS | libc::ENXIO | libc::ENODEV | libc::EUCLEAN)
            ) =>
        {
            node.fail(format!("cannot write to {}: {error}", dir.display()));
            None
        }
        Err(_) => None,
    }
}

fn probe(dir: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(PROBE_FILE))?;
    file.write_all_at(&unix_ns().to_le_bytes(), 0)?;
    file.sync_data()
}

/// A number higher than at any earlier start: time, made to grow by the last one on file.
fn next_incarnation(data_dir: &Path) -> std::io::Result<u64> {
    let path = data_dir.join("incarnation");
    let last = match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().unwrap_or(0),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => 0,
        Err(e) => return Err(e),
    };
    let next = unix_ns().max(last + 1);
    let text = next.to_string();
    match atomic_file::replace(&path, &text, Mode::DEFAULT, Durability::SyncFile) {
        Ok(()) => {}
        // A full disk takes as many digits in the place of the old ones, in one sector.
        Err(error) if is_full(&error) && last.to_string().len() == text.len() => {
            let file = std::fs::OpenOptions::new().write(true).open(path)?;
            file.write_all_at(text.as_bytes(), 0)?;
            file.sync_all()?;
        }
        Err(error) => return Err(error),
    }
    std::fs::File::open(data_dir)?.sync_all()?;
    Ok(next)
}
