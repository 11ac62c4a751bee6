//! `ff job top`: what the ranks of running jobs use, and how fast they go.

use super::show::{duration, states};
use crate::watch::{Screen, curve, push};
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Attempt, Job, JobState, ListJobsRequest, Used};
use firefly_types::ByteSize;
use scheduler_client::{is_final, label, ran};
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Between two looks.
const LOOK: Duration = Duration::from_secs(2);
/// Steps per second are of so long.
const WINDOW: Duration = Duration::from_secs(30);
/// Without a job named, so many are looked at.
const JOBS: usize = 20;

/// What one rank used, as its node told it.
#[derive(Default)]
struct Course {
    last: Used,
    /// Processors that were busy.
    cpu: Vec<f64>,
    memory: Vec<f64>,
    /// Percent.
    gpu: Vec<f64>,
}

impl Course {
    /// The first word is of all the time since `began`, later ones of the time in between.
    fn take(&mut self, used: &Used, began: u64) {
        if *used == self.last || used.seen_unix_ms <= self.last.seen_unix_ms {
            return;
        }
        let since = if self.cpu.is_empty() { began } else { self.last.seen_unix_ms };
        let time = used.seen_unix_ms.saturating_sub(since).max(1);
        push(&mut self.cpu, used.cpu_ms.saturating_sub(self.last.cpu_ms) as f64 / time as f64);
        push(&mut self.memory, used.memory_bytes as f64);
        if let Some(percent) = used.gpu_percent {
            push(&mut self.gpu, percent.into());
        }
        self.last = *used;
    }
}

/// One job that is watched.
#[derive(Default)]
struct Watched {
    job: Job,
    epoch: u32,
    ranks: BTreeMap<u32, Course>,
    steps: VecDeque<(Instant, u64)>,
    speeds: Vec<f64>,
}

impl Watched {
    fn take(&mut self, job: Job, now: Instant) {
        let attempt = job.attempts.last().cloned().unwrap_or_default();
        if attempt.epoch != self.epoch {
            *self = Self { epoch: attempt.epoch, ..Self::default() };
        }
        for rank in &attempt.ranks {
            if let Some(used) = &rank.used {
                self.ranks.entry(rank.rank).or_default().take(used, attempt.running_unix_ms);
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

    /// Steps per second; `None`: it tells of none, or was looked at once.
    fn speed(&self) -> Option<f64> {
        let ((from, first), (to, last)) = (self.steps.front()?, self.steps.back()?);
        let seconds = (*to - *from).as_secs_f64();
        (*last > 0 && seconds > 0.0).then(|| last.saturating_sub(*first) as f64 / seconds)
    }

    /// Processors, memory and GPUs (on average) of all ranks.
    fn sums(&self) -> (f64, u64, Option<f64>) {
        let newest = |points: &Vec<f64>| points.last().copied();
        let cpu = self.ranks.values().filter_map(|rank| newest(&rank.cpu)).sum();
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
        if attempt.step > 0 {
            line += &format!(", step {}", attempt.step);
        }
        if let Some(speed) = self.speed() {
            line += &format!(", {speed:.2} steps/s {}", curve(&self.speeds, None));
        }
        line
    }

    fn picture(&self) -> String {
        let mut out = table(&["RANK", "NODE", "CPUS", "", "MEMORY", "GPU", "", "GPU MEMORY"]);
        let attempt = self.attempt();
        for rank in &attempt.ranks {
            let Some(course) = self.ranks.get(&rank.rank) else {
                out.add_row([rank.rank.to_string(), format!("n{}", rank.node_id), rank.state.clone()]);
                continue;
            };
            let gpu = course.last.gpu_percent;
            out.add_row([
                rank.rank.to_string(),
                format!("n{}", rank.node_id),
                format!("{:.1}", course.cpu.last().copied().unwrap_or_default()),
                curve(&course.cpu, None),
                ByteSize(course.last.memory_bytes).to_string(),
                gpu.map_or(String::new(), |percent| format!("{percent}%")),
                curve(&course.gpu, Some(100.0)),
                gpu.map_or(String::new(), |_| ByteSize(course.last.gpu_memory_bytes).to_string()),
            ]);
        }
        let wait = if self.ranks.is_empty() && !is_final(&self.job) {
            "\nnodes report usage every 10 seconds\n"
        } else {
            ""
        };
        format!("{}\n{out}\n{wait}", self.headline())
    }

    fn json(&self) -> serde_json::Value {
        let ranks = self.attempt().ranks.into_iter().map(|rank| {
            let course = self.ranks.get(&rank.rank);
            let used = course.map(|course| course.last).unwrap_or_default();
            json!({
                "rank": rank.rank, "node": rank.node_id, "state": rank.state,
                "processors": course.and_then(|course| course.cpu.last()),
                "memory_bytes": used.memory_bytes, "gpu_percent": used.gpu_percent,
                "gpu_memory_bytes": used.gpu_memory_bytes,
            })
        });
        json!({
            "job": label(&self.job), "state": states(&self.job), "step": self.attempt().step,
            "steps_per_second": self.speed(), "ranks": ranks.collect::<Vec<_>>(),
        })
    }
}

/// The jobs that run, a line for each.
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
            if attempt.step > 0 { attempt.step.to_string() } else { String::new() },
            watched.speed().map_or(String::new(), |speed| format!("{speed:.2}")),
            curve(&watched.speeds, None),
        ]);
    }
    format!("{out}\n")
}

async fn wanted(scheduler: &mut SchedulerClient<Authenticated>, job: Option<&str>) -> Result<Vec<Job>> {
    if let Some(job) = job {
        return Ok(vec![super::get(scheduler, job).await?]);
    }
    let request = ListJobsRequest { brief: true, ..Default::default() };
    let listed = scheduler.list_jobs(request).await.map_err(|s| sentence(&s))?.into_inner().jobs;
    let mut jobs = Vec::new();
    for job in listed.iter().filter(|job| job.state() == JobState::Running).rev().take(JOBS) {
        // A list does not say what ranks use.
        jobs.push(super::get(scheduler, &label(job)).await?);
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
    // By id from here on: a newer job of the name must not take its place.
    let mut named = job;
    for look in 0.. {
        let jobs = wanted(scheduler, named.as_deref()).await?;
        if named.is_some() {
            named = jobs.first().map(label);
        }
        let ids: Vec<u64> = jobs.iter().map(|job| job.job_id).collect();
        all.retain(|id, _| ids.contains(id));
        let is_over = named.is_some() && jobs.iter().all(is_final);
        for job in jobs {
            all.entry(job.job_id).or_default().take(job, Instant::now());
        }
        let watched: Vec<&Watched> = ids.iter().filter_map(|id| all.get(id)).collect();
        let picture = || match (&named, &watched[..]) {
            (Some(_), [one]) => one.picture(),
            _ => overview(&watched),
        };
        match &mut screen {
            Some(screen) => {
                screen.show(&picture());
                if is_over || !screen.waits(LOOK).await {
                    return Ok(());
                }
            }
            // Speeds need a second look.
            None if look == 0 && !is_over && !watched.is_empty() => tokio::time::sleep(LOOK).await,
            None => {
                if json {
                    let jobs: Vec<_> = watched.iter().map(|watched| watched.json()).collect();
                    println!("{}", serde_json::to_string_pretty(&jobs)?);
                } else {
                    print!("{}", picture());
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
    fn rates_are_of_the_time_between_two_words_of_the_node() {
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
        watched.take(job(10, used(5_000, 11_000)), now);
        assert_eq!((watched.sums(), watched.speed()), ((0.5, 1 << 20, Some(90.0)), None));
        // The same word again, and one more step.
        watched.take(job(14, used(5_000, 11_000)), now + Duration::from_secs(2));
        assert_eq!((watched.ranks[&0].cpu.len(), watched.speed()), (1, Some(2.0)));
        watched.take(job(14, used(25_000, 21_000)), now + Duration::from_secs(4));
        assert_eq!((watched.ranks[&0].cpu.as_slice(), watched.speed()), (&[0.5, 2.0][..], Some(1.0)));
    }
}
