//! The changes that a client has acknowledged to programs and not sent yet. A mount uses this to follow those of each job.
//!
//! Unlike a sync, a flush here leaves the loss of a deferred change to be reported to the programs.

use crate::delegation::fence::Fenced;
use crate::{File, Fs3, FsError};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::sleep;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Sends the changes of all programs, however long that takes. It may be cancelled.
pub async fn flush(fs: &Fs3) {
    let start = || {
        let shared = fs.shared.clone();
        tokio::spawn(async move { shared.flush_everything().await })
    };
    while !matches!(start().await, Ok(Ok(()))) {
        sleep(RETRY_DELAY).await;
    }
}

/// Sends the writes to a file, also after its close and however long that takes. It must not be cancelled.
pub async fn flush_file(file: &File) -> Result<(), FsError> {
    loop {
        match file.inode.flush().await {
            Err(error) if error.kind().is_retryable() && !file.inode.shared.stop.is_cancelled() => {
                sleep(RETRY_DELAY).await;
            }
            flushed => return file.report().and(flushed),
        }
    }
}

/// A position in the order of a client's deferred changes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

impl Position {
    /// The position after the changes so far.
    pub fn current(fs: &Fs3) -> Self {
        Self(fs.shared.meta.delegations.journal().end())
    }

    /// Whether the changes before it are committed, or [reported](on_loss) as lost.
    pub fn is_reached(self, fs: &Fs3) -> bool {
        fs.shared.meta.delegations.journal().finished() >= self.0
    }

    /// Waits until it [is reached](Position::is_reached). It may be cancelled.
    pub async fn flush(self, fs: &Fs3) {
        while fs.shared.meta.delegations.flush_to(self.0).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Calls `report` at each loss of deferred changes, with the sessions that made or saw them and a description. Only the
/// first call has an effect.
pub fn on_loss(fs: &Fs3, report: impl Fn(Vec<i32>, &str) + Send + Sync + 'static) {
    let session = |fenced: &Fenced| if let Fenced::Session(id) = fenced { Some(*id) } else { None };
    let report =
        move |all: &HashSet<Fenced>, loss: &str| report(all.iter().filter_map(session).collect(), loss);
    let _ = fs.shared.loss_listener.set(Box::new(report));
}
