//! Where new files' chunks go: the cluster's stripe list, rotated by the file's data id so that
//! the first chunks of many small files spread over all chains.

use crate::error::MetaError;
use crate::schema::FileLayout;
use firefly_proto::mgmtd::{ChainInfo, PublicState, RoutingTable};
use firefly_types::{ChainId, DataId, TargetId};
use fs3_core::coding::Scheme;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Most chains that one file is striped over: the list lies in each inode. Enough to use every
/// disk of a large cluster from one file.
pub const MAX_STRIPE: u32 = 128;

/// What the manager says about new files.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterLayout {
    /// Bytes in a chunk, where the directory does not say otherwise.
    pub chunk_bytes: u32,
    /// The chains for new files, in placement order.
    pub stripe_chains: Vec<u32>,
    /// Copies of each chunk on those.
    pub copies: u32,
    /// Chains for erasure-coded data, in groups: a stripe lies on all chains of one.
    pub groups: BTreeMap<(Scheme, u32), Vec<ChainId>>,
    /// Those whose target may lack chunks, with it.
    pub refilling: Vec<(ChainId, TargetId)>,
}

/// The replicated chains that take writes and have no replica on a slow, failed or nearly full disk. If there are none,
/// those that take writes; failing that, all.
fn best_chains(table: &RoutingTable) -> Vec<u32> {
    let avoided: HashSet<u32> =
        table.nodes.iter().filter(|n| n.is_low_on_space || n.fault.is_some()).map(|n| n.node_id).collect();
    let avoided: HashSet<u32> =
        table.targets.iter().filter(|t| avoided.contains(&t.node_id)).map(|t| t.target_id).collect();
    let drawbacks = |chain: &ChainInfo| {
        let serving =
            || chain.targets.iter().zip(chain.states()).filter(|(_, state)| *state == PublicState::Serving);
        let is_blocked = serving().count() < table.min_write_replicas.max(1) as usize;
        (
            chain.chain_id,
            if is_blocked { 2 } else { u8::from(serving().any(|(target, _)| avoided.contains(target))) },
        )
    };
    let drawbacks: HashMap<u32, u8> = table.chains.iter().map(drawbacks).collect();
    let least = table.stripe_chains.iter().map(|chain| drawbacks.get(chain)).min();
    table.stripe_chains.iter().copied().filter(|chain| Some(drawbacks.get(chain)) == least).collect()
}

impl ClusterLayout {
    /// As the manager tells it.
    pub fn of(table: &RoutingTable) -> Self {
        let mut layout = Self {
            chunk_bytes: table.chunk_bytes,
            stripe_chains: best_chains(table),
            copies: table.replication,
            ..Self::default()
        };
        for chain in &table.chains {
            let Some(coding) = &chain.coding else { continue };
            let Some(scheme) = Scheme::new(coding.data_chunks, coding.parity_chunks) else { continue };
            let id = ChainId(chain.chain_id);
            layout.groups.entry((scheme, coding.group)).or_default().push(id);
            if coding.refilling {
                layout.refilling.extend(chain.preferred.first().map(|target| (id, TargetId(*target))));
            }
        }
        layout
    }

    /// Where data go that are coded so: to several groups one after the other, and different data begin with different ones.
    /// None: there are no chains for that.
    pub(crate) fn coded_chains(&self, scheme: Scheme, data: DataId) -> Vec<ChainId> {
        let groups: Vec<&Vec<ChainId>> = self
            .groups
            .iter()
            .filter(|((of, _), chains)| *of == scheme && chains.len() == scheme.width())
            .map(|(_, chains)| chains)
            .collect();
        let count = groups.len().min(MAX_STRIPE as usize / scheme.width());
        let first = (data.0 % groups.len().max(1) as u64) as usize;
        groups.into_iter().cycle().skip(first).take(count).flatten().copied().collect()
    }

    /// Bytes in a chunk of new files in a directory with the default `wanted`.
    pub(crate) fn chunk_bytes_in(&self, wanted: &FileLayout) -> u32 {
        if wanted.chunk_bytes == 0 { self.chunk_bytes } else { wanted.chunk_bytes }
    }

    /// The layout of a new file with data `data` in a directory with the default `wanted`.
    pub fn place(&self, data: DataId, wanted: &FileLayout) -> Result<FileLayout, MetaError> {
        let chains = &self.stripe_chains;
        if chains.is_empty() || self.chunk_bytes == 0 {
            return Err(MetaError::Unavailable(
                "cannot create a file: the manager has not published any chains yet; check that it and the \
                 storage servers are running"
                    .into(),
            ));
        }
        let stripe = if wanted.stripe == 0 { MAX_STRIPE } else { wanted.stripe.min(MAX_STRIPE) };
        let count = chains.len().min(stripe as usize);
        let first = (data.0 % chains.len() as u64) as usize;
        Ok(FileLayout {
            chunk_bytes: self.chunk_bytes_in(wanted),
            stripe: 0,
            coding: wanted.coding,
            chains: chains.iter().cycle().skip(first).take(count).copied().collect(),
        })
    }

    /// A layout for the new data of an emptied file, if its `old` one has chains that new files avoid.
    pub(crate) fn improve(&self, data: DataId, old: &FileLayout) -> Option<FileLayout> {
        if old.chains.iter().all(|chain| self.stripe_chains.contains(chain)) {
            return None;
        }
        self.place(data, &FileLayout { stripe: old.chains.len() as u32, ..old.clone() }).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{NodeInfo, TargetInfo};

    #[test]
    fn new_files_avoid_chains_that_take_no_writes_or_are_nearly_full() {
        let chain = |chain_id: u32| ChainInfo {
            chain_id,
            targets: vec![chain_id, chain_id + 10],
            states: vec![PublicState::Serving.into(); 2],
            ..Default::default()
        };
        let mut table = RoutingTable {
            nodes: vec![NodeInfo { node_id: 7, is_low_on_space: true, ..Default::default() }],
            targets: vec![TargetInfo { target_id: 12, node_id: 7, ..Default::default() }],
            chains: (1..=3).map(chain).collect(),
            stripe_chains: vec![1, 2, 3],
            min_write_replicas: 2,
            ..Default::default()
        };
        assert_eq!(best_chains(&table), [1, 3]);
        for (blocked, best) in [(0, &[3][..]), (2, &[2]), (1, &[1, 2, 3])] {
            table.chains[blocked].states[1] = PublicState::Syncing.into();
            assert_eq!(best_chains(&table), best);
        }
    }

    #[test]
    fn files_start_on_different_chains_and_directories_choose() {
        let cluster =
            ClusterLayout { chunk_bytes: 1 << 20, stripe_chains: vec![10, 11, 12], ..Default::default() };
        let plain = FileLayout::default();
        let at = |data| cluster.place(DataId(data), &plain).unwrap().chains;
        assert_eq!([at(0), at(1), at(5)], [vec![10, 11, 12], vec![11, 12, 10], vec![12, 10, 11]]);
        let wanted = FileLayout { chunk_bytes: 1 << 16, stripe: 2, ..FileLayout::default() };
        assert_eq!(
            cluster.place(DataId(4), &wanted).unwrap(),
            FileLayout { chunk_bytes: 1 << 16, chains: vec![11, 12], ..FileLayout::default() }
        );
        assert!(matches!(ClusterLayout::default().place(DataId(1), &plain), Err(MetaError::Unavailable(_))));
    }
}
