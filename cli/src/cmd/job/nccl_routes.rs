//! The routes of a job's NCCL calls, in `ff job status`.

use firefly_context::Authenticated;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Job, TraceEvent};
use firefly_types::ByteSize;
use firefly_types::text::visible;
use firefly_types::trace::NCCL_ROUTES;
use scheduler_job::nccl::ROUTE_VARIABLE;
use scheduler_server::JobResult;
use std::fmt::Write;
use std::time::Duration;

/// A node that is down must not delay a job's status.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The counts of rank 0 in the latest attempt, if the job has selected a route.
pub(super) async fn summary(scheduler: &mut SchedulerClient<Authenticated>, job: &Job) -> Option<String> {
    job.spec.as_ref().filter(|_| job.parts.is_empty())?.env.get(ROUTE_VARIABLE)?;
    let request = JobResult::request(scheduler_client::label(job));
    let traces = tokio::time::timeout(TIMEOUT, super::trace::fetch(scheduler, request)).await.ok()?.ok()?;
    let trace = traces.iter().filter(|trace| trace.rank == 0).max_by_key(|trace| trace.epoch)?;
    let lanes = trace.lanes.iter().filter(|lane| lane.name == NCCL_ROUTES);
    let Some(lane) = lanes.min_by_key(|lane| lane.pid) else {
        let text = "no NCCL call has reached libffnccl.so; a statically linked NCCL bypasses it\n";
        return trace.missing.is_empty().then(|| text.into());
    };
    let mut events: Vec<&TraceEvent> = lane.events.iter().collect();
    events.sort_by_key(|event| std::cmp::Reverse(event.bytes));
    let mut text = format!("NCCL calls of one process:\n  {:>9} {:>10}  route\n", "calls", "bytes");
    for event in events {
        let (calls, bytes) = (event.duration_ns, ByteSize(event.bytes).to_string());
        writeln!(text, "  {calls:>9} {bytes:>10}  {}", visible(&event.name)).ok()?;
    }
    Some(text)
}
