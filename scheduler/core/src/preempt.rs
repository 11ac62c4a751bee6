//! Who must give way to whom.
//!
//! Rules name whom a waiting job may displace; guards hold whatever the rules say:
//!
//! * only what can be suspended;
//! * never a job of `exempt_priority` or more, unless it runs opportunistically;
//! * nobody before its quantum (opportunistic attempts excepted), and nobody more often than
//!   `suspensions_per_hour`;
//! * never for a job that crashed `crash_loop` times in a row: its next crash would have cost
//!   others their work for nothing;
//! * never for a job that the same user has ranked behind it, whose turn it would take at once;
//! * never if the waiting job would not fit afterwards (`reserve.rs` sees to that).

use crate::baseline::{self, Bounds};
use crate::job::{Job, Stage};
use crate::jobs::Holder;
use crate::order::{self, Urgency};
use crate::policy::Backfill;
use crate::rules::Displace;
use crate::run_times::Slices;
use crate::state::{Core, planted};
use crate::time::{Now, millis};
use firefly_types::JobId;
use std::time::Duration;

/// The two sides of a displacement, as far as rules look at them.
pub(crate) struct Sides<'a> {
    pub(crate) waiting: &'a Job,
    pub(crate) running: &'a Holder,
    /// Time slices that both have used up.
    pub(crate) slices: (u32, u32),
    /// The urgency of the waiting job and of the running job.
    pub(crate) urgency: (Urgency, Urgency),
}

impl Displace {
    /// Whether the rule lets the waiting job displace the running one.
    pub(crate) fn allows(self, s: &Sides<'_>) -> bool {
        match self {
            Displace::Opportunistic => s.running.opportunistic,
            Displace::LowerPriority => s.running.priority < s.waiting.priority,
            Displace::Overdue => s.waiting.overdue_since.is_some() && !s.running.overdue,
            Displace::Due | Displace::TimeSlice if s.running.priority > s.waiting.priority => false,
            Displace::Due => match s.urgency {
                (Urgency::Late(_), running) => s.urgency.0 < running,
                (_, Urgency::Late(_)) => false,
                _ => s.waiting.due_since.is_some(),
            },
            Displace::TimeSlice => match s.urgency {
                (Urgency::Young, Urgency::Young) | (Urgency::Patient, Urgency::Patient) => {
                    s.slices.0 < s.slices.1
                }
                (waiting, _) => waiting == Urgency::Young,
            },
        }
    }
}

/// Who wants others to give way.
struct Asks<'a> {
    job: &'a Job,
    /// It is behind the head.
    behind: bool,
    /// The first time slices in its group, and how many it has used up.
    slices: Slices,
    used: u32,
    urgency: Urgency,
    /// After how much waiting jobs of each size are late; `None` where the order does not ask.
    bounds: Option<Bounds>,
}

/// What stands between a waiting job and the nodes that an active one holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Grip {
    /// It is leaving already.
    Leaving,
    /// It may be displaced now.
    Loose,
    /// It stays for now.
    Firm,
}

/// An active job as an obstacle.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Occupant {
    pub(crate) grip: Grip,
    /// The cost by node that the waiting job gains.
    pub(crate) price: u64,
    /// Node-milliseconds lost by displacing it; for firm ones, a guess at how long they stay.
    pub(crate) cost: u64,
    pub(crate) job: JobId,
}

impl Core {
    /// Every active job of the waiting one's group, the cheapest to displace first. `behind`: the waiting one
    /// is behind the head, for which alone others may have to leave because they fill; those who stay are left out.
    pub(crate) fn occupants(&self, waiting: JobId, behind: bool, now: Now) -> Vec<Occupant> {
        let Some(job) = self.jobs.get(&waiting) else { return Vec::new() };
        let wanted = u64::from(job.spec.nodes.max(1));
        let asks = self.asks(job, behind);
        let mut all = Vec::new();
        for holder in self.jobs.holders(&job.spec.group) {
            let grip = self.grip(&asks, holder, now);
            if behind && grip == Grip::Firm {
                continue;
            }
            let cost = match grip {
                Grip::Leaving => 0,
                Grip::Loose => {
                    let main = self.main_holder(holder).map_or(0, |main| self.lost_work(&main, now));
                    self.lost_work(holder, now).saturating_add(main)
                }
                Grip::Firm => stays(holder, self.policy.backfill, now),
            };
            let price = if grip == Grip::Loose { price(cost, holder.milli, wanted) } else { cost };
            all.push(Occupant { grip, price, cost, job: holder.job });
        }
        all.sort_unstable();
        all
    }

    /// Nodes on which somebody is leaving, or would have to for this job; shared ones count for each.
    pub(crate) fn displaceable(&self, waiting: &Job, now: Now) -> usize {
        let asks = self.asks(waiting, false);
        let holders = self.jobs.holders(&waiting.spec.group);
        holders.filter(|h| self.grip(&asks, h, now) != Grip::Firm).map(|h| h.seats as usize).sum()
    }

    fn asks<'a>(&self, job: &'a Job, behind: bool) -> Asks<'a> {
        let slices = self.time_slices(&job.spec.group);
        let used = order::slices(slices.of(job), job.nodes(), job.had_ms());
        let bounds = self.bounds(&job.spec.group);
        let urgency = bounds
            .map_or(Urgency::Patient, |_| Urgency::of(baseline::size(&job.spec), used, || job.steps_late));
        Asks { job, behind, slices, used, urgency, bounds }
    }

    /// The main role of a side role that has a live attempt.
    fn main_holder(&self, role: &Holder) -> Option<Holder> {
        let main = (role.main_role != role.job && role.stage != Stage::Ended).then_some(role.main_role)?;
        self.jobs.get(&main).and_then(|main| Some(Holder::of(main, main.attempt()?)))
    }

    fn grip(&self, asks: &Asks<'_>, running: &Holder, now: Now) -> Grip {
        if let Some(main) = self.main_holder(running) {
            return self.grip(asks, &main, now);
        }
        if matches!(running.stage, Stage::Suspending | Stage::Ending) {
            return Grip::Leaving;
        }
        // Ended with seats: their nodes are silent, and only time or proof frees them.
        if running.stage == Stage::Ended || !running.suspendable {
            return Grip::Firm;
        }
        let (waiting, policy) = (asks.job, &self.policy);
        let ran = match running.stage {
            Stage::Running => now.mono.since(running.running_since),
            _ => Duration::ZERO,
        };
        let opportunistic = running.opportunistic && !asks.behind;
        let guarded = !opportunistic
            && (running.priority >= policy.exempt_priority
                || (ran < self.quantum(running.suspend_cost_ms) && !planted!(self, QuantumIgnored)));
        if guarded || waiting.unstable >= policy.crash_loop {
            return Grip::Firm;
        }
        let size = running.lateness.size.into();
        let used =
            order::slices(asks.slices.first(size, running.nodes), running.nodes, running.had(now.mono));
        let urgency = asks.bounds.as_ref().map_or(Urgency::Patient, |bounds| {
            Urgency::of(size, used, || running.lateness.steps_late(bounds))
        });
        let sides = Sides { waiting, running, slices: (asks.used, used), urgency: (asks.urgency, urgency) };
        let mut rules = policy.preemption.iter().filter(|r| **r != Displace::Opportunistic || !asks.behind);
        if !rules.any(|rule| rule.allows(&sides)) {
            return Grip::Firm;
        }
        // Last what needs a look at the job itself.
        let has_lower_rank =
            running.priority == waiting.priority && running.user_rank < waiting.spec.user_rank;
        if opportunistic || !(running.gave_way || has_lower_rank) {
            return Grip::Loose;
        }
        let Some(job) = self.jobs.get(&running.job) else { return Grip::Firm };
        let often = running.gave_way && job.suspended_lately(now) >= policy.suspensions_per_hour as usize;
        if often || (has_lower_rank && job.spec.user == waiting.spec.user) { Grip::Firm } else { Grip::Loose }
    }

    /// When `running` has given way to `waiting`, if only its quantum or its time slice is in the way.
    pub(crate) fn gives_way_in(&self, waiting: &Job, running: &Job, now: Now) -> Option<Duration> {
        let holder = Holder::of(running, running.attempt().filter(|a| a.stage == Stage::Running)?);
        let quantum =
            self.quantum(running.suspend_cost_ms).saturating_sub(now.mono.since(holder.running_since));
        let asks = self.asks(waiting, false);
        let ran = holder.had(now.mono);
        let slices = order::slice_ends(asks.slices.of(running), holder.nodes).filter(|end| *end > ran);
        let turns = slices.map(|end| quantum.max(Duration::from_millis(end - ran)));
        let mut ends = std::iter::once(quantum).chain(turns);
        let end = ends.find(|end| {
            let then = Now { mono: now.mono.after(*end), unix_ms: now.unix_ms + end.as_millis() as u64 };
            self.grip(&asks, &holder, then) == Grip::Loose
        })?;
        Some(end + self.suspend_grace(running))
    }

    /// Time that an attempt may run at least, if a suspension costs that much by measurement.
    pub(crate) fn quantum(&self, measured_ms: u64) -> Duration {
        let adaptive = self.suspend_cost_ms(measured_ms).saturating_mul(self.policy.quantum_costs.into());
        Duration::from_millis(adaptive.max(self.policy.quantum_ms))
    }

    /// What a suspension costs: as measured, or assumed.
    pub(crate) fn suspend_cost_ms(&self, measured_ms: u64) -> u64 {
        if measured_ms > 0 { measured_ms } else { self.policy.suspend_cost_ms }
    }

    /// Node-milliseconds that displacing the attempt loses: work since the last checkpoint, and
    /// the cost of coming back.
    fn lost_work(&self, holder: &Holder, now: Now) -> u64 {
        let unsaved = match holder.stage {
            Stage::Running => millis(now.mono.since(holder.saved_at)),
            _ => 0,
        };
        let each = unsaved.saturating_add(self.suspend_cost_ms(holder.suspend_cost_ms));
        each.saturating_mul(holder.milli) / 1_000
    }
}

/// What each node costs that is `wanted` and comes free by displacing a job, which holds so many thousandths
/// of nodes at this cost. An interruption costs its user something, however small the job is: it counts as
/// one node more, so that one gang rather than many small jobs gives way. Nodes beyond those that are wanted
/// are cost without gain.
fn price(cost: u64, milli: u64, wanted: u64) -> u64 {
    let milli = milli.max(1);
    let gain = milli.min(wanted * 1_000);
    let all = u128::from(cost) * u128::from(milli + 1_000) / u128::from(milli);
    u64::try_from(all * 1_000 / u128::from(gain)).unwrap_or(u64::MAX)
}

/// How long a job will stay: what is left of its limit, or as long again as it has run.
fn stays(holder: &Holder, backfill: Backfill, now: Now) -> u64 {
    match holder.time_limit_ms {
        // EASY backfill relies on limits alone, so a job without one ends after all others.
        0 if backfill == Backfill::Easy => u64::MAX - holder.ran(now.mono),
        0 => millis(now.mono.since(holder.running_since)),
        limit => limit.saturating_sub(holder.ran(now.mono)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Policy;
    use crate::spec::JobSpec;
    use crate::unit_tests::Bench;

    #[test]
    fn each_rule_by_itself() {
        let mut b = Bench::with(Policy::default(), &[1, 1]);
        let of = |user: &str, priority| JobSpec {
            user: user.into(),
            priority,
            ..crate::unit_tests::spec(1, 1, 0, 0)
        };
        let (one, two) = (b.submit_spec(of("a", 1)), b.submit_spec(of("b", 2)));
        let [low, high] = [one, two].map(|id| b.core.job(id).unwrap().clone());
        let held = |job: &Job| Holder::of(job, job.attempt().unwrap());
        let (holds_low, holds_high) = (held(&low), held(&high));
        let urgency = (Urgency::Young, Urgency::Young);
        let sides = |waiting, running, used| Sides { waiting, running, slices: (1, used), urgency };
        use Displace::{LowerPriority, Opportunistic, Overdue, TimeSlice};
        assert!(LowerPriority.allows(&sides(&high, &holds_low, 0)));
        assert!(!LowerPriority.allows(&sides(&low, &holds_high, 0)));
        assert!(!LowerPriority.allows(&sides(&low, &holds_low, 0)));
        assert!(!Opportunistic.allows(&sides(&high, &holds_low, 0)));
        let filler = Holder { opportunistic: true, ..holds_high };
        assert!(Opportunistic.allows(&sides(&low, &filler, 0)), "whatever the priorities");
        assert!(TimeSlice.allows(&sides(&high, &holds_low, 2)));
        assert!(!TimeSlice.allows(&sides(&high, &holds_low, 1)), "not whoever has had no more");
        assert!(!TimeSlice.allows(&sides(&low, &holds_high, 2)), "not a higher priority");
        assert!(!Overdue.allows(&sides(&high, &holds_low, 0)));
        let high = Job { overdue_since: Some(firefly_types::Nanos(1)), ..high.clone() };
        assert!(Overdue.allows(&sides(&high, &holds_low, 0)));
        let privileged = Holder { overdue: true, ..holds_low };
        assert!(!Overdue.allows(&sides(&high, &privileged, 0)), "its turn was owed to it");
    }

    #[test]
    fn one_gang_gives_way_rather_than_many_small_jobs() {
        // All lose a minute on each node.
        let of = |nodes: u64, wanted| price(nodes * 60_000, nodes * 1_000, wanted);
        assert!(of(16, 16) < of(4, 16) && of(4, 16) < of(1, 16));
        assert!(of(1, 16) < price(60_000 / 8, 125, 16), "a node full of small jobs is dearest");
        assert!(of(1, 1) < of(16, 1), "nor does a gang leave for one node");
    }
}
