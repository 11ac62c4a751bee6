//! Job traces. They are fetched from the nodes on demand and never stored here.

use crate::actor::{Command, Handle, View};
use crate::auth::Caller;
use crate::convert;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId, NodeId, lock};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;

/// By default, only this many ranks of a job are fetched.
const DEFAULT_RANKS: u32 = 16;
/// Maximum number of traces over all attempts, newest first. Each may be several megabytes.
const MAX_TRACES: usize = 128;
/// A node that does not reply in this time is down, or too old to support traces.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

type Requesters = HashMap<u64, mpsc::Sender<wire::RankTrace>>;

/// The trace requests in flight.
#[derive(Clone, Default)]
pub(crate) struct Traces {
    requesters: Arc<Mutex<Requesters>>,
    next: Arc<AtomicU64>,
}

/// A rank of an attempt, and its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RankLocation {
    job: JobId,
    epoch: u32,
    rank: u32,
    node: NodeId,
}

impl Traces {
    /// Delivers a node's reply.
    pub(crate) fn answered(&self, trace: wire::RankTrace) {
        if let Some(requester) = lock(&self.requesters).remove(&trace.request) {
            // The channel has capacity for every reply, so this fails only if the client is gone.
            let _ = requester.try_send(trace);
        }
    }

    /// Requests all traces at once, and sends each to `flow` as it arrives.
    pub(crate) async fn ask(
        &self,
        actor: &Handle,
        request: wire::TraceRequest,
        caller: Caller,
        flow: mpsc::Sender<Result<wire::RankTrace, Status>>,
    ) -> Result<(), Status> {
        let summary = request.summary;
        let locations = actor.query(move |view| locations(view, &request, &caller)).await??;
        let (answers, mut answered) = mpsc::channel(locations.len().max(1));
        let mut waiting = HashMap::new();
        // Drop the requests that were abandoned or timed out.
        lock(&self.requesters).retain(|_, requester| !requester.is_closed());
        for location in locations {
            let request = self.next.fetch_add(1, Ordering::Relaxed) + 1;
            lock(&self.requesters).insert(request, answers.clone());
            waiting.insert(request, location);
            let RankLocation { job, epoch, rank, node } = location;
            let order = wire::TraceRank { job_id: job.0, epoch, rank, request, summary };
            let order = wire::AgentOrder { order: Some(wire::agent_order::Order::Trace(order)) };
            actor.send(Command::Order(node, order)).await?;
        }
        drop(answers);
        while !waiting.is_empty() {
            let Ok(Some(trace)) = tokio::time::timeout(REPLY_TIMEOUT, answered.recv()).await else { break };
            if let Some(location) = waiting.remove(&trace.request) {
                let sent = flow.send(Ok(wire::RankTrace { node_id: location.node.0, ..trace })).await;
                if sent.is_err() {
                    break;
                }
            }
        }
        for RankLocation { job, epoch, rank, node } in waiting.into_values() {
            let missing = format!("{node} did not respond");
            let trace = wire::RankTrace {
                job_id: job.0,
                epoch,
                rank,
                node_id: node.0,
                missing,
                ..wire::RankTrace::default()
            };
            // The client may have disconnected.
            let _ = flow.send(Ok(trace)).await;
        }
        Ok(())
    }
}

fn locations(
    view: View<'_>,
    request: &wire::TraceRequest,
    caller: &Caller,
) -> Result<Vec<RankLocation>, Status> {
    let wrong = |what: String| convert::status(ErrorKind::InvalidArgument, what);
    let Selection::One(id) = Selection::find(view.core, &request.job, caller)? else {
        return Err(wrong(
            "an array has no combined timeline: select one of its jobs, such as j12[3]".into(),
        ));
    };
    let gone = || convert::status(ErrorKind::NotFound, "the job is no longer kept");
    let job = view.core.job(id).ok_or_else(gone)?;
    let ranks = job.attempts.iter().map(|a| a.ranks.len()).max().unwrap_or(0);
    if let Some(rank) = request.ranks.iter().find(|rank| **rank as usize >= ranks && ranks > 0) {
        return Err(wrong(format!("{id} has no rank {rank}: its ranks are 0 to {}", ranks - 1)));
    }
    let is_wanted = |rank: u32| match &request.ranks[..] {
        [] => rank < DEFAULT_RANKS,
        ranks => ranks.contains(&rank),
    };
    let locations = job.attempts.iter().rev().flat_map(|attempt| {
        let last = attempt.ranks.last().map(|slot| slot.rank).filter(|_| request.summary);
        let ranks =
            attempt.ranks.iter().filter(move |slot| is_wanted(slot.rank.0) || Some(slot.rank) == last);
        ranks.map(|slot| RankLocation { job: id, epoch: attempt.epoch.0, rank: slot.rank.0, node: slot.node })
    });
    Ok(locations.take(MAX_TRACES).collect())
}
