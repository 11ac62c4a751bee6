//! Hardware tests of the local machine: CPUs, memory, a disk and GPUs.

use super::directory::{self, SEQUENTIAL_BYTES};
use super::hardware::cores;
use super::timing::repeat;
use anyhow::{Context as _, Result, bail, ensure};
use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

/// Duration of the CPU test.
const CPU_TEST_DURATION: Duration = Duration::from_secs(1);
/// Steps in one iteration of the CPU test, and its expected result.
const STEPS: u32 = 200_000;
const EXPECTED_RESULT: u64 = 0xd973_7194_c7cd_6a4a;
/// The smallest unit that a disk can lose or misplace.
const SECTOR_BYTES: usize = 512;

/// The verdict of one test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Passed,
    /// Passed, but much slower than on other nodes.
    Slow,
    Skipped,
    Failed,
}

impl State {
    pub fn label(self) -> &'static str {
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
pub struct Outcome {
    pub part: String,
    pub state: State,
    /// Human-readable details.
    #[serde(rename = "said")]
    pub detail: String,
    /// Iterations or bytes per second, or 0 if the test measures no speed.
    pub speed: f64,
}

impl Outcome {
    /// The outcome of a test that returns its details and speed, or the cause of its failure.
    pub fn new(part: &str, result: Result<(String, f64)>) -> Self {
        let state = if result.is_ok() { State::Passed } else { State::Failed };
        let (detail, speed) = result.unwrap_or_else(|error| (format!("{error:#}"), 0.0));
        Self { part: part.into(), state, detail, speed }
    }

    fn skipped(part: &str, reason: String) -> Self {
        Self { part: part.into(), state: State::Skipped, detail: reason, speed: 0.0 }
    }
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

/// Verifies a computation on all cores.
pub fn cpu() -> Outcome {
    let started = Instant::now();
    let sample = repeat(cores(), 0, |_, _| {
        ensure!(std::hint::black_box(compute()) == EXPECTED_RESULT, "a CPU computed a wrong result");
        Ok((started.elapsed() < CPU_TEST_DURATION).then_some(0))
    });
    let speed = sample.map(|sample| sample.accesses_per_second());
    Outcome::new("cpu", speed.map(|speed| (format!("{} cores, {speed:.0} iterations/s", cores()), speed)))
}

/// A word of the test pattern. It depends on its position, which exposes addressing faults.
fn pattern_word(at: usize, seed: u64) -> u64 {
    (at as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ seed
}

/// Writes a pattern and its complement to memory, and verifies both.
pub fn memory(amount: ByteSize) -> Outcome {
    let words = usize::try_from(amount.0 / 8).unwrap_or(0) / cores();
    let sample = repeat(cores(), 0, |_, _| {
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
        Ok(None)
    });
    let result = sample.map(|sample| (format!("{amount} verified"), 4.0 * amount.0 as f64 / sample.seconds));
    Outcome::new("memory", result)
}

/// Writes a file and verifies it by reading from the disk.
pub fn disk(dir: &Path, amount: ByteSize) -> Outcome {
    let free =
        File::open(dir).and_then(|directory| firefly_types::left::left(&directory)).map(|left| left.free);
    match free.with_context(|| format!("cannot open {}", dir.display())) {
        Ok(free) if free / 4 < amount.0 => {
            Outcome::skipped("disk", format!("only {} free in {}", ByteSize(free), dir.display()))
        }
        free => Outcome::new("disk", free.and_then(|_| write_and_verify(dir, amount.0))),
    }
}

fn write_and_verify(dir: &Path, size: u64) -> Result<(String, f64)> {
    // The file has no name, so none is left if this process dies.
    let file = tempfile::tempfile_in(dir).with_context(|| format!("cannot write in {}", dir.display()))?;
    // Each sector starts with a tag of its position. The rest is generated once, so that the disk is the bottleneck.
    let pattern: Vec<u8> =
        (0..SEQUENTIAL_BYTES / 8).flat_map(|at| pattern_word(at, 0).to_le_bytes()).collect();
    let fill = |offset: u64, data: &mut [u8]| {
        data.copy_from_slice(&pattern[..data.len()]);
        for (at, sector) in data.as_chunks_mut::<SECTOR_BYTES>().0.iter_mut().enumerate() {
            sector[..8].copy_from_slice(&pattern_word(at, offset).to_le_bytes());
        }
    };
    let speed = directory::write(&file, size, fill)?.bytes_per_second;
    directory::read(&file, size, |offset, data| {
        let mut expected = vec![0; data.len()];
        fill(offset, &mut expected);
        ensure!(
            data == expected,
            "disk corruption in {}: the data read back differs from the data written",
            dir.display()
        );
        Ok(())
    })?;
    Ok((format!("{} MB/s written in {}", (speed / 1e6).round(), dir.display()), speed))
}

/// Tests the GPUs, of which there must be `expected`.
pub fn gpus(expected: Option<u32>) -> Outcome {
    match firefly_agent::validate_gpus(expected).transpose() {
        Some(result) => Outcome::new("gpu", result.map(|summary| (summary, 0.0)).map_err(anyhow::Error::msg)),
        None => Outcome::skipped("gpu", "no GPU found".into()),
    }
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
        assert_eq!(memory(ByteSize(1 << 20)).state, State::Passed);
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(disk(dir.path(), ByteSize((1 << 20) + 700)).state, State::Passed);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert_eq!(disk(dir.path(), ByteSize(1 << 60)).state, State::Skipped);
        assert_eq!(disk(&dir.path().join("absent"), ByteSize(1)).state, State::Failed);
    }
}
