//! Forwarding of a job's standard input to rank 0, exactly once.
//! Each chunk is resent until the node acknowledges it, because connections may break and the
//! node's buffer may be full.

use crate::actor::{Command, Handle, View};
use crate::auth::Caller;
use crate::convert;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId, NodeId, lock};
use scheduler_core::Stage;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// An unacknowledged chunk is resent after this time.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// By job and attempt.
type Listeners = HashMap<(u64, u32), watch::Sender<u64>>;

/// The acknowledged input offset of each attempt.
#[derive(Clone, Default)]
pub(crate) struct Inputs(Arc<Mutex<Listeners>>);

impl Inputs {
    /// Records an acknowledgement from a node.
    pub(crate) fn taken(&self, taken: &wire::InputTaken) {
        if let Some(listener) = lock(&self.0).get(&(taken.job_id, taken.epoch)) {
            listener.send_replace(taken.taken);
        }
    }

    fn listen(&self, job: JobId, epoch: u32) -> watch::Receiver<u64> {
        let (sender, receiver) = watch::channel(0);
        lock(&self.0).insert((job.0, epoch), sender);
        receiver
    }
}

/// The input stream of one client.
pub(crate) struct Feed {
    pub(crate) actor: Handle,
    pub(crate) inputs: Inputs,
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
        let Some((epoch, node)) = self.wait_until_running(job).await? else { return Ok(()) };
        let mut taken = self.inputs.listen(job, epoch);
        let result = self.forward(first, &mut chunks, job, epoch, node, &mut taken).await;
        lock(&self.inputs.0).remove(&(job.0, epoch));
        result
    }

    async fn forward(
        &self,
        first: wire::InputChunk,
        chunks: &mut Streaming<wire::InputChunk>,
        job: JobId,
        epoch: u32,
        node: NodeId,
        taken: &mut watch::Receiver<u64>,
    ) -> Result<(), Status> {
        let mut next = Some(first);
        let mut at = 0;
        loop {
            let chunk = match next.take() {
                Some(chunk) => chunk,
                None => match chunks.message().await {
                    Ok(Some(chunk)) => chunk,
                    // The client has disconnected.
                    Ok(None) | Err(_) => wire::InputChunk { offset: at, end: true, ..Default::default() },
                },
            };
            let (end, until) = (chunk.end, chunk.offset + chunk.data.len() as u64);
            let order = wire::InputRank {
                job_id: job.0,
                epoch,
                rank: 0,
                offset: chunk.offset,
                data: chunk.data,
                end,
                terminal: chunk.terminal,
            };
            loop {
                taken.mark_unchanged();
                let order = wire::agent_order::Order::Input(order.clone());
                self.actor.send(Command::Order(node, wire::AgentOrder { order: Some(order) })).await?;
                let ack = tokio::time::timeout(RESEND_INTERVAL, taken.changed()).await.is_ok();
                if ack && *taken.borrow() >= until {
                    break;
                }
                if self.wait_until_running(job).await? != Some((epoch, node)) {
                    return Ok(());
                }
            }
            at = until;
            let ack = wire::InputTaken { job_id: job.0, epoch, rank: 0, taken: at };
            // If the client has disconnected, the next iteration ends the input.
            let _ = self.flow.send(Ok(ack)).await;
            if end {
                return Ok(());
            }
        }
    }

    /// Waits until the job runs, and returns its attempt and the node of rank 0. `None` if the job
    /// has ended.
    async fn wait_until_running(&self, job: JobId) -> Result<Option<(u32, NodeId)>, Status> {
        let mut changed = self.actor.changed.clone();
        loop {
            changed.mark_unchanged();
            let query = move |view: View<'_>| {
                let job = view.core.job(job).filter(|j| !j.state.is_final())?;
                let runs = job.attempt().filter(|a| matches!(a.stage, Stage::Running | Stage::Suspending));
                Some(runs.map(|a| (a.epoch.0, a.master())))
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
