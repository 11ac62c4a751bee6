//! The operator's commands: `gc` and `fsck` beside the programs, and an audit at the end.

use super::millis;
use crate::durability::{DIRECTORIES, Rule, Violation, Workload};
use crate::mounts::bugs::Bug;
use crate::mounts::cluster::{CHUNK_BYTES, Cluster};
use crate::mounts::storage::{CHAINS, GROUP};
use firefly_types::{DataId, Generation};
use fs3_client::{Credentials, Fs3, FsError, Orphan};
use fs3_core::layout::Layout;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

static ROOT: Credentials = Credentials::ROOT;

/// Removed files are released and their chunks are deleted within this time.
const GARBAGE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Operator<'a> {
    pub(super) cluster: &'a Arc<Cluster>,
    pub(super) workload: &'a Workload,
}

fn failed(error: FsError) -> Violation {
    Violation::new(Rule::NoErrorWithoutLoss, format!("audit: {error}"))
}

/// Repeats a check until it passes, or until garbage must have been collected.
async fn after_garbage(check: impl AsyncFn() -> Result<(), Violation>) -> Result<(), Violation> {
    let deadline = tokio::time::Instant::now() + GARBAGE_TIMEOUT;
    loop {
        match check().await {
            Err(_) if tokio::time::Instant::now() < deadline => sleep(Duration::from_secs(4)).await,
            verdict => return verdict,
        }
    }
}

impl Operator<'_> {
    async fn gc(&self, fs: &Fs3) -> Result<(), FsError> {
        let (orphans, _) = fs.orphans(&ROOT).await?;
        let (chunks, error) = fs.discard(&orphans).await;
        if chunks > 0 {
            self.workload.record("gc runs that removed orphans");
        }
        error.map_or(Ok(()), Err)
    }

    /// Proposes all stored data for deletion, as the worst outdated listing would. The metadata server must keep what is needed.
    async fn gc_everything(&self, fs: &Fs3) {
        let stored: BTreeSet<_> =
            self.cluster.storage.chunks().into_iter().map(|key| (key.0, key.1)).collect();
        let layout = Layout::new(CHUNK_BYTES, [&CHAINS[..], &GROUP].concat()).expect("a valid layout");
        let orphan = |(data, generation)| Orphan {
            data: DataId(data),
            generation: Generation(generation),
            length: 0,
            bytes: 0,
            layout: layout.clone(),
        };
        if fs.discard(&stored.into_iter().map(orphan).collect::<Vec<_>>()).await.1.is_none() {
            self.workload.record("gc runs that proposed live data");
        }
    }

    /// Runs commands at random moments, also across crashes and restores. They may fail.
    pub(super) async fn work(
        &self,
        fs: &Fs3,
        mut rng: ChaCha8Rng,
        is_over: impl Fn() -> bool,
    ) -> Result<(), Violation> {
        while !is_over() {
            sleep(millis(&mut rng, 100..12_000)).await;
            if self.cluster.options.bug == Some(Bug::EarlyPurge) {
                let _ = fs.empty_whole_trash(&ROOT).await;
            }
            match rng.random_range(0..5) {
                0 => self.gc_everything(fs).await,
                1 | 2 => self.workload.fsck_beside_programs(fs).await?,
                _ if self.gc(fs).await.is_ok() => self.workload.count("gc runs during the workload"),
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks the idle cluster. Then removes everything, after which storage must become empty.
    pub(super) async fn audit(&self, fs: &Fs3) -> Result<(), Violation> {
        self.gc(fs).await.map_err(failed)?;
        self.workload.audit(fs).await?;
        after_garbage(async || self.workload.verify_quota(fs).await).await?;
        for directory in DIRECTORIES {
            let found = fs.resolve_directory(&ROOT, directory.as_bytes()).await.map_err(failed)?;
            for entry in fs.list_inode(&ROOT, found.inode_id).await.map_err(failed)? {
                let path = format!("{directory}/{}", String::from_utf8_lossy(&entry.name));
                fs.remove_at(&ROOT, path.as_bytes(), false).await.map_err(failed)?;
            }
        }
        fs.empty_whole_trash(&ROOT).await.map_err(failed)?;
        after_garbage(async || {
            self.gc(fs).await.map_err(failed)?;
            match self.cluster.storage.chunks()[..] {
                [] => Ok(()),
                ref left => Err(Violation::new(
                    Rule::NoOrphansAfterGc,
                    format!("no file is left, but these chunks: {left:?}"),
                )),
            }
        })
        .await
    }
}
