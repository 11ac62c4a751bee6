//! The health of the file system's chains.

use firefly_proto::mgmtd::{ChainInfo, NodeRole, PublicState, RoutingTable};
use std::collections::BTreeMap;

/// Numbers of chains by health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct ChainHealth {
    /// All replicas are serving.
    pub whole: usize,
    /// Serving with missing or resyncing replicas, or erasure-coded and recoverable from its group.
    pub degraded: usize,
    /// No replica is serving.
    pub down: usize,
    /// The manager has just started, and the numbers may be those from before.
    #[serde(skip)]
    pub is_provisional: bool,
}

impl ChainHealth {
    /// Counts the chains of `table`.
    pub fn of(table: &RoutingTable) -> Self {
        let serving =
            |chain: &ChainInfo| chain.states().filter(|state| *state == PublicState::Serving).count();
        // For an erasure-coded chain that has no target or lacks chunks: its group and parity count.
        let lacks = |chain: &ChainInfo| {
            let coding = chain.coding.filter(|coding| coding.refilling || serving(chain) == 0);
            coding.map(|coding| (coding.group, coding.parity_chunks))
        };
        let mut lost = BTreeMap::<u32, u32>::new();
        table.chains.iter().filter_map(lacks).for_each(|(group, _)| *lost.entry(group).or_default() += 1);
        let is_provisional = table.nodes.iter().any(|n| n.is_unconfirmed && n.role() == NodeRole::Storage);
        let mut health = Self { is_provisional, ..Self::default() };
        for chain in &table.chains {
            // Its data can be reconstructed from the rest of its group.
            if lacks(chain).is_some_and(|(group, parity)| lost[&group] <= parity) {
                health.degraded += 1;
                continue;
            }
            match serving(chain) {
                0 => health.down += 1,
                n if n == chain.states.len()
                    && (chain.coding.is_some() || n >= table.replication as usize) =>
                {
                    health.whole += 1
                }
                _ => health.degraded += 1,
            }
        }
        health
    }

    /// Whether every chain is known to be fully replicated.
    pub fn is_whole(&self) -> bool {
        self.degraded == 0 && self.down == 0 && self.whole > 0 && !self.is_provisional
    }
}
