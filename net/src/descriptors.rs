//! Descriptors that a process hands to another one of its machine, over a Unix socket.

use firefly_types::descriptors;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::net::{RecvFlags, SendFlags};
use std::io;

/// Most descriptors of one message; more that come are closed by the kernel.
const MOST: usize = 2;

/// Sends `bytes` with up to two descriptors.
///
/// # Errors
/// As `sendmsg`, and if the socket does not take all bytes at once.
pub fn pass(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let sent = descriptors::send(socket, bytes, descriptors, SendFlags::empty())?;
    if sent == bytes.len() { Ok(()) } else { Err(io::Error::other("the message was truncated")) }
}

/// Receives what [`pass`] sent: how many bytes, and the descriptors.
///
/// # Errors
/// As `recvmsg`.
pub fn receive(socket: impl AsFd, bytes: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let received = descriptors::receive(socket, bytes, MOST, RecvFlags::empty())?;
    Ok((received.bytes, received.descriptors))
}
