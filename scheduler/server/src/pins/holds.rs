//! The holds that a snapshot should have, as a pure function of its holds and the jobs.
//!
//! The scheduler keeps one hold on a snapshot, named after the newest job that uses it. A submission has a hold of its
//! own until its job is stored. Neither has a lifetime, so no downtime can end it.

use firefly_proto::meta::{SnapshotHold, UpdateSnapshotRequest};
use firefly_types::JobId;

const JOB_PREFIX: &str = "job ";
const SUBMISSION_PREFIX: &str = "job submission ";

pub(super) fn submission_name(random: &str) -> String {
    format!("{SUBMISSION_PREFIX}{random}")
}

pub(super) fn is_submission(hold: &SnapshotHold) -> bool {
    hold.name.starts_with(SUBMISSION_PREFIX)
}

/// The job after which the scheduler has named a hold.
pub(super) fn job_of(hold: &SnapshotHold) -> Option<JobId> {
    hold.name.strip_prefix(JOB_PREFIX).filter(|_| hold.uid == 0)?.parse().ok()
}

/// The requests that give snapshot `id` the hold of `job`, if a job uses it, and release the `obsolete` holds.
///
/// Each release sets the job's hold in the same request, so a temporary snapshot is never without one.
pub(super) fn changes(
    id: u64,
    holds: &[SnapshotHold],
    job: Option<JobId>,
    is_obsolete: impl Fn(&SnapshotHold) -> bool,
) -> Vec<UpdateSnapshotRequest> {
    let is_current = |hold: &SnapshotHold| job.is_some() && job_of(hold) == job;
    let obsolete = holds.iter().filter(|hold| !is_current(hold) && is_obsolete(hold));
    let mut releases: Vec<String> = obsolete.map(|hold| hold.name.clone()).collect();
    if releases.is_empty() && job.is_some() && !holds.iter().any(is_current) {
        releases.push(String::new());
    }
    let hold = job.map(|job| SnapshotHold { name: format!("{JOB_PREFIX}{job}"), ..SnapshotHold::default() });
    let request = |release| UpdateSnapshotRequest { id, hold: hold.clone(), release, ..Default::default() };
    releases.into_iter().map(request).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hold and the release of each request, for a scheduler that has issued the ids up to j9.
    fn plan(holds: &[(&str, u32)], job: Option<u64>) -> Vec<String> {
        let hold =
            |(name, uid): &(&str, u32)| SnapshotHold { name: (*name).into(), uid: *uid, lifetime_s: 0 };
        let is_obsolete = |hold: &SnapshotHold| {
            job_of(hold).is_some_and(|job| job.0 <= 9) || hold.name == submission_name("ended")
        };
        let requests = changes(1, &holds.iter().map(hold).collect::<Vec<_>>(), job.map(JobId), is_obsolete);
        let text = |r: UpdateSnapshotRequest| format!("+{} -{}", r.hold.unwrap_or_default().name, r.release);
        requests.into_iter().map(text).collect()
    }

    #[test]
    fn a_hold_is_released_only_together_with_its_replacement() {
        assert_eq!(plan(&[("job submission ended", 5)], Some(7)), ["+job j7 -job submission ended"]);
        assert_eq!(plan(&[("job j8", 0), ("job j3", 0)], Some(7)), ["+job j7 -job j8", "+job j7 -job j3"]);
        assert_eq!(plan(&[("job j7", 0), ("job j3", 0)], Some(7)), ["+job j7 -job j3"]);
        assert_eq!(plan(&[("job j7", 0)], None), ["+ -job j7"]);
    }

    #[test]
    fn a_missing_hold_is_restored_and_a_users_imitation_does_not_count() {
        assert_eq!(plan(&[], Some(7)), ["+job j7 -"]);
        assert_eq!(plan(&[("job j7", 5)], Some(7)), ["+job j7 -"]);
        assert!(plan(&[("job j7", 0)], Some(7)).is_empty());
    }

    #[test]
    fn the_holds_of_others_and_of_a_newer_leader_stay() {
        let holds = [("backup", 0), ("job j3", 5), ("job j10", 0), ("job submission running", 0)];
        assert!(plan(&holds, None).is_empty());
    }
}
