//! What ranks hold of nodes until they are over: the books of node, user, quota and array.

use crate::job::{Job, RankState, Seat};
use crate::policy::Policy;
use crate::quota::{Held, held_by_seat};
use crate::rank_key::RankKey;
use crate::state::{Core, Out, planted};
use crate::time::Now;
use firefly_types::JobId;

impl Job {
    /// What it holds against its quota now.
    pub(crate) fn entitled_held(&self, policy: &Policy) -> Held {
        let is_entitled = self.attempt().is_some_and(|a| a.opportunistic.is_none());
        if is_entitled { self.held(policy) } else { Held::default() }
    }

    /// What it holds now, also if that is borrowed.
    pub(crate) fn held(&self, policy: &Policy) -> Held {
        let held = self.open_seats().map(|(seat, model)| held_by_seat(&seat.amount, model, self, policy));
        held.fold(Held::default(), Held::plus)
    }
}

impl Core {
    /// Changes a rank's state, and gives its node's seat back when the last rank on it is over.
    pub(crate) fn set_state(&mut self, key: RankKey, state: RankState, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get_mut(&key.job) else { return };
        job.version += 1;
        let Some(attempt) = job.attempts.last_mut() else { return };
        let Some(slot) = attempt.ranks.get(key.rank.0 as usize) else { return };
        let proven = slot.state == RankState::Lost && state == RankState::Fenced;
        let over = !state.occupies();
        attempt.set(key.rank, state);
        if over {
            let each = (attempt.ranks.len() / attempt.seats.len().max(1)).max(1);
            let seat = key.rank.0 as usize / each;
            self.return_if_idle(key.job, seat, now);
            self.unsaved.insert(key.job);
        }
        if proven {
            // Otherwise a restart of the scheduler would wait for the proof again.
            out.dirty_jobs.insert(key.job);
            self.settle(key.job);
            self.enqueue(key.job, now, out);
        }
    }

    /// Returns the seats that a role has kept until the end of its attempt.
    pub(crate) fn return_idle_seats(&mut self, id: JobId, now: Now) {
        for seat in 0..self.jobs.get(&id).and_then(Job::attempt).map_or(0, |attempt| attempt.seats.len()) {
            self.return_if_idle(id, seat, now);
        }
    }

    fn return_if_idle(&mut self, id: JobId, seat: usize, now: Now) {
        let attempt =
            self.jobs.get(&id).and_then(|job| job.attempt().filter(|attempt| !job.keeps_seats(attempt)));
        let slots = attempt.and_then(|attempt| attempt.ranks.get(attempt.ranks_of_seat(seat)));
        if slots.is_some_and(|slots| slots.iter().all(|r| !r.state.occupies())) {
            self.return_seat(id, seat, now);
        }
    }

    /// A node of a gang is free again: the books of node, user and quota say so at once.
    fn return_seat(&mut self, id: JobId, index: usize, now: Now) {
        let (leak, miss) = (planted!(self, SeatLeaked), planted!(self, IndexMissesRelease));
        let twice = planted!(self, SeatReturnedTwice);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let owner = crate::quota::Owner::of(job);
        let Some(attempt) = job.attempts.last_mut() else { return };
        let started = attempt.started_unix_ms;
        let entitled = attempt.opportunistic.is_none();
        let Some(seat) = attempt.seats.get_mut(index).filter(|s| s.returned_unix_ms == 0) else { return };
        // A clock that was set back charges nothing.
        seat.returned_unix_ms = now.unix_ms.max(started).max(1);
        let seat @ Seat { node, amount, milli, returned_unix_ms, .. } = seat.clone();
        let (group, model) = (job.spec.group.clone(), attempt.gpu_type(index).to_owned());
        attempt.tally.seats -= 1;
        attempt.tally.milli -= milli;
        let last = attempt.tally.seats == 0;
        self.growing.remove(&id);
        for _ in 0..=u32::from(twice) {
            job.days.charge(started, returned_unix_ms, |ms| seat.usage(&job.spec, ms));
        }
        if !model.is_empty() {
            let days = job.days_by_gpu_type.entry(model.clone()).or_default();
            days.charge(started, returned_unix_ms, |ms| seat.usage(&job.spec, ms));
        }
        if let Some(user) = self.users.known(&owner.user) {
            self.users.give_back(user, milli, now.mono);
        }
        let mut anew = false;
        if entitled {
            self.ledger.release(&owner, held_by_seat(&amount, &model, job, &self.policy));
            // One who goes first may have waited for the quota.
            anew = self.limits.of(&owner).is_some();
        }
        if !leak && let Some(node) = self.nodes.get_mut(&node) {
            node.give_back(id);
        }
        if let Some(head) = self.nodes.get(&node).and_then(|n| n.held_for) {
            self.vacated(&group, head, id);
        }
        self.expire_easy_reservation(&group);
        if !miss {
            self.reindex(node);
        }
        if last {
            self.opportunistic.remove(&id);
            if self.crossing.remove(&id) {
                self.wake_all();
            }
            if let Some((first, _)) = self.jobs.get(&id).and_then(|j| j.array)
                && let Some(n) = self.arrays.get_mut(&first)
            {
                *n = n.saturating_sub(1);
                if *n == 0 {
                    self.arrays.remove(&first);
                }
            }
            // A limit of the array may have held others back.
            anew |= self.jobs.get(&id).is_some_and(|j| j.array.is_some());
        }
        self.wake(&group, anew);
        // A team's quotas span all groups.
        if self.policy.gpu_quotas(&owner.team).is_some() {
            self.wake_all();
        }
    }
}
