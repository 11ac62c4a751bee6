//! The routes of a job's NCCL calls, in `ff job status`.

use firefly_proto::scheduler::{Job, RankTrace, TraceEvent};
use firefly_types::ByteSize;
use firefly_types::text::visible;
use firefly_types::trace::NCCL_ROUTES;
use scheduler_job::nccl::ROUTE_VARIABLE;
use std::fmt::Write;

/// The counts of rank 0 in the latest attempt, if the job has selected a route.
pub(super) fn summary(job: &Job, traces: &[RankTrace]) -> Option<String> {
    job.spec.as_ref()?.env.get(ROUTE_VARIABLE)?;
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
