//! A connection to the server of a role that leads, whichever that is.

use crate::auth::AddToken;
use crate::members::{AddressError, Members};
use crate::search::{Caller, Leader, Unreachable, search};
use crate::steady::{Steady, Way};
use crate::times::{ALIVE, ANSWER, DOUBT, ELECTION, LEARN, RESTART};
use crate::wire::Wire;
use firefly_proto::mgmtd::manager_client::ManagerClient;
use firefly_proto::mgmtd::operator_client::OperatorClient;
use firefly_proto::scheduler::agent_gateway_client::AgentGatewayClient;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::store::ListServersRequest;
use firefly_proto::store::directory_client::DirectoryClient;
use firefly_types::{ClusterSecret, lock};
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};

/// Largest answer of a manager, bytes: a routing table of a hundred thousand targets passes
/// gRPC's default of 4 MiB.
const MOST_ANSWER_BYTES: usize = 64 << 20;

/// A connection that proves membership with every request.
pub type Authenticated = InterceptedService<Steady, AddToken>;

/// A conversation with managers, or with schedulers. It connects when something is asked, and again when the connection
/// is lost, to whichever leads then.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

pub(crate) struct Inner {
    search: Arc<Search>,
    channel: Mutex<Channel>,
    /// It is a command's: what is not answered is asked again.
    repeats: bool,
}

/// How the one that leads is found.
struct Search {
    members: Members,
    caller: Caller,
    /// How long it is looked for where there is one server, and where there are several.
    patience: [Duration; 2],
    /// A connection that nobody uses yet.
    found: Mutex<Option<Wire>>,
    /// The server that was connected to last.
    asked: Mutex<Option<SocketAddr>>,
}

impl Search {
    async fn run(&self) -> Result<Wire, Unreachable> {
        let found = lock(&self.found).take();
        let stream = match found {
            Some(found) => found,
            None => self.find().await?,
        };
        *lock(&self.asked) = stream.peer_addr().ok();
        Ok(stream)
    }

    async fn find(&self) -> Result<Wire, Unreachable> {
        let known = self.members.all();
        let mut found = self.look_at(known.clone()).await;
        if found.is_err()
            && let Some(anywhere) = self.members.anywhere
        {
            found = match anywhere.find().await {
                Ok(others) if others.iter().all(|other| known.contains(other)) => found,
                Ok(others) => self.look_at(others).await,
                Err(why) => Err(why.into()),
            };
        }
        let (stream, servers) = found?;
        self.members.learn(servers);
        Ok(stream)
    }

    async fn look_at(&self, addresses: Vec<String>) -> Result<Leader, Unreachable> {
        let patience = self.patience(addresses.len());
        search(addresses, &self.caller, patience).await
    }

    fn patience(&self, servers: usize) -> Duration {
        self.patience[usize::from(servers > 1)]
    }

    /// Whether another server leads than the one that was connected to last. The next connection is to that one then.
    async fn finds_another(&self) -> bool {
        let known = self.members.all();
        // A single server that does not answer has no successor.
        if known.len() > 1
            && let Ok((stream, _)) = search(known, &self.caller, ELECTION).await
            && stream.peer_addr().ok() != *lock(&self.asked)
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
        // Where the server is, the connector finds out.
        Endpoint::from_static("http://firefly")
            .http2_keep_alive_interval(ALIVE)
            .keep_alive_timeout(ALIVE)
            .connect_with_connector_lazy(connector)
    }
}

impl Link {
    /// With the servers at `addresses`, several with commas between. As long as the link is there, it learns of others. To
    /// be called within a runtime.
    pub fn open(addresses: &str, secret: &ClusterSecret) -> Result<Self, AddressError> {
        // Loops that talk to one server try again by themselves, and log why.
        let link = Self::new(addresses, secret, [Duration::ZERO, ELECTION], false)?;
        tokio::spawn(learn(Arc::downgrade(&link.0)));
        Ok(link)
    }

    fn new(
        addresses: &str,
        secret: &ClusterSecret,
        patience: [Duration; 2],
        repeats: bool,
    ) -> Result<Self, AddressError> {
        let (members, caller) = (Members::new(addresses)?, Caller::new(secret));
        let (found, asked) = (Mutex::default(), Mutex::default());
        let search = Arc::new(Search { members, caller, patience, found, asked });
        let channel = Mutex::new(search.channel());
        Ok(Self(Arc::new(Inner { search, channel, repeats })))
    }

    /// As [`Link::open`], for a command: connects now, and asks again when a server is lost before it has answered. Waits
    /// for servers that are being started or are taking over, unless none `may_come`.
    pub async fn connect(
        addresses: &str,
        secret: &ClusterSecret,
        may_come: bool,
    ) -> Result<Result<Self, Unreachable>, AddressError> {
        let patience = if may_come { [RESTART, ELECTION] } else { [Duration::ZERO; 2] };
        let link = Self::new(addresses, secret, patience, true)?;
        Ok(match link.0.search.run().await {
            Err(why) if !why.is_refusal => Err(why),
            // Of a refusal, the answer to whatever is asked says so.
            found => {
                *lock(&link.0.search.found) = found.ok();
                Ok(link)
            }
        })
    }

    /// The servers' addresses as known now.
    pub fn addresses(&self) -> Vec<String> {
        self.0.search.members.all()
    }

    /// The connection may lead nowhere: whatever is asked from now on takes a new one.
    pub fn doubt(&self) {
        self.0.doubt();
    }

    /// Returns once another server leads than the one that is being asked. The next question goes there.
    pub(crate) async fn replaced(&self) {
        self.0.replaced().await;
    }

    /// For clients of any service.
    pub fn authenticated(&self) -> Authenticated {
        self.0.authenticated()
    }

    /// The fs3 manager.
    pub fn manager(&self) -> ManagerClient<Authenticated> {
        ManagerClient::new(self.authenticated()).max_decoding_message_size(MOST_ANSWER_BYTES)
    }

    /// What the fs3 manager answers to operators.
    pub fn operator(&self) -> OperatorClient<Authenticated> {
        OperatorClient::new(self.authenticated())
    }

    /// The scheduler.
    pub fn scheduler(&self) -> SchedulerClient<Authenticated> {
        SchedulerClient::new(self.authenticated()).max_decoding_message_size(MOST_ANSWER_BYTES)
    }

    /// The scheduler's side for agents.
    pub fn gateway(&self) -> AgentGatewayClient<Authenticated> {
        AgentGatewayClient::new(self.authenticated())
    }
}

impl Inner {
    fn authenticated(self: &Arc<Self>) -> Authenticated {
        let way = if self.repeats { Way::Repeated(self.clone()) } else { Way::Once(self.channel()) };
        InterceptedService::new(Steady(way), self.search.caller.token.clone())
    }

    pub(crate) fn doubt(&self) {
        *lock(&self.channel) = self.search.channel();
    }

    pub(crate) fn channel(&self) -> Channel {
        lock(&self.channel).clone()
    }

    /// How long it is asked again.
    pub(crate) fn patience(&self) -> Duration {
        self.search.patience(self.search.members.all().len())
    }

    /// Returns once another server leads than the one that is being asked. The next question goes there.
    pub(crate) async fn replaced(&self) {
        loop {
            tokio::time::sleep(DOUBT).await;
            if self.search.finds_another().await {
                return self.doubt();
            }
        }
    }

    async fn learn(self: &Arc<Self>) -> Result<(), Status> {
        let mut directory = DirectoryClient::new(self.authenticated());
        let answer = tokio::time::timeout(ANSWER, directory.list_servers(ListServersRequest {})).await;
        let reply = answer.map_err(|_| Status::deadline_exceeded("no response"))??;
        self.search.members.learn(reply.into_inner().servers);
        Ok(())
    }
}

/// Keeps up with who the servers are, as long as somebody uses the link.
async fn learn(link: Weak<Inner>) {
    loop {
        tokio::time::sleep(LEARN).await;
        let Some(inner) = link.upgrade() else { return };
        // A server that does not answer this does not answer the link's other questions either, and those say so.
        let _ = inner.learn().await;
    }
}
