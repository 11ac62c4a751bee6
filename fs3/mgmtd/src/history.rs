//! The published routing table, and its recent differences.

use firefly_control::delta;
use firefly_proto::mgmtd::{RoutingDelta, RoutingTable};
use std::collections::VecDeque;
use std::sync::Arc;

/// Differences that are kept. A follower that is further behind gets the whole table.
const MAX_DIFFERENCES: usize = 128;

/// The newest routing table and the differences that led to it.
#[derive(Clone)]
pub struct History {
    table: Arc<RoutingTable>,
    /// Oldest first.
    differences: VecDeque<Arc<RoutingTable>>,
}

impl History {
    /// A history that begins with `table`.
    pub fn new(table: Arc<RoutingTable>) -> Self {
        Self { table, differences: VecDeque::new() }
    }

    /// The newest table.
    pub fn table(&self) -> &Arc<RoutingTable> {
        &self.table
    }

    /// Adds a newer table.
    pub fn push(&mut self, table: Arc<RoutingTable>) {
        if self.differences.len() == MAX_DIFFERENCES {
            self.differences.pop_front();
        }
        self.differences.push_back(Arc::new(delta::diff(&self.table, &table)));
        self.table = table;
    }

    /// The difference from version `known` to the newest table, if that version is recent.
    pub fn since(&self, known: u64) -> Option<RoutingTable> {
        if known == self.table.version {
            let delta = Some(RoutingDelta { base_version: known, ..RoutingDelta::default() });
            return Some(RoutingTable { version: known, delta, ..RoutingTable::default() });
        }
        let is_base =
            |step: &&Arc<RoutingTable>| step.delta.as_ref().is_some_and(|delta| delta.base_version == known);
        let mut steps =
            self.differences.iter().skip_while(|step| !is_base(step)).map(|step| RoutingTable::clone(step));
        let first = steps.next()?;
        steps.try_fold(first, delta::apply)
    }
}
