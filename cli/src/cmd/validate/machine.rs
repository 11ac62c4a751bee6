//! Hardware tests of the local machine: CPUs, memory, a disk and GPUs.

use anyhow::{Context as _, Result, bail};
use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Duration of the CPU test.
const CPU_TEST_DURATION: Duration = Duration::from_secs(1);
/// Steps in one iteration of the CPU test, and its expected result.
const STEPS: u32 = 200_000;
const EXPECTED_RESULT: u64 = 0xd973_7194_c7cd_6a4a;
/// Size of one write in the disk test.
const WRITE_BYTES: usize = 4 << 20;
/// The smallest unit that a disk can lose or misplace.
const SECTOR_BYTES: usize = 512;

/// Sizes and location of the tests.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct TestOptions {
    /// Amount of memory to test
    #[arg(long, default_value = "1GiB", value_name = "SIZE")]
    pub(super) memory: ByteSize,
    /// Amount of data to write to the disk and read back
    #[arg(long, default_value = "256MiB", value_name = "SIZE")]
    pub(super) disk: ByteSize,
    /// Directory on the disk to test
    #[arg(long, default_value_os_t = std::env::temp_dir(), value_name = "DIR")]
    pub(super) dir: PathBuf,
    /// Number of GPUs that each node must have [default: the number that its agent expects]
    #[arg(long, value_name = "N")]
    pub(super) gpus: Option<u32>,
}

/// The verdict of one test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Passed,
    /// Passed, but much slower than on other nodes.
    Slow,
    Skipped,
    Failed,
}

impl State {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Slow => "slow",
            Self::Skipped => "skipped",
            Self::Failed => "FAILED",
        }
    }
}

/// The result of one test.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) part: String,
    pub(super) state: State,
    /// Human-readable details.
    #[serde(rename = "said")]
    pub(super) detail: String,
    /// Iterations or bytes per second, or 0 if the test measures no speed.
    pub(super) speed: f64,
}

/// Runs all tests. Returns `None` if `should_stop` interrupts them.
pub(super) fn run_tests(options: &TestOptions, should_stop: impl Fn() -> bool) -> Option<Vec<Outcome>> {
    let parts: [(&str, &dyn Fn() -> Result<Outcome>); 4] = [
        ("cpu", &cpu),
        ("memory", &|| memory(options.memory)),
        ("disk", &|| disk(&options.dir, options.disk)),
        ("gpu", &|| gpus(options.gpus)),
    ];
    let failed = |e: anyhow::Error| Outcome { state: State::Failed, ..passed(format!("{e:#}"), 0.0) };
    let test = |(part, test): (&str, &dyn Fn() -> Result<Outcome>)| {
        (!should_stop()).then(|| Outcome { part: part.into(), ..test().unwrap_or_else(failed) })
    };
    parts.into_iter().map(test).collect()
}

fn passed(detail: String, speed: f64) -> Outcome {
    Outcome { part: String::new(), state: State::Passed, detail, speed }
}

fn skipped(why: &str) -> Outcome {
    Outcome { state: State::Skipped, ..passed(why.into(), 0.0) }
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// An integer and floating-point computation with the same result on every correct CPU.
fn compute() -> u64 {
    let (mut x, mut sum) = (0x9e37_79b9_7f4a_7c15_u64, 1.0_f64);
    for _ in 0..STEPS {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        let part = (x >> 11) as f64 / (1_u64 << 53) as f64;
        sum = sum * 0.5 + part.sqrt() / (1.0 + part);
    }
    x ^ sum.to_bits()
}

fn cpu() -> Result<Outcome> {
    let until = Instant::now() + CPU_TEST_DURATION;
    let work = || {
        let mut pieces = 0_u32;
        while Instant::now() < until {
            if std::hint::black_box(compute()) != EXPECTED_RESULT {
                bail!("a CPU computed a wrong result");
            }
            pieces += 1;
        }
        Ok(pieces)
    };
    let pieces = std::thread::scope(|scope| {
        let all: Vec<_> = (0..threads()).map(|_| scope.spawn(work)).collect();
        all.into_iter().map(|thread| thread.join().expect("it does not panic")).sum::<Result<u32>>()
    })?;
    let speed = f64::from(pieces) / CPU_TEST_DURATION.as_secs_f64();
    Ok(passed(format!("{} cores, {speed:.0} iterations/s", threads()), speed))
}

/// A word of the test pattern. It depends on its position, which exposes addressing faults.
fn pattern_word(at: usize, seed: u64) -> u64 {
    (at as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ seed
}

/// Writes a pattern and its complement to memory, and verifies both.
fn memory(amount: ByteSize) -> Result<Outcome> {
    let words = usize::try_from(amount.0 / 8).unwrap_or(0) / threads();
    let started = Instant::now();
    let work = move || {
        let mut all = Vec::new();
        all.try_reserve_exact(words).context("cannot allocate the memory to test; lower --memory")?;
        all.resize(words, 0_u64);
        for seed in [0, u64::MAX] {
            all.iter_mut().enumerate().for_each(|(at, slot)| *slot = pattern_word(at, seed));
            let all = std::hint::black_box(&all);
            if let Some(at) = all.iter().enumerate().position(|(at, found)| *found != pattern_word(at, seed))
            {
                bail!("memory corruption: wrote {:016x}, read {:016x}", pattern_word(at, seed), all[at]);
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..threads()).map(|_| scope.spawn(work)).collect();
        all.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    })?;
    let speed = 4.0 * amount.0 as f64 / started.elapsed().as_secs_f64();
    Ok(passed(format!("{amount} verified"), speed))
}

/// Writes a file and verifies it by reading from the disk.
fn disk(dir: &Path, amount: ByteSize) -> Result<Outcome> {
    let directory = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    let free = firefly_types::left::left(&directory)?.free;
    if free / 4 < amount.0 {
        return Ok(skipped(&format!("only {} free in {}", ByteSize(free), dir.display())));
    }
    let path = dir.join(format!("firefly-validate-{}", std::process::id()));
    let options = File::options().read(true).write(true).create_new(true).open(&path);
    let mut file = options.with_context(|| format!("cannot write in {}", dir.display()))?;
    // Unlink at once, so that no file is left if this process dies.
    fs::remove_file(&path)?;
    let pieces = usize::try_from(amount.0).unwrap_or(0).div_ceil(WRITE_BYTES);
    // Each block starts with a tag of its position. The rest is generated once, so that the disk is the
    // bottleneck.
    let mut all: Vec<u8> = (0..WRITE_BYTES / 8).flat_map(|at| pattern_word(at, 0).to_le_bytes()).collect();
    let mut piece = |number: usize| {
        let blocks = all.chunks_exact_mut(SECTOR_BYTES).enumerate();
        blocks.for_each(|(at, block)| {
            block[..8].copy_from_slice(&pattern_word(at, number as u64).to_le_bytes())
        });
        all.clone()
    };
    let started = Instant::now();
    (0..pieces)
        .try_for_each(|number| file.write_all(&piece(number)))
        .context("cannot write the test file")?;
    file.sync_all().context("cannot fsync the test file")?;
    let speed = (pieces * WRITE_BYTES) as f64 / started.elapsed().as_secs_f64();
    // Reads from the page cache would not test the disk.
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    file.rewind()?;
    let mut read = vec![0; WRITE_BYTES];
    for number in 0..pieces {
        file.read_exact(&mut read).context("cannot read the test file")?;
        if read != piece(number) {
            bail!("disk corruption in {}: the data read back differs from the data written", dir.display());
        }
    }
    Ok(passed(format!("{} MB/s written in {}", (speed / 1e6).round(), dir.display()), speed))
}

fn gpus(expected: Option<u32>) -> Result<Outcome> {
    let summary = firefly_agent::validate_gpus(expected).map_err(anyhow::Error::msg)?;
    Ok(summary.map_or_else(|| skipped("no GPU found"), |summary| passed(summary, 0.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_test_has_the_expected_result() {
        assert_eq!(compute(), EXPECTED_RESULT, "{:#x}", compute());
    }

    #[test]
    fn memory_and_disk_are_written_and_read() {
        assert_eq!(memory(ByteSize(1 << 20)).unwrap().state, State::Passed);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(disk(dir.path(), ByteSize(1 << 20)).unwrap().state, State::Passed);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert_eq!(disk(dir.path(), ByteSize(1 << 60)).unwrap().state, State::Skipped);
        assert!(disk(&dir.path().join("absent"), ByteSize(1)).is_err());
    }
}
