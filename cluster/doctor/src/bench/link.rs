//! The raw speed of a link: plain TCP streams, each on its own thread.
//!
//! The receiver connects and counts. A sender's count would include the bytes in its socket buffer.

use crate::probe::{CONNECT_TIMEOUT, cause};
use crate::protocol::{FLOW, Ticket};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const BUFFER_BYTES: usize = 256 << 10;
/// The longest time for which a blocked stream misses its deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Passes on a count of bytes, and turns an expired [`POLL_INTERVAL`] into `None`.
fn progress(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        result => result.map(Some),
    }
}

/// Sends until the receiver closes the stream, or until `stop`.
pub(super) fn send(mut stream: TcpStream, stop: &CancellationToken) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(POLL_INTERVAL))?;
    let buffer = vec![0x5a; BUFFER_BYTES];
    while !stop.is_cancelled() {
        progress(stream.write(&buffer))?;
    }
    Ok(())
}

/// The rate of one stream from the diagnostics service at `source`.
pub(super) fn receive(
    source: SocketAddr,
    ticket: Ticket,
    duration: Duration,
    stop: &CancellationToken,
) -> anyhow::Result<f64> {
    let run = || {
        let mut stream = TcpStream::connect_timeout(&source, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        // A reset discards what the sender has queued, which would otherwise disturb the next round.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        stream.write_all(&[&FLOW[..], &ticket].concat())?;
        let (mut buffer, mut bytes, started) = (vec![0; BUFFER_BYTES], 0, Instant::now());
        while started.elapsed() < duration && !stop.is_cancelled() {
            match progress(stream.read(&mut buffer))? {
                Some(0) => return Err(io::Error::other("the sender closed the connection")),
                count => bytes += count.unwrap_or(0),
            }
        }
        if bytes == 0 {
            return Err(io::Error::other("no data arrived"));
        }
        Ok(bytes as f64 / started.elapsed().as_secs_f64())
    };
    run().map_err(|error| anyhow::Error::msg(cause(&error)))
}
