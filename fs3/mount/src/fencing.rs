//! A mount's response to the fence of a job attempt that has run on its machine.

use crate::watchdog::EXECUTABLE;
use firefly_types::attempts::{EXIT_STILL_EXITING, markers, scope_link};
use fs3_client::fencing::AttemptHost;
use fs3_fuse::JobChanges;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::Mutex;

const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct MachineAttempts {
    /// `None` before the mount exists. It is locked during mounting.
    pub(crate) changes: Mutex<Option<JobChanges>>,
}

/// Kills the attempt's ranks without their agent, which may be down. Returns the helper's exit code, and their markers.
async fn kill(attempt: u64) -> io::Result<(Option<i32>, Vec<PathBuf>)> {
    let ranks = markers()?.into_iter().filter(|marker| marker.attempt == attempt);
    let ranks: Vec<_> = ranks.map(|marker| marker.path).collect();
    let mut helper = Command::new(EXECUTABLE);
    helper.arg0("ff").args(["shim", "--fence"]).args(&ranks);
    Ok((helper.status().await?.code(), ranks))
}

impl AttemptHost for MachineAttempts {
    fn attempts(&self) -> io::Result<BTreeSet<u64>> {
        Ok(markers()?.iter().map(|marker| marker.attempt).collect())
    }

    fn stop(&self, attempt: u64) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            tracing::warn!("a job attempt on this machine was fenced; killing its processes");
            loop {
                let guard = self.changes.lock().await;
                // The lock keeps a new mount from starting. On a running one, it would delay the fences of other attempts.
                let (changes, _guard) = (guard.clone(), Some(guard).filter(|changes| changes.is_none()));
                match (kill(attempt).await, changes) {
                    (Ok((Some(0), ranks)), Some(changes)) => {
                        for marker in ranks {
                            changes.flush(std::fs::read_link(scope_link(&marker)).ok().as_deref()).await;
                        }
                        return;
                    }
                    // A killed process cannot start to use a new mount.
                    (Ok((Some(0 | EXIT_STILL_EXITING), _)), None) => return,
                    (result, _) => {
                        tracing::warn!(?result, "cannot end the processes of a fenced attempt; retrying")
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
