//! Where targets should be. A [`Planner`] is a snapshot of the disks and their targets, on which moves are tried out.
//!
//! Every choice follows the same order:
//!
//! 1. **Failure domains.** Members of a chain or of an erasure-coding group share a host only if the cluster has too few
//!    hosts. That counts hosts that are down, so a rebuild waits instead of putting two replicas on one machine. They
//!    share as few racks and zones as the usable disks allow.
//! 2. **Load**, relative to the size of each disk: stored bytes, or the number of targets for those that are empty. New
//!    files spread evenly over the chains, so the number of targets predicts future bytes.
//! 3. **Declustering.** The fewer chains two disks have in common, the more disks share a rebuild.

use crate::event::Role;
use crate::state::{ManagerState, Plant};
use firefly_control::disks::unavoidable_sharing;
use firefly_types::{ChainId, NodeId, TargetId};
use fs3_core::chain::PublicState;
use std::collections::{BTreeMap, BTreeSet};

/// A target with fewer bytes counts as empty.
const MIN_TARGET_BYTES: u64 = 256 << 10;
/// Sizes are rounded to this many bits, so that disks of one model are equal.
const SIZE_BITS: u32 = 6;

/// A number for each of host, rack and zone.
pub(crate) type Levels = [usize; 3];

pub(crate) struct Disk {
    pub(crate) node: NodeId,
    domains: Levels,
    /// It is running, healthy and not draining.
    pub(crate) is_usable: bool,
    /// Its size; 1 for all disks unless [`Planner::has_sizes`].
    pub(crate) size: f64,
    /// Its targets and their bytes once all moves have finished.
    pub(crate) targets: Vec<TargetId>,
    pub(crate) bytes: u64,
    /// Its targets that are not serving yet.
    pub(crate) incoming: usize,
    pub(crate) incoming_bytes: u64,
    /// Bytes that a new target may use, if known.
    free: Option<u64>,
}

impl Disk {
    /// The fraction of it that is used with `more` bytes.
    pub(crate) fn fill(&self, more: u64) -> f64 {
        self.bytes.saturating_add(more) as f64 / self.size
    }

    /// Targets per unit of size with `more` targets.
    pub(crate) fn density(&self, more: usize) -> f64 {
        (self.targets.len() + more) as f64 / self.size
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Replica {
    chain: ChainId,
    set: usize,
    pub(crate) disk: usize,
    /// The size of the largest replica of its chain.
    used_bytes: u64,
    /// What it adds to the load of a disk: 0 if it is empty, or if bytes are not balanced.
    pub(crate) bytes: u64,
}

/// The disks of a chain's replicas, or of the chains of an erasure-coding group.
#[derive(Default)]
struct Set {
    /// Once all moves have finished.
    members: Vec<usize>,
    /// Those that a target is still leaving.
    leaving: Vec<usize>,
    /// It serves and has no move in progress, for each of its chains.
    movable: Vec<ChainId>,
}

pub(crate) struct Planner {
    /// In the order of their node ids.
    pub(crate) disks: Vec<Disk>,
    pub(crate) replicas: BTreeMap<TargetId, Replica>,
    sets: Vec<Set>,
    /// All usable disks have reported their sizes, and are on more than one file system.
    pub(crate) has_sizes: bool,
    /// For each width, how many other members a member must share its domains with.
    unavoidable: Vec<Levels>,
    hosts: usize,
    /// This target and later ones are not moved to even out the load.
    pub(crate) first_pinned: TargetId,
    /// Disks on which a move of the chain has recently failed.
    failed: Vec<(ChainId, NodeId)>,
}

fn rounded(size: u64) -> f64 {
    let unit = 1_u64 << (u64::BITS - size.leading_zeros()).saturating_sub(SIZE_BITS);
    (size as f64 / unit as f64).round().max(1.0) * unit as f64
}

impl Planner {
    pub(crate) fn new(state: &ManagerState) -> Self {
        let file_systems = state.file_systems();
        let (mut names, mut counts): ([BTreeMap<_, usize>; 3], [Vec<usize>; 3]) = Default::default();
        let (mut disks, mut has_sizes) = (Vec::new(), file_systems.len() > 1);
        for (id, node) in state.nodes.iter().filter(|(_, node)| node.role == Role::Storage) {
            let mut domains = [usize::MAX; 3];
            // A disk that has never reported has no location, and holds no data.
            for (level, name) in node.domains().into_iter().enumerate().filter(|_| !node.address.is_empty()) {
                let next = names[level].len();
                domains[level] = *names[level].entry(name).or_insert(next);
                counts[level].resize(names[level].len(), 0);
                counts[level][domains[level]] += 1;
            }
            if state.plant.is(Plant::ShareHosts) {
                domains = [disks.len(); 3];
            }
            let file_system = state.space(*id).and_then(|space| file_systems.get(&space.file_system_id));
            let reports = state.contacts.get(id).into_iter().flat_map(|contact| contact.targets.values());
            let free = reports
                .filter(|s| s.capacity_bytes > 0)
                .map(|s| s.capacity_bytes.saturating_sub(s.used_bytes));
            has_sizes &= file_system.is_some() || !node.is_usable();
            disks.push(Disk {
                node: *id,
                domains,
                is_usable: node.is_usable(),
                size: file_system.map_or(1.0, |shared| rounded(shared.size / shared.disks)),
                targets: Vec::new(),
                bytes: 0,
                incoming: 0,
                incoming_bytes: 0,
                free: free.max().or(file_system.map(|shared| shared.size - shared.used)),
            });
        }
        if !has_sizes {
            disks.iter_mut().for_each(|disk| disk.size = 1.0);
        }
        let unavoidable =
            |width| counts.each_ref().map(|sizes| unavoidable_sharing(width, sizes).saturating_sub(1));
        let rest = crate::config::ms(state.timing.rebuild_after_ms);
        let mut planner = Self {
            disks,
            replicas: BTreeMap::new(),
            sets: Vec::new(),
            has_sizes,
            unavoidable: (0..=2 * fs3_core::placement::MAX_REPLICAS).map(unavoidable).collect(),
            hosts: counts[0].len(),
            first_pinned: TargetId(u32::MAX),
            failed: state
                .failed_moves
                .iter()
                .filter(|(_, at)| state.now.since(**at) < rest)
                .map(|(key, _)| *key)
                .collect(),
        };
        planner.add_chains(state);
        planner
    }

    fn add_chains(&mut self, state: &ManagerState) {
        let mut groups = BTreeMap::new();
        for (id, entry) in &state.chains {
            let next = self.sets.len();
            let set = entry.coding.map_or(next, |coding| *groups.entry(coding.group).or_insert(next));
            if set == next {
                self.sets.push(Set::default());
            }
            if entry.moving.is_none() && !entry.is_down() {
                self.sets[set].movable.push(*id);
            }
            let reports = entry.chain.members.iter().filter_map(|member| state.target_status(member.target));
            let used_bytes = reports.map(|status| status.used_bytes).max().unwrap_or(0);
            let bytes = if self.has_sizes && used_bytes >= MIN_TARGET_BYTES { used_bytes } else { 0 };
            for member in &entry.chain.members {
                let owner = state.owners.get(&member.target);
                let Some(disk) = owner.and_then(|(node, _)| self.index(*node)) else { continue };
                self.replicas.insert(member.target, Replica { chain: *id, set, disk, used_bytes, bytes });
                if entry.moving.is_some_and(|moving| moving.from == member.target) {
                    self.sets[set].leaving.push(disk);
                    continue;
                }
                self.sets[set].members.push(disk);
                let disk = &mut self.disks[disk];
                disk.targets.push(member.target);
                disk.bytes = disk.bytes.saturating_add(bytes);
                if !matches!(member.state, PublicState::Serving | PublicState::LastSrv) {
                    let copied = state.target_status(member.target).map_or(0, |status| status.used_bytes);
                    disk.incoming += 1;
                    disk.incoming_bytes = disk.incoming_bytes.saturating_add(used_bytes);
                    disk.free = disk.free.map(|free| free.saturating_sub(used_bytes - copied));
                }
            }
        }
    }

    pub(crate) fn index(&self, node: NodeId) -> Option<usize> {
        self.disks.binary_search_by_key(&node, |disk| disk.node).ok()
    }

    pub(crate) fn usable(&self) -> impl Iterator<Item = (usize, &Disk)> {
        self.disks.iter().enumerate().filter(|(_, disk)| disk.is_usable)
    }

    /// The number of hosts, including those that are down.
    pub(crate) fn hosts(&self) -> usize {
        self.hosts
    }

    /// The number of hosts with a usable disk.
    pub(crate) fn usable_hosts(&self) -> usize {
        self.usable().map(|(_, disk)| disk.domains[0]).collect::<BTreeSet<_>>().len()
    }

    pub(crate) fn is_movable(&self, replica: Replica) -> bool {
        self.sets[replica.set].movable.contains(&replica.chain)
    }

    /// The disks of the other members of the replica's set.
    fn others(&self, replica: Replica) -> Vec<usize> {
        let mut others = self.sets[replica.set].members.clone();
        if let Some(at) = others.iter().position(|disk| *disk == replica.disk) {
            others.remove(at);
        }
        others
    }

    /// With how many of `others` the disk shares its host, rack and zone.
    fn sharing(&self, others: &[usize], disk: usize) -> Levels {
        let own = self.disks[disk].domains;
        [0, 1, 2].map(|level| {
            others.iter().filter(|other| self.disks[**other].domains[level] == own[level]).count()
        })
    }

    /// With how many other members of its set the replica would share its domains on `disk`.
    pub(crate) fn sharing_on(&self, replica: Replica, disk: usize) -> Levels {
        let (own, old) = (self.disks[disk].domains, self.disks[replica.disk].domains);
        let all = self.sharing(&self.sets[replica.set].members, disk);
        [0, 1, 2].map(|level| all[level].saturating_sub((own[level] == old[level]).into()))
    }

    fn unavoidable(&self, width: usize) -> Levels {
        self.unavoidable.get(width).copied().unwrap_or([width; 3])
    }

    /// Whether the replica shares a domain with more members than the cluster's shape requires.
    pub(crate) fn is_misplaced(&self, replica: Replica) -> bool {
        let unavoidable = self.unavoidable(self.sets[replica.set].members.len());
        self.sharing_on(replica, replica.disk).iter().zip(unavoidable).any(|(shared, least)| *shared > least)
    }

    /// For each disk, how many chains and groups it has in common with `others`.
    pub(crate) fn meetings(&self, others: &[usize]) -> Vec<usize> {
        let mut meetings = vec![0; self.disks.len()];
        for target in others.iter().flat_map(|disk| &self.disks[*disk].targets) {
            let members =
                self.replicas.get(target).into_iter().flat_map(|replica| &self.sets[replica.set].members);
            members.for_each(|disk| meetings[*disk] += 1);
        }
        meetings
    }

    /// How many chains and groups the replica's peers have in common with `disk`.
    pub(crate) fn meetings_on(&self, replica: Replica, disk: usize) -> usize {
        self.meetings(&self.others(replica))[disk]
    }

    /// Why `disk` cannot hold another replica of the same chain, failure domains aside.
    pub(crate) fn obstacle(&self, replica: Replica, disk: usize) -> Option<Obstacle> {
        let (set, need) = (&self.sets[replica.set], replica.used_bytes);
        if set.members.contains(&disk) || set.leaving.contains(&disk) {
            Some(Obstacle::HoldsReplica)
        } else if self.failed.binary_search(&(replica.chain, self.disks[disk].node)).is_ok() {
            Some(Obstacle::FailedRecently)
        } else {
            // A tenth more than it holds now, because clients keep writing.
            self.disks[disk]
                .free
                .filter(|free| *free <= need.saturating_add(need / 10))
                .map(|_| Obstacle::NoSpace)
        }
    }

    /// The best disk beside `others` for a copy of `like`, or for a new, empty target.
    fn choose(
        &self,
        others: &[usize],
        like: Option<Replica>,
        max_on_host: usize,
        is_urgent: bool,
    ) -> Result<usize, Obstacle> {
        let (meetings, bytes) = (self.meetings(others), like.map_or(0, |replica| replica.bytes));
        let (mut best, mut worst) = (None, Obstacle::HoldsReplica);
        for (at, disk) in self.usable().filter(|(at, _)| !others.contains(at)) {
            let sharing = self.sharing(others, at);
            let obstacle = like.and_then(|replica| self.obstacle(replica, at));
            if let Some(obstacle) = obstacle.or((sharing[0] > max_on_host).then_some(Obstacle::SameHost)) {
                worst = worst.max(obstacle);
                continue;
            }
            // The bits of positive floats have the same order as their values.
            let load = if bytes > 0 { disk.fill(bytes) } else { disk.density(1) }.to_bits();
            let rank = (sharing, if is_urgent { disk.incoming } else { 0 }, load);
            if best.is_none_or(|(best, _, _)| rank <= best) {
                let candidate = (rank, meetings[at], at);
                best = Some(best.map_or(candidate, |best| candidate.min(best)));
            }
        }
        best.map(|(.., at)| at).ok_or(worst)
    }

    fn replica(&self, target: TargetId) -> Result<Replica, String> {
        let missing = || format!("there is no target {target}: `ff fs target ls` lists the targets");
        self.replicas.get(&target).copied().ok_or_else(missing)
    }

    /// The disk that should take the target over. An urgent move prefers a disk that is not busy with others.
    pub(crate) fn destination(&self, target: TargetId, is_urgent: bool) -> Result<NodeId, String> {
        let replica = self.replica(target)?;
        let others = self.others(replica);
        let max_on_host = self.unavoidable(others.len() + 1)[0].max(self.sharing(&others, replica.disk)[0]);
        let chosen = self.choose(&others, Some(replica), max_on_host, is_urgent);
        chosen
            .map(|at| self.disks[at].node)
            .map_err(|why| format!("no node can take {target}: {}", why.describe()))
    }

    /// The disk for one more replica of the target's chain.
    pub(crate) fn addition(&self, target: TargetId) -> Result<NodeId, String> {
        let replica = self.replica(target)?;
        let members = &self.sets[replica.set].members;
        let chosen = self.choose(members, Some(replica), self.unavoidable(members.len() + 1)[0], false);
        let refusal = |why: Obstacle| {
            format!("no node can take another replica of {}: {}", replica.chain, why.describe())
        };
        chosen.map(|at| self.disks[at].node).map_err(refusal)
    }

    /// Chooses the disks of a new chain or erasure-coding group, whose targets are numbered from `first`, and records it.
    pub(crate) fn place(&mut self, width: usize, first: TargetId) -> Option<Vec<NodeId>> {
        let mut members = Vec::with_capacity(width);
        for _ in 0..width {
            members.push(self.choose(&members, None, self.unavoidable(width)[0], false).ok()?);
        }
        for (disk, target) in members.iter().zip((first.0..).map(TargetId)) {
            let replica =
                Replica { chain: ChainId(0), set: self.sets.len(), disk: *disk, used_bytes: 0, bytes: 0 };
            self.replicas.insert(target, replica);
            self.disks[*disk].targets.push(target);
        }
        let nodes = members.iter().map(|disk| self.disks[*disk].node).collect();
        self.sets.push(Set { members, ..Set::default() });
        Some(nodes)
    }

    /// Records that the target's chain gets a replica on `node`.
    pub(crate) fn record_addition(&mut self, target: TargetId, node: NodeId) {
        let (Some(replica), Some(to)) = (self.replicas.get(&target).copied(), self.index(node)) else {
            return;
        };
        self.sets[replica.set].members.push(to);
        self.sets[replica.set].movable.retain(|chain| *chain != replica.chain);
        let disk = &mut self.disks[to];
        disk.targets.push(target);
        disk.bytes = disk.bytes.saturating_add(replica.bytes);
        disk.incoming += 1;
        disk.incoming_bytes = disk.incoming_bytes.saturating_add(replica.used_bytes);
        disk.free = disk.free.map(|free| free.saturating_sub(replica.used_bytes));
    }

    /// Records that the target's chain gives it up.
    pub(crate) fn record_removal(&mut self, target: TargetId) {
        let Some(replica) = self.replicas.get(&target).copied() else { return };
        self.sets[replica.set].members = self.others(replica);
        self.sets[replica.set].leaving.push(replica.disk);
        self.sets[replica.set].movable.retain(|chain| *chain != replica.chain);
        let disk = &mut self.disks[replica.disk];
        disk.targets.retain(|other| *other != target);
        disk.bytes = disk.bytes.saturating_sub(replica.bytes);
    }

    /// Records that a replica on `node` replaces the target.
    pub(crate) fn record_move(&mut self, target: TargetId, node: NodeId) {
        self.record_removal(target);
        self.record_addition(target, node);
    }
}

/// Why a disk cannot take a replica. Messages name the last kind that applies to any disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Obstacle {
    HoldsReplica,
    SameHost,
    FailedRecently,
    NoSpace,
}

impl Obstacle {
    fn describe(self) -> &'static str {
        match self {
            Self::HoldsReplica => {
                "every live node that is not being drained holds a copy already: add one with `ff fs node add`"
            }
            Self::SameHost => {
                "the remaining disks share a host with another replica: bring a host back, or add one"
            }
            Self::FailedRecently => "the nodes left have failed to take it in a short while ago",
            Self::NoSpace => "the remaining servers lack the disk space for it",
        }
    }
}
