//! The entries on the way into a snapshot: `.snapshots`, and the snapshot's name in it.
//!
//! A lease on them would make each new snapshot recall every directory of its tree. So mounts cache them for [`PATH_TTL`], and
//! the rare change that makes one wrong delays its reply until they have expired.

use firefly_types::{InodeId, lock};
use fs3_core::snapshots::{DIRECTORY, PATH_TTL, View};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The kernel starts an entry's TTL only when the thread that has looked it up runs again.
const DELIVERY_MARGIN: Duration = Duration::from_millis(250);

/// The time until which a mount may have such an entry.
pub(crate) struct CachedPaths(Mutex<Instant>);

fn expiry() -> Instant {
    Instant::now() + PATH_TTL + DELIVERY_MARGIN
}

impl CachedPaths {
    /// An earlier leader may just have answered a lookup.
    pub(crate) fn new() -> Self {
        Self(Mutex::new(expiry()))
    }

    /// Call it before the lookup reads the store.
    pub(crate) fn note_lookup(&self, parent: InodeId, name: &[u8]) {
        if name == DIRECTORY.as_bytes() || View::split(parent).0 == View::Listing {
            *lock(&self.0) = expiry();
        }
    }

    /// Waits until the results of all lookups so far have expired.
    pub(crate) async fn expired(&self) {
        let expiry = *lock(&self.0);
        sleep_until(expiry).await;
    }
}
