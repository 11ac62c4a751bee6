//! The possible states of one program's files, given the results of its operations, destroyed chunks and
//! restores.
//!
//! A restore takes the metadata back to the backup's moment, but not the chunks. So afterwards:
//!
//! * Names, trash and lengths are those of that moment.
//! * A file is intact unless it was changed *in place* since. Removal, replacement (`O_TRUNC`), renames, clones and erasure
//!   coding do not count as that.
//! * Each byte of a file that was changed in place has a value that it had at that moment or later.
//! * Reads of such a file may fail only if it was shortened or punched since, because that destroys data.
//! * A hole that was filled since is recorded as a hole again. If its chunk is destroyed later, it reads as that hole.
//! * Nothing that was written beyond the restored length ever shows.

use super::content::Content;
use super::operation::{Action, Operation};
use super::{PLAIN, Rule, Violation, split};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct File {
    pub(super) content: Content,
    /// Stays the same over changes in place. A file has several if a replacement may or may not have happened.
    identities: BTreeSet<u32>,
    /// Files that may share chunks have an origin in common.
    origins: BTreeSet<u32>,
    /// Offsets of holes that were filled after the backup's moment, and not written again since the restore.
    restored_holes: BTreeSet<usize>,
}

impl File {
    /// The file after an operation that may have done any part of its work.
    fn merged(mut self, after: &Self) -> Self {
        // The chunks of a write arrive in any order, and an extension may precede them.
        let mut extended = self.content.clone();
        extended.set_length(extended.length().max(after.content.length()));
        self.content.merge(&extended);
        self.content.merge(&after.content);
        if self.identities != after.identities {
            self.content.merge(&Content::new(Vec::new()));
        }
        self.identities.extend(&after.identities);
        self.origins.extend(&after.origins);
        self.restored_holes.extend(&after.restored_holes);
        self
    }
}

/// The paths that exist, and the number of files in the trash of each path that has some.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Listing {
    pub(super) files: BTreeSet<String>,
    pub(super) trash: BTreeMap<String, usize>,
}

#[derive(Clone, Default, Debug)]
pub(super) struct State {
    pub(super) files: BTreeMap<String, File>,
    /// Oldest first.
    pub(super) trash: BTreeMap<String, Vec<File>>,
}

impl State {
    fn listing(&self) -> Listing {
        Listing {
            files: self.files.keys().cloned().collect(),
            trash: self.trash.iter().map(|(path, files)| (path.clone(), files.len())).collect(),
        }
    }

    fn all_files(&mut self) -> impl Iterator<Item = &mut File> {
        self.files.values_mut().chain(self.trash.values_mut().flatten())
    }

    /// `fresh`: a number that is no identity or origin yet.
    fn apply(&mut self, Operation { path, action }: &Operation, fresh: u32) {
        let new = |content| File {
            content,
            identities: [fresh].into(),
            origins: [fresh].into(),
            restored_holes: BTreeSet::new(),
        };
        let file = match (action, self.files.remove(path)) {
            (Action::Replace(payload), _) => Some(new(Content::new(payload.bytes()))),
            (Action::SetLength(0), _) => Some(new(Content::new(Vec::new()))),
            (Action::CopyFrom(source) | Action::CloneFrom(source), _) => {
                Some(File { identities: [fresh].into(), ..self.files[source].clone() })
            }
            (Action::RenameFrom(source), _) => self.files.remove(source),
            (Action::Remove, file) => {
                if split(path).0 != PLAIN {
                    self.trash.entry(path.clone()).or_default().extend(file);
                }
                None
            }
            (Action::Undelete, _) => self.trash.get_mut(path).and_then(Vec::pop),
            (Action::Purge, file) => {
                self.trash.remove(path);
                file
            }
            (_, file) => file.map(|mut file| {
                change_in_place(&mut file.content, action);
                file.restored_holes.split_off(&file.content.length());
                if let Action::Write { offset, payload } = action {
                    file.restored_holes.retain(|at| !(*offset..offset + payload.length).contains(at));
                }
                file
            }),
        };
        self.files.extend(file.map(|file| (path.clone(), file)));
        self.trash.retain(|_, files| !files.is_empty());
    }
}

fn change_in_place(content: &mut Content, action: &Action) {
    match *action {
        Action::Write { offset, payload } => content.write(offset, &payload.bytes()),
        Action::Append(payload) => content.write(content.length(), &payload.bytes()),
        Action::SetLength(length) => content.set_length(length),
        Action::Extend(length) => content.set_length(length.max(content.length())),
        Action::Punch { offset, length } => content.punch(offset, length),
        _ => unreachable!("{action:?} is no change in place"),
    }
}

/// A change in place, which a restore does not undo.
struct Change {
    after: File,
    destroys_data: bool,
}

/// The model at the moment of a backup.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    states: Vec<State>,
    /// The changes from this one on may have happened after that moment.
    first_change: usize,
}

pub(super) struct Model {
    /// Two while it is unknown whether an operation has changed the names.
    states: Vec<State>,
    /// The state that follows if the operation in flight succeeds, and the number of changes before it.
    in_flight: Option<(State, usize)>,
    changes: Vec<Change>,
    /// Origins of which a chunk was destroyed.
    destroyed: BTreeSet<u32>,
    /// Paths that have led to a damaged file at some time.
    ever_damaged: BTreeSet<String>,
    next_number: u32,
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            states: vec![State::default()],
            in_flight: None,
            changes: Vec::new(),
            destroyed: BTreeSet::new(),
            ever_damaged: BTreeSet::new(),
            next_number: 0,
        }
    }

    /// The files. After a failed operation or a restore, the listing and the lengths must be observed first.
    pub(super) fn state(&self) -> &State {
        &self.states[0]
    }

    fn fresh_number(&mut self) -> u32 {
        self.next_number += 1;
        self.next_number
    }

    /// From now on the operation may have happened, in whole or in part.
    pub(super) fn begin(&mut self, operation: &Operation) {
        let (before, path) = (self.state().clone(), &operation.path);
        let mut after = before.clone();
        after.apply(operation, self.fresh_number());
        let first_change = self.changes.len();
        let (old, mut partial) = (before.files.get(path), after.clone());
        let writes_data = !matches!(
            operation.action,
            Action::CloneFrom(_) | Action::RenameFrom(_) | Action::Remove | Action::Undelete | Action::Purge
        );
        if let Some(new) = after.files.get(path).filter(|_| writes_data) {
            let empty = File { content: Content::new(Vec::new()), ..new.clone() };
            partial.files.insert(path.clone(), old.cloned().unwrap_or(empty).merged(new));
            if let Some(old) = old.filter(|old| old.identities == new.identities) {
                let destroys_data = new.content.length() < old.content.length()
                    || matches!(operation.action, Action::Punch { .. });
                self.changes.push(Change { after: new.clone(), destroys_data });
            }
        }
        self.states =
            if partial.listing() == before.listing() { vec![partial] } else { vec![before, partial] };
        self.in_flight = Some((after, first_change));
        self.record_damaged_paths();
    }

    /// The operation has returned.
    pub(super) fn end(&mut self, is_acknowledged: bool) {
        if let Some((after, _)) = self.in_flight.take().filter(|_| is_acknowledged) {
            self.states = vec![after];
        }
    }

    /// A chunk of the file is about to be destroyed.
    pub(super) fn destroy(&mut self, path: &str) {
        self.destroyed.extend(&self.states[0].files[path].origins);
        self.record_damaged_paths();
    }

    /// Whether calls on the file may fail.
    pub(super) fn is_damaged(&self, path: &str) -> bool {
        let mut files = self.states.iter().filter_map(|state| state.files.get(path));
        files.any(|file| !file.origins.is_disjoint(&self.destroyed))
    }

    /// Whether a scan that runs beside the program may name this path.
    pub(super) fn was_ever_damaged(&self, path: &str) -> bool {
        self.ever_damaged.contains(path)
    }

    fn record_damaged_paths(&mut self) {
        for state in &self.states {
            let trash =
                state.trash.iter().flat_map(|(path, files)| files.iter().map(move |file| (path, file)));
            let damaged = state
                .files
                .iter()
                .chain(trash)
                .filter(|(_, file)| !file.origins.is_disjoint(&self.destroyed));
            self.ever_damaged.extend(damaged.map(|(path, _)| path.clone()));
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let first_change = self.in_flight.as_ref().map_or(self.changes.len(), |(_, first)| *first);
        Snapshot { states: self.states.clone(), first_change }
    }

    /// The metadata go back to `snapshot`. Returns the number of files that were changed in place since.
    pub(super) fn restore(&mut self, snapshot: &Snapshot) -> usize {
        assert!(self.in_flight.is_none(), "no operation spans a restore");
        let (mut states, mut changed) = (snapshot.states.clone(), BTreeSet::new());
        for file in states.iter_mut().flat_map(State::all_files) {
            let (origin, backed_up) = (self.fresh_number(), file.content.clone());
            for change in &self.changes[snapshot.first_change..] {
                if change.after.identities.is_disjoint(&file.identities) {
                    continue;
                }
                changed.insert(file.identities.clone());
                file.restored_holes.extend(backed_up.filled_by(&change.after.content));
                file.content.permit_bytes(&change.after.content);
                file.origins.extend(&change.after.origins);
                if change.destroys_data {
                    file.origins.insert(origin);
                    self.destroyed.insert(origin);
                }
            }
        }
        self.states = states;
        self.record_damaged_paths();
        changed.len()
    }

    /// Checks the observed names, which hold from then on.
    pub(super) fn observe_listing(&mut self, listing: &Listing) -> Result<(), Violation> {
        let Some(found) = self.states.iter().position(|state| state.listing() == *listing) else {
            let expected: Vec<Listing> = self.states.iter().map(State::listing).collect();
            let detail = format!("found {listing:?}, expected one of {expected:?}");
            return Err(Violation::new(Rule::AcknowledgedNames, detail));
        };
        self.states = vec![self.states.swap_remove(found)];
        Ok(())
    }

    /// Checks the length of a file and the parts that could be read, by their offsets. They hold from then on.
    pub(super) fn observe_file(
        &mut self,
        path: &str,
        length: usize,
        parts: &[(usize, Vec<u8>)],
    ) -> Result<(), Violation> {
        let is_damaged = self.is_damaged(path);
        let File { content, restored_holes, .. } = self.states[0].files.get_mut(path).expect("a listed file");
        if is_damaged {
            content.permit_zeros(restored_holes);
        }
        let checked = content.observe_length(length).and_then(|()| {
            parts.iter().try_for_each(|(offset, bytes)| content.observe_bytes(*offset, bytes))
        });
        checked.map_err(|violation| Violation::new(violation.rule, format!("{path}: {}", violation.detail)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::operation::Payload;
    use super::*;

    const PATH: &str = "/plain/a";
    const OLD: Payload = Payload { seed: 1, length: 8 };
    const NEW: Payload = Payload { seed: 2, length: 12 };

    fn run(model: &mut Model, action: Action) {
        model.begin(&Operation { path: PATH.into(), action });
        model.end(true);
    }

    /// A file with `OLD` is backed up, changed by `lost`, and restored.
    fn restored(lost: &[Action]) -> Model {
        let mut model = Model::new();
        run(&mut model, Action::Replace(OLD));
        let snapshot = model.snapshot();
        lost.iter().for_each(|action| run(&mut model, action.clone()));
        model.restore(&snapshot);
        model
    }

    fn permits(lost: &[Action], bytes: &[u8]) -> bool {
        restored(lost).observe_file(PATH, bytes.len(), &[(0, bytes.to_vec())]).is_ok()
    }

    #[test]
    fn a_restore_undoes_replacement_and_removal_completely() {
        let overwrite = Action::Write { offset: 0, payload: NEW };
        for lost in [&[Action::Remove][..], &[Action::SetLength(0), overwrite, Action::SetLength(1)]] {
            assert!(permits(lost, &OLD.bytes()));
            assert!(!permits(lost, &NEW.bytes()[..8]));
            assert!(!restored(lost).is_damaged(PATH));
        }
    }

    #[test]
    fn an_overwrite_may_survive_a_restore_within_the_restored_length() {
        let lost = [Action::Write { offset: 0, payload: NEW }];
        assert!(permits(&lost, &OLD.bytes()) && permits(&lost, &NEW.bytes()[..8]));
        assert!(!permits(&lost, &NEW.bytes()) && !permits(&lost, &[0; 8]));
        assert!(!restored(&lost).is_damaged(PATH));
    }

    #[test]
    fn a_truncation_before_a_restore_permits_errors_but_no_zeros() {
        let lost = [Action::SetLength(4)];
        assert!(restored(&lost).is_damaged(PATH));
        assert!(!permits(&lost, &[&OLD.bytes()[..4], &[0; 4]].concat()));
    }

    #[test]
    fn only_a_hole_of_the_backup_may_return_and_only_after_a_loss() {
        let mut model = Model::new();
        run(&mut model, Action::Replace(OLD));
        run(&mut model, Action::SetLength(12));
        let snapshot = model.snapshot();
        run(&mut model, Action::Write { offset: 0, payload: NEW });
        model.restore(&snapshot);
        let read = |model: &mut Model, bytes: Vec<u8>| model.observe_file(PATH, 12, &[(0, bytes)]).is_ok();
        let with_hole = [&NEW.bytes()[..8], &[0; 4]].concat();
        assert!(read(&mut model, NEW.bytes()) && !read(&mut model, with_hole.clone()));
        model.destroy(PATH);
        assert!(!read(&mut model, vec![0; 12]) && read(&mut model, with_hole.clone()));
        run(&mut model, Action::Write { offset: 0, payload: NEW });
        assert!(!read(&mut model, with_hole), "a new write is protected");
    }

    #[test]
    fn a_failed_create_has_happened_or_not_until_a_listing_decides() {
        let mut model = Model::new();
        model.begin(&Operation { path: PATH.into(), action: Action::Replace(OLD) });
        model.end(false);
        model.observe_listing(&Listing::default()).unwrap();
        let created = Listing { files: [PATH.into()].into(), ..Listing::default() };
        assert_eq!(model.observe_listing(&created).unwrap_err().rule, Rule::AcknowledgedNames);
    }
}
