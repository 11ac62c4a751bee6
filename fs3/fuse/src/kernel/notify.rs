//! Cache invalidation notifications to the kernel.

use super::channel::{Channel, Connection};
use super::encode::Message;
use super::init::KernelFeatures;
use super::process_log::ProcessLog;
use super::types::INodeNo;
use firefly_metrics::Calls;
use firefly_types::lock;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The runtime has a limited number of blocking threads, and each notification may wait for an outage. So those beyond
/// these permits get a thread of their own.
static POOLED_THREADS: Semaphore = Semaphore::const_new(128);

const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const INC_EPOCH: i32 = 8;

/// Invalidates the kernel's caches. Each call returns when that is done; ENOENT means that nothing
/// was cached.
///
/// The kernel waits for page reads and directory changes in flight, so the caller must not be the
/// thread that answers those requests.
#[derive(Clone, Debug)]
pub(crate) struct Notifier {
    channel: Arc<Channel>,
    features: KernelFeatures,
    connection: Weak<Connection>,
}

impl Notifier {
    pub(crate) fn new(connection: &Arc<Connection>, features: KernelFeatures) -> Self {
        Self { channel: connection.0[0].clone(), features, connection: Arc::downgrade(connection) }
    }

    /// The mount's channels, until it ends.
    pub(crate) fn connection(&self) -> Option<Arc<Connection>> {
        self.connection.upgrade()
    }

    /// The callers that have got an I/O error.
    pub(crate) fn failed(&self) -> &ProcessLog {
        &self.channel.failed
    }

    /// Whether a read into the file's page cache has been waiting for about half a second.
    pub(crate) fn has_locked_pages(&self, inode: u64) -> bool {
        lock(&self.channel.locked_files).contains(&inode)
    }

    /// The mount's call statistics.
    pub(crate) fn calls(&self) -> &Calls {
        &self.channel.calls
    }

    /// Sends a notification that may block, without occupying the runtime's threads.
    pub(crate) async fn send_blocking(
        self,
        send: impl Fn(&Notifier) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        if !self.channel.is_simulated() {
            let ((sender, result), permit) = (oneshot::channel(), POOLED_THREADS.try_acquire().ok());
            let is_pooled = permit.is_some();
            let task = move || drop((sender.send(send(&self)), permit));
            if is_pooled {
                tokio::task::spawn_blocking(task);
            } else {
                std::thread::Builder::new().name("mount-notify".into()).spawn(task)?;
            }
            return result.await.map_err(io::Error::other)?;
        }
        loop {
            match send(&self) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                other => return other,
            }
        }
    }

    /// Invalidates the attributes and `len` bytes of pages from `offset`. A `len` of 0 extends to
    /// the end of the file, and a negative `offset` keeps all pages.
    pub(crate) fn inval_inode(&self, ino: INodeNo, offset: i64, len: i64) -> io::Result<()> {
        let message = Message::new().u64(ino.0).u64(offset as u64).u64(len as u64);
        self.channel.notify(INVAL_INODE, message, &[])
    }

    /// Raises the file's size to at least `size`. It waits for a read of the last page.
    ///
    /// Only `FUSE_NOTIFY_STORE` can do that, and the kernel ignores an empty one. A real byte could overwrite a
    /// newer one in a mapped page. But `fuse_notify_store` sets the size before it copies, so the copy may fail.
    pub(crate) fn raise_size(&self, ino: INodeNo, size: u64) -> io::Result<()> {
        let Some(last) = size.checked_sub(1) else { return Ok(()) };
        self.channel.notify_without_data(STORE, Message::new().u64(ino.0).u64(last).u32(1).u32(0))
    }

    /// Invalidates an entry and everything below it. Mounts below it are unmounted.
    pub(crate) fn inval_entry(&self, parent: INodeNo, name: &OsStr) -> io::Result<()> {
        let name = name.as_bytes();
        let message = Message::new().u64(parent.0).u32(name.len() as u32).u32(0);
        self.channel.notify(INVAL_ENTRY, message, &[name, b"\0"].concat())
    }

    /// Makes the kernel revalidate every entry at its next use. Needs Linux 6.16.
    pub(crate) fn inc_epoch(&self) -> io::Result<()> {
        if !self.features.epochs {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.channel.notify(INC_EPOCH, Message::new(), &[])
    }
}
