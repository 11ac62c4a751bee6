//! Job traces for the web UI, with one track per kind of event, downsampled to screen resolution.

use super::routes::Query;
use super::session::{ApiError, WebSession};
use crate::JobResult;
use crate::limits::StreamKind;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::scheduler_server::Scheduler;
use firefly_types::NodeId;
use firefly_types::trace::{ARGUMENTS, NCCL_ROUTES, VALUE};
use futures::{StreamExt, TryStreamExt, future, stream};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The number of buckets in the visible time range.
const BUCKETS: u64 = 500;
/// The number of ranks shown. `ff job trace` shows the others.
const MAX_RANKS: u32 = 8;

/// The traces of the given ranks in all attempts. An empty list selects the first ranks.
pub(super) async fn fetch(
    session: &WebSession,
    job: String,
    ranks: Vec<u32>,
) -> Result<Vec<wire::RankTrace>, ApiError> {
    let _permit = session.open_stream(StreamKind::Trace).await?;
    send(session, wire::TraceRequest { job, ranks, summary: false }).await
}

async fn send(session: &WebSession, request: wire::TraceRequest) -> Result<Vec<wire::RankTrace>, ApiError> {
    let summary = request.summary;
    let replies = session.site.service.trace(session.ask("Trace", request)?).await?.into_inner();
    Ok(replies.try_filter(|trace| future::ready(summary || trace.rank < MAX_RANKS)).try_collect().await?)
}

/// The results of the listed jobs of an array.
pub(super) async fn results(session: &WebSession, array: String) -> Result<Value, ApiError> {
    let caller = session.caller.clone();
    let labels = session.site.actor.query(move |view| {
        Selection::find(view.core, &array, &caller).map(|selected| {
            let jobs = selected.jobs().iter().take(super::job::MAX_MEMBERS);
            jobs.filter_map(|id| view.core.job(*id))
                .map(|job| (job.label(), crate::convert::state_word(job.state)))
                .collect::<Vec<_>>()
        })
    });
    let _permit = session.open_stream(StreamKind::Trace).await?;
    let requests = labels.await??.into_iter().map(|(label, state)| async move {
        let traces = send(session, JobResult::request(label.clone())).await;
        traces.map(|traces| JobResult::new(label, state, &traces))
    });
    let requests = stream::iter(Vec::from_iter(requests));
    let mut results: Vec<_> = requests.buffered(JobResult::MAX_CONCURRENT_REQUESTS).try_collect().await?;
    JobResult::keep_differences(&mut results);
    Ok(json!(results))
}

/// The trace between `from` and `until`, in Unix milliseconds.
pub(super) async fn answer(session: &WebSession, job: String, query: &Query) -> Result<Value, ApiError> {
    let (from, until) = (query.number("from").unwrap_or(0u64), query.number("until").unwrap_or(0u64));
    let ns = |ms: u64| ms.saturating_mul(1_000_000);
    let window = (ns(from), ns(until.max(from.saturating_add(1))));
    let mut ranks: BTreeMap<u32, Rank> = BTreeMap::new();
    for trace in fetch(session, job, Vec::new()).await? {
        ranks.entry(trace.rank).or_default().take(trace);
    }
    let ranks: Vec<Value> = ranks.into_iter().map(|(number, rank)| rank.into_json(number, window)).collect();
    Ok(json!({ "parts": BUCKETS, "ranks": ranks }))
}

/// A rank's events from all attempts and processes.
#[derive(Default)]
struct Rank {
    nodes: BTreeSet<u32>,
    missing: BTreeSet<String>,
    lanes: BTreeMap<String, Vec<wire::TraceEvent>>,
}

impl Rank {
    fn take(&mut self, trace: wire::RankTrace) {
        self.nodes.insert(trace.node_id);
        self.missing.extend(Some(trace.missing).filter(|missing| !missing.is_empty()));
        let is_timed = |name: &str| !name.starts_with(VALUE) && ![ARGUMENTS, NCCL_ROUTES].contains(&name);
        for lane in trace.lanes.into_iter().filter(|lane| is_timed(&lane.name)) {
            self.lanes.entry(lane.name).or_default().extend(lane.events);
        }
    }

    fn into_json(self, number: u32, window: (u64, u64)) -> Value {
        let bar = |b: Bar| json!([b.from, b.until - b.from, b.name, b.events, b.ns / 1_000, b.bytes]);
        let lanes = self.lanes.into_iter().filter_map(|(name, events)| {
            let bars = bars(&events, window);
            let bars: Vec<Value> = bars.into_iter().map(bar).collect();
            (!bars.is_empty()).then(|| json!({ "name": name, "bars": bars }))
        });
        json!({
            "rank": number,
            "nodes": self.nodes.into_iter().map(|node| NodeId(node).to_string()).collect::<Vec<_>>(),
            "missing": self.missing,
            "lanes": lanes.collect::<Vec<_>>(),
        })
    }
}

/// Events that overlap on the screen, merged into one.
#[derive(Debug, Default, PartialEq, Eq)]
struct Bar {
    /// In buckets.
    from: u64,
    until: u64,
    /// The name of the longest event.
    name: String,
    events: u64,
    /// The total duration.
    ns: u64,
    bytes: u64,
    longest: u64,
}

fn bars(events: &[wire::TraceEvent], (from, until): (u64, u64)) -> Vec<Bar> {
    let length = u128::from(until.saturating_sub(from).max(1));
    let part = |at: u64| u128::from(at.clamp(from, until) - from) * u128::from(BUCKETS);
    let end = |event: &wire::TraceEvent| event.begin_unix_ns.saturating_add(event.duration_ns);
    let mut events: Vec<_> = events.iter().filter(|e| e.begin_unix_ns < until && end(e) >= from).collect();
    events.sort_by_key(|event| event.begin_unix_ns);
    let mut bars: Vec<Bar> = Vec::new();
    for event in events {
        let begins = u64::try_from(part(event.begin_unix_ns) / length).unwrap_or(0).min(BUCKETS - 1);
        let ends = u64::try_from(part(end(event)) / length).unwrap_or(0).max(begins + 1);
        let apart = bars.last().is_none_or(|last| begins >= last.until);
        if apart {
            bars.push(Bar { from: begins, ..Bar::default() });
        }
        let Some(bar) = bars.last_mut() else { continue };
        bar.until = bar.until.max(ends);
        (bar.events, bar.bytes) = (bar.events + 1, bar.bytes.saturating_add(event.bytes));
        bar.ns = bar.ns.saturating_add(event.duration_ns);
        if bar.name.is_empty() || event.duration_ns > bar.longest {
            (bar.longest, bar.name) = (event.duration_ns, event.name.clone());
        }
    }
    bars
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_events_merge_into_one_bar() {
        let event = |name: &str, begin_unix_ns, duration_ns| wire::TraceEvent {
            name: name.into(),
            begin_unix_ns,
            duration_ns,
            bytes: 1,
        };
        // A bucket is 10 ns.
        let window = (1_000, 6_000);
        let events = [
            event("before", 0, 999),
            event("over the edge", 900, 110),
            event("a", 1_205, 3),
            event("b", 1_212, 4),
            event("c", 1_208, 3),
            event("none", 3_000, 0),
            event("to the end", 5_990, 99),
            event("after", 6_000, 1),
        ];
        let bars = bars(&events, window);
        let trace: Vec<_> = bars.iter().map(|b| (b.from, b.until, b.name.as_str(), b.events, b.ns)).collect();
        let wanted = [
            (0, 1, "over the edge", 1, 110),
            (20, 21, "a", 2, 6),
            (21, 22, "b", 1, 4),
            (200, 201, "none", 1, 0),
            (499, 500, "to the end", 1, 99),
        ];
        assert_eq!(trace, wanted);
    }
}
