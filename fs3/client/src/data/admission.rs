//! Admission of writes: each takes its quota and disk space ([`crate::capacity`]) before it succeeds.

use super::state::State;
use crate::capacity::reservations::{QuotaUser, Resource, Scope};
use crate::inode::OpenInode;
use crate::{FsError, clock};
use firefly_proto::meta::{PendingFreeReply, PendingFreeRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, Nanos};
use std::sync::Arc;
use std::time::Duration;

/// Grants that one write asks for at most. Each can be lost to a recall or to another writer of this client.
const MAX_GRANTS: u32 = 1000;

/// Longest wait for the space of deleted files. It covers their delayed removal with default settings, and is below the
/// 30 s for which other clients wait for this one's flush.
const MAX_SPACE_WAIT: Duration = Duration::from_secs(25);

/// Pause between two tries of a write that waits for space.
const SPACE_RETRY: Duration = Duration::from_millis(500);

fn quota_scope(state: &State) -> Scope {
    Scope { quota_id: state.attr.quota_id, uid: state.attr.uid, resource: Resource::Bytes }
}

impl QuotaUser for OpenInode {
    fn reserved_bytes(&self) -> u64 {
        let state = self.state();
        state.reserved_length.saturating_sub(state.attr.length)
    }
}

impl OpenInode {
    /// Takes quota for a write that ends at `end`. False: the reservation is too small.
    pub(crate) fn try_reserve(self: &Arc<Self>, end: u64) -> bool {
        let mut state = self.state();
        let missing = end.saturating_sub(state.length_limit());
        missing == 0
            || self.shared.reservations.take_bytes((quota_scope(&state), self.id), missing, || {
                state.reserved_length = end;
                Arc::<Self>::downgrade(self)
            })
    }

    /// Takes quota for a write that ends at `end`, or fails with EDQUOT.
    pub(crate) async fn reserve(self: &Arc<Self>, end: u64) -> Result<(), FsError> {
        for _ in 0..MAX_GRANTS {
            if self.try_reserve(end) {
                return Ok(());
            }
            let (scope, covered) = {
                let state = self.state();
                (quota_scope(&state), state.length_limit())
            };
            match self.shared.reservations.request_quota(scope, end.saturating_sub(covered), true).await {
                Err(error) if error.kind() == ErrorKind::QuotaExceeded && !self.has_pending_create() => {
                    // Another node may have extended the file, or moved it to another quota.
                    self.learn(&self.shared.meta.fetch_attr(self.id).await?);
                    let state = self.state();
                    if state.length_limit() <= covered && quota_scope(&state) == scope {
                        return Err(error);
                    }
                }
                other => other?,
            }
        }
        let message =
            format!("cannot reserve quota for inode {}: other writers took every grant; try again", self.id);
        Err(FsError::invalid(ErrorKind::Unavailable, message))
    }

    /// Takes disk space for a buffered write. False: the write must reach storage before it returns.
    pub(crate) fn take_space(&self, len: usize) -> bool {
        // Inline data go to the metadata store.
        self.state().may_be_inline() || self.shared.space_grant.take(len as u64)
    }

    /// Handles ENOSPC from storage. True: deleted files are about to free space, so try the write again.
    pub(super) async fn wait_for_space(&self, first_refusal: Nanos) -> bool {
        let (shared, meta) = (&self.shared, &self.shared.meta);
        shared.space_grant.revoke();
        if clock::now().since(first_refusal) >= MAX_SPACE_WAIT {
            return false;
        }
        // The server must know of this client's own deletions.
        if meta.delegations.flush().await.is_err() {
            return false;
        }
        meta.deferred_closes.flush().await;
        let request = |caller| PendingFreeRequest { caller: Some(caller) };
        let reply = meta.connection.ask("checking for freed space", method::PENDING_FREE, request).await;
        let is_pending = matches!(reply, Ok(PendingFreeReply { is_pending: true }));
        if is_pending {
            tokio::time::sleep(SPACE_RETRY).await;
        }
        is_pending
    }
}
