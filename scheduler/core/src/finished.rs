//! The index of finished jobs, from which `retention` removes them.

use crate::jobs::Footprint;
use firefly_types::JobId;
use std::collections::{BTreeMap, BTreeSet};

/// Finished jobs by end time. An array is listed under the id of its first job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Finished {
    pub(crate) by_end: BTreeSet<(u64, JobId)>,
    pub(crate) users: BTreeMap<String, UserJobs>,
    /// Users who may be over the limit.
    pub(crate) to_check: BTreeSet<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct UserJobs {
    pub(crate) by_end: BTreeSet<(u64, JobId)>,
    pub(crate) size: Footprint,
}

impl Finished {
    pub(crate) fn insert(&mut self, user: &str, ended: u64, id: JobId, size: Footprint) {
        if self.by_end.insert((ended, id)) {
            let theirs = self.users.entry(user.to_owned()).or_default();
            theirs.by_end.insert((ended, id));
            theirs.size = theirs.size + size;
            self.to_check.insert(user.to_owned());
        }
    }

    pub(crate) fn remove(&mut self, user: &str, ended: u64, id: JobId, size: Footprint) {
        self.by_end.remove(&(ended, id));
        if let Some(theirs) = self.users.get_mut(user) {
            theirs.by_end.remove(&(ended, id));
            theirs.size = theirs.size - size;
            if theirs.by_end.is_empty() {
                self.users.remove(user);
            }
        }
    }

    /// The size of a user's removable jobs.
    pub(crate) fn footprint_of(&self, user: &str) -> Footprint {
        self.users.get(user).map(|theirs| theirs.size).unwrap_or_default()
    }

    /// Checks the user's limits at the end of this step.
    pub(crate) fn recheck(&mut self, user: &str) {
        if self.users.contains_key(user) {
            self.to_check.insert(user.to_owned());
        }
    }

    pub(crate) fn contains(&self, ended: u64, id: JobId) -> bool {
        self.by_end.contains(&(ended, id))
    }
}
