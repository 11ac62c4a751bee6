//! The short job through which a user without the cluster secret changes their images.

use anyhow::{Result, ensure};
use firefly_context::Context;
use firefly_proto::scheduler::{JobSpec, JobState, StopJobRequest};
use firefly_types::JobId;
use scheduler_client::{enter, is_final, plain, submit, wait_until};
use scheduler_job::steps::session_client;
use tokio::io::DuplexStream;

/// The job ends by itself if this command is killed.
const IDLE_TIMEOUT_MS: u64 = 60_000;
/// mksquashfs uses half of this.
const MEMORY_BYTES: u64 = 1 << 30;

pub(super) struct Worker<'a> {
    context: &'a Context,
    group: String,
    job: Option<JobId>,
}

impl<'a> Worker<'a> {
    pub(super) fn new(context: &'a Context, group: String) -> Self {
        Self { context, group, job: None }
    }

    /// Submits the job, and connects to `ff image serve` on its node.
    pub(super) async fn connect(&mut self) -> Result<DuplexStream> {
        let spec = JobSpec {
            name: "ff-image".into(),
            group: self.group.clone(),
            env: Default::default(),
            idle_timeout_ms: IDLE_TIMEOUT_MS,
            memory_per_node_bytes: MEMORY_BYTES,
            no_requeue: true,
            ..plain(vec!["sleep".into(), "1d".into()], Some("/".into()))?
        };
        let id = self.job.insert(submit(self.context, spec).await?).to_string();
        eprintln!("ff: waiting for {id}, which does the work on a node");
        let mut scheduler = self.context.scheduler().await?;
        let job =
            wait_until(&mut scheduler, &id, |job| job.state() == JobState::Running || is_final(job)).await?;
        ensure!(!is_final(&job), "{id} has ended: {}", job.reason);
        let mut stream = enter(self.context, &id, 0, "change images").await?;
        session_client::change_images(&mut stream).await?;
        Ok(stream)
    }

    pub(super) async fn stop(self) {
        if let Some(job) = self.job
            && let Ok(mut scheduler) = self.context.scheduler().await
        {
            // After a failure, the idle timeout ends it.
            let _ = scheduler
                .stop_job(StopJobRequest { job: job.to_string(), reason: "its work is done".into() })
                .await;
        }
    }
}
