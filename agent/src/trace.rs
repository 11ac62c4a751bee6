//! Rank traces for the job's timeline. Processes record them in shared memory
//! ([`firefly_types::trace`]). The agent saves them to disk when a rank ends, and converts their
//! times to the scheduler's clock.

use crate::key::Key;
use crate::shared_memory;
use crate::sys::{self, Credentials};
use crate::worker::Worker;
use firefly_proto::scheduler as wire;
use firefly_types::trace::{ARGUMENTS, Lane, NCCL_ROUTES, VALUE, lanes};
use prost::Message;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Disk space for the traces of finished ranks. The oldest are deleted first.
const MAX_SAVED_BYTES: u64 = 256 << 20;
/// Maximum events per rank in a report, so that it fits in one message.
const MAX_EVENTS: usize = 30_000;
/// A directory with more entries is not read, because that takes memory for each.
const MAX_FILES: usize = 100_000;
/// The events that can hold the whole name of a metric.
const MAX_NAME_PIECES: usize = 32;
/// Maximum relative clock drift.
const MAX_DRIFT: f64 = 50e-6;

/// Creates a rank's trace directory, accessible only to this process's user. `key` is the name of the rank's directory.
pub(crate) fn make(state_dir: &Path, key: &str) -> io::Result<PathBuf> {
    let dir = shared_memory::dir(state_dir)?.join(key);
    fs::DirBuilder::new().mode(0o700).create(&dir)?;
    Ok(dir)
}

/// Transfers ownership of the directory to the rank's user.
pub(crate) fn hand_over(dir: &Path, user: Option<&Credentials>) -> io::Result<()> {
    user.map_or(Ok(()), |who| std::os::unix::fs::chown(dir, Some(who.uid), Some(who.gid)))
}

/// Removes the traces among a previous agent's leftovers whose ranks are no longer on this node.
pub(crate) fn sweep(state_dir: &Path, leftovers: &[String], is_here: impl Fn(Key) -> bool) {
    let gone = leftovers.iter().filter(|name| Key::parse(name).is_some_and(|key| !is_here(key)));
    gone.for_each(|name| shared_memory::discard(state_dir, name));
}

/// The tracks in a rank's trace directory.
fn read(_: &Worker, state_dir: &Path, key: &str) -> io::Result<Vec<Lane>> {
    let is_dir = |path: &PathBuf| path.symlink_metadata().is_ok_and(|meta| meta.is_dir());
    let dir = Some(shared_memory::dir(state_dir)?.join(key)).filter(is_dir).ok_or(io::ErrorKind::NotFound)?;
    if fs::read_dir(&dir)?.nth(MAX_FILES).is_some() {
        return Err(io::Error::other(format!("$FIREFLY_TRACE exceeds the limit of {MAX_FILES} files")));
    }
    Ok(lanes(&dir)?.into_iter().map(with_whole_name).collect())
}

/// A metric whose name does not fit into the file's header has it in its first events, which have no time.
fn with_whole_name(mut lane: Lane) -> Lane {
    let pieces = lane.events.iter().take(MAX_NAME_PIECES).take_while(|event| event.begin == 0).count();
    if pieces > 0 && lane.name.starts_with(VALUE) {
        lane.name =
            VALUE.to_owned() + &String::from_iter(lane.events.drain(..pieces).map(|piece| piece.name));
    }
    lane
}

/// Keeps the arguments, the last event of each track and NCCL route, and the extremes of each metric.
fn summarize(lane: &mut wire::TraceLane) {
    if lane.name == ARGUMENTS {
        return;
    }
    if lane.name == NCCL_ROUTES {
        let latest: BTreeMap<_, _> = lane.events.drain(..).map(|event| (event.name.clone(), event)).collect();
        return lane.events.extend(latest.into_values());
    }
    let finite =
        lane.events.iter().map(|event| f64::from_bits(event.bytes)).filter(|value| value.is_finite());
    let extremes = [finite.clone().reduce(f64::min), finite.reduce(f64::max)];
    let extremes = extremes.into_iter().flatten().filter(|_| lane.name.starts_with(VALUE));
    // The duration of a value is its step.
    let earliest = extremes.filter_map(|value| {
        let equal = lane.events.iter().filter(|event| event.bytes == value.to_bits());
        equal.min_by_key(|event| event.duration_ns)
    });
    lane.events = earliest.chain(lane.events.last()).cloned().collect();
}

/// The assumed error of an unmeasured clock. The machines of a cluster use the same time servers.
const DEFAULT_CLOCK_ERROR: Duration = Duration::from_secs(1);

/// The offset from the clock of trace events to the scheduler's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    estimate: Option<Estimate>,
}

#[derive(Clone, Copy, Debug)]
struct Estimate {
    /// The scheduler's Unix time minus our time since boot, in nanoseconds.
    offset: i128,
    error: Duration,
    at: Duration,
}

impl Clock {
    /// Records the scheduler's time from the reply to a ping. The shortest round trip gives the
    /// best estimate.
    pub(crate) fn observe(&mut self, sent: Duration, now: Duration, unix_ns: u64) {
        let half = now.saturating_sub(sent) / 2;
        let before = self.estimate.map(|k| k.error + now.saturating_sub(k.at).mul_f64(MAX_DRIFT));
        if unix_ns > 0 && before.is_none_or(|before| half < before) {
            let offset = i128::from(unix_ns) - (sent + half).as_nanos().cast_signed();
            self.estimate = Some(Estimate { offset, error: half, at: now });
        }
    }

    /// Lets the next reply replace the estimate, because a new leader may have a different clock.
    pub(crate) fn invalidate(&mut self) {
        if let Some(estimate) = &mut self.estimate {
            estimate.error = DEFAULT_CLOCK_ERROR;
        }
    }

    /// The offset and its error bound. Without a reply from the scheduler, the local clock is used.
    fn offset(&self) -> (i128, Duration) {
        let now = sys::boottime();
        match self.estimate {
            Some(estimate) => {
                (estimate.offset, estimate.error + now.saturating_sub(estimate.at).mul_f64(MAX_DRIFT))
            }
            None => (
                i128::from(firefly_types::clock::unix_ns()) - now.as_nanos().cast_signed(),
                DEFAULT_CLOCK_ERROR,
            ),
        }
    }

    /// The scheduler's Unix time at a time since boot, and the error bound, in nanoseconds.
    pub(crate) fn scheduler_time(&self, boot_ns: u64) -> (u64, u64) {
        let (offset, error) = self.offset();
        (
            u64::try_from(i128::from(boot_ns) + offset).unwrap_or(0),
            u64::try_from(error.as_nanos()).unwrap_or(u64::MAX),
        )
    }

    /// How far the local clock is behind the scheduler's, in nanoseconds, and the error bound.
    pub(crate) fn behind(&self) -> Option<(i128, Duration)> {
        self.estimate?;
        let (offset, error) = self.offset();
        let here = i128::from(firefly_types::clock::unix_ns()) - sys::boottime().as_nanos().cast_signed();
        Some((offset - here, error))
    }

    fn report(&self, lanes: Vec<Lane>) -> wire::RankTrace {
        let (offset, error) = self.offset();
        // Short tracks leave their share to the others.
        let total = |max: usize| lanes.iter().map(|lane| lane.events.len().min(max)).sum::<usize>();
        let mut limits = (1..=lanes.len()).map(|parts| MAX_EVENTS / parts);
        let max = limits.find(|max| total(*max) <= MAX_EVENTS).unwrap_or(MAX_EVENTS);
        let lane = |mut lane: Lane| {
            if lane.name.starts_with(VALUE) && lane.events.len() > max {
                // A chart keeps its beginning. Its named events are its summary.
                let mut positions = (0..lane.events.len().div_ceil(max)).cycle();
                lane.events.retain(|event| positions.next() == Some(0) || !event.name.is_empty());
            }
            let first = lane.events.len().saturating_sub(max);
            let events = lane.events.into_iter().skip(first).map(|event| wire::TraceEvent {
                name: event.name,
                begin_unix_ns: u64::try_from(i128::from(event.begin) + offset).unwrap_or(0),
                duration_ns: event.duration,
                bytes: event.bytes,
            });
            wire::TraceLane { name: lane.name, pid: lane.pid, events: events.collect() }
        };
        wire::RankTrace {
            lanes: lanes.into_iter().map(lane).collect(),
            clock_error_ns: u64::try_from(error.as_nanos()).unwrap_or(u64::MAX),
            ..wire::RankTrace::default()
        }
    }
}

/// The trace of a running or finished rank.
pub(crate) fn report(
    worker: &Worker,
    state_dir: &Path,
    order: &wire::TraceRank,
    clock: &Clock,
) -> wire::RankTrace {
    let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank }.to_string();
    let live = read(worker, state_dir, &key).map(|lanes| clock.report(lanes));
    let trace = live.or_else(|error| {
        let bytes = fs::read(state_dir.join("traces").join(&key)).map_err(|_| error)?;
        wire::RankTrace::decode(&bytes[..]).map_err(io::Error::other)
    });
    let missing = |e: io::Error| {
        let missing = match e.kind() {
            io::ErrorKind::NotFound => "its node no longer has the trace".to_owned(),
            _ => e.to_string(),
        };
        wire::RankTrace { missing, ..wire::RankTrace::default() }
    };
    let (job_id, epoch, rank, request) = (order.job_id, order.epoch, order.rank, order.request);
    let mut trace = trace.unwrap_or_else(missing);
    if order.summary {
        trace.lanes.iter_mut().for_each(summarize);
    }
    wire::RankTrace { job_id, epoch, rank, request, ..trace }
}

/// Moves a finished rank's trace from shared memory to disk.
pub(crate) fn save(worker: &Worker, state_dir: &Path, key: Key, clock: &Clock) -> io::Result<()> {
    let written = match read(worker, state_dir, &key.to_string()) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        lanes => lanes.and_then(|lanes| write(state_dir, key, &clock.report(lanes))),
    };
    // Free the memory even if writing failed.
    shared_memory::discard(state_dir, &key.to_string());
    written
}

fn write(state_dir: &Path, key: Key, trace: &wire::RankTrace) -> io::Result<()> {
    let (saved_dir, bytes) = (state_dir.join("traces"), trace.encode_to_vec());
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&saved_dir)
        .and_then(|()| evict_oldest(&saved_dir, MAX_SAVED_BYTES.saturating_sub(bytes.len() as u64)))
        .and_then(|()| crate::state_file::replace(&saved_dir.join(key.to_string()), &bytes, 0o600))
}

/// Removes the oldest files of `folder` until the rest fit in the limit.
fn evict_oldest(dir: &Path, max: u64) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        files.push((meta.modified()?, meta.len(), entry.path()));
    }
    files.sort_unstable();
    let mut all: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
    for (_, bytes, path) in files {
        if all <= max {
            break;
        }
        fs::remove_file(path)?;
        all -= bytes;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::trace::Recorder;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_fastest_reply_sets_the_clock_until_it_drifts() {
        let mut clock = Clock::default();
        let ms = Duration::from_millis;
        let offset = |clock: &Clock| clock.estimate.map(|k| k.offset / 1_000_000);
        clock.observe(ms(1_000), ms(1_010), 5_000_000_000);
        assert_eq!(offset(&clock), Some(3_995));
        clock.observe(ms(2_000), ms(2_100), 6_000_000_000);
        assert_eq!(offset(&clock), Some(3_995), "a slow reply is ignored");
        clock.observe(ms(3_000), ms(3_002), 7_000_000_000);
        assert_eq!(offset(&clock), Some(3_999));
        clock.observe(ms(4_000), ms(4_000), 0);
        assert_eq!(offset(&clock), Some(3_999), "a reply without a time is ignored");
        let later = 1_000 * SECOND;
        clock.observe(later, later + ms(20), 1_004_009_000_000);
        assert_eq!(offset(&clock), Some(3_999), "the old estimate may have drifted as much");
        clock.observe(later, later + ms(4), 1_004_001_000_000);
        assert_eq!(offset(&clock), Some(3_999));
        clock.observe(2 * later, 2 * later + ms(4), 2_004_012_000_000);
        assert_eq!(offset(&clock), Some(4_010));
        clock.invalidate();
        clock.observe(2 * later, 2 * later + ms(100), 2_009_050_000_000);
        assert_eq!(offset(&clock), Some(9_000), "a new leader's clock replaces the estimate");
    }

    #[test]
    fn a_trace_outlives_its_rank_until_evicted() {
        let state = tempfile::tempdir().unwrap();
        let key = Key { job: 3, epoch: 1, rank: 0 };
        let (worker, memory) = (&Worker::for_test(), shared_memory::create(state.path()).unwrap());
        let leftovers = || shared_memory::leftovers(worker, state.path());
        let place = make(state.path(), &key.to_string()).unwrap();
        Recorder::create(&place, "steps").unwrap().ended("step 1", SECOND, 7);
        let order = wire::TraceRank { job_id: 3, epoch: 1, rank: 0, request: 9, summary: false };
        let clock = Clock::default();
        let now = sys::unix_ms() * 1_000_000;
        let live = report(worker, state.path(), &order, &clock);
        let event = &live.lanes[0].events[0];
        assert_eq!((live.request, event.name.as_str(), event.bytes), (9, "step 1", 7));
        assert!((event.begin_unix_ns + event.duration_ns).abs_diff(now) < 5_000_000_000);
        sweep(state.path(), &leftovers(), |other| other == key);
        save(worker, state.path(), key, &clock).unwrap();
        assert!(!place.exists());
        let ended = report(worker, state.path(), &order, &clock);
        assert_eq!(ended.lanes[0].events[0].duration_ns, live.lanes[0].events[0].duration_ns);
        evict_oldest(&state.path().join("traces"), 0).unwrap();
        assert!(report(worker, state.path(), &order, &clock).missing.contains("no longer has the trace"));
        let lost = make(state.path(), "j4.a1.r0").unwrap();
        sweep(state.path(), &leftovers(), |_| false);
        assert!(!lost.exists());
        scheduler_job::remove_tree(&memory).unwrap();
    }

    #[test]
    fn a_summary_has_the_extremes_and_the_last_event() {
        let kept = |name: &str| {
            let event = |(duration_ns, value): (u64, f64)| wire::TraceEvent {
                duration_ns,
                bytes: value.to_bits(),
                ..Default::default()
            };
            let events = (0..).zip([3.0, f64::INFINITY, 1.0, 5.0, 1.0, f64::NAN]).map(event).collect();
            let mut lane = wire::TraceLane { name: name.into(), pid: 1, events };
            summarize(&mut lane);
            Vec::from_iter(lane.events.iter().map(|event| event.duration_ns))
        };
        assert_eq!((kept("value: loss"), kept("steps"), kept(ARGUMENTS).len()), (vec![2, 3, 5], vec![5], 6));
    }
}
