//! Modelled storage servers and the client's link, with the production metadata server and a stub manager.
//!
//! Each server has one disk. Disks and the link serve in order of arrival, and also serve calls that the client has
//! abandoned. All chunks are full of zeros, unless [`Replies`] provides their content.

use super::clock::Clock;
use firefly_control::{Answer, Manager};
use firefly_net::{BufMut, BufPool, Call, CallError, Exposure, Identity, Response, Scatter};
use firefly_proto::methods::storage as method;
use firefly_proto::mgmtd::*;
use firefly_proto::storage::*;
use firefly_store::MemKv;
use firefly_types::{ClusterId, ClusterSecret, ErrorKind, WireError, lock};
use fs3_client::transport::Transport;
use fs3_client::{ClientOptions, Credentials, Durability, File, Fs3, OpenMode, ROOT};
use fs3_core::target::payload_crc;
use fs3_meta::clock::WallClock;
use fs3_meta::layout::ClusterLayout;
use fs3_meta::{Meta, RootOwner};
use futures::future::BoxFuture;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(super) const CHUNK_BYTES: u32 = 1 << 20;

/// The metadata server's address. A storage server's is its number.
const META: &str = "meta";

/// A disk's latency without a queue and without the transfer: 80 µs on average.
const DISK_LATENCY_NANOS: std::ops::Range<u64> = 60_000..100_000;

/// A disk does at most a million operations per second.
const MIN_DISK_TIME: Duration = Duration::from_micros(1);

/// The time that the client needs to destroy a queue pair. Replies still arrive meanwhile.
const DISCONNECT_TIME: Duration = Duration::from_millis(30);

/// Headers on the link, for each read or update.
const HEADER_BYTES: u64 = 64;

/// The modelled cluster. Chains have two replicas. Rates are in bytes per second.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// The number of storage servers, and of chains.
    pub servers: u32,
    /// The rate of the client's link, in each direction.
    pub link_rate: u64,
    /// The time of a call without the disk and without the transfer of its payload.
    pub round_trip: Duration,
    /// The rate of a disk.
    pub disk_rate: u64,
    /// So many disks have `slow_disk_rate` instead.
    pub slow_disks: u32,
    /// The rate of a slow disk.
    pub slow_disk_rate: u64,
}

impl Hardware {
    /// 180 servers with NVMe disks, and 200 Gb/s. A 4 KiB read takes 200 µs.
    pub const FAST: Self = Self {
        servers: 180,
        link_rate: 25_000_000_000,
        round_trip: Duration::from_micros(120),
        disk_rate: 7_000_000_000,
        slow_disks: 0,
        slow_disk_rate: 10_000_000,
    };

    /// The same, but a 128 KiB read takes 1 ms.
    pub const DISTANT: Self = Self { round_trip: Duration::from_micros(900), ..Self::FAST };
}

/// What the storage servers have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Calls that read or write data.
    pub calls: u64,
    /// The payload of those calls.
    pub bytes: u64,
    /// Calls that the client gave up before their reply, after a hedge or a timeout.
    pub abandoned: u64,
    /// The longest time of a call.
    pub max_latency: Duration,
}

/// The content and the faults of replies to reads.
pub(super) trait Replies: Send + Sync {
    /// A further delay for one call.
    fn delay(&self) -> Duration;

    /// Fills in a reply when it reaches the client's machine, even if its call was abandoned. A dirty reply sends no bytes.
    fn arrive(&self, request: &ReadRequest, reply: &mut ReadReply, data: &mut [u8]);

    /// Whether the next call with a scatter list travels over RDMA.
    fn uses_rdma(&self) -> bool;

    /// An RDMA WRITE to a position of the program's memory.
    fn place(&self, position: usize, bytes: &[u8]);

    /// The client has ended a connection. Returns whether its WRITEs stop, as they must.
    fn disconnect(&self) -> bool;
}

/// A disk, or one direction of the link.
struct Queue {
    rate: u64,
    free_at: Instant,
}

impl Queue {
    /// The time at which a transfer that arrives at `arrival` is done.
    fn serve(&mut self, arrival: Instant, bytes: u64, min_time: Duration) -> Instant {
        let time = Duration::from_nanos(bytes * 1_000_000_000 / self.rate);
        self.free_at = self.free_at.max(arrival) + time.max(min_time);
        self.free_at
    }
}

struct State {
    rng: ChaCha8Rng,
    disks: Vec<Queue>,
    downlink: Queue,
    uplink: Queue,
    traffic: Traffic,
    /// The data id and index of each chunk that was read.
    requested: BTreeSet<(u64, u32)>,
    /// Checksums of zeros, by length.
    checksums: BTreeMap<u32, u32>,
}

impl State {
    /// The time at which the disk of `target` has done an operation.
    fn access_disk(&mut self, target: u32, arrival: Instant, bytes: u32) -> Instant {
        let disk = server_of(target, self.disks.len() as u32) as usize;
        let latency = Duration::from_nanos(self.rng.random_range(DISK_LATENCY_NANOS));
        self.disks[disk].serve(arrival, bytes.into(), MIN_DISK_TIME) + latency
    }

    fn count(&mut self, bytes: u64, latency: Duration) {
        self.traffic.calls += 1;
        self.traffic.bytes += bytes;
        self.traffic.max_latency = self.traffic.max_latency.max(latency);
    }
}

/// Chain `n` has the targets `2n` and `2n + 1`, on neighbouring servers.
fn server_of(target: u32, servers: u32) -> u32 {
    (target / 2 - 1 + target % 2) % servers
}

#[derive(Clone)]
pub(super) struct Cluster {
    hardware: Hardware,
    clock: Arc<Clock>,
    meta: Arc<Meta>,
    pool: BufPool,
    state: Arc<Mutex<State>>,
    replies: Option<Arc<dyn Replies>>,
}

impl Cluster {
    pub(super) async fn start(hardware: Hardware, clock: Arc<Clock>) -> Self {
        let root = RootOwner { uid: 0, gid: 0, mode: 0o777 };
        let meta = Meta::open(Arc::new(MemKv::new()), Arc::new(WallClock::default()), root).await;
        let meta = meta.expect("the in-memory store does not fail");
        meta.set_layout(ClusterLayout::of(&table(hardware.servers)));
        meta.set_inline_limit(0);
        let queue = |rate| Queue { rate, free_at: Instant::now() };
        let disk_rate =
            |server| if server < hardware.slow_disks { hardware.slow_disk_rate } else { hardware.disk_rate };
        let state = State {
            rng: ChaCha8Rng::seed_from_u64(0),
            disks: (0..hardware.servers).map(disk_rate).map(queue).collect(),
            downlink: queue(hardware.link_rate),
            uplink: queue(hardware.link_rate),
            traffic: Traffic::default(),
            requested: BTreeSet::new(),
            checksums: BTreeMap::new(),
        };
        let pool = BufPool::new(firefly_net::ClientOptions::default().pool_bytes);
        Self { hardware, clock, meta, pool, state: Arc::new(Mutex::new(state)), replies: None }
    }

    pub(super) fn with_replies(self, replies: Arc<dyn Replies>) -> Self {
        Self { replies: Some(replies), ..self }
    }

    /// Connects a client with the default options.
    pub(super) async fn connect(&self) -> Arc<Fs3> {
        let secret = ClusterSecret::from_bytes([7; 32]);
        let identity = Identity { cluster: ClusterId(1), secret, name: "client".into() };
        let options = ClientOptions::new("manager", identity);
        Fs3::connect_through(Arc::new(self.clone()), options).await.expect("the manager is always reachable")
    }

    /// The traffic since the last call.
    pub(super) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut lock(&self.state).traffic)
    }

    /// Whether a read of this chunk has been sent.
    pub(super) fn is_requested(&self, data: u64, index: u32) -> bool {
        lock(&self.state).requested.contains(&(data, index))
    }

    /// Zeros need not be written to `data`, because the pool then holds nothing else.
    async fn read(&self, reads: &[ReadRequest], data: &mut Option<BufMut>) -> Vec<ReadReply> {
        let (sent, one_way) = (Instant::now(), self.hardware.round_trip / 2);
        let (mut replies, mut read_at) = (Vec::with_capacity(reads.len()), sent);
        for read in reads {
            let (mut state, chunk) = (lock(&self.state), read.chunk.unwrap_or_default());
            state.requested.insert((chunk.data_id, chunk.index));
            read_at = read_at.max(state.access_disk(read.target_id, sent + one_way, read.length));
            let checksum = || payload_crc(&vec![0; read.length as usize]);
            let crc32c = *state.checksums.entry(read.length).or_insert_with(checksum);
            replies.push(ReadReply { version: 1, chunk_length: CHUNK_BYTES, crc32c, dirty: false });
        }
        self.clock.sleep_until(read_at).await;
        let bytes: u64 = reads.iter().map(|read| u64::from(read.length)).sum();
        let with_headers = bytes + HEADER_BYTES * reads.len() as u64;
        let arrival = lock(&self.state).downlink.serve(read_at, with_headers, Duration::ZERO) + one_way;
        lock(&self.state).count(bytes, arrival - sent);
        self.clock.sleep_until(arrival).await;
        if let Some(source) = &self.replies {
            self.clock.sleep_until(arrival + source.delay()).await;
            let (data, mut len) = (data.as_mut().expect("a buffer for all reads"), 0);
            for (read, reply) in reads.iter().zip(&mut replies) {
                source.arrive(read, reply, &mut data[len..][..read.length as usize]);
                len += if reply.dirty { 0 } else { read.length as usize };
            }
            data.set_len(len);
        }
        replies
    }

    async fn update(&self, update: UpdateRequest) -> UpdateReply {
        let (sent, one_way) = (Instant::now(), self.hardware.round_trip / 2);
        let acknowledged = {
            let (mut state, bytes) = (lock(&self.state), u64::from(update.length));
            let at_head = state.uplink.serve(sent, bytes + HEADER_BYTES, Duration::ZERO) + one_way;
            let head_done = state.access_disk(update.target_id, at_head, update.length);
            let tail_done = state.access_disk(update.target_id + 1, at_head + one_way, update.length);
            let acknowledged = head_done.max(tail_done + one_way) + one_way;
            state.count(bytes, acknowledged - sent);
            acknowledged
        };
        self.clock.sleep_until(acknowledged).await;
        UpdateReply { version: 1, chunk_length: CHUNK_BYTES }
    }

    async fn serve(self, call: Call) -> Result<Response, WireError> {
        let Call { method, head, recv: mut data, .. } = call;
        let head = match method {
            method::READ => self.read(&[decode(&head)], &mut data).await[0].encode_to_vec(),
            method::READ_BATCH => {
                let replies = self.read(&decode::<ReadBatchRequest>(&head).reads, &mut data).await;
                let result = |reply| ReadResult { reply: Some(reply), ..ReadResult::default() };
                ReadBatchReply { results: replies.into_iter().map(result).collect() }.encode_to_vec()
            }
            method::ADMIT => {
                self.clock.sleep_until(Instant::now() + self.hardware.round_trip).await;
                AdmitReply { state: AdmitState::Granted.into(), ..AdmitReply::default() }.encode_to_vec()
            }
            method::UPDATE => self.update(decode(&head)).await.encode_to_vec(),
            _ => return Err(WireError::new(ErrorKind::Unsupported, format!("method {method:#06x}"))),
        };
        Ok(Response { head: head.into(), data })
    }

    /// Gives the server access to the call's scatter list, if it has one and travels over RDMA.
    fn expose(&self, call: &Call) -> Option<RdmaCall> {
        let scatter = call.recv.as_ref()?.scatter()?.clone();
        let replies = self.replies.clone().filter(|replies| replies.uses_rdma())?;
        let closing = CancellationToken::new();
        let close = closing.clone();
        let exposure = scatter.expose(move || close.cancel())?;
        Some(RdmaCall { replies, scatter, exposure, closing })
    }
}

/// A call whose server writes to the program's memory.
struct RdmaCall {
    replies: Arc<dyn Replies>,
    scatter: Arc<Scatter>,
    exposure: Exposure,
    /// The client has begun to end the connection.
    closing: CancellationToken,
}

impl RdmaCall {
    async fn run(
        self,
        serve: impl Future<Output = Result<Response, WireError>>,
    ) -> Result<Response, WireError> {
        let Self { replies, scatter, exposure, closing } = self;
        let mut serve = std::pin::pin!(async {
            let mut response = serve.await?;
            let data = response.data.as_mut().expect("a read has a buffer");
            let mut rest = &data[..];
            for extent in scatter.extents() {
                let part = rest.split_off(..extent.len().min(rest.len())).expect("it is in bounds");
                replies.place(extent.start, part);
            }
            data.fill(0);
            Ok(response)
        });
        let closed = async {
            closing.cancelled().await;
            tokio::time::sleep(DISCONNECT_TIME).await;
        };
        tokio::select! {
            biased;
            response = &mut serve => {
                exposure.finish();
                return response;
            }
            () = closed => drop(exposure),
        }
        if replies.disconnect() {
            return Err(WireError::new(ErrorKind::Unavailable, "the connection was closed"));
        }
        serve.await
    }
}

fn decode<M: Message + Default>(head: &[u8]) -> M {
    M::decode(head).expect("a valid message")
}

/// Creates a file of `length` bytes, and opens it.
pub(super) async fn create_file(fs: &Arc<Fs3>, name: &str, length: u64, write: bool) -> File {
    let (user, succeeds) = (&Credentials::ROOT, "the modelled cluster does not fail");
    let mode = |write| OpenMode { write, read: true, execute: false, truncate: false };
    let (inode, file) =
        fs.create(user, ROOT, name.as_bytes(), 0o644, true, mode(true)).await.expect(succeeds);
    file.write_at(length - 1, &[0], Durability::Synced).await.expect(succeeds);
    file.close().await.expect(succeeds);
    let (_, file) = fs.open(user, inode.inode_id, mode(write)).await.expect(succeeds);
    file
}

impl Transport for Cluster {
    fn call<'a>(&'a self, peer: &'a str, call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        Box::pin(async move {
            let (method, after) = (call.method, call.timeout);
            if peer == META {
                let head = self.meta.handle(method, &call.head).await.map_err(|error| error.to_wire())?;
                return Ok(Response { head: head.into(), data: None });
            }
            let (cluster, (sender, reply)) = (self.clone(), tokio::sync::oneshot::channel());
            let rdma = self.expose(&call);
            tokio::spawn(async move {
                let (state, serve) = (cluster.state.clone(), cluster.serve(call));
                let response = match rdma {
                    Some(rdma) => Box::pin(rdma.run(serve)).await,
                    None => serve.await,
                };
                let is_abandoned = sender.send(response).is_err();
                lock(&state).traffic.abandoned += u64::from(is_abandoned);
            });
            match tokio::time::timeout(after, reply).await {
                Ok(reply) => Ok(reply.expect("the server does not panic")?),
                Err(_) => Err(CallError::Timeout { peer: peer.to_owned(), method, after }),
            }
        })
    }

    fn pool(&self) -> &BufPool {
        &self.pool
    }

    fn manager(&self) -> Arc<dyn Manager> {
        Arc::new(self.clone())
    }
}

impl Manager for Cluster {
    fn get_routing(&self, request: GetRoutingRequest) -> Answer<'_, RoutingTable> {
        Box::pin(async move {
            if request.known_version > 0 {
                tokio::time::sleep(Duration::from_millis(request.wait_ms.into())).await;
            }
            Ok(table(self.hardware.servers))
        })
    }

    fn open_session(&self, _: OpenSessionRequest) -> Answer<'_, OpenSessionReply> {
        let reply =
            OpenSessionReply { client_id: 1, session_epoch: 1, lease_ms: 10_000, ..Default::default() };
        Box::pin(ready(Ok(reply)))
    }

    fn renew_session(&self, _: RenewSessionRequest) -> Answer<'_, RenewSessionReply> {
        Box::pin(ready(Ok(RenewSessionReply { lease_ms: 10_000 })))
    }

    fn close_session(&self, _: CloseSessionRequest) -> Answer<'_, ()> {
        Box::pin(ready(Ok(())))
    }
}

fn table(servers: u32) -> RoutingTable {
    let node = |node_id, role: NodeRole, address| NodeInfo {
        node_id,
        role: role.into(),
        address,
        alive: true,
        // Clients ask such servers for credit.
        location: Some(Default::default()),
        ..NodeInfo::default()
    };
    let storage = (0..servers).map(|server| node(server + 1, NodeRole::Storage, server.to_string()));
    let chain = |chain_id: u32| ChainInfo {
        chain_id,
        version: 1,
        targets: vec![2 * chain_id, 2 * chain_id + 1],
        states: vec![PublicState::Serving.into(); 2],
        ..ChainInfo::default()
    };
    let target = |target_id| TargetInfo {
        target_id,
        node_id: server_of(target_id, servers) + 1,
        ..Default::default()
    };
    RoutingTable {
        version: 1,
        nodes: storage.chain([node(servers + 1, NodeRole::Meta, META.into())]).collect(),
        targets: (2..2 * servers + 2).map(target).collect(),
        chains: (1..=servers).map(chain).collect(),
        stripe_chains: (1..=servers).collect(),
        replication: 2,
        chunk_bytes: CHUNK_BYTES,
        ..RoutingTable::default()
    }
}
