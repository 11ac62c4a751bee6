//! The folder of checkpoints: begin a run in it, commit, find, remove. What may be done, `names` decides.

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

/// The file with the part of a rank.
pub(crate) fn part(rank: u64) -> String {
    format!("{rank}.safetensors")
}

fn list(folder: &Path) -> Result<Vec<Name>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(at(folder))? {
        names.extend(entry.map_err(at(folder))?.file_name().to_str().and_then(Name::parse));
    }
    Ok(names)
}

/// Makes durable which files are in the folder.
pub(crate) fn sync(folder: &Path) -> Result<()> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(at(folder))
}

fn superseded(folder: &Path, by: &str) -> Error {
    Error { kind: Kind::Superseded, text: format!("cannot save a checkpoint in {}: {by}", folder.display()) }
}

/// Begins a run, the newest from now on, and gives its number.
pub(crate) fn begin(folder: &Path, job: u64, attempt: u64) -> Result<u64> {
    fs::create_dir_all(folder).map_err(at(folder))?;
    if let Some(parent) = folder.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        sync(parent)?;
    }
    loop {
        let newest = names::newest_run(&list(folder)?);
        let before = match newest {
            None => String::new(),
            Some(run) => match fs::read_to_string(folder.join(Name::Run(run).to_string())) {
                Ok(text) => text,
                // A newer run has removed it meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(at(folder)(error)),
            },
        };
        let text = names::claim(&before, job, attempt).map_err(|Superseded { by }| {
            superseded(
                folder,
                &format!(
                    "this is attempt {attempt} of job {job}, and the newer attempt {by} has \
                     started saving there"
                ),
            )
        })?;
        let run = newest.unwrap_or(0) + 1;
        let path = folder.join(Name::Run(run).to_string());
        // A link appears with its content, and never takes the place of another's.
        let new = folder.join(format!("{}.{:016x}.new", Name::Run(run), RandomState::new().hash_one(run)));
        let written = File::create_new(&new).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
        let linked = written.and_then(|()| fs::hard_link(&new, &path));
        let _ = fs::remove_file(&new);
        match linked {
            Ok(()) => {
                sync(folder)?;
                return Ok(run);
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(at(&path)(error)),
        }
    }
}

/// Waits until all ranks have written their parts, makes the checkpoint the latest, and removes what is too old.
/// Gives up waiting when `given_up` says so. What could not be removed is told, and no error: the checkpoint is there.
pub(crate) fn commit(
    folder: &Path,
    this: Checkpoint,
    ranks: u64,
    keep: usize,
    given_up: impl Fn() -> bool,
) -> Result<Option<String>> {
    finish(folder, this, ranks, given_up)?;
    let removed = list(folder).and_then(|names| {
        names::removable(&names, this, keep).into_iter().try_for_each(|name| remove(folder, name))
    });
    Ok(removed.err().map(|error| error.text))
}

fn finish(folder: &Path, this: Checkpoint, ranks: u64, given_up: impl Fn() -> bool) -> Result<()> {
    let partial = &folder.join(Name::Partial(this).to_string());
    let mut pause = Duration::from_millis(1);
    let mut rank = 0;
    while rank < ranks {
        if partial.join(part(rank)).try_exists().map_err(at(partial))? {
            rank += 1;
            continue;
        }
        if given_up() {
            let text = format!("cannot commit {}: rank {rank} has not written its part", partial.display());
            return Err(Error { kind: Kind::Unfinished, text });
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(100));
    }
    sync(partial)?;
    if names::newest_run(&list(folder)?).is_some_and(|newest| newest > this.run) {
        return Err(superseded(folder, "another run has started saving there"));
    }
    let path = folder.join(Name::Saved(this).to_string());
    fs::rename(partial, &path).map_err(at(&path))?;
    sync(folder)
}

/// Makes room again after a save that failed on some rank. No rank writes any more.
pub(crate) fn discard(folder: &Path, this: Checkpoint) {
    // What stays is removed after the next commit.
    let _ = fs::remove_dir_all(folder.join(Name::Partial(this).to_string()));
}

fn remove(folder: &Path, name: Name) -> Result<()> {
    let path = folder.join(name.to_string());
    let gone = match name {
        Name::Run(_) => fs::remove_file(&path).map_err(at(&path)),
        Name::Partial(_) | Name::Removed(_) => fs::remove_dir_all(&path).map_err(at(&path)),
        Name::Saved(checkpoint) => {
            let first = OpenOptions::new().read(true).write(true).open(path.join(part(0)));
            if let Ok(first) = &first
                && flock(first, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
            {
                return Ok(()); // Somebody reads it: it goes another time.
            }
            // Under another name first: half of a checkpoint must not look like one.
            let removed = folder.join(Name::Removed(checkpoint).to_string());
            fs::rename(&path, &removed).and_then(|()| fs::remove_dir_all(&removed)).map_err(at(&path))
        }
    };
    // Somebody else may have removed it.
    gone.or_else(|error| if error.is(Errno::NOENT) { Ok(()) } else { Err(error) })
}

/// Finds the latest checkpoint, or the latest of `step`. While the file is open, nobody removes it.
pub(crate) fn open(folder: &Path, step: Option<u64>) -> Result<Option<(Checkpoint, Option<File>)>> {
    loop {
        let names = match list(folder) {
            Err(error) if error.is(Errno::NOENT) => return Ok(None),
            names => names?,
        };
        let Some(found) = names::latest(&names, step) else { return Ok(None) };
        let path = folder.join(Name::Saved(found).to_string());
        let first = path.join(part(0));
        let file = match File::open(&first) {
            Ok(file) => file,
            Err(_) if !path.exists() => continue,
            // Damaged: whoever reads it says how.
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

    fn write_part(folder: &Path, checkpoint: Checkpoint, rank: u64) {
        let partial = folder.join(Name::Partial(checkpoint).to_string());
        fs::create_dir_all(&partial).unwrap();
        fs::write(partial.join(part(rank)), b"data").unwrap();
    }

    fn save(folder: &Path, run: u64, step: u64, keep: usize) -> Result<Option<String>> {
        write_part(folder, Checkpoint { run, step }, 0);
        commit(folder, Checkpoint { run, step }, 1, keep, || false)
    }

    fn steps(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn the_last_ones_are_kept_and_what_is_read_is_not_removed() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        assert!(open(&folder.join("nothing"), None).unwrap().is_none());
        let run = begin(folder, 0, 0).unwrap();
        for step in 1..=3 {
            assert_eq!(save(folder, run, step, 2).unwrap(), None);
        }
        assert_eq!(steps(folder), ["run-1", "step-2.1", "step-3.1"]);
        let (found, reading) = open(folder, Some(2)).unwrap().unwrap();
        assert_eq!(found.step, 2);
        save(folder, run, 4, 1).unwrap();
        assert_eq!(steps(folder), ["run-1", "step-2.1", "step-4.1"]);
        drop(reading);
        save(folder, run, 5, 1).unwrap();
        assert_eq!(steps(folder), ["run-1", "step-5.1"]);
    }

    #[test]
    fn an_older_run_neither_commits_nor_removes() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let old = begin(folder, 7, 1).unwrap();
        save(folder, old, 100, 1).unwrap();
        let new = begin(folder, 7, 2).unwrap();
        let refused = save(folder, old, 140, 1).unwrap_err();
        assert_eq!(refused.kind, Kind::Superseded);
        discard(folder, Checkpoint { run: old, step: 140 });
        assert_eq!(open(folder, None).unwrap().unwrap().0, Checkpoint { run: old, step: 100 });
        save(folder, new, 120, 1).unwrap();
        assert_eq!(steps(folder), ["run-2", "step-120.2"]);
        assert_eq!(begin(folder, 7, 1).unwrap_err().kind, Kind::Superseded);
    }

    #[test]
    fn a_missing_part_is_never_committed() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let run = begin(folder, 0, 0).unwrap();
        save(folder, run, 1, 3).unwrap();
        let second = Checkpoint { run, step: 2 };
        write_part(folder, second, 0);
        write_part(folder, second, 2);
        let refused = commit(folder, second, 3, 3, || true).unwrap_err();
        assert!(refused.text.contains("rank 1"), "{}", refused.text);
        assert_eq!(open(folder, None).unwrap().unwrap().0.step, 1);
        discard(folder, second);
        assert_eq!(steps(folder), ["run-1", "step-1.1"]);
    }

    #[test]
    fn runs_that_begin_at_once_get_different_numbers() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let mut runs: Vec<u64> = std::thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|job| scope.spawn(move || begin(folder, job, 1).unwrap())).collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        });
        runs.sort_unstable();
        assert_eq!(runs, [1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(steps(folder).len(), 8);
    }
}
