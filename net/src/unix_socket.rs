//! A Unix stream socket that wakes its owner only for data.
//!
//! tokio registers a socket for both directions. A Unix socket reports itself as writable each time that its peer reads,
//! so every message would also wake its sender. This one waits for writability only while it is full.

use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::net::{SendAncillaryBuffer, SendFlags};
use std::io::{self, IoSlice, Read};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// The interval between writes to a full socket, if the process has no descriptor to wait with.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A connected socket.
#[derive(Debug)]
pub struct UnixSocket(AsyncFd<UnixStream>);

impl UnixSocket {
    /// Moves a stream to a registration for reading only.
    ///
    /// # Errors
    /// The runtime cannot register the socket.
    pub fn new(stream: tokio::net::UnixStream) -> io::Result<Self> {
        // SAFETY: the registered value owns the descriptor, so it stays open.
        Ok(Self(unsafe { AsyncFd::register_with_interest(stream.into_std()?, Interest::READABLE) }?))
    }

    /// Waits for bytes, and returns their number. 0: the peer has closed the stream. One task may wait at a time.
    ///
    /// # Errors
    /// As `recv`.
    pub async fn read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        std::future::poll_fn(|context| self.poll_read(context, bytes)).await
    }

    fn poll_read(&self, context: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut readable = ready!(self.0.poll_read_ready(context))?;
            let Ok(result) = readable.try_io(|socket| socket.get_ref().read(bytes)) else { continue };
            // A short read has emptied the socket, so the next one need not fail to find that out.
            if result.as_ref().is_ok_and(|len| (1..bytes.len()).contains(len)) {
                readable.clear_ready();
            }
            return Poll::Ready(result);
        }
    }

    /// Writes what fits without waiting.
    ///
    /// # Errors
    /// As `sendmsg`: `WouldBlock` if the socket is full.
    pub fn try_write(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(rustix::net::sendmsg(self, pieces, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
    }

    /// Waits until another write is worth trying. An epoll instance has one registration for each descriptor, so this
    /// takes a duplicate.
    async fn writable(self: Arc<Self>) {
        // SAFETY: the registered value owns the descriptor, so it stays open.
        let register =
            |duplicate| Ok(unsafe { AsyncFd::register_with_interest(duplicate, Interest::WRITABLE) }?);
        let is_writable = match self.0.get_ref().try_clone().and_then(register) {
            Ok(duplicate) => duplicate.writable().await.is_ok(),
            Err(_) => false,
        };
        if !is_writable {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub(crate) fn into_split(self) -> (Reader, Writer) {
        let socket = Arc::new(self);
        (Reader(socket.clone()), Writer { socket, writable: None })
    }
}

impl AsFd for UnixSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

pub(crate) struct Reader(Arc<UnixSocket>);

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let len = ready!(self.0.poll_read(context, buf.initialize_unfilled()))?;
        buf.advance(len);
        Poll::Ready(Ok(()))
    }
}

/// Dropping it ends the stream for the peer.
pub(crate) struct Writer {
    pub(crate) socket: Arc<UnixSocket>,
    /// Set while the socket is full.
    writable: Option<BoxFuture<'static, ()>>,
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { socket, writable } = &mut *self;
        loop {
            if let Some(waiting) = writable {
                ready!(waiting.poll_unpin(context));
                *writable = None;
            }
            match socket.try_write(pieces) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    *writable = Some(socket.clone().writable().boxed());
                }
                result => return Poll::Ready(result),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.0.get_ref().shutdown(Shutdown::Write))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // It fails only if the peer is gone.
        let _ = self.socket.0.get_ref().shutdown(Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// The registrations for writability that this process's epoll instances have for a socket.
    fn write_registrations(socket: &impl AsRawFd) -> usize {
        use std::os::unix::fs::MetadataExt;
        let inode = std::fs::metadata(format!("/proc/self/fd/{}", socket.as_raw_fd())).unwrap().ino();
        let descriptors = std::fs::read_dir("/proc/self/fdinfo").unwrap();
        let info: String =
            descriptors.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path()).ok()).collect();
        let watches = |line: &&str| {
            let events = line.split_whitespace().nth(3).and_then(|mask| u32::from_str_radix(mask, 16).ok());
            line.contains(&format!(" ino:{inode:x} "))
                && events.is_some_and(|mask| mask & libc::EPOLLOUT as u32 != 0)
        };
        info.lines().filter(watches).count()
    }

    #[tokio::test]
    async fn the_reads_of_the_peer_wake_a_writer_only_while_its_socket_is_full() {
        let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
        assert!(write_registrations(&ours) > 0, "tokio's registration causes the wake-ups");
        let (_reader, mut writer) = UnixSocket::new(ours).unwrap().into_split();
        let (mut peer, _writer) = UnixSocket::new(theirs).unwrap().into_split();
        let descriptor = writer.socket.as_fd().as_raw_fd();
        writer.write_all(b"small").await.unwrap();
        assert_eq!(write_registrations(&descriptor), 0);

        let large: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(16 << 10);
        let mut received = vec![0; 5 + large.len()];
        let mut writing = Box::pin(writer.write_all(&large));
        assert!(futures::poll!(&mut writing).is_pending() && write_registrations(&descriptor) > 0);
        tokio::try_join!(writing, peer.read_exact(&mut received)).unwrap();
        assert!(received[..5] == *b"small" && received[5..] == large);
        assert_eq!(write_registrations(&descriptor), 0);

        drop(writer);
        assert_eq!(peer.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_blocked_write_fails_when_the_peer_is_gone() {
        let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
        let (_reader, mut writer) = UnixSocket::new(ours).unwrap().into_split();
        let large = vec![0; 4 << 20];
        let mut writing = Box::pin(writer.write_all(&large));
        assert!(futures::poll!(&mut writing).is_pending());
        drop(theirs);
        assert!(writing.await.is_err());
    }
}
