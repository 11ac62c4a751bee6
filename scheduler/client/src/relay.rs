//! Access to a batch job's steps from outside the job, relayed by the scheduler.

use anyhow::{Context as _, Result};
use firefly_agent::BatchJob;
use firefly_context::{Authenticated, Context, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{GetJobRequest, RelayData};
use firefly_types::ClusterSecret;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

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
    let (mut from_local, mut to_local) = stream.into_split();
    let (upstream, messages) = mpsc::channel(4);
    tokio::spawn(async move {
        let (mut next, mut buffer) = (first, vec![0; 64 << 10]);
        while upstream.send(next).await.is_ok()
            && let Ok(length @ 1..) = from_local.read(&mut buffer).await
        {
            next = RelayData { data: buffer[..length].to_vec(), ..RelayData::default() };
        }
    });
    let mut downstream = scheduler.relay_steps(ReceiverStream::new(messages)).await?.into_inner();
    while let Some(message) = downstream.message().await?
        && to_local.write_all(&message.data).await.is_ok()
    {}
    Ok(())
}
