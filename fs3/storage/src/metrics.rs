//! Metrics and readiness of a storage server.

use crate::clock::now;
use crate::node::Node;
use crate::server::Server;
use crate::service::StorageService;
use firefly_metrics::{Readiness, Registration, Sample, Value, names};
use firefly_proto::mgmtd::{LocalState, PublicState};
use std::collections::HashSet;
use std::sync::Arc;

/// Exports the server's metrics and readiness until the result is dropped.
pub(crate) fn offer(service: &Arc<StorageService>) -> (Registration, Registration) {
    let (for_samples, for_readiness) = (Arc::downgrade(service), Arc::downgrade(&service.server));
    let samples_offer = firefly_metrics::register_collector(move || {
        let service = for_samples.upgrade();
        async move { service.map_or_else(Vec::new, |service| samples(&service)) }
    });
    let readiness = firefly_metrics::register_readiness("storage", move || {
        for_readiness
            .upgrade()
            .map_or_else(|| Readiness::Waits("it is stopping".into()), |server| readiness(&server))
    });
    (samples_offer, readiness)
}

/// A rolling restart goes on when the server is ready, so its replicas must have caught up by then.
fn readiness(server: &Server) -> Readiness {
    let leased: HashSet<u32> = server
        .disks()
        .iter()
        .filter(|disk| disk.lease_until() > now())
        .map(|disk| disk.disk.node_id.0)
        .collect();
    if leased.is_empty() {
        return Readiness::Waits("it has no lease, because the manager is not responding".into());
    }
    let table = server.shared.tables.borrow().clone();
    let incoming: HashSet<u32> = table.chains.iter().filter_map(|chain| Some(chain.moving?.to)).collect();
    let own = table
        .targets
        .iter()
        .filter(|target| leased.contains(&target.node_id) && !incoming.contains(&target.target_id));
    // A target that is offline for a cause of its own does not catch up by waiting.
    match own.filter(|target| target.state() != PublicState::Serving && target.reason.is_empty()).count() {
        0 => Readiness::Serves,
        behind => Readiness::Waits(format!("{behind} of its targets are not serving yet")),
    }
}

fn samples(service: &StorageService) -> Vec<Sample> {
    let mut samples: Vec<Sample> = service.tasks.samples().into();
    for probe in service.server.shared.prober.reports() {
        samples.push(names::PROBE_UNANSWERED.is(&[&probe.address], f64::from(probe.unanswered_ms) / 1e3));
    }
    let disks = service.server.disks();
    // The disks' event counters have no label for the disk, so they are added up.
    for sample in disks.iter().flat_map(|disk| disk.report.samples("storage")) {
        let same = samples
            .iter_mut()
            .find(|other| other.metric.name == sample.metric.name && other.labels == sample.labels);
        match (same, &sample.value) {
            (Some(Sample { value: Value::Number(sum), .. }), Value::Number(more)) => *sum += more,
            _ => samples.push(sample),
        }
    }
    samples.extend(disks.iter().flat_map(|disk| disk_samples(disk)));
    samples
}

fn disk_samples(node: &Node) -> Vec<Sample> {
    let name = node.disk.node_id.to_string();
    let mut samples = vec![
        names::DISK_BUSY.is(&[&name], node.meter.totals().0.as_secs_f64()),
        names::DISK_WINDOW.counts(&[&name], node.admission.window()),
    ];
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
