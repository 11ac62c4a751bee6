//! The queue of jobs that could start now if there were room.
//!
//! ```text
//! group  pool of nodes                             on its own: room in one helps nobody in another
//! lane   equal by every rule before fair share     served in order
//! user   within a lane                             served by least decayed usage
//! class  equal requests of one user                if one does not fit, none of them does
//! job    within a class                            served in order of the rules after fair share
//! ```
//!
//! The same classes are also listed by shape: what decides whether a job fits, whoever owns it.
//! Fifty thousand jobs are tens of thousands of classes and some dozens of shapes; when a node
//! comes free, a pass asks which shapes fit, and looks at the classes of those only.
//!
//! A third index lists them in each user's own order, for `own_order`.

use crate::amount::Amount;
use crate::baseline::{bucket, size};
use crate::hardware::GpuModels;
use crate::job::Job;
use crate::order::{self, Key};
use crate::policy::Policy;
use crate::spec::Dependency;
use firefly_types::JobId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Jobs that fit or do not fit together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassId(u32);

/// Classes that fit or do not fit together, but for what their owners hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShapeId(u32);

/// What decides whether a job fits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shape {
    pub(crate) group: String,
    pub(crate) whole: bool,
    pub(crate) nodes: u32,
    pub(crate) each: Amount,
    pub(crate) suspendable: bool,
    one_zone: bool,
    has_container: bool,
    gpu_models: GpuModels,
    recovering: bool,
    /// Jobs with memories of their own (nodes to avoid, lost rights) share with nobody.
    alone: Option<JobId>,
}

/// What makes two requests equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    lane: Key,
    /// Whose turn it is served in: the owner's, or everybody's where users take no turns.
    turn: u32,
    shape: ShapeId,
    user: u32,
    priority: i32,
    overdue: bool,
    time_limit_ms: u64,
    array: Option<JobId>,
    user_rank: i32,
    /// A job that has exchanged its seniority and has yet to run. It has a class of its own, because the jobs of a
    /// class must be in the order of their ids.
    exchanged: Option<JobId>,
}

/// A user and a priority, and whether the jobs have exchanged their seniority.
type Peers = (u32, i32, bool);

/// A place in a user's own order: the rank, and then the id.
type OwnKey = (i32, JobId);

/// For each [`Peers`], the place before which one pass has ruled out all jobs.
pub(crate) type RuledOut = BTreeMap<Peers, OwnKey>;

impl Class {
    /// Its entry in the user's own order, if this is its first job.
    fn own_key(&self, first: JobId) -> (Peers, OwnKey) {
        ((self.user, self.priority, self.exchanged.is_some()), (self.user_rank, first))
    }
}

#[derive(Clone, Debug)]
struct Members {
    class: Class,
    jobs: BTreeSet<(Key, JobId)>,
}

/// A class and its first job: the user's classes go in the order of these.
pub(crate) type Entry = (Key, JobId, ClassId);

/// Classes by lane and user.
type Line = BTreeMap<Key, BTreeMap<u32, BTreeSet<Entry>>>;

/// A class's lane and user, and its first job.
type First = (Key, u32, Entry);

fn line(mut firsts: Vec<First>) -> Line {
    firsts.sort_unstable();
    let by_lane = firsts.chunk_by(|a, b| a.0 == b.0).map(|lane| {
        let by_user = lane.chunk_by(|a, b| a.1 == b.1).map(|u| (u[0].1, u.iter().map(|f| f.2).collect()));
        (lane[0].0, by_user.collect())
    });
    by_lane.collect()
}

/// All classes of one shape, and what is known of its chances.
#[derive(Clone, Debug)]
struct Shaped {
    shape: Shape,
    line: Line,
    /// The number of its jobs with each run time. Counting them for each estimate would take milliseconds.
    run_times: BTreeMap<RunTime, u32>,
}

/// The size class of a job, and the bucket of the time that it has run so far.
pub(crate) type RunTime = (usize, usize);

pub(crate) fn run_time(job: &Job, ran_ms: u64) -> RunTime {
    (size(&job.spec), bucket(ran_ms))
}

/// The queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    groups: BTreeMap<String, Line>,
    shapes: BTreeMap<ShapeId, Shaped>,
    shape_ids: BTreeMap<Shape, ShapeId>,
    classes: BTreeMap<ClassId, Members>,
    class_ids: BTreeMap<Class, ClassId>,
    entries: BTreeMap<JobId, (ClassId, Key, RunTime)>,
    /// The first job of each class, in all groups.
    own_order: BTreeMap<(Peers, OwnKey), ClassId>,
    /// Numbers given so far, to classes and shapes.
    given: u32,
}

/// A job as the queue wants to know it.
pub(crate) struct Applicant<'a> {
    pub(crate) job: &'a Job,
    /// The interned owner.
    pub(crate) user: u32,
    /// It has memories of its own, so that it may not fit where its equals do.
    pub(crate) alone: bool,
    /// Its first time slice, in node-milliseconds.
    pub(crate) slice: u64,
}

/// Whom a pass looks at.
#[derive(Clone, Debug)]
pub(crate) enum Scope<'a> {
    /// Everybody in this group.
    Group(&'a str),
    /// Classes of these shapes.
    Shapes(Vec<ShapeId>),
}

impl Queue {
    /// All these jobs at once: much cheaper than one by one, since the trees are built from what is sorted
    /// already.
    pub(crate) fn of<'a>(jobs: impl Iterator<Item = Applicant<'a>>, policy: &Policy) -> Self {
        let mut queue = Self::default();
        let mut waiting: Vec<(Class, (Key, JobId), RunTime)> = jobs
            .map(|applicant| {
                let (class, tail, ran) = queue.register(&applicant, policy);
                (class, (tail, applicant.job.id), ran)
            })
            .collect();
        waiting.sort_unstable();
        let mut entries = Vec::with_capacity(waiting.len());
        let mut classes = Vec::new();
        let mut firsts: BTreeMap<ShapeId, Vec<First>> = BTreeMap::new();
        for members in waiting.chunk_by(|(a, ..), (b, ..)| a == b) {
            let Some((class, (tail, job), _)) = members.first() else { continue };
            queue.given += 1;
            let id = ClassId(queue.given);
            firsts.entry(class.shape).or_default().push((class.lane, class.turn, (*tail, *job, id)));
            entries.extend(members.iter().map(|(_, (tail, job), ran)| (*job, (id, *tail, *ran))));
            let jobs = members.iter().map(|(_, entry, _)| *entry).collect();
            classes.push((id, Members { class: class.clone(), jobs }));
        }
        let mut groups: BTreeMap<String, Vec<First>> = BTreeMap::new();
        for (shape, firsts) in firsts {
            let Some(shaped) = queue.shapes.get_mut(&shape) else { continue };
            groups.entry(shaped.shape.group.clone()).or_default().extend(&firsts);
            shaped.line = line(firsts);
        }
        queue.groups = groups.into_iter().map(|(group, firsts)| (group, line(firsts))).collect();
        queue.class_ids = classes.iter().map(|(id, members)| (members.class.clone(), *id)).collect();
        queue.classes = classes.into_iter().collect();
        queue.own_order = queue.own_order_of_classes();
        queue.entries = entries.into_iter().collect();
        queue
    }

    fn own_order_of_classes(&self) -> BTreeMap<(Peers, OwnKey), ClassId> {
        self.classes.iter().filter_map(|(id, m)| Some((m.class.own_key(m.jobs.first()?.1), *id))).collect()
    }

    /// Puts a job in, or to its new place.
    pub(crate) fn insert(&mut self, applicant: &Applicant<'_>, policy: &Policy) {
        let job = applicant.job;
        self.remove(job.id);
        let (class, tail, ran) = self.register(applicant, policy);
        let id = match self.class_ids.get(&class) {
            Some(id) => *id,
            None => {
                self.given += 1;
                let id = ClassId(self.given);
                self.class_ids.insert(class.clone(), id);
                self.classes.insert(id, Members { class, jobs: BTreeSet::new() });
                id
            }
        };
        self.entries.insert(job.id, (id, tail, ran));
        self.change(id, |jobs| {
            jobs.insert((tail, job.id));
        });
    }

    /// Counts a job and its run time under its shape. Returns its class, its place in that, and the run time.
    fn register(&mut self, applicant: &Applicant<'_>, policy: &Policy) -> (Class, Key, RunTime) {
        let &Applicant { job, user, alone, slice } = applicant;
        let spec = &job.spec;
        let shape = Shape {
            group: spec.group.clone(),
            whole: spec.whole(),
            nodes: spec.nodes,
            each: spec.request(),
            suspendable: spec.suspendable,
            one_zone: spec.one_zone,
            has_container: spec.container.is_some(),
            gpu_models: spec.gpu_models(),
            recovering: job.recovering,
            alone: alone.then_some(job.id),
        };
        let shape = match self.shape_ids.get(&shape) {
            Some(id) => *id,
            None => {
                self.given += 1;
                let id = ShapeId(self.given);
                self.shape_ids.insert(shape.clone(), id);
                self.shapes.insert(id, Shaped { shape, line: Line::new(), run_times: BTreeMap::new() });
                id
            }
        };
        let ran = run_time(job, job.ran_ms);
        if let Some(shaped) = self.shapes.get_mut(&shape) {
            *shaped.run_times.entry(ran).or_default() += 1;
        }
        let (lane, tail) = order::keys(policy, slice, job);
        let class = Class {
            lane,
            turn: if order::by_user(&policy.order) { user } else { 0 },
            shape,
            user,
            priority: job.priority,
            overdue: job.overdue_since.is_some(),
            time_limit_ms: spec.time_limit_ms,
            array: job.array.map(|(first, _)| first),
            user_rank: spec.user_rank,
            exchanged: (job.seniority() != job.id && job.attempts.is_empty()).then_some(job.id),
        };
        (class, tail, ran)
    }

    /// Takes a job out.
    pub(crate) fn remove(&mut self, id: JobId) {
        let Some((class, tail, ran)) = self.entries.remove(&id) else { return };
        if let Some(shaped) = self.shape_of(class).and_then(|shape| self.shapes.get_mut(&shape)) {
            shaped.run_times.entry(ran).and_modify(|jobs| *jobs -= 1);
        }
        self.change(class, |jobs| {
            jobs.remove(&(tail, id));
        });
    }

    /// Changes a class's jobs, and the lines if its first job is another one then.
    fn change(&mut self, id: ClassId, change: impl FnOnce(&mut BTreeSet<(Key, JobId)>)) {
        let Some(members) = self.classes.get_mut(&id) else { return };
        let before = members.jobs.first().copied();
        change(&mut members.jobs);
        let after = members.jobs.first().copied();
        if before == after {
            return;
        }
        if let Some((_, job)) = before {
            self.own_order.remove(&members.class.own_key(job));
        }
        self.own_order.extend(after.map(|(_, job)| (members.class.own_key(job), id)));
        let Class { lane, turn, shape, .. } = members.class;
        let Some(shaped) = self.shapes.get_mut(&shape) else { return };
        if !self.groups.contains_key(&shaped.shape.group) {
            self.groups.insert(shaped.shape.group.clone(), Line::new());
        }
        for line in self.groups.get_mut(&shaped.shape.group).into_iter().chain([&mut shaped.line]) {
            if let Some((key, job)) = before {
                take(line, &lane, turn, &(key, job, id));
            }
            if let Some((key, job)) = after {
                line.entry(lane).or_default().entry(turn).or_default().insert((key, job, id));
            }
        }
        if shaped.line.is_empty() {
            if self.groups.get(&shaped.shape.group).is_some_and(Line::is_empty) {
                self.groups.remove(&shaped.shape.group);
            }
            self.shape_ids.remove(&shaped.shape);
            self.shapes.remove(&shape);
        }
        if after.is_none()
            && let Some(members) = self.classes.remove(&id)
        {
            self.class_ids.remove(&members.class);
        }
    }

    pub(crate) fn contains(&self, id: JobId) -> bool {
        self.entries.contains_key(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// All jobs, in the order of their ids.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.entries.keys().copied()
    }

    /// How many jobs of a group have each run time. A run time can occur several times.
    pub(crate) fn run_times<'a>(&'a self, group: &'a str) -> impl Iterator<Item = (RunTime, u32)> {
        let shapes = self.shapes(group).filter_map(|(id, _)| self.shapes.get(&id));
        shapes.flat_map(|shaped| shaped.run_times.iter().map(|(ran, jobs)| (*ran, *jobs)))
    }

    /// Jobs of a group in the order in which they are served as long as nobody's `turn` changes.
    pub(crate) fn in_order<T: Ord>(&self, group: &str, turn: impl Fn(u32) -> T) -> Vec<JobId> {
        let mut all = Vec::new();
        for users in self.groups.get(group).into_iter().flat_map(BTreeMap::values) {
            let jobs = |firsts: &BTreeSet<Entry>| {
                let classes = firsts.iter().filter_map(|(.., class)| self.classes.get(class));
                let mut jobs: Vec<(Key, JobId)> = classes.flat_map(|m| m.jobs.iter().copied()).collect();
                jobs.sort_unstable();
                jobs
            };
            let mut users: Vec<_> = users.iter().map(|(user, firsts)| (turn(*user), jobs(firsts))).collect();
            // Of users whose turns are equal the one goes first whose job is the oldest.
            users.sort_by(|(a, x), (b, y)| (a, x.first().map(|j| j.1)).cmp(&(b, y.first().map(|j| j.1))));
            all.extend(users.into_iter().flat_map(|(_, jobs)| jobs).map(|(_, job)| job));
        }
        all
    }

    /// Groups that jobs wait for.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &String> {
        self.groups.keys()
    }

    /// The lane that the group serves first.
    pub(crate) fn first_lane(&self, group: &str) -> Option<Key> {
        self.groups.get(group)?.keys().next().copied()
    }

    /// The lane that a job waits in.
    pub(crate) fn lane_of(&self, id: JobId) -> Option<Key> {
        self.classes.get(&self.class_of(id)?).map(|m| m.class.lane)
    }

    pub(crate) fn shape(&self, id: ShapeId) -> Option<&Shape> {
        self.shapes.get(&id).map(|s| &s.shape)
    }

    /// Shapes of a group.
    pub(crate) fn shapes<'a>(&'a self, group: &'a str) -> impl Iterator<Item = (ShapeId, &'a Shape)> {
        let of_group = self.shape_ids.range(Shape::first(group)..).take_while(move |(s, _)| s.group == group);
        of_group.map(|(shape, id)| (*id, shape))
    }

    fn lines<'a>(&'a self, scope: &'a Scope<'_>) -> impl Iterator<Item = &'a Line> {
        let (group, shapes) = match scope {
            Scope::Group(group) => (self.groups.get(*group), &[][..]),
            Scope::Shapes(shapes) => (None, shapes.as_slice()),
        };
        group.into_iter().chain(shapes.iter().filter_map(|s| self.shapes.get(s)).map(|s| &s.line))
    }

    /// The next lane to be served after this one.
    pub(crate) fn lane_after(&self, scope: &Scope<'_>, last: Option<&Key>) -> Option<Key> {
        let from = last.map_or(Bound::Unbounded, |last| Bound::Excluded(*last));
        let next = |line: &Line| line.range((from, Bound::Unbounded)).next().map(|(lane, _)| *lane);
        self.lines(scope).filter_map(next).min()
    }

    pub(crate) fn class_of(&self, id: JobId) -> Option<ClassId> {
        self.entries.get(&id).map(|(class, ..)| *class)
    }

    /// The classes of a group, each with its first job and how many it has.
    pub(crate) fn classes_of(&self, group: &str) -> impl Iterator<Item = (ClassId, JobId, usize)> {
        let entries = self.groups.get(group).into_iter().flat_map(BTreeMap::values);
        let entries = entries.flat_map(BTreeMap::values).flatten();
        entries.filter_map(|(_, job, class)| Some((*class, *job, self.classes.get(class)?.jobs.len())))
    }

    /// The shape of a class.
    pub(crate) fn shape_of(&self, class: ClassId) -> Option<ShapeId> {
        self.classes.get(&class).map(|m| m.class.shape)
    }

    /// Users who have jobs in the lane, each with the next one.
    pub(crate) fn users(&self, scope: &Scope<'_>, lane: &Key) -> BTreeMap<u32, JobId> {
        let mut next: BTreeMap<u32, (Key, JobId)> = BTreeMap::new();
        for (user, firsts) in self.lines(scope).filter_map(|line| line.get(lane)).flatten() {
            let Some((tail, job, _)) = firsts.first() else { continue };
            let least = next.entry(*user).or_insert((*tail, *job));
            *least = (*least).min((*tail, *job));
        }
        next.into_iter().map(|(user, (_, job))| (user, job)).collect()
    }

    /// The user's next job in the lane after another one, leaving out classes.
    pub(crate) fn next(
        &self,
        scope: &Scope<'_>,
        lane: &Key,
        user: u32,
        last: Option<&Entry>,
        skip: &BTreeSet<ClassId>,
    ) -> Option<Entry> {
        let from = last.map_or(Bound::Unbounded, |last| Bound::Excluded(*last));
        let firsts = self.lines(scope).filter_map(|line| line.get(lane)?.get(&user));
        let next = |f: &BTreeSet<Entry>| {
            f.range((from, Bound::Unbounded)).find(|(_, _, class)| !skip.contains(class)).copied()
        };
        firsts.filter_map(next).min()
    }

    /// The first job in `scope` that its user wants to start before `job`, leaving out classes. That is one with a
    /// lower rank, or an older one of the same rank if an exchange has put it behind.
    pub(crate) fn ranked_before(
        &self,
        job: &Job,
        scope: &Scope<'_>,
        skip: &BTreeSet<ClassId>,
        ruled_out: &mut RuledOut,
    ) -> Option<(JobId, ClassId)> {
        let own = &self.classes.get(&self.class_of(job.id)?)?.class;
        let is_open = |class: &ClassId| {
            let shape = self.shape_of(*class).filter(|_| !skip.contains(class));
            shape.is_some_and(|shape| match scope {
                Scope::Group(group) => self.shape(shape).is_some_and(|shape| shape.group == *group),
                Scope::Shapes(shapes) => shapes.contains(&shape),
            })
        };
        let first = |(is_exchanged, before): (bool, JobId)| {
            let (peers, end) = ((own.user, own.priority, is_exchanged), (own.user_rank, before));
            let start = ruled_out.get(&peers).map_or((i32::MIN, JobId(0)), |start| end.min(*start));
            for (&(_, key), class) in self.own_order.range((peers, start)..(peers, end)) {
                if is_open(class) {
                    return Some((key, *class));
                }
                ruled_out.insert(peers, key);
            }
            None
        };
        let advanced = own.exchanged.filter(|id| job.seniority() < *id);
        let bounds = [(false, advanced.unwrap_or(JobId(0))), (true, job.id)];
        let ((_, job), class) = bounds.into_iter().filter_map(first).min()?;
        Some((job, class))
    }

    /// Whether the entries, the classes and the lines agree, and the jobs have the run times that are counted.
    pub(crate) fn check(&self, run_time_of: impl Fn(JobId) -> Option<RunTime>) -> Result<(), String> {
        let mut run_times = BTreeMap::new();
        let members: usize = self.classes.values().map(|m| m.jobs.len()).sum();
        let mut expected: BTreeMap<&str, Line> = BTreeMap::new();
        for (id, Members { class, jobs }) in &self.classes {
            for (tail, job) in jobs {
                let ran = run_time_of(*job).ok_or_else(|| format!("{job} is queued, but unknown"))?;
                if self.entries.get(job) != Some(&(*id, *tail, ran)) {
                    return Err(format!("{job} is in the queue at two places or at a wrong one"));
                }
                *run_times.entry((class.shape, ran)).or_insert(0) += 1;
            }
            let Some(shaped) = self.shapes.get(&class.shape) else {
                return Err(format!("a class of the queue has no shape: {class:?}"));
            };
            let Some((tail, job)) = jobs.first() else { return Err(format!("nobody is in {class:?}")) };
            let line = expected.entry(&shaped.shape.group).or_default();
            let firsts = line.entry(class.lane).or_default().entry(class.turn).or_default();
            firsts.insert((*tail, *job, *id));
        }
        let mut by_shape: BTreeMap<&str, Line> = BTreeMap::new();
        for Shaped { shape, line, .. } in self.shapes.values() {
            let all = by_shape.entry(&shape.group).or_default();
            for (lane, users) in line {
                for (user, firsts) in users {
                    all.entry(*lane).or_default().entry(*user).or_default().extend(firsts);
                }
            }
        }
        let groups: BTreeMap<&str, &Line> = self.groups.iter().map(|(g, l)| (g.as_str(), l)).collect();
        let same = groups.len() == expected.len() && groups.iter().all(|(g, l)| expected.get(g) == Some(l));
        let counted = self.shapes.iter().flat_map(|(id, shaped)| {
            shaped.run_times.iter().filter(|(_, jobs)| **jobs > 0).map(|(ran, jobs)| ((*id, *ran), *jobs))
        });
        if !counted.eq(run_times) {
            return Err("the queue has miscounted the run times of its jobs".into());
        }
        if !same
            || by_shape != expected
            || members != self.entries.len()
            || self.own_order != self.own_order_of_classes()
        {
            return Err("the queue's entries, classes and lines disagree".into());
        }
        Ok(())
    }
}

impl Shape {
    /// Comes before every shape of the group.
    fn first(group: &str) -> Self {
        Self {
            group: group.to_owned(),
            whole: false,
            nodes: 0,
            each: Amount::default(),
            suspendable: false,
            one_zone: false,
            has_container: false,
            gpu_models: GpuModels::Any,
            recovering: false,
            alone: None,
        }
    }
}

fn take(line: &mut Line, lane: &Key, user: u32, entry: &(Key, JobId, ClassId)) {
    let Some(users) = line.get_mut(lane) else { return };
    if let Some(firsts) = users.get_mut(&user) {
        firsts.remove(entry);
        if firsts.is_empty() {
            users.remove(&user);
        }
    }
    if users.is_empty() {
        line.remove(lane);
    }
}

/// Jobs that wait for another job, by that one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dependents(BTreeMap<JobId, BTreeSet<JobId>>);

impl Dependents {
    pub(crate) fn add(&mut self, job: JobId, after: &[Dependency]) {
        for dependency in after {
            self.0.entry(dependency.job).or_default().insert(job);
        }
    }

    /// Those that wait for this one, or for the array that begins with it.
    pub(crate) fn of(&self, job: JobId) -> Vec<JobId> {
        self.0.get(&job).into_iter().flatten().copied().collect()
    }

    /// The jobs and arrays that others wait for.
    pub(crate) fn targets(&self) -> impl Iterator<Item = JobId> {
        self.0.keys().copied()
    }

    /// Whether any job waits for this one, or for its array.
    pub(crate) fn exist(&self, job: JobId) -> bool {
        self.0.contains_key(&job)
    }

    /// The job waits for this one no more.
    pub(crate) fn remove(&mut self, job: JobId, after: JobId) {
        if let Some(waiting) = self.0.get_mut(&after) {
            waiting.remove(&job);
            if waiting.is_empty() {
                self.0.remove(&after);
            }
        }
    }
}
