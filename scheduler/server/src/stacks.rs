//! The stacks of ranks: requests to their nodes, and the stacks that are saved for a job.

use crate::disk_reserve::{self, Priority};
use firefly_proto::scheduler as wire;
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::{JobId, NodeId, lock};
use prost::Message;
use std::collections::HashMap;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::Status;

/// Longer than the agent's own deadline.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// This bounds the memory that the replies for a slow client take.
const MAX_RANKS_IN_FLIGHT: usize = 128;
const MAX_SAVED_BYTES: usize = 8 << 20;

type Orders = mpsc::Sender<Result<wire::AgentOrder, Status>>;

/// The connection of one node.
struct Link {
    session: u64,
    orders: Orders,
    waiters: HashMap<u64, oneshot::Sender<wire::RankStacks>>,
}

#[derive(Clone)]
pub(crate) struct Stacks(Arc<Shared>);

struct Shared {
    links: Mutex<HashMap<NodeId, Link>>,
    next_number: AtomicU64,
    /// Holds a file of `RankStacks` messages for each job with saved stacks.
    dir: PathBuf,
}

impl Stacks {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self(Arc::new(Shared { links: Mutex::default(), next_number: 1.into(), dir }))
    }

    pub(crate) fn attach(&self, node: NodeId, session: u64, orders: Orders) {
        let mut links = lock(&self.0.links);
        // Two registrations of a node can overtake each other.
        if links.get(&node).is_none_or(|link| link.session < session) {
            links.insert(node, Link { session, orders, waiters: HashMap::new() });
        }
    }

    /// Fails the requests that wait for this session.
    pub(crate) fn detach(&self, node: NodeId, session: u64) {
        let mut links = lock(&self.0.links);
        if links.get(&node).is_some_and(|link| link.session == session) {
            links.remove(&node);
        }
    }

    /// Delivers a node's reply.
    pub(crate) fn answered(&self, node: NodeId, stacks: wire::RankStacks) {
        let waiter = lock(&self.0.links).get_mut(&node).and_then(|link| link.waiters.remove(&stacks.request));
        // The client may have disconnected.
        let _ = waiter.map(|waiter| waiter.send(stacks));
    }

    /// Reads the stacks of ranks, each given with its node. The receiver gets one message for each, in any order.
    pub(crate) fn collect(
        &self,
        job: JobId,
        epoch: u32,
        ranks: Vec<(u32, NodeId)>,
        native: bool,
    ) -> mpsc::Receiver<wire::RankStacks> {
        let (sender, receiver) = mpsc::channel(1);
        let stacks = self.clone();
        tokio::spawn(async move {
            let (mut ranks, mut in_flight) = (ranks.into_iter(), JoinSet::new());
            loop {
                for (rank, node) in ranks.by_ref().take(MAX_RANKS_IN_FLIGHT - in_flight.len()) {
                    let order =
                        wire::StacksRank { job_id: job.0, epoch, rank, request: stacks.number(), native };
                    in_flight.spawn(stacks.clone().of_rank(node, order));
                }
                let Some(Ok(reply)) = in_flight.join_next().await else { return };
                if sender.send(reply).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }

    fn number(&self) -> u64 {
        self.0.next_number.fetch_add(1, Ordering::Relaxed)
    }

    async fn of_rank(self, node: NodeId, order: wire::StacksRank) -> wire::RankStacks {
        let reply = async {
            let reply = tokio::time::timeout(REPLY_TIMEOUT, self.send(node, order)?).await;
            reply.ok().and_then(Result::ok).ok_or("its agent did not respond; check `ff node ls`")
        };
        let stacks = reply
            .await
            .unwrap_or_else(|error: &str| wire::RankStacks { error: error.into(), ..Default::default() });
        let wire::StacksRank { job_id, epoch, rank, .. } = order;
        wire::RankStacks {
            job_id,
            epoch,
            rank,
            node_id: node.0,
            unix_ms: firefly_types::clock::unix_ms(),
            ..stacks
        }
    }

    fn send(
        &self,
        node: NodeId,
        order: wire::StacksRank,
    ) -> Result<oneshot::Receiver<wire::RankStacks>, &'static str> {
        let mut links = lock(&self.0.links);
        let link = links.get_mut(&node).ok_or("its agent is not connected; check `ff node ls`")?;
        let orders = &link.orders;
        // A full queue would make the actor disconnect the node.
        let has_capacity = orders.capacity() > orders.max_capacity() / 2;
        let message = wire::AgentOrder { order: Some(wire::agent_order::Order::Stacks(order)) };
        if !has_capacity || orders.try_send(Ok(message)).is_err() {
            return Err("its agent is overloaded; try again later");
        }
        let (waiter, reply) = oneshot::channel();
        link.waiters.retain(|_, waiter| !waiter.is_closed());
        link.waiters.insert(order.request, waiter);
        Ok(reply)
    }

    fn path(&self, job: JobId) -> PathBuf {
        self.0.dir.join(format!("{job}.stacks"))
    }

    /// Replaces the job's saved stacks.
    pub(crate) async fn save(&self, job: JobId, ranks: Vec<wire::RankStacks>) -> io::Result<()> {
        let (dir, path) = (self.0.dir.clone(), self.path(job));
        let write = move || {
            disk_reserve::check(&dir, Priority::Bulk)?;
            atomic_file::replace(&path, encode(ranks, MAX_SAVED_BYTES), Mode::PRIVATE, Durability::Unsynced)
        };
        tokio::task::spawn_blocking(write).await?
    }

    pub(crate) async fn saved(&self, job: JobId) -> io::Result<Vec<wire::RankStacks>> {
        let path = self.path(job);
        let read = move || {
            let bytes = fs::read(path)?;
            let mut rest = &bytes[..];
            let next = || (!rest.is_empty()).then(|| wire::RankStacks::decode_length_delimited(&mut rest));
            std::iter::from_fn(next).collect::<Result<_, _>>().map_err(io::Error::other)
        };
        tokio::task::spawn_blocking(read).await?
    }

    pub(crate) fn remove(&self, job: JobId) {
        // Most jobs have none.
        let _ = fs::remove_file(self.path(job));
    }
}

/// Encodes stacks within a limit. The first rank with each set of stacks has priority, so that the odd rank is kept.
fn encode(mut ranks: Vec<wire::RankStacks>, max_bytes: usize) -> Vec<u8> {
    let mut seen: HashMap<u64, usize> = HashMap::new();
    ranks.sort_by_cached_key(|rank| {
        let mut hasher = DefaultHasher::new();
        for thread in rank.processes.iter().filter_map(|process| process.threads.first()) {
            (thread.state() == wire::ProcessState::Stopped, &thread.frames).hash(&mut hasher);
        }
        *seen.entry(hasher.finish()).and_modify(|count| *count += 1).or_default()
    });
    let mut bytes = Vec::new();
    for mut rank in ranks {
        if bytes.len() + rank.encoded_len() > max_bytes {
            (rank.processes, rank.error) =
                (Vec::new(), "they exceeded the size limit for saved stacks".into());
        }
        bytes.extend(rank.encode_length_delimited_to_vec());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(rank: u32, function: &str) -> wire::RankStacks {
        let frames = vec![wire::Frame { function: function.repeat(1 << 20), ..Default::default() }];
        let threads = vec![wire::ThreadStack { frames, ..Default::default() }];
        wire::RankStacks {
            rank,
            processes: vec![wire::ProcessStacks { threads, ..Default::default() }],
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn every_rank_gets_a_reply_and_only_from_its_own_node() {
        let stacks = Stacks::new(PathBuf::new());
        let (orders, mut agent) = mpsc::channel(16);
        stacks.attach(NodeId(1), 1, orders);
        let ranks = [(0, 1), (1, 1), (2, 2), (3, 3)].map(|(rank, node)| (rank, NodeId(node)));
        let mut replies = stacks.collect(JobId(5), 1, ranks.into(), false);
        for _ in 0..2 {
            let Some(wire::agent_order::Order::Stacks(order)) = agent.recv().await.unwrap().unwrap().order
            else {
                panic!()
            };
            stacks.answered(
                NodeId(1 + order.rank),
                wire::RankStacks { request: order.request, ..Default::default() },
            );
        }
        stacks.detach(NodeId(1), 1);
        let mut errors = ["missing"; 4].map(String::from);
        while let Some(reply) = replies.recv().await {
            errors[reply.rank as usize] = reply.error;
        }
        assert!(errors[0].is_empty() && errors[1].contains("did not respond"), "{errors:?}");
        assert!(errors[2..].iter().all(|error| error.contains("not connected")), "{errors:?}");
    }

    #[tokio::test]
    async fn the_odd_rank_is_saved_even_if_it_is_the_last_of_too_many() {
        let dir = tempfile::tempdir().unwrap();
        let (stacks, job) = (Stacks::new(dir.path().into()), JobId(5));
        stacks.save(job, (0..10).map(|n| rank(n, if n == 9 { "b" } else { "a" })).collect()).await.unwrap();
        let saved = stacks.saved(job).await.unwrap();
        let omitted =
            Vec::from_iter(saved.iter().filter(|rank| rank.processes.is_empty()).map(|rank| rank.rank));
        assert_eq!((saved.len(), omitted), (10, vec![6, 7, 8]));
        stacks.remove(job);
        assert_eq!(stacks.saved(job).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
