//! Sizing and growth of elastic jobs.
//!
//! An elastic job queues for its minimum node count, under the same rules as other jobs. Once that is
//! available, it also takes other idle nodes, except reserved nodes, standbys, and nodes that jobs of at
//! least its priority could start on now. Elastic jobs share the idle nodes. An attempt never changes
//! its size. Each new attempt is sized again, so after a failure or preemption the job resumes on the
//! remaining nodes.
//!
//! A finishing job releases its nodes one by one. Meanwhile an elastic job and its group wait for up to
//! [`GATHER_TIMEOUT`], or else the job would start on the first node alone.
//!
//! To grow, a job must be suspended and restarted. That happens only when all of these hold:
//!
//! * No job is waiting for nodes, and the job is suspendable.
//! * Its quantum is over ([`Policy::quantum_costs`](crate::Policy::quantum_costs)), and it keeps a
//!   suspension for preemption ([`Policy::suspensions_per_hour`](crate::Policy::suspensions_per_hour)).
//! * The additional nodes have been idle for as much node time as the restart costs. An earlier restart
//!   would be a pure loss if another job then claimed the nodes.
//! * The job's time limit leaves enough time to recover that cost.

use crate::capacity::{Idle, Kept};
use crate::fit::Span;
use crate::job::{Attempt, Job, Stage};
use crate::quota::{Held, Owner};
use crate::state::{Core, Out, planted, reached};
use crate::time::{HOUR_MS, Now};
use crate::timers::Timer;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum time that a startable job waits for nodes that are being released.
const GATHER_TIMEOUT: Duration = Duration::from_secs(2);

impl Core {
    /// Whether a job that could start on `nodes` nodes should briefly wait for more.
    pub(crate) fn gathers(&mut self, id: JobId, nodes: usize, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|job| nodes < job.spec.largest() as usize) else {
            return false;
        };
        let of_group = |id: &JobId| self.jobs.get(id).filter(|other| other.spec.group == job.spec.group);
        let is_releasing = |a: &Attempt| a.tally.seats > 0 && (a.tally.seats as usize) < a.seats.len();
        let until = self.gathering.get(&id).copied().unwrap_or(now.mono.after(GATHER_TIMEOUT));
        let waits = now.mono < until
            && self.active.iter().filter_map(of_group).filter_map(Job::attempt).any(is_releasing);
        if waits && self.gathering.insert(id, until).is_none() {
            reached!(self, "elastic jobs that gathered nodes");
            self.timers.set(until, Timer::Gather(id));
        }
        waits
    }

    /// The number of idle nodes that an elastic job takes. If that exceeds its minimum, `places` is
    /// reduced to the nodes that it may use. `spare` is the number of idle nodes beyond the
    /// standbys.
    pub(crate) fn elastic_size(
        &self,
        job: &Job,
        places: &mut Idle<'_>,
        spare: usize,
        span: Span,
        filling: bool,
        max_nodes: usize,
    ) -> usize {
        let min_nodes = job.spec.nodes as usize;
        let unbounded = planted!(self, ElasticUnbounded) && max_nodes == job.spec.largest() as usize;
        // A backfilled job may use reserved nodes, because it can be preempted at any time.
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
        let available = match span {
            Span::OneZone => zones.values().max().copied().unwrap_or(0),
            Span::Crossing => zones.values().sum(),
        };
        let more = available.min(spare).saturating_sub(min_nodes);
        let (wanted, sharers) = if more == 0 { (0, 0) } else { self.wanted_by_others(job, more) };
        let more = more.saturating_sub(wanted).div_ceil(1 + sharers);
        let more = if unbounded { more } else { more.min(max_nodes - min_nodes) };
        if more > 0 {
            *places = open;
        }
        min_nodes + more
    }

    /// The nodes that other queued jobs of at least this priority could start on now, and how many
    /// of those jobs are elastic. Head jobs are left out, because their nodes are already reserved.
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
                max_nodes => jobs.min(max_nodes.saturating_sub(running) as usize),
            };
            let each = match other.spec.whole() {
                true => 1_000 * u64::from(other.spec.nodes),
                false => other.spec.request().milli_of(&node) * u64::from(other.spec.nodes),
            };
            milli = milli.saturating_add(each.saturating_mul(jobs as u64));
            sharers += if other.spec.is_elastic() { jobs } else { 0 };
            if milli >= 1_000 * idle as u64 {
                return (idle, sharers);
            }
        }
        (usize::try_from(milli.div_ceil(1_000)).unwrap_or(idle), sharers)
    }

    /// Tracks an elastic job's attempt as a candidate for growth.
    pub(crate) fn watch_growth(&mut self, id: JobId) {
        if self.jobs.get(&id).is_some_and(may_grow) {
            self.growing.insert(id, None);
        }
    }

    /// Suspends one elastic job of the group to restart it on more nodes, if that is due.
    pub(crate) fn grow(&mut self, group: &str, now: Now, out: &mut Out) {
        let of_group = |id: &JobId| self.jobs.get(id).filter(|job| job.spec.group == group);
        let jobs: Vec<&Job> = self.growing.keys().filter_map(of_group).collect();
        let is_at = |job: &Job, stages: &[Stage]| job.attempt().is_some_and(|a| stages.contains(&a.stage));
        // The nodes that a resizing job releases are meant for that job, so the others wait until
        // it has restarted.
        let is_resizing = jobs.iter().any(|job| is_at(job, &[Stage::Suspending, Stage::Ending]));
        let waits = self.heads.contains_key(group);
        let sizes = jobs.into_iter().map(|job| {
            let idle = !waits && is_at(job, &[Stage::Running]);
            (job.id, if idle { self.attainable_nodes(job, now) } else { 0 })
        });
        for (id, nodes) in sizes.collect::<Vec<_>>() {
            let Some(job) = self.jobs.get(&id) else { continue };
            let Some(since) = self.growing.get_mut(&id) else { continue };
            if nodes <= job.nodes() as usize {
                *since = None;
                continue;
            }
            let since = *since.get_or_insert(now.mono);
            let Some(at) = self.grows_at(job, nodes, since, now).filter(|_| !is_resizing) else { continue };
            if at > now.mono {
                self.timers.set(at, Timer::Grow(id, job.epoch()));
                continue;
            }
            reached!(self, "growths");
            let reason = format!("it can grow from {} to {nodes} nodes", job.nodes());
            return self.suspend(id, reason, false, now, out);
        }
    }

    /// Explains to the user whether and when a running job grows.
    pub(crate) fn explain_growth(&self, job: &Job, now: Now) -> Option<String> {
        let since = (*self.growing.get(&job.id)?)?;
        let nodes = Some(self.attainable_nodes(job, now)).filter(|nodes| *nodes > job.nodes() as usize)?;
        let at = self.grows_at(job, nodes, since, now)?;
        let left = at.since(now.mono).as_secs();
        Some(format!("more nodes are idle: if they stay idle, it restarts on {nodes} nodes in {left} s"))
    }

    /// Handles the timer for a job's growth.
    pub(crate) fn may_grow_now(&mut self, id: JobId, epoch: AttemptEpoch) {
        let job = self.jobs.get(&id).filter(|job| job.epoch() == epoch && self.growing.contains_key(&id));
        if let Some(group) = job.map(|job| job.spec.group.clone()) {
            self.wake(&group, false);
        }
    }

    /// The number of nodes that a new attempt would get: the job's own, plus idle unreserved nodes.
    fn attainable_nodes(&self, job: &Job, now: Now) -> usize {
        let spans = self.spans(job, now).into_iter();
        spans.map(|(avoid, span)| self.attainable_within(job, &avoid, span)).max().unwrap_or(0)
    }

    fn attainable_within(&self, job: &Job, avoid: &BTreeSet<NodeId>, span: Span) -> usize {
        let Some(attempt) = job.attempt() else { return 0 };
        let (group, each) = (job.spec.group.as_str(), job.spec.request());
        let reach = Kept::Open;
        let own: Vec<NodeId> =
            attempt.seats_held().map(|seat| seat.node).filter(|n| !avoid.contains(n)).collect();
        // A node that it shares may have room for a second seat, but gives it only one.
        let mut places =
            self.capacity.places(&job.spec, &each, reach, &avoid.iter().chain(&own).copied().collect());
        let all: Vec<NodeId> = own.iter().chain(places.values().flatten()).copied().collect();
        for node in own {
            if let Some(standing) = self.capacity.standing(node) {
                places.entry(&standing.site).or_default().push(node);
            }
        }
        let spare = all.len().saturating_sub(self.policy.standbys(group) as usize);
        // A job may exceed its quota by any amount while it can be preempted at any time.
        let lent = self.lends(attempt.opportunistic.is_some()) && self.own_limits(job, false).is_err();
        let max_nodes = if lent { all.len() } else { self.within_quota(job, all.iter()) };
        let max_nodes = max_nodes.min(job.spec.largest() as usize);
        if max_nodes <= job.nodes() as usize {
            return 0;
        }
        self.elastic_size(job, &mut places, spare, span, false, max_nodes)
    }

    /// When to restart a running attempt on `nodes` nodes, which have been available `since` then.
    /// `None` means never.
    fn grows_at(&self, job: &Job, nodes: usize, since: Nanos, now: Now) -> Option<Nanos> {
        let attempt = job.attempt().filter(|_| job.spec.suspendable)?;
        let ms = Duration::from_millis;
        let has = attempt.seats.len();
        let pause = self.suspend_cost_ms(job.suspend_cost_ms).saturating_mul(has as u64);
        let break_even = ms(pause.div_ceil(nodes.saturating_sub(has).max(1) as u64));
        let quantum = attempt.running_since.after(self.quantum(job.suspend_cost_ms));
        // If the policy allows several suspensions per hour, leave one for preemption.
        let max_per_hour = match self.policy.suspensions_per_hour as usize {
            0 => return None,
            1 => 1,
            max_nodes => max_nodes - 1,
        };
        let first = job.suspended_unix_ms.iter().rev().nth(max_per_hour - 1);
        let left = first.map_or(0, |at| at.saturating_add(HOUR_MS).saturating_sub(now.unix_ms));
        let at = quantum.max(since.after(break_even)).max(now.mono.after(ms(left)));
        let ends = now.mono.after(ms(job.time_limit_ms().saturating_sub(job.ran(now.mono))));
        (job.spec.time_limit_ms == 0 || at.after(break_even) < ends).then_some(at)
    }

    /// How many of `nodes`, counted from the first, fit in the quota of the job's owner.
    pub(crate) fn within_quota<'a>(&self, job: &Job, nodes: impl Iterator<Item = &'a NodeId>) -> usize {
        let (owner, has) = (Owner::of(job), job.entitled_held(&self.policy));
        let mut held = Held::default();
        let allowed = nodes.take_while(|node| {
            held = held.plus(self.held_on(job, std::iter::once(*node)));
            self.quota_allows(job.id, &owner, held.minus(has))
        });
        allowed.count()
    }
}

/// Whether the job's current attempt could restart on more nodes.
pub(crate) fn may_grow(job: &Job) -> bool {
    // If one node has been released, the attempt is about to end.
    let whole = |a: &Attempt| a.tally.seats > 0 && a.tally.seats as usize == a.seats.len();
    let fewer = |a: &Attempt| whole(a) && a.seats.len() < job.spec.largest() as usize;
    job.spec.suspendable
        && job.spec.is_elastic()
        && job.spec.role.is_none()
        && job.attempt().is_some_and(fewer)
}
