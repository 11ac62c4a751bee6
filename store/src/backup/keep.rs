//! The thread that copies a store's changes elsewhere.

use super::place::Files;
use super::run::{Progress, Run};
use super::{Backup, BackupPlace, Name, now};
use crate::StoreError;
use crate::data::Data;
use crate::store::Shared;
use crate::writes::Writes;
use firefly_types::lock;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Between two copies: what is lost with the store at most, but for the time that the copy takes.
const PAUSE: Duration = Duration::from_millis(500);
/// After a failure, and after many.
const PAUSES_FAILED: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// Longest wait for the last copy when the store is closed: its place may be on another machine, which is gone.
const LAST: Duration = Duration::from_secs(10);
/// A file is full when it holds more bytes: few enough to get through a slow line in a minute.
const MOST: usize = 8 << 20;
/// Old files that are removed between two copies at most, so that these do not wait for it.
const SWEEP: usize = 10;

/// What the thread looks at.
pub(crate) struct Source {
    pub(crate) data: Arc<Data>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) shared: Arc<Shared>,
}

/// How a store's backup fares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// Where it is, for people.
    pub place: String,
    /// It has all that was committed before, as far as is known; `None`: there is none yet.
    pub moment: Option<SystemTime>,
    /// Why it is not newer.
    pub why: Option<String>,
}

/// The thread. Copies once more when this is dropped.
pub(crate) struct Keeper {
    stop: Option<mpsc::Sender<()>>,
    /// Never locked: only so that threads can share the store.
    ended: Mutex<mpsc::Receiver<()>>,
    status: Arc<Mutex<BackupStatus>>,
}

impl Keeper {
    pub(crate) fn start(source: Source, place: &BackupPlace) -> Result<Self, StoreError> {
        let ((stop, stopped), (ends, ended)) = (mpsc::channel(), mpsc::channel());
        let files = Files::open(place);
        let status =
            Arc::new(Mutex::new(BackupStatus { place: place.to_string(), ..BackupStatus::default() }));
        let mut copier = Copier {
            source,
            files,
            status: status.clone(),
            run: None,
            failures: 0,
            useless: Vec::new(),
            older: Vec::new(),
        };
        let thread = std::thread::Builder::new().name("store-backup".into());
        let started = thread.spawn(move || {
            copier.keep(&stopped);
            // The store's folder is free when this is noticed.
            drop(copier);
            drop(ends);
        });
        started.map_err(|error| StoreError::io("starting the thread for the store's backup", error))?;
        Ok(Self { stop: Some(stop), ended: Mutex::new(ended), status })
    }

    pub(crate) fn status(&self) -> BackupStatus {
        lock(&self.status).clone()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop = None;
        let ended = self.ended.get_mut().unwrap_or_else(PoisonError::into_inner);
        if ended.recv_timeout(LAST) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("the store's backup lacks what was written last: its place does not answer");
        }
    }
}

struct Copier {
    source: Source,
    files: Files,
    status: Arc<Mutex<BackupStatus>>,
    run: Option<Run>,
    /// Since the last success.
    failures: u32,
    /// Files that nobody needs, and those that nobody needs once the run is whole.
    useless: Vec<Name>,
    older: Vec<Name>,
}

impl Copier {
    fn keep(&mut self, stopped: &mpsc::Receiver<()>) {
        let mut reign = self.source.shared.leads.subscribe();
        let (mut pause, mut stops) = (Duration::ZERO, None);
        loop {
            if stops.is_none() && stopped.recv_timeout(pause) != Err(mpsc::RecvTimeoutError::Timeout) {
                stops = Some(Instant::now());
            }
            let is_another = reign.has_changed().unwrap_or(true);
            let leads = *reign.borrow_and_update();
            // Another one may have led meanwhile, and begun a run. But the last changes are copied whoever leads by now: what a
            // store has applied is committed.
            if stops.is_none() && (is_another || !leads) {
                self.run = None;
                self.source.writes.close();
            }
            if !leads && self.run.is_none() {
                if stops.is_some() {
                    return;
                }
                self.say(None, None);
                pause = PAUSE;
                continue;
            }
            let copied = self.copy();
            let is_over = stops.is_some_and(|since| since.elapsed() > LAST);
            pause = match copied {
                Ok(true) if stops.is_none() => PAUSE,
                Ok(false) if !is_over => Duration::ZERO,
                Err(_) if stops.is_none() => {
                    PAUSES_FAILED.1.min(PAUSES_FAILED.0 * (1 << self.failures.min(5)))
                }
                _ => return,
            };
        }
    }

    /// Writes one more file. True: the backup is up to date.
    fn copy(&mut self) -> Result<bool, StoreError> {
        let went = self.go_on();
        match &went {
            Ok(_) => {
                if std::mem::take(&mut self.failures) > 0 {
                    tracing::info!(place = %self.files.describe(), "the store has a backup again");
                }
                self.sweep();
            }
            Err(error) => {
                if self.failures == 0 {
                    tracing::error!(%error, "the store's backup does not go on");
                }
                self.failures += 1;
                // Where it is stands beside it.
                let why = match error {
                    StoreError::Io { source, .. } => source.to_string(),
                    other => other.to_string(),
                };
                lock(&self.status).why = Some(why);
            }
        }
        went
    }

    fn go_on(&mut self) -> Result<bool, StoreError> {
        let run = match &mut self.run {
            Some(run) => run,
            None => {
                let begun = self.begin()?;
                self.run.insert(begun)
            }
        };
        match run.go_on(&self.source, &self.files)? {
            Progress::Whole(moment) => {
                if run.is_long() {
                    self.run = None;
                }
                self.useless.append(&mut self.older);
                self.say(Some(UNIX_EPOCH + Duration::from_millis(moment)), None);
                Ok(true)
            }
            Progress::More => {
                let why = run
                    .copied()
                    .map(|bytes| format!("all data are being copied: {} MiB so far", bytes >> 20));
                lock(&self.status).why = why;
                Ok(false)
            }
            Progress::Lost => {
                self.run = None;
                Ok(false)
            }
        }
    }

    fn say(&self, moment: Option<SystemTime>, why: Option<String>) {
        let mut status = lock(&self.status);
        (status.moment, status.why) = (moment, why);
    }

    fn begin(&mut self) -> Result<Run, StoreError> {
        let wrong = |error| StoreError::io(format!("looking into {}", self.files.describe()), error);
        self.files.prepare().map_err(wrong)?;
        let before = self.files.list().map_err(wrong)?;
        let last = before.last().map(|last| last.run);
        if lock(&self.status).moment.is_none() {
            // Only for people.
            let newest = Backup::newest(&self.files, &before).ok().flatten();
            self.say(newest.map(|(moment, _)| moment), None);
        }
        let runs = before.chunk_by(|a, b| a.run == b.run).filter(|run| Some(run[0].run) != last);
        let (older, useless): (Vec<_>, Vec<_>) = runs.partition(|run| run.iter().any(|file| !file.is_part));
        (self.older, self.useless) = (older.concat(), useless.concat());
        // Clocks may have been set back.
        let run = now().max(last.map_or(0, |last| last + 1));
        Ok(Run::begin(run, MOST, &self.source))
    }

    /// Removes some of the old files. A run's first one goes first: without it, nobody takes the others for a backup.
    fn sweep(&mut self) {
        let some = self.useless.drain(..SWEEP.min(self.useless.len()));
        let failed = some.map(|name| self.files.remove(name)).find_map(Result::err);
        if let Some(error) = failed {
            tracing::warn!(place = %self.files.describe(), %error, "old files of the store's backup stay");
            // The next run looks for them again.
            self.useless.clear();
        }
    }
}
