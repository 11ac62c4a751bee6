//! The life cycle of a file that is created under a delegation.

use super::Delegations;
use crate::cache::changes::Pinned;
use crate::capacity::reservations::Scope;
use crate::parallel::all;
use crate::{Credentials, FsError};
use firefly_proto::meta::Inode;
use firefly_types::lock;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};

pub(crate) enum Lifecycle {
    /// The create has its position in the journal, and waits there for the file's contents.
    Local(Arc<PendingCreate>),
    /// The contents are being passed to the journal. Later writes follow the create.
    InJournal(Arc<PendingCreate>),
    /// The server has the file, or has refused it for good. Files that the server created start here.
    Committed,
}

impl Lifecycle {
    pub(crate) fn pending(&self) -> Option<&Arc<PendingCreate>> {
        match self {
            Self::Local(pending) | Self::InJournal(pending) => Some(pending),
            Self::Committed => None,
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.pending().is_some()
    }

    /// Call it before a commit takes its snapshot of the contents.
    pub(crate) fn begin_commit(&mut self) {
        *self = match std::mem::replace(self, Self::Committed) {
            Self::Local(pending) => Self::InJournal(pending),
            later => later,
        };
    }
}

/// A file's create that was acknowledged to the program and is not committed.
pub(crate) struct PendingCreate {
    pub(super) who: Credentials,
    pub(crate) name: Vec<u8>,
    /// In the journal.
    pub(crate) position: u64,
    /// The reservation that the file's inode was taken from, if a quota limits it.
    pub(super) reserved: Option<Scope>,
    /// Lookups find the file through its pins until it has the server's attributes.
    pub(super) _pinned: Arc<Pinned>,
}

/// An open file, as far as a delegation needs it.
pub(crate) trait NewFile: Send + Sync + 'static {
    /// Enters [`Lifecycle::Local`]. `enqueue` runs while the file is locked.
    fn begin_create(&self, enqueue: impl FnOnce() -> PendingCreate)
    where
        Self: Sized;

    /// Commits the create if it is pending, but not data that belong on the chains.
    fn commit_create(&self) -> BoxFuture<'_, Result<(), FsError>>;

    /// Takes the attributes that `edit` returns, if the file is clean and has this version. It is locked meanwhile, so
    /// that the commit of a later write cannot overtake the change.
    fn edit_attributes(&self, version: u64, edit: impl FnOnce() -> Option<Inode>) -> Option<Inode>
    where
        Self: Sized;
}

impl Delegations {
    /// Unregisters a create that was committed or abandoned.
    pub(crate) fn end_create(&self, id: u64, pending: &PendingCreate) {
        lock(&self.new_files).remove(&id);
        self.reservations.end_create(pending.reserved);
    }

    /// Ends the create of a file that is dropped. Later steps of the journal would wait for it forever.
    pub(crate) fn abandon_create(self: &Arc<Self>, id: u64, pending: &PendingCreate) {
        self.close_create((pending.position, tokio::sync::oneshot::channel().0), |_| {});
        self.end_create(id, pending);
    }

    /// Commits the pending creates before this position of the journal. A failure is reported when the file is closed.
    // The future is boxed because it is recursive: a commit sends requests, and requests wait for it.
    pub(super) fn commit_creates(self: &Arc<Self>, end: u64) -> Option<BoxFuture<'static, ()>> {
        let files: Vec<Arc<dyn NewFile>> = lock(&self.new_files)
            .values()
            .filter(|(position, _)| *position < end)
            .filter_map(|(_, file)| Weak::upgrade(file))
            .collect();
        let this = files.first().map(|_| self.clone())?;
        let commits = async move {
            let _hurry = this.journal.hurry();
            let commits = files.iter().map(|file| file.commit_create()).collect();
            for error in all(commits).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "cannot commit a deferred create yet");
            }
        };
        Some(commits.boxed())
    }
}
