//! The node's GPUs: detection, health, metrics, assignment to jobs and validation.

mod cuda;
mod driver;
mod inventory;
#[cfg(test)]
mod mock;
pub(crate) mod numa;
mod tracker;
mod validate;

pub(crate) use driver::Driver;
use driver::{Gpu, QUERY_TIMEOUT, Survey};
use firefly_metrics::{Sample, names};
use firefly_types::lock;
pub(crate) use inventory::{Device, GpuSummary};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
pub(crate) use tracker::GpuTracker;
pub(crate) use validate::EXPECTED_VARIABLE;
pub use validate::{gpu_fault, validate_gpus};

/// Older readings are not reported.
const MAX_READING_AGE: Duration = Duration::from_secs(150);

/// The positions of the set bits.
pub(crate) fn positions(mask: u64) -> impl Iterator<Item = usize> {
    (0..u64::BITS as usize).filter(move |bit| mask >> bit & 1 == 1)
}

/// One rank's share of the job's GPUs on this node, both as bit masks. Ranks get consecutive GPUs,
/// and share them if there are fewer GPUs than ranks.
pub(crate) fn of_rank(gpus: u64, rank: u32, ranks: u32) -> u64 {
    let all: Vec<usize> = positions(gpus).collect();
    let (count, rank, ranks) = (all.len(), rank as usize, ranks.max(1) as usize);
    if count == 0 || rank >= ranks {
        return 0;
    }
    let (from, to) = (rank * count / ranks, (rank + 1) * count / ranks);
    all[from..to.max(from + 1)].iter().fold(0, |set, bit| set | 1 << bit)
}

/// The latest query of the node's GPUs.
#[derive(Debug, Default)]
pub(crate) struct Gpus(Mutex<Option<(Instant, Arc<Survey>)>>);

impl Gpus {
    /// Queries the GPUs once. After a timeout it records a failure and keeps waiting, because
    /// another query to a hung driver would also hang.
    pub(crate) async fn poll(&self, driver: &Driver) {
        let (sender, mut result) = tokio::sync::oneshot::channel();
        let driver = driver.clone();
        // Not a runtime thread, because the runtime could not shut down while the query hangs.
        std::thread::spawn(move || sender.send(driver.survey()));
        let record = |survey| *lock(&self.0) = Some((Instant::now(), Arc::new(survey)));
        let survey = match tokio::time::timeout(QUERY_TIMEOUT, &mut result).await {
            Ok(survey) => survey,
            Err(_) => {
                record(Driver::timed_out());
                result.await
            }
        };
        survey.into_iter().for_each(record);
    }

    fn latest(&self) -> Option<(Instant, Arc<Survey>)> {
        lock(&self.0).clone()
    }

    fn newest(&self) -> Vec<Gpu> {
        let fresh = self.latest().filter(|(at, _)| at.elapsed() < MAX_READING_AGE);
        match fresh.as_ref().map(|(_, survey)| &**survey) {
            Some(Survey::Listed(gpus)) => gpus.clone(),
            _ => Vec::new(),
        }
    }

    /// The mean utilisation of the GPUs with these UUIDs or indices in percent, and their total
    /// memory use in bytes. `None` if unknown.
    pub(crate) fn used(&self, ids: &[String]) -> Option<(u32, u64)> {
        let seen = self.newest();
        let mine: Vec<&Gpu> = seen
            .iter()
            .filter(|gpu| ids.contains(&gpu.uuid) || ids.contains(&gpu.index.to_string()))
            .collect();
        let busy: Vec<f64> = mine.iter().filter_map(|gpu| gpu.readings[0]).collect();
        let mib: f64 = mine.iter().filter_map(|gpu| gpu.readings[2]).sum();
        let average =
            busy.iter().sum::<f64>() / f64::from(u32::try_from(busy.len()).ok().filter(|n| *n > 0)?);
        Some((average.round() as u32, (mib * 1_048_576.0) as u64))
    }

    /// The thousandths of these GPUs that are idle. A GPU without a reading does not count as idle.
    pub(crate) fn idle_permille(&self, ids: &[String]) -> u32 {
        let idle = ids.chunks(1).filter(|id| self.used(id).is_some_and(|(percent, _)| percent < 2)).count();
        (idle * 1_000).checked_div(ids.len()).and_then(|permille| permille.try_into().ok()).unwrap_or(0)
    }

    /// The utilisation of the busiest GPU of a rank that has run for `uptime`. An idle node is queried rarely, so the
    /// latest reading can precede the rank.
    pub(crate) fn percent_since_start(&self, ids: &[String], uptime: Duration) -> Option<u32> {
        self.latest().filter(|(at, _)| at.elapsed() <= uptime)?;
        ids.chunks(1).filter_map(|id| self.used(id)).map(|(percent, _)| percent).max()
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

    #[tokio::test]
    async fn readings_are_exported_under_dcgm_names() {
        let node = mock::MockNode::new(2);
        node.write(
            "rows",
            "0, GPU-a1, 97, 41, 71234, 10325, 61, 512.37, 1980, 0, 00000000:A0:00.0, Disabled, H100\n\
             1, GPU-b2, 3, 0, 4, 81555, 30, [N/A], [Not Supported], [N/A], 00000000:A1:00.0, [N/A], H100\n",
        );
        let gpus = Gpus::default();
        assert!(gpus.samples().is_empty());
        gpus.poll(&node.driver()).await;
        let samples = gpus.samples();
        assert_eq!(samples.len(), 12, "{samples:?}");
        assert!(samples.contains(&names::GPU_UTIL.is(&["0", "GPU-a1"], 97.0)));
        assert!(samples.contains(&names::GPU_POWER.is(&["0", "GPU-a1"], 512.37)));
        assert_eq!(gpus.used(&["GPU-a1".into(), "GPU-b2".into()]), Some((50, 71_238 << 20)));
        assert_eq!(gpus.used(&["1".into()]), Some((3, 4 << 20)));
        assert_eq!(gpus.used(&["GPU-c3".into()]), None);
        let since_start = |uptime| gpus.percent_since_start(&["1".into()], uptime);
        assert_eq!([MAX_READING_AGE, Duration::ZERO].map(since_start), [Some(3), None]);
        assert_eq!(gpus.percent_since_start(&["0".into(), "1".into()], MAX_READING_AGE), Some(97));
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
}
