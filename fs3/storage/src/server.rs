//! A storage server: its disks, and what they share. Each disk is a [`Node`] of the cluster. All have one address, one
//! pool of memory and one copy of the routing table.

use crate::StorageConfig;
use crate::engine::CacheBudget;
use crate::node::{Node, TargetHost};
use firefly_metrics::Calls;
use firefly_net::{BufPool, Client, Traffic};
use firefly_proto::methods::STORAGE;
use firefly_proto::mgmtd::{Location, RoutingTable};
use firefly_types::costs::{Cost, count};
use firefly_types::{ErrorKind, NodeId, TargetId, WireError};
use fs3_chunks::probes::Prober;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Payload memory of a server with one disk, and for each further disk. Clients' updates may use half of it, which
/// covers the largest window of each disk.
const POOL_BYTES: (usize, usize) = (512 << 20, 128 << 20);

/// What the disks of a server share.
pub(crate) struct Shared {
    /// Its `node_id` and `data_dir` are those of the first disk at the start.
    pub(crate) config: StorageConfig,
    /// An empty host is detected.
    pub(crate) location: Location,
    pub(crate) client: Client,
    pub(crate) prober: Prober,
    pub(crate) pool: BufPool,
    pub(crate) calls: Arc<Calls>,
    pub(crate) tables: watch::Sender<Arc<RoutingTable>>,
    budget: Arc<Semaphore>,
    pub(crate) map_cache: Arc<CacheBudget>,
    targets: RwLock<Arc<Targets>>,
}

/// An immutable snapshot of the routes and the open targets. A call takes it once, for all its reads.
#[derive(Clone, Default)]
pub(crate) struct Targets {
    /// The node and address of every target in the cluster.
    routes: Arc<HashMap<TargetId, (NodeId, Arc<str>)>>,
    open: BTreeMap<(TargetId, NodeId), Arc<TargetHost>>,
}

impl Targets {
    /// The target, if it is open on the disk that the routing table names.
    pub(crate) fn get(&self, target: TargetId) -> Option<&Arc<TargetHost>> {
        self.open.get(&(target, self.routes.get(&target)?.0))
    }
}

impl Shared {
    pub(crate) fn targets(&self) -> Arc<Targets> {
        count(Cost::Lock, 1);
        Arc::clone(&self.targets.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn change_targets(&self, change: impl FnOnce(&mut Targets)) {
        change(Arc::make_mut(&mut self.targets.write().unwrap_or_else(PoisonError::into_inner)));
    }

    pub(crate) fn add_target(&self, node: NodeId, host: Arc<TargetHost>) {
        self.change_targets(|targets| drop(targets.open.insert((host.id(), node), host)));
    }

    pub(crate) fn remove_target(&self, node: NodeId, target: TargetId) {
        self.change_targets(|targets| drop(targets.open.remove(&(target, node))));
    }

    pub(crate) fn address(&self, target: TargetId) -> Option<String> {
        let targets = self.targets();
        targets
            .routes
            .get(&target)
            .map(|(_, address)| address.to_string())
            .filter(|address| !address.is_empty())
    }

    /// Passes a routing table to the disks. Each applies it at its own pace, so a hung disk holds up no other.
    pub(crate) fn publish(&self, table: RoutingTable) {
        let nodes: HashMap<u32, Arc<str>> =
            table.nodes.iter().map(|n| (n.node_id, n.address.as_str().into())).collect();
        let routes = table.targets.iter().filter_map(|target| {
            Some((
                TargetId(target.target_id),
                (NodeId(target.node_id), Arc::clone(nodes.get(&target.node_id)?)),
            ))
        });
        let routes = Arc::new(routes.collect());
        self.change_targets(|targets| targets.routes = routes);
        self.prober.set_table(&table);
        self.tables.send_replace(Arc::new(table));
    }

    /// Reserves memory for a client's update. Only clients that ignore credit can exhaust it.
    pub(crate) fn admit_bytes(&self, bytes: usize) -> Result<OwnedSemaphorePermit, WireError> {
        let wanted = u32::try_from(bytes).unwrap_or(u32::MAX);
        Arc::clone(&self.budget).try_acquire_many_owned(wanted).map_err(|_| {
            WireError::new(ErrorKind::Unavailable, "this node has too many update bytes in flight: try again")
        })
    }
}

pub(crate) struct Server {
    pub(crate) shared: Arc<Shared>,
    disks: RwLock<BTreeMap<NodeId, Arc<Node>>>,
}

impl Server {
    pub(crate) fn new(config: StorageConfig, location: Location, disks: usize) -> Self {
        let pool_bytes = POOL_BYTES.0 + POOL_BYTES.1 * disks.saturating_sub(1);
        let client = Client::of(config.identity.clone(), Traffic::Storage);
        let map_cache = CacheBudget::new(usize::try_from(config.map_cache_bytes).unwrap_or(usize::MAX));
        let shared = Shared {
            prober: Prober::new(config.identity.clone(), client.clone()),
            client,
            config,
            location,
            pool: BufPool::new(pool_bytes),
            calls: Arc::new(Calls::new(&STORAGE)),
            tables: watch::Sender::default(),
            budget: Arc::new(Semaphore::new(pool_bytes / 2)),
            map_cache,
            targets: RwLock::default(),
        };
        Self { shared: Arc::new(shared), disks: RwLock::default() }
    }

    pub(crate) fn disks(&self) -> Vec<Arc<Node>> {
        self.disks.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub(crate) fn disks_mut(&self) -> RwLockWriteGuard<'_, BTreeMap<NodeId, Arc<Node>>> {
        self.disks.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The disk that holds a target.
    pub(crate) fn disk_of(&self, target: TargetId) -> Result<Arc<Node>, WireError> {
        let node = self.shared.targets().routes.get(&target).map(|(node, _)| *node);
        let disk = node
            .and_then(|node| self.disks.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned());
        disk.ok_or_else(|| {
            WireError::new(
                ErrorKind::Stale,
                format!("target {target} is not on this server: refresh the routing table"),
            )
        })
    }

    pub(crate) fn host(&self, target: TargetId) -> Result<Arc<TargetHost>, WireError> {
        self.shared.targets().get(target).cloned().ok_or_else(|| self.unavailable(target))
    }

    /// The error for a target that a snapshot does not contain.
    pub(crate) fn unavailable(&self, target: TargetId) -> WireError {
        self.disk_of(target).and_then(|disk| disk.host(target)).err().unwrap_or_else(|| {
            WireError::new(ErrorKind::Unavailable, format!("target {target} is opening or closing: retry"))
        })
    }
}
