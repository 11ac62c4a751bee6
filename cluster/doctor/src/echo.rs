//! The packet size test between two machines.
//!
//! Each direction sends exactly one segment of the connection's maximum size. A longer write could pass a virtual
//! switch as one offloaded packet, whatever its MTU.

use crate::protocol::{ECHO, Ticket};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The wait for a large packet before small ones are tried, and again after they have passed.
const LARGE_PACKET_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for small packets.
const SMALL_PACKET_TIMEOUT: Duration = Duration::from_secs(3);
/// The largest tested segment. Only loopback has larger ones.
const MAX_SEGMENT_BYTES: u32 = 16 << 10;

/// The exchange that a connection carries.
#[derive(Clone, Copy)]
enum Test {
    Small = 0,
    Upload = 1,
    Download = 2,
}

async fn send_segment(stream: &mut TcpStream) -> io::Result<()> {
    let length = socket2::SockRef::from(&*stream).tcp_mss()?.clamp(2, MAX_SEGMENT_BYTES) as u16;
    let mut segment = vec![0; length.into()];
    segment[..2].copy_from_slice(&length.to_be_bytes());
    stream.write_all(&segment).await
}

async fn receive_segment(stream: &mut TcpStream) -> io::Result<()> {
    let mut rest = vec![0; stream.read_u16().await?.saturating_sub(2).into()];
    stream.read_exact(&mut rest).await.map(drop)
}

/// Answers one test, after its ticket has been accepted.
pub(crate) async fn answer(mut stream: TcpStream) -> io::Result<()> {
    let test = stream.read_u8().await?;
    if test == Test::Download as u8 {
        return send_segment(&mut stream).await;
    }
    stream.write_u8(0).await?;
    if test == Test::Upload as u8 {
        receive_segment(&mut stream).await?;
        stream.write_u8(0).await?;
    }
    Ok(())
}

async fn exchange(address: SocketAddr, ticket: Ticket, test: Test) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    // A lost segment would otherwise be retransmitted for minutes after the test.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    stream.write_all(&[&ECHO[..], &ticket, &[test as u8]].concat()).await?;
    match test {
        Test::Small => stream.read_u8().await.map(drop),
        Test::Download => receive_segment(&mut stream).await,
        Test::Upload => {
            stream.read_u8().await?;
            send_segment(&mut stream).await?;
            stream.read_u8().await.map(drop)
        }
    }
}

/// Whether a large packet passes. It counts as lost only if small ones that were sent later overtake it, so a slow or
/// unreachable machine gives `None`.
async fn passes(address: SocketAddr, ticket: Ticket, test: Test) -> Option<bool> {
    let overtaken = async {
        for _ in 0..2 {
            tokio::time::sleep(LARGE_PACKET_TIMEOUT).await;
            timeout(SMALL_PACKET_TIMEOUT, exchange(address, ticket, Test::Small)).await.ok()?.ok()?;
        }
        Some(false)
    };
    tokio::select! {
        biased;
        result = exchange(address, ticket, test) => result.ok().map(|()| true),
        verdict = overtaken => verdict,
    }
}

/// Whether a large packet reaches `address`, and whether one comes from there.
pub(crate) async fn large_packets(address: SocketAddr, ticket: Ticket) -> Option<[bool; 2]> {
    let (up, down) =
        tokio::join!(passes(address, ticket, Test::Upload), passes(address, ticket, Test::Download));
    Some([up?, down?])
}
