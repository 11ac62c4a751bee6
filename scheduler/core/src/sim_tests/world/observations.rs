//! What the diagnosis reports about attempts, and what must follow from it.

use super::{Check, World};
use crate::*;
use firefly_types::AttemptEpoch;
use rand::RngExt;

impl World {
    /// The diagnosis reports on an attempt, which may have been replaced since.
    pub(super) fn observe(&mut self) -> Check {
        let started: Vec<&Job> =
            self.core.jobs().filter(|j| !j.state.is_final() && j.epoch().0 > 0).collect();
        let Some(before) = started.get(self.observer.random_range(0..started.len().max(4))) else {
            return Ok(());
        };
        let (job, is_stale) = (before.id, self.observer.random_ratio(1, 4));
        let epoch = AttemptEpoch(before.epoch().0 - u32::from(is_stale));
        let is_running = |job: &Job| job.attempt().is_some_and(|attempt| attempt.stage == Stage::Running);
        let (was_running, current) = (is_running(before), before.epoch());
        let site_restarts = self.core.policy().on_hang == HangAction::Restart
            && !before.spec.no_requeue
            && !before.spec.is_side_role();
        let restarts = before.spec.on_hang == "restart" || site_restarts;
        let node = before.attempt().map(Attempt::master);
        let observation = match self.observer.random_range(0..8) {
            0..2 => Observation::Hang { node, reason: "hung".into() },
            2 => Observation::Activity { step: 3 },
            _ => Observation::FailureStep(Some(7)),
        };
        let must_end =
            matches!(observation, Observation::Hang { .. }) && was_running && restarts && !is_stale;
        self.step(Event::Observed { job, epoch, observation }, false)?;
        let Some(after) = self.core.job(job).filter(|_| was_running) else { return Ok(()) };
        let has_ended = after.attempts.iter().any(|a| a.epoch == current && a.end_reason == "hung");
        if has_ended != must_end || (has_ended && node.is_some_and(|node| !after.avoid.contains_key(&node))) {
            return Err(format!(
                "{job} ended after a hang: {has_ended}; expected: {must_end}; avoids {:?}",
                after.avoid
            ));
        }
        Ok(())
    }

    /// Remembers the addresses with which new attempts start.
    pub(super) fn note_addresses(&mut self, decisions: &[Decision]) {
        for decision in decisions.iter().filter(|_| self.has_new_addresses) {
            let Decision::Persist(Record::Job(job)) = decision else { continue };
            let Some(attempt) = job.attempt().filter(|attempt| attempt.stage == Stage::Preparing) else {
                continue;
            };
            for node in attempt.seats.iter().filter_map(|seat| self.core.node(seat.node)) {
                let key = (job.id, attempt.epoch, node.record.id);
                // The scheduler may crash before it has stored the attempt, and then start it anew.
                if self.on_disk(job.id).is_none_or(|stored| stored.epoch() < attempt.epoch) {
                    self.addresses.insert(key, node.record.info.address.clone());
                }
            }
        }
    }

    /// A running attempt stalls. It is requeued if it may restart and one of its nodes has a new address.
    pub(super) fn observe_stall(&mut self) -> Check {
        let is_running = |job: &&Job| job.attempt().is_some_and(|attempt| attempt.stage == Stage::Running);
        let running = Vec::from_iter(self.core.jobs().filter(is_running));
        let chosen = running.get(self.observer.random_range(0..running.len().max(8)));
        let Some((before, attempt)) = chosen.and_then(|job| Some((job, job.attempt()?))) else {
            return Ok(());
        };
        let (job, epoch) = (before.id, attempt.epoch);
        let may_restart =
            before.spec.on_hang == "restart" || (!before.spec.no_requeue && !before.spec.is_side_role());
        let (mut may_end, mut must_end) = (false, false);
        for node in attempt.seats.iter().filter_map(|seat| self.core.node(seat.node)) {
            let (known, real) = (&node.record.info.address, &self.nodes[&node.record.id]);
            if may_restart && self.addresses.get(&(job, epoch, node.record.id)) != Some(known) {
                may_end = true;
                // A crash can lose a change, and one in the millisecond of the start counts as earlier.
                must_end |= *known == real.address() && real.address.1 > attempt.started_unix_ms;
            }
        }
        self.step(Event::Observed { job, epoch, observation: Observation::Stall }, false)?;
        let attempts = self.core.job(job).into_iter().flat_map(|job| &job.attempts);
        let cause = attempts.filter(|attempt| attempt.epoch == epoch).find_map(|attempt| attempt.cause);
        match cause {
            Some(EndCause::NetworkFault) if may_end => Ok(()),
            None if !must_end => Ok(()),
            _ => Err(format!(
                "{job} stalled, and ended as {cause:?}; it may end: {may_end}, it must: {must_end}"
            )),
        }
    }
}
