//! How many nodes an elastic job gets, and when it goes on with more.
//!
//! An elastic job waits for its smallest number of nodes and no more, by the rules that hold for everybody. Once
//! it can have these, it also takes what else is idle: not what is kept for others, what must stand by, or what
//! others of at least its priority could start on now; with other elastic jobs it shares. An attempt keeps its nodes. A new one
//! has as many as there are then, so after a fault or after giving way a job goes on with what is left.
//!
//! The nodes of a job that ends come free one by one. While one does, an elastic job waits for [`GATHERS`] at most, and
//! its group with it, or else it would start on the first of them.
//!
//! To have more nodes it must stop and start again. That is asked of it
//!
//! * if nobody waits for nodes, and it can be suspended;
//! * not before its quantum is over ([`Policy::quantum_costs`](crate::Policy::quantum_costs)), and never so often that nobody else could ask
//!   it to give way any more ([`Policy::suspensions_per_hour`](crate::Policy::suspensions_per_hour));
//! * once the nodes that it would gain have been idle for as long as pays for the pause: the time that it takes on the
//!   nodes that the job has. Had it been asked earlier, and somebody else had come for them, that would
//!   have been loss without gain. A job that ends before that much is won is left alone.

use crate::capacity::{Kept, Reach};
use crate::event::Now;
use crate::fit::Span;
use crate::job::{Attempt, Job, RankSlot, RankState, Stage};
use crate::machine::{Core, Out, planted, reached};
use crate::pack::Idle;
use crate::quota::{Held, Owner};
use crate::suspend::HOUR_MS;
use crate::timers::Timer;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Longest time for which a job that could start waits for the rest of the nodes that are just coming free.
const GATHERS: Duration = Duration::from_secs(2);

impl Core {
    /// Whether a job that could start with so many nodes waits a moment for more.
    pub(crate) fn gathers(&mut self, id: JobId, nodes: usize, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|job| nodes < job.spec.largest() as usize) else {
            return false;
        };
        let of_group = |id: &JobId| self.jobs.get(id).filter(|other| other.spec.group == job.spec.group);
        let comes_apart = |a: &Attempt| a.tally.seats > 0 && (a.tally.seats as usize) < a.seats.len();
        let until = self.gathering.get(&id).copied().unwrap_or(now.mono.after(GATHERS));
        let waits = now.mono < until
            && self.active.iter().filter_map(of_group).filter_map(Job::attempt).any(comes_apart);
        if waits && self.gathering.insert(id, until).is_none() {
            reached!(self, "elastic jobs that gathered nodes");
            self.timers.set(until, Timer::Gather(id));
        }
        waits
    }

    /// How many of these idle nodes an elastic job takes that fits on them, and leaves only those that it may take
    /// beyond its smallest number. `spare`: how many need not stand by.
    pub(crate) fn elastic_size(
        &self,
        job: &Job,
        places: &mut Idle<'_>,
        spare: usize,
        span: Span,
        filling: bool,
        most: usize,
    ) -> usize {
        let least = job.spec.nodes as usize;
        let unbounded = planted!(self, ElasticUnbounded) && most == job.spec.largest() as usize;
        // Whoever fills gives all of them back on demand.
        let kept = |n: &NodeId| {
            let node = self.nodes.get(n);
            let whose = node.into_iter().flat_map(|n| [n.held_for, n.claimed_by]).flatten();
            !filling && whose.into_iter().any(|other| other != job.id)
        };
        let mut open = places.clone();
        open.values_mut().for_each(|nodes| nodes.retain(|n| !kept(n)));
        open.retain(|_, nodes| !nodes.is_empty());
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        for (site, nodes) in &open {
            *zones.entry(site.zone.as_str()).or_default() += nodes.len();
        }
        let room = match span {
            Span::OneZone => zones.values().max().copied().unwrap_or(0),
            Span::Crossing => zones.values().sum(),
        };
        let more = room.min(spare).saturating_sub(least);
        let (wanted, sharers) = if more == 0 { (0, 0) } else { self.wanted_by_others(job, more) };
        let more = more.saturating_sub(wanted).div_ceil(1 + sharers);
        let more = if unbounded { more } else { more.min(most - least) };
        if more > 0 {
            *places = open;
        }
        least + more
    }

    /// Nodes that others could start on now who wait with at least the job's priority, and how many of these are
    /// elastic themselves. The heads have theirs kept for them.
    fn wanted_by_others(&self, job: &Job, idle: usize) -> (usize, usize) {
        let group = job.spec.group.as_str();
        let node = self.capacity.in_service(group).map(|(full, _)| *full).max().unwrap_or_default();
        let own = self.queue.class_of(job.id);
        let (mut milli, mut sharers) = (0_u64, 0);
        for (class, first, jobs) in self.queue.classes_of(group) {
            let jobs = jobs - usize::from(own == Some(class));
            let Some(other) = self.jobs.get(&first).filter(|_| jobs > 0) else { continue };
            let fits = other.spec.nodes as usize <= idle && other.priority >= job.priority;
            if !fits || self.heads.get(group) == Some(&first) || self.own_limits(other, false).is_err() {
                continue;
            }
            let running = other.array.and_then(|(first, _)| self.arrays.get(&first)).copied().unwrap_or(0);
            let jobs = match other.spec.array_parallel {
                0 => jobs,
                most => jobs.min(most.saturating_sub(running) as usize),
            };
            let each = match other.spec.whole() {
                true => 1_000 * u64::from(other.spec.nodes),
                false => other.spec.request().milli_of(&node),
            };
            milli = milli.saturating_add(each.saturating_mul(jobs as u64));
            sharers += if other.spec.is_elastic() { jobs } else { 0 };
            if milli >= 1_000 * idle as u64 {
                return (idle, sharers);
            }
        }
        (usize::try_from(milli.div_ceil(1_000)).unwrap_or(idle), sharers)
    }

    /// An attempt of an elastic job may go on with more nodes one day.
    pub(crate) fn watch_growth(&mut self, id: JobId) {
        if self.jobs.get(&id).is_some_and(may_grow) {
            self.growing.insert(id, None);
        }
    }

    /// Asks an elastic job of the group to go on with more nodes, if it is time for that.
    pub(crate) fn grow(&mut self, group: &str, now: Now, out: &mut Out) {
        let of_group = |id: &JobId| self.jobs.get(id).filter(|job| job.spec.group == group);
        let jobs: Vec<&Job> = self.growing.keys().filter_map(of_group).collect();
        let is_at = |job: &Job, stages: &[Stage]| job.attempt().is_some_and(|a| stages.contains(&a.stage));
        // What one of them leaves is for itself: the others look when it has started again.
        let moves = jobs.iter().any(|job| is_at(job, &[Stage::Suspending, Stage::Ending]));
        let waits = self.heads.contains_key(group);
        let looks = jobs.into_iter().map(|job| {
            let idle = !waits && is_at(job, &[Stage::Running]);
            (job.id, if idle { self.could_have(job, now) } else { 0 })
        });
        for (id, nodes) in looks.collect::<Vec<_>>() {
            let Some(job) = self.jobs.get(&id) else { continue };
            let Some(since) = self.growing.get_mut(&id) else { continue };
            if nodes <= job.nodes() as usize {
                *since = None;
                continue;
            }
            let since = *since.get_or_insert(now.mono);
            let Some(at) = self.grows_at(job, nodes, since, now).filter(|_| !moves) else { continue };
            if at > now.mono {
                self.timers.set(at, Timer::Grow(id, job.epoch()));
                continue;
            }
            reached!(self, "growths");
            let reason = format!("it can grow from {} to {nodes} nodes", job.nodes());
            return self.suspend(id, reason, false, now, out);
        }
    }

    /// Whether and when a running job goes on with more nodes, for people.
    pub(crate) fn explain_growth(&self, job: &Job, now: Now) -> Option<String> {
        let since = (*self.growing.get(&job.id)?)?;
        let nodes = Some(self.could_have(job, now)).filter(|nodes| *nodes > job.nodes() as usize)?;
        let at = self.grows_at(job, nodes, since, now)?;
        let left = at.since(now.mono).as_secs();
        Some(format!("more nodes are idle: if they stay idle, it restarts on {nodes} nodes in {left} s"))
    }

    /// A job may have waited for long enough to have more nodes.
    pub(crate) fn may_grow_now(&mut self, id: JobId, epoch: AttemptEpoch) {
        let job = self.jobs.get(&id).filter(|job| job.epoch() == epoch && self.growing.contains_key(&id));
        if let Some(group) = job.map(|job| job.spec.group.clone()) {
            self.wake(&group, false);
        }
    }

    /// Nodes that an attempt would have if it started now: of its own and of those that nobody has or waits for.
    fn could_have(&self, job: &Job, now: Now) -> usize {
        let (Some(attempt), Ok((avoid, span))) = (job.attempt(), self.span(job, now)) else { return 0 };
        let (group, each) = (job.spec.group.as_str(), job.spec.request());
        let reach = Reach { kept: Kept::Open, suspending: false };
        let mut places = self.capacity.idle_places(group, &each, reach, &avoid);
        let own: Vec<NodeId> =
            attempt.seats_held().map(|seat| seat.node).filter(|n| !avoid.contains(n)).collect();
        let all: Vec<NodeId> = own.iter().chain(places.values().flatten()).copied().collect();
        for node in own {
            if let Some(standing) = self.capacity.standing(node) {
                places.entry(&standing.site).or_default().push(node);
            }
        }
        let spare = all.len().saturating_sub(self.policy.standbys(group) as usize);
        // Beyond its quota it may have any number, as long as it gives way on demand.
        let lent = self.lends(attempt.opportunistic.is_some()) && self.own_limits(job, false).is_err();
        let most = if lent { all.len() } else { self.within_quota(job, all.iter()) };
        let most = most.min(job.spec.largest() as usize);
        if most <= job.nodes() as usize {
            return 0;
        }
        self.elastic_size(job, &mut places, spare, span, false, most)
    }

    /// When a running attempt is asked to go on with so many nodes, which it could have `since` then; `None`: never.
    fn grows_at(&self, job: &Job, nodes: usize, since: Nanos, now: Now) -> Option<Nanos> {
        let attempt = job.attempt().filter(|attempt| self.can_suspend(job, attempt))?;
        let ms = Duration::from_millis;
        let has = attempt.seats.len();
        let pause = self.suspend_cost_ms(job.suspend_cost_ms).saturating_mul(has as u64);
        let pays = ms(pause.div_ceil(nodes.saturating_sub(has).max(1) as u64));
        let quantum = attempt.running_since.after(self.quantum(job.suspend_cost_ms));
        // One time in an hour is left for those who need its nodes, if there are several.
        let often = match self.policy.suspensions_per_hour as usize {
            0 => return None,
            1 => 1,
            most => most - 1,
        };
        let first = job.suspended_unix_ms.iter().rev().nth(often - 1);
        let left = first.map_or(0, |at| at.saturating_add(HOUR_MS).saturating_sub(now.unix_ms));
        let at = quantum.max(since.after(pays)).max(now.mono.after(ms(left)));
        let ends = now.mono.after(ms(job.spec.time_limit_ms.saturating_sub(job.ran(now.mono))));
        (job.spec.time_limit_ms == 0 || at.after(pays) < ends).then_some(at)
    }

    /// An elastic job that has lost a node may have it again when that is back, but not a third time: whoever is silent
    /// now and then would cost it the wait for proof each time. Other jobs do without such a node from the start.
    pub(crate) fn forgive(&mut self, node: NodeId, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.spec.is_elastic()) else { return };
        let lost =
            |rank: &RankSlot| rank.node == node && matches!(rank.state, RankState::Lost | RankState::Fenced);
        if job.attempts.iter().filter(|a| a.ranks.iter().any(lost)).count() < 2 {
            job.avoid.remove(&node);
        }
    }

    /// How many of these nodes, from the first on, the job may hold by its owner's quota.
    pub(crate) fn within_quota<'a>(&self, job: &Job, nodes: impl Iterator<Item = &'a NodeId>) -> usize {
        let (owner, has) = (Owner::of(job), job.entitled_held());
        let mut held = Held::default();
        let allowed = nodes.take_while(|node| {
            held = held.plus(self.held_on(job, std::iter::once(*node)));
            self.quota_allows(job.id, &owner, held.minus(has))
        });
        allowed.count()
    }
}

/// Whether a job has an attempt that could go on with more nodes.
pub(crate) fn may_grow(job: &Job) -> bool {
    // Where a rank is done, the others will be soon.
    let whole = |a: &Attempt| a.tally.seats > 0 && a.tally.seats as usize == a.seats.len();
    let fewer = |a: &Attempt| whole(a) && a.seats.len() < job.spec.largest() as usize;
    job.spec.suspendable && job.spec.is_elastic() && job.attempt().is_some_and(fewer)
}
