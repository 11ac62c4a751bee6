//! The data path of an open file.

pub(crate) mod atime;
pub(crate) mod background_flush;
pub(crate) mod deferred_close;
pub(crate) mod read_pattern;
pub(crate) mod state;
pub(crate) mod torn_reads;
pub(crate) mod writeback;
