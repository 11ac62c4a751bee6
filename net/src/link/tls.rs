//! TLS under the TCP carrier. It normally follows the connection's handshake, with the key that this has derived. With
//! the option `tls`, it starts at the first byte, with the cluster's key, and the handshake runs inside.

use super::local::Memory;
use super::tcp::{ReadHalf, TcpRx, TcpTx, WriteHalf};
use super::{LinkOptions, tcp};
use crate::error::HandshakeError;
use crate::stream::TLS_BUFFER_BYTES;
use firefly_types::ClusterSecret;
use rustls::{AlertDescription, Error};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWriteExt, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(crate) type TlsStream = tokio_rustls::TlsStream<BufReader<TcpStream>>;

/// A fatal alert "protocol version" (RFC 8446): how a server without TLS tells one that wants it.
const NO_TLS: [u8; 7] = [0x15, 3, 3, 0, 2, 2, 70];

/// Both roles of one cluster's members.
#[derive(Clone)]
pub(crate) struct Tls {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

impl Tls {
    pub(crate) fn new(secret: &ClusterSecret) -> Tls {
        let connector = Arc::new(firefly_tls::member(secret)).into();
        Tls { connector, acceptor: Arc::new(firefly_tls::of_members(secret)).into() }
    }

    /// For a server that also admits holders of access keys.
    pub(crate) fn accepting_keys(self, secret: &ClusterSecret) -> Tls {
        Tls { acceptor: Arc::new(firefly_tls::of_members_and_keys(secret)).into(), ..self }
    }

    /// The dialling side.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        is_bulk: bool,
    ) -> Result<TlsStream, HandshakeError> {
        Ok(self
            .connector
            .connect(firefly_tls::name(), buffered(stream, is_bulk))
            .await
            .map_err(refused)?
            .into())
    }

    /// The dialled side, of a peer that begins with TLS.
    pub(crate) async fn accept(&self, stream: TcpStream, is_bulk: bool) -> Result<TlsStream, HandshakeError> {
        Ok(self.acceptor.accept(buffered(stream, is_bulk)).await.map_err(refused)?.into())
    }
}

/// A server has thousands of connections for small calls, which would not repay a buffer.
fn buffered(stream: TcpStream, is_bulk: bool) -> BufReader<TcpStream> {
    BufReader::with_capacity(if is_bulk { TLS_BUFFER_BYTES } else { 1 }, stream)
}

/// Tells a peer that began with TLS that there is none here.
pub(crate) async fn tell_no_tls(stream: &mut TcpStream) {
    // Whether it is heard is the peer's affair.
    let _ = stream.write_all(&NO_TLS).await;
    let _ = stream.shutdown().await;
}

fn refused(error: io::Error) -> HandshakeError {
    let Some(tls) = error.get_ref().and_then(|e| e.downcast_ref::<Error>()) else {
        return HandshakeError::Ended(error.to_string());
    };
    match tls {
        Error::InvalidCertificate(_)
        | Error::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::AccessDenied
            | AlertDescription::DecryptError
            | AlertDescription::CertificateUnknown,
        ) => HandshakeError::WrongSecret,
        Error::AlertReceived(AlertDescription::ProtocolVersion) => HandshakeError::Tls(
            "this side uses TLS and the server does not; set `tls` to the same value on both".to_owned(),
        ),
        other => HandshakeError::Tls(other.to_string()),
    }
}

/// Makes both halves of a connected, authenticated stream.
pub(crate) fn split(
    mut stream: TlsStream,
    options: LinkOptions,
) -> io::Result<(TcpTx<TlsWrite>, TcpRx<TlsRead>)> {
    // The halves share the stream behind a lock; the pulse looks at the socket without it.
    let socket = stream.get_ref().0.get_ref().as_fd().try_clone_to_owned()?;
    match &mut stream {
        TlsStream::Client(client) => client.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES)),
        TlsStream::Server(server) => server.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES)),
    }
    let (read, write) = tokio::io::split(stream);
    Ok(tcp::link(TlsRead { stream: read, socket }, write, Memory::None, options))
}

pub(crate) struct TlsRead {
    stream: tokio::io::ReadHalf<TlsStream>,
    socket: OwnedFd,
}

impl AsyncRead for TlsRead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A process that exits sends no closing alert. Each message has a length, which reveals a truncation.
        Pin::new(&mut self.stream).poll_read(cx, buf).map(|result| match result {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }
}

impl ReadHalf for TlsRead {
    fn socket(&self) -> Option<BorrowedFd<'_>> {
        Some(self.socket.as_fd())
    }
}

pub(crate) type TlsWrite = tokio::io::WriteHalf<TlsStream>;

impl WriteHalf for TlsWrite {
    const NAME: &'static str = "tls";
    const FAILS_AFTER_WRITING: bool = true;

    fn try_write_vectored(&self, _pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        // The writer's affair: encrypting needs the stream's lock.
        Err(io::ErrorKind::WouldBlock.into())
    }
}

#[cfg(test)]
#[path = "tls_tests.rs"]
mod tests;
