//! Keeps the kernel from taking the end of a short read for zeros.
//!
//! The kernel fills a short read into its page cache with zeros, and returns them as data up to the size that it has. It
//! should lower that size, but does not while a local truncation waits for its thread to run, or if another reply has
//! overlapped the read. So the mount replies only once the kernel's size fits.

use crate::kernel::{Generation, INodeNo, MountPoint};
use crate::page_cache::{PageCache, REPLY_DELIVERY_TIMEOUT};
use fs3_client::File;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The kernel sends no message when it takes a size.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Asking the kernel opens the mount's root, which waits during an outage.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Another node can append for ever, but the kernel learns of that only after the read.
const MAX_GROWTHS: u32 = 3;

/// The sizes that the kernel has for its files.
pub trait KernelSizes: Send + Sync {
    /// Sends no request to the mount.
    fn get(&self, inode: u64) -> BoxFuture<'_, Option<u64>>;

    /// Makes the kernel ask for the size. After it has taken a smaller one, this waits for the file's reads.
    fn refresh(&self, inode: u64) -> BoxFuture<'_, ()>;
}

impl KernelSizes for MountPoint {
    fn get(&self, inode: u64) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move { self.cached_size(INodeNo(inode), Generation(0)).await.ok() })
    }

    fn refresh(&self, inode: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move { drop(self.refresh_attributes(INodeNo(inode), Generation(0)).await) })
    }
}

/// One read into the page cache.
pub(crate) struct PageRead<'a> {
    pages: &'a PageCache,
    kernel: Option<&'a Arc<dyn KernelSizes>>,
    id: u64,
    refresh: Option<JoinHandle<()>>,
    growths: u32,
}

impl<'a> PageRead<'a> {
    pub(crate) fn new(pages: &'a PageCache, kernel: Option<&'a Arc<dyn KernelSizes>>, id: u64) -> Self {
        Self { pages, kernel, id, refresh: None, growths: 0 }
    }

    /// Whether the read may end at `end`. If not, read again.
    pub(crate) async fn may_end_at(&mut self, file: &File, end: u64) -> bool {
        if !self.kernel_size_fits(end).await {
            return false;
        }
        // An append that waits for the read's pages raises the size as soon as they are free.
        self.growths += 1;
        file.attributes().length <= end || self.growths > MAX_GROWTHS
    }

    async fn kernel_size_fits(&mut self, end: u64) -> bool {
        let id = self.id;
        let (Some(version), Some(kernel)) = (self.pages.may_exceed(id, end), self.kernel) else {
            return true;
        };
        let Ok(Some(size)) = timeout(QUERY_TIMEOUT, kernel.get(id)).await else {
            // A detached or replaced mount cannot ask, so it gives a truncating thread time to run.
            sleep(REPLY_DELIVERY_TIMEOUT).await;
            return true;
        };
        self.pages.found_size(id, version, size);
        if size > end {
            if self.refresh.as_ref().is_none_or(JoinHandle::is_finished) {
                let kernel = kernel.clone();
                self.refresh = Some(tokio::spawn(async move { kernel.refresh(id).await }));
            }
            sleep(POLL_INTERVAL).await;
        }
        size <= end
    }
}
