//! Quotas and disk space. [`quotas::Quotas`] owns limits and usage, [`reservations::Reservations`] grants and recalls
//! parts of them, and [`space::DiskSpace`] divides the free disk space.
//!
//! * Grant: a quota reservation or a space grant lets a client acknowledge writes before a server has seen them.
//! * Expiry: a reservation ends when its client leaves or is unresponsive. The next usage report replaces a space grant.
//! * Recall: reservations are recalled when a quota is set, and before a request is refused for lack of quota. Nothing recalls
//!   a space grant.
//! * Failover: both are lost. Clients report their reservations to the new leader, and get new space grants.

mod ledger;
pub(crate) mod quotas;
pub(crate) mod reservations;
pub(crate) mod space;
mod unlinked;
