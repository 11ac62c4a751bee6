//! Both ends of the authenticated connection between a command and a machine.

use crate::probe::{CONNECT_TIMEOUT, cause, locate};
use crate::protocol::{CONTROL, connect_with_small_packets, receive, send};
use firefly_tls::ServerKey;
use firefly_types::ClusterSecret;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// The reason why a machine was not examined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Silence {
    /// Nothing listens on the diagnostics port.
    Refused,
    /// The connection failed for this cause.
    Unreachable(String),
    /// The peer accepted the connection, but is not a service of this cluster.
    Foreign,
    /// The peer accepted the connection, and did not reply in time.
    Stalled,
}

/// The command's end.
pub(crate) struct Session(server::TlsStream<TcpStream>);

impl Session {
    pub(crate) async fn call<T: DeserializeOwned>(&mut self, request: &impl Serialize) -> io::Result<T> {
        send(&mut self.0, request).await?;
        receive(&mut self.0).await
    }

    /// The machine's address.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.0.get_ref().0.peer_addr().ok()
    }
}

/// The source of a command's sessions.
pub(crate) struct Connector<'a> {
    secret: &'a ClusterSecret,
    tls: TlsAcceptor,
}

impl<'a> Connector<'a> {
    pub(crate) fn new(secret: &'a ClusterSecret) -> Self {
        Self { secret, tls: Arc::new(firefly_tls::for_all(secret)).into() }
    }

    pub(crate) async fn open(&self, host: &str, port: u16) -> Result<Session, Silence> {
        let connect = async {
            let address = SocketAddr::new(locate(host).await?, port);
            timeout(CONNECT_TIMEOUT, connect_with_small_packets(address)).await?
        };
        let mut stream = connect.await.map_err(|error: io::Error| match error.kind() {
            ErrorKind::ConnectionRefused => Silence::Refused,
            _ => Silence::Unreachable(cause(&error)),
        })?;
        let greet = async {
            stream.write_all(&CONTROL).await?;
            let mut stream = self.tls.accept(stream).await?;
            io::Result::Ok((receive::<String>(&mut stream).await?, stream))
        };
        let (token, stream) = greet.await.map_err(|_| Silence::Foreign)?;
        // Comparing MACs prevents a timing leak of how much of a token was right.
        let expected = self.secret.prove(&[self.secret.bearer_token().as_bytes()]);
        let is_node_key = self.secret.verify_key_token(&token).is_some_and(|key| key.grant.node.is_some());
        let is_ours = is_node_key || self.secret.verify(&[token.as_bytes()], &expected);
        if is_ours { Ok(Session(stream)) } else { Err(Silence::Foreign) }
    }
}

/// The machine's end.
pub(crate) type Accepted = client::TlsStream<TcpStream>;

/// The machine's check that a command has the cluster secret.
pub(crate) struct Acceptor {
    token: String,
    tls: TlsConnector,
}

impl Acceptor {
    /// `secret` is the cluster secret or a node key.
    pub(crate) fn new(secret: &ClusterSecret) -> Self {
        let tls = Arc::new(firefly_tls::guest(Some(ServerKey::of(secret)))).into();
        Self { token: secret.bearer_token(), tls }
    }

    /// Continues a connection whose first bytes were [`CONTROL`].
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Accepted> {
        let mut stream = self.tls.connect(firefly_tls::name(), stream).await?;
        send(&mut stream, &self.token).await?;
        Ok(stream)
    }
}
