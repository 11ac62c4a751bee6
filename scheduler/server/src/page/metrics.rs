//! The values that a job logs or reports, as series for charts.

use crate::results::{JobResult, STEPS_TRACK, step_number, value_step};
use firefly_proto::scheduler as wire;
use firefly_types::trace::VALUE;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The limits on points per response and per series. Longer series are averaged.
const MAX_POINTS: usize = 30_000;
const MAX_SERIES_POINTS: usize = 3_000;

/// Unix milliseconds, the value if it is finite, and the training step if it is known.
type Point = (u64, Option<f64>, Option<u64>);

/// One series for each metric, rank and attempt, and the reasons for missing traces.
pub(super) fn series(traces: &[wire::RankTrace]) -> Value {
    let mut samples: BTreeMap<(&str, u32, u32), Vec<&wire::TraceEvent>> = BTreeMap::new();
    let mut steps: BTreeMap<u32, Vec<Step>> = BTreeMap::new();
    for trace in traces {
        for lane in &trace.lanes {
            if let Some(name) = lane.name.strip_prefix(VALUE) {
                // The named events are the summary. The others may be means, so the curve ends with the last value.
                let points = lane.events.iter().filter(|event| matches!(event.name.as_str(), "" | "last"));
                samples.entry((name, trace.rank, trace.epoch)).or_default().extend(points);
            } else if lane.name == STEPS_TRACK {
                steps.entry(trace.epoch).or_default().extend(lane.events.iter().filter_map(Step::of));
            }
        }
    }
    steps.values_mut().for_each(|steps| steps.sort_unstable_by_key(|step| step.end_ns));
    let limit = (MAX_POINTS / samples.len().max(1)).clamp(1, MAX_SERIES_POINTS);
    let series = samples.into_iter().map(|((name, rank, attempt), mut events)| {
        events.sort_by_key(|event| event.begin_unix_ns);
        events.dedup_by_key(|event| (event.begin_unix_ns, event.bytes));
        let points = points(&events, steps.get(&attempt).map_or(&[], Vec::as_slice), limit);
        json!({ "name": name, "rank": rank, "attempt": attempt, "points": points })
    });
    let JobResult { missing, arguments, .. } = JobResult::new(String::new(), "", traces);
    json!({ "series": series.collect::<Vec<_>>(), "missing": missing, "arguments": arguments })
}

struct Step {
    begin_ns: u64,
    end_ns: u64,
    number: u64,
}

impl Step {
    fn of(event: &wire::TraceEvent) -> Option<Self> {
        let number = step_number(event)?;
        let end_ns = event.begin_unix_ns.saturating_add(event.duration_ns);
        Some(Self { begin_ns: event.begin_unix_ns, end_ns, number })
    }
}

/// The step that ended closest to a time, because a program may report a value just before or just
/// after its step. `None` before the oldest step that the trace still has.
fn step_at(steps: &[Step], ns: u64) -> Option<u64> {
    let oldest = steps.first().filter(|oldest| ns >= oldest.begin_ns)?;
    let next = steps.partition_point(|step| step.end_ns < ns);
    // No event ends at the first report, which only starts the clock.
    if next == 0 && ns - oldest.begin_ns < oldest.end_ns - ns {
        return None;
    }
    let neighbours = steps[next.saturating_sub(1)..].iter().take(2);
    neighbours.min_by_key(|step| step.end_ns.abs_diff(ns)).map(|step| step.number)
}

/// At most `limit` means of consecutive samples, and then the last sample, which the legend shows.
fn points(samples: &[&wire::TraceEvent], steps: &[Step], limit: usize) -> Vec<Point> {
    let point = |group: &[&wire::TraceEvent]| {
        let mean = group.iter().map(|sample| f64::from_bits(sample.bytes)).sum::<f64>() / group.len() as f64;
        let middle = group[group.len() / 2];
        let step = value_step(middle).or_else(|| step_at(steps, middle.begin_unix_ns));
        (middle.begin_unix_ns / 1_000_000, mean.is_finite().then_some(mean), step)
    };
    let (earlier, last) = samples.split_at(samples.len().saturating_sub(1));
    earlier.chunks(earlier.len().div_ceil(limit).max(1)).chain(last.chunks(1)).map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn sample(ms: u64, value: f64) -> wire::TraceEvent {
        wire::TraceEvent { begin_unix_ns: ms * MS, bytes: value.to_bits(), ..Default::default() }
    }

    fn trace(epoch: u32, lanes: Vec<(&str, Vec<wire::TraceEvent>)>) -> wire::RankTrace {
        let lane = |(name, events): (&str, _)| wire::TraceLane { name: name.into(), pid: 1, events };
        wire::RankTrace { epoch, lanes: lanes.into_iter().map(lane).collect(), ..Default::default() }
    }

    #[test]
    fn a_value_keeps_its_recorded_step_when_the_trace_has_lost_that_step() {
        let loss = wire::TraceEvent { duration_ns: 41, ..sample(50, 4.0) };
        let traces = [trace(1, vec![("value: loss", vec![loss])])];
        assert_eq!(JobResult::new(String::new(), "", &traces).metrics["loss"].min_step, Some(40));
        assert_eq!(series(&traces)["series"][0]["points"], json!([[50, 4.0, 40]]));
    }

    #[test]
    fn each_attempt_is_a_series_and_values_get_the_nearest_step() {
        let step = |number: u64| wire::TraceEvent {
            name: format!("step {number}"),
            begin_unix_ns: (number - 1) * 100 * MS,
            duration_ns: 100 * MS,
            bytes: 0,
        };
        let losses = vec![sample(50, 4.0), sample(101, 3.0), sample(199, 2.0), sample(301, f64::NAN)];
        let traces = [
            trace(2, vec![("value: loss", vec![sample(900, 1.0)])]),
            trace(1, vec![("value: loss", losses), ("steps", vec![step(2), step(3), step(4)])]),
        ];
        let first = json!([[50, 4.0, null], [101, 3.0, null], [199, 2.0, 2], [301, null, 3]]);
        let expected = json!([
            { "name": "loss", "rank": 0, "attempt": 1, "points": first },
            { "name": "loss", "rank": 0, "attempt": 2, "points": [[900, 1.0, null]] },
        ]);
        assert_eq!(series(&traces)["series"], expected);
    }

    #[test]
    fn a_curve_of_means_ends_with_the_last_value() {
        let last = |ms, value| wire::TraceEvent { name: "last".into(), ..sample(ms, value) };
        let points =
            |events| series(&[trace(1, vec![("value: loss", events)])])["series"][0]["points"].clone();
        assert_eq!(points(vec![sample(5, 4.0), last(9, 3.0)]), json!([[5, 4.0, null], [9, 3.0, null]]));
        assert_eq!(points(vec![sample(5, 4.0), last(5, 4.0)]), json!([[5, 4.0, null]]));
    }

    #[test]
    fn long_series_are_averaged() {
        let samples = [sample(1, 1.0), sample(2, 2.0), sample(3, 6.0), sample(4, 5.0), sample(5, 6.0)];
        let samples: Vec<_> = samples.iter().collect();
        assert_eq!(
            points(&samples, &[], 2),
            [(2, Some(1.5), None), (4, Some(5.5), None), (5, Some(6.0), None)]
        );
        assert_eq!(points(&[], &[], 2), []);
    }
}
