//! What the node's GPUs do, as `nvidia-smi` tells it. A program of its own: a driver that hangs holds up nobody else.

use firefly_metrics::{Sample, names};
use firefly_types::lock;
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// What is asked for, in the order of [`Gpu`]'s fields.
const FIELDS: &str = "index,uuid,utilization.gpu,utilization.memory,memory.used,memory.free,temperature.gpu,\
                      power.draw,clocks.sm";
/// What is older is not told any more.
const OLD: Duration = Duration::from_secs(150);

/// One GPU. What it does not know of itself is missing.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Gpu {
    index: u32,
    uuid: String,
    /// Percent of time in which it computed, and its memory was used; MiB used and free; °C; W; MHz.
    figures: [Option<f64>; 7],
}

/// Lines of values with commas between; those that a GPU has not are `[N/A]` or `[Not Supported]`.
fn parse(text: &str) -> Vec<Gpu> {
    let gpu = |line: &str| {
        let mut values = line.split(',').map(str::trim);
        let (index, uuid) = (values.next()?.parse().ok()?, values.next()?.to_owned());
        let mut figures = [None; 7];
        for (figure, value) in figures.iter_mut().zip(values) {
            *figure = value.parse().ok().filter(|value: &f64| value.is_finite());
        }
        Some(Gpu { index, uuid, figures })
    };
    text.lines().filter_map(gpu).collect()
}

/// Of the GPUs that a job has on the node (a set of bits), those that are one rank's: each has its part, in their order, and
/// shares one where there are fewer than ranks.
pub(crate) fn of_rank(gpus: u64, rank: u32, ranks: u32) -> u64 {
    let all: Vec<u32> = (0..u64::BITS).filter(|bit| gpus >> bit & 1 == 1).collect();
    let (count, rank, ranks) = (all.len(), rank as usize, ranks.max(1) as usize);
    if count == 0 || rank >= ranks {
        return 0;
    }
    let (from, to) = (rank * count / ranks, (rank + 1) * count / ranks);
    all[from..to.max(from + 1)].iter().fold(0, |set, bit| set | 1 << bit)
}

/// The node's GPUs as they were seen last.
#[derive(Debug, Default)]
pub(crate) struct Gpus(Mutex<Option<(Instant, Vec<Gpu>)>>);

impl Gpus {
    /// Looks once, however long a driver that hangs takes: another look would hang, too. `false`: there is no such program.
    pub(crate) async fn look(&self, program: &Path) -> bool {
        let mut command = tokio::process::Command::new(program);
        command.arg(format!("--query-gpu={FIELDS}")).arg("--format=csv,noheader,nounits");
        command.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        match command.output().await {
            Ok(output) if output.status.success() => {
                let seen = parse(&String::from_utf8_lossy(&output.stdout));
                *lock(&self.0) = Some((Instant::now(), seen));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return false,
            failed => tracing::debug!(?failed, "cannot query the GPUs with nvidia-smi"),
        }
        true
    }

    fn newest(&self) -> Vec<Gpu> {
        let seen = lock(&self.0).clone();
        seen.filter(|(at, _)| at.elapsed() < OLD).map_or_else(Vec::new, |(_, gpus)| gpus)
    }

    /// How busy these are on average, in percent, and the bytes that they use together. `None`: nobody knows.
    pub(crate) fn used(&self, gpus: u64) -> Option<(u32, u64)> {
        let seen = self.newest();
        let mine: Vec<&Gpu> =
            seen.iter().filter(|gpu| gpu.index < 64 && gpus >> gpu.index & 1 == 1).collect();
        let busy: Vec<f64> = mine.iter().filter_map(|gpu| gpu.figures[0]).collect();
        let mib: f64 = mine.iter().filter_map(|gpu| gpu.figures[2]).sum();
        let average =
            busy.iter().sum::<f64>() / f64::from(u32::try_from(busy.len()).ok().filter(|n| *n > 0)?);
        Some((average.round() as u32, (mib * 1_048_576.0) as u64))
    }

    /// What metrics tell of them, under the names that NVIDIA's own exporter gives.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        let metrics = [
            &names::GPU_UTIL,
            &names::GPU_COPY,
            &names::GPU_USED,
            &names::GPU_FREE,
            &names::GPU_TEMP,
            &names::GPU_POWER,
            &names::GPU_CLOCK,
        ];
        let mut samples = Vec::new();
        for gpu in self.newest() {
            let index = gpu.index.to_string();
            for (metric, figure) in metrics.into_iter().zip(gpu.figures) {
                samples.extend(figure.map(|figure| metric.is(&[&index, &gpu.uuid], figure)));
            }
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const TWO: &str = "0, GPU-a1, 97, 41, 71234, 10325, 61, 512.37, 1980\n1, GPU-b2, 3, 0, 4, 81555, 30, [N/A], [Not Supported]\n";

    #[tokio::test]
    async fn what_the_program_says_is_told_under_dcgms_names() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("nvidia-smi");
        std::fs::write(
            &program,
            format!("#!/bin/sh\ncase \"$*\" in *--query-gpu=index,uuid,*) printf '{TWO}';; esac\n"),
        )
        .unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let gpus = Gpus::default();
        assert!(!gpus.look(&dir.path().join("absent")).await);
        assert!(gpus.samples().is_empty());
        assert!(gpus.look(&program).await);
        let samples = gpus.samples();
        assert_eq!(samples.len(), 12, "{samples:?}");
        assert!(samples.contains(&names::GPU_UTIL.is(&["0", "GPU-a1"], 97.0)));
        assert!(samples.contains(&names::GPU_POWER.is(&["0", "GPU-a1"], 512.37)));
        assert_eq!(gpus.used(0b11), Some((50, 71_238 << 20)));
        assert_eq!(gpus.used(0b10), Some((3, 4 << 20)));
        assert_eq!(gpus.used(0b100), None);
    }

    #[test]
    fn each_rank_has_its_part_of_the_gpus() {
        let parts = |gpus, ranks| (0..ranks).map(|rank| of_rank(gpus, rank, ranks)).collect::<Vec<_>>();
        assert_eq!(parts(0b1111, 4), [1, 2, 4, 8]);
        assert_eq!(parts(0b1010, 1), [0b1010]);
        assert_eq!(parts(0b1111_0000, 2), [0b0011_0000, 0b1100_0000]);
        assert_eq!(parts(0b100, 3), [4, 4, 4]);
        assert_eq!(parts(0, 2), [0, 0]);
        assert_eq!((of_rank(1, 5, 2), of_rank(u64::MAX, 0, 0)), (0, u64::MAX));
    }

    #[test]
    fn whatever_it_says_does_no_harm() {
        for text in ["", ",", "x, y", "0", "0, a, nan, inf", "99999999999, b, 1", "No devices were found\n"] {
            for gpu in parse(text) {
                assert_eq!(gpu.figures, [None; 7], "{text}");
            }
        }
    }
}
