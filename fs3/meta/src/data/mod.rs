//! The server's own work on file data. [`FileData`] stops a file's writers and then truncates, moves or copies its chunks.
//! [`coding::Coder`] owns erasure coding, [`inline_budget::InlineBudget`] the limits on inline data, and
//! [`retention::Retention`] the delay of deletions for the backup.
//!
//! * Grant: exclusive access to a file's data, to one change of the server or to a client's [hold](crate::lease).
//! * Expiry: it ends with that change or hold.
//! * Recall: none. Others wait, and are told to try again after 2 s.
//! * Failover: it is lost. The new leader fences the storage requests of its predecessor, and repeats the interrupted work.

pub(crate) mod coding;
mod exclusive;
mod inline;
pub(crate) mod inline_budget;
pub(crate) mod retention;
mod shares;

use crate::lease::holds::Holds;
use crate::lease::recalls::Recaller;
use crate::txn::Transactor;
use retention::Retention;
use std::sync::Arc;

/// Changes of a file that span several transactions and storage requests.
pub(crate) struct FileData {
    txns: Arc<Transactor>,
    recaller: Arc<Recaller>,
    holds: Arc<Holds>,
    retention: Arc<Retention>,
}

impl FileData {
    pub(crate) fn new(
        txns: Arc<Transactor>,
        recaller: Arc<Recaller>,
        holds: Arc<Holds>,
        retention: Arc<Retention>,
    ) -> Self {
        Self { txns, recaller, holds, retention }
    }
}
