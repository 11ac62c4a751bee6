//! `ff fs bench`: throughput and latency of I/O on a large file, on any file system. With `--cluster`, of fs3 as a
//! whole.

mod cluster;
mod jobs;
mod report;

use super::print;
use super::threads::join;
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::ByteSize;
use rustix::fs::{Advice, fadvise};
use serde_json::{Value, json};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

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

const PAGE: usize = 4096;
const SEQUENTIAL_BYTES: usize = 1 << 20;
/// Threads in the random I/O phases.
const RANDOM_THREADS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Write,
    Read,
    RandomRead,
    RandomWrite,
}

impl Phase {
    const ALL: [Self; 4] = [Self::Write, Self::Read, Self::RandomRead, Self::RandomWrite];

    fn name(self) -> &'static str {
        match self {
            Self::Write => "write, then fsync",
            Self::Read => "read",
            Self::RandomRead => "random read, 4 KiB, 32 at once",
            Self::RandomWrite => "random write, 4 KiB, 32 at once, durable",
        }
    }

    fn run(self, file: &Path, args: &BenchArgs) -> Result<Measurement> {
        let blocks = args.size.0 / PAGE as u64;
        match self {
            Self::Write => write(file, args.size.0),
            Self::Read => read(file),
            Self::RandomRead => {
                random(file, args, |file, buffer, nth| file.read_exact_at(buffer, random_offset(nth, blocks)))
            }
            Self::RandomWrite => {
                random(file, args, |file, buffer, nth| file.write_all_at(buffer, random_offset(nth, blocks)))
            }
        }
    }
}

/// Offset of access `nth`. The golden-ratio sequence is uniform, and visits most blocks before it repeats
/// one.
fn random_offset(nth: u64, blocks: u64) -> u64 {
    let golden = (u128::from(nth.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(blocks)) >> 64;
    golden as u64 * PAGE as u64
}

#[derive(Clone, Debug, Default)]
struct Measurement {
    bytes: u64,
    seconds: f64,
    /// Latency of each access, sorted.
    latencies: Vec<Duration>,
}

impl Measurement {
    fn bytes_per_second(&self) -> f64 {
        self.bytes as f64 / self.seconds.max(1e-9)
    }

    /// The latency at quantile `q`, in milliseconds.
    fn quantile_ms(&self, q: f64) -> f64 {
        let last = self.latencies.len().saturating_sub(1);
        let at = (self.latencies.len() as f64 * q) as usize;
        self.latencies.get(at.min(last)).map_or(0.0, |latencies| latencies.as_secs_f64() * 1e3)
    }
}

/// Runs `step` on one thread, 1 MiB at a time, until it returns 0.
fn sequential(mut step: impl FnMut(&mut [u8]) -> std::io::Result<usize>) -> std::io::Result<Measurement> {
    let (mut buffer, mut measured) = (vec![7; SEQUENTIAL_BYTES], Measurement::default());
    loop {
        let started = Instant::now();
        let length = step(&mut buffer)?;
        if length == 0 {
            measured.latencies.sort_unstable();
            return Ok(measured);
        }
        measured.latencies.push(started.elapsed());
        measured.bytes += length as u64;
    }
}

fn write(path: &Path, size: u64) -> Result<Measurement> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    let (started, mut at) = (Instant::now(), 0);
    let mut measured = sequential(|buffer| {
        let length = (size - at).min(SEQUENTIAL_BYTES as u64) as usize;
        file.write_all_at(&buffer[..length], at)?;
        at += length as u64;
        Ok(length)
    })?;
    file.sync_all()?;
    measured.seconds = started.elapsed().as_secs_f64();
    Ok(measured)
}

fn read(path: &Path) -> Result<Measurement> {
    let file = File::open(path)?;
    // The previous phase left the file in the page cache.
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let (started, mut at) = (Instant::now(), 0);
    let mut measured = sequential(|buffer| {
        let length = file.read_at(buffer, at)?;
        at += length as u64;
        Ok(length)
    })?;
    measured.seconds = started.elapsed().as_secs_f64();
    Ok(measured)
}

/// Opens the file with `O_DIRECT` if the file system supports it.
fn open_direct(path: &Path) -> std::io::Result<File> {
    let open =
        |flags| OpenOptions::new().read(true).write(true).custom_flags(flags | libc::O_DSYNC).open(path);
    open(libc::O_DIRECT).or_else(|_| open(0))
}

fn random(
    path: &Path,
    args: &BenchArgs,
    access: impl Fn(&File, &mut [u8], u64) -> std::io::Result<()> + Sync,
) -> Result<Measurement> {
    let (file, started) = (open_direct(path)?, Instant::now());
    let until = started + Duration::from_secs(args.seconds.into());
    let work = |thread: usize| {
        // O_DIRECT needs a page-aligned buffer.
        let mut allocation = vec![7; 2 * PAGE];
        let start = allocation.as_ptr().align_offset(PAGE);
        let (buffer, mut latencies, mut nth) = (&mut allocation[start..][..PAGE], Vec::new(), thread as u64);
        while Instant::now() < until {
            let started = Instant::now();
            access(&file, buffer, nth)?;
            latencies.push(started.elapsed());
            nth += RANDOM_THREADS as u64;
        }
        std::io::Result::Ok(latencies)
    };
    let work = &work;
    let latencies = std::thread::scope(|scope| {
        join((0..RANDOM_THREADS).map(|nth| scope.spawn(move || work(nth))).collect())
    })?;
    let seconds = started.elapsed().as_secs_f64();
    let mut latencies = latencies.concat();
    latencies.sort_unstable();
    Ok(Measurement { bytes: (latencies.len() * PAGE) as u64, seconds, latencies })
}

/// A test file that is removed on drop, even after a failure.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if self.0.exists()
            && let Err(error) = std::fs::remove_file(&self.0)
        {
            eprintln!("ff: cannot remove {}: {error}", self.0.display());
        }
    }
}

pub(super) async fn bench(args: &BenchArgs, global: &Global) -> Result<()> {
    if args.size.0 < SEQUENTIAL_BYTES as u64 {
        bail!(
            "--size {} is too small to measure: use at least {}",
            args.size,
            ByteSize(SEQUENTIAL_BYTES as u64)
        );
    }
    match &args.dir {
        Some(dir) => bench_directory(dir, args, global),
        None => {
            cluster::run(&args.cluster, args.size, Duration::from_secs(args.seconds.into()), global).await
        }
    }
}

fn bench_directory(dir: &PathBuf, args: &BenchArgs, global: &Global) -> Result<()> {
    let scratch = |dir: &PathBuf| Scratch(dir.join(format!("bench.{}", std::process::id())));
    let files: Vec<Scratch> = std::iter::once(dir).chain(&args.baseline).map(scratch).collect();
    let mut results = Vec::new();
    for phase in Phase::ALL {
        let run = |file: &Scratch| {
            phase.run(&file.0, args).with_context(|| format!("{}: {}", phase.name(), file.0.display()))
        };
        results.push((phase, files.iter().map(run).collect::<Result<Vec<Measurement>>>()?));
    }
    drop(files);
    let ratio =
        |all: &[Measurement]| Some(all[0].bytes_per_second() / all.get(1)?.bytes_per_second().max(1e-9));
    if global.json {
        let of = |measured: &Measurement| {
            json!({
                "bytes_per_second": measured.bytes_per_second(),
                "accesses": measured.latencies.len(),
                "median_ms": measured.quantile_ms(0.5),
                "p99_ms": measured.quantile_ms(0.99),
            })
        };
        let phases = results.iter().map(|(phase, all)| {
            let baseline = all.get(1).map(of);
            json!({ "phase": phase.name(), "here": of(&all[0]), "beside": baseline, "ratio": ratio(all) })
        });
        let phases: Vec<Value> = phases.collect();
        return print(
            &json!({ "dir": dir, "beside": args.baseline, "bytes": args.size.0, "phases": phases }),
        );
    }
    let mut columns = vec!["PHASE", "BYTES/S", "IOPS", "MEDIAN", "P99"];
    columns.extend(args.baseline.is_some().then_some("VS BASELINE"));
    let mut out = table(&columns);
    for (phase, all) in &results {
        let primary = &all[0];
        let mut row = vec![
            phase.name().to_owned(),
            ByteSize(primary.bytes_per_second() as u64).to_string(),
            format!("{:.0}", primary.latencies.len() as f64 / primary.seconds.max(1e-9)),
            format!("{:.2} ms", primary.quantile_ms(0.5)),
            format!("{:.2} ms", primary.quantile_ms(0.99)),
        ];
        row.extend(ratio(all).map(|ratio| format!("{ratio:.2}")));
        out.add_row(row);
    }
    println!("{out}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_offsets_are_in_the_file_and_uniform() {
        let blocks = 1000;
        let visited: Vec<u64> = (0..blocks).map(|nth| random_offset(nth, blocks) / PAGE as u64).collect();
        assert!(visited.iter().all(|block| *block < blocks));
        let mut tenths = [0; 10];
        visited.iter().for_each(|block| tenths[(block / 100) as usize] += 1);
        assert!(tenths.iter().all(|count| (90..=110).contains(count)), "{tenths:?}");
    }

    #[test]
    fn phases_are_measured_and_the_test_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let args = BenchArgs {
            dir: None,
            baseline: None,
            size: ByteSize(3 << 19),
            seconds: 1,
            cluster: Default::default(),
        };
        let file = Scratch(dir.path().join("file"));
        let written = Phase::Write.run(&file.0, &args).unwrap();
        assert_eq!((written.bytes, written.latencies.len()), (3 << 19, 2));
        assert_eq!(Phase::Read.run(&file.0, &args).unwrap().bytes, 3 << 19);
        assert!(Phase::RandomRead.run(&file.0, &args).unwrap().quantile_ms(0.99) > 0.0);
        assert_eq!(std::fs::metadata(&file.0).unwrap().len(), 3 << 19);
        drop(file);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
