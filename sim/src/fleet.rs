//! The shipped manager with modelled disks, at any cluster size.
//!
//! A target is a number of bytes, and a resync copies them at the rate that its disks and network links allow. There are no
//! chunks and no lost messages: [`crate::run`] covers those. This model shows where data go, how long that takes, and what
//! the manager sends meanwhile.

use firefly_control::disks::Redundancy;
use firefly_proto::mgmtd::{ChainInfo, PublicState, RoutingTable};
use firefly_types::{ChainVersion, ClientId, Incarnation, Nanos, NodeId, SessionEpoch, TargetId, WireError};
use fs3_core::chain::LocalState;
use fs3_meta::layout::ClusterLayout;
use fs3_mgmtd::{
    DiskHealth, DiskSpace, Event, Heartbeat, History, Location, ManagerState, MgmtdSettings, Order, Plant,
    Reply, Role, TargetStatus, bootstrap, routing_table,
};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// One step of the model, which is also the heartbeat interval.
pub const ROUND: Duration = Duration::from_secs(2);
/// Bytes per second of one resync, of a healthy disk, and of a host's network link in each direction.
const STREAM_RATE: u64 = 1_000_000_000;
const DISK_RATE: u64 = 2_000_000_000;
const LINK_RATE: u64 = 25_000_000_000;

/// A modelled disk.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Its failure domains.
    pub location: Location,
    /// Its capacity in bytes.
    pub size: u64,
    /// Its server sends heartbeats.
    pub is_up: bool,
    /// Its server reports that it has failed.
    pub has_failed: bool,
    /// The rate that it reports, in bytes per second. It is always busy.
    pub reported_rate: u64,
    /// The time that its forwards spend on the network.
    pub send_latency: Duration,
    work_bytes: u64,
}

impl Disk {
    /// A healthy disk.
    pub fn new(host: usize, rack: usize, size: u64) -> Self {
        let location = Location { host: format!("h{host}"), rack: format!("r{rack}"), zone: String::new() };
        let send_latency = Duration::from_millis(1);
        Self {
            location,
            size,
            is_up: true,
            has_failed: false,
            reported_rate: DISK_RATE,
            send_latency,
            work_bytes: 0,
        }
    }
}

/// What has happened since the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Model time.
    pub elapsed: Duration,
    /// Bytes that resyncs have copied.
    pub copied_bytes: u64,
    /// Bytes of routing differences for one follower.
    pub routing_bytes: u64,
    /// Real time that the manager's logic has taken, and its longest single step.
    pub manager_time: Duration,
    pub longest_step: Duration,
}

/// A cluster.
pub struct Fleet {
    /// By node id. Tests change them between rounds.
    pub disks: BTreeMap<NodeId, Disk>,
    /// Whether clients are trying to write to every chain.
    pub has_writers: bool,
    pub totals: Totals,
    manager: ManagerState,
    settings: MgmtdSettings,
    plant: Option<Plant>,
    history: History,
    sessions: Vec<(ClientId, SessionEpoch)>,
    /// By chain id.
    data: BTreeMap<u32, u64>,
    /// The bytes of targets that have not caught up yet, and the chain version at which others did.
    partial: HashMap<u32, u64>,
    synced: HashMap<u32, u64>,
    forwards: HashMap<u32, (u64, Duration)>,
}

impl Fleet {
    /// Founds a cluster, whose disks get the node ids from 1 on.
    pub fn new(disks: Vec<Disk>, adjust: impl FnOnce(&mut MgmtdSettings), plant: Option<Plant>) -> Self {
        let mut fleet = Self::start(disks, adjust, plant);
        fleet.settle();
        fleet
    }

    /// As [`Fleet::new`], before the first heartbeat.
    pub fn start(disks: Vec<Disk>, adjust: impl FnOnce(&mut MgmtdSettings), plant: Option<Plant>) -> Self {
        let disks: BTreeMap<NodeId, Disk> = (1..).map(NodeId).zip(disks).collect();
        let mut settings = MgmtdSettings::new(disks.keys().copied().collect());
        settings.timing.heartbeat_ms = ROUND.as_millis() as u32;
        settings.timing.lease_ms = 3 * settings.timing.heartbeat_ms;
        adjust(&mut settings);
        settings.check().expect("the model's settings are valid");
        let tables = bootstrap::first_tables(&settings).expect("chains can be placed");
        let mut manager = ManagerState::new(settings.clone(), tables, Nanos(1));
        manager.plant(plant);
        Self {
            history: History::new(Arc::new(routing_table(&manager, Nanos(1)))),
            manager,
            settings,
            plant,
            disks,
            has_writers: false,
            totals: Totals::default(),
            sessions: Vec::new(),
            data: BTreeMap::new(),
            partial: HashMap::new(),
            synced: HashMap::new(),
            forwards: HashMap::new(),
        }
    }

    /// Replaces the manager by one that knows only the durable tables.
    pub fn fail_over(&mut self) {
        let mut tables = self.manager.tables();
        if self.plant == Some(Plant::ForgetJoiningDisks) {
            tables.nodes.values_mut().for_each(|node| node.is_joining = false);
        }
        self.manager = ManagerState::new(self.settings.clone(), tables, self.now());
        self.manager.plant(self.plant);
    }

    /// The published routing table.
    pub fn table(&self) -> &RoutingTable {
        self.history.table()
    }

    /// What `ff status` would say.
    pub fn redundancy(&self) -> Redundancy {
        Redundancy::of(self.table())
    }

    fn now(&self) -> Nanos {
        Nanos(1).after(self.totals.elapsed)
    }

    fn step(&mut self, event: Event) -> Result<Reply, WireError> {
        let began = Instant::now();
        let reply = self.manager.step(event, self.now()).reply;
        self.totals.manager_time += began.elapsed();
        self.totals.longest_step = self.totals.longest_step.max(began.elapsed());
        reply
    }

    /// Gives an operator's order.
    pub fn order(&mut self, order: Order) -> Result<(), String> {
        self.step(Event::Order(order)).map(drop).map_err(|error| error.message)
    }

    /// Adds a disk, as `ff fs disk add` does.
    pub fn add(&mut self, disk: Disk) {
        let node = NodeId(self.disks.len() as u32 + 1);
        self.disks.insert(node, disk);
        self.order(Order::AddNode(node)).expect("the id is new");
    }

    /// Opens client sessions, which are renewed from then on.
    pub fn connect(&mut self, clients: usize) {
        (0..clients).for_each(|_| self.open_session(None));
    }

    fn open_session(&mut self, client: Option<ClientId>) {
        let event = Event::OpenSession { client, description: String::new(), job: None };
        match self.step(event) {
            Ok(Reply::Session { client, epoch, .. }) => self.sessions.push((client, epoch)),
            other => panic!("the manager has not opened a session: {other:?}"),
        }
    }

    /// The bytes on each disk.
    pub fn used(&self) -> BTreeMap<NodeId, u64> {
        let mut used: BTreeMap<NodeId, u64> = self.disks.keys().map(|node| (*node, 0)).collect();
        for target in &self.table().targets {
            *used.entry(NodeId(target.node_id)).or_default() +=
                self.bytes_of(target.target_id, target.chain_id);
        }
        used
    }

    fn bytes_of(&self, target: u32, chain: u32) -> u64 {
        self.partial.get(&target).or(self.data.get(&chain)).copied().unwrap_or(0)
    }

    /// Writes new files of this size in all, evenly over the chains that the metadata server would choose. Returns false, and
    /// writes nothing, if a disk lacks the space.
    pub fn write(&mut self, bytes: u64) -> bool {
        let (before, chains) = (self.data.clone(), ClusterLayout::of(self.table()).stripe_chains);
        chains.iter().for_each(|chain| *self.data.entry(*chain).or_default() += bytes / chains.len() as u64);
        let fits = self.used().iter().all(|(node, used)| *used <= self.disks[node].size);
        if !fits {
            self.data = before;
        }
        fits
    }

    /// Gives each chain that has data a new size.
    pub fn resize(&mut self, mut size: impl FnMut() -> u64) {
        self.data.values_mut().for_each(|bytes| *bytes = size());
    }

    /// Lets one heartbeat interval pass.
    pub fn round(&mut self) {
        self.totals.elapsed += ROUND;
        self.copy();
        for heartbeat in self.heartbeats() {
            self.step(Event::Heartbeat(heartbeat)).expect("the manager accepts the model's heartbeats");
        }
        for (client, epoch) in std::mem::take(&mut self.sessions) {
            match self.step(Event::RenewSession { client, epoch }) {
                Ok(_) => self.sessions.push((client, epoch)),
                // A session has a maximum age.
                Err(_) => self.open_session(Some(client)),
            }
        }
        self.step(Event::Tick).expect("a tick does not fail");
        let known = self.table().version;
        if self.manager.routing_version().0 != known {
            let old: BTreeSet<u32> = self.table().targets.iter().map(|target| target.target_id).collect();
            let began = Instant::now();
            self.history.push(Arc::new(routing_table(&self.manager, self.now())));
            self.totals.manager_time += began.elapsed();
            self.totals.routing_bytes +=
                self.history.since(known).map_or(0, |delta| delta.encoded_len() as u64);
            let table = Arc::clone(self.history.table());
            let joining = table
                .targets
                .iter()
                .filter(|t| !old.contains(&t.target_id) && t.state() != PublicState::Lastsrv);
            self.partial.extend(joining.map(|target| (target.target_id, 0)));
        }
    }

    /// Runs until `is_done`, and returns the time that has taken. Panics after a week of model time.
    pub fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Duration {
        let began = self.totals.elapsed;
        while !is_done(self) {
            assert!(
                self.totals.elapsed - began < Duration::from_secs(7 * 86_400),
                "{:#?}",
                self.manager.workers()
            );
            self.round();
        }
        self.totals.elapsed - began
    }

    /// Whether every chain has its replicas, and no others.
    pub fn is_whole(&self) -> bool {
        let copies =
            |chain: &ChainInfo| if chain.coding.is_some() { 1 } else { self.table().replication as usize };
        self.table()
            .chains
            .iter()
            .all(|chain| chain.states().eq(std::iter::repeat_n(PublicState::Serving, copies(chain))))
    }

    /// Runs until the cluster has stayed whole for some rounds.
    pub fn settle(&mut self) {
        let mut quiet = 0;
        while quiet < 3 {
            self.round();
            quiet = if self.run_until(Self::is_whole).is_zero() { quiet + 1 } else { 0 };
        }
    }

    /// Advances the resyncs. Those that share a disk or a link share its rate equally.
    fn copy(&mut self) {
        let table = Arc::clone(self.history.table());
        let resyncs: Vec<_> = table
            .chains
            .iter()
            .filter_map(|chain| {
                let at = chain.states().position(|state| state == PublicState::Syncing)?;
                let node = |at: usize| {
                    let found =
                        table.targets.binary_search_by_key(&chain.targets[at], |target| target.target_id);
                    found
                        .map(|found| NodeId(table.targets[found].node_id))
                        .ok()
                        .filter(|node| self.disks[node].is_up)
                };
                Some((chain, chain.targets[at], [node(at - 1)?, node(at)?]))
            })
            .collect();
        let (mut on_disk, mut on_link) =
            (HashMap::<NodeId, u64>::new(), HashMap::<(&str, usize), u64>::new());
        let link = |node: &NodeId, end: usize| (self.disks[node].location.host.as_str(), end);
        for (end, node) in resyncs.iter().flat_map(|(.., ends)| ends.iter().enumerate()) {
            *on_disk.entry(*node).or_default() += 1;
            *on_link.entry(link(node, end)).or_default() += 1;
        }
        for (chain, target, ends) in &resyncs {
            let shares = ends
                .iter()
                .enumerate()
                .map(|(end, node)| (DISK_RATE / on_disk[node]).min(LINK_RATE / on_link[&link(node, end)]));
            let wanted = self.data.get(&chain.chain_id).copied().unwrap_or(0);
            let have = self.partial.entry(*target).or_insert(wanted);
            let step = (shares.fold(STREAM_RATE, u64::min) * ROUND.as_secs()).min(wanted - *have);
            *have += step;
            self.totals.copied_bytes += step;
            if *have == wanted {
                self.partial.remove(target);
                self.synced.insert(*target, chain.version);
            }
        }
    }

    fn heartbeats(&mut self) -> Vec<Heartbeat> {
        let (table, used) = (Arc::clone(self.history.table()), self.used());
        let mut targets: BTreeMap<NodeId, BTreeMap<TargetId, TargetStatus>> = BTreeMap::new();
        for target in &table.targets {
            let (node, used_bytes) =
                (NodeId(target.node_id), self.bytes_of(target.target_id, target.chain_id));
            let (disk, forwards) = (&self.disks[&node], self.forwards.entry(target.target_id).or_default());
            let free = disk.size.saturating_sub(used[&node]);
            *forwards = (forwards.0 + 1, forwards.1 + disk.send_latency);
            let status = TargetStatus {
                local: if target.retiring { LocalState::Offline } else { LocalState::UpToDate },
                synced_at: ChainVersion(self.synced.get(&target.target_id).copied().unwrap_or(0)),
                used_bytes,
                capacity_bytes: used_bytes + free,
                reason: String::new(),
                is_volatile: false,
                scrub: Default::default(),
                resync: Default::default(),
                is_full: false,
                stalled_by: None,
                disk: (node.0.into(), free),
                age: Default::default(),
                has_blocked_writes: self.has_writers,
                forwards: *forwards,
            };
            targets.entry(node).or_default().insert(TargetId(target.target_id), status);
        }
        let heartbeat = |(node, disk): (&NodeId, &mut Disk)| {
            disk.work_bytes += disk.reported_rate * ROUND.as_secs();
            let (used, free) = (used[node], disk.size.saturating_sub(used[node]));
            Heartbeat {
                node: *node,
                role: Role::Storage,
                incarnation: Incarnation(1),
                address: format!("{}:7503", disk.location.host),
                targets: targets.remove(node).unwrap_or_default(),
                routing_version: firefly_types::RoutingVersion(table.version),
                refilled: Vec::new(),
                disk: None,
                unknown: Vec::new(),
                probes: Vec::new(),
                location: Some(disk.location.clone()),
                health: DiskHealth {
                    path: format!("/mnt/d{}", node.0),
                    space: Some(DiskSpace {
                        file_system_id: node.0.into(),
                        used_bytes: used,
                        allocated_bytes: used,
                        free_bytes: free,
                    }),
                    failure: if disk.has_failed { "an I/O error".into() } else { String::new() },
                    busy: self.totals.elapsed,
                    work_bytes: disk.work_bytes,
                },
            }
        };
        self.disks.iter_mut().filter(|(_, disk)| disk.is_up).map(heartbeat).collect()
    }
}
