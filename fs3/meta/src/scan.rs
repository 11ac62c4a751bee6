//! Paged reads of a key range.

use crate::error::MetaError;
use crate::schema::keys::{self, KeyRange};
use firefly_store::{Kv, Pairs, Txn};

/// The number of records in one page.
pub(crate) const PAGE: usize = 256;

/// The unread part of a key range. Its reads cause no conflicts.
pub(crate) struct Scan(KeyRange);

impl Scan {
    pub(crate) fn new(range: KeyRange) -> Self {
        Self(range)
    }

    /// Reads the next page from a new snapshot, so that a long scan keeps none open. `None` at the end.
    pub(crate) fn next_page(&mut self, kv: &dyn Kv) -> Result<Option<Pairs>, MetaError> {
        self.next_page_in(&kv.begin())
    }

    /// Reads the next page from the snapshot of `tx`. `None` at the end.
    pub(crate) fn next_page_in(&mut self, tx: &Txn) -> Result<Option<Pairs>, MetaError> {
        let (from, to) = &mut self.0;
        let page = tx.snapshot_range(from, to, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(None) };
        *from = keys::after(last);
        Ok(Some(page))
    }
}
