//! File descriptor passing over Unix sockets (`SCM_RIGHTS`).

use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The kernel's limit per message.
pub const MAX_DESCRIPTORS: usize = 253;

/// A received message.
#[derive(Debug)]
pub struct Received {
    /// The number of bytes.
    pub bytes: usize,
    /// They are closed on `exec`.
    pub descriptors: Vec<OwnedFd>,
    /// Whether the kernel dropped descriptors, for lack of buffer space or at the open file limit.
    pub is_truncated: bool,
}

/// Sends one message, without raising `SIGPIPE`. Returns the number of bytes sent.
pub fn send(
    socket: impl AsFd,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    flags: SendFlags,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "too many file descriptors for one message"));
    }
    Ok(sendmsg(socket, &[IoSlice::new(bytes)], &mut control, flags | SendFlags::NOSIGNAL)?)
}

/// Receives one message, with buffer space for `expected` descriptors. Padding can admit a few more.
pub fn receive(
    socket: impl AsFd,
    bytes: &mut [u8],
    expected: usize,
    flags: RecvFlags,
) -> io::Result<Received> {
    let mut space = vec![MaybeUninit::uninit(); cmsg_space!(ScmRights(expected))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut control, flags | RecvFlags::CMSG_CLOEXEC)?;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }
    Ok(Received {
        bytes: received.bytes,
        descriptors,
        is_truncated: received.flags.contains(ReturnFlags::CTRUNC),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::{FdFlags, fcntl_getfd};
    use std::os::unix::net::UnixStream;

    #[test]
    fn descriptors_arrive_with_their_bytes() {
        let (left, right) = UnixStream::pair().unwrap();
        let file = tempfile::tempfile().unwrap();
        file.set_len(7).unwrap();
        for count in [0, 1, 2, MAX_DESCRIPTORS] {
            assert_eq!(send(&left, b"abc", &vec![file.as_fd(); count], SendFlags::empty()).unwrap(), 3);
            let mut bytes = [0; 8];
            let received = receive(&right, &mut bytes, count, RecvFlags::empty()).unwrap();
            assert_eq!(&bytes[..received.bytes], b"abc");
            assert_eq!((received.descriptors.len(), received.is_truncated), (count, false));
            for descriptor in &received.descriptors {
                assert_eq!(fcntl_getfd(descriptor).unwrap(), FdFlags::CLOEXEC);
                assert_eq!(rustix::fs::fstat(descriptor).unwrap().st_size, 7);
            }
        }
    }

    #[test]
    fn excess_descriptors_are_reported() {
        let (left, right) = UnixStream::pair().unwrap();
        send(&left, b"a", &[left.as_fd(); 300], SendFlags::empty()).unwrap_err();
        let error = receive(&right, &mut [0], 1, RecvFlags::DONTWAIT).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        send(&left, b"a", &[left.as_fd(); 20], SendFlags::empty()).unwrap();
        assert!(receive(&right, &mut [0], 1, RecvFlags::empty()).unwrap().is_truncated);
    }
}
