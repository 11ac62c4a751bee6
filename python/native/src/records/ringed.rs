//! Samples on an fs3 mount, read through memory that this process shares with the mount: a batch costs a few system calls
//! and no threads.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::{Mutex, MutexGuard};

use fs3ring::{FileId, Ring};

/// Reads on their way at once, and room for their bytes: for a usual batch. Larger ones take several turns.
const ENTRIES: u32 = 1024;
const BYTES: usize = 8 << 20;

/// The ring of one data set, opened when it is needed: workers are forks, and each needs its own.
#[derive(Default)]
pub(super) struct Ringed(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Untried,
    /// The files are on no mount that has one, or the mount has gone.
    Absent,
    Open(Open),
}

struct Open {
    ring: Ring,
    /// By number of the file in the data set.
    files: Vec<Option<FileId>>,
}

/// The right to use the ring, which one thread has at a time.
pub(super) struct Turn<'a>(MutexGuard<'a, State>);

/// A part of a file, and where its bytes go.
pub(super) struct Part<'a> {
    /// Number in the data set.
    pub(super) number: usize,
    pub(super) file: &'a File,
    pub(super) offset: u64,
    pub(super) to: &'a mut [u8],
}

impl Ringed {
    /// `file`: one of the data set. None: there is no ring, or another thread uses it.
    pub(super) fn turn(&self, file: &File) -> Option<Turn<'_>> {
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
        matches!(*state, State::Open(_)).then_some(Turn(state))
    }
}

impl Turn<'_> {
    /// Reads all parts as a whole. After an error nothing is known of any of them.
    pub(super) fn read(&mut self, parts: &mut [Part<'_>]) -> io::Result<()> {
        let State::Open(open) = &mut *self.0 else { return Err(ErrorKind::Unsupported.into()) };
        let read = open.read(parts);
        // What is still on its way would come into the next batch.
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
