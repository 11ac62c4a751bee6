//! Probes of the network paths to storage servers. The manager judges their results (`fs3/mgmtd/src/reachability.rs`).
//!
//! Probes have their own TCP connections, so they never wait behind data, and they touch no disk.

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
/// The sizes that a probe sends in each direction. The second fills a jumbo frame. The first is a single segment, because
/// virtual switches forward a batch of segments whatever their MTU is.
const PROBE_BYTES: [usize; 2] = [4 << 10, 12 << 10];
/// After this time a probe is repeated on new connections, because TCP's own retransmissions soon become rare.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The first attempt continues meanwhile for this long, so that a congested link can complete it.
const FIRST_TIMEOUT: Duration = Duration::from_secs(10);
/// A firewall may drop only new connections.
const PROBES_PER_CONNECTION: u32 = 10;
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
    /// When the probe in flight began.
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
        let (clients, state, has_unreachable, suspected) = Default::default();
        Self { identity, data, clients, state, has_unreachable, suspected }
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

/// A refusal also proves that the path works. Servers before 0.4.0 refuse every probe, after they have received it.
fn is_answer(result: &Result<Response, CallError>) -> bool {
    matches!(result, Ok(_) | Err(CallError::Remote(_) | CallError::TooLarge { .. }))
}

/// The path to one server.
struct Path {
    address: String,
    clients: [Client; 2],
    status: Arc<Mutex<Status>>,
}

impl Path {
    async fn probe_forever(self) {
        let [first, second] = &self.clients;
        loop {
            for _ in 0..PROBES_PER_CONNECTION {
                lock(&self.status).pending_since = Some(Instant::now());
                tokio::select! {
                    true = self.exchange(first, &PROBE_BYTES, FIRST_TIMEOUT) => {}
                    () = self.retry(second) => first.disconnect(&self.address),
                }
                *lock(&self.status) = Status { has_answered: true, ..Status::default() };
                second.disconnect(&self.address);
                sleep(PROBE_INTERVAL).await;
            }
            first.disconnect(&self.address);
        }
    }

    /// Returns when a probe on a new connection has been answered.
    async fn retry(&self, client: &Client) {
        sleep(RETRY_TIMEOUT).await;
        loop {
            let answers_small = self.exchange(client, &[0], RETRY_TIMEOUT).await;
            lock(&self.status).answers_small = answers_small;
            if answers_small && self.exchange(client, &PROBE_BYTES, RETRY_TIMEOUT).await {
                return;
            }
            client.disconnect(&self.address);
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn exchange(&self, client: &Client, sizes: &[usize], timeout: Duration) -> bool {
        for size in sizes {
            let head = ProbeMessage { padding: vec![0; *size] }.encode_to_vec().into();
            let call = Call { method: method::PROBE, head, send: None, recv: None, timeout };
            if !is_answer(&client.call(&self.address, call).await) {
                return false;
            }
        }
        true
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.clients.iter().for_each(|client| client.disconnect(&self.address));
    }
}
