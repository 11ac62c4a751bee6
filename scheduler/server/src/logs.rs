//! Output of jobs. One log per job over all its ranks and attempts, in segment files:
//!
//! ```text
//! logs/j3.00000000.log    record = length u32 | AgentLog message (protobuf)
//! ```
//!
//! When the segments of a job reach the limit, the oldest goes, and who reads from the beginning is told so. The logs
//! of a user's jobs share a limit of their own (`user_limit`). Output that cannot be stored is dropped. Each segment
//! begins with the positions that were reached before it, so that they survive the older ones.
//!
//! Lines are written to the page cache, not synced: they survive every death of the daemon, and a
//! power failure costs the last seconds of them. A torn end is cut off when a log is opened.

#[cfg(test)]
mod limit_tests;
mod user_limit;

pub(crate) use self::user_limit::LogOwner;
use crate::disk_reserve::{self, Priority};
use firefly_proto::scheduler as wire;
use firefly_types::{AttemptEpoch, ByteSize, JobId, lock};
use prost::Message;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Segments of a job's log: removing one of four keeps at least three quarters of the limit.
const SEGMENTS: u64 = 4;
/// Attempts whose positions are kept. A job that requeues itself has any number of attempts.
const MAX_TRACKED_ATTEMPTS: u32 = 64;
/// The position that holds the sum of the discarded ones. No attempt has this number.
const EARLIER_ATTEMPTS: RankKey = (0, 0);
/// Largest record that is read back: more than one message from an agent can have.
const MOST_RECORD_BYTES: usize = 8 << 20;

/// Between two places in a log from which it can be read without what stands before.
const MARK_BYTES: u64 = 32 << 10;

type RankKey = (u32, u32);

/// The logs of all jobs.
pub(crate) struct JobLogs {
    dir: PathBuf,
    segment_bytes: u64,
    jobs: Mutex<HashMap<JobId, Arc<JobLog>>>,
    /// Segments that were there at the start, with their lengths, of jobs whose logs are not open.
    found: Mutex<HashMap<JobId, Vec<(u32, u64)>>>,
}

/// The log of one job.
pub(crate) struct JobLog {
    job: JobId,
    dir: PathBuf,
    segment_bytes: u64,
    state: Mutex<State>,
    changed: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    /// Sequence number and length of each segment, oldest first.
    segments: VecDeque<(u32, u64)>,
    /// Places where a record begins, one at least for each [`MARK_BYTES`].
    marks: Vec<Cursor>,
    /// Position reached in each rank's own log.
    offsets: HashMap<RankKey, u64>,
    /// Where the logs of ranks that have exited end.
    ends: BTreeMap<RankKey, u64>,
    /// Output is being dropped, and the log says so.
    is_dropping: bool,
}

/// A place in a job's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cursor {
    segment: u32,
    at: u64,
}

/// As people's browsers keep it.
impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.segment, self.at)
    }
}

impl std::str::FromStr for Cursor {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (segment, at) = text.split_once('.').ok_or(())?;
        Ok(Self { segment: segment.parse().map_err(|_| ())?, at: at.parse().map_err(|_| ())? })
    }
}

/// A piece of a log.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Piece {
    pub(crate) chunks: Vec<wire::LogChunk>,
    /// Where it begins; `None`: nothing that is kept stands before it.
    pub(crate) from: Option<Cursor>,
    pub(crate) until: Cursor,
}

impl JobLogs {
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn open(dir: PathBuf, bytes_per_job: u64) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        let segment_bytes = (bytes_per_job / SEGMENTS).max(4096);
        let mut found: HashMap<JobId, Vec<(u32, u64)>> = HashMap::new();
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let parts = name.to_str().and_then(|n| n.strip_suffix(".log")?.split_once('.'));
            if let Some((job, sequence)) = parts
                && let (Ok(job), Ok(sequence)) = (job.parse(), sequence.parse())
            {
                found.entry(job).or_default().push((sequence, entry.metadata()?.len()));
            }
        }
        Ok(Self { dir, segment_bytes, jobs: Mutex::default(), found: found.into() })
    }

    /// A job's log; made by the first write.
    pub(crate) fn job(&self, job: JobId) -> io::Result<Arc<JobLog>> {
        if let Some(log) = lock(&self.jobs).get(&job) {
            return Ok(log.clone());
        }
        let found = lock(&self.found).get(&job).cloned().unwrap_or_default();
        let log = Arc::new(JobLog::open(job, &self.dir, self.segment_bytes, found)?);
        // Another task may have opened it meanwhile: the first one in counts.
        let log = lock(&self.jobs).entry(job).or_insert(log).clone();
        lock(&self.found).remove(&job);
        Ok(log)
    }

    /// A line of the system.
    pub(crate) fn note(&self, job: JobId, epoch: AttemptEpoch, text: &str) {
        // A full disk has been reported with the output that it cost, and an array has thousands of these lines.
        if let Err(e) = self.job(job).and_then(|log| log.note(epoch.0, text))
            && e.kind() != io::ErrorKind::StorageFull
        {
            tracing::warn!(%job, error = %e, "cannot write to the job's log");
        }
    }

    /// Stores the lines of one rank, and returns the position from which its node continues. Lines that cannot be
    /// stored are dropped, because the node's connection also carries the heartbeats for all of its jobs.
    pub(crate) fn append_or_drop(&self, epoch: u32, rank: u32, message: wire::AgentLog) -> u64 {
        let (job, end) = (JobId(message.job_id), message.offset);
        let log =
            self.job(job).inspect_err(|error| tracing::warn!(%job, %error, "cannot open the job's log"));
        let append =
            |log: Arc<JobLog>| log.append(epoch, rank, message).inspect_err(|e| log.report_drop(epoch, e));
        log.and_then(append).unwrap_or(end)
    }

    /// Records where the log of a rank ends, if it has exited. Returns the position from which its node continues.
    pub(crate) fn observe(&self, rank: &wire::RankReport) -> u64 {
        // `append_or_drop` reports a log that cannot be opened.
        let Ok(log) = self.job(JobId(rank.job_id)) else { return 0 };
        if rank.state == "exited" {
            log.set_end(rank.epoch, rank.rank, rank.log_end);
        }
        log.offset(rank.epoch, rank.rank)
    }

    /// Bytes that are kept of each job.
    pub(crate) fn sizes(&self) -> HashMap<JobId, u64> {
        let open = lock(&self.jobs);
        let found = lock(&self.found);
        let closed = found.iter().map(|(job, segments)| (*job, segments.iter().map(|(_, n)| n).sum()));
        open.iter().map(|(job, log)| (*job, log.bytes())).chain(closed).collect()
    }

    /// Shrinks logs until those of each user fit into `most_bytes`.
    pub(crate) fn sweep(&self, owners: Vec<LogOwner>, most_bytes: u64) {
        for (job, max_bytes) in user_limit::plan(owners, &self.sizes(), most_bytes) {
            match self.job(job).and_then(|log| log.shrink(max_bytes)) {
                Ok(()) => {
                    tracing::info!(%job, "truncated the job's log, because its user's logs exceed `log_per_user`")
                }
                Err(e) => tracing::warn!(%job, error = %e, "cannot truncate the job's log"),
            }
        }
    }

    /// The job is no longer kept.
    pub(crate) fn remove(&self, job: JobId) {
        let removed = self.job(job).and_then(|log| {
            lock(&self.jobs).remove(&job);
            let mut state = lock(&log.state);
            while !state.segments.is_empty() {
                log.remove_oldest(&mut state)?;
            }
            Ok(())
        });
        if let Err(e) = removed {
            tracing::warn!(%job, error = %e, "cannot remove the job's log");
        }
    }
}

impl JobLog {
    fn open(job: JobId, dir: &Path, segment_bytes: u64, found: Vec<(u32, u64)>) -> io::Result<Self> {
        let (changed, _) = watch::channel(0);
        let log = Self { job, dir: dir.to_owned(), segment_bytes, state: Mutex::default(), changed };
        let mut sequences: Vec<u32> = found.into_iter().map(|(sequence, _)| sequence).collect();
        sequences.sort_unstable();
        let mut state = State::default();
        for sequence in sequences {
            let length = log.scan(sequence, &mut state)?;
            state.segments.push_back((sequence, length));
        }
        *lock(&log.state) = state;
        Ok(log)
    }

    fn path(&self, sequence: u32) -> PathBuf {
        self.dir.join(format!("{}.{sequence:08}.log", self.job))
    }

    /// Finds the positions in a segment and cuts off a torn end. Returns its length.
    fn scan(&self, sequence: u32, state: &mut State) -> io::Result<u64> {
        let path = self.path(sequence);
        let mut file = BufReader::new(File::open(&path)?);
        let whole = file.get_ref().metadata()?.len();
        let mut at = 0;
        while let Some((message, used)) = decode_next(&mut file)? {
            if is_position(&message)
                && message.chunks.first().is_some_and(|c| (c.epoch, c.rank) == EARLIER_ATTEMPTS)
            {
                // It includes positions from earlier segments. The others follow it.
                state.offsets.clear();
            }
            note_offset(&mut state.offsets, &message);
            state.mark(sequence, at);
            at += used;
        }
        if at < whole {
            tracing::warn!(
                path = %path.display(),
                bytes = whole - at,
                "truncated an incomplete record at the end of the log"
            );
            OpenOptions::new().write(true).open(&path)?.set_len(at)?;
        }
        Ok(at)
    }

    /// Keeps lines of one rank. Lines that are here already are left out. Returns the position
    /// from which the node should go on.
    pub(crate) fn append(&self, epoch: u32, rank: u32, mut message: wire::AgentLog) -> io::Result<u64> {
        let mut state = lock(&self.state);
        let known = state.offsets.get(&(epoch, rank)).copied().unwrap_or(0);
        // A message is kept whole or not at all; the sender goes on from where we say.
        if message.offset <= known || message.start < known {
            return Ok(known);
        }
        if message.start > known {
            let lost = message.start - known;
            let unix_ms = message.chunks.first().map_or(0, |c| c.unix_ms);
            let line = format!("[{lost} bytes of output were lost here]").into_bytes();
            let note = wire::LogChunk { epoch, rank, unix_ms, line, is_stderr: true, ..Default::default() };
            message.chunks.insert(0, note);
        }
        for chunk in &mut message.chunks {
            // What a node says about its lines is limited to its own.
            (chunk.epoch, chunk.rank, chunk.is_system) = (epoch, rank, false);
        }
        disk_reserve::check(&self.dir, Priority::Bulk)?;
        self.append_record(&mut state, &message)?;
        state.is_dropping = false;
        Ok(message.offset)
    }

    /// Appends a line of the scheduler.
    fn note(&self, epoch: u32, text: &str) -> io::Result<()> {
        let (unix_ms, line) = (firefly_types::clock::unix_ms(), text.as_bytes().to_vec());
        let chunk = wire::LogChunk { epoch, unix_ms, line, is_system: true, ..Default::default() };
        let message = wire::AgentLog { job_id: self.job.0, chunks: vec![chunk], offset: 0, start: 0 };
        disk_reserve::check(&self.dir, Priority::Notice)?;
        self.append_record(&mut lock(&self.state), &message)
    }

    /// Reports once that output is being dropped. The next line that is stored says how much.
    fn report_drop(&self, epoch: u32, error: &io::Error) {
        if !std::mem::replace(&mut lock(&self.state).is_dropping, true) {
            tracing::warn!(job = %self.job, %error, "cannot write the job's log; its output is dropped");
            // The disk may have no space for this line either.
            let _ = self.note(epoch, &format!("output is being dropped: {error}; tell an administrator"));
        }
    }

    fn append_record(&self, state: &mut State, message: &wire::AgentLog) -> io::Result<()> {
        let full = state.segments.back().is_none_or(|(_, length)| *length >= self.segment_bytes);
        if full {
            self.turn(state, SEGMENTS)?;
        }
        self.write(state, message)?;
        note_offset(&mut state.offsets, message);
        self.changed.send_modify(|n| *n += 1);
        Ok(())
    }

    /// Begins a new segment, and keeps so many.
    fn turn(&self, state: &mut State, keep: u64) -> io::Result<()> {
        let next = state.segments.back().map_or(0, |(s, _)| s + 1);
        state.segments.push_back((next, 0));
        state.forget_earlier_attempts();
        let mut offsets: Vec<(RankKey, u64)> = state.offsets.iter().map(|(k, o)| (*k, *o)).collect();
        offsets.sort_unstable();
        for ((epoch, rank), offset) in offsets {
            let chunks = vec![wire::LogChunk { epoch, rank, ..wire::LogChunk::default() }];
            // `start` == `offset`: a position, no line.
            let position = wire::AgentLog { job_id: self.job.0, chunks, offset, start: offset };
            self.write(state, &position)?;
        }
        while state.segments.len() as u64 > keep {
            self.remove_oldest(state)?;
        }
        Ok(())
    }

    fn remove_oldest(&self, state: &mut State) -> io::Result<()> {
        let Some((oldest, _)) = state.segments.pop_front() else { return Ok(()) };
        state.marks.retain(|mark| mark.segment > oldest);
        // A segment has no file if its first write failed.
        fs::remove_file(self.path(oldest))
            .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
    }

    /// Removes the oldest segments until the log has at most `max_bytes`, or else all lines.
    fn shrink(&self, max_bytes: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        while state.bytes() > max_bytes && state.segments.len() > 1 {
            self.remove_oldest(&mut state)?;
        }
        if state.bytes() <= max_bytes {
            return Ok(());
        }
        self.turn(&mut state, 1)?;
        // Without positions there is no file yet.
        let (sequence, _) = state.segments.back().copied().unwrap_or_default();
        OpenOptions::new().create(true).append(true).mode(0o600).open(self.path(sequence)).map(drop)
    }

    fn bytes(&self) -> u64 {
        lock(&self.state).bytes()
    }

    fn write(&self, state: &mut State, message: &wire::AgentLog) -> io::Result<()> {
        let Some((sequence, length)) = state.segments.back_mut() else { return Ok(()) };
        let body = message.encode_to_vec();
        let mut bytes = u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes().to_vec();
        bytes.extend_from_slice(&body);
        let path = self.dir.join(format!("{}.{sequence:08}.log", self.job));
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        if let Err(e) = file.write_all(&bytes) {
            // Readers go by `length`; the torn end must not come before the next record.
            file.set_len(*length)?;
            return Err(e);
        }
        let (sequence, begin) = (*sequence, *length);
        *length += bytes.len() as u64;
        state.mark(sequence, begin);
        Ok(())
    }

    /// Position reached in a rank's log.
    pub(crate) fn offset(&self, epoch: u32, rank: u32) -> u64 {
        lock(&self.state).offsets.get(&(epoch, rank)).copied().unwrap_or(0)
    }

    /// A rank has exited and its log ends at `end`.
    pub(crate) fn set_end(&self, epoch: u32, rank: u32, end: u64) {
        let mut state = lock(&self.state);
        state.ends.insert((epoch, rank), end);
        state.ends = state.ends.split_off(&(epoch.saturating_sub(MAX_TRACKED_ATTEMPTS), 0));
        drop(state);
        self.changed.send_modify(|n| *n += 1);
    }

    /// Whether everything that the rank is known to have said is here.
    pub(crate) fn is_complete(&self, epoch: u32, rank: u32) -> bool {
        let state = lock(&self.state);
        let key = (epoch, rank);
        state.ends.get(&key).is_none_or(|end| state.offsets.get(&key).copied().unwrap_or(0) >= *end)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Lines from `cursor` on, about `most` bytes of them, and where to go on. Blocks on the disk.
    pub(crate) fn read(&self, cursor: Cursor, most: u64) -> io::Result<(Vec<wire::LogChunk>, Cursor)> {
        // A segment may go between looking and opening: then look again.
        for _ in 0..3 {
            match self.read_once(cursor, most) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => return other,
            }
        }
        Ok((Vec::new(), cursor))
    }

    fn read_once(&self, mut cursor: Cursor, most: u64) -> io::Result<(Vec<wire::LogChunk>, Cursor)> {
        let mut chunks = Vec::new();
        let segments: Vec<(u32, u64)> = lock(&self.state).segments.iter().copied().collect();
        // Whoever had read to the end of a segment misses nothing when it goes.
        let first = segments.first().map_or(0, |(first, _)| *first);
        let cut = first > cursor.segment.saturating_add(u32::from(cursor.at > 0));
        let mut gone = 0;
        for (sequence, length) in segments {
            if sequence < cursor.segment {
                continue;
            }
            if sequence > cursor.segment {
                cursor = Cursor { segment: sequence, at: 0 };
            }
            if cursor.at >= length {
                continue;
            }
            let mut file = File::open(self.path(sequence))?;
            file.seek(SeekFrom::Start(cursor.at))?;
            // Record by record: the allocator would keep a buffer for the largest record in each thread.
            let mut file = BufReader::new(file.take(length - cursor.at));
            let mut at = 0;
            // Positions do not count, because a reader takes a result without lines for the end.
            while (at <= most || chunks.is_empty())
                && let Some((message, used)) = decode_next(&mut file)?
            {
                if !is_position(&message) {
                    chunks.extend(message.chunks);
                } else if sequence == first {
                    gone += message.offset;
                }
                at += used;
            }
            cursor.at += at;
            if at == 0 {
                // Damaged in the middle: nothing beyond it can be told apart.
                cursor.at = length;
            }
            if !chunks.is_empty() {
                break;
            }
        }
        if cut {
            chunks.insert(0, self.told_cut(gone, chunks.first()));
        }
        Ok((chunks, cursor))
    }

    /// About `most` bytes of the log that end at `until`, or at its end. Reads no more than it returns. Blocks on the disk.
    pub(crate) fn read_back(&self, until: Option<Cursor>, most: u64) -> io::Result<Piece> {
        // As in `read`.
        for _ in 0..3 {
            match self.read_back_once(until, most) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                other => return other,
            }
        }
        Ok(Piece::default())
    }

    fn read_back_once(&self, until: Option<Cursor>, most: u64) -> io::Result<Piece> {
        let (segments, marks) = {
            let state = lock(&self.state);
            (state.segments.clone(), state.marks.clone())
        };
        let Some((first, _)) = segments.front().copied() else { return Ok(Piece::default()) };
        let last =
            segments.back().map(|(segment, at)| Cursor { segment: *segment, at: *at }).unwrap_or_default();
        let end = until.map_or(last, |until| until.min(last));
        let mut piece = Piece { until: end, ..Piece::default() };
        for (segment, length) in segments.into_iter().rev().filter(|(segment, _)| *segment <= end.segment) {
            let until = if segment == end.segment { end.at.min(length) } else { length };
            let begin = Cursor { segment, at: until.saturating_sub(most) };
            let before = marks.partition_point(|mark| *mark <= begin);
            let from = before.checked_sub(1).map(|i| marks[i]).filter(|mark| mark.segment == segment);
            let from = from.map_or(0, |mark| mark.at);
            let mut file = File::open(self.path(segment))?;
            file.seek(SeekFrom::Start(from))?;
            let mut file = BufReader::new(file.take(until.saturating_sub(from)));
            while let Some((message, _)) = decode_next(&mut file)? {
                if !is_position(&message) {
                    piece.chunks.extend(message.chunks);
                }
            }
            piece.from = (segment > first || from > 0).then_some(Cursor { segment, at: from });
            if !piece.chunks.is_empty() {
                break;
            }
        }
        Ok(piece)
    }

    /// The place itself if a record begins there, else the next one where that is so: what somebody says of a log is not to
    /// be trusted.
    pub(crate) fn settle(&self, wanted: Cursor) -> io::Result<Cursor> {
        let (mark, length) = {
            let state = lock(&self.state);
            let Some((_, length)) = state.segments.iter().find(|(segment, _)| *segment == wanted.segment)
            else {
                return Ok(wanted);
            };
            let before = state.marks.partition_point(|mark| *mark <= wanted);
            (
                before.checked_sub(1).map(|i| state.marks[i]).filter(|mark| mark.segment == wanted.segment),
                *length,
            )
        };
        let mut at = mark.map_or(0, |mark| mark.at);
        if wanted.at >= length || at == wanted.at {
            return Ok(Cursor { at: wanted.at.min(length), ..wanted });
        }
        let mut file = File::open(self.path(wanted.segment))?;
        file.seek(SeekFrom::Start(at))?;
        let mut file = BufReader::new(file);
        while at < wanted.at
            && let Some((_, used)) = decode_next(&mut file)?
        {
            at += used;
        }
        Ok(Cursor { at, ..wanted })
    }

    /// What a reader is told in place of lines that are no longer kept.
    fn told_cut(&self, gone: u64, next: Option<&wire::LogChunk>) -> wire::LogChunk {
        let (gone, most) = (ByteSize(gone), ByteSize(self.segment_bytes * SEGMENTS));
        let line = format!(
            "the start of this log was truncated: {gone} of output were removed. The \
             scheduler keeps the newest {most} per job and limits the total for each user's \
             jobs; use `ff run --output FILE` to keep everything"
        );
        let (epoch, unix_ms) = next.map_or((0, 0), |c| (c.epoch, c.unix_ms));
        wire::LogChunk { epoch, unix_ms, line: line.into_bytes(), is_system: true, ..Default::default() }
    }
}

/// The next record of a file, and its length there; `None` where there is no whole one.
fn decode_next(file: &mut impl Read) -> io::Result<Option<(wire::AgentLog, u64)>> {
    let mut head = [0; 4];
    match file.read_exact(&mut head) {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u32::from_le_bytes(head);
    if length as usize > MOST_RECORD_BYTES {
        return Ok(None);
    }
    let mut body = Vec::new();
    file.take(length.into()).read_to_end(&mut body)?;
    let message = (body.len() == length as usize).then(|| wire::AgentLog::decode(&body[..]).ok()).flatten();
    Ok(message.map(|message| (message, 4 + u64::from(length))))
}

/// Whether a record only says how far a rank's log had come.
fn is_position(message: &wire::AgentLog) -> bool {
    message.offset != 0 && message.start == message.offset
}

impl State {
    fn bytes(&self) -> u64 {
        self.segments.iter().map(|(_, length)| length).sum()
    }

    /// Replaces the positions of old attempts by their sum, because each segment repeats all positions.
    fn forget_earlier_attempts(&mut self) {
        let newest = self.offsets.keys().map(|(epoch, _)| *epoch).max().unwrap_or(0);
        let earlier =
            self.offsets.extract_if(|(epoch, _), _| epoch.saturating_add(MAX_TRACKED_ATTEMPTS) < newest);
        let sum: u64 = earlier.map(|(_, offset)| offset).sum();
        self.offsets.extend((sum > 0).then_some((EARLIER_ATTEMPTS, sum)));
    }

    /// A record begins here.
    fn mark(&mut self, segment: u32, at: u64) {
        let is_due = |last: &Cursor| last.segment != segment || at >= last.at + MARK_BYTES;
        if self.marks.last().is_none_or(is_due) {
            self.marks.push(Cursor { segment, at });
        }
    }
}

fn note_offset(offsets: &mut HashMap<RankKey, u64>, message: &wire::AgentLog) {
    if message.offset > 0
        && let Some(chunk) = message.chunks.first()
    {
        offsets.insert((chunk.epoch, chunk.rank), message.offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(n: std::ops::Range<u64>) -> wire::AgentLog {
        let chunk = |i: u64| wire::LogChunk {
            line: format!("line {i}").into_bytes(),
            unix_ms: i,
            ..Default::default()
        };
        wire::AgentLog {
            job_id: 1,
            chunks: n.clone().map(chunk).collect(),
            start: n.start * 10,
            offset: n.end * 10,
        }
    }

    fn all_of(log: &JobLog) -> Vec<String> {
        let (mut cursor, mut got) = (Cursor::default(), Vec::new());
        loop {
            let (chunks, next) = log.read(cursor, 100).unwrap();
            if chunks.is_empty() {
                return got;
            }
            cursor = next;
            got.extend(chunks.into_iter().map(|c| String::from_utf8(c.line).unwrap()));
        }
    }

    #[test]
    fn what_is_sent_again_is_kept_once_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::open(dir.path().into(), 1 << 20).unwrap();
        let log = logs.job(JobId(1)).unwrap();
        assert_eq!(log.append(1, 0, lines(0..3)).unwrap(), 30);
        assert_eq!(log.append(1, 0, lines(0..3)).unwrap(), 30);
        assert_eq!(log.append(1, 0, lines(2..5)).unwrap(), 30, "an overlap is refused whole");
        logs.note(JobId(1), AttemptEpoch(1), "a note");
        let logs = JobLogs::open(dir.path().into(), 1 << 20).unwrap();
        let log = logs.job(JobId(1)).unwrap();
        assert_eq!(log.offset(1, 0), 30);
        assert_eq!(log.append(1, 0, lines(3..4)).unwrap(), 40);
        log.append(1, 1, lines(0..1)).unwrap();
        assert_eq!(all_of(&log), ["line 0", "line 1", "line 2", "a note", "line 3", "line 0"]);
        log.append(1, 1, lines(5..6)).unwrap();
        assert!(all_of(&log).iter().any(|l| l.contains("40 bytes of output were lost")));
        logs.remove(JobId(1));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_log_stays_within_its_limit_and_a_late_reader_skips() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::open(dir.path().into(), 4 * 4096).unwrap();
        let log = logs.job(JobId(1)).unwrap();
        for i in 0..3_000 {
            log.append(1, 0, lines(i..i + 1)).unwrap();
        }
        let size: u64 = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().metadata().unwrap().len()).sum();
        assert!(size <= 4 * 4096 + 4 * 200, "{size}");
        let got = all_of(&log);
        assert_eq!(got.last().unwrap(), "line 2999");
        assert!(got[0].contains("was truncated") && !got[1].contains("was truncated"), "{:?}", &got[..2]);
        assert!(got.len() > 300 && got.len() < 3_000, "{}", got.len());
        // Positions survive the segments in which they were reached.
        let log = JobLogs::open(dir.path().into(), 4 * 4096).unwrap().job(JobId(1)).unwrap();
        assert_eq!(log.offset(1, 0), 30_000);
    }

    #[test]
    fn a_long_log_is_read_from_its_end_in_pieces_that_fit_together() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::open(dir.path().into(), 4 << 20).unwrap();
        let log = logs.job(JobId(1)).unwrap();
        for i in 0..60_000 {
            log.append(1, 0, lines(i..i + 1)).unwrap();
        }
        // The same before and after a restart.
        let again = JobLogs::open(dir.path().into(), 4 << 20).unwrap().job(JobId(1)).unwrap();
        assert_eq!(lock(&log.state).marks, lock(&again.state).marks);
        let mut found: VecDeque<u64> = VecDeque::new();
        let (mut until, mut pieces) = (None, 0);
        loop {
            let piece = again.read_back(until, 10_000).unwrap();
            let bytes: usize = piece.chunks.iter().map(|chunk| chunk.encoded_len()).sum();
            assert!(bytes < 10_000 + MARK_BYTES as usize, "{bytes}");
            piece.chunks.iter().rev().for_each(|chunk| found.push_front(chunk.unix_ms));
            pieces += 1;
            match piece.from {
                Some(from) => until = Some(from),
                None => break,
            }
        }
        assert!(pieces > 50 && found.iter().copied().eq(found[0]..60_000), "{pieces} {}", found[0]);
        // On from where a piece ended.
        let end = again.read_back(None, 1).unwrap().until;
        again.append(1, 0, lines(60_000..60_001)).unwrap();
        let (next, _) = again.read(again.settle(end).unwrap(), 1_000).unwrap();
        assert_eq!(next.iter().map(|chunk| chunk.unix_ms).collect::<Vec<_>>(), [60_000]);
    }

    #[test]
    fn a_place_that_nobody_was_told_is_moved_to_the_next_record() {
        let dir = tempfile::tempdir().unwrap();
        let log = JobLogs::open(dir.path().into(), 1 << 20).unwrap().job(JobId(1)).unwrap();
        let mut begins = Vec::new();
        for i in 0..20 {
            begins.push(log.bytes());
            log.append(1, 0, lines(i..i + 1)).unwrap();
        }
        for at in 0..log.bytes() + 9 {
            let settled = log.settle(Cursor { segment: 0, at }).unwrap().at;
            let wanted = begins.iter().copied().find(|begin| *begin >= at).unwrap_or(log.bytes());
            assert_eq!(settled, wanted, "{at}");
        }
        for (text, is_one) in [("0.17", true), ("17", false), ("1.x", false), ("-1.0", false), ("", false)] {
            assert_eq!(text.parse::<Cursor>().is_ok(), is_one, "{text}");
        }
        assert_eq!(log.settle(Cursor { segment: 9, at: 5 }).unwrap(), Cursor { segment: 9, at: 5 });
    }

    #[test]
    fn a_torn_end_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let path = {
            let logs = JobLogs::open(dir.path().into(), 1 << 20).unwrap();
            let log = logs.job(JobId(1)).unwrap();
            log.append(1, 0, lines(0..1)).unwrap();
            log.append(1, 0, lines(1..2)).unwrap();
            log.path(0)
        };
        let whole = fs::read(&path).unwrap();
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let log = JobLogs::open(dir.path().into(), 1 << 20).unwrap().job(JobId(1)).unwrap();
            let had = log.offset(1, 0) / 10;
            assert_eq!(log.append(1, 0, lines(had..had + 1)).unwrap(), (had + 1) * 10, "cut at {cut}");
            assert_eq!(all_of(&log).len() as u64, had + 1);
        }
    }

    #[test]
    fn logs_of_ended_jobs_go_by_age_within_their_users_room_and_say_so() {
        let ended = |at, job, user: &str| LogOwner { ended: Some(at), job: JobId(job), user: user.into() };
        let all = [ended(1, 4, "ann"), ended(2, 1, "bob"), ended(3, 2, "bob"), ended(4, 3, "bob")];
        let sizes =
            [(4, 9_000), (1, 6_000), (2, 5_000), (3, 5_000)].map(|(job, size)| (JobId(job), size)).into();
        assert_eq!(user_limit::plan(all.into(), &sizes, 10_000), [(JobId(1), 0)]);

        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::open(dir.path().into(), 1 << 20).unwrap();
        logs.job(JobId(1)).unwrap().append(1, 0, lines(0..1_000)).unwrap();
        logs.note(JobId(2), AttemptEpoch(1), &"x".repeat(5_000));
        // Whether they were opened since the start or not.
        let logs = JobLogs::open(dir.path().into(), 1 << 20).unwrap();
        logs.sweep(vec![ended(1, 1, "ann"), ended(2, 2, "ann")], 5_000);
        for job in [1, 2] {
            let log = logs.job(JobId(job)).unwrap();
            let got = all_of(&log);
            assert!(got.len() == 1 && got[0].contains("was truncated"), "{got:?}");
            assert!(log.bytes() < user_limit::MIN_SHRINK_BYTES);
        }
        assert_eq!(logs.job(JobId(1)).unwrap().offset(1, 0), 10_000, "its positions stay");
    }
}
