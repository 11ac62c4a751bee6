//! The parts of a job that a caller may see.

use crate::auth::Caller;
use firefly_proto::scheduler as wire;
use firefly_types::JobId;
use scheduler_core::Core;

/// Stands for the variables that a reply leaves out. Its value is the job's id. A submission that contains it gets
/// those variables back, so that a job that is submitted again never silently lacks them.
pub(crate) const HIDDEN_ENV: &str = "FIREFLY_HIDDEN_ENV";

/// Stands for the arguments, so that a shortened command cannot be taken for the whole.
const HIDDEN_ARGUMENTS: &str = "[arguments hidden from this job's token]";

/// Removes from a job what the caller may not see.
pub(crate) fn redact(mut job: wire::Job, caller: &Caller, core: &Core) -> wire::Job {
    let Some(spec) = &mut job.spec else { return job };
    if !caller.sees(&spec.user) {
        return public_fields(job);
    }
    let is_in_scope = caller.reaches(JobId(job.job_id), core);
    if !is_in_scope {
        job.incidents.clear();
        // Scripts and arguments often contain passwords.
        if spec.command.len() > 1 {
            spec.command.splice(1.., [HIDDEN_ARGUMENTS.to_owned()]);
        }
    }
    let is_owner = is_in_scope && caller.owns(&spec.user);
    if !is_owner {
        spec.env.clear();
    }
    if !is_owner || !spec.secret_env.is_empty() {
        spec.env.insert(HIDDEN_ENV.into(), job.job_id.to_string());
    }
    job
}

/// The queue entry of another user's job. The fields are listed, so that a new one is private by default.
fn public_fields(job: wire::Job) -> wire::Job {
    let spec = job.spec.unwrap_or_default();
    let spec = wire::JobSpec {
        name: spec.name,
        user: spec.user,
        uid: spec.uid,
        gid: spec.gid,
        nodes: spec.nodes,
        most_nodes: spec.most_nodes,
        ranks_per_node: spec.ranks_per_node,
        tasks: spec.tasks,
        priority: spec.priority,
        group: spec.group,
        gpus_per_node: spec.gpus_per_node,
        gpu_share: spec.gpu_share,
        is_shared: spec.is_shared,
        role: spec.role,
        hardware: spec.hardware,
        cores_per_node: spec.cores_per_node,
        memory_per_node_bytes: spec.memory_per_node_bytes,
        exclusive: spec.exclusive,
        suspendable: spec.suspendable,
        time_limit_ms: spec.time_limit_ms,
        begin_unix_ms: spec.begin_unix_ms,
        after: spec.after,
        any_dependency: spec.any_dependency,
        array: spec.array,
        array_parallel: spec.array_parallel,
        batch: spec.batch,
        // Everybody can list the images, and an image's owner must know whether it is in use.
        container: spec.container.map(|own| wire::Container { digest: own.digest, ..Default::default() }),
        ..wire::JobSpec::default()
    };
    let rank = |rank: wire::RankStatus| wire::RankStatus {
        rank: rank.rank,
        node_id: rank.node_id,
        state: rank.state,
        ..wire::RankStatus::default()
    };
    let attempt = |attempt: wire::Attempt| wire::Attempt {
        epoch: attempt.epoch,
        started_unix_ms: attempt.started_unix_ms,
        running_unix_ms: attempt.running_unix_ms,
        ended_unix_ms: attempt.ended_unix_ms,
        nodes: attempt.nodes,
        ranks: attempt.ranks.into_iter().map(rank).collect(),
        ..wire::Attempt::default()
    };
    wire::Job {
        job_id: job.job_id,
        spec: Some(spec),
        state: job.state,
        epoch: job.epoch,
        restarts: job.restarts,
        submitted_unix_ms: job.submitted_unix_ms,
        ended_unix_ms: job.ended_unix_ms,
        attempts: job.attempts.into_iter().map(attempt).collect(),
        waits_for: job.waits_for,
        binding: job.binding,
        priority: job.priority,
        label: job.label,
        array_job_id: job.array_job_id,
        array_index: job.array_index,
        parts: job.parts,
        roles: job.roles,
        requeued_epoch: job.requeued_epoch,
        redacted: true,
        ..wire::Job::default()
    }
}
