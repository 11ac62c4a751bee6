//! Looks at the machine that it runs on: processors, memory, a disk, GPUs.

use anyhow::{Context as _, Result, bail};
use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long the processors compute.
const COMPUTES: Duration = Duration::from_secs(1);
/// Steps of one piece of it, and what every processor comes to.
const STEPS: u32 = 200_000;
const RESULT: u64 = 0xd973_7194_c7cd_6a4a;
/// A driver that does not answer within this time does not.
const DRIVER: Duration = Duration::from_secs(60);
/// Bytes that are written at a time.
const PIECE: usize = 4 << 20;
/// Disks lose no less at a time.
const BLOCK: usize = 512;

/// What to look at, and how much of it.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct Amounts {
    /// Amount of memory to test
    #[arg(long, default_value = "1GiB", value_name = "SIZE")]
    pub(super) memory: ByteSize,
    /// Amount of data to write to the disk and read back
    #[arg(long, default_value = "256MiB", value_name = "SIZE")]
    pub(super) disk: ByteSize,
    /// Directory on the disk to test
    #[arg(long, default_value_os_t = std::env::temp_dir(), value_name = "DIR")]
    pub(super) dir: PathBuf,
}

/// How a part of the machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Passed,
    /// It works, and others like it are faster.
    Slow,
    Skipped,
    Failed,
}

impl State {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Slow => "slow",
            Self::Skipped => "skipped",
            Self::Failed => "FAILED",
        }
    }
}

/// What was found of a part of the machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) part: String,
    pub(super) state: State,
    /// For people.
    pub(super) said: String,
    /// Pieces of work or bytes each second; more is better. 0: it has no speed.
    pub(super) speed: f64,
}

/// Looks at everything. `None`: it shall end before it is through.
pub(super) fn look(amounts: &Amounts, shall_end: impl Fn() -> bool) -> Option<Vec<Outcome>> {
    let parts: [(&str, &dyn Fn() -> Result<Outcome>); 4] = [
        ("cpu", &cpu),
        ("memory", &|| memory(amounts.memory)),
        ("disk", &|| disk(&amounts.dir, amounts.disk)),
        ("gpu", &|| gpus(Path::new("nvidia-smi"), Path::new("/dev"))),
    ];
    let failed = |e: anyhow::Error| Outcome { state: State::Failed, ..passed(format!("{e:#}"), 0.0) };
    let look = |(part, look): (&str, &dyn Fn() -> Result<Outcome>)| {
        (!shall_end()).then(|| Outcome { part: part.into(), ..look().unwrap_or_else(failed) })
    };
    parts.into_iter().map(look).collect()
}

fn passed(said: String, speed: f64) -> Outcome {
    Outcome { part: String::new(), state: State::Passed, said, speed }
}

fn skipped(why: &str) -> Outcome {
    Outcome { state: State::Skipped, ..passed(why.into(), 0.0) }
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Integers and floating-point numbers whose result is the same on every processor that works.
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
    let until = Instant::now() + COMPUTES;
    let work = || {
        let mut pieces = 0_u32;
        while Instant::now() < until {
            if std::hint::black_box(compute()) != RESULT {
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
    let speed = f64::from(pieces) / COMPUTES.as_secs_f64();
    Ok(passed(format!("{} cores, {speed:.0} iterations/s", threads()), speed))
}

/// Each word of a pattern, which tells its place.
fn word(at: usize, seed: u64) -> u64 {
    (at as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ seed
}

/// Writes a pattern and its opposite to memory, and looks whether they stay.
fn memory(amount: ByteSize) -> Result<Outcome> {
    let words = usize::try_from(amount.0 / 8).unwrap_or(0) / threads();
    let begun = Instant::now();
    let work = move || {
        let mut all = Vec::new();
        all.try_reserve_exact(words).context("cannot allocate the memory to test; lower --memory")?;
        all.resize(words, 0_u64);
        for seed in [0, u64::MAX] {
            all.iter_mut().enumerate().for_each(|(at, place)| *place = word(at, seed));
            let all = std::hint::black_box(&all);
            if let Some(at) = all.iter().enumerate().position(|(at, found)| *found != word(at, seed)) {
                bail!("memory corruption: wrote {:016x}, read {:016x}", word(at, seed), all[at]);
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..threads()).map(|_| scope.spawn(work)).collect();
        all.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    })?;
    let speed = 4.0 * amount.0 as f64 / begun.elapsed().as_secs_f64();
    Ok(passed(format!("{amount} verified"), speed))
}

/// Writes a file, and reads it from the disk again.
fn disk(dir: &Path, amount: ByteSize) -> Result<Outcome> {
    let folder = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    let free = firefly_types::left::left(&folder)?.free;
    if free / 4 < amount.0 {
        return Ok(skipped(&format!("only {} free in {}", ByteSize(free), dir.display())));
    }
    let path = dir.join(format!("firefly-validate-{}", std::process::id()));
    let options = File::options().read(true).write(true).create_new(true).open(&path);
    let mut file = options.with_context(|| format!("cannot write in {}", dir.display()))?;
    // Whatever happens to this process, no file is left.
    fs::remove_file(&path)?;
    let pieces = usize::try_from(amount.0).unwrap_or(0).div_ceil(PIECE);
    // Each block says where it belongs; the rest is made once, since the disk shall be slower than this.
    let mut all: Vec<u8> = (0..PIECE / 8).flat_map(|at| word(at, 0).to_le_bytes()).collect();
    let mut piece = |number: usize| {
        let blocks = all.chunks_exact_mut(BLOCK).enumerate();
        blocks.for_each(|(at, block)| block[..8].copy_from_slice(&word(at, number as u64).to_le_bytes()));
        all.clone()
    };
    let begun = Instant::now();
    (0..pieces)
        .try_for_each(|number| file.write_all(&piece(number)))
        .context("cannot write the test file")?;
    file.sync_all().context("cannot fsync the test file")?;
    let speed = (pieces * PIECE) as f64 / begun.elapsed().as_secs_f64();
    // What memory has of it says nothing about the disk.
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    file.rewind()?;
    let mut read = vec![0; PIECE];
    for number in 0..pieces {
        file.read_exact(&mut read).context("cannot read the test file")?;
        if read != piece(number) {
            bail!("disk corruption in {}: the data read back differs from the data written", dir.display());
        }
    }
    Ok(passed(format!("{} MB/s written in {}", (speed / 1e6).round(), dir.display()), speed))
}

/// Asks NVIDIA's driver for the GPUs and their memory errors.
fn gpus(program: &Path, devices: &Path) -> Result<Outcome> {
    if !devices.join("nvidia0").exists() {
        return Ok(skipped("no GPU found"));
    }
    let mut command = Command::new(program);
    command.args(["--query-gpu=index,name,ecc.errors.uncorrected.volatile.total", "--format=csv,noheader"]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().context("cannot run nvidia-smi")?;
    let until = Instant::now() + DRIVER;
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if Instant::now() > until => {
                let _ = child.kill();
                bail!("nvidia-smi timed out after {} s", DRIVER.as_secs());
            }
            None => std::thread::sleep(Duration::from_millis(50)),
        }
    };
    let mut text = String::new();
    child.stdout.take().map(|mut output| output.read_to_string(&mut text)).transpose()?;
    if !status.success() {
        bail!("nvidia-smi failed: {}", text.lines().next().unwrap_or_default());
    }
    let gpus: Vec<Vec<&str>> = text.lines().map(|line| line.split(", ").collect()).collect();
    // GPUs without such memory say `[N/A]`.
    let errors = |gpu: &&Vec<&str>| gpu.get(2).and_then(|count| count.parse::<u64>().ok()).unwrap_or(0) > 0;
    if let Some(gpu) = gpus.iter().find(errors) {
        bail!("GPU {} has {} uncorrectable memory errors", gpu[0], gpu[2]);
    }
    let name = gpus.first().and_then(|gpu| gpu.get(1)).copied().unwrap_or_default();
    Ok(passed(format!("{} of {name}", gpus.len()), 0.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn processors_come_to_the_known_result() {
        assert_eq!(compute(), RESULT, "{:#x}", compute());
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

    #[test]
    fn gpus_are_there_and_whole() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("nvidia-smi");
        let answers = |text: &str| {
            fs::write(&program, format!("#!/bin/sh\n{text}\n")).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
            gpus(&program, dir.path())
        };
        assert_eq!(answers("exit 9").unwrap().state, State::Skipped);
        fs::write(dir.path().join("nvidia0"), "").unwrap();
        assert_eq!(
            answers("echo '0, NVIDIA H200, 0'; echo '1, NVIDIA H200, [N/A]'").unwrap().said,
            "2 of NVIDIA H200"
        );
        assert!(
            answers("echo '0, NVIDIA H200, 3'")
                .unwrap_err()
                .to_string()
                .contains("3 uncorrectable memory errors")
        );
        assert!(answers("echo 'No devices'; exit 9").unwrap_err().to_string().contains("No devices"));
    }
}
