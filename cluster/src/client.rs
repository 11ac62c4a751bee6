//! Requests to the registry, which survive a manager that starts or hands over its leadership.

use crate::files::{DATA_DIR, DESCRIPTION, SECRET, config_path};
use anyhow::{Context as _, Result, anyhow, bail};
use firefly_context::{Authenticated, ClusterDescription, Context};
use firefly_control::{Dial, Link};
use firefly_proto::cluster::registry_client::RegistryClient;
use firefly_proto::cluster::{Admission, JoinRequest, ListReply, ListRequest, Progress};
use firefly_proto::mgmtd::{GetRoutingRequest, RoutingTable};
use firefly_proto::status::from_status;
use firefly_registry::JoinToken;
use firefly_types::{ClusterSecret, ErrorKind, protocol};
use futures::future::select_ok;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Response, Status};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause between requests while data or jobs move.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a manager may be unreachable, for example during an election.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a step may wait for the same thing, unless it moves data or jobs.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// A wait is reported once it has lasted this long, and a change of it no more often.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// How long a machine that was just switched off can still count as up.
const DETECTION_TIME: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A refusal by the registry, as opposed to a failure to reach it.
#[derive(Debug)]
pub(crate) struct Refusal(pub(crate) Code, pub(crate) String);

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.1)
    }
}

impl std::error::Error for Refusal {}

impl Refusal {
    /// Whether `error` says that the cluster has removed the machine or revoked its key.
    pub(crate) fn is_removal(error: &anyhow::Error) -> bool {
        error
            .downcast_ref()
            .is_some_and(|Refusal(code, _)| matches!(code, Code::NotFound | Code::PermissionDenied))
    }
}

/// The refusal in `status`, or `None` if a repeat may succeed. The request was first sent at `started`.
fn refusal(status: &Status, started: Instant) -> Option<anyhow::Error> {
    let message = match status.code() {
        _ if from_status(status).kind == ErrorKind::Busy && started.elapsed() < DETECTION_TIME => {
            return None;
        }
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal => {
            return None;
        }
        // The manager has no registry.
        Code::Unimplemented if status.message().is_empty() => &protocol::refusal("the manager"),
        _ => status.message(),
    };
    Some(Refusal(status.code(), message.to_owned()).into())
}

/// A client that has the cluster secret or a node key.
pub(crate) struct Client {
    pub(crate) secret: ClusterSecret,
    /// As in `cluster.toml`, for which this machine's roles have saved the addresses that they learned.
    configured: String,
    /// Further addresses of managers.
    pub(crate) managers: Vec<String>,
    link: Option<Link>,
    /// Called while a request waits. Its error ends the wait.
    pub(crate) watchdog: fn() -> Result<()>,
    timeout: Duration,
}

impl Client {
    pub(crate) fn new(context: &Context) -> Result<Self> {
        context.require_secret()?;
        if !context.cluster.has_manager() {
            bail!(
                "this cluster has no manager, which keeps the list of machines: add machines with `ff init --add`"
            );
        }
        Ok(Self::with(context.secret.clone(), &context.cluster))
    }

    /// The client of this machine's own cluster, whatever the caller's environment names.
    pub(crate) fn of_machine() -> Result<Self> {
        firefly_control::set_address_cache(DATA_DIR.into());
        let description: ClusterDescription = firefly_types::config::load(&config_path(DESCRIPTION))?;
        Ok(Self::with(ClusterSecret::load(&config_path(SECRET))?, &description))
    }

    fn with(secret: ClusterSecret, description: &ClusterDescription) -> Self {
        let configured = description.manager.clone();
        Self {
            secret,
            configured,
            managers: Vec::new(),
            link: None,
            watchdog: || Ok(()),
            timeout: FAILOVER_TIMEOUT,
        }
    }

    /// Also waits for a manager that has just been started.
    pub(crate) fn patient(self) -> Self {
        Self { timeout: STALL_TIMEOUT, ..self }
    }

    async fn connect(&mut self) -> Result<Link, Status> {
        if let Some(link) = &self.link {
            return Ok(link.clone());
        }
        let mut cause = String::new();
        for addresses in
            [self.configured.clone(), self.managers.join(",")].iter().filter(|list| !list.is_empty())
        {
            match Link::connect(addresses, &self.secret, false).await {
                Ok(Ok(link)) => return Ok(self.link.insert(link).clone()),
                Ok(Err(unreachable)) => cause = unreachable.to_string(),
                Err(invalid) => return Err(Status::invalid_argument(invalid.to_string())),
            }
        }
        Err(Status::unavailable(cause))
    }

    /// The addresses of the managers, with those that were learned.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.link.as_ref().map(Link::addresses).unwrap_or_default()
    }

    /// Sends a request until a manager accepts or refuses it.
    pub(crate) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        send: impl Fn(RegistryClient<Authenticated>) -> F,
    ) -> Result<T> {
        self.call_manager(|link| send(RegistryClient::new(link.authenticated()))).await
    }

    /// The same for any service of the manager.
    async fn call_manager<T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        send: impl Fn(Link) -> F,
    ) -> Result<T> {
        let (started, mut failing_since) = (Instant::now(), None);
        loop {
            let reply = async { send(self.connect().await?).await };
            let status = match reply.await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => status,
            };
            refusal(&status, started).map_or(Ok(()), Err)?;
            self.link = None;
            (self.watchdog)()?;
            if failing_since.get_or_insert_with(Instant::now).elapsed() > self.timeout {
                bail!(
                    "cannot reach the manager: {}; check with `ff status`, and repeat this command",
                    status.message()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats a step until nothing is awaited.
    pub(crate) async fn complete<F: Future<Output = Result<Response<Progress>, Status>>>(
        &mut self,
        step: impl Fn(RegistryClient<Authenticated>) -> F,
    ) -> Result<()> {
        self.advance(Duration::MAX, step).await.map(drop)
    }

    /// Repeats a step, and reports long waits. Returns what is awaited if data or jobs still move after `drain_timeout`.
    pub(crate) async fn advance<F: Future<Output = Result<Response<Progress>, Status>>>(
        &mut self,
        drain_timeout: Duration,
        step: impl Fn(RegistryClient<Authenticated>) -> F,
    ) -> Result<Option<String>> {
        let started = Instant::now();
        let (mut awaited, mut changed, mut reported, mut last_report) =
            (String::new(), started, String::new(), started);
        loop {
            let progress = self.call(&step).await?;
            self.managers = progress.managers;
            if progress.awaited.is_empty() {
                return Ok(None);
            }
            if progress.is_draining && started.elapsed() > drain_timeout {
                return Ok(Some(progress.awaited));
            }
            (self.watchdog)()?;
            if progress.awaited != awaited {
                (awaited, changed) = (progress.awaited, Instant::now());
            }
            if !progress.is_draining && changed.elapsed() > STALL_TIMEOUT {
                bail!("gave up waiting for {awaited}. Repeat this command to continue");
            }
            if awaited != reported && last_report.elapsed() > REPORT_INTERVAL {
                eprintln!("ff: waiting for {awaited}");
                (reported, last_report) = (awaited.clone(), Instant::now());
            }
            tokio::time::sleep((started.elapsed() / 20).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        }
    }

    pub(crate) async fn list(&mut self) -> Result<ListReply> {
        self.call(async |mut registry| registry.list(ListRequest {}).await).await
    }

    pub(crate) async fn routing(&mut self) -> Result<RoutingTable> {
        self.call_manager(async |link| link.manager().get_routing(GetRoutingRequest::default()).await).await
    }
}

/// The machines and open invitations of a cluster.
pub async fn list(context: &Context) -> Result<ListReply> {
    Client::new(context)?.list().await
}

/// A client that has only a join token. It sends the token to no server but those with the token's key.
pub(crate) struct Guest {
    token: JoinToken,
    addresses: Vec<String>,
    channel: Channel,
    /// The manager that has answered.
    pub(crate) peer: SocketAddr,
}

impl Guest {
    pub(crate) async fn connect(addresses: Vec<String>, token: JoinToken) -> Result<Self> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            let causes = std::sync::Mutex::new(Vec::new());
            let attempts = addresses.iter().map(|address| {
                let attempt = async {
                    let opened = tokio::time::timeout(CONNECT_TIMEOUT, open(address, &token)).await;
                    let opened = opened.unwrap_or_else(|_| Err(anyhow!("no response")));
                    opened
                        .map_err(|cause| firefly_types::lock(&causes).push(format!("{}: {cause}", *address)))
                };
                Box::pin(attempt)
            });
            if let Ok((channel, peer)) = select_ok(attempts).await.map(|(opened, _)| opened) {
                return Ok(Self { token, addresses, channel, peer });
            }
            let causes = firefly_types::lock(&causes).join("; ");
            if causes.contains("another cluster") {
                bail!(
                    "the join token is for another cluster ({causes}). Copy the whole command from `ff cluster invite`"
                );
            }
            if Instant::now() > deadline {
                bail!(
                    "cannot reach the cluster's manager ({causes}). Open its port in the firewall. If another machine has \
                     become the manager, get a new command with `ff cluster invite`"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn join(&mut self, request: JoinRequest) -> Result<Admission> {
        let request = JoinRequest { token_secret: self.token.secret.to_vec(), ..request };
        let started = Instant::now();
        loop {
            let status = match RegistryClient::new(self.channel.clone()).join(request.clone()).await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => status,
            };
            refusal(&status, started).map_or(Ok(()), Err)?;
            if started.elapsed() > FAILOVER_TIMEOUT {
                bail!("the manager cannot admit this machine now: {}; repeat this command", status.message());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            *self = Self::connect(self.addresses.clone(), self.token.clone()).await?;
        }
    }
}

async fn open(address: &str, token: &JoinToken) -> Result<(Channel, SocketAddr)> {
    let wire = Dial::with_key(token.server_key).to_host(address).await.map_err(|cause| anyhow!("{cause}"))?;
    let (peer, mut wire) = (wire.peer_addr()?, Some(wire));
    let connector = tower::service_fn(move |_: Uri| {
        std::future::ready(
            wire.take().map(TokioIo::new).ok_or(std::io::Error::other("the connection was closed")),
        )
    });
    let endpoint = Endpoint::from_static("http://firefly").timeout(FAILOVER_TIMEOUT);
    Ok((endpoint.connect_with_connector(connector).await.context("cannot open a connection")?, peer))
}
