//! This client's share of the free disk space.
//!
//! The metadata server renews it with each poll. A write is buffered only if the grant covers it. Any other write goes to
//! storage before it returns, so on full disks ENOSPC comes from `write`, not from `close`.

use crate::inode::OpenInode;
use crate::shared::Shared;
use crate::{Credentials, lease};
use firefly_proto::meta::{PendingFreeReply, PendingFreeRequest, WatchReply};
use firefly_proto::methods::meta as method;
use firefly_types::Nanos;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Grants are ignored for this long after storage refused a write: they are based on older figures.
const DISTRUST: Duration = Duration::from_secs(5);

/// Longest wait for the space of deleted files. It covers their delayed removal with default settings, and is below the
/// 30 s for which other clients wait for this one's flush.
const MAX_SPACE_WAIT: Duration = Duration::from_secs(25);

/// Pause between two tries of a write that waits for space.
const SPACE_RETRY: Duration = Duration::from_millis(500);

/// The grant of a server that does not know the free space.
const UNLIMITED: u64 = u64::MAX;

pub(crate) struct SpaceGrant {
    bytes: AtomicU64,
    /// The usage report that the last grant was based on.
    report: AtomicU64,
    was_used: AtomicBool,
    /// No grant is accepted before this time, in nanoseconds.
    distrust_until: AtomicU64,
    is_store_low: AtomicBool,
}

impl Default for SpaceGrant {
    fn default() -> Self {
        Self {
            bytes: UNLIMITED.into(),
            report: 0.into(),
            was_used: false.into(),
            distrust_until: 0.into(),
            is_store_low: false.into(),
        }
    }
}

impl SpaceGrant {
    pub(crate) fn renew(&self, reply: &WatchReply) {
        self.is_store_low.store(reply.is_store_low, Relaxed);
        if lease::now().0 < self.distrust_until.load(Relaxed) {
            return;
        }
        match reply.space {
            Some(grant) if self.report.swap(grant.report, Relaxed) == grant.report => {}
            Some(grant) => self.bytes.store(grant.bytes, Relaxed),
            None => self.bytes.store(UNLIMITED, Relaxed),
        }
    }

    /// Whether the metadata store's disk is nearly full, so that a deferred create might not fit.
    pub(crate) fn is_store_low(&self) -> bool {
        self.is_store_low.load(Relaxed)
    }

    /// Whether a write needed the grant since the last call.
    pub(crate) fn was_used(&self) -> bool {
        self.was_used.swap(false, Relaxed)
    }

    fn take(&self, bytes: u64) -> bool {
        self.was_used.store(true, Relaxed);
        self.bytes.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }

    fn revoke(&self) {
        self.distrust_until.store(lease::now().after(DISTRUST).0, Relaxed);
        self.bytes.store(0, Relaxed);
    }
}

impl OpenInode {
    /// Takes disk space for a buffered write. False: the write must reach storage before it returns.
    pub(crate) fn take_space(&self, len: usize) -> bool {
        // Inline data go to the metadata store. A server of 0.1.0 renews no grant.
        self.state().may_be_inline()
            || self.shared.leases.is_disabled()
            || self.shared.space_grant.take(len as u64)
    }
}

impl Shared {
    /// Handles ENOSPC from storage. True: deleted files are about to free space, so try the write again.
    pub(crate) async fn wait_for_space(&self, first_refusal: Nanos) -> bool {
        self.space_grant.revoke();
        if self.leases.is_disabled() || lease::now().since(first_refusal) >= MAX_SPACE_WAIT {
            return false;
        }
        // The server must know of this client's own deletions.
        if self.meta.flush_deferred().await.is_err() {
            return false;
        }
        self.meta.deferred_closes.flush().await;
        let request = |caller| PendingFreeRequest { caller: Some(caller) };
        let reply = self
            .meta
            .ask("checking for freed space", method::PENDING_FREE, &Credentials::ROOT, request)
            .await;
        let is_pending = matches!(reply, Ok(PendingFreeReply { is_pending: true }));
        if is_pending {
            tokio::time::sleep(SPACE_RETRY).await;
        }
        is_pending
    }
}
