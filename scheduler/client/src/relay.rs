//! Access to a running job from outside, relayed by the scheduler.

use anyhow::{Context as _, Result};
use firefly_context::{Authenticated, Context, sentence};
use firefly_control::tunnel::{MAX_QUEUED_MESSAGES, pump};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{EnterJobData, GetJobRequest, RelayData};
use firefly_types::ClusterSecret;
use scheduler_job::steps::BatchJob;
use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

const BUFFER_BYTES: usize = 128 << 10;

/// The variable in which `salloc` names the job that `srun` uses.
pub const ALLOCATION: &str = "FIREFLY_ALLOCATION";

/// A running batch job, reached through a loopback port for as long as this value exists. Other users of this machine
/// gain nothing from the port, because the job admits only connections that prove its secret.
pub struct RemoteJob {
    pub job: BatchJob,
    _relay: JoinSet<()>,
}

impl RemoteJob {
    pub async fn open(context: &Context, job: &str) -> Result<Self> {
        let mut scheduler = context.scheduler().await?;
        let access = scheduler.get_step_access(GetJobRequest { job: job.to_owned() }).await;
        let access = access.map_err(|status| sentence(&status))?.into_inner();
        let secret = ClusterSecret::from_hex(&access.job_secret)
            .context("the scheduler sent an invalid job secret")?;
        let listener =
            TcpListener::bind("127.0.0.1:0").await.and_then(firefly_types::listen::with_max_backlog);
        let listener = listener.context("cannot listen on the loopback address")?;
        let job = BatchJob::at(listener.local_addr()?.to_string(), secret, &access.hosts);
        let first = RelayData { job_id: access.job_id, epoch: access.epoch, data: Vec::new() };
        let mut relay = JoinSet::new();
        relay.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let forwarding = forward(scheduler.clone(), first.clone(), stream);
                tokio::spawn(async move {
                    if let Err(status) = forwarding.await {
                        eprintln!("ff: the connection to the job ended: {}", status.message());
                    }
                });
            }
        });
        Ok(Self { job, _relay: relay })
    }
}

async fn forward(
    mut scheduler: SchedulerClient<Authenticated>,
    first: RelayData,
    stream: TcpStream,
) -> Result<(), tonic::Status> {
    // Only latency suffers if this fails.
    let _ = stream.set_nodelay(true);
    let (requests, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
    // The channel is empty, and its receiver is here.
    let _ = requests.try_send(first);
    let replies = scheduler.relay_steps(ReceiverStream::new(messages)).await?.into_inner();
    let request = |data| RelayData { data, ..RelayData::default() };
    pump(stream, requests, request, replies.map(|reply| Ok(reply?.data))).await
}

/// Opens a connection to the shim of a running job's rank, for a session. `purpose` goes to the audit log.
pub async fn enter(context: &Context, job: &str, rank: u32, purpose: &str) -> Result<DuplexStream> {
    let report =
        |status: tonic::Status| eprintln!("ff: the connection to the job ended: {}", status.message());
    enter_with(context, job, rank, purpose, report).await
}

/// As [`enter`], but `on_error` gets the error that ends the connection.
pub(crate) async fn enter_with(
    context: &Context,
    job: &str,
    rank: u32,
    purpose: &str,
    on_error: fn(tonic::Status),
) -> Result<DuplexStream> {
    let (requests, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
    requests.send(EnterJobData { job: job.into(), rank, purpose: purpose.into(), data: Vec::new() }).await?;
    // A connection of its own, so that a session that is not read cannot stall others.
    let mut scheduler = context.scheduler().await?;
    let replies =
        scheduler.enter_job(ReceiverStream::new(messages)).await.map_err(|status| sentence(&status))?;
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        let request = |data| EnterJobData { data, ..EnterJobData::default() };
        let replies = replies.into_inner().map(|reply| reply.map(|reply| reply.data));
        pump(far, requests, request, replies).await.unwrap_or_else(on_error);
        drop(scheduler);
    });
    Ok(near)
}
