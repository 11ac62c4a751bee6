//! The job attempts whose writes pass through a client.

use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, Notify};

/// The programs that a mount serves.
pub trait AttemptHost: Send + Sync {
    /// The attempts that can write, or whose writes the client may still hold.
    fn attempts(&self) -> std::io::Result<BTreeSet<u64>>;
    /// Kills the attempt's processes, and completes once the client holds none of their changes.
    fn stop(&self, attempt: u64) -> BoxFuture<'_, ()>;
    /// Ends this process without sending anything.
    fn abort(&self) -> !;
}

/// The source of a client's attempts.
#[derive(Clone)]
pub enum LocalAttempts {
    /// The client is part of this attempt.
    Own(u64),
    /// The client serves other processes.
    Hosted(Arc<dyn AttemptHost>),
}

#[derive(Default)]
pub(crate) struct FenceProgress {
    pub(crate) attempts: OnceLock<LocalAttempts>,
    /// The value of `Caller.fence_serial`.
    pub(crate) serial: AtomicU64,
    /// A poll has shown a newer fence.
    pub(crate) announced: Notify,
    /// Held while fences are handled.
    pub(crate) turn: Mutex<()>,
}
