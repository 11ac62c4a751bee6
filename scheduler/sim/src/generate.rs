//! Workloads that look like published ones.
//!
//! A [`Mix`] is a table of size classes: share of the jobs, sizes, mean run time, spread, ends. The
//! figures that each mix is made to match stand at the mix and are tested; what no publication says
//! (which user, which hour, how long a save takes) is an assumption and stands there, too.

use crate::cluster::Cluster;
use crate::faults::{DAY, HOUR};
use crate::random::{exponential, normal, stream};
use crate::task::{End, Task};
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// Users; a few of them submit most jobs (Zipf).
const USERS: usize = 120;

/// Hours that people declare as the most. That they declare far more than they need, and round values,
/// is well known (Mu'alem and Feitelson, 2001); how much more is an assumption: 2 to 10 times the run
/// time, up to the next of these. Only EASY backfill looks at it.
const LIMITS_H: [u64; 9] = [1, 2, 4, 8, 12, 24, 48, 72, 168];

/// Which publication a workload resembles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mix {
    /// Research at scale, after Meta's RSC-1 (arXiv 2410.21680): 7,200 jobs a day on 16,000 GPUs of
    /// which 83 % are busy, so 44 GPU-hours each; jobs of 4,096 GPUs and more are below 1 % of the
    /// jobs and 12 % of the GPU time; no job runs longer than 7 days.
    Rsc,
    /// Development of language models, after Acme's Kalos (arXiv 2403.07648 and its trace's
    /// summary): mean 26.8 GPUs, median 1; mean run 1,260 s, median 124 s; 54 % done, 6 % cancelled,
    /// 40 % failed; jobs of 256 GPUs and more have 96 % of the GPU time.
    Acme,
    /// Many small jobs, after Philly (ATC'19; summary in Acme's trace): mean 1.93 GPUs, median 1,
    /// at most 128; mean run 18,000 s, median 874 s; 60 % done, 9 % cancelled, 31 % failed.
    Philly,
}

/// One row of a mix.
struct Class {
    /// Of all jobs.
    share: f64,
    /// GPUs of a job and the weight of each size.
    gpus: &'static [(u32, f64)],
    mean_run_s: f64,
    failed: f64,
    cancelled: f64,
    /// Spread of run times: sigma of the logarithm. exp(sigma²/2) is mean by median.
    sigma: f64,
}

impl Class {
    /// With another spread.
    const fn spread(self, sigma: f64) -> Self {
        Self { sigma, ..self }
    }
}

struct Shape {
    classes: &'static [Class],
    longest_days: f64,
}

const fn class(
    share: f64,
    gpus: &'static [(u32, f64)],
    mean_run_s: f64,
    failed: f64,
    cancelled: f64,
) -> Class {
    Class { share, gpus, mean_run_s, failed, cancelled, sigma: 2.0 }
}

const RSC: Shape = Shape {
    classes: &[
        class(0.44, &[(1, 1.0)], 10_900.0, 0.40, 0.05),
        class(0.13, &[(2, 0.5), (4, 0.5)], 10_200.0, 0.40, 0.05),
        class(0.30, &[(8, 1.0)], 10_900.0, 0.40, 0.05),
        class(0.10, &[(16, 0.5), (32, 0.3), (64, 0.2)], 10_500.0, 0.40, 0.10),
        class(0.0255, &[(128, 0.6), (256, 0.25), (512, 0.15)], 7_200.0, 0.35, 0.20),
        class(0.004, &[(1024, 0.8), (2048, 0.2)], 6_800.0, 0.30, 0.30).spread(1.2),
        class(0.0005, &[(4096, 0.9), (8192, 0.1)], 8_500.0, 0.30, 0.30).spread(1.2),
    ],
    longest_days: 7.0,
};

const ACME: Shape = Shape {
    classes: &[
        class(0.61, &[(1, 1.0)], 700.0, 0.40, 0.04).spread(1.9),
        class(0.25, &[(8, 1.0)], 800.0, 0.40, 0.04).spread(1.9),
        class(0.06, &[(16, 1.0)], 900.0, 0.40, 0.05).spread(1.9),
        class(0.04, &[(64, 1.0)], 1_500.0, 0.38, 0.10).spread(1.9),
        class(0.04, &[(256, 0.5), (512, 0.3), (1024, 0.2)], 13_000.0, 0.25, 0.55).spread(1.9),
    ],
    longest_days: 7.25,
};

const PHILLY: Shape = Shape {
    classes: &[
        class(0.845, &[(1, 1.0)], 17_000.0, 0.30, 0.08).spread(2.5),
        class(0.085, &[(2, 0.5), (4, 0.5)], 20_000.0, 0.33, 0.12).spread(2.5),
        class(0.055, &[(8, 1.0)], 25_000.0, 0.35, 0.15).spread(2.5),
        class(0.015, &[(16, 0.7), (32, 0.25), (128, 0.05)], 32_000.0, 0.38, 0.18).spread(2.5),
    ],
    longest_days: 49.0,
};

impl Mix {
    fn shape(self) -> &'static Shape {
        match self {
            Mix::Rsc => &RSC,
            Mix::Acme => &ACME,
            Mix::Philly => &PHILLY,
        }
    }
}

impl std::str::FromStr for Mix {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "rsc" => Ok(Mix::Rsc),
            "acme" => Ok(Mix::Acme),
            "philly" => Ok(Mix::Philly),
            _ => Err(format!("unknown workload {name:?}: use rsc, acme or philly")),
        }
    }
}

/// How much work comes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// GPU-time asked for, by the cluster's GPU-time: above 1 the queue grows for ever.
    pub offered: f64,
    /// Days of submissions.
    pub days: f64,
}

/// Median whose log-normal distribution, cut at `most`, has this mean.
fn median_for(mean: f64, sigma: f64, most: f64) -> f64 {
    // The mean by numerical integration over the standard normal density.
    let cut_mean = |median: f64| {
        (-600..600).fold(0.0, |sum, i| {
            let z = f64::from(i) / 100.0 + 0.005;
            let density = (-z * z / 2.0).exp() / std::f64::consts::TAU.sqrt();
            sum + (median * (sigma * z).exp()).min(most) * density * 0.01
        })
    };
    let (mut low, mut high) = (0.0, most);
    for _ in 0..60 {
        let middle = f64::midpoint(low, high);
        if cut_mean(middle) < mean { low = middle } else { high = middle }
    }
    low
}

fn pick<T>(rng: &mut impl Rng, items: &[T], weight: impl Fn(&T) -> f64) -> usize {
    let mut left = rng.random::<f64>() * items.iter().map(&weight).sum::<f64>();
    let found = items.iter().position(|item| {
        left -= weight(item);
        left < 0.0
    });
    found.unwrap_or(items.len() - 1)
}

/// People submit by day more than by night, and less at weekends: relative rate at a time.
fn rhythm(at: f64) -> f64 {
    let hour = at / HOUR as f64 % 24.0;
    let weekend = (at / DAY as f64) as u64 % 7 >= 5;
    (1.0 + 0.5 * ((hour - 9.0) / 24.0 * std::f64::consts::TAU).sin()) * if weekend { 0.7 } else { 1.12 }
}

/// Jobs for a cluster, in order of submission. Gangs larger than 7/8 of the cluster are cut to the
/// next power of two that fits.
pub fn generate(cluster: &Cluster, mix: Mix, load: Load, seed: u64) -> Vec<Task> {
    let shape = mix.shape();
    let each = cluster.machines.iter().map(|m| m.gpus).max().unwrap_or(8).max(1);
    let most_nodes = (cluster.machines.len() as u32 * 7 / 8).max(1);
    let cut = |gpus: u32| -> u32 {
        let mut gpus = gpus;
        while gpus > each && gpus.div_ceil(each) > most_nodes {
            gpus /= 2;
        }
        gpus
    };
    let longest = shape.longest_days * DAY as f64 / 1_000.0;
    let medians: Vec<f64> =
        shape.classes.iter().map(|c| median_for(c.mean_run_s, c.sigma, longest)).collect();
    let gpu_s_per_job: f64 = shape
        .classes
        .iter()
        .map(|c| c.share * c.mean_run_s * c.gpus.iter().map(|(g, w)| f64::from(cut(*g)) * w).sum::<f64>())
        .sum();
    let rng = &mut stream(seed, "jobs");
    let gap = gpu_s_per_job * 1_000.0 / (load.offered * cluster.gpus() as f64);
    let weights: Vec<f64> = (1..=USERS).map(|rank| 1.0 / rank as f64).collect();
    let (mut at, end) = (0.0, load.days * DAY as f64);
    let mut tasks = Vec::new();
    loop {
        at += exponential(rng, gap / rhythm(at));
        if at >= end {
            return tasks;
        }
        let index = pick(rng, shape.classes, |c| c.share);
        let class = &shape.classes[index];
        let gpus = cut(class.gpus[pick(rng, class.gpus, |(_, w)| *w)].0);
        let user = pick(rng, &weights, |w| *w);
        let run_s = (medians[index] * (class.sigma * normal(rng)).exp()).clamp(10.0, longest) as u64;
        tasks.push(task(rng, class, at as u64 / 1_000, user, gpus, each, run_s));
    }
}

fn task(
    rng: &mut ChaCha8Rng,
    class: &Class,
    submit_s: u64,
    user: usize,
    gpus: u32,
    each: u32,
    run_s: u64,
) -> Task {
    let nodes = gpus.div_ceil(each);
    let end = match rng.random::<f64>() {
        p if p < class.failed => End::Failed,
        p if p < class.failed + class.cancelled => End::Cancelled,
        _ => End::Done,
    };
    let wish = run_s as f64 * rng.random_range(2.0..10.0);
    let limit = LIMITS_H.iter().map(|h| h * 3_600).find(|limit| *limit as f64 >= wish);
    Task {
        submit_s,
        user: format!("u{user}"),
        nodes,
        gpus: gpus.min(each),
        run_s,
        limit_s: limit.unwrap_or(run_s + run_s / 2),
        end,
        // Gangs save every five minutes, as on Fire-Flyer 2; others every half hour.
        checkpoint_s: if nodes > 1 { 300 } else { 1_800 },
        // fs3 saves and loads in seconds; one job in fifty takes longer than it is given.
        save_s: if rng.random_bool(0.02) { 120 } else { rng.random_range(3..15) },
        load_s: rng.random_range(10..40),
        ..Task::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Seen {
        jobs: f64,
        mean_gpus: f64,
        median_gpus: u32,
        mean_run_s: f64,
        median_run_s: u64,
        gpu_hours: f64,
        done: f64,
        cancelled: f64,
        failed: f64,
        tasks: Vec<Task>,
    }

    impl Seen {
        /// Share of GPU time and of jobs of so many GPUs and more.
        fn from(&self, gpus: u32) -> (f64, f64) {
            let of = |t: &&Task| t.nodes * t.gpus >= gpus;
            let time = |t: &Task| f64::from(t.nodes * t.gpus) * t.run_s as f64 / 3_600.0;
            let large: Vec<&Task> = self.tasks.iter().filter(of).collect();
            let hours: f64 = large.iter().map(|t| time(t)).sum();
            (hours / (self.gpu_hours * self.jobs), large.len() as f64 / self.jobs)
        }
    }

    /// Several seeds together: GPU time hangs on few jobs.
    fn seen(mix: Mix, days: f64) -> Seen {
        let cluster = Cluster::uniform(2_000, 2);
        let load = Load { offered: 0.83, days };
        let tasks: Vec<Task> = (0..4).flat_map(|seed| generate(&cluster, mix, load, seed)).collect();
        let n = tasks.len() as f64;
        let mean = |of: &dyn Fn(&Task) -> f64| tasks.iter().map(of).sum::<f64>() / n;
        let mut runs: Vec<u64> = tasks.iter().map(|t| t.run_s).collect();
        let mut sizes: Vec<u32> = tasks.iter().map(|t| t.nodes * t.gpus).collect();
        runs.sort_unstable();
        sizes.sort_unstable();
        let ends = |end| mean(&|t| f64::from(u8::from(t.end == end)));
        Seen {
            jobs: n,
            mean_gpus: mean(&|t| f64::from(t.nodes * t.gpus)),
            median_gpus: sizes[sizes.len() / 2],
            mean_run_s: mean(&|t| t.run_s as f64),
            median_run_s: runs[runs.len() / 2],
            gpu_hours: mean(&|t| f64::from(t.nodes * t.gpus) * t.run_s as f64 / 3_600.0),
            done: ends(End::Done),
            cancelled: ends(End::Cancelled),
            failed: ends(End::Failed),
            tasks,
        }
    }

    #[track_caller]
    fn near(what: &str, is: f64, published: f64, part: f64) {
        println!("{what}: {is:.4}, published {published}");
        assert!((is / published - 1.0).abs() <= part, "{what} is {is}, published is {published}");
    }

    #[test]
    fn rsc_is_like_the_publication() {
        let s = seen(Mix::Rsc, 30.0);
        near("jobs a day on 2,000 nodes", s.jobs / 4.0 / 30.0, 7_200.0, 0.05);
        near("GPU-hours of a job", s.gpu_hours, 44.3, 0.1);
        let (time, jobs) = s.from(4_096);
        near("share of 4k-GPU jobs in GPU time", time, 0.12, 0.25);
        assert!(jobs < 0.01, "4k-GPU jobs are {jobs} of the jobs");
        assert!(s.tasks.iter().all(|t| t.run_s <= 7 * 86_400));
        assert!(s.tasks.iter().any(|t| t.nodes == 1_024), "gangs go up to 1,024 nodes");
        let long = s.tasks.iter().filter(|t| t.run_s > 86_400).count() as f64 / s.jobs;
        assert!(long < 0.05, "{long} of the jobs run for more than a day");
    }

    #[test]
    fn acme_is_like_the_publication() {
        let s = seen(Mix::Acme, 10.0);
        near("GPUs of a job", s.mean_gpus, 26.77, 0.1);
        assert_eq!(s.median_gpus, 1);
        near("run time", s.mean_run_s, 1_260.0, 0.1);
        near("median run time", s.median_run_s as f64, 124.0, 0.15);
        near("done", s.done, 0.541, 0.05);
        near("cancelled", s.cancelled, 0.062, 0.1);
        near("failed", s.failed, 0.397, 0.05);
        near("share of 256 GPUs and more in GPU time", s.from(256).0, 0.96, 0.03);
    }

    #[test]
    fn philly_is_like_the_publication() {
        let s = seen(Mix::Philly, 5.0);
        near("GPUs of a job", s.mean_gpus, 1.928, 0.05);
        assert_eq!(s.median_gpus, 1);
        assert_eq!(s.tasks.iter().map(|t| t.nodes * t.gpus).max(), Some(128));
        near("run time", s.mean_run_s, 18_006.0, 0.1);
        near("median run time", s.median_run_s as f64, 874.0, 0.15);
        near("done", s.done, 0.604, 0.05);
        near("cancelled", s.cancelled, 0.09, 0.05);
        near("failed", s.failed, 0.305, 0.05);
    }
}
