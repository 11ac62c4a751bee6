//! The details of one job or array as JSON.

use super::session::WebSession;
use super::utilization::Utilization;
use super::views::{MAX_LISTED, row};
use super::{goodput, incidents};
use crate::actor::View;
use crate::arrays::{self, selected_to};
use crate::auth::Caller;
use crate::convert::{self, Detail, state_word};
use crate::forecast;
use crate::select::Selection;
use crate::waiting::Reasons;
use firefly_proto::scheduler as wire;
use firefly_types::{JobId, NodeId};
use scheduler_core::{Job, JobState, counted};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tonic::Status;

/// Maximum number of ranks listed. The rest are only counted.
const MAX_RANKS: usize = 1_024;
/// Maximum number of array members listed.
pub(super) const MAX_MEMBERS: usize = 500;

/// The details of one job or array.
pub(super) async fn details(session: &WebSession, wanted: String) -> Result<Value, Status> {
    let caller = session.caller.clone();
    let (mut value, queued) = session.site.actor.query(move |view| current(view, &wanted, &caller)).await??;
    if let Some(id) = queued
        && let Some((line, start)) = session.site.service.forecasts.explain(id).await?
    {
        value["expected_start"] = json!(start);
        value["explained"]["forecast"] = json!(line);
    }
    Ok(value)
}

/// The details without the forecast, and the queued job that needs one.
fn current(view: View<'_>, wanted: &str, caller: &Caller) -> Result<(Value, Option<JobId>), Status> {
    let selected = Selection::find(view.core, wanted, caller)?;
    let gone = || convert::status(firefly_types::ErrorKind::NotFound, "the job is no longer kept");
    let job = selected_to(&selected, view, Detail::Ranks, &mut Reasons::default()).ok_or_else(gone)?;
    let (first, explanation) = arrays::explain(&selected, view).ok_or_else(gone)?;
    let why = convert::why_to(explanation);
    let stalls = view.diagnoses.stall_lines(first, view.now);
    let followers: BTreeSet<JobId> = selected.jobs().iter().flat_map(|id| view.core.followers(*id)).collect();
    let spec = job.spec.clone().unwrap_or_default();
    let single = view.core.job(first).filter(|_| matches!(selected, Selection::One(_)));
    let (command, script) = command_and_script(&spec);
    let mut value = row(&job, view.now.unix_ms);
    let more = json!({
        "now": view.now.unix_ms,
        "command": command,
        "script": script,
        "output_file": file_name(&spec.output, &job, &spec),
        "error_file": file_name(&spec.error, &job, &spec),
        "hosts": single.map(|job| hosts(job, view)),
        "usage": single.and_then(|job| Utilization::of_job(job, view)),
        "can_rerun": is_owner(caller, &spec) && job.roles.is_empty() && caller.token.as_ref().is_some_and(|token| token.runs_as.is_some()),
        "role": spec.role,
        "roles": Vec::from_iter(job.roles.iter().map(|role| format!("{} {} ({})", role.name, JobId(role.job_id), role.state().name()))),
        "folder": spec.working_directory,
        "image_digest": spec.container.as_ref().map(|container| &container.digest),
        "commit": spec.labels.get("git_commit"),
        "attempt": single.map(|job| job.epoch().0),
        "snapshot": spec.snapshot,
        "pins": spec.pins.iter().map(|pin| &pin.snapshot).collect::<Vec<_>>(),
        "ports": spec.ports,
        "can_enter": single.is_some_and(|job| job.state == JobState::Running) && is_owner(caller, &spec),
        "ranks_per_node": spec.ranks_per_node,
        "nodes_wanted": [spec.nodes, spec.most_nodes.max(spec.nodes)],
        "gpus_per_node": spec.gpus_per_node,
        "cores_per_node": spec.cores_per_node,
        "memory_per_node": spec.memory_per_node_bytes,
        "tmp_per_node": spec.tmp_per_node_bytes,
        "suspendable": spec.suspendable,
        "max_restarts": spec.max_restarts,
        "reason": job.reason,
        "saved": [job.saved_step, job.saved_path],
        "suspensions": job.suspensions,
        "exit_code": job.exit_code,
        "attempts": job.attempts.iter().map(attempt).collect::<Vec<_>>(),
        "ranks": job.attempts.last().map(ranks),
        "members": members(&selected, view),
        "stalls": stalls,
        "incidents": incidents_of(&selected, view),
        "goodput": job.goodput.as_ref().map(goodput::of_job),
        "explained": {
            "lines": why.lines,
            "change": why.change.map(|change| change_text(&change, view)),
        },
        "follows": followers.iter().rev().filter_map(|id| view.core.job(*id)).filter(|job| caller.sees(&job.spec.user))
            .take(MAX_LISTED).map(Job::label).collect::<Vec<_>>(),
    });
    if let (Value::Object(value), Value::Object(more)) = (&mut value, more) {
        value.extend(more);
    }
    Ok((value, forecast::if_pending(view, first)))
}

/// Whether the caller may rerun a job. A rerun has the uid of the caller, so anyone else would run
/// the owner's code with their own permissions.
pub(super) fn is_owner(caller: &Caller, spec: &wire::JobSpec) -> bool {
    caller.user == spec.user
}

/// The command line, and the text of a batch job's script.
fn command_and_script(spec: &wire::JobSpec) -> (Vec<String>, Option<String>) {
    // A batch job's command is `INTERPRETER -c SCRIPT ARGUMENTS`.
    let option = spec.command.iter().position(|word| word == "-c").filter(|_| spec.batch);
    match option.map(|at| spec.command.split_at(at)) {
        Some((interpreter, [_, script, arguments @ ..])) => {
            ([interpreter, arguments].concat(), Some(script.clone()))
        }
        _ => (spec.command.clone(), None),
    }
}

/// An output file's name. Placeholders stay if they differ between ranks, or between the jobs of an array.
fn file_name(pattern: &str, job: &wire::Job, spec: &wire::JobSpec) -> String {
    let (mut name, mut rest) = (String::new(), pattern);
    while let Some((before, after)) = rest.split_once('%') {
        let tail = after.trim_start_matches(|c: char| c.is_ascii_digit());
        let width = after[..after.len() - tail.len()].parse::<usize>().unwrap_or(0).min(10);
        let number = |n: u64| Some(format!("{n:0width$}"));
        let value = match tail.chars().next() {
            Some('%') => Some("%".to_owned()),
            Some('j' | 'J') if job.parts.is_empty() => number(job.job_id),
            Some('a') if job.parts.is_empty() => number(job.array_index.unwrap_or(0).into()),
            Some('A') => number(job.array_job_id.unwrap_or(job.job_id)),
            Some('x') => Some(spec.name.replace('/', "_")),
            Some('u') => Some(spec.user.clone()),
            _ => None,
        };
        name += before;
        name += value.as_deref().unwrap_or("%");
        rest = if value.is_some() { &tail[1..] } else { after };
    }
    name + rest
}

/// The first nodes of the latest attempt, each with its host name.
fn hosts(job: &Job, view: View<'_>) -> Vec<(String, String)> {
    let seats = job.attempt().into_iter().flat_map(|attempt| &attempt.seats).take(MAX_LISTED);
    let host = |id| view.core.node(id).map(|node| node.record.info.host.clone()).unwrap_or_default();
    seats.map(|seat| (seat.node.to_string(), host(seat.node))).collect()
}

fn attempt(attempt: &wire::Attempt) -> Value {
    json!({
        "number": attempt.epoch,
        "placed": attempt.started_unix_ms,
        "running": attempt.running_unix_ms,
        "ended": attempt.ended_unix_ms,
        "why": attempt.end_reason,
        "step": attempt.step,
        "goodput": attempt.goodput.as_ref().map(goodput::of_job),
        "nodes": attempt.nodes,
        "gives_way": attempt.opportunistic,
        "suspend": attempt.suspend.as_ref().map(|s| &s.reason),
    })
}

/// The ranks of an attempt: number, node, state, exit status, CPU time and memory.
fn ranks(attempt: &wire::Attempt) -> Value {
    let rank = |r: &wire::RankStatus| {
        let used = r.used.unwrap_or_default();
        let ended = match (r.signal, r.exit_code) {
            (Some(signal), _) => scheduler_core::signal_name(signal).to_owned(),
            (None, Some(code)) => format!("code {code}"),
            (None, None) => String::new(),
        };
        let memory = if used.memory_bytes > 0 { used.memory_bytes } else { used.most_memory_bytes };
        json!([r.rank, NodeId(r.node_id).to_string(), r.state, ended, used.cpu_ms, memory])
    };
    json!({ "all": attempt.ranks.len(), "shown": attempt.ranks.iter().take(MAX_RANKS).map(rank).collect::<Vec<_>>() })
}

fn incidents_of(selected: &Selection, view: View<'_>) -> Value {
    let all = selected.jobs().iter().flat_map(|id| {
        let label = move || matches!(selected, Selection::Of { .. }).then(|| view.core.label(*id));
        view.diagnoses.incidents(*id).iter().map(move |incident| (label(), incident))
    });
    incidents::list(all.collect())
}

fn members(selected: &Selection, view: View<'_>) -> Value {
    let Selection::Of { jobs, .. } = selected else { return Value::Null };
    let jobs = jobs.iter().filter_map(|id| view.core.job(*id)).take(MAX_MEMBERS);
    jobs.map(|job| json!([job.label(), state_word(job.state), job.reason])).collect()
}

/// Describes the smallest change that would let a job start.
fn change_text(change: &wire::Change, view: View<'_>) -> String {
    let jobs: Vec<String> =
        change.jobs.iter().take(MAX_LISTED).map(|id| view.core.label(JobId(*id))).collect();
    let more = change.jobs.len().saturating_sub(MAX_LISTED);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let jobs = format!("{}{more}", jobs.join(", "));
    match change.kind.as_str() {
        "resume" => "Resume the job.".into(),
        "end" => format!("{jobs} must end."),
        "one-of" => format!("One of these must end: {jobs}."),
        "quota" if change.jobs.is_empty() => format!("Raise the quota of {}.", change.user),
        "quota" => format!("Wait for {jobs} to end, or raise the quota of {}.", change.user),
        "free" if change.jobs.is_empty() => String::new(),
        "free" => format!("{jobs} must release resources."),
        "proof" => format!("{} must reconnect or time out.", counted(change.nodes.len(), "node")),
        "wait" => "No action is needed.".into(),
        "more-nodes" => {
            format!("The cluster needs {} of sufficient size.", counted(change.more_nodes, "more node"))
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_batch_job_has_a_script() {
        let command =
            ["/bin/bash", "-l", "-c", "#!/bin/bash -l\nid", "job.sh", "-c"].map(String::from).to_vec();
        let mut spec = wire::JobSpec { command: command.clone(), ..Default::default() };
        assert_eq!(command_and_script(&spec), (command, None));
        spec.batch = true;
        let (command, script) = command_and_script(&spec);
        assert_eq!(command, ["/bin/bash", "-l", "job.sh", "-c"]);
        assert_eq!(script.as_deref(), Some("#!/bin/bash -l\nid"));
    }

    #[test]
    fn file_names_keep_the_placeholders_that_have_several_values() {
        let spec = wire::JobSpec { name: "a/é".into(), user: "ann".into(), ..Default::default() };
        let mut job =
            wire::Job { job_id: 15, array_job_id: Some(12), array_index: Some(3), ..Default::default() };
        let pattern = "/%u/%x-%4j-%A_%a-%2t-%N-%%j-%é%";
        assert_eq!(file_name(pattern, &job, &spec), "/ann/a_é-0015-12_3-%2t-%N-%j-%é%");
        job.parts.push(wire::ArrayPart::default());
        assert_eq!(file_name("%j-%A_%a", &job, &spec), "%j-12_%a");
    }
}
