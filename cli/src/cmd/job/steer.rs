//! What a person may want of jobs that exist: each wish is one call, for one job or several.

use super::show::states;
use anyhow::Result;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{
    GetJobRequest, HoldJobRequest, Job, JobState, ReorderJobRequest, RequeueJobRequest, StopJobRequest,
    UpdateJobRequest,
};
use scheduler_client::{is_final, label, next_change, to_json};

/// What is wanted.
pub(super) enum Wish {
    Stop { reason: String, wait: bool },
    Suspend { reason: String, wait: bool },
    Hold { reason: String },
    Resume,
    Requeue { hold: bool },
    Update(Box<UpdateJobRequest>),
    Reorder { priority: Option<i32>, rank: Option<i32> },
}

impl Wish {
    async fn ask(
        &self,
        scheduler: &mut SchedulerClient<Authenticated>,
        job: String,
    ) -> Result<Job, tonic::Status> {
        let reply = match self {
            Wish::Stop { reason, .. } => {
                scheduler.stop_job(StopJobRequest { job, reason: reason.clone() }).await
            }
            Wish::Suspend { reason, .. } => {
                scheduler.suspend_job(HoldJobRequest { job, reason: reason.clone() }).await
            }
            Wish::Hold { reason } => scheduler.hold_job(HoldJobRequest { job, reason: reason.clone() }).await,
            Wish::Resume => scheduler.resume_job(GetJobRequest { job }).await,
            Wish::Requeue { hold } => scheduler.requeue_job(RequeueJobRequest { job, hold: *hold }).await,
            Wish::Update(update) => {
                scheduler.update_job(UpdateJobRequest { job, ..(**update).clone() }).await
            }
            Wish::Reorder { priority, rank } => {
                let request =
                    ReorderJobRequest { job, priority: *priority, user_rank: *rank, reason: String::new() };
                scheduler.reorder_job(request).await
            }
        };
        reply.map(tonic::Response::into_inner)
    }

    /// Whether there is more to wait for.
    fn is_under_way(&self, job: &Job) -> bool {
        match self {
            Wish::Stop { wait: true, .. } => !is_final(job),
            Wish::Suspend { wait: true, .. } => job.state() != JobState::Held && !is_final(job),
            _ => false,
        }
    }
}

/// Carries out one wish for every job. One that is refused does not spare the others.
pub(super) async fn all(
    scheduler: &mut SchedulerClient<Authenticated>,
    jobs: Vec<String>,
    wish: &Wish,
    json: bool,
) -> Result<()> {
    let mut changed = Vec::new();
    let mut failed = None;
    for wanted in jobs {
        match wish.ask(scheduler, wanted).await {
            Ok(job) => changed.push(job),
            Err(status) => failed = Some(sentence(&status)),
        }
    }
    for job in &mut changed {
        while wish.is_under_way(job) {
            *job = next_change(scheduler, label(job), job.version).await?;
        }
        if !json {
            println!("{} {}", label(job), states(job));
        }
    }
    if json {
        let changed: Vec<_> = changed.iter().map(to_json).collect();
        println!("{}", serde_json::to_string_pretty(&changed)?);
    }
    failed.map_or(Ok(()), Err)
}
