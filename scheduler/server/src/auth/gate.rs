//! Authentication and authorisation of every request to the scheduler.

use super::rights::{NODE_METHODS, NOT_FOR_JOBS, may};
use super::{AccountId, Caller, JobTokens, Keys, Kind, Refused, Role, Token, Tokens, hash_of};
use crate::convert::status;
use crate::shares::{Share, Shares};
use firefly_control::unix_auth::UnixIdentity;
use firefly_control::{
    AddToken, CheckToken, Sender, USER_HEADER, USER_TOKEN_PREFIX, split_token, token_of, with_server_key,
};
use firefly_types::key::KeyGrant;
use firefly_types::{ClusterSecret, ErrorKind, lock};
use futures::future::Either;
use std::collections::BTreeSet;
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::futures::TaskLocalFuture;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Extensions, Request, Response};
use tonic::metadata::MetadataMap;
use tower::{Layer, Service};

/// How often a stream checks that its job token is still valid.
const JOB_TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Verifies the cluster secret and user tokens.
#[derive(Clone)]
pub(crate) struct Gate {
    secret: ClusterSecret,
    members: CheckToken,
    /// The credentials that the inner services expect.
    passed: AddToken,
    people: watch::Receiver<Arc<Tokens>>,
    jobs: JobTokens,
    /// `None` in a cluster without a file system.
    keys: Option<Arc<Keys>>,
    shares: Shares,
    /// The Unix accounts that had no record when they were admitted.
    newcomers: Arc<Mutex<BTreeSet<AccountId>>>,
}

fn now() -> u64 {
    crate::actor::now().unix_ms
}

impl From<Refused> for Status {
    fn from(Refused(kind, why): Refused) -> Self {
        status(kind, why)
    }
}

impl Gate {
    pub(crate) fn new(
        secret: &ClusterSecret,
        people: watch::Receiver<Arc<Tokens>>,
        jobs: JobTokens,
        keys: Option<Arc<Keys>>,
    ) -> Self {
        let (members, passed) = (CheckToken::new(secret), AddToken::member(secret));
        let (shares, newcomers) = Default::default();
        Self { secret: secret.clone(), members, passed, people, jobs, keys, shares, newcomers }
    }

    /// Notes an account that is in use, so that its deletion is noticed.
    pub(crate) fn notice(&self, user: &str, uid: u32) {
        if self.people.borrow().access.account(user, uid).is_none() {
            lock(&self.newcomers).insert((user.to_owned(), uid));
        }
    }

    pub(crate) fn newcomers(&self) -> BTreeSet<AccountId> {
        lock(&self.newcomers).clone()
    }

    pub(crate) fn secret(&self) -> &ClusterSecret {
        &self.secret
    }

    fn job_caller(&self, attempt: &str, from: String) -> Result<Caller, Status> {
        let ended =
            || status(ErrorKind::Unauthenticated, "this job token has expired: its attempt has ended");
        let (token, scope) = self.jobs.find(attempt).ok_or_else(ended)?;
        let user_token = scope.user_token(&token.user, &self.people(), now())?;
        Ok(Caller { job: Some((scope, user_token)), ..Caller::with_token(token, from) })
    }

    pub(crate) fn keys(&self) -> Result<&Arc<Keys>, Status> {
        let message = "the scheduler cannot use access keys: set `manager` in its configuration";
        self.keys.as_ref().ok_or_else(|| status(ErrorKind::Unsupported, message))
    }

    /// The grant of a compute node's key, if the request has one and is one that agents make.
    fn admit_node(&self, headers: &MetadataMap, path: &str) -> Result<Option<KeyGrant>, Status> {
        let key = self.members.key(headers).filter(|key| key.node.is_some() && NODE_METHODS.contains(&path));
        key.map(|key| self.keys()?.check(&key).map(|()| key)).transpose()
    }

    /// The stored hash of a token.
    pub(crate) fn hash(&self, token: &str) -> String {
        hash_of(&self.secret, split_token(token).0)
    }

    /// A user token in the form given to the user.
    pub(crate) fn hand_out(&self, token: &str) -> String {
        with_server_key(token, &self.secret)
    }

    /// Looks up a presented token, if it is currently valid.
    pub(crate) fn token(&self, presented: &str) -> Result<Arc<Token>, Status> {
        let hash = self.hash(presented);
        Ok(self.people.borrow().find(&hash, now())?)
    }

    pub(crate) fn people(&self) -> Arc<Tokens> {
        self.people.borrow().clone()
    }

    /// Authenticates a request and checks that its sender may call `path`.
    fn admit(&self, headers: &mut MetadataMap, path: &str, from: String) -> Result<Caller, Status> {
        let presented = token_of(headers).filter(|token| token.starts_with(USER_TOKEN_PREFIX));
        let Some(presented) = presented else {
            self.members.check(headers)?;
            let user = headers.get(USER_HEADER).and_then(|user| user.to_str().ok()).unwrap_or_default();
            return Ok(Caller { user: user.to_owned(), token: None, from, job: None });
        };
        let caller = if let Some(attempt) = JobTokens::verify(presented, &self.secret) {
            self.job_caller(&attempt, from)?
        } else if let Some(identity) = UnixIdentity::verify(presented, &self.secret) {
            self.notice(&identity.user, identity.uid);
            Caller::with_token(self.people().admit_unix(&identity, now())?, from)
        } else {
            Caller::with_token(self.token(presented)?, from)
        };
        // Session tokens and login links are not valid for gRPC.
        if caller.token.as_ref().is_some_and(|token| matches!(token.kind, Kind::Entry | Kind::Login)) {
            return Err(status(ErrorKind::Unauthenticated, "this token is only valid for the web UI"));
        }
        if caller.job.is_some() && NOT_FOR_JOBS.contains(&path) {
            let what = "permission denied: a job token covers only jobs; use the mount, or a user token";
            return Err(status(ErrorKind::PermissionDenied, what));
        }
        allowed(caller.role(), path)?;
        self.passed.add_to(headers);
        Ok(caller)
    }

    /// Completes with the reason when the caller's token expires or is revoked. Never completes for
    /// cluster members.
    pub(crate) async fn ended(&self, caller: &Caller) -> Status {
        let Some(token) = &caller.token else { return std::future::pending().await };
        if token.kind == Kind::Job {
            loop {
                match self.job_caller(&token.hash, String::new()) {
                    Ok(_) => tokio::time::sleep(JOB_TOKEN_CHECK_INTERVAL).await,
                    Err(ended) => return ended,
                }
            }
        }
        let mut people = self.people.clone();
        loop {
            people.mark_unchanged();
            let found = people.borrow().revalidate(token, now());
            let token = match found {
                Ok(token) => token,
                Err(refused) => return refused.into(),
            };
            // Clamped to the timer's range.
            let left = Duration::from_millis(token.expires_unix_ms.saturating_sub(now()).clamp(1, 1 << 30));
            tokio::select! {
                changed = people.changed() => {
                    if changed.is_err() {
                        return std::future::pending().await;
                    }
                }
                () = tokio::time::sleep(left) => {}
            }
        }
    }
}

/// The IP address of a request's sender.
pub(crate) fn sender(extensions: &Extensions) -> String {
    let connection = extensions.get::<Sender>().and_then(|sender| sender.address);
    connection.map(|address| address.ip().to_canonical().to_string()).unwrap_or_default()
}

/// Rejects a role that may not call `path`.
pub(crate) fn allowed(role: Option<Role>, path: &str) -> Result<(), Status> {
    may(role, path).map_or(Ok(()), |why| Err(status(ErrorKind::PermissionDenied, why)))
}

/// A layer that authenticates requests.
#[derive(Clone)]
pub(crate) struct Guard(pub(crate) Gate);

impl<S> Layer<S> for Guard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { gate: self.0.clone(), inner }
    }
}

/// A service wrapped in authentication.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    gate: Gate,
    inner: S,
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for Guarded<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<Ready<Result<Response<Body>, S::Error>>, TaskLocalFuture<Share, S::Future>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let from = sender(request.extensions());
        let path = request.uri().path().to_owned();
        let mut headers = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        let extensions = request.extensions_mut();
        // A node is no `Caller`, so the services for users refuse it in any case.
        let admitted = self.gate.admit_node(&headers, &path).and_then(|node| match node {
            Some(key) => {
                extensions.insert(key);
                Ok(())
            }
            None => self.gate.admit(&mut headers, &path, from).map(|caller| drop(extensions.insert(caller))),
        });
        *request.headers_mut() = headers.into_headers();
        match admitted {
            Ok(()) => {
                let user = request.extensions().get::<Caller>().map(|caller| caller.user.clone());
                Either::Right(self.gate.shares.charge(&user.unwrap_or_default(), self.inner.call(request)))
            }
            Err(status) => Either::Left(ready(Ok(status.into_http()))),
        }
    }
}
