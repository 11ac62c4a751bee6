//! The output of `--json`: the commonly read fields of Slurm's data parser v0.0.40.

use super::clusters::CLUSTER;
use super::dependencies;
use super::hosts::Names;
use super::jobs::{JobRow, partition};
use super::sinfo::{cores_used, gpus, gres, state_flags};
use firefly_proto::scheduler::Node;
use serde_json::{Value, json};

/// Prints a document with one list.
pub(super) fn print(key: &str, items: impl Iterator<Item = Value>) {
    let meta = json!({ "plugin": { "data_parser": "data_parser/v0.0.40" }, "slurm": { "cluster": CLUSTER } });
    println!("{:#}", json!({ key: items.collect::<Vec<_>>(), "meta": meta, "errors": [], "warnings": [] }));
}

/// A number that may be unset.
fn optional(number: Option<impl Into<i128>>) -> Value {
    let number = number.map(Into::into);
    json!({ "set": number.is_some(), "infinite": false, "number": number.and_then(|n| i64::try_from(n).ok()).unwrap_or(0) })
}

fn time(unix_ms: u64) -> Value {
    optional(Some(unix_ms / 1_000))
}

/// The time limit in minutes.
fn limit(row: &JobRow) -> Value {
    row.limit().map_or_else(
        || json!({ "set": false, "infinite": true, "number": 0 }),
        |s| optional(Some(s.div_ceil(60))),
    )
}

fn exit_code(row: &JobRow) -> Value {
    let (code, signal) = row.exit();
    let status = match (code, signal) {
        (_, 1..) => "SIGNALED",
        (1.., _) => "ERROR",
        _ => "SUCCESS",
    };
    let name = if signal > 0 { scheduler_core::signal_name(signal).trim_start_matches("SIG") } else { "" };
    json!({
        "status": [status],
        "return_code": optional(Some(code)),
        "signal": { "id": optional((signal > 0).then_some(signal)), "name": name },
    })
}

/// A job as `squeue` and `scontrol` show it.
pub(super) fn queued_job(row: &JobRow) -> Value {
    let (job, spec) = (&row.job, &row.spec);
    let label = |name: &str| row.label(name).unwrap_or_default();
    let is_group = row.numbers.len() > 1;
    json!({
        "job_id": job.job_id,
        "name": spec.name,
        "job_state": [row.long_state()],
        "state_reason": row.reason(),
        "user_name": spec.user,
        "user_id": spec.uid,
        "group_id": spec.gid,
        "account": label("account"),
        "comment": label("comment"),
        "qos": label("qos"),
        "command": label("script"),
        "cluster": CLUSTER,
        "partition": row.partition(),
        "priority": optional(Some(job.priority)),
        "array_job_id": optional(Some(job.array_job_id.unwrap_or(0))),
        "array_task_id": optional(job.array_index.filter(|_| !is_group)),
        "array_task_string": if is_group { row.array_numbers() } else { String::new() },
        "dependency": dependencies::list(spec).unwrap_or_default(),
        "nodes": row.host_list(),
        "batch_host": row.first_host().unwrap_or_default(),
        "node_count": optional(Some(row.nodes())),
        "cpus": optional(Some(row.cores())),
        "cpus_per_task": optional(Some(row.cores_per_task())),
        "tasks": optional(Some(row.tasks())),
        "memory_per_node": optional((spec.memory_per_node_bytes > 0).then_some(spec.memory_per_node_bytes >> 20)),
        "tres_req_str": row.requested_resources(),
        "time_limit": limit(row),
        "submit_time": time(job.submitted_unix_ms),
        "start_time": time(row.started_unix_ms()),
        "end_time": time(row.end_unix_ms()),
        "restart_cnt": job.restarts,
        "exit_code": exit_code(row),
        "current_working_directory": spec.working_directory,
        "standard_output": spec.output,
        "standard_error": if spec.error.is_empty() { &spec.output } else { &spec.error },
    })
}

/// A job as `sacct` shows it.
pub(super) fn accounted_job(row: &JobRow) -> Value {
    let (job, spec) = (&row.job, &row.spec);
    let label = |name: &str| row.label(name).unwrap_or_default();
    json!({
        "job_id": job.job_id,
        "name": spec.name,
        "state": { "current": [row.long_state()], "reason": row.reason() },
        "user": spec.user,
        "account": label("account"),
        "comment": { "job": label("comment") },
        "qos": label("qos"),
        "cluster": CLUSTER,
        "partition": row.partition(),
        "array": { "job_id": job.array_job_id.unwrap_or(0), "task_id": optional(job.array_index) },
        "nodes": row.host_list(),
        "allocation_nodes": row.nodes(),
        "required": { "CPUs": row.requested_cores(), "memory_per_node": optional(Some(spec.memory_per_node_bytes >> 20)) },
        "time": {
            "submission": job.submitted_unix_ms / 1_000,
            "start": row.started_unix_ms() / 1_000,
            "end": job.ended_unix_ms / 1_000,
            "elapsed": row.seconds(),
            "limit": limit(row),
        },
        "restart_cnt": job.restarts,
        "exit_code": exit_code(row),
        "working_directory": spec.working_directory,
        "steps": [],
    })
}

pub(super) fn node(node: &Node, names: &Names) -> Value {
    json!({
        "name": names.of(node.node_id),
        "hostname": node.host,
        "address": node.address,
        "state": state_flags(node),
        "reason": node.reason,
        "partitions": [partition(&node.group)],
        "cpus": node.cores,
        "effective_cpus": node.cores,
        "alloc_cpus": cores_used(node),
        "real_memory": node.memory_bytes >> 20,
        "alloc_memory": node.memory_used_bytes >> 20,
        "temporary_disk": node.tmp_bytes >> 20,
        "gres": gres(node).unwrap_or_default(),
        "gres_used": gpus(node, node.gpus_used),
    })
}
