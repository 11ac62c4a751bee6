//! Summaries that present an array as one job.

use crate::actor::View;
use crate::convert::{Detail, exit_code, listed_to, state_to};
use crate::select::Selection;
use crate::waiting::Reasons;
use firefly_proto::scheduler as wire;
use firefly_types::JobId;
use scheduler_core::{Explanation, Job, JobState, Numbers};
use std::collections::BTreeMap;
use std::time::Duration;

/// States in display order: running first, finished last.
const STATES: [JobState; 9] = [
    JobState::Running,
    JobState::Starting,
    JobState::Suspending,
    JobState::Stopping,
    JobState::Pending,
    JobState::Held,
    JobState::Failed,
    JobState::Stopped,
    JobState::Succeeded,
];

/// The pause between two checks of a watched array. Each check visits all of its jobs on the actor.
pub(crate) fn poll_interval(jobs: usize) -> Duration {
    Duration::from_micros(100 * jobs as u64)
}

/// The selected jobs as one. `None` if they are no longer kept.
pub(crate) fn selected_to(
    selected: &Selection,
    view: View<'_>,
    detail: Detail,
    reasons: &mut Reasons,
) -> Option<wire::Job> {
    let jobs: Vec<&Job> = selected.jobs().iter().filter_map(|id| view.core.job(*id)).collect();
    let mut summary = match selected {
        Selection::One(_) => listed_to(jobs.first()?, view, detail, reasons),
        Selection::Of { array, .. } => array_to(*array, &jobs, view, detail, reasons)?,
    };
    view.goodput.annotate(&mut summary, &jobs, view.now.unix_ms);
    Some(summary)
}

/// Summarises some or all jobs of an array as one job.
pub(crate) fn array_to(
    array: JobId,
    jobs: &[&Job],
    view: View<'_>,
    detail: Detail,
    reasons: &mut Reasons,
) -> Option<wire::Job> {
    let first = *jobs.first()?;
    let state = state_of(jobs);
    let ended = jobs.iter().all(|j| j.state.is_final());
    let waits = jobs.iter().find(|j| matches!(j.state, JobState::Pending | JobState::Held));
    let sum = |of: fn(&Job) -> u64| jobs.iter().map(|j| of(j)).fold(0, u64::wrapping_add);
    let small = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    let parallel = first.spec.array_parallel;
    let parallel = if parallel > 0 { format!("%{parallel}") } else { String::new() };
    Some(wire::Job {
        job_id: array.0,
        state: state_to(state).into(),
        restarts: small(sum(|j| u64::from(j.epoch().0.saturating_sub(1)))),
        counted_restarts: None,
        submitted_unix_ms: first.submitted_unix_ms,
        ended_unix_ms: if ended { jobs.iter().map(|j| j.ended_unix_ms).max().unwrap_or(0) } else { 0 },
        reason: reason_of(jobs),
        version: sum(|j| j.version),
        waits_for: waits.map(|j| reasons.of(j, view)).unwrap_or_default(),
        suspensions: small(sum(|j| u64::from(j.suspensions))),
        label: format!("{array}[{}{parallel}]", numbers(jobs)),
        array_job_id: None,
        array_index: None,
        parts: parts(jobs),
        exit_code: jobs.iter().find_map(|j| exit_code(j)),
        ..listed_to(first, view, detail, reasons)
    })
}

/// The most significant state among the jobs.
fn state_of(jobs: &[&Job]) -> JobState {
    STATES.into_iter().find(|state| jobs.iter().any(|j| j.state == *state)).unwrap_or(JobState::Pending)
}

fn reason_of(jobs: &[&Job]) -> String {
    let failed: Vec<&Job> = jobs.iter().copied().filter(|j| j.state == JobState::Failed).collect();
    match failed[..] {
        [] => {
            let state = state_of(jobs);
            jobs.iter().find(|j| j.state == state).map(|j| j.reason.clone()).unwrap_or_default()
        }
        [one] if jobs.len() == 1 => one.reason.clone(),
        [first, ..] => {
            let (count, all) = (failed.len(), jobs.len());
            format!("{count} of {all} failed: {}; first failure: {}", numbers(&failed), first.reason)
        }
    }
}

fn parts(jobs: &[&Job]) -> Vec<wire::ArrayPart> {
    let part = |state: JobState| {
        let these: Vec<&Job> = jobs.iter().copied().filter(|j| j.state == state).collect();
        (!these.is_empty()).then(|| wire::ArrayPart {
            state: state_to(state).into(),
            jobs: u32::try_from(these.len()).unwrap_or(u32::MAX),
            numbers: numbers(&these).to_string(),
        })
    };
    STATES.into_iter().filter_map(part).collect()
}

fn numbers(jobs: &[&Job]) -> Numbers {
    jobs.iter().filter_map(|j| j.array).map(|(_, number)| number).collect()
}

/// Explains the selection by its first waiting job, or else by its first failed job.
pub(crate) fn explain(selected: &Selection, view: View<'_>) -> Option<(JobId, Explanation)> {
    let jobs: Vec<&Job> = selected.jobs().iter().filter_map(|id| view.core.job(*id)).collect();
    let of = |states: &[JobState]| jobs.iter().find(|j| states.contains(&j.state));
    let first = of(&[JobState::Pending, JobState::Held]).or_else(|| of(&[JobState::Failed]));
    let job = first.or(jobs.first())?.id;
    let mut explanation = view.core.explain(job, view.now)?;
    if let Selection::Of { .. } = selected {
        let said = |p: wire::ArrayPart| format!("{} {}", p.jobs, format!("{:?}", p.state()).to_lowercase());
        let counts: Vec<String> = parts(&jobs).into_iter().map(said).collect();
        explanation.lines.insert(0, format!("{}; details for {}:", counts.join(", "), view.core.label(job)));
    }
    Some((job, explanation))
}

/// Groups the jobs of each array at the position of the first one.
pub(crate) fn grouped<'a>(jobs: impl Iterator<Item = &'a Job>) -> Vec<(Option<JobId>, Vec<&'a Job>)> {
    let mut groups: Vec<(Option<JobId>, Vec<&Job>)> = Vec::new();
    let mut at: BTreeMap<JobId, usize> = BTreeMap::new();
    for job in jobs {
        let array = job.array.map(|(first, _)| first);
        match array.and_then(|array| at.get(&array)) {
            Some(group) => groups[*group].1.push(job),
            None => {
                at.extend(array.map(|array| (array, groups.len())));
                groups.push((array, vec![job]));
            }
        }
    }
    groups
}
