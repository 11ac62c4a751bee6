//! A mount's response to the fence of a job attempt that has run on its machine.

use crate::watchdog::EXECUTABLE;
use firefly_types::attempts::{EXIT_STILL_EXITING, markers};
use fs3_client::fencing::AttemptHost;
use fs3_fuse::LateCalls;
use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::Mutex;

const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct MachineAttempts {
    /// `None` before the mount exists. It is locked during mounting.
    pub(crate) late_calls: Mutex<Option<LateCalls>>,
}

/// Kills the attempts' ranks without their agent, which may be down. Returns the helper's exit code.
async fn kill(attempts: &[u64]) -> io::Result<Option<i32>> {
    let ranks = markers()?.into_iter().filter(|marker| attempts.contains(&marker.attempt));
    let mut helper = Command::new(EXECUTABLE);
    helper.arg0("ff").args(["shim", "--fence"]).args(ranks.map(|marker| marker.path));
    Ok(helper.status().await?.code())
}

impl AttemptHost for MachineAttempts {
    fn attempts(&self) -> io::Result<BTreeSet<u64>> {
        Ok(markers()?.iter().map(|marker| marker.attempt).collect())
    }

    fn stop<'a>(&'a self, attempts: &'a [u64]) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async move {
            tracing::warn!(
                count = attempts.len(),
                "job attempts on this machine were fenced; killing their processes"
            );
            let late_calls = self.late_calls.lock().await;
            loop {
                match (kill(attempts).await, &*late_calls) {
                    (Ok(Some(0)), Some(calls)) => return calls.drain().await,
                    // A killed process cannot start to use a new mount.
                    (Ok(Some(0 | EXIT_STILL_EXITING)), None) => return,
                    (result, _) => {
                        tracing::warn!(?result, "cannot end the processes of fenced attempts; retrying")
                    }
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    fn abort(&self) -> ! {
        tracing::error!(
            "the mount exits to discard its unsent writes, because some may belong to a fenced job attempt; \
             mount it again unless it restarts by itself"
        );
        std::process::exit(1)
    }
}
