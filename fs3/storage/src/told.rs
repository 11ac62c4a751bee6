//! What metrics tell of a storage server.

use crate::clock::now;
use crate::node::Node;
use firefly_metrics::{Offer, Sample, Standing, names};
use firefly_proto::mgmtd::LocalState;
use std::sync::Arc;

/// Tells of the node as long as this is kept.
pub(crate) fn offer(node: &Arc<Node>) -> (Offer, Offer) {
    let (told, stands) = (Arc::downgrade(node), Arc::downgrade(node));
    let tells = firefly_metrics::offer(move || {
        let node = told.upgrade();
        async move { node.map_or_else(Vec::new, |node| samples(&node)) }
    });
    let stands = firefly_metrics::stands("storage", move || match stands.upgrade() {
        Some(node) if node.lease_until() > now() => Standing::Serves,
        _ => Standing::Waits("it has no lease, because the manager is not responding".into()),
    });
    (tells, stands)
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
