//! The agents' door.

use crate::actor::{Command, Handle, Session};
use crate::auth::review_node;
use crate::convert;
use crate::input::Inputs;
use crate::logs::JobLogs;
use crate::metrics::Counts;
use crate::stacks::Stacks;
use crate::traces::Traces;
use crate::tunnels::Tunnels;
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::agent_gateway_server::AgentGateway;
use firefly_proto::scheduler::agent_report::Report;
use firefly_types::{ErrorKind, JobId, NodeId, lock};
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Orders that may wait for one node: four for each of the most ranks that it can have. Beyond it
/// the stream is closed and the next hello brings everything again.
const MOST_ORDERS: usize = 16_384;

pub(crate) struct Gateway {
    pub(crate) counts: Arc<Counts>,
    pub(crate) inputs: Inputs,
    pub(crate) traces: Traces,
    pub(crate) stacks: Stacks,
    pub(crate) tunnels: Tunnels,
    pub(crate) actor: Handle,
    pub(crate) logs: Arc<JobLogs>,
    pub(crate) stop: CancellationToken,
    pub(crate) sessions: AtomicU64,
    pub(crate) newest: Newest,
    pub(crate) agents: Agents,
    pub(crate) keys: Option<Arc<crate::auth::Keys>>,
}

/// The agent that each node is served by.
pub(crate) type Agents = Arc<Mutex<HashMap<NodeId, Agent>>>;

/// An agent with a stream of ours.
pub(crate) struct Agent {
    session: u64,
    /// Its process.
    incarnation: u64,
    host: String,
    heard: Instant,
}

/// An agent that lives says so within this time: it pings every second.
const ALIVE: Duration = Duration::from_secs(3);

/// Number of the newest session of each node. Lines are taken under the node's lock, so that once
/// a new session has its number an old one adds nothing: positions told to the new one stay true.
pub(crate) type Newest = Mutex<HashMap<NodeId, Arc<Mutex<u64>>>>;

type OrderStream = Pin<Box<dyn Stream<Item = Result<wire::AgentOrder, Status>> + Send>>;

#[tonic::async_trait]
impl AgentGateway for Gateway {
    type AttachStream = OrderStream;
    type TunnelStream = ReceiverStream<Result<wire::RelayData, Status>>;

    async fn tunnel(
        &self,
        request: Request<Streaming<wire::TunnelData>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        Ok(Response::new(ReceiverStream::new(self.tunnels.accept(request.into_inner()).await?)))
    }

    async fn attach(
        &self,
        request: Request<Streaming<wire::AgentReport>>,
    ) -> Result<Response<OrderStream>, Status> {
        let key = request.extensions().get::<firefly_types::key::KeyGrant>().cloned().zip(self.keys.clone());
        let mut reports = request.into_inner();
        let hello = match reports.next().await.transpose()?.and_then(|r| r.report) {
            Some(Report::Hello(hello)) if hello.node_id > 0 => hello,
            _ => return Err(convert::status(ErrorKind::InvalidArgument, "the first report must be a hello")),
        };
        if let Some((key, _)) = key.as_ref().filter(|(key, _)| key.node != Some(NodeId(hello.node_id))) {
            let message =
                format!("key {} is not for {}: use that node's own key", key.id, NodeId(hello.node_id));
            return Err(convert::status(ErrorKind::PermissionDenied, message));
        }
        let info =
            crate::machines::admit(&self.actor, NodeId(hello.node_id), convert::info_from(&hello)).await?;
        self.is_alone(&hello).await?;
        if let Some((key, _)) = &key {
            review_node(&self.actor, key.id, NodeId(hello.node_id), info.clone()).await?;
        }
        let session = Session {
            node: NodeId(hello.node_id),
            number: self.sessions.fetch_add(1, Ordering::Relaxed),
            close: self.stop.child_token(),
        };
        let newest = lock(&self.newest).entry(session.node).or_default().clone();
        *lock(&newest) = session.number;
        let agent = Agent {
            session: session.number,
            incarnation: hello.incarnation,
            host: hello.host.clone(),
            heard: Instant::now(),
        };
        lock(&self.agents).insert(session.node, agent);
        let (orders, stream) = mpsc::channel(MOST_ORDERS);
        tracing::info!(node = %session.node, host = hello.host, ranks = hello.running.len(), "agent connected");
        // From where each known rank's log is wanted.
        for rank in &hello.running {
            let offset = self.logs.observe(rank);
            let ack = log_ack(rank.job_id, rank.epoch, rank.rank, offset);
            orders.try_send(Ok(ack)).map_err(|_| convert::status(ErrorKind::TooLarge, "too many ranks"))?;
        }
        self.actor.send(Command::Unavailable(session.node, convert::unavailable_from(&hello))).await?;
        let inventory = hello.running.into_iter().filter_map(convert::report_from).collect();
        let (last, orders_too) = (JobId(hello.last_job_id), orders.clone());
        let attach = Command::Attach { session: session.clone(), info, inventory, last, orders: orders_too };
        self.actor.send(attach).await?;
        let (actor, logs, inputs) = (self.actor.clone(), self.logs.clone(), self.inputs.clone());
        let (agents, counts, traces) = (self.agents.clone(), self.counts.clone(), self.traces.clone());
        let stacks = self.stacks.clone();
        stacks.attach(session.node, session.number, orders.clone());
        tokio::spawn(async move {
            let serve = Serve {
                counts,
                inputs,
                traces,
                stacks,
                actor,
                logs,
                session: session.clone(),
                orders,
                newest,
                agents,
            };
            let key_ended = async {
                let Some((key, keys)) = &key else { return std::future::pending().await };
                keys.ended(key).await
            };
            tokio::select! {
                () = session.close.cancelled() => {}
                status = key_ended => {
                    tracing::warn!(node = %session.node, reason = status.message(), "agent disconnected");
                }
                result = serve.run(reports) => {
                    if let Err(status) = result {
                        tracing::info!(node = %session.node, reason = status.message(), "agent disconnected");
                    }
                }
            }
            {
                let mut agents = lock(&serve.agents);
                if agents.get(&session.node).is_some_and(|agent| agent.session == session.number) {
                    agents.remove(&session.node);
                }
            }
            serve.stacks.detach(session.node, session.number);
            // Fails only when the actor has ended.
            let _ = serve.actor.send(Command::Detach(session)).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl Gateway {
    /// Refuses an agent that comes with the number of one that lives: both would run jobs as one node.
    async fn is_alone(&self, hello: &wire::AgentHello) -> Result<(), Status> {
        let came = Instant::now();
        while came.elapsed() < ALIVE {
            let other = lock(&self.agents)
                .get(&NodeId(hello.node_id))
                .filter(|agent| agent.incarnation != hello.incarnation)
                .map(|agent| (agent.host.clone(), agent.heard));
            let Some((host, heard)) = other else { return Ok(()) };
            if heard > came {
                let what = format!(
                    "{} is already in use by a running agent on {host}: give this agent a \
                     different `node_id`",
                    NodeId(hello.node_id)
                );
                return Err(convert::status(ErrorKind::AlreadyExists, what));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}

fn log_ack(job_id: u64, epoch: u32, rank: u32, offset: u64) -> wire::AgentOrder {
    let ack = wire::LogAck { job_id, epoch, rank, offset };
    wire::AgentOrder { order: Some(wire::agent_order::Order::LogAck(ack)) }
}

/// One node's stream.
struct Serve {
    counts: Arc<Counts>,
    inputs: Inputs,
    traces: Traces,
    stacks: Stacks,
    actor: Handle,
    logs: Arc<JobLogs>,
    session: Session,
    orders: crate::actor::Orders,
    newest: Arc<Mutex<u64>>,
    agents: Agents,
}

impl Serve {
    async fn run(&self, mut reports: Streaming<wire::AgentReport>) -> Result<(), Status> {
        while let Some(report) = reports.next().await.transpose()? {
            if let Some(agent) = lock(&self.agents).get_mut(&self.session.node)
                && agent.session == self.session.number
            {
                agent.heard = Instant::now();
            }
            match report.report {
                Some(Report::Rank(report)) => {
                    if report.state == "exited" {
                        self.logs.observe(&report);
                    }
                    if let Some((report, said)) = convert::report_from(report) {
                        self.actor.send(Command::Report(self.session.clone(), report, said)).await?;
                    }
                }
                Some(Report::Log(message)) => {
                    let Some((epoch, rank)) = message.chunks.first().map(|c| (c.epoch, c.rank)) else {
                        continue;
                    };
                    let bytes = message.chunks.iter().map(|chunk| chunk.line.len() as u64).sum();
                    self.counts.output.fetch_add(bytes, Ordering::Relaxed);
                    let job = message.job_id;
                    let offset = {
                        let newest = lock(&self.newest);
                        if *newest != self.session.number {
                            return Err(Status::cancelled("the node has opened a newer connection"));
                        }
                        self.logs.append_or_drop(epoch, rank, message)
                    };
                    self.orders
                        .send(Ok(log_ack(job, epoch, rank, offset)))
                        .await
                        .map_err(|_| Status::cancelled("the stream is closed"))?;
                }
                Some(Report::Ping(ping)) => {
                    self.actor.send(Command::Ping(self.session.clone(), ping.sequence)).await?;
                }
                Some(Report::Used(report)) => self.actor.send(Command::Used(report)).await?,
                Some(Report::Checks(checks)) => {
                    let (request, checks) = (checks.request, convert::checks_from(checks));
                    self.actor.send(Command::Checks(self.session.clone(), checks, request)).await?;
                }
                Some(Report::Input(taken)) => self.inputs.taken(&taken),
                Some(Report::Activities(activities)) => {
                    self.actor.send(Command::Activities(self.session.clone(), activities)).await?
                }
                Some(Report::Stacks(stacks)) => self.stacks.answered(self.session.node, stacks),
                Some(Report::Trace(trace)) => self.traces.answered(trace),
                Some(Report::Hello(_)) | None => {}
            }
        }
        Ok(())
    }
}
