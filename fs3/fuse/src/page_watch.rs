//! Refreshes the cached pages of open files after other nodes have written to them.
//!
//! Memory mappings, `sendfile` and `splice` use those pages without a request, so nothing else would. A recall alone is
//! not enough: it precedes the change, and a file with a writer elsewhere has no lease that could be recalled.

use crate::fs::Core;
use crate::handles::Opened;
use crate::in_flight::InFlight;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The interval for contended files. A writer commits its times within a second, so a change shows within a lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The other files are checked once in this many intervals, because a lease can end without a recall.
const INTERVALS_PER_ROUND: u64 = 4;

impl Core {
    /// Runs until the mount ends.
    pub(crate) async fn watch_pages(core: Weak<Self>) {
        let (checks, mut expiries) = (Arc::new(InFlight::default()), 0);
        for nth in 1.. {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(core) = core.upgrade() else { return };
            let is_round = nth % INTERVALS_PER_ROUND == 0;
            if core.fs.is_connected() && (is_round || !core.contention.is_empty()) {
                let has_missed_recalls = std::mem::replace(&mut expiries, core.fs.expiries()) != expiries;
                core.start_checks(&checks, is_round, has_missed_recalls);
            }
        }
    }

    /// Each file has its own task, because an invalidation can wait through an outage.
    fn start_checks(self: &Arc<Self>, checks: &Arc<InFlight>, is_round: bool, has_missed_recalls: bool) {
        let handles = self.files.all().into_iter().map(|(_, file)| (file.inode_id(), file));
        let files: BTreeMap<u64, Arc<Opened>> = handles.filter(|(_, file)| self.has_pages(file)).collect();
        self.contention.retain(|id| files.contains_key(&id) || self.mappings.is_mappable(id));
        for (id, file) in files {
            if self.mappings.confirm(&file, |since| file.has_expired_since(since)) || has_missed_recalls {
                self.contention.mark(id);
            }
            let is_due = match self.contention.contains(id) {
                true => is_round || !self.mappings.is_busy(id),
                // This node's own writes change the version too, and every other node's is preceded by a recall.
                false => is_round && !file.is_written_here(),
            };
            if is_due && !checks.contains(id) {
                let (core, checks) = (self.clone(), checks.clone());
                let check = async move {
                    let _running = checks.begin(id);
                    core.check_pages(&file).await;
                };
                fs3_client::spawn_eagerly(&self.runtime, Box::pin(check));
            }
        }
    }

    /// Whether a program may use cached pages through this handle.
    fn has_pages(&self, file: &Opened) -> bool {
        let id = file.inode_id();
        !fs3_client::snapshot::is_read_only(id)
            && (file.uses_pages() || (file.writable() && self.mappings.may_have_dirty_pages(id)))
    }

    async fn check_pages(&self, file: &Opened) {
        let id = file.inode_id();
        let signs = self.contention.signs(id);
        let Ok(inode) = self.fs.committed_attributes(id).await else {
            return self.contention.clear(id, signs);
        };
        if self.mappings.confirm(file, |since| file.is_fenced_since(since)) {
            self.flush_pages(id).await;
        }
        self.refresh_pages(&inode).await;
        if inode.lease_ms == 0 {
            return self.contention.mark(id);
        }
        // The only writer is faster without merges.
        if self.mappings.has_tracked_pages(id) && file.revalidate().await.is_ok() {
            self.drop_pages(id).await;
        }
        self.contention.clear(id, signs);
    }

    /// Call it when a lock was granted. Its holder must see all that was written under it, in mappings too.
    pub(crate) async fn refresh_locked_pages(&self, file: &Opened) {
        let may_be_outdated = self.contention.contains(file.inode_id());
        if may_be_outdated && self.has_pages(file) && file.revalidate().await.is_ok() {
            self.refresh_pages(&file.attributes()).await;
        }
    }
}
