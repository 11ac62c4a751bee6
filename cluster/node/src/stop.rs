//! Shutdown of `ff serve` at a signal or by `ff cluster stop`, within a deadline.

use crate::config::NodeConfig;
use crate::{health, linger};
use anyhow::Result;
use firefly_agent::shutdown::{self, Activity};
use firefly_context::{SOURCE_PREFIX, StateDir};
use firefly_doctor::stop::{Order, Orders, Reply};
use firefly_types::ClusterSecret;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// The longest wait for jobs and mounts at a machine's shutdown. It exceeds `TimeoutStopSec` of `firefly-jobs.service`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(150);
/// With [`LINGER_TIMEOUT`], shorter than `TimeoutStopSec` of the node's units, so that the log names the cause.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// The stages of a node's shutdown.
pub(crate) struct Stop {
    /// Tells a requested stop from that of a failed role.
    pub(crate) requested: CancellationToken,
    /// Stops the agent. That comes first, so that the scheduler sends no jobs while the servers linger.
    pub(crate) agent: CancellationToken,
    /// The mounts have been flushed for the machine's shutdown.
    flushed: CancellationToken,
    /// Stops all roles.
    pub(crate) roles: CancellationToken,
    config: NodeConfig,
    /// The directory of the secret and `cluster.toml`.
    cluster_dir: PathBuf,
}

impl Stop {
    /// Stops the node at SIGTERM or SIGINT, also while the roles are starting.
    pub(crate) fn on_signal(config: NodeConfig, ready_file: Option<PathBuf>) -> io::Result<Arc<Self>> {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let [requested, flushed, roles] = std::array::from_fn(|_| CancellationToken::new());
        let cluster_dir = std::path::absolute(config.secret_file.with_file_name("."))?;
        let stop =
            Arc::new(Self { requested, agent: roles.child_token(), flushed, roles, config, cluster_dir });
        let result = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                () = stop.requested.cancelled() => {}
            }
            stop.requested.cancel();
            if shutdown::is_in_progress() {
                stop.agent.cancel();
                let lingering = stop.clone();
                match tokio::time::timeout(LINGER_TIMEOUT, spawn_blocking(move || lingering.linger())).await {
                    Ok(Ok(Err(error))) => tracing::warn!("cannot wait for jobs on other machines: {error:#}"),
                    Ok(_) => {}
                    Err(_) => {
                        tracing::warn!("the servers stop now, although jobs or mounts are still saving")
                    }
                }
            }
            // A thread, because a role may block the runtime.
            if let Err(error) =
                std::thread::Builder::new().name("stop-deadline".into()).spawn(exit_at_deadline)
            {
                tracing::warn!(%error, "cannot start the shutdown timer; the shutdown has no deadline");
            }
            if let Some(path) = ready_file {
                // The supervisor restarts only roles that ended by a fault.
                let _ = std::fs::rename(&path, path.with_extension("ended"));
            }
            stop.roles.cancel();
        });
        Ok(result)
    }

    /// Blocks while mounts and jobs need the servers of this machine, which is shutting down.
    fn linger(&self) -> Result<()> {
        let source = format!("{SOURCE_PREFIX}{}", self.config.cluster_id);
        // systemd has unmounted those in fstab, whose processes may still be flushing. Other mounts may be in use.
        if fs3_mount::mounts()?.iter().all(|mount| mount.source != source) {
            self.stop_mounts().iter().for_each(|error| tracing::warn!("{error}"));
        }
        self.flushed.cancel();
        if self.config.listens().iter().any(|listen| !listen.ip().is_loopback()) {
            let secret = ClusterSecret::load(&self.config.secret_file)?;
            let context = health::context(&self.config, &self.cluster_dir, &secret);
            tokio::runtime::Handle::current()
                .block_on(self.roles.run_until_cancelled(linger::await_saves(&context)));
        }
        Ok(())
    }

    /// Flushes and unmounts the cluster's mounts, and waits for their processes. Returns the failures.
    fn stop_mounts(&self) -> Vec<String> {
        let loss = |mount: fs3_mount::Unmounted| {
            Some(format!("not all changes on {} are durable: {}", mount.mountpoint.display(), mount.loss?))
        };
        match fs3_mount::unmount_cluster(&StateDir::at(&self.cluster_dir), true) {
            Ok(unmounted) => unmounted.into_iter().filter_map(loss).collect(),
            Err(error) => vec![format!("{error:#}")],
        }
    }

    /// Starts to accept orders from other machines.
    pub(crate) fn accept_orders(self: Arc<Self>) -> Orders {
        let (sender, mut orders): (Orders, _) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            while let Some((order, reply)) = orders.recv().await {
                let stop = self.clone();
                spawn_blocking(move || reply.send(stop.execute(order)));
            }
        });
        sender
    }

    fn execute(&self, order: Order) -> Reply {
        let mut errors = Vec::new();
        match order {
            Order::Query => {}
            Order::StopClients => {
                tracing::warn!("`ff cluster stop` is stopping this node");
                self.agent.cancel();
                errors = self.stop_mounts();
            }
            Order::StopServers => self.requested.cancel(),
        }
        let activity = match &self.config.agent {
            _ if shutdown::is_in_progress() && !self.flushed.is_cancelled() => Activity::Saving,
            Some(agent) => shutdown::rank_activity(&agent.data_dir),
            None => Activity::Idle,
        };
        Reply { activity, errors }
    }
}

/// Every role recovers from a crash, so an exit loses no acknowledged data.
fn exit_at_deadline() {
    std::thread::sleep(STOP_TIMEOUT);
    tracing::error!(
        "a role has not stopped within {} s, so the process exits without it; check this machine's disks",
        STOP_TIMEOUT.as_secs()
    );
    std::process::exit(1);
}
