//! The simulated cluster: the production metadata server on an in-memory store, simulated storage, and a stub
//! manager.

use super::bugs::{self, Bug};
use super::counts::Counts;
use super::network::{Network, Route, Serve};
use super::program::Absence;
use super::storage::{CHAINS, GROUP, RawReply, Storage};
#[cfg(test)]
use super::time::WallClock;
use super::time::elapsed;
use super::{Options, trace};
use firefly_control::{Answer as Managed, Manager};
use firefly_net::{BufPool, Call, CallError, Identity, Response};
use firefly_proto::meta::{BatchRequest, NewFileRequest, RecalledRequest, WatchReply};
use firefly_proto::methods::meta as method;
use firefly_proto::mgmtd::*;
use firefly_store::{Kv, MemKv};
use firefly_types::key::{KeyGrant, KeyUsers, VerifiedKey};
use firefly_types::{ClusterId, ClusterSecret, ErrorKind, WireError, lock};
use fs3_client::transport::Transport;
use fs3_client::{ChunkClient, ClientOptions, Fs3};
use fs3_core::coding::Scheme;
use fs3_core::leases::LIVENESS_TIMEOUT;
#[cfg(not(test))]
use fs3_meta::clock::WallClock;
use fs3_meta::garbage::{ChunkRemover, ClusterChunks};
use fs3_meta::layout::ClusterLayout;
use fs3_meta::schema::{InodeRecord, keys};
use fs3_meta::{Meta, ROOT, RootOwner, garbage};
use futures::future::BoxFuture;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Address of the metadata server. All others are storage.
const META: &str = "meta";

/// Bytes in a chunk: small, so that short files have several.
pub(super) const CHUNK_BYTES: u32 = 4096;

/// Inline size limits, chosen by the seed. The programs' data fits, barely fits, or is stored on the chains.
const INLINE_LIMITS: [usize; 4] = [16 << 10, 40, 4100, 0];

/// How long a client may be silent before the metadata server closes its files.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// A file is erasure-coded after this time without a write.
const CODING_DELAY: Duration = Duration::from_millis(300);

/// A node that returns has flushed its remaining valid writes within this time.
const FLUSH_AFTER_RETURN: Duration = Duration::from_secs(3);

/// After this time, readers no longer wait for a node that cannot flush because its storage is unreachable.
const RECALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a reply from the manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(3);

/// Payload memory for all runs in this process. They never use all of it.
static POOL: LazyLock<BufPool> = LazyLock::new(|| BufPool::new(1 << 30));

/// The grant of a key for root and the whole file system.
pub(super) const FULL_GRANT: KeyGrant = KeyGrant {
    id: 1,
    root: ROOT,
    expires_unix_s: 0,
    read_only: false,
    node: None,
    users: KeyUsers::One { uid: 0, gid: 0, groups: Vec::new() },
};

/// The recalls that were sent to nodes.
#[derive(Default)]
struct Recalls {
    /// The time of the last poll reply to each node.
    polled: BTreeMap<u32, Duration>,
    pending: BTreeMap<(u32, u64), Duration>,
    late: Vec<Absence>,
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

fn late(node: u32, since: Duration, done: Duration) -> Option<Absence> {
    (done >= since + RECALL_TIMEOUT).then(|| Absence {
        node,
        begin: nanos(since),
        end: nanos(done + FLUSH_AFTER_RETURN),
    })
}

/// One incarnation of the metadata server, with its pending tasks.
struct Server {
    meta: Arc<Meta>,
    tasks: JoinSet<()>,
    listings: bugs::Listings,
}

pub(super) struct Cluster {
    pub(super) network: Arc<Network>,
    pub(super) storage: Arc<Storage>,
    pub(super) counts: Counts,
    pub(super) kv: Arc<dyn Kv>,
    server: Mutex<Option<Server>>,
    clients: AtomicU64,
    /// The access keys of nodes. The other nodes have the cluster secret.
    keys: Mutex<BTreeMap<u32, Arc<VerifiedKey>>>,
    /// The start time of each node's last successful poll.
    /// The last ended epoch of each client that the metadata server has expired.
    ended_sessions: Arc<Mutex<BTreeMap<u64, u64>>>,
    last_poll: Mutex<BTreeMap<u32, Duration>>,
    away: Mutex<Vec<Absence>>,
    recalls: Mutex<Recalls>,
    pub(super) options: Options,
}

impl Cluster {
    pub(super) async fn new(seed: u64, options: Options) -> Arc<Self> {
        Self::with_store(seed, options, Arc::new(MemKv::new())).await
    }

    pub(super) async fn with_store(seed: u64, options: Options, kv: Arc<dyn Kv>) -> Arc<Self> {
        let counts = Counts::default();
        let network = Arc::new(Network::new(seed, counts.clone()));
        let cluster = Arc::new(Self {
            storage: Storage::new(network.clone(), counts.clone(), options.bug),
            network,
            counts,
            kv,
            server: Mutex::default(),
            clients: AtomicU64::new(0),
            keys: Mutex::default(),
            ended_sessions: Arc::default(),
            last_poll: Mutex::default(),
            away: Mutex::default(),
            recalls: Mutex::default(),
            options,
        });
        // Programs may do the same as on other nodes, but all requests need backlinks and tickets.
        if options.seed % 3 == 1 && !options.recovery {
            cluster.set_key(2, FULL_GRANT);
        }
        cluster.start_meta().await;
        cluster
    }

    /// Connects the client of a node.
    pub(super) async fn client(self: &Arc<Self>, node: u32) -> Arc<Fs3> {
        let line = Arc::new(SimTransport { cluster: self.clone(), node });
        let mut options = client_options(node);
        if let Some(key) = self.key_of(node) {
            options.identity.secret = options.identity.secret.derive_key(key.grant.clone(), [0; 32]);
        }
        Fs3::connect_through(line, options).await.expect("the manager is always reachable")
    }

    /// Gives a node an access key. Call it before the node connects.
    pub(super) fn set_key(&self, node: u32, grant: KeyGrant) {
        let key = VerifiedKey::new(&client_options(0).identity.secret, grant);
        lock(&self.keys).insert(node, Arc::new(key));
    }

    fn key_of(&self, node: u32) -> Option<Arc<VerifiedKey>> {
        lock(&self.keys).get(&node).cloned()
    }

    /// Connects a client of the storage servers only, as the metadata server has one.
    pub(super) async fn chunk_client(self: &Arc<Self>) -> ChunkClient {
        self.connect_chunks((0, 0)).await
    }

    async fn connect_chunks(self: &Arc<Self>, attempt: (u32, u64)) -> ChunkClient {
        loop {
            let line = Arc::new(SimTransport { cluster: self.clone(), node: 0 });
            if let Ok(client) =
                ChunkClient::connect_through(line, ClientOptions { attempt, ..client_options(0) }).await
            {
                return client;
            }
        }
    }

    /// Counts an event of a node or a server.
    pub(super) fn record_event(&self, what: &'static str, node: Option<u32>) {
        self.counts.add(what);
        if self.options.verbose {
            let node = node.map(|node| format!(": node {node}")).unwrap_or_default();
            println!("{:.3}  event: {what}{node}", elapsed().as_secs_f64());
        }
    }

    /// Records a successful poll that began at `asked`. The metadata server considers the node alive from
    /// then on.
    fn record_poll(&self, node: u32, asked: Duration) {
        let last = lock(&self.last_poll).insert(node, asked).unwrap_or(asked);
        if elapsed() >= last + LIVENESS_TIMEOUT {
            self.counts.add("nodes that missed the liveness timeout");
            lock(&self.away).push(Absence {
                node,
                begin: nanos(last),
                end: nanos(elapsed() + FLUSH_AFTER_RETURN),
            });
        }
    }

    /// The periods in which a node was silent for so long that others may have stopped waiting for it.
    pub(super) fn absences(&self) -> Vec<Absence> {
        // A killed node never polls again, and may have been silent before its death.
        let silent: Vec<u32> = lock(&self.last_poll)
            .iter()
            .filter(|(_, last)| elapsed() >= **last + LIVENESS_TIMEOUT)
            .map(|(node, _)| *node)
            .collect();
        silent.into_iter().for_each(|node| self.record_poll(node, elapsed()));
        std::mem::take(&mut lock(&self.away))
    }

    /// Starts the metadata server on the current contents of the store.
    pub(super) async fn start_meta(self: &Arc<Self>) {
        let root = RootOwner { uid: 0, gid: 0, mode: 0o777 };
        let meta = Meta::open(self.kv.clone(), Arc::new(WallClock::default()), root).await;
        let meta = meta.expect("the in-memory store does not fail");
        let term = meta.begin_term().await.expect("the in-memory store does not fail");
        let job = if self.options.bug == Some(Bug::UnfencedLeader) { 0 } else { ChunkClient::LEADER_JOB };
        // Production code must decide what happens when a missing chunk is copied or encoded.
        let chunks: Arc<dyn ChunkRemover> = match self.options.recovery {
            true => Arc::new(ClusterChunks::with_client(self.connect_chunks((term, job)).await)),
            false => self.storage.clone(),
        };
        let stripe_chains = CHAINS.iter().map(|chain| chain.get()).collect();
        meta.set_layout(ClusterLayout {
            chunk_bytes: CHUNK_BYTES,
            stripe_chains,
            copies: 2,
            groups: [((scheme(), 1), GROUP.to_vec())].into(),
            ..ClusterLayout::default()
        });
        meta.set_chunk_store(chunks.clone());
        meta.set_inline_limit(INLINE_LIMITS[self.options.seed as usize % INLINE_LIMITS.len()]);
        if self.options.bug == Some(Bug::ChangeTwice) {
            meta.switch_off_dedupe();
        }
        if self.options.bug == Some(Bug::UncheckedGc) {
            meta.switch_off_orphan_check();
        }
        if let Some(Bug::Without(guard)) = self.options.bug {
            meta.switch_off_snapshot_guard(guard);
        }
        let mut tasks = JoinSet::new();
        if self.options.snapshots {
            let meta = meta.clone();
            tasks.spawn(async move {
                loop {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    meta.remove_deleted_snapshots().await.expect("the in-memory store does not fail");
                }
            });
        }
        let (age, interval) = (Duration::from_secs(10), Duration::from_secs(2));
        tasks.spawn(garbage::run(
            meta.clone(),
            chunks.clone(),
            age,
            interval,
            Arc::default(),
            CancellationToken::new(),
        ));
        let locks = meta.clone();
        tasks.spawn(async move { locks.expire_lock_sessions(CancellationToken::new()).await });
        if self.options.clones {
            enable_coding(self.kv.as_ref()).await;
        }
        if self.options.clones || self.options.recovery {
            let coded = meta.clone();
            tasks.spawn(async move {
                coded.drop_unfinished().await.expect("the in-memory store does not fail");
                loop {
                    tokio::time::sleep(CODING_DELAY).await;
                    coded
                        .code_files(chunks.as_ref(), CODING_DELAY)
                        .await
                        .expect("the in-memory store does not fail");
                }
            });
        }
        if self.options.recovery {
            let counted = meta.clone();
            tasks.spawn(async move {
                loop {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    counted.count_for_quotas().await.expect("the in-memory store does not fail");
                }
            });
        }
        let (watched, ended) = (meta.clone(), self.ended_sessions.clone());
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(CLIENT_TIMEOUT / 8).await;
                watched
                    .expire_clients(CLIENT_TIMEOUT, |client, epoch| {
                        lock(&ended).insert(client.0, epoch.0);
                        true
                    })
                    .await
                    .expect("the in-memory store does not fail");
            }
        });
        *lock(&self.server) = Some(Server { meta, tasks, listings: Arc::default() });
    }

    /// The running metadata server.
    #[cfg(test)]
    pub(super) fn running_meta(&self) -> Arc<Meta> {
        lock(&self.server).as_ref().expect("the metadata server runs").meta.clone()
    }

    /// Kills the metadata server and its pending tasks.
    pub(super) fn kill_meta(&self) {
        drop(lock(&self.server).take());
    }

    /// Records the recalls that a node receives, and their acknowledgements.
    fn record_recalls(&self, node: u32, method: u16, head: &[u8], reply: &[u8]) {
        let (mut asked, now) = (lock(&self.recalls), elapsed());
        if method == method::WATCH {
            let reply = WatchReply::decode(reply).expect("a valid message");
            // A new recall was issued after the previous poll.
            let since = asked.polled.insert(node, now).unwrap_or(now);
            for recall in reply.recalls {
                asked.pending.entry((node, recall.id)).or_insert(since);
            }
        } else if method == method::RECALLED {
            for id in RecalledRequest::decode(head).expect("a valid message").ids {
                let since = asked.pending.remove(&(node, id));
                asked.late.extend(since.and_then(|since| late(node, since, now)));
            }
        }
    }

    /// The periods in which a live node took so long to flush that readers stopped waiting.
    pub(super) fn late(&self) -> Vec<Absence> {
        let asked = std::mem::take(&mut *lock(&self.recalls));
        let pending = asked.pending.iter().filter_map(|((node, _), since)| late(*node, *since, elapsed()));
        asked.late.into_iter().chain(pending).collect()
    }

    fn count_steps(&self, batch: &[u8]) {
        self.counts.add("batches");
        for step in BatchRequest::decode(batch).expect("a valid message").steps {
            let create = || NewFileRequest::decode(&step.request[..]).expect("a valid message");
            self.counts.add(match step.method as u16 {
                method::NEW_FILE if create().staged.is_some() => "creates with staged data",
                method::NEW_FILE if create().kind == 0 => "deferred creates",
                method::NEW_FILE => "deferred directories and symbolic links",
                method::UNLINK => "deferred unlinks",
                method::RENAME if step.new_session != step.session => "deferred renames between directories",
                method::RENAME => "deferred renames",
                _ if step.directory != 0 => "deferred attribute changes of files",
                _ => "deferred attribute changes",
            });
        }
    }

    /// Hands a request to the metadata server, if it runs.
    fn send_to_meta(
        self: &Arc<Self>,
        node: u32,
        method: u16,
        head: &[u8],
    ) -> Option<oneshot::Receiver<RawReply>> {
        let mut server = lock(&self.server);
        let Server { meta, tasks, listings } = server.as_mut()?;
        // Reap finished tasks.
        while tasks.try_join_next().is_some() {}
        if method == method::BATCH {
            self.count_steps(head);
        }
        if !matches!(method, method::WATCH | method::RECALLED) {
            self.counts.add("metadata requests");
        }
        let (sender, answer) = oneshot::channel();
        let key = self.key_of(node).map(|key| bugs::enforced_key(self.options.bug, key));
        let meta = bugs::Connection { meta: meta.clone(), key, listings: listings.clone() };
        let (head, options, cluster) = (head.to_vec(), self.options, self.clone());
        tasks.spawn(async move {
            let began = elapsed().as_secs_f64();
            let answer = bugs::answer(options.bug, &meta, method, &head).await;
            if options.verbose {
                trace::call(node, method, &head, &answer, began);
            }
            cluster.record_recalls(node, method, &head, answer.as_deref().unwrap_or_default());
            let _ = sender.send(answer.map(|head| (head, Vec::new())).map_err(|error| error.to_wire()));
        });
        Some(answer)
    }

    fn send_to_storage(
        &self,
        node: u32,
        method: u16,
        head: &[u8],
        payload: &[u8],
    ) -> oneshot::Receiver<RawReply> {
        let (sender, answer) = oneshot::channel();
        if let Some(key) = self.key_of(node) {
            self.counts.add("storage requests with a ticket");
            // The programs have every right, so a refusal is a fault even where they tolerate errors.
            let checked = fs3_storage::check_ticket(&key, method, head);
            assert_eq!(checked, Ok(()), "seed {}: storage request {method:#x}", self.options.seed);
        }
        let (storage, head, payload) = (self.storage.clone(), head.to_vec(), payload.to_vec());
        tokio::spawn(async move {
            let _ = sender.send(storage.handle(method, &head, &payload).await);
        });
        answer
    }
}

/// One node's transport to the cluster.
#[derive(Clone)]
pub(super) struct SimTransport {
    pub(super) cluster: Arc<Cluster>,
    pub(super) node: u32,
}

impl SimTransport {
    /// Delivers a reply from the manager, which never fails.
    fn managed<T: Clone + Send + Sync + 'static>(&self, answer: T) -> Managed<'_, T> {
        let route = Route { node: self.node, peer: "manager".into(), method: 0 };
        let serve: Serve<T> = Box::new(move || {
            let (sender, receiver) = oneshot::channel();
            let _ = sender.send(answer.clone());
            Some(receiver)
        });
        let answer = self.cluster.network.clone().carry(route, MANAGER_TIMEOUT, serve);
        Box::pin(async move {
            answer.await.map_err(|error| WireError::new(ErrorKind::Unavailable, error.to_string()))
        })
    }
}

impl Transport for SimTransport {
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        let Call { method, head, send, recv, timeout } = call;
        let (cluster, node, is_meta) = (self.cluster.clone(), self.node, peer == META);
        let (asked, is_poll) = (elapsed(), method == method::WATCH);
        let serve: Serve<RawReply> = Box::new(move || match is_meta {
            true => cluster.send_to_meta(node, method, &head),
            false if cluster.storage.is_revoked(method, &head, asked) => None,
            false => Some(cluster.send_to_storage(node, method, &head, send.as_deref().unwrap_or_default())),
        });
        let route = Route { node: self.node, peer: peer.to_owned(), method };
        let answer = self.cluster.network.clone().carry(route, timeout, serve);
        Box::pin(async move {
            let answer = answer.await;
            self.cluster.network.wait_while_paused(self.node).await;
            let (head, bytes) = answer??;
            if is_poll {
                self.cluster.record_poll(self.node, asked);
            }
            let data = recv.map(|mut buffer| {
                buffer.set_len(bytes.len());
                buffer.copy_from_slice(&bytes);
                buffer
            });
            Ok(Response { head: head.into(), data })
        })
    }

    fn pool(&self) -> &BufPool {
        &POOL
    }

    fn manager(&self) -> Arc<dyn Manager> {
        Arc::new(self.clone())
    }
}

impl Manager for SimTransport {
    fn get_routing(&self, request: GetRoutingRequest) -> Managed<'_, RoutingTable> {
        let table = self.managed(table());
        Box::pin(async move {
            if request.known_version > 0 {
                tokio::time::sleep(Duration::from_millis(request.wait_ms.into())).await;
            }
            table.await
        })
    }

    fn open_session(&self, request: OpenSessionRequest) -> Managed<'_, OpenSessionReply> {
        let next = || self.cluster.clients.fetch_add(1, Ordering::Relaxed) + 1;
        let client_id = match request.client_id {
            0 => self.cluster.key_of(self.node).map_or_else(next, |key| key.grant.client(next()).0),
            known => known,
        };
        if request.job_id == ChunkClient::LEADER_JOB {
            self.cluster.storage.fence_leaders(client_id, request.attempt_epoch);
        }
        self.managed(OpenSessionReply {
            client_id,
            session_epoch: next(),
            lease_ms: 10_000,
            cluster_id: String::new(),
        })
    }

    fn renew_session(&self, request: RenewSessionRequest) -> Managed<'_, RenewSessionReply> {
        let reply = self.managed(RenewSessionReply { lease_ms: 10_000 });
        Box::pin(async move {
            let reply = reply.await?;
            let has_ended =
                lock(&self.cluster.ended_sessions).get(&request.client_id) >= Some(&request.session_epoch);
            if has_ended { Err(WireError::new(ErrorKind::Stale, "the session has ended")) } else { Ok(reply) }
        })
    }

    fn close_session(&self, _: CloseSessionRequest) -> Managed<'_, ()> {
        self.managed(())
    }
}

fn client_options(node: u32) -> ClientOptions {
    let secret = ClusterSecret::from_bytes([7; 32]);
    let identity = Identity { cluster: ClusterId(1), secret, name: format!("node {node}") };
    // A low threshold for delegations, because these programs create few files.
    ClientOptions { holds_after: 2, ..ClientOptions::new("manager", identity) }
}

/// The erasure coding scheme of runs that use it.
pub(super) fn scheme() -> Scheme {
    Scheme::new(2, 1).expect("a valid scheme")
}

/// Enables erasure coding for all files.
async fn enable_coding(kv: &dyn Kv) {
    let mut tx = kv.begin();
    let stored = tx.get(&keys::inode(ROOT)).expect("a store").expect("a root directory");
    let mut root = InodeRecord::decode(ROOT, &stored).expect("a root directory");
    root.layout.coding = Some(scheme());
    tx.put(&keys::inode(ROOT), &root.encode());
    tx.put(&keys::uncoded(ROOT), &[]);
    tx.commit().await.expect("nobody else uses the store yet");
}

fn table() -> RoutingTable {
    let node = |node_id, role: NodeRole, address: &str| NodeInfo {
        node_id,
        role: role.into(),
        address: address.into(),
        alive: true,
        ..NodeInfo::default()
    };
    let all = || CHAINS.into_iter().chain(GROUP);
    let chains = all().map(|chain| ChainInfo {
        chain_id: chain.get(),
        version: 1,
        targets: vec![chain.get()],
        states: vec![PublicState::Serving.into()],
        ..ChainInfo::default()
    });
    let targets =
        all().map(|chain| TargetInfo { target_id: chain.get(), node_id: 2, ..TargetInfo::default() });
    RoutingTable {
        version: 1,
        nodes: vec![node(1, NodeRole::Meta, META), node(2, NodeRole::Storage, "storage")],
        targets: targets.collect(),
        chains: chains.collect(),
        replication: 1,
        chunk_bytes: CHUNK_BYTES,
        ..RoutingTable::default()
    }
}
