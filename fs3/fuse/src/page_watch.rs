//! Refreshes the cached pages of open files after other nodes have written to them.
//!
//! Memory mappings, `sendfile` and `splice` use those pages without a request, so nothing else would. A recall alone is
//! not enough: it precedes the change, and a file with a writer elsewhere has no lease that could be recalled.

use crate::fs::Core;
use crate::handles::Opened;
use firefly_types::lock;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// The interval for contended files. A writer commits its times within a second, so a change shows within a lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The other files are checked once in this many intervals, because a lease can end without a recall.
const INTERVALS_PER_ROUND: u64 = 4;

#[derive(Default)]
struct State {
    /// The files that another node may be changing, with the number of signs of that.
    contended: HashMap<u64, u64>,
    /// The files whose check is running.
    checking: HashSet<u64>,
}

#[derive(Default)]
pub(crate) struct PageWatch(Mutex<State>);

impl PageWatch {
    pub(crate) fn mark_contended(&self, id: u64) {
        *lock(&self.0).contended.entry(id).or_default() += 1;
    }

    pub(crate) fn is_contended(&self, id: u64) -> bool {
        lock(&self.0).contended.contains_key(&id)
    }
}

/// Runs until the mount ends.
pub(crate) async fn run(core: Weak<Core>) {
    let mut expiries = 0;
    for nth in 1.. {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(core) = core.upgrade() else { return };
        let is_round = nth % INTERVALS_PER_ROUND == 0;
        if !core.fs.is_connected() || (!is_round && lock(&core.page_watch.0).contended.is_empty()) {
            continue;
        }
        // Recalls may have been missed.
        let has_expired = std::mem::replace(&mut expiries, core.fs.expiries()) != expiries;
        let handles = core.files.all().into_iter().map(|(_, file)| (file.inode_id(), file));
        let files: BTreeMap<u64, Arc<Opened>> = handles.filter(|(_, file)| core.has_pages(file)).collect();
        lock(&core.page_watch.0)
            .contended
            .retain(|id, _| files.contains_key(id) || core.mappings.is_mappable(*id));
        for (id, file) in files {
            if core.mappings.confirm(&file, |since| file.has_expired_since(since)) || has_expired {
                core.page_watch.mark_contended(id);
            }
            // This node's own writes change the version too, and every other node's is preceded by a recall.
            let is_due = match core.page_watch.is_contended(id) {
                true => is_round || !core.mappings.is_busy(id),
                false => is_round && !file.is_written_here(),
            };
            if is_due && lock(&core.page_watch.0).checking.insert(id) {
                let core = core.clone();
                let check = async move {
                    core.check_pages(&file).await;
                    lock(&core.page_watch.0).checking.remove(&id);
                };
                fs3_client::spawn_eagerly(&tokio::runtime::Handle::current(), Box::pin(check));
            }
        }
    }
}

impl Core {
    /// Whether a program may use cached pages through this handle.
    fn has_pages(&self, file: &Opened) -> bool {
        let id = file.inode_id();
        !fs3_client::snapshot::is_read_only(id)
            && (file.uses_pages() || (file.writable() && self.mappings.may_have_dirty_pages(id)))
    }

    async fn check_pages(&self, file: &Opened) {
        let id = file.inode_id();
        let signs = lock(&self.page_watch.0).contended.get(&id).copied();
        let Ok(inode) = self.fs.committed_attributes(id).await else {
            lock(&self.page_watch.0).contended.remove(&id);
            return;
        };
        if self.mappings.confirm(file, |since| file.is_fenced_since(since)) {
            self.flush_pages(id).await;
        }
        self.refresh_pages(&inode).await;
        // The only writer is faster without merges.
        if inode.lease_ms > 0 && self.mappings.has_tracked_pages(id) && file.revalidate().await.is_ok() {
            self.drop_pages(id).await;
        }
        let mut state = lock(&self.page_watch.0);
        if inode.lease_ms == 0 {
            state.contended.entry(id).or_default();
        } else if state.contended.get(&id).copied() == signs {
            state.contended.remove(&id);
        }
    }

    /// Call it when a lock was granted. Its holder must see all that was written under it, in mappings too.
    pub(crate) async fn refresh_locked_pages(&self, file: &Opened) {
        let may_be_outdated = self.page_watch.is_contended(file.inode_id());
        if may_be_outdated && self.has_pages(file) && file.revalidate().await.is_ok() {
            self.refresh_pages(&file.attributes()).await;
        }
    }
}
