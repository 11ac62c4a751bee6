//! The CPU time that the reports of 10,000 ranks cost: decoding them, and diagnosing their jobs.
//!
//! ```text
//! cargo bench -p scheduler-diagnosis --bench diagnosis_load
//! ```
//!
//! Each node has 8 ranks, and reports every 3 s. One rank of each job is slow. Only the scheduler's work is timed,
//! without gRPC and TLS.

use firefly_proto::scheduler::{Activities, RankActivity, StepSamples, Trainer};
use prost::Message;
use scheduler_diagnosis::{Diagnosis, Now, Settings};
use std::time::Duration;

const RANKS: u32 = 10_000;
const RANKS_PER_NODE: u32 = 8;
const INTERVAL_SECONDS: u64 = 3;
const SECONDS: u64 = 90;

/// Unlike the wall clock, this does not grow with the machine's load.
fn cpu_time() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").expect("scheduler statistics");
    Duration::from_nanos(statistics.split(' ').next().and_then(|ns| ns.parse().ok()).expect("a number"))
}

fn activity(index: u32, job_ranks: u32, second: u64, step_ms: u64) -> RankActivity {
    let (rank, uptime_ms) = (index % job_ranks, second * 1_000);
    let (first, last) = ((uptime_ms - INTERVAL_SECONDS * 1_000) / step_ms + 1, uptime_ms / step_ms);
    let list = |us: u64| (first..=last).map(|step| us + (step * 31 + u64::from(index)) % 200).collect();
    let samples = StepSamples {
        first,
        total_us: list(step_ms * 1_000),
        wait_us: list(step_ms * if rank == 1 { 50 } else { 250 }),
        data_us: list(step_ms * 20),
        gc_us: list(0),
        other_us: list(0),
        run_queue_us: list(0),
        cpu_us: list(step_ms * 700),
    };
    let trainer = Trainer {
        pid: 1_000 + index,
        process_rank: rank,
        world_size: job_ranks,
        steps: last,
        last_step_at_ms: last * step_ms,
        last_progress_at_ms: uptime_ms,
        workload: u64::MAX / 3,
        cpu_ms: Some(uptime_ms),
        samples: Some(samples),
        ..Trainer::default()
    };
    RankActivity {
        job_id: (index / job_ranks).into(),
        epoch: 1,
        rank,
        uptime_ms,
        cpu_ms: uptime_ms,
        io_bytes: uptime_ms << 16,
        gpu_percent: Some(95),
        trainers: vec![trainer],
        ..RankActivity::default()
    }
}

/// The share of one core, and the number of incidents.
fn measure(job_ranks: u32, step_ms: u64) -> (f64, usize) {
    let mut jobs = vec![Diagnosis::default(); (RANKS / job_ranks) as usize];
    jobs.iter_mut().for_each(|job| job.begin(1, (0..job_ranks).map(|rank| rank / RANKS_PER_NODE)));
    let settings = Settings { idle_gpus_timeout_ms: 1_800_000, ..Settings::default() };
    let mut spent = Duration::ZERO;
    for second in INTERVAL_SECONDS..INTERVAL_SECONDS + SECONDS {
        let due = (0..RANKS / RANKS_PER_NODE)
            .filter(|node| (u64::from(*node) + second).is_multiple_of(INTERVAL_SECONDS));
        let encode = |node: u32| {
            let ranks = node * RANKS_PER_NODE..(node + 1) * RANKS_PER_NODE;
            Activities { ranks: ranks.map(|index| activity(index, job_ranks, second, step_ms)).collect() }
                .encode_to_vec()
        };
        let messages: Vec<Vec<u8>> = due.map(encode).collect();
        let (now, began) =
            (Now { mono_ms: second.cast_signed() * 1_000, unix_ms: second * 1_000 }, cpu_time());
        for message in &messages {
            for report in Activities::decode(&message[..]).expect("a valid message").ranks {
                jobs[report.job_id as usize].report(&report, now);
            }
        }
        jobs.iter_mut().for_each(|job| drop(job.tick(&settings, now)));
        spent += cpu_time() - began;
    }
    (spent.as_secs_f64() / SECONDS as f64, jobs.iter().map(|job| job.record().incidents.len()).sum())
}

fn main() {
    println!(
        "| Ranks per job | Step, ms | Share of one core | Stragglers found |\n| --- | --- | --- | --- |"
    );
    for (job_ranks, step_ms) in [(5_000, 1_000), (5_000, 100), (5_000, 25), (8, 100), (1, 100)] {
        let (share, incidents) = measure(job_ranks, step_ms);
        println!("| {job_ranks} | {step_ms} | {:.1} % | {incidents} |", share * 100.0);
    }
}
