//! The transport of the control plane's gRPC: TCP with TLS.
//!
//! Servers accept TLS and plain TCP on one port, so that plain gRPC clients keep working. Members connect
//! with TLS, and authenticate the server by a key that both derive from the cluster secret ([`firefly_tls`]).
//! They never fall back to plain TCP: anyone who can drop a connection could then read their token.

use crate::auth::server_key;
use crate::search::{Refuser, Unreachable};
use crate::times::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, RETRY_INTERVAL};
use firefly_tls::ServerKey;
use firefly_types::{ClusterSecret, protocol};
use futures::stream::{self, FuturesUnordered, Stream, StreamExt};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;
use tonic::transport::server::Connected;

/// Limit on accepted connections that have not sent anything yet. Further ones wait in the kernel.
const MAX_PENDING_HANDSHAKES: usize = 1024;

/// A connection.
#[derive(Debug)]
pub struct Wire(Either<TcpStream, Box<TlsStream<TcpStream>>>);

impl Wire {
    fn socket(&self) -> &TcpStream {
        match &self.0 {
            Either::Left(stream) => stream,
            Either::Right(stream) => stream.get_ref().0,
        }
    }

    /// The peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket().peer_addr()
    }
}

impl From<io::Error> for Unreachable {
    fn from(error: io::Error) -> Self {
        error.to_string().into()
    }
}

/// The origin of a request. A server that uses [`incoming`] finds it in each request's extensions.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// The peer's address.
    pub address: Option<SocketAddr>,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
}

impl Sender {
    /// Whether the request is safe from eavesdropping and tampering in transit.
    pub fn is_private(&self) -> bool {
        self.is_encrypted || self.address.is_some_and(|address| address.ip().to_canonical().is_loopback())
    }
}

/// A connector for the servers of one cluster.
#[derive(Clone)]
pub struct Dial(TlsConnector);

impl Dial {
    /// A connector for the cluster with this secret, or for the cluster of this process's user token.
    pub fn new(secret: &ClusterSecret) -> Self {
        Self(Arc::new(firefly_tls::guest(server_key(secret))).into())
    }

    /// A connector for the cluster whose servers have this key.
    pub fn with_key(key: ServerKey) -> Self {
        Self(Arc::new(firefly_tls::guest(Some(key))).into())
    }

    /// Connects.
    pub(crate) async fn to(&self, at: SocketAddr) -> Result<Wire, Unreachable> {
        let stream = connect_step(CONNECT_TIMEOUT, connect(at)).await??;
        match connect_step(HANDSHAKE_TIMEOUT, self.0.connect(firefly_tls::name(), stream)).await? {
            Ok(stream) => Ok(Wire(Either::Right(Box::new(stream.into())))),
            Err(error) if is_other_cluster(&error) => Err(Unreachable {
                why: format!(
                    "the server at {at} belongs to another cluster: check the address and the secret or \
                     token"
                ),
                refuser: Some(Refuser::OtherCluster),
            }),
            // A server without TLS replies with an HTTP/2 error or closes the connection, like one that is stopping.
            Err(error) => Err(format!(
                "the TLS handshake with {at} failed: {error}; unless the server is stopping, {}",
                protocol::refusal("it")
            )
            .into()),
        }
    }

    /// Connects to one of the addresses to which a name resolves.
    pub async fn to_host(&self, address: &str) -> Result<Wire, Unreachable> {
        let mut last = "the host name resolves to no address".to_owned().into();
        for at in crate::address::resolve(address).await? {
            match self.to(at).await {
                Ok(wire) => return Ok(wire),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

/// Runs one round trip of connecting, with a deadline of its own.
pub(crate) async fn connect_step<T>(
    timeout: Duration,
    step: impl Future<Output = T>,
) -> Result<T, Unreachable> {
    let result = tokio::time::timeout(timeout, step).await;
    result.map_err(|_| format!("no response within {} s", timeout.as_secs()).into())
}

fn is_other_cluster(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::InvalidCertificate(_)))
}

async fn connect(at: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(at).await?;
    // If nothing listens on a local port, the kernel may pick that port for this end, and the socket connects
    // to itself.
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// The connections to the `listener` of a gRPC server, with the cluster's TLS key.
pub fn accept_connections(
    listener: TcpListener,
    secret: &ClusterSecret,
) -> impl Stream<Item = io::Result<Wire>> + use<> {
    incoming(listener, Some(Arc::new(firefly_tls::for_all(secret))))
}

/// The connections to `listener`, with and without TLS.
pub fn incoming(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
) -> impl Stream<Item = io::Result<Wire>> + use<> {
    let tls = tls.map(TlsAcceptor::from);
    // Handshakes run concurrently, so that a slow client delays no other.
    stream::unfold((listener, FuturesUnordered::new()), move |(listener, mut pending)| {
        let tls = tls.clone();
        async move {
            loop {
                tokio::select! {
                    accepted = listener.accept(), if pending.len() < MAX_PENDING_HANDSHAKES => match accepted {
                        Ok((stream, _)) => pending.push(handshake(stream, tls.clone())),
                        Err(error) => {
                            // This process may be out of file descriptors until other connections close.
                            tracing::warn!(%error, "cannot accept a connection");
                            tokio::time::sleep(RETRY_INTERVAL).await;
                        }
                    },
                    Some(established) = pending.next() => if let Some(wire) = established {
                        return Some((Ok(wire), (listener, pending)));
                    },
                }
            }
        }
    })
}

/// Returns `None` if the handshake fails or times out.
async fn handshake(stream: TcpStream, tls: Option<TlsAcceptor>) -> Option<Wire> {
    let established = tokio::time::timeout(HANDSHAKE_TIMEOUT, async {
        stream.set_nodelay(true)?;
        if firefly_tls::begins_with_tls(&stream).await?
            && let Some(tls) = tls
        {
            return Ok(Either::Right(Box::new(tls.accept(stream).await?.into())));
        }
        Ok::<_, io::Error>(Either::Left(stream))
    });
    established.await.ok()?.ok().map(Wire)
}

impl Connected for Wire {
    type ConnectInfo = Sender;

    fn connect_info(&self) -> Sender {
        Sender { address: self.peer_addr().ok(), is_encrypted: matches!(self.0, Either::Right(_)) }
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::directory;
    use crate::{AddToken, Link};
    use firefly_proto::store::directory_client::DirectoryClient;
    use firefly_proto::store::{ListServersRequest, Server};
    use firefly_types::lock;
    use std::sync::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tonic::transport::Endpoint;
    use tonic::transport::server::{Server as Grpc, TcpIncoming};

    /// The address that the server reports.
    const REPORTED_ADDRESS: &str = "a-name-that-others-need-not-know:7400";

    fn secret(of: u8) -> ClusterSecret {
        ClusterSecret::from_bytes([of; 32])
    }

    /// Starts a server with or without TLS.
    async fn server(has_tls: bool) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let own = Server { id: 1, address: REPORTED_ADDRESS.into() };
        let server = Grpc::builder().add_service(directory(Arc::new(own), &secret(1)));
        match has_tls {
            true => drop(tokio::spawn(server.serve_with_incoming(accept_connections(listener, &secret(1))))),
            false => drop(tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)))),
        }
        at
    }

    /// Starts a proxy that records what the server sends.
    async fn recording_proxy(server: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (at, recorded) = (listener.local_addr().unwrap(), Arc::<Mutex<Vec<u8>>>::default());
        let recorder = recorded.clone();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let (mut far_reads, mut far_writes) = TcpStream::connect(server).await.unwrap().into_split();
                let (mut near_reads, mut near_writes) = near.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut near_reads, &mut far_writes).await });
                let recorder = recorder.clone();
                tokio::spawn(async move {
                    let mut piece = [0; 4096];
                    while let Ok(length @ 1..) = far_reads.read(&mut piece).await {
                        lock(&recorder).extend_from_slice(&piece[..length]);
                        let _ = near_writes.write_all(&piece[..length]).await;
                    }
                });
            }
        });
        (at, recorded)
    }

    #[tokio::test]
    async fn tls_hides_replies_from_an_eavesdropper() {
        for uses_tls in [true, false] {
            let (at, recorded) = recording_proxy(server(true).await).await;
            let reply = if uses_tls {
                let link = Link::open(&at.to_string(), &secret(1)).unwrap();
                DirectoryClient::new(link.authenticated()).list_servers(ListServersRequest {}).await
            } else {
                // A user's own program.
                let channel = Endpoint::from_shared(format!("http://{at}")).unwrap().connect_lazy();
                let mut directory = DirectoryClient::with_interceptor(channel, AddToken::new(&secret(1)));
                directory.list_servers(ListServersRequest {}).await
            };
            assert_eq!(reply.unwrap().into_inner().servers[0].address, REPORTED_ADDRESS);
            let recorded = lock(&recorded);
            let is_readable =
                recorded.windows(REPORTED_ADDRESS.len()).any(|piece| piece == REPORTED_ADDRESS.as_bytes());
            assert_eq!(is_readable, !uses_tls);
        }
    }

    #[tokio::test]
    async fn a_failed_handshake_never_leads_to_plaintext() {
        /// The first byte of a TLS handshake record.
        const HANDSHAKE: u8 = 0x16;
        const HTTP2_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
        for (reply, resets) in [(&b""[..], false), (b"", true), (HTTP2_SETTINGS, false)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let link = Link::open(&listener.local_addr().unwrap().to_string(), &secret(1)).unwrap();
            let drop_handshakes = async {
                loop {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    assert_eq!(stream.read_u8().await.unwrap(), HANDSHAKE, "the client sent plaintext");
                    stream.write_all(reply).await.unwrap();
                    // Closing with unread data sends a reset.
                    if !resets {
                        stream.shutdown().await.unwrap();
                        let _ = stream.read_to_end(&mut Vec::new()).await;
                    }
                }
            };
            let mut directory = DirectoryClient::new(link.authenticated());
            let error = tokio::select! {
                reply = directory.list_servers(ListServersRequest {}) => reply.unwrap_err(),
                () = drop_handshakes => unreachable!(),
            };
            assert!(error.message().contains("the TLS handshake with"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_server_without_tls_is_refused_with_the_next_step() {
        let refused = Dial::new(&secret(1)).to(server(false).await).await.unwrap_err();
        assert!(refused.why.contains(&protocol::refusal("it")), "{refused}");
    }

    #[tokio::test]
    async fn silent_connections_do_not_delay_others() {
        let at = server(true).await;
        let mut pending = Vec::new();
        for _ in 0..50 {
            pending.push(TcpStream::connect(at).await.unwrap());
        }
        let met = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, Dial::new(&secret(1)).to(at)).await;
        assert!(met.unwrap().is_ok());
    }
}
