//! A connection to the current leader of a role.

#[cfg(test)]
mod discovery_tests;

use crate::auth::AddToken;
use crate::members::{AddressError, Members};
use crate::retry::{Mode, RetryChannel};
use crate::search::{Caller, Leader, Unreachable, search};
use crate::times::{
    ELECTION, KEEP_ALIVE, LEADER_CHECK_INTERVAL, MEMBER_REFRESH_INTERVAL, REQUEST_TIMEOUT, RESTART,
};
use crate::wire::Wire;
use firefly_proto::mgmtd::manager_client::ManagerClient;
use firefly_proto::mgmtd::operator_client::OperatorClient;
use firefly_proto::scheduler::agent_gateway_client::AgentGatewayClient;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::store::ListServersRequest;
use firefly_proto::store::directory_client::DirectoryClient;
use firefly_types::{ClusterSecret, lock};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};

/// Size limit of a reply. A routing table of a hundred thousand targets exceeds gRPC's default of 4 MiB.
const MAX_REPLY_BYTES: usize = 64 << 20;

/// A connection that proves membership with every request.
pub type Authenticated = InterceptedService<RetryChannel, AddToken>;

/// A connection to the managers or to the schedulers. It connects on first use, and reconnects to the current
/// leader after a failure.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

pub(crate) struct Inner {
    search: Arc<Search>,
    channel: Mutex<Channel>,
    /// Whether unanswered requests are retried, as they are for commands.
    retries: bool,
    reconnected: Notify,
}

/// The state of leader discovery.
struct Search {
    members: Members,
    caller: Caller,
    /// The search timeout with one server, and with several.
    timeout: [Duration; 2],
    /// A connection that is not in use yet.
    found: Mutex<Option<Wire>>,
    /// The server of the most recent connection.
    connected_to: Mutex<Option<SocketAddr>>,
    /// Held during a search, so that timeouts start no further ones.
    in_progress: tokio::sync::Mutex<()>,
}

impl Search {
    async fn run(&self) -> Result<Wire, Unreachable> {
        let _in_progress = self.in_progress.try_lock();
        let found = lock(&self.found).take();
        let stream = match found {
            Some(found) => found,
            None => self.find().await?,
        };
        *lock(&self.connected_to) = stream.peer_addr().ok();
        Ok(stream)
    }

    async fn find(&self) -> Result<Wire, Unreachable> {
        let known = self.members.candidates();
        let mut found = self.search_among(known.clone()).await;
        if found.is_err()
            && let Some(discovery) = self.members.discovery
        {
            found = match discovery.find().await {
                Ok(others) if others.iter().all(|other| known.contains(other)) => found,
                Ok(others) => self.search_among(others).await,
                Err(why) => Err(why.into()),
            };
        }
        let (stream, servers) = found?;
        self.members.learn(servers);
        Ok(stream)
    }

    async fn search_among(&self, addresses: Vec<String>) -> Result<Leader, Unreachable> {
        let timeout = self.timeout(addresses.len());
        search(addresses, &self.caller, timeout).await
    }

    fn timeout(&self, servers: usize) -> Duration {
        self.timeout[usize::from(servers > 1)]
    }

    /// Whether the leader has changed since the last connection. If so, the next connection goes to the new
    /// leader.
    async fn has_new_leader(&self) -> bool {
        let known = self.members.candidates();
        // A single server has no successor.
        if known.len() > 1
            && let Ok((stream, _)) = search(known, &self.caller, ELECTION).await
            && stream.peer_addr().ok() != *lock(&self.connected_to)
        {
            *lock(&self.found) = Some(stream);
            return true;
        }
        false
    }

    fn channel(self: &Arc<Self>) -> Channel {
        let search = self.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let search = search.clone();
            async move { search.run().await.map(TokioIo::new) }
        });
        // The connector finds the real address.
        Endpoint::from_static("http://firefly")
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .connect_with_connector_lazy(connector)
    }
}

impl Link {
    /// A link to the servers at the comma-separated `addresses`. It keeps learning of other members while it
    /// exists. Must be called within a runtime.
    pub fn open(addresses: &str, secret: &ClusterSecret) -> Result<Self, AddressError> {
        // Loops that use a single server retry by themselves and log the cause.
        let link = Self::new(addresses, secret, [Duration::ZERO, ELECTION], false)?;
        tokio::spawn(learn(Arc::downgrade(&link.0)));
        Ok(link)
    }

    fn new(
        addresses: &str,
        secret: &ClusterSecret,
        timeout: [Duration; 2],
        retries: bool,
    ) -> Result<Self, AddressError> {
        let (members, caller) = (Members::new(addresses)?, Caller::new(secret));
        let (found, connected_to, in_progress) = Default::default();
        let search = Arc::new(Search { members, caller, timeout, found, connected_to, in_progress });
        let channel = Mutex::new(search.channel());
        Ok(Self(Arc::new(Inner { search, channel, retries, reconnected: Notify::new() })))
    }

    /// Like [`Link::open`], for a command: connects now, and retries requests whose server fails before
    /// replying. With `wait_for_start`, it waits for a server that is starting or taking over.
    pub fn connect<'a>(
        addresses: &'a str,
        secret: &'a ClusterSecret,
        wait_for_start: bool,
    ) -> BoxFuture<'a, Result<Result<Self, Unreachable>, AddressError>> {
        Box::pin(async move {
            let timeout = if wait_for_start { [RESTART, ELECTION] } else { [Duration::ZERO; 2] };
            let link = Self::new(addresses, secret, timeout, true)?;
            Ok(match link.0.search.run().await {
                Err(why) if !why.is_refusal() => Err(why),
                // A refusal is reported as the reply to the first request.
                found => {
                    *lock(&link.0.search.found) = found.ok();
                    Ok(link)
                }
            })
        })
    }

    /// The currently known addresses of the servers.
    pub fn addresses(&self) -> Vec<String> {
        self.0.search.members.all()
    }

    /// Abandons the connection, which may be dead. Later requests use a new one.
    pub fn reconnect(&self) {
        self.0.reconnect();
    }

    /// Searches for the leader in the background, unless a search is running. The old connection may only be slow, so it
    /// stays in use until the new one is ready.
    pub(crate) fn reconnect_in_background(&self) {
        let inner = self.0.clone();
        tokio::spawn(async move {
            let Ok(_in_progress) = inner.search.in_progress.try_lock() else { return };
            if let Ok(stream) = inner.search.find().await {
                *lock(&inner.search.found) = Some(stream);
                inner.reconnect();
            }
        });
    }

    /// Resolves when the connection has been replaced after this call.
    pub(crate) fn reconnected(&self) -> Notified<'_> {
        self.0.reconnected.notified()
    }

    /// Waits until the leader has changed. The next request goes to the new leader.
    pub(crate) async fn replaced(&self) {
        self.0.replaced().await;
    }

    /// A channel for the client of any service.
    pub fn authenticated(&self) -> Authenticated {
        self.0.authenticated()
    }

    /// The fs3 manager.
    pub fn manager(&self) -> ManagerClient<Authenticated> {
        ManagerClient::new(self.authenticated()).max_decoding_message_size(MAX_REPLY_BYTES)
    }

    /// The fs3 manager's operator service.
    pub fn operator(&self) -> OperatorClient<Authenticated> {
        OperatorClient::new(self.authenticated())
    }

    /// The scheduler.
    pub fn scheduler(&self) -> SchedulerClient<Authenticated> {
        SchedulerClient::new(self.authenticated()).max_decoding_message_size(MAX_REPLY_BYTES)
    }

    /// The scheduler's service for agents.
    pub fn gateway(&self) -> AgentGatewayClient<Authenticated> {
        AgentGatewayClient::new(self.authenticated())
    }
}

impl Inner {
    fn authenticated(self: &Arc<Self>) -> Authenticated {
        let mode = if self.retries { Mode::Retry(self.clone()) } else { Mode::Once(self.channel()) };
        InterceptedService::new(RetryChannel(mode), self.search.caller.token.clone())
    }

    pub(crate) fn reconnect(&self) {
        *lock(&self.channel) = self.search.channel();
        self.reconnected.notify_waiters();
    }

    pub(crate) fn channel(&self) -> Channel {
        lock(&self.channel).clone()
    }

    /// How long a request is retried.
    pub(crate) fn timeout(&self) -> Duration {
        self.search.timeout(self.search.members.all().len())
    }

    /// Waits until the leader has changed. The next request goes to the new leader.
    pub(crate) async fn replaced(&self) {
        loop {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            if self.search.has_new_leader().await {
                return self.reconnect();
            }
        }
    }

    async fn learn(self: &Arc<Self>) -> Result<(), Status> {
        let mut directory = DirectoryClient::new(self.authenticated());
        let answer =
            tokio::time::timeout(REQUEST_TIMEOUT, directory.list_servers(ListServersRequest {})).await;
        let reply = answer.map_err(|_| Status::deadline_exceeded("no response"))??;
        self.search.members.learn(reply.into_inner().servers);
        Ok(())
    }
}

/// Refreshes the list of servers while the link is in use.
async fn learn(link: Weak<Inner>) {
    loop {
        tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
        let Some(inner) = link.upgrade() else { return };
        // If this fails, the link's other requests fail too and report the error.
        let _ = inner.learn().await;
    }
}
