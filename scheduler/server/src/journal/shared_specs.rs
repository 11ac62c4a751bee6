//! The specifications that the journal stores once for all jobs of an array.

use firefly_types::JobId;
use scheduler_core::{Job, SharedSpec};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};

/// The record of a job whose specification is stored separately.
#[derive(Serialize, Deserialize)]
pub(super) enum SharedRecord {
    ArrayJob { spec: u64, job: Box<Job> },
}

impl SharedRecord {
    /// The start of its JSON, which tells it from other records.
    pub(super) const PREFIX: &[u8] = b"{\"ArrayJob\":";
}

/// The stored specifications, and the jobs that refer to them.
#[derive(Default)]
pub(super) struct SharedSpecs {
    /// Each with the number of its jobs.
    stored: HashMap<u64, (SharedSpec, usize)>,
    by_address: HashMap<usize, u64>,
    by_job: HashMap<JobId, u64>,
    unused: BTreeSet<u64>,
    next_id: u64,
}

impl SharedSpecs {
    /// Adds a specification that is stored under `id`.
    pub(super) fn insert(&mut self, id: u64, spec: SharedSpec) {
        self.next_id = self.next_id.max(id + 1);
        self.by_address.insert(spec.address(), id);
        self.stored.insert(id, (spec, 0));
        self.unused.insert(id);
    }

    /// The id of a specification, and whether it has yet to be stored.
    pub(super) fn id_of(&mut self, spec: &SharedSpec) -> (u64, bool) {
        if let Some(id) = self.by_address.get(&spec.address()) {
            return (*id, false);
        }
        let id = self.next_id;
        self.insert(id, spec.clone());
        (id, true)
    }

    /// Records that a job refers to the specification `id`, and returns that if it exists.
    pub(super) fn link(&mut self, job: JobId, id: u64) -> Option<SharedSpec> {
        self.unlink(job);
        let (spec, jobs) = self.stored.get_mut(&id)?;
        *jobs += 1;
        self.unused.remove(&id);
        self.by_job.insert(job, id);
        Some(spec.clone())
    }

    /// Records that a job refers to no specification.
    pub(super) fn unlink(&mut self, job: JobId) {
        let Some(id) = self.by_job.remove(&job) else { return };
        let Some((_, jobs)) = self.stored.get_mut(&id) else { return };
        *jobs -= 1;
        self.unused.extend((*jobs == 0).then_some(id));
    }

    /// Forgets the specifications without jobs, and returns their ids.
    pub(super) fn take_unused(&mut self) -> BTreeSet<u64> {
        for (spec, _) in self.unused.iter().filter_map(|id| self.stored.remove(id)) {
            self.by_address.remove(&spec.address());
        }
        std::mem::take(&mut self.unused)
    }
}
