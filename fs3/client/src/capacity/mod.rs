//! Quota and disk space.

pub(crate) mod reservations;
pub(crate) mod space;
pub(crate) mod space_grant;
