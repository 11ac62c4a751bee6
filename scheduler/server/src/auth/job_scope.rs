//! The limits of a job token: the jobs that it reaches, and the user token that keeps it valid. This module does no I/O.

use super::tokens::{Kind, Refused, Tokens};
use firefly_types::{ErrorKind, JobId};
use scheduler_core::{Core, Job, Origin};

/// Limits a job's record if a long chain of its submitters is still running.
const MAX_SUBMITTERS: usize = 64;

/// The job whose token a caller has presented.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobScope {
    pub(crate) job: JobId,
    /// The first job of its array, its main role, or the job itself.
    array: JobId,
    submitted_unix_ms: u64,
    /// As in [`Origin::token`].
    token: u32,
}

impl JobScope {
    pub(crate) fn of(job: &Job) -> Self {
        let token = job.spec.origin.as_ref().map_or(0, |origin| origin.token);
        Self { job: job.id, array: job.submission(), submitted_unix_ms: job.submitted_unix_ms, token }
    }

    /// Whether the token may change, enter or read the output of one of its owner's jobs.
    pub(crate) fn reaches(&self, job: &Job) -> bool {
        job.submission() == self.array
            || job.spec.origin.as_ref().is_some_and(|origin| origin.jobs.contains(&self.job))
    }

    /// The origin of a job that this job submits. `token` is the result of [`JobScope::user_token`].
    pub(crate) fn origin(&self, token: u32, core: &Core) -> Origin {
        let earlier = core.job(self.job).and_then(|job| job.spec.origin.as_ref()).map(|origin| &origin.jobs);
        // Jobs that have ended have no token, so a chain of successors does not grow.
        let is_unfinished = |id: &JobId| core.job(*id).is_some_and(|job| !job.state.is_final());
        let earlier = earlier.into_iter().flatten().copied().filter(is_unfinished);
        Origin { token, jobs: [self.job].into_iter().chain(earlier).take(MAX_SUBMITTERS).collect() }
    }

    /// The ID of the user token on which the job's access rests now. 0 means the cluster secret or a Unix account.
    pub(crate) fn user_token(&self, owner: &str, tokens: &Tokens, unix_ms: u64) -> Result<u32, Refused> {
        let refused =
            |cause| Refused(ErrorKind::Unauthenticated, format!("this job token has ended: {cause}"));
        if tokens.access.was_revoked_since(owner, self.submitted_unix_ms) {
            return Err(refused("the job's owner was revoked; ask an administrator"));
        }
        if self.token == 0 {
            return Ok(0);
        }
        let own = || tokens.tokens().filter(|token| token.kind == Kind::Person && token.user == owner);
        // A revoked token may have been stolen, so its jobs never regain access. An expired one can be renewed.
        if !own().any(|token| token.id == self.token && token.revoked_unix_ms == 0) {
            return Err(refused("the user token that submitted the job was revoked; submit the job again"));
        }
        let current = own().find(|token| token.id >= self.token && token.is_alive(unix_ms));
        current.map(|token| token.id).ok_or_else(|| {
            refused("the user token that submitted the job has expired; renew it with `ff token renew`")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{New, Role, TokenRequest};
    use super::*;
    use firefly_types::Nanos;
    use scheduler_core::{Event, JobSpec, Now, Policy};
    use std::time::Duration;

    const NOW: Now = Now { mono: Nanos(1), unix_ms: 10 };

    fn submit(core: &mut Core, origin: Origin, array: u32) {
        let origin = Some(origin);
        let command = vec!["x".into()];
        let spec = JobSpec { command, nodes: 1, ranks_per_node: 1, array, origin, ..JobSpec::default() };
        core.step(Event::Submit { spec, key: String::new() }, NOW);
    }

    fn scope(core: &Core, job: u64) -> JobScope {
        JobScope::of(core.job(JobId(job)).unwrap())
    }

    fn submit_from(core: &mut Core, job: u64) {
        submit(core, scope(core, job).origin(0, core), 0);
    }

    #[test]
    fn a_token_reaches_its_array_and_its_descendants() {
        let mut core = Core::new(Policy::default());
        submit(&mut core, Origin::default(), 2);
        submit_from(&mut core, 1);
        submit_from(&mut core, 3);
        core.step(Event::Stop { job: JobId(3), reason: String::new() }, NOW);
        submit_from(&mut core, 4);
        submit(&mut core, Origin::default(), 0);
        assert_eq!(core.job(JobId(5)).unwrap().spec.origin.as_ref().unwrap().jobs, [JobId(4), JobId(1)]);

        let stored = serde_json::to_string(&core.records()).unwrap();
        let core = Core::restore(Policy::default(), serde_json::from_str::<Vec<_>>(&stored).unwrap(), NOW);
        let reached = |job| -> Vec<u64> {
            core.jobs().filter(|other| scope(&core, job).reaches(other)).map(|other| other.id.0).collect()
        };
        assert_eq!(reached(1), [1, 2, 3, 4, 5]);
        assert_eq!(reached(2), [1, 2]);
        assert_eq!(reached(4), [4, 5]);
        assert_eq!(reached(6), [6]);
    }

    #[test]
    fn access_ends_with_the_submitting_token_unless_that_is_renewed() {
        let mut tokens = Tokens::default();
        let create = |tokens: &mut Tokens, user: &str, from: u64, until: u64| {
            let new = New {
                kind: Kind::Person,
                user: user.into(),
                role: Role::User,
                runs_as: None,
                hash: format!("{user}{until}"),
                made_by: String::new(),
                lasts: Duration::from_millis(until - from),
                opened_by: 0,
            };
            tokens.step(TokenRequest::Create(new), from).unwrap();
        };
        let access = |tokens: &Tokens, owner, token, at| {
            let scope = JobScope { job: JobId(1), array: JobId(1), submitted_unix_ms: 10, token };
            scope.user_token(owner, tokens, at).map_err(|refused| refused.1)
        };
        create(&mut tokens, "ann", 0, 1_000);
        create(&mut tokens, "ann", 0, 100);
        create(&mut tokens, "bob", 0, 1_000);
        assert_eq!(access(&tokens, "ann", 2, 99), Ok(2));
        assert!(access(&tokens, "ann", 2, 100).unwrap_err().contains("expired"));
        create(&mut tokens, "ann", 150, 300);
        assert_eq!(access(&tokens, "ann", 2, 200), Ok(4));
        tokens.step(TokenRequest::Revoke(1), 200).unwrap();
        assert!(access(&tokens, "ann", 1, 200).unwrap_err().contains("revoked"));
        assert_eq!(access(&tokens, "ann", 0, 5_000), Ok(0));
    }
}
