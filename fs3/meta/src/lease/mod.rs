//! Leases and their recall.

pub(crate) mod holders;
pub(crate) mod holds;
pub(crate) mod recalls;
