//! What waits would be if all went by age.
//!
//! Beside the cluster the core plays a second one, in numbers only: the same jobs on as many nodes, served
//! by priority and age, and past a job that waits whatever ends in time by its declared limit or does not
//! need its nodes (EASY backfill). Nobody ever gives way there. A job runs there for as long as it has run
//! in truth, from the moment at which its turn came.
//!
//! So each job has a wait that it can be compared with, and each size of job a wait that hardly any of its
//! size exceeds. A job that cannot be suspended is due when it has waited for longer than the former. One that can
//! is late when its waits add up to a part of the latter ([`OrderBy::Due`]).

use crate::amount::Amount;
use crate::event::Now;
use crate::job::{Job, millis};
use crate::machine::{Core, Out, reached};
use crate::order::OrderBy;
use crate::spec::JobSpec;
use crate::timers::Timer;
use firefly_types::{JobId, Nanos};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Sizes that are compared with each other: a GPU, a part of a node, a node, below 8 and 64 nodes, more.
pub(crate) const SIZES: usize = 6;
/// The first of these that has a node to itself, and the first with 8 nodes or more.
pub(crate) const WHOLE_NODE: usize = 2;
pub(crate) const MANY_NODES: usize = 4;
/// Buckets of waits: eight to each doubling of the milliseconds.
pub(crate) const BUCKETS: usize = 8 * 40;
/// Waits after which those before count half.
const FORGETS: u32 = 20_000;

/// Thousandths of the jobs that are hardly any.
const HARDLY_ANY: u32 = 10;
/// Percent of the wait that hardly any job of its size exceeds by age, after which one that can give way is late.
/// Far below 100: a late job still waits for young ones and for those that are later.
const PATIENCE: u64 = 40;
/// Milliseconds of waiting before which no job is late, however short waits are by age.
const LEAST_PATIENCE_MS: u64 = 20 * 60_000;

/// Waits are measured by the wall clock, turns by the monotonic one: so far they may differ.
const CLOCKS_DIFFER_MS: u64 = 1_000;

/// Milliseconds by size.
pub(crate) type Bounds = [u64; SIZES];

/// What a job wants of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Want {
    /// Thousandths of an average node, of each of its nodes.
    pub(crate) milli: u64,
    pub(crate) nodes: u32,
    /// It has them to itself.
    pub(crate) whole: bool,
    /// Its time limit, rounded up so that few differ; 0: none.
    pub(crate) limit_ms: u64,
    pub(crate) size: usize,
}

/// Before others: higher priority, then age.
type Turn = (i64, JobId);

#[derive(Clone, Debug)]
struct Run {
    want: Want,
    nodes: Vec<usize>,
    since: Nanos,
}

#[derive(Clone, Copy, Debug)]
struct Waits {
    want: Want,
    turn: Turn,
    since: Nanos,
    /// It has been the first that does not fit.
    led: bool,
}

/// How long jobs of one size waited.
#[derive(Clone, Debug)]
struct Seen {
    buckets: Vec<u32>,
    all: u32,
}

/// A node there, in thousandths of an average one.
#[derive(Clone, Copy, Debug)]
struct Host {
    all: u64,
    free: u64,
    /// When the limits of all that came to it since it was idle are over.
    until: Nanos,
    /// It is not in service any more.
    gone: bool,
}

/// The first job that does not fit there, and the nodes that it waits for.
#[derive(Clone, Debug)]
struct Head {
    turn: Turn,
    /// When it can start, by the limits of those that run; `None` if nobody knows.
    starts: Option<Nanos>,
    nodes: BTreeSet<usize>,
}

/// One group, as it would be.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace {
    hosts: Vec<Host>,
    /// How many there are by size.
    sizes: BTreeMap<u64, usize>,
    /// By size, those with nothing on them.
    idle: BTreeSet<(u64, usize)>,
    /// By what is free, the others that have room.
    shared: BTreeSet<(u64, usize)>,
    waiting: BTreeMap<JobId, Waits>,
    line: BTreeMap<Want, BTreeSet<Turn>>,
    running: BTreeMap<JobId, Run>,
    ends: BTreeSet<(Nanos, JobId)>,
    /// How long jobs ran that are over in truth and wait here.
    over: BTreeMap<JobId, Duration>,
    seen: Vec<Seen>,
    /// The first that did not fit when all were last looked at.
    head: Option<Head>,
    /// Who has come since.
    fresh: Vec<JobId>,
    /// Others may start as well.
    open: bool,
    /// Something may end earlier than was known.
    sooner: bool,
}

pub(crate) fn bucket(ms: u64) -> usize {
    if ms < 8 {
        return ms as usize;
    }
    let log = ms.ilog2();
    ((log as usize - 2) * 8 + ((ms >> (log - 3)) & 7) as usize).min(BUCKETS - 1)
}

/// The least wait of a bucket.
pub(crate) fn floor(bucket: usize) -> u64 {
    match bucket {
        0..8 => bucket as u64,
        _ => (8 + (bucket as u64 & 7)) << (bucket / 8 - 1),
    }
}

impl Seen {
    fn add(&mut self, ms: u64) {
        self.buckets[bucket(ms)] += 1;
        self.all += 1;
        if self.all >= 2 * FORGETS {
            self.buckets.iter_mut().for_each(|n| *n /= 2);
            self.all = self.buckets.iter().sum();
        }
    }

    /// A wait that so many thousandths exceed, rounded down.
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

impl Want {
    /// Limits are told apart by a quarter of their size.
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

impl Pace {
    /// The group has so many nodes of these sizes in service.
    pub(crate) fn resize(&mut self, sizes: &BTreeMap<u64, usize>) {
        let have = std::mem::replace(&mut self.sizes, sizes.clone());
        for (all, n) in &have {
            let more = n.saturating_sub(sizes.get(all).copied().unwrap_or(0));
            if more == 0 {
                continue;
            }
            // Those that are least in use go.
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
                let back = self.hosts.iter().position(|h| h.gone && h.all == *all);
                let i = back.unwrap_or(self.hosts.len());
                match back {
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

    /// Whether it would fit on all nodes in service.
    fn possible(&self, want: &Want) -> bool {
        self.sizes.range(want.milli..).map(|(_, n)| *n).sum::<usize>() >= want.nodes as usize
    }

    /// Nodes for a job, if they are free and the head leaves them.
    fn room(&self, want: &Want, now: Nanos) -> Option<Vec<usize>> {
        let Want { milli, nodes, whole, limit_ms, .. } = *want;
        let in_time = |starts| limit_ms > 0 && now.after(Duration::from_millis(limit_ms)) <= starts;
        let head = self.head.as_ref().filter(|h| !h.starts.is_some_and(in_time));
        let open = |i: &usize| head.is_none_or(|h| !h.nodes.contains(i));
        if !whole {
            let mut shared = self.shared.range((milli, 0)..).map(|(_, i)| *i).filter(open);
            if let Some(i) = shared.next() {
                return Some(vec![i]);
            }
        }
        if self.idle.len() < nodes as usize {
            return None;
        }
        let found: Vec<usize> =
            self.idle.range((milli, 0)..).map(|(_, i)| *i).filter(open).take(nodes as usize).collect();
        (found.len() == nodes as usize).then_some(found)
    }

    /// The head waits for those nodes that are free first by the limits of the jobs on them.
    fn reserve(&mut self, turn: Turn, want: &Want) {
        let able = self.hosts.iter().enumerate().filter(|(_, h)| !h.gone && h.all >= want.milli);
        let mut able: Vec<(Nanos, usize)> = able.map(|(i, h)| (h.until, i)).collect();
        let count = (want.nodes as usize).min(able.len());
        if count > 0 && count < able.len() {
            able.select_nth_unstable(count - 1);
        }
        able.truncate(count);
        let starts = able.iter().map(|(until, _)| *until).max().filter(|at| *at < Nanos(u64::MAX));
        self.head = Some(Head { turn, starts, nodes: able.into_iter().map(|(_, i)| i).collect() });
    }

    /// A job could start from now on.
    pub(crate) fn arrive(&mut self, id: JobId, priority: i32, want: Want, now: Nanos) {
        if self.running.contains_key(&id) {
            return;
        }
        let (since, led) = self.waiting.get(&id).map_or((now, false), |w| (w.since, w.led));
        self.drop_waiting(id);
        let turn = (-i64::from(priority), id);
        self.waiting.insert(id, Waits { want, turn, since, led });
        self.line.entry(want).or_default().insert(turn);
        self.fresh.push(id);
    }

    fn drop_waiting(&mut self, id: JobId) -> Option<Waits> {
        let waits = self.waiting.remove(&id)?;
        if let Some(turns) = self.line.get_mut(&waits.want) {
            turns.remove(&waits.turn);
            if turns.is_empty() {
                self.line.remove(&waits.want);
            }
        }
        Some(waits)
    }

    /// A job is over in truth, after so much running.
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

    /// Whether nothing happens until now: asked with every event.
    fn rests(&self, now: Nanos) -> bool {
        !self.open && !self.sooner && self.fresh.is_empty() && self.next().is_none_or(|at| at > now)
    }

    /// When something happens next by itself.
    pub(crate) fn next(&self) -> Option<Nanos> {
        self.ends.first().map(|(at, _)| *at)
    }

    /// Brings it forward. Returns who began, and after how many milliseconds of waiting.
    pub(crate) fn play(&mut self, now: Nanos, begun: &mut Vec<(JobId, u64)>) {
        self.sooner = false;
        while let Some((at, id)) = self.ends.first().copied().filter(|(at, _)| *at <= now) {
            // What came since the last time came now: this end was not known before, or lies in the past.
            self.ends.pop_first();
            if let Some(run) = self.running.remove(&id) {
                for i in run.nodes {
                    self.unlist(i);
                    let host = &mut self.hosts[i];
                    host.free =
                        if run.want.whole { host.all } else { host.all.min(host.free + run.want.milli) };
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
        let (open, fresh) = (std::mem::take(&mut self.open), std::mem::take(&mut self.fresh));
        if !open && fresh.is_empty() {
            return;
        }
        if self.head.is_some() && !open {
            // Nothing has come free: nobody else can start.
            for id in fresh {
                let Some(want) = self.waiting.get(&id).map(|w| w.want) else { continue };
                if let Some(nodes) = self.room(&want, now) {
                    self.begin(id, nodes, now, begun);
                }
            }
            return;
        }
        let room = |pace: &Self| !pace.idle.is_empty() || !pace.shared.is_empty();
        while !self.line.is_empty() && room(self) {
            let turn = |(want, turns): (&Want, &BTreeSet<Turn>)| Some((*turns.first()?, *want));
            let possible = self.line.iter().filter(|item| self.possible(item.0));
            let Some((first, want)) = possible.filter_map(turn).min() else { return };
            let head = self.head.take().filter(|head| head.turn == first);
            // The first may have all nodes.
            if let Some(nodes) = self.room(&want, now) {
                self.begin(first.1, nodes, now, begun);
                continue;
            }
            if let Some(waits) = self.waiting.get_mut(&first.1).filter(|w| !w.led) {
                waits.led = true;
                begun.push((first.1, millis(now.since(waits.since))));
            }
            match head {
                Some(head) => self.head = Some(head),
                None => self.reserve(first, &want),
            }
            loop {
                let fits = self.line.iter().filter(|item| self.room(item.0, now).is_some());
                let Some(((_, id), want)) = fits.filter_map(turn).min() else { return };
                let Some(nodes) = self.room(&want, now) else { return };
                self.begin(id, nodes, now, begun);
            }
        }
    }

    fn begin(&mut self, id: JobId, nodes: Vec<usize>, now: Nanos, begun: &mut Vec<(JobId, u64)>) {
        let Some(waits) = self.drop_waiting(id) else { return };
        let size = waits.want.size;
        let waited = millis(now.since(waits.since));
        if self.seen.is_empty() {
            self.seen = vec![Seen { buckets: vec![0; BUCKETS], all: 0 }; SIZES];
        }
        self.seen[size].add(waited);
        if !waits.led {
            begun.push((id, waited));
        }
        self.run(id, waits.want, nodes, now);
        if let Some(ran) = self.over.remove(&id) {
            self.ends.insert((now.after(ran), id));
        }
    }

    /// A job has its nodes since then.
    fn run(&mut self, id: JobId, want: Want, nodes: Vec<usize>, since: Nanos) {
        let limit = match want.limit_ms {
            // Nobody knows when: after all that have said so.
            0 => Nanos(u64::MAX),
            ms => since.after(Duration::from_millis(ms)),
        };
        for i in &nodes {
            self.unlist(*i);
            let host = &mut self.hosts[*i];
            host.until = if host.free == host.all { limit } else { host.until.max(limit) };
            host.free = if want.whole { 0 } else { host.free.saturating_sub(want.milli) };
            self.list(*i);
        }
        self.running.insert(id, Run { want, nodes, since });
    }

    /// After a restart: it has had its turn.
    fn back(&mut self, id: JobId, want: Want, since: Nanos) {
        let nodes = self.room(&want, since).unwrap_or_default();
        self.run(id, want, nodes, since);
    }

    /// A wait that no more than so many thousandths of the jobs of this size have.
    pub(crate) fn hardly_any(&self, size: usize, permille: u32) -> u64 {
        self.seen.get(size).map_or(0, |seen| seen.exceeded_by(permille))
    }
}

/// What the wait of a job is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Patience {
    pub(crate) size: u8,
    waited_ms: u64,
}

impl Patience {
    pub(crate) fn of(job: &Job) -> Self {
        Self { size: size(&job.spec) as u8, waited_ms: job.waited_ms }
    }

    /// By how many steps the job would be late after another wait of so many milliseconds.
    pub(crate) fn steps_late(&self, bounds: &Bounds, more_ms: u64) -> u32 {
        lateness(bounds[usize::from(self.size)], self.waited_ms.saturating_add(more_ms)).0
    }
}

/// By how many steps a wait is late, and the wait at which the next step begins. The first begins at the bound, each
/// further one at a quarter more: finer steps would have late jobs displace each other all the time.
fn lateness(bound_ms: u64, waited_ms: u64) -> (u32, u64) {
    let (mut steps, mut next) = (0, bound_ms);
    while next <= waited_ms && next < u64::MAX {
        steps += 1;
        next = next.saturating_add(next / 4);
    }
    (steps, next)
}

/// The largest of its parts as thousandths of an average node. Accelerators alone count where there are any: they are
/// what is short.
fn milli_of(each: &Amount, all: &Amount, nodes: u64) -> u64 {
    let part = |one: u64, all: u64| one.saturating_mul(1_000 * nodes).checked_div(all).unwrap_or(0);
    let gpus = part(each.gpus.into(), all.gpus.into());
    if each.gpus > 0 {
        return gpus.max(1);
    }
    part(each.slots.into(), all.slots.into())
        .max(part(each.cores.into(), all.cores.into()))
        .max(part(each.memory_bytes >> 20, all.memory_bytes >> 20))
        .max(part(each.tmp_bytes >> 20, all.tmp_bytes >> 20))
        .max(1)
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

impl Core {
    pub(crate) fn by_pace(&self) -> bool {
        self.policy.order.contains(&OrderBy::Due)
    }

    /// What all nodes of the group have, and how many they are.
    fn all_of(&self, group: &str) -> (Amount, u64) {
        let (mut all, mut nodes) = (Amount::default(), 0);
        for (amount, n) in self.census.kinds(group) {
            let times = u32::try_from(n).unwrap_or(u32::MAX);
            all = all.plus(&Amount {
                gpus: amount.gpus.saturating_mul(times),
                slots: amount.slots.saturating_mul(times),
                cores: amount.cores.saturating_mul(times),
                memory_bytes: amount.memory_bytes.saturating_mul(times.into()),
                tmp_bytes: amount.tmp_bytes.saturating_mul(times.into()),
            });
            nodes += u64::from(times);
        }
        (all, nodes)
    }

    fn want(&self, job: &Job) -> Want {
        let (all, nodes) = self.all_of(&job.spec.group);
        Want::new(milli_of(&job.spec.request(), &all, nodes), &job.spec)
    }

    /// The nodes in service by their size in thousandths of an average one.
    fn sizes(&self, group: &str) -> BTreeMap<u64, usize> {
        let (all, nodes) = self.all_of(group);
        let mut sizes = BTreeMap::new();
        for (full, n) in self.capacity.in_service(group) {
            *sizes.entry(milli_of(full, &all, nodes)).or_default() += n;
        }
        sizes
    }

    fn pace_of(&mut self, group: String) -> &mut Pace {
        let sizes = if self.paces.contains_key(&group) { BTreeMap::new() } else { self.sizes(&group) };
        let pace = self.paces.entry(group).or_default();
        if !sizes.is_empty() {
            pace.resize(&sizes);
        }
        pace
    }

    /// A job waits for room: so it does where all goes by age.
    pub(crate) fn keep_pace(&mut self, id: JobId, now: Now) {
        if !self.by_pace() {
            return;
        }
        self.count_steps(id, now);
        let Some(job) = self.jobs.get(&id) else { return };
        if job.by_age_ms.is_some() {
            return self.watch_due(id, now);
        }
        let want = self.want(job);
        let (group, priority) = (job.spec.group.clone(), job.priority);
        self.pace_of(group).arrive(id, priority, want, now.mono);
    }

    /// Begins anew with the jobs that there are: those that have run, or whose turn has come by age, run there.
    pub(crate) fn pace_anew(&mut self, now: Now) {
        self.paces.clear();
        if !self.by_pace() {
            return;
        }
        let open: Vec<JobId> = self.jobs.values().filter(|j| !j.state.is_final()).map(|j| j.id).collect();
        for id in open {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            let ran = job.ran(now.mono);
            if job.attempts.is_empty() && job.by_age_ms.is_none() {
                if self.queue.contains(id) {
                    self.keep_pace(id, now);
                }
                continue;
            }
            job.by_age_ms.get_or_insert(job.waited_ms);
            if job.spec.suspendable && self.queue.contains(id) {
                // Its place in the queue goes by its steps, so the timer counts them and moves it.
                job.next_step = now.mono;
                self.timers.set(now.mono, Timer::Due(id));
            }
            let want = self.jobs.get(&id).map(|job| (self.want(job), job.spec.group.clone()));
            if let Some((want, group)) = want {
                let since = Nanos(now.mono.0.saturating_sub(ran.saturating_mul(1_000_000)));
                self.pace_of(group).back(id, want, since);
            }
            self.watch_due(id, now);
        }
    }

    /// Brings what goes by age alone up to the present.
    pub(crate) fn play(&mut self, now: Now, out: &mut Out) {
        if self.resized == self.capacity.changes && self.paces.values().all(|pace| pace.rests(now.mono)) {
            return;
        }
        let mut begun = Vec::new();
        let groups: Vec<String> = self.paces.keys().cloned().collect();
        for group in groups {
            let sizes = (self.resized != self.capacity.changes).then(|| self.sizes(&group));
            let Some(pace) = self.paces.get_mut(&group) else { continue };
            if let Some(sizes) = sizes {
                pace.resize(&sizes);
            }
            pace.play(now.mono, &mut begun);
            if let Some(at) = pace.next().filter(|_| !pace.line.is_empty()) {
                self.timers.set(at, Timer::Pace);
            }
        }
        self.resized = self.capacity.changes;
        for (id, waited) in begun {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.by_age_ms = Some(waited);
                // Before anybody else gets what has come free.
                self.due(id, now, out);
            }
        }
    }

    /// By size, after how much waiting in all a job that can give way is late; `None` where nobody is compared.
    pub(crate) fn bounds(&self, group: &str) -> Option<Bounds> {
        let pace = self.by_pace().then(|| self.paces.get(group))?;
        let most = |size| pace.map_or(0, |p| PATIENCE * p.hardly_any(size, HARDLY_ANY) / 100);
        Some(std::array::from_fn(|size| most(size).max(LEAST_PATIENCE_MS)))
    }

    /// Notes how late a waiting job is that can give way, and sets the timer for its next step. Returns whether it is
    /// more or less late than before. A job that has not run is young, however long it waits.
    fn count_steps(&mut self, id: JobId, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|j| j.spec.suspendable && j.ran_ms > 0) else {
            return false;
        };
        let Some(bounds) = self.bounds(&job.spec.group) else { return false };
        let waited = job.waited(now);
        let (steps, next) = lateness(bounds[size(&job.spec)], waited);
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        job.next_step = now.mono.after(Duration::from_millis((next - waited).max(CLOCKS_DIFFER_MS)));
        self.timers.set(job.next_step, Timer::Due(id));
        std::mem::replace(&mut job.steps_late, steps) != steps
    }

    /// A job that can give way may be late by another step.
    fn next_step(&mut self, id: JobId, now: Now, out: &mut Out) {
        // Timers of its earlier waits go off, too, and must not each set another.
        let awaited = self.jobs.get(&id).is_some_and(|job| job.next_step <= now.mono);
        if !awaited || !self.count_steps(id, now) {
            return;
        }
        reached!(self, "late jobs");
        self.enqueue(id, now, out);
        // As a head it may now displace jobs that it had to wait for.
        if let Some((group, reservation)) = self.reservations.iter_mut().find(|(_, r)| r.job == id) {
            reservation.open = true;
            let group = group.clone();
            self.wake(&group, true);
        }
    }

    /// Sets the timer for a job that never gives way. It has nothing from those who do, so it waits as by age.
    fn watch_due(&mut self, id: JobId, now: Now) {
        let waits = |j: &&Job| !j.spec.suspendable && j.due_since.is_none() && j.waiting_unix_ms > 0;
        let Some(job) = self.jobs.get(&id).filter(waits) else { return };
        let Some(by_age) = job.by_age_ms else { return };
        let left = by_age.saturating_sub(job.waited(now));
        self.timers.set(now.mono.after(Duration::from_millis(left)), Timer::Due(id));
    }

    /// A job may have waited for long enough.
    pub(crate) fn due(&mut self, id: JobId, now: Now, out: &mut Out) {
        if !self.queue.contains(id) || !self.by_pace() {
            return;
        }
        let Some(job) = self.jobs.get(&id).filter(|j| j.due_since.is_none()) else { return };
        if job.spec.suspendable {
            return self.next_step(id, now, out);
        }
        let Some(by_age) = job.by_age_ms else { return };
        if job.waited(now) + CLOCKS_DIFFER_MS < by_age {
            return self.watch_due(id, now);
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            job.due_since = Some(now.mono);
        }
        reached!(self, "due jobs");
        self.enqueue(id, now, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Policy;
    use crate::unit_tests::{Bench, spec};

    fn at(s: u64) -> Nanos {
        Nanos(s * 1_000_000_000)
    }

    fn pace(nodes: usize) -> Pace {
        let mut pace = Pace::default();
        pace.resize(&[(1_000, nodes)].into());
        pace
    }

    fn gang(nodes: u32, limit_s: u64) -> Want {
        let mut spec = spec(nodes, 1, 0, 0);
        (spec.exclusive, spec.time_limit_ms) = (true, limit_s * 1_000);
        Want::new(1_000, &spec)
    }

    /// Who begins until then, with the seconds that it waited.
    fn begun(pace: &mut Pace, s: u64) -> Vec<(u64, u64)> {
        let mut begun = Vec::new();
        pace.play(at(s), &mut begun);
        begun.into_iter().map(|(id, ms)| (id.0, ms / 1_000)).collect()
    }

    #[test]
    fn jobs_begin_by_age_and_shorter_ones_in_time() {
        let mut pace = pace(3);
        pace.arrive(JobId(1), 0, gang(2, 1_000), at(0));
        assert_eq!(begun(&mut pace, 0), [(1, 0)]);
        pace.arrive(JobId(2), 0, gang(3, 0), at(10));
        pace.arrive(JobId(3), 0, gang(1, 2_000), at(10));
        pace.arrive(JobId(4), 0, gang(1, 100), at(10));
        // The second has its turn, and waits; the last is over before the first is.
        assert_eq!(begun(&mut pace, 10), [(2, 0), (4, 0)]);
        pace.ended(JobId(4), Duration::from_secs(50), at(60));
        assert!(begun(&mut pace, 60).is_empty(), "the third would take too long");
        pace.ended(JobId(1), Duration::from_secs(500), at(500));
        // Asked late, it still knows when.
        pace.ended(JobId(2), Duration::from_secs(100), at(550));
        assert_eq!(begun(&mut pace, 700), [(3, 590)]);
        assert_eq!(pace.hardly_any(2, 10), floor(bucket(590_000)));
    }

    #[test]
    fn who_was_served_early_takes_its_time_there_as_well() {
        let mut pace = pace(1);
        pace.arrive(JobId(1), 0, gang(1, 0), at(0));
        pace.arrive(JobId(2), 0, gang(1, 0), at(0));
        pace.arrive(JobId(3), 0, gang(1, 0), at(0));
        begun(&mut pace, 0);
        // The second has run in truth before the first was over.
        pace.ended(JobId(2), Duration::from_secs(30), at(40));
        pace.ended(JobId(1), Duration::from_secs(100), at(150));
        assert_eq!(begun(&mut pace, 200), [(2, 150), (3, 180)]);
    }

    #[test]
    fn buckets_are_an_eighth_apart() {
        for ms in (0..100_000).chain((1..40).map(|n| 3 << n)) {
            let (from, to) = (floor(bucket(ms)), floor(bucket(ms) + 1));
            assert!(from <= ms && ms < to && to - from <= 1.max(from / 8), "{ms}: {from} to {to}");
        }
    }

    #[test]
    fn whoever_waits_longer_than_by_age_goes_first() {
        let mut b = Bench::with(Policy { silent_after_ms: 0, ..Policy::default() }, &[1]);
        let of = |user: &str| JobSpec { user: user.into(), exclusive: true, ..spec(1, 1, 0, 0) };
        let first = b.submit_spec(of("busy"));
        b.run(first);
        let second = b.submit_spec(of("busy"));
        let third = b.submit_spec(of("new"));
        // Fair share would let the new user go first; by age the second was before.
        b.wait(60);
        b.end(first, 0);
        assert_eq!(b.state(second), crate::JobState::Starting);
        assert_eq!(b.state(third), crate::JobState::Pending);
    }
}
