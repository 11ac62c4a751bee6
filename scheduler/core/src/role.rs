//! A job with roles: several commands, each with its own resources, that start and end together.
//!
//! Each role is a [`Job`] of its own, so it has its own attempts, log and results. Their ids are consecutive, and the
//! first is the main role. A request to the job goes to that one.

use crate::job::{EndCause, Job, JobState};
use crate::refusal::Refusal;
use crate::spec::{JobSpec, Role, is_variable_part};
use firefly_types::JobId;
use std::collections::BTreeSet;

/// The most roles of one job.
pub const MAX_ROLES: usize = 16;
/// Every rank gets all addresses in its environment, where one variable can have 128 KiB.
const MAX_ADDRESSES: u32 = 2_048;

impl JobSpec {
    /// Whether it is a role other than the main one.
    pub fn is_side_role(&self) -> bool {
        self.role.as_ref().is_some_and(|role| role.index > 0)
    }

    /// The specification of each role of a submission. What concerns the whole job comes from the main role.
    pub(crate) fn split_roles(&self) -> Vec<JobSpec> {
        let count = u32::try_from(self.roles.len() + 1).unwrap_or(u32::MAX);
        let side_role = |own: &JobSpec| JobSpec {
            name: own.side_role_name(&self.name),
            user: self.user.clone(),
            uid: self.uid,
            gid: self.gid,
            origin: self.origin.clone(),
            priority: self.priority,
            user_rank: self.user_rank,
            suspendable: self.suspendable,
            suspend_grace_ms: self.suspend_grace_ms,
            time_limit_ms: self.time_limit_ms,
            no_requeue: self.no_requeue,
            pins: self.pins.clone(),
            snapshot: self.snapshot.clone(),
            labels: self.labels.clone().into_iter().chain(own.labels.clone()).collect(),
            after: Vec::new(),
            hold: false,
            begin_unix_ms: 0,
            notify: Vec::new(),
            input: false,
            terminal: None,
            ..own.clone()
        };
        let all = [JobSpec { roles: Vec::new(), ..self.clone() }]
            .into_iter()
            .chain(self.roles.iter().map(side_role));
        let placed = |(index, spec): (u32, JobSpec)| JobSpec {
            role: Some(Role { index, count, ..spec.role.clone().unwrap_or_default() }),
            one_zone: true,
            is_shared: true,
            ..spec
        };
        (0..).zip(all).map(placed).collect()
    }

    /// The job name of this role, in a job with the given name.
    pub(crate) fn side_role_name(&self, job: &str) -> String {
        let role = self.role.as_ref().map_or("", |role| &role.name);
        format!("{}+{role}", &job[..job.floor_char_boundary(254usize.saturating_sub(role.len()))])
    }

    /// Checks a submission with roles, and each of them.
    pub(crate) fn validate_roles(&self) -> Result<(), Refusal> {
        let refuse = |what: String| Err(Refusal::Invalid(what));
        if self.roles.len() >= MAX_ROLES {
            return refuse(format!(
                "the job has {} roles, but the limit is {MAX_ROLES}",
                self.roles.len() + 1
            ));
        }
        let mut names = BTreeSet::new();
        for spec in self.split_roles() {
            let name = spec.role.as_ref().map(|role| role.name.clone()).unwrap_or_default();
            let addresses =
                spec.largest().saturating_mul(if spec.ports.is_empty() { 1 } else { spec.ranks_per_node });
            let fault = if !is_variable_part(&name) || !names.insert(name.clone()) {
                "each role needs its own name of at most 32 lower-case letters, digits and underscores"
                    .to_owned()
            } else if !spec.roles.is_empty() {
                "a role cannot have roles".into()
            } else if spec.array > 0 || !spec.array_numbers.is_empty() {
                "a job with roles cannot be an array; submit it once for each index".into()
            } else if spec.group.contains(',') {
                "a role runs in one group (partition); choose one".into()
            } else if !spec.snapshot.is_empty() && spec.working_directory != self.working_directory {
                "all roles run in the job's code snapshot; give them one working directory".into()
            } else if addresses > MAX_ADDRESSES {
                format!("a role can have at most {MAX_ADDRESSES} nodes, or as many ranks if it has ports")
            } else if let Err(refusal) = spec.validate() {
                refusal.to_string()
            } else {
                continue;
            };
            return refuse(format!("invalid role {name:?}: {fault}"));
        }
        Ok(())
    }
}

impl Job {
    /// The id of its main role, or its own if it has no roles.
    pub fn main_role(&self) -> JobId {
        JobId(self.id.0 - self.spec.role.as_ref().map_or(0, |role| u64::from(role.index)))
    }

    /// The id that its submission returned: that of its array or its main role, or its own.
    pub fn submission(&self) -> JobId {
        self.array_or_id().min(self.main_role())
    }

    /// The ids of all roles, starting with the main one. A job without roles has only its own.
    pub fn role_ids(&self) -> impl Iterator<Item = JobId> + use<> {
        let (first, count) = (self.main_role().0, self.spec.role.as_ref().map_or(1, |role| role.count));
        (first..first + u64::from(count)).map(JobId)
    }

    /// Whether this side role has exited with code 0. It stays pending, because it would run again with the main role.
    pub fn has_role_succeeded(&self) -> bool {
        let has_completed = self.attempt().is_some_and(|attempt| attempt.cause == Some(EndCause::Completed));
        self.spec.is_side_role() && self.state == JobState::Pending && has_completed
    }

    /// Its name among the roles. Empty if it has none.
    pub fn role_name(&self) -> &str {
        self.spec.role.as_ref().map_or("", |role| &role.name)
    }
}
