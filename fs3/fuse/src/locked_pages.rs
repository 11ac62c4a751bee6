//! Calls on a file whose pages the kernel keeps locked for a read that waits for an outage.

use crate::fs::Core;
use crate::kernel::FopenFlags;
use crate::page_cache::Purpose;
use fs3_client::{FsError, Inode, cancel};
use std::time::Duration;

/// Interval between checks of a file's locked pages.
const LOCKED_PAGES_INTERVAL: Duration = Duration::from_millis(100);

impl Core {
    fn has_locked_pages(&self, id: u64) -> bool {
        self.notifier().is_some_and(|kernel| kernel.has_locked_pages(id))
    }

    /// Waits while another program's read keeps pages of the file locked. Call it before a reply that makes the kernel
    /// drop those pages, because a program that waits for them in the kernel cannot be killed.
    pub(crate) async fn wait_for_locked_pages(&self, id: u64) -> Result<(), FsError> {
        while self.has_locked_pages(id) {
            tokio::time::sleep(LOCKED_PAGES_INTERVAL).await;
            cancel::check()?;
        }
        Ok(())
    }

    /// Call it before a reply to `stat` or a listing. If a new time would make the kernel wait for locked pages, the
    /// kernel passes the reply on without applying it, and the next read drops the pages. Returns whether it does.
    pub(crate) fn spare_locked_pages(&self, inode: &Inode) -> bool {
        let pages = &self.known.pages;
        let is_spared = self.has_locked_pages(inode.inode_id)
            && pages.should_refresh(inode, Purpose::Attributes)
            // A program may map as much as `stat` has reported.
            && pages.has_size_of(inode);
        if is_spared {
            self.drop_attributes(inode.inode_id);
        }
        is_spared
    }

    /// As [`Core::wait_for_locked_pages`], for the `answer` to an open with `flags`. Returns the answer to send.
    pub(crate) async fn avoid_locked_pages(&self, id: u64, flags: i32, answer: FopenFlags) -> FopenFlags {
        // The truncation has ended the reads.
        if answer.contains(FopenFlags::FOPEN_KEEP_CACHE)
            || flags & libc::O_TRUNC != 0
            || !self.has_locked_pages(id)
        {
            return answer;
        }
        if flags & libc::O_ACCMODE != libc::O_WRONLY {
            // The open was recorded as if the pages were gone already.
            self.known.pages.drop_at_next_open(id);
        }
        if answer.contains(FopenFlags::FOPEN_DIRECT_IO) {
            // This handle does not use the pages, so its program need not wait.
            return answer | FopenFlags::FOPEN_KEEP_CACHE;
        }
        // After a cancellation, nobody gets the answer.
        drop(self.wait_for_locked_pages(id).await);
        answer
    }
}
