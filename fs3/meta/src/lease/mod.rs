//! Leases and holds. [`recalls::Recaller`] owns the leases and the liveness of clients, and [`holds::Holds`] the holds.
//!
//! * Grant: a lease lets a client cache an inode's attributes, entries and data. A hold gives it exclusive access to a
//!   file's data, for one append.
//! * Expiry: a lease ends after [`LEASE`](fs3_core::leases::LEASE), unless a poll renews it. A hold ends after 60 s, or when
//!   its client has not polled for [`LIVENESS_TIMEOUT`](fs3_core::leases::LIVENESS_TIMEOUT).
//! * Recall: another client's change of the inode recalls a lease before it commits. Nothing recalls a hold.
//! * Failover: both are lost. Changes wait until the [stored holders](holders) have reported their leases, or those have
//!   expired.

mod brief_opens;
mod directory_users;
pub(crate) mod holders;
pub(crate) mod holds;
pub(crate) mod recalls;
pub(crate) mod reconnects;
