//! Why a namespace operation was refused.

use crate::schema::Limited;
use firefly_store::StoreError;
use firefly_types::{ClientId, ErrorKind, InodeId, WireError};
use fs3_core::shares::Need;

/// A refused operation. Nothing of it has happened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The request makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// A name is longer than [`crate::MAX_NAME`].
    #[error("a name of {got} bytes is too long: the limit is {most}")]
    NameTooLong {
        /// Bytes in the name.
        got: usize,
        /// Bytes allowed.
        most: usize,
    },
    /// The caller's access key does not permit the request.
    #[error("{0}")]
    KeyDenied(String),
    /// No such inode.
    #[error("{0} does not exist")]
    NoInode(InodeId),
    /// No such entry in the directory.
    #[error("no entry {name:?} in directory {parent}")]
    NoEntry {
        /// The directory.
        parent: InodeId,
        /// The name, for people.
        name: String,
    },
    /// The name is taken.
    #[error("{name:?} already exists in directory {parent}")]
    Exists {
        /// The directory.
        parent: InodeId,
        /// The name, for people.
        name: String,
    },
    /// The mode bits refuse (EACCES).
    #[error("the permissions of {inode} do not allow user {uid} to {wanted}")]
    Access {
        /// Whose mode.
        inode: InodeId,
        /// Who asked.
        uid: u32,
        /// What for.
        wanted: &'static str,
    },
    /// For the owner or root only (EPERM).
    #[error("user {uid} may not {wanted}")]
    Permission {
        /// Who asked.
        uid: u32,
        /// What for.
        wanted: &'static str,
    },
    /// A deferred change of a client that others have stopped waiting for.
    #[error("another node may have used the directory or file while this one was unresponsive")]
    LateChange,
    /// A directory is needed.
    #[error("{0} is not a directory")]
    NotDirectory(InodeId),
    /// A directory cannot be used.
    #[error("{0} is a directory")]
    IsDirectory(InodeId),
    /// The directory has entries.
    #[error("directory {0} is not empty")]
    NotEmpty(InodeId),
    /// Too many names for one inode.
    #[error("{inode} already has the maximum of {most} links")]
    TooManyLinks {
        inode: InodeId,
        /// The limit.
        most: u32,
    },
    /// Over a stated limit.
    #[error("{what} of {got} exceeds the limit of {most}")]
    TooLarge {
        /// Of what.
        what: &'static str,
        /// How much.
        got: u64,
        /// How much is allowed.
        most: u64,
    },
    /// No room for another extended attribute.
    #[error("no space for more extended attributes on {0}")]
    NoAttributeSpace(InodeId),
    /// No such extended attribute.
    #[error("{inode} has no attribute {name:?}")]
    NoAttribute {
        /// Which inode.
        inode: InodeId,
        /// The name, for people.
        name: String,
    },
    /// More than a quota allows.
    #[error("the operation would exceed the quota of {}", shown(*.0))]
    Quota(Limited),
    /// No such quota.
    #[error("{} has no quota", shown(*.0))]
    NoQuota(Limited),
    /// It counts for another quota than what is in the new place.
    #[error("cannot move {0} to a directory with another quota: copy it instead")]
    OtherQuota(InodeId),
    /// A change names an inode in a snapshot.
    #[error("snapshots are read-only")]
    ReadOnly,
    /// No such snapshot.
    #[error("snapshot {0} does not exist")]
    NoSnapshot(u64),
    /// The name of a snapshot is taken.
    #[error("the directory already has a snapshot named {0:?}")]
    SnapshotExists(String),
    /// A snapshot is protected or has a hold.
    #[error("cannot delete snapshot {name:?}: {why}")]
    SnapshotInUse {
        /// Its name.
        name: String,
        /// The obstacle, and the next step.
        why: String,
    },
    /// A file must be frozen first, because a snapshot has its data. Never sent: the operation runs again.
    #[error("a snapshot has the data of {0}")]
    InSnapshot(InodeId),
    /// A snapshot is being taken. Never sent: the operation runs again.
    #[error("a snapshot is being taken")]
    Paused,
    /// Not offered.
    #[error("{0}")]
    Unsupported(String),
    /// An older epoch of the same client.
    #[error("{client} used session epoch {got}, but the current epoch is {known}: open a new session")]
    StaleEpoch {
        /// Who asked.
        client: ClientId,
        /// Under which epoch.
        got: u64,
        /// The lowest that is accepted.
        known: u64,
    },
    /// The client may still hold writes of a fenced job attempt.
    #[error("{0} has not handled the fence of a job attempt yet")]
    StaleFence(ClientId),
    /// An older attempt of the same job.
    #[error("attempt {got} of job {job} has ended: attempt {known} is running")]
    StaleAttempt {
        /// Which job.
        job: u64,
        /// Whose request this is.
        got: u32,
        /// Which attempt has effects.
        known: u32,
    },
    /// An older request on the lane than the last one executed.
    #[error("request {got} of {client} on channel {channel} is stale: request {known} has already run")]
    StaleSequence {
        /// Who asked.
        client: ClientId,
        /// On which lane.
        channel: u32,
        /// The request.
        got: u64,
        /// The last one executed.
        known: u64,
    },
    /// The server cannot do this now.
    #[error("{0}")]
    Unavailable(String),
    /// Other clients must give up what they have in their caches first. Never sent: the operation runs again.
    #[error("leases of other clients must be recalled first")]
    Recalling,
    /// Bytes beyond the file's length must be cut first. Never sent: the operation runs again.
    #[error("{0} has bytes beyond its length")]
    Tail(InodeId),
    /// The data of a small file must move to its chains first. Never sent: the operation runs again.
    #[error("the data of {0} is stored inline")]
    Small(InodeId),
    /// A file must do without some of its shared data first. Never sent: the operation runs again.
    #[error("{0} shares its data")]
    Shared(InodeId, Need),
    /// Shared data of a file could not be copied for it.
    #[error("cannot copy the data that {0} shares with a clone or snapshot: {1}")]
    NoCopy(InodeId, WireError),
    /// The file does not have the truncation version that the request expects.
    #[error("another client has truncated {0} or fenced its writer")]
    Truncated(InodeId),
    /// Storage has failed an operation that the server runs for a file.
    #[error("cannot {0} {1}: {2}")]
    Storage(&'static str, InodeId, WireError),
    /// Concurrent transactions won again and again.
    #[error("the transaction conflicted repeatedly with concurrent changes: try again")]
    Conflict,
    /// What the store returned is not what this version writes.
    #[error("cannot decode the stored {what}: {why}")]
    Corrupt {
        /// Which record.
        what: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// What is left of the store's disk is for removals.
    #[error(
        "the metadata server's disk is nearly full: delete files or snapshots, or free space on that disk"
    )]
    NoRoom,
    /// The store failed.
    #[error("the store failed: {message}")]
    Store {
        /// The store's own kind.
        kind: ErrorKind,
        /// The store's own words.
        message: String,
    },
    /// An error that was recorded when the request was executed first.
    #[error("{0}")]
    Recorded(WireError),
}

impl MetaError {
    /// What a caller can act on.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) => ErrorKind::InvalidArgument,
            Self::NameTooLong { .. } => ErrorKind::NameTooLong,
            Self::NoInode(_) | Self::NoEntry { .. } => ErrorKind::NotFound,
            Self::Exists { .. } => ErrorKind::AlreadyExists,
            Self::Access { .. } | Self::KeyDenied(_) => ErrorKind::AccessDenied,
            Self::Permission { .. } | Self::LateChange => ErrorKind::PermissionDenied,
            Self::NotDirectory(_) => ErrorKind::NotDirectory,
            Self::IsDirectory(_) => ErrorKind::IsDirectory,
            Self::NotEmpty(_) => ErrorKind::NotEmpty,
            Self::TooManyLinks { .. } => ErrorKind::TooManyLinks,
            Self::TooLarge { .. } => ErrorKind::TooLarge,
            Self::NoAttributeSpace(_) | Self::NoRoom => ErrorKind::NoSpace,
            Self::NoAttribute { .. } => ErrorKind::NoAttribute,
            Self::Quota(_) => ErrorKind::QuotaExceeded,
            Self::NoQuota(_) => ErrorKind::NotFound,
            Self::OtherQuota(_) => ErrorKind::CrossDevice,
            Self::ReadOnly => ErrorKind::ReadOnly,
            Self::NoSnapshot(_) => ErrorKind::NotFound,
            Self::SnapshotExists(_) => ErrorKind::AlreadyExists,
            Self::SnapshotInUse { .. } | Self::Truncated(_) => ErrorKind::Busy,
            Self::InSnapshot(_) | Self::Paused => ErrorKind::Unavailable,
            Self::Unsupported(_) => ErrorKind::Unsupported,
            Self::StaleEpoch { .. }
            | Self::StaleFence(_)
            | Self::StaleAttempt { .. }
            | Self::StaleSequence { .. } => ErrorKind::Stale,
            Self::Unavailable(_) | Self::Recalling | Self::Tail(_) | Self::Small(_) | Self::Shared(..) => {
                ErrorKind::Unavailable
            }
            // Mounts retry for ever, so full disks and lost data must not look like an outage.
            Self::NoCopy(_, error) | Self::Storage(.., error) => match error.kind {
                ErrorKind::NoSpace => ErrorKind::NoSpace,
                ErrorKind::Corrupt | ErrorKind::NotFound => ErrorKind::Corrupt,
                _ => ErrorKind::Unavailable,
            },
            Self::Conflict => ErrorKind::Conflict,
            Self::Corrupt { .. } => ErrorKind::Corrupt,
            Self::Store { kind, .. } => *kind,
            Self::Recorded(error) => error.kind,
        }
    }

    /// Whether the answer follows from the request and the namespace alone. Such an answer is
    /// recorded for retries; the others say that the request was not executed at all.
    pub(crate) fn is_answer(&self) -> bool {
        !matches!(
            self,
            Self::StaleEpoch { .. }
                | Self::StaleAttempt { .. }
                | Self::StaleFence(_)
                | Self::StaleSequence { .. }
                | Self::Unavailable(_)
                | Self::Recalling
                | Self::Tail(_)
                | Self::Small(_)
                | Self::Shared(..)
                | Self::InSnapshot(_)
                | Self::Paused
                | Self::NoCopy(..)
                | Self::Storage(..)
                | Self::Conflict
                | Self::Corrupt { .. }
                | Self::Store { .. }
                | Self::Recorded(_)
        )
    }

    /// As it crosses the wire.
    pub fn to_wire(&self) -> WireError {
        match self {
            Self::Recorded(error) => error.clone(),
            other => WireError::new(other.kind(), other.to_string()),
        }
    }

    pub(crate) fn no_entry(parent: InodeId, name: &[u8]) -> Self {
        Self::NoEntry { parent, name: String::from_utf8_lossy(name).into_owned() }
    }

    pub(crate) fn exists(parent: InodeId, name: &[u8]) -> Self {
        Self::Exists { parent, name: String::from_utf8_lossy(name).into_owned() }
    }
}

/// Turns [`MetaError::NoInode`] into `None`.
pub(crate) fn if_exists<T>(result: Result<T, MetaError>) -> Result<Option<T>, MetaError> {
    match result {
        Err(MetaError::NoInode(_)) => Ok(None),
        found => found.map(Some),
    }
}

fn shown(of: Limited) -> String {
    match of {
        Limited::Directory(inode) => format!("directory {inode}"),
        Limited::User(uid) => format!("user {uid}"),
    }
}

impl From<StoreError> for MetaError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Conflict => Self::Conflict,
            StoreError::Closed => Self::Unavailable("the metadata server is stopping".into()),
            other => Self::Store { kind: other.kind(), message: other.to_string() },
        }
    }
}
