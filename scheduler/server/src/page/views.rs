//! The overview and the usage report as JSON, and the table row that all job lists share.

use super::filter::PAGE_ROWS;
use super::goodput;
use super::nodes::node_line;
use super::session::{ApiError, WebSession};
use crate::actor::View;
use crate::auth::Caller;
use crate::forecast::{first_of, jobs_in};
use crate::usage::IoStats;
use crate::waiting::Reasons;
use firefly_proto::scheduler as wire;
use firefly_types::{JobId, lock};
use scheduler_core::{Amount, DAY_MS, Forecast, Job, JobState, NodeState, Pool, counted};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of jobs or nodes listed in a summary.
pub(super) const MAX_LISTED: usize = 8;
/// Jobs with less I/O are not listed, because loading libraries alone reads this much.
const MIN_IO_BYTES: u64 = 64 << 20;
/// How long an overview is cached.
const OVERVIEW_TTL: Duration = Duration::from_secs(1);

/// The state category used to filter job lists.
pub(super) fn kind_of(state: JobState) -> &'static str {
    match state {
        JobState::Pending | JobState::Held => "waiting",
        JobState::Starting | JobState::Running | JobState::Suspending | JobState::Stopping => "running",
        JobState::Succeeded | JobState::Failed | JobState::Stopped => "ended",
    }
}

/// The run time of attempts with these starts and ends, in milliseconds. A time of 0 has not happened yet. As in
/// `ff job ls`, an array runs from its first job's start until `array_end`.
pub(super) fn run_time(
    mut attempts: impl Iterator<Item = (u64, u64)>,
    array_end: Option<u64>,
    now: u64,
) -> u64 {
    let span = |(started, ended): (u64, u64)| match (started, ended) {
        (0, _) => 0,
        (_, 0) => now.saturating_sub(started),
        _ => ended.saturating_sub(started),
    };
    match array_end {
        Some(ended) => attempts.next().map_or(0, |(started, _)| span((started, ended))),
        None => attempts.map(span).sum(),
    }
}

/// The table row of a job or an array.
pub(super) fn row(job: &wire::Job, now: u64) -> Value {
    let spec = job.spec.clone().unwrap_or_default();
    let last = job.attempts.last();
    let nodes = last.filter(|_| job.parts.is_empty()).map_or(0, |a| a.nodes).max(spec.nodes);
    let array_end = (!job.parts.is_empty()).then_some(job.ended_unix_ms);
    let attempts = job.attempts.iter().filter(|a| a.epoch > job.requeued_epoch || array_end.is_some());
    json!({
        "job": job.label,
        // The id without array indices.
        "id": JobId(job.job_id).to_string(),
        "name": spec.name,
        "user": spec.user,
        "state": job.state().name(),
        "parts": job.parts.iter().map(|p| json!([p.state().name(), p.jobs])).collect::<Vec<_>>(),
        "nodes": nodes,
        "gpus": match spec.gpu_share {
            0 => json!(u64::from(nodes) * u64::from(spec.gpus_per_node)),
            _ => json!(f64::from(nodes) * spec.gpus()),
        },
        "group": spec.group,
        "priority": job.priority,
        "submitted": job.submitted_unix_ms,
        "ended": job.ended_unix_ms,
        "run_time": run_time(attempts.map(|a| (a.running_unix_ms, a.ended_unix_ms)), array_end, now),
        "time_limit": spec.time_limit_ms,
        "restarts": job.restarts,
        "redacted": job.redacted,
        "image": spec.container.as_ref().map(|container| &container.image),
        "waits_for": job.waits_for,
        "why": if job.waits_for.is_empty() { &job.reason } else { &job.waits_for },
    })
}

/// The jobs with the highest current I/O rate, then the highest total.
pub(super) fn busiest(view: View<'_>, caller: &Caller) -> Vec<Value> {
    let running = caller.jobs(view.core).filter(|job| kind_of(job.state) == "running");
    let mut jobs: Vec<_> = running.map(|job| (view.uses.flow(job.id), job)).collect();
    jobs.retain(|(flow, _)| flow.read + flow.written >= MIN_IO_BYTES);
    jobs.sort_by_key(|(flow, _)| Reverse((flow.reads + flow.writes, flow.read + flow.written)));
    jobs.truncate(MAX_LISTED);
    let line = |(flow, job): (IoStats, &Job)| {
        json!({
            "job": job.id.to_string(), "name": job.spec.name, "user": job.spec.user,
            "read": flow.read, "written": flow.written, "reads": flow.reads, "writes": flow.writes,
        })
    };
    jobs.into_iter().map(line).collect()
}

/// The cluster overview. It is cached briefly for users who can see all jobs.
pub(super) async fn overview(session: &WebSession) -> Result<Arc<Value>, ApiError> {
    let caller = session.caller.clone();
    let is_shared = !caller.only_own();
    let known =
        lock(&session.site.overview).clone().filter(|(at, _)| is_shared && at.elapsed() < OVERVIEW_TTL);
    if let Some((_, known)) = known {
        return Ok(known);
    }
    let forecast = session.site.service.forecasts.current().await?;
    let new = Arc::new(session.site.actor.query(move |view| build_overview(view, &forecast, &caller)).await?);
    if is_shared {
        *lock(&session.site.overview) = Some((Instant::now(), new.clone()));
    }
    Ok(new)
}

pub(super) fn build_overview(view: View<'_>, forecast: &Forecast, caller: &Caller) -> Value {
    let mut reasons = Reasons::few();
    let mut counts: BTreeMap<&str, u64> = ["running", "waiting", "ended"].map(|kind| (kind, 0)).into();
    let (mut failed, mut stalled) = (Vec::new(), Vec::new());
    for job in caller.jobs(view.core).rev() {
        *counts.entry(kind_of(job.state)).or_default() += 1;
        let is_recent = job.state == JobState::Failed && job.ended_unix_ms + DAY_MS > view.now.unix_ms;
        if is_recent && failed.len() < MAX_LISTED {
            failed.push(json!({ "job": job.label(), "name": job.spec.name, "at": job.ended_unix_ms, "why": job.reason }));
        }
        if job.state == JobState::Running && stalled.len() < MAX_LISTED {
            let line = view.diagnoses.stall_lines(job.id, view.now).into_iter().next();
            stalled.extend(line.map(|why| json!({ "job": job.label(), "name": job.spec.name, "why": why })));
        }
    }
    let broken = view.core.nodes().filter(|node| node.state() != NodeState::Ready);
    let broken: Vec<Value> = broken.take(MAX_LISTED).map(|node| node_line(node, view, caller)).collect();
    let slow =
        view.core.nodes().filter(|node| !view.diagnoses.slow_evidence(node.record.id, view.now).is_empty());
    let slow: Vec<Value> = slow.take(MAX_LISTED).map(|node| node_line(node, view, caller)).collect();
    let pools = view.core.overview();
    let pools: Vec<Value> = pools
        .iter()
        .map(|(name, pool)| pool_line(name, pool, view, forecast, caller, &mut reasons))
        .collect();
    json!({ "pools": pools, "jobs": counts, "failed": failed, "stalled": stalled, "broken": broken, "slow": slow })
}

fn pool_line(
    name: &str,
    pool: &Pool,
    view: View<'_>,
    forecast: &Forecast,
    caller: &Caller,
    reasons: &mut Reasons,
) -> Value {
    let share = &pool.share;
    let parts =
        [&share.used, &share.in_transition, &share.reserved, &share.free, &share.cordoned, &share.lost];
    // Count GPUs if there are any, and otherwise slots.
    let has_gpus = parts.iter().any(|part| part.gpus > 0);
    let amount = |part: &Amount| if has_gpus { part.gpus } else { part.slots };
    let next = first_of(jobs_in(name, forecast, view), forecast).map(|(job, _)| job);
    let next_waits = next.map(|job| reasons.of(job, view)).unwrap_or_default();
    json!({
        "group": name,
        "unit": if has_gpus { "GPUs" } else { "slots" },
        "parts": parts.map(amount),
        "nodes": pool.nodes,
        "ready": pool.ready,
        "waiting": pool.waiting,
        "next": next.map(|job| json!({
            "job": job.label(), "nodes": job.spec.nodes, "waits_for": next_waits, "seen": caller.sees(&job.spec.user),
        })),
        "idle": idle_reasons(pool, pool.head.map(|id| view.core.label(id))),
    })
}

/// The reasons why a group's nodes are idle.
fn idle_reasons(pool: &Pool, head: Option<String>) -> Vec<String> {
    let nodes = |n: usize| counted(n, "node");
    let mut lines = Vec::new();
    let mut open = pool.idle - pool.reserved.min(pool.idle);
    if pool.reserved > 0 {
        let job = head.unwrap_or_else(|| "a job".into());
        lines.push(format!(
            "{} reserved for {job}, which needs more nodes than are free",
            nodes(pool.reserved)
        ));
    }
    if pool.standbys > 0 && open > 0 {
        let standbys = pool.standbys.min(open);
        open -= standbys;
        lines.push(format!("{} reserved for jobs that restart after a failure", nodes(standbys)));
    }
    if open > 0 {
        lines.push(match pool.waiting {
            0 => format!("{} idle: no jobs are pending", nodes(open)),
            waiting => format!(
                "{} idle: the pending jobs ({waiting}) do not fit, or their users have \
                 reached their quotas",
                nodes(open)
            ),
        });
    }
    lines
}

/// The usage report, sorted by day or by descending usage.
pub(super) fn accounts(mut accounts: Vec<wire::Account>, by: &str, days: u32) -> Value {
    match by {
        "day" => accounts.sort_by_key(|a| std::cmp::Reverse(a.day)),
        _ => accounts.sort_by_key(|a| std::cmp::Reverse((a.gpu_ms, a.core_ms, a.slot_ms))),
    }
    let sum = |of: fn(&wire::Account) -> u64| accounts.iter().map(of).sum::<u64>();
    let (idle, cost) = (sum(|a| a.idle_gpu_ms), accounts.iter().map(|a| a.cost).sum::<Option<f64>>());
    let all = json!([
        sum(|a| a.gpu_ms),
        sum(|a| a.core_ms),
        sum(|a| a.slot_ms),
        sum(|a| a.node_ms),
        null,
        idle,
        cost
    ]);
    let line = |a: &wire::Account| {
        let (key, name) = match by {
            "day" => (a.day.to_string(), String::new()),
            "group" => (a.group.clone(), String::new()),
            "account" => (a.account.clone(), String::new()),
            "gpu-type" => (a.gpu_type.clone(), String::new()),
            "job" if a.job_id == 0 => (String::new(), "jobs that are no longer kept".into()),
            "job" => (JobId(a.job_id).to_string(), a.job_name.clone()),
            _ => (a.user.clone(), String::new()),
        };
        json!([
            key,
            name,
            a.gpu_ms,
            a.core_ms,
            a.slot_ms,
            a.node_ms,
            goodput::of_account(a),
            a.idle_gpu_ms,
            a.cost
        ])
    };
    // The totals include the omitted rows.
    let lines: Vec<Value> = accounts.iter().take(4 * PAGE_ROWS).map(line).collect();
    json!({ "by": by, "days": days, "lines": lines, "found": accounts.len(), "all": all })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_nodes_have_reasons_that_add_up() {
        let pool = Pool { idle: 9, reserved: 4, standbys: 2, waiting: 3, ..Pool::default() };
        let lines = idle_reasons(&pool, Some("j7".into()));
        assert!(
            lines[0].starts_with("4 nodes reserved for j7")
                && lines[1].starts_with("2 nodes reserved for jobs")
        );
        assert!(lines[2].starts_with("3 nodes idle: the pending jobs (3)"), "{lines:?}");
        assert_eq!(
            idle_reasons(&Pool { idle: 1, ..Pool::default() }, None),
            ["1 node idle: no jobs are pending"]
        );
        assert!(idle_reasons(&Pool::default(), None).is_empty());
    }
}
