//! The worker that stores inherited settings in the directories of moved trees ([`crate::ops::inherit`]), in short transactions.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::PAGE;
use crate::ops::inherit::{Cursor, push_down};
use crate::perm::Cred;
use crate::schema::keys;
use crate::worker::StatusWorker;
use firefly_control::{Activity, Report, Status};
use firefly_types::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause while there is no work. The settings hold without the worker, so only a change of them waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Directories whose transactions run concurrently, so that they share flushes of the store.
const CONCURRENCY: usize = 32;

impl Meta {
    /// Passes inherited settings down from some directories to their subdirectories. Returns from how many; 0: none is left.
    pub async fn push_settings_down(&self) -> Result<usize, MetaError> {
        let (from, to) = keys::all_inherited();
        let markers = self.kv.begin().snapshot_range(&from, &to, CONCURRENCY)?;
        let directories = markers.iter().map(|(key, _)| self.push_directory_down(key));
        Ok(futures::future::try_join_all(directories).await?.len())
    }

    async fn push_directory_down(&self, key: &[u8]) -> Result<(), MetaError> {
        let (dir, root, mut cursor) = (keys::inode_number(key)?, Cred::root(), Cursor::default());
        while let Some(next) = self.internal_txn(&root, |op| push_down(op, dir, &cursor)).await? {
            cursor = next;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Runs the worker until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, report: Arc<Report>, stop: CancellationToken) {
    let idle = || Status::idle("no moved directory has settings left to inherit");
    let status = Arc::new(Mutex::new(idle()));
    report.add_worker(
        StatusWorker { name: "inheritance", throttle: format!("{PAGE} entries per transaction") },
        &status,
    );
    let work = async {
        let mut done = 0;
        loop {
            match meta.push_settings_down().await {
                Ok(0) => (done, *lock(&status)) = (0, idle()),
                Ok(directories) => {
                    done += directories as u64;
                    let detail = "moved directories are inheriting settings".into();
                    *lock(&status) = Status { activity: Activity::Working, done, total: 0, detail };
                    continue;
                }
                Err(error) => tracing::warn!(%error, "cannot store inherited directory settings; retrying"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
}
