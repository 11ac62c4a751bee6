//! A byte stream carried by a bidirectional gRPC call.
//!
//! An empty message ends one direction. gRPC cannot express that, because the end of the replies ends the whole call.

use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

const MESSAGE_BYTES: usize = 64 << 10;

/// The capacity for a channel of a tunnel's messages.
pub const MAX_QUEUED_MESSAGES: usize = 4;

/// Copies between `local` and a call until the call ends. Returns the call's error, if it has one.
pub async fn pump<T, E>(
    local: impl AsyncRead + AsyncWrite,
    outgoing: mpsc::Sender<T>,
    message: impl Fn(Vec<u8>) -> T,
    incoming: impl Stream<Item = Result<Vec<u8>, E>>,
) -> Result<(), E> {
    let (mut reader, mut writer) = tokio::io::split(local);
    // Dropping the sender is the signal.
    let (peer_finished, has_peer_finished) = tokio::sync::oneshot::channel::<()>();
    let send = async move {
        let mut buffer = vec![0; MESSAGE_BYTES];
        loop {
            let length = reader.read(&mut buffer).await.unwrap_or(0);
            if outgoing.send(message(buffer[..length].to_vec())).await.is_err() || length == 0 {
                break;
            }
        }
        let _ = has_peer_finished.await;
        // The peer ends the call once it has everything. Returning now would discard messages in flight.
        drop(outgoing);
        std::future::pending().await
    };
    let receive = async move {
        let (mut incoming, mut peer_finished) = (std::pin::pin!(incoming), Some(peer_finished));
        while let Some(data) = incoming.next().await.transpose()? {
            // After a failed write, the local side's last output may still be in flight.
            if (data.is_empty() || writer.write_all(&data).await.is_err()) && peer_finished.take().is_some() {
                let _ = writer.shutdown().await;
            }
        }
        Ok(())
    };
    tokio::select! {
        result = send => result,
        result = receive => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::DuplexStream;

    fn end(outgoing: mpsc::Sender<Vec<u8>>, mut incoming: mpsc::Receiver<Vec<u8>>) -> DuplexStream {
        let (near, far) = tokio::io::duplex(100);
        let incoming = futures::stream::poll_fn(move |context| incoming.poll_recv(context)).map(Ok::<_, ()>);
        tokio::spawn(pump(far, outgoing, |data| data, incoming));
        near
    }

    #[tokio::test]
    async fn a_reply_arrives_whole_after_the_request_has_ended() {
        let (up, down) = (mpsc::channel(1), mpsc::channel(1));
        let (mut client, mut server) = (end(up.0, down.1), end(down.0, up.1));
        tokio::spawn(async move {
            let mut request = Vec::new();
            server.read_to_end(&mut request).await.unwrap();
            server.write_all(&request.repeat(1_000)).await.unwrap();
        });
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        let mut reply = Vec::new();
        client.read_to_end(&mut reply).await.unwrap();
        assert_eq!(reply, b"request".repeat(1_000));
    }
}
