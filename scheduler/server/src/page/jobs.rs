//! The job list as JSON.

use super::filter::{ListFilter, PAGE_ROWS};
use super::incidents;
use super::utilization::Utilization;
use super::views::{kind_of, row, run_time};
use crate::actor::View;
use crate::arrays::array_to;
use crate::auth::Caller;
use crate::convert::{Detail, listed_to, state_word};
use crate::waiting::Reasons;
use firefly_types::JobId;
use scheduler_core::{HOUR_MS, Job, JobState};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashSet};

/// One page of the matching jobs, by default newest first. An array is one row.
pub(super) fn list(view: View<'_>, wanted: &ListFilter, caller: &Caller) -> Value {
    let now = view.now.unix_ms;
    let since = wanted.hours.map_or(0, |hours| now.saturating_sub(hours.saturating_mul(HOUR_MS)));
    let mut counts: BTreeMap<&str, u64> =
        ["running", "waiting", "ended", "failed"].map(|kind| (kind, 0)).into();
    let mut found: Vec<&Job> = Vec::new();
    let mut arrays: HashSet<JobId> = HashSet::new();
    for job in caller.jobs(view.core).rev() {
        let (spec, id) = (&job.spec, job.array_or_id());
        if (wanted.mine && spec.user != caller.user) || job.submitted_unix_ms.max(job.ended_unix_ms) <= since
        {
            continue;
        }
        // Format the id only if needed, because that costs more than the rest of the search.
        let label = if wanted.has_number { job.label() } else { String::new() };
        if !wanted.finds(&[&label, &spec.name, &spec.user, &spec.group, state_word(job.state)]) {
            continue;
        }
        let (kind, has_failed) = (kind_of(job.state), job.state == JobState::Failed);
        *counts.entry(kind).or_default() += 1;
        if has_failed {
            *counts.entry("failed").or_default() += 1;
        }
        let is_wanted = match wanted.state.as_str() {
            "" => kind != "ended",
            "all" => true,
            "failed" => has_failed,
            state => state == kind,
        };
        if is_wanted && (job.array.is_none() || arrays.insert(id)) {
            found.push(job);
        }
    }
    sort(&mut found, wanted, view);
    let mut reasons = Reasons::few();
    let line = |job: &&Job| match job.array {
        Some((first, _)) => {
            let members: Vec<_> = view.core.members(first).collect();
            let mut line = row(&array_to(first, &members, view, Detail::Brief, &mut reasons)?, now);
            line["incident_kinds"] =
                incidents::kinds(members.iter().flat_map(|job| view.diagnoses.incidents(job.id)));
            Some(line)
        }
        None => {
            let mut line = row(&listed_to(job, view, Detail::Brief, &mut reasons), now);
            line["usage"] = json!(Utilization::of_job(job, view));
            line["incident_kinds"] = incidents::kinds(view.diagnoses.incidents(job.id));
            Some(line)
        }
    };
    let page = found.iter().skip(wanted.from).take(PAGE_ROWS);
    let lines: Vec<Value> = page.filter_map(line).collect();
    json!({ "jobs": lines, "counts": counts, "found": found.len(), "from": wanted.from, "page": PAGE_ROWS })
}

fn sort(jobs: &mut [&Job], wanted: &ListFilter, view: View<'_>) {
    let nodes = |job: &Job| (job.attempt().map_or(0, |a| a.seats.len()) as u64).max(job.spec.nodes.into());
    let now = view.now.unix_ms;
    match wanted.sort.as_str() {
        "" => {}
        "name" => wanted.sort_by_key(jobs, |&job| &job.spec.name),
        "user" => wanted.sort_by_key(jobs, |&job| &job.spec.user),
        "state" => wanted.sort_by_key(jobs, |job| state_word(job.state)),
        "nodes" => wanted.sort_by_key(jobs, |job| nodes(job)),
        "gpus" => wanted.sort_by_key(jobs, |job| nodes(job) * u64::from(job.spec.gpus_per_node)),
        "run_time" => wanted.sort_by_key(jobs, |job| {
            let members = || view.core.members(job.array_or_id());
            let ended =
                members().map(|job| job.ended_unix_ms).try_fold(0, |last, at| (at > 0).then(|| at.max(last)));
            let attempts = members().take(1).flat_map(|first| &first.attempts);
            let attempts = attempts.map(|a| (a.running_unix_ms, a.ended_unix_ms));
            run_time(attempts, job.array.map(|_| ended.unwrap_or(0)), now)
        }),
        "ended" => wanted.sort_by_key(jobs, |job| job.ended_unix_ms),
        // Ids are in the order of submission.
        _ => wanted.sort_by_key(jobs, |job| job.array_or_id()),
    }
}
