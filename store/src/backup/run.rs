//! A growing run: the contents of its next file.

use super::Name;
use super::encryption::encrypt;
use super::file::{Head, Writer};
use super::files::Files;
use super::keeper::Source;
use crate::StoreError;
use crate::writes::{Subscription, Written};
use std::ops::Bound;
use std::time::Duration;

/// A run is replaced when its changes exceed both its full copy and this size, or when it has more files than this and
/// more than one for each MiB of the full copy.
const MAX_CHANGE_BYTES: u64 = 16 << 20;
const MAX_FILES: u64 = 5_000;
/// During a full copy, buffered changes are written this often, so that the buffer does not overflow.
const TAKE_INTERVAL: Duration = Duration::from_secs(1);

/// The time at which a run takes the buffered changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cutoff {
    /// Everything committed before this time has been applied here. Milliseconds since 1970.
    pub(super) moment: u64,
    /// The moment for the file header. A restore takes the highest one, so it increases even if clocks go back.
    pub(super) stamp: u64,
}

/// A file that the location has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uploaded {
    pub(super) name: Name,
    pub(super) bytes: u64,
    pub(super) stamp: u64,
    /// Monotonic time.
    pub(super) at: Duration,
}

pub(super) struct Run {
    next: Name,
    /// A file is full at this size.
    file_bytes: usize,
    /// The keys after this bound are still to be copied. `None`: the full copy is finished.
    remaining: Option<Bound<Vec<u8>>>,
    subscription: Subscription,
    /// Changes that are in no file yet, and the monotonic time at which they were taken.
    pending: Written,
    taken_at: Duration,
    /// With `pending`, the run contains everything up to this; `None` until the full copy is finished.
    cutoff: Option<Cutoff>,
    /// A file whose upload failed. It may still arrive, so it is sent again unchanged.
    unsent: Option<(Head, Name, Vec<u8>)>,
    /// The next file is written even if it is empty.
    needs_file: bool,
    copy_bytes: u64,
    change_bytes: u64,
    /// Monotonic time.
    pub(super) started_at: Duration,
    pub(super) uploaded: Vec<Uploaded>,
}

/// The result of [`Run::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// There is more to write.
    More,
    /// The run contains everything that was committed before this moment.
    Complete(u64),
    /// The change buffer overflowed, so the run cannot continue.
    Overflow,
}

impl Run {
    /// Starts a run with files of about `file_bytes`, and subscribes to the store's writes.
    pub(super) fn start(id: u64, file_bytes: usize, source: &Source, now: Duration) -> Self {
        Self {
            next: Name { run: id, number: 0, is_part: true },
            file_bytes,
            remaining: Some(Bound::Unbounded),
            subscription: source.writes.subscribe(),
            pending: Written::new(),
            taken_at: now,
            cutoff: None,
            unsent: None,
            needs_file: true,
            copy_bytes: 0,
            change_bytes: 0,
            started_at: now,
            uploaded: Vec::new(),
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.next.run
    }

    /// Writes the next file, if there is anything to write. `cutoff` must have been determined before this call.
    pub(super) fn advance(
        &mut self,
        source: &Source,
        files: &dyn Files,
        now: Duration,
        cutoff: Cutoff,
    ) -> Result<Progress, StoreError> {
        if self.unsent.is_none() && !self.fill(source, now, cutoff)? {
            return Ok(Progress::Overflow);
        }
        if let Some((head, name, bytes)) = &self.unsent {
            files
                .write(&name.text(), bytes)
                .map_err(|error| StoreError::io(format!("writing to {}", files.describe()), error))?;
            self.uploaded.push(Uploaded {
                name: *name,
                bytes: bytes.len() as u64,
                stamp: head.moment,
                at: now,
            });
            self.next.number += 1;
            // After a part, even a file without changes is needed: it marks the state as consistent.
            self.needs_file = name.is_part;
            self.unsent = None;
        }
        let complete = self.cutoff.filter(|_| self.pending.is_empty());
        Ok(complete.map_or(Progress::More, |cutoff| Progress::Complete(cutoff.moment)))
    }

    /// The highest stamp of any file that may be in the location.
    pub(super) fn last_stamp(&self) -> u64 {
        let uploaded =
            self.uploaded.iter().rev().find(|file| !file.name.is_part).map_or(0, |file| file.stamp);
        uploaded.max(self.unsent.as_ref().map_or(0, |(head, ..)| head.moment))
    }

    /// Makes the next call of [`Run::advance`] write a file with a new stamp, even without changes.
    pub(super) fn force_file(&mut self) {
        self.needs_file = true;
    }

    /// Bytes of the full copy so far.
    pub(super) fn copy_bytes(&self) -> u64 {
        self.copy_bytes
    }

    /// Whether a new run would be much shorter.
    pub(super) fn is_long(&self) -> bool {
        self.change_bytes > self.copy_bytes.max(MAX_CHANGE_BYTES)
            || u64::from(self.next.number) >= MAX_FILES.max(self.copy_bytes >> 20)
    }

    /// Builds the next file, unless nothing has changed. False: the change buffer overflowed.
    fn fill(&mut self, source: &Source, now: Duration, cutoff: Cutoff) -> Result<bool, StoreError> {
        let mut file = Writer::new();
        let is_take_due = self.pending.is_empty() && now >= self.taken_at + TAKE_INTERVAL;
        if self.remaining.is_some() && is_take_due && !self.take(now) {
            return Ok(false);
        }
        self.drain(&mut file);
        if self.remaining.is_some() && file.len() < self.file_bytes {
            self.copy(source, &mut file)?;
        }
        // A file that finishes one batch of changes is a consistent state. Later changes go into the next file.
        let finishes_batch = self.cutoff.is_some() && file.len() > 0;
        if self.remaining.is_none()
            && self.pending.is_empty()
            && !finishes_batch
            && file.len() < self.file_bytes
        {
            if !self.take(now) {
                return Ok(false);
            }
            self.cutoff = Some(cutoff);
            self.drain(&mut file);
        }
        let stamp = self.cutoff.filter(|_| self.pending.is_empty()).map(|cutoff| cutoff.stamp);
        if file.len() > 0 || self.needs_file {
            let name = Name { is_part: stamp.is_none(), ..self.next };
            let head = Head { run: name.run, number: name.number, moment: stamp.unwrap_or(0) };
            self.unsent = Some((head, name, encrypt(&file.end(head), &source.secret, rand::random())));
        }
        Ok(true)
    }

    /// False: the change buffer overflowed.
    fn take(&mut self, now: Duration) -> bool {
        self.taken_at = now;
        self.subscription.take().map(|written| self.pending = written).is_some()
    }

    fn drain(&mut self, file: &mut Writer) {
        let before = file.len();
        while file.len() < self.file_bytes
            && let Some((key, value)) = self.pending.pop_first()
        {
            file.put(&key, value.as_deref());
        }
        self.change_bytes += (file.len() - before) as u64;
    }

    /// Copies the next keys with their current values.
    fn copy(&mut self, source: &Source, file: &mut Writer) -> Result<(), StoreError> {
        let Some(remaining) = &self.remaining else { return Ok(()) };
        let before = file.len();
        let mut last = None;
        source.data.snapshot().each(
            (remaining.as_ref().map(Vec::as_slice), Bound::Unbounded),
            |key, value| {
                file.put(key, Some(value));
                if file.len() >= self.file_bytes {
                    last = Some(Bound::Excluded(key.to_vec()));
                }
                last.is_none()
            },
        )?;
        self.remaining = last;
        self.copy_bytes += (file.len() - before) as u64;
        Ok(())
    }
}
