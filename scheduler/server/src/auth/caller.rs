//! The identity and permissions of a request's sender.

use super::job_scope::JobScope;
use super::tokens::{LOGIN_LINK_LIFETIME, UNIX_ID};
use super::{AuditEntry, Kind, New, Role, Token, TokenRequest};
use crate::convert::status;
use firefly_types::{ErrorKind, JobId};
use scheduler_core::{Core, Job, Origin};
use std::sync::Arc;
use tonic::{Request, Status};

/// An authenticated client.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The token's user, or the name that a cluster member gave.
    pub(crate) user: String,
    /// `None` for a cluster member, which has all permissions.
    pub(crate) token: Option<Arc<Token>>,
    /// The client's IP address.
    pub(crate) from: String,
    /// With a job token: its scope, and the ID of the user token on which it rests.
    pub(super) job: Option<(JobScope, u32)>,
}

impl Caller {
    /// The holder of a user token or a web session.
    pub(crate) fn with_token(token: Arc<Token>, from: String) -> Self {
        Self { user: token.user.clone(), token: Some(token), from, job: None }
    }

    /// The sender of a request. Fails if the request bypassed authentication.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get::<Self>().cloned();
        caller.ok_or_else(|| status(ErrorKind::Unauthenticated, "the request is not authenticated"))
    }

    /// The token's role. `None` for a cluster member.
    pub(crate) fn role(&self) -> Option<Role> {
        self.token.as_ref().map(|token| token.role)
    }

    /// Whether it is limited to its own jobs.
    pub(crate) fn only_own(&self) -> bool {
        self.role() == Some(Role::User)
    }

    /// Whether it may access the jobs of `owner`.
    pub(crate) fn sees(&self, owner: &str) -> bool {
        !self.only_own() || owner == self.user
    }

    /// Whether it is the owner of the jobs of `owner`. With the cluster secret, a caller or a job may name no user.
    pub(crate) fn owns(&self, owner: &str) -> bool {
        owner == self.user || (self.token.is_none() && (self.user.is_empty() || owner.is_empty()))
    }

    /// Whether it may read an audit entry. A user sees their own actions, and actions on their
    /// jobs.
    pub(crate) fn sees_act(&self, act: &AuditEntry) -> bool {
        match self.role() {
            Some(Role::User) => act.owner == self.user || (act.user == self.user && act.token > 0),
            Some(Role::Operator) => !act.to.starts_with("token") || act.user == self.user,
            Some(Role::Admin) | None => true,
        }
    }

    /// Whether a job or array is within the scope of the caller's job token. Other callers have no such limit.
    pub(crate) fn reaches(&self, job: JobId, core: &Core) -> bool {
        // An array has the ID of its first job, which may have been removed.
        self.job.is_none_or(|(scope, _)| core.members(job).next().is_some_and(|job| scope.reaches(job)))
    }

    /// Rejects access to another user's job, and to a job outside the scope of a job token.
    pub(crate) fn check(&self, job: &Job) -> Result<(), Status> {
        self.check_user(job)?;
        let Some((scope, _)) = self.job.filter(|(scope, _)| !scope.reaches(job)) else { return Ok(()) };
        let what = format!(
            "permission denied: the token of {} covers only that job, its array and the jobs that it submits; \
             use a user token for {}",
            scope.job,
            job.label()
        );
        Err(status(ErrorKind::PermissionDenied, what))
    }

    /// The origin of a job that this caller submits.
    pub(crate) fn origin(&self, core: &Core) -> Origin {
        if let Some((scope, token)) = self.job {
            return scope.origin(token, core);
        }
        let id = |token: &Token| if token.kind == Kind::Person { token.id } else { token.opened_by };
        // A Unix account has no stored token, and an unknown ID counts as a revoked one.
        Origin {
            token: self.token.as_deref().map(id).filter(|id| *id != UNIX_ID).unwrap_or(0),
            jobs: Vec::new(),
        }
    }

    /// Rejects access to another user's job.
    pub(crate) fn check_user(&self, job: &Job) -> Result<(), Status> {
        if self.sees(&job.spec.user) {
            return Ok(());
        }
        let what = format!("permission denied: {} belongs to another user", job.label());
        Err(status(ErrorKind::PermissionDenied, what))
    }

    /// The visible jobs, oldest first.
    pub(crate) fn jobs<'a>(&self, core: &'a Core) -> Box<dyn DoubleEndedIterator<Item = &'a Job> + 'a> {
        if self.only_own() { Box::new(core.jobs_of(&self.user)) } else { Box::new(core.jobs()) }
    }

    /// The newest visible job with this name. An operator's own comes first, because users share names such as `python`.
    pub(crate) fn job_named<'a>(&self, core: &'a Core, name: &str) -> Option<&'a Job> {
        core.jobs_of(&self.user).rev().chain(self.jobs(core).rev()).find(|job| job.spec.name == name)
    }

    /// The id of the user token behind this request or its web session. 0 means the cluster secret.
    fn proof(&self) -> u32 {
        self.token.as_ref().map_or(0, |token| if token.opened_by > 0 { token.opened_by } else { token.id })
    }

    /// An audit entry for an action by this caller.
    pub(crate) fn act(&self, did: &str, to: impl ToString, detail: impl ToString) -> AuditEntry {
        AuditEntry {
            user: self.user.clone(),
            token: self.proof(),
            from: match self.token.as_ref().filter(|token| token.kind == Kind::Job) {
                Some(token) => format!("{} on {}", token.made_by, self.from),
                None => self.from.clone(),
            },
            did: did.into(),
            to: to.to_string(),
            detail: detail.to_string(),
            ..AuditEntry::default()
        }
    }

    /// `reason`, or the caller's name if it is empty, as in "stopped by ann".
    pub(crate) fn reason_or_name(&self, verb: &str, reason: &str) -> String {
        if reason.is_empty() && !self.user.is_empty() {
            format!("{verb} by {}", self.user)
        } else {
            reason.to_owned()
        }
    }

    /// A request for a one-time login link. A cluster member gets the admin role.
    pub(crate) fn entry(&self, hash: String) -> TokenRequest {
        let name = if self.user.is_empty() { "member" } else { &self.user };
        let token = self.token.as_deref();
        TokenRequest::Create(New {
            kind: Kind::Entry,
            user: name.to_owned(),
            role: token.map_or(Role::Admin, |t| t.role),
            runs_as: token.and_then(|t| t.runs_as),
            hash,
            made_by: name.to_owned(),
            lasts: LOGIN_LINK_LIFETIME,
            opened_by: self.proof(),
        })
    }

    /// A cluster member without a user name.
    #[cfg(test)]
    pub(crate) fn member() -> Self {
        Self { user: String::new(), token: None, from: String::new(), job: None }
    }

    /// A user with a token, for tests.
    #[cfg(test)]
    pub(crate) fn person(user: &str, role: Role) -> Self {
        let token = Token {
            id: 1,
            kind: Kind::Person,
            user: user.into(),
            role,
            runs_as: None,
            hash: String::new(),
            made_unix_ms: 0,
            made_by: String::new(),
            expires_unix_ms: u64::MAX,
            revoked_unix_ms: 0,
            opened_by: 0,
        };
        Self::with_token(Arc::new(token), String::new())
    }
}
