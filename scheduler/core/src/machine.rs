//! The step machine: passes each event and timer to its handler, and collects the decisions.

use crate::event::{Answer, Decision, Event, Record};
use crate::job::Stage;
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use crate::timers::Timer;
use firefly_types::JobId;

/// Difference of the two clocks that needs no attention: they are read one after the other, and
/// the wall clock is always being corrected a little.
const CLOCKS_AGREE_MS: u64 = 1_000;

impl Core {
    /// Takes one event. The decisions come in the order in which they must take effect.
    pub fn step(&mut self, event: Event, now: Now) -> Vec<Decision> {
        let mut out = Out::default();
        let more = matches!(event, Event::Rank { more: true, .. });
        self.follow_clock(now);
        self.take(event, now, &mut out);
        self.expire(now, &mut out);
        if !more {
            self.estimate_run_times(now);
            self.advance_baseline(now, &mut out);
            self.pass(now, &mut out);
        }
        self.sweep(now, &mut out);
        let decisions = self.collect(out);
        self.jobs.settle();
        decisions
    }

    fn take(&mut self, event: Event, now: Now, out: &mut Out) {
        match event {
            Event::Submit { spec, key } => self.submit(spec, key, now, out),
            Event::Stop { job, reason } => self.stop(job, reason, now, out),
            Event::Suspend { job, reason } => self.suspend_for_person(job, reason, now, out),
            Event::Hold { job, reason } => self.hold(job, reason, now, out),
            Event::Resume { job } => self.resume(self.main_role(job), now, out),
            Event::Requeue { job, reason, hold } => self.requeue(job, reason, hold, now, out),
            Event::Update { job, update } => self.update(job, *update, &mut None, now, out),
            Event::SetPriority { job, priority } => self.reorder(job, now, out, |j| j.priority = priority),
            Event::SetUserRank { job, rank } => self.set_user_rank(job, rank, now, out),
            Event::Cordon { node, cordon, reason } => self.cordon(node, cordon, reason, now, out),
            Event::RemoveNode { node } => self.remove_node(node, out),
            Event::Hello { node, info, inventory } => self.hello(node, info, &inventory, now, out),
            Event::Beat { node } => self.sign_of_life(node, now, out),
            Event::Gone { node } => {
                self.gone(node, now);
            }
            Event::Rank { node, report, .. } => {
                self.sign_of_life(node, now, out);
                self.report(node, &report, false, now, out);
            }
            Event::Progress { job, epoch, step, saved } => self.progress(job, epoch, step, saved, now, out),
            Event::Observed { job, epoch, observation } => self.observed(job, epoch, observation, now, out),
            Event::Health { node, fault, critical, evidence } => {
                self.health(node, fault, critical, &evidence, now, out);
            }
            Event::Checked { node, check, failed } => self.checked(node, check, failed, now, out),
            Event::Validated { node, still } => self.validated(node, &still, now, out),
            Event::Remembered { last } => self.skip_numbers(last, out),
            Event::Fenced { node, by } => self.fenced(node, &by, now, out),
            Event::AttemptFenced { job, epoch, is_enforced } => {
                self.attempt_fenced(job, epoch, is_enforced, now, out)
            }
            Event::Maintain(window) => self.maintain(window, now, out),
            Event::CancelMaintenance { id } => self.cancel_maintenance(id, out),
            Event::Close { reason, requeue } => self.close(&reason, requeue, now, out),
            Event::Configure(policy) => self.configure(*policy, now, out),
            Event::Each(events) => {
                let (mut answer, mut checked) = (None, None);
                for event in events {
                    if let Event::Update { job, update } = event {
                        self.update(job, *update, &mut checked, now, out);
                    } else {
                        checked = None;
                        self.take(event, now, out);
                    }
                    let accepted = !matches!(answer, None | Some(Answer::Refused(_)));
                    answer = answer.filter(|_| accepted).or(out.answer.take());
                }
                out.answer = answer;
            }
            Event::Tick => {}
        }
    }

    /// Somebody may have set the wall clock. What is still measured by it moves along, so that
    /// nobody waits longer, runs shorter or pays more for that.
    fn follow_clock(&mut self, now: Now) {
        let clocks = *self.clocks.get_or_insert(now);
        let passed = crate::time::millis(now.mono.since(clocks.mono));
        let expected = clocks.unix_ms.saturating_add(passed);
        if now.unix_ms.abs_diff(expected) <= CLOCKS_AGREE_MS {
            return;
        }
        reached!(self, "set clocks");
        self.clocks = Some(now);
        let moved = |at: u64| match at {
            0 => 0,
            _ if now.unix_ms > expected => at.saturating_add(now.unix_ms - expected),
            _ => at.saturating_sub(expected - now.unix_ms).max(1),
        };
        for job in self.jobs.values_mut().filter(|j| !j.state.is_final()) {
            job.waiting_unix_ms = moved(job.waiting_unix_ms);
            job.suspended_unix_ms.iter_mut().chain(job.avoid.values_mut()).for_each(|at| *at = moved(*at));
            if let Some(attempt) = job.attempts.last_mut().filter(|a| a.stage != Stage::Ended) {
                attempt.started_unix_ms = moved(attempt.started_unix_ms);
                attempt.running_unix_ms = moved(attempt.running_unix_ms);
                attempt.seats.iter_mut().for_each(|s| s.returned_unix_ms = moved(s.returned_unix_ms));
            }
        }
        for window in self.windows.keys() {
            self.timers.set(now.mono, Timer::Maintenance(*window));
        }
    }

    fn collect(&mut self, out: Out) -> Vec<Decision> {
        let mut decisions = Vec::new();
        for id in &out.dirty_nodes {
            decisions.extend(
                self.nodes.get(id).map(|n| Decision::Persist(Record::Node(Box::new(n.record.clone())))),
            );
        }
        for id in &out.dirty_jobs {
            self.unsaved.remove(id);
            decisions.extend(self.jobs.get(id).map(|j| Decision::Persist(Record::Job(Box::new(j.clone())))));
        }
        decisions.extend(out.records.into_iter().map(Decision::Persist));
        if out.removed.iter().any(|id| *id > self.numbered) {
            self.numbered = JobId(self.next_job - 1);
            decisions.push(Decision::Persist(Record::Numbered(self.numbered)));
        }
        decisions.extend(out.removed.into_iter().map(|id| Decision::Persist(Record::RemoveJob(id))));
        decisions.extend(out.notes.into_iter().map(|(job, epoch, text)| Decision::Note { job, epoch, text }));
        let orders = out.orders.into_iter().map(|(node, order)| Decision::Order { node, order });
        if planted!(self, OrderBeforePersist) {
            let persists = std::mem::replace(&mut decisions, orders.collect());
            decisions.extend(persists);
        } else {
            decisions.extend(orders);
        }
        decisions.extend(out.answer.map(Decision::Answer));
        decisions
    }

    /// What happens by time alone.
    fn expire(&mut self, now: Now, out: &mut Out) {
        while let Some((at, timer)) = self.timers.pop(now.mono) {
            match timer {
                Timer::Silence(node) => {
                    if self.nodes.get(&node).is_some_and(|n| n.look_at == at) {
                        self.silence(node, now, out);
                    }
                }
                Timer::Start(job, epoch) => self.start_timeout(job, epoch, now, out),
                Timer::Delay(job) | Timer::Memory(job) => self.enqueue(job, now, out),
                Timer::Overdue(job) => self.overdue(job, now),
                Timer::Due(job) => self.due(job, now, out),
                Timer::Pace => {}
                Timer::Limit(job, epoch) => self.time_limit(job, epoch, now, out),
                Timer::Progress(job, epoch) => self.progress_timeout(job, epoch, now, out),
                Timer::Demotion(job, epoch) => self.demote(job, epoch, now, out),
                Timer::Suspend(job, epoch) => self.suspend_timeout(job, epoch, now, out),
                Timer::Claim(job) => self.claim_over(job, now),
                Timer::Quantum(job, epoch) => self.quantum_over(job, epoch, now),
                Timer::Grow(job, epoch) => self.may_grow_now(job, epoch),
                Timer::Gather(job) => {
                    if let Some(group) = self.jobs.get(&job).map(|job| job.spec.group.clone()) {
                        self.wake(&group, false);
                    }
                }
                Timer::Budgets => self.check_budgets(at, now, out),
                Timer::Maintenance(id) => self.window_timer(id, now, out),
            }
        }
    }
}
