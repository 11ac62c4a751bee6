//! Calls to the metadata server that are ordered with the cache and the deferred changes.

use crate::cache::MetaCache;
use crate::cache::changes::{InFlight, Scope};
use crate::connection::{Connection, MAX_ACKNOWLEDGED};
use crate::deferred_close::DeferredCloses;
use crate::delegation::Delegations;
use crate::delegation::fence::Fenced;
use crate::{Credentials, FsError};
use firefly_proto::meta::{Caller, GetAttrRequest, Inode, InodeReply, SyncRequest};
use firefly_proto::methods::meta as method;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct MetaIo {
    pub(crate) connection: Arc<Connection>,
    pub(crate) cache: MetaCache,
    pub(crate) deferred_closes: Arc<DeferredCloses>,
    pub(crate) delegations: Arc<Delegations>,
}

/// Whether the answer depends on names that this client has made or removed, as far as its programs know.
fn follows_names(method: u16) -> bool {
    use method::*;
    matches!(
        method,
        LOOKUP
            | SET_ATTR
            | CREATE
            | CLONE
            | FILL
            | LINK
            | UNLINK
            | RENAME
            | READ_DIR
            | OPEN
            | STAT_FS
            | SET_XATTR
            | GET_XATTR
            | LIST_XATTR
            | REMOVE_XATTR
            | REMOVE_TREE
            | LIST_TRASH
            | RESTORE
            | EMPTY_TRASH
            | SET_QUOTA
            | LIST_QUOTAS
    )
}

/// The directories and names that a change affects.
fn affected(scope: Scope<'_>) -> Vec<Fenced> {
    match scope {
        Scope::Inodes(ids) => ids.iter().copied().map(Fenced::Directory).collect(),
        Scope::NewName((dir, _), _) => vec![Fenced::Directory(dir)],
        Scope::Names(names) => names
            .iter()
            .flat_map(|(dir, name)| [Fenced::Directory(*dir), Fenced::Name(*dir, name.to_vec())])
            .collect(),
        Scope::Nothing | Scope::Unknown => Vec::new(),
    }
}

impl MetaIo {
    /// Fetches attributes from the server.
    pub(crate) async fn fetch_attr(&self, inode_id: u64) -> Result<Inode, FsError> {
        self.cache.fetch_attr(&self.connection, GetAttrRequest { inode_id, ..Default::default() }).await
    }

    /// A question: may be asked twice.
    pub(crate) async fn ask<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        who: &Credentials,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        if follows_names(method) {
            self.delegations.flush().await?;
        }
        self.connection.ask_as(who, self.connection.timeout, what, method, request).await
    }

    /// A change: a retry repeats its lane and number, so that it happens once.
    pub(crate) async fn change<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        who: (&Credentials, Scope<'_>),
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        self.change_within(self.connection.timeout, what, method, who, request).await
    }

    /// As [`MetaIo::change`], where the server takes its time for an answer.
    pub(crate) async fn change_within<Q: Message, R: Message + Default>(
        &self,
        limit: Duration,
        what: &str,
        method: u16,
        who: (&Credentials, Scope<'_>),
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        self.send_change(limit, what, method, who, request, |_| None).await
    }

    /// Commits a file's dirty attributes. The cache keeps the result, so the next `stat` needs no request.
    pub(crate) async fn commit(
        &self,
        inode: u64,
        request: impl Fn(Caller) -> SyncRequest + Sync,
    ) -> Result<InodeReply, FsError> {
        let (what, who) = ("committing a file's size", (&Credentials::ROOT, Scope::Inodes(&[inode])));
        let attributes: fn(&InodeReply) -> Option<&Inode> = |reply| reply.inode.as_ref();
        self.send_change(self.connection.timeout, what, method::SYNC, who, request, attributes).await
    }

    /// `attributes` finds those in the reply that may be cached.
    async fn send_change<Q: Message, R: Message + Default>(
        &self,
        limit: Duration,
        what: &str,
        method: u16,
        (who, scope): (&Credentials, Scope<'_>),
        request: impl Fn(Caller) -> Q + Sync,
        attributes: fn(&R) -> Option<&Inode>,
    ) -> Result<R, FsError> {
        // First, so that no deferred change of the same entries can follow the flush.
        let in_flight = self.cache.begin_change(scope);
        if follows_names(method) {
            self.delegations.flush().await?;
            if in_flight.is_some()
                && let Err(error) = self.delegations.fence().check(|| affected(scope))
            {
                in_flight.into_iter().for_each(InFlight::refused);
                return Err(error);
            }
        }
        for open in in_flight.iter().flat_map(|in_flight| in_flight.open.chunks(MAX_ACKNOWLEDGED)) {
            self.connection.acknowledge(&[], open).await?;
        }
        if matches!(method, method::UNLINK | method::RENAME) {
            // A file that is removed while it has a session takes one more transaction.
            self.deferred_closes.expedite();
        }
        let result = self.connection.change_as(who, limit, what, method, request).await;
        match (in_flight, &result) {
            (Some(in_flight), Ok((reply, touched))) => {
                attributes(reply).into_iter().for_each(|attr| in_flight.restore_attributes(attr));
                in_flight.committed(touched.as_deref());
            }
            (Some(in_flight), Err(FsError::Remote { error, .. })) if !error.kind.is_fault() => {
                in_flight.refused()
            }
            _ => {}
        }
        result.map(|(reply, _)| reply)
    }
}
