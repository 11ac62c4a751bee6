//! The servers: the shipped meta server on a store in memory, storage, and a manager that knows them.

use super::bugs::{self, Bug};
use super::counts::Counts;
use super::network::{Network, Route, Serve};
use super::program::Away;
use super::storage::{Answer, CHAINS, GROUP, Storage};
#[cfg(test)]
use super::time::WallClock;
use super::time::elapsed;
use super::{Options, tell};
use firefly_control::{Answer as Managed, Manager};
use firefly_net::{BufPool, Call, CallError, Identity, Response};
use firefly_proto::meta::{RecalledRequest, WatchReply};
use firefly_proto::methods::meta as method;
use firefly_proto::mgmtd::*;
use firefly_store::{Kv, MemKv};
use firefly_types::{ClusterId, ClusterSecret, ErrorKind, WireError, lock};
use fs3_client::world::World;
use fs3_client::{ChunkClient, ClientOptions, Fs3};
use fs3_core::coding::Scheme;
use fs3_core::leases::PRESENCE;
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

/// Address of the meta server. All others are storage.
const META: &str = "meta";

/// Bytes in a chunk: small, so that short files have several.
pub(super) const CHUNK_BYTES: u32 = 4096;

/// Most bytes of a small file, in worlds by turns: what programs write fits, hardly does, or lies on the chains.
const SMALL_BYTES: [usize; 4] = [16 << 10, 40, 4100, 0];

/// How long a client may be silent before the meta server closes its files.
const SILENCE: Duration = Duration::from_secs(30);

/// After this time without a write a file is coded.
const IDLE: Duration = Duration::from_millis(300);

/// Within this time a node that is heard of again has published what still counts.
const RETURN: Duration = Duration::from_secs(3);

/// After this time the meta server does not have those who look at a file wait any more for a node that has yet to publish
/// what it holds: its storage does not answer.
const STUCK: Duration = Duration::from_secs(10);

/// Longest wait for an answer of the manager.
const ANSWER: Duration = Duration::from_secs(3);

/// Payload memory of all worlds of this process: more than they ever use at once.
static POOL: LazyLock<BufPool> = LazyLock::new(|| BufPool::new(1 << 30));

/// What nodes were asked to do with files.
#[derive(Default)]
struct Asked {
    /// When each node was answered last.
    polled: BTreeMap<u32, Duration>,
    undone: BTreeMap<(u32, u64), Duration>,
    late: Vec<Away>,
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

fn late(node: u32, since: Duration, done: Duration) -> Option<Away> {
    (done >= since + STUCK).then(|| Away { node, begin: nanos(since), end: nanos(done + RETURN) })
}

/// One run of the meta server, with all that it is about to do.
struct Server {
    meta: Arc<Meta>,
    tasks: JoinSet<()>,
}

pub(super) struct Cluster {
    pub(super) network: Arc<Network>,
    pub(super) storage: Arc<Storage>,
    pub(super) counts: Counts,
    kv: Arc<dyn Kv>,
    server: Mutex<Option<Server>>,
    clients: AtomicU64,
    /// When each node asked for recalls the last time that it was answered.
    heard: Mutex<BTreeMap<u32, Duration>>,
    away: Mutex<Vec<Away>>,
    asked: Mutex<Asked>,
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
            heard: Mutex::default(),
            away: Mutex::default(),
            asked: Mutex::default(),
            options,
        });
        cluster.start_meta().await;
        cluster
    }

    /// Connects the client of a node.
    pub(super) async fn client(self: &Arc<Self>, node: u32) -> Arc<Fs3> {
        let line = Arc::new(Line { cluster: self.clone(), node });
        Fs3::connect_through(line, client_options(node)).await.expect("the manager is always reachable")
    }

    /// Connects a client of the storage servers only, as the metadata server has one.
    pub(super) async fn chunk_client(self: &Arc<Self>) -> ChunkClient {
        loop {
            let line = Arc::new(Line { cluster: self.clone(), node: 0 });
            if let Ok(client) = ChunkClient::connect_through(line, client_options(0)).await {
                return client;
            }
        }
    }

    /// Counts something that happens, to a node or to a server.
    pub(super) fn happens(&self, what: &'static str, node: Option<u32>) {
        self.counts.add(what);
        if self.options.tells {
            let node = node.map(|node| format!(": node {node}")).unwrap_or_default();
            println!("{:.3}  event: {what}{node}", elapsed().as_secs_f64());
        }
    }

    /// A node that had asked for recalls at `asked` is answered: the meta server counts on it from then on.
    fn hears(&self, node: u32, asked: Duration) {
        let last = lock(&self.heard).insert(node, asked).unwrap_or(asked);
        if elapsed() >= last + PRESENCE {
            self.counts.add("nodes that missed the liveness timeout");
            lock(&self.away).push(Away { node, begin: nanos(last), end: nanos(elapsed() + RETURN) });
        }
    }

    /// Nodes that were silent for so long that others have gone on without them, maybe.
    pub(super) fn away(&self) -> Vec<Away> {
        // One that was killed is not heard of again, and may have been silent before.
        let silent: Vec<u32> = lock(&self.heard)
            .iter()
            .filter(|(_, last)| elapsed() >= **last + PRESENCE)
            .map(|(node, _)| *node)
            .collect();
        silent.into_iter().for_each(|node| self.hears(node, elapsed()));
        std::mem::take(&mut lock(&self.away))
    }

    /// Starts the meta server on what its store holds.
    pub(super) async fn start_meta(self: &Arc<Self>) {
        // What happens to a missing chunk when it is copied or encoded is for the shipped code to decide.
        let chunks: Arc<dyn ChunkRemover> = match self.options.recovery {
            true => Arc::new(ClusterChunks::with_client(self.chunk_client().await)),
            false => self.storage.clone(),
        };
        let root = RootOwner { uid: 0, gid: 0, mode: 0o777 };
        let meta = Meta::open(self.kv.clone(), Arc::new(WallClock::default()), root).await;
        let meta = meta.expect("the in-memory store does not fail");
        let stripe_chains = CHAINS.iter().map(|chain| chain.get()).collect();
        meta.set_layout(ClusterLayout {
            chunk_bytes: CHUNK_BYTES,
            stripe_chains,
            copies: 2,
            groups: [((scheme(), 1), GROUP.to_vec())].into(),
            ..ClusterLayout::default()
        });
        meta.cut_with(chunks.clone());
        meta.set_most_small(SMALL_BYTES[self.options.seed as usize % SMALL_BYTES.len()]);
        if self.options.bug == Some(Bug::ChangeTwice) {
            meta.switch_off_dedupe();
        }
        if self.options.bug == Some(Bug::UncheckedGc) {
            meta.switch_off_orphan_check();
        }
        let mut tasks = JoinSet::new();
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
        tasks.spawn(async move { locks.give_up_silent_locks(CancellationToken::new()).await });
        if self.options.clones {
            ask_for_coding(self.kv.as_ref()).await;
        }
        if self.options.clones || self.options.recovery {
            let coded = meta.clone();
            tasks.spawn(async move {
                coded.drop_unfinished().await.expect("the in-memory store does not fail");
                loop {
                    tokio::time::sleep(IDLE).await;
                    coded.code_files(chunks.as_ref(), IDLE).await.expect("the in-memory store does not fail");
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
        let watched = meta.clone();
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(SILENCE / 8).await;
                watched
                    .expire_clients(SILENCE, |_, _| true)
                    .await
                    .expect("the in-memory store does not fail");
            }
        });
        *lock(&self.server) = Some(Server { meta, tasks });
    }

    /// The running meta server.
    #[cfg(test)]
    pub(super) fn running_meta(&self) -> Arc<Meta> {
        lock(&self.server).as_ref().expect("the meta server runs").meta.clone()
    }

    /// The meta server dies with all that it was about to do.
    pub(super) fn kill_meta(&self) {
        drop(lock(&self.server).take());
    }

    /// Notes what the meta server asks of a node, and when the node has done it.
    fn note_recalls(&self, node: u32, method: u16, head: &[u8], reply: &[u8]) {
        let (mut asked, now) = (lock(&self.asked), elapsed());
        if method == method::WATCH {
            let reply = WatchReply::decode(reply).expect("a valid message");
            // Whatever is new was not there the last time.
            let since = asked.polled.insert(node, now).unwrap_or(now);
            for recall in reply.recalls {
                asked.undone.entry((node, recall.id)).or_insert(since);
            }
        } else if method == method::RECALLED {
            for id in RecalledRequest::decode(head).expect("a valid message").ids {
                let since = asked.undone.remove(&(node, id));
                asked.late.extend(since.and_then(|since| late(node, since, now)));
            }
        }
    }

    /// Nodes that were there and took so long to publish what they held that those who looked did not wait.
    pub(super) fn late(&self) -> Vec<Away> {
        let asked = std::mem::take(&mut *lock(&self.asked));
        let undone = asked.undone.iter().filter_map(|((node, _), since)| late(*node, *since, elapsed()));
        asked.late.into_iter().chain(undone).collect()
    }

    /// Hands a request to the meta server, if it runs.
    fn ask_meta(self: &Arc<Self>, node: u32, method: u16, head: &[u8]) -> Option<oneshot::Receiver<Answer>> {
        let mut server = lock(&self.server);
        let Server { meta, tasks } = server.as_mut()?;
        // What has ended.
        while tasks.try_join_next().is_some() {}
        match method {
            method::NEW_FILE => self.counts.add("deferred creates"),
            method::REMOVE_NAMES => self.counts.add("deferred unlinks"),
            _ => {}
        }
        let (sender, answer) = oneshot::channel();
        let (meta, head, options, cluster) = (meta.clone(), head.to_vec(), self.options, self.clone());
        tasks.spawn(async move {
            let began = elapsed().as_secs_f64();
            let answer = bugs::answer(options.bug, &meta, method, &head).await;
            if options.tells {
                tell::call(node, method, &head, &answer, began);
            }
            cluster.note_recalls(node, method, &head, answer.as_deref().unwrap_or_default());
            let _ = sender.send(answer.map(|head| (head, Vec::new())).map_err(|error| error.to_wire()));
        });
        Some(answer)
    }

    fn ask_storage(&self, method: u16, head: &[u8], payload: &[u8]) -> oneshot::Receiver<Answer> {
        let (sender, answer) = oneshot::channel();
        let (storage, head, payload) = (self.storage.clone(), head.to_vec(), payload.to_vec());
        tokio::spawn(async move {
            let _ = sender.send(storage.handle(method, &head, &payload).await);
        });
        answer
    }
}

/// The cluster as the client of one node reaches it.
#[derive(Clone)]
pub(super) struct Line {
    pub(super) cluster: Arc<Cluster>,
    pub(super) node: u32,
}

impl Line {
    /// An answer of the manager, which is always there.
    fn managed<T: Clone + Send + Sync + 'static>(&self, answer: T) -> Managed<'_, T> {
        let route = Route { node: self.node, peer: "manager".into(), method: 0 };
        let serve: Serve<T> = Box::new(move || {
            let (sender, receiver) = oneshot::channel();
            let _ = sender.send(answer.clone());
            Some(receiver)
        });
        let answer = self.cluster.network.clone().carry(route, ANSWER, serve);
        Box::pin(async move {
            answer.await.map_err(|error| WireError::new(ErrorKind::Unavailable, error.to_string()))
        })
    }
}

impl World for Line {
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        let Call { method, head, send, recv, timeout } = call;
        let (cluster, node, is_meta) = (self.cluster.clone(), self.node, peer == META);
        let serve: Serve<Answer> = Box::new(move || match is_meta {
            true => cluster.ask_meta(node, method, &head),
            false => Some(cluster.ask_storage(method, &head, send.as_deref().unwrap_or_default())),
        });
        let (asked, is_poll) = (elapsed(), method == method::WATCH);
        let route = Route { node: self.node, peer: peer.to_owned(), method };
        let answer = self.cluster.network.clone().carry(route, timeout, serve);
        Box::pin(async move {
            let answer = answer.await;
            self.cluster.network.runs(self.node).await;
            let (head, bytes) = answer??;
            if is_poll {
                self.cluster.hears(self.node, asked);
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

impl Manager for Line {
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
            0 => next(),
            known => known,
        };
        self.managed(OpenSessionReply {
            client_id,
            session_epoch: next(),
            lease_ms: 10_000,
            cluster_id: String::new(),
        })
    }

    fn renew_session(&self, _: RenewSessionRequest) -> Managed<'_, RenewSessionReply> {
        self.managed(RenewSessionReply { lease_ms: 10_000 })
    }

    fn close_session(&self, _: CloseSessionRequest) -> Managed<'_, ()> {
        self.managed(())
    }
}

fn client_options(node: u32) -> ClientOptions {
    let secret = ClusterSecret::from_bytes([7; 32]);
    let identity = Identity { cluster: ClusterId(1), secret, name: format!("node {node}") };
    // Programs here do not make many names at once.
    ClientOptions { holds_after: 2, ..ClientOptions::new("manager", identity) }
}

/// How files are coded in the worlds where they are.
pub(super) fn scheme() -> Scheme {
    Scheme::new(2, 1).expect("a valid scheme")
}

/// Every file is to be coded.
async fn ask_for_coding(kv: &dyn Kv) {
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
