//! What the ranks of a job did: asked of their nodes when somebody wants to see it, and kept nowhere here.

use crate::actor::{Command, Handle, View};
use crate::convert;
use crate::people::Caller;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId, NodeId, lock};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;

/// Of a job that is larger, the first ranks are shown unless others are named.
const RANKS: u32 = 16;
/// Ranks of all attempts, the newest first: each may have some megabytes.
const MOST: usize = 128;
/// A node that does not answer for so long is gone, or runs the release before.
const PATIENCE: Duration = Duration::from_secs(3);

type Askers = HashMap<u64, mpsc::Sender<wire::RankTrace>>;

/// Who waits for which answer.
#[derive(Clone, Default)]
pub(crate) struct Traces {
    askers: Arc<Mutex<Askers>>,
    next: Arc<AtomicU64>,
}

/// A rank of an attempt, and where it is or was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    job: JobId,
    epoch: u32,
    rank: u32,
    node: NodeId,
}

impl Traces {
    /// A node has answered.
    pub(crate) fn answered(&self, trace: wire::RankTrace) {
        if let Some(asker) = lock(&self.askers).remove(&trace.request) {
            // It has room for every answer; who asked may have gone.
            let _ = asker.try_send(trace);
        }
    }

    /// Asks for all ranks at once, and gives each answer to `flow` when it comes.
    pub(crate) async fn ask(
        &self,
        actor: &Handle,
        request: wire::TraceRequest,
        caller: Caller,
        flow: mpsc::Sender<Result<wire::RankTrace, Status>>,
    ) -> Result<(), Status> {
        let places = actor.query(move |view| places(view, &request, &caller)).await??;
        let (answers, mut answered) = mpsc::channel(places.len().max(1));
        let mut waiting = HashMap::new();
        // Those that have gone, or were not answered.
        lock(&self.askers).retain(|_, asker| !asker.is_closed());
        for place in places {
            let request = self.next.fetch_add(1, Ordering::Relaxed) + 1;
            lock(&self.askers).insert(request, answers.clone());
            waiting.insert(request, place);
            let Place { job, epoch, rank, node } = place;
            let order = wire::TraceRank { job_id: job.0, epoch, rank, request };
            let order = wire::AgentOrder { order: Some(wire::agent_order::Order::Trace(order)) };
            actor.send(Command::Order(node, order)).await?;
        }
        drop(answers);
        while !waiting.is_empty() {
            let Ok(Some(trace)) = tokio::time::timeout(PATIENCE, answered.recv()).await else { break };
            if let Some(place) = waiting.remove(&trace.request) {
                let sent = flow.send(Ok(wire::RankTrace { node_id: place.node.0, ..trace })).await;
                if sent.is_err() {
                    break;
                }
            }
        }
        for Place { job, epoch, rank, node } in waiting.into_values() {
            let missing = format!("{node} did not respond");
            let trace = wire::RankTrace {
                job_id: job.0,
                epoch,
                rank,
                node_id: node.0,
                missing,
                ..wire::RankTrace::default()
            };
            // As above.
            let _ = flow.send(Ok(trace)).await;
        }
        Ok(())
    }
}

fn places(view: View<'_>, request: &wire::TraceRequest, caller: &Caller) -> Result<Vec<Place>, Status> {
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
        [] => rank < RANKS,
        ranks => ranks.contains(&rank),
    };
    let places = job.attempts.iter().rev().flat_map(|attempt| {
        let ranks = attempt.ranks.iter().filter(|slot| is_wanted(slot.rank.0));
        ranks.map(|slot| Place { job: id, epoch: attempt.epoch.0, rank: slot.rank.0, node: slot.node })
    });
    Ok(places.take(MOST).collect())
}
