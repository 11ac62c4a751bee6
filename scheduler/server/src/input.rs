//! Standard input of a job: what its user's command reads goes to rank 0, piece by piece, each once.
//!
//! A piece is sent to the rank's node until that says that it has it: connections may break, and the node may have
//! no room before the program has read more.

use crate::actor::{Command, Handle, View};
use crate::convert;
use crate::people::Caller;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId, NodeId, lock};
use scheduler_core::Stage;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

/// A piece that a node does not confirm is sent again.
const AGAIN: Duration = Duration::from_secs(1);

/// By job and attempt.
type Listeners = HashMap<(u64, u32), watch::Sender<u64>>;

/// How much of each attempt's input its node has.
#[derive(Clone, Default)]
pub(crate) struct Inputs(Arc<Mutex<Listeners>>);

impl Inputs {
    /// A node has so much.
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

/// One command's input on its way.
pub(crate) struct Feed {
    pub(crate) actor: Handle,
    pub(crate) inputs: Inputs,
    pub(crate) caller: Caller,
    pub(crate) flow: mpsc::Sender<Result<wire::InputTaken, Status>>,
}

impl Feed {
    /// Passes everything on, until the input or the attempt ends.
    pub(crate) async fn run(&self, mut chunks: Streaming<wire::InputChunk>) -> Result<(), Status> {
        let Some(first) = chunks.message().await? else { return Ok(()) };
        let (wanted, caller) = (first.job.clone(), self.caller.clone());
        let found = self.actor.query(move |view| Selection::find(view.core, &wanted, &caller)).await??;
        let Selection::One(job) = found else {
            let what = "cannot send standard input to an array: select one of its jobs";
            return Err(convert::status(ErrorKind::InvalidArgument, what));
        };
        let Some((epoch, node)) = self.starts(job).await? else { return Ok(()) };
        let mut taken = self.inputs.listen(job, epoch);
        let result = self.pass_on(first, &mut chunks, job, epoch, node, &mut taken).await;
        lock(&self.inputs.0).remove(&(job.0, epoch));
        result
    }

    async fn pass_on(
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
                    // Nobody types any more.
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
                let told = tokio::time::timeout(AGAIN, taken.changed()).await.is_ok();
                if told && *taken.borrow() >= until {
                    break;
                }
                if self.starts(job).await? != Some((epoch, node)) {
                    return Ok(());
                }
            }
            at = until;
            let told = wire::InputTaken { job_id: job.0, epoch, rank: 0, taken: at };
            // Whoever sent it may have gone; then the end comes next.
            let _ = self.flow.send(Ok(told)).await;
            if end {
                return Ok(());
            }
        }
    }

    /// Waits until the job runs; says which attempt, and where its rank 0 is. `None`: it has ended.
    async fn starts(&self, job: JobId) -> Result<Option<(u32, NodeId)>, Status> {
        let mut changed = self.actor.changed.clone();
        loop {
            changed.mark_unchanged();
            let look = move |view: View<'_>| {
                let job = view.core.job(job).filter(|j| !j.state.is_final())?;
                let runs = job.attempt().filter(|a| matches!(a.stage, Stage::Running | Stage::Suspending));
                Some(runs.map(|a| (a.epoch.0, a.master())))
            };
            match self.actor.query(look).await? {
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
