//! Shutdown of `ff serve` at a signal, within a deadline.

use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Shorter than `TimeoutStopSec` of the systemd units, so that the log names the cause.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// Cancels `stop` at SIGTERM or SIGINT, also while the roles are starting. The returned token tells such a stop from
/// that of a failed role.
pub(crate) fn on_signal(
    ready_file: Option<PathBuf>,
    stop: CancellationToken,
) -> io::Result<CancellationToken> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let signalled = CancellationToken::new();
    let result = signalled.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        // A thread, because a role may block the runtime.
        if let Err(error) = std::thread::Builder::new().name("stop-deadline".into()).spawn(exit_at_deadline) {
            tracing::warn!(%error, "cannot start the shutdown timer; the shutdown has no deadline");
        }
        signalled.cancel();
        if let Some(path) = ready_file {
            // The supervisor restarts only roles that ended by a fault.
            let _ = std::fs::rename(&path, path.with_extension("ended"));
        }
        stop.cancel();
    });
    Ok(result)
}

/// Every role recovers from a crash, so an exit loses no acknowledged data.
fn exit_at_deadline() {
    std::thread::sleep(STOP_TIMEOUT);
    tracing::error!(
        "a role has not stopped within {} s, so the process exits without it; check this machine's disks",
        STOP_TIMEOUT.as_secs()
    );
    std::process::exit(1);
}
