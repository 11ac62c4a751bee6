//! The decisions of verification and retention: which files are missing, which to read back, and which to delete.

use super::catalog::{Catalog, Listing};
use super::run::{Run, Uploaded};
use super::{Name, OriginName};
use std::time::Duration;

/// Minimum time from the start of one pass over a run's contents to the start of the next.
const MIN_PASS_INTERVAL: Duration = Duration::from_secs(30);
/// Files are read back at this rate in bytes per second, or faster if a pass would otherwise exceed [`MAX_PASS_TIME`].
const READ_RATE: u64 = 256 << 10;
const MAX_PASS_TIME: Duration = Duration::from_hours(6);
/// A smaller file counts as this size, which limits the rate of requests.
const MIN_READ_COST: u64 = 64 << 10;
/// A run that is stamped further in the future was written with a wrong clock. Keeping it would force later runs to be
/// stamped in the future too.
const MAX_CLOCK_SKEW_MS: u64 = 3_600_000;

/// The first file of `run` that `listing` lacks or shows with a wrong size, and what is wrong.
pub(super) fn first_unlisted(run: &Run, listing: &Listing) -> Option<(Uploaded, String)> {
    run.uploaded.iter().find_map(|file| {
        let why = match listing.sizes.get(&file.name) {
            Some(bytes) if *bytes != file.bytes => format!("has {bytes} bytes instead of {}", file.bytes),
            None if listing.names.binary_search(&file.name).is_err() => "is missing".to_owned(),
            _ => return None,
        };
        Some((*file, format!("{} {why}", file.name.text())))
    })
}

/// The progress of reading a run's files back, pass after pass. Times are monotonic.
#[derive(Default)]
pub(super) struct ReadBack {
    position: usize,
    /// The number of files when the pass started. Later files belong to the next pass.
    end: usize,
    started_at: Duration,
    rate: u64,
    /// When the last finished pass started.
    pub(super) verified_at: Option<Duration>,
}

impl ReadBack {
    /// The file to read now.
    pub(super) fn next(&mut self, run: &Run, now: Duration) -> Option<Uploaded> {
        if self.position == self.end {
            let bytes: u64 = run.uploaded.iter().map(|file| file.bytes.max(MIN_READ_COST)).sum();
            self.rate = READ_RATE.max(bytes / MAX_PASS_TIME.as_secs());
            (self.position, self.end, self.started_at) = (0, run.uploaded.len(), now);
        }
        run.uploaded.get(self.position).copied()
    }

    /// Records that `file` is intact. Returns the delay until the next read.
    pub(super) fn confirm(&mut self, file: Uploaded, now: Duration) -> Duration {
        self.position += 1;
        let delay = Duration::from_millis(file.bytes.max(MIN_READ_COST) * 1000 / self.rate);
        if self.position < self.end {
            return delay;
        }
        self.verified_at = Some(self.started_at);
        delay.max((self.started_at + MIN_PASS_INTERVAL).saturating_sub(now))
    }
}

/// Tells a store's own runs from those of another store.
#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub(super) origin: u32,
    /// When the store was created empty, in milliseconds since 1970; 0 if that was before this process.
    pub(super) created: u64,
}

impl Owner {
    fn owns(self, run: u64, listing: &Listing) -> bool {
        listing.origins.get(&run).map_or(run >= self.created, |origin| *origin == self.origin)
    }

    /// The newest run, if another store wrote it: a new run would hide it from a restore.
    pub(super) fn foreign_run(self, listing: &Listing) -> Option<u64> {
        let newest = listing.finished_runs().find(|run| run[0].number == 0)?[0].run;
        (!self.owns(newest, listing)).then_some(newest)
    }

    /// The files of abandoned full copies. The last run stays, because the previous leader may still be writing it.
    pub(super) fn abandoned_files(self, listing: &Listing) -> Vec<String> {
        let finished: Vec<u64> = listing.finished_runs().map(|run| run[0].run).collect();
        let last = listing.last_run();
        self.files_of(listing, |run| run != last && !finished.contains(&run))
    }

    /// The run to keep as a fallback for run `current`, and the files of all other older runs.
    pub(super) fn superseded_files(
        self,
        listing: &Listing,
        catalog: &Catalog,
        current: u64,
        now_ms: u64,
    ) -> (Option<u64>, Vec<String>) {
        let is_from_future =
            |id| catalog.moments().any(|(run, moment)| run == id && moment > now_ms + MAX_CLOCK_SKEW_MS);
        let intact = listing.finished_runs().filter(|run| catalog.first_defect(run).is_none());
        let fallback = intact.map(|run| run[0].run).find(|id| *id < current && !is_from_future(*id));
        (fallback, self.files_of(listing, |run| run < current && Some(run) != fallback))
    }

    /// In the order of deletion. First files go first: without them a restore ignores the rest of their runs.
    fn files_of(self, listing: &Listing, is_obsolete: impl Fn(u64) -> bool) -> Vec<String> {
        let is_obsolete = |run| is_obsolete(run) && self.owns(run, listing);
        let mut names: Vec<Name> =
            listing.names.iter().copied().filter(|name| is_obsolete(name.run)).collect();
        names.sort_by_key(|name| name.number != 0);
        let origins = listing.origins.iter().filter(|(run, _)| is_obsolete(**run));
        let origins = origins.map(|(run, origin)| OriginName { run: *run, origin: *origin }.text());
        names.into_iter().map(Name::text).chain(origins).collect()
    }
}
