//! Tunnels between a job's owner and the shim of a rank. The user and the agent both call the scheduler, which joins
//! the two calls. So nobody needs a route to the node, and the node needs no open port.

use crate::actor::{Command, Handle};
use crate::auth::{AuditEntry, Caller};
use crate::convert::status;
use crate::select::Selection;
use firefly_control::tunnel::MAX_QUEUED_MESSAGES;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, NodeId, lock};
use ring::rand::{SystemRandom, generate};
use scheduler_core::{Core, Stage};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};

/// An agent that has not called by then is disconnected.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) type Replies = mpsc::Sender<Result<wire::RelayData, Status>>;

/// The agent's half of a tunnel.
pub(crate) struct AgentCall {
    requests: Streaming<wire::TunnelData>,
    replies: Replies,
}

/// Receives the agent's call, or the reason why it cannot reach the rank.
type Waiter = oneshot::Sender<Result<AgentCall, String>>;

/// The tunnels that wait for their agent.
#[derive(Clone, Default)]
pub(crate) struct Tunnels(Arc<Mutex<HashMap<u64, Waiter>>>);

impl Tunnels {
    /// Checks and audits a user's request, and waits for the agent of the rank.
    pub(crate) async fn open(
        &self,
        actor: &Handle,
        caller: &Caller,
        request: wire::EnterJobData,
    ) -> Result<AgentCall, Status> {
        let owner = caller.clone();
        let (node, mut order, entry) = actor.query(move |view| locate(view.core, &request, &owner)).await??;
        let random = generate(&SystemRandom::new()).map_err(|_| Status::internal("no random numbers"))?;
        order.tunnel = u64::from_le_bytes(random.expose());
        let (waiter, arrived) = oneshot::channel();
        {
            let mut waiters = lock(&self.0);
            waiters.retain(|_, waiter| !waiter.is_closed());
            waiters.insert(order.tunnel, waiter);
        }
        let job = entry.to.clone();
        actor.send(Command::Note(entry)).await?;
        let order = wire::AgentOrder { order: Some(wire::agent_order::Order::Tunnel(order)) };
        actor.send(Command::Order(node, order)).await?;
        let cause = match tokio::time::timeout(AGENT_TIMEOUT, arrived).await {
            Ok(Ok(Ok(call))) => return Ok(call),
            Ok(Ok(Err(cause))) => cause,
            _ => "its agent does not respond; check `ff node ls`".to_owned(),
        };
        Err(status(ErrorKind::Unavailable, format!("cannot enter {job} on {node}: {cause}")))
    }

    /// Passes an agent's call to the user who waits for it, and returns the replies for the agent.
    pub(crate) async fn accept(
        &self,
        mut requests: Streaming<wire::TunnelData>,
    ) -> Result<mpsc::Receiver<Result<wire::RelayData, Status>>, Status> {
        let first = requests.message().await?.unwrap_or_default();
        let waiter = lock(&self.0).remove(&first.tunnel);
        let waiter = waiter.ok_or_else(|| status(ErrorKind::NotFound, "nobody waits for this tunnel"))?;
        let (replies, stream) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let call =
            if first.error.is_empty() { Ok(AgentCall { requests, replies }) } else { Err(first.error) };
        // If the user has gone, the replies end at once.
        let _ = waiter.send(call);
        Ok(stream)
    }
}

impl AgentCall {
    /// Relays messages until either call ends.
    pub(crate) async fn join(self, from_user: Streaming<wire::EnterJobData>, to_user: &Replies) {
        tokio::select! {
            () = copy(from_user.map_while(Result::ok).map(|message| message.data), &self.replies) => {}
            () = copy(self.requests.map_while(Result::ok).map(|message| message.data), to_user) => {}
        }
    }
}

async fn copy(mut from: impl Stream<Item = Vec<u8>> + Unpin, to: &Replies) {
    while let Some(data) = from.next().await
        && to.send(Ok(wire::RelayData { data, ..Default::default() })).await.is_ok()
    {}
}

/// The node of the requested rank, the order for its agent, and the audit entry.
fn locate(
    core: &Core,
    request: &wire::EnterJobData,
    caller: &Caller,
) -> Result<(NodeId, wire::OpenTunnel, AuditEntry), Status> {
    let selected = Selection::find(core, &request.job, caller)?;
    let label = selected.label(core);
    let refuse = |kind, cause: &str| status(kind, format!("cannot enter {label}: {cause}"));
    let Selection::One(id) = selected else {
        return Err(refuse(ErrorKind::InvalidArgument, "it is an array; select one job, such as j12[3]"));
    };
    let job = core.job(id).ok_or_else(|| refuse(ErrorKind::NotFound, "it is no longer kept"))?;
    if !caller.owns(&job.spec.user) {
        return Err(refuse(ErrorKind::PermissionDenied, "permission denied: it belongs to another user"));
    }
    let attempt = job.attempt().filter(|attempt| matches!(attempt.stage, Stage::Running | Stage::Suspending));
    let attempt =
        attempt.ok_or_else(|| refuse(ErrorKind::Unsupported, "it is not running; see `ff job why`"))?;
    let slot = attempt.ranks.get(request.rank as usize).ok_or_else(|| {
        refuse(ErrorKind::InvalidArgument, &format!("it has ranks 0 to {}", attempt.ranks.len() - 1))
    })?;
    let order = wire::OpenTunnel { job_id: id.0, epoch: attempt.epoch.0, rank: request.rank, tunnel: 0 };
    let detail = format!("rank {}: {}", request.rank, request.purpose);
    Ok((slot.node, order, AuditEntry { owner: job.spec.user.clone(), ..caller.act("enter", &label, detail) }))
}
