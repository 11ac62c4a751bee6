//! The handover protocol between the two processes (docs/formats.md).

use firefly_types::descriptors::{self, MAX_DESCRIPTORS, Received};
use rustix::net::{RecvFlags, SendFlags};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The ioctl that returns the address of the handover socket: `_IOR(0xf3, 0x82, [u8; 64])`. The
/// reply has the format of the ring address.
pub(crate) const ADDRESS_IOCTL: u32 = 0x8040_f382;

/// Version of the state's format.
pub(super) const VERSION: u32 = 1;

/// Enough for several hundred thousand open files.
pub(super) const MAX_STATE_BYTES: usize = 64 << 20;

const MAGIC: &[u8; 8] = b"FS3MOUNT";

/// Sent by the new process when it is ready, and by the old one to confirm.
pub(super) const CONFIRM: u8 = 1;

/// The old process's decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The body is the state.
    Accepted = 0,
    /// The body explains why the mount can only be replaced.
    Impossible = 1,
    /// The body explains why this peer is rejected.
    Refused = 2,
}

pub(super) struct Reply {
    pub(super) verdict: Verdict,
    pub(super) body: Vec<u8>,
    pub(super) descriptors: Vec<OwnedFd>,
}

pub(super) fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// The peer's process id, if it runs as root. Only root can mount, so only root owns mounts.
pub(super) fn peer(stream: &UnixStream) -> io::Result<Option<i32>> {
    let peer = stream.peer_cred()?;
    if peer.uid() != 0 {
        let why = format!("mount handover requires root, but the peer process runs as user {}", peer.uid());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    Ok(peer.pid())
}

/// Sends the oldest and the newest state version that this process reads.
pub(super) async fn greet(stream: &mut UnixStream) -> io::Result<()> {
    stream.write_all(&[&MAGIC[..], &VERSION.to_le_bytes(), &VERSION.to_le_bytes()].concat()).await
}

/// Fails unless the peer reads this process's state version.
pub(super) async fn read_greeting(stream: &mut UnixStream) -> io::Result<()> {
    let mut greeting = [0; 16];
    stream.read_exact(&mut greeting).await?;
    let (oldest, newest) = (number(&greeting, 8), number(&greeting, 12));
    if !greeting.starts_with(MAGIC) {
        return Err(invalid("invalid handover greeting"));
    }
    if !(oldest..=newest).contains(&VERSION) {
        let why = format!(
            "the mount's handover state has version {VERSION}, but the new executable reads {oldest} to \
             {newest}"
        );
        return Err(invalid(why));
    }
    Ok(())
}

pub(super) async fn send(
    stream: &mut UnixStream,
    verdict: Verdict,
    body: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let head = [VERSION, verdict as u32, body.len() as u32].map(u32::to_le_bytes).concat();
    let send = || descriptors::send(&*stream, &head, descriptors, SendFlags::empty());
    let sent = stream.async_io(Interest::WRITABLE, send).await?;
    stream.write_all(&head[sent..]).await?;
    stream.write_all(body).await
}

pub(super) async fn receive(stream: &mut UnixStream) -> io::Result<Reply> {
    let mut head = [0; 12];
    let receive = || descriptors::receive(&*stream, &mut head, MAX_DESCRIPTORS, RecvFlags::empty());
    let Received { bytes, descriptors, is_truncated } = stream.async_io(Interest::READABLE, receive).await?;
    // The kernel drops descriptors beyond this process's open file limit.
    if is_truncated {
        return Err(invalid("cannot receive the mount's file descriptors; raise the open file limit"));
    }
    stream.read_exact(&mut head[bytes..]).await?;
    let (version, length) = (number(&head, 0), number(&head, 8) as usize);
    let verdict = match number(&head, 4) {
        0 if version == VERSION => Verdict::Accepted,
        0 => {
            return Err(invalid(format!(
                "the mount's handover state has version {version}, but this executable reads \
                 version {VERSION}"
            )));
        }
        1 => Verdict::Impossible,
        _ => Verdict::Refused,
    };
    if length > MAX_STATE_BYTES {
        return Err(invalid(format!("the handover reply is too long: {length} bytes")));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(Reply { verdict, body, descriptors })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    /// A socket from which these bytes can be read.
    async fn stream_with(bytes: &[u8]) -> UnixStream {
        let (mut one, other) = UnixStream::pair().unwrap();
        one.write_all(bytes).await.unwrap();
        other
    }

    #[tokio::test]
    async fn greeting_and_reply_match_their_golden_bytes() {
        let (mut one, mut other) = UnixStream::pair().unwrap();
        greet(&mut one).await.unwrap();
        send(&mut one, Verdict::Impossible, b"why", &[]).await.unwrap();
        let mut bytes = [0; 31];
        other.read_exact(&mut bytes).await.unwrap();
        assert_eq!(&bytes, b"FS3MOUNT\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x03\0\0\0why");

        let file = tempfile::tempfile().unwrap();
        send(&mut one, Verdict::Accepted, b"state", &[file.as_fd(); 3]).await.unwrap();
        let Reply { verdict, body, descriptors } = receive(&mut other).await.unwrap();
        assert_eq!((verdict, &body[..], descriptors.len()), (Verdict::Accepted, &b"state"[..], 3));
    }

    #[tokio::test]
    async fn other_versions_and_lengths_are_refused() {
        let greets = async |bytes: &[u8]| {
            read_greeting(&mut stream_with(bytes).await).await.map_err(|e| e.to_string())
        };
        assert_eq!(greets(b"FS3MOUNT\x01\0\0\0\x09\0\0\0").await, Ok(()));
        assert!(greets(b"FS3MOUNT\x02\0\0\0\x09\0\0\0").await.unwrap_err().contains("reads 2 to 9"));
        assert!(greets(b"FS3RING1\x01\0\0\0\x01\0\0\0").await.is_err());
        for (head, why) in
            [([2, 0, 0], "version 2"), ([1, 0, MAX_STATE_BYTES as u32 + 1], "too long"), ([1, 0, 1], "eof")]
        {
            let mut stream = stream_with(&head.map(u32::to_le_bytes).concat()).await;
            let error = receive(&mut stream).await.err().unwrap().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[tokio::test]
    async fn only_root_may_be_the_peer() {
        if !rustix::process::geteuid().is_root() {
            return firefly_types::testing::skip("needs root");
        }
        let made_by = |user| {
            let make = move || {
                let user = rustix::process::Uid::from_raw(user);
                rustix::thread::set_thread_res_uid(user, user, user).unwrap();
                std::os::unix::net::UnixStream::pair().unwrap().0
            };
            let stream = std::thread::spawn(make).join().unwrap();
            stream.set_nonblocking(true).unwrap();
            peer(&UnixStream::from_std(stream).unwrap()).map_err(|error| error.kind())
        };
        assert_eq!(made_by(0), Ok(Some(std::process::id() as i32)));
        assert_eq!(made_by(1000), Err(io::ErrorKind::PermissionDenied));
    }
}
