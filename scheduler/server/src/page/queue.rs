//! The queue page, and reordering of a user's own jobs.

use super::filter::{ListFilter, PAGE_ROWS};
use super::session::{ApiError, WebSession};
use super::views::row;
use crate::actor::View;
use crate::arrays::{grouped, selected_to};
use crate::auth::{AuditEntry, Caller};
use crate::convert::Detail;
use crate::privacy::redact;
use crate::select::Selection;
use crate::waiting::Reasons;
use firefly_types::{ErrorKind, JobId};
use scheduler_core::{Answer, Core, Event, Forecast, Job, JobState};
use serde_json::{Value, json};
use std::collections::HashSet;
use tonic::Status;

/// A movable entry: a job, or the waiting jobs of an array.
type Entry = (JobId, Vec<JobId>);

/// The visible entries of a queue. An array is at the position of its first job.
fn entries(core: &Core, line: &[JobId], sees: impl Fn(&Job) -> bool) -> Vec<Entry> {
    let jobs = line.iter().filter_map(|id| core.job(*id)).filter(|job| sees(job));
    let entry = |(_, jobs): (_, Vec<&Job>)| (jobs[0].array_or_id(), jobs.iter().map(|job| job.id).collect());
    grouped(jobs).into_iter().map(entry).collect()
}

/// All queues, and the jobs that wait for something other than resources.
pub(super) fn all(view: View<'_>, forecast: &Forecast, wanted: &ListFilter, caller: &Caller) -> Value {
    let from = wanted.from;
    let is_public = !view.core.policy().private_queue;
    let is_shown = |job: &Job| {
        (is_public || caller.sees(&job.spec.user)) && (!wanted.mine || job.spec.user == caller.user)
    };
    let mut reasons = Reasons::few();
    let mut line = |array: JobId, jobs: Vec<JobId>| {
        let array_of = jobs.first().and_then(|id| view.core.job(*id)).and_then(|job| job.array);
        let selected = match array_of {
            Some(_) => Selection::Of { array, jobs },
            None => Selection::One(array),
        };
        selected_to(&selected, view, Detail::Brief, &mut reasons)
            .map(|job| row(&redact(job, caller, view.core), view.now.unix_ms))
    };
    let (mut groups, mut queued) = (Vec::new(), HashSet::new());
    for (name, pool) in view.core.overview() {
        let all = view.core.queue_order(&name, forecast, view.now);
        queued.extend(all.iter().copied());
        let entries = entries(view.core, &all, is_shown);
        let found = entries.len();
        let shown = entries.into_iter().skip(from).take(PAGE_ROWS);
        let entry = |(first, jobs): Entry| {
            let start = forecast.get(&jobs[0]);
            Some(json!([start.map(|s| s.position), line(first, jobs)?, start.and_then(|s| s.unix_ms)]))
        };
        let jobs: Vec<Value> = shown.filter_map(entry).collect();
        if pool.waiting > 0 || !jobs.is_empty() {
            groups.push(json!({ "group": name, "waiting": all.len(), "found": found, "jobs": jobs }));
        }
    }
    let waits = |job: &&Job| {
        matches!(job.state, JobState::Pending | JobState::Held) && !queued.contains(&job.id) && is_shown(job)
    };
    let others = Vec::from_iter(view.core.jobs().filter(waits).map(|job| job.id));
    let others = entries(view.core, &others, |_| true);
    let others_found = others.len();
    let shown = others.into_iter().skip(from).take(PAGE_ROWS);
    let rows: Vec<Value> = shown.filter_map(|(first, jobs)| line(first, jobs)).collect();
    json!({ "groups": groups, "others": rows, "others_found": others_found, "from": from, "page": PAGE_ROWS })
}

/// Moves a job before another job of the same owner, or behind all of them.
pub(super) async fn place(
    session: &WebSession,
    wanted: String,
    before: Option<String>,
) -> Result<(), ApiError> {
    let caller = session.caller.clone();
    let forecast = session.site.service.forecasts.current().await?;
    let plan = move |view: View<'_>| moved(view, &forecast, &wanted, before.as_deref(), &caller);
    let (events, act) = session.site.actor.query(plan).await??;
    if events.is_empty() {
        return Ok(());
    }
    match session.site.actor.event(Event::Each(events), Some(act)).await? {
        Answer::Refused(refusal) => {
            Err(ApiError(crate::convert::status(refusal.kind(), refusal.to_string())))
        }
        _ => Ok(()),
    }
}

fn moved(
    view: View<'_>,
    forecast: &Forecast,
    wanted: &str,
    before: Option<&str>,
    caller: &Caller,
) -> Result<(Vec<Event>, AuditEntry), Status> {
    let core = view.core;
    let first = |wanted: &str| -> Result<JobId, Status> {
        Ok(match Selection::find(core, wanted, caller)? {
            Selection::One(id) => core.job(id).and_then(|job| job.array).map_or(id, |(first, _)| first),
            Selection::Of { array, .. } => array,
        })
    };
    let not_now = |what: &str| crate::convert::status(ErrorKind::Unsupported, what);
    let moves = first(wanted)?;
    let before = before.map(first).transpose()?;
    // The first job of an array may have ended.
    let job = core.members(moves).find(|job| job.state == JobState::Pending);
    let job = job.ok_or_else(|| not_now("cannot move the job: it is no longer pending"))?;
    let (user, priority) = (job.spec.user.clone(), job.priority);
    let is_peer = |other: &Job| other.spec.user == user && other.priority == priority;
    let all = core.queue_order(&job.spec.group, forecast, view.now);
    let mut line = entries(core, &all, is_peer);
    let rank =
        |(_, jobs): &Entry| jobs.first().and_then(|id| core.job(*id)).map_or(0, |job| job.spec.user_rank);
    // A job may be backfilled before one with a lower rank.
    line.sort_by_cached_key(rank);
    let ranks: Vec<(JobId, i32)> = line.iter().map(|entry| (entry.0, rank(entry))).collect();
    let changed = ranked(&ranks, moves, before).ok_or_else(|| {
        not_now("cannot move the job: both jobs must be in the queue, with the same user and priority")
    })?;
    let events = changed.iter().flat_map(|(first, rank)| {
        let jobs =
            line.iter().find(|(id, _)| id == first).map(|(_, jobs)| jobs.as_slice()).unwrap_or_default();
        jobs.iter().map(|job| Event::SetUserRank { job: *job, rank: *rank })
    });
    let detail = before.map_or("behind the others".to_owned(), |id| format!("before {id}"));
    let act = AuditEntry { owner: user.clone(), ..caller.act("place among own jobs", moves, detail) };
    Ok((events.collect(), act))
}

/// The user ranks that must change to put `moves` directly before `before`, or last. `None` if
/// either is not in the queue.
fn ranked(line: &[(JobId, i32)], moves: JobId, before: Option<JobId>) -> Option<Vec<(JobId, i32)>> {
    let own = *line.iter().find(|(id, _)| *id == moves)?;
    let mut order: Vec<(JobId, i32)> = line.iter().copied().filter(|(id, _)| *id != moves).collect();
    let at = match before {
        Some(before) if before == moves => return Some(Vec::new()),
        Some(before) => order.iter().position(|(id, _)| *id == before)?,
        None => order.len(),
    };
    // Later entries keep their ranks. None is raised above 0, the rank of a new job, unless an earlier one has such a rank.
    let last_rank = order.last().map_or(0, |(_, rank)| (*rank).max(0));
    let mut max_rank = order.get(at).map_or(last_rank, |(_, next)| next.saturating_sub(1));
    order.truncate(at);
    let mut changed = Vec::new();
    for (id, rank) in order.into_iter().chain([own]).rev() {
        let wanted = if id == moves { max_rank } else { rank.min(max_rank) };
        if wanted != rank {
            changed.push((id, wanted));
        }
        max_rank = wanted.saturating_sub(1);
    }
    Some(changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn after(line: &[(JobId, i32)], changed: &[(JobId, i32)]) -> Vec<JobId> {
        let rank = |(id, rank): &(JobId, i32)| {
            changed.iter().find(|(job, _)| job == id).map_or(*rank, |(_, new)| *new)
        };
        let mut order: Vec<(i32, JobId)> = line.iter().map(|job| (rank(job), job.0)).collect();
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    proptest! {
        #[test]
        fn a_moved_job_lands_in_place_and_others_keep_their_order(
            ranks in prop::collection::vec(-3..4i32, 1..9), moves in 0..9usize, before in 0..10usize,
        ) {
            let mut line: Vec<(JobId, i32)> = (1..).map(JobId).zip(ranks).collect();
            line.sort_by_key(|(id, rank)| (*rank, *id));
            let moves = line[moves % line.len()].0;
            let before = line.get(before).map(|(id, _)| *id);
            let changed = ranked(&line, moves, before).unwrap();
            let mut wanted: Vec<JobId> = line.iter().map(|(id, _)| *id).filter(|id| *id != moves || before == Some(moves)).collect();
            if before != Some(moves) {
                let at = before.map_or(wanted.len(), |before| wanted.iter().position(|id| *id == before).unwrap());
                wanted.insert(at, moves);
            }
            prop_assert_eq!(after(&line, &changed), wanted);
            // A job that is submitted later must not overtake them.
            prop_assert!(line.iter().any(|(_, rank)| *rank > 0) || changed.iter().all(|(_, rank)| *rank <= 0));
        }
    }

    #[test]
    fn a_move_changes_few_ranks() {
        let line = [(JobId(1), 0), (JobId(2), 5), (JobId(3), 9)];
        assert_eq!(ranked(&line, JobId(3), Some(JobId(1))), Some(vec![(JobId(3), -1)]));
        assert_eq!(ranked(&line, JobId(3), Some(JobId(2))), Some(vec![(JobId(3), 4)]));
        assert_eq!(ranked(&line, JobId(1), None), Some(vec![(JobId(1), 9), (JobId(3), 8)]));
        assert_eq!(ranked(&line, JobId(4), None), None);
        assert_eq!(ranked(&line, JobId(1), Some(JobId(4))), None);
    }
}
