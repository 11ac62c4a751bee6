//! Access to a running batch job's steps from outside, for its owner. The scheduler only relays bytes, so the user
//! needs no route to the nodes.

use crate::actor::{Handle, View};
use crate::auth::Caller;
use crate::convert::{hosts, job_secret, status};
use crate::select::Selection;
use crate::tunnels::Replies;
use firefly_control::tunnel::pump;
use firefly_proto::scheduler as wire;
use firefly_types::{ClusterSecret, ErrorKind, JobId};
use scheduler_core::{Attempt, Core, Job, Stage};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};

/// A job counts as running shortly before it listens.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The running attempt of a batch job, if the caller owns the job. Whoever starts steps runs commands as the owner.
fn running_attempt<'a>(core: &'a Core, id: JobId, caller: &Caller) -> Result<(&'a Job, &'a Attempt), Status> {
    let job = core.job(id).ok_or_else(|| status(ErrorKind::NotFound, format!("no job {id}")))?;
    let refuse = |kind, why: &str| status(kind, format!("cannot access the steps of {}: {why}", job.label()));
    if !caller.owns(&job.spec.user) {
        return Err(refuse(ErrorKind::PermissionDenied, "permission denied: it belongs to another user"));
    }
    caller.check(job)?;
    if !job.spec.batch {
        return Err(refuse(ErrorKind::Unsupported, "only jobs from `sbatch` and `salloc` have steps"));
    }
    let attempt = job.attempt().filter(|attempt| matches!(attempt.stage, Stage::Running | Stage::Suspending));
    Ok((job, attempt.ok_or_else(|| refuse(ErrorKind::Unsupported, "it is not running"))?))
}

pub(crate) fn access(
    core: &Core,
    wanted: &str,
    caller: &Caller,
    secret: &ClusterSecret,
) -> Result<wire::StepAccess, Status> {
    // An array's id is also that of its first job.
    let id = Selection::find(core, wanted, caller)?.jobs().first().copied().unwrap_or_default();
    let (job, attempt) = running_attempt(core, id, caller)?;
    let (job_id, epoch) = (id.0, attempt.epoch.0);
    Ok(wire::StepAccess {
        job_id,
        epoch,
        job_secret: job_secret(secret, job_id, epoch),
        hosts: hosts(job, core),
    })
}

/// Relays one connection until either side closes it.
pub(crate) async fn run(
    actor: &Handle,
    caller: &Caller,
    mut from_client: Streaming<wire::RelayData>,
    to_client: Replies,
) -> Result<(), Status> {
    let Some(first) = from_client.message().await? else { return Ok(()) };
    let (id, epoch, caller) = (JobId(first.job_id), first.epoch, caller.clone());
    let find = move |view: View<'_>| {
        let (_, attempt) = running_attempt(view.core, id, &caller)?;
        let node = view.core.node(attempt.master()).filter(|_| attempt.epoch.0 == epoch);
        let node =
            node.ok_or_else(|| status(ErrorKind::Unsupported, format!("{id} has restarted: try again")))?;
        // The agent gives the steps the port before that of the rendezvous.
        Ok::<_, Status>((node.record.info.address.clone(), attempt.master_port.saturating_sub(1)))
    };
    let (host, port) = actor.query(find).await??;
    let connect = async {
        loop {
            match TcpStream::connect((host.as_str(), port)).await {
                Ok(stream) => return stream,
                Err(_) => tokio::time::sleep(CONNECT_RETRY_DELAY).await,
            }
        }
    };
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| {
        status(
            ErrorKind::Unavailable,
            format!("the scheduler cannot connect to {id} at {host}, port {port}: check the firewall"),
        )
    })?;
    // Only latency suffers if this fails.
    let _ = stream.set_nodelay(true);
    let reply = |data| Ok(wire::RelayData { data, ..Default::default() });
    let early = tokio_stream::iter((!first.data.is_empty()).then_some(Ok(first.data)));
    pump(stream, to_client, reply, early.chain(from_client.map(|message| Ok(message?.data)))).await
}
