//! The share of the scheduler's memory and journal that jobs take.

use crate::job::Job;
use crate::shared_spec::bytes_of;
use crate::spec::JobSpec;
use std::ops::{Add, Sub};

/// A job without its specification: its record, and its entries in the queue and the indexes.
const JOB_BYTES: u64 = 2 << 10;
/// Each job of an array tracks its own dependencies.
const DEPENDENCY_BYTES: u64 = 128;

/// The size of a set of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Footprint {
    pub(crate) jobs: u64,
    /// Consecutive jobs of an array count an equal specification once.
    pub(crate) bytes: u64,
}

impl Footprint {
    /// The size of a job. `previous` is the job with the id before it.
    pub(super) fn of(job: &Job, previous: Option<&Job>) -> Self {
        let is_shared = previous.is_some_and(|p| p.array_or_id() == job.array_or_id() && p.spec == job.spec);
        Self { jobs: 1, bytes: own_bytes(&job.spec) + if is_shared { 0 } else { job.spec.bytes() } }
    }

    /// The size of a new job or array.
    pub(crate) fn of_submission(spec: &JobSpec, jobs: u64) -> Self {
        Self { jobs, bytes: own_bytes(spec) * jobs + bytes_of(spec) }
    }
}

fn own_bytes(spec: &JobSpec) -> u64 {
    JOB_BYTES + spec.after.len() as u64 * DEPENDENCY_BYTES
}

impl Add for Footprint {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { jobs: self.jobs + other.jobs, bytes: self.bytes + other.bytes }
    }
}

impl Sub for Footprint {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { jobs: self.jobs.saturating_sub(other.jobs), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}
