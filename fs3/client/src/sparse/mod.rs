//! Sparse files.

pub(crate) mod fallocate;
mod holes;
pub(crate) mod missing;
mod punch;
