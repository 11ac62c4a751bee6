//! The manager's record of probe results, and of the verdicts that followed from them. None of it is durable.

use firefly_proto::mgmtd::ProbeReport;
use firefly_types::{ClientId, Nanos};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The last report of one server or client.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProbeLog {
    pub(crate) reports: Vec<ProbeReport>,
    pub(crate) received: Nanos,
    /// Its reports have arrived without a gap since then. Before, it may have been paused.
    pub(crate) running_since: Nanos,
}

impl ProbeLog {
    pub(crate) fn record(&mut self, reports: Vec<ProbeReport>, now: Nanos, max_gap: Duration) {
        if self.received == Nanos::ZERO || now.since(self.received) > max_gap {
            self.running_since = now;
        }
        (self.reports, self.received) = (reports, now);
    }

    /// For how long the probe has been unanswered while both its sender and `peer` were running.
    pub(crate) fn failed_for(&self, report: &ProbeReport, peer: &Self) -> Duration {
        let end = self.received.min(peer.received);
        let unanswered =
            Duration::from_millis(report.unanswered_ms.into()).saturating_sub(self.received.since(end));
        unanswered.min(end.since(self.running_since.max(peer.running_since)))
    }
}

/// Where a client's report comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientOrigin {
    /// The IP address of its connection.
    pub ip: String,
    /// The id of its access key, if it has one.
    pub key: Option<u64>,
}

/// The progress of an unreachable server towards its return.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probation {
    /// Since when there has been no evidence against it.
    pub(crate) unaccused: Nanos,
    /// Since when it has also exchanged probes with a server that is in service.
    pub(crate) answered: Nanos,
}

#[derive(Debug, Default)]
pub(crate) struct Reachability {
    /// The clients that are reporting failures.
    pub(crate) clients: BTreeMap<ClientId, (ClientOrigin, ProbeLog)>,
    /// The addresses of the servers that are blamed for failing paths, including those that are not out yet.
    pub(crate) blamed: BTreeSet<String>,
    /// Of each server that is out as unreachable.
    pub(crate) probation: BTreeMap<String, Probation>,
    /// When each server last returned, and how often it has returned lately.
    pub(crate) returns: BTreeMap<String, (Nanos, u32)>,
}
