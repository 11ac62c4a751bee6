//! The names in a checkpoint directory, and the rules for which checkpoint is the latest, which run
//! may commit, and what may be removed. This module does no I/O.
//! `run-3` marks the start of the third run. `step-120.3` is its checkpoint of step 120,
//! `step-140.3.partial` is being written, and `step-20.1.removed` is being removed.

use std::collections::BTreeMap;
use std::fmt;

/// A checkpoint. It is ordered by run before step, because a run may resume from an earlier step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Checkpoint {
    pub(crate) run: u64,
    pub(crate) step: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Name {
    Run(u64),
    Saved(Checkpoint),
    Partial(Checkpoint),
    Removed(Checkpoint),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Run(run) => write!(f, "run-{run}"),
            Name::Saved(Checkpoint { run, step }) => write!(f, "step-{step}.{run}"),
            Name::Partial(checkpoint) => write!(f, "{}.partial", Name::Saved(*checkpoint)),
            Name::Removed(checkpoint) => write!(f, "{}.removed", Name::Saved(*checkpoint)),
        }
    }
}

impl Name {
    /// Returns `None` for unrelated names.
    pub(crate) fn parse(name: &str) -> Option<Name> {
        if let Some(run) = name.strip_prefix("run-") {
            return Some(Name::Run(number(run)?));
        }
        let mut parts = name.strip_prefix("step-")?.split('.');
        let step = number(parts.next()?)?;
        let checkpoint = Checkpoint { run: number(parts.next()?)?, step };
        let kind = match parts.next() {
            None => Name::Saved(checkpoint),
            Some("partial") => Name::Partial(checkpoint),
            Some("removed") => Name::Removed(checkpoint),
            Some(_) => return None,
        };
        parts.next().is_none().then_some(kind)
    }
}

/// Accepts only the canonical spelling, so that two names never mean the same checkpoint.
fn number(text: &str) -> Option<u64> {
    let number: u64 = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}

/// The checkpoint to resume from: the latest, or the latest one of `step`.
pub(crate) fn latest(names: &[Name], step: Option<u64>) -> Option<Checkpoint> {
    let saved = names.iter().filter_map(|name| match name {
        Name::Saved(checkpoint) => Some(*checkpoint),
        _ => None,
    });
    saved.filter(|checkpoint| step.is_none_or(|step| checkpoint.step == step)).max()
}

/// The newest run that has begun to save.
pub(crate) fn newest_run(names: &[Name]) -> Option<u64> {
    let runs = names.iter().filter_map(|name| match name {
        Name::Run(run) => Some(*run),
        _ => None,
    });
    runs.max()
}

/// The entries that may be removed after committing `last`: leftovers, and the checkpoints that
/// the run lists as `expired`. There are none if a newer run has started.
pub(crate) fn removable(names: &[Name], last: Checkpoint, expired: &[Name]) -> Vec<Name> {
    if newest_run(names).is_some_and(|newest| newest > last.run) {
        return Vec::new();
    }
    let removable = names.iter().copied().filter(|name| match name {
        Name::Run(run) => *run < last.run,
        Name::Partial(checkpoint) => *checkpoint < last,
        Name::Removed(_) => true,
        Name::Saved(checkpoint) => *checkpoint != last && expired.contains(name),
    });
    removable.collect()
}

/// Another attempt of the same job has taken over.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Superseded {
    pub(crate) by: u64,
}

/// The content of the next run's marker file: one `JOB ATTEMPT` line per job, with its newest
/// attempt that has saved here. `before` is the newest run's content. Job 0 means no job.
pub(crate) fn claim(before: &str, job: u64, attempt: u64) -> Result<String, Superseded> {
    let mut newest: BTreeMap<u64, u64> = before
        .lines()
        .filter_map(|line| {
            let (job, attempt) = line.split_once(' ')?;
            Some((job.parse().ok()?, attempt.parse().ok()?))
        })
        .collect();
    if job != 0 {
        let known = newest.entry(job).or_insert(attempt);
        if *known > attempt {
            return Err(Superseded { by: *known });
        }
        *known = attempt;
    }
    Ok(newest.iter().map(|(job, attempt)| format!("{job} {attempt}\n")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(step: u64, run: u64) -> Checkpoint {
        Checkpoint { run, step }
    }

    #[test]
    fn names_are_read_as_they_are_written() {
        let checkpoint = at(120, 3);
        let names =
            [Name::Run(7), Name::Saved(checkpoint), Name::Partial(checkpoint), Name::Removed(checkpoint)];
        let texts = ["run-7", "step-120.3", "step-120.3.partial", "step-120.3.removed"];
        for (name, text) in names.into_iter().zip(texts) {
            assert_eq!(name.to_string(), text);
            assert_eq!(Name::parse(text), Some(name));
        }
        for other in [
            "",
            "step-1",
            "step-01.3",
            "step-1.+3",
            "step-1.2.3",
            "step-1.2.partial.x",
            "run-",
            "run-1.tmp",
            "notes",
        ] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
    }

    #[test]
    fn a_later_run_wins_over_a_later_step() {
        let names = [
            Name::Saved(at(140, 1)),
            Name::Saved(at(100, 1)),
            Name::Saved(at(120, 2)),
            Name::Partial(at(160, 2)),
        ];
        assert_eq!(latest(&names, None), Some(at(120, 2)));
        assert_eq!(latest(&names, Some(140)), Some(at(140, 1)));
        assert_eq!(latest(&names, Some(160)), None);
    }

    #[test]
    fn an_older_attempt_cannot_begin_again() {
        let second = claim("", 7, 2).unwrap();
        assert_eq!(second, "7 2\n");
        assert_eq!(claim(&second, 7, 1), Err(Superseded { by: 2 }));
        // Other jobs, and runs outside a job, may resume here without erasing the first job's
        // attempts.
        let other = claim(&claim(&second, 9, 1).unwrap(), 0, 0).unwrap();
        assert_eq!(other, "7 2\n9 1\n");
        assert_eq!(claim(&other, 7, 1), Err(Superseded { by: 2 }));
    }

    fn any_name() -> impl Strategy<Value = Name> {
        let checkpoint = (0..6u64, 1..5u64).prop_map(|(step, run)| at(step, run));
        prop_oneof![
            (1..5u64).prop_map(Name::Run),
            checkpoint.clone().prop_map(Name::Saved),
            checkpoint.clone().prop_map(Name::Partial),
            checkpoint.prop_map(Name::Removed),
        ]
    }

    proptest! {
        #[test]
        fn only_expired_checkpoints_are_removed(names in prop::collection::vec(any_name(), 0..20), step in 0..6u64, run in 1..5u64, expired in prop::collection::vec(any_name(), 0..20)) {
            let last = at(step, run);
            let mut names = names;
            names.push(Name::Saved(last));
            // Names in a directory are unique.
            names.sort_by_key(ToString::to_string);
            names.dedup();
            let gone = removable(&names, last, &expired);
            prop_assert!(!gone.contains(&Name::Saved(last)));
            if newest_run(&names) > Some(run) {
                prop_assert!(gone.is_empty());
            }
            for name in gone.iter().filter(|name| matches!(name, Name::Saved(_))) {
                prop_assert!(expired.contains(name));
            }
        }
    }
}
