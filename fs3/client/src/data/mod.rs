//! The data path of an open file: the write buffer, writeback and the bookkeeping of reads.
//!
//! Writes are buffered under the file's [lease](crate::lease). An append beside other writers needs a *hold* instead
//! (`OpenInode::held`):
//!
//! * **Grants:** exclusive access to the file.
//! * **Expires:** with the commit of the append. The server also ends it when the client expires, or after a minute.
//! * **Recalled by:** nothing. Other writers wait.
//! * **Failover:** the new leader knows no hold.

mod admission;
pub(crate) mod atime;
pub(crate) mod background_flush;
mod cancellation;
mod create;
pub(crate) mod overwrite;
mod read_history;
pub(crate) mod read_pattern;
mod read_runs;
pub(crate) mod read_window;
pub(crate) mod route;
mod stalls;
pub(crate) mod state;
pub(crate) mod torn_reads;
pub(crate) mod writeback;
