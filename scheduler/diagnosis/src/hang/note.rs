//! The description of a long time without steps that is no hang, or not yet one.

use super::processes::{self, Process};
use super::{MAX_HELPER_PAUSE_MS, REPORT_INTERVAL_MS};
use crate::ranks::{Rank, horizon, live};
use crate::text::{duration, ranks_wait};
use firefly_proto::scheduler::Phase;

const MIN_NOTED_PAUSE_MS: i64 = 30_000;

pub(crate) fn note(ranks: &[Rank]) -> Option<String> {
    let (processes, horizon) = (processes::all(ranks), horizon(ranks)?);
    let step_at = live(ranks).filter_map(|(_, rank)| {
        let steps = rank.trainers.iter().map(|trainer| trainer.status.last_step_at_ms);
        Some(rank.time(steps.chain(rank.reported_step.map(|step| step.at_ms)).max()?))
    });
    let pause_ms = Some(horizon - step_at.max()?).filter(|ms| *ms >= MIN_NOTED_PAUSE_MS)?;
    let (waiting, late): (Vec<Process<'_>>, Vec<_>) = processes.iter().partition(|process| process.waits());
    let mut parts = Vec::new();
    if !waiting.is_empty() {
        parts.push(format!(
            "{} in a collective",
            ranks_wait(&Vec::from_iter(waiting.iter().map(Process::number)))
        ));
    }
    if let Some(process) = late.iter().max_by_key(|process| process.busy_at().max(process.io_at())) {
        parts.push(format!("rank {} {}", process.number(), activity(process, horizon)));
    }
    let helpers = processes::helpers(ranks, &processes);
    let helper = helpers.iter().find(|(_, helper)| helper.steady_at > Some(horizon - MAX_HELPER_PAUSE_MS));
    parts.extend(helper.map(|(rank, _)| format!("a process in rank {rank} works without training")));
    Some(format!(
        "no step for {}: {}; see `ff job stacks`",
        duration(pause_ms.unsigned_abs()),
        parts.join("; ")
    ))
}

fn activity(process: &Process<'_>, horizon: i64) -> &'static str {
    let is_recent = |at: Option<i64>| at > Some(horizon - 2 * REPORT_INTERVAL_MS);
    match process.phase() {
        _ if process.is_stopped() => "is stopped",
        Phase::Checkpoint => "saves a checkpoint",
        Phase::Restore => "loads a checkpoint",
        Phase::Compilation => "compiles",
        Phase::Evaluation => "evaluates",
        _ if is_recent(process.progress_at()) => "runs batches or collectives",
        _ if is_recent(process.io_at()) => "reads or writes data",
        _ if is_recent(process.busy_at()) => "computes or prints",
        _ => "is idle",
    }
}
