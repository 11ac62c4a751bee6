//! Clients that poll and acknowledge recalls, and a server that follows tokio's paused clock.

use super::{OPEN_ROOT, call};
use firefly_proto::meta::*;
use firefly_proto::meta_compat;
use firefly_proto::methods::meta as method;
use firefly_store::MemKv;
use firefly_types::Nanos;
use firefly_types::key::VerifiedKey;
use fs3_meta::clock::Clock;
use fs3_meta::layout::ClusterLayout;
use fs3_meta::{Meta, MetaError};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::task::JoinSet;
use tokio::time::Instant;

struct TokioClock(Instant, AtomicU64);

impl Clock for TokioClock {
    fn tick(&self) -> u64 {
        self.monotonic().0 + self.1.fetch_add(1, Relaxed)
    }

    fn monotonic(&self) -> Nanos {
        Nanos(self.0.elapsed().as_nanos() as u64)
    }
}

pub async fn server() -> Arc<Meta> {
    let clock = Arc::new(TokioClock(Instant::now(), 1.into()));
    let meta = Meta::open(Arc::new(MemKv::new()), clock, OPEN_ROOT).await.unwrap();
    meta.set_layout(ClusterLayout { chunk_bytes: 1 << 20, stripe_chains: vec![1], ..Default::default() });
    meta
}

/// The node's next request, with defaults for the other fields.
macro_rules! request {
    ($node:expr, $request:ident { $($field:ident $(: $value:expr)?),* }) => {{
        #[allow(clippy::needless_update, reason = "most requests have more fields")]
        let request = $request { $($field $(: $value)?,)* caller: $node.next(), ..Default::default() };
        request
    }};
}
pub(crate) use request;

pub struct Node {
    pub meta: Arc<Meta>,
    pub caller: Caller,
    pub key: Option<Arc<VerifiedKey>>,
    /// Polls that have returned recalls.
    pub rounds: Arc<AtomicU64>,
    /// It acknowledges no later round.
    pub max_rounds: Arc<AtomicU64>,
    sequence: AtomicU64,
    poller: JoinSet<()>,
}

impl Node {
    pub async fn start(meta: &Arc<Meta>, client_id: u64) -> Self {
        let caller = Caller { client_id, channel: 1, ..meta_compat::caller() };
        let ((key, rounds, sequence, poller), max_rounds) = (Default::default(), Arc::new(u64::MAX.into()));
        let mut node = Self { meta: meta.clone(), caller, key, rounds, max_rounds, sequence, poller };
        node.connect().await;
        node
    }

    /// Polls under a new session epoch.
    pub async fn connect(&mut self) {
        self.caller.session_epoch += 1;
        let mut poll = request!(self, WatchRequest {});
        poll.instance = self.send::<WatchReply>(method::WATCH, &poll).await.instance;
        let (meta, rounds, max_rounds) = (self.meta.clone(), self.rounds.clone(), self.max_rounds.clone());
        self.poller.spawn(async move {
            loop {
                let reply: WatchReply = call(&meta, method::WATCH, &poll).await.unwrap();
                let Some(last) = reply.recalls.last() else { continue };
                poll.received = last.id;
                if rounds.fetch_add(1, Relaxed) < max_rounds.load(Relaxed) {
                    let ids = reply.recalls.iter().map(|recall| recall.id).collect();
                    let done = RecalledRequest { caller: poll.caller.clone(), ids, open: Vec::new() };
                    let _: RecalledReply = call(&meta, method::RECALLED, &done).await.unwrap();
                }
            }
        });
    }

    pub fn disconnect(&mut self) {
        self.poller.abort_all();
    }

    pub fn next(&self) -> Option<Caller> {
        Some(Caller { sequence: self.sequence.fetch_add(1, Relaxed) + 1, ..self.caller.clone() })
    }

    pub async fn try_send(&self, number: u16, request: &impl Message) -> Result<Vec<u8>, MetaError> {
        self.meta.handle_for(self.key.as_ref(), number, &request.encode_to_vec()).await
    }

    pub async fn send<R: Message + Default>(&self, number: u16, request: &impl Message) -> R {
        let reply = self.try_send(number, request).await;
        R::decode(&reply.unwrap_or_else(|error| panic!("method {number:#x}: {error}"))[..]).unwrap()
    }

    pub async fn mkdir(&self, parent: u64, name: &str) -> u64 {
        let kind = InodeKind::Directory.into();
        let request = request!(self, CreateRequest { parent, name: name.into(), kind, mode: 0o755 });
        self.send::<CreateReply>(method::CREATE, &request).await.inode.unwrap().inode_id
    }

    /// Creates a file of this length, and leaves it open for writing.
    pub async fn write(&self, parent: u64, name: &str, length: u64) -> Opened {
        let kind = InodeKind::File.into();
        let request = request!(self, CreateRequest { parent, name: name.into(), kind, open_write: true });
        let reply: CreateReply = self.send(method::CREATE, &request).await;
        let inode_id = reply.inode.unwrap().inode_id;
        self.send::<()>(method::SYNC, &request!(self, SyncRequest { inode_id, length: Some(length) })).await;
        Opened { inode_id, session: reply.session }
    }

    pub async fn stat(&self, inode_id: u64) -> Inode {
        self.send::<InodeReply>(method::GET_ATTR, &request!(self, GetAttrRequest { inode_id }))
            .await
            .inode
            .unwrap()
    }

    pub async fn snapshot(&self, inode_id: u64) -> Snapshot {
        let name = format!("s{}", self.sequence.load(Relaxed));
        let request = request!(self, CreateSnapshotRequest { inode_id, name });
        self.send::<SnapshotReply>(method::CREATE_SNAPSHOT, &request).await.snapshot.unwrap()
    }

    /// Returns the delegation's session.
    pub async fn delegate(&self, inode_id: u64) -> u64 {
        self.send::<HoldNamesReply>(method::HOLD_NAMES, &request!(self, HoldNamesRequest { inode_id }))
            .await
            .session
    }
}

/// A step of a batch, under the delegation of `directory`.
pub fn step(number: u16, request: &impl Message, directory: u64, session: u64) -> BatchStep {
    let time = Some(Time { seconds: 1000, nanos: 0 });
    BatchStep {
        method: number.into(),
        request: request.encode_to_vec(),
        session,
        directory,
        time,
        new_session: 0,
    }
}
