//! All jobs by id.
//!
//! Boxed, since a job takes about a kilobyte: a tree of whole jobs would cost a cache miss for each that
//! a search compares, and every job that comes or goes would move its neighbours. A dry run shares the jobs
//! that it does not change.
//!
//! Who asks others to give way looks at all that run in its group, several thousand times a day. What such a look
//! needs of them is therefore kept side by side as well, see [`Holder`].

mod footprint;

pub(crate) use footprint::Footprint;

use crate::baseline::Lateness;
use crate::job::{Attempt, Job, Stage};
use crate::shared_spec::SharedSpec;
use crate::spec::JobSpec;
use crate::time::millis;
use firefly_types::{JobId, Nanos};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The jobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Jobs {
    all: BTreeMap<JobId, Arc<Job>>,
    by_user: BTreeMap<String, BTreeSet<JobId>>,
    /// The size of each user's jobs.
    footprints: BTreeMap<String, Footprint>,
    /// The latest result of [`Jobs::set_spec`], for the other jobs of the same request.
    latest_spec: Option<SharedSpec>,
    /// By group; as of the last [`Jobs::settle`].
    holders: BTreeMap<String, BTreeMap<JobId, Holder>>,
    /// Jobs that may have changed since.
    touched: Vec<JobId>,
}

/// A job that holds nodes, as far as it matters to those who wait for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) job: JobId,
    /// The job that is preempted in its place: its main role, or itself.
    pub(crate) main_role: JobId,
    pub(crate) priority: i32,
    pub(crate) user_rank: i32,
    /// Size of the gang.
    pub(crate) nodes: u32,
    /// Seats that are not given back, and thousandths of nodes that they keep from others.
    pub(crate) seats: u32,
    pub(crate) milli: u64,
    pub(crate) suspendable: bool,
    /// Somebody has asked it to give way before.
    pub(crate) gave_way: bool,
    /// Of its attempt.
    pub(crate) stage: Stage,
    pub(crate) opportunistic: bool,
    pub(crate) overdue: bool,
    pub(crate) running_since: Nanos,
    pub(crate) saved_at: Nanos,
    /// Milliseconds that user code ran in the attempts before; the same for as many nodes as it has now.
    pub(crate) ran_ms: u64,
    pub(crate) had_ms: u64,
    /// Measured, or 0.
    pub(crate) suspend_cost_ms: u64,
    /// 0: none.
    pub(crate) time_limit_ms: u64,
    /// What its wait is compared with.
    pub(crate) lateness: Lateness,
}

impl Holder {
    pub(crate) fn of(job: &Job, attempt: &Attempt) -> Self {
        Self {
            job: job.id,
            main_role: job.main_role(),
            priority: job.priority,
            user_rank: job.spec.user_rank,
            nodes: job.nodes(),
            seats: attempt.tally.seats,
            milli: attempt.tally.milli,
            suspendable: job.spec.suspendable,
            gave_way: !job.suspended_unix_ms.is_empty(),
            stage: attempt.stage,
            opportunistic: attempt.opportunistic.is_some(),
            overdue: attempt.overdue,
            running_since: attempt.running_since,
            saved_at: attempt.saved_at,
            ran_ms: job.ran_ms,
            had_ms: job.had_ms(),
            suspend_cost_ms: job.suspend_cost_ms,
            time_limit_ms: job.time_limit_ms(),
            lateness: Lateness::of(job),
        }
    }

    /// Like [`Job::ran`].
    pub(crate) fn ran(&self, now: Nanos) -> u64 {
        self.ran_ms + self.runs(now)
    }

    /// What counts for its time slices, on as many nodes as it has now.
    pub(crate) fn had(&self, now: Nanos) -> u64 {
        self.had_ms + self.runs(now)
    }

    fn runs(&self, now: Nanos) -> u64 {
        let running = matches!(self.stage, Stage::Running | Stage::Suspending);
        if running { millis(now.since(self.running_since)) } else { 0 }
    }
}

impl Jobs {
    pub(crate) fn insert(&mut self, mut job: Box<Job>) {
        if let Some(previous) = self.previous(job.id).filter(|previous| previous.spec == job.spec) {
            job.spec = previous.spec.clone();
        }
        self.touched.push(job.id);
        match self.by_user.get_mut(&job.spec.user) {
            Some(theirs) => _ = theirs.insert(job.id),
            None => _ = self.by_user.insert(job.spec.user.clone(), [job.id].into()),
        }
        let (id, spec) = (job.id, job.spec.clone());
        self.recount(&spec.user, id, |all| all.insert(id, job.into()));
    }

    /// A copy of some jobs, among them all that hold nodes. It does not list them by user.
    pub(crate) fn subset(&self, ids: BTreeSet<JobId>) -> Self {
        let all = ids.into_iter().filter_map(|id| Some((id, self.all.get(&id)?.clone()))).collect();
        Self { all, holders: self.holders.clone(), ..Self::default() }
    }

    /// Replaces a job's specification. Its user must stay the same.
    pub(crate) fn set_spec(&mut self, id: JobId, spec: JobSpec) {
        let equal = [self.get(&id), self.previous(id)].into_iter().flatten().map(|job| &job.spec);
        let equal = equal.chain(&self.latest_spec).find(|known| ***known == spec).cloned();
        let spec = equal.unwrap_or_else(|| spec.into());
        self.touched.push(id);
        self.recount(&spec.user, id, |all| {
            all.get_mut(&id).map(|job| Arc::make_mut(job).spec = spec.clone())
        });
        self.latest_spec = Some(spec);
    }

    fn previous(&self, id: JobId) -> Option<&Job> {
        self.get(&JobId(id.0.checked_sub(1)?))
    }

    /// Applies a change to the job `id`, and updates the footprint of its user.
    fn recount<T>(
        &mut self,
        user: &str,
        id: JobId,
        change: impl FnOnce(&mut BTreeMap<JobId, Arc<Job>>) -> T,
    ) -> T {
        // The size of the next job depends on this one.
        let size = |jobs: &Self| {
            let pair = [id, JobId(id.0.saturating_add(1))].into_iter().filter_map(|id| jobs.get(&id));
            jobs.footprint(pair.filter(|job| job.spec.user == user))
        };
        let before = size(self);
        let result = change(&mut self.all);
        let total = self.footprint_of(user) + size(self) - before;
        match self.footprints.get_mut(user) {
            _ if total.jobs == 0 => _ = self.footprints.remove(user),
            Some(footprint) => *footprint = total,
            None => _ = self.footprints.insert(user.to_owned(), total),
        }
        result
    }

    /// The size of some jobs.
    pub(crate) fn footprint<'a>(&self, jobs: impl Iterator<Item = &'a Job>) -> Footprint {
        jobs.fold(Footprint::default(), |sum, job| {
            sum + Footprint::of(job, job.array.and_then(|_| self.previous(job.id)))
        })
    }

    /// The size of all jobs of a user.
    pub(crate) fn footprint_of(&self, user: &str) -> Footprint {
        self.footprints.get(user).copied().unwrap_or_default()
    }

    /// The jobs from this id on, of one user or of all.
    pub(crate) fn starting_at<'a>(
        &'a self,
        id: JobId,
        user: Option<&str>,
    ) -> Box<dyn Iterator<Item = &'a Job> + 'a> {
        let Some(user) = user else { return Box::new(self.all.range(id..).map(|(_, job)| job.as_ref())) };
        Box::new(
            self.by_user
                .get(user)
                .into_iter()
                .flat_map(move |ids| ids.range(id..))
                .filter_map(|id| self.get(id)),
        )
    }

    pub(crate) fn remove(&mut self, id: &JobId) -> Option<Job> {
        let spec = self.get(id)?.spec.clone();
        let job = self.recount(&spec.user, *id, |all| all.remove(id))?;
        if let Some(group) = self.holders.get_mut(&job.spec.group) {
            group.remove(id);
        }
        if let Some(theirs) = self.by_user.get_mut(&job.spec.user) {
            theirs.remove(id);
            if theirs.is_empty() {
                self.by_user.remove(&job.spec.user);
            }
        }
        Some(Arc::unwrap_or_clone(job))
    }

    pub(crate) fn get(&self, id: &JobId) -> Option<&Job> {
        self.all.get(id).map(Arc::as_ref)
    }

    pub(crate) fn get_mut(&mut self, id: &JobId) -> Option<&mut Job> {
        if self.touched.last() != Some(id) {
            self.touched.push(*id);
        }
        self.all.get_mut(id).map(Arc::make_mut)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = JobId> {
        self.all.keys().copied()
    }

    /// The jobs of the array that begins with this one, in order; of any other job, it alone.
    pub(crate) fn array(&self, first: JobId) -> impl DoubleEndedIterator<Item = &Job> {
        // They were numbered in a row. The first may be gone, and others still there.
        let next =
            self.all.range(first..).next().filter(|(_, job)| job.array.is_some_and(|(of, _)| of == first));
        let count = next.map_or(1, |(_, job)| u64::from(job.spec.array.max(1)));
        self.all.range(first..JobId(first.0.saturating_add(count))).map(|(_, job)| job.as_ref())
    }

    /// Oldest first.
    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.all.values().map(Arc::as_ref)
    }

    /// Those of a user, oldest first.
    pub(crate) fn of_user<'a>(&'a self, user: &str) -> impl DoubleEndedIterator<Item = &'a Job> + use<'a> {
        self.by_user.get(user).into_iter().flatten().filter_map(|id| self.get(id))
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Job> {
        self.touched.extend(self.all.keys());
        self.all.values_mut().map(Arc::make_mut)
    }

    /// Takes what has changed into [`Jobs::holders`].
    pub(crate) fn settle(&mut self) {
        for id in std::mem::take(&mut self.touched) {
            let Some(job) = self.all.get(&id) else { continue };
            match (job.attempt().filter(|a| a.tally.seats > 0), self.holders.get_mut(&job.spec.group)) {
                (Some(attempt), Some(group)) => {
                    group.insert(id, Holder::of(job, attempt));
                }
                (Some(attempt), None) => {
                    let group = [(id, Holder::of(job, attempt))].into();
                    self.holders.insert(job.spec.group.clone(), group);
                }
                (None, Some(group)) => {
                    group.remove(&id);
                }
                (None, None) => {}
            }
        }
    }

    /// Those that hold nodes of a group, oldest first. Whoever has changed a job settles that first.
    pub(crate) fn holders(&self, group: &str) -> impl Iterator<Item = &Holder> {
        debug_assert!(self.touched.is_empty(), "{:?} may have changed", self.touched);
        self.holders.get(group).into_iter().flat_map(BTreeMap::values)
    }

    /// Whether the holders are who they should be, for tests.
    pub(crate) fn check(&self) -> Result<(), String> {
        let listed: BTreeMap<JobId, (&str, Holder)> = self
            .holders
            .iter()
            .flat_map(|(group, of)| of.iter().map(|(id, holder)| (*id, (group.as_str(), *holder))))
            .collect();
        let mut by_user: BTreeMap<String, BTreeSet<JobId>> = BTreeMap::new();
        self.values().for_each(|job| _ = by_user.entry(job.spec.user.clone()).or_default().insert(job.id));
        if by_user != self.by_user {
            return Err(format!("{:?} are listed as their users' jobs, {by_user:?} are", self.by_user));
        }
        let footprints =
            by_user.keys().map(|user| (user.clone(), self.footprint(self.of_user(user)))).collect();
        if self.footprints != footprints {
            return Err(format!("users are charged {:?}, their jobs take {footprints:?}", self.footprints));
        }
        let held = |job: &Job| job.attempt().filter(|a| a.tally.seats > 0).map(|a| Holder::of(job, a));
        let holding = self.values().filter_map(|j| Some((j.id, (j.spec.group.as_str(), held(j)?)))).collect();
        if listed == holding {
            Ok(())
        } else {
            Err(format!("{listed:?} are listed as holding nodes, {holding:?} do"))
        }
    }
}
