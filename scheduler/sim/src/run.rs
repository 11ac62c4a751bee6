//! Running policies side by side.

use crate::cluster::Cluster;
use crate::faults::{DAY, FaultRate, HOUR, incidents};
use crate::policies::{Named, site};
use crate::report::{PolicyReport, Report, Speed, of_world};
use crate::task::Task;
use crate::world::World;
use scheduler_core::Policy;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

/// What to simulate.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The machine room.
    pub cluster: Cluster,
    /// Jobs in order of submission.
    pub tasks: Vec<Task>,
    /// How often nodes break.
    pub faults: FaultRate,
    /// The site's own policy: quotas, teams, standbys, times. [`Named`] policies change its rules.
    pub site: Policy,
    /// For faults and launch times.
    pub seed: u64,
    /// Days before the measured window.
    pub warm_up_days: f64,
    /// Days that are measured.
    pub window_days: f64,
    /// What people should know about the workload.
    pub about: Vec<(String, String)>,
}

/// The simulator's books do not balance: a bug in it, or in the core.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the simulation of {policy:?} is inconsistent: {what}; this is a bug, please report it \
     with the command line"
)]
pub struct Broken {
    /// Which policy's run.
    pub policy: Named,
    /// What is wrong.
    pub what: String,
}

impl Plan {
    fn end(&self) -> u64 {
        ((self.warm_up_days + self.window_days) * DAY as f64) as u64
    }

    /// Describes the jobs that are submitted before, in and after the window. Fails if it has none, or if jobs
    /// would wait forever for nodes without a group, because the results would mean nothing.
    pub fn measured_jobs(&self) -> Result<String, String> {
        if self.tasks.iter().any(|task| task.group.is_empty())
            && self.cluster.machines.iter().all(|machine| !machine.group.is_empty())
        {
            return Err(
                "cannot place the jobs that have no group, because every node has one: give each job a \
                        `group`, or remove that column from the nodes"
                    .into(),
            );
        }
        let before = |ms: u64| self.tasks.partition_point(|task| task.submit_s.saturating_mul(1_000) < ms);
        let (early, until_end) = (before((self.warm_up_days * DAY as f64) as u64), before(self.end()));
        let (measured, late) = (until_end - early, self.tasks.len() - until_end);
        if measured > 0 {
            return Ok(format!("{measured}, without {early} in the warm-up and {late} after the window"));
        }
        let advice = match (early, late) {
            (0, 0) => "the workload is empty; raise --load or --window",
            (0, _) => "all come after it; count submit_s from the start of the trace, or lengthen --window",
            _ => "shorten --warm-up, for example to 0, or lengthen --window",
        };
        let (from, to) = (self.warm_up_days, self.warm_up_days + self.window_days);
        Err(format!(
            "cannot measure the policies: no job is submitted in the window from day {from:.2} to day {to:.2}: {advice}"
        ))
    }
}

/// Who looks on.
#[derive(Clone, Copy)]
pub struct Watch<'a> {
    /// Called after each simulated hour of each policy.
    pub hour: &'a (dyn Fn() + Sync),
    /// Once it is set, runs end after the hour under way and report how far they came.
    pub stop: &'a AtomicBool,
}

/// Simulates one policy.
pub fn simulate(plan: &Plan, policy: Named, watch: Watch<'_>) -> Result<PolicyReport, Broken> {
    let started = Instant::now();
    let (from, end) = ((plan.warm_up_days * DAY as f64) as u64, plan.end());
    let faults = incidents(&plan.cluster, plan.faults, end, plan.seed);
    let rules = policy.on(&site(plan.site.clone(), &plan.cluster));
    let mut world = World::new(&plan.cluster, &plan.tasks, &faults, rules, plan.seed, (from, end));
    let mut hour = 0;
    while world.now < end && !watch.stop.load(Ordering::Relaxed) {
        hour += 1;
        world.run((hour * HOUR).min(end));
        (watch.hour)();
    }
    world.close().map_err(|what| Broken { policy, what })?;
    let mut report = of_world(&world, policy, &plan.tasks, from);
    let wall_s = started.elapsed().as_secs_f64();
    report.speed = Some(Speed { wall_s, decisions_per_s: report.decisions as f64 / wall_s.max(1e-9) });
    Ok(report)
}

/// Simulates policies, at most `threads` at a time. Those that had not begun when it was stopped are
/// left out.
pub fn compare(plan: &Plan, policies: &[Named], threads: usize, watch: Watch<'_>) -> Result<Report, Broken> {
    let next = AtomicUsize::new(0);
    let mut done: Vec<(usize, Result<PolicyReport, Broken>)> = std::thread::scope(|scope| {
        let work = || {
            let mut mine = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(policy) = policies.get(index).filter(|_| !watch.stop.load(Ordering::Relaxed)) else {
                    return mine;
                };
                mine.push((index, simulate(plan, *policy, watch)));
            }
        };
        let workers: Vec<_> =
            (0..threads.clamp(1, policies.len().max(1))).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|w| w.join().unwrap_or_else(|e| std::panic::resume_unwind(e))).collect()
    });
    done.sort_by_key(|(index, _)| *index);
    Ok(Report {
        about: plan.about.clone(),
        nodes: plan.cluster.machines.len(),
        gpus: plan.cluster.gpus(),
        warm_up_days: plan.warm_up_days,
        window_days: plan.window_days,
        policies: done.into_iter().map(|(_, report)| report).collect::<Result<_, _>>()?,
    })
}
