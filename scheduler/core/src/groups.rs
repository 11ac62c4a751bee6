//! Jobs that concern several groups: those that accept any of them, and those with roles in each.
//!
//! A job that accepts several groups waits in the first. Until it has started once, it also takes room in another that no
//! job of that group can use.

use crate::capacity::Kept;
use crate::job::Job;
use crate::policy::Backfill;
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use crate::state::{Core, Out, reached};
use crate::time::Now;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl Core {
    /// Turns a list such as `h100,a100` into the groups in which the job could ever run.
    pub(crate) fn resolve_groups(&self, spec: &JobSpec, now: Now) -> Result<JobSpec, Refusal> {
        let mut trial = spec.clone();
        if !spec.group.contains(',') || self.census.nodes(&spec.group) > 0 {
            return self.possible(spec, now).map(|()| trial);
        }
        let (mut groups, mut refusals) = (Vec::new(), Vec::new());
        for group in spec.group.split(',').map(str::trim) {
            group.clone_into(&mut trial.group);
            match self.possible(&trial, now) {
                Ok(()) => groups.push(group.to_owned()),
                Err(refusal @ Refusal::NoGroup { .. }) => return Err(refusal),
                Err(refusal) => refusals.push(refusal),
            }
        }
        match groups.first() {
            Some(first) => Ok(JobSpec { group: first.clone(), groups, ..trial }),
            None => Err(refusals.swap_remove(0)),
        }
    }

    /// The advice for a job that names no group, on a site where every node has one.
    pub(crate) fn missing_group(&self, spec: &JobSpec) -> Option<String> {
        let is_missing = spec.group.is_empty() && self.census.nodes("") == 0 && !self.nodes.is_empty();
        let groups = is_missing.then(|| Vec::from_iter(self.census.groups()).join(", "))?;
        Some(format!("the job names no group, but every node has one: choose from {groups} with --group"))
    }

    /// Whether a queued job belongs in [`Core::multi_group`].
    pub(crate) fn has_several_groups(&self, job: &Job) -> bool {
        match job.spec.role {
            Some(_) => self.queued_roles(job).count() > 1,
            None => job.spec.groups.len() > 1 && job.attempts.is_empty(),
        }
    }

    /// A change in one group of a job's roles concerns its place and its plan in all of them.
    pub(crate) fn wake_groups_of_roles(&mut self) {
        self.multi_group.retain(|id| self.queue.contains(*id));
        let mut groups = Vec::new();
        for job in
            self.multi_group.iter().filter_map(|id| self.jobs.get(id)).filter(|job| job.spec.role.is_some())
        {
            if self.roles(job).any(|role| self.awake.contains_key(&role.spec.group)) {
                groups.push(job.spec.group.clone());
            }
        }
        groups.iter().for_each(|group| self.wake(group, false));
    }

    /// Starts jobs in their other groups, after the `served` groups have had their passes.
    pub(crate) fn start_in_other_groups(&mut self, served: &BTreeMap<String, bool>, now: Now, out: &mut Out) {
        // The jobs of an array share their specification.
        let mut in_vain = BTreeSet::new();
        for id in self.multi_group.clone() {
            let Some(job) = self.jobs.get(&id).filter(|_| self.queue.contains(id)) else { continue };
            let groups = &job.spec.groups;
            if in_vain.contains(&job.spec.address()) || !groups.iter().any(|group| served.contains_key(group))
            {
                continue;
            }
            let may_pass =
                |group: &&String| self.policy.backfill != Backfill::None || !self.heads.contains_key(*group);
            let found =
                groups.iter().filter(|group| **group != job.spec.group).filter(may_pass).find_map(|group| {
                    let spec = JobSpec { group: group.clone(), ..JobSpec::clone(&job.spec) };
                    let trial = Job { spec: spec.clone().into(), ..job.clone() };
                    Some((spec, self.choose(&trial, false, Kept::Open, now).ok()?))
                });
            let Some((spec, nodes)) = found else {
                in_vain.insert(job.spec.address());
                continue;
            };
            if let Some(baseline) = self.baselines.get_mut(&job.spec.group) {
                baseline.ended(job.seniority(), Duration::ZERO, now.mono);
            }
            reached!(self, "starts in other groups");
            self.leave_line(id);
            self.jobs.set_spec(id, spec);
            self.start(id, &nodes, None, now, out);
            self.multi_group.remove(&id);
        }
    }
}
