//! Jobs that end with the command that submitted them, as those of `srun` and `salloc` do.

use anyhow::{Context as _, Result};
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{JobSpec, StopJobRequest};
use firefly_types::JobId;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Duration;

/// A job that is cancelled when this process ends, also by SIGKILL, unless it has been released.
pub(super) struct AttachedJob<'a> {
    pub(super) id: JobId,
    context: &'a Context,
    /// Cancels the job when its input closes without data.
    watchdog: Child,
}

impl<'a> AttachedJob<'a> {
    pub(super) async fn submit(context: &'a Context, spec: JobSpec) -> Result<Self> {
        let id = scheduler_client::submit(context, spec).await?;
        let mut command = scheduler_job::program::own_program();
        // Its own process group keeps it from the terminal's signals.
        command.args(["scancel", "--at-end-of-input", &id.to_string()]).process_group(0);
        match command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(watchdog) => Ok(Self { id, context, watchdog }),
            Err(error) => {
                cancel(context, id, "its submitter failed").await?;
                Err(error)
                    .context("cannot start the process that cancels the job when this command is killed")
            }
        }
    }

    /// Lets the job outlive this process.
    pub(super) fn release(mut self) {
        // If the watchdog has gone, it cancels nothing.
        let _ = self.watchdog.stdin.take().map(|mut input| input.write_all(b"."));
    }

    pub(super) async fn cancel(self, reason: &str) -> Result<()> {
        cancel(self.context, self.id, reason).await?;
        self.release();
        Ok(())
    }

    /// Completes if the job is still waiting after `seconds`.
    pub(super) async fn has_not_started(&self, seconds: Option<u32>) {
        if let Some(seconds) = seconds {
            tokio::time::sleep(Duration::from_secs(seconds.into())).await;
            if let Ok(mut scheduler) = self.context.scheduler().await
                && let Ok(job) = scheduler_client::next_change(&mut scheduler, self.id.to_string(), 0).await
                && job.attempts.is_empty()
            {
                return;
            }
        }
        std::future::pending().await
    }
}

async fn cancel(context: &Context, id: JobId, reason: &str) -> Result<()> {
    let request = StopJobRequest { job: id.to_string(), reason: reason.into() };
    let stopped = context.scheduler().await?.stop_job(request).await;
    stopped.map(drop).map_err(|status| sentence(&status).context(format!("cannot cancel {id}")))
}
