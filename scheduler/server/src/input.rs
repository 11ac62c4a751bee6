//! Forwarding of a job's standard input to the ranks that read it, exactly once.
//! Each chunk is resent until the node acknowledges it, because connections may break and the
//! node's buffer may be full.

use crate::actor::{Command, Handle, View};
use crate::auth::Caller;
use crate::convert;
use crate::logs::JobLogs;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{AttemptEpoch, ErrorKind, JobId, NodeId, lock};
use futures::{StreamExt, TryStreamExt};
use scheduler_core::{RankState, Stage};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// An unacknowledged chunk is resent after this time.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// A chunk is on its way to at most this many ranks, because each needs a copy of it.
const MAX_CONCURRENT_RANKS: usize = 32;

/// By job, attempt and rank.
type Listeners = HashMap<(u64, u32, u32), watch::Sender<u64>>;

/// A rank that reads the input, and its node.
type Reader = (u32, NodeId);

/// The acknowledged input offset of each rank.
#[derive(Clone, Default)]
pub(crate) struct Inputs(Arc<Mutex<Listeners>>);

impl Inputs {
    /// Records an acknowledgement from a node.
    pub(crate) fn taken(&self, taken: &wire::InputTaken) {
        if let Some(listener) = lock(&self.0).get(&(taken.job_id, taken.epoch, taken.rank)) {
            listener.send_replace(taken.taken);
        }
    }

    /// The stream of a client that has reconnected may listen beside its earlier one.
    fn listen(&self, job: JobId, epoch: u32, rank: u32) -> watch::Receiver<u64> {
        lock(&self.0).entry((job.0, epoch, rank)).or_default().subscribe()
    }
}

/// The input stream of one client.
pub(crate) struct Feed {
    pub(crate) actor: Handle,
    pub(crate) inputs: Inputs,
    pub(crate) logs: Arc<JobLogs>,
    pub(crate) caller: Caller,
    pub(crate) flow: mpsc::Sender<Result<wire::InputTaken, Status>>,
}

impl Feed {
    /// Forwards input until the input or the attempt ends.
    pub(crate) async fn run(&self, mut chunks: Streaming<wire::InputChunk>) -> Result<(), Status> {
        let Some(first) = chunks.message().await? else { return Ok(()) };
        let (wanted, caller) = (first.job.clone(), self.caller.clone());
        let find = move |view: View<'_>| {
            let found = Selection::find(view.core, &wanted, &caller)?;
            // Input to a shell is as good as running commands as its owner.
            match found
                .jobs()
                .first()
                .and_then(|id| view.core.job(*id))
                .filter(|job| !caller.owns(&job.spec.user))
            {
                Some(job) => {
                    let what = format!("permission denied: only its owner can send input to {}", job.label());
                    Err(convert::status(ErrorKind::PermissionDenied, what))
                }
                None => Ok(found),
            }
        };
        let found = self.actor.query(find).await??;
        let Selection::One(job) = found else {
            let what = "cannot send standard input to an array: select one of its jobs";
            return Err(convert::status(ErrorKind::InvalidArgument, what));
        };
        let Some((epoch, readers)) = self.wait_until_running(job).await? else { return Ok(()) };
        let result = self.forward(first, &mut chunks, job, epoch, readers).await;
        lock(&self.inputs.0).retain(|(id, ..), listener| *id != job.0 || !listener.is_closed());
        result
    }

    async fn forward(
        &self,
        first: wire::InputChunk,
        chunks: &mut Streaming<wire::InputChunk>,
        job: JobId,
        epoch: u32,
        mut readers: Vec<Reader>,
    ) -> Result<(), Status> {
        let (has_terminal, mut next) = (first.terminal.is_some(), Some(first));
        let mut at = 0;
        while !readers.is_empty() {
            let chunk = match next.take() {
                Some(chunk) => chunk,
                None => match chunks.message().await {
                    Ok(Some(chunk)) => chunk,
                    // The client has disconnected.
                    Ok(None) | Err(_) => {
                        let running = self.wait_until_running(job).await?;
                        if !has_terminal && running.is_some_and(|(current, _)| current == epoch) {
                            // A client that returns fails when it sees these words.
                            let notice = format!(
                                "standard input was closed early, after {at} bytes: its sender has disconnected"
                            );
                            self.logs.note(job, AttemptEpoch(epoch), &notice);
                        }
                        wire::InputChunk { offset: at, end: true, ..Default::default() }
                    }
                },
            };
            let deliveries =
                futures::stream::iter(readers).map(|reader| self.deliver(&chunk, job, epoch, reader));
            let remaining: Vec<_> = deliveries.buffer_unordered(MAX_CONCURRENT_RANKS).try_collect().await?;
            readers = remaining.into_iter().flatten().collect();
            at = chunk.offset + chunk.data.len() as u64;
            let ack = wire::InputTaken { job_id: job.0, epoch, rank: 0, taken: at };
            // If the client has disconnected, the next iteration ends the input.
            let _ = self.flow.send(Ok(ack)).await;
            if chunk.end {
                break;
            }
        }
        Ok(())
    }

    /// Sends a chunk until the node acknowledges it. Returns the reader, unless it has ended.
    async fn deliver(
        &self,
        chunk: &wire::InputChunk,
        job: JobId,
        epoch: u32,
        reader: Reader,
    ) -> Result<Option<Reader>, Status> {
        let (rank, node) = reader;
        let mut taken = self.inputs.listen(job, epoch, rank);
        loop {
            let wire::InputChunk { offset, data, end, terminal, .. } = chunk.clone();
            let until = offset + data.len() as u64;
            let order = wire::InputRank { job_id: job.0, epoch, rank, offset, data, end, terminal };
            let order = Some(wire::agent_order::Order::Input(order));
            taken.mark_unchanged();
            self.actor.send(Command::Order(node, wire::AgentOrder { order })).await?;
            let ack = tokio::time::timeout(RESEND_INTERVAL, taken.changed()).await.is_ok();
            if ack && *taken.borrow() >= until {
                return Ok(Some(reader));
            }
            let running = self.wait_until_running(job).await?;
            if !running.is_some_and(|(current, readers)| current == epoch && readers.contains(&reader)) {
                return Ok(None);
            }
        }
    }

    /// Waits until the job runs, and returns its attempt and the readers that have not exited. `None` if the job
    /// has ended.
    async fn wait_until_running(&self, job: JobId) -> Result<Option<(u32, Vec<Reader>)>, Status> {
        let mut changed = self.actor.changed.clone();
        loop {
            changed.mark_unchanged();
            let query = move |view: View<'_>| {
                let job = view.core.job(job).filter(|j| !j.state.is_final())?;
                let runs = job.attempt().filter(|a| matches!(a.stage, Stage::Running | Stage::Suspending));
                Some(runs.map(|attempt| {
                    let alive =
                        attempt.ranks.iter().filter(|slot| !matches!(slot.state, RankState::Exited(_)));
                    let readers = alive.filter(|slot| convert::reads_input(&job.spec, slot.rank.0));
                    (attempt.epoch.0, readers.map(|slot| (slot.rank.0, slot.node)).collect())
                }))
            };
            match self.actor.query(query).await? {
                None => return Ok(None),
                Some(Some(place)) => return Ok(Some(place)),
                Some(None) => {}
            }
            if changed.changed().await.is_err() {
                return Ok(None);
            }
        }
    }
}
