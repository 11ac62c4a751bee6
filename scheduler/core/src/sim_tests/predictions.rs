//! Forecasts against the starts that follow when nothing new arrives.
//!
//! Each seed fills a small site with the jobs of three users, who then rank some of them. The nodes
//! here are independent of the forecast's: they obey orders, and report each rank by itself.

use crate::policy_tests::{bench, quota};
use crate::state::Planted;
use crate::unit_tests::{Bench, exit, spec};
use crate::*;
use firefly_types::{JobId, Nanos, NodeId};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

const USERS: [&str; 3] = ["ann", "bob", "eve"];

#[derive(Clone, Copy, PartialEq)]
enum Workload {
    /// Jobs of any size and kind, which run until their time limits.
    Mixed,
    /// Jobs of one size that are not suspendable. They end at random, long before any limit that they have.
    Uniform,
}

struct Site {
    bench: Bench,
    rng: ChaCha8Rng,
    workload: Workload,
    inbox: VecDeque<(NodeId, Order)>,
    /// The running ranks, with their nodes and ends.
    ranks: BTreeMap<RankKey, (NodeId, Nanos)>,
    /// Every start of an attempt, with its time.
    starts: Vec<(JobId, u64)>,
}

impl Site {
    fn new(seed: u64, workload: Workload, planted: Option<Planted>) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        // Fair share depends on the real run times, which no forecast knows.
        let is_possible = |preset: &Preset| workload == Workload::Mixed || *preset != Preset::EasyFairShare;
        let presets = Vec::from_iter(Preset::ALL.into_iter().chain([Preset::Default]).filter(is_possible));
        let mut policy = Policy { preset: presets.choose(&mut rng).copied(), ..Policy::default() };
        if workload == Workload::Mixed && rng.random_ratio(1, 3) {
            (policy.quotas, policy.overdue_after_ms) = (vec![quota("eve", 3)], 2 * HOUR_MS);
        }
        let nodes = rng.random_range(3..=6);
        let mut bench = bench(nodes, policy);
        bench.core.planted = planted;
        if workload == Workload::Mixed && seed.is_multiple_of(2) {
            for node in (1..=nodes).map(NodeId) {
                let known = bench.core.node(node).unwrap().record.info.clone();
                let info = NodeInfo { gpu_type: ["L4", "H100"][node.0 as usize % 2].into(), ..known };
                bench.step(Event::Hello { node, info, inventory: Vec::new() });
            }
            // From now on, a gang that is too large for each model is refused.
            bench.wait(600);
        }
        Self { bench, rng, workload, inbox: VecDeque::new(), ranks: BTreeMap::new(), starts: Vec::new() }
    }

    fn step(&mut self, event: Event) {
        for decision in self.bench.core.step(event, self.bench.now) {
            let Decision::Order { node, order } = decision else { continue };
            if matches!(order, Order::Prepare { key, .. } if key.rank.0 == 0) {
                self.starts.push((order.key().job, self.bench.now.unix_ms));
            }
            self.inbox.push_back((node, order));
        }
    }

    fn report(&mut self, node: NodeId, key: RankKey, state: Reported, more: bool) {
        self.step(Event::Rank {
            node,
            report: RankReport { key, state, pid: 1, master_port: 20_000, ports: Vec::new() },
            more,
        });
    }

    /// Carries out all orders, and those that follow from them.
    fn obey(&mut self) {
        while let Some((node, order)) = self.inbox.pop_front() {
            let key = order.key();
            let more = self.inbox.front().is_some_and(|(_, next)| next.key().job == key.job);
            match order {
                Order::Prepare { .. } => self.report(node, key, Reported::Prepared, more),
                Order::Start { .. } => {
                    let left = self.bench.core.job(key.job).unwrap().unused_limit_ms();
                    let ms = match self.workload {
                        Workload::Mixed => left.saturating_sub(1),
                        Workload::Uniform => {
                            ChaCha8Rng::seed_from_u64(key.job.0).random_range(50_000..300_000)
                        }
                    };
                    self.ranks.insert(key, (node, self.bench.now.mono.after(Duration::from_millis(ms))));
                }
                Order::Suspend { .. } | Order::Stop { .. } => {
                    self.ranks.remove(&key);
                    self.report(node, key, exit(85), more);
                }
                Order::Forget { .. } => {}
            }
        }
    }

    /// Lets time pass until `until`, or until no rank runs.
    fn run(&mut self, until: Nanos) {
        self.obey();
        while let Some((end, job)) = self.ranks.iter().map(|(key, (_, end))| (*end, key.job)).min() {
            let next = self.bench.core.next_deadline().map_or(end, |deadline| deadline.min(end)).min(until);
            let passed = next.since(self.bench.now.mono);
            self.bench.now.mono = self.bench.now.mono.after(passed);
            self.bench.now.unix_ms += u64::try_from(passed.as_millis()).unwrap();
            let ended = Vec::from_iter(self.ranks.extract_if(.., |key, _| key.job == job && next == end));
            for (key, (node, _)) in ended {
                self.report(node, key, exit(0), true);
            }
            self.step(Event::Tick);
            self.obey();
            if next == until {
                return;
            }
        }
    }

    fn submit(&mut self, size: u32) {
        let rng = &mut self.rng;
        let mut spec = JobSpec {
            user: USERS.choose(rng).copied().unwrap().into(),
            user_rank: *[0, 0, 0, -1, 1].choose(rng).unwrap(),
            time_limit_ms: rng.random_range(HOUR_MS / 4..2 * HOUR_MS),
            ..spec(size, 4, 0, 0)
        };
        match self.workload {
            Workload::Uniform => spec.time_limit_ms *= rng.random_range(0..2),
            Workload::Mixed => {
                (spec.nodes, spec.ranks_per_node) = (rng.random_range(1..=3), rng.random_range(1..=4));
                (spec.gpus_per_node, spec.hardware.is_mixed) =
                    (rng.random_range(0..=2), rng.random_ratio(1, 4));
                (spec.suspendable, spec.priority) = (rng.random_bool(0.5), rng.random_ratio(1, 5).into());
                (spec.array, spec.array_parallel) = if rng.random_ratio(1, 6) { (3, 2) } else { (0, 0) };
                let last = self.bench.core.jobs().next_back().filter(|_| rng.random_ratio(1, 8));
                spec.after.extend(last.map(|job| Dependency::on(job.array_or_id(), After::Success)));
            }
        }
        self.step(Event::Submit { spec, key: String::new() });
    }

    fn queued(&self) -> Vec<&Job> {
        self.bench.core.jobs().filter(|job| self.bench.core.is_queued(job.id)).collect()
    }

    /// Submits and ranks jobs while earlier ones run.
    fn fill(&mut self) {
        let size = self.rng.random_range(1..=2);
        for _ in 0..25 {
            self.submit(size);
            let queued = Vec::from_iter(self.queued().iter().map(|job| job.id));
            if let Some(&job) = queued.choose(&mut self.rng).filter(|_| self.rng.random_ratio(1, 3)) {
                let rank = self.rng.random_range(-3..3);
                self.step(Event::SetUserRank { job, rank });
            }
            let pause = if self.workload == Workload::Mixed { 600_000 } else { 10_000 };
            let pause = Duration::from_millis(self.rng.random_range(1..pause));
            self.run(self.bench.now.mono.after(pause));
            self.bench.core.check().unwrap();
        }
    }

    /// The first starts of the pending jobs from now on.
    fn following_starts(&mut self) -> Vec<(JobId, u64)> {
        let pending = self.bench.core.jobs().filter(|job| job.state == JobState::Pending);
        let mut pending = Vec::from_iter(pending.map(|job| job.id));
        self.starts.clear();
        self.run(Nanos(u64::MAX));
        let is_first = |(job, _): &(JobId, u64)| pending.extract_if(.., |id| id == job).count() > 0;
        self.starts.drain(..).filter(is_first).collect()
    }
}

type Predictor = fn(&Core, Now) -> Forecast;

fn dry_run(core: &Core, now: Now) -> Forecast {
    core.dry_run(now).forecast().result
}

/// Checks the predicted order. Returns the number of predicted starts.
fn check_prediction(seed: u64, workload: Workload, predict: Predictor) -> Result<usize, String> {
    let mut site = Site::new(seed, workload, None);
    site.fill();
    let forecast = predict(&site.bench.core, site.bench.now);
    let predicted = site.bench.core.queue_order("", &forecast, site.bench.now);
    let starts = site.following_starts();
    let started = Vec::from_iter(starts.iter().map(|(job, _)| *job));
    if predicted != started {
        return Err(format!("seed {seed} predicted {predicted:?}, but they started as {started:?}"));
    }
    let is_wrong =
        |(job, at): &&(JobId, u64)| forecast.get(job).is_some_and(|start| start.unix_ms != Some(*at));
    match starts.iter().find(is_wrong).filter(|_| workload == Workload::Mixed) {
        Some((job, at)) => Err(format!("seed {seed} started {job} at {at}, not as in {:?}", forecast[job])),
        None => Ok(starts.len()),
    }
}

/// Checks that each user's jobs start by rank and age, in the turns that the user has without ranks.
fn check_own_order(seed: u64, planted: Option<Planted>) -> Result<(), String> {
    let mut site = Site::new(seed, Workload::Uniform, planted);
    site.fill();
    let jobs: BTreeMap<JobId, Job> = site.queued().into_iter().map(|job| (job.id, job.clone())).collect();
    let mut turns = Vec::from_iter(jobs.values());
    turns.sort_by_key(|job| job.seniority());
    let mut by_rank = Vec::from_iter(jobs.values());
    by_rank.sort_by_key(|job| (job.spec.user_rank, job.id));
    let next_of_user = |turn: &&Job| by_rank.extract_if(.., |job| job.spec.user == turn.spec.user).next();
    let expected = Vec::from_iter(turns.iter().filter_map(next_of_user).map(|job| job.id));
    let started = Vec::from_iter(site.following_starts().into_iter().map(|(job, _)| job));
    if started == expected { Ok(()) } else { Err(format!("seed {seed}: {started:?}, not {expected:?}")) }
}

/// Checks that all jobs complete, and that no attempt of a gang had two GPU models against its wish.
fn check_gpu_models(seed: u64, planted: Option<Planted>) -> Result<(), String> {
    let mut site = Site::new(seed, Workload::Mixed, planted);
    site.fill();
    site.run(Nanos(u64::MAX));
    let core = &site.bench.core;
    let is_mixed = |attempt: &Attempt| {
        let models = attempt.seats.iter().map(|seat| &core.node(seat.node).unwrap().record.info.gpu_type);
        BTreeSet::from_iter(models).len() > 1
    };
    let is_wrong = |job: &&Job| {
        !job.state.is_final()
            || (job.spec.gpus_per_node > 0
                && !job.spec.hardware.is_mixed
                && job.attempts.iter().any(is_mixed))
    };
    core.jobs()
        .find(is_wrong)
        .map_or(Ok(()), |job| Err(format!("seed {seed}: {} is {:?}", job.id, job.state)))
}

#[test]
fn gangs_get_one_gpu_model_through_preemption_and_backfill() {
    super::seeds()
        .filter(|seed| seed.is_multiple_of(2))
        .try_for_each(|seed| check_gpu_models(seed, None))
        .unwrap();
    assert!((0..20).any(|seed| check_gpu_models(seed, Some(Planted::GpuModelsMixed)).is_err()));
}

#[test]
fn jobs_start_as_predicted() {
    for workload in [Workload::Mixed, Workload::Uniform] {
        let starts: Result<usize, _> =
            super::seeds().map(|seed| check_prediction(seed, workload, dry_run)).sum();
        assert!(starts.unwrap() > 5 * super::seeds().count());
    }
}

#[test]
fn jobs_start_in_their_users_own_order() {
    super::seeds().try_for_each(|seed| check_own_order(seed, None)).unwrap();
}

#[test]
fn the_checks_find_a_second_order_and_ignored_ranks() {
    // Without a forecast, the queue is sorted by the policy's rules as they apply now.
    let by_rules: Predictor = |_, _| Forecast::new();
    for workload in [Workload::Mixed, Workload::Uniform] {
        assert!((0..20).any(|seed| check_prediction(seed, workload, by_rules).is_err()));
    }
    for bug in [Planted::UserRankIgnored, Planted::TurnNotExchanged] {
        assert!((0..20).any(|seed| check_own_order(seed, Some(bug)).is_err()), "{bug:?} went unnoticed");
    }
}
