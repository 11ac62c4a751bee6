//! Job tokens, with which a running job acts for its owner.
//!
//! A token names an attempt and carries a MAC, so nothing is stored. It is valid until that attempt has ended, within
//! the limits of its [`JobScope`].

use super::job_scope::JobScope;
use super::{Kind, Role, Token};
use firefly_control::USER_TOKEN_PREFIX;
use firefly_types::secret::{from_hex, to_hex};
use firefly_types::{ClusterSecret, JobId, lock};
use scheduler_core::{Core, Job, Stage};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// The token id of all jobs in the audit log.
const AUDIT_ID: u32 = u32::MAX;
const DOMAIN: &[u8] = b"firefly job token v1";

/// The owners of the attempts that have not ended.
#[derive(Clone, Default)]
pub(crate) struct JobTokens(Arc<Mutex<HashMap<JobId, JobToken>>>);

type JobToken = (Arc<Token>, JobScope);

/// The bytes that identify a job's attempt. The submission time separates jobs that share an id after a restore.
fn attempt_id(job: &Job) -> Vec<u8> {
    [&job.id.0.to_be_bytes()[..], &job.epoch().0.to_be_bytes(), &job.submitted_unix_ms.to_be_bytes()].concat()
}

/// The token of a job's current attempt. `None` for a job without an owner.
pub(crate) fn job_token(job: &Job, secret: &ClusterSecret) -> Option<String> {
    let id = attempt_id(job);
    let token = format!("{USER_TOKEN_PREFIX}{}{}", to_hex(&id), to_hex(&secret.prove(&[DOMAIN, &id])));
    (!job.spec.user.is_empty()).then(|| firefly_control::with_server_key(&token, secret))
}

impl JobTokens {
    pub(crate) fn of(core: &Core) -> Self {
        let tokens = Self::default();
        core.jobs().for_each(|job| tokens.update(job));
        tokens
    }

    /// Follows a change of a job.
    pub(crate) fn update(&self, job: &Job) {
        if job.attempt().is_none_or(|attempt| attempt.stage == Stage::Ended) {
            lock(&self.0).remove(&job.id);
            return;
        }
        let token = Token {
            id: AUDIT_ID,
            kind: Kind::Job,
            user: job.spec.user.clone(),
            role: Role::User,
            runs_as: Some((job.spec.uid, job.spec.gid)),
            hash: to_hex(&attempt_id(job)),
            made_unix_ms: 0,
            made_by: job.id.to_string(),
            expires_unix_ms: u64::MAX,
            revoked_unix_ms: 0,
            opened_by: 0,
        };
        lock(&self.0).insert(job.id, (Arc::new(token), JobScope::of(job)));
    }

    /// The attempt that a presented token proves, as in [`Token::hash`]. `None` if it is not a job token.
    pub(crate) fn verify(presented: &str, secret: &ClusterSecret) -> Option<String> {
        let bytes = from_hex(presented.strip_prefix(USER_TOKEN_PREFIX)?, usize::MAX)?;
        let (id, proof) = bytes.split_last_chunk::<32>()?;
        (!id.is_empty() && secret.verify(&[DOMAIN, id], proof)).then(|| to_hex(id))
    }

    /// The token of an attempt that has not ended.
    pub(crate) fn find(&self, attempt: &str) -> Option<JobToken> {
        let job = JobId(u64::from_str_radix(attempt.get(..16)?, 16).ok()?);
        lock(&self.0).get(&job).filter(|(token, _)| token.hash == attempt).cloned()
    }
}
