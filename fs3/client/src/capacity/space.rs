//! Capacity and usage of the file system, as shown by `df`.

use crate::routing::RoutingCache;
use firefly_control::{Session, Space, fetch_space};
use firefly_proto::meta::{Quota, StatFsReply};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long the figures are cached. The servers' reports can be as old again.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Free bytes per reported free inode, when no quota limits inodes.
const BYTES_PER_INODE: u64 = 4096;

/// Capacity and usage of the file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatFs {
    /// Used and free bytes together.
    pub total_bytes: u64,
    /// Bytes that can still be written, after replication.
    pub free_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// Inodes that can still be created.
    pub free_inodes: u64,
    /// Sum of the file sizes.
    pub logical_bytes: u64,
    /// File data that only snapshots refer to, at the last count. Under a quota, only the data that counted for it.
    pub snapshot_bytes: u64,
}

impl StatFs {
    pub(crate) fn new(
        Space { used, free }: Space,
        StatFsReply { inodes, logical_bytes, quota, snapshot_bytes }: StatFsReply,
    ) -> Self {
        let (total_bytes, free_inodes) = (used + free, free / BYTES_PER_INODE);
        let total =
            Self { total_bytes, free_bytes: free, inodes, free_inodes, logical_bytes, snapshot_bytes };
        quota.map_or(total, |quota| total.within(&quota))
    }

    /// The figures as limited by a quota.
    fn within(self, quota: &Quota) -> Self {
        let mut within =
            Self { logical_bytes: quota.used_bytes, snapshot_bytes: quota.snapshot_bytes, ..self };
        if quota.bytes > 0 {
            within.free_bytes = self.free_bytes.min(quota.bytes.saturating_sub(quota.used_bytes));
            within.total_bytes = quota.used_bytes + within.free_bytes;
        }
        if quota.inodes > 0 {
            within.inodes = quota.used_inodes;
            within.free_inodes = self.free_inodes.min(quota.inodes.saturating_sub(quota.used_inodes));
        }
        within
    }
}

/// The latest figures, shared by all callers.
#[derive(Default)]
pub(crate) struct SpaceCache(Mutex<Option<(Instant, Space)>>);

impl SpaceCache {
    pub(crate) async fn get(&self, session: &Session, routing: &RoutingCache) -> Space {
        let mut known = self.0.lock().await;
        if let Some((at, space)) = *known
            && at.elapsed() < CACHE_TTL
        {
            return space;
        }
        // The cached routing table is updated when chains change, so its usage figures are stale.
        let space = match fetch_space(session.manager()).await {
            Ok(space) => Space { used: space.used_bytes, free: space.free_bytes },
            Err(error) => {
                tracing::debug!(%error, "cannot fetch disk usage from the manager; reporting the last known values");
                known.map_or_else(|| Space::of(routing.current().table()), |(_, space)| space)
            }
        };
        // The size is zero until a target has reported, just after the cluster's start.
        *known = (space != Space::default()).then(|| (Instant::now(), space));
        space
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_shows_its_limits_unless_the_disks_have_less() {
        let disks =
            StatFs { total_bytes: 1000, free_bytes: 600, inodes: 9, free_inodes: 90, ..StatFs::default() };
        let quota = Quota { bytes: 300, used_bytes: 100, used_inodes: 3, ..Quota::default() };
        let within = disks.within(&quota);
        assert_eq!((within.total_bytes, within.free_bytes, within.inodes), (300, 200, 9));
        let within = disks.within(&Quota { bytes: 5000, inodes: 10, ..quota });
        assert_eq!((within.total_bytes, within.free_bytes), (700, 600));
        assert_eq!((within.inodes, within.free_inodes), (3, 7));
        let full = disks.within(&Quota { bytes: 50, ..quota });
        assert_eq!((full.total_bytes, full.free_bytes), (100, 0));
    }
}
