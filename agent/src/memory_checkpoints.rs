//! In-memory checkpoints that jobs leave on this node for their next attempt
//! (`firefly.checkpoint`). Each job has one directory, which is removed when the job ends.

use crate::cleaner;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const MEMORY: &str = "/dev/shm";
/// A job that has not returned by then is running elsewhere or is held. It still has its
/// checkpoints on disk.
const RETENTION: Duration = Duration::from_secs(10 * 60);

/// The prefix of an agent's directory names. Several agents may run on one machine.
pub(crate) fn prefix(state_dir: &Path) -> io::Result<String> {
    let meta = fs::metadata(state_dir)?;
    Ok(format!("firefly-{:x}.{:x}-", meta.dev(), meta.ino()))
}

/// The directory of a job's in-memory checkpoints. The ranks create it, as their own user.
pub(crate) fn dir(state_dir: &Path, job: u64) -> io::Result<PathBuf> {
    Ok(Path::new(MEMORY).join(format!("{}j{job}", prefix(state_dir)?)))
}

/// The jobs that may have left in-memory checkpoints.
pub(crate) struct MemoryCheckpoints {
    state_dir: PathBuf,
    /// When each job's last attempt on this node ended.
    idle_since: BTreeMap<u64, Instant>,
}

impl MemoryCheckpoints {
    /// Includes the checkpoints left under a previous agent.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let mut idle_since = BTreeMap::new();
        if let (Ok(prefix), Ok(entries)) = (prefix(state_dir), fs::read_dir(MEMORY)) {
            cleaner::resume(Path::new(MEMORY), &prefix);
            let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
            let jobs = names.filter_map(|name| name.strip_prefix(&prefix)?.strip_prefix('j')?.parse().ok());
            idle_since.extend(jobs.map(|job: u64| (job, Instant::now())));
        }
        Self { state_dir: state_dir.to_owned(), idle_since }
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
        if let Ok(dir) = dir(&self.state_dir, job) {
            cleaner::discard(&dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_are_removed_when_the_job_ends_or_they_expire() {
        let state = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let make = |state: &Path, job| {
            let dir = dir(state, job).unwrap();
            fs::create_dir_all(dir.join("run")).unwrap();
            dir
        };
        let (one, two, three) = (make(state.path(), 1), make(state.path(), 2), make(other.path(), 1));
        let mut checkpoints = MemoryCheckpoints::open(state.path());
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
        fs::remove_dir_all(three).unwrap();
    }
}
