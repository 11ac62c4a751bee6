//! Standard input of `ff run`: passed on to rank 0 of the job.

use anyhow::Result;
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{InputChunk, Terminal};
use firefly_types::JobId;
use std::io::{IsTerminal, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Input on its way: more is read only when the job has taken some.
const MOST_KEPT: usize = 256 << 10;

/// Whether there is anything to pass on: a pipe or a file. A terminal is, if the job has one of its own; a command in
/// the background would be stopped otherwise.
pub fn is_given(pty: bool) -> bool {
    if pty {
        return true;
    }
    let nothing = std::fs::metadata("/dev/null").map(|m| m.rdev());
    let is_nothing =
        |m: std::fs::Metadata| m.file_type().is_char_device() && nothing.is_ok_and(|null| m.rdev() == null);
    !std::io::stdin().is_terminal() && std::fs::metadata("/proc/self/fd/0").is_ok_and(|m| !is_nothing(m))
}

/// Size of the terminal that we are in.
pub fn terminal() -> Terminal {
    // SAFETY: the call fills in a value of ours.
    let size = unsafe {
        let mut size = std::mem::zeroed::<libc::winsize>();
        (libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, &raw mut size) == 0).then_some(size)
    };
    let (rows, columns) = size.map_or((24, 80), |size| (size.ws_row.into(), size.ws_col.into()));
    Terminal { rows, columns }
}

/// While it lives, every key goes to the job as it is.
pub(crate) struct Raw(Option<libc::termios>);

impl Raw {
    pub(crate) fn new() -> Self {
        // SAFETY: both calls read or write a value of ours.
        let before = unsafe {
            let mut before = std::mem::zeroed::<libc::termios>();
            (libc::tcgetattr(libc::STDIN_FILENO, &raw mut before) == 0).then(|| {
                let mut raw = before;
                libc::cfmakeraw(&raw mut raw);
                libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const raw);
                before
            })
        };
        Self(before)
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            // SAFETY: the call reads a value of ours.
            unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, before) };
        }
    }
}

/// What was read and is not known to have arrived.
struct Kept {
    source: mpsc::Receiver<Vec<u8>>,
    bytes: Vec<u8>,
    /// Position of the first of them.
    at: u64,
    ended: bool,
}

/// Passes standard input on. Returns when all of it has arrived, or the job has ended.
pub(crate) async fn forward(context: &Context, job: JobId, pty: bool) {
    let (pieces, source) = mpsc::channel(4);
    // Reading cannot be given up, so it has a thread that may stay behind.
    std::thread::spawn(move || {
        let mut buffer = [0; 32 << 10];
        loop {
            match std::io::stdin().read(&mut buffer) {
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => return,
                Ok(n) if pieces.blocking_send(buffer[..n].to_vec()).is_err() => return,
                Ok(_) => {}
            }
        }
    });
    let mut kept = Kept { source, bytes: Vec::new(), at: 0, ended: false };
    // An outage of the scheduler is bridged, as it is for the output.
    while connect(context, job, pty, &mut kept).await.is_err() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn connect(context: &Context, job: JobId, pty: bool, kept: &mut Kept) -> Result<()> {
    let (chunks, stream) = mpsc::channel(16);
    let mut resized = signal(SignalKind::window_change())?;
    let again = InputChunk {
        job: job.to_string(),
        offset: kept.at,
        data: kept.bytes.clone(),
        end: kept.ended,
        terminal: pty.then(terminal),
    };
    chunks.send(again).await?;
    let replies = context.scheduler().await?.input(ReceiverStream::new(stream)).await;
    let mut replies = replies.map_err(|s| sentence(&s))?.into_inner();
    loop {
        tokio::select! {
            reply = replies.message() => match reply.map_err(|s| sentence(&s))? {
                Some(reply) => {
                    let taken = usize::try_from(reply.taken.saturating_sub(kept.at)).unwrap_or(usize::MAX);
                    kept.bytes.drain(..taken.min(kept.bytes.len()));
                    kept.at = kept.at.max(reply.taken);
                }
                None => return Ok(()),
            },
            piece = kept.source.recv(), if !kept.ended && kept.bytes.len() < MOST_KEPT => {
                let offset = kept.at + kept.bytes.len() as u64;
                kept.ended = piece.is_none();
                let data = piece.unwrap_or_default();
                kept.bytes.extend_from_slice(&data);
                chunks.send(InputChunk { offset, data, end: kept.ended, ..Default::default() }).await?;
            }
            _ = resized.recv(), if pty && !kept.ended => {
                let offset = kept.at + kept.bytes.len() as u64;
                chunks.send(InputChunk { offset, terminal: Some(terminal()), ..Default::default() }).await?;
            }
        }
    }
}
