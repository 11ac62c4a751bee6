//! Jobs for people and for programs.

use anyhow::Result;
use firefly_console::plural;
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Attempt, Job, JobSpec, ListJobsRequest, RoleStatus};
use firefly_types::text::visible;
use firefly_types::{ByteSize, JobId};
use scheduler_client::{
    Nodes, is_final, label, nodes, now_ms, priority_name, ran, state_name, state_word, to_json,
};
use std::time::Duration;

/// Prints the jobs that there are.
pub(super) async fn list(
    scheduler: &mut SchedulerClient<Authenticated>,
    all: bool,
    user: String,
    json: bool,
) -> Result<()> {
    let request = ListJobsRequest {
        all,
        user,
        arrays: !json,
        brief: true,
        expected_starts: true,
        ..Default::default()
    };
    let jobs = firefly_context::list_jobs(scheduler, request, |_| true).await.map_err(|s| sentence(&s))?;
    if json {
        let entry = |job: &Job| {
            let mut entry = to_json(job);
            entry["queue_position"] = position(job).into();
            entry["expected_start_unix_ms"] = Some(job.expected_start_unix_ms).filter(|at| *at > 0).into();
            entry
        };
        let jobs: Vec<_> = jobs.iter().map(entry).collect();
        println!("{}", serde_json::to_string_pretty(&jobs)?);
        return Ok(());
    }
    if jobs.is_empty() {
        println!(
            "no jobs{}; start one with `ff run -- COMMAND`",
            if all { "" } else { " now (`--all` shows older ones)" }
        );
        return Ok(());
    }
    let mut shown = table(&[
        "job",
        "name",
        "state",
        "ranks",
        "priority",
        "user",
        "ran",
        "restarts",
        "position",
        "waits for / reason",
    ]);
    for job in &jobs {
        let spec = job.spec.clone().unwrap_or_default();
        let shape = shape(job, &spec);
        shown.add_row([
            label(job),
            spec.name,
            states(job),
            shape,
            priority_name(job.priority),
            spec.user,
            ran_text(job),
            job.restarts.to_string(),
            position(job).map(|position| position.to_string()).unwrap_or_default(),
            shorten(reason(job), 60),
        ]);
    }
    println!("{shown}");
    Ok(())
}

/// The position in the forecast start order, if the job has one.
fn position(job: &Job) -> Option<u32> {
    Some(job.queue_position).filter(|position| *position > 0)
}

/// Nodes and ranks on each; of an elastic job also how many nodes it may have.
fn shape(job: &Job, spec: &JobSpec) -> String {
    let (asked, ranks) = (Nodes::of(spec), spec.ranks_per_node);
    match nodes::of_range(job, spec) {
        Some(has) => format!("{has}x{ranks} of {asked}"),
        None => format!("{asked}x{ranks}"),
    }
}

/// The command in one line: of a batch script its name and arguments.
fn command_line(spec: &JobSpec) -> String {
    let script = spec.command.iter().position(|word| word == "-c").filter(|_| spec.batch);
    let named = script.and_then(|at| spec.command.get(at + 2..)).filter(|words| !words.is_empty());
    let line = named.unwrap_or(&spec.command).join(" ");
    match line.split_once('\n') {
        Some((first, _)) => format!("{first} …"),
        None => line,
    }
}

/// Where the job stands; of an array, how many of its jobs stand where.
pub(super) fn states(job: &Job) -> String {
    match &job.parts[..] {
        [] => state_word(job).to_owned(),
        [all] => format!("{} {}", all.jobs, state_name(all.state())),
        parts => {
            let counts: Vec<String> =
                parts.iter().map(|p| format!("{} {}", p.jobs, state_name(p.state()))).collect();
            counts.join(", ")
        }
    }
}

/// Prints all about one job, for people.
pub(super) fn print_status(job: &Job) {
    let id = label(job);
    let spec = job.spec.clone().unwrap_or_default();
    println!("{id} ({}): {}", spec.name, states(job));
    if !job.reason.is_empty() {
        println!("  reason    {}", visible(&job.reason));
    }
    if let Some(incident) = job.incidents.iter().max_by_key(|incident| incident.ended_unix_ms == 0) {
        let state = if incident.ended_unix_ms == 0 { "continues" } else { "has ended" };
        let count = job.incidents.len();
        println!("  incident  {}", visible(incident.lines.first().map_or("", String::as_str)));
        println!("            it {state}; `ff job why {id}` has the details (incidents so far: {count})");
    }
    if !job.waits_for.is_empty() {
        println!("  waits for {}", job.waits_for);
    }
    if !job.roles.is_empty() {
        let role = |role: &RoleStatus| {
            let restarts =
                if role.restarts > 0 { format!(", attempt {}", role.restarts + 1) } else { String::new() };
            format!("{} ({}, {}{restarts})", role.name, JobId(role.job_id), state_name(role.state()))
        };
        println!("  role      {}", spec.role);
        println!("  all roles {}", Vec::from_iter(job.roles.iter().map(role)).join(", "));
    }
    println!("  command   {}", visible(&command_line(&spec)));
    println!(
        "  size      {} with {} each, priority {}",
        plural(nodes::describe(job, &spec), "node"),
        plural(spec.ranks_per_node, "rank"),
        priority_name(job.priority)
    );
    if job.saved_step > 0 {
        println!("  saved     step {} {}", job.saved_step, visible(&job.saved_path));
    }
    println!("  user      {} in {}", spec.user, visible(&spec.working_directory));
    if let Some(container) = &spec.container {
        println!("  image     {} ({})", visible(&container.image), visible(&container.digest));
    }
    if !spec.snapshot.is_empty() {
        let commit = spec.labels.get("git_commit").map(|commit| format!(", commit {}", visible(commit)));
        println!(
            "  code      code snapshot /{} on fs3{}",
            visible(&spec.snapshot),
            commit.unwrap_or_default()
        );
    }
    for pin in &spec.pins {
        if pin.snapshot.is_empty() {
            println!("  pinned    {} once the job's dependencies are satisfied", visible(&pin.path));
            continue;
        }
        println!(
            "  pinned    {} to the snapshot {} (id {})",
            visible(&pin.path),
            visible(&pin.snapshot),
            pin.snapshot_id
        );
    }
    if !spec.ports.is_empty() {
        println!("  ports     {} (see `ff job forward`)", spec.ports.join(", "));
    }
    let counted = job.counted_restarts.map(|count| format!(": {count} used")).unwrap_or_default();
    println!(
        "  restarts  {} so far, limit {} (only its own failures count{counted})",
        job.restarts, spec.max_restarts
    );
    println!("  ran       {}", duration(ran(job)));
    println!("  submitted {} ago", duration(ms(now_ms().saturating_sub(job.submitted_unix_ms))));
    super::goodput::print(job);
    if !job.parts.is_empty() {
        let mut parts = table(&["state", "jobs", "indices"]);
        for part in &job.parts {
            parts.add_row([state_name(part.state()).to_owned(), part.jobs.to_string(), part.numbers.clone()]);
        }
        println!("{parts}");
        println!("`ff job status {}[NUMBER]` shows one of them", JobId(job.job_id));
        return;
    }
    if job.attempts.is_empty() {
        if !is_final(job) {
            println!("the job has not been scheduled yet; `ff job why {id}` shows the reason");
        }
        return;
    }
    let mut attempts = table(&["attempt", "ran for", "ended by"]);
    for a in &job.attempts {
        let end = if a.ended_unix_ms == 0 { now_ms() } else { a.ended_unix_ms };
        let ran = if a.running_unix_ms == 0 {
            "-".into()
        } else {
            duration(ms(end.saturating_sub(a.running_unix_ms)))
        };
        attempts.add_row([a.epoch.to_string(), ran, end_of(a)]);
    }
    println!("{attempts}");
    if let Some(newest) = job.attempts.last() {
        let mut ranks = table(&["rank", "node", "state", "pid", "exit", "CPU time", "memory", "peak memory"]);
        for r in &newest.ranks {
            let exit = match (r.signal, r.exit_code) {
                (Some(signal), _) => format!("signal {signal}"),
                (None, Some(code)) => format!("code {code}"),
                (None, None) => String::new(),
            };
            let pid = if r.pid == 0 { String::new() } else { r.pid.to_string() };
            let used = r.used.unwrap_or_default();
            let size = |bytes: u64| if bytes == 0 { String::new() } else { ByteSize(bytes).to_string() };
            let cpu = if r.used.is_none() { String::new() } else { duration(ms(used.cpu_ms)) };
            let row = [r.rank.to_string(), format!("n{}", r.node_id), r.state.clone(), pid, exit, cpu];
            ranks.add_row(row.into_iter().chain([size(used.memory_bytes), size(used.most_memory_bytes)]));
        }
        println!("{ranks}");
    }
}

fn end_of(attempt: &Attempt) -> String {
    match &attempt.suspend {
        Some(s) if attempt.end_reason.is_empty() => match (s.saved_step, s.received) {
            (Some(step), _) => format!("being suspended, saved step {step}: {}", s.reason),
            (None, true) => format!("being suspended, request received: {}", s.reason),
            (None, false) => format!("suspension requested: {}", s.reason),
        },
        _ => attempt.end_reason.clone(),
    }
}

/// What a pending job waits for, else why it is where it is.
fn reason(job: &Job) -> &str {
    if job.waits_for.is_empty() { &job.reason } else { &job.waits_for }
}

/// The same for a table: nothing for what has not begun.
fn ran_text(job: &Job) -> String {
    if ran(job).is_zero() { String::new() } else { duration(ran(job)) }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// As people say it: two units at most.
pub fn duration(d: Duration) -> String {
    let s = d.as_secs();
    match s {
        0..=9 => format!("{:.1}s", d.as_secs_f64()),
        10..=59 => format!("{s}s"),
        60..=3599 => format!("{}m{:02}s", s / 60, s % 60),
        3600..=86_399 => format!("{}h{:02}m", s / 3600, s % 3600 / 60),
        _ => format!("{}d{:02}h", s / 86_400, s % 86_400 / 3600),
    }
}

fn shorten(text: &str, most: usize) -> String {
    if text.chars().count() <= most {
        return text.to_owned();
    }
    text.chars().take(most.saturating_sub(1)).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_well() {
        for (seconds, text) in
            [(0.25, "0.2s"), (42.0, "42s"), (61.0, "1m01s"), (7_260.0, "2h01m"), (90_000.0, "1d01h")]
        {
            assert_eq!(duration(Duration::from_secs_f64(seconds)), text);
        }
    }
}
