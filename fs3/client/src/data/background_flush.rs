//! Flushes that no program waits for, as after a `close` on a local disk.
//!
//! The file keeps its write session until the flush ends. So other nodes still make this client finish it before
//! they see the file.

use crate::FsError;
use crate::inode::OpenInode;
use crate::shared::Shared;
use crate::stats::add;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Files that are flushed in the background at once. A further close waits for one of them.
const MAX_BACKGROUND_FLUSHES: usize = 512;

/// Delay before a flush is repeated after its retries have ended.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The client's permits for background flushes.
pub(crate) struct BackgroundFlushes(Arc<Semaphore>);

impl BackgroundFlushes {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_BACKGROUND_FLUSHES)))
    }

    pub(crate) fn count(&self) -> usize {
        MAX_BACKGROUND_FLUSHES - self.0.available_permits()
    }

    /// False: the caller must flush, because files on stalled chains may hold all permits.
    pub(crate) async fn start(&self, inode: &Arc<OpenInode>) -> bool {
        let permit = match self.0.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => tokio::select! {
                biased;
                permit = self.0.clone().acquire_owned() => permit.expect("the semaphore is never closed"),
                () = inode.shared.io.stalled(|_| true) => return false,
            },
        };
        inode.background_flushes.fetch_add(1, Ordering::AcqRel);
        // The first poll completes a pending create, so that the program's next operations need not wait for it.
        crate::spawn_eagerly(&inode.shared.runtime, Box::pin(flush(inode.clone(), permit)));
        true
    }
}

async fn flush(inode: Arc<OpenInode>, _permit: OwnedSemaphorePermit) {
    let (shared, seen) = (&inode.shared, inode.error_count());
    let flushed = loop {
        match inode.flush().await {
            Err(error) if error.kind().is_retryable() && !shared.stop.is_cancelled() => {
                tracing::warn!(inode = inode.id, %error, "cannot flush a closed file; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            flushed => break flushed,
        }
    };
    if let Some(error) = inode.unseen_error(seen).map(|(_, error)| error).or(flushed.err()) {
        add(&shared.stats.lost_changes, 1);
        let loss = format!("cannot commit the data of the closed file with inode {}: {error}", inode.id);
        shared.meta.delegations.fence().raise(loss, Vec::new());
    }
    inode.background_flushes.fetch_sub(1, Ordering::AcqRel);
}

impl OpenInode {
    pub(crate) fn is_flushing_in_background(&self) -> bool {
        self.background_flushes.load(Ordering::Acquire) > 0
    }
}

impl Shared {
    /// Makes a closed file durable before it gets another name, so that a crash cannot replace a good file with an
    /// empty one. `None`: the file is not known, so all are flushed.
    pub(crate) async fn finish_background_flushes(&self, id: Option<u64>) -> Result<(), FsError> {
        if self.background_flushes.count() == 0 {
            return Ok(());
        }
        let files = id.map_or_else(|| self.all_open(), |id| self.find(id).into_iter().collect());
        for file in files.iter().filter(|file| file.is_flushing_in_background()) {
            let (_hurry, seen) = (self.meta.delegations.journal().hurry(), file.error_count());
            file.flush().await?;
            if let Some((_, error)) = file.unseen_error(seen) {
                return Err(error);
            }
        }
        Ok(())
    }
}
