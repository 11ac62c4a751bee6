//! A run as it grows: what goes into the next file.

use super::file::{Head, Writer};
use super::keep::Source;
use super::place::Files;
use super::{Name, now};
use crate::StoreError;
use crate::writes::Written;
use std::ops::Bound;
use std::time::{Duration, Instant};

/// A run ends when its changes are larger than its data and this, or when it has more files than this and one for each MiB
/// of data.
const LONG_BYTES: u64 = 16 << 20;
const LONG_FILES: u64 = 5_000;
/// While data are copied, changes are taken this often: nobody keeps all of them until the end.
const TAKE: Duration = Duration::from_secs(1);

pub(super) struct Run {
    next: Name,
    /// A file is full when it holds more bytes.
    most: usize,
    /// The data behind this key are still to be copied. `None`: all are.
    behind: Option<Bound<Vec<u8>>>,
    /// Changes that are in no file yet, and when they were taken.
    rest: Written,
    taken: Instant,
    /// With `rest`, the run has all that was committed before; `None` until all data are copied.
    moment: Option<u64>,
    /// Of which it is not known whether it is there. What has been sent may still arrive: the file is written again as it is.
    unsent: Option<(Name, Vec<u8>)>,
    /// Bytes of the data, and of the changes since.
    data: u64,
    changes: u64,
}

/// What became of a run by [`Run::go_on`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// There is more to write.
    More,
    /// It has all that was committed before this moment.
    Whole(u64),
    /// It lacks changes, of which there were too many to keep: another one has to begin.
    Lost,
}

impl Run {
    /// Begins a run of files of about `most` bytes. From now on the source keeps what is written.
    pub(super) fn begin(run: u64, most: usize, source: &Source) -> Self {
        source.writes.listen();
        Self {
            next: Name { run, number: 0, is_part: true },
            most,
            behind: Some(Bound::Unbounded),
            rest: Written::new(),
            taken: Instant::now(),
            moment: None,
            unsent: None,
            data: 0,
            changes: 0,
        }
    }

    /// Writes the next file, if there is anything to write.
    pub(super) fn go_on(&mut self, source: &Source, files: &Files) -> Result<Progress, StoreError> {
        if self.unsent.is_none() && !self.fill(source)? {
            return Ok(Progress::Lost);
        }
        if let Some((name, bytes)) = &self.unsent {
            files
                .write(*name, bytes)
                .map_err(|error| StoreError::io(format!("writing to {}", files.describe()), error))?;
            self.next = Name { number: name.number + 1, ..*name };
            self.unsent = None;
        }
        Ok(self.moment.filter(|_| self.rest.is_empty()).map_or(Progress::More, Progress::Whole))
    }

    /// As if a second had passed since changes were taken.
    #[cfg(test)]
    pub(super) fn take_early(&mut self) {
        self.taken -= TAKE;
    }

    /// Bytes of data that are copied so far, while that goes on.
    pub(super) fn copied(&self) -> Option<u64> {
        self.behind.as_ref().map(|_| self.data)
    }

    /// Whether another one would be shorter.
    pub(super) fn is_long(&self) -> bool {
        self.changes > self.data.max(LONG_BYTES)
            || u64::from(self.next.number) >= LONG_FILES.max(self.data >> 20)
    }

    /// Makes the next file, unless nothing has changed. False: changes are lost.
    fn fill(&mut self, source: &Source) -> Result<bool, StoreError> {
        let mut file = Writer::new();
        if self.behind.is_some() && self.rest.is_empty() && self.taken.elapsed() >= TAKE && !self.take(source)
        {
            return Ok(false);
        }
        self.drain(&mut file);
        if self.behind.is_some() && file.len() < self.most {
            self.copy(source, &mut file)?;
        }
        // With all that was taken at once in files, the run is whole: more comes with the next one.
        let is_whole = self.moment.is_some() && file.len() > 0;
        if self.behind.is_none() && self.rest.is_empty() && !is_whole && file.len() < self.most {
            let moment = now();
            if !self.take(source) {
                return Ok(false);
            }
            self.moment = Some(moment);
            self.drain(&mut file);
        }
        let moment = self.moment.filter(|_| self.rest.is_empty());
        let name = Name { is_part: moment.is_none(), ..self.next };
        // After a part, a file without changes says that the data agree.
        if file.len() > 0 || self.next.is_part {
            let head = Head { run: name.run, number: name.number, moment: moment.unwrap_or(0) };
            self.unsent = Some((name, file.end(head)));
        }
        Ok(true)
    }

    /// False: there were too many changes.
    fn take(&mut self, source: &Source) -> bool {
        self.taken = Instant::now();
        source.writes.take().map(|written| self.rest = written).is_some()
    }

    fn drain(&mut self, file: &mut Writer) {
        let before = file.len();
        while file.len() < self.most
            && let Some((key, value)) = self.rest.pop_first()
        {
            file.put(&key, value.as_deref());
        }
        self.changes += (file.len() - before) as u64;
    }

    /// Copies the next data, as they are now.
    fn copy(&mut self, source: &Source, file: &mut Writer) -> Result<(), StoreError> {
        let Some(behind) = &self.behind else { return Ok(()) };
        let before = file.len();
        let mut last = None;
        source.data.snapshot().each(
            (behind.as_ref().map(Vec::as_slice), Bound::Unbounded),
            |key, value| {
                file.put(key, Some(value));
                if file.len() >= self.most {
                    last = Some(Bound::Excluded(key.to_vec()));
                }
                last.is_none()
            },
        )?;
        self.behind = last;
        self.data += (file.len() - before) as u64;
        Ok(())
    }
}
