//! The metrics of a mount.

use crate::fs::Core;
use crate::kernel::Notifier;
use firefly_metrics::{Readiness, Registration, Sample, names};
use std::path::Path;
use std::sync::Arc;

/// Exports the metrics of the mount at `path` while the result exists.
pub(crate) fn offer(core: &Arc<Core>, path: &Path) -> (Registration, Registration) {
    let (core, path) = (Arc::downgrade(core), path.display().to_string());
    let collector = firefly_metrics::register_collector(move || {
        let samples = core.upgrade().map_or_else(Vec::new, |core| samples(&core, &path));
        std::future::ready(samples)
    });
    (collector, firefly_metrics::register_readiness("mount", || Readiness::Serves))
}

fn samples(core: &Core, path: &str) -> Vec<Sample> {
    let stats = core.fs.stats();
    let mut samples = vec![
        names::MOUNT.is(&[path], 1.0),
        names::READ.counts(&[], stats.bytes_read),
        names::WRITTEN.counts(&[], stats.bytes_written),
        names::RETRIES.counts(&[], stats.retries),
        names::SWITCHES.counts(&[], stats.replica_switches),
        names::MISMATCHES.counts(&[], stats.checksum_mismatches),
        names::MISSING_CHUNKS.counts(&[], stats.missing_chunks),
        names::LOST_CHANGES.counts(&[], stats.lost_changes),
        names::DIRTY.counts(&[], stats.dirty_bytes),
    ];
    for (operation, spread, [failed, ..]) in
        core.notifier().map(Notifier::calls).into_iter().flat_map(|c| c.all())
    {
        samples.push(names::OPERATIONS.histogram(&[operation], spread));
        samples.push(names::OPERATION_FAILURES.counts(&[operation], failed));
    }
    samples
}
