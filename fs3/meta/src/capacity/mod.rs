//! Quotas and disk space.

pub(crate) mod ledger;
pub(crate) mod quotas;
pub(crate) mod reservations;
pub(crate) mod space;
