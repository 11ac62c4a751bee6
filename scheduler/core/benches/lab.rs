//! What sharing gains in a small lab: `cargo bench -p scheduler-core --bench lab`.
//!
//! Six nodes have four GPUs each, of three models. The same jobs run under the default policy in three ways: as release
//! 0.5.0 placed them, with shared nodes, and with notebooks that also ask for a quarter of a GPU. No job is suspendable.

use firefly_types::{JobId, Nanos, NodeId};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use scheduler_core::*;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

const JOBS: usize = 5_000;
const SEEDS: u64 = 5;
const MEAN_RUN_S: f64 = 3_600.0;
/// The percentage, nodes and GPUs on each node of each kind of job. The first are the notebooks, and the last the gangs.
const KINDS: [(u32, u32, u32); 5] = [(20, 1, 1), (50, 1, 1), (10, 1, 2), (15, 2, 1), (5, 2, 4)];
const TARGETS: (f64, f64) = (0.5, 1.2);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Sharing {
    /// Every multi-node job takes whole nodes, of any model.
    None,
    Nodes,
    NodesAndGpus,
}

/// Each job's time of submission, its specification, and its run time.
fn workload(seed: u64, load: f64, sharing: Sharing) -> Vec<(Nanos, JobSpec, Duration)> {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let held =
        |(percent, nodes, gpus): &(u32, u32, u32)| percent * if *nodes > 1 { nodes * 4 } else { *gpus };
    let mean_gap_s = MEAN_RUN_S * f64::from(KINDS.iter().map(held).sum::<u32>()) / 100.0 / 24.0 / load;
    let kinds =
        Vec::from_iter(KINDS.iter().enumerate().flat_map(|(index, kind)| vec![index; kind.0 as usize]));
    let mut at = Nanos(100_000_000_000);
    let job = |_| {
        let mut exponential =
            |mean: f64| Duration::from_secs_f64(1.0 - mean * (1.0 - rng.random::<f64>()).ln());
        at = at.after(exponential(mean_gap_s));
        let run = exponential(MEAN_RUN_S);
        let kind = kinds[rng.random_range(0..kinds.len())];
        let (_, nodes, gpus) = KINDS[kind];
        let is_fraction = kind == 0 && sharing == Sharing::NodesAndGpus;
        let spec = JobSpec {
            command: vec!["train".into()],
            user: format!("user{}", rng.random_range(0..12)),
            nodes,
            ranks_per_node: 1,
            gpus_per_node: if is_fraction { 0 } else { gpus },
            gpu_share: if is_fraction { WHOLE_GPU / 4 } else { 0 },
            is_shared: sharing != Sharing::None,
            hardware: Hardware { is_mixed: sharing == Sharing::None, ..Hardware::default() },
            time_limit_ms: run.mul_f64(rng.random_range(1.5..4.0)).as_millis() as u64,
            ..JobSpec::default()
        };
        (at, spec, run)
    };
    (0..JOBS).map(job).collect()
}

/// The waits in seconds of all jobs, and those of the gangs of whole nodes.
fn waits(jobs: &[(Nanos, JobSpec, Duration)]) -> (Vec<f64>, Vec<f64>) {
    let mut core = Core::new(Policy { silent_after_ms: 0, max_finished_jobs: 10, ..Policy::default() });
    let hello = |node: u32| {
        let gpu_type = ["H100", "A100", "L4"][node as usize % 3].into();
        let info = NodeInfo { slots: 32, cores: 32, gpus: 4, gpu_type, ..NodeInfo::default() };
        Event::Hello { node: NodeId(node), info, inventory: Vec::new() }
    };
    let report = |node, key, state, more| Event::Rank {
        node,
        report: RankReport { key, state, pid: 1, master_port: 1, ports: Vec::new() },
        more,
    };
    let (mut events, mut ends) = (VecDeque::from_iter((1..=6).map(hello)), BTreeSet::new());
    let (mut now, mut submitted, mut all, mut gangs) = (Nanos(1), 0, Vec::new(), Vec::new());
    while all.len() < jobs.len() {
        while let Some(event) = events.pop_front() {
            for decision in core.step(event, Now { mono: now, unix_ms: 1 + now.0 / 1_000_000 }) {
                let Decision::Order { node, order } = decision else { continue };
                let key @ RankKey { job: JobId(id), .. } = order.key();
                let (at, spec, run) = &jobs[id as usize - 1];
                match order {
                    Order::Prepare { .. } => events.push_back(report(node, key, Reported::Prepared, false)),
                    Order::Start { .. } => _ = ends.insert((now.after(*run), key, node)),
                    _ => {}
                }
                if matches!(order, Order::Start { .. }) && key.rank.0 == 0 {
                    all.push(now.since(*at).as_secs_f64());
                    gangs.extend(all.last().filter(|_| spec.gpus_per_node == 4));
                }
            }
        }
        let (arrival, end) = (jobs.get(submitted).map(|job| job.0), ends.first().map(|end| end.0));
        now = [arrival, end, core.next_deadline()].into_iter().flatten().min().unwrap_or(now).max(now);
        if arrival == Some(now) {
            events.push_back(Event::Submit { spec: jobs[submitted].1.clone(), key: String::new() });
            submitted += 1;
        }
        while let Some((_, key, node)) = ends.first().copied().filter(|end| end.0 <= now) {
            ends.pop_first();
            events.push_back(report(
                node,
                key,
                Reported::Exited(Exit { code: Some(0), ..Exit::default() }),
                true,
            ));
        }
        events.push_back(Event::Tick);
    }
    (all, gangs)
}

fn main() {
    println!("targets: mean wait {} and the gangs' p99 {} of those without sharing", TARGETS.0, TARGETS.1);
    println!("load  sharing        mean wait    ratio    gangs' p99    ratio");
    for load in [0.5, 0.7, 0.85] {
        let mut first = None;
        for sharing in [Sharing::None, Sharing::Nodes, Sharing::NodesAndGpus] {
            let runs = (0..SEEDS).map(|seed| waits(&workload(seed, load, sharing)));
            let (all, gangs): (Vec<_>, Vec<_>) = runs.unzip();
            let (all, mut gangs) = (all.concat(), gangs.concat());
            gangs.sort_by(f64::total_cmp);
            let (mean, tail) = (all.iter().sum::<f64>() / all.len() as f64, gangs[gangs.len() * 99 / 100]);
            let (base_mean, base_tail) = *first.get_or_insert((mean, tail));
            let name = format!("{sharing:?}");
            println!(
                "{load:<5} {name:<14} {mean:>7.0} s {:>8.2} {tail:>11.0} s {:>8.2}",
                mean / base_mean,
                tail / base_tail
            );
        }
    }
}
