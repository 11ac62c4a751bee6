//! The stored part of a job's diagnosis: its incidents, and the durations learnt from its attempts.

use crate::text::duration;
use crate::time::Now;
use firefly_proto::scheduler::{Incident, IncidentKind};
use std::collections::BTreeMap;

const MAX_INCIDENTS: usize = 64;
const MAX_KNOWN_PAUSES: usize = 16;
/// The number of incidents that `ff job why` describes.
const MAX_EXPLAINED: usize = 5;

/// What outlives an attempt and a restart of the scheduler. It is stored in the Protocol Buffers encoding.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    /// The newest is last.
    #[prost(message, repeated, tag = "1")]
    pub incidents: Vec<Incident>,
    /// The usual duration of a step.
    #[prost(int64, tag = "2")]
    pub(crate) step_ms: i64,
    /// The longest idle pause in training that ended by itself.
    #[prost(int64, tag = "3")]
    pub(crate) idle_ms: i64,
    /// The longest start-up, checkpoint, compilation, evaluation or other visible work without progress.
    #[prost(int64, tag = "4")]
    pub(crate) phase_ms: i64,
    /// The latest attempt that was seen working for some time.
    #[prost(uint32, tag = "5")]
    pub(crate) active_epoch: u32,
    /// The longest busy pause in training that ended by itself, and that looked like spinning.
    #[prost(int64, tag = "6")]
    pub(crate) spin_ms: i64,
    /// By source line, the longest pause that outlasted the hang timeout and ended by itself.
    #[prost(btree_map = "string, int64", tag = "7")]
    pub(crate) pauses: BTreeMap<String, i64>,
}

impl Record {
    /// The incident of this kind that continues. There is at most one.
    pub(crate) fn open(&mut self, kind: IncidentKind) -> Option<&mut Incident> {
        self.incidents.iter_mut().rfind(|incident| incident.kind() == kind && incident.ended_unix_ms == 0)
    }

    pub(crate) fn add(&mut self, incident: Incident) {
        if self.incidents.len() >= MAX_INCIDENTS {
            let oldest = self.incidents.iter().position(|incident| incident.ended_unix_ms > 0);
            self.incidents.remove(oldest.unwrap_or(0));
        }
        self.incidents.push(incident);
    }

    /// Remembers a pause at a source line. Returns the longest one there, unless too many lines are known.
    pub(crate) fn add_pause(&mut self, location: &str, ms: i64) -> Option<i64> {
        (self.pauses.len() < MAX_KNOWN_PAUSES || self.pauses.contains_key(location)).then(|| {
            let known = self.pauses.entry(location.into()).or_default();
            *known = ms.max(*known);
            *known
        })
    }

    /// Ends all incidents that continue. Returns whether there were any.
    pub(crate) fn close_all(&mut self, now: Now) -> bool {
        let open = self.incidents.iter_mut().filter(|incident| incident.ended_unix_ms == 0);
        open.map(|incident| close(incident, now.unix_ms)).count() > 0
    }

    /// The latest incidents for users: those that continue, then the newest first.
    pub(crate) fn explain(&self, now: Now) -> Vec<String> {
        let mut incidents: Vec<&Incident> = self.incidents.iter().rev().collect();
        incidents.sort_by_key(|incident| incident.ended_unix_ms > 0);
        let mut lines: Vec<String> =
            incidents.iter().take(MAX_EXPLAINED).flat_map(|i| describe(i, now)).collect();
        if incidents.len() > MAX_EXPLAINED {
            lines.push(format!("--json lists all {} incidents", incidents.len()));
        }
        lines
    }
}

pub(crate) fn close(incident: &mut Incident, unix_ms: u64) {
    incident.ended_unix_ms = unix_ms.max(incident.began_unix_ms).max(1);
    if incident.kind() == IncidentKind::Hang {
        incident.lost_ms = incident.ended_unix_ms - incident.began_unix_ms;
    }
}

/// An incident's lines, with its attempt and duration.
pub(crate) fn describe(incident: &Incident, now: Now) -> Vec<String> {
    let since_start = |unix_ms: u64| duration(unix_ms.saturating_sub(incident.began_unix_ms));
    let remark = match (incident.ended_unix_ms, incident.kind()) {
        (0, _) => format!("for {} now", since_start(now.unix_ms)),
        (_, IncidentKind::Crash | IncidentKind::NonFinite) => format!("attempt {}", incident.epoch),
        (ended, _) => format!("attempt {}; ended after {}", incident.epoch, since_start(ended)),
    };
    let mut lines = incident.lines.clone();
    if let Some(first) = lines.first_mut() {
        *first = format!("{first} ({remark})");
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;

    #[test]
    fn the_oldest_ended_incidents_are_dropped() {
        let mut record = Record::default();
        for step in 0..100 {
            record.add(Incident { step: Some(step), ended_unix_ms: step, ..Incident::default() });
        }
        let steps: Vec<_> = record.incidents.iter().filter_map(|incident| incident.step).collect();
        assert_eq!((steps.len(), steps[0], steps[1]), (MAX_INCIDENTS, 0, 37));
    }

    #[test]
    fn the_stored_format_is_stable() {
        let incident = Incident { kind: IncidentKind::Hang.into(), epoch: 2, ..Incident::default() };
        let record = Record {
            incidents: vec![incident],
            step_ms: 3,
            idle_ms: 4,
            phase_ms: 5,
            active_epoch: 6,
            spin_ms: 7,
            pauses: [("a".into(), 8)].into(),
        };
        let pauses = [58, 5, 10, 1, b'a', 16, 8];
        let expected = [&[10, 4, 8, 1, 16, 2, 16, 3, 24, 4, 32, 5, 40, 6, 48, 7][..], &pauses].concat();
        assert_eq!(record.encode_to_vec(), expected);
    }
}
