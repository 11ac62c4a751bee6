//! The lanes to one server: dialled when needed, again when lost, and each call given the best of
//! those that live.
//!
//! A call never waits for RDMA, unless the options require it. Its lane starts on TCP. Background tasks probe the
//! ports, and replace the lane's connection when one works.

use super::carrier::{Carriers, Link, Want, is_same_machine};
use super::connection::{Connection, PortWatch};
use super::incast::Incast;
use super::info::{PeerInfo, SAME_MACHINE};
use super::lanes::{Class, Plan};
use super::link_speed::LocalLink;
use super::port_health::PortHealth;
use super::{ClientOptions, Identity, drive_handshake, ended};
use crate::buf::Heads;
use crate::error::{CallError, HandshakeError};
use crate::fabric::Transport;
use crate::handshake::{self, Agreed, Initiator, Purpose, Terms};
use crate::link::tls::{self, Tls};
use crate::link::{Counters, LinkOptions, local, tcp};
use firefly_types::{Backoff, lock};
use futures::future::select_ok;
use rand::RngExt;
use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};

/// Longest pause between two tries to bring a lost lane back while others carry its calls.
const RELANE: Backoff =
    Backoff { first: Duration::from_millis(50), most: Duration::from_secs(5), total: Duration::MAX };

/// A client's concurrent probes of one port, each of which holds locked memory and descriptors. The limit is per port, so
/// that a working port never waits for unreachable ones.
pub(super) const MAX_PROBES_PER_PORT: usize = 8;

/// Makes connections.
pub(super) struct Dialer {
    pub(super) carriers: Carriers,
    pub(super) identity: Identity,
    pub(super) options: ClientOptions,
    /// If members are reached by TLS.
    pub(super) tls: Option<Tls>,
    pub(super) heads: Heads,
    pub(super) incast: Arc<Incast>,
    pub(super) counters: Arc<Counters>,
    pub(super) connections: AtomicU64,
    pub(super) refused: AtomicU64,
    /// By server. All client shards share it, so that only one probes a port.
    pub(super) health: Mutex<HashMap<String, Weak<watch::Sender<PortHealth>>>>,
    /// By port.
    pub(super) probe_slots: Vec<Semaphore>,
}

impl Dialer {
    fn has_fallback(&self) -> bool {
        self.options.fabric.options().transport != Transport::Rdma
    }

    fn health_of(&self, peer: &str, rails: usize) -> Arc<watch::Sender<PortHealth>> {
        let mut all = lock(&self.health);
        all.get(peer).and_then(Weak::upgrade).unwrap_or_else(|| {
            let health =
                Arc::new(watch::Sender::new(PortHealth::new(rails, self.has_fallback(), Instant::now())));
            all.retain(|_, health| health.strong_count() > 0);
            all.insert(peer.to_owned(), Arc::downgrade(&health));
            health
        })
    }

    /// Connects `lane` to `peer` as `want` says. Tells `routes` about the speed of a TCP link, and whether the server is
    /// on this machine.
    async fn dial(
        &self,
        peer: &str,
        want: Want,
        lane: usize,
        routes: &Mutex<Routes>,
    ) -> Result<Current, CallError> {
        if let Want::Rail(rail) = want
            && let Some(reason) = self.carriers.why_down(rail)
        {
            return Err(no_way(peer, reason));
        }
        let class = if lane == 0 { Class::Small } else { Class::Bulk };
        let unreachable = |source| CallError::Unreachable { peer: peer.to_owned(), source };
        let mut stream = tokio::time::timeout(self.options.connect_time, TcpStream::connect(peer))
            .await
            .map_err(|_| unreachable(io::ErrorKind::TimedOut.into()))?
            .map_err(unreachable)?;
        let counters = Counters::part_of(&self.counters);
        let link = LinkOptions {
            counters: counters.clone(),
            stall: self.options.stall_time,
            heads: self.heads.of_connection(),
            class: self.options.fabric.options().class(self.options.traffic),
        };
        tcp::configure(&stream, &link).map_err(unreachable)?;
        let addresses = stream.local_addr().ok().zip(stream.peer_addr().ok());
        lock(routes).is_same_machine = self.has_fallback() && is_same_machine(&stream);
        let Identity { cluster, secret, name } = &self.identity;
        let plan = self.carriers.plan(want, class, &stream);
        let terms = Terms { encrypts: plan.encrypts, ..Terms::new(*cluster, secret, Purpose::Rpc) };
        let (mut machine, hello) = Initiator::start(terms, name, plan.hello(), handshake::nonce());
        let shake = async {
            let Some(tls) = &self.tls else {
                let agreed = greet(&mut stream, &hello, &mut machine).await?;
                return plan.dial(&agreed, stream, link).await;
            };
            let mut stream = tls.connect(stream, class == Class::Bulk).await?;
            greet(&mut stream, &hello, &mut machine).await?;
            let link = tls::split(stream, link).map_err(|e| HandshakeError::Ended(e.to_string()))?;
            Ok(Link::Tls(link))
        };
        let dialled = tokio::time::timeout(self.options.handshake_time, shake)
            .await
            .unwrap_or(Err(HandshakeError::TimedOut));
        let link = match dialled {
            Ok(dialled) => dialled,
            // A server that goes away meanwhile is no stranger; ask again later.
            Err(HandshakeError::Ended(reason)) => {
                return Err(unreachable(io::Error::new(io::ErrorKind::ConnectionReset, reason)));
            }
            Err(HandshakeError::Rail { reason, .. }) => return Err(no_way(peer, reason)),
            Err(reason) => {
                self.refused.fetch_add(1, Ordering::Relaxed);
                return Err(CallError::Refused { peer: peer.to_owned(), reason });
            }
        };
        self.connections.fetch_add(1, Ordering::Relaxed);
        let local_link = match (&link, want) {
            (Link::Verbs(..), Want::Rail(rail)) => LocalLink::of_rail(&self.options.fabric.rails()[rail]),
            _ => addresses
                .and_then(|(local, peer)| LocalLink::of_tcp(local.ip(), peer.ip()))
                .inspect(|local_link| lock(routes).plan.set_link_lanes(local_link.tcp_lanes())),
        };
        if let Some(local_link) = local_link {
            self.incast.add_link(&local_link);
        }
        let incast = self.incast.clone();
        let connection = match link {
            Link::Tcp((tx, rx)) => Connection::start(tx, rx, counters, incast),
            Link::Tls((tx, rx)) => Connection::start(tx, rx, counters, incast),
            Link::Local((tx, rx)) => Connection::start(tx, rx, counters, incast),
            Link::Verbs((tx, rx), _) => Connection::start(tx, rx, counters, incast),
        };
        Ok(Current { want, connection })
    }
}

/// The client's side of a handshake on any stream.
async fn greet<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    hello: &[u8],
    machine: &mut Initiator,
) -> Result<Agreed, HandshakeError> {
    stream.write_all(hello).await.map_err(ended)?;
    stream.flush().await.map_err(ended)?;
    drive_handshake(stream, machine, Initiator::wants, Initiator::feed).await
}

/// One connection of a lane and what it was dialled for.
#[derive(Clone)]
pub(super) struct Current {
    pub(super) want: Want,
    pub(super) connection: Arc<Connection>,
}

#[derive(Default)]
struct LaneState {
    current: Option<Current>,
    /// Tries that failed in a row, since when another one may be made, and why the last failed.
    failures: u32,
    retry_at: Option<Instant>,
    failure: Option<(u64, CallError)>,
    /// Whether it ever lived: a lane that was lost is stood in for, a new one is waited for.
    known: bool,
    /// A background task is connecting it over RDMA.
    is_moving: bool,
}

#[derive(Default)]
struct Lane {
    /// Held while dialling, so that callers wait for one try instead of each making one.
    dialling: tokio::sync::Mutex<()>,
    tries: AtomicU64,
}

/// The plan and the state of each lane. They share a lock, so that a call takes only one to choose its connection.
struct Routes {
    plan: Plan,
    lanes: Vec<LaneState>,
    /// `plan` and `next_probe` cache it, so that a call takes no lock that shards share.
    health: watch::Receiver<PortHealth>,
    next_probe: Option<Instant>,
    is_same_machine: bool,
    /// Replaced connections, which may still have calls in flight.
    retired: Vec<Weak<Connection>>,
}

impl Routes {
    /// The connection of `lane`, if it is alive.
    fn current(&mut self, lane: usize) -> Option<Current> {
        let state = &mut self.lanes[lane];
        state.current.take_if(|current| !current.connection.is_live());
        state.current.clone()
    }

    /// Applies the health of the ports to the plan, and retires the connections that the plan no longer allows.
    fn refresh(&mut self) {
        let health = self.health.borrow_and_update();
        (self.plan.working, self.next_probe) = (health.working(), health.next_probe());
        let has_alternative = health.has_fallback || !self.plan.working.is_empty();
        drop(health);
        for lane in 0..self.lanes.len() {
            if has_alternative
                && self.current(lane).is_some_and(|current| !self.plan.allows(lane, current.want))
            {
                self.retire(lane);
            }
        }
    }

    fn retire(&mut self, lane: usize) {
        let Some(Current { connection, .. }) = self.lanes[lane].current.take() else { return };
        connection.retire();
        self.retired.retain(|connection| connection.strong_count() > 0);
        self.retired.push(Arc::downgrade(&connection));
    }

    fn may_dial(&self, lane: usize, now: Instant) -> bool {
        !self.lanes[lane].is_moving && self.lanes[lane].retry_at.is_none_or(|at| at <= now)
    }

    /// Whether `lane` is down and may be dialled in passing.
    fn is_due(&mut self, lane: usize, now: Instant) -> bool {
        self.current(lane).is_none() && self.may_dial(lane, now)
    }

    /// Whether the connection of `lane` should move to a port now.
    fn is_outdated(&self, lane: usize, now: Instant) -> bool {
        let want = self.plan.want(lane);
        let differs = self.lanes[lane].current.as_ref().is_some_and(|current| current.want != want);
        want != Want::Tcp && differs && self.may_dial(lane, now)
    }

    fn is_probe_due(&self, now: Instant) -> bool {
        !self.is_same_machine && self.next_probe.is_some_and(|at| at <= now)
    }

    fn back_off(&mut self, lane: usize) {
        let state = &mut self.lanes[lane];
        state.failures += 1;
        let pause = RELANE.delay(state.failures, Duration::ZERO, jitter()).unwrap_or(RELANE.most);
        state.retry_at = Some(Instant::now() + pause);
    }
}

/// One server, and what leads to it.
pub(super) struct Peer {
    pub(super) address: String,
    dialer: Arc<Dialer>,
    routes: Mutex<Routes>,
    lanes: Vec<Lane>,
    closed: AtomicBool,
    is_local: AtomicBool,
    health: Arc<watch::Sender<PortHealth>>,
    /// The reason why this side has no rails for the server.
    why_none: Option<String>,
    /// The probes and moves in flight.
    background_tasks: AtomicUsize,
}

impl Peer {
    pub(super) fn new(address: &str, dialer: Arc<Dialer>, is_of_shard: bool) -> Peer {
        let tcp_lanes = dialer.options.tcp_lanes;
        let (rails, why_none) = dialer.carriers.rails_to(address);
        let plan = Plan::new(rails, tcp_lanes);
        let plan = if is_of_shard { plan.for_one_thread() } else { plan };
        let lanes = (0..plan.most_lanes()).map(|_| Lane::default()).collect();
        let states = (0..plan.most_lanes()).map(|_| LaneState::default()).collect();
        let health = dialer.health_of(address, rails);
        let mut routes = Routes {
            plan,
            lanes: states,
            health: health.subscribe(),
            next_probe: None,
            is_same_machine: false,
            retired: Vec::new(),
        };
        routes.refresh();
        Peer {
            address: address.to_owned(),
            dialer,
            routes: Mutex::new(routes),
            lanes,
            closed: AtomicBool::new(false),
            is_local: AtomicBool::new(false),
            health,
            why_none,
            background_tasks: AtomicUsize::new(0),
        }
    }

    /// Whether the newest bulk connection shares memory with the server.
    pub(super) fn is_local(&self) -> bool {
        self.is_local.load(Ordering::Relaxed)
    }

    /// Tries of a call before its caller is told that each new connection ends at once.
    pub(super) fn tries(&self) -> usize {
        self.lanes.len() + 2
    }

    pub(super) fn info(&self) -> PeerInfo {
        let live = self.live().into_iter().map(|Current { connection, .. }| {
            connection.about.info("", &self.address, connection.in_flight())
        });
        PeerInfo {
            address: self.address.clone(),
            connections: live.collect(),
            why_not_rdma: self.why_not_rdma(),
        }
    }

    fn why_not_rdma(&self) -> Option<String> {
        let same_machine = lock(&self.routes).is_same_machine.then(|| SAME_MACHINE.to_owned());
        self.why_none.clone().or(same_machine).or_else(|| self.health.borrow().reasons())
    }

    /// Whether a background task may still move a connection to RDMA.
    pub(super) fn is_probing(&self) -> bool {
        self.background_tasks.load(Ordering::SeqCst) > 0
            && self.live().iter().any(|current| current.want == Want::Tcp)
    }

    /// The connections that live, lane by lane.
    pub(super) fn live(&self) -> Vec<Current> {
        (0..self.lanes.len()).filter_map(|lane| self.current(lane)).collect()
    }

    pub(super) fn is_live(&self) -> bool {
        (0..self.lanes.len()).any(|lane| self.current(lane).is_some())
    }

    /// Ends all connections. With `for_good`, no other is made.
    pub(super) fn close(&self, reason: &str, for_good: bool) {
        self.closed.fetch_or(for_good, Ordering::SeqCst);
        let taken: Vec<Current> =
            lock(&self.routes).lanes.iter_mut().filter_map(|lane| lane.current.take()).collect();
        taken.iter().for_each(|current| current.connection.close(reason));
        let retired = std::mem::take(&mut lock(&self.routes).retired);
        retired.iter().filter_map(Weak::upgrade).for_each(|connection| connection.close(reason));
    }

    /// The connection of `lane` if it lives.
    fn current(&self, lane: usize) -> Option<Current> {
        lock(&self.routes).current(lane)
    }

    /// The least loaded connection for `class`. If none is alive, the error has the lanes of that class.
    fn choose(self: &Arc<Self>, class: Class, now: Instant) -> Result<Arc<Connection>, Range<usize>> {
        let mut routes = lock(&self.routes);
        if routes.health.has_changed().unwrap_or(false) {
            routes.refresh();
        }
        let lanes = routes.plan.lanes(class);
        let mut live_count = 0;
        let live = lanes.clone().filter_map(|lane| Some((lane, routes.current(lane)?)));
        let Some((lane, current)) =
            live.inspect(|_| live_count += 1).min_by_key(|(_, c)| c.connection.load())
        else {
            return Err(lanes);
        };
        let load = current.connection.load();
        // If all live lanes are busy, one more may carry the next call.
        let is_busy = class == Class::Bulk && live_count < lanes.len() && load > 0;
        let idle = lanes.into_iter().find(|lane| is_busy && routes.is_due(*lane, now));
        let idle = idle.filter(|idle| routes.plan.is_worth_opening(*idle, load));
        let needs_upgrade = routes.is_probe_due(now) || routes.is_outdated(lane, now);
        drop(routes);
        idle.into_iter().for_each(|lane| self.dial_aside(lane));
        if needs_upgrade {
            self.upgrade(lane);
        }
        Ok(current.connection)
    }

    /// A live connection for a call of `class`, dialled if there is none.
    pub(super) async fn connection(self: &Arc<Self>, class: Class) -> Result<Arc<Connection>, CallError> {
        let now = Instant::now();
        let lanes = match self.choose(class, now) {
            Ok(connection) => return Ok(connection),
            Err(lanes) => lanes,
        };
        let lane = lanes.clone().find(|lane| self.is_due(*lane, now)).unwrap_or(lanes.start);
        let spare = || self.live().into_iter().min_by_key(|c| c.connection.load()).map(|c| c.connection);
        let known = lock(&self.routes).lanes[lane].known;
        if let Some(spare) = spare().filter(|_| known) {
            // A lane was lost: the others stand in while it comes back.
            if self.is_due(lane, now) {
                self.dial_aside(lane);
            }
            return Ok(spare);
        }
        // The dial has its own deadlines and outlives the call, or short calls would never connect on a slow path.
        let me = self.clone();
        let dialled = tokio::spawn(async move { me.dial(lane).await }).await.unwrap_or_else(|error| {
            Err(CallError::Unreachable { peer: self.address.clone(), source: io::Error::other(error) })
        });
        match dialled {
            Ok(connection) => {
                self.upgrade(lane);
                Ok(connection)
            }
            Err(error) => spare().ok_or(error),
        }
    }

    fn is_due(&self, lane: usize, now: Instant) -> bool {
        lock(&self.routes).is_due(lane, now)
    }

    /// Starts the probes that are due, and moves connections to working ports. Only calls trigger it, so an idle client
    /// sends no probes. A probe's connection can become that of a lane of the same class as `lane`.
    fn upgrade(self: &Arc<Self>, lane: usize) {
        let (now, mut ports) = (Instant::now(), Vec::new());
        if lock(&self.routes).is_probe_due(now) {
            self.health.send_modify(|health| ports = health.start_probes(now));
        }
        for port in ports {
            self.spawn_background(self.clone().probe(lane, port));
        }
        self.move_outdated_lanes();
    }

    fn move_outdated_lanes(self: &Arc<Self>) {
        let (mut routes, now) = (lock(&self.routes), Instant::now());
        routes.refresh();
        let outdated = Vec::from_iter((0..self.lanes.len()).filter(|lane| routes.is_outdated(*lane, now)));
        drop(routes);
        outdated.into_iter().for_each(|lane| self.dial_aside(lane));
    }

    fn spawn_background(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let me = self.clone();
        me.background_tasks.fetch_add(1, Ordering::SeqCst);
        tokio::spawn(async move {
            task.await;
            me.move_outdated_lanes();
            me.background_tasks.fetch_sub(1, Ordering::SeqCst);
        });
    }

    async fn probe(self: Arc<Self>, lane: usize, port: usize) {
        let _slot = self.dialer.probe_slots[port].acquire().await;
        if self.closed.load(Ordering::SeqCst) {
            return;
        }
        // With one working port, the plan has only the first bulk lane.
        let lane = lane.min(1);
        match self.dial_port(lane, port).await {
            Ok(current) => drop(self.install(lane, current)),
            Err(error) if port_failure(&error).is_none() => {
                self.record_failed_probe(port, &error.to_string())
            }
            Err(_) => {}
        }
    }

    /// It does not take the lane's dial lock, because a call that needs a TCP connection would wait behind it.
    async fn move_to_port(self: Arc<Self>, lane: usize, port: usize) {
        match self.dial_port(lane, port).await {
            Ok(current) => drop(self.install(lane, current)),
            Err(error) => {
                tracing::debug!(peer = self.address, lane, %error, "cannot open an RDMA connection yet");
                lock(&self.routes).back_off(lane);
            }
        }
        lock(&self.routes).lanes[lane].is_moving = false;
    }

    /// Dials `lane` while nobody waits for it.
    fn dial_aside(self: &Arc<Self>, lane: usize) {
        let want = lock(&self.routes).plan.want(lane);
        if let Want::Rail(port) = want {
            if !std::mem::replace(&mut lock(&self.routes).lanes[lane].is_moving, true) {
                self.spawn_background(self.clone().move_to_port(lane, port));
            }
            return;
        }
        if self.lanes[lane].dialling.try_lock().is_err() {
            return;
        }
        let me = self.clone();
        tokio::spawn(async move {
            if let Err(error) = me.dial(lane).await {
                tracing::debug!(peer = me.address, lane, %error, "cannot open an additional connection yet");
            }
        });
    }

    /// Dials `lane` unless somebody just did.
    async fn dial(&self, number: usize) -> Result<Arc<Connection>, CallError> {
        let lane = &self.lanes[number];
        let came = lane.tries.load(Ordering::SeqCst);
        let _one = lane.dialling.lock().await;
        if let Some(current) = self.current(number) {
            return Ok(current.connection);
        }
        if let Some((_, error)) = lock(&self.routes).lanes[number].failure.as_ref().filter(|(n, _)| *n > came)
        {
            return Err(copy(error));
        }
        let this = lane.tries.fetch_add(1, Ordering::SeqCst) + 1;
        let dialled = match self.dialer.has_fallback() {
            true => self.dialer.dial(&self.address, Want::Tcp, number, &self.routes).await,
            false => self.dial_any_port(number).await,
        };
        dialled.map(|current| self.install(number, current)).inspect_err(|error| {
            let mut routes = lock(&self.routes);
            routes.back_off(number);
            routes.lanes[number].failure = Some((this, copy(error)));
        })
    }

    /// Gives `lane` a new connection, unless its current one is as good. Returns the one to use.
    fn install(&self, lane: usize, new: Current) -> Arc<Connection> {
        let mut routes = lock(&self.routes);
        if self.closed.load(Ordering::SeqCst) {
            new.connection.close("the client was dropped");
            return new.connection;
        }
        routes.refresh();
        let want = routes.plan.want(lane);
        if let Some(old) = routes.current(lane).filter(|old| old.want == want || new.want != want) {
            new.connection.close("it is no better than the existing connection");
            return old.connection;
        }
        if lane > 0 {
            self.is_local.store(new.connection.about.transport == local::NAME, Ordering::Relaxed);
        }
        routes.retire(lane);
        let is_moving = routes.lanes[lane].is_moving;
        routes.lanes[lane] =
            LaneState { known: true, is_moving, current: Some(new.clone()), ..LaneState::default() };
        // The plan may have changed during the dial.
        routes.refresh();
        new.connection
    }

    /// Connects when RDMA is required: over the lane's port, or else over the first of all ports to succeed.
    async fn dial_any_port(&self, lane: usize) -> Result<Current, CallError> {
        let planned = match lock(&self.routes).plan.want(lane) {
            Want::Rail(port) => vec![port],
            Want::Tcp => Vec::new(),
        };
        let mut others = self.health.borrow().candidates(Instant::now());
        others.retain(|port| !planned.contains(port));
        for ports in [planned, others] {
            if ports.is_empty() {
                continue;
            }
            // Unlike a port's failure, the server's ends the race.
            let attempt = |port| {
                Box::pin(async move {
                    match self.dial_port(lane, port).await {
                        Err(error) if port_failure(&error).is_some() => Err(()),
                        result => Ok(result),
                    }
                })
            };
            if let Ok((result, _)) = select_ok(ports.into_iter().map(attempt)).await {
                return result;
            }
        }
        Err(no_way(&self.address, self.why_not_rdma().unwrap_or_default()))
    }

    /// Connects over `port`, and records its health.
    async fn dial_port(&self, lane: usize, port: usize) -> Result<Current, CallError> {
        let dialled = self.dialer.dial(&self.address, Want::Rail(port), lane, &self.routes).await;
        if let Some(reason) = dialled.as_ref().err().and_then(port_failure) {
            self.record_failed_probe(port, reason);
        }
        let current = dialled?;
        self.health.send_modify(|health| health.record_success(port, Instant::now()));
        let (health, peer) = (self.health.clone(), self.address.clone());
        let report = Box::new(move |reason: &str| {
            if health
                .send_if_modified(|health| health.record_error(port, reason.into(), Instant::now(), jitter()))
            {
                tracing::warn!(peer, reason, "an RDMA port failed; its calls use another path");
            }
        });
        current.connection.watch_port(PortWatch { report, has_fallback: self.dialer.has_fallback() });
        Ok(current)
    }

    fn record_failed_probe(&self, port: usize, reason: &str) {
        let mut is_first = false;
        self.health.send_modify(|health| {
            is_first = health.record_failed_probe(port, reason.into(), Instant::now(), jitter())
        });
        if is_first {
            tracing::info!(peer = self.address, reason, "an RDMA port cannot reach a server");
        }
    }
}

fn no_way(peer: &str, reason: String) -> CallError {
    CallError::Refused {
        peer: peer.to_owned(),
        reason: HandshakeError::Rail { device: "any".into(), reason },
    }
}

/// The reason, if a dial has failed because of its port rather than the server.
fn port_failure(error: &CallError) -> Option<&str> {
    match error {
        CallError::Refused { reason: HandshakeError::Rail { reason, .. }, .. } => Some(reason),
        _ => None,
    }
}

fn jitter() -> f64 {
    rand::rng().random()
}

/// The same error for another caller that waited for the same try.
fn copy(error: &CallError) -> CallError {
    match error {
        CallError::Refused { peer, reason } => {
            CallError::Refused { peer: peer.clone(), reason: reason.clone() }
        }
        CallError::Unreachable { peer, source } => CallError::Unreachable {
            peer: peer.clone(),
            source: io::Error::new(source.kind(), source.to_string()),
        },
        other => CallError::Unreachable { peer: String::new(), source: io::Error::other(other.to_string()) },
    }
}
