//! Terms of metadata leaders, by which a leader fences the storage requests of its predecessors.
//!
//! A leader copies, truncates and removes chunks of live files. If it fails, its successor repeats that work and then lets
//! clients write. A late request of the old leader would destroy those writes.

use crate::error::MetaError;
use crate::ids::{clock_id, read_counter, write_counter};
use crate::txn::Transactor;
use firefly_store::transact;

const TERM: &str = "term";

/// Starts a term that is higher than any before. Only the leader can commit it.
///
/// Terms are at least the seconds since 2020, so they also grow across a restore.
pub(crate) async fn begin(txns: &Transactor) -> Result<u32, MetaError> {
    let seconds = clock_id(txns.clock().tick()) / 1_000_000;
    transact(txns.kv(), |tx| {
        let term = read_counter(tx, TERM)?.unwrap_or(0).saturating_add(1).max(seconds);
        write_counter(tx, TERM, term);
        u32::try_from(term).map_err(|_| {
            MetaError::Unavailable(format!(
                "cannot begin term {term}: it is too high; check this host's clock"
            ))
        })
    })
    .await
}
