//! What people ask: submit, stop, hold, resume, reorder, configure.

use crate::amount::Amount;
use crate::event::{Answer, Record};
use crate::job::{EndCause, Job, JobState, Stage};
use crate::order;
use crate::policy::{Backfill, GroupPolicy, Policy};
use crate::queue::{Applicant, Queue};
use crate::quota::{Held, Limits, Owner};
use crate::refusal::Refusal;
use crate::rules::OrderBy;
use crate::run_times::Slices;
use crate::shared_spec::SharedSpec;
use crate::spec::JobSpec;
use crate::state::{AccountKey, Core, Out, planted};
use crate::text::counted;
use crate::time::Now;
use crate::timers::Timer;
use crate::users::Users;
use firefly_types::{JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time after a new node during which more are expected: sites do not start all at once.
const GROWS: Duration = Duration::from_secs(60);

impl Core {
    pub(crate) fn submit(&mut self, spec: JobSpec, key: String, now: Now, out: &mut Out) {
        if let Some(&id) = self.keys.get(&key).filter(|_| !key.is_empty()) {
            out.answer = Some(Answer::Job(id));
            return;
        }
        if key.len() > 256 {
            return out.refuse(Refusal::Invalid("an idempotency key can have at most 256 bytes".into()));
        }
        let mut specs = match self.checked_specs(&spec, now) {
            Ok(specs) => specs.into_iter(),
            Err(refusal) => return out.refuse(refusal),
        };
        let Some(mut spec) = specs.next() else { return };
        let numbers = match spec.numbers() {
            Ok(numbers) => numbers,
            Err(refusal) => return out.refuse(refusal),
        };
        let first = JobId(self.next_job);
        let array: Vec<Option<u32>> =
            numbers.map_or_else(|| vec![None], |numbers| numbers.iter().map(Some).collect());
        if array[0].is_some() {
            spec.array = u32::try_from(array.len()).unwrap_or(u32::MAX);
        }
        let partners = self.corresponding_jobs(&spec.after);
        let spec = SharedSpec::from(spec);
        self.finished.recheck(&spec.user);
        let team = self.policy.team_of(&spec.user).to_owned();
        let side_roles = specs.map(|spec| (SharedSpec::from(spec), None));
        for (spec, number) in array.into_iter().map(|number| (spec.clone(), number)).chain(side_roles) {
            let id = JobId(self.next_job);
            self.next_job += 1;
            let key = if id == first { key.clone() } else { String::new() };
            if !key.is_empty() {
                self.keys.insert(key.clone(), id);
            }
            let job = Box::new(Job {
                key,
                team: team.clone(),
                waits_for: partners.resolve(&spec.after, number),
                array: number.map(|number| (first, number)),
                ..Job::new(id, spec.clone(), now)
            });
            self.users.id(&spec.user, &self.policy, now.mono);
            self.dependents.add(id, &job.waits_for);
            self.jobs.insert(job);
            out.dirty_jobs.insert(id);
        }
        // Only now, because an array counts as finished when all of its existing jobs are.
        let cache = &mut Default::default();
        for id in (first.0..self.next_job).map(JobId) {
            self.review_dependencies(id, None, cache, now, out);
            self.enqueue(id, now, out);
        }
        out.answer = Some(Answer::Job(first));
    }

    /// Fails if a submission would be refused.
    pub fn check_submission(&self, spec: &JobSpec, now: Now) -> Result<(), Refusal> {
        self.checked_specs(spec, now).map(drop)
    }

    /// The specifications that a submission stores: one, or one for each role.
    fn checked_specs(&self, spec: &JobSpec, now: Now) -> Result<Vec<JobSpec>, Refusal> {
        spec.validate()?;
        self.check_dependencies(&spec.after, spec.any_dependency)?;
        if spec.roles.is_empty() && spec.role.is_some() {
            let what = "cannot submit one role of a job alone; use `ff job rerun` to run all of them again";
            return Err(Refusal::Invalid(what.into()));
        }
        if spec.roles.is_empty() {
            let mut spec = self.resolve_groups(spec, now)?;
            return self.apply_team_rules(&mut spec).map(|()| vec![spec]);
        }
        let mut roles = spec.split_roles();
        for role in &mut roles {
            role.reservation.clone_from(&spec.reservation);
            self.apply_team_rules(role)?;
        }
        let least_held = |role| self.least_held_in(self.policy.team_of(&spec.user), role);
        let by_type = roles.iter().map(least_held).fold(Held::default(), Held::plus).by_type;
        for role in &roles {
            let of_group = roles.iter().filter(|other| other.group == role.group);
            let name = || role.role.as_ref().map(|role| role.name.clone()).unwrap_or_default();
            self.possible(role, now).map_err(|refusal| Refusal::OfRole(name(), Box::new(refusal)))?;
            self.check_quota(
                role,
                Held { by_type, ..of_group.map(least_held).fold(Held::default(), Held::plus) },
            )?;
        }
        self.check_roles_fit(&roles, now).map(|()| roles)
    }

    /// Whether a node has joined so recently that more are expected.
    pub(crate) fn is_growing(&self, now: Now) -> bool {
        self.grown.is_some_and(|at| now.mono.since(at) < GROWS)
    }

    /// Refuses what this site can never give, even when all of it is there and idle.
    pub(crate) fn possible(&self, spec: &JobSpec, now: Now) -> Result<(), Refusal> {
        let named = &self.policy.groups;
        let known = spec.group.is_empty()
            || named.contains_key(&spec.group)
            || self.census.groups().any(|group| group == spec.group);
        if !known {
            let mut groups: BTreeSet<&str> = named.keys().map(String::as_str).collect();
            groups.extend(self.census.groups());
            groups.remove("");
            let groups: Vec<&str> = groups.into_iter().collect();
            let known = if groups.is_empty() { "none".to_owned() } else { groups.join(", ") };
            return Err(Refusal::NoGroup { group: spec.group.clone(), known });
        }
        // A site that has not said how large it will be is taken as it is, once nodes have stopped coming.
        let said = named.get(&spec.group).map_or(0, |g| g.nodes as usize);
        let there = self.census.nodes(&spec.group);
        let nodes = said.max(there);
        let all_there = said > 0 && there >= said;
        let grows = !all_there && self.is_growing(now);
        let is_full = |(name, group): (&String, &GroupPolicy)| {
            (1..=self.census.nodes(name)).contains(&(group.nodes as usize))
        };
        let is_complete = || !grows || (!named.is_empty() && named.iter().all(is_full));
        if let Some(what) = self.missing_group(spec).filter(|_| said == 0 && is_complete()) {
            return Err(Refusal::NoSuchNode(what));
        }
        if nodes > 0 && spec.nodes as usize > nodes && (said > 0 || !grows) {
            return Err(Refusal::TooLarge { wanted: spec.nodes, group: spec.group.clone(), nodes });
        }
        if nodes > 0 && !grows && said <= there {
            self.large_enough(spec)?;
        }
        self.has_hardware(spec, grows)?;
        self.can_run_image(spec, grows)?;
        if spec.names_nodes() {
            let mut names = spec.only_nodes.iter().chain(&spec.without_nodes);
            if let Some(name) = names.find(|name| !self.nodes.values().any(|n| n.is_called(name))) {
                return Err(Refusal::Invalid(format!("no node {name:?}: `ff node ls` lists them")));
            }
            let of_group = self.nodes.values().filter(|n| n.record.info.group == spec.group);
            let wanted = of_group.filter(|n| spec.wants(n)).count();
            if wanted < spec.nodes as usize && !grows {
                let what = format!(
                    "the job requests {}, but the included and excluded nodes leave only \
                     {wanted} in its group",
                    counted(spec.nodes, "node")
                );
                return Err(Refusal::Invalid(what));
            }
        }
        self.check_reservation(spec)?;
        self.check_quota(spec, self.least_held_in(self.policy.team_of(&spec.user), spec))
    }

    /// Refuses a job that needs more than its owner may ever hold.
    fn check_quota(&self, spec: &JobSpec, least: Held) -> Result<(), Refusal> {
        let (user, group) = (spec.user.clone(), spec.group.clone());
        let owner = Owner { user, group, priority: spec.priority, team: String::new() };
        let lends = self.policy.borrow && self.policy.backfill == Backfill::Opportunistic;
        if lends && spec.suspendable && spec.role.is_none() {
            return Ok(());
        }
        if let Some(quota) = self.limits.of(&owner).filter(|q| !q.allows(least)) {
            return Err(Refusal::BeyondQuota {
                wanted: format!("{} nodes, {} GPUs, {} cores", least.nodes, least.gpus, least.cores),
                owner: format!("{:?} in group {:?} at priority {}", owner.user, owner.group, owner.priority),
                most: quota.to_string(),
            });
        }
        self.check_gpu_quota(spec, least.by_type)
    }

    /// Refuses a job with an image if too few nodes of its group can run containers.
    fn can_run_image(&self, spec: &JobSpec, grows: bool) -> Result<(), Refusal> {
        if spec.container.is_none() {
            return Ok(());
        }
        let of_group = || self.nodes.values().map(|n| &n.record.info).filter(|info| info.group == spec.group);
        let able = of_group().filter(|info| info.can_run_images).count();
        if able == of_group().count() || able >= if grows { 1 } else { spec.nodes as usize } {
            return Ok(());
        }
        Err(Refusal::Invalid(format!(
            "the job requests {}, but its group has {able} that can run it: images require an agent that runs as \
             root, crun or runc, and mkfs.ext4",
            counted(spec.nodes, "node")
        )))
    }

    /// Refuses what too few nodes have, in the words of whoever asks.
    pub(crate) fn large_enough(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let wanted = spec.request();
        let kinds = || self.census.kinds(&spec.group);
        let large: usize = kinds().filter(|(has, _)| wanted.fits(has)).map(|(_, n)| n).sum();
        if large >= spec.nodes as usize {
            return Ok(());
        }
        let most = |of: fn(&Amount) -> u64| kinds().map(|(has, _)| of(has)).max().unwrap_or(0);
        let (mib, tmp) = (|a: &Amount| a.memory_bytes >> 20, |a: &Amount| a.tmp_bytes >> 20);
        if wanted.tmp_bytes > 0 && kinds().all(|(has, _)| has.tmp_bytes == 0) {
            let what = "no node supports a private /tmp: it requires an agent running as root, loop \
                 devices and mkfs.ext4; `ff node ls` shows the cause";
            return Err(Refusal::NoSuchNode(what.into()));
        }
        let wishes: [(u64, u64, &str); 5] = [
            (wanted.gpus.max(wanted.gpu_share.min(1)).into(), most(|a| a.gpus.into()), "GPUs"),
            (wanted.slots.into(), most(|a| a.slots.into()), "slots for ranks"),
            (wanted.cores.into(), most(|a| a.cores.into()), "cores"),
            (mib(&wanted), most(mib), "MiB of memory"),
            (tmp(&wanted), most(tmp), "MiB for a private /tmp"),
        ];
        let beyond: Vec<String> = wishes
            .iter()
            .filter(|(wanted, most, _)| wanted > most)
            .map(|(wanted, most, what)| format!("no node has {wanted} {what}: the maximum is {most}"))
            .collect();
        Err(Refusal::NoSuchNode(if beyond.is_empty() {
            format!(
                "the job requests {} with {wanted} each, but the number of nodes that large \
                 is {large}",
                counted(spec.nodes, "node")
            )
        } else {
            let reserve = match mib(&wanted) > most(mib) {
                true => {
                    "; nodes reserve some memory for their services (`reserved_memory` in `[agent.limits]`)"
                }
                false => "",
            };
            beyond.join("; ") + reserve + &self.larger_groups(spec)
        }))
    }

    /// A hint that names the other groups whose nodes are large enough.
    fn larger_groups(&self, spec: &JobSpec) -> String {
        let fits = |group: &&str| self.census.kinds(group).any(|(has, _)| spec.request().fits(has));
        let groups: Vec<&str> = self.census.groups().filter(|group| !group.is_empty()).filter(fits).collect();
        if groups.is_empty() {
            return String::new();
        }
        format!("; select a group with larger nodes (`-p` in Slurm commands): {}", groups.join(", "))
    }

    pub(crate) fn stop(&mut self, id: JobId, reason: String, now: Now, out: &mut Out) {
        let main = self.jobs.get(&self.main_role(id));
        if main.is_some_and(|main| main.state.is_final() || main.stop.is_some()) {
            out.answer = Some(Answer::Job(id));
            return;
        }
        if let Err(refusal) = self.check_whole_job(id, "stop") {
            return out.refuse(refusal);
        }
        let Some(job) = self.jobs.get_mut(&id) else { return out.refuse(Refusal::NoJob(id)) };
        out.answer = Some(Answer::Job(id));
        let reason = if reason.is_empty() { "stopped by a user".to_owned() } else { reason };
        job.stop = Some(reason.clone());
        job.requeue = false;
        out.dirty_jobs.insert(id);
        if matches!(job.state, JobState::Pending | JobState::Held) {
            self.finish(id, JobState::Stopped, reason, now, out);
            return;
        }
        job.state = JobState::Stopping;
        job.reason.clone_from(&reason);
        job.version += 1;
        self.begin_end(id, EndCause::Stopped, reason, now, out);
    }

    /// The site goes down: nothing starts any more until the scheduler has been started again. What runs saves and
    /// goes on then, if it can; what cannot is ended, or with `requeue` returns to the queue.
    pub(crate) fn close(&mut self, reason: &str, requeue: bool, now: Now, out: &mut Out) {
        self.closed = true;
        for id in self.active.clone() {
            let Some(job) = self.jobs.get(&id).filter(|job| !job.spec.is_side_role()) else { continue };
            let Some(attempt) = job.attempt() else { continue };
            match attempt.stage {
                Stage::Preparing => self.begin_end(id, EndCause::Suspended, reason.to_owned(), now, out),
                Stage::Running if job.spec.suspendable => {
                    self.suspend(id, reason.to_owned(), false, now, out);
                }
                Stage::Running if requeue && !job.spec.no_requeue => {
                    self.begin_end(id, EndCause::Suspended, reason.to_owned(), now, out);
                }
                Stage::Running => self.stop(id, reason.to_owned(), now, out),
                Stage::Suspending | Stage::Ending | Stage::Ended => {}
            }
        }
        out.answer = Some(Answer::Site);
    }

    pub(crate) fn hold(&mut self, id: JobId, reason: String, now: Now, out: &mut Out) {
        // A request for all jobs names the main role first, and then the others.
        let main = self.main_role(id);
        let is_held = self.jobs.get(&main).is_some_and(|main| main.hold.is_some());
        if !is_held && let Err(refusal) = self.check_whole_job(id, "hold") {
            return out.refuse(refusal);
        }
        let id = main;
        let Some(job) = self.jobs.get_mut(&id) else { return out.refuse(Refusal::NoJob(id)) };
        if job.state.is_final() {
            return out.refuse(Refusal::NotNow(format!("cannot hold {}: it has already ended", job.label())));
        }
        let reason = if reason.is_empty() { "held by a user".to_owned() } else { reason };
        if job.state == JobState::Held {
            job.reason.clone_from(&reason);
        }
        job.hold = Some(reason);
        job.version += 1;
        out.dirty_jobs.insert(id);
        out.answer = Some(Answer::Job(id));
        self.enqueue(id, now, out);
    }

    pub(crate) fn resume(&mut self, id: JobId, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get_mut(&id) else { return out.refuse(Refusal::NoJob(id)) };
        if job.hold.is_none() {
            return out.refuse(Refusal::NotNow(format!("{} is not held", job.label())));
        }
        job.hold = None;
        job.no_progress = 0;
        if let Some(suspend) = job.attempts.last_mut().and_then(|a| a.suspend.as_mut()) {
            suspend.hold = false;
        }
        if job.state == JobState::Held {
            job.state = JobState::Pending;
            job.reason.clear();
        }
        job.version += 1;
        out.dirty_jobs.insert(id);
        out.answer = Some(Answer::Job(id));
        self.enqueue(id, now, out);
    }

    /// Changes what a job's place in the queue depends on.
    pub(crate) fn reorder(&mut self, id: JobId, now: Now, out: &mut Out, change: impl Fn(&mut Job)) {
        let Some(job) = self.jobs.get(&id) else { return out.refuse(Refusal::NoJob(id)) };
        if job.state.is_final() {
            let what = format!("cannot reorder {}: it has already ended", job.label());
            return out.refuse(Refusal::NotNow(what));
        }
        job.role_ids().for_each(|role| self.change_order(role, now, out, &change));
        out.answer = Some(Answer::Job(id));
    }

    pub(crate) fn set_user_rank(&mut self, id: JobId, user_rank: i32, now: Now, out: &mut Out) {
        let roles = self
            .jobs
            .get(&id)
            .filter(|job| !job.state.is_final())
            .into_iter()
            .flat_map(|job| self.roles(job));
        for (id, spec) in
            Vec::from_iter(roles.map(|role| (role.id, JobSpec { user_rank, ..JobSpec::clone(&role.spec) })))
        {
            self.jobs.set_spec(id, spec);
        }
        self.reorder(id, now, out, |_| {});
    }

    /// Reorders a job without a request. What the job holds moves to its new account.
    pub(crate) fn change_order(&mut self, id: JobId, now: Now, out: &mut Out, change: impl FnOnce(&mut Job)) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let held = job.entitled_held(&self.policy);
        let before = Owner::of(job);
        change(job);
        job.version += 1;
        let (after, group) = (Owner::of(job), job.spec.group.clone());
        if before != after {
            self.ledger.release(&before, held);
            self.ledger.charge(after.clone(), held);
        }
        out.dirty_jobs.insert(id);
        self.enqueue(id, now, out);
        // A head gives its turn to another of its own user's jobs if the user says so.
        let same_user = |head: JobId| self.jobs.get(&head).is_some_and(|h| h.spec.user == after.user);
        if let Some(reservation) = self.reservations.get_mut(&group).filter(|r| same_user(r.job)) {
            reservation.open = true;
        }
        self.wake(&group, true);
    }

    /// What did not fit may fit now, for a reason that the index of free capacity does not see.
    pub(crate) fn forget_tries(&mut self) {
        self.tried.clear();
        self.wake_all();
    }

    /// Puts a pending job where it belongs: into the queue if only room is missing, else among
    /// those that wait for something else.
    pub(crate) fn enqueue(&mut self, id: JobId, now: Now, out: &mut Out) {
        // What keeps one role waiting keeps all of them.
        for role in self.jobs.get(&id).map(Job::role_ids).into_iter().flatten() {
            self.enqueue_role(role, now, out);
        }
    }

    fn enqueue_role(&mut self, id: JobId, now: Now, out: &mut Out) {
        if !self.is_ready(id, now, out) {
            return self.queue.remove(id);
        }
        self.line_up(id, now);
        let Some(group) = self.jobs.get(&id).map(|j| j.spec.group.clone()) else { return };
        // Behind the head's equals it can only start where there is room.
        let head = self.heads.get(&group).and_then(|head| self.queue.lane_of(*head));
        let lane = self.queue.lane_of(id);
        let first = head.is_none() || lane < head || (lane == head && !order::by_user(&self.policy.order));
        self.wake(&group, first);
    }

    /// Whether a job waits for nothing but room; who waits for something else is listed as such.
    fn is_ready(&mut self, id: JobId, now: Now, out: &mut Out) -> bool {
        let ignore_hold = planted!(self, HeldJobStarts);
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        if !matches!(job.state, JobState::Pending | JobState::Held) {
            self.waiting.remove(&id);
            return false;
        }
        if let Some(reason) = job.hold.clone()
            && job.state == JobState::Pending
            && !ignore_hold
        {
            job.state = JobState::Held;
            job.reason = reason;
            job.version += 1;
            out.dirty_jobs.insert(id);
        }
        if job.attempt().is_some_and(|attempt| attempt.needs_fence) {
            self.unfenced.insert(id);
        }
        let ready = job.state == JobState::Pending && self.obstacle(id, now).is_none();
        if !ready {
            self.waiting.insert(id);
            self.leave_line(id);
            if let Some(job) = self.jobs.get_mut(&id) {
                job.waited_ms = job.waited(now);
                job.waiting_unix_ms = 0;
                job.overdue_since = None;
                job.due_since = None;
                if job.not_before > now.mono {
                    self.timers.set(job.not_before, Timer::Delay(id));
                }
            }
            return false;
        }
        self.waiting.remove(&id);
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        if job.waiting_unix_ms == 0 {
            job.waiting_unix_ms = now.unix_ms.max(1);
            out.dirty_jobs.insert(id);
        }
        if job.spec.validates {
            self.validations.insert(id);
        }
        if self.jobs.get(&id).is_some_and(|job| self.has_several_groups(job)) {
            self.multi_group.insert(id);
        }
        self.watch_wait(id, now);
        self.add_to_baseline(id, now);
        true
    }

    /// Puts a job that only room keeps from starting to its place in the queue.
    fn line_up(&mut self, id: JobId, now: Now) {
        let Some(job) = self.jobs.get(&id) else { return };
        let applicant = Applicant {
            job,
            user: self.users.known(&job.spec.user).unwrap_or(0),
            alone: is_alone(job, &self.policy, now),
            slice: self.time_slices(&job.spec.group).of(job),
        };
        self.queue.insert(&applicant, &self.policy);
    }

    /// The same for all who wait, in place of whoever did before.
    fn line_up_all(&mut self, ids: &[JobId], now: Now) {
        let slices: BTreeMap<&str, Slices> = self.census.groups().map(|g| (g, self.time_slices(g))).collect();
        let applicants = ids.iter().filter_map(|id| self.jobs.get(id)).map(|job| Applicant {
            job,
            user: self.users.known(&job.spec.user).unwrap_or(0),
            alone: is_alone(job, &self.policy, now),
            slice: slices
                .get(job.spec.group.as_str())
                .copied()
                .unwrap_or_else(|| self.time_slices(&job.spec.group))
                .of(job),
        });
        self.queue = Queue::of(applicants, &self.policy);
    }

    /// A group has grown or shrunk: time slices go by its size.
    pub(crate) fn line_up_again(&mut self, now: Now) {
        let ids: Vec<JobId> = self.queue.jobs().collect();
        self.line_up_all(&ids, now);
        for id in self.active.clone() {
            self.watch_attempt(id, now);
        }
        self.forget_tries();
    }

    /// A job waits no more: if it was a head, somebody else is.
    pub(crate) fn leave_line(&mut self, id: JobId) {
        self.gathering.remove(&id);
        let Some(group) = self.jobs.get(&id).map(|j| &j.spec.group) else { return };
        if self.heads.get(group) == Some(&id) {
            let group = group.clone();
            self.wake(&group, true);
        }
        self.drop_claim(id);
    }

    /// Sets the timer for the bound on a job's wait.
    pub(crate) fn watch_wait(&mut self, id: JobId, now: Now) {
        let bound = self.policy.overdue_after_ms;
        let Some(job) = self.jobs.get(&id).filter(|_| bound > 0) else { return };
        if job.overdue_since.is_none() {
            let waited = now.unix_ms.saturating_sub(job.waiting_unix_ms);
            let at = now.mono.after(Duration::from_millis(bound.saturating_sub(waited)));
            self.timers.set(at, Timer::Overdue(id));
        }
    }

    /// A job may have waited beyond the bound: from now on it goes before all others.
    pub(crate) fn overdue(&mut self, id: JobId, now: Now) {
        let bound = self.policy.overdue_after_ms;
        if !self.queue.contains(id) || bound == 0 {
            return;
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if job.overdue_since.is_some() {
            return;
        }
        if now.unix_ms.saturating_sub(job.waiting_unix_ms) < bound {
            // Waited anew since the timer was set, or the wall clock was set back.
            return self.watch_wait(id, now);
        }
        job.overdue_since = Some(now.mono);
        let _ = job;
        crate::state::reached!(self, "overdue jobs");
        let mut out = Out::default();
        self.enqueue(id, now, &mut out);
    }

    pub(crate) fn configure(&mut self, policy: Policy, now: Now, out: &mut Out) {
        if let Err(what) = policy.validate() {
            return out.refuse(Refusal::Invalid(what));
        }
        self.limits = Limits::new(&policy.quotas);
        let old = std::mem::replace(&mut self.policy, policy.resolved());
        let new = &self.policy;
        self.users.reconfigure(new, now.mono);
        // Of a waiting job's place these decide, and nothing else.
        let place = |p: &Policy| (p.order.clone(), p.time_slice_ms, p.crash_loop, p.suspensions_per_hour);
        let (moves, bound) = (place(&old) != place(new), old.overdue_after_ms != new.overdue_after_ms);
        if moves || bound {
            let ids: Vec<JobId> = self.queue.jobs().collect();
            for id in ids.iter().filter(|_| bound) {
                self.watch_wait(*id, now);
            }
            if moves {
                self.line_up_all(&ids, now);
            }
        }
        if old.order.contains(&OrderBy::Due) != self.uses_baseline() {
            self.rebuild_baseline(now);
        }
        let silence =
            |p: &Policy| (p.silent_after_ms, p.agent_lease_ms, p.orphan_lease_ms, p.orphan_margin_ms);
        if silence(&old) != silence(&self.policy) {
            for node in self.nodes.keys().copied().collect::<Vec<_>>() {
                if old.silent_after_ms == 0 {
                    self.vouch(node, now);
                }
                self.look_at(node, now.mono);
            }
        }
        for id in self.active.clone() {
            self.watch_attempt(id, now);
        }
        self.drop_reservations(|_| true);
        for id in self.claims.keys().copied().collect::<Vec<_>>() {
            self.drop_claim(id);
        }
        if old.teams != self.policy.teams {
            out.dirty_jobs.extend(self.assign_teams(now));
        }
        self.forget_tries();
        self.recheck_retention();
        out.answer = Some(Answer::Site);
    }

    /// The state after a restart, from everything that was persisted. Nodes count as heard now:
    /// each gets a full lease to come back with its ranks.
    pub fn restore(policy: Policy, records: impl IntoIterator<Item = Record>, now: Now) -> Self {
        let mut core = Self::new(policy);
        core.users = Users::new(&core.policy);
        for record in records {
            core.take_record(record, now);
        }
        let mut ids: Vec<JobId> = core.jobs.ids().collect();
        let mut out = Out::default();
        ids.iter().for_each(|id| core.take_back(*id, now));
        core.assign_teams(now);
        ids.retain(|id| core.is_ready(*id, now, &mut out));
        core.line_up_all(&ids, now);
        let nodes: Vec<NodeId> = core.nodes.keys().copied().collect();
        for node in nodes {
            core.look_at(node, now.mono.after(Duration::from_millis(core.policy.silent_after_ms)));
            core.reindex(node);
        }
        // Or else a restart would lift the cap on cordons without a person.
        for node in core.nodes.values().filter(|n| n.record.auto_cordon_unix_ms > 0) {
            let ago = now.unix_ms.saturating_sub(node.record.auto_cordon_unix_ms);
            let at = Nanos(now.mono.0.saturating_sub(ago.saturating_mul(1_000_000)));
            core.auto_cordons.push_back((at, node.record.id));
        }
        core.auto_cordons.make_contiguous().sort_unstable();
        let windows: Vec<u32> = core.windows.keys().copied().collect();
        for id in windows {
            core.timers.set(now.mono, Timer::Maintenance(id));
        }
        let over: Vec<JobId> = core.jobs.values().filter(|j| j.state.is_final()).map(|j| j.id).collect();
        over.into_iter().for_each(|id| core.record_run_time(id));
        core.rebuild_baseline(now);
        core.wake_all();
        core.jobs.settle();
        core
    }

    fn take_record(&mut self, record: Record, now: Now) {
        match record {
            Record::Job(job) => self.jobs.insert(job),
            Record::Node(node) => {
                self.census.add(&node.info);
                if let Some(old) = self.nodes.insert(node.id, crate::Node::new(*node, now.mono)) {
                    self.census.remove(&old.record.info);
                }
            }
            Record::RemoveNode(id) => self.forget_node(id),
            Record::RemoveJob(id) => {
                self.jobs.remove(&id);
            }
            Record::Account(account) => {
                let (user, group) = (account.user.clone(), account.group.clone());
                self.accounts.insert(AccountKey { day: account.day, user, group }, account);
            }
            Record::Maintenance(window) => {
                self.windows.insert(window.id, window);
            }
            Record::Numbered(last) => {
                self.numbered = last;
                self.next_job = self.next_job.max(last.0 + 1);
            }
            Record::RemoveMaintenance(id) => {
                self.windows.remove(&id);
            }
        }
    }

    /// Takes a job's holdings back into the books.
    fn take_back(&mut self, id: JobId, now: Now) {
        let seats = self.jobs.get(&id).and_then(Job::attempt).into_iter().flat_map(|a| a.seats_held());
        for node in seats.map(|s| s.node).collect::<Vec<NodeId>>() {
            self.know(node, now);
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        self.next_job = self.next_job.max(id.0 + 1);
        if !job.key.is_empty() {
            self.keys.insert(job.key.clone(), id);
        }
        let user = self.users.id(&job.spec.user, &self.policy, now.mono);
        job.not_before =
            now.mono.after(Duration::from_millis(job.delay_ms).max(job.spec.too_early_by(now.unix_ms)));
        // What it remembers of nodes and of suspensions ends in time, as it would have without the
        // restart.
        let hour = crate::time::HOUR_MS;
        let forgets = job.suspended_unix_ms.iter().map(|at| at.saturating_add(hour));
        for end in forgets.chain(job.avoid.values().copied()).filter(|end| *end > now.unix_ms) {
            let at = now.mono.after(Duration::from_millis(end - now.unix_ms));
            self.timers.set(at, Timer::Memory(id));
        }
        let mut past = Vec::new();
        for attempt in &mut job.attempts {
            attempt.tally = attempt.counted();
            for seat in &attempt.seats {
                let end = if seat.returned_unix_ms > 0 { seat.returned_unix_ms } else { now.unix_ms };
                let held = end.saturating_sub(attempt.started_unix_ms);
                past.push((seat.milli.saturating_mul(held), now.unix_ms.saturating_sub(end)));
            }
        }
        for (milli_ms, age) in past {
            self.users.charge_past(user, milli_ms, age, now.mono);
        }
        let whole = job.spec.whole();
        let waits_for = job.waits_for.clone();
        let array = job.array;
        if let Some(attempt) = job.attempts.last_mut() {
            attempt.since = now.mono;
            attempt.running_since = now.mono;
            attempt.saved_at = now.mono;
            attempt.progress_at = now.mono;
            if let Some(suspend) = &mut attempt.suspend {
                suspend.since = now.mono;
            }
            // An earlier release has not recorded the GPU models.
            if attempt.gpu_types.is_empty() && attempt.tally.seats > 0 {
                attempt.gpu_types = crate::start::gpu_types(&attempt.seats, &self.nodes);
            }
            let (mut zones, mut any) = (BTreeSet::new(), false);
            for (index, seat) in attempt.seats.iter().enumerate() {
                // A job that spans zones counts as such until its last seat is returned.
                zones.extend(self.nodes.get(&seat.node).map(|n| n.record.info.place.zone.clone()));
                if seat.returned_unix_ms > 0 {
                    continue;
                }
                let Some(node) = self.nodes.get_mut(&seat.node) else { continue };
                node.take(id, u32::try_from(index).unwrap_or(u32::MAX), seat.amount, seat.gpus, whole);
                self.users.take(user, seat.milli, now.mono);
                any = true;
            }
            if any {
                self.active.insert(id);
                if attempt.opportunistic.is_some() {
                    self.opportunistic.insert(id);
                }
                if let Some((first, _)) = array {
                    *self.arrays.entry(first).or_default() += 1;
                }
            }
            if any && zones.len() > 1 {
                self.crossing.insert(id);
            }
        }
        self.dependents.add(id, &waits_for);
        // Once for an array, because it visits every job of it.
        let next = self.jobs.get(&JobId(id.0 + 1));
        if array.is_none_or(|(first, _)| next.is_none_or(|next| next.array_or_id() != first)) {
            self.note_finished(id);
        }
        if self.jobs.get(&id).is_some_and(crate::state::is_busy) {
            self.active.insert(id);
        }
        self.watch_growth(id);
        self.watch_attempt(id, now);
    }
}

/// Whether a job has memories of its own, so that it may not fit where its equals do.
fn is_alone(job: &Job, policy: &Policy, now: Now) -> bool {
    !job.avoid.is_empty()
        || job.spec.role.is_some()
        || job.spec.names_nodes()
        || !job.spec.reservation.is_empty()
        || job.unstable >= policy.crash_loop
        || job.suspended_lately(now) >= policy.suspensions_per_hour as usize
}
