//! What gRPC of the control plane runs on: TCP, with TLS inside.
//!
//! Servers take both on one port, so that programs which speak plain gRPC go on. Members dial with TLS, and know the
//! server by the key that both derive from the cluster's secret ([`firefly_tls`]). Only a server of the release before,
//! which speaks no TLS, is dialled without; not even that where [`encrypt_always`] was called.

use crate::auth::server_key;
use crate::search::Unreachable;
use crate::times::{AGAIN, HELLO};
use firefly_types::ClusterSecret;
use futures::stream::{self, FuturesUnordered, Stream, StreamExt};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;
use tonic::transport::server::Connected;

/// Connections that have not said a word yet, at most: more wait in the kernel.
const SILENT: usize = 1024;

static ALWAYS: AtomicBool = AtomicBool::new(false);

/// From now on, this process tells nothing to servers without TLS.
pub fn encrypt_always() {
    ALWAYS.store(true, Relaxed);
}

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

    /// Who is at the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket().peer_addr()
    }
}

impl From<io::Error> for Unreachable {
    fn from(error: io::Error) -> Self {
        error.to_string().into()
    }
}

/// Where a request comes from: among the extensions of each that a server of [`incoming`] is asked.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// The other end of the connection.
    pub address: Option<SocketAddr>,
    /// Whether TLS was spoken on it.
    pub is_encrypted: bool,
}

impl Sender {
    /// Whether nobody between can have read or changed the request.
    pub fn is_private(&self) -> bool {
        self.is_encrypted || self.address.is_some_and(|address| address.ip().to_canonical().is_loopback())
    }
}

/// How servers of one cluster are dialled.
#[derive(Clone)]
pub struct Dial {
    tls: TlsConnector,
    /// Whether a server that speaks no TLS is talked to.
    plain: bool,
}

impl Dial {
    /// Of the cluster with this secret, or of the one whose token this process shows.
    pub fn new(secret: &ClusterSecret) -> Self {
        let tls = Arc::new(firefly_tls::guest(server_key(secret))).into();
        Self { tls, plain: !ALWAYS.load(Relaxed) }
    }

    /// Connects.
    pub(crate) async fn to(&self, at: SocketAddr) -> Result<Wire, Unreachable> {
        match self.tls.connect(firefly_tls::name(), connect(at).await?).await {
            Ok(stream) => Ok(Wire(Either::Right(Box::new(stream.into())))),
            Err(error) if speaks_no_tls(&error) && self.plain => Ok(Wire(Either::Left(connect(at).await?))),
            Err(error) if speaks_no_tls(&error) => {
                Err(format!("the server at {at} does not use TLS, but `tls` is set here").into())
            }
            Err(error) if is_stranger(&error) => Err(Unreachable {
                why: format!(
                    "the server at {at} belongs to another cluster: check the address and the secret or \
                     token"
                ),
                is_refusal: true,
            }),
            Err(error) => Err(error.into()),
        }
    }

    /// Connects to one of the addresses that a name stands for.
    pub async fn to_host(&self, address: &str) -> Result<Wire, Unreachable> {
        let mut last = "the host name resolves to no address".to_owned().into();
        for at in lookup_host(address).await? {
            match self.to(at).await {
                Ok(wire) => return Ok(wire),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

/// Whether the server took the beginning of TLS for something else. Servers of the release before answer it as one of
/// HTTP/2 does what it cannot read, or hang up.
fn speaks_no_tls(error: &io::Error) -> bool {
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => true,
        Some(_) => false,
        None => matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset),
    }
}

fn is_stranger(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(error, Some(rustls::Error::InvalidCertificate(_)))
}

async fn connect(at: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(at).await?;
    // Where nobody listens on a port of this machine, the kernel may choose that port for this end: then the stream leads
    // back here.
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Who comes to the `listener` of a gRPC server.
pub fn members_and_others(
    listener: TcpListener,
    secret: &ClusterSecret,
) -> impl Stream<Item = io::Result<Wire>> + use<> {
    incoming(listener, Some(Arc::new(firefly_tls::for_all(secret))))
}

/// Who comes to `listener`, with and without TLS.
pub fn incoming(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
) -> impl Stream<Item = io::Result<Wire>> + use<> {
    let tls = tls.map(TlsAcceptor::from);
    // Whoever hesitates holds up nobody else.
    stream::unfold((listener, FuturesUnordered::new()), move |(listener, mut silent)| {
        let tls = tls.clone();
        async move {
            loop {
                tokio::select! {
                    accepted = listener.accept(), if silent.len() < SILENT => match accepted {
                        Ok((stream, _)) => silent.push(greet(stream, tls.clone())),
                        Err(error) => {
                            // Perhaps this process has too many files open; others may end.
                            tracing::warn!(%error, "cannot accept a connection");
                            tokio::time::sleep(AGAIN).await;
                        }
                    },
                    Some(greeted) = silent.next() => if let Some(wire) = greeted {
                        return Some((Ok(wire), (listener, silent)));
                    },
                }
            }
        }
    })
}

/// `None`: nothing came of it.
async fn greet(stream: TcpStream, tls: Option<TlsAcceptor>) -> Option<Wire> {
    let greeted = tokio::time::timeout(HELLO, async {
        stream.set_nodelay(true)?;
        if firefly_tls::begins_with_tls(&stream).await?
            && let Some(tls) = tls
        {
            return Ok(Either::Right(Box::new(tls.accept(stream).await?.into())));
        }
        Ok::<_, io::Error>(Either::Left(stream))
    });
    greeted.await.ok()?.ok().map(Wire)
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
    use crate::Link;
    use crate::directory::directory;
    use firefly_proto::store::directory_client::DirectoryClient;
    use firefly_proto::store::{ListServersRequest, Server};
    use firefly_types::lock;
    use std::sync::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tonic::transport::server::{Server as Grpc, TcpIncoming};

    /// What the server tells of itself.
    const SAID: &str = "a-name-that-others-need-not-know:7400";

    fn secret(of: u8) -> ClusterSecret {
        ClusterSecret::from_bytes([of; 32])
    }

    /// A server with TLS, or one of the release before.
    async fn server(speaks_tls: bool) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let said = Server { id: 1, address: SAID.into() };
        let server = Grpc::builder().add_service(directory(Arc::new(said), &secret(1)));
        match speaks_tls {
            true => drop(tokio::spawn(server.serve_with_incoming(members_and_others(listener, &secret(1))))),
            false => drop(tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)))),
        }
        at
    }

    /// Passes on what goes between a client and the server, and keeps what that says.
    async fn listen_in(server: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (at, heard) = (listener.local_addr().unwrap(), Arc::<Mutex<Vec<u8>>>::default());
        let keeps = heard.clone();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let (mut far_reads, mut far_writes) = TcpStream::connect(server).await.unwrap().into_split();
                let (mut near_reads, mut near_writes) = near.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut near_reads, &mut far_writes).await });
                let keeps = keeps.clone();
                tokio::spawn(async move {
                    let mut piece = [0; 4096];
                    while let Ok(length @ 1..) = far_reads.read(&mut piece).await {
                        lock(&keeps).extend_from_slice(&piece[..length]);
                        let _ = near_writes.write_all(&piece[..length]).await;
                    }
                });
            }
        });
        (at, heard)
    }

    #[tokio::test]
    async fn who_listens_in_learns_nothing() {
        for (speaks_tls, is_heard) in [(true, false), (false, true)] {
            let (at, heard) = listen_in(server(speaks_tls).await).await;
            let link = Link::open(&at.to_string(), &secret(1)).unwrap();
            let mut directory = DirectoryClient::new(link.authenticated());
            let told = directory.list_servers(ListServersRequest {}).await.unwrap().into_inner().servers;
            assert_eq!(told[0].address, SAID);
            let heard = lock(&heard);
            assert_eq!(heard.windows(SAID.len()).any(|piece| piece == SAID.as_bytes()), is_heard);
        }
    }

    #[tokio::test]
    async fn where_tls_is_wanted_a_server_without_it_is_told_nothing() {
        let (old, new) = (server(false).await, server(true).await);
        let dial = |plain| Dial { plain, ..Dial::new(&secret(1)) };
        let refused = dial(false).to(old).await.unwrap_err();
        assert!(refused.why.contains("does not use TLS"), "{refused}");
        assert!(dial(true).to(old).await.is_ok() && dial(false).to(new).await.is_ok());
    }

    #[tokio::test]
    async fn whoever_says_nothing_holds_up_nobody() {
        let at = server(true).await;
        let mut silent = Vec::new();
        for _ in 0..50 {
            silent.push(TcpStream::connect(at).await.unwrap());
        }
        let met = tokio::time::timeout(HELLO / 2, Dial::new(&secret(1)).to(at)).await;
        assert!(met.unwrap().is_ok());
    }
}
