//! Calls to the meta server, retried; changes travel on exactly-once lanes.

use crate::FsError;
use crate::cache::MetaCache;
use crate::cache::changes::{InFlight, Scope};
use crate::chunkio::decode;
use crate::data::atime::PendingAtimes;
use crate::data::deferred_close::DeferredCloses;
use crate::delegation::Delegations;
use crate::delegation::fence::{Fence, Fenced};
use crate::delegation::journal::Journal;
use crate::lanes::{Lane, Lanes};
use crate::options::ClientOptions;
use crate::retry::Retry;
use crate::routing::RoutingCache;
use crate::stats::{Stats, add};
use crate::transport::Transport;
use firefly_control::Session;
use firefly_net::Call;
use firefly_proto::meta::{Caller, ChangeTrailer, Inode, RecalledReply, RecalledRequest};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use futures::future::BoxFuture;
use prost::Message;
use prost::bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::RwLock;

/// On whose behalf an operation runs.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Credentials {
    /// User.
    pub uid: u32,
    /// Primary group.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Permission bits that something new does not get, unless its directory has a default access list.
    pub umask: u32,
}

impl Credentials {
    /// The superuser: for operations that the kernel has already authorized.
    pub const ROOT: Credentials = Credentials { uid: 0, gid: 0, groups: Vec::new(), umask: 0 };

    /// A user without supplementary groups.
    pub fn user(uid: u32, gid: u32) -> Self {
        Self { uid, gid, ..Self::ROOT }
    }

    pub(crate) const READ: u32 = 4;
    pub(crate) const WRITE: u32 = 2;
    pub(crate) const EXECUTE: u32 = 1;

    pub(crate) fn is_in(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }

    /// Whether the server would certainly grant these rights. It alone evaluates access lists.
    pub(crate) fn may(&self, attr: &Inode, rights: u32) -> bool {
        if self.uid == 0 {
            let is_file = attr.kind() == firefly_proto::meta::InodeKind::File;
            return !is_file || rights & Self::EXECUTE == 0 || attr.mode & 0o111 != 0;
        }
        !attr.has_access_list
            && fs3_core::mode_bits::grants(attr.mode, self.uid == attr.uid, self.is_in(attr.gid), rights)
    }
}

pub(crate) struct MetaIo {
    pub(crate) net: Arc<dyn Transport>,
    routing: RoutingCache,
    session: Arc<Session>,
    pub(crate) lanes: Lanes,
    /// Shared by all that changes what `handover` tells another process; exclusive while the client rests. Nobody waits for
    /// it exclusively, so who shares it may take it again.
    pub(crate) gate: Arc<RwLock<()>>,
    fixed: Option<String>,
    /// The server that answered last, and the one that the routing table named first then.
    answered: Mutex<(String, String)>,
    timeout: Duration,
    /// This client answers recalls.
    leases: AtomicBool,
    stats: Arc<Stats>,
    pub(crate) delegations: Delegations,
    pub(crate) deferred_closes: DeferredCloses,
    pub(crate) atimes: PendingAtimes,
    pub(crate) cache: MetaCache,
    pub(crate) journal: Journal,
    pub(crate) fence: Fence,
}

/// Inodes per acknowledgement, which must fit in a request.
pub(crate) const MAX_ACKNOWLEDGED: usize = 2048;

/// Whether the answer depends on names that this client has made or removed, as far as its programs know.
fn follows_names(method: u16) -> bool {
    use method::*;
    matches!(
        method,
        LOOKUP
            | SET_ATTR
            | CREATE
            | CLONE
            | FILL
            | LINK
            | UNLINK
            | RENAME
            | READ_DIR
            | OPEN
            | STAT_FS
            | SET_XATTR
            | GET_XATTR
            | LIST_XATTR
            | REMOVE_XATTR
            | REMOVE_TREE
            | LIST_TRASH
            | RESTORE
            | EMPTY_TRASH
            | SET_QUOTA
            | LIST_QUOTAS
    )
}

/// The directories and names that a change affects.
fn affected(scope: Scope<'_>) -> Vec<Fenced> {
    match scope {
        Scope::Inodes(ids) => ids.iter().copied().map(Fenced::Directory).collect(),
        Scope::NewName((dir, _), _) => vec![Fenced::Directory(dir)],
        Scope::Names(names) => names
            .iter()
            .flat_map(|(dir, name)| [Fenced::Directory(*dir), Fenced::Name(*dir, name.to_vec())])
            .collect(),
        Scope::Nothing | Scope::Unknown => Vec::new(),
    }
}

fn decode_change<R: Message + Default>(what: &str, head: &Bytes) -> Result<(R, Option<Vec<u64>>), FsError> {
    let trailer: ChangeTrailer = decode(&what, head)?;
    Ok((decode(&what, head)?, trailer.touched.map(|touched| touched.inode_ids)))
}

impl MetaIo {
    pub(crate) fn new(
        options: &ClientOptions,
        net: Arc<dyn Transport>,
        routing: RoutingCache,
        session: Arc<Session>,
        stats: Arc<Stats>,
    ) -> Self {
        Self {
            net,
            routing,
            session,
            lanes: Lanes::new(options.meta_lanes),
            gate: Arc::default(),
            fixed: options.meta.clone(),
            answered: Mutex::default(),
            timeout: options.call_timeout,
            leases: AtomicBool::new(options.leases),
            stats,
            delegations: Delegations::default(),
            deferred_closes: DeferredCloses::default(),
            atimes: PendingAtimes::default(),
            cache: MetaCache::default(),
            journal: Journal::default(),
            fence: Fence::default(),
        }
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
            leases: self.leases.load(Ordering::Relaxed),
            shares: true,
            renews: true,
        }
    }

    /// The caller of one step in a batch. Only its credentials count.
    pub(crate) fn step_caller(&self, who: &Credentials) -> Caller {
        Caller { trace_id: 0, ..self.caller(who, (0, 1)) }
    }

    /// Commits all operations that were acknowledged before the call.
    pub(crate) async fn flush_deferred(&self) -> Result<(), FsError> {
        let end = self.journal.end();
        if let Some(commits) = self.delegations.commit_creates(end) {
            commits.await;
        }
        self.journal.wait_for(end).await
    }

    /// Acknowledges recalls, and names files that are open without the server's knowledge.
    pub(crate) async fn acknowledge(&self, ids: &[u64], open: &[u64]) -> Result<(), FsError> {
        let request =
            |caller| RecalledRequest { caller: Some(caller), ids: ids.to_vec(), open: open.to_vec() };
        let (what, root) = ("acknowledging lease recalls", Credentials::ROOT);
        self.ask_within(self.timeout, what, method::RECALLED, &root, request).await.map(|RecalledReply {}| ())
    }

    /// The server does not know leases: one that does, and takes its place, must not wait for this client's answers.
    pub(crate) fn answers_nothing(&self) {
        self.leases.store(false, Ordering::Relaxed);
    }

    /// A question: may be asked twice.
    pub(crate) async fn ask<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        who: &Credentials,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        if follows_names(method) {
            self.flush_deferred().await?;
        }
        self.ask_within(self.timeout, what, method, who, request).await
    }

    /// As [`MetaIo::ask`], where the server takes its time for an answer.
    pub(crate) async fn ask_within<Q: Message, R: Message + Default>(
        &self,
        limit: Duration,
        what: &str,
        method: u16,
        who: &Credentials,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        let head =
            self.call(limit, what, method, &|| request(self.caller(who, (0, 0))).encode_to_vec()).await?;
        decode(&what, &head)
    }

    /// A change: a retry repeats its lane and number, so that it happens once.
    pub(crate) async fn change<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        who: (&Credentials, Scope<'_>),
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        self.change_within(self.timeout, what, method, who, request).await
    }

    /// As [`MetaIo::change`], where the server takes its time for an answer.
    pub(crate) async fn change_within<Q: Message, R: Message + Default>(
        &self,
        limit: Duration,
        what: &str,
        method: u16,
        (who, scope): (&Credentials, Scope<'_>),
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        // First, so that no deferred change of the same entries can follow the flush.
        let in_flight = self.cache.begin_change(scope);
        if follows_names(method) {
            self.flush_deferred().await?;
            if in_flight.is_some()
                && let Err(error) = self.fence.check(|| affected(scope))
            {
                in_flight.into_iter().for_each(InFlight::refused);
                return Err(error);
            }
        }
        for open in in_flight.iter().flat_map(|in_flight| in_flight.open.chunks(MAX_ACKNOWLEDGED)) {
            self.acknowledge(&[], open).await?;
        }
        if matches!(method, method::UNLINK | method::RENAME) {
            // A file that is removed while it has a session takes one more transaction.
            self.deferred_closes.expedite();
        }
        let _awake = self.gate.read().await;
        let lane = self.lanes.take().await;
        let head = || request(self.caller(who, (lane.channel(), lane.sequence()))).encode_to_vec();
        let result = self.call(limit, what, method, &head).await.and_then(|head| decode_change(what, &head));
        match &result {
            Err(FsError::GaveUp { .. }) => drop(lane),
            _ => lane.answered(),
        }
        match (in_flight, &result) {
            (Some(in_flight), Ok((_, touched))) => in_flight.committed(touched.as_deref()),
            (Some(in_flight), Err(FsError::Remote { error, .. })) if !error.kind.is_fault() => {
                in_flight.refused()
            }
            _ => {}
        }
        result.map(|(reply, _)| reply)
    }

    /// Sends a change on a lane that the caller keeps. Also returns the inodes that it touched, if they are known.
    pub(crate) async fn send_change<Q: Message, R: Message + Default>(
        &self,
        lane: &Lane<'_>,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<(R, Option<Vec<u64>>), FsError> {
        let head =
            || request(self.caller(&Credentials::ROOT, (lane.channel(), lane.sequence()))).encode_to_vec();
        decode_change(what, &self.call(self.timeout, what, method, &head).await?)
    }

    /// The server to ask at the `nth` try of a round: the one that answered last, then the others.
    fn choose<'a>(&'a self, servers: &'a [String], nth: usize) -> Option<&'a String> {
        if self.fixed.is_some() {
            return self.fixed.as_ref();
        }
        let (answered, first) = &*lock(&self.answered);
        let is_news = servers.first() != Some(first);
        let start = if is_news { None } else { servers.iter().position(|server| server == answered) };
        servers.get((start.unwrap_or(0) + nth) % servers.len().max(1))
    }

    /// Boxed, because the future is large and operations that the cache answers would copy it too.
    fn call<'a>(
        &'a self,
        limit: Duration,
        what: &'a str,
        method: u16,
        head: &'a (dyn Fn() -> Vec<u8> + Sync),
    ) -> BoxFuture<'a, Result<Bytes, FsError>> {
        Box::pin(self.call_with_retries(limit, what, method, head))
    }

    async fn call_with_retries(
        &self,
        limit: Duration,
        what: &str,
        method: u16,
        head: &(dyn Fn() -> Vec<u8> + Sync),
    ) -> Result<Bytes, FsError> {
        let (mut retry, mut nth) = (Retry::new(&what, &self.stats, &self.session), 0);
        let missing =
            |missing: &str| FsError::NoServer { what: what.to_owned(), missing: missing.to_owned() };
        loop {
            let routing = self.routing.current();
            let servers = routing.meta_servers();
            let failure = match (self.choose(servers, nth), servers.first()) {
                (Some(server), first) => {
                    let first = first.unwrap_or(server);
                    let call = Call { method, head: head().into(), send: None, recv: None, timeout: limit };
                    let answer = tokio::select! {
                        biased;
                        answer = self.net.call(server, call) => answer.map_err(|error| FsError::call(&what, error)),
                        // The machine of the one before may be gone, and say nothing.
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
            if !failure.kind().is_retryable() {
                retry.done();
                return Err(failure);
            }
            // A server that says so itself is the right one. Of the others each gets its turn before the next pause.
            if matches!(failure, FsError::Call { .. }) {
                nth += 1;
                if nth < servers.len() && self.fixed.is_none() {
                    continue;
                }
                nth = 0;
            }
            let news = self.routing.wait_newer(routing.version(), Duration::from_secs(60));
            retry.again(failure, news).await?;
        }
    }
}
