//! Overwrites and truncations that wait through an outage.
//!
//! Another node may take the file over meanwhile. The waiting call is older than that node's data, and must not replace them.

use crate::inode::OpenInode;

/// The state of a file and its client when a program began to overwrite data.
#[derive(Clone, Copy, Debug)]
pub struct WriteStart {
    /// `None`: the client had expired.
    expiries: Option<u64>,
    fence_version: u64,
}

impl OpenInode {
    pub(crate) fn write_start(&self) -> WriteStart {
        let leases = &self.shared.leases;
        let expiries = leases.expiries();
        let expiries = leases.is_active().then_some(expiries);
        WriteStart { expiries, fence_version: self.fence_version() }
    }

    /// Also true before the poll that counts the expiry, because other replies can arrive first.
    pub(crate) fn has_expired_since(&self, start: WriteStart) -> bool {
        !start.expiries.is_some_and(|expiries| self.shared.leases.is_active_since(expiries))
    }

    /// Whether the known attributes show a fence since `start`.
    pub(crate) fn is_fenced_since(&self, start: WriteStart) -> bool {
        self.has_expired_since(start) && self.fence_version() != start.fence_version
    }

    /// The truncate version, without the steps in which a clone has taken over its shared data. The write itself asks for those.
    fn fence_version(&self) -> u64 {
        let state = self.state();
        state.attr.truncate_version.wrapping_sub(state.adoptions)
    }
}
