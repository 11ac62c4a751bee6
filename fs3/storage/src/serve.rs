//! Start and stop of a storage node.

use crate::disks::{self, Context, DiskConfig};
use crate::metrics;
use crate::server::Server;
use crate::service::StorageService;
use crate::tasks::Tasks;
use firefly_control::{AddressError, Link, follow_routing};
use firefly_net::{Identity, ServerOptions, Traffic};
use firefly_proto::mgmtd::{Location, RoutingTable};
use firefly_types::NodeId;
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// What a storage node must be told.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// The node's id, as the manager's configuration lists it.
    pub node_id: NodeId,
    /// Address of the net service; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Address that others dial, `host:port`, where it is not `listen`. Default: `listen`; of a server that listens on
    /// every interface, its address towards the manager.
    pub advertise: Option<String>,
    /// The managers, `host:port`, several with commas between.
    pub manager: String,
    /// Holds one folder per target, `t<ID>`.
    pub data_dir: PathBuf,
    /// Cluster, secret, and a name for logs.
    pub identity: Identity,
    /// Most bytes of blocks in each target. `u64::MAX`: what the disk takes.
    pub capacity_bytes: u64,
    /// Memory for the block maps of all targets.
    pub map_cache_bytes: u64,
}

/// Why a storage node did not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The address cannot be bound.
    #[error("cannot listen on {addr}: {source}; {}", firefly_types::listen::advice(source))]
    Listen {
        /// Which address.
        addr: SocketAddr,
        source: std::io::Error,
    },
    /// The data folder cannot be used.
    #[error("cannot use the data directory {dir}: {source}")]
    DataDir {
        /// Which folder.
        dir: String,
        source: std::io::Error,
    },
    /// The manager's address is not one.
    #[error("invalid manager address: {0}")]
    Manager(#[from] AddressError),
}

/// A node that serves.
pub struct Running {
    pub addr: SocketAddr,
    server: Arc<Server>,
    tasks: Vec<JoinHandle<()>>,
}

impl Running {
    /// Waits for the end after the stop was asked for; then all files are closed.
    pub async fn stopped(self) {
        for task in self.tasks {
            let _ = task.await;
        }
    }

    /// Blocks that failed their checksum and were put right from another replica, since the start.
    pub fn repaired_blocks(&self) -> u64 {
        self.server.disks().iter().map(|disk| disk.repaired()).sum()
    }
}

/// Starts a storage server with one disk; returns once it listens. It runs until `stop`.
///
/// # Errors
/// If the directory, the address or the manager's address cannot be used. A manager that is down is
/// no error: the server waits for it.
pub fn serve(
    config: StorageConfig,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    let disk = DiskConfig { node_id: config.node_id, data_dir: config.data_dir.clone() };
    serve_disks(config, Location::default(), watch::channel(vec![disk]).1, stop)
}

/// As [`serve`], with the disks that `disks` lists at any time, instead of the one in `config`. An empty host in
/// `location` is detected. With several disks, one that cannot be opened is reported to the manager as failed.
pub fn serve_disks(
    config: StorageConfig,
    location: Location,
    disks: watch::Receiver<Vec<DiskConfig>>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<Running, ServeError>> {
    // Boxed here, so that the compiler makes the server's code in this crate: whoever calls may be optimised less.
    Box::pin(async move { start(config, location, disks, stop) })
}

fn start(
    config: StorageConfig,
    location: Location,
    wanted: watch::Receiver<Vec<DiskConfig>>,
    stop: CancellationToken,
) -> Result<Running, ServeError> {
    let first = wanted.borrow().clone();
    let server = Arc::new(Server::new(config.clone(), location, first.len()));
    let opened = match &first[..] {
        [only] => {
            let failure = |source| ServeError::DataDir { dir: only.data_dir.display().to_string(), source };
            Some(disks::open(&server, only).map_err(failure)?)
        }
        _ => None,
    };
    let manager = Link::open(&config.manager, &config.identity.secret)?;
    let service = Arc::new(StorageService { server: Arc::clone(&server), tasks: Tasks::new() });
    let offers = metrics::offer(&service);
    // A single worker shares nothing, so a shard would only add a hand-off to each update.
    let workers = tokio::runtime::Handle::current().metrics().num_workers();
    let options = ServerOptions {
        shards: if workers > 1 { workers } else { 0 },
        pool: server.shared.pool.clone(),
        traffic: Traffic::Storage,
        ..ServerOptions::default()
    };
    let listener = firefly_net::Server::bind_with(config.listen, config.identity, service, options)
        .map_err(|source| ServeError::Listen { addr: config.listen, source })?;
    let addr = listener.local_addr();
    tracing::info!(node = %config.node_id, %addr, disks = first.len(), "the storage server is listening");
    let shared = Arc::clone(&server.shared);
    let publish = move |table| {
        shared.publish(table);
        std::future::ready(())
    };
    let routing = follow_routing(Arc::new(manager.clone()), RoutingTable::default(), publish, stop.clone());
    let context = Context { server: Arc::clone(&server), listen: addr, manager, stop: stop.clone() };
    let disks = async move {
        disks::run_all(context, wanted, opened).await;
        drop(offers);
    };
    let tasks = vec![tokio::spawn(listener.run(stop)), tokio::spawn(routing), tokio::spawn(disks)];
    Ok(Running { addr, server, tasks })
}
