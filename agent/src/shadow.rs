//! Copies of their state that jobs leave in this node's memory for their next attempt (`firefly.checkpoint`): one folder
//! for each job, which goes when the job is over.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const MEMORY: &str = "/dev/shm";
/// A job that has not come back by then goes on elsewhere, or needs somebody: it has its checkpoints.
const KEPT: Duration = Duration::from_secs(10 * 60);

/// What the names of an agent's folders begin with. Several agents may run on one machine.
pub(crate) fn prefix(state_dir: &Path) -> io::Result<String> {
    let meta = fs::metadata(state_dir)?;
    Ok(format!("firefly-{:x}.{:x}-", meta.dev(), meta.ino()))
}

/// Where the ranks of a job find and leave copies. They make it themselves, as their user.
pub(crate) fn folder(state_dir: &Path, job: u64) -> io::Result<PathBuf> {
    Ok(Path::new(MEMORY).join(format!("{}j{job}", prefix(state_dir)?)))
}

/// The jobs that may have left something.
pub(crate) struct Shadows {
    state_dir: PathBuf,
    /// Since when no attempt of the job is here.
    left: BTreeMap<u64, Instant>,
}

impl Shadows {
    /// With what was there before this agent.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let mut left = BTreeMap::new();
        if let (Ok(prefix), Ok(entries)) = (prefix(state_dir), fs::read_dir(MEMORY)) {
            let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
            let jobs = names.filter_map(|name| name.strip_prefix(&prefix)?.strip_prefix('j')?.parse().ok());
            left.extend(jobs.map(|job: u64| (job, Instant::now())));
        }
        Self { state_dir: state_dir.to_owned(), left }
    }

    /// An attempt of the job is here.
    pub(crate) fn taken(&mut self, job: u64) {
        self.left.remove(&job);
    }

    /// An attempt of the job has ended here; `over`: there will be no other.
    pub(crate) fn left(&mut self, job: u64, over: bool) {
        if over {
            self.remove(job);
        } else {
            self.left.entry(job).or_insert_with(Instant::now);
        }
    }

    /// Removes what nobody has come back for.
    pub(crate) fn sweep(&mut self) {
        let old: Vec<u64> =
            self.left.iter().filter(|(_, since)| since.elapsed() > KEPT).map(|(job, _)| *job).collect();
        old.into_iter().for_each(|job| self.remove(job));
    }

    fn remove(&mut self, job: u64) {
        self.left.remove(&job);
        let removed = folder(&self.state_dir, job).and_then(fs::remove_dir_all);
        if let Err(error) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(job, %error, "cannot remove the job's in-memory checkpoint");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_job_leaves_goes_when_it_is_over() {
        let state = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let make = |state: &Path, job| {
            let folder = folder(state, job).unwrap();
            fs::create_dir_all(folder.join("run")).unwrap();
            folder
        };
        let (one, two, three) = (make(state.path(), 1), make(state.path(), 2), make(other.path(), 1));
        let mut shadows = Shadows::open(state.path());
        assert_eq!(shadows.left.keys().copied().collect::<Vec<_>>(), [1, 2]);
        shadows.taken(1);
        shadows.left(1, false);
        shadows.sweep();
        assert!(one.exists() && two.exists(), "kept for the next attempt");
        shadows.left(1, true);
        assert!(!one.exists() && two.exists() && three.exists());
        let long_ago = Instant::now().checked_sub(KEPT + Duration::from_secs(1)).unwrap();
        shadows.left.insert(2, long_ago);
        shadows.sweep();
        assert!(!two.exists());
        fs::remove_dir_all(three).unwrap();
    }
}
