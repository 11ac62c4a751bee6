//! Administrative operations: fsck, orphaned data and the trash. They need no grant, and the client keeps no state for them.

pub mod fsck;
pub(crate) mod orphans;
mod reclaim;
pub(crate) mod trash;
