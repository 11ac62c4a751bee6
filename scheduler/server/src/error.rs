//! Why the daemon cannot run.

use firefly_control::AddressError;
use firefly_store::StoreError;
use firefly_types::ErrorKind;
use std::net::SocketAddr;

/// Why the daemon cannot start or go on.
#[derive(Debug, thiserror::Error)]
pub enum SchedulerError {
    /// The address cannot be served.
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    /// The state cannot be read or written.
    #[error("cannot access the scheduler's state: {0}")]
    Store(#[from] StoreError),
    /// The state holds something that this version cannot read.
    #[error("the scheduler's state is corrupt or from a newer version: {0}")]
    Damaged(String),
    /// A folder cannot be used.
    #[error("cannot use {path}: {source}")]
    Folder { path: String, source: std::io::Error },
    /// The site's policy contradicts itself.
    #[error("invalid [scheduler.policy]: {0}")]
    Policy(String),
    /// The managers of the file system have no such addresses.
    #[error("[scheduler] manager: {0}")]
    Manager(#[from] AddressError),
    /// The daemon has ended.
    #[error("the scheduler is shutting down")]
    Stopped,
}

impl SchedulerError {
    /// For programs.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Listen { .. } | Self::Folder { .. } | Self::Stopped => ErrorKind::Unavailable,
            Self::Policy(_) | Self::Manager(_) => ErrorKind::InvalidArgument,
            Self::Store(e) => e.kind(),
            Self::Damaged(_) => ErrorKind::Corrupt,
        }
    }
}
