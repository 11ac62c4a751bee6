//! What ranks did, for the time line of their job: left by their processes in the node's memory
//! ([`firefly_types::trace`]), kept on disk for a while after their end, and told on the scheduler's clock.

use crate::rank::Key;
use crate::shadow::{MEMORY, prefix};
use crate::sys::{self, Credentials};
use firefly_proto::scheduler as wire;
use firefly_types::trace::{Lane, lanes};
use prost::Message;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What ended ranks did takes so much of the node's disk; the oldest goes first.
const MOST_KEPT_BYTES: u64 = 256 << 20;
/// Events of one rank that are told, so that they fit in one message.
const MOST_EVENTS: usize = 30_000;
/// Clocks drift apart by so much at most.
const DRIFT: f64 = 50e-6;

/// The folder of a rank, while it is here. `key`: the name of its own folder.
pub(crate) fn folder(state_dir: &Path, key: &str) -> io::Result<PathBuf> {
    Ok(Path::new(MEMORY).join(format!("{}{key}", prefix(state_dir)?)))
}

/// Makes it, for us alone.
pub(crate) fn make(state_dir: &Path, key: &str) -> io::Result<PathBuf> {
    let folder = folder(state_dir, key)?;
    fs::DirBuilder::new().mode(0o700).create(&folder)?;
    Ok(folder)
}

/// Gives it to the rank's user.
pub(crate) fn hand_over(folder: &Path, user: Option<&Credentials>) -> io::Result<()> {
    user.map_or(Ok(()), |who| std::os::unix::fs::chown(folder, Some(who.uid), Some(who.gid)))
}

/// Removes the folders of ranks that are not here.
pub(crate) fn sweep(state_dir: &Path, is_here: impl Fn(Key) -> bool) {
    let (Ok(prefix), Ok(entries)) = (prefix(state_dir), fs::read_dir(MEMORY)) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let key = name.to_str().and_then(|name| Key::parse(name.strip_prefix(&prefix)?));
        if key.is_some_and(|key| !is_here(key)) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// By which clocks may differ of which nothing is known: machines of one cluster are set by the same servers.
const UNKNOWN: Duration = Duration::from_secs(1);

/// How the scheduler's clock stands to the one that events are taken on.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    known: Option<Known>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    /// Its nanoseconds since 1970, less ours since the machine was started.
    offset: i128,
    error: Duration,
    at: Duration,
}

impl Clock {
    /// An answer has come `now` to what was sent at `sent`, and says what time it was there. The quickest ones tell most.
    pub(crate) fn hear(&mut self, sent: Duration, now: Duration, unix_ns: u64) {
        let half = now.saturating_sub(sent) / 2;
        let before = self.known.map(|k| k.error + now.saturating_sub(k.at).mul_f64(DRIFT));
        if unix_ns > 0 && before.is_none_or(|before| half < before) {
            let offset = i128::from(unix_ns) - (sent + half).as_nanos().cast_signed();
            self.known = Some(Known { offset, error: half, at: now });
        }
    }

    /// Another scheduler may have another clock: its first answer counts more than all before.
    pub(crate) fn doubt(&mut self) {
        if let Some(known) = &mut self.known {
            known.error = UNKNOWN;
        }
    }

    /// What is to be added, and how wrong that may be. Without a word from the scheduler, this machine's own clock counts.
    fn offset(&self) -> (i128, Duration) {
        let now = sys::boottime();
        match self.known {
            Some(known) => (known.offset, known.error + now.saturating_sub(known.at).mul_f64(DRIFT)),
            None => (i128::from(firefly_types::clock::unix_ns()) - now.as_nanos().cast_signed(), UNKNOWN),
        }
    }

    /// By how many nanoseconds this machine's clock is behind the scheduler's, and how wrong that may be.
    pub(crate) fn behind(&self) -> Option<(i128, Duration)> {
        self.known?;
        let (offset, error) = self.offset();
        let here = i128::from(firefly_types::clock::unix_ns()) - sys::boottime().as_nanos().cast_signed();
        Some((offset - here, error))
    }

    fn tell(&self, lanes: Vec<Lane>) -> wire::RankTrace {
        let (offset, error) = self.offset();
        let most = MOST_EVENTS / lanes.len().max(1);
        let lane = |lane: Lane| {
            let first = lane.events.len().saturating_sub(most);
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

/// What a rank did, whether it runs or has ended.
pub(crate) fn tell(state_dir: &Path, order: &wire::TraceRank, clock: &Clock) -> wire::RankTrace {
    let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank }.to_string();
    let live = folder(state_dir, &key).and_then(|folder| lanes(&folder)).map(|lanes| clock.tell(lanes));
    let told = live.or_else(|_| {
        let bytes = fs::read(state_dir.join("traces").join(&key))?;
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
    wire::RankTrace { job_id, epoch, rank, request, ..told.unwrap_or_else(missing) }
}

/// Takes what a rank that has ended did from the node's memory to its disk.
pub(crate) fn keep(state_dir: &Path, key: Key, clock: &Clock) -> io::Result<()> {
    let folder = folder(state_dir, &key.to_string())?;
    let written = match lanes(&folder) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        lanes => lanes.and_then(|lanes| write(state_dir, key, &clock.tell(lanes))),
    };
    // The memory is given back in any case.
    fs::remove_dir_all(folder).and(written)
}

fn write(state_dir: &Path, key: Key, told: &wire::RankTrace) -> io::Result<()> {
    let (kept, bytes) = (state_dir.join("traces"), told.encode_to_vec());
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&kept)
        .and_then(|()| make_room(&kept, MOST_KEPT_BYTES.saturating_sub(bytes.len() as u64)))
        .and_then(|()| crate::files::replace(&kept.join(key.to_string()), &bytes, 0o600, false))
}

/// Removes the oldest files of a folder until the others have no more than `most` bytes.
fn make_room(folder: &Path, most: u64) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        files.push((meta.modified()?, meta.len(), entry.path()));
    }
    files.sort_unstable();
    let mut all: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
    for (_, bytes, path) in files {
        if all <= most {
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
    fn the_quickest_answer_sets_the_clock_until_it_is_old() {
        let mut clock = Clock::default();
        let ms = Duration::from_millis;
        let offset = |clock: &Clock| clock.known.map(|k| k.offset / 1_000_000);
        clock.hear(ms(1_000), ms(1_010), 5_000_000_000);
        assert_eq!(offset(&clock), Some(3_995));
        clock.hear(ms(2_000), ms(2_100), 6_000_000_000);
        assert_eq!(offset(&clock), Some(3_995), "a slow reply is ignored");
        clock.hear(ms(3_000), ms(3_002), 7_000_000_000);
        assert_eq!(offset(&clock), Some(3_999));
        clock.hear(ms(4_000), ms(4_000), 0);
        assert_eq!(offset(&clock), Some(3_999), "a reply without a time is ignored");
        let later = 1_000 * SECOND;
        clock.hear(later, later + ms(20), 1_004_009_000_000);
        assert_eq!(offset(&clock), Some(3_999), "the old estimate may have drifted as much");
        clock.hear(later, later + ms(4), 1_004_001_000_000);
        assert_eq!(offset(&clock), Some(3_999));
        clock.hear(2 * later, 2 * later + ms(4), 2_004_012_000_000);
        assert_eq!(offset(&clock), Some(4_010));
        clock.doubt();
        clock.hear(2 * later, 2 * later + ms(100), 2_009_050_000_000);
        assert_eq!(offset(&clock), Some(9_000), "a new leader's clock replaces the estimate");
    }

    #[test]
    fn what_a_rank_did_is_told_after_its_end_until_others_need_the_room() {
        let state = tempfile::tempdir().unwrap();
        let key = Key { job: 3, epoch: 1, rank: 0 };
        let place = make(state.path(), &key.to_string()).unwrap();
        Recorder::create(&place, "steps").unwrap().ended("step 1", SECOND, 7);
        let (order, clock) = (wire::TraceRank { job_id: 3, epoch: 1, rank: 0, request: 9 }, Clock::default());
        let now = sys::unix_ms() * 1_000_000;
        let live = tell(state.path(), &order, &clock);
        let event = &live.lanes[0].events[0];
        assert_eq!((live.request, event.name.as_str(), event.bytes), (9, "step 1", 7));
        assert!((event.begin_unix_ns + event.duration_ns).abs_diff(now) < 5_000_000_000);
        sweep(state.path(), |other| other == key);
        keep(state.path(), key, &clock).unwrap();
        assert!(!place.exists());
        let ended = tell(state.path(), &order, &clock);
        assert_eq!(ended.lanes[0].events[0].duration_ns, live.lanes[0].events[0].duration_ns);
        make_room(&state.path().join("traces"), 0).unwrap();
        assert!(tell(state.path(), &order, &clock).missing.contains("no longer has the trace"));
        let lost = make(state.path(), "j4.a1.r0").unwrap();
        sweep(state.path(), |_| false);
        assert!(!lost.exists());
    }
}
