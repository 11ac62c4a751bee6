//! The leader's backup work as a state machine. Each step runs the most overdue job, and each job transfers at most about
//! one file. Changes therefore keep reaching the current run while a new full copy is written or files are verified.

use super::OriginName;
use super::catalog::{Catalog, Listing};
use super::files::{Files, ReadError, read_checked};
use super::keeper::{BackupStatus, Source};
use super::run::{Cutoff, Progress, Run};
use super::verify::{Owner, ReadBack, first_unlisted};
use crate::StoreError;
use crate::members::origin_of;
use firefly_types::Backoff;
use firefly_types::bugs::Injected;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

/// Time between two uploads of changes. With the upload time, this bounds what is lost with the store.
pub(super) const APPEND_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two listings, for every thousand files: S3 lists that many in one request.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Delays after a job's failures.
const RETRY_DELAYS: Backoff = Backoff::endless(APPEND_INTERVAL, Duration::from_secs(10));
/// Delay before replacing a run when the runs before it were damaged too: it doubles up to this.
const MAX_REPAIR_DELAY: Duration = Duration::from_secs(300);
/// A readable file may be absent from listings for this long before its run counts as damaged.
const MAX_LISTING_DELAY: Duration = Duration::from_secs(60);
/// After so many failed reads of one file, its run is replaced.
const MAX_READ_FAILURES: u32 = 5;
/// Files deleted in one step.
const DELETE_BATCH: usize = 10;

/// The limits of a run.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// A file is full at this size.
    pub(super) file_bytes: usize,
    pub(super) max_run_age: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        // A file passes a slow link within a minute. A run is replaced well before a day, the shortest expiry of an S3
        // lifecycle rule.
        Self { file_bytes: 8 << 20, max_run_age: Duration::from_hours(12) }
    }
}

pub(super) trait Clock: Send {
    /// Milliseconds since 1970. It may jump.
    fn unix_ms(&self) -> u64;
    fn monotonic(&self) -> Duration;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// Writes changes to the current run.
    Append,
    /// Starts or continues a new run.
    Copy,
    /// Checks that all files are present, and that a restore selects the current run.
    List,
    /// Checks the contents of one file.
    Read,
    Delete,
}

const JOBS: [Job; 5] = [Job::Append, Job::Copy, Job::List, Job::Read, Job::Delete];

#[derive(Default)]
struct Schedule {
    due: Duration,
    /// Consecutive failures, and the last one's cause.
    failures: u32,
    error: Option<String>,
}

/// Bugs that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InjectedBug {
    IgnoresListing,
    IgnoresContents,
    IgnoresOrigin,
    StopsDuringCopy,
}

pub(super) struct Copier {
    source: Source,
    files: Box<dyn Files>,
    clock: Box<dyn Clock>,
    limits: Limits,
    /// See [`Owner::created`].
    created: u64,
    state: State,
    pub(super) bug: Injected<InjectedBug>,
}

/// Valid while this member leads.
#[derive(Default)]
struct State {
    schedules: [Schedule; JOBS.len()],
    catalog: Catalog,
    /// The complete run that receives changes, and the run that will replace it.
    current: Option<Run>,
    next: Option<Run>,
    read_back: ReadBack,
    /// When `current` was last found complete in a listing.
    listed_at: Option<Duration>,
    /// The moment that a restore reaches.
    moment: Option<u64>,
    /// The last time at which this member held the leader lease. Later commits may be missing here.
    leased_ms: u64,
    /// The highest stamp that was used, or found in the location.
    stamp: u64,
    /// Why the last run was given up, until a new one is complete.
    damage: Option<String>,
    /// Runs given up since a run last passed verification.
    repairs: u32,
    /// Files to delete.
    obsolete: VecDeque<String>,
    /// The oldest run that is kept. Routine listings start there.
    first_run: u64,
    /// Old runs pile up in the location, so listing all of them is avoided.
    deletes_refused: bool,
}

impl Copier {
    pub(super) fn new(source: Source, files: Box<dyn Files>, clock: Box<dyn Clock>, limits: Limits) -> Self {
        let created = if source.started_empty { clock.unix_ms() } else { 0 };
        Self { source, files, clock, limits, created, state: State::default(), bug: Injected::NONE }
    }

    /// Forgets all runs, because another member may have led meanwhile.
    pub(super) fn reset(&mut self) {
        self.state = State::default();
    }

    pub(super) fn status(&self, place: String) -> BackupStatus {
        let state = &self.state;
        let now = self.clock.monotonic();
        let mut enabled = JOBS.into_iter().filter(|job| self.is_enabled(*job, now));
        let error = enabled.find_map(|job| state.schedules[job as usize].error.clone());
        let activity = error.or_else(|| match (&state.current, &state.next) {
            (Some(_), _) => state.listed_at.is_none().then(|| "the full copy is not verified yet".to_owned()),
            (None, Some(next)) => {
                Some(format!("a full copy is in progress: {} MiB so far", next.copy_bytes() >> 20))
            }
            (None, None) => Some("a full copy is pending".to_owned()),
        });
        let why = match (&state.damage, activity) {
            (Some(damage), Some(activity)) => Some(format!("verification failed: {damage}; {activity}")),
            (_, activity) => activity,
        };
        BackupStatus { place, moment: state.moment.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)), why }
    }

    /// When the presence and the contents of the current run's files were last verified.
    #[cfg(test)]
    pub(super) fn verified_at(&self) -> Option<(Duration, Duration)> {
        let run = self.state.current.as_ref()?;
        Some((self.state.listed_at?, self.state.read_back.verified_at.unwrap_or(run.started_at)))
    }

    /// Runs one job if any is due. Returns how long to wait before the next step.
    pub(super) fn step(&mut self) -> Duration {
        let now = self.clock.monotonic();
        let enabled = JOBS.into_iter().filter(|job| self.is_enabled(*job, now));
        let (due, job) = enabled
            .map(|job| (self.state.schedules[job as usize].due, job))
            .min_by_key(|(due, _)| *due)
            .unwrap_or((now, Job::List));
        if due <= now {
            self.run(job);
        }
        due.saturating_sub(now).min(APPEND_INTERVAL)
    }

    /// Like [`Copier::step`], for a store that is closed: only writes what is missing. False: finished, or failed.
    pub(super) fn flush_step(&mut self) -> bool {
        let Some(run) = &self.state.current else {
            return (self.state.next.is_some() || self.source.shared.is_sure()) && self.run(Job::Copy);
        };
        let files = run.uploaded.len();
        if !self.run(Job::Append) {
            return false;
        }
        let has_more = self.state.current.as_ref().is_none_or(|run| run.uploaded.len() > files);
        if !has_more {
            self.run(Job::Delete);
        }
        has_more
    }

    fn is_enabled(&self, job: Job, now: Duration) -> bool {
        let state = &self.state;
        match job {
            Job::Append if self.bug.is(InjectedBug::StopsDuringCopy) && state.next.is_some() => false,
            Job::Append | Job::Read => state.current.is_some(),
            Job::Copy => {
                let is_unreadable =
                    state.schedules[Job::Read as usize].failures >= MAX_READ_FAILURES && state.repairs == 0;
                let is_worn = |run: &Run| {
                    run.is_long() || now >= run.started_at + self.limits.max_run_age || is_unreadable
                };
                state.next.is_some() || state.current.as_ref().is_none_or(is_worn)
            }
            Job::List => true,
            Job::Delete => !state.obsolete.is_empty(),
        }
    }

    /// False: the job failed.
    fn run(&mut self, job: Job) -> bool {
        let result = match job {
            Job::Append => self.append(),
            Job::Copy => self.copy(),
            Job::List => self.list(),
            Job::Read => self.read(),
            Job::Delete => Ok(self.delete()),
        };
        let succeeded = result.is_ok();
        self.reschedule(job, result);
        if job == Job::Copy && succeeded && self.state.next.is_none() && self.state.current.is_some() {
            // A new run is not reported healthy before it has been listed.
            self.run(Job::List);
        }
        succeeded
    }

    fn reschedule(&mut self, job: Job, result: Result<Duration, StoreError>) {
        let (now, location) = (self.clock.monotonic(), self.files.describe());
        let schedules = &mut self.state.schedules;
        let schedule = &mut schedules[job as usize];
        match result {
            Ok(delay) => {
                let had_failed = schedule.failures > 0;
                *schedule = Schedule { due: now + delay, ..Schedule::default() };
                if had_failed {
                    tracing::info!(location, ?job, "the backup location works again");
                    schedules.iter_mut().filter(|other| other.failures > 0).for_each(|other| other.due = now);
                }
            }
            Err(error) => {
                if schedule.failures == 0 {
                    tracing::error!(%error, ?job, "the backup is unhealthy; retrying");
                }
                schedule.failures += 1;
                schedule.due = now + RETRY_DELAYS.nth(schedule.failures);
                schedule.error = Some(match &error {
                    // The status shows the location separately.
                    StoreError::Io { source, .. } if job != Job::Read => source.to_string(),
                    other => other.to_string(),
                });
                // A directory that has vanished may have taken the run with it.
                if job != Job::List
                    && matches!(&error, StoreError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
                {
                    schedules[Job::List as usize].due = now;
                }
            }
        }
    }

    fn owner(&self) -> Owner {
        Owner { origin: origin_of(self.source.shared.group.load(Ordering::Acquire)), created: self.created }
    }

    fn cutoff(&mut self) -> Cutoff {
        // In this order: the lease must be valid at the reported time or later.
        let now = self.clock.unix_ms();
        if self.source.shared.is_sure() {
            self.state.leased_ms = now;
        }
        self.state.stamp = self.state.leased_ms.max(self.state.stamp + 1);
        Cutoff { moment: self.state.leased_ms, stamp: self.state.stamp }
    }

    fn append(&mut self) -> Result<Duration, StoreError> {
        let cutoff = self.cutoff();
        let Some(run) = &mut self.state.current else { return Ok(APPEND_INTERVAL) };
        match run.advance(&self.source, &*self.files, self.clock.monotonic(), cutoff)? {
            Progress::Complete(moment) => {
                self.state.moment = Some(moment);
                return Ok(APPEND_INTERVAL);
            }
            Progress::More => {}
            Progress::Overflow => self.set_current(None),
        }
        Ok(Duration::ZERO)
    }

    fn set_current(&mut self, run: Option<Run>) {
        let state = &mut self.state;
        (state.current, state.listed_at, state.read_back) = (run, None, ReadBack::default());
        for job in [Job::Append, Job::Read] {
            state.schedules[job as usize] = Schedule { due: self.clock.monotonic(), ..Schedule::default() };
        }
    }

    fn copy(&mut self) -> Result<Duration, StoreError> {
        let mut run = match self.state.next.take() {
            Some(run) => run,
            None if self.source.shared.is_sure() => self.start_run()?,
            None => return Ok(APPEND_INTERVAL),
        };
        let cutoff = self.cutoff();
        match run.advance(&self.source, &*self.files, self.clock.monotonic(), cutoff) {
            // Without a file it costs nothing to start again, which repeats the check of the origin.
            Err(error) if run.uploaded.is_empty() => return Err(error),
            Err(error) => {
                self.state.next = Some(run);
                return Err(error);
            }
            Ok(Progress::Overflow) => {}
            Ok(Progress::More) => self.state.next = Some(run),
            // The old run got later changes meanwhile, and a restore would prefer it.
            Ok(Progress::Complete(_))
                if self.state.current.as_ref().is_some_and(|old| old.last_stamp() > run.last_stamp()) =>
            {
                run.force_file();
                self.set_current(None);
                self.state.next = Some(run);
            }
            Ok(Progress::Complete(moment)) => {
                // Replacing an unreadable run helps only once: the cause may be a missing permission.
                if self.state.schedules[Job::Read as usize].failures >= MAX_READ_FAILURES {
                    self.state.repairs += 1;
                }
                self.set_current(Some(run));
                (self.state.moment, self.state.damage) = (Some(moment), None);
            }
        }
        Ok(Duration::ZERO)
    }

    fn list_all(&self) -> Result<Listing, StoreError> {
        Listing::read(&*self.files, if self.state.deletes_refused { self.state.first_run } else { 0 })
    }

    fn start_run(&mut self) -> Result<Run, StoreError> {
        let location = self.files.describe();
        let failed = |error| StoreError::io(format!("writing to {location}"), error);
        self.files.prepare().map_err(failed)?;
        let (listing, owner) = (self.list_all()?, self.owner());
        let foreign = owner.foreign_run(&listing).filter(|_| !self.bug.is(InjectedBug::IgnoresOrigin));
        if let Some(run) = foreign {
            self.set_current(None);
            self.state.moment = None;
            return Err(StoreError::Backup(format!(
                "run {run:013} in {location} is the backup of other data: this role started with an empty directory. \
                 To get those data back, stop the role, move its directory away and run `ff store restore`. To keep \
                 the current data, move that backup away or configure another location"
            )));
        }
        // Keys without the right to read can still write a backup. Verification reports the problem.
        if let Err(error) = self.survey(&listing) {
            tracing::debug!(%error, "cannot read the previous run of the backup");
        }
        if self.state.obsolete.is_empty() {
            self.state.obsolete = owner.abandoned_files(&listing).into();
        }
        // The clock may have been set back.
        let id = self.clock.unix_ms().max(listing.last_run() + 1).max(self.created);
        let marker = OriginName { run: id, origin: owner.origin }.text();
        self.files
            .write(&marker, b"The name of this file identifies the store that wrote the run.\n")
            .map_err(failed)?;
        Ok(Run::start(id, self.limits.file_bytes, &self.source, self.clock.monotonic()))
    }

    /// Selects a run as a restore does, and returns its id. Without a current run, that also gives the reported moment.
    fn survey(&mut self, listing: &Listing) -> Result<Option<u64>, StoreError> {
        let (owner, state) = (self.owner(), &mut self.state);
        for file in
            state.current.iter().filter_map(|run| run.uploaded.iter().rfind(|file| !file.name.is_part))
        {
            state.catalog.note_moment(file.name, file.stamp);
        }
        let selection = state.catalog.select(&*self.files, listing)?;
        state.stamp = state.catalog.moments().map(|(_, moment)| moment).fold(state.stamp, u64::max);
        if state.current.is_none() {
            // A stamp in the future says nothing about the age of the data.
            let is_usable =
                |moment: &u64| *moment <= self.clock.unix_ms() && owner.foreign_run(listing).is_none();
            state.moment = selection.restorable().map(|newest| newest.moment).filter(is_usable);
        }
        Ok(selection.restorable().map(|newest| newest.run))
    }

    fn list(&mut self) -> Result<Duration, StoreError> {
        let started_at = self.clock.monotonic();
        let is_new = self.state.listed_at.is_none();
        let listing =
            if is_new { self.list_all()? } else { Listing::read(&*self.files, self.state.first_run)? };
        if let Some(why) = self.find_unlisted(self.state.next.as_ref(), &listing)? {
            self.state.next = None;
            self.schedule_repair(why);
        }
        if let Some(why) = self.find_unlisted(self.state.current.as_ref(), &listing)? {
            self.abandon_current(why);
        }
        let selected = self.survey(&listing)?;
        let next = self.state.next.as_ref().map(Run::id);
        if let Some(current) = self.state.current.as_ref().map(Run::id) {
            // The next run is selected if its last upload arrived but was not acknowledged.
            let is_selected = selected.is_some_and(|id| id == current || Some(id) == next)
                || self.bug.is(InjectedBug::IgnoresListing);
            if is_selected {
                self.confirm_listed(current, &listing, started_at);
            } else {
                self.abandon_current(format!(
                    "a restore would not use run {current:013}, because another server wrote a later one"
                ));
            }
        }
        let kept = listing.names.iter().filter(|name| name.run >= self.state.first_run).count();
        Ok(LIST_INTERVAL * (1 + kept as u32 / 1000))
    }

    fn confirm_listed(&mut self, current: u64, listing: &Listing, at: Duration) {
        let (owner, state) = (self.owner(), &mut self.state);
        if state.listed_at.replace(at).is_none() {
            let (fallback, obsolete) =
                owner.superseded_files(listing, &state.catalog, current, self.clock.unix_ms());
            (state.first_run, state.obsolete) = (fallback.unwrap_or(current), obsolete.into());
        }
        if state.next.is_none() {
            // Stamps return to the real time once no other run is ahead of it.
            let others = state.catalog.moments().filter(|(run, _)| *run != current);
            state.stamp = others.map(|(_, moment)| moment).max().unwrap_or(0);
        }
    }

    /// What is wrong with `run`, if `listing` lacks one of its files.
    fn find_unlisted(&self, run: Option<&Run>, listing: &Listing) -> Result<Option<String>, StoreError> {
        let run = run.filter(|_| !self.bug.is(InjectedBug::IgnoresListing));
        let Some((file, why)) = run.and_then(|run| first_unlisted(run, listing)) else { return Ok(None) };
        // The listings of some S3-compatible servers lag. A new copy would not help.
        if self.clock.monotonic() < file.at + MAX_LISTING_DELAY
            && read_checked(&*self.files, file.name).is_ok()
        {
            return Err(StoreError::Backup(format!("{} is not listed yet", file.name.text())));
        }
        Ok(Some(why))
    }

    fn read(&mut self) -> Result<Duration, StoreError> {
        let (now, state) = (self.clock.monotonic(), &mut self.state);
        let Some(file) = state.current.as_ref().and_then(|run| state.read_back.next(run, now)) else {
            return Ok(APPEND_INTERVAL);
        };
        match read_checked(&*self.files, file.name) {
            Ok(_) => {}
            Err(ReadError::Damaged(_)) if self.bug.is(InjectedBug::IgnoresContents) => {}
            Err(ReadError::Damaged(why)) => {
                state.catalog.note_damage(file.name, why.clone());
                self.abandon_current(why);
                return Ok(Duration::ZERO);
            }
            Err(ReadError::Unavailable(error)) => return Err(error),
        }
        let delay = state.read_back.confirm(file, self.clock.monotonic());
        if state.read_back.verified_at.is_some() {
            state.repairs = 0;
        }
        Ok(delay)
    }

    fn abandon_current(&mut self, why: String) {
        let stamp = self.state.current.as_ref().map_or(0, Run::last_stamp);
        self.set_current(None);
        (self.state.moment, self.state.stamp) = (None, self.state.stamp.max(stamp));
        self.schedule_repair(why);
    }

    fn schedule_repair(&mut self, why: String) {
        tracing::error!(
            location = self.files.describe(),
            why,
            "backup verification failed; starting a new full copy"
        );
        let state = &mut self.state;
        if state.next.is_none() {
            let delay = MAX_REPAIR_DELAY.min(Duration::from_secs((1 << state.repairs.min(9)) - 1));
            state.schedules[Job::Copy as usize].due = self.clock.monotonic() + delay;
        }
        state.repairs += 1;
        state.damage = Some(why);
    }

    /// A refused deletion does not make the backup unhealthy. It is tried again after the next run is complete.
    fn delete(&mut self) -> Duration {
        let state = &mut self.state;
        for _ in 0..DELETE_BATCH {
            let Some(name) = state.obsolete.pop_front() else { break };
            let error = self.files.remove(&name).err().filter(|error| error.kind() != ErrorKind::NotFound);
            state.deletes_refused = error.is_some();
            if let Some(error) = error {
                tracing::warn!(
                    location = self.files.describe(), name, %error,
                    "cannot delete an old backup file; allow deletion, or expire old files with a lifecycle rule"
                );
                state.obsolete.clear();
            }
        }
        Duration::ZERO
    }
}
