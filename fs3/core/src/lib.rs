//! The pure decisions of fs3: chain states, the storage node, the replication target, placement, leases, file locks,
//! access times, access lists, what something new is like.

pub mod access;
pub mod acl;
pub mod layout;
pub mod leases;
pub mod locks;
pub mod mode_bits;
pub mod renewed_leases;
mod shards;
pub mod target;

pub mod chain;
pub mod coding;
pub mod credit;
pub mod format;
pub mod new_inode;
pub mod node;
pub mod placement;
pub mod schedule;
pub mod scrub;
pub mod shares;
pub mod snapshots;
pub mod sparse;
