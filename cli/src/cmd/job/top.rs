//! `ff job top`: resource usage and training speed of running jobs.

use super::show::{duration, states};
use super::{progress, results};
use crate::watch::{Screen, push, sparkline};
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Attempt, GetJobRequest, Job, JobState, ListJobsRequest, Used};
use firefly_proto::status::from_status;
use firefly_types::text::visible;
use firefly_types::{ByteSize, ErrorKind};
use scheduler_client::{is_final, label, ran};
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The window over which steps per second are averaged.
const WINDOW: Duration = Duration::from_secs(30);
/// The number of jobs shown when none is named.
const MAX_JOBS: usize = 20;

/// One rank's usage samples, as reported by its node.
#[derive(Default)]
struct RankHistory {
    last: Used,
    /// Busy CPU cores.
    cpu: Vec<f64>,
    memory: Vec<f64>,
    /// Percent.
    gpu: Vec<f64>,
}

impl RankHistory {
    /// Adds a report. The first covers the time since `started`, and later ones the time since the previous report.
    fn update(&mut self, used: &Used, started: u64) {
        if *used == self.last || used.seen_unix_ms <= self.last.seen_unix_ms {
            return;
        }
        let since = if self.cpu.is_empty() { started } else { self.last.seen_unix_ms };
        let time = used.seen_unix_ms.saturating_sub(since).max(1);
        push(&mut self.cpu, used.cpu_ms.saturating_sub(self.last.cpu_ms) as f64 / time as f64);
        push(&mut self.memory, used.memory_bytes as f64);
        if let Some(percent) = used.gpu_percent {
            push(&mut self.gpu, percent.into());
        }
        self.last = *used;
    }
}

/// The history of one job.
#[derive(Default)]
struct Watched {
    job: Job,
    epoch: u32,
    ranks: BTreeMap<u32, RankHistory>,
    steps: VecDeque<(Instant, u64)>,
    speeds: Vec<f64>,
}

impl Watched {
    fn update(&mut self, job: Job, now: Instant) {
        let attempt = job.attempts.last().cloned().unwrap_or_default();
        if attempt.epoch != self.epoch {
            *self = Self { epoch: attempt.epoch, ..Self::default() };
        }
        for rank in &attempt.ranks {
            if let Some(used) = &rank.used {
                self.ranks.entry(rank.rank).or_default().update(used, attempt.running_unix_ms);
            }
        }
        self.steps.push_back((now, attempt.step));
        while self.steps.len() > 2 && self.steps.front().is_some_and(|(at, _)| now - *at > WINDOW) {
            self.steps.pop_front();
        }
        if let Some(speed) = self.speed() {
            push(&mut self.speeds, speed);
        }
        self.job = job;
    }

    fn attempt(&self) -> Attempt {
        self.job.attempts.last().cloned().unwrap_or_default()
    }

    /// Steps per second. Without the probe, the job must report its steps, and must have been polled twice.
    fn speed(&self) -> Option<f64> {
        self.job.attempts.last().and_then(progress::speed).or_else(|| self.reported_speed())
    }

    fn reported_speed(&self) -> Option<f64> {
        let ((from, first), (to, last)) = (self.steps.front()?, self.steps.back()?);
        let seconds = (*to - *from).as_secs_f64();
        (*last > 0 && seconds > 0.0 && self.job.attempts.last()?.ended_unix_ms == 0)
            .then(|| last.saturating_sub(*first) as f64 / seconds)
    }

    /// Total CPU cores, total memory and mean GPU utilisation of all ranks.
    fn sums(&self) -> (f64, u64, Option<f64>) {
        let newest = |points: &Vec<f64>| points.last().copied();
        let cpu = self.ranks.values().filter_map(|rank| newest(&rank.cpu)).fold(0.0, |sum, cpu| sum + cpu);
        let memory = self.ranks.values().map(|rank| rank.last.memory_bytes).sum();
        let gpus: Vec<f64> = self.ranks.values().filter_map(|rank| newest(&rank.gpu)).collect();
        let gpu = (!gpus.is_empty()).then(|| gpus.iter().sum::<f64>() / gpus.len() as f64);
        (cpu, memory, gpu)
    }

    fn headline(&self) -> String {
        let attempt = self.attempt();
        let name = self.job.spec.as_ref().map_or("", |spec| spec.name.as_str());
        let mut line = format!("{} ({name}): {}", label(&self.job), states(&self.job));
        if !ran(&self.job).is_zero() {
            line += &format!(", ran for {}", duration(ran(&self.job)));
        }
        if let step @ 1.. = progress::step(&attempt) {
            line += &format!(", step {step}");
        }
        if let Some(speed) = self.speed() {
            line += &format!(", {speed:.2} steps/s {}", sparkline(&self.speeds, None));
        }
        line
    }

    fn render(&self) -> String {
        let usage = ["RANK", "NODE", "CPUS", "", "MEMORY", "GPU", "", "GPU MEMORY"];
        let mut out = table(&[&usage[..], &progress::HEADINGS].concat());
        let attempt = self.attempt();
        for rank in &attempt.ranks {
            let Some(history) = self.ranks.get(&rank.rank) else {
                out.add_row([rank.rank.to_string(), format!("n{}", rank.node_id), rank.state.clone()]);
                continue;
            };
            let gpu = history.last.gpu_percent;
            let usage = [
                rank.rank.to_string(),
                format!("n{}", rank.node_id),
                format!("{:.1}", history.cpu.last().copied().unwrap_or_default()),
                // A full bar is at least one core, so that an idle rank does not look busy.
                sparkline(&history.cpu, Some(1.0)),
                ByteSize(history.last.memory_bytes).to_string(),
                gpu.map_or(String::new(), |percent| format!("{percent}%")),
                sparkline(&history.gpu, Some(100.0)),
                gpu.map_or(String::new(), |_| ByteSize(history.last.gpu_memory_bytes).to_string()),
            ];
            out.add_row(usage.into_iter().chain(progress::cells(&rank.progress.clone().unwrap_or_default())));
        }
        let errors =
            attempt.ranks.iter().filter_map(|rank| Some((rank.rank, &rank.progress.as_ref()?.probe_error)));
        let error = errors.filter(|(_, error)| !error.is_empty()).take(1);
        let error: String = error
            .map(|(rank, error)| format!("\nthe probe of rank {rank} is off: {}\n", visible(error)))
            .collect();
        let wait = if self.ranks.is_empty() && !is_final(&self.job) {
            "\nnodes report usage every 10 seconds\n"
        } else {
            ""
        };
        format!("{}\n{out}\n{error}{wait}", self.headline())
    }

    fn json(&self) -> serde_json::Value {
        let ranks = self.attempt().ranks.into_iter().map(|rank| {
            let history = self.ranks.get(&rank.rank);
            let used = history.map(|history| history.last).unwrap_or_default();
            let mut fields = json!({
                "rank": rank.rank, "node": rank.node_id, "state": rank.state,
                "processors": history.and_then(|history| history.cpu.last()),
                "memory_bytes": used.memory_bytes, "gpu_percent": used.gpu_percent,
                "gpu_memory_bytes": used.gpu_memory_bytes,
            });
            for (name, value) in progress::fields(&rank.progress.unwrap_or_default()) {
                fields[name] = value;
            }
            fields
        });
        json!({
            "job": label(&self.job), "state": states(&self.job), "step": progress::step(&self.attempt()),
            "steps_per_second": self.speed(), "ranks": ranks.collect::<Vec<_>>(),
        })
    }
}

/// The running jobs, one line each.
fn overview(watched: &[&Watched]) -> String {
    if watched.is_empty() {
        return "no job is running; `ff job ls` lists pending jobs\n".into();
    }
    let mut out = table(&["JOB", "NAME", "USER", "RANKS", "CPUS", "MEMORY", "GPU", "STEP", "STEPS/S", ""]);
    for watched in watched {
        let spec = watched.job.spec.clone().unwrap_or_default();
        let (cpu, memory, gpu) = watched.sums();
        let attempt = watched.attempt();
        out.add_row([
            label(&watched.job),
            spec.name,
            spec.user,
            attempt.ranks.len().to_string(),
            format!("{cpu:.1}"),
            ByteSize(memory).to_string(),
            gpu.map_or(String::new(), |gpu| format!("{gpu:.0}%")),
            Some(progress::step(&attempt))
                .filter(|step| *step > 0)
                .map(|step| step.to_string())
                .unwrap_or_default(),
            watched.speed().map_or(String::new(), |speed| format!("{speed:.2}")),
            sparkline(&watched.speeds, None),
        ]);
    }
    format!("{out}\n")
}

async fn selected_jobs(
    scheduler: &mut SchedulerClient<Authenticated>,
    job: Option<&str>,
) -> Result<Vec<Job>> {
    if let Some(job) = job {
        return Ok(vec![super::get(scheduler, job).await?]);
    }
    match running_jobs(scheduler, false).await {
        // The user role sees other users' jobs in the queue, but not their usage.
        Err(status) if from_status(&status).kind == ErrorKind::PermissionDenied => {
            running_jobs(scheduler, true).await
        }
        jobs => jobs,
    }
    .map_err(|s| sentence(&s))
}

/// The newest running jobs of all users, or the caller's `own`.
async fn running_jobs(
    scheduler: &mut SchedulerClient<Authenticated>,
    own: bool,
) -> Result<Vec<Job>, tonic::Status> {
    let request = ListJobsRequest { brief: true, own, ..Default::default() };
    let listed =
        firefly_context::list_jobs(scheduler, request, |job| job.state() == JobState::Running).await?;
    let mut jobs = Vec::new();
    for job in listed.iter().rev().take(MAX_JOBS) {
        // A job listing has no usage data.
        match scheduler.get_job(GetJobRequest { job: label(job) }).await {
            // A job token reaches only some of its user's jobs.
            Err(status) if own && from_status(&status).kind == ErrorKind::PermissionDenied => {}
            reply => jobs.push(reply?.into_inner()),
        }
    }
    Ok(jobs)
}

/// A job itself, or the first jobs of an array, preferring those that run.
async fn shown_members(scheduler: &mut SchedulerClient<Authenticated>, job: Job) -> Result<Vec<Job>> {
    if job.parts.is_empty() {
        return Ok(vec![job]);
    }
    let (mut members, mut jobs) = (results::members(&job), Vec::new());
    members.sort_by_key(|(_, state)| *state != JobState::Running.name());
    for (member, _) in members.iter().take(MAX_JOBS) {
        jobs.push(super::get(scheduler, member).await?);
    }
    Ok(jobs)
}

/// Runs `ff job top`.
pub(super) async fn top(
    scheduler: &mut SchedulerClient<Authenticated>,
    job: Option<String>,
    json: bool,
) -> Result<()> {
    let mut screen = Screen::open(json);
    let mut all: BTreeMap<u64, Watched> = BTreeMap::new();
    // Use the ID from now on, so that a newer job with the same name is not shown instead.
    let mut named = job;
    for round in 0.. {
        let mut jobs = selected_jobs(scheduler, named.as_deref()).await?;
        let is_over = named.is_some() && jobs.iter().all(is_final);
        let mut values = String::new();
        if let Some(job) = jobs.first().filter(|_| named.is_some()).cloned() {
            named = Some(label(&job));
            if !json {
                let traces = results::status_traces(scheduler, &job).await.unwrap_or_default();
                values = results::summary(&job, &traces).unwrap_or_default();
                jobs = shown_members(scheduler, job).await?;
            }
        }
        let ids: Vec<u64> = jobs.iter().map(|job| job.job_id).collect();
        all.retain(|id, _| ids.contains(id));
        for job in jobs {
            all.entry(job.job_id).or_default().update(job, Instant::now());
        }
        let watched: Vec<&Watched> = ids.iter().filter_map(|id| all.get(id)).collect();
        let render = || match (&named, &watched[..]) {
            (Some(_), [one]) => one.render() + &values,
            _ => overview(&watched),
        };
        match &mut screen {
            Some(screen) => {
                screen.show(&render());
                if is_over || !screen.wait(POLL_INTERVAL).await {
                    return Ok(());
                }
            }
            // A rate needs two samples.
            None if round == 0 && !is_over && !watched.is_empty() => tokio::time::sleep(POLL_INTERVAL).await,
            None => {
                if json {
                    let jobs: Vec<_> = watched.iter().map(|watched| watched.json()).collect();
                    println!("{}", serde_json::to_string_pretty(&jobs)?);
                } else {
                    print!("{}", render());
                }
                return Ok(());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::RankStatus;

    #[test]
    fn an_idle_rank_has_an_empty_cpu_bar() {
        let used = Used { cpu_ms: 10, seen_unix_ms: 10_000, ..Used::default() };
        let ranks = vec![RankStatus { used: Some(used), ..RankStatus::default() }];
        let mut watched = Watched::default();
        watched.update(
            Job { attempts: vec![Attempt { ranks, ..Attempt::default() }], ..Job::default() },
            Instant::now(),
        );
        let text = watched.render();
        assert!(text.contains('▁') && !text.contains('█'), "{text}");
    }

    #[test]
    fn rates_cover_the_time_between_two_reports() {
        let used = |cpu_ms, seen_unix_ms| Used {
            cpu_ms,
            seen_unix_ms,
            memory_bytes: 1 << 20,
            gpu_percent: Some(90),
            ..Used::default()
        };
        let job = |step, used| Job {
            attempts: vec![Attempt {
                epoch: 1,
                running_unix_ms: 1_000,
                step,
                ranks: vec![RankStatus { used: Some(used), ..RankStatus::default() }],
                ..Attempt::default()
            }],
            ..Job::default()
        };
        let (mut watched, now) = (Watched::default(), Instant::now());
        watched.update(job(10, used(5_000, 11_000)), now);
        assert_eq!((watched.sums(), watched.speed()), ((0.5, 1 << 20, Some(90.0)), None));
        // The same usage report, but a later step.
        watched.update(job(14, used(5_000, 11_000)), now + Duration::from_secs(2));
        assert_eq!((watched.ranks[&0].cpu.len(), watched.speed()), (1, Some(2.0)));
        watched.update(job(14, used(25_000, 21_000)), now + Duration::from_secs(4));
        assert_eq!((watched.ranks[&0].cpu.as_slice(), watched.speed()), (&[0.5, 2.0][..], Some(1.0)));
    }
}
