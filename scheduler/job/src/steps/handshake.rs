//! Authentication and encryption of the connections to a batch job's hub.
//!
//! Both sides prove that they hold the job's secret, using nonces from both. The connection then continues with TLS,
//! under a key derived from that secret.

use super::wire::Connection;
use firefly_types::ClusterSecret;
use rustix::net::sockopt;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// A peer must authenticate within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A peer of 0.5.0 starts TLS only if the nonce ends with this. The proofs cover it, so nobody can remove it.
const TLS_OFFER: &[u8; 16] = b"firefly step tls";

/// An authenticated connection.
pub type Stream = Box<dyn Connection>;

type Nonce = [u8; 32];

/// Connects to the hub, with mutual authentication.
pub async fn connect(hub: &str, secret: &ClusterSecret) -> io::Result<Stream> {
    within_timeout(async { connect_with(TcpStream::connect(hub).await?, secret, nonce()).await }).await
}

/// The hub's side of the handshake.
pub async fn accept(stream: TcpStream, secret: &ClusterSecret) -> io::Result<Stream> {
    within_timeout(accept_with(stream, secret, nonce())).await
}

async fn within_timeout(handshake: impl Future<Output = io::Result<Stream>>) -> io::Result<Stream> {
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await?
}

async fn connect_with(mut stream: TcpStream, secret: &ClusterSecret, own: Nonce) -> io::Result<Stream> {
    set_up(&stream)?;
    let (mut theirs, mut proof) = ([0; 32], [0; 32]);
    stream.read_exact(&mut theirs).await?;
    stream.write_all(&[own, secret.prove(&[b"step client", &theirs, &own])].concat()).await?;
    stream.read_exact(&mut proof).await?;
    if !secret.verify(&[b"step hub", &theirs, &own], &proof) {
        return Err(io::Error::other(
            "authentication failed: the program at this address does not hold the job's secret",
        ));
    }
    let connector = TlsConnector::from(Arc::new(firefly_tls::member(secret)));
    Ok(Box::new(connector.connect(firefly_tls::name(), stream).await?))
}

async fn accept_with(mut stream: TcpStream, secret: &ClusterSecret, own: Nonce) -> io::Result<Stream> {
    set_up(&stream)?;
    let (mut theirs, mut proof) = ([0; 32], [0; 32]);
    stream.write_all(&own).await?;
    stream.read_exact(&mut theirs).await?;
    stream.read_exact(&mut proof).await?;
    if !secret.verify(&[b"step client", &own, &theirs], &proof) {
        return Err(io::Error::other("authentication failed: the peer does not hold the job's secret"));
    }
    stream.write_all(&secret.prove(&[b"step hub", &own, &theirs])).await?;
    Ok(Box::new(TlsAcceptor::from(Arc::new(firefly_tls::of_members(secret))).accept(stream).await?))
}

/// Enables keepalive, because hosts may be idle for days and firewalls drop idle connections.
fn set_up(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(10))?;
    Ok(())
}

/// Sixteen random bytes, and the offer.
fn nonce() -> Nonce {
    let mut nonce = ClusterSecret::generate().prove(&[b"nonce"]);
    nonce[16..].copy_from_slice(TLS_OFFER);
    nonce
}

#[cfg(test)]
mod tests {
    use super::super::wire::{Frame, Message, read, write};
    use super::*;
    use tokio::net::TcpListener;
    use tokio::net::tcp::{ReadHalf, WriteHalf};

    const WITHOUT_OFFER: Nonce = [7; 32];
    const VALUE: &[u8] = b"a secret variable's value";

    #[derive(Clone, Copy)]
    enum Fault {
        None,
        /// Changes the byte at this position.
        Change(usize),
        /// Closes the connection after this number of bytes.
        Close(usize),
    }

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    async fn record(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, fault: Fault) -> Vec<u8> {
        let mut seen = Vec::new();
        while !matches!(fault, Fault::Close(at) if at == seen.len())
            && let Ok(byte) = from.read_u8().await
        {
            let is_changed = matches!(fault, Fault::Change(at) if at == seen.len());
            seen.push(byte);
            let _ = to.write_u8(byte ^ u8::from(is_changed)).await;
        }
        let _ = to.shutdown().await;
        seen
    }

    /// Sends the value both ways through a relay. Returns whether both sides got it, and whether the relay saw it.
    async fn relayed([client, hub]: [Nonce; 2], [up, down]: [Fault; 2]) -> (bool, bool) {
        let secret = ClusterSecret::generate();
        let ((near, mut left), (mut right, far)) = (pair().await, pair().await);
        let ((from_client, to_client), (from_hub, to_hub)) = (left.split(), right.split());
        let exchange = async |stream: io::Result<Stream>| {
            let mut stream = stream.ok()?;
            write(&mut stream, &Frame::Output(VALUE.to_vec())).await.ok()?;
            read(&mut stream).await.ok()?
        };
        let (at_client, at_hub, sent, replied) = tokio::join!(
            async { exchange(connect_with(near, &secret, client).await).await },
            async { exchange(accept_with(far, &secret, hub).await).await },
            record(from_client, to_hub, up),
            record(from_hub, to_client, down),
        );
        let has_arrived =
            [at_client, at_hub].iter().all(|frame| *frame == Some(Frame::Output(VALUE.to_vec())));
        (has_arrived, memchr::memmem::find(&[sent, replied].concat(), VALUE).is_some())
    }

    #[tokio::test]
    async fn a_relay_never_sees_values() {
        assert!(nonce().ends_with(b"firefly step tls"));
        assert_eq!(relayed([nonce(), nonce()], [Fault::None; 2]).await, (true, false));
        assert_eq!(relayed([WITHOUT_OFFER, nonce()], [Fault::None; 2]).await, (true, false));
        assert_eq!(relayed([nonce(), WITHOUT_OFFER], [Fault::None; 2]).await, (true, false));
    }

    #[tokio::test]
    async fn a_changed_offer_or_a_dropped_connection_never_leads_to_plaintext() {
        let changed = Fault::Change(31);
        let mut cases = vec![[changed, changed], [changed, Fault::None], [Fault::None, changed]];
        for at in [0, 32, 64, 100] {
            cases.extend([[Fault::Close(at), Fault::None], [Fault::None, Fault::Close(at)]]);
        }
        for faults in cases {
            assert_eq!(relayed([nonce(), nonce()], faults).await, (false, false));
        }
    }

    #[tokio::test]
    async fn only_peers_with_the_job_secret_are_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hub = listener.local_addr().unwrap().to_string();
        let (ours, other) = (ClusterSecret::generate(), ClusterSecret::generate());
        for (theirs, known) in [(&ours, true), (&other, false)] {
            let (client, server) = tokio::join!(connect(&hub, theirs), async {
                accept(listener.accept().await?.0, &ours).await
            });
            assert_eq!((client.is_ok(), server.is_ok()), (known, known));
            if let (Ok(mut client), Ok(mut server)) = (client, server) {
                for frame in [Message::Over.into(), Frame::Output(b"a\n".to_vec()), Message::Take(3).into()] {
                    write(&mut client, &frame).await.unwrap();
                    assert_eq!(read(&mut server).await.unwrap(), Some(frame));
                }
                client.write_all(b"1\xff\xff\xff\xff").await.unwrap();
                assert!(read(&mut server).await.is_err(), "too long");
                drop(client);
                assert_eq!(read(&mut server).await.unwrap(), None);
            }
        }
    }
}
