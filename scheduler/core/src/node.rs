//! Nodes: what they have, where they stand, what is on them, when they were last heard.

use crate::amount::{Amount, MOST_GPUS, WHOLE_GPU};
use crate::rank_key::RankKey;
use firefly_types::{JobId, Nanos, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Where a node stands in the network's tree. Unknown levels are empty: one zone, one spine, one
/// leaf.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Place {
    /// One fat tree; few links join zones.
    pub zone: String,
    /// Group of leaves.
    pub spine: String,
    /// Switch that the node is on.
    pub leaf: String,
}

/// What a node says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Host name.
    pub host: String,
    /// Address at which its ranks listen.
    pub address: String,
    /// Processor cores.
    pub cores: u32,
    /// Ranks that it takes; by default one per core.
    pub slots: u32,
    /// Memory.
    pub memory_bytes: u64,
    /// What jobs can have of its disk as their own `/tmp`, all together.
    #[serde(default)]
    pub tmp_bytes: u64,
    /// Accelerators; more than 64 count as 64.
    pub gpus: u32,
    /// Their model name or MIG profile. Empty if it is unknown or if they differ.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub gpu_type: String,
    /// The memory of the smallest of them. 0 if it is unknown.
    #[serde(default)]
    pub gpu_memory_bytes: u64,
    /// The features that its operator has configured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// Pool of nodes of one kind.
    pub group: String,
    /// Where it stands.
    pub place: Place,
    /// Whether its agent can run containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_run_images: bool,
    /// Whether fs3 can fence its attempts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_fencing: bool,
    /// Whether its agent runs its health checks on request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_check_requests: bool,
    /// Whether its agent is of release 0.5.0, which knows neither roles nor shares of GPUs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
    /// The identity of its machine, as text. Empty if it is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub machine: String,
}

impl NodeInfo {
    /// All that it has.
    pub fn amount(&self) -> Amount {
        Amount {
            gpus: self.gpus.min(MOST_GPUS),
            slots: self.slots,
            cores: self.cores,
            memory_bytes: self.memory_bytes,
            tmp_bytes: self.tmp_bytes,
            gpu_share: if self.gpus > 0 { WHOLE_GPU } else { 0 },
        }
    }
}

/// What is kept of a node over restarts of the scheduler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub id: NodeId,
    /// As last told.
    #[serde(serialize_with = "crate::previous_release::node_info")]
    pub info: NodeInfo,
    /// Why it gets no new ranks, if so.
    pub cordon: Option<String>,
    /// When the scheduler cordoned it by itself; 0: a person did, or nobody.
    pub auto_cordon_unix_ms: u64,
    /// Checks that have failed and not passed since, with what they saw: it gets no new ranks.
    #[serde(default)]
    pub failed: BTreeMap<String, String>,
    /// When it was last given work again by somebody: what was found before is known.
    #[serde(default)]
    pub trusted_unix_ms: u64,
    /// When its address last changed while it had jobs. 0 means never.
    #[serde(default)]
    pub address_changed_unix_ms: u64,
}

impl NodeRecord {
    /// Of a node that has said nothing yet.
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            info: NodeInfo::default(),
            cordon: None,
            auto_cordon_unix_ms: 0,
            failed: BTreeMap::new(),
            trusted_unix_ms: 0,
            address_changed_unix_ms: 0,
        }
    }
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// What is kept.
    pub record: NodeRecord,
    /// Whether its stream is open.
    pub connected: bool,
    /// Whether it was heard in time. Changes by a sign of life and by its timer only, so that the
    /// index of free capacity need not look at the clock.
    pub(crate) heard: bool,
    /// When its timer looks at it next: of several, only that one counts.
    pub(crate) look_at: Nanos,
    /// Last sign of life (or the start of this scheduler).
    pub last_heard: Nanos,
    /// What each job holds here: index of the seat in the job's newest attempt, the amount, and its GPUs as a set of bits.
    pub(crate) seats: BTreeMap<JobId, (u32, Amount, u64)>,
    /// The job that has the whole node, if one has.
    pub(crate) whole: Option<JobId>,
    /// The blocked job that waits for this node.
    pub(crate) held_for: Option<JobId>,
    /// A job behind it for which others are leaving this node (`claim.rs`).
    pub(crate) claimed_by: Option<JobId>,
    /// Adds one whenever it says something else about itself.
    pub(crate) described: u64,
    /// Open maintenance windows.
    pub(crate) maintenance: BTreeSet<u32>,
    /// Ranks that run there although no attempt of ours has them: the node gets no new ranks until
    /// they are gone.
    pub strays: BTreeSet<RankKey>,
    /// When faults or failures pointed at it, with the job they happened to.
    pub(crate) strikes: Vec<(Nanos, JobId)>,
    /// The time and the user of the latest failure of a job here.
    pub(crate) last_failure: Option<(Nanos, String)>,
    /// It gets no new ranks until it has answered this request for its health checks.
    pub check_request: Option<u64>,
}

/// How many nodes are known, by group and place, whatever state they are in: alarms are judged by
/// their share of these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Census(BTreeMap<String, Group>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Group {
    all: usize,
    places: BTreeMap<Place, usize>,
    /// By what a node has.
    kinds: BTreeMap<Amount, usize>,
    /// The nodes with GPUs, by model.
    gpu_models: BTreeMap<String, usize>,
    outdated: usize,
    without_images: usize,
}

impl Census {
    /// A node has appeared.
    pub(crate) fn add(&mut self, info: &NodeInfo) {
        let group = self.0.entry(info.group.clone()).or_default();
        group.all += 1;
        group.outdated += usize::from(info.is_outdated);
        group.without_images += usize::from(!info.can_run_images);
        *group.places.entry(info.place.clone()).or_default() += 1;
        *group.kinds.entry(info.amount()).or_default() += 1;
        if info.gpus > 0 {
            *group.gpu_models.entry(info.gpu_type.clone()).or_default() += 1;
        }
    }

    /// A node is something else now.
    pub(crate) fn remove(&mut self, info: &NodeInfo) {
        let Some(group) = self.0.get_mut(&info.group) else { return };
        group.all -= 1;
        group.outdated -= usize::from(info.is_outdated);
        group.without_images -= usize::from(!info.can_run_images);
        one_less(&mut group.places, &info.place);
        one_less(&mut group.kinds, &info.amount());
        if info.gpus > 0 {
            one_less(&mut group.gpu_models, &info.gpu_type);
        }
        if group.all == 0 {
            self.0.remove(&info.group);
        }
    }

    /// What the nodes of a group have, and how many have it.
    pub(crate) fn kinds(&self, group: &str) -> impl Iterator<Item = (&Amount, usize)> {
        self.0.get(group).into_iter().flat_map(|g| &g.kinds).map(|(amount, n)| (amount, *n))
    }

    pub(crate) fn has_several_gpu_models(&self, group: &str) -> bool {
        self.0.get(group).is_some_and(|g| g.gpu_models.len() > 1)
    }

    pub(crate) fn has_outdated_agents(&self, group: &str) -> bool {
        self.0.get(group).is_some_and(|g| g.outdated > 0)
    }

    pub(crate) fn has_nodes_without_images(&self, group: &str) -> bool {
        self.0.get(group).is_some_and(|g| g.without_images > 0)
    }

    /// Groups that nodes belong to; those that have not said have none, an empty name.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Nodes of a group.
    pub(crate) fn nodes(&self, group: &str) -> usize {
        self.0.get(group).map_or(0, |g| g.all)
    }

    /// Nodes of the same group, and those of them on the same leaf.
    pub(crate) fn like(&self, info: &NodeInfo) -> (usize, usize) {
        let Some(group) = self.0.get(&info.group) else { return (0, 0) };
        (group.all, group.places.get(&info.place).copied().unwrap_or(0))
    }
}

fn one_less<K: Ord>(counts: &mut BTreeMap<K, usize>, of: &K) {
    if let Some(n) = counts.get_mut(of) {
        *n -= 1;
        if *n == 0 {
            counts.remove(of);
        }
    }
}

/// As people see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Gets new ranks.
    Ready,
    /// Not connected, or silent.
    Lost,
    /// Set aside by a person, by faults or for maintenance.
    Cordoned,
}

impl Node {
    pub(crate) fn new(record: NodeRecord, now: Nanos) -> Self {
        Self {
            record,
            connected: false,
            heard: false,
            look_at: now,
            last_heard: now,
            seats: BTreeMap::new(),
            whole: None,
            held_for: None,
            claimed_by: None,
            described: 0,
            maintenance: BTreeSet::new(),
            strays: BTreeSet::new(),
            strikes: Vec::new(),
            last_failure: None,
            check_request: None,
        }
    }

    /// Whether people mean this node by a name: its id, or its host's name with or without the domain.
    pub fn is_called(&self, name: &str) -> bool {
        let host = self.record.info.host.as_str();
        name == self.record.id.to_string() || name == host || host.split('.').next() == Some(name)
    }

    /// Time since the last sign of life.
    pub fn silent(&self, now: Nanos) -> Duration {
        now.since(self.last_heard)
    }

    /// As people see it.
    pub fn state(&self) -> NodeState {
        let is_aside = self.record.cordon.is_some() || !self.record.failed.is_empty();
        if is_aside || !self.maintenance.is_empty() {
            NodeState::Cordoned
        } else if self.responds() {
            NodeState::Ready
        } else {
            NodeState::Lost
        }
    }

    /// Whether it gets new ranks.
    pub fn in_service(&self) -> bool {
        self.state() == NodeState::Ready && self.check_request.is_none()
    }

    /// Whether its agent is connected and sends heartbeats.
    pub fn responds(&self) -> bool {
        self.connected && self.heard
    }

    /// Jobs on it.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.seats.keys().copied()
    }

    /// Slots taken, strays included.
    pub fn used(&self) -> u32 {
        let slots: u32 = self.seats.values().map(|(_, amount, _)| amount.slots).sum();
        slots.saturating_add(u32::try_from(self.strays.len()).unwrap_or(u32::MAX))
    }

    /// What is left for jobs that share it.
    pub fn free(&self) -> Amount {
        self.free_without(|_| false)
    }

    /// The same once some jobs have left.
    pub(crate) fn free_without(&self, has_left: impl Fn(JobId) -> bool) -> Amount {
        // Of a stray nobody knows what it holds beyond its slot: nothing joins it.
        if self.whole.is_some_and(|job| !has_left(job)) || !self.strays.is_empty() {
            return Amount::default();
        }
        let staying = self.seats.iter().filter(|(job, _)| !has_left(**job));
        let free = staying.fold(self.record.info.amount(), |free, (_, (_, amount, _))| free.minus(amount));
        let shared = self.shared_gpus(has_left);
        let gpus = free.gpus.saturating_sub(u32::try_from(shared.len()).unwrap_or(u32::MAX));
        let least_used = if gpus > 0 { 0 } else { shared.into_values().min().unwrap_or(WHOLE_GPU) };
        Amount { gpus, gpu_share: WHOLE_GPU.saturating_sub(least_used), ..free }
    }

    /// The GPUs that jobs share, each with the sum of their shares.
    pub(crate) fn shared_gpus(&self, has_left: impl Fn(JobId) -> bool) -> BTreeMap<u64, u32> {
        let mut shared = BTreeMap::new();
        for (_, (_, amount, gpu)) in
            self.seats.iter().filter(|(job, seat)| seat.1.partial_gpu() > 0 && !has_left(**job))
        {
            *shared.entry(*gpu).or_default() += amount.gpu_share;
        }
        shared
    }

    /// The GPUs for a new seat: the fullest shared one that has room for its share, or else the lowest that nobody has.
    pub(crate) fn choose_gpus(&self, amount: &Amount) -> u64 {
        let share = amount.partial_gpu();
        let shared =
            self.shared_gpus(|_| share == 0).into_iter().filter(|(_, used)| used + share <= WHOLE_GPU);
        if let Some((gpu, _)) = shared.max_by_key(|(_, used)| *used) {
            return gpu;
        }
        let taken = self.seats.values().fold(0, |set, (.., gpus)| set | gpus);
        let free = (0..self.record.info.amount().gpus).map(|index| 1 << index).filter(|gpu| taken & gpu == 0);
        free.take(amount.gpus.max(share.min(1)) as usize).sum()
    }

    /// Whether it could take a seat now: a whole one if `whole`.
    pub(crate) fn has_room(&self, each: &Amount, whole: bool) -> bool {
        each.fits(&self.free()) && (self.idle() || !whole)
    }

    /// Whether nothing is on it.
    pub fn idle(&self) -> bool {
        self.seats.is_empty() && self.strays.is_empty()
    }

    pub(crate) fn take(&mut self, job: JobId, seat: u32, amount: Amount, gpus: u64, whole: bool) {
        self.seats.insert(job, (seat, amount, gpus));
        if whole {
            self.whole = Some(job);
        }
    }

    pub(crate) fn give_back(&mut self, job: JobId) {
        self.seats.remove(&job);
        if self.whole == Some(job) {
            self.whole = None;
        }
    }
}
