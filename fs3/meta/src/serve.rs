//! The meta server: the namespace on its store, its place in the cluster, its workers.

use crate::clock::WallClock;
use crate::data::retention;
use crate::error::MetaError;
use crate::garbage::{self, ChunkRemover, ClusterChunks};
use crate::limits::MAX_SMALL;
use crate::manager::{self, Myself};
use crate::meta::workers::Workers;
use crate::meta::{Meta, RootOwner};
use crate::service::MetaService;
use firefly_control::{AddressError, Link, Report};
use firefly_net::{Identity, Server};
use firefly_store::{Kv, Store, StoreError, StoreOptions};
use firefly_types::{ByteSize, ErrorKind, NodeId, lock};
use fs3_core::leases::CLIENT_RETENTION;
use fs3_core::target::EndedSessions;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Everything that [`serve`] needs.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// The node's number, unique in the cluster.
    pub node_id: NodeId,
    /// Where calls are answered. Port 0 lets the system choose; `ff up` binds loopback only.
    pub listen: SocketAddr,
    /// The managers, `host:port`, several with commas between.
    pub manager: String,
    /// Folder of the namespace's store.
    pub data_dir: PathBuf,
    /// The cluster and its secret.
    pub identity: Identity,
    /// What may be tuned.
    pub settings: MetaSettings,
}

/// The part of the configuration that stands in a file. Every field has a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetaSettings {
    /// Address that clients connect to, as `host:port`, if it differs from `listen`, for example in a
    /// container. Default: `listen`, or for a server that listens on all interfaces, its address on the route
    /// to the manager.
    pub advertise: Option<String>,
    /// Owner of the root directory of a new file system. Default: the user of this process, who can then use
    /// the file system without being root.
    pub root_uid: Option<u32>,
    /// Group of the root directory. Default: the group of this process.
    pub root_gid: Option<u32>,
    /// Permission bits of the root directory. Default 0755.
    pub root_mode: u32,
    /// Delay in seconds before the chunks of a deleted or emptied file are removed. Default 10: longer than a
    /// writer needs to learn of another client's truncation.
    pub garbage_delay_s: u64,
    /// Interval in seconds between scans of the garbage collection queue. Default 2.
    pub garbage_interval_s: u64,
    /// Maximum time in seconds for which deleted data is retained while a lagging backup still refers to it.
    /// Default 86400. It is also deleted when less than a tenth of the disk space is free.
    pub backup_retention_s: u64,
    /// Seconds after its last change before a file is erasure-coded (`ff fs erasure-coding`). Default 600, so that
    /// files that are still being written are not encoded repeatedly.
    pub erasure_coding_delay_s: u64,
    /// Seconds after which an unresponsive client loses the deleted files that it has open, if it has no session
    /// with the manager either. Default 900: longer than a short outage. Until then, such files of a dead client
    /// keep using disk space.
    pub client_timeout_s: u64,
    /// Page cache of the metadata store, in MiB. Default: 1/8 of the memory of the machine or of the server's cgroup,
    /// or 1/128 if the machine also runs a storage server or jobs; at least 64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_mib: Option<usize>,
    /// Size limit for inline data. Files up to this size are stored in the metadata store, and are created,
    /// written and closed in one durable step. They have as many replicas as there are metadata servers. At
    /// most 16KiB; 0 disables inline data. Default: 16KiB with several metadata servers, with a backup, or on
    /// a single-machine cluster; otherwise 0.
    pub inline_data_limit: Option<ByteSize>,
    /// Limit on the total size of inline data. Beyond it, new small files are stored on the storage servers. Default
    /// 4GiB, because new members and full backups copy the whole store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inline_data_budget: Option<ByteSize>,
}

impl Default for MetaSettings {
    fn default() -> Self {
        Self {
            advertise: None,
            root_uid: None,
            root_gid: None,
            root_mode: 0o755,
            garbage_delay_s: 10,
            garbage_interval_s: 2,
            backup_retention_s: retention::DEFAULT_LIMIT.as_secs(),
            erasure_coding_delay_s: 600,
            client_timeout_s: 900,
            cache_mib: None,
            inline_data_limit: None,
            inline_data_budget: None,
        }
    }
}

impl MetaSettings {
    /// How the namespace's store is opened. `is_dedicated`: the machine runs only the control plane.
    pub fn store(&self, is_dedicated: bool) -> StoreOptions {
        let cache_bytes = self.cache_bytes(firefly_types::memory::usable_bytes(), is_dedicated);
        StoreOptions { cache_bytes, ..StoreOptions::default() }
    }

    fn cache_bytes(&self, memory_bytes: u64, is_dedicated: bool) -> usize {
        // An agent leaves 1/16 of the memory to all services together.
        let share = usize::try_from(memory_bytes / if is_dedicated { 8 } else { 128 }).unwrap_or(usize::MAX);
        self.cache_mib
            .map_or(share.max(StoreOptions::default().cache_bytes), |mib| mib.saturating_mul(1 << 20))
    }

    /// `is_safe`: a lost disk takes no more with it than where data lie on their chains.
    fn inline_limit(&self, is_safe: bool) -> usize {
        match self.inline_data_limit {
            Some(most) => usize::try_from(most.0).unwrap_or(usize::MAX),
            None if is_safe => MAX_SMALL,
            None => 0,
        }
    }
}

/// Why a meta server did not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The store cannot be opened.
    #[error("cannot open the metadata store {dir}: {source}")]
    Store {
        /// Its folder.
        dir: String,
        source: StoreError,
    },
    /// The address cannot be listened on.
    #[error("cannot listen on {addr}: {source}; {}", firefly_types::listen::advice(source))]
    Listen {
        /// Which address.
        addr: SocketAddr,
        source: std::io::Error,
    },
    /// The manager's address is none.
    #[error("invalid manager address: {0}")]
    Manager(#[from] AddressError),
    /// The namespace cannot be opened.
    #[error("cannot open the namespace: {0}")]
    Namespace(#[from] MetaError),
}

impl ServeError {
    /// The small public kind.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Store { source, .. } => source.kind(),
            Self::Listen { .. } => ErrorKind::Unavailable,
            Self::Manager(_) => ErrorKind::InvalidArgument,
            Self::Namespace(error) => error.kind(),
        }
    }
}

/// A running meta server. Its token stops it in an orderly way, and dropping this aborts it.
pub struct Running {
    /// Where it listens.
    pub addr: SocketAddr,
    /// The namespace, for tests and tools in the same process.
    pub meta: Arc<Meta>,
    tasks: JoinSet<()>,
    failure: Arc<OnceLock<StoreError>>,
}

impl Running {
    /// Waits until everything has ended, after the token fired or because the store has stopped: that is an
    /// error, and a new start is what mends it.
    pub async fn stopped(mut self) -> Result<(), StoreError> {
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a task of the metadata server failed");
            }
        }
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }
}

/// Starts a meta server; returns once it listens. It runs until `stop` fires.
pub async fn serve(config: MetaConfig, stop: CancellationToken) -> Result<Running, ServeError> {
    serve_with(config.clone(), cluster_chunks(&config), stop).await
}

/// What removes chunks where there is a cluster.
pub fn cluster_chunks(config: &MetaConfig) -> Arc<dyn ChunkRemover> {
    Arc::new(ClusterChunks::new(config.manager.clone(), config.identity.clone()))
}

/// As [`serve`], with another remover of chunks.
pub async fn serve_with(
    config: MetaConfig,
    chunks: Arc<dyn ChunkRemover>,
    stop: CancellationToken,
) -> Result<Running, ServeError> {
    let (dir, options) = (config.data_dir.clone(), config.settings.store(false));
    let opened = tokio::task::spawn_blocking(move || Store::open(&dir, options)).await;
    let store = opened
        .unwrap_or_else(|error| Err(StoreError::Failed(error.to_string())))
        .map_err(|source| ServeError::Store { dir: config.data_dir.display().to_string(), source })?;
    serve_on(store, config, chunks, stop).await
}

/// As [`serve`], on a store that is open and leads. What is asked when it does not lead any more is refused.
pub fn serve_on(
    store: Arc<Store>,
    config: MetaConfig,
    chunks: Arc<dyn ChunkRemover>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    // Boxed here, so that the compiler makes the server's code in this crate: whoever calls may be optimised less.
    Box::pin(start(store, config, chunks, stop))
}

async fn start(
    store: Arc<Store>,
    config: MetaConfig,
    chunks: Arc<dyn ChunkRemover>,
    stop: CancellationToken,
) -> Result<Running, ServeError> {
    let settings = config.settings;
    let manager = Link::open(&config.manager, &config.identity.secret)?;
    let root = RootOwner {
        uid: settings.root_uid.unwrap_or_else(|| rustix::process::geteuid().as_raw()),
        gid: settings.root_gid.unwrap_or_else(|| rustix::process::getegid().as_raw()),
        mode: settings.root_mode & 0o7777,
    };
    let is_copied = store.backup().is_some() || store.members().await.is_ok_and(|members| members.len() > 1);
    let small = settings.inline_limit(is_copied || config.listen.ip().is_loopback());
    let stopped = store.failure();
    let meta = Meta::open(store, Arc::new(WallClock::default()), root).await?;

    meta.set_inline_limit(small);
    meta.set_client_retention(CLIENT_RETENTION);
    meta.set_backup_retention(Duration::from_secs(settings.backup_retention_s));
    chunks.set_term(meta.begin_term().await?);
    meta.set_chunk_store(chunks.clone());
    let (requested, stop) = (stop, CancellationToken::new());
    let (serving, stopping) = tokio::sync::watch::channel(());
    let service = Arc::new(MetaService::new(meta.clone()).until(stopping));
    let report = Arc::new(Report::default());
    report.set_calls(service.counted());
    let server = Server::bind(config.listen, config.identity, service)
        .map_err(|source| ServeError::Listen { addr: config.listen, source })?;
    let addr = server.local_addr();
    let myself = Myself {
        node: config.node_id,
        // Two starts of one server are never within the same nanosecond.
        incarnation: SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |d| d.as_nanos() as u64),
        listen: addr,
        advertise: settings.advertise,
    };
    tracing::info!(node = %myself.node, %addr, "the metadata server is listening");

    let mut tasks = JoinSet::new();
    // A server that refuses every change would look alive: it ends, and whoever watches it starts it again.
    let failure = Arc::new(OnceLock::new());
    // Replies end first, because a cancelled worker releases its claims but may still commit.
    let (ends, why) = ((serving, stop.clone().drop_guard()), failure.clone());
    tasks.spawn(async move {
        tokio::select! {
            () = requested.cancelled() => {}
            error = stopped => {
                tracing::error!(%error, "the metadata server is stopping because its store has stopped");
                let _ = why.set(error);
            }
        }
        drop(ends);
    });
    let (storage, until) = (chunks.clone(), stop.clone());
    tasks.spawn(async move {
        if let Some(Err(error)) = until.run_until_cancelled(storage.fence()).await {
            tracing::warn!(
                error,
                "cannot fence earlier metadata leaders yet; retrying before the next storage request"
            );
        }
    });
    let routing = Arc::new(AtomicU64::new(0));
    let ended = Arc::new(Mutex::new(EndedSessions::default()));
    let (told, namespace) = (report.clone(), Arc::downgrade(&meta));
    let offer = firefly_metrics::register_collector(move || {
        let mut samples = told.samples("meta");
        let bytes = namespace.upgrade().map(|meta| meta.snapshot_bytes());
        samples.extend(bytes.map(|bytes| firefly_metrics::names::SNAPSHOT_BYTES.counts(&[], bytes)));
        std::future::ready(samples)
    });
    tasks.spawn(manager::heartbeats(
        manager.clone(),
        meta.clone(),
        myself,
        routing.clone(),
        report.clone(),
        stop.clone(),
    ));
    // Storage servers need a heartbeat or two to hand freed blocks to other targets.
    meta.set_free_delay(Duration::from_secs(
        settings.garbage_delay_s.saturating_add(settings.garbage_interval_s).saturating_add(3),
    ));
    let seconds = Duration::from_secs;
    let workers = Workers {
        meta: meta.clone(),
        chunks: chunks.clone(),
        manager: manager.clone(),
        report: report.clone(),
        inline_budget: settings.inline_data_budget.map_or(4 << 30, |size| size.0),
        coding_delay: seconds(settings.erasure_coding_delay_s),
    };
    workers.spawn(&mut tasks, &stop);
    tasks.spawn(manager::routing(manager, meta.clone(), routing, ended.clone(), stop.clone()));
    tasks.spawn(garbage::run(
        meta.clone(),
        chunks,
        seconds(settings.garbage_delay_s),
        seconds(settings.garbage_interval_s.max(1)),
        report,
        stop.clone(),
    ));
    let timeout = seconds(settings.client_timeout_s.max(1));
    tasks.spawn(expire_clients(meta.clone(), timeout, ended, stop.clone()));
    let (locks, until) = (meta.clone(), stop.clone());
    tasks.spawn(async move { locks.expire_lock_sessions(until).await });
    tasks.spawn(async move {
        server.run(stop).await;
        drop(offer);
    });
    Ok(Running { addr, meta, tasks, failure })
}

/// Gives up clients that are gone, looking a few times per timeout.
async fn expire_clients(
    meta: Arc<Meta>,
    timeout: Duration,
    ended: Arc<Mutex<EndedSessions>>,
    stop: CancellationToken,
) {
    let interval = (timeout / 8).clamp(Duration::from_secs(1), Duration::from_secs(60));
    loop {
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = stop.cancelled() => return,
        }
        if let Err(error) =
            meta.expire_clients(timeout, |client, epoch| lock(&ended).contains(client, epoch)).await
        {
            tracing::error!(%error, "cannot expire unresponsive clients");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_follows_the_memory_unless_it_is_configured() {
        let mib = |settings: &MetaSettings, gib: u64| {
            [true, false].map(|is| settings.cache_bytes(gib << 30, is) >> 20)
        };
        assert_eq!(
            [0, 2, 512].map(|gib| mib(&MetaSettings::default(), gib)),
            [[64, 64], [256, 64], [65536, 4096]]
        );
        assert_eq!(mib(&MetaSettings { cache_mib: Some(16), ..MetaSettings::default() }, 512), [16, 16]);
    }

    #[test]
    fn data_lie_with_names_where_those_are_safe_or_the_site_says_so() {
        let usual = MetaSettings::default();
        assert_eq!([false, true].map(|is_safe| usual.inline_limit(is_safe)), [0, MAX_SMALL]);
        let wanted = MetaSettings { inline_data_limit: Some(ByteSize(4096)), ..usual };
        assert_eq!([false, true].map(|is_safe| wanted.inline_limit(is_safe)), [4096; 2]);
    }
}
