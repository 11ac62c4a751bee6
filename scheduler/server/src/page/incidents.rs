//! The incidents of jobs as JSON.

use crate::stack_groups::{Group, Grouping};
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

/// The main threads of saved stacks, in the groups and the order of `ff job stacks`.
pub(super) fn stacks(ranks: Vec<RankStacks>) -> Value {
    let mut grouping = Grouping::default();
    ranks.into_iter().for_each(|rank| grouping.add(rank));
    let is_shown = |group: &Group<'_>| group.key.is_main && group.key.role != ProcessRole::Launcher;
    let entry = |Group { key, members }| {
        let is_worker = key.role == ProcessRole::LoaderWorker;
        json!({
            "ranks": Vec::from_iter(members.iter().map(|member| member.shown_rank())),
            "program": if is_worker { "data loader worker" } else { &members[0].program },
            "frames": Vec::from_iter(key.frames.iter().map(|f| format!("{} ({}:{})", f.function, f.file, f.line))),
        })
    };
    let groups = grouping.groups().into_iter().filter(is_shown).take(MAX_STACKS).map(entry);
    json!({ "attempt": grouping.epoch, "groups": Vec::from_iter(groups) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::{Frame, ProcessStacks, ProcessState, ThreadStack};

    #[test]
    fn a_stopped_rank_is_shown_first_although_its_stack_equals_the_others() {
        let rank = |rank, state: ProcessState| {
            let frames =
                vec![Frame { function: "main".into(), file: "a.py".into(), line: 7, ..Frame::default() }];
            let threads = vec![ThreadStack { state: state.into(), frames, ..ThreadStack::default() }];
            RankStacks {
                rank,
                processes: vec![ProcessStacks { threads, ..Default::default() }],
                ..Default::default()
            }
        };
        let states = [ProcessState::Sleeping, ProcessState::Stopped, ProcessState::Sleeping];
        let shown = stacks((0..).zip(states).map(|(number, state)| rank(number, state)).collect());
        let group = |ranks: &[u32]| json!({ "ranks": ranks, "program": "", "frames": ["main (a.py:7)"] });
        assert_eq!(shown["groups"], json!([group(&[1]), group(&[0, 2])]));
    }
}
