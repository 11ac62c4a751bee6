//! The incidents of jobs as JSON.

use firefly_proto::scheduler::{Incident, ProcessRole, RankStacks};
use firefly_types::NodeId;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The maximum number of incidents listed for an array.
const MAX_INCIDENTS: usize = 100;
const MAX_STACKS: usize = 16;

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

/// The main threads of saved stacks. Equal ones are grouped, and the rarest is first, because it is often the cause.
pub(super) fn stacks(ranks: &[RankStacks]) -> Value {
    let mut groups: BTreeMap<_, Vec<u32>> = BTreeMap::new();
    for rank in ranks {
        for process in rank.processes.iter().filter(|process| process.role() != ProcessRole::Launcher) {
            let frames = process.threads.iter().take(1).flat_map(|thread| &thread.frames);
            let lines = Vec::from_iter(frames.map(|f| format!("{} ({}:{})", f.function, f.file, f.line)));
            let key = (process.role() == ProcessRole::LoaderWorker, &process.program, lines);
            groups.entry(key).or_default().push(process.process_rank.unwrap_or(rank.rank));
        }
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|((is_worker, _, lines), ranks)| (lines.is_empty(), *is_worker, ranks.len()));
    let groups = groups.into_iter().take(MAX_STACKS).map(|((is_worker, program, lines), ranks)| {
        json!({ "ranks": ranks, "program": if is_worker { "data loader worker" } else { program }, "frames": lines })
    });
    json!({ "attempt": ranks.first().map(|rank| rank.epoch), "groups": Vec::from_iter(groups) })
}
