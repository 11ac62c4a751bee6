//! `ff job trace`: a timeline of scheduler decisions and rank activity, in the JSON trace format of Perfetto and
//! Chrome.

use anyhow::{Context as _, Result};
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Attempt, Job, LogChunk, LogsRequest, RankTrace, TraceEvent, TraceRequest};
use firefly_types::NodeId;
use firefly_types::trace::{ARGUMENTS, NCCL_ROUTES, RATES, VALUE};
use scheduler_client::{label, now_ms};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Consecutive events may seem to overlap by this much, because the clock is read twice.
const MAX_OVERLAP_NS: u64 = 2_000;
/// The maximum gap between two I/O samples of one continuous curve.
const MAX_SAMPLE_GAP_NS: u64 = 300_000_000;

#[derive(clap::Args, Clone, Debug)]
pub struct TraceArgs {
    /// Job ID or name
    job: String,
    /// Only these ranks [default: the first 16]
    #[arg(long, value_name = "RANK", value_delimiter = ',')]
    rank: Vec<u32>,
    /// Output file, or `-` for standard output [default: JOB.trace.json]
    #[arg(short = 'o', long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// The traces of some ranks in all attempts.
pub(super) async fn fetch(
    scheduler: &mut SchedulerClient<Authenticated>,
    request: TraceRequest,
) -> Result<Vec<RankTrace>, tonic::Status> {
    futures::TryStreamExt::try_collect(scheduler.trace(request).await?.into_inner()).await
}

pub(super) async fn run(
    scheduler: &mut SchedulerClient<Authenticated>,
    args: TraceArgs,
    json: bool,
) -> Result<()> {
    let job = super::get(scheduler, &args.job).await?;
    // Use the ID from now on, so that a newer job with the same name is not traced instead.
    let id = label(&job);
    let request = TraceRequest { job: id.clone(), ranks: args.rank, summary: false };
    let mut ranks = fetch(scheduler, request).await.map_err(|s| sentence(&s))?;
    // No rank has this number, so only the scheduler's messages are returned.
    let request = LogsRequest { job: id.clone(), rank: Some(u32::MAX), ..LogsRequest::default() };
    let mut stream = scheduler.logs(request).await.map_err(|s| sentence(&s))?.into_inner();
    let mut notes = Vec::new();
    while let Some(note) = stream.message().await.map_err(|s| sentence(&s))? {
        notes.push(note);
    }
    ranks.sort_by_key(|rank| (rank.epoch, rank.rank));
    for rank in ranks.iter().filter(|rank| !rank.missing.is_empty()) {
        eprintln!(
            "ff: no trace of rank {} in attempt {}: {}",
            rank.rank,
            rank.epoch,
            firefly_types::text::visible(&rank.missing)
        );
    }
    let text = serde_json::to_vec(&timeline(&job, &notes, &ranks))?;
    let path = args.output.unwrap_or_else(|| PathBuf::from(format!("{id}.trace.json")));
    if json || path == Path::new("-") {
        firefly_console::out::Out.write_all(&text)?;
        return Ok(());
    }
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    let events: usize = ranks.iter().flat_map(|rank| &rank.lanes).map(|track| track.events.len()).sum();
    let error = ranks.iter().map(|rank| rank.clock_error_ns).max().unwrap_or(0);
    println!("{}", path.display());
    eprintln!(
        "{} events, with clocks aligned to within {:.1} ms. Open the file at https://ui.perfetto.dev, which \
         does not upload it",
        events,
        error as f64 / 1e6,
    );
    Ok(())
}

/// Trace events with their timestamps.
struct Timeline {
    /// The start in nanoseconds since 1970. Timestamps are relative, because browsers store them as floating-point
    /// microseconds.
    origin: u64,
    names: Vec<Value>,
    events: Vec<(u64, Value)>,
}

impl Timeline {
    /// Names a group of tracks (`tid` 0), or one track.
    fn name(&mut self, pid: usize, tid: usize, name: &str) {
        let (what, order) = match tid {
            0 => ("process_name", json!({ "sort_index": pid })),
            _ => ("thread_name", json!({ "sort_index": tid })),
        };
        let sort = what.replace("name", "sort_index");
        self.names.push(json!({ "ph": "M", "pid": pid, "tid": tid, "name": what, "args": { "name": name } }));
        self.names.push(json!({ "ph": "M", "pid": pid, "tid": tid, "name": sort, "args": order }));
    }

    fn since(&self, unix_ns: u64) -> f64 {
        unix_ns.saturating_sub(self.origin) as f64 / 1_000.0
    }

    fn slice(&mut self, at: (usize, usize), name: &str, begin: u64, length: u64, more: &Value) {
        let (ts, dur) = (self.since(begin), length as f64 / 1_000.0);
        let event = json!({
            "ph": "X", "pid": at.0, "tid": at.1, "name": name, "ts": ts, "dur": dur, "args": more,
        });
        self.events.push((begin, event));
    }

    /// Adds events, with overlapping ones on separate tracks. Returns the number of tracks.
    fn tracks(&mut self, pid: usize, first: usize, name: &str, events: &[TraceEvent]) -> usize {
        let mut ends: Vec<u64> = Vec::new();
        let mut events: Vec<&TraceEvent> = events.iter().collect();
        events.sort_by_key(|event| event.begin_unix_ns);
        for event in events {
            let track = ends
                .iter()
                .position(|end| *end <= event.begin_unix_ns + MAX_OVERLAP_NS)
                .unwrap_or(ends.len());
            if track == ends.len() {
                ends.push(0);
                self.name(pid, first + track, name);
            }
            let begin = event.begin_unix_ns.max(ends[track]);
            ends[track] = event.begin_unix_ns.saturating_add(event.duration_ns).max(begin);
            let more = if event.bytes > 0 { json!({ "bytes": event.bytes }) } else { json!({}) };
            self.slice((pid, first + track), &event.name, begin, ends[track] - begin, &more);
        }
        ends.len()
    }

    /// Bytes per second, as a curve for each name.
    fn rates(&mut self, pid: usize, events: &[TraceEvent]) {
        let mut points: BTreeMap<(&str, u64), f64> = BTreeMap::new();
        for (i, event) in events.iter().enumerate().filter(|(_, event)| event.duration_ns > 0) {
            points.insert(
                (&event.name, event.begin_unix_ns),
                event.bytes as f64 * 1_000.0 / event.duration_ns as f64,
            );
            let end = event.begin_unix_ns + event.duration_ns;
            let continues =
                |next: &TraceEvent| next.name == event.name && next.begin_unix_ns <= end + MAX_SAMPLE_GAP_NS;
            if !events[i + 1..].iter().take(2).any(continues) {
                points.insert((&event.name, end), 0.0);
            }
        }
        for ((name, at), rate) in points {
            let event = json!({
                "ph": "C", "pid": pid, "tid": 0, "name": name, "ts": self.since(at), "args": { "MB/s": rate },
            });
            self.events.push((at, event));
        }
    }

    /// Adds values that the program reported.
    fn values(&mut self, pid: usize, name: &str, events: &[TraceEvent]) {
        // JSON can represent only finite numbers.
        let points = events
            .iter()
            .filter(|event| event.name.is_empty())
            .map(|event| (event.begin_unix_ns, f64::from_bits(event.bytes)));
        for (at, value) in points.filter(|(_, value)| value.is_finite()) {
            let event = json!({
                "ph": "C", "pid": pid, "tid": 0, "name": name, "ts": self.since(at), "args": { "value": value },
            });
            self.events.push((at, event));
        }
    }

    /// Adds the job's attempts and the scheduler's messages.
    fn decisions(&mut self, job: &Job, notes: &[LogChunk]) {
        let ns = |ms: u64| ms.saturating_mul(1_000_000);
        let now = now_ms();
        let or_now = |ms: u64| if ms > 0 { ms } else { now };
        self.name(1, 0, &format!("{} {}", label(job), job.spec.as_ref().map_or("", |spec| &spec.name)));
        self.name(1, 1, "attempts");
        self.name(1, 2, "decisions");
        let mut waits = job.submitted_unix_ms;
        let mut add_phase = |name: &str, from: u64, until: u64, why: &str| {
            if until > from {
                self.slice((1, 1), name, ns(from), ns(until - from), &json!({ "why": why }));
            }
        };
        for attempt in &job.attempts {
            let Attempt { epoch, started_unix_ms: placed, running_unix_ms: runs, .. } = attempt;
            let ended = or_now(attempt.ended_unix_ms);
            add_phase("waits", waits, *placed, "");
            let begins = if *runs > 0 { *runs } else { ended };
            add_phase(&format!("attempt {epoch} gets ready"), *placed, begins, "");
            add_phase(&format!("attempt {epoch}"), begins, ended, &attempt.end_reason);
            waits = ended;
        }
        add_phase("waits", waits, or_now(job.ended_unix_ms), &job.waits_for);
        for note in notes.iter().filter(|note| note.is_system) {
            self.slice((1, 2), &String::from_utf8_lossy(&note.line), ns(note.unix_ms), 0, &json!({}));
        }
    }
}

/// The complete trace as a JSON object.
fn timeline(job: &Job, notes: &[LogChunk], ranks: &[RankTrace]) -> Value {
    let origin = job.submitted_unix_ms.saturating_mul(1_000_000);
    let mut all = Timeline { origin, names: Vec::new(), events: Vec::new() };
    all.decisions(job, notes);
    for (rank, pid) in ranks.iter().filter(|rank| !rank.lanes.is_empty()).zip(2..) {
        let node = NodeId(rank.node_id);
        all.name(pid, 0, &format!("rank {} on {node}, attempt {}", rank.rank, rank.epoch));
        let mut next = 1;
        for track in &rank.lanes {
            // Drawn as curves.
            if track.name == RATES {
                all.rates(pid, &track.events);
            } else if let Some(name) = track.name.strip_prefix(VALUE) {
                all.values(pid, name, &track.events);
            } else if ![ARGUMENTS, NCCL_ROUTES].contains(&track.name.as_str()) {
                next += all.tracks(pid, next, &track.name, &track.events);
            }
        }
    }
    all.events.sort_by_key(|(at, _)| *at);
    let events = all.names.into_iter().chain(all.events.into_iter().map(|(_, event)| event));
    json!({
        "displayTimeUnit": "ms",
        "otherData": { "job": label(job), "begins_unix_ms": job.submitted_unix_ms },
        "traceEvents": events.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::{JobSpec, TraceLane};

    const BEGIN: u64 = 1_700_000_000_000;

    #[test]
    fn every_track_is_named_and_has_no_overlapping_events() {
        let event = |name: &str, begin_ms: u64, ms: u64| TraceEvent {
            name: name.into(),
            begin_unix_ns: (BEGIN + begin_ms) * 1_000_000 + 1,
            duration_ns: ms * 1_000_000,
            bytes: 5_000_000,
        };
        let value = |value: f64| TraceEvent { bytes: value.to_bits(), ..event("", 5, 0) };
        let track = |name: &str, events| TraceLane { name: name.into(), pid: 9, events };
        let mut touching = event("c", 40, 5);
        touching.begin_unix_ns -= 50;
        let rank = RankTrace {
            epoch: 1,
            node_id: 2,
            lanes: vec![
                track(
                    "collectives",
                    vec![event("b", 30, 20), event("a", 10, 30), touching, event("d", 45, 5)],
                ),
                track(
                    RATES,
                    vec![event("read", 0, 1_000), event("written", 0, 1_000), event("read", 1_001, 500)],
                ),
                track("value: loss", vec![value(2.5), value(f64::NAN)]),
            ],
            ..RankTrace::default()
        };
        let attempt = |epoch, from: u64, until: u64| Attempt {
            epoch,
            started_unix_ms: BEGIN + from,
            running_unix_ms: BEGIN + from + 5,
            ended_unix_ms: BEGIN + until,
            end_reason: "</script>\"".into(),
            ..Attempt::default()
        };
        let job = Job {
            spec: Some(JobSpec { name: "\"<b>".into(), ..JobSpec::default() }),
            submitted_unix_ms: BEGIN,
            ended_unix_ms: BEGIN + 90,
            attempts: vec![attempt(1, 5, 50), attempt(2, 60, 90)],
            ..Job::default()
        };
        let note =
            LogChunk { is_system: true, unix_ms: BEGIN + 7, line: b"placed".to_vec(), ..LogChunk::default() };
        let made = timeline(&job, &[note], &[rank]);
        let read: Value = serde_json::from_slice(&serde_json::to_vec(&made).unwrap()).unwrap();
        let events = read["traceEvents"].as_array().unwrap();
        let number = |event: &Value, key: &str| event[key].as_f64().unwrap();
        let track = |event: &Value| (event["pid"].as_u64().unwrap(), event["tid"].as_u64().unwrap());
        let named: Vec<_> = events.iter().filter(|e| e["name"] == "thread_name").map(track).collect();
        let (mut before, mut ends) = (0.0, BTreeMap::new());
        for event in events.iter().filter(|e| e["ph"] != "M") {
            assert!(number(event, "ts") >= before, "{event}");
            before = number(event, "ts");
            if event["ph"] == "X" {
                assert!(named.contains(&track(event)) && number(event, "dur") >= 0.0, "{event}");
                let end = ends.insert(track(event), before + number(event, "dur")).unwrap_or(0.0);
                assert!(end <= before + 1e-3, "{event} begins before {end}");
            }
        }
        let names = |of| events.iter().filter(move |e| track(e) == of && e["ph"] == "X").map(|e| &e["name"]);
        assert_eq!(
            names((1, 1)).collect::<Vec<_>>(),
            ["waits", "attempt 1 gets ready", "attempt 1", "waits", "attempt 2 gets ready", "attempt 2"]
        );
        assert_eq!(names((2, 1)).chain(names((2, 2))).collect::<Vec<_>>(), ["a", "c", "d", "b"]);
        let curves = |of| events.iter().filter_map(move |e| e["args"][of].as_f64()).collect::<Vec<_>>();
        assert_eq!(curves("MB/s"), [5.0, 5.0, 0.0, 10.0, 0.0]);
        assert_eq!(curves("value"), [2.5]);
    }
}
