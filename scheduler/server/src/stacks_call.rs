//! The `Stacks` call. Stacks come from a job's memory, so only those who may enter the job get them.

use crate::actor::Handle;
use crate::auth::Caller;
use crate::convert::status;
use crate::select::Selection;
use crate::stacks::Stacks;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId, NodeId};
use scheduler_core::{Core, RankState};
use std::collections::HashSet;
use std::pin::Pin;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

type Replies = Pin<Box<dyn Stream<Item = Result<wire::RankStacks, Status>> + Send>>;

/// The job of a request, and its running ranks that the request selects.
struct Selected {
    job: JobId,
    label: String,
    epoch: u32,
    ranks: Vec<(u32, NodeId)>,
}

pub(crate) async fn serve(
    actor: &Handle,
    stacks: &Stacks,
    caller: Caller,
    request: wire::StacksRequest,
) -> Result<Replies, Status> {
    let wanted: HashSet<u32> = request.ranks.iter().copied().collect();
    let is_wanted = move |rank: u32| wanted.is_empty() || wanted.contains(&rank);
    let (native, saved) = (request.native, request.saved);
    let Selected { job, label, epoch, mut ranks } =
        actor.query(move |view| select(view.core, &request, &caller)).await??;
    if saved {
        let saved = stacks.saved(job).await.map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => {
                refusal(ErrorKind::NotFound, &label, "none are saved; they are saved when a hang is detected")
            }
            _ => refusal(ErrorKind::Unavailable, &label, &format!("the saved ones are unreadable: {error}")),
        })?;
        return Ok(Box::pin(tokio_stream::iter(saved).filter(move |stacks| is_wanted(stacks.rank)).map(Ok)));
    }
    ranks.retain(|(rank, _)| is_wanted(*rank));
    if ranks.is_empty() {
        let cause = "no selected rank is running; see `ff job status`, or add --saved for the stacks of its latest hang";
        return Err(refusal(ErrorKind::NotFound, &label, cause));
    }
    Ok(Box::pin(ReceiverStream::new(stacks.collect(job, epoch, ranks, native)).map(Ok)))
}

fn refusal(kind: ErrorKind, label: &str, cause: &str) -> Status {
    status(kind, format!("cannot read the stacks of {label}: {cause}"))
}

fn select(core: &Core, request: &wire::StacksRequest, caller: &Caller) -> Result<Selected, Status> {
    let selected = Selection::find(core, &request.job, caller)?;
    let label = selected.label(core);
    let refuse = |kind, cause: &str| refusal(kind, &label, cause);
    let Selection::One(id) = selected else {
        return Err(refuse(ErrorKind::InvalidArgument, "it is an array; select one job, such as j12[3]"));
    };
    let job = core.job(id).ok_or_else(|| refuse(ErrorKind::NotFound, "it is no longer kept"))?;
    if !caller.owns(&job.spec.user) {
        return Err(refuse(ErrorKind::PermissionDenied, "permission denied: it belongs to another user"));
    }
    let count = job.attempts.iter().map(|attempt| attempt.ranks.len()).max().unwrap_or(0);
    if count > 0 && request.ranks.iter().any(|rank| *rank as usize >= count) {
        return Err(refuse(ErrorKind::InvalidArgument, &format!("it has ranks 0 to {}", count - 1)));
    }
    let slots = job.attempt().into_iter().flat_map(|attempt| &attempt.ranks);
    let ranks =
        slots.filter(|slot| slot.state == RankState::Running).map(|slot| (slot.rank.0, slot.node)).collect();
    Ok(Selected { job: id, label, epoch: job.epoch().0, ranks })
}
