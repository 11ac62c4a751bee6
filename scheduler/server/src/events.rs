//! The event log: everything that the core was told and what it decided, so that a day can be
//! replayed, under the site's policy or another.
//!
//! ```text
//! events/<milliseconds since 1970>.jsonl      mode 0600: jobs' commands and environments are in it
//!   first line    `scheduler_core::Start`: the state when the segment began
//!   every other   `scheduler_core::Entry`: one event, and the decisions that followed
//! ```
//!
//! Each segment can be replayed by itself. One that begins with a start of the daemon gives exactly
//! the decisions that were taken; one that begins in its life goes on from what a restart would have
//! known, so that delays and quanta under way then begin anew.
//!
//! A thread of its own writes: the scheduler never waits for this disk. If the thread falls behind
//! or cannot write, the segment ends and a new one begins with the state of that time.

use crate::disk_reserve::{self, Priority};
use firefly_types::Nanos;
use scheduler_core::{Core, Decision, Entry, Event, LOG_VERSION, Now, Policy, Record, Start};
use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Segments in which the log is kept: the oldest goes when all together reach the limit.
const SEGMENTS: u64 = 8;
/// Lines that may wait for the disk.
const WAITING: usize = 65_536;
/// Each segment begins with a copy of the whole state, so a full disk must not cause one after every step.
const MIN_SEGMENT_INTERVAL: Duration = Duration::from_secs(10);
/// Free space is checked at this interval, also within a line.
const SPACE_CHECK_BYTES: u64 = 256 << 10;

enum Line {
    Start(Box<Start>),
    Entry(Box<Entry>),
}

/// The scheduler's end of the log.
pub(crate) struct EventLog {
    lines: Option<SyncSender<Line>>,
    /// A new segment is due.
    due: Arc<AtomicBool>,
    writer: Option<JoinHandle<()>>,
    /// The earliest time for the next segment.
    next_turn: Nanos,
}

impl EventLog {
    /// A log in `dir` of at most about `most_bytes`; 0: none is kept.
    pub(crate) fn open(dir: &Path, most_bytes: u64) -> io::Result<Self> {
        let due = Arc::new(AtomicBool::new(false));
        let next_turn = Nanos::ZERO;
        if most_bytes == 0 {
            return Ok(Self { lines: None, due, writer: None, next_turn });
        }
        fs::create_dir_all(dir)?;
        let mut writer = Writer::open(dir, most_bytes, due.clone())?;
        let (lines, inbox) = sync_channel(WAITING);
        let writer =
            std::thread::Builder::new().name("event-log".into()).spawn(move || writer.run(&inbox))?;
        Ok(Self { lines: Some(lines), due, writer: Some(writer), next_turn })
    }

    /// Begins a segment with this state.
    pub(crate) fn begin(&mut self, now: Now, policy: Policy, records: Vec<Record>) {
        let mut start = Start { version: LOG_VERSION, now, policy, records };
        start.omit_repeated_specs();
        if let Some(lines) = &self.lines {
            self.due.store(false, Ordering::Relaxed);
            if lines.try_send(Line::Start(Box::new(start))).is_err() {
                self.due.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Begins a new segment if one is due.
    pub(crate) fn turn(&mut self, core: &Core, now: Now) {
        if self.lines.is_some() && self.due.load(Ordering::Relaxed) && now.mono >= self.next_turn {
            self.next_turn = now.mono.after(MIN_SEGMENT_INTERVAL);
            self.begin(now, core.policy().clone(), core.records());
        }
    }

    /// What to keep of an event until it has been decided.
    pub(crate) fn note(&self, event: &Event) -> Option<Event> {
        (self.lines.is_some() && !self.due.load(Ordering::Relaxed)).then(|| event.clone())
    }

    /// Keeps one step.
    pub(crate) fn entry(&self, now: Now, event: Event, decisions: &[Decision]) {
        let mut entry = Entry { now, event, decisions: decisions.to_vec() };
        entry.omit_repeated_specs();
        if let Some(lines) = &self.lines
            && lines.try_send(Line::Entry(Box::new(entry))).is_err()
        {
            self.due.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for EventLog {
    fn drop(&mut self) {
        self.lines = None;
        if let Some(writer) = self.writer.take() {
            // A panic in it has been reported.
            let _ = writer.join();
        }
    }
}

struct Writer {
    dir: PathBuf,
    most_bytes: u64,
    due: Arc<AtomicBool>,
    /// Time and length of each closed segment, oldest first.
    closed: VecDeque<(u64, u64)>,
    open: Option<Segment>,
    /// The last failure was told.
    told: bool,
}

struct Segment {
    name: u64,
    dir: PathBuf,
    file: BufWriter<File>,
    bytes: u64,
    /// Of these, the state at the beginning.
    start_bytes: u64,
}

impl Writer {
    fn open(dir: &Path, most_bytes: u64, due: Arc<AtomicBool>) -> io::Result<Self> {
        let mut closed = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if let Some(name) = name.to_str().and_then(|n| n.strip_suffix(".jsonl")?.parse().ok()) {
                closed.push((name, entry.metadata()?.len()));
            }
        }
        closed.sort_unstable();
        Ok(Self { dir: dir.to_owned(), most_bytes, due, closed: closed.into(), open: None, told: false })
    }

    fn run(&mut self, inbox: &Receiver<Line>) {
        while let Ok(first) = inbox.recv() {
            let mut next = Ok(first);
            while let Ok(line) = next {
                self.keep(&line);
                next = inbox.try_recv();
            }
            self.attempt(|w| w.open.as_mut().map_or(Ok(()), |s| s.file.flush()));
            if next.is_err_and(|e| e == TryRecvError::Disconnected) {
                return;
            }
        }
    }

    fn keep(&mut self, line: &Line) {
        self.attempt(|w| match line {
            Line::Start(start) => w.begin(start),
            Line::Entry(entry) => w.append(entry),
        });
    }

    /// A failure ends the segment; it never ends the scheduler.
    fn attempt(&mut self, work: impl FnOnce(&mut Self) -> io::Result<()>) {
        if let Err(error) = work(self) {
            if !self.told {
                tracing::warn!(
                    dir = %self.dir.display(),
                    %error,
                    "cannot write the event log; it will have a gap"
                );
            }
            self.told = true;
            self.close();
            self.due.store(true, Ordering::Relaxed);
        }
    }

    fn close(&mut self) {
        if let Some(segment) = self.open.take() {
            self.closed.push_back((segment.name, segment.bytes));
        }
    }

    fn path(&self, name: u64) -> PathBuf {
        self.dir.join(format!("{name:013}.jsonl"))
    }

    fn begin(&mut self, start: &Start) -> io::Result<()> {
        if let Some(segment) = &mut self.open {
            segment.file.flush()?;
        }
        self.close();
        // Room first: the disk may be full.
        let kept = self.most_bytes - self.most_bytes / SEGMENTS;
        while self.closed.iter().map(|(_, bytes)| bytes).sum::<u64>() > kept {
            if let Some((oldest, _)) = self.closed.pop_front() {
                fs::remove_file(self.path(oldest))?;
            }
        }
        // Two in one millisecond, or a clock that was set back.
        let newest = self.closed.back().map_or(0, |(name, _)| name + 1);
        let name = start.now.unix_ms.max(newest);
        disk_reserve::check(&self.dir, Priority::Bulk)?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path(name))?;
        let segment =
            Segment { name, dir: self.dir.clone(), file: BufWriter::new(file), bytes: 0, start_bytes: 0 };
        let segment = self.open.insert(segment);
        segment.write_line(start)?;
        segment.start_bytes = segment.bytes;
        self.told = false;
        Ok(())
    }

    fn append(&mut self, entry: &Entry) -> io::Result<()> {
        // Without a segment: after a gap, until the next state comes.
        let Some(segment) = &mut self.open else { return Ok(()) };
        segment.write_line(entry)?;
        if segment.bytes - segment.start_bytes >= self.most_bytes / SEGMENTS {
            self.due.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Segment {
    /// Without a buffer for the line, which can be as large as the whole state.
    fn write_line<T: serde::Serialize>(&mut self, value: &T) -> io::Result<()> {
        serde_json::to_writer(&mut *self, value)?;
        self.write_all(b"\n")
    }
}

impl Write for Segment {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes % SPACE_CHECK_BYTES + bytes.len() as u64 >= SPACE_CHECK_BYTES {
            disk_reserve::check(&self.dir, Priority::Bulk)?;
        }
        self.file.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::{AttemptEpoch, JobId, NodeId, Rank};
    use scheduler_core::{Exit, JobSpec, NodeInfo, RankKey, RankReport, Replay, Reported};

    fn at(seconds: u64) -> Now {
        Now { mono: Nanos(seconds * 1_000_000_000), unix_ms: 1_700_000_000_000 + seconds * 1_000 }
    }

    /// A day in short: a node comes, a job runs, fails and starts again.
    fn day() -> Vec<Event> {
        let node = NodeId(1);
        let info = NodeInfo { cores: 2, slots: 2, ..NodeInfo::default() };
        let spec = JobSpec {
            command: vec!["x".into()],
            env: [("TOKEN".to_owned(), "hush".to_owned())].into(),
            nodes: 1,
            ranks_per_node: 1,
            max_restarts: 1,
            ..JobSpec::default()
        };
        let mut day = vec![Event::Hello { node, info, inventory: Vec::new() }];
        day.push(Event::Submit { spec, key: "k".into() });
        let key = RankKey { job: JobId(1), epoch: AttemptEpoch(1), rank: Rank(0) };
        let failed = Exit { code: Some(3), ..Exit::default() };
        for state in [Reported::Prepared, Reported::Running, Reported::Exited(failed)] {
            let report = RankReport { key, state, pid: 7, master_port: 20_000, ports: Vec::new() };
            day.push(Event::Rank { node, report, more: false });
        }
        day.extend([Event::Beat { node }, Event::Tick, Event::Beat { node }, Event::Tick]);
        day
    }

    fn segments(dir: &Path) -> Vec<PathBuf> {
        let mut found: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
        found.sort();
        found
    }

    #[test]
    fn a_day_is_replayed_to_the_same_decisions() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = EventLog::open(dir.path(), 1 << 20).unwrap();
        log.begin(at(0), Policy::default(), Vec::new());
        let mut core = Core::restore(Policy::default(), Vec::new(), at(0));
        for (second, event) in (1..).zip(day()) {
            let noted = log.note(&event).unwrap();
            let decisions = core.step(event, at(second));
            log.entry(at(second), noted, &decisions);
            log.turn(&core, at(second));
        }
        drop(log);
        let [path] = segments(dir.path()).try_into().unwrap();
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&path).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600, "environments of jobs are their owners' secrets");
        let text = fs::read_to_string(path).unwrap();
        let mut lines = text.lines();
        let start: Start = serde_json::from_str(lines.next().unwrap()).unwrap();
        let mut replay = Replay::new(start, None);
        let mut entries = 0;
        for line in lines {
            assert_eq!(replay.step(&serde_json::from_str(line).unwrap()), None);
            entries += 1;
        }
        assert_eq!((entries, replay.then.starts), (day().len(), 2));
        // The control: a log that tells another story is found out.
        let mut other: Entry = serde_json::from_str(text.lines().nth(2).unwrap()).unwrap();
        other.decisions.clear();
        let mut replay = Replay::new(serde_json::from_str(text.lines().next().unwrap()).unwrap(), None);
        assert!(replay.step(&other).is_some());
    }

    #[test]
    fn the_log_keeps_to_its_limit_and_every_segment_begins_with_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let most = 64 << 10;
        let start = |now| Start { version: LOG_VERSION, now, policy: Policy::default(), records: Vec::new() };
        let entry = |now| Entry { now, event: Event::Beat { node: NodeId(1) }, decisions: Vec::new() };
        // Two lives of the daemon: the second goes on with the limit, not with the file.
        for life in 0..2 {
            let due = Arc::new(AtomicBool::new(true));
            let mut writer = Writer::open(dir.path(), most, due.clone()).unwrap();
            for second in 0..4_000 {
                if due.swap(false, Ordering::Relaxed) {
                    writer.keep(&Line::Start(Box::new(start(at(life)))));
                }
                writer.keep(&Line::Entry(Box::new(entry(at(second)))));
            }
        }
        let segments = segments(dir.path());
        assert!(segments.len() > 1, "{segments:?}");
        for path in &segments {
            let text = fs::read_to_string(path).unwrap();
            let start: Start = serde_json::from_str(text.lines().next().unwrap()).unwrap();
            assert_eq!(start.version, LOG_VERSION);
        }
        let bytes: u64 = segments.iter().map(|p| fs::metadata(p).unwrap().len()).sum();
        // The state at the beginning of the newest comes on top.
        assert!(bytes > most / 2 && bytes <= most + most / SEGMENTS, "{bytes}");
        let none = tempfile::tempdir().unwrap();
        assert!(EventLog::open(none.path(), 0).unwrap().note(&Event::Tick).is_none());
        assert_eq!(fs::read_dir(none.path()).unwrap().count(), 0, "0 keeps none");
    }
}
