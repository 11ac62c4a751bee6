//! This client's share of the free disk space.
//!
//! The metadata server renews it with each poll. A write is buffered only if the grant covers it. Any other write goes to
//! storage before it returns, so on full disks ENOSPC comes from `write`, not from `close`.

use crate::clock;
use firefly_proto::meta::WatchReply;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Grants are ignored for this long after storage refused a write: they are based on older figures.
const DISTRUST: Duration = Duration::from_secs(5);

/// The grant of a server that does not know the free space.
const UNLIMITED: u64 = u64::MAX;

#[derive(Default)]
pub(crate) struct SpaceGrant {
    bytes: AtomicU64,
    /// The usage report that the last grant was based on.
    report: AtomicU64,
    was_used: AtomicBool,
    /// No grant is accepted before this time, in nanoseconds.
    distrust_until: AtomicU64,
    is_store_low: AtomicBool,
}

impl SpaceGrant {
    pub(crate) fn new() -> Self {
        Self { bytes: UNLIMITED.into(), ..Self::default() }
    }

    pub(crate) fn renew(&self, reply: &WatchReply) {
        self.is_store_low.store(reply.is_store_low, Relaxed);
        if clock::now().0 < self.distrust_until.load(Relaxed) {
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

    pub(crate) fn take(&self, bytes: u64) -> bool {
        self.was_used.store(true, Relaxed);
        self.bytes.try_update(Relaxed, Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }

    /// Drops the grant, because storage has refused a write.
    pub(crate) fn revoke(&self) {
        self.distrust_until.store(clock::now().after(DISTRUST).0, Relaxed);
        self.bytes.store(0, Relaxed);
    }
}
