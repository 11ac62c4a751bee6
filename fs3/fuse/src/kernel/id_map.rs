//! The translation between the IDs of the file system and those that a caller sees.

use super::decode::Header;
use super::types::FileAttr;

/// Exchanges one user ID and one group ID with the caller's. An exchange is its own inverse, and never gives two
/// owners the same ID.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IdMap {
    uids: (u32, u32),
    gids: (u32, u32),
}

fn exchange((a, b): (u32, u32), id: u32) -> u32 {
    match id {
        _ if id == a => b,
        _ if id == b => a,
        _ => id,
    }
}

impl IdMap {
    /// Root sees the stored IDs, because programs take its files for trusted.
    pub(super) fn new(owner: Option<(u32, u32)>, caller: &Header) -> Self {
        let owner = owner.filter(|(uid, _)| *uid != 0 && caller.uid != 0);
        owner.map_or_else(Self::default, |(uid, gid)| Self {
            uids: (uid, caller.uid),
            gids: (gid, caller.gid),
        })
    }

    pub(super) fn uid(self, uid: u32) -> u32 {
        exchange(self.uids, uid)
    }

    pub(super) fn gid(self, gid: u32) -> u32 {
        exchange(self.gids, gid)
    }

    pub(super) fn attr(self, attr: &FileAttr) -> FileAttr {
        FileAttr { uid: self.uid(attr.uid), gid: self.gid(attr.gid), ..*attr }
    }
}
