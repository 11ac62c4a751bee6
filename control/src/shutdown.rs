//! Shutdown of a gRPC or HTTP server within a deadline.
//!
//! tonic waits for every connection to close. A client that holds a stream open, or reads nothing, never lets that
//! happen, so the server closes the remaining connections itself.

use crate::times::DRAIN_TIMEOUT;
use crate::wire::{Sender, Wire};
use futures::stream::{BoxStream, Stream, StreamExt};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

/// Runs a server until `stop`, and gives its requests [`DRAIN_TIMEOUT`] to complete. `serve` passes its arguments to
/// tonic's `serve_with_incoming_shutdown`.
pub async fn serve_until_stopped<F: Future<Output = Result<(), E>>, E>(
    incoming: impl Stream<Item = io::Result<Wire>> + Send + 'static,
    stop: CancellationToken,
    serve: impl FnOnce(BoxStream<'static, io::Result<Connection>>, WaitForCancellationFutureOwned) -> F,
) -> Result<(), E> {
    let close = CancellationToken::new();
    let parent = close.clone();
    // Each connection has its own token, because polling one takes its lock.
    let connections = incoming.map(move |wire| {
        Ok(Connection { wire: wire?, closed: Box::pin(parent.child_token().cancelled_owned()) })
    });
    let mut server = pin!(serve(connections.boxed(), stop.clone().cancelled_owned()));
    let deadline = async {
        stop.cancelled().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        tracing::info!("closing the connections of clients that delay the shutdown");
        close.cancel();
        // Their tasks may hold the store, which the caller closes next.
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        result = &mut server => result,
        () = deadline => Ok(()),
    }
}

/// An accepted connection, whose I/O fails after the server's deadline.
#[derive(Debug)]
pub struct Connection {
    wire: Wire,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Connection {
    fn open_wire(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut Wire>> {
        match self.closed.as_mut().poll(cx) {
            Poll::Ready(()) => {
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server has stopped"))
            }
            Poll::Pending => Ok(Pin::new(&mut self.wire)),
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Sender;

    fn connect_info(&self) -> Sender {
        self.wire.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.open_wire(cx)?.poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.open_wire(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open_wire(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.wire.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open_wire(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open_wire(cx)?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::directory;
    use crate::wire::accept_connections;
    use firefly_proto::store::Server;
    use firefly_types::ClusterSecret;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

    /// Starts a server and a client that never acknowledges its shutdown, and stops the server. Returns whether the
    /// server ends and closes the connection.
    async fn stops(has_deadline: bool) -> bool {
        let (secret, stop) = (ClusterSecret::from_bytes([1; 32]), CancellationToken::new());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let service = directory(Arc::new(Server::default()), &secret);
        let server = tonic::transport::Server::builder().add_service(service);
        let incoming = accept_connections(listener, &secret);
        let task = match has_deadline {
            true => tokio::spawn(serve_until_stopped(incoming, stop.clone(), |connections, signal| {
                server.serve_with_incoming_shutdown(connections, signal)
            })),
            false => {
                tokio::spawn(server.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned()))
            }
        };
        client.write_all(HTTP2_PREFACE).await.unwrap();
        client.read_u8().await.unwrap();
        stop.cancel();
        let closed = async {
            task.await.unwrap().unwrap();
            let _ = client.read_to_end(&mut Vec::new()).await;
        };
        tokio::time::timeout(DRAIN_TIMEOUT * if has_deadline { 30 } else { 1 }, closed).await.is_ok()
    }

    #[tokio::test]
    async fn a_stalled_client_is_disconnected_at_the_deadline() {
        assert_eq!(tokio::join!(stops(true), stops(false)), (true, false));
    }
}
