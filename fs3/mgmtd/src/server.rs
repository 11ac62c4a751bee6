//! The driver: gRPC in front, the store behind, one task that owns the state between them.
//!
//! Decide, make durable, publish, answer: nobody sees a decision that a restart would forget. While some become durable,
//! the next are made, and become durable together. Only an answer that changes nothing does not wait for clients'
//! sessions, on which no server's lease rests: so heartbeats are answered while the disk syncs.

use crate::event::{Event, Fence, Reply, Write};
use crate::history::History;
use crate::keys::{KeyEntry, KeyRequest};
use crate::probe_log::ClientOrigin;
use crate::state::ManagerState;
use crate::{MgmtdConfig, MgmtdError, bootstrap, metrics, migrate, persist, wire};
use firefly_control::{
    CheckToken, Directory, Sender, TargetReports, Timed, check_key, cluster_space, directory,
    is_old_heartbeat, issue_key, process, unix_seconds,
};
use firefly_metrics::names;
use firefly_proto::methods::MANAGER;
use firefly_proto::mgmtd as pb;
use firefly_proto::mgmtd::manager_server::{Manager, ManagerServer};
use firefly_proto::mgmtd::operator_server::{Operator, OperatorServer};
use firefly_proto::status::to_status;
use firefly_proto::store::Server;
use firefly_store::{Kv, Store, StoreError, StoreOptions};
use firefly_types::key::KeyGrant;
use firefly_types::{
    ClientId, ClusterSecret, ErrorKind, Incarnation, Nanos, NodeId, RoutingVersion, WireError, lock, protocol,
};
use fs3_core::format;
use futures::future::BoxFuture;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// The longest that a poll is held. Clients ask for less; a proxy between may want less still.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Events waiting for the state at most; more wait in their connections.
const QUEUE: usize = 1024;
/// What a server has said of itself is of no interest when nothing has been heard from it for so long.
const SILENT: Duration = Duration::from_secs(10);
/// Decisions that wait for the disk at most; then events wait.
const UNDER_WAY: usize = 1024;
/// For so long a routing table counts as the newest where nothing but usage has changed: a thousand clients that start
/// together cost one.
const FRESH: Duration = Duration::from_millis(50);
/// Decisions that are collected for one routing table while more events are waiting.
const MAX_BATCH: usize = 256;
/// How long the space of the cluster is cached.
const SPACE_TTL: Duration = Duration::from_millis(200);
/// With its headers, a TCP segment of this size fits into the smallest MTU of IPv6.
const MAX_SEGMENT_BYTES: u32 = 1200;

/// A manager that runs.
pub struct Running {
    /// Where it answers.
    pub addr: SocketAddr,
    task: JoinHandle<Result<(), MgmtdError>>,
}

impl Running {
    /// Waits until it has stopped, after its token fired or because its state cannot be kept.
    pub async fn finished(self) -> Result<(), MgmtdError> {
        self.task.await.unwrap_or_else(|e| Err(MgmtdError::Serve(format!("its task failed: {e}"))))
    }
}

/// Starts a manager. Returns once it listens; it runs until `stop` fires.
pub async fn serve(config: MgmtdConfig, stop: CancellationToken) -> Result<Running, MgmtdError> {
    let dir = config.data_dir.clone();
    let opened = tokio::task::spawn_blocking(move || Store::open(&dir, StoreOptions::default())).await;
    let store = opened.map_err(|e| MgmtdError::Serve(format!("opening the store: {e}")))??;
    let alone = Server { id: 1, address: config.listen.to_string() };
    serve_on(store, config, Arc::new(alone), stop).await
}

/// As [`serve`], on a store that is open and leads. `servers` tells clients who else may. Ends with an error when it does
/// not lead any more.
pub async fn serve_on(
    store: Arc<Store>,
    config: MgmtdConfig,
    servers: Arc<dyn Directory>,
    stop: CancellationToken,
) -> Result<Running, MgmtdError> {
    let MgmtdConfig { listen, identity, settings, .. } = config;
    settings.check()?;
    migrate::raise_stored(&*store, &identity).await?;
    let tables =
        persist::load_or_create(&*store, identity.cluster, &settings, || bootstrap::first_tables(&settings))
            .await?;

    let listener = tokio::net::TcpListener::bind(listen)
        .await
        .and_then(firefly_types::listen::with_max_backlog)
        .and_then(with_small_segments)
        .map_err(|source| MgmtdError::Listen { addr: listen, source })?;
    let addr = listener.local_addr().map_err(|source| MgmtdError::Listen { addr: listen, source })?;

    let clock = Clock(Instant::now());
    let timing = settings.timing.clone();
    let state = ManagerState::new(settings, tables, clock.now());
    let (events, inbox) = mpsc::channel(QUEUE);
    let table = Arc::new(wire::routing_table(&state, clock.now()));
    let (tables, published) = watch::channel(History::new(table.clone()));
    // Ends with either side: a manager whose state has failed must not go on answering.
    let stop = stop.child_token();
    let neighbours = Neighbours::default();
    let owner = Owner {
        state,
        store: store.clone(),
        clock,
        newest: (clock.now(), table),
        tables,
        tick: timing.tick(),
        neighbours: neighbours.clone(),
        committing: None,
        decided: Decided::default(),
        fenced: Vec::new(),
    };
    let owner = tokio::spawn(owner.run(inbox, stop.clone()));
    let service = Service {
        events,
        neighbours,
        reports: Reports::default(),
        targets: Arc::default(),
        published,
        space: Arc::default(),
        routing_bytes: Arc::default(),
        turns: Arc::new(Semaphore::new(
            std::thread::available_parallelism().map_or(1, |n| n.get().div_ceil(2)),
        )),
        stop: stop.clone(),
        cluster: identity.cluster.to_string(),
        secret: identity.secret.clone(),
        interval_ms: timing.heartbeat_ms,
        session_ms: timing.session_ms,
    };
    let timed = Timed::new(&MANAGER);
    let (asked, answered) = (service.clone(), timed.clone());
    let offer = firefly_metrics::register_collector(move || {
        let (asked, mut samples) = (asked.clone(), answered.samples("manager"));
        async move {
            // A manager that stops has nothing more to say.
            if let (Ok(table), Ok(workers)) =
                (asked.ask(Message::Table).await, asked.ask(Message::Workers).await)
            {
                samples.extend(metrics::samples(&table, &workers));
                samples.push(names::ROUTING_SENT.counts(&[], asked.routing_bytes.load(Ordering::Relaxed)));
            }
            samples
        }
    });
    let registry = firefly_registry::service(&store, service.clone(), &identity.secret);
    let operator = OperatorServer::with_interceptor(service.clone(), CheckToken::new(&identity.secret));
    let service = ManagerServer::with_interceptor(service, CheckToken::accepting_keys(&identity.secret));
    let backups = firefly_group::backups(&store, &identity.secret);
    let servers = directory(servers, &identity.secret);
    let incoming = firefly_control::accept_connections(listener, &identity.secret);
    let task = tokio::spawn(async move {
        let _offer = offer;
        let server = tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(Duration::from_secs(10)))
            .http2_keepalive_timeout(Some(Duration::from_secs(10)))
            .layer(timed)
            .add_service(service)
            .add_service(operator)
            .add_service(registry)
            .add_service(backups)
            .add_service(servers);
        let server = firefly_control::serve_until_stopped(incoming, stop.clone(), |connections, signal| {
            server.serve_with_incoming_shutdown(connections, signal)
        });
        let served = server.await.map_err(|e| MgmtdError::Serve(e.to_string()));
        stop.cancel();
        let owned =
            owner.await.unwrap_or_else(|e| Err(MgmtdError::Serve(format!("the state task failed: {e}"))));
        // Closing writes a checkpoint, which blocks.
        let closed = tokio::task::spawn_blocking(move || drop(store)).await;
        closed.map_err(|e| MgmtdError::Serve(format!("closing the store: {e}")))?;
        owned.and(served)
    });
    tracing::info!(%addr, "the manager is listening");
    Ok(Running { addr, task })
}

/// Limits the packets of all connections, in both directions, to a size that every network carries. A machine with an MTU
/// fault then still sends heartbeats and receives routing tables, and the manager can tell its fault from a crash.
fn with_small_segments(listener: tokio::net::TcpListener) -> std::io::Result<tokio::net::TcpListener> {
    if !listener.local_addr()?.ip().is_loopback()
        // Sandboxed kernels lack the option.
        && let Err(error) = socket2::SockRef::from(&listener).set_tcp_mss(MAX_SEGMENT_BYTES)
    {
        tracing::debug!(%error, "cannot limit the segment size of the manager's connections");
    }
    Ok(listener)
}

/// Monotonic, from the start of the process. It need not count suspend: on this side, a clock that
/// runs late only waits longer before it replaces a server.
#[derive(Clone, Copy)]
struct Clock(Instant);

impl Clock {
    fn now(self) -> Nanos {
        // Not from zero, so that "long ago" can be told from the start.
        Nanos(1).after(self.0.elapsed())
    }
}

/// Who waits for the answer to an event.
type Answer = oneshot::Sender<Result<Reply, WireError>>;

#[allow(clippy::large_enum_variant, reason = "most messages are heartbeats")]
enum Message {
    Event(Event, Answer),
    Table(oneshot::Sender<Arc<pb::RoutingTable>>),
    Workers(oneshot::Sender<Vec<pb::WorkerInfo>>),
    Recovery(oneshot::Sender<pb::RecoveryReport>),
}

/// What servers have said of themselves with their last heartbeats, for people, and when.
type Reports = Arc<Mutex<BTreeMap<NodeId, (Instant, pb::ServerReport, Option<i64>)>>>;

/// Processes that run on this machine and whose end can therefore be seen.
type Neighbours = Arc<Mutex<BTreeMap<(NodeId, Incarnation), pb::ProcessIdentity>>>;

/// What follows a decision when it is durable.
struct Outcome {
    notes: Vec<String>,
    /// Nobody waits to hear what comes of the passing of time.
    answer: Option<(Result<Reply, WireError>, Answer)>,
}

/// Decisions that become durable together.
#[derive(Default)]
struct Decided {
    writes: BTreeSet<Write>,
    outcomes: Vec<Outcome>,
    /// Something has changed beside sessions of clients and log positions.
    is_for_all: bool,
    /// They change the routing table. It is built once for all of them, when they go to the disk.
    publishes: bool,
    table: Option<Arc<pb::RoutingTable>>,
}

struct Owner {
    state: ManagerState,
    store: Arc<Store>,
    clock: Clock,
    tables: watch::Sender<History>,
    /// With the newest usage, and when it was made.
    newest: (Nanos, Arc<pb::RoutingTable>),
    tick: Duration,
    neighbours: Neighbours,
    /// On its way to the disk. One at a time: a later state of a record must not be overwritten by an earlier one.
    committing: Option<(BoxFuture<'static, Result<u64, StoreError>>, Decided)>,
    /// What comes next.
    decided: Decided,
    /// Answers that wait until servers refuse the sessions of others.
    fenced: Vec<(Fence, Reply, Answer)>,
}

impl Owner {
    async fn run(
        mut self,
        mut inbox: mpsc::Receiver<Message>,
        stop: CancellationToken,
    ) -> Result<(), MgmtdError> {
        let served = self.serve(&mut inbox, &stop).await;
        if let Err(error) = &served {
            tracing::warn!(%error, "the manager is stopping, because its store has refused a change");
            stop.cancel();
        }
        served
    }

    async fn serve(
        &mut self,
        inbox: &mut mpsc::Receiver<Message>,
        stop: &CancellationToken,
    ) -> Result<(), MgmtdError> {
        let mut ticks = tokio::time::interval(self.tick);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let has_room = self.decided.outcomes.len() < UNDER_WAY;
            let durable = async {
                match &mut self.committing {
                    Some((durable, _)) => durable.await,
                    None => std::future::pending().await,
                }
            };
            // What has arrived goes before the passing of time: a heartbeat that waits in the queue
            // must not be overtaken by the verdict on its silence.
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                durable = durable => {
                    durable?;
                    let decided = self.committing.take().map(|(_, decided)| decided).unwrap_or_default();
                    if let Some(table) = decided.table {
                        self.newest = (self.clock.now(), table.clone());
                        self.tables.send_modify(|history| history.push(table));
                    }
                    decided.outcomes.into_iter().for_each(|outcome| self.conclude(outcome));
                }
                message = inbox.recv(), if has_room => match message {
                    Some(Message::Event(event, answer)) => self.step(event, Some(answer)).await?,
                    Some(Message::Table(answer)) => {
                        let _ = answer.send(self.newest_table());
                    }
                    Some(Message::Workers(answer)) => {
                        let _ = answer.send(self.state.workers());
                    }
                    Some(Message::Recovery(answer)) => {
                        let _ = answer.send(wire::recovery_report(&self.state));
                    }
                    None => return Ok(()),
                },
                _ = ticks.tick(), if has_room => {
                    for (node, incarnation) in self.ended_neighbours() {
                        self.step(Event::Ended { node, incarnation }, None).await?;
                    }
                    self.step(Event::Tick, None).await?;
                }
            }
            if !self.decided.publishes || inbox.is_empty() || self.decided.outcomes.len() >= MAX_BATCH {
                self.commit()?;
            }
            self.answer_fenced();
        }
    }

    /// Sends what was decided to the disk, if nothing is on its way there.
    fn commit(&mut self) -> Result<(), MgmtdError> {
        if self.committing.is_some() || self.decided.outcomes.is_empty() {
            return Ok(());
        }
        let mut decided = std::mem::take(&mut self.decided);
        decided.table =
            decided.publishes.then(|| Arc::new(wire::routing_table(&self.state, self.clock.now())));
        let writes: Vec<Write> = decided.writes.iter().copied().collect();
        let mut txn = self.store.begin();
        // Only puts and deletes, by the only writer: nothing that could conflict.
        persist::write(&self.state, &writes, &mut txn)?;
        self.committing = Some((Box::pin(txn.commit()), decided));
        Ok(())
    }

    /// A decision may be seen.
    fn conclude(&mut self, Outcome { notes, answer }: Outcome) {
        for note in &notes {
            tracing::info!("{note}");
        }
        match answer {
            Some((Ok(reply @ Reply::Session { fence: Some(fence), .. }), answer)) => {
                self.fenced.push((fence, reply, answer));
            }
            // Whoever asked may have gone away.
            Some((reply, answer)) => _ = answer.send(reply),
            None => {}
        }
    }

    /// Whether all that has been decided may be seen, but for sessions that are being opened or closed.
    fn is_durable(&self) -> bool {
        !self.decided.is_for_all && self.committing.as_ref().is_none_or(|(_, decided)| !decided.is_for_all)
    }

    /// The published table with what servers have reported last.
    fn newest_table(&mut self) -> Arc<pb::RoutingTable> {
        let now = self.clock.now();
        if self.is_durable() && now.since(self.newest.0) >= FRESH {
            self.newest = (now, Arc::new(wire::routing_table(&self.state, now)));
        }
        self.newest.1.clone()
    }

    /// Answers those that need not wait any longer.
    fn answer_fenced(&mut self) {
        let now = self.clock.now();
        for (_, reply, answer) in self.fenced.extract_if(.., |(f, ..)| self.state.is_in_force(*f, now)) {
            let _ = answer.send(Ok(reply));
        }
    }

    /// Those that still count as alive and whose processes have ended.
    fn ended_neighbours(&self) -> Vec<(NodeId, Incarnation)> {
        let mut neighbours = lock(&self.neighbours);
        // The newest start of each node is of interest, until it has been found to be over.
        let counts = |node: &NodeId, incarnation: &Incarnation| {
            self.state.nodes.get(node).is_none_or(|n| !n.retired.contains(incarnation))
        };
        neighbours.retain(|(node, incarnation), _| counts(node, incarnation));
        let ended = neighbours.iter().filter(|(_, process)| process::is_gone(process));
        ended.map(|(key, _)| *key).collect()
    }

    async fn step(&mut self, event: Event, answer: Option<Answer>) -> Result<(), MgmtdError> {
        // Another manager may have given what this one would give.
        self.store.assured().await?;
        let decisions = self.state.step(event, self.clock.now());
        let answer = answer.map(|answer| (decisions.reply, answer));
        let is_of_clients =
            |write: &Write| matches!(write, Write::Session(_) | Write::Counters | Write::Progress(_));
        let is_for_all = decisions.publishes || !decisions.writes.iter().all(is_of_clients);
        let outcome = Outcome { notes: decisions.notes, answer };
        if decisions.writes.is_empty() && !is_for_all && self.is_durable() {
            self.conclude(outcome);
        } else {
            self.decided.writes.extend(decisions.writes);
            self.decided.outcomes.push(outcome);
            self.decided.is_for_all |= is_for_all;
            self.decided.publishes |= decisions.publishes;
        }
        Ok(())
    }
}

#[derive(Clone)]
struct Service {
    events: mpsc::Sender<Message>,
    neighbours: Neighbours,
    reports: Reports,
    targets: Arc<Mutex<BTreeMap<u32, TargetReports>>>,
    published: watch::Receiver<History>,
    /// The last reply about the cluster's space, and when it was computed.
    space: Arc<tokio::sync::Mutex<Option<(Instant, pb::RoutingTable)>>>,
    /// The size of all replies to `GetRouting`.
    routing_bytes: Arc<AtomicU64>,
    /// To answer with a whole table. If all clients that wait for one were answered at once, heartbeats would wait for that.
    turns: Arc<Semaphore>,
    stop: CancellationToken,
    cluster: String,
    secret: ClusterSecret,
    interval_ms: u32,
    session_ms: u32,
}

impl Service {
    async fn ask<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Message) -> Result<T, Status> {
        let (answer, answered) = oneshot::channel();
        let stopping =
            || to_status(&WireError::new(ErrorKind::Unavailable, "the manager is stopping; try again"));
        self.events.send(make(answer)).await.map_err(|_| stopping())?;
        answered.await.map_err(|_| stopping())
    }

    /// A reply with only the version and the space.
    async fn space(&self) -> Result<pb::RoutingTable, Status> {
        let mut cached = self.space.lock().await;
        if let Some((_, reply)) = cached.as_ref().filter(|(at, _)| at.elapsed() < SPACE_TTL) {
            return Ok(reply.clone());
        }
        let table = self.ask(Message::Table).await?;
        let version = table.version;
        let space = tokio::task::spawn_blocking(move || cluster_space(&table)).await;
        let space =
            space.map_err(|error| Status::internal(format!("cannot compute the free space: {error}")))?;
        let reply = pb::RoutingTable { version, space: Some(space), ..Default::default() };
        // Before any target has reported, the size is zero, which `df` must not show once the chains serve.
        *cached = space.grantable_bytes.map(|_| (Instant::now(), reply.clone()));
        Ok(reply)
    }

    async fn routing(&self, request: pb::GetRoutingRequest) -> Result<pb::RoutingTable, Status> {
        let pb::GetRoutingRequest { known_version: known, wait_ms, accepts_delta, .. } = request;
        let mut published = self.published.clone();
        let newest = published.borrow().table().version;
        if known > newest {
            let message = format!(
                "the caller has routing table {}, but this manager only has {}: the manager has lost its \
                 state",
                RoutingVersion(known),
                RoutingVersion(newest)
            );
            return Err(to_status(&WireError::new(ErrorKind::Stale, message)));
        }
        let wait = Duration::from_millis(wait_ms.into()).min(MAX_WAIT);
        tokio::select! {
            // All three mean the same: answer with what there is.
            _ = published.wait_for(|history| history.table().version > known) => {}
            () = tokio::time::sleep(wait) => {}
            () = self.stop.cancelled() => {}
        }
        if let Some(difference) = accepts_delta.then(|| published.borrow().since(known)).flatten() {
            return Ok(difference);
        }
        let turn = self.turns.clone().acquire_owned().await;
        let news = published.borrow().table().clone();
        // Only those who wait for a change take it as it was published, without the newest usage: they are many.
        let table = if known > 0 && news.version > known { news } else { self.ask(Message::Table).await? };
        let answer = Arc::unwrap_or_clone(table);
        // This runs when the task that is at work here, which encodes the answer next, gives way.
        tokio::spawn(async move { drop(turn) });
        Ok(answer)
    }

    async fn step(&self, event: Result<Event, WireError>) -> Result<Reply, Status> {
        let event = event.map_err(|e| to_status(&e))?;
        self.ask(|answer| Message::Event(event, answer)).await?.map_err(|e| to_status(&e))
    }

    /// The request's access key, if it has one. Fails if the key has ended, or does not own `client_id` (0: none).
    fn key_of<T>(&self, request: &Request<T>, client_id: u64) -> Result<Option<KeyGrant>, Status> {
        let Some(key) = request.extensions().get::<KeyGrant>() else { return Ok(None) };
        check_key(self.published.borrow().table(), key).map_err(|error| to_status(&error))?;
        if client_id != 0 && !key.owns(ClientId(client_id)) {
            return Err(Status::permission_denied(format!(
                "client {client_id} does not belong to key {}",
                key.id
            )));
        }
        Ok(Some(key.clone()))
    }

    async fn keys(&self, request: Result<KeyRequest, WireError>) -> Result<Vec<KeyEntry>, Status> {
        match self.step(request.map(Event::Keys)).await? {
            Reply::Keys(keys) => Ok(keys),
            other => Err(unexpected(&other)),
        }
    }

    async fn one_key(&self, request: Result<KeyRequest, WireError>) -> Result<KeyEntry, Status> {
        self.keys(request).await?.pop().ok_or_else(|| unexpected(&Reply::Keys(Vec::new())))
    }
}

fn unexpected(reply: &Reply) -> Status {
    to_status(&WireError::new(ErrorKind::Internal, format!("unexpected reply {reply:?} in the manager")))
}

#[tonic::async_trait]
impl Manager for Service {
    async fn heartbeat(
        &self,
        request: Request<pb::HeartbeatRequest>,
    ) -> Result<Response<pb::HeartbeatReply>, Status> {
        if request.extensions().get::<KeyGrant>().is_some() {
            return Err(Status::permission_denied("a server needs the cluster secret, not an access key"));
        }
        if request.get_ref().format_version < format::NEWEST
            || is_old_heartbeat(request.metadata(), request.get_ref())
        {
            let refusal = protocol::refusal(NodeId(request.get_ref().node_id));
            return Err(to_status(&WireError::new(ErrorKind::Unsupported, refusal)));
        }
        let mut request = request.into_inner();
        lock(&self.targets)
            .entry(request.node_id)
            .or_default()
            .restore(&mut request)
            .map_err(|e| to_status(&e))?;
        let (process, targets_version) = (request.process.take(), request.targets_version);
        let report = wire::report(&mut request);
        let key = (NodeId(request.node_id), Incarnation(request.incarnation));
        let clock_offset_ms = i64::try_from(request.unix_ms).ok().filter(|theirs| *theirs != 0);
        let clock_offset_ms =
            clock_offset_ms.map(|theirs| theirs.saturating_sub_unsigned(firefly_types::clock::unix_ms()));
        let reply = self.step(wire::heartbeat(request)).await?;
        if let Some(process) = process.filter(process::is_here) {
            lock(&self.neighbours).entry(key).or_insert(process);
        }
        lock(&self.reports).insert(key.0, (Instant::now(), report, clock_offset_ms));
        match reply {
            Reply::Lease { routing_version, lease, full, aside } => Ok(Response::new(pb::HeartbeatReply {
                routing_version: routing_version.0,
                lease_ms: lease.as_millis() as u32,
                interval_ms: self.interval_ms,
                cluster_format_version: format::NEWEST,
                targets_version,
                full: full
                    .into_iter()
                    .map(|(t, gives_way)| pb::FullTarget { target_id: t.0, gives_way })
                    .collect(),
                aside: aside.into_iter().map(|t| t.0).collect(),
            })),
            other => Err(unexpected(&other)),
        }
    }

    async fn get_routing(
        &self,
        request: Request<pb::GetRoutingRequest>,
    ) -> Result<Response<pb::RoutingTable>, Status> {
        self.key_of(&request, 0)?;
        let request = request.into_inner();
        let reply = if request.only_space { self.space().await? } else { self.routing(request).await? };
        self.routing_bytes.fetch_add(reply.encoded_len() as u64, Ordering::Relaxed);
        Ok(Response::new(reply))
    }

    async fn open_session(
        &self,
        request: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionReply>, Status> {
        let key = self.key_of(&request, request.get_ref().client_id)?;
        match self.step(wire::open_session(request.into_inner(), key)).await? {
            Reply::Session { client, epoch, .. } => {
                Ok(firefly_control::reply_with_time(pb::OpenSessionReply {
                    client_id: client.0,
                    session_epoch: epoch.0,
                    lease_ms: self.session_ms,
                    cluster_id: self.cluster.clone(),
                }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn renew_session(
        &self,
        request: Request<pb::RenewSessionRequest>,
    ) -> Result<Response<pb::RenewSessionReply>, Status> {
        let key = self.key_of(&request, request.get_ref().client_id)?.map(|key| key.id);
        let sender = request.extensions().get::<Sender>().and_then(|sender| sender.address);
        let request = request.into_inner();
        let event = wire::session(request.client_id, request.session_epoch);
        self.step(event.map(|(client, epoch)| Event::RenewSession { client, epoch })).await?;
        if let Some(sender) = sender.filter(|_| !request.probes.is_empty()) {
            let origin = ClientOrigin { ip: sender.ip().to_canonical().to_string(), key };
            let (client, probes) = (ClientId(request.client_id), wire::probes(request.probes));
            self.step(Ok(Event::ClientProbes { client, origin, probes })).await?;
        }
        Ok(firefly_control::reply_with_time(pb::RenewSessionReply { lease_ms: self.session_ms }))
    }

    async fn close_session(
        &self,
        request: Request<pb::CloseSessionRequest>,
    ) -> Result<Response<pb::CloseSessionReply>, Status> {
        let has_key = self.key_of(&request, request.get_ref().client_id)?.is_some();
        let pb::CloseSessionRequest { client_id, session_epoch, revoke } = request.into_inner();
        let event = match revoke {
            true if has_key => return Err(Status::permission_denied("an access key cannot revoke sessions")),
            true => Ok(Event::RevokeSession { client: ClientId(client_id) }),
            false => wire::session(client_id, session_epoch)
                .map(|(client, epoch)| Event::CloseSession { client, epoch }),
        };
        self.step(event).await?;
        Ok(Response::new(pb::CloseSessionReply {}))
    }
}

#[tonic::async_trait]
impl Operator for Service {
    async fn administer(
        &self,
        request: Request<pb::AdministerRequest>,
    ) -> Result<Response<pb::AdministerReply>, Status> {
        match self.step(wire::order(request.into_inner())).await? {
            Reply::Accepted(message) => Ok(Response::new(pb::AdministerReply { message })),
            other => Err(unexpected(&other)),
        }
    }

    async fn create_key(
        &self,
        request: Request<pb::KeyInfo>,
    ) -> Result<Response<pb::CreateKeyReply>, Status> {
        let key = KeyEntry::from_wire(request.into_inner());
        let key = self.one_key(key.map(|key| KeyRequest::Create { key, unix_s: unix_seconds() })).await?;
        let secret = issue_key(&self.secret, key.grant.clone()).to_text();
        Ok(Response::new(pb::CreateKeyReply { key: Some(key.to_wire()), secret }))
    }

    async fn list_keys(
        &self,
        request: Request<pb::ListKeysRequest>,
    ) -> Result<Response<pb::ListKeysReply>, Status> {
        let keys = self.keys(Ok(KeyRequest::List { after: request.into_inner().after })).await?;
        Ok(Response::new(pb::ListKeysReply { keys: keys.iter().map(KeyEntry::to_wire).collect() }))
    }

    async fn revoke_key(
        &self,
        request: Request<pb::RevokeKeyRequest>,
    ) -> Result<Response<pb::KeyInfo>, Status> {
        Ok(Response::new(self.one_key(Ok(KeyRequest::Revoke(request.into_inner().name))).await?.to_wire()))
    }

    async fn get_recovery(
        &self,
        _: Request<pb::GetRecoveryRequest>,
    ) -> Result<Response<pb::RecoveryReport>, Status> {
        let mut report = self.ask(Message::Recovery).await?;
        let reports = lock(&self.reports);
        let running = reports.iter().filter(|(_, (heard, ..))| heard.elapsed() < SILENT);
        report.clock_offsets_ms =
            running.filter_map(|(node, (.., offset))| Some((node.0, (*offset)?))).collect();
        Ok(Response::new(report))
    }

    async fn list_workers(
        &self,
        _: Request<pb::ListWorkersRequest>,
    ) -> Result<Response<pb::ListWorkersReply>, Status> {
        let workers = self.ask(Message::Workers).await?;
        let mut reports = lock(&self.reports);
        reports.retain(|_, (heard, ..)| heard.elapsed() < SILENT);
        let servers = reports.values().map(|(_, report, _)| report.clone()).collect();
        Ok(Response::new(pb::ListWorkersReply { workers, servers }))
    }
}
