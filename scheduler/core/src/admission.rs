//! Limits on the number and size of one user's jobs.
//!
//! The daemon checks them before it passes an event to [`Core::step`]. They protect its memory and its journal, so they
//! do not apply to replays and simulations.

use crate::event::Event;
use crate::jobs::Footprint;
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use crate::state::Core;
use firefly_types::{ByteSize, JobId};

impl Core {
    /// Refuses an event that would take a user beyond the limits.
    pub fn admit(&self, event: &Event) -> Result<(), Refusal> {
        match event {
            // A repeated submission adds nothing, and its sender must learn the job's id.
            Event::Submit { key, .. } if self.keys.contains_key(key) => Ok(()),
            Event::Submit { spec, .. } => self.admit_submission(spec),
            Event::Update { job, update } if !update.is_privileged => self.admit_change(*job),
            Event::SetUserRank { job, .. } => self.admit_change(*job),
            // The jobs of an array have one owner, and change together or not at all.
            Event::Each(events) => events.first().map_or(Ok(()), |first| self.admit(first)),
            _ => Ok(()),
        }
    }

    /// Refuses a job or an array that would take its user beyond the limits.
    pub fn admit_submission(&self, spec: &JobSpec) -> Result<(), Refusal> {
        spec.validate()?;
        let jobs = spec.numbers()?.map_or(1, |numbers| numbers.iter().count() as u64);
        let own = self.unfinished(&spec.user) + Footprint::of_submission(spec, jobs);
        let total = spec.roles.iter().fold(own, |sum, role| sum + Footprint::of_submission(role, 1));
        let limit = self.policy.max_jobs_per_user;
        if total.jobs > limit {
            return Err(Refusal::OverLimit(format!(
                "cannot submit the job: user {:?} would have {} unfinished jobs, but the limit is {limit}; stop \
                 some, or ask an administrator to raise `max_jobs_per_user`",
                spec.user, total.jobs
            )));
        }
        self.check_bytes("submit the job", &spec.user, total)
    }

    /// A change can enlarge a specification, or end its sharing. One request may exceed the limit, but no further one.
    fn admit_change(&self, id: JobId) -> Result<(), Refusal> {
        let Some(job) = self.jobs.get(&id) else { return Ok(()) };
        let user = &job.spec.user;
        self.check_bytes(&format!("change {}", job.label()), user, self.unfinished(user))
    }

    /// The jobs that retention cannot remove.
    fn unfinished(&self, user: &str) -> Footprint {
        self.jobs.footprint_of(user) - self.finished.footprint_of(user)
    }

    fn check_bytes(&self, operation: &str, user: &str, total: Footprint) -> Result<(), Refusal> {
        let limit = self.policy.max_job_bytes_per_user;
        if total.bytes <= limit {
            return Ok(());
        }
        Err(Refusal::OverLimit(format!(
            "cannot {operation}: the unfinished jobs of user {user:?} would take {}, but the limit is {}; stop some, \
             or ask an administrator to raise `max_job_bytes_per_user`",
            ByteSize(total.bytes),
            ByteSize(limit)
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unit_tests::{Bench, spec};
    use crate::{JobUpdate, Policy, Record};
    use std::collections::BTreeSet;

    /// A held job or array with an environment of 50 kB.
    fn large(user: &str, array: u32) -> JobSpec {
        let env = [("MODULES".to_owned(), "x".repeat(50_000))].into();
        JobSpec { user: user.into(), array, env, hold: true, ..spec(1, 1, 0, 0) }
    }

    fn refusal(b: &Bench, event: &Event) -> String {
        b.core.admit(event).err().map(|refusal| refusal.to_string()).unwrap_or_default()
    }

    fn submit(spec: JobSpec, key: &str) -> Event {
        Event::Submit { spec, key: key.into() }
    }

    fn stop(ids: impl IntoIterator<Item = u64>) -> Event {
        Event::Each(ids.into_iter().map(|id| Event::Stop { job: JobId(id), reason: String::new() }).collect())
    }

    fn rename(ids: impl IntoIterator<Item = u64>, name: &str) -> Event {
        let update = Box::new(JobUpdate { name: Some(name.into()), ..JobUpdate::default() });
        Event::Each(
            ids.into_iter().map(|id| Event::Update { job: JobId(id), update: update.clone() }).collect(),
        )
    }

    fn copies(core: &Core) -> usize {
        core.jobs().map(|job| job.spec.address()).collect::<BTreeSet<_>>().len()
    }

    #[test]
    fn the_job_limit_is_per_user_and_counts_an_array_until_it_has_ended() {
        let mut b = Bench::with(Policy { max_jobs_per_user: 4, ..Policy::default() }, &[]);
        b.step(submit(large("bob", 4), "key"));
        let next = submit(large("bob", 0), "");
        assert!(refusal(&b, &next).contains("5 unfinished jobs, but the limit is 4"));
        assert_eq!(refusal(&b, &submit(large("ann", 4), "")), "");
        assert_eq!(refusal(&b, &submit(large("bob", 4), "key")), "", "a retry gets its job");
        b.step(stop(1..=3));
        assert!(refusal(&b, &next).contains("`max_jobs_per_user`"));
        b.step(stop([4]));
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        assert_eq!(refusal(&b, &submit(large("bob", 4), "")), "");
        b.step(Event::Requeue { job: JobId(2), reason: String::new(), hold: true });
        assert!(refusal(&b, &next).contains("`max_jobs_per_user`"));
    }

    #[test]
    fn an_array_counts_its_specification_once() {
        let mut b = Bench::with(Policy { max_job_bytes_per_user: 200_000, ..Policy::default() }, &[]);
        let array = submit(large("bob", 20), "");
        assert_eq!(refusal(&b, &array), "");
        b.step(array);
        for id in 1..=4 {
            let change = rename([id], &format!("own name {id}"));
            assert_eq!(refusal(&b, &change).contains("cannot change j1[3]"), id == 4);
            b.step(change);
        }
    }

    #[test]
    fn finished_jobs_are_removed_to_stay_within_the_size_limit() {
        let mut b = Bench::with(Policy { max_job_bytes_per_user: 170_000, ..Policy::default() }, &[]);
        for user in ["ann", "bob", "bob", "bob"] {
            b.submit_spec(large(user, 0));
        }
        let next = submit(large("bob", 0), "");
        assert!(refusal(&b, &next).ends_with("`max_job_bytes_per_user`"));
        b.step(stop(1..=3));
        assert_eq!(refusal(&b, &next), "");
        b.step(next);
        assert_eq!(b.core.jobs().map(|job| job.id.0).collect::<Vec<_>>(), [1, 3, 4, 5]);
    }

    #[test]
    fn an_array_shares_its_specification_after_changes_and_restarts() {
        let mut b = Bench::with(Policy::default(), &[]);
        b.submit_spec(large("bob", 6));
        b.step(rename(1..=6, "all"));
        b.step(Event::Each((1..=6).map(|id| Event::SetUserRank { job: JobId(id), rank: 1 }).collect()));
        assert_eq!(copies(&b.core), 1);
        b.step(rename([2, 4], "some"));
        assert_eq!(copies(&b.core), 2);
        let names: Vec<_> = b.core.jobs().map(|job| job.spec.name.as_str()).collect();
        assert_eq!(names, ["all", "some", "all", "some", "all", "all"]);
        b.step(rename(1..=6, "all"));
        let mut records = b.core.records();
        for record in &mut records {
            let Record::Job(job) = record else { continue };
            job.spec = JobSpec::clone(&job.spec).into();
        }
        assert_eq!(copies(&Core::restore(Policy::default(), records, b.now)), 1);
    }
}
