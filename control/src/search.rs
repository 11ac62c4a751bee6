//! Leader discovery: connects to all addresses concurrently and requests the list of servers from each.
//!
//! An open port proves little. The server behind it may be stopped, may be partitioned from the others, or
//! may belong to another cluster that has taken over the address.

use crate::address::{MEMBER_PORT_OFFSET, host_of, resolve};
use crate::auth::AddToken;
use crate::protocol::is_old_server;
use crate::times::{HANDSHAKE_TIMEOUT, RETRY_INTERVAL};
use crate::wire::{Dial, Wire, connect_step};
use firefly_proto::store::directory_client::DirectoryClient;
use firefly_proto::store::group_client::GroupClient;
use firefly_proto::store::{ListMembersRequest, ListServersRequest, Server};
use firefly_types::{ClusterSecret, protocol};
use hyper_util::rt::TokioIo;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

/// How long a search runs before it asks the followers for their leader, and the pause between two such requests.
const REFERRAL_DELAY: Duration = Duration::from_millis(250);

/// The hosts of a single-machine cluster.
const LOCAL_HOSTS: [&str; 3] = ["127.0.0.1", "::1", "localhost"];

/// The reason why no leader was found.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{why}")]
pub struct Unreachable {
    pub(crate) why: String,
    pub(crate) refuser: Option<Refuser>,
}

/// The server that responded, but cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refuser {
    /// Another address may still have this cluster's leader.
    OtherCluster,
    OwnCluster,
    /// The server's protocol version is too old.
    OldRelease,
}

impl Unreachable {
    /// Whether a server responded, but rejected the credentials or runs a release that is too old.
    pub fn is_refusal(&self) -> bool {
        self.refuser.is_some()
    }

    /// The reply that stands for a refusal.
    pub(crate) fn refusal(&self) -> Option<Status> {
        let code =
            if self.refuser? == Refuser::OldRelease { Code::Unimplemented } else { Code::Unauthenticated };
        Some(Status::new(code, &*self.why))
    }
}

impl From<String> for Unreachable {
    fn from(why: String) -> Self {
        Self { why, refuser: None }
    }
}

/// The credentials and TLS settings of a client.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) token: AddToken,
    dial: Dial,
}

impl Caller {
    pub(crate) fn new(secret: &ClusterSecret) -> Self {
        Self { token: AddToken::new(secret), dial: Dial::new(secret) }
    }
}

/// A connection to the leader, and the servers that it knows.
pub(crate) type Leader = (Wire, Vec<Server>);

/// Tries each of `addresses` at least once, until one is the leader, the cluster refuses, or `timeout` has passed.
pub(crate) async fn search(
    addresses: Vec<String>,
    caller: &Caller,
    timeout: Duration,
) -> Result<Leader, Unreachable> {
    let until = Instant::now() + timeout;
    let mut tries = JoinSet::new();
    // The members of a single-machine cluster never move. Elsewhere, even a single address may be that of a follower:
    // the group may have grown, and changed its leader, since the last refresh of the list.
    let may_move = addresses.iter().any(|address| !LOCAL_HOSTS.contains(&host_of(address)));
    for address in &addresses {
        tries.spawn(retry_dial(address.clone(), caller.clone(), until));
        if may_move {
            tries.spawn(follow_referral(address.clone(), addresses.clone(), caller.clone(), until));
        }
    }
    let (mut refusal, mut reasons) = (None, Vec::new());
    while let Some(tried) = tries.join_next().await {
        match tried {
            Ok(Ok(leader)) => return Ok(leader),
            Ok(Err(reason)) if reason.refuser == Some(Refuser::OtherCluster) => refusal = Some(reason),
            Ok(Err(reason)) if reason.is_refusal() => return Err(reason),
            Ok(Err(reason)) => reasons.push(reason.why),
            Err(error) => reasons.push(error.to_string()),
        }
    }
    reasons.retain(|reason| !reason.is_empty());
    reasons.sort();
    Err(refusal.unwrap_or_else(|| reasons.join("; ").into()))
}

async fn retry_dial(address: String, caller: Caller, until: Instant) -> Result<Leader, Unreachable> {
    loop {
        match dial(&address, &caller).await {
            Err(reason) if !reason.is_refusal() && Instant::now() + RETRY_INTERVAL < until => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(reason) if !reason.is_refusal() => return Err(format!("{address}: {reason}").into()),
            ended => return ended,
        }
    }
}

/// Connects to a leader that is at none of the `known` addresses, if the member on the machine of `address` names one.
/// Only leaders list the servers, so a member that leads as soon as it has moved could not be found otherwise.
async fn follow_referral(
    address: String,
    known: Vec<String>,
    caller: Caller,
    until: Instant,
) -> Result<Leader, Unreachable> {
    loop {
        tokio::time::sleep(REFERRAL_DELAY).await;
        if let Some(leader) = referral(&address, &caller).await.filter(|leader| !known.contains(leader))
            && let Ok(found) = dial(&leader, &caller).await
        {
            return Ok(found);
        }
        if Instant::now() + REFERRAL_DELAY >= until {
            // The attempt on `address` itself has the reason.
            return Err(String::new().into());
        }
    }
}

/// The leader's address according to the member of the server at `address`, given the ports of generated configurations.
async fn referral(address: &str, caller: &Caller) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let member = format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(MEMBER_PORT_OFFSET)?);
    let channel = channel_on(caller.dial.to_host(&member).await.ok()?).await.ok()?;
    let mut group = GroupClient::with_interceptor(channel, caller.token.clone());
    let view = connect_step(HANDSHAKE_TIMEOUT, group.list_members(ListMembersRequest {}))
        .await
        .ok()?
        .ok()?
        .into_inner();
    let is_same_role = view.own_server.rsplit(':').next() == Some(port);
    let leader = view.members.into_iter().find(|member| member.leads && is_same_role)?;
    Some(format!("{}:{port}", leader.address.rsplit_once(':')?.0))
}

/// A channel that uses only this connection.
async fn channel_on(stream: Wire) -> Result<Channel, Unreachable> {
    let mut stream = Some(stream);
    let once = tower::service_fn(move |_: Uri| {
        std::future::ready(stream.take().map(TokioIo::new).ok_or(io::ErrorKind::NotConnected))
    });
    let once = tower::ServiceExt::map_err(once, io::Error::from);
    let channel = Endpoint::from_static("http://firefly").connect_with_connector(once).await;
    Ok(channel.map_err(|error| error.to_string())?)
}

async fn dial(address: &str, caller: &Caller) -> Result<Leader, Unreachable> {
    // Resolve each time: a restarted container has a new address under the same name.
    let found = resolve(address).await.map_err(|error| error.to_string())?;
    let mut why = Unreachable::from("the host name resolves to no address".to_owned());
    for at in found {
        match probe(at, caller).await {
            Ok(found) => return Ok(found),
            Err(_) if why.is_refusal() => {}
            Err(error) => why = error,
        }
    }
    Err(why)
}

async fn probe(at: SocketAddr, caller: &Caller) -> Result<Leader, Unreachable> {
    // The probe consumes its connection, so the caller gets a second one.
    let channel = channel_on(caller.dial.to(at).await?).await?;
    let mut directory = DirectoryClient::with_interceptor(channel.clone(), caller.token.clone());
    let reply = connect_step(HANDSHAKE_TIMEOUT, directory.list_servers(ListServersRequest {})).await?;
    let reply = reply.map_err(|status| Unreachable {
        why: match status.code() {
            Code::Unimplemented => "this is not the address of a manager or a scheduler".to_owned(),
            _ => status.message().to_owned(),
        },
        refuser: (status.code() == Code::Unauthenticated).then_some(Refuser::OwnCluster),
    })?;
    let reply = reply.into_inner();
    if connect_step(HANDSHAKE_TIMEOUT, is_old_server(&reply, channel, caller.token.clone())).await? {
        let why = protocol::refusal(format_args!("the server at {at}"));
        return Err(Unreachable { why, refuser: Some(Refuser::OldRelease) });
    }
    if let Some(offered) = &reply.founding
        && let Err((known, why)) = crate::founding::admit(offered)
    {
        // The server then stops, so that machines which never knew the earlier store do not use it either.
        let _ = connect_step(HANDSHAKE_TIMEOUT, directory.report_founding(known)).await;
        return Err(why.into());
    }
    Ok((caller.dial.to(at).await?, reply.servers))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::directory;
    use crate::wire::accept_connections;
    use std::sync::Arc;
    use tonic::transport::Server as Grpc;

    fn secret(of: u8) -> ClusterSecret {
        ClusterSecret::from_bytes([of; 32])
    }

    /// Starts a leader.
    async fn leader(secret: &ClusterSecret) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let own = Server { id: 7, address: address.clone() };
        let server = Grpc::builder().add_service(directory(Arc::new(own), secret));
        tokio::spawn(server.serve_with_incoming(accept_connections(listener, secret)));
        address
    }

    /// Accepts connections and never responds, like a stopped process.
    fn stopped() -> (std::net::TcpListener, String) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    async fn find(addresses: &[&String], timeout: Duration) -> Result<Leader, Unreachable> {
        let addresses = addresses.iter().map(|it| (*it).clone()).collect();
        search(addresses, &Caller::new(&secret(1)), timeout).await
    }

    #[tokio::test]
    async fn the_leader_is_found_among_dead_and_foreign_servers() {
        let (_listener, stopped) = stopped();
        let (_, gone) = self::stopped();
        let (nowhere, other) = ("no-such-host.invalid:1".to_owned(), leader(&secret(2)).await);
        let ours = leader(&secret(1)).await;
        for _ in 0..3 {
            let found = find(&[&stopped, &gone, &nowhere, &other, &ours], Duration::from_secs(9)).await;
            let (stream, servers) = found.unwrap();
            assert_eq!(stream.peer_addr().unwrap().to_string(), ours);
            assert_eq!(servers, [Server { id: 7, address: ours.clone() }]);
        }
    }

    #[tokio::test]
    async fn without_a_leader_the_error_has_the_cause_for_each_address() {
        let (_, gone) = stopped();
        let nowhere = "no-such-host.invalid:1".to_owned();
        let error = find(&[&nowhere, &gone], Duration::ZERO).await.unwrap_err().to_string();
        assert!(error.contains(&format!("{gone}: Connection refused")), "{error}");
        assert!(error.contains(&format!("{nowhere}: failed to lookup")), "{error}");
        // A refusal of the secret is more informative than a dead address.
        let other = leader(&secret(2)).await;
        let refused = find(&[&gone, &other], Duration::ZERO).await.unwrap_err();
        assert!(refused.is_refusal() && refused.why.contains("another cluster"), "{refused:?}");
    }

    #[tokio::test]
    async fn a_refusal_by_the_own_cluster_ends_the_search() {
        let ((_, follower), leader) = (stopped(), leader(&secret(1)).await);
        let caller = Caller { token: AddToken::new(&secret(2)), dial: Dial::new(&secret(1)) };
        let search = search(vec![follower, leader], &caller, Duration::from_secs(3600));
        let refused = tokio::time::timeout(Duration::from_secs(60), search).await.unwrap().unwrap_err();
        assert!(refused.is_refusal() && refused.why.contains("invalid token"), "{refused:?}");
    }

    #[tokio::test]
    async fn a_server_that_starts_within_the_timeout_is_found() {
        let (_, address) = stopped();
        let begins = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let listener = tokio::net::TcpListener::bind(&address).await.unwrap();
            let server = Grpc::builder().add_service(directory(Arc::new(Server::default()), &secret(1)));
            server.serve_with_incoming(accept_connections(listener, &secret(1))).await
        };
        let addresses = [&address];
        tokio::select! {
            found = find(&addresses, Duration::from_secs(9)) => assert!(found.is_ok(), "{found:?}"),
            ended = begins => panic!("{ended:?}"),
        }
    }
}
