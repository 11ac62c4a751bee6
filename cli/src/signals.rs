//! The signals that end a command.

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};

/// Catches Ctrl-C and SIGTERM from now on. The future completes at the first of them.
pub(crate) fn termination() -> Result<impl Future<Output = ()>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
