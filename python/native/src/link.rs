//! Replication of in-memory checkpoints to another node.
//! Both sides prove the receiver's 32-byte secret, which the ranks have exchanged. Each file
//! then starts with four numbers: slot, rank, size and header length. The header length forms the
//! file's first 8 bytes and is written last. The receiver acknowledges each complete file with one
//! byte.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firefly_net::{NetOptions, Stream};
use firefly_types::ClusterSecret;
use rustix::fs::{FallocateFlags, OFlags, fallocate};

use crate::data::Memory;
use crate::directory::part;

pub(crate) type Secret = [u8; 32];

/// The size of one read or write.
const PIECE: usize = 1 << 20;
/// The interval at which a blocked transfer checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A peer must answer each step of the handshake within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The IP traffic class for bulk data, so that training traffic takes priority where the network
/// honours it.
const BULK: u8 = 0x28;

/// A connection to the rank that stores our replicas.
#[derive(Clone)]
pub(crate) struct Link(Arc<Mutex<Stream>>);

impl Link {
    pub(crate) fn open(address: &str, secret: &Secret) -> io::Result<Link> {
        let socket = TcpStream::connect(address)?;
        let _ = rustix::net::sockopt::set_ip_tos(&socket, BULK);
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        let options = NetOptions::default().overridden().map_err(io::Error::other)?;
        let stream = Stream::connect(socket, &ClusterSecret::from_bytes(*secret), &options)?;
        stream.socket().set_write_timeout(Some(POLL_INTERVAL))?;
        stream.socket().set_read_timeout(Some(POLL_INTERVAL))?;
        Ok(Link(Arc::new(Mutex::new(stream))))
    }

    /// Returns once the peer has the complete file. After `given_up`, the link is unusable.
    pub(crate) fn send(
        &self,
        slot: u64,
        rank: u64,
        file: &[u8],
        is_cancelled: impl Fn() -> bool,
    ) -> io::Result<()> {
        let stream = &mut *self.0.lock().expect("no thread has failed");
        let (length, rest) = file.split_at(8);
        let numbers = [slot, rank, file.len() as u64].map(u64::to_le_bytes).concat();
        let mut answer = [0];
        for mut left in [&numbers, length, rest] {
            while !left.is_empty() {
                let sent = retry_on_timeout(&is_cancelled, || stream.write(&left[..left.len().min(PIECE)]))?;
                left = &left[sent..];
            }
        }
        match retry_on_timeout(&is_cancelled, || stream.read(&mut answer))? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            _ if answer == [0] => Ok(()),
            _ => Err(io::Error::other("the other node has no space for the in-memory checkpoint")),
        }
    }
}

/// Retries an operation after timeouts until it is cancelled.
fn retry_on_timeout(
    is_cancelled: &impl Fn() -> bool,
    mut go: impl FnMut() -> io::Result<usize>,
) -> io::Result<usize> {
    loop {
        match go() {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if is_cancelled() {
                    return Err(error);
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}

/// Stores the files sent to `listener` in a directory, for the life of the process.
pub(crate) fn keep(listener: TcpListener, dir: PathBuf, secret: Secret) -> io::Result<()> {
    let serve = move || {
        for stream in listener.incoming().flatten() {
            let dir = dir.clone();
            // The sender detects any failure, through the closed connection or the reply.
            let _ = std::thread::Builder::new()
                .name("ff-shadow".into())
                .spawn(move || receive(stream, &dir, &secret));
        }
    };
    std::thread::Builder::new().name("ff-shadow".into()).spawn(serve).map(drop)
}

fn receive(socket: TcpStream, dir: &Path, secret: &Secret) -> io::Result<()> {
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    let mut stream = Stream::accept(socket, &ClusterSecret::from_bytes(*secret))?;
    stream.socket().set_read_timeout(None)?;
    let mut files = HashMap::new();
    let mut buffer = vec![0; PIECE];
    let mut numbers = [0; 32];
    loop {
        stream.read_exact(&mut numbers)?;
        let [slot, rank, bytes, length] =
            [0, 8, 16, 24].map(|at| u64::from_le_bytes(numbers[at..at + 8].try_into().expect("8 bytes")));
        let file = match files.entry((slot, rank)) {
            std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::hash_map::Entry::Vacant(new) => {
                new.insert(create(&dir.join(slot.to_string()).join(part(rank)))?)
            }
        };
        file.write_all_at(&[0; 8], 0)?;
        if allocate(file, bytes).is_err() {
            return stream.write_all(&[1]);
        }
        let mut at = 8;
        while at < bytes {
            let piece = &mut buffer[..PIECE.min((bytes - at) as usize)];
            stream.read_exact(piece)?;
            file.write_all_at(piece, at)?;
            at += piece.len() as u64;
        }
        file.write_all_at(&length.to_le_bytes(), 0)?;
        stream.write_all(&[0])?;
    }
}

fn create(path: &Path) -> io::Result<File> {
    let flags = i32::try_from(OFlags::NOFOLLOW.bits()).expect("a flag of open");
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).custom_flags(flags).open(path)
}

fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    if file.metadata()?.len() < bytes {
        fallocate(file, FallocateFlags::empty(), 0, bytes)?;
    }
    file.set_len(bytes)
}

/// The destination of a file's replica.
pub(crate) struct Target {
    pub(crate) link: Link,
    pub(crate) slot: u64,
    pub(crate) rank: u64,
}

impl Target {
    /// # Safety
    /// The memory is valid, and nobody writes to it meanwhile.
    pub(crate) unsafe fn send(&self, file: Memory, is_cancelled: impl Fn() -> bool) -> io::Result<()> {
        // SAFETY: the caller's promise.
        self.link.send(self.slot, self.rank, unsafe { file.bytes() }, is_cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_arrive_complete_and_a_wrong_secret_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        for slot in ["0", "1"] {
            std::fs::create_dir(dir.path().join(slot)).unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        keep(listener, dir.path().into(), [7; 32]).unwrap();
        let link = Link::open(&address, &[7; 32]).unwrap();
        for (slot, bytes) in [(0, 3 * PIECE + 5), (1, 9), (0, 100)] {
            let file: Vec<u8> = (0..bytes).map(|at| (at * 31 + 1) as u8).collect();
            link.send(slot, 12, &file, || false).unwrap();
            assert_eq!(
                std::fs::read(dir.path().join(slot.to_string()).join("12.safetensors")).unwrap(),
                file
            );
        }
        assert!(Link::open(&address, &[8; 32]).is_err());
        // A cancelled send does not wait for an unresponsive node.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let secret = ClusterSecret::from_bytes([7; 32]);
        let receiver = std::thread::spawn(move || Stream::accept(silent.accept()?.0, &secret));
        let link = Link::open(&address, &[7; 32]).unwrap();
        let _open = receiver.join().unwrap().unwrap();
        link.send(0, 0, &[1; 100], || true).unwrap_err();
    }
}
