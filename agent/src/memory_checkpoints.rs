//! In-memory checkpoints that jobs leave on this node for their next attempt
//! (`firefly.checkpoint`). Each job has one directory, which is removed when the job ends.

use crate::{cleaner, shared_memory};
use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

/// A job that has not returned by then is running elsewhere or is held. It still has its
/// checkpoints on disk.
const RETENTION: Duration = Duration::from_secs(10 * 60);

/// The directory of a job's in-memory checkpoints.
pub(crate) fn dir(state_dir: &Path, job: u64) -> io::Result<PathBuf> {
    Ok(shared_memory::dir(state_dir)?.join(format!("j{job}")))
}

/// Creates that directory for the user with these IDs, unless an earlier rank has left it.
pub(crate) fn create(state_dir: &Path, job: u64, (uid, gid): (u32, u32)) -> io::Result<()> {
    let dir = shared_memory::create(state_dir)?.join(format!("j{job}"));
    if shared_memory::is_directory_of(&dir, uid) {
        return Ok(());
    }
    cleaner::discard(&dir);
    fs::DirBuilder::new().mode(0o700).create(&dir)?;
    chown(dir, Some(uid), Some(gid))
}

/// The jobs that may have left in-memory checkpoints.
pub(crate) struct MemoryCheckpoints {
    state_dir: PathBuf,
    /// When each job's last attempt on this node ended.
    idle_since: BTreeMap<u64, Instant>,
}

impl MemoryCheckpoints {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self { state_dir: state_dir.to_owned(), idle_since: BTreeMap::new() }
    }

    /// Lets the checkpoints among a previous agent's leftovers expire, unless their job is on this node.
    pub(crate) fn adopt(&mut self, leftovers: &[String], is_here: impl Fn(u64) -> bool) {
        let jobs = leftovers.iter().filter_map(|name| name.strip_prefix('j')?.parse().ok());
        jobs.filter(|job| !is_here(*job)).for_each(|job| self.attempt_ended(job, false));
    }

    /// Records that an attempt of the job is on this node.
    pub(crate) fn attempt_started(&mut self, job: u64) {
        self.idle_since.remove(&job);
    }

    /// Records that an attempt of the job has ended here. `over` means that there will be no other.
    pub(crate) fn attempt_ended(&mut self, job: u64, over: bool) {
        if over {
            self.remove(job);
        } else {
            self.idle_since.entry(job).or_insert_with(Instant::now);
        }
    }

    /// Removes expired checkpoints.
    pub(crate) fn sweep(&mut self) {
        let old: Vec<u64> = self
            .idle_since
            .iter()
            .filter(|(_, since)| since.elapsed() > RETENTION)
            .map(|(job, _)| *job)
            .collect();
        old.into_iter().for_each(|job| self.remove(job));
    }

    fn remove(&mut self, job: u64) {
        self.idle_since.remove(&job);
        shared_memory::discard(&self.state_dir, &format!("j{job}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::Worker;

    fn own_ids() -> (u32, u32) {
        (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw())
    }

    #[test]
    fn a_file_in_the_way_is_replaced_and_an_own_checkpoint_is_kept() {
        let state = tempfile::tempdir().unwrap();
        let memory = shared_memory::create(state.path()).unwrap();
        fs::write(memory.join("j1"), "").unwrap();
        fs::create_dir_all(memory.join("j2/run")).unwrap();
        [1, 2].into_iter().for_each(|job| create(state.path(), job, own_ids()).unwrap());
        assert!(dir(state.path(), 1).unwrap().is_dir() && dir(state.path(), 2).unwrap().join("run").is_dir());
        scheduler_job::remove_tree(&memory).unwrap();
    }

    #[test]
    fn checkpoints_are_removed_when_the_job_ends_or_they_expire() {
        let state = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let make = |state: &Path, job| {
            create(state, job, own_ids()).unwrap();
            let dir = dir(state, job).unwrap();
            fs::create_dir_all(dir.join("run")).unwrap();
            dir
        };
        let (one, two, three) = (make(state.path(), 1), make(state.path(), 2), make(other.path(), 1));
        let mut checkpoints = MemoryCheckpoints::new(state.path());
        checkpoints.adopt(&shared_memory::leftovers(&Worker::for_test(), state.path()), |_| false);
        assert_eq!(checkpoints.idle_since.keys().copied().collect::<Vec<_>>(), [1, 2]);
        checkpoints.attempt_started(1);
        checkpoints.attempt_ended(1, false);
        checkpoints.sweep();
        assert!(one.exists() && two.exists(), "kept for the next attempt");
        checkpoints.attempt_ended(1, true);
        assert!(!one.exists() && two.exists() && three.exists());
        let long_ago = Instant::now().checked_sub(RETENTION + Duration::from_secs(1)).unwrap();
        checkpoints.idle_since.insert(2, long_ago);
        checkpoints.sweep();
        assert!(!two.exists());
        for state in [state, other] {
            scheduler_job::remove_tree(&shared_memory::dir(state.path()).unwrap()).unwrap();
        }
    }
}
