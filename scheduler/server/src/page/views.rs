//! JSON views of the scheduler's state. Lists are paginated, so that a browser never loads a whole
//! large cluster.

use super::routes::Query;
use super::session::{ApiError, WebSession};
use crate::actor::View;
use crate::arrays::{self, array_to, selected_to};
use crate::auth::Caller;
use crate::convert::{self, listed_to, node_state, node_to, state_word, word};
use crate::select::Selection;
use crate::usage::IoStats;
use crate::waiting::Reasons;
use firefly_proto::scheduler as wire;
use firefly_types::{JobId, NodeId, lock};
use scheduler_core::{Amount, Job, JobState, Node, NodeState, Pool, counted};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::Status;

/// Rows per page.
const PAGE_ROWS: usize = 50;
/// Maximum number of jobs or nodes listed in a summary.
const MAX_LISTED: usize = 8;
/// Jobs with less I/O are not listed, because loading libraries alone reads this much.
const MIN_IO_BYTES: u64 = 64 << 20;
/// How long an overview is cached.
const OVERVIEW_TTL: Duration = Duration::from_secs(1);
/// Maximum number of ranks listed. The rest are only counted.
const MAX_RANKS: usize = 1_024;
/// Maximum number of array members listed.
const MAX_MEMBERS: usize = 500;
/// The overview lists the failures of the last day.
const DAY_MS: u64 = 86_400_000;

/// The search terms, state filter and offset of a list request.
pub(super) struct ListFilter {
    /// All of these words must match.
    words: Vec<String>,
    /// Whether a word could be a job id.
    has_number: bool,
    state: String,
    from: usize,
}

impl ListFilter {
    pub(super) fn of(query: &Query) -> Self {
        let words: Vec<String> = query.text("find").split_whitespace().map(str::to_lowercase).collect();
        let has_number = words.iter().any(|word| word.ends_with(|c: char| c.is_ascii_digit()));
        Self {
            words,
            has_number,
            state: query.text("state").to_owned(),
            from: query.number("from").unwrap_or(0),
        }
    }

    fn finds(&self, texts: &[&str]) -> bool {
        let has = |word: &String| texts.iter().any(|text| contains(text, word));
        self.words.iter().all(has)
    }
}

/// Case-insensitive search for a lower-case word. It avoids allocation, because each request
/// searches tens of thousands of strings.
fn contains(text: &str, word: &str) -> bool {
    if text.is_ascii() && word.is_ascii() {
        let (text, word) = (text.as_bytes(), word.as_bytes());
        return word.is_empty() || text.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word));
    }
    text.to_lowercase().contains(word)
}

/// The state category used to filter job lists.
fn kind_of(state: JobState) -> &'static str {
    match state {
        JobState::Pending | JobState::Held => "waiting",
        JobState::Starting | JobState::Running | JobState::Suspending | JobState::Stopping => "running",
        JobState::Succeeded | JobState::Failed | JobState::Stopped => "ended",
    }
}

/// The table row of a job or an array.
pub(super) fn row(job: &wire::Job) -> Value {
    let spec = job.spec.clone().unwrap_or_default();
    let last = job.attempts.last();
    let nodes = last.filter(|_| job.parts.is_empty()).map_or(0, |a| a.nodes).max(spec.nodes);
    json!({
        "job": job.label,
        // The id without array indices.
        "id": JobId(job.job_id).to_string(),
        "name": spec.name,
        "user": spec.user,
        "state": word(job.state()),
        "parts": job.parts.iter().map(|p| json!([word(p.state()), p.jobs])).collect::<Vec<_>>(),
        "nodes": nodes,
        "gpus": u64::from(nodes) * u64::from(spec.gpus_per_node),
        "group": spec.group,
        "priority": job.priority,
        "submitted": job.submitted_unix_ms,
        "running": last.map_or(0, |a| a.running_unix_ms),
        "ended": job.ended_unix_ms,
        "restarts": job.restarts,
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

/// The matching jobs, newest first. An array is one row.
pub(super) fn jobs(view: View<'_>, wanted: &ListFilter, caller: &Caller) -> Value {
    let mut counts: BTreeMap<&str, u64> = ["running", "waiting", "ended"].map(|kind| (kind, 0)).into();
    let (mut lines, mut found) = (Vec::new(), 0);
    let mut seen: HashSet<JobId> = HashSet::new();
    let mut reasons = Reasons::few();
    for job in caller.jobs(view.core).rev() {
        let array = job.array.map(|(first, _)| first);
        let id = array.unwrap_or(job.id);
        let kind = kind_of(job.state);
        // Format the id only if needed, because that costs more than the rest of the search.
        let label = if wanted.has_number { id.to_string() } else { String::new() };
        let spec = &job.spec;
        if !wanted.finds(&[&label, &spec.name, &spec.user, &spec.group, state_word(job.state)]) {
            continue;
        }
        *counts.entry(kind).or_default() += 1;
        let is_wanted = match wanted.state.as_str() {
            "" => kind != "ended",
            "all" => true,
            state => state == kind,
        };
        if !is_wanted || (array.is_some() && !seen.insert(id)) {
            continue;
        }
        found += 1;
        if found <= wanted.from || lines.len() == PAGE_ROWS {
            continue;
        }
        let line = match array {
            Some(first) => {
                array_to(first, &view.core.members(first).collect::<Vec<_>>(), view, false, &mut reasons)
            }
            None => Some(listed_to(job, view, false, &mut reasons)),
        };
        lines.extend(line.as_ref().map(row));
    }
    json!({ "jobs": lines, "counts": counts, "found": found, "from": wanted.from, "page": PAGE_ROWS })
}

/// The details of one job or array.
pub(super) fn job(view: View<'_>, wanted: &str, caller: &Caller) -> Result<Value, Status> {
    let selected = Selection::find(view.core, wanted, caller)?;
    let gone = || convert::status(firefly_types::ErrorKind::NotFound, "the job is no longer kept");
    let job = selected_to(&selected, view, true, &mut Reasons::default()).ok_or_else(gone)?;
    let (first, explanation) = arrays::explain(&selected, view).ok_or_else(gone)?;
    let why = convert::why_to(explanation);
    let stalls =
        view.core.job(first).map(|job| view.stalls.explain(job, view.now.unix_ms)).unwrap_or_default();
    let followers: BTreeSet<JobId> = selected.jobs().iter().flat_map(|id| view.core.followers(*id)).collect();
    let spec = job.spec.clone().unwrap_or_default();
    let mut value = row(&job);
    let more = json!({
        "now": view.now.unix_ms,
        "command": spec.command,
        "folder": spec.working_directory,
        "ranks_per_node": spec.ranks_per_node,
        "nodes_wanted": [spec.nodes, spec.most_nodes.max(spec.nodes)],
        "gpus_per_node": spec.gpus_per_node,
        "cores_per_node": spec.cores_per_node,
        "memory_per_node": spec.memory_per_node_bytes,
        "tmp_per_node": spec.tmp_per_node_bytes,
        "time_limit": spec.time_limit_ms,
        "suspendable": spec.suspendable,
        "max_restarts": spec.max_restarts,
        "reason": job.reason,
        "waits_for": job.waits_for,
        "saved": [job.saved_step, job.saved_path],
        "suspensions": job.suspensions,
        "exit_code": job.exit_code,
        "attempts": job.attempts.iter().map(attempt).collect::<Vec<_>>(),
        "ranks": job.attempts.last().map(ranks),
        "members": members(&selected, view),
        "stalls": stalls,
        "explained": {
            "lines": why.lines,
            "change": why.change.map(|change| change_text(&change, view)),
            "latest": why.latest_ms,
        },
        "follows": followers.iter().rev().filter_map(|id| view.core.job(*id)).filter(|job| caller.sees(&job.spec.user))
            .take(MAX_LISTED).map(Job::label).collect::<Vec<_>>(),
    });
    if let (Value::Object(value), Value::Object(more)) = (&mut value, more) {
        value.extend(more);
    }
    Ok(value)
}

fn attempt(attempt: &wire::Attempt) -> Value {
    json!({
        "number": attempt.epoch,
        "placed": attempt.started_unix_ms,
        "running": attempt.running_unix_ms,
        "ended": attempt.ended_unix_ms,
        "why": attempt.end_reason,
        "step": attempt.step,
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
        "free" => format!("{jobs} must release {}.", counted(change.nodes.len(), "node")),
        "proof" => format!("{} must reconnect or time out.", counted(change.nodes.len(), "node")),
        "wait" => "No action is needed.".into(),
        "more-nodes" => {
            format!("The cluster needs {} of sufficient size.", counted(change.more_nodes, "more node"))
        }
        _ => String::new(),
    }
}

fn place(node: &Node) -> String {
    let place = &node.record.info.place;
    let levels = [place.zone.as_str(), &place.spine, &place.leaf];
    levels.into_iter().filter(|level| !level.is_empty()).collect::<Vec<_>>().join("/")
}

/// A node's state as shown to users.
fn node_kind(node: &Node) -> &'static str {
    match node.state() {
        NodeState::Ready if node.idle() => "idle",
        NodeState::Ready => "busy",
        NodeState::Lost => "lost",
        NodeState::Cordoned => "cordoned",
    }
}

/// The matching nodes, and the node counts by location.
pub(super) fn nodes(view: View<'_>, wanted: &ListFilter, caller: &Caller) -> Value {
    let mut counts: BTreeMap<&str, u64> = ["idle", "busy", "cordoned", "lost"].map(|kind| (kind, 0)).into();
    let mut places: BTreeMap<String, BTreeMap<&str, u64>> = BTreeMap::new();
    let (mut lines, mut found) = (Vec::new(), 0);
    for node in view.core.nodes() {
        let (kind, place, info) = (node_kind(node), place(node), &node.record.info);
        *places.entry(place.clone()).or_default().entry(kind).or_default() += 1;
        let reason = node.record.cordon.as_deref().unwrap_or_default();
        if !wanted.words.is_empty() {
            let id = node.record.id.to_string();
            if !wanted.finds(&[&id, &info.host, &info.group, &place, kind, node_state(node), reason]) {
                continue;
            }
        }
        *counts.entry(kind).or_default() += 1;
        if !wanted.state.is_empty() && wanted.state != kind {
            continue;
        }
        found += 1;
        if found > wanted.from && lines.len() < PAGE_ROWS {
            lines.push(node_line(node, view, caller));
        }
    }
    // The summary by location is omitted if there is only one.
    let places: Vec<Value> =
        places.iter().filter(|_| places.len() > 1).map(|(name, kinds)| json!([name, kinds])).collect();
    let windows = view.core.maintenance().map(|window| {
        let nodes: Vec<String> = window.nodes.iter().map(NodeId::to_string).collect();
        json!({ "id": window.id, "nodes": nodes, "from": window.from_unix_ms, "until": window.until_unix_ms, "reason": window.reason })
    });
    json!({
        "nodes": lines, "counts": counts, "places": places, "windows": windows.collect::<Vec<_>>(),
        "found": found, "from": wanted.from, "page": PAGE_ROWS,
    })
}

fn node_line(node: &Node, view: View<'_>, caller: &Caller) -> Value {
    let wire = node_to(node, view);
    let seen = |id: &JobId| view.core.job(*id).is_some_and(|job| caller.sees(&job.spec.user));
    let jobs: Vec<String> = node.jobs().filter(seen).take(MAX_LISTED).map(|id| view.core.label(id)).collect();
    json!({
        "node": node.record.id.to_string(),
        "host": wire.host,
        "state": node_kind(node),
        "group": wire.group,
        "place": place(node),
        "gpus": [wire.gpus_used, wire.gpus],
        "slots": [wire.slots_used, wire.slots],
        "cores": wire.cores,
        "memory": wire.memory_bytes,
        "jobs": jobs,
        "others": node.jobs().count() - jobs.len(),
        "silent": if wire.state == "lost" { wire.silent_ms } else { 0 },
        "reason": wire.reason,
    })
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
    let new = Arc::new(session.site.actor.query(move |view| build_overview(view, &caller)).await?);
    if is_shared {
        *lock(&session.site.overview) = Some((Instant::now(), new.clone()));
    }
    Ok(new)
}

pub(super) fn build_overview(view: View<'_>, caller: &Caller) -> Value {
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
            let line = view.stalls.explain(job, view.now.unix_ms).into_iter().next();
            stalled.extend(line.map(|why| json!({ "job": job.label(), "name": job.spec.name, "why": why })));
        }
    }
    let broken = view.core.nodes().filter(|node| node.state() != NodeState::Ready);
    let broken: Vec<Value> = broken.take(MAX_LISTED).map(|node| node_line(node, view, caller)).collect();
    let pools = view.core.overview();
    let pools: Vec<Value> =
        pools.iter().map(|(name, pool)| pool_line(name, pool, view, caller, &mut reasons)).collect();
    json!({ "pools": pools, "jobs": counts, "failed": failed, "stalled": stalled, "broken": broken })
}

fn pool_line(name: &str, pool: &Pool, view: View<'_>, caller: &Caller, reasons: &mut Reasons) -> Value {
    let share = &pool.share;
    let parts =
        [&share.used, &share.in_transition, &share.reserved, &share.free, &share.cordoned, &share.lost];
    // Count GPUs if there are any, and otherwise slots.
    let has_gpus = parts.iter().any(|part| part.gpus > 0);
    let amount = |part: &Amount| if has_gpus { part.gpus } else { part.slots };
    let next = pool.next.and_then(|id| view.core.job(id));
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
        "idle": idle_reasons(pool, next.map(Job::label)),
    })
}

/// The reasons why a group's nodes are idle.
fn idle_reasons(pool: &Pool, next: Option<String>) -> Vec<String> {
    let nodes = |n: usize| counted(n, "node");
    let mut lines = Vec::new();
    let mut open = pool.idle - pool.reserved.min(pool.idle);
    if pool.reserved > 0 {
        let job = next.unwrap_or_else(|| "a job".into());
        lines.push(format!(
            "{} reserved for {job}, which is next and needs more nodes than are free",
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
    let all = json!([sum(|a| a.gpu_ms), sum(|a| a.core_ms), sum(|a| a.slot_ms), sum(|a| a.node_ms)]);
    let line = |a: &wire::Account| {
        let (key, name) = match by {
            "day" => (a.day.to_string(), String::new()),
            "group" => (a.group.clone(), String::new()),
            "job" if a.job_id == 0 => (String::new(), "jobs that are no longer kept".into()),
            "job" => (JobId(a.job_id).to_string(), a.job_name.clone()),
            _ => (a.user.clone(), String::new()),
        };
        json!([key, name, a.gpu_ms, a.core_ms, a.slot_ms, a.node_ms])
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

    #[test]
    fn search_is_case_insensitive() {
        assert!(contains("Train-GPT", "gpt") && contains("", "") && contains("ÄRGER", "ärger"));
        assert!(!contains("gp", "gpt") && !contains("Train", "é"));
    }
}
