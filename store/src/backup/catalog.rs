//! The runs in a backup location, and the choice of the state that a restore reaches.

use super::files::{Files, ReadError, read_checked};
use super::{Name, OriginName};
use crate::StoreError;
use std::collections::BTreeMap;

/// Older runs are not examined. More than one, because a deposed leader may have written the run with the highest id.
const MAX_INTACT_RUNS: usize = 3;

/// The files in a location.
#[derive(Default)]
pub(super) struct Listing {
    /// Sorted.
    pub(super) names: Vec<Name>,
    pub(super) sizes: BTreeMap<Name, u64>,
    /// By run. Runs of older releases have none.
    pub(super) origins: BTreeMap<u64, u32>,
}

impl Listing {
    /// Lists the runs from `first_run` on.
    pub(super) fn read(files: &dyn Files, first_run: u64) -> Result<Self, StoreError> {
        let after = if first_run == 0 { String::new() } else { format!("{first_run:013}") };
        let entries = files
            .list(&after)
            .map_err(|error| StoreError::io(format!("listing {}", files.describe()), error))?;
        let mut listing = Self::default();
        for entry in entries {
            if let Some(name) = Name::parse(&entry.name) {
                listing.names.push(name);
                listing.sizes.extend(entry.bytes.map(|bytes| (name, bytes)));
            } else if let Some(OriginName { run, origin }) = OriginName::parse(&entry.name) {
                listing.origins.insert(run, origin);
            }
        }
        listing.names.sort_unstable();
        listing.names.dedup();
        Ok(listing)
    }

    /// The runs whose full copy was finished, newest first. Trailing parts are left out: they are no consistent state.
    pub(super) fn finished_runs(&self) -> impl Iterator<Item = &[Name]> {
        self.names
            .chunk_by(|a, b| a.run == b.run)
            .rev()
            .map(without_trailing_parts)
            .filter(|run| !run.is_empty())
    }

    /// The highest id in use; 0 if there is none.
    pub(super) fn last_run(&self) -> u64 {
        let with_files = self.names.last().map_or(0, |name| name.run);
        with_files.max(self.origins.last_key_value().map_or(0, |(run, _)| *run))
    }
}

fn without_trailing_parts(run: &[Name]) -> &[Name] {
    &run[..run.iter().rposition(|name| !name.is_part).map_or(0, |last| last + 1)]
}

/// A state that can be restored.
#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) run: u64,
    pub(super) moment: u64,
    pub(super) names: Vec<Name>,
}

/// Why a run, or the end of one, is not used although it may be newer than the chosen state.
#[derive(Clone, Debug)]
pub(super) struct Skipped {
    pub(super) why: String,
    /// The operator can still repair it or move it away, so a restore does not skip it unasked.
    pub(super) blocks_restore: bool,
    run: u64,
    /// Of its last file, if that is readable.
    moment: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) newest: Option<State>,
    pub(super) skipped: Vec<Skipped>,
}

impl Selection {
    /// The state that a restore without options reaches.
    pub(super) fn restorable(&self) -> Option<&State> {
        self.newest.as_ref().filter(|_| !self.skipped.iter().any(|skipped| skipped.blocks_restore))
    }
}

/// What is known of the files' contents. Files never change, so repeated selections read nothing twice.
#[derive(Default)]
pub(super) struct Catalog {
    moments: BTreeMap<Name, u64>,
    damaged: BTreeMap<Name, String>,
}

impl Catalog {
    pub(super) fn note_moment(&mut self, name: Name, moment: u64) {
        self.moments.insert(name, moment);
    }

    pub(super) fn note_damage(&mut self, name: Name, why: String) {
        self.damaged.insert(name, why);
    }

    /// The known moments of the runs' last files, as `(run, moment)`.
    pub(super) fn moments(&self) -> impl Iterator<Item = (u64, u64)> {
        self.moments.iter().map(|(name, moment)| (name.run, *moment))
    }

    /// The first file of `run` that is missing or known to be damaged: its index, and what is wrong.
    pub(super) fn first_defect(&self, run: &[Name]) -> Option<(usize, String)> {
        run.iter().enumerate().find_map(|(index, name)| {
            let gap = || format!("file number {index:06} of run {:013} is missing", name.run);
            let why =
                if name.number as usize == index { self.damaged.get(name).cloned() } else { Some(gap()) };
            Some((index, why?))
        })
    }

    /// Chooses the state with the latest moment. Reads only the last file of each run.
    pub(super) fn select(&mut self, files: &dyn Files, listing: &Listing) -> Result<Selection, StoreError> {
        let last_files: Vec<Name> = listing.finished_runs().filter_map(|run| run.last().copied()).collect();
        self.moments.retain(|name, _| last_files.contains(name));
        self.damaged.retain(|name, _| listing.names.binary_search(name).is_ok());
        let (mut selection, mut intact) = (Selection::default(), 0);
        for run in listing.finished_runs() {
            let id = run[0].run;
            let (state, skipped) = match self.examine(files, run) {
                Ok(examined) => examined,
                Err(error) if intact == 0 => return Err(error),
                // An unreadable old run must not prevent the use of a newer, intact one.
                Err(error) => {
                    tracing::debug!(%error, "ignoring an unreadable older run of the backup");
                    break;
                }
            };
            intact += usize::from(skipped.is_none());
            selection.skipped.extend(skipped);
            let is_newer = |state: &State| {
                selection
                    .newest
                    .as_ref()
                    .is_none_or(|newest| (state.moment, id) > (newest.moment, newest.run))
            };
            if let Some(state) = state.filter(is_newer) {
                selection.newest = Some(state);
            }
            if intact == MAX_INTACT_RUNS {
                break;
            }
        }
        if let Some(newest) = &selection.newest {
            selection.skipped.retain(|skipped| {
                (skipped.moment.unwrap_or(newest.moment), skipped.run) >= (newest.moment, newest.run)
            });
        }
        Ok(selection)
    }

    /// The last state of `run` before any defect, and the defect.
    fn examine(
        &mut self,
        files: &dyn Files,
        run: &[Name],
    ) -> Result<(Option<State>, Option<Skipped>), StoreError> {
        // Runs are deleted, and expire, from their first file on. Nothing of such a run can be used.
        let has_start = run[0].number == 0;
        let moment = if has_start { self.moment(files, run[run.len() - 1])? } else { None };
        loop {
            let defect = self.first_defect(run);
            let names =
                without_trailing_parts(&run[..defect.as_ref().map_or(run.len(), |(index, _)| *index)]);
            let state = match names.last() {
                None => None,
                Some(last) => match self.moment(files, *last)? {
                    Some(moment) => Some(State { run: last.run, moment, names: names.to_vec() }),
                    // That file is the first defect now.
                    None => continue,
                },
            };
            let skipped =
                defect.map(|(_, why)| Skipped { why, blocks_restore: has_start, run: run[0].run, moment });
            return Ok((state, skipped));
        }
    }

    /// `None`: the file is damaged, which is noted.
    fn moment(&mut self, files: &dyn Files, name: Name) -> Result<Option<u64>, StoreError> {
        if !self.moments.contains_key(&name) && !self.damaged.contains_key(&name) {
            match read_checked(files, name) {
                Ok(file) => self.note_moment(name, file.moment),
                Err(ReadError::Damaged(why)) => self.note_damage(name, why),
                Err(ReadError::Unavailable(error)) => return Err(error),
            }
        }
        Ok(self.moments.get(&name).copied())
    }
}
