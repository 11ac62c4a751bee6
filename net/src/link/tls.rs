//! TLS under the TCP carrier, for networks that are not trusted: both sides prove that they are members, and the handshake
//! of every connection follows inside.

use super::local::Memory;
use super::tcp::{ReadHalf, TcpRx, TcpTx, WriteHalf};
use super::{LinkOptions, tcp};
use crate::error::HandshakeError;
use firefly_types::ClusterSecret;
use rustls::{AlertDescription, Error};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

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
    pub(crate) async fn connect(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>, HandshakeError> {
        Ok(self.connector.connect(firefly_tls::name(), stream).await.map_err(refused)?.into())
    }

    /// The dialled side, of a peer that begins with TLS.
    pub(crate) async fn accept(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>, HandshakeError> {
        Ok(self.acceptor.accept(stream).await.map_err(refused)?.into())
    }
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
    stream: TlsStream<TcpStream>,
    options: LinkOptions,
) -> io::Result<(TcpTx<TlsWrite>, TcpRx<TlsRead>)> {
    // The halves share the stream behind a lock; the pulse looks at the socket without it.
    let socket = stream.get_ref().0.as_fd().try_clone_to_owned()?;
    let (read, write) = tokio::io::split(stream);
    Ok(tcp::link(TlsRead { stream: read, socket }, write, Memory::None, options))
}

pub(crate) struct TlsRead {
    stream: tokio::io::ReadHalf<TlsStream<TcpStream>>,
    socket: OwnedFd,
}

impl AsyncRead for TlsRead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl ReadHalf for TlsRead {
    fn socket(&self) -> Option<BorrowedFd<'_>> {
        Some(self.socket.as_fd())
    }
}

pub(crate) type TlsWrite = tokio::io::WriteHalf<TlsStream<TcpStream>>;

impl WriteHalf for TlsWrite {
    const NAME: &'static str = "tls";

    fn try_write_vectored(&self, _pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        // The writer's affair: encrypting needs the stream's lock.
        Err(io::ErrorKind::WouldBlock.into())
    }
}

#[cfg(test)]
#[path = "tls_tests.rs"]
mod tests;
