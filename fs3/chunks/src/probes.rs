//! Probes of the network paths to storage servers. The manager judges their results (`fs3/mgmtd/src/reachability.rs`).
//!
//! Probes have their own TCP connections, so they never wait behind data, and they touch no disk.

use crate::probe_demand::Demand;
use crate::probe_ring::{Ring, Server};
use firefly_control::host_of;
use firefly_net::{
    Call, CallError, Client, ClientOptions, Fabric, Identity, NetOptions, Response, Traffic, Transport,
};
use firefly_proto::methods::storage as method;
use firefly_proto::mgmtd::{FaultKind, NodeInfo, NodeRole, ProbeReport, PublicState, RoutingTable};
use firefly_proto::storage::ProbeMessage;
use firefly_types::lock;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between large probes without a [`Demand`].
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The failure of such a probe is reported this much later, so that third parties have tested their paths by the verdict.
const IDLE_REPORT_DELAY: Duration = Duration::from_secs(2);
/// Round trips of a large probe on a new connection. Their time does not count as silence, up to the limit.
const PROBE_ROUND_TRIPS: u32 = 6;
const MAX_ALLOWANCE: Duration = Duration::from_secs(3);
/// The sizes that a large probe sends in each direction. The second fills a jumbo frame. The first is a single segment, because
/// virtual switches forward a batch of segments whatever their MTU is.
const PROBE_BYTES: [usize; 2] = [4 << 10, 12 << 10];
/// After this time a probe is repeated on new connections, because TCP's own retransmissions soon become rare.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The first attempt continues meanwhile for this long, so that a congested link can complete it.
const FIRST_TIMEOUT: Duration = Duration::from_secs(10);
/// A firewall may drop only new connections.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(10);
/// Servers that are probed because calls to them have failed.
const MAX_SUSPECTS: usize = 8;

/// One process's probes, and its calls to the servers that the manager has found unreachable.
pub struct Prober {
    identity: Identity,
    /// The client for data.
    data: Client,
    /// For first attempts and for retries. Most clients never need them.
    clients: OnceLock<[Client; 2]>,
    state: Mutex<State>,
    /// Saves calls the lock while all servers are reachable.
    has_unreachable: AtomicBool,
    suspected: Notify,
    demand: Arc<Demand>,
}

#[derive(Default)]
struct State {
    ring: Ring,
    suspects: BTreeSet<String>,
    probed: BTreeMap<String, (Arc<Mutex<Status>>, DropGuard)>,
    /// The number of serving targets of each unreachable server, and a token that is cancelled when it changes.
    unreachable: HashMap<String, (usize, CancellationToken)>,
}

#[derive(Clone, Copy, Default)]
struct Status {
    /// From when the probe in flight counts as unanswered.
    pending_since: Option<Instant>,
    answers_small: bool,
    has_answered: bool,
}

fn is_unreachable(node: &NodeInfo) -> bool {
    node.fault.as_ref().is_some_and(|fault| fault.kind() == FaultKind::Unreachable)
}

impl Prober {
    /// `data` is the client whose calls [`Prober::call`] makes.
    pub fn new(identity: Identity, data: Client) -> Self {
        let (clients, state, has_unreachable, suspected, demand) = Default::default();
        Self { identity, data, clients, state, has_unreachable, suspected, demand }
    }

    /// Notes that this server has received a request other than a probe.
    pub fn note_request(&self) {
        self.demand.own.note();
    }

    /// This server's reply to a probe.
    pub fn reply(&self, probe: ProbeMessage) -> Vec<u8> {
        ProbeMessage { is_idle: !self.demand.own.is_recent(Instant::now()), ..probe }.encode_to_vec()
    }

    /// Applies a routing table. Calls to a server that is leaving its chains fail at once, so that they are retried on the
    /// new chains instead of waiting in a connection that loses its packets.
    pub fn set_table(&self, table: &RoutingTable) {
        let is_remote =
            |node: &NodeInfo| !host_of(&node.address).parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let servers = table
            .nodes
            .iter()
            .filter(|node| node.role() == NodeRole::Storage && node.alive && is_remote(node));
        let servers = servers.map(|node| Server {
            address: node.address.clone(),
            host: node.location.as_ref().map_or(host_of(&node.address), |at| &at.host).to_owned(),
            is_unreachable: is_unreachable(node),
        });
        let ring = Ring::new(servers.collect());
        let mut serving = HashMap::<&str, usize>::new();
        for node in table.nodes.iter().filter(|node| is_unreachable(node)) {
            let targets = table.targets.iter().filter(|target| target.node_id == node.node_id);
            *serving.entry(&node.address).or_default() +=
                targets.filter(|t| t.state() == PublicState::Serving).count();
        }
        let mut state = lock(&self.state);
        state.ring = ring;
        state.unreachable.retain(|address, (count, changed)| {
            let is_same = serving.get(address.as_str()) == Some(count);
            if !is_same {
                changed.cancel();
            }
            is_same
        });
        for (address, count) in serving {
            state.unreachable.entry(address.to_owned()).or_insert_with(|| {
                self.data.disconnect(address);
                (count, CancellationToken::new())
            });
        }
        self.has_unreachable.store(!state.unreachable.is_empty(), Relaxed);
    }

    /// As [`Client::call`]. A server that does not answer is probed from then on.
    pub async fn call(&self, peer: &str, call: Call) -> Result<Response, CallError> {
        self.demand.own.note();
        // A call that is still connecting does not notice a disconnection.
        let changed =
            self.has_unreachable.load(Relaxed).then(|| lock(&self.state).unreachable.get(peer).cloned());
        let changed = async {
            match changed.flatten() {
                Some((_, changed)) => Box::pin(changed.cancelled_owned()).await,
                None => std::future::pending().await,
            }
        };
        let result = tokio::select! {
            biased;
            result = self.data.call(peer, call) => result,
            () = changed => Err(CallError::Disconnected {
                peer: peer.to_owned(),
                reason: "the server is unreachable, and its chains have changed".into(),
            }),
        };
        if !is_answer(&result) {
            self.suspect(peer);
        }
        result
    }

    /// Probes the storage server at `address` until it answers.
    pub fn suspect(&self, address: &str) {
        let mut state = lock(&self.state);
        if state.ring.contains(address)
            && state.suspects.len() < MAX_SUSPECTS
            && state.suspects.insert(address.to_owned())
        {
            self.suspected.notify_one();
        }
    }

    /// Waits until a server has become a suspect.
    pub(crate) async fn suspected(&self) {
        self.suspected.notified().await;
    }

    /// Starts and stops probes, and returns their results. Suspects are always probed, and so are the neighbours of
    /// `own` in the ring, if it is given.
    pub fn update(&self, own: Option<&str>) -> Vec<ProbeReport> {
        let mut state = lock(&self.state);
        let State { ring, suspects, probed, .. } = &mut *state;
        suspects.retain(|address| {
            let status = probed.get(address).map(|(status, _)| *lock(status));
            ring.contains(address)
                && status.is_none_or(|status| !status.has_answered || status.pending_since.is_some())
        });
        let mut wanted = own.map_or_else(Vec::new, |own| ring.neighbours(own));
        wanted.extend(suspects.iter().map(String::as_str));
        probed.retain(|address, _| wanted.contains(&address.as_str()));
        for address in wanted {
            if !probed.contains_key(address) {
                let (status, stop) = (Arc::default(), CancellationToken::new());
                let path = Path {
                    address: address.to_owned(),
                    clients: self.clients().clone(),
                    status: Arc::clone(&status),
                    demand: Arc::clone(&self.demand),
                };
                tokio::spawn(stop.clone().run_until_cancelled_owned(path.probe_forever()));
                probed.insert(address.to_owned(), (status, stop.drop_guard()));
            }
        }
        drop(state);
        self.reports()
    }

    /// Whether a suspect has yet to answer.
    pub(crate) fn has_suspects(&self) -> bool {
        !lock(&self.state).suspects.is_empty()
    }

    /// The results of the probes that have begun.
    pub fn reports(&self) -> Vec<ProbeReport> {
        let report = |(address, (status, _)): (&String, &(Arc<Mutex<Status>>, _))| {
            let Status { pending_since, answers_small, has_answered } = *lock(status);
            let unanswered =
                pending_since.map(|since| since.elapsed().as_millis().try_into().unwrap_or(u32::MAX));
            let unanswered_ms = unanswered.or(has_answered.then_some(0))?;
            Some(ProbeReport { address: address.clone(), unanswered_ms, answers_small })
        };
        lock(&self.state).probed.iter().filter_map(report).collect()
    }

    fn clients(&self) -> &[Client; 2] {
        self.clients.get_or_init(|| {
            // Data leaves an RDMA link that has failed by itself, after timeouts that a probe cannot wait for.
            let tcp = NetOptions { transport: Transport::Tcp, ..Fabric::shared().options().clone() };
            let fabric = Fabric::open(tcp).unwrap_or_else(|_| Fabric::tcp());
            let options = ClientOptions { fabric, traffic: Traffic::Storage, ..ClientOptions::default() };
            [(); 2].map(|()| Client::with_options(self.identity.clone(), options.clone()))
        })
    }
}

/// A refusal also proves that the path works.
fn is_answer(result: &Result<Response, CallError>) -> bool {
    matches!(result, Ok(_) | Err(CallError::Remote(_) | CallError::TooLarge { .. }))
}

/// The path to one server.
struct Path {
    address: String,
    clients: [Client; 2],
    status: Arc<Mutex<Status>>,
    demand: Arc<Demand>,
}

impl Path {
    async fn probe_forever(self) {
        let [first, second] = &self.clients;
        let (mut connected, mut large_due, mut round_trip) = (Instant::now(), Instant::now(), Duration::ZERO);
        loop {
            let now = Instant::now();
            let has_demand = self.demand.exists(now);
            let is_large = has_demand || now >= large_due;
            if is_large {
                large_due = now + IDLE_INTERVAL;
                if now - connected >= MAX_CONNECTION_AGE {
                    first.disconnect(&self.address);
                    connected = now;
                }
            }
            let allowance = MAX_ALLOWANCE.min(PROBE_ROUND_TRIPS * round_trip);
            {
                let mut status = lock(&self.status);
                let is_routine = is_large && !has_demand && status.has_answered;
                let delay = if is_routine { IDLE_REPORT_DELAY } else { Duration::ZERO };
                status.pending_since = Some(now + allowance + delay);
            }
            round_trip = tokio::select! {
                round_trip = self.attempt(first, if is_large { &PROBE_BYTES } else { &[0] }) => round_trip,
                round_trip = self.retry(second, allowance) => {
                    first.disconnect(&self.address);
                    round_trip
                }
            };
            *lock(&self.status) = Status { has_answered: true, ..Status::default() };
            second.disconnect(&self.address);
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Returns when a probe has been answered. It is repeated, because a slow path never meets the timeout of a retry.
    async fn attempt(&self, client: &Client, sizes: &[usize]) -> Duration {
        loop {
            if let Some(round_trip) = self.exchange(client, sizes, FIRST_TIMEOUT).await {
                return round_trip;
            }
            client.disconnect(&self.address);
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Returns when a probe on a new connection has been answered.
    async fn retry(&self, client: &Client, allowance: Duration) -> Duration {
        sleep(RETRY_TIMEOUT + allowance).await;
        loop {
            self.demand.own.note();
            let answers_small = self.exchange(client, &[0], RETRY_TIMEOUT).await.is_some();
            lock(&self.status).answers_small = answers_small;
            if answers_small
                && let Some(round_trip) = self.exchange(client, &PROBE_BYTES, RETRY_TIMEOUT).await
            {
                return round_trip;
            }
            client.disconnect(&self.address);
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the shortest round trip, if all sizes were answered.
    async fn exchange(&self, client: &Client, sizes: &[usize], timeout: Duration) -> Option<Duration> {
        let mut round_trip = timeout;
        for size in sizes {
            let head = ProbeMessage { padding: vec![0; *size], is_idle: false }.encode_to_vec().into();
            let call = Call { method: method::PROBE, head, send: None, recv: None, timeout };
            let started = Instant::now();
            let answer = Some(client.call(&self.address, call).await).filter(is_answer)?;
            round_trip = round_trip.min(started.elapsed());
            if !answer.is_ok_and(|reply| ProbeMessage::decode(reply.head).is_ok_and(|reply| reply.is_idle)) {
                self.demand.peers.note();
            }
        }
        Some(round_trip)
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.clients.iter().for_each(|client| client.disconnect(&self.address));
    }
}
