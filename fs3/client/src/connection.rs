//! The connection to the metadata server: leader discovery, retries and exactly-once changes.
//!
//! It knows nothing of caches or deferred changes. Requests that depend on those go through [`crate::metaio`].

use crate::chunkio::decode;
use crate::lanes::{Lane, Lanes};
use crate::local_attempts::FenceProgress;
use crate::retry::Retry;
use crate::routing::{Routing, RoutingCache};
use crate::stats::{Stats, add};
use crate::transport::Transport;
use crate::{ClientOptions, Credentials, FsError};
use firefly_control::Session;
use firefly_net::Call;
use firefly_proto::meta::{Caller, ChangeTrailer, Inode, RecalledReply, RecalledRequest};
use firefly_proto::meta_compat;
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use futures::future::BoxFuture;
use prost::Message;
use prost::bytes::Bytes;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, Semaphore};
use tokio_util::sync::CancellationToken;

/// Inodes per acknowledgement, which must fit in a request.
pub(crate) const MAX_ACKNOWLEDGED: usize = 2048;

/// The server forgets a silent client's changes after a day. A later retry could run one twice.
const MAX_CHANGE_TIMEOUT: Duration = Duration::from_hours(23);

/// In a storage outage, a change that takes this long leaves its lane to others.
const MIN_PARKED_WAIT: Duration = Duration::from_secs(1);

/// The limit on calls that repeat a refused request in a storage outage. The server may hold each for seconds, and a
/// connection has 256 calls.
const MAX_OUTAGE_CALLS: usize = 48;

static ROOT: Credentials = Credentials::ROOT;

/// The reply to a change, and the inodes that it touched if they are known.
type Changed<R> = (R, Option<Vec<u64>>);

pub(crate) struct Connection {
    pub(crate) net: Arc<dyn Transport>,
    outage_calls: Semaphore,
    pub(crate) session: Arc<Session>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) lanes: Lanes,
    pub(crate) fences: Arc<FenceProgress>,
    /// Held shared while the state that a handover exports changes, and exclusively while the client is quiesced. No
    /// writer waits for it, so a holder may take it again.
    pub(crate) gate: Arc<RwLock<()>>,
    /// The timeout of one attempt.
    pub(crate) timeout: Duration,
    pub(crate) runtime: Handle,
    /// Cancelled when the client ends.
    pub(crate) stop: CancellationToken,
    client: Weak<dyn Send + Sync>,
    routing: RoutingCache,
    /// The server's address, if it is configured.
    fixed: Option<String>,
    /// The server that replied last, and the first one in the routing table at that time.
    answered: Mutex<(String, String)>,
}

/// The inode of a reply that must have one.
pub(crate) fn reply_inode(what: &str, inode: Option<Inode>) -> Result<Inode, FsError> {
    inode.ok_or_else(|| FsError::protocol(&what, "the reply has no inode"))
}

impl Connection {
    pub(crate) fn new(
        options: &ClientOptions,
        (net, routing): (Arc<dyn Transport>, RoutingCache),
        session: Arc<Session>,
        stats: Arc<Stats>,
        (client, stop): (Weak<dyn Send + Sync>, CancellationToken),
    ) -> Self {
        Self {
            net,
            session,
            lanes: Lanes::new(options.meta_lanes),
            outage_calls: Semaphore::new(MAX_OUTAGE_CALLS),
            gate: Arc::default(),
            fences: Arc::default(),
            timeout: options.call_timeout,
            runtime: Handle::current(),
            stop,
            client,
            routing,
            fixed: options.meta.clone(),
            answered: Mutex::default(),
            stats,
        }
    }

    /// Makes a task keep the client alive, so that its session is renewed and its recalls are handled meanwhile.
    pub(crate) fn attach<F: Future<Output = ()>>(&self, task: F) -> impl Future<Output = ()> + use<F> {
        let client = self.client.upgrade();
        futures::FutureExt::map(task, |()| drop(client))
    }

    /// Starts an [attached](Connection::attach) task.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.attach(task));
    }

    fn caller(&self, who: &Credentials, lane: (u32, u64)) -> Caller {
        Caller {
            client_id: self.session.client_id,
            session_epoch: self.session.epoch(),
            channel: lane.0,
            sequence: lane.1,
            uid: who.uid,
            gid: who.gid,
            groups: who.groups.clone(),
            trace_id: rand::random(),
            attempt_epoch: self.session.attempt.0,
            job_id: self.session.attempt.1,
            fence_serial: self.fences.serial.load(Ordering::Acquire),
            ..meta_compat::caller()
        }
    }

    /// The caller of one step in a batch. Only its credentials count.
    pub(crate) fn step_caller(&self, who: &Credentials) -> Caller {
        Caller { trace_id: 0, fence_serial: 0, ..self.caller(who, (0, 1)) }
    }

    /// Acknowledges recalls, and names files that are open without the server's knowledge.
    pub(crate) async fn acknowledge(&self, ids: &[u64], open: &[u64]) -> Result<(), FsError> {
        let request =
            |caller| RecalledRequest { caller: Some(caller), ids: ids.to_vec(), open: open.to_vec() };
        self.ask("acknowledging lease recalls", method::RECALLED, request).await.map(|RecalledReply {}| ())
    }

    /// Sends an idempotent request as root.
    pub(crate) fn ask<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> impl Future<Output = Result<R, FsError>> {
        self.ask_as(&ROOT, self.timeout, what, method, request)
    }

    /// Sends an idempotent request.
    pub(crate) async fn ask_as<Q: Message, R: Message + Default>(
        &self,
        who: &Credentials,
        timeout: Duration,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        let head = || request(self.caller(who, (0, 0))).encode_to_vec();
        let reply = self.call(timeout, Duration::MAX, what, method, &head).await?;
        decode(&what, &reply)
    }

    /// Sends a change that affects no cached inode, as root.
    pub(crate) async fn change<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        Ok(self.change_as(&ROOT, self.timeout, what, method, request).await?.0)
    }

    /// Sends a change. Retries repeat its sequence number, so it takes effect once.
    pub(crate) async fn change_as<Q: Message, R: Message + Default>(
        &self,
        who: &Credentials,
        timeout: Duration,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<Changed<R>, FsError> {
        let _awake = self.gate.read().await;
        let lane = self.lanes.take().await;
        // The server may need a chain that is down, for a truncation or for another node's flush.
        let park_in_outage = async {
            tokio::time::sleep(MIN_PARKED_WAIT).await;
            self.routing.wait_until(Routing::has_unwritable_chain).await;
            lane.park();
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = self.change_on(&lane, who, timeout, what, method, request) => result,
            never = park_in_outage => never,
        };
        if !matches!(result, Err(FsError::GaveUp { .. })) {
            lane.answered();
        }
        result
    }

    /// Sends a change on a lane that the caller keeps.
    pub(crate) async fn change_on<Q: Message, R: Message + Default>(
        &self,
        lane: &Lane<'_>,
        who: &Credentials,
        timeout: Duration,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<Changed<R>, FsError> {
        let head = || request(self.caller(who, (lane.channel(), lane.sequence()))).encode_to_vec();
        let reply = self.call(timeout, MAX_CHANGE_TIMEOUT, what, method, &head).await?;
        let trailer: ChangeTrailer = decode(&what, &reply)?;
        Ok((decode(&what, &reply)?, trailer.touched.map(|touched| touched.inode_ids)))
    }

    /// The server for the `nth` attempt of a round: first the one that replied last, then the others.
    fn choose<'a>(&'a self, servers: &'a [String], nth: usize) -> Option<&'a String> {
        if self.fixed.is_some() {
            return self.fixed.as_ref();
        }
        let (answered, first) = &*lock(&self.answered);
        let has_new_leader = servers.first() != Some(first);
        let start = if has_new_leader { None } else { servers.iter().position(|server| server == answered) };
        servers.get((start.unwrap_or(0) + nth) % servers.len().max(1))
    }

    /// Boxed, because the future is large and operations that the cache answers would copy it too.
    fn call<'a>(
        &'a self,
        timeout: Duration,
        max_total: Duration,
        what: &'a str,
        method: u16,
        head: &'a (dyn Fn() -> Vec<u8> + Sync),
    ) -> BoxFuture<'a, Result<Bytes, FsError>> {
        Box::pin(self.call_with_retries(timeout, max_total, what, method, head))
    }

    async fn call_with_retries(
        &self,
        timeout: Duration,
        max_total: Duration,
        what: &str,
        method: u16,
        head: &(dyn Fn() -> Vec<u8> + Sync),
    ) -> Result<Bytes, FsError> {
        let (mut retry, mut nth) = (Retry::new(&what, &self.stats, &self.session), 0);
        retry.limit(max_total);
        // That of the likely leader. Followers only refuse the connection, which would hide the cause.
        let (mut first_failure, mut was_refused) = (None, false);
        let missing =
            |missing: &str| FsError::NoServer { what: what.to_owned(), missing: missing.to_owned() };
        loop {
            let is_limited =
                was_refused && method != method::WATCH && self.routing.current().has_unwritable_chain();
            let permit = if is_limited { self.outage_calls.acquire().await.ok() } else { None };
            let routing = self.routing.current();
            let servers = routing.meta_servers();
            let mut failure = match (self.choose(servers, nth), servers.first()) {
                (Some(server), first) => {
                    let first = first.unwrap_or(server);
                    let call = Call { method, head: head().into(), send: None, recv: None, timeout };
                    let answer = tokio::select! {
                        biased;
                        answer = self.net.call(server, call) => answer.map_err(|error| FsError::call(&what, error)),
                        // The old leader's machine may be down, so that the call would only time out.
                        () = self.routing.meta_replaced(first), if self.fixed.is_none() => {
                            nth = 0;
                            Err(missing("the metadata server failed over"))
                        }
                    };
                    match answer {
                        Ok(response) => {
                            let mut answered = lock(&self.answered);
                            if answered.0 != *server || answered.1 != *first {
                                *answered = (server.clone(), first.clone());
                            }
                            drop(answered);
                            add(&self.stats.meta_calls, 1);
                            retry.done();
                            return Ok(response.head);
                        }
                        Err(error) => error,
                    }
                }
                (None, _) => missing("the routing table lists no metadata server"),
            };
            drop(permit);
            was_refused = matches!(failure, FsError::Remote { .. });
            if !failure.kind().is_retryable() {
                retry.done();
                return Err(failure);
            }
            // A server that returns the error itself is the leader. Otherwise, try each server before the next delay.
            if matches!(failure, FsError::Call { .. }) {
                nth += 1;
                if nth < servers.len() && self.fixed.is_none() {
                    first_failure.get_or_insert(failure);
                    continue;
                }
                (nth, failure) = (0, first_failure.unwrap_or(failure));
            }
            first_failure = None;
            let new_routing = self.routing.wait_newer(routing.version(), Duration::from_secs(60));
            retry.again(failure, new_routing).await?;
        }
    }
}
