//! The steps of transactions that concern snapshots. [`crate::history`] explains how they are stored.

pub(crate) mod diff;
pub(crate) mod lifecycle;
pub(crate) mod preserve;
pub(crate) mod schedule;
pub(crate) mod view;

use crate::error::MetaError;
use crate::history::Table;
use crate::op::Op;
use std::sync::Arc;

impl Op<'_> {
    /// The snapshots that exist. The transaction conflicts with the creation or deletion of one.
    pub(crate) fn snapshots(&mut self) -> Result<Arc<Table>, MetaError> {
        let table = match self.table.take() {
            Some(table) => table,
            None => self.tables.get(self.tx)?,
        };
        Ok(self.table.insert(table).clone())
    }
}
