//! Page reads and writeback of files that a program may have mapped for writing, beside the writers of other nodes.
//!
//! [`crate::mappings`] has the state, and [`File::merge`] stores the changed bytes.

use crate::fs::Core;
use crate::handles::Opened;
use crate::io::reply_read;
use crate::kernel::{Errno, FileHandle, INodeNo, ReplyData, ReplyWrite};
use crate::short_reads::PageRead;
use fs3_client::File;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::Instant;

/// The memory for the originals of all files. Beyond it, the kernel must drop pages.
static MAX_ORIGINAL_BYTES: LazyLock<u64> = LazyLock::new(|| firefly_types::memory::usable_bytes() / 32);

/// A local change that waits for the read's locked pages keeps the kernel from taking any size.
const MAX_SHORT_READ_WAIT: Duration = Duration::from_secs(30);

impl Core {
    /// A read into the page cache.
    pub(crate) async fn read_pages(
        self: &Arc<Self>,
        node: INodeNo,
        file: &File,
        (offset, size): (u64, u32),
        direct: bool,
        reply: ReplyData,
    ) {
        let id = file.inode_id();
        // An only writer whose lease has merely timed out would track pages in vain. The read reports a failure.
        if self.mappings.is_mappable(id) && !file.is_leased() && !self.contention.contains(id) {
            let _ = file.revalidate().await;
        }
        let is_tracked = self.mappings.begin_read(file, offset..offset.saturating_add(size.into()));
        if is_tracked {
            self.contention.mark(id);
        }
        let mut page_read = PageRead::new(&self.known.pages, self.kernel_sizes.get(), node.0);
        let mut short_since = None;
        let read = loop {
            let read = file.read_parts(offset, size as usize, direct).await;
            let length = read.as_ref().map_or(size as usize, |[first, second]| first.len() + second.len());
            if length == size as usize || page_read.may_end_at(file, offset + length as u64).await {
                break read;
            }
            if short_since.get_or_insert_with(Instant::now).elapsed() > MAX_SHORT_READ_WAIT {
                tracing::warn!(
                    inode = id,
                    "read failed, because the kernel has not taken the file's smaller size"
                );
                return reply.error(Errno::EIO);
            }
        };
        if is_tracked && let Ok([first, second]) = &read {
            self.mappings.track(id, offset, size as usize, &[&**first, second].concat());
        }
        reply_read(file, (offset, size), read, reply);
        if is_tracked && let Some(largest) = self.mappings.excess(*MAX_ORIGINAL_BYTES) {
            tokio::spawn(self.clone().drop_tracked_pages(largest));
        }
    }

    /// Whether whole pages could undo another node's writes.
    pub(crate) fn needs_merge(&self, file: &File) -> bool {
        let id = file.inode_id();
        self.mappings.needs_merge(file) || (self.contention.contains(id) && self.mappings.is_mappable(id))
    }

    /// The writeback of mapped pages. The next `msync` or `close` reports a failed merge.
    pub(crate) async fn merge_pages(
        self: &Arc<Self>,
        (fh, file): (FileHandle, Arc<Opened>),
        offset: u64,
        data: &[u8],
        reply: ReplyWrite,
    ) {
        let id = file.inode_id();
        if !self.locks_are_valid(id, fh.0).await {
            return reply.error(Errno::EIO);
        }
        let Some(queued) = self.mappings.queue(&file, offset, data) else { return reply.error(Errno::EBADF) };
        if queued.starts_merge {
            let core = self.clone();
            self.run(async move {
                let _writing = core.changing(id);
                while let Some(pages) = core.mappings.next_merge(id) {
                    file.merge(&pages).await;
                    core.changed_here();
                }
            });
        }
        if let Some(merge) = queued.merge {
            merge.wait().await;
        }
        reply.written(data.len() as u32);
    }

    /// Stores the file's dirty pages, and drops all its pages.
    pub(crate) async fn flush_pages(&self, id: u64) {
        let began = self.mappings.serial();
        self.contention.mark(id);
        self.drop_pages(id).await;
        self.mappings.merged(id).await;
        self.mappings.end_untracked(id, began);
    }

    /// Drops the file's pages if any are tracked. Concurrent calls share one invalidation.
    pub(crate) async fn drop_tracked_pages(self: Arc<Self>, id: u64) {
        let refresh_lock = self.known.pages.refresh_lock(id).unwrap_or_default();
        let _refreshing = refresh_lock.lock().await;
        if self.mappings.has_tracked_pages(id) {
            self.drop_pages(id).await;
        }
    }
}
