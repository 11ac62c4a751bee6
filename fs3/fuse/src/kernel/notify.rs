//! What the kernel is told unasked: that something it remembers is no longer so.

use super::channel::Channel;
use super::encode::Message;
use super::init::Understood;
use super::types::INodeNo;
use firefly_metrics::Calls;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const INC_EPOCH: i32 = 8;

/// Tells the kernel to forget. Each call returns when the kernel has forgotten; ENOENT means that it
/// did not know.
///
/// The kernel waits for pages that it is reading, and for changes under way in the directory: who
/// calls must not be who answers those requests.
#[derive(Clone, Debug)]
pub(crate) struct Notifier {
    channel: Arc<Channel>,
    understood: Understood,
}

impl Notifier {
    pub(crate) fn new(channel: Arc<Channel>, understood: Understood) -> Self {
        Self { channel, understood }
    }

    /// What the mount has answered.
    pub(crate) fn calls(&self) -> &Calls {
        &self.channel.calls
    }

    /// Whether requests come by io_uring.
    pub(crate) fn has_queues(&self) -> bool {
        self.understood.io_uring
    }

    /// Sends what the kernel may make us wait for, without keeping the runtime's threads.
    pub(crate) async fn patiently(
        self,
        send: impl Fn(&Notifier) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        if !self.channel.is_simulated() {
            return tokio::task::spawn_blocking(move || send(&self)).await.map_err(io::Error::other)?;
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

    /// Attributes, and the pages of `len` bytes from `offset` on: to the end of the file if `len` is 0,
    /// none if `offset` is negative.
    pub(crate) fn inval_inode(&self, ino: INodeNo, offset: i64, len: i64) -> io::Result<()> {
        let message = Message::new().u64(ino.0).u64(offset as u64).u64(len as u64);
        self.channel.notify(INVAL_INODE, message, &[])
    }

    /// A name, and all that the kernel knows below it; what is mounted there is unmounted.
    pub(crate) fn inval_entry(&self, parent: INodeNo, name: &OsStr) -> io::Result<()> {
        let name = name.as_bytes();
        let message = Message::new().u64(parent.0).u32(name.len() as u32).u32(0);
        self.channel.notify(INVAL_ENTRY, message, &[name, b"\0"].concat())
    }

    /// Every name: the kernel asks again at the next use of each. Needs Linux 6.16.
    pub(crate) fn inc_epoch(&self) -> io::Result<()> {
        if !self.understood.epochs {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.channel.notify(INC_EPOCH, Message::new(), &[])
    }
}
