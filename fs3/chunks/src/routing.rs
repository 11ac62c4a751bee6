//! The routing table as the client uses it, kept fresh by a long poll of the manager.

use crate::FsError;
use crate::stats::{Stats, add};
use firefly_control::{Manager, Session, follow_routing, with_retries};
use firefly_proto::mgmtd::{ChainInfo, EndedSession, GetRoutingRequest, NodeRole, PublicState, RoutingTable};
use firefly_types::{ChainId, ErrorKind, TargetId, WireError};
use fs3_core::format;
use fs3_core::target::is_writable;
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const OUTDATED_FORMAT: &str = "the cluster's last upgrade is not finalised: run `ff upgrade finish`";

/// A routing table with its look-ups.
#[derive(Debug, Default)]
pub struct Routing {
    table: RoutingTable,
    chains: HashMap<ChainId, Chain>,
    meta: Vec<String>,
    /// The node of each target.
    owners: HashMap<u32, u32>,
    /// Nodes that have reported their host.
    located: HashSet<u32>,
    /// Chains with too few replicas for writes.
    unwritable: HashSet<ChainId>,
    has_down_chain: bool,
}

/// One chain: only the targets that serve, head first, tail last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// Version that requests carry.
    pub version: u64,
    /// Targets that serve reads and writes.
    pub serving: Vec<Replica>,
}

/// A target and where it answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The target.
    pub target: TargetId,
    /// Address of its node, "ip:port".
    pub address: String,
}

impl Routing {
    fn new(table: RoutingTable) -> Self {
        let nodes: HashMap<u32, &str> = table.nodes.iter().map(|n| (n.node_id, n.address.as_str())).collect();
        let owner: HashMap<u32, u32> = table.targets.iter().map(|t| (t.target_id, t.node_id)).collect();
        let replica = |target: &u32| {
            let address = nodes.get(owner.get(target)?)?;
            (!address.is_empty())
                .then(|| Replica { target: TargetId(*target), address: (*address).to_owned() })
        };
        let chains: HashMap<ChainId, Chain> = table
            .chains
            .iter()
            .map(|chain| {
                let serving = chain
                    .targets
                    .iter()
                    .zip(chain.states())
                    .filter(|(_, state)| *state == PublicState::Serving)
                    .filter_map(|(target, _)| replica(target))
                    .collect();
                (ChainId(chain.chain_id), Chain { version: chain.version, serving })
            })
            .collect();
        let mut meta: Vec<_> = table
            .nodes
            .iter()
            .filter(|n| n.role() == NodeRole::Meta && !n.address.is_empty())
            // Only one leads: the last to have begun.
            .map(|n| (!n.alive, Reverse(n.incarnation), n.address.clone()))
            .collect();
        meta.sort();
        let meta = meta.into_iter().map(|(_, _, address)| address).collect();
        let located = table.nodes.iter().filter(|n| n.location.is_some()).map(|n| n.node_id).collect();
        let takes_writes = |chain: &&ChainInfo| {
            let count = |wanted| chain.states().filter(|state| *state == wanted).count();
            let needed = if chain.coding.is_some() { 1 } else { table.min_write_replicas.max(1) };
            let is_resyncing = count(PublicState::Syncing) > 0;
            is_writable(count(PublicState::Serving), is_resyncing, needed as usize, table.write_during_resync)
        };
        let unwritable = table.chains.iter().filter(|chain| !takes_writes(chain));
        let unwritable = unwritable.map(|chain| ChainId(chain.chain_id)).collect();
        let has_down_chain = chains.values().any(|chain| chain.serving.is_empty());
        Self { table, chains, meta, owners: owner, located, unwritable, has_down_chain }
    }

    /// Whether the chain has too few replicas for writes.
    pub(crate) fn lacks_replicas(&self, chain: ChainId) -> bool {
        self.unwritable.contains(&chain)
    }

    /// Whether any chain has too few replicas for writes.
    pub fn has_unwritable_chain(&self) -> bool {
        !self.unwritable.is_empty()
    }

    /// Whether the chain has no serving replica.
    pub fn is_down(&self, chain: ChainId) -> bool {
        self.chain(chain).is_some_and(|chain| chain.serving.is_empty())
    }

    pub(crate) fn has_down_chain(&self) -> bool {
        self.has_down_chain
    }

    /// The node id of the target's disk.
    pub(crate) fn node_of(&self, target: TargetId) -> u32 {
        self.owners.get(&target.get()).copied().unwrap_or(0)
    }

    /// Whether the target's server runs tasks. Simulated servers, which report no host, do not.
    pub(crate) fn runs_tasks(&self, target: TargetId) -> bool {
        self.located.contains(&self.node_of(target))
    }

    /// Version of the table, 0 before the first one arrived.
    pub fn version(&self) -> u64 {
        self.table.version
    }

    /// The table as the manager sent it.
    pub fn table(&self) -> &RoutingTable {
        &self.table
    }

    /// A chain by its id.
    pub fn chain(&self, id: ChainId) -> Option<&Chain> {
        self.chains.get(&id)
    }

    fn has_ended(&self, client: u64, epoch: u64) -> bool {
        let is_it = |ended: &EndedSession| ended.client_id == client && epoch <= ended.session_epoch;
        epoch < self.table.oldest_session || self.table.ended_sessions.iter().any(is_it)
    }

    /// Addresses of meta servers, the one that answers first.
    pub fn meta_servers(&self) -> &[String] {
        &self.meta
    }
}

/// The newest routing table, shared by everything in a client.
#[derive(Clone)]
pub struct RoutingCache {
    newest: watch::Receiver<Arc<Routing>>,
}

impl RoutingCache {
    /// Follows the manager's table until `stop`; returns once the first is there, or with the manager's refusal. Clients
    /// and servers may start in any order.
    pub async fn start(
        manager: Arc<dyn Manager>,
        stats: Arc<Stats>,
        stop: CancellationToken,
    ) -> Result<Self, FsError> {
        let first = with_retries(|| manager.get_routing(GetRoutingRequest::default())).await;
        let first = first.and_then(|table| match format::is_outdated(table.format_version) {
            true => Err(WireError::new(ErrorKind::Unsupported, OUTDATED_FORMAT)),
            false => Ok(table),
        });
        let first =
            first.map_err(|error| FsError::Remote { what: "fetching the routing table".into(), error })?;
        add(&stats.routing_updates, 1);
        let known = first.clone();
        let (sender, newest) = watch::channel(Arc::new(Routing::new(first)));
        let take = move |table: RoutingTable| {
            tracing::debug!(version = table.version, "new routing table");
            add(&stats.routing_updates, 1);
            sender.send_replace(Arc::new(Routing::new(table)));
            std::future::ready(())
        };
        tokio::spawn(follow_routing(manager, known, take, stop));
        Ok(Self { newest })
    }

    /// The newest table.
    pub fn current(&self) -> Arc<Routing> {
        self.newest.borrow().clone()
    }

    /// Waits until a table newer than `version` arrives, at most `most`.
    pub async fn wait_newer(&self, version: u64, most: Duration) {
        let mut newest = self.newest.clone();
        // Both outcomes mean the same to the caller: look again.
        let _ = tokio::time::timeout(most, newest.wait_for(|r| r.version() > version)).await;
    }

    /// Passes the newest table and each later one to `take`, until the client is closed.
    pub(crate) async fn for_each(&self, take: impl Fn(&RoutingTable)) {
        let mut newest = self.newest.clone();
        newest.mark_changed();
        while newest.changed().await.is_ok() {
            let routing = newest.borrow_and_update().clone();
            take(routing.table());
        }
    }

    /// Waits until this session of the client is one whose requests are refused.
    pub(crate) async fn session_ended(&self, client: u64, epoch: u64) {
        self.wait_until(|routing| routing.has_ended(client, epoch)).await;
    }

    /// Waits until `target` is not the head of the chain any more.
    pub async fn head_replaced(&self, chain: ChainId, target: TargetId) {
        let head = |r: &Routing| r.chain(chain).and_then(|c| Some(c.serving.first()?.target));
        self.wait_until(|r| head(r) != Some(target)).await;
    }

    /// Waits until `condition` holds for the newest table.
    pub async fn wait_until(&self, condition: impl Fn(&Routing) -> bool) {
        if self.newest.clone().wait_for(|routing| condition(routing)).await.is_err() {
            // No more tables come: the client is being closed.
            std::future::pending::<()>().await;
        }
    }

    /// Waits until another meta server than `first` is the one that answers.
    pub async fn meta_replaced(&self, first: &str) {
        self.wait_until(|routing| routing.meta_servers().first().is_none_or(|s| s != first)).await;
    }
}

/// Opens a session, which goes on until `stop`.
pub async fn open_session(
    manager: Arc<dyn Manager>,
    routing: &RoutingCache,
    description: &str,
    attempt: (u32, u64),
    stop: CancellationToken,
) -> Result<Arc<Session>, FsError> {
    let opened = Session::open(manager, description, attempt).await;
    let session = opened
        .map_err(|error| FsError::Remote { what: "opening a session with the manager".into(), error })?;
    keep_session(session.clone(), routing.clone(), stop);
    Ok(session)
}

/// Renews a session until `stop`.
pub fn keep_session(kept: Arc<Session>, routing: RoutingCache, stop: CancellationToken) {
    tokio::spawn(async move {
        tokio::select! {
            () = stop.cancelled() => {}
            () = kept.keep(|epoch| routing.session_ended(kept.client_id, epoch)) => {}
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{NodeInfo, TargetInfo};

    #[test]
    fn only_serving_targets_with_an_address_are_offered_in_chain_order() {
        let node = |node_id, role: NodeRole, address: &str, alive| NodeInfo {
            node_id,
            role: role.into(),
            address: address.into(),
            alive,
            ..Default::default()
        };
        let target = |target_id, node_id| TargetInfo { target_id, node_id, ..Default::default() };
        let states = [PublicState::Serving, PublicState::Serving, PublicState::Syncing, PublicState::Serving];
        let routing = Routing::new(RoutingTable {
            version: 7,
            nodes: vec![
                node(1, NodeRole::Storage, "a:1", true),
                node(2, NodeRole::Storage, "b:1", true),
                node(3, NodeRole::Meta, "m:dead", false),
                node(4, NodeRole::Meta, "m:live", true),
            ],
            targets: vec![target(20, 2), target(10, 1), target(30, 2), target(40, 99)],
            chains: vec![ChainInfo {
                chain_id: 5,
                version: 3,
                targets: vec![20, 10, 30, 40],
                states: states.map(i32::from).to_vec(),
                ..Default::default()
            }],
            ..Default::default()
        });
        let chain = routing.chain(ChainId(5)).unwrap();
        let order: Vec<_> = chain.serving.iter().map(|r| (r.target.get(), r.address.as_str())).collect();
        assert_eq!(order, [(20, "b:1"), (10, "a:1")]);
        assert_eq!(chain.version, 3);
        assert_eq!(routing.meta_servers(), ["m:live", "m:dead"]);
        assert!(routing.chain(ChainId(6)).is_none());
    }
}
