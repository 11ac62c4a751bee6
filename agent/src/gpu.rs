//! GPU statistics from `nvidia-smi`. It runs as a separate process, so a hung driver cannot block
//! the agent.

use firefly_metrics::{Sample, names};
use firefly_types::lock;
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The queried fields, in the order of [`Gpu`]'s fields.
const FIELDS: &str = "index,uuid,utilization.gpu,utilization.memory,memory.used,memory.free,temperature.gpu,\
                      power.draw,clocks.sm";
/// Older readings are not reported.
const MAX_READING_AGE: Duration = Duration::from_secs(150);

/// One GPU. Values that it does not support are `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Gpu {
    index: u32,
    uuid: String,
    /// Compute and memory utilisation in percent; MiB used and free; °C; W; MHz.
    readings: [Option<f64>; 7],
}

/// Parses CSV lines. Unsupported values are `[N/A]` or `[Not Supported]`.
fn parse(text: &str) -> Vec<Gpu> {
    let gpu = |line: &str| {
        let mut values = line.split(',').map(str::trim);
        let (index, uuid) = (values.next()?.parse().ok()?, values.next()?.to_owned());
        let mut readings = [None; 7];
        for (reading, value) in readings.iter_mut().zip(values) {
            *reading = value.parse().ok().filter(|value: &f64| value.is_finite());
        }
        Some(Gpu { index, uuid, readings })
    };
    text.lines().filter_map(gpu).collect()
}

/// One rank's share of the job's GPUs on this node, both as bit masks. Ranks get consecutive GPUs,
/// and share them if there are fewer GPUs than ranks.
pub(crate) fn of_rank(gpus: u64, rank: u32, ranks: u32) -> u64 {
    let all: Vec<u32> = (0..u64::BITS).filter(|bit| gpus >> bit & 1 == 1).collect();
    let (count, rank, ranks) = (all.len(), rank as usize, ranks.max(1) as usize);
    if count == 0 || rank >= ranks {
        return 0;
    }
    let (from, to) = (rank * count / ranks, (rank + 1) * count / ranks);
    all[from..to.max(from + 1)].iter().fold(0, |set, bit| set | 1 << bit)
}

/// The latest readings of the node's GPUs.
#[derive(Debug, Default)]
pub(crate) struct Gpus(Mutex<Option<(Instant, Vec<Gpu>)>>);

impl Gpus {
    /// Queries the GPUs once. There is no timeout, because another query to a hung driver would
    /// also hang. Returns false if `program` does not exist.
    pub(crate) async fn poll(&self, program: &Path) -> bool {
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
        seen.filter(|(at, _)| at.elapsed() < MAX_READING_AGE).map_or_else(Vec::new, |(_, gpus)| gpus)
    }

    /// The mean utilisation of `gpus` in percent, and their total memory use in bytes. `None` if
    /// unknown.
    pub(crate) fn used(&self, gpus: u64) -> Option<(u32, u64)> {
        let seen = self.newest();
        let mine: Vec<&Gpu> =
            seen.iter().filter(|gpu| gpu.index < 64 && gpus >> gpu.index & 1 == 1).collect();
        let busy: Vec<f64> = mine.iter().filter_map(|gpu| gpu.readings[0]).collect();
        let mib: f64 = mine.iter().filter_map(|gpu| gpu.readings[2]).sum();
        let average =
            busy.iter().sum::<f64>() / f64::from(u32::try_from(busy.len()).ok().filter(|n| *n > 0)?);
        Some((average.round() as u32, (mib * 1_048_576.0) as u64))
    }

    /// The GPU metrics, under the names that NVIDIA's DCGM exporter uses.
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
            for (metric, reading) in metrics.into_iter().zip(gpu.readings) {
                samples.extend(reading.map(|reading| metric.is(&[&index, &gpu.uuid], reading)));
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
    async fn readings_are_exported_under_dcgm_names() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("nvidia-smi");
        std::fs::write(
            &program,
            format!("#!/bin/sh\ncase \"$*\" in *--query-gpu=index,uuid,*) printf '{TWO}';; esac\n"),
        )
        .unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let gpus = Gpus::default();
        assert!(!gpus.poll(&dir.path().join("absent")).await);
        assert!(gpus.samples().is_empty());
        assert!(gpus.poll(&program).await);
        let samples = gpus.samples();
        assert_eq!(samples.len(), 12, "{samples:?}");
        assert!(samples.contains(&names::GPU_UTIL.is(&["0", "GPU-a1"], 97.0)));
        assert!(samples.contains(&names::GPU_POWER.is(&["0", "GPU-a1"], 512.37)));
        assert_eq!(gpus.used(0b11), Some((50, 71_238 << 20)));
        assert_eq!(gpus.used(0b10), Some((3, 4 << 20)));
        assert_eq!(gpus.used(0b100), None);
    }

    #[test]
    fn gpus_are_divided_among_ranks() {
        let parts = |gpus, ranks| (0..ranks).map(|rank| of_rank(gpus, rank, ranks)).collect::<Vec<_>>();
        assert_eq!(parts(0b1111, 4), [1, 2, 4, 8]);
        assert_eq!(parts(0b1010, 1), [0b1010]);
        assert_eq!(parts(0b1111_0000, 2), [0b0011_0000, 0b1100_0000]);
        assert_eq!(parts(0b100, 3), [4, 4, 4]);
        assert_eq!(parts(0, 2), [0, 0]);
        assert_eq!((of_rank(1, 5, 2), of_rank(u64::MAX, 0, 0)), (0, u64::MAX));
    }

    #[test]
    fn malformed_output_yields_no_readings() {
        for text in ["", ",", "x, y", "0", "0, a, nan, inf", "99999999999, b, 1", "No devices were found\n"] {
            for gpu in parse(text) {
                assert_eq!(gpu.readings, [None; 7], "{text}");
            }
        }
    }
}
