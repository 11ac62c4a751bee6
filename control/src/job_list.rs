//! Job listings, fetched in pages so that no reply exceeds the size limit of a message.

use crate::link::Authenticated;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Job, JobSpec, ListJobsRequest};
use std::sync::Arc;
use tonic::Status;

/// Passes each listed job to `visit`, oldest first. Its specification comes separately, because the jobs of an array
/// share one.
pub async fn visit_jobs(
    scheduler: &mut SchedulerClient<Authenticated>,
    mut request: ListJobsRequest,
    mut visit: impl FnMut(Job, &Arc<JobSpec>),
) -> Result<(), Status> {
    let mut spec = Arc::default();
    request.page_start = Some(0);
    while request.page_start.is_some() {
        let page = scheduler.list_jobs(request.clone()).await?.into_inner();
        for mut job in page.jobs {
            if let Some(next) = job.spec.take() {
                spec = Arc::new(next);
            }
            visit(job, &spec);
        }
        request.page_start = page.next_page_start;
    }
    Ok(())
}

/// The listed jobs that `keep` accepts, oldest first. `keep` sees a job without its specification.
pub async fn list_jobs(
    scheduler: &mut SchedulerClient<Authenticated>,
    request: ListJobsRequest,
    keep: impl Fn(&Job) -> bool,
) -> Result<Vec<Job>, Status> {
    let mut jobs = Vec::new();
    let collect = |job: Job, spec: &Arc<JobSpec>| {
        if keep(&job) {
            jobs.push(Job { spec: Some(JobSpec::clone(spec)), ..job });
        }
    };
    visit_jobs(scheduler, request, collect).await?;
    Ok(jobs)
}
