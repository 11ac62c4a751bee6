//! The count of each user's open streams.

use crate::actor::Handle;
use crate::convert::status;
use firefly_types::{ErrorKind, lock};
use scheduler_core::Policy;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tonic::Status;

/// Each kind is counted separately, so that forgotten log readers cannot keep their user from waiting for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum StreamKind {
    Session,
    Watch,
    Log,
    Input,
    Trace,
    Stacks,
}

impl StreamKind {
    fn noun(self) -> &'static str {
        match self {
            Self::Session => "sessions and forwarded connections",
            Self::Watch => "job watches",
            Self::Log => "log readers",
            Self::Input => "input streams",
            Self::Trace => "trace requests",
            Self::Stacks => "requests for stacks",
        }
    }

    /// The limit and its setting.
    fn limit(self, policy: &Policy) -> (u64, &'static str) {
        match self {
            Self::Session => (policy.max_sessions_per_user, "max_sessions_per_user"),
            _ => (policy.max_streams_per_user, "max_streams_per_user"),
        }
    }
}

type Key = (String, StreamKind);

/// The open streams of all users.
#[derive(Clone, Default)]
pub(crate) struct Streams(Arc<Mutex<HashMap<Key, u64>>>);

/// One open stream. It is counted until this is dropped.
pub(crate) struct Permit {
    streams: Streams,
    key: Key,
}

impl Streams {
    /// Counts a new stream, unless the user has reached the limit.
    pub(crate) async fn open(&self, actor: &Handle, user: &str, kind: StreamKind) -> Result<Permit, Status> {
        let (limit, setting) = actor.query(move |view| kind.limit(view.core.policy())).await?;
        let key = (user.to_owned(), kind);
        let mut counts = lock(&self.0);
        if counts.get(&key).copied().unwrap_or(0) >= limit {
            let message = format!(
                "cannot open another stream: user {user:?} has reached the limit of {limit} {}; close some, or ask \
                 an administrator to raise `{setting}`",
                kind.noun()
            );
            return Err(status(ErrorKind::QuotaExceeded, message));
        }
        *counts.entry(key.clone()).or_default() += 1;
        Ok(Permit { streams: self.clone(), key })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = lock(&self.streams.0);
        match counts.get_mut(&self.key) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = counts.remove(&self.key),
        }
    }
}
