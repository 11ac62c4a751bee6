//! Background work and repair. [`collector::Collector`] owns garbage collection, and [`orphans::Orphans`] the census of
//! referenced data. The other workers keep all their state in the store.
//!
//! Nothing is granted to clients here, so nothing expires or is recalled. After a failover, the new leader begins a higher
//! [term], resumes the stored work and takes a new census.

mod census;
pub(crate) mod collector;
pub(crate) mod damage;
mod damage_list;
pub(crate) mod inheritance;
pub(crate) mod orphans;
pub(crate) mod quota_scan;
pub(crate) mod term;
pub(crate) mod trash;
pub(crate) mod trees;

use crate::delegation::staging;
use crate::error::MetaError;
use crate::ids;
use firefly_store::Kv;

/// Prepares a store that has lost its newest changes, as after a restore. No server may run on it.
pub async fn skip_numbers(kv: &dyn Kv) -> Result<(), MetaError> {
    staging::drop_all(kv).await?;
    ids::skip(kv).await
}
