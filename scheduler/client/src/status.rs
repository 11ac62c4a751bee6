//! A job's label, state, run time and JSON form.

use crate::Nodes;
use anyhow::Result;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{ArrayPart, Attempt, GetJobRequest, Job, JobState, WhyReply};
use firefly_types::JobId;
use firefly_types::clock::unix_ms;
use std::time::Duration;

/// Whether the job has finished for good.
pub fn is_final(job: &Job) -> bool {
    matches!(job.state(), JobState::Succeeded | JobState::Failed | JobState::Stopped)
}

/// The job's ID as shown to users and accepted by commands.
pub fn label(job: &Job) -> String {
    job.label.clone()
}

/// The name of the job's state.
pub fn state_word(job: &Job) -> &'static str {
    state_name(job.state())
}

pub fn state_name(state: JobState) -> &'static str {
    state.name()
}

/// The job as JSON. Its environment is left out, because it may contain secrets; `ff job describe` shows it.
pub fn to_json(job: &Job) -> serde_json::Value {
    let spec = job.spec.clone().unwrap_or_default();
    let attempt = |a: &Attempt| {
        let ranks: Vec<_> = a
            .ranks
            .iter()
            .map(|r| {
                serde_json::json!({
                    "rank": r.rank, "node": r.node_id, "state": r.state,
                    "exit_code": r.exit_code, "signal": r.signal, "pid": r.pid,
                    "used": r.used.map(|u| serde_json::json!({
                        "cpu_ms": u.cpu_ms, "memory_bytes": u.memory_bytes, "most_memory_bytes": u.most_memory_bytes,
                    })),
                })
            })
            .collect();
        serde_json::json!({
            "epoch": a.epoch,
            "started_unix_ms": a.started_unix_ms,
            "running_unix_ms": a.running_unix_ms,
            "ended_unix_ms": a.ended_unix_ms,
            "end_reason": a.end_reason,
            "step": a.step,
            "opportunistic": a.opportunistic,
            "nodes": a.nodes,
            "suspend": a.suspend.as_ref().map(|s| serde_json::json!({
                "reason": s.reason, "received": s.received, "saved_step": s.saved_step,
            })),
            "ranks": ranks,
            "goodput": a.goodput.as_ref().map(crate::goodput::to_json),
        })
    };
    serde_json::json!({
        "job": JobId(job.job_id).to_string(),
        "job_id": job.job_id,
        "name": spec.name,
        "state": state_word(job),
        "reason": job.reason,
        "user": spec.user,
        "command": spec.command,
        "working_directory": spec.working_directory,
        "nodes": spec.nodes,
        "most_nodes": Nodes::of(&spec).max(),
        "ranks_per_node": spec.ranks_per_node,
        "waits_for": job.waits_for,
        "priority": job.priority,
        "group": spec.group,
        "gpus_per_node": spec.gpus_per_node,
        "gpu_share": (spec.gpu_share > 0).then(|| spec.gpus()),
        "cores_per_node": spec.cores_per_node,
        "memory_per_node_bytes": spec.memory_per_node_bytes,
        "tmp_per_node_bytes": spec.tmp_per_node_bytes,
        "exclusive": spec.exclusive,
        "suspendable": spec.suspendable,
        "time_limit_ms": spec.time_limit_ms,
        "suspensions": job.suspensions,
        "saved_step": job.saved_step,
        "saved_path": job.saved_path,
        "max_restarts": spec.max_restarts,
        "epoch": job.epoch,
        "restarts": job.restarts,
        "counted_restarts": job.counted_restarts,
        "exit_code": job.exit_code,
        "submitted_unix_ms": job.submitted_unix_ms,
        "ended_unix_ms": job.ended_unix_ms,
        "attempts": job.attempts.iter().map(attempt).collect::<Vec<_>>(),
        "array": array_json(job),
        "role": Some(&spec.role).filter(|role| !role.is_empty()),
        "roles": Vec::from_iter(job.roles.iter().map(|role| serde_json::json!({
            "name": role.name, "job": JobId(role.job_id).to_string(), "state": state_name(role.state()),
            "restarts": role.restarts,
        }))),
        "image": spec.container.as_ref().map(|container| &container.image),
        "image_digest": spec.container.as_ref().map(|container| &container.digest),
        "snapshot": Some(&spec.snapshot).filter(|path| !path.is_empty()).map(|path| format!("/{path}")),
        "pins": spec.pins,
        "git_commit": spec.labels.get("git_commit"),
        "ports": spec.ports,
        "goodput": job.goodput.as_ref().map(crate::goodput::to_json),
        "incidents": job.incidents.iter().map(incident_json).collect::<Vec<_>>(),
    })
}

/// An incident in `--json` output.
pub fn incident_json(incident: &firefly_proto::scheduler::Incident) -> serde_json::Value {
    serde_json::json!({
        "kind": incident.kind().name(),
        "attempt": incident.epoch,
        "rank": incident.process_rank,
        "node": incident.node_id.map(|node| firefly_types::NodeId(node).to_string()),
        "pid": incident.pid,
        "step": incident.step,
        "cause": incident.cause,
        "location": incident.location,
        "slowdown": incident.slowdown,
        "lost_ms": incident.lost_ms,
        "began_unix_ms": incident.began_unix_ms,
        "detected_unix_ms": incident.detected_unix_ms,
        "ended_unix_ms": incident.ended_unix_ms,
        "lines": incident.lines,
    })
}

/// An array job's index, or a whole array's states. Null for other jobs.
fn array_json(job: &Job) -> serde_json::Value {
    let part = |p: &ArrayPart| serde_json::json!({ "state": state_name(p.state()), "jobs": p.jobs, "numbers": p.numbers });
    match (job.array_job_id, &job.parts[..]) {
        (Some(array), _) => serde_json::json!({
            "job": JobId(array).to_string(), "number": job.array_index, "label": job.label,
        }),
        (None, []) => serde_json::Value::Null,
        (None, parts) => serde_json::json!({
            "label": job.label, "parts": parts.iter().map(part).collect::<Vec<_>>(),
        }),
    }
}

/// The job's run time over all attempts since it was last requeued. For an array, the time since its first job started.
pub fn ran(job: &Job) -> Duration {
    let now = unix_ms();
    let until = |end: u64| if end == 0 { now } else { end };
    if !job.parts.is_empty() {
        let begun = job.attempts.first().map_or(0, |a| a.running_unix_ms);
        return Duration::from_millis(if begun == 0 {
            0
        } else {
            until(job.ended_unix_ms).saturating_sub(begun)
        });
    }
    let attempts = job.attempts.iter().filter(|a| a.running_unix_ms > 0 && a.epoch > job.requeued_epoch);
    Duration::from_millis(attempts.map(|a| until(a.ended_unix_ms).saturating_sub(a.running_unix_ms)).sum())
}

/// Why a job is pending, or why it finished.
pub async fn why(scheduler: &mut SchedulerClient<Authenticated>, job: &str) -> Result<WhyReply> {
    let reply = scheduler.why_job(GetJobRequest { job: job.to_owned() }).await;
    Ok(reply.map_err(|s| sentence(&s))?.into_inner())
}
