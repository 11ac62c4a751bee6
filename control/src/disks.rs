//! The disks in a routing table, and the losses that the data on them survive.

use crate::address::host_of;
use firefly_proto::mgmtd::{ChainInfo, FaultKind, NodeInfo, NodeRole, PublicState, RoutingTable};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The longest name of a host, rack or zone, in bytes. Every routing table has these names for each disk.
pub const MAX_DOMAIN_NAME: usize = 253;

/// One disk, as commands and the web UI show it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Disk {
    /// Its node ID.
    pub node: u32,
    /// Its machine; empty before its first heartbeat.
    pub host: String,
    /// Empty if not configured.
    pub rack: String,
    /// Empty if not configured.
    pub zone: String,
    /// Its data directory; empty until the manager has heard from its server.
    pub path: String,
    /// `up`, `draining`, `down`, `unreachable`, `failed` or `slow`.
    pub state: &'static str,
    /// Why it is unreachable, has failed or is slow.
    pub reason: String,
    /// The number of its targets.
    pub targets: usize,
    /// Bytes stored.
    pub used_bytes: u64,
    /// Bytes that it can still store, if known.
    pub free_bytes: Option<u64>,
    /// New files avoid it.
    pub low_on_space: bool,
}

impl Disk {
    fn of(node: &NodeInfo) -> Self {
        let location = node.location.clone().unwrap_or_default();
        let fault = node.fault.clone().unwrap_or_default();
        Self {
            node: node.node_id,
            host: if location.host.is_empty() { host_of(&node.address).to_owned() } else { location.host },
            rack: location.rack,
            zone: location.zone,
            path: node.path.clone(),
            state: match fault.kind() {
                FaultKind::Failed => "failed",
                FaultKind::Slow => "slow",
                FaultKind::Unspecified | FaultKind::Unreachable if !node.alive => "down",
                FaultKind::Unreachable => "unreachable",
                FaultKind::Unspecified if node.draining => "draining",
                FaultKind::Unspecified => "up",
            },
            reason: fault.reason,
            targets: 0,
            used_bytes: 0,
            free_bytes: node
                .space
                .map(|s| s.free_bytes.saturating_add(s.allocated_bytes.saturating_sub(s.used_bytes))),
            low_on_space: node.is_low_on_space,
        }
    }

    /// The fraction of its space that is used, if known.
    pub fn fill(&self) -> Option<f64> {
        self.free_bytes
            .map(|free| self.used_bytes as f64 / self.used_bytes.saturating_add(free).max(1) as f64)
    }
}

/// All disks, in the order of their node IDs.
pub fn disks(table: &RoutingTable) -> Vec<Disk> {
    let storage = table.nodes.iter().filter(|node| node.role() == NodeRole::Storage);
    let mut disks: BTreeMap<u32, Disk> = storage.map(|node| (node.node_id, Disk::of(node))).collect();
    for target in &table.targets {
        if let Some(disk) = disks.get_mut(&target.node_id) {
            disk.targets += 1;
            disk.used_bytes = disk.used_bytes.saturating_add(target.used_bytes);
        }
    }
    disks.into_values().collect()
}

/// A kind of failure domain, from the smallest to the largest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Domain {
    /// One file system.
    Disk,
    /// One machine.
    Host,
    /// One rack.
    Rack,
    /// One zone.
    Zone,
}

impl Domain {
    /// Its name in a sentence.
    pub fn name(self) -> &'static str {
        ["disk", "host", "rack", "zone"][self as usize]
    }
}

/// The most members of a chain or stripe of this width that one domain must hold, given the number of disks in each domain.
pub fn unavoidable_sharing(width: usize, disks_per_domain: &[usize]) -> usize {
    let fits = |each: &usize| disks_per_domain.iter().map(|disks| *disks.min(each)).sum::<usize>() >= width;
    (1..width).find(fits).unwrap_or(width)
}

/// How well the data are spread over failure domains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Redundancy {
    /// The largest kind of domain of which any one can be lost now, with all data still readable.
    pub survives: Option<Domain>,
    /// Chains and erasure-coding groups that have more members on one host, rack or zone than they must.
    pub misplaced: usize,
}

/// The replicas of a chain, or the chunks of an erasure-coding group.
#[derive(Default)]
struct Set {
    /// Each member's node, file system, and whether it has all its data.
    members: Vec<(u32, u64, bool)>,
    /// Members that a read needs.
    needed: usize,
}

impl Redundancy {
    /// Evaluates the chains of `table`.
    pub fn of(table: &RoutingTable) -> Self {
        let (disks, sets) = (disks(table), sets(table));
        let mut survives = sets
            .iter()
            .all(|set| {
                set.survives(|node, file_system| (file_system, if file_system == 0 { node } else { 0 }))
            })
            .then_some(Domain::Disk);
        let mut misplaced = BTreeSet::new();
        for domain in [Domain::Host, Domain::Rack, Domain::Zone] {
            let name = |disk: &Disk| match domain {
                Domain::Disk | Domain::Host => [disk.host.clone(), String::new()],
                Domain::Rack => [disk.zone.clone(), disk.rack.clone()],
                Domain::Zone => [disk.zone.clone(), String::new()],
            };
            let names: HashMap<u32, _> =
                disks.iter().filter(|d| !d.host.is_empty()).map(|d| (d.node, name(d))).collect();
            let sizes: Vec<usize> = tally(names.values()).into_values().collect();
            let is_configured = domain != Domain::Rack || disks.iter().any(|disk| !disk.rack.is_empty());
            if is_configured && sets.iter().all(|set| set.survives(|node, _| names.get(&node))) {
                survives = Some(domain);
            }
            for (nth, set) in sets.iter().enumerate() {
                let shared =
                    tally(set.members.iter().filter_map(|(node, ..)| names.get(node))).into_values().max();
                if shared.is_some_and(|most| most > unavoidable_sharing(set.members.len(), &sizes)) {
                    misplaced.insert(nth);
                }
            }
        }
        Self { survives: survives.filter(|_| !sets.is_empty()), misplaced: misplaced.len() }
    }
}

impl Set {
    fn survives<K: Ord>(&self, domain: impl Fn(u32, u64) -> K) -> bool {
        let complete = self.members.iter().filter(|(.., is_complete)| *is_complete);
        let counts = tally(complete.map(|(node, file_system, _)| domain(*node, *file_system)));
        counts.values().sum::<usize>() - counts.values().max().unwrap_or(&0) >= self.needed
    }
}

fn tally<K: Ord>(keys: impl Iterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    keys.for_each(|key| *counts.entry(key).or_default() += 1);
    counts
}

fn sets(table: &RoutingTable) -> Vec<Set> {
    let owners: HashMap<u32, _> =
        table.targets.iter().map(|t| (t.target_id, (t.node_id, t.disk_id))).collect();
    let mut sets: BTreeMap<(bool, u32), Set> = BTreeMap::new();
    for chain in &table.chains {
        let ChainInfo { chain_id, coding, moving, .. } = *chain;
        let set = sets.entry(coding.map_or((false, chain_id), |coding| (true, coding.group))).or_default();
        set.needed = coding.map_or(1, |coding| coding.data_chunks as usize);
        let is_serving = |(_, state): &(&u32, PublicState)| *state == PublicState::Serving;
        let serving: Vec<u32> =
            chain.targets.iter().zip(chain.states()).filter(is_serving).map(|(t, _)| *t).collect();
        // The two ends of a move are one member.
        let spare = moving.map(|moving| if serving.contains(&moving.to) { moving.from } else { moving.to });
        for target in chain.targets.iter().filter(|target| Some(**target) != spare) {
            let is_complete = serving.contains(target) && !coding.is_some_and(|coding| coding.refilling);
            set.members
                .extend(owners.get(target).map(|(node, file_system)| (*node, *file_system, is_complete)));
        }
    }
    sets.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{ChainCoding, Location, TargetInfo};

    /// Eight disks: two in each host, and two hosts in each rack. Each target has the number of its disk.
    fn table(chains: &[&[u32]], coding: Option<ChainCoding>) -> RoutingTable {
        let node = |node_id: u32| NodeInfo {
            node_id,
            role: NodeRole::Storage.into(),
            location: Some(Location {
                host: format!("h{}", node_id / 2),
                rack: format!("r{}", node_id / 4),
                zone: String::new(),
            }),
            ..Default::default()
        };
        let chain = |(chain_id, targets): (u32, &&[u32])| ChainInfo {
            chain_id,
            targets: targets.to_vec(),
            states: vec![PublicState::Serving.into(); targets.len()],
            coding,
            ..Default::default()
        };
        RoutingTable {
            nodes: (0..8).map(node).collect(),
            targets: (0..8)
                .map(|id| TargetInfo { target_id: id, node_id: id, ..Default::default() })
                .collect(),
            chains: (1..).zip(chains).map(chain).collect(),
            ..Default::default()
        }
    }

    fn judge(table: &RoutingTable) -> (Option<Domain>, usize) {
        let Redundancy { survives, misplaced } = Redundancy::of(table);
        (survives, misplaced)
    }

    #[test]
    fn the_weakest_chain_decides_which_loss_is_survived() {
        assert_eq!(judge(&table(&[&[0, 4], &[2, 7]], None)), (Some(Domain::Rack), 0));
        assert_eq!(judge(&table(&[&[0, 4], &[5, 7]], None)), (Some(Domain::Host), 1));
        assert_eq!(judge(&table(&[&[0, 4], &[6, 7]], None)), (Some(Domain::Disk), 1));
        let mut degraded = table(&[&[0, 4], &[2, 7]], None);
        degraded.chains[0].states[1] = PublicState::Syncing.into();
        assert_eq!(judge(&degraded), (None, 0));
        let mut one_file_system = table(&[&[6, 7]], None);
        one_file_system.targets.iter_mut().for_each(|target| target.disk_id = 9);
        assert_eq!(judge(&one_file_system).0, None);
    }

    #[test]
    fn a_stripe_survives_a_domain_that_holds_at_most_its_parity() {
        let coding = |data_chunks, parity_chunks| {
            Some(ChainCoding { group: 1, data_chunks, parity_chunks, refilling: false })
        };
        assert_eq!(judge(&table(&[&[0], &[2], &[4], &[6]], coding(2, 2))), (Some(Domain::Rack), 0));
        assert_eq!(judge(&table(&[&[0], &[2], &[4], &[6]], coding(3, 1))), (Some(Domain::Host), 0));
        assert_eq!(judge(&table(&[&[0], &[1], &[4], &[6]], coding(3, 1))), (Some(Domain::Disk), 1));
    }
}
