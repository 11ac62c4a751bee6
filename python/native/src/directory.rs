//! Operations on a checkpoint directory: starting a run, and committing, finding and removing
//! checkpoints. The rules are in `names`.

use firefly_types::Backoff;
use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::error::{Error, Kind, Result, at};
use crate::names::{self, Checkpoint, Name, Superseded};

/// The file name of a rank's part.
pub(crate) fn part(rank: u64) -> String {
    format!("{rank}.safetensors")
}

fn list(dir: &Path) -> Result<Vec<Name>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        names.extend(entry.map_err(at(dir))?.file_name().to_str().and_then(Name::parse));
    }
    Ok(names)
}

/// Makes the directory's entries durable.
pub(crate) fn sync(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
}

fn superseded(dir: &Path, by: &str) -> Error {
    Error { kind: Kind::Superseded, text: format!("cannot save a checkpoint in {}: {by}", dir.display()) }
}

/// Starts a new run, which supersedes all earlier ones, and returns its number.
pub(crate) fn begin(dir: &Path, job: u64, attempt: u64) -> Result<u64> {
    fs::create_dir_all(dir).map_err(at(dir))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        sync(parent)?;
    }
    loop {
        let newest = names::newest_run(&list(dir)?);
        let before = match newest {
            None => String::new(),
            Some(run) => match fs::read_to_string(dir.join(Name::Run(run).to_string())) {
                Ok(text) => text,
                // A newer run has removed it meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(at(dir)(error)),
            },
        };
        let text = names::claim(&before, job, attempt).map_err(|Superseded { by }| {
            superseded(
                dir,
                &format!(
                    "this is attempt {attempt} of job {job}, and the newer attempt {by} has \
                     started saving there"
                ),
            )
        })?;
        let run = newest.unwrap_or(0) + 1;
        let path = dir.join(Name::Run(run).to_string());
        // A hard link publishes the content atomically, and never replaces an existing file.
        let new = dir.join(format!("{}.{:016x}.new", Name::Run(run), RandomState::new().hash_one(run)));
        let written = File::create_new(&new).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
        let linked = written.and_then(|()| fs::hard_link(&new, &path));
        let _ = fs::remove_file(&new);
        match linked {
            Ok(()) => {
                sync(dir)?;
                return Ok(run);
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(at(&path)(error)),
        }
    }
}

/// Waits until all ranks have written their parts or `given_up` is true, then commits the
/// checkpoint and removes the `expired` ones. A failed removal is only a warning, because the
/// checkpoint exists.
pub(crate) fn commit(
    dir: &Path,
    this: Checkpoint,
    ranks: u64,
    expired: &[Name],
    is_cancelled: impl Fn() -> bool,
) -> Result<Option<String>> {
    finish(dir, this, ranks, is_cancelled)?;
    let removed = list(dir).and_then(|names| {
        names::removable(&names, this, expired).into_iter().try_for_each(|name| remove(dir, name))
    });
    Ok(removed.err().map(|error| error.text))
}

fn finish(dir: &Path, this: Checkpoint, ranks: u64, is_cancelled: impl Fn() -> bool) -> Result<()> {
    let partial = &dir.join(Name::Partial(this).to_string());
    let pauses = Backoff::endless(Duration::from_millis(1), Duration::from_millis(100));
    let (mut rank, mut polls) = (0, 0);
    while rank < ranks {
        if partial.join(part(rank)).try_exists().map_err(at(partial))? {
            rank += 1;
            continue;
        }
        if is_cancelled() {
            let text = format!("cannot commit {}: rank {rank} has not written its part", partial.display());
            return Err(Error { kind: Kind::Unfinished, text });
        }
        std::thread::sleep(pauses.nth(polls));
        polls += 1;
    }
    sync(partial)?;
    if names::newest_run(&list(dir)?).is_some_and(|newest| newest > this.run) {
        return Err(superseded(dir, "another run has started saving there"));
    }
    let path = dir.join(Name::Saved(this).to_string());
    fs::rename(partial, &path).map_err(at(&path))?;
    sync(dir)
}

/// Frees the disk space of a failed save. No rank may still be writing.
pub(crate) fn discard(dir: &Path, this: Checkpoint) {
    // Leftovers are removed after the next commit.
    let _ = fs::remove_dir_all(dir.join(Name::Partial(this).to_string()));
}

fn remove(dir: &Path, name: Name) -> Result<()> {
    let path = dir.join(name.to_string());
    let gone = match name {
        Name::Run(_) => fs::remove_file(&path).map_err(at(&path)),
        Name::Partial(_) | Name::Removed(_) => fs::remove_dir_all(&path).map_err(at(&path)),
        Name::Saved(checkpoint) => {
            let first = OpenOptions::new().read(true).write(true).open(path.join(part(0)));
            if let Ok(first) = &first
                && flock(first, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
            {
                return Ok(()); // It is being read, so a later commit removes it.
            }
            // Rename it first, so that a partly removed checkpoint is never taken for a complete
            // one.
            let removed = dir.join(Name::Removed(checkpoint).to_string());
            fs::rename(&path, &removed).and_then(|()| fs::remove_dir_all(&removed)).map_err(at(&path))
        }
    };
    // Another process may have removed it.
    gone.or_else(|error| if error.is(Errno::NOENT) { Ok(()) } else { Err(error) })
}

/// Finds the latest checkpoint, or the latest one of `step`. The open file protects it from
/// removal.
pub(crate) fn open(dir: &Path, step: Option<u64>) -> Result<Option<(Checkpoint, Option<File>)>> {
    loop {
        let names = match list(dir) {
            Err(error) if error.is(Errno::NOENT) => return Ok(None),
            names => names?,
        };
        let Some(found) = names::latest(&names, step) else { return Ok(None) };
        let path = dir.join(Name::Saved(found).to_string());
        let first = path.join(part(0));
        let file = match File::open(&first) {
            Ok(file) => file,
            Err(_) if !path.exists() => continue,
            // The checkpoint is damaged. The reader reports the details.
            Err(_) => return Ok(Some((found, None))),
        };
        if flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK) {
            std::thread::sleep(Duration::from_millis(1)); // It is being removed.
            continue;
        }
        let ours = file.metadata().map_err(at(&first))?.ino();
        if fs::metadata(&first).is_ok_and(|now| now.ino() == ours) {
            return Ok(Some((found, Some(file))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_part(dir: &Path, checkpoint: Checkpoint, rank: u64) {
        let partial = dir.join(Name::Partial(checkpoint).to_string());
        fs::create_dir_all(&partial).unwrap();
        fs::write(partial.join(part(rank)), b"data").unwrap();
    }

    fn save(dir: &Path, run: u64, step: u64, expired: &[&str]) -> Result<Option<String>> {
        write_part(dir, Checkpoint { run, step }, 0);
        let expired: Vec<Name> = expired.iter().map(|name| Name::parse(name).unwrap()).collect();
        commit(dir, Checkpoint { run, step }, 1, &expired, || false)
    }

    fn steps(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn expired_checkpoints_are_removed_unless_they_are_open() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(open(&dir.join("nothing"), None).unwrap().is_none());
        let run = begin(dir, 0, 0).unwrap();
        for step in 1..=3 {
            assert_eq!(save(dir, run, step, &["step-1.1"]).unwrap(), None);
        }
        assert_eq!(steps(dir), ["run-1", "step-2.1", "step-3.1"]);
        let (found, reading) = open(dir, Some(2)).unwrap().unwrap();
        assert_eq!(found.step, 2);
        save(dir, run, 4, &["step-2.1", "step-3.1"]).unwrap();
        assert_eq!(steps(dir), ["run-1", "step-2.1", "step-4.1"]);
        drop(reading);
        save(dir, run, 5, &["step-2.1", "step-4.1"]).unwrap();
        assert_eq!(steps(dir), ["run-1", "step-5.1"]);
    }

    #[test]
    fn an_older_run_neither_commits_nor_removes() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let old = begin(dir, 7, 1).unwrap();
        save(dir, old, 100, &[]).unwrap();
        let new = begin(dir, 7, 2).unwrap();
        let refused = save(dir, old, 140, &["step-100.1"]).unwrap_err();
        assert_eq!(refused.kind, Kind::Superseded);
        discard(dir, Checkpoint { run: old, step: 140 });
        assert_eq!(open(dir, None).unwrap().unwrap().0, Checkpoint { run: old, step: 100 });
        save(dir, new, 120, &["step-100.1"]).unwrap();
        assert_eq!(steps(dir), ["run-2", "step-120.2"]);
        assert_eq!(begin(dir, 7, 1).unwrap_err().kind, Kind::Superseded);
    }

    #[test]
    fn a_missing_part_is_never_committed() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let run = begin(dir, 0, 0).unwrap();
        save(dir, run, 1, &[]).unwrap();
        let second = Checkpoint { run, step: 2 };
        write_part(dir, second, 0);
        write_part(dir, second, 2);
        let refused = commit(dir, second, 3, &[], || true).unwrap_err();
        assert!(refused.text.contains("rank 1"), "{}", refused.text);
        assert_eq!(open(dir, None).unwrap().unwrap().0.step, 1);
        discard(dir, second);
        assert_eq!(steps(dir), ["run-1", "step-1.1"]);
    }

    #[test]
    fn runs_that_begin_at_once_get_different_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut runs: Vec<u64> = std::thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|job| scope.spawn(move || begin(dir, job, 1).unwrap())).collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        });
        runs.sort_unstable();
        assert_eq!(runs, [1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(steps(dir).len(), 8);
    }
}
