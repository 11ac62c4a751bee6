//! Reads from an fs3 mount through its shared-memory ring. A batch needs only a few system calls
//! and no threads.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::{Mutex, MutexGuard};

use fs3ring::{FileId, Ring};

/// The ring's entries and buffer size, enough for a typical batch. Larger batches take several
/// rounds.
const ENTRIES: u32 = 1024;
const BYTES: usize = 8 << 20;

/// A data set's ring. It is opened lazily, because each forked worker needs its own.
#[derive(Default)]
pub(super) struct LazyRing(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Untried,
    /// The files are not on a mount with ring support, or the mount is gone.
    Absent,
    Open(Open),
}

struct Open {
    ring: Ring,
    /// By file index in the data set.
    files: Vec<Option<FileId>>,
}

/// Exclusive access to the ring.
pub(super) struct RingGuard<'a>(MutexGuard<'a, State>);

/// A file range and its destination.
pub(super) struct Part<'a> {
    /// The file's index in the data set.
    pub(super) number: usize,
    pub(super) file: &'a File,
    pub(super) offset: u64,
    pub(super) to: &'a mut [u8],
}

impl LazyRing {
    /// Locks the ring. `file` is any file of the data set. Returns `None` if there is no ring or
    /// another thread is using it.
    pub(super) fn turn(&self, file: &File) -> Option<RingGuard<'_>> {
        let mut state = self.0.try_lock().ok()?;
        let is_ours = match &*state {
            State::Untried => false,
            State::Absent => true,
            State::Open(open) => open.ring.is_ours(),
        };
        if !is_ours {
            let opened = Ring::open(file, ENTRIES, BYTES);
            *state = opened.map_or(State::Absent, |ring| State::Open(Open { ring, files: Vec::new() }));
        }
        matches!(*state, State::Open(_)).then_some(RingGuard(state))
    }
}

impl RingGuard<'_> {
    /// Reads all parts completely. After an error, their contents are undefined.
    pub(super) fn read(&mut self, parts: &mut [Part<'_>]) -> io::Result<()> {
        let State::Open(open) = &mut *self.0 else { return Err(ErrorKind::Unsupported.into()) };
        let read = open.read(parts);
        // Reads still in flight would corrupt the next batch.
        if read.is_err() && open.ring.pending() > 0 {
            *self.0 = State::Absent;
        }
        read
    }
}

impl Open {
    fn read(&mut self, parts: &mut [Part<'_>]) -> io::Result<()> {
        if parts.iter().any(|part| part.to.len() > self.ring.size()) {
            return Err(io::Error::new(ErrorKind::Unsupported, "a sample is larger than the ring"));
        }
        let mut next = 0;
        while next < parts.len() {
            let (first, mut place) = (next, 0);
            let mut places = Vec::with_capacity(parts.len() - next);
            while let Some(part) = parts.get(next)
                && self.ring.free_entries() > 0
                && place + part.to.len() <= self.ring.size()
            {
                let file = self.file(part)?;
                self.ring.read(file, part.offset, place, part.to.len(), next as u64)?;
                places.push(place);
                place += part.to.len();
                next += 1;
            }
            let mut failed = None;
            while self.ring.pending() > 0 {
                match self.ring.wait(self.ring.pending(), None) {
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    waited => waited?,
                };
                while let Some(done) = self.ring.take() {
                    let nth = done.tag as usize;
                    let Some(place) = nth.checked_sub(first).and_then(|nth| places.get(nth)) else {
                        return Err(io::Error::new(
                            ErrorKind::InvalidData,
                            "the mount completed an unknown request",
                        ));
                    };
                    let to = &mut *parts[nth].to;
                    match usize::try_from(done.result) {
                        Ok(bytes) if bytes == to.len() => self.ring.copy(*place, to),
                        Ok(_) => failed = Some(ErrorKind::UnexpectedEof.into()),
                        Err(_) => failed = Some(io::Error::from_raw_os_error(-done.result as i32)),
                    }
                }
            }
            if let Some(error) = failed {
                return Err(error);
            }
        }
        Ok(())
    }

    fn file(&mut self, part: &Part<'_>) -> io::Result<FileId> {
        if let Some(Some(file)) = self.files.get(part.number) {
            return Ok(*file);
        }
        let file = self.ring.add(part.file)?;
        self.files.resize(self.files.len().max(part.number + 1), None);
        self.files[part.number] = Some(file);
        Ok(file)
    }
}
