//! Who used how much, and when: what jobs held, by day.
//!
//! A job's record carries its own account. When the job is no longer kept, its account moves to that of
//! its user, group and day in the same transaction, so that nothing is counted twice or lost.

use crate::amount::Usage;
use crate::days::Days;
use crate::event::AccountRecord;
use crate::job::Job;
use crate::state::{AccountKey, Core};
use crate::time::Now;
use firefly_types::JobId;

/// One line of the accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Charge<'a> {
    /// Day since 1970, in UTC.
    pub day: u32,
    pub user: &'a str,
    /// Pool of nodes.
    pub group: &'a str,
    /// Which job, if it is still kept.
    pub job: Option<JobId>,
    /// How much.
    pub used: Usage,
}

impl Job {
    /// What it has held on each day, up to now.
    pub fn held_by(&self, now_unix_ms: u64) -> Days {
        let mut days = self.days.clone();
        if let Some(attempt) = self.attempt() {
            for seat in attempt.seats_held() {
                let used = |ms| seat.usage(&self.spec, ms);
                days.charge(attempt.started_unix_ms, now_unix_ms, used);
            }
        }
        days
    }
}

impl Core {
    /// All that was ever used, what is held now included.
    pub fn charges(&self, now: Now) -> impl Iterator<Item = Charge<'_>> {
        let gone = self.accounts.iter().map(|(key, used)| Charge {
            day: key.day,
            user: &key.user,
            group: &key.group,
            job: None,
            used: *used,
        });
        let kept = self.jobs.values().flat_map(move |job| {
            let days = job.held_by(now.unix_ms).0.into_iter();
            days.map(|(day, used)| Charge {
                day,
                user: &job.spec.user,
                group: &job.spec.group,
                job: Some(job.id),
                used,
            })
        });
        gone.chain(kept)
    }

    /// A job is no longer kept: what it used moves to the accounts. Returns those that changed.
    pub(crate) fn close_account(&mut self, job: Job) -> Vec<AccountRecord> {
        let mut changed = Vec::new();
        for (day, more) in job.days.iter() {
            let key = AccountKey { day, user: job.spec.user.clone(), group: job.spec.group.clone() };
            let used = self.accounts.entry(key).or_default();
            used.add(&more);
            let (user, group) = (job.spec.user.clone(), job.spec.group.clone());
            changed.push(AccountRecord { day, user, group, used: *used });
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Policy;
    use crate::time::DAY_MS;
    use crate::unit_tests::{Bench, exit, spec};
    use crate::{Amount, JobSpec};
    use std::time::Duration;

    #[test]
    fn midnight_parts_what_was_held() {
        let gpu = Amount { gpus: 1, ..Amount::default() };
        let mut days = Days::default();
        days.charge(2 * DAY_MS - 10, 4 * DAY_MS + 5, |ms| Usage::of(&gpu, false, ms));
        days.charge(7, 7, |ms| Usage::of(&gpu, false, ms));
        let by_day: Vec<(u32, u64)> = days.iter().map(|(day, used)| (day, used.gpu_ms)).collect();
        assert_eq!(by_day, [(1, 10), (2, DAY_MS), (3, DAY_MS), (4, 5)]);
        assert_eq!(days.total().gpu_ms, 2 * DAY_MS + 15);
    }

    /// Whoever is no longer kept is still counted, and once.
    #[test]
    fn accounts_outlive_their_jobs() {
        let policy = Policy { max_finished_jobs: 1, ..Policy::default() };
        let mut b = Bench::with(policy, &[2]);
        let sum = |b: &Bench| b.core.charges(b.now).map(|c| c.used.slot_ms).sum::<u64>();
        for (i, user) in ["a", "b", "a", "b"].into_iter().enumerate() {
            let job = b.submit_spec(JobSpec { user: user.into(), ..spec(1, 2, 0, 0) });
            b.run(job);
            b.pass(Duration::from_secs(10), &[1]);
            let running = 20_000 * (i as u64 + 1);
            assert_eq!(sum(&b), running, "what runs is counted as far as it is");
            b.say(job, 0, exit(0));
            b.say(job, 1, exit(0));
            assert_eq!(sum(&b), running);
        }
        let gone: Vec<_> = b.core.charges(b.now).filter(|c| c.job.is_none()).map(|c| c.user).collect();
        assert_eq!(gone, ["a", "b"]);
        // The same after a restart.
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        assert_eq!(sum(&b), 80_000);
    }
}
