//! The periods in which a node had acknowledged changes that were not committed.
//!
//! If other nodes stop waiting for it then, those changes are lost or appear late, as documented. The checker has no
//! model of that, so it checks such a run only up to the first of them. Directed tests cover the rest.

use super::program::Absence;
use super::time::elapsed;
use firefly_types::lock;
use fs3_client::Fs3;
use fs3_core::leases::LIVENESS_TIMEOUT;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A message takes longer than this to fail, so a change that is ever at risk is seen.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Uncommitted(Arc<Mutex<Vec<Absence>>>);

impl Uncommitted {
    /// Samples the nodes until the run ends.
    pub(super) fn watch(nodes: Vec<(u32, Arc<Fs3>)>) -> Self {
        let periods: Arc<Mutex<Vec<Absence>>> = Arc::default();
        let recorded = periods.clone();
        tokio::spawn(async move {
            loop {
                let begin = elapsed().as_nanos() as u64;
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                let (mut periods, end) = (lock(&recorded), elapsed().as_nanos() as u64);
                for (node, _) in nodes.iter().filter(|(_, fs)| fs.uncommitted_changes() > 0) {
                    match periods.iter_mut().rfind(|period| period.node == *node && period.end == begin) {
                        Some(period) => period.end = end,
                        None => periods.push(Absence { node: *node, begin, end }),
                    }
                }
            }
        });
        Self(periods)
    }

    /// When the first change was made that other nodes did not wait for. `silent` periods begin at the node's last
    /// poll, and `stalled` ones when the others proceed.
    pub(super) fn first_loss(&self, silent: &[Absence], stalled: &[Absence]) -> Option<u64> {
        let margin = SAMPLE_INTERVAL.as_nanos() as u64;
        let overlaps = |period: &Absence, away: &Absence, delay: Duration| {
            let begin = away.begin + delay.as_nanos() as u64;
            away.node == period.node && period.begin <= away.end && period.end + margin >= begin
        };
        let is_lost = |period: &&Absence| {
            silent.iter().any(|away| overlaps(period, away, LIVENESS_TIMEOUT))
                || stalled.iter().any(|away| overlaps(period, away, Duration::ZERO))
        };
        lock(&self.0).iter().filter(is_lost).map(|period| period.begin).min()
    }
}
