//! Who used how much, and when: what jobs held, by day.
//!
//! A job's record carries its own account. When the job is no longer kept, its account moves to that of
//! its user, group and day in the same transaction, so that nothing is counted twice or lost.

use crate::amount::{AccountPart, Usage};
use crate::event::AccountRecord;
use crate::job::{Job, Seat};
use crate::state::{AccountKey, Core};
use crate::time::Now;
use firefly_types::JobId;
use std::collections::BTreeMap;

/// One line of the accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge<'a> {
    /// Day since 1970, in UTC.
    pub day: u32,
    pub user: &'a str,
    /// Pool of nodes.
    pub group: &'a str,
    /// Which job, if it is still kept.
    pub job: Option<JobId>,
    /// The team, or else the account that the job named.
    pub account: &'a str,
    /// The GPU model. Empty: none, or unknown.
    pub gpu_type: &'a str,
    /// How much.
    pub used: Usage,
    /// The sum of `used` over the lines that differ only in `account` and `gpu_type`.
    pub total: Usage,
}

/// Users choose account names freely, so a user's day keeps at most this many parts beside those of teams.
pub const MAX_ACCOUNT_PARTS: usize = 64;

impl<'a> Charge<'a> {
    /// The lines for the `parts` of this one, each with its account and GPU type, and a line for the rest.
    fn split(self, parts: impl Iterator<Item = (&'a str, &'a str, Usage)>) -> Vec<Self> {
        let part = |(account, gpu_type, used)| Self { account, gpu_type, used, ..self };
        let mut lines = Vec::from_iter(parts.map(part));
        let rest = lines.iter().fold(self.total, |rest, line| rest.without(&line.used));
        lines.extend((rest != Usage::default()).then_some(Self { used: rest, ..self }));
        lines
    }
}

impl Job {
    /// The account that pays for it: its team, or else the one that it names.
    pub fn account(&self) -> &str {
        if self.team.is_empty() { self.spec.account_label() } else { &self.team }
    }

    /// Whether it has used anything before its team changed, and charged that to this account.
    pub fn had_account(&self, account: &str) -> bool {
        self.past_accounts.iter().any(|(_, part)| part.account == account)
    }

    /// Charges what it uses from now on to another team.
    pub(crate) fn change_team(&mut self, team: &str, now_unix_ms: u64) {
        if self.team != team {
            let part = |Charge { day, account, gpu_type, used, .. }: Charge<'_>| {
                (day, AccountPart { account: account.into(), gpu_type: gpu_type.into(), used })
            };
            self.past_accounts = self.charges(now_unix_ms).map(part).collect();
            team.clone_into(&mut self.team);
        }
    }

    /// The seats that it holds, each with its GPU model.
    pub(crate) fn open_seats(&self) -> impl Iterator<Item = (&Seat, &str)> {
        self.attempt().into_iter().flat_map(|attempt| {
            let seats = attempt.seats.iter().enumerate().filter(|(_, seat)| seat.returned_unix_ms == 0);
            seats.map(|(index, seat)| (seat, attempt.gpu_type(index)))
        })
    }

    /// What it has held on each day and GPU type, up to now.
    pub fn charges(&self, now_unix_ms: u64) -> impl Iterator<Item = Charge<'_>> {
        let mut days = self.days.clone();
        let mut by_type =
            BTreeMap::from_iter(self.days_by_gpu_type.iter().map(|(model, days)| (&**model, days.clone())));
        let started = self.attempt().map_or(0, |attempt| attempt.started_unix_ms);
        for (seat, model) in self.open_seats() {
            let used = |ms| seat.usage(&self.spec, ms);
            days.charge(started, now_unix_ms, used);
            by_type.entry(model).or_default().charge(started, now_unix_ms, used);
        }
        by_type.remove("");
        let (user, group, account) = (&*self.spec.user, &*self.spec.group, self.account());
        days.0.into_iter().flat_map(move |(day, used)| {
            let parts =
                by_type.iter().filter_map(|(model, days)| Some((account, *model, *days.0.get(&day)?)));
            let all =
                Charge { day, user, group, job: Some(self.id), account, gpu_type: "", used, total: used };
            let mut lines = all.split(parts);
            for (_, past) in
                self.past_accounts.iter().filter(|(d, past)| *d == day && past.account != account)
            {
                let Some(line) = lines.iter_mut().find(|line| line.gpu_type == past.gpu_type) else {
                    continue;
                };
                let rest = line.used.without(&past.used);
                let moved = Charge { account: &past.account, used: line.used.without(&rest), ..*line };
                line.used = rest;
                lines.push(moved);
            }
            lines.retain(|line| line.used != Usage::default());
            lines
        })
    }
}

impl Core {
    /// All that was ever used, what is held now included.
    pub fn charges(&self, now: Now) -> impl Iterator<Item = Charge<'_>> {
        self.charges_of(None, now)
    }

    /// The same for one account, or for all.
    pub fn charges_of<'a>(&'a self, account: Option<&'a str>, now: Now) -> impl Iterator<Item = Charge<'a>> {
        let is_wanted = move |name: &str| account.is_none_or(|wanted| wanted == name);
        let gone = self.accounts.values().flat_map(|AccountRecord { day, user, group, used, parts }| {
            let (day, used) = (*day, *used);
            let parts = parts.iter().map(|part| (&*part.account, &*part.gpu_type, part.used));
            Charge { day, user, group, job: None, account: "", gpu_type: "", used, total: used }.split(parts)
        });
        let kept =
            self.jobs.values().filter(move |job| is_wanted(job.account()) || !job.past_accounts.is_empty());
        gone.chain(kept.flat_map(move |job| job.charges(now.unix_ms)))
            .filter(move |charge| is_wanted(charge.account))
    }

    /// A job is no longer kept: what it used moves to the accounts. Returns those that changed.
    pub(crate) fn close_account(&mut self, job: Job) -> Vec<AccountRecord> {
        let mut changed = BTreeMap::new();
        for Charge { day, user, group, account, gpu_type, used, .. } in job.charges(0) {
            let (user, group) = (user.to_owned(), group.to_owned());
            let key = AccountKey { day, user: user.clone(), group: group.clone() };
            let empty = AccountRecord { day, user, group, used: Usage::default(), parts: Vec::new() };
            let record = self.accounts.entry(key).or_insert(empty);
            record.used.add(&used);
            let find = |account: &str| {
                record.parts.iter().position(|part| part.account == account && part.gpu_type == gpu_type)
            };
            let has_room = record.parts.len() < MAX_ACCOUNT_PARTS || !job.team.is_empty();
            let account = if has_room || find(account).is_some() { account } else { "" };
            match find(account) {
                Some(index) => record.parts[index].used.add(&used),
                None if account.is_empty() && gpu_type.is_empty() => {}
                None => record.parts.push(AccountPart {
                    account: account.into(),
                    gpu_type: gpu_type.into(),
                    used,
                }),
            }
            changed.insert(day, record.clone());
        }
        changed.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::days::Days;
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
