//! Retention of finished jobs, limited by age, and by count and size per user. One user's jobs never evict
//! another's. An array is kept until its last job expires.

use crate::event::Record;
use crate::job::Job;
use crate::state::{Core, Out};
use crate::time::Now;
use firefly_types::JobId;

/// The number of job ids to skip when unknown ids may have been issued.
pub const SKIPPED: u64 = 1_000;

impl Core {
    /// The jobs of one submission, which are kept and removed together.
    fn unit(&self, first: JobId) -> impl Iterator<Item = &Job> {
        self.members(first).flat_map(|job| self.roles(job))
    }

    /// Records a job that has ended or was restored as ended. An array becomes removable when its
    /// last job ends.
    pub(crate) fn note_finished(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id) else { return };
        let (user, first) = (job.spec.user.clone(), job.submission());
        if let Some(ended) = self.ended(first) {
            self.finished.insert(&user, ended, first, self.jobs.footprint(self.unit(first)));
        }
    }

    /// Takes a finished job, or its array, off the list of removable jobs. Call it before the job is reopened.
    pub(crate) fn note_reopened(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id) else { return };
        let (user, first) = (job.spec.user.clone(), job.submission());
        if let Some(ended) = self.ended(first) {
            self.finished.remove(&user, ended, first, self.jobs.footprint(self.unit(first)));
        }
    }

    /// The end time of an array or a single job. `None` if any job is unfinished.
    pub(crate) fn ended(&self, first: JobId) -> Option<u64> {
        let is_unfinished = |job: &Job| self.roles(job).any(|role| !role.state.is_final());
        if self.any_member(first, is_unfinished) {
            return None;
        }
        self.unit(first).map(|j| j.ended_unix_ms).max()
    }

    /// Rechecks every user, because the limit may have been lowered.
    pub(crate) fn recheck_retention(&mut self) {
        self.finished.to_check = self.finished.users.keys().cloned().collect();
    }

    /// Whether this scheduler knows that `id` has been issued.
    pub fn has_numbered(&self, id: JobId) -> bool {
        id.0 < self.next_job
    }

    /// Skips the job ids that agents remember.
    pub(crate) fn skip_numbers(&mut self, last: JobId, out: &mut Out) {
        if !self.has_numbered(last) {
            // Nodes that have not reconnected yet may remember later ids.
            self.numbered = JobId(last.0.saturating_add(SKIPPED));
            self.next_job = self.numbered.0.saturating_add(1);
            out.records.push(Record::Numbered(self.numbered));
        }
    }

    /// Whether the job existed and has been removed.
    pub fn is_past(&self, id: JobId) -> bool {
        id.0 > 0 && id.0 < self.next_job && self.members(id).next().is_none()
    }

    /// Removes expired jobs.
    pub(crate) fn sweep(&mut self, now: Now, out: &mut Out) {
        let max_jobs = self.policy.max_finished_jobs.max(1) as u64;
        let max_bytes = self.policy.max_job_bytes_per_user;
        for user in std::mem::take(&mut self.finished.to_check) {
            // The newest entry stays, however large it is.
            while let Some(theirs) = self.finished.users.get(&user)
                && let are_too_many = theirs.size.jobs > max_jobs
                && (are_too_many || self.jobs.footprint_of(&user).bytes > max_bytes)
                && theirs.by_end.len() > 1
                && let Some(oldest) = theirs.by_end.iter().find(|(_, id)| !self.is_held(*id)).copied()
                // Size alone never removes a job before its end is recorded and its notifications are sent.
                && (are_too_many || !self.any_member(oldest.1, |job| out.dirty_jobs.contains(&job.id)))
            {
                self.remove_finished(oldest, out);
            }
        }
        let before = now.unix_ms.saturating_sub(self.policy.finished_retention_ms);
        while let Some(oldest) =
            self.finished.by_end.range(..(before, JobId(0))).find(|(_, id)| !self.is_held(*id))
        {
            let oldest = *oldest;
            self.remove_finished(oldest, out);
        }
    }

    /// Whether a finished job still occupies slots, because some ranks are not confirmed to have
    /// ended.
    fn is_held(&self, first: JobId) -> bool {
        self.unit(first).any(|j| self.active.contains(&j.id))
    }

    fn remove_finished(&mut self, (ended, first): (u64, JobId), out: &mut Out) {
        let ids: Vec<JobId> = self.unit(first).map(|j| j.id).collect();
        let size = self.jobs.footprint(self.unit(first));
        let mut owner = String::new();
        for id in &ids {
            if let Some(job) = self.jobs.remove(id) {
                self.keys.remove(&job.key);
                owner.clone_from(&job.spec.user);
                // Usage is recorded in the same transaction as the removal.
                out.records.extend(self.close_account(job).into_iter().map(Record::Account));
            }
            out.dirty_jobs.remove(id);
        }
        self.finished.remove(&owner, ended, first, size);
        out.removed.extend(ids);
    }
}

/// Checks that the job's state agrees with the index of finished jobs.
pub(crate) fn check(core: &Core, job: &Job) -> Result<(), String> {
    let first = job.submission();
    if first != job.id {
        // Check each array only once, or the check would be quadratic.
        return Ok(());
    }
    let listed = core.ended(first).is_some_and(|ended| core.finished.contains(ended, first));
    let over = core.ended(first).is_some();
    if listed == over {
        return Ok(());
    }
    Err(format!("{:?}, listed as finished: {listed}", job.state))
}

#[cfg(test)]
mod tests {
    use crate::unit_tests::{Bench, exit, spec};
    use crate::{Core, Event, JobSpec, Policy};
    use firefly_types::JobId;
    use std::time::Duration;

    fn kept(b: &Bench) -> Vec<u64> {
        b.core.jobs().map(|j| j.id.0).collect()
    }

    fn done(b: &mut Bench, user: &str, array: u32) -> JobId {
        let first = b.submit_spec(JobSpec { user: user.into(), array, ..spec(1, 1, 0, 0) });
        for id in first.0..first.0 + u64::from(array.max(1)) {
            b.run(JobId(id));
            b.say(JobId(id), 0, exit(0));
        }
        first
    }

    #[test]
    fn ids_that_a_node_remembers_are_not_reused() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let first = b.submit_spec(spec(1, 1, 0, 0));
        b.step(Event::Remembered { last: first });
        assert_eq!(b.submit_spec(spec(1, 1, 0, 0)), JobId(2), "the scheduler knows it, too");
        b.step(Event::Remembered { last: JobId(500) });
        assert_eq!(b.submit_spec(spec(1, 1, 0, 0)), JobId(1_501));
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        b.step(Event::Remembered { last: JobId(500) });
        assert_eq!(b.submit_spec(spec(1, 1, 0, 0)), JobId(1_502));
    }

    #[test]
    fn retention_is_per_user() {
        let policy = Policy { max_finished_jobs: 3, finished_retention_ms: 60_000, ..Policy::default() };
        let mut b = Bench::with(policy, &[8]);
        done(&mut b, "ann", 0);
        b.pass(Duration::from_secs(1), &[1]);
        done(&mut b, "bob", 2);
        b.pass(Duration::from_secs(1), &[1]);
        done(&mut b, "bob", 5);
        // Bob's second array evicts his first and is kept despite its size. Ann's job is
        // unaffected.
        assert_eq!(kept(&b), [1, 4, 5, 6, 7, 8]);
        assert!(b.core.is_past(JobId(2)) && !b.core.is_past(JobId(9)) && !b.core.is_past(JobId(4)));
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        b.hello(1, 8, Vec::new());
        assert_eq!(kept(&b), [1, 4, 5, 6, 7, 8]);
        // All jobs eventually expire by age.
        b.pass(Duration::from_secs(59), &[1]);
        assert_eq!(kept(&b), [4, 5, 6, 7, 8]);
        b.pass(Duration::from_secs(3), &[1]);
        assert_eq!(kept(&b), [] as [u64; 0]);
        // Ids are not reused, because agents remember old jobs for longer.
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        assert_eq!(b.submit_spec(spec(1, 1, 0, 0)), JobId(9));
    }
}
