//! The choice of logs to shrink when a user's logs exceed their common limit.

use firefly_types::JobId;
use std::cmp::Reverse;
use std::collections::HashMap;

/// A smaller log is not worth shrinking: an empty one still holds its positions.
pub(super) const MIN_SHRINK_BYTES: u64 = 4096;

/// A job that has a log.
#[derive(Clone, Debug)]
pub(crate) struct LogOwner {
    pub(crate) job: JobId,
    pub(crate) user: String,
    /// The job's end in Unix milliseconds. `None` while it is unfinished.
    pub(crate) ended: Option<u64>,
}

/// The logs to shrink, each with its new maximum size. Unfinished jobs come first, and the largest of them get equal
/// shares. Finished jobs get the rest, newest first.
pub(super) fn plan(owners: Vec<LogOwner>, sizes: &HashMap<JobId, u64>, limit: u64) -> Vec<(JobId, u64)> {
    let size = |owner: &LogOwner| sizes.get(&owner.job).copied().unwrap_or(0);
    let mut by_user: HashMap<&str, Vec<&LogOwner>> = HashMap::new();
    owners.iter().for_each(|owner| by_user.entry(&owner.user).or_default().push(owner));
    let mut plan = Vec::new();
    for jobs in by_user.into_values() {
        let (mut unfinished, mut finished): (Vec<_>, Vec<_>) =
            jobs.into_iter().partition(|job| job.ended.is_none());
        unfinished.sort_unstable_by_key(|job| (size(job), job.job));
        finished.sort_unstable_by_key(|job| Reverse((job.ended, job.job)));
        let mut free = limit;
        for (index, job) in unfinished.iter().chain(&finished).enumerate() {
            let allowed = match job.ended {
                None => free / (unfinished.len() - index) as u64,
                Some(_) if size(job) <= free => free,
                Some(_) => 0,
            };
            let shrinks = size(job) > allowed.max(MIN_SHRINK_BYTES);
            plan.extend(shrinks.then_some((job.job, allowed)));
            free = free.saturating_sub(if shrinks { allowed } else { size(job) });
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_jobs_count_and_the_largest_share_the_limit() {
        let owner = |job, user: &str, ended| LogOwner { job: JobId(job), user: user.into(), ended };
        let owners = || {
            vec![
                owner(1, "bob", Some(5)),
                owner(2, "bob", None),
                owner(3, "bob", None),
                owner(4, "bob", None),
                owner(5, "ann", None),
            ]
        };
        let sizes =
            [(1, 20), (2, 10), (3, 60), (4, 80), (5, 90)].map(|(job, kb)| (JobId(job), kb * 1_000)).into();
        assert_eq!(plan(owners(), &sizes, 170_000), []);
        assert_eq!(plan(owners(), &sizes, 160_000), [(JobId(1), 0)]);
        assert_eq!(plan(owners(), &sizes, 90_000), [(JobId(3), 40_000), (JobId(4), 40_000), (JobId(1), 0)]);
    }
}
