//! The relay of a rank's output to the command that submitted its job.
//!
//! The command connects through the session socket, and gets the frames of a job step. It replies with the number of
//! frames that it has written (u64, little endian). Each frame is kept until then, so the command can reconnect after
//! a failover, and a slow reader makes the rank wait.

use rustix::event::{PollFd, PollFlags};
use scheduler_job::Masker;
use scheduler_job::steps::session_client::refusal;
use scheduler_job::steps::wire::{self, Ended, Frame, Message};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Beyond this much unacknowledged output, the rank blocks.
const MAX_UNACKNOWLEDGED_BYTES: usize = 4 << 20;
/// A command that has not connected for this long has detached.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The rank waits for the command.
    Attached,
    /// The rank no longer waits. The command can still return while the frames fit.
    Detached,
    /// The frames are gone.
    Abandoned,
}

struct Queued {
    encoded: Vec<u8>,
    /// For the rank's own output: whether it is standard error, and its length.
    output: Option<(bool, usize)>,
}

struct Connection {
    stream: UnixStream,
    /// The number of the next frame to send, and the bytes of it that have been sent.
    next: u64,
    offset: usize,
    /// An incomplete acknowledgement.
    received: Vec<u8>,
}

pub(super) struct Attachment {
    phase: Phase,
    frames: VecDeque<Queued>,
    bytes: usize,
    /// The number of the first of `frames`.
    first: u64,
    connection: Option<Connection>,
    pub(super) has_connected: bool,
    absent_since: Instant,
    /// For standard output and standard error.
    maskers: [Masker; 2],
    /// The rank has ended, so the rest of its pipes is taken even if the queue is full.
    pub(super) is_draining: bool,
}

impl Attachment {
    pub(super) fn new() -> Self {
        let masker = Masker::for_text(&BTreeMap::new());
        Self {
            phase: Phase::Attached,
            frames: VecDeque::new(),
            bytes: 0,
            first: 0,
            connection: None,
            has_connected: false,
            absent_since: Instant::now(),
            maskers: [masker.clone(), masker],
            is_draining: false,
        }
    }

    /// Masks only the job's credentials, because the output may be data, and its reader has supplied the secrets.
    pub(super) fn mask(&mut self, env: &BTreeMap<String, String>) {
        self.maskers.fill(Masker::for_data(env));
    }

    /// Replaces the connection. The command already has the frames before `next`.
    pub(super) fn connect(&mut self, mut stream: UnixStream, next: u64) {
        let has_frames = self.phase != Phase::Abandoned && self.acknowledge(next);
        let reply = match has_frames {
            true => wire::encode(&Message::Attached.into()).unwrap_or_default(),
            false => refusal("the rank no longer has this part of its output".into()),
        };
        if stream.write_all(&reply).is_ok() && has_frames {
            self.connection = Some(Connection { stream, next, offset: 0, received: Vec::new() });
            (self.phase, self.has_connected) = (Phase::Attached, true);
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Whether the rank may write more.
    pub(super) fn is_ready(&self) -> bool {
        self.phase != Phase::Attached || self.is_draining || self.bytes < MAX_UNACKNOWLEDGED_BYTES
    }

    /// Whether the command still needs something. If it has never connected, it finds Firefly's messages in the log.
    pub(super) fn is_pending(&self) -> bool {
        self.phase == Phase::Attached
            && self.frames.iter().any(|frame| self.has_connected || frame.output.is_some())
    }

    /// Queues output of the rank.
    pub(super) fn push(&mut self, is_stderr: bool, bytes: &[u8]) {
        if self.phase == Phase::Abandoned {
            return;
        }
        let masked = self.maskers[usize::from(is_stderr)].push(bytes);
        self.queue_output(is_stderr, masked);
    }

    /// Queues a message of Firefly's. Messages cannot wait, so a stalled command leaves the excess to the log.
    pub(super) fn push_message(&mut self, message: &str) {
        if self.bytes < 2 * MAX_UNACKNOWLEDGED_BYTES {
            self.queue(&Frame::Errors(format!("{message}\n").into_bytes()), None);
        }
    }

    /// Queues the end of the output.
    pub(super) fn end(&mut self) {
        for is_stderr in [false, true] {
            let withheld = self.maskers[usize::from(is_stderr)].finish();
            self.queue_output(is_stderr, withheld);
        }
        self.queue(&Message::Ended(Ended::default()).into(), None);
    }

    fn queue_output(&mut self, is_stderr: bool, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            let output = Some((is_stderr, bytes.len()));
            self.queue(&if is_stderr { Frame::Errors(bytes) } else { Frame::Output(bytes) }, output);
        }
    }

    fn queue(&mut self, frame: &Frame, output: Option<(bool, usize)>) {
        if self.phase == Phase::Detached && self.bytes >= MAX_UNACKNOWLEDGED_BYTES {
            self.abandon();
        }
        if self.phase != Phase::Abandoned {
            let encoded = wire::encode(frame).unwrap_or_default();
            self.bytes += encoded.len();
            self.frames.push_back(Queued { encoded, output });
        }
    }

    /// Discards the frames before `next`. Returns false if that is not a position in the queue.
    fn acknowledge(&mut self, next: u64) -> bool {
        let count = next.checked_sub(self.first).and_then(|count| usize::try_from(count).ok());
        let Some(count) = count.filter(|count| *count <= self.frames.len()) else { return false };
        self.bytes -= self.frames.drain(..count).map(|frame| frame.encoded.len()).sum::<usize>();
        self.first = next;
        true
    }

    /// Reads acknowledgements and sends frames, without blocking.
    pub(super) fn exchange(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        self.absent_since = Instant::now();
        let is_open = connection.stream.read_to_end(&mut connection.received).is_err_and(|e| would_block(&e));
        let (numbers, rest) = connection.received.as_chunks();
        let (newest, rest) = (numbers.last().copied().map(u64::from_le_bytes), rest.to_vec());
        connection.received = rest;
        let is_valid = newest.is_none_or(|next| next <= connection.next && self.acknowledge(next));
        if is_open && is_valid && self.send(&mut connection).err().is_none_or(|e| would_block(&e)) {
            self.connection = Some(connection);
        }
    }

    fn unsent(&self, connection: &Connection) -> Option<&[u8]> {
        let frame = self.frames.get(usize::try_from(connection.next - self.first).ok()?)?;
        Some(&frame.encoded[connection.offset..])
    }

    fn send(&self, connection: &mut Connection) -> io::Result<()> {
        while let Some(unsent) = self.unsent(connection) {
            let written = connection.stream.write(unsent)?;
            connection.offset += written;
            if written == unsent.len() {
                (connection.next, connection.offset) = (connection.next + 1, 0);
            }
        }
        Ok(())
    }

    pub(super) fn descriptor(&self) -> Option<PollFd<'_>> {
        let connection = self.connection.as_ref()?;
        let sending = self.unsent(connection).map_or(PollFlags::empty(), |_| PollFlags::OUT);
        Some(PollFd::new(&connection.stream, PollFlags::IN | sending))
    }

    /// Whether the command should have connected by now. `is_prevented` says that it cannot connect at present.
    pub(super) fn is_overdue(&mut self, is_prevented: bool) -> bool {
        if is_prevented {
            self.absent_since = Instant::now();
        }
        self.absent_since.elapsed() >= CONNECT_TIMEOUT
    }

    /// Stops waiting for the command. Returns its missing output on the selected streams, unless it had detached before.
    pub(super) fn detach(&mut self, streams: [bool; 2]) -> Option<Vec<u8>> {
        if self.phase != Phase::Attached {
            return None;
        }
        (self.phase, self.connection) = (Phase::Detached, None);
        let output = self.frames.iter().filter_map(|Queued { encoded, output }| {
            let (_, length) = output.filter(|(is_stderr, _)| streams[usize::from(*is_stderr)])?;
            Some(&encoded[encoded.len() - length..])
        });
        Some(output.collect::<Vec<_>>().concat())
    }

    pub(super) fn abandon(&mut self) {
        (self.phase, self.connection, self.frames, self.bytes) = (Phase::Abandoned, None, VecDeque::new(), 0);
    }
}

fn would_block(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(attachment: &mut Attachment, next: u64) -> UnixStream {
        let (ours, theirs) = UnixStream::pair().unwrap();
        [&ours, &theirs].into_iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
        attachment.connect(theirs, next);
        attachment.exchange();
        ours
    }

    fn received(stream: &mut UnixStream) -> String {
        let mut bytes = Vec::new();
        let _ = stream.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    }

    #[test]
    fn a_new_connection_continues_where_the_command_stopped() {
        let mut attachment = Attachment::new();
        ["one", "two", "three"].into_iter().for_each(|word| attachment.push(false, word.as_bytes()));
        let mut stream = connect(&mut attachment, 0);
        assert!(received(&mut stream).contains("one"));
        stream.write_all(&1_u64.to_le_bytes()).unwrap();
        drop(stream);
        attachment.exchange();
        assert!(!attachment.is_connected());
        assert!(received(&mut connect(&mut attachment, 0)).contains("no longer has"));
        let again = received(&mut connect(&mut attachment, 2));
        assert!(again.ends_with("three") && !again.contains("two"), "{again}");
    }

    #[test]
    fn a_full_queue_blocks_the_rank_until_the_command_has_detached() {
        let mut attachment = Attachment::new();
        attachment.push_message("a warning");
        assert!(!attachment.is_pending());
        attachment.push(true, b"error");
        attachment.push(false, &vec![b'x'; MAX_UNACKNOWLEDGED_BYTES]);
        assert!(attachment.is_pending() && !attachment.is_ready());
        assert_eq!(attachment.detach([false, true]).unwrap(), b"error");
        assert!(attachment.is_ready() && !attachment.is_pending());
        attachment.push(false, b"more");
        assert_eq!(attachment.bytes, 0);
        assert!(received(&mut connect(&mut attachment, 0)).contains("no longer has"));
    }
}
