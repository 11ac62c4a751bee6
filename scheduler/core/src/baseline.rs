//! The baseline schedule, which estimates each job's wait under EASY backfill.
//! The core simulates a second cluster with the same jobs and nodes. It schedules by priority and
//! age, without preemption. A job may pass the head of the queue if its time limit ends in time or
//! if it does not need the reserved nodes. Each job runs there for its actual run time, starting at
//! its simulated start.
//! This gives each job a baseline wait, and each job size a tail wait that few jobs exceed. A job
//! that cannot be suspended is due once it has waited longer than its baseline. A suspendable job
//! is late once its total wait reaches a fraction of the tail wait ([`crate::OrderBy::Due`]).
//! The baseline knows each job by its [`Job::seniority`], so it follows a user's own order.

use crate::job::Job;
use crate::spec::JobSpec;
use crate::time::millis;
use firefly_types::{JobId, Nanos};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of size classes: one GPU, part of a node, one node, under 8 nodes, under 64 nodes,
/// and larger.
pub(crate) const SIZES: usize = 6;
/// The first class with a whole node, and the first with at least 8 nodes.
pub(crate) const WHOLE_NODE: usize = 2;
pub(crate) const MANY_NODES: usize = 4;
/// The number of histogram buckets, with eight per doubling of the milliseconds.
pub(crate) const BUCKETS: usize = 8 * 40;
/// The number of waits after which older samples count half.
const HALF_LIFE_SAMPLES: u32 = 20_000;

/// Milliseconds by size class.
pub(crate) type Bounds = [u64; SIZES];

/// A job's resource demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Demand {
    /// The demand per node, in thousandths of an average node.
    pub(crate) milli: u64,
    pub(crate) nodes: u32,
    /// Whether the job needs whole nodes.
    pub(crate) whole: bool,
    /// The time limit, rounded up to keep the number of distinct values small. 0 means none.
    pub(crate) limit_ms: u64,
    pub(crate) size: usize,
}

/// The queue order: higher priority first, then age.
type QueueKey = (i64, JobId);

#[derive(Clone, Debug)]
struct Run {
    demand: Demand,
    nodes: Vec<usize>,
    since: Nanos,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    /// The real id of the job that has this seniority.
    job: JobId,
    demand: Demand,
    turn: QueueKey,
    since: Nanos,
    /// Whether the job has been at the head of the queue.
    was_head: bool,
}

/// A histogram of the waits of one size class.
#[derive(Clone, Debug)]
struct Histogram {
    buckets: Vec<u32>,
    all: u32,
}

/// A simulated node. Its capacity is in thousandths of an average node.
#[derive(Clone, Copy, Debug)]
struct Host {
    all: u64,
    free: u64,
    /// The latest time limit of the jobs placed on it since it was last idle.
    until: Nanos,
    /// Whether it is out of service.
    gone: bool,
}

/// The first job that does not fit, and its reserved nodes.
#[derive(Clone, Debug)]
struct Head {
    turn: QueueKey,
    /// Its start time according to the running jobs' time limits, if known.
    starts: Option<Nanos>,
    nodes: BTreeSet<usize>,
}

/// The simulation of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Baseline {
    hosts: Vec<Host>,
    /// The number of nodes by capacity.
    sizes: BTreeMap<u64, usize>,
    /// The idle nodes by capacity.
    idle: BTreeSet<(u64, usize)>,
    /// The partly used nodes by free capacity.
    shared: BTreeSet<(u64, usize)>,
    waiting: BTreeMap<JobId, Waiting>,
    queued: BTreeMap<Demand, BTreeSet<QueueKey>>,
    running: BTreeMap<JobId, Run>,
    ends: BTreeSet<(Nanos, JobId)>,
    /// The run times of jobs that have really finished but still wait in the simulation.
    over: BTreeMap<JobId, Duration>,
    histograms: Vec<Histogram>,
    /// The head of the queue as of the last full pass.
    head: Option<Head>,
    /// The jobs that have arrived since the last pass.
    arrivals: Vec<JobId>,
    /// Whether a full pass is needed.
    open: bool,
    /// Whether a job may end earlier than previously known.
    sooner: bool,
}

pub(crate) fn bucket(ms: u64) -> usize {
    if ms < 8 {
        return ms as usize;
    }
    let log = ms.ilog2();
    ((log as usize - 2) * 8 + ((ms >> (log - 3)) & 7) as usize).min(BUCKETS - 1)
}

/// The lower bound of a bucket.
pub(crate) fn floor(bucket: usize) -> u64 {
    match bucket {
        0..8 => bucket as u64,
        _ => (8 + (bucket as u64 & 7)) << (bucket / 8 - 1),
    }
}

impl Histogram {
    fn add(&mut self, ms: u64) {
        self.buckets[bucket(ms)] += 1;
        self.all += 1;
        if self.all >= 2 * HALF_LIFE_SAMPLES {
            self.buckets.iter_mut().for_each(|n| *n /= 2);
            self.all = self.buckets.iter().sum();
        }
    }

    /// The wait that `permille` thousandths of the samples exceed, rounded down.
    fn exceeded_by(&self, permille: u32) -> u64 {
        let may = u64::from(self.all) * u64::from(permille) / 1_000;
        let mut more = 0;
        for (i, n) in self.buckets.iter().enumerate().rev() {
            more += u64::from(*n);
            if more > may {
                return floor(i);
            }
        }
        0
    }
}

impl Demand {
    /// Rounds the time limit up to a quarter of its power of two.
    pub(crate) fn new(milli: u64, spec: &JobSpec) -> Self {
        let limit_ms = spec.time_limit_ms;
        let limit_ms = match limit_ms {
            0..1_000 => limit_ms,
            ms => {
                let step = 1 << (ms.ilog2() - 2);
                ms.div_ceil(step) * step
            }
        };
        Self { milli, nodes: spec.nodes.max(1), whole: spec.whole(), limit_ms, size: size(spec) }
    }
}

impl Baseline {
    /// Sets the number of nodes in service for each capacity.
    pub(crate) fn resize(&mut self, sizes: &BTreeMap<u64, usize>) {
        let have = std::mem::replace(&mut self.sizes, sizes.clone());
        for (all, n) in &have {
            let more = n.saturating_sub(sizes.get(all).copied().unwrap_or(0));
            if more == 0 {
                continue;
            }
            // Remove the least used nodes.
            let mut in_use: Vec<(u64, usize)> = self
                .hosts
                .iter()
                .enumerate()
                .filter(|(_, h)| !h.gone && h.all == *all)
                .map(|(i, h)| (h.all - h.free, i))
                .collect();
            if more < in_use.len() {
                in_use.select_nth_unstable(more);
            }
            for (_, i) in in_use.into_iter().take(more) {
                self.unlist(i);
                self.hosts[i].gone = true;
            }
        }
        for (all, n) in sizes {
            for _ in have.get(all).copied().unwrap_or(0)..*n {
                let restore = self.hosts.iter().position(|h| h.gone && h.all == *all);
                let i = restore.unwrap_or(self.hosts.len());
                match restore {
                    Some(i) => self.hosts[i].gone = false,
                    None => self.hosts.push(Host { all: *all, free: *all, until: Nanos(0), gone: false }),
                }
                self.list(i);
                self.open = true;
            }
        }
    }

    fn unlist(&mut self, i: usize) {
        let Host { all, free, gone, .. } = self.hosts[i];
        if gone || free == 0 {
            return;
        }
        if free == all {
            self.idle.remove(&(all, i))
        } else {
            self.shared.remove(&(free, i))
        };
    }

    fn list(&mut self, i: usize) {
        let Host { all, free, gone, .. } = self.hosts[i];
        if gone || free == 0 {
            return;
        }
        if free == all {
            self.idle.insert((all, i))
        } else {
            self.shared.insert((free, i))
        };
    }

    /// Whether the job would fit on the idle cluster.
    fn possible(&self, demand: &Demand) -> bool {
        self.sizes.range(demand.milli..).map(|(_, n)| *n).sum::<usize>() >= demand.nodes as usize
    }

    /// Free nodes for a job that do not delay the head of the queue.
    fn find_nodes(&self, demand: &Demand, now: Nanos) -> Option<Vec<usize>> {
        let Demand { milli, nodes, whole, limit_ms, .. } = *demand;
        let in_time = |starts| limit_ms > 0 && now.after(Duration::from_millis(limit_ms)) <= starts;
        let head = self.head.as_ref().filter(|h| !h.starts.is_some_and(in_time));
        let open = |i: &usize| head.is_none_or(|h| !h.nodes.contains(i));
        if self.idle.len() + if whole { 0 } else { self.shared.len() } < nodes as usize {
            return None;
        }
        let hosts =
            self.shared.range((milli, 0)..).take_while(|_| !whole).chain(self.idle.range((milli, 0)..));
        let found: Vec<usize> = hosts.map(|(_, i)| *i).filter(open).take(nodes as usize).collect();
        (found.len() == nodes as usize).then_some(found)
    }

    /// Reserves for the head the nodes whose time limits end first.
    fn reserve(&mut self, turn: QueueKey, demand: &Demand) {
        let able = self.hosts.iter().enumerate().filter(|(_, h)| !h.gone && h.all >= demand.milli);
        let mut able: Vec<(Nanos, usize)> = able.map(|(i, h)| (h.until, i)).collect();
        let count = (demand.nodes as usize).min(able.len());
        if count > 0 && count < able.len() {
            able.select_nth_unstable(count - 1);
        }
        able.truncate(count);
        let starts = able.iter().map(|(until, _)| *until).max().filter(|at| *at < Nanos(u64::MAX));
        self.head = Some(Head { turn, starts, nodes: able.into_iter().map(|(_, i)| i).collect() });
    }

    /// Queues a job that has become eligible to start.
    pub(crate) fn arrive(&mut self, id: JobId, job: JobId, priority: i32, demand: Demand, now: Nanos) {
        if self.running.contains_key(&id) {
            return;
        }
        let (since, was_head) = self.waiting.get(&id).map_or((now, false), |w| (w.since, w.was_head));
        self.drop_waiting(id);
        let turn = (-i64::from(priority), id);
        self.waiting.insert(id, Waiting { job, demand, turn, since, was_head });
        self.queued.entry(demand).or_default().insert(turn);
        self.arrivals.push(id);
    }

    fn drop_waiting(&mut self, id: JobId) -> Option<Waiting> {
        let waits = self.waiting.remove(&id)?;
        if let Some(turns) = self.queued.get_mut(&waits.demand) {
            turns.remove(&waits.turn);
            if turns.is_empty() {
                self.queued.remove(&waits.demand);
            }
        }
        Some(waits)
    }

    /// Records that a job has really finished, with its run time.
    pub(crate) fn ended(&mut self, id: JobId, ran: Duration, now: Nanos) {
        if let Some(run) = self.running.get(&id) {
            self.ends.insert((run.since.after(ran).max(now), id));
            self.sooner = true;
        } else if ran.is_zero() {
            self.drop_waiting(id);
            self.open = true;
        } else if self.waiting.contains_key(&id) {
            self.over.insert(id, ran);
        }
    }

    /// Whether nothing happens up to `now`. This is checked on every event.
    pub(crate) fn is_up_to_date(&self, now: Nanos) -> bool {
        !self.open && !self.sooner && self.arrivals.is_empty() && self.next().is_none_or(|at| at > now)
    }

    pub(crate) fn has_waiting_jobs(&self) -> bool {
        !self.queued.is_empty()
    }

    /// The time of the next simulated event.
    pub(crate) fn next(&self) -> Option<Nanos> {
        self.ends.first().map(|(at, _)| *at)
    }

    /// Advances the simulation. Adds each job that started or reached the head to `begun`, with its
    /// wait in milliseconds.
    pub(crate) fn advance(&mut self, now: Nanos, begun: &mut Vec<(JobId, u64)>) {
        self.sooner = false;
        while let Some((at, id)) = self.ends.first().copied().filter(|(at, _)| *at <= now) {
            // Jobs queued since the last call count as arriving now, because this end was unknown
            // then or is in the past.
            self.ends.pop_first();
            if let Some(run) = self.running.remove(&id) {
                for i in run.nodes {
                    self.unlist(i);
                    let host = &mut self.hosts[i];
                    host.free =
                        if run.demand.whole { host.all } else { host.all.min(host.free + run.demand.milli) };
                    if host.free == host.all {
                        host.until = Nanos(0);
                    }
                    self.list(i);
                }
                self.open = true;
            }
            if self.ends.first().is_none_or(|next| next.0 > at) {
                self.serve(at, begun);
            }
        }
        self.serve(now, begun);
    }

    fn serve(&mut self, now: Nanos, begun: &mut Vec<(JobId, u64)>) {
        let (open, arrivals) = (std::mem::take(&mut self.open), std::mem::take(&mut self.arrivals));
        if !open && arrivals.is_empty() {
            return;
        }
        if self.head.is_some() && !open {
            // No resources were released, so only new jobs can start.
            for id in arrivals {
                let Some(demand) = self.waiting.get(&id).map(|w| w.demand) else { continue };
                if let Some(nodes) = self.find_nodes(&demand, now) {
                    self.begin(id, nodes, now, begun);
                }
            }
            return;
        }
        let has_capacity = |baseline: &Self| !baseline.idle.is_empty() || !baseline.shared.is_empty();
        while !self.queued.is_empty() && has_capacity(self) {
            let turn = |(demand, turns): (&Demand, &BTreeSet<QueueKey>)| Some((*turns.first()?, *demand));
            let possible = self.queued.iter().filter(|item| self.possible(item.0));
            let Some((first, demand)) = possible.filter_map(turn).min() else { return };
            let head = self.head.take().filter(|head| head.turn == first);
            // The first job may use reserved nodes.
            if let Some(nodes) = self.find_nodes(&demand, now) {
                self.begin(first.1, nodes, now, begun);
                continue;
            }
            if let Some(waits) = self.waiting.get_mut(&first.1).filter(|w| !w.was_head) {
                waits.was_head = true;
                begun.push((waits.job, millis(now.since(waits.since))));
            }
            match head {
                Some(head) => self.head = Some(head),
                None => self.reserve(first, &demand),
            }
            loop {
                let fits = self.queued.iter().filter(|item| self.find_nodes(item.0, now).is_some());
                let Some(((_, id), demand)) = fits.filter_map(turn).min() else { return };
                let Some(nodes) = self.find_nodes(&demand, now) else { return };
                self.begin(id, nodes, now, begun);
            }
        }
    }

    fn begin(&mut self, id: JobId, nodes: Vec<usize>, now: Nanos, begun: &mut Vec<(JobId, u64)>) {
        let Some(waits) = self.drop_waiting(id) else { return };
        let size = waits.demand.size;
        let waited = millis(now.since(waits.since));
        if self.histograms.is_empty() {
            self.histograms = vec![Histogram { buckets: vec![0; BUCKETS], all: 0 }; SIZES];
        }
        self.histograms[size].add(waited);
        if !waits.was_head {
            begun.push((waits.job, waited));
        }
        self.run(id, waits.demand, nodes, now);
        if let Some(ran) = self.over.remove(&id) {
            self.ends.insert((now.after(ran), id));
        }
    }

    /// Allocates nodes to a job that started at `since`.
    fn run(&mut self, id: JobId, demand: Demand, nodes: Vec<usize>, since: Nanos) {
        let limit = match demand.limit_ms {
            // Without a time limit, the job ends after all jobs that have one.
            0 => Nanos(u64::MAX),
            ms => since.after(Duration::from_millis(ms)),
        };
        for i in &nodes {
            self.unlist(*i);
            let host = &mut self.hosts[*i];
            host.until = if host.free == host.all { limit } else { host.until.max(limit) };
            host.free = if demand.whole { 0 } else { host.free.saturating_sub(demand.milli) };
            self.list(*i);
        }
        self.running.insert(id, Run { demand, nodes, since });
    }

    /// Restores a job that had started before a scheduler restart.
    pub(crate) fn restore(&mut self, id: JobId, demand: Demand, since: Nanos) {
        let nodes = self.find_nodes(&demand, since).unwrap_or_default();
        self.run(id, demand, nodes, since);
    }

    /// The wait that at most `permille` thousandths of this size class exceed.
    pub(crate) fn tail_wait(&self, size: usize, permille: u32) -> u64 {
        self.histograms.get(size).map_or(0, |histograms| histograms.exceeded_by(permille))
    }
}

/// The inputs for computing a job's lateness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lateness {
    pub(crate) size: u8,
    waited_ms: u64,
}

impl Lateness {
    pub(crate) fn of(job: &Job) -> Self {
        Self { size: size(&job.spec) as u8, waited_ms: job.waited_ms }
    }

    /// The job's lateness in steps.
    pub(crate) fn steps_late(&self, bounds: &Bounds) -> u32 {
        lateness(bounds[usize::from(self.size)], self.waited_ms).0
    }
}

/// The lateness of a wait in steps, and the wait at which the next step begins. The first step
/// begins at the bound, and each further step 25 % later. With finer steps, late jobs would
/// constantly preempt each other.
pub(crate) fn lateness(bound_ms: u64, waited_ms: u64) -> (u32, u64) {
    let (mut steps, mut next) = (0, bound_ms);
    while next <= waited_ms && next < u64::MAX {
        steps += 1;
        next = next.saturating_add(next / 4);
    }
    (steps, next)
}

pub(crate) fn size(spec: &JobSpec) -> usize {
    match spec.nodes {
        0 | 1 if spec.whole() => WHOLE_NODE,
        0 | 1 if spec.gpus_per_node <= 1 => 0,
        0 | 1 => 1,
        2..=7 => 3,
        8..=63 => MANY_NODES,
        _ => 5,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unit_tests::spec;

    fn at(s: u64) -> Nanos {
        Nanos(s * 1_000_000_000)
    }

    fn baseline(nodes: usize) -> Baseline {
        let mut baseline = Baseline::default();
        baseline.resize(&[(1_000, nodes)].into());
        baseline
    }

    fn gang(nodes: u32, limit_s: u64) -> Demand {
        let mut spec = spec(nodes, 1, 0, 0);
        (spec.exclusive, spec.time_limit_ms) = (true, limit_s * 1_000);
        Demand::new(1_000, &spec)
    }

    /// The jobs that start by second `s`, with their waits in seconds.
    fn begun(baseline: &mut Baseline, s: u64) -> Vec<(u64, u64)> {
        let mut begun = Vec::new();
        baseline.advance(at(s), &mut begun);
        begun.into_iter().map(|(id, ms)| (id.0, ms / 1_000)).collect()
    }

    #[test]
    fn jobs_start_by_age_and_short_ones_are_backfilled() {
        let mut baseline = baseline(3);
        baseline.arrive(JobId(1), JobId(1), 0, gang(2, 1_000), at(0));
        assert_eq!(begun(&mut baseline, 0), [(1, 0)]);
        baseline.arrive(JobId(2), JobId(2), 0, gang(3, 0), at(10));
        baseline.arrive(JobId(3), JobId(3), 0, gang(1, 2_000), at(10));
        baseline.arrive(JobId(4), JobId(4), 0, gang(1, 100), at(10));
        // The second job reaches the head and waits. The last is backfilled, because it ends before
        // the first.
        assert_eq!(begun(&mut baseline, 10), [(2, 0), (4, 0)]);
        baseline.ended(JobId(4), Duration::from_secs(50), at(60));
        assert!(begun(&mut baseline, 60).is_empty(), "the third would take too long");
        baseline.ended(JobId(1), Duration::from_secs(500), at(500));
        // A late update still yields the correct start time.
        baseline.ended(JobId(2), Duration::from_secs(100), at(550));
        assert_eq!(begun(&mut baseline, 700), [(3, 590)]);
        assert_eq!(baseline.tail_wait(2, 10), floor(bucket(590_000)));
    }

    #[test]
    fn a_job_that_ran_early_still_takes_its_run_time() {
        let mut baseline = baseline(1);
        baseline.arrive(JobId(1), JobId(1), 0, gang(1, 0), at(0));
        baseline.arrive(JobId(2), JobId(2), 0, gang(1, 0), at(0));
        baseline.arrive(JobId(3), JobId(3), 0, gang(1, 0), at(0));
        begun(&mut baseline, 0);
        // The second job really ran before the first had finished.
        baseline.ended(JobId(2), Duration::from_secs(30), at(40));
        baseline.ended(JobId(1), Duration::from_secs(100), at(150));
        assert_eq!(begun(&mut baseline, 200), [(2, 150), (3, 180)]);
    }

    #[test]
    fn buckets_are_an_eighth_apart() {
        for ms in (0..100_000).chain((1..40).map(|n| 3 << n)) {
            let (from, to) = (floor(bucket(ms)), floor(bucket(ms) + 1));
            assert!(from <= ms && ms < to && to - from <= 1.max(from / 8), "{ms}: {from} to {to}");
        }
    }
}
