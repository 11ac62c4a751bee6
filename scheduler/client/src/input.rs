//! Forwarding of the standard input of `ff run` and `srun` to their job.

use anyhow::Result;
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{InputChunk, Terminal};
use firefly_types::JobId;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, IsTerminal};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The limit on input in flight. More is read only after the job has consumed some.
/// With one more chunk, it stays below the scheduler's limit for a message, which may have to repeat all of it.
const MAX_IN_FLIGHT_BYTES: usize = 512 << 10;
/// Waiting pieces are joined up to this size, because each chunk costs a round trip to the nodes.
const CHUNK_BYTES: usize = 384 << 10;

/// Whether standard input should be forwarded: it is a pipe or a file, or the job has a terminal. Otherwise a terminal
/// is not read, because that would stop a command in the background.
pub fn has_input_to_forward(pty: bool) -> bool {
    if pty {
        return true;
    }
    let null_device = std::fs::metadata("/dev/null").map(|m| m.rdev());
    let is_null = |m: std::fs::Metadata| {
        m.file_type().is_char_device() && null_device.is_ok_and(|null| m.rdev() == null)
    };
    !std::io::stdin().is_terminal() && std::fs::metadata("/proc/self/fd/0").is_ok_and(|m| !is_null(m))
}

/// Whether data have been piped or redirected into this very command. Input that it shares with its parent, as in a
/// `while read` loop, is meant for that. An empty pipe is what ssh and many runners of scripts provide.
pub fn has_own_input() -> bool {
    const WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
    let input_of =
        |process: &str| std::fs::metadata(format!("/proc/{process}/fd/0")).map(|m| (m.dev(), m.ino()));
    let (stdin, parent) = (io::stdin(), std::os::unix::process::parent_id().to_string());
    has_input_to_forward(false)
        && input_of(&parent).is_ok_and(|theirs| input_of("self").is_ok_and(|ours| ours != theirs))
        && poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&WAIT)).is_ok()
        && rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0)
}

/// The size of the current terminal.
pub fn terminal() -> Terminal {
    let (rows, columns) = scheduler_job::terminal_size();
    Terminal { rows, columns }
}

/// Input that the job has not acknowledged yet.
struct Unacknowledged<'a> {
    source: mpsc::Receiver<io::Result<Vec<u8>>>,
    bytes: Vec<u8>,
    /// The stream offset of `bytes`.
    at: u64,
    ended: bool,
    has_data: &'a AtomicBool,
}

impl Unacknowledged<'_> {
    /// Makes a chunk of `piece` and the pieces that are waiting behind it. `None` is the end of the input.
    fn chunk(&mut self, piece: Option<io::Result<Vec<u8>>>) -> io::Result<InputChunk> {
        self.ended = piece.is_none();
        self.has_data.fetch_or(piece.is_some(), Ordering::Relaxed);
        let mut data = piece.transpose()?.unwrap_or_default();
        while data.len() < CHUNK_BYTES
            && let Ok(piece) = self.source.try_recv()
        {
            data.extend_from_slice(&piece?);
        }
        let offset = self.at + self.bytes.len() as u64;
        self.bytes.extend_from_slice(&data);
        Ok(InputChunk { offset, data, end: self.ended, ..Default::default() })
    }
}

/// Forwards standard input, and sets `has_data` unless it is empty. Returns when all of it is acknowledged. Fails only if it cannot be read.
pub(crate) async fn forward(
    context: &Context,
    job: JobId,
    pty: bool,
    has_data: &AtomicBool,
) -> io::Result<()> {
    let (pieces, source) = mpsc::channel(16);
    scheduler_job::read_input(pieces);
    let mut pending = Unacknowledged { source, bytes: Vec::new(), at: 0, ended: false, has_data };
    // Reconnect after a scheduler outage, as the output stream does.
    loop {
        match connect(context, job, pty, &mut pending).await {
            Ok(read) => return read,
            Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
        }
    }
}

/// The outer error is that of the connection, and the inner one that of standard input.
async fn connect(
    context: &Context,
    job: JobId,
    pty: bool,
    pending: &mut Unacknowledged<'_>,
) -> Result<io::Result<()>> {
    let (chunks, stream) = mpsc::channel(16);
    let mut resized = signal(SignalKind::window_change())?;
    let resend = InputChunk {
        job: job.to_string(),
        offset: pending.at,
        data: pending.bytes.clone(),
        end: pending.ended,
        terminal: pty.then(terminal),
    };
    chunks.send(resend).await?;
    let replies = context.scheduler().await?.input(ReceiverStream::new(stream)).await;
    let mut replies = replies.map_err(|s| sentence(&s))?.into_inner();
    let mut unacknowledged_chunks = 1;
    loop {
        tokio::select! {
            reply = replies.message() => match reply.map_err(|s| sentence(&s))? {
                Some(reply) => {
                    unacknowledged_chunks -= 1;
                    let taken = usize::try_from(reply.taken.saturating_sub(pending.at)).unwrap_or(usize::MAX);
                    pending.bytes.drain(..taken.min(pending.bytes.len()));
                    pending.at = pending.at.max(reply.taken);
                }
                None if pending.ended && unacknowledged_chunks == 0 => return Ok(Ok(())),
                // A scheduler that stops ends its streams without an error.
                None => anyhow::bail!("the stream has ended before the input"),
            },
            piece = pending.source.recv(), if !pending.ended && pending.bytes.len() < MAX_IN_FLIGHT_BYTES => {
                unacknowledged_chunks += 1;
                match pending.chunk(piece) {
                    Ok(chunk) => chunks.send(chunk).await?,
                    Err(error) => return Ok(Err(error)),
                }
            }
            _ = resized.recv(), if pty && !pending.ended => {
                unacknowledged_chunks += 1;
                let offset = pending.at + pending.bytes.len() as u64;
                chunks.send(InputChunk { offset, terminal: Some(terminal()), ..Default::default() }).await?;
            }
        }
    }
}
