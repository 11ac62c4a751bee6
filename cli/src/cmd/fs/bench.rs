//! `ff fs bench`: throughput and latency of I/O on a large file, on any file system. With `--cluster`, of fs3 as a
//! whole.

mod cluster;
mod jobs;
mod report;

use super::print;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_doctor::bench::Sample;
use firefly_doctor::bench::directory::{SEQUENTIAL_BYTES, measure_large_file};
use firefly_types::ByteSize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Arguments of `ff fs bench`.
#[derive(clap::Args, Clone, Debug)]
pub struct BenchArgs {
    /// Directory to benchmark, on any file system. The test file is removed afterwards
    #[arg(required_unless_present_any = ["cluster", "worker"], conflicts_with_all = ["cluster", "worker"])]
    pub dir: Option<PathBuf>,
    /// Compare with another directory, such as one on a local disk. The runs are interleaved
    #[arg(long, value_name = "DIR", conflicts_with = "cluster")]
    pub baseline: Option<PathBuf>,
    /// Size of the test file. With --cluster, the limit for each disk and each client, by default 4GiB
    #[arg(long, default_value = "256MiB", default_value_if("cluster", "true", "4GiB"))]
    pub size: ByteSize,
    /// Duration of each random I/O phase. With --cluster, of every phase, at most 30
    #[arg(long, default_value_t = 3, value_parser = parse_seconds)]
    pub seconds: u32,
    #[command(flatten)]
    pub cluster: cluster::ClusterArgs,
}

fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (1..=3600).contains(seconds));
    seconds.ok_or("a phase lasts a whole number of seconds, from 1 to 3600, or to 30 with --cluster")
}

pub(super) async fn bench(args: &BenchArgs, global: &Global) -> Result<()> {
    if args.size.0 < SEQUENTIAL_BYTES as u64 {
        bail!(
            "--size {} is too small to measure: use at least {}",
            args.size,
            ByteSize(SEQUENTIAL_BYTES as u64)
        );
    }
    let duration = Duration::from_secs(args.seconds.into());
    let Some(dir) = &args.dir else { return cluster::run(&args.cluster, args.size, duration, global).await };
    let dirs: Vec<&Path> = [dir.as_path()].into_iter().chain(args.baseline.as_deref()).collect();
    let results = measure_large_file(&dirs, args.size.0, duration)?;
    let ratio = |all: &[Sample]| Some(all[0].bytes_per_second / all.get(1)?.bytes_per_second.max(1e-9));
    if global.json {
        let phases = results
            .iter()
            .map(|(phase, all)| json!({ "phase": phase, "here": all[0], "beside": all.get(1), "ratio": ratio(all) }));
        let phases: Vec<Value> = phases.collect();
        return print(
            &json!({ "dir": dir, "beside": args.baseline, "bytes": args.size.0, "phases": phases }),
        );
    }
    let mut columns = vec!["PHASE", "BYTES/S", "IOPS", "MEDIAN", "P99"];
    columns.extend(args.baseline.is_some().then_some("VS BASELINE"));
    let mut out = table(&columns);
    for (phase, all) in results {
        let row = [
            phase.to_owned(),
            ByteSize(all[0].bytes_per_second as u64).to_string(),
            format!("{:.0}", all[0].accesses_per_second()),
            format!("{:.2} ms", all[0].median_ms),
            format!("{:.2} ms", all[0].p99_ms),
        ];
        out.add_row(row.into_iter().chain(ratio(&all).map(|ratio| format!("{ratio:.2}"))));
    }
    println!("{out}");
    Ok(())
}
