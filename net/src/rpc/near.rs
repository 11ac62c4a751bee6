//! How a client hands its payload memory to a server on its machine (see [`super::carrier`]).
//!
//! The socket's name is visible to everybody on the machine, so only who says the token that went over
//! the authenticated stream is listened to.

use super::carrier::{USE_LOCAL, USE_TCP};
use crate::descriptors;
use crate::link::local::is_memory;
use crate::shared::Memory;
use rustix::fd::OwnedFd;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const NAME_BYTES: usize = 16;
const TOKEN_BYTES: usize = 32;
/// What the client says on the stream: its memory is over there, or it stays here.
const COMES: u8 = 1;
const STAYS: u8 = 0;

fn address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name([b"firefly-net-".as_slice(), name].concat())
}

/// The server's side. `None` if the client stays on TCP.
pub(super) async fn accept(stream: &mut TcpStream) -> io::Result<Option<(tokio::net::UnixStream, OwnedFd)>> {
    let mut offer = [0; 1 + NAME_BYTES + TOKEN_BYTES];
    rand::Rng::fill_bytes(&mut rand::rng(), &mut offer);
    offer[0] = USE_LOCAL;
    let (name, token) = offer[1..].split_at(NAME_BYTES);
    let listener = address(name).and_then(|address| UnixListener::bind_addr(&address)).and_then(|listener| {
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    });
    let Ok(listener) = listener else {
        stream.write_u8(USE_TCP).await?;
        return Ok(None);
    };
    stream.write_all(&offer).await?;
    if stream.read_u8().await? != COMES {
        return Ok(None);
    }
    loop {
        let (near, _) = listener.accept().await?;
        // The client had said the token when it said that it comes: who has not said it is somebody else.
        match receive(&near, token) {
            Ok(memory) => return Ok(Some((near, memory))),
            Err(error) => {
                tracing::warn!(%error, "rejected a local connection that is not from the expected client")
            }
        }
    }
}

fn receive(near: &tokio::net::UnixStream, token: &[u8]) -> io::Result<OwnedFd> {
    let mut said = [0; TOKEN_BYTES];
    let (received, passed) = descriptors::receive(near, &mut said)?;
    if received != TOKEN_BYTES || said != token {
        return Err(io::Error::other("it sent the wrong token"));
    }
    let memory = passed.into_iter().next().filter(is_memory);
    memory.ok_or_else(|| io::Error::other("it passed no shared memory"))
}

/// The client's side. `None` if the server wants TCP.
pub(super) async fn dial(stream: &mut TcpStream) -> io::Result<Option<tokio::net::UnixStream>> {
    if stream.read_u8().await? != USE_LOCAL {
        return Ok(None);
    }
    let mut offer = [0; NAME_BYTES + TOKEN_BYTES];
    stream.read_exact(&mut offer).await?;
    let near = hand_over(offer.split_at(NAME_BYTES));
    stream.write_u8(if near.is_ok() { COMES } else { STAYS }).await?;
    Ok(near.inspect_err(|error| tracing::info!(%error, "using TCP for a server on this machine")).ok())
}

fn hand_over((name, token): (&[u8], &[u8])) -> io::Result<tokio::net::UnixStream> {
    let memory = Memory::get().ok_or(io::ErrorKind::Unsupported)?;
    // It listens already: neither of the two waits.
    let near = UnixStream::connect_addr(&address(name)?)?;
    descriptors::pass(&near, token, &[memory.file()])?;
    near.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(near)
}
