//! Metrics and readiness of a storage server.

use crate::clock::now;
use crate::node::Node;
use firefly_metrics::{Readiness, Registration, Sample, names};
use firefly_proto::mgmtd::LocalState;
use std::sync::Arc;

/// Exports the node's metrics and readiness until the result is dropped.
pub(crate) fn offer(node: &Arc<Node>) -> (Registration, Registration) {
    let (for_samples, readiness) = (Arc::downgrade(node), Arc::downgrade(node));
    let samples_offer = firefly_metrics::register_collector(move || {
        let node = for_samples.upgrade();
        async move { node.map_or_else(Vec::new, |node| samples(&node)) }
    });
    let readiness = firefly_metrics::register_readiness("storage", move || match readiness.upgrade() {
        Some(node) if node.lease_until() > now() => Readiness::Serves,
        _ => Readiness::Waits("it has no lease, because the manager is not responding".into()),
    });
    (samples_offer, readiness)
}

fn samples(node: &Node) -> Vec<Sample> {
    let mut samples = node.report.samples("storage");
    for report in node.reports().1 {
        let name = format!("t{}", report.target_id);
        let target = &[name.as_str()];
        let copied = report.resync.map_or(0, |resync| resync.copied_bytes);
        samples.extend([
            names::TARGET_USED.counts(target, report.used_bytes),
            names::TARGET_ALL.counts(target, report.capacity_bytes),
            names::DISK_FREE.counts(target, report.disk_free_bytes),
            names::TARGET_FULL.counts(target, report.is_full.into()),
            names::TARGET_SERVES.counts(target, (report.state() == LocalState::UpToDate).into()),
            names::FILLED.counts(target, copied),
        ]);
    }
    samples
}
