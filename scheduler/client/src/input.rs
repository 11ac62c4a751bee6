//! Forwarding of `ff run`'s standard input to rank 0 of the job.

use anyhow::Result;
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{InputChunk, Terminal};
use firefly_types::JobId;
use std::io::IsTerminal;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The limit on input in flight. More is read only after the job has consumed some.
const MAX_IN_FLIGHT_BYTES: usize = 256 << 10;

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

/// The size of the current terminal.
pub fn terminal() -> Terminal {
    let (rows, columns) = scheduler_job::terminal_size();
    Terminal { rows, columns }
}

/// Input that the job has not acknowledged yet.
struct Unacknowledged {
    source: mpsc::Receiver<Vec<u8>>,
    bytes: Vec<u8>,
    /// The stream offset of `bytes`.
    at: u64,
    ended: bool,
}

/// Forwards standard input. Returns when all of it is acknowledged, or the job has finished.
pub(crate) async fn forward(context: &Context, job: JobId, pty: bool) {
    let (pieces, source) = mpsc::channel(4);
    scheduler_job::read_input(pieces);
    let mut pending = Unacknowledged { source, bytes: Vec::new(), at: 0, ended: false };
    // Reconnect after a scheduler outage, as the output stream does.
    while connect(context, job, pty, &mut pending).await.is_err() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn connect(context: &Context, job: JobId, pty: bool, pending: &mut Unacknowledged) -> Result<()> {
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
    loop {
        tokio::select! {
            reply = replies.message() => match reply.map_err(|s| sentence(&s))? {
                Some(reply) => {
                    let taken = usize::try_from(reply.taken.saturating_sub(pending.at)).unwrap_or(usize::MAX);
                    pending.bytes.drain(..taken.min(pending.bytes.len()));
                    pending.at = pending.at.max(reply.taken);
                }
                None => return Ok(()),
            },
            piece = pending.source.recv(), if !pending.ended && pending.bytes.len() < MAX_IN_FLIGHT_BYTES => {
                let offset = pending.at + pending.bytes.len() as u64;
                pending.ended = piece.is_none();
                let data = piece.unwrap_or_default();
                pending.bytes.extend_from_slice(&data);
                chunks.send(InputChunk { offset, data, end: pending.ended, ..Default::default() }).await?;
            }
            _ = resized.recv(), if pty && !pending.ended => {
                let offset = pending.at + pending.bytes.len() as u64;
                chunks.send(InputChunk { offset, terminal: Some(terminal()), ..Default::default() }).await?;
            }
        }
    }
}
