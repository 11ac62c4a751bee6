//! Who asks.

use super::tokens::ENTRY;
use super::{Act, Kind, New, Role, Token, Wish};
use crate::convert::status;
use firefly_types::ErrorKind;
use scheduler_core::{Core, Job};
use std::sync::Arc;
use tonic::{Request, Status};

/// Somebody whom the gate let in.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// As the token says; of a member, as it says itself.
    pub(crate) user: String,
    /// `None`: a member, who may do everything.
    pub(crate) token: Option<Arc<Token>>,
    /// Address of the machine that asks.
    pub(crate) from: String,
}

impl Caller {
    /// Who sent a request. One that did not come through the gate is refused.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get::<Self>().cloned();
        caller.ok_or_else(|| status(ErrorKind::Unauthenticated, "the request is not authenticated"))
    }

    /// Of a person.
    pub(crate) fn role(&self) -> Option<Role> {
        self.token.as_ref().map(|token| token.role)
    }

    /// Whether it is limited to its own jobs.
    pub(crate) fn only_own(&self) -> bool {
        self.role() == Some(Role::User)
    }

    /// Whether jobs of this user are its business.
    pub(crate) fn sees(&self, owner: &str) -> bool {
        !self.only_own() || owner == self.user
    }

    /// Whether it may know of an act: a user of what they did, and of what others did to their jobs.
    pub(crate) fn sees_act(&self, act: &Act) -> bool {
        match self.role() {
            Some(Role::User) => act.owner == self.user || (act.user == self.user && act.token > 0),
            Some(Role::Operator) => !act.to.starts_with("token") || act.user == self.user,
            Some(Role::Admin) | None => true,
        }
    }

    /// Refuses other people's jobs.
    pub(crate) fn check(&self, job: &Job) -> Result<(), Status> {
        if self.sees(&job.spec.user) {
            return Ok(());
        }
        let what = format!("permission denied: {} belongs to another user", job.label());
        Err(status(ErrorKind::PermissionDenied, what))
    }

    /// The jobs that it sees, oldest first.
    pub(crate) fn jobs<'a>(&self, core: &'a Core) -> Box<dyn DoubleEndedIterator<Item = &'a Job> + 'a> {
        if self.only_own() { Box::new(core.jobs_of(&self.user)) } else { Box::new(core.jobs()) }
    }

    /// The newest job of that name that it sees.
    pub(crate) fn job_named<'a>(&self, core: &'a Core, name: &str) -> Option<&'a Job> {
        self.jobs(core).rev().find(|job| job.spec.name == name)
    }

    /// The person's token that proves who it is, also of who has logged in with it; 0: the cluster's secret does.
    fn proof(&self) -> u32 {
        self.token.as_ref().map_or(0, |token| if token.opened_by > 0 { token.opened_by } else { token.id })
    }

    /// Something that it does.
    pub(crate) fn act(&self, did: &str, to: impl ToString, detail: impl ToString) -> Act {
        Act {
            user: self.user.clone(),
            token: self.proof(),
            from: self.from.clone(),
            did: did.into(),
            to: to.to_string(),
            detail: detail.to_string(),
            ..Act::default()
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

    /// A way for it into the page. A member is an administrator there, as everywhere.
    pub(crate) fn entry(&self, hash: String) -> Wish {
        let name = if self.user.is_empty() { "member" } else { &self.user };
        let token = self.token.as_deref();
        Wish::Create(New {
            kind: Kind::Entry,
            user: name.to_owned(),
            role: token.map_or(Role::Admin, |t| t.role),
            runs_as: token.and_then(|t| t.runs_as),
            hash,
            made_by: name.to_owned(),
            lasts: ENTRY,
            opened_by: self.proof(),
        })
    }

    /// A member on its own behalf.
    #[cfg(test)]
    pub(crate) fn member() -> Self {
        Self { user: String::new(), token: None, from: String::new() }
    }

    /// A person, for tests.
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
        Self { user: user.into(), token: Some(Arc::new(token)), from: String::new() }
    }
}
