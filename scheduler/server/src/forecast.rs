//! Expected start times as Unix milliseconds, for replies and the web UI.

use crate::actor::View;
use firefly_proto::scheduler as wire;
use firefly_types::JobId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The end of a wait.
pub(crate) fn start_time(wait: Duration, view: View<'_>) -> u64 {
    view.now.unix_ms.saturating_add(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX))
}

/// Sets the expected start of the pending jobs among `jobs`, with one forecast for each group.
pub(crate) fn add_expected_starts(jobs: &mut [wire::Job], view: View<'_>) {
    let pending = jobs.iter().filter(|job| job.state() == wire::JobState::Pending);
    let groups: BTreeSet<&str> =
        pending.filter_map(|job| Some(view.core.job(JobId(job.job_id))?.spec.group.as_str())).collect();
    let forecast = |group| view.core.expected_waits(&view.core.queue_order(group, view.now), view.now);
    let waits: BTreeMap<JobId, Duration> = groups.into_iter().flat_map(forecast).collect();
    for job in jobs {
        job.expected_start_unix_ms = waits.get(&JobId(job.job_id)).map_or(0, |wait| start_time(*wait, view));
    }
}
