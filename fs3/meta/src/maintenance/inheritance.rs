//! The worker that stores inherited settings in the directories of moved trees ([`crate::ops::inherit`]), in short transactions.

use crate::error::MetaError;
use crate::failures::Failures;
use crate::ops::inherit::{Cursor, push_down};
use crate::perm::Cred;
use crate::scan::PAGE;
use crate::schema::keys;
use crate::txn::Transactor;
use crate::worker::{WorkerStatus, working};
use firefly_control::{Report, Status};
use std::time::Duration;

/// Pause while there is no work. The settings hold without the worker, so only a change of them waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Directories whose transactions run concurrently, so that they share flushes of the store.
const CONCURRENCY: usize = 32;

/// Passes inherited settings down from some directories to their subdirectories. Returns from how many; 0: none is left.
pub(crate) async fn push_settings_down(txns: &Transactor) -> Result<usize, MetaError> {
    let ((mut from, to), mut failures) = (keys::all_inherited(), Failures::default());
    loop {
        let markers = txns.kv().begin().snapshot_range(&from, &to, CONCURRENCY)?;
        let Some((last, _)) = markers.last() else { return failures.finish(0) };
        let directories = markers.iter().map(|(key, _)| push_directory_down(txns, key));
        let results = futures::future::join_all(directories).await;
        match results.into_iter().filter_map(|result| failures.note(result)).count() {
            // Directories that keep failing must not hold up those behind them.
            0 => from = keys::after(last),
            done => return Ok(done),
        }
    }
}

async fn push_directory_down(txns: &Transactor, key: &[u8]) -> Result<(), MetaError> {
    let (dir, root, mut cursor) = (keys::inode_number(key)?, Cred::root(), Cursor::default());
    while let Some(next) = txns.internal(&root, |op| push_down(op, dir, &cursor)).await? {
        cursor = next;
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Runs the worker.
pub(crate) async fn run(txns: &Transactor, report: &Report) {
    let idle = || Status::idle("no moved directory has settings left to inherit");
    let status =
        WorkerStatus::register(report, "inheritance", format!("{PAGE} entries per transaction"), idle());
    let mut done = 0;
    loop {
        match push_settings_down(txns).await {
            Ok(0) => {
                done = 0;
                status.set(idle());
            }
            Ok(directories) => {
                done += directories as u64;
                status.set(working(done, "moved directories are inheriting settings"));
                continue;
            }
            Err(error) => status.fail("cannot store inherited directory settings", &error),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
