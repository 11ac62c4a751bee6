//! Administrative operations: fsck, orphaned data and the trash.

pub mod fsck;
pub(crate) mod orphans;
mod reclaim;
pub(crate) mod trash;
