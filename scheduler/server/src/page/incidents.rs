//! The incidents of jobs as JSON.

use firefly_proto::scheduler::Incident;
use firefly_types::NodeId;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The maximum number of incidents listed for an array.
const MAX_INCIDENTS: usize = 100;

/// The marks of a job or an array in a list: each kind, and whether one of that kind is ongoing.
pub(super) fn kinds<'a>(incidents: impl IntoIterator<Item = &'a Incident>) -> Value {
    let mut kinds = BTreeMap::new();
    for incident in incidents {
        *kinds.entry(incident.kind().name()).or_insert(false) |= incident.ended_unix_ms == 0;
    }
    kinds.into_iter().map(|mark| json!(mark)).collect()
}

/// The newest first. The jobs of an array come with their labels.
pub(super) fn list(mut incidents: Vec<(Option<String>, &Incident)>) -> Value {
    incidents.sort_by_key(|(_, incident)| Reverse(incident.detected_unix_ms));
    let entry = |(job, incident): (Option<String>, &Incident)| {
        json!({
            "job": job,
            "kind": incident.kind().name(),
            "ongoing": incident.ended_unix_ms == 0,
            "attempt": incident.epoch,
            "began": incident.began_unix_ms,
            "ended": incident.ended_unix_ms,
            "rank": incident.process_rank,
            "node": incident.node_id.map(|node| NodeId(node).to_string()),
            "step": incident.step,
            "cause": incident.cause,
            "location": incident.location,
            "slowdown": incident.slowdown,
            "lost": incident.lost_ms,
            "lines": incident.lines,
        })
    };
    incidents.into_iter().take(MAX_INCIDENTS).map(entry).collect()
}
