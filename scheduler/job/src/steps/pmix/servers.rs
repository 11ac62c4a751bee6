//! `srun`'s connections to the PMIx servers of its step.

use super::SERVER;
use super::coordinator::{Action, Coordinator, Failure};
use super::protocol::{self, Decoder, Node, Order, Report};
use crate::steps::JobContext;
use crate::steps::relay::{TaskEvent, relay};
use crate::steps::wire::{Frame, Granted, Message, Run};
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The time in which the servers remove their files after the step.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a server does not serve.
enum ServerError {
    /// Its node has no support for PMIx. Programs without MPI can still run.
    Unsupported(String),
    Failed(String),
}
const FRAME_BYTES: usize = 64 << 10;

type Variables = BTreeMap<String, String>;

pub(in crate::steps) struct Servers {
    coordinator: Coordinator,
    orders: Vec<mpsc::UnboundedSender<Frame>>,
    decoders: Vec<Decoder>,
    events: mpsc::Receiver<TaskEvent>,
    /// The reports that have been decoded, each with its node and data.
    reports: VecDeque<(usize, Report, Vec<u8>)>,
    connections: JoinSet<()>,
    /// The variables with which each task finds its server.
    pub(in crate::steps) variables: BTreeMap<u32, Variables>,
}

impl Servers {
    /// Starts a server on each node, with the directory and environment of `tasks`. If a node cannot have one, it warns
    /// and returns `None`, because many scripts pass `--mpi=pmix` to programs that do not use MPI.
    pub(in crate::steps) async fn start(
        context: &JobContext,
        tasks: &Run,
        hosts: &[&str],
    ) -> io::Result<Option<Self>> {
        let nodes = nodes(&tasks.step, hosts);
        let (sender, events) = mpsc::channel(nodes.len().max(1));
        let mut servers = Self {
            decoders: nodes.iter().map(|_| Decoder::default()).collect(),
            coordinator: Coordinator::new(nodes.clone()),
            orders: Vec::new(),
            events,
            reports: VecDeque::new(),
            connections: JoinSet::new(),
            variables: BTreeMap::new(),
        };
        // The library admits any local process that knows this name, so others must not be able to guess it.
        let namespace = format!("firefly.{}.{:016x}", tasks.step.step, RandomState::new().hash_one(0));
        for (node, first) in nodes.iter().map(|node| node.tasks[0]).enumerate() {
            let command = vec![SERVER.to_owned()];
            let mut run = Run {
                command,
                task: first,
                input: true,
                reports_memory: false,
                has_output_file: false,
                ..tasks.clone()
            };
            // Unlike the stores in shared memory, this one works with clients of any version.
            run.env.entry("PMIX_MCA_gds".into()).or_insert_with(|| "hash".into());
            let (orders, outbox) = mpsc::unbounded_channel();
            let rank = tasks.step.ranks[first as usize];
            servers.connections.spawn(relay(context.clone(), rank, run, outbox, sender.clone()));
            servers.orders.push(orders);
            servers.send(
                node,
                &Order::Start { namespace: namespace.clone(), nodes: nodes.clone(), node },
                &[],
            );
        }
        // The events must end with the last connection.
        drop(sender);
        let ready = async {
            while servers.variables.len() < tasks.step.ranks.len() {
                if let (_, Report::Ready { variables }, _) = servers.receive().await? {
                    servers.variables.extend(variables);
                }
            }
            Ok(())
        };
        let late = |_| {
            Err(ServerError::Failed(format!(
                "a PMIx server did not start within {} s",
                START_TIMEOUT.as_secs()
            )))
        };
        match timeout(START_TIMEOUT, ready).await.unwrap_or_else(late) {
            Ok(()) => Ok(Some(servers)),
            Err(ServerError::Unsupported(cause)) => {
                firefly_types::eprintln!(
                    "srun: warning: the step runs without PMIx, so MPI will not work: {cause}"
                );
                servers.stop().await;
                Ok(None)
            }
            Err(ServerError::Failed(cause)) => {
                Err(io::Error::other(format!("cannot start the step with --mpi=pmix: {cause}")))
            }
        }
    }

    /// Serves the tasks until one of them fails. Cancelling it loses nothing.
    pub(in crate::steps) async fn serve(&mut self) -> Failure {
        loop {
            let (from, report, data) = match self.receive().await {
                Ok(received) => received,
                Err(ServerError::Unsupported(cause) | ServerError::Failed(cause)) => {
                    return Failure { cause, code: 1 };
                }
            };
            match self.coordinator.handle(from, report, data) {
                Some(Action::Send(orders, data)) => {
                    orders.iter().for_each(|(node, order)| self.send(*node, order, &data));
                }
                Some(Action::Fail(failure)) => return failure,
                None => {}
            }
        }
    }

    pub(in crate::steps) fn note_exit(&self, task: u32) {
        self.coordinator.node_of(task).iter().for_each(|node| self.send(*node, &Order::Exited { task }, &[]));
    }

    /// Ends the servers, and waits until they have removed their files.
    pub(in crate::steps) async fn stop(mut self) {
        // Sending fails only for servers that have ended.
        self.orders.iter().for_each(|orders| drop(orders.send(Message::InputEnd.into())));
        let _ = timeout(EXIT_TIMEOUT, async { while self.events.recv().await.is_some() {} }).await;
    }

    fn send(&self, node: usize, order: &Order, data: &[u8]) {
        for piece in protocol::encode(order, data).chunks(FRAME_BYTES) {
            // The end of a server is noticed in `receive`.
            let _ = self.orders.get(node).map(|orders| orders.send(Frame::Input(piece.to_vec())));
        }
    }

    async fn receive(&mut self) -> Result<(usize, Report, Vec<u8>), ServerError> {
        loop {
            match self.reports.pop_front() {
                Some((node, Report::NotInstalled { cause }, _)) => {
                    let node = &self.coordinator.nodes[node].name;
                    return Err(ServerError::Unsupported(format!("on {node}, {cause}")));
                }
                Some(report) => return Ok(report),
                None => {}
            }
            let Some((task, frame)) = self.events.recv().await else { return std::future::pending().await };
            let node = u32::try_from(task).ok().and_then(|task| self.coordinator.node_of(task)).unwrap_or(0);
            let server = format!("the PMIx server on {}", self.coordinator.nodes[node].name);
            match frame {
                Some(Frame::Output(bytes)) => {
                    self.decoders[node].push(&bytes);
                    let decoded: io::Result<Vec<_>> =
                        std::iter::from_fn(|| self.decoders[node].take().transpose()).collect();
                    let decoded = decoded.map_err(|error| {
                        self.decoders[node] = Decoder::default();
                        ServerError::Failed(format!("{server} sent an invalid message: {error}"))
                    })?;
                    self.reports.extend(decoded.into_iter().map(|(report, data)| (node, report, data)));
                }
                // The step must continue even if its messages cannot be shown.
                Some(Frame::Errors(bytes)) => drop(io::stderr().write_all(&bytes)),
                Some(Frame::Message(message)) => match *message {
                    Message::Ended(end) if end.detail.is_empty() => {
                        return Err(ServerError::Failed(format!("{server} exited with code {}", end.code)));
                    }
                    Message::Ended(end) => {
                        return Err(ServerError::Failed(format!("{server} failed: {}", end.detail)));
                    }
                    _ => {}
                },
                Some(Frame::Input(_)) => {}
                None => return Err(ServerError::Failed(format!("the connection to {server} broke"))),
            }
        }
    }
}

/// The step's nodes. `hosts` has the host name of each task.
fn nodes(step: &Granted, hosts: &[&str]) -> Vec<Node> {
    let mut nodes = BTreeMap::<u32, Node>::new();
    for ((task, rank), host) in (0..).zip(&step.ranks).zip(hosts) {
        let position = rank / step.ranks_per_node.max(1);
        if !nodes.contains_key(&position) {
            // PMIx tells nodes apart by name, but several agents may share a machine.
            let is_taken = host.is_empty() || nodes.values().any(|node| node.name == *host);
            let name = if is_taken { format!("node{position}-{host}") } else { (*host).to_owned() };
            nodes.insert(position, Node { name, shares_host: is_taken, tasks: Vec::new() });
        }
        nodes.entry(position).and_modify(|node| node.tasks.push(task));
    }
    nodes.into_values().collect()
}
