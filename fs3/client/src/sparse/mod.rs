//! Sparse files: finding, punching and preallocating holes, and telling them from lost data.
//!
//! They have no grant of their own. Changes run under the file's [lease](crate::lease) or [hold](crate::data).

pub(crate) mod fallocate;
pub(crate) mod holes;
pub(crate) mod missing;
mod punch;
