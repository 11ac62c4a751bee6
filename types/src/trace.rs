//! Trace files: the most recent events of each component of a job's processes (ffreduce, checkpoints,
//! `firefly.job`, a rank's shim). The files are in the memory-backed directory `FIREFLY_TRACE`, so other
//! processes can read them while the writer runs and after it has crashed. Python writes the same format
//! (`python/firefly/_trace.py`).
//!
//! ```text
//! file PID.NUMBER = magic u64 | pid u64 | name of the track, 48 bytes | records, the n-th at 64 + 64 * (n mod 8192)
//! record = n + 1 u64 | begin, duration u64: nanoseconds of CLOCK_BOOTTIME | bytes u64 | name, 32 bytes
//! ```
//!
//! In a track whose name starts with `value: `, `bytes` holds the bits of an f64: a value at that moment.
//!
//! Numbers are little-endian, and names are padded with zeros.

use crate::clock::boottime;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// The environment variable that names the directory for a rank's trace files.
pub const DIR_VARIABLE: &str = "FIREFLY_TRACE";
/// The track of a rank's read and write throughput, per second.
pub const RATES: &str = "reads and writes";
/// The name prefix of tracks with values that the program reports. Each event is a point, with its value in
/// place of the bytes.
pub const VALUE: &str = "value: ";
/// The track with a trainer's arguments. Each event's name is a piece of one, and `bytes` is that argument's index.
pub const ARGUMENTS: &str = "arguments";
/// The track with the routes of a process's NCCL calls. An event has a route's total bytes, and its calls as the duration.
pub const NCCL_ROUTES: &str = "NCCL routes";

const MAGIC: u64 = 0x3163_7254_5352_4646; // "FFRSTrc1"
/// The size of the header and of each record.
const BYTES: usize = 64;
const RECORDS: u64 = 8192;
/// Tracks per process.
const MAX_FILES: u32 = 32;
/// Events are buffered and written this many at a time.
const MAX_BUFFERED_EVENTS: usize = 64;
/// Files read per rank; the most recently modified ones are used.
const MAX_TRACKS: usize = 128;

/// The number of files that this process has created.
static NUMBER: AtomicU32 = AtomicU32::new(0);

/// A timed event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// Its name.
    pub name: String,
    /// Nanoseconds of CLOCK_BOOTTIME.
    pub begin: u64,
    /// In nanoseconds.
    pub duration: u64,
    /// Bytes transferred, or 0.
    pub bytes: u64,
}

/// A track: the events of one kind from one process, in the order in which they ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lane {
    /// The track's name.
    pub name: String,
    /// The process that recorded it.
    pub pid: u32,
    /// The most recent events.
    pub events: Vec<Event>,
}

/// The writer of a track.
#[derive(Debug)]
pub struct Recorder {
    file: File,
    /// The number of events recorded.
    count: u64,
    buffer: Vec<u8>,
}

impl Recorder {
    /// `None` if tracing is off, the process has too many tracks, or the file cannot be created.
    pub fn open(lane: &str) -> Option<Self> {
        let directory = PathBuf::from(std::env::var_os(DIR_VARIABLE)?);
        let is_below_limit = NUMBER.load(Ordering::Relaxed) < MAX_FILES;
        is_below_limit.then(|| Self::create(&directory, lane).ok()).flatten()
    }

    /// Creates a track in the given directory.
    pub fn create(directory: &Path, lane: &str) -> io::Result<Self> {
        let pid = std::process::id();
        let file = loop {
            let number = NUMBER.fetch_add(1, Ordering::Relaxed);
            // Only ever create a new file: the directory belongs to the user, and the shim may be root.
            let mut new = OpenOptions::new();
            match new.write(true).create_new(true).mode(0o600).open(directory.join(format!("{pid}.{number}")))
            {
                // Another library in this process has its own counter.
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists && number < MAX_FILES => {}
                file => break file?,
            }
        };
        let mut header = [0; BYTES];
        header[..8].copy_from_slice(&MAGIC.to_le_bytes());
        header[8..16].copy_from_slice(&u64::from(pid).to_le_bytes());
        put(&mut header[16..], lane);
        file.write_all_at(&header, 0)?;
        Ok(Self { file, count: 0, buffer: Vec::with_capacity(MAX_BUFFERED_EVENTS * BYTES) })
    }

    /// Records an event that ends now and lasted `duration`. It is written with the next batch, or by
    /// `flush`.
    pub fn ended(&mut self, name: &str, duration: std::time::Duration, bytes: u64) {
        let duration = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.count += 1;
        let mut record = [0; BYTES];
        let begin = boottime().0.saturating_sub(duration);
        for (i, number) in [self.count, begin, duration, bytes].into_iter().enumerate() {
            record[8 * i..8 * i + 8].copy_from_slice(&number.to_le_bytes());
        }
        put(&mut record[32..], name);
        self.buffer.extend_from_slice(&record);
        if self.buffer.len() == MAX_BUFFERED_EVENTS * BYTES || self.count.is_multiple_of(RECORDS) {
            self.flush();
        }
    }

    /// Writes the buffered events. If there is no space they are dropped, so that tracing never blocks.
    pub fn flush(&mut self) {
        if !self.buffer.is_empty() {
            let first = (self.count - (self.buffer.len() / BYTES) as u64) % RECORDS;
            let _ = self.file.write_all_at(&self.buffer, BYTES as u64 * (1 + first));
            self.buffer.clear();
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Copies a name into a field, truncated at a character boundary.
fn put(field: &mut [u8], name: &str) {
    let end = name.floor_char_boundary(field.len());
    field[..end].copy_from_slice(&name.as_bytes()[..end]);
}

/// All tracks in a directory, whose contents are untrusted.
pub fn lanes(directory: &Path) -> io::Result<Vec<Lane>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        files.push((entry.metadata()?.modified()?, entry.path()));
    }
    files.sort_unstable();
    let newest = files.iter().rev().take(MAX_TRACKS);
    let mut lanes: Vec<Lane> = newest.filter_map(|(_, path)| read(path).ok().flatten()).collect();
    lanes.sort_by(|a, b| (&a.name, a.pid).cmp(&(&b.name, b.pid)));
    Ok(lanes)
}

fn read(path: &Path) -> io::Result<Option<Lane>> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    file.take(BYTES as u64 * (1 + RECORDS)).read_to_end(&mut bytes)?;
    Ok(decode(&bytes))
}

/// Decodes a trace file. `None` if it is not one.
pub fn decode(bytes: &[u8]) -> Option<Lane> {
    let number = |bytes: &[u8], at: usize| {
        bytes[8 * at..8 * at + 8].try_into().map(u64::from_le_bytes).unwrap_or_default()
    };
    let name = |bytes: &[u8]| {
        let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
        String::from_utf8_lossy(&bytes[..end]).chars().filter(|c| !c.is_control()).collect::<String>()
    };
    let (header, records) = bytes.split_at_checked(BYTES)?;
    if number(header, 0) != MAGIC {
        return None;
    }
    let mut events: Vec<(u64, Event)> = records
        .as_chunks::<BYTES>()
        .0
        .iter()
        .map(|r| {
            let event = Event {
                name: name(&r[32..]),
                begin: number(r, 1),
                duration: number(r, 2),
                bytes: number(r, 3),
            };
            (number(r, 0), event)
        })
        .filter(|(count, event)| *count > 0 && event.begin.checked_add(event.duration).is_some())
        .collect();
    events.sort_by_key(|(count, _)| *count);
    let pid = u32::try_from(number(header, 1)).ok()?;
    Some(Lane {
        name: name(&header[16..]),
        pid,
        events: events.into_iter().map(|(_, event)| event).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn the_last_events_of_each_track_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let before = boottime().0;
        let taken = NUMBER.load(Ordering::Relaxed);
        std::fs::write(dir.path().join(format!("{}.{taken}", std::process::id())), "another library's")
            .unwrap();
        let mut recorder = Recorder::create(dir.path(), "collectives of the grüppe").unwrap();
        let all = RECORDS + 100;
        for n in 0..all {
            recorder.ended(&format!("é{n}"), Duration::from_nanos(n), n);
        }
        let mut other = Recorder::create(dir.path(), "a").unwrap();
        other.ended(&"é".repeat(40), Duration::ZERO, 0);
        let read = || lanes(dir.path()).unwrap();
        assert!(read()[0].events.is_empty(), "it is kept for a moment");
        recorder.flush();
        other.flush();
        std::fs::write(dir.path().join("x"), "no lane").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("y")).unwrap();
        let [short, long] = &read()[..] else { panic!("{:?}", read().len()) };
        assert_eq!((short.events[0].name.as_str(), short.pid), ("é".repeat(16).as_str(), std::process::id()));
        assert_eq!((long.name.as_str(), long.events.len()), ("collectives of the grüppe", RECORDS as usize));
        for (event, n) in long.events.iter().zip(100..) {
            assert_eq!((event.name.as_str(), event.duration, event.bytes), (format!("é{n}").as_str(), n, n));
            assert!(event.begin + event.duration >= before && event.begin <= boottime().0);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_file_makes_the_reader_panic(mut bytes in proptest::collection::vec(0u8.., 0..300), is_ours: bool) {
            if is_ours && bytes.len() >= 16 {
                bytes[..8].copy_from_slice(&MAGIC.to_le_bytes());
                bytes[8..16].copy_from_slice(&7u64.to_le_bytes());
            }
            let lane = decode(&bytes);
            proptest::prop_assert_eq!(lane.is_some(), is_ours && bytes.len() >= BYTES);
        }
    }
}
