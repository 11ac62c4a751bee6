//! Quota and disk space for changes that succeed before a server has seen them.
//!
//! | | [`reservations`] | [`space_grant`] |
//! | --- | --- | --- |
//! | Grants | Bytes and inodes of a quota | A share of the free disk space |
//! | Expires | With the client | Never, but each new usage report replaces it |
//! | Recalled by | A request that would exceed the quota | Nothing. The client drops it when storage refuses a write. |
//! | Failover | The client reports its reservations, and returns the unused part | The new leader's grant replaces it |

pub(crate) mod full_disk;
pub(crate) mod reservations;
pub(crate) mod space;
pub(crate) mod space_grant;
