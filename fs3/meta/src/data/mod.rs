//! The server's own work on file data.

pub(crate) mod coding;
pub(crate) mod exclusive;
pub(crate) mod inline;
pub(crate) mod inline_budget;
pub(crate) mod retention;
pub(crate) mod shares;
