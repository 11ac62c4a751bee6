//! The manager's state as records of the store. `docs/formats.md`, section "manager state", is the
//! specification; the golden test pins it.

use crate::MgmtdError;
use crate::coding::Coding;
use crate::config::MgmtdSettings;
use crate::disks::DiskEntry;
use crate::event::{Location, Role, Write};
use crate::faults::{Fault, FaultKind};
use crate::keys::KeyEntry;
use crate::moves::{Cause, Move};
use crate::progress::{Progress, Replicas};
use crate::sessions::Session;
use crate::state::{ChainEntry, ManagerState, NodeEntry, Tables};
use firefly_store::{Kv, Txn, transact};
use firefly_types::machine::MachineIdentity;
use firefly_types::{
    AttemptEpoch, ChainId, ChainVersion, ClientId, ClusterId, Incarnation, JobId, NodeId, RoutingVersion,
    SessionEpoch, TargetId,
};
use fs3_core::chain::{Chain, Member, PublicState};
use fs3_core::coding::Scheme;
use fs3_core::format;
use prost::Message;
use prost::bytes::Buf;
use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Clone, PartialEq, Message)]
struct ClusterRecord {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(string, tag = "2")]
    cluster: String,
    #[prost(uint32, tag = "3")]
    placement_version: u32,
    #[prost(uint32, tag = "4")]
    replication: u32,
    #[prost(uint32, tag = "5")]
    chains_per_node: u32,
    #[prost(uint32, repeated, tag = "6")]
    storage_nodes: Vec<u32>,
    /// The highest `replication` that the configuration has had; zero until the factor first changes.
    #[prost(uint32, tag = "7")]
    configured_replication: u32,
}

impl ClusterRecord {
    fn configured_replication(&self) -> u32 {
        if self.configured_replication == 0 { self.replication } else { self.configured_replication }
    }
}

#[derive(Clone, PartialEq, Message)]
struct CountersRecord {
    #[prost(uint64, tag = "1")]
    routing_version: u64,
    #[prost(uint64, tag = "2")]
    next_client: u64,
    #[prost(uint64, tag = "3")]
    next_epoch: u64,
    #[prost(uint32, tag = "4")]
    next_target: u32,
}

#[derive(Clone, PartialEq, Message)]
struct ChainRecord {
    #[prost(uint64, tag = "1")]
    version: u64,
    /// In chain order; as long as `states`.
    #[prost(uint32, repeated, tag = "2")]
    targets: Vec<u32>,
    #[prost(uint32, repeated, tag = "3")]
    states: Vec<u32>,
    /// In the preferred order; as long as `nodes`, which says where each of them is.
    #[prost(uint32, repeated, tag = "4")]
    preferred: Vec<u32>,
    #[prost(uint32, repeated, tag = "5")]
    nodes: Vec<u32>,
    /// A target on its way in, the one that goes for it, and why; zero if there is none.
    #[prost(uint32, tag = "6")]
    move_to: u32,
    #[prost(uint32, tag = "7")]
    move_from: u32,
    #[prost(uint32, tag = "8")]
    move_cause: u32,
    #[prost(bool, tag = "9")]
    retiring: bool,
    #[prost(bool, tag = "10")]
    is_doubtful: bool,
    /// Of a chain for coded data: its group, data and parity chunks of a stripe, and whether its target may lack chunks.
    #[prost(uint32, tag = "11")]
    group: u32,
    #[prost(uint32, tag = "12")]
    data_chunks: u32,
    #[prost(uint32, tag = "13")]
    parity_chunks: u32,
    #[prost(bool, tag = "14")]
    refilling: bool,
    #[prost(message, repeated, tag = "15")]
    progress: Vec<ProgressRecord>,
    #[prost(uint32, repeated, tag = "16")]
    standbys: Vec<u32>,
    #[prost(bool, tag = "17")]
    accepts_empty: bool,
    #[prost(uint32, tag = "18")]
    backup_next_target: u32,
}

#[derive(Clone, PartialEq, Message)]
struct ProgressRecord {
    #[prost(uint32, tag = "1")]
    target: u32,
    #[prost(fixed64, tag = "2")]
    start: u64,
    #[prost(uint64, tag = "3")]
    position: u64,
    #[prost(fixed64, tag = "4")]
    rejected: u64,
    #[prost(uint64, tag = "5")]
    complete_until: u64,
}

impl ProgressRecord {
    fn new((target, progress): (&TargetId, &Progress)) -> Self {
        Self {
            target: target.0,
            start: progress.start.0,
            position: progress.position,
            rejected: progress.rejected.0,
            complete_until: progress.complete_until.0,
        }
    }

    fn entry(&self) -> (TargetId, Progress) {
        let progress = Progress {
            start: Incarnation(self.start),
            position: self.position,
            rejected: Incarnation(self.rejected),
            complete_until: ChainVersion(self.complete_until),
        };
        (TargetId(self.target), progress)
    }
}

#[derive(Clone, PartialEq, Message)]
struct NodeRecord {
    #[prost(uint32, tag = "1")]
    role: u32,
    #[prost(string, tag = "2")]
    address: String,
    #[prost(bool, tag = "3")]
    alive: bool,
    #[prost(fixed64, tag = "4")]
    incarnation: u64,
    #[prost(fixed64, repeated, tag = "5")]
    retired: Vec<u64>,
    #[prost(bool, tag = "6")]
    draining: bool,
    /// The accepted data directory; zero if there is none.
    #[prost(fixed64, tag = "7")]
    disk_id: u64,
    #[prost(string, tag = "8")]
    mount_point: String,
    /// The location; `host` is empty if there is none.
    #[prost(string, tag = "9")]
    host: String,
    #[prost(string, tag = "10")]
    rack: String,
    #[prost(string, tag = "11")]
    zone: String,
    /// The kind of fault, or zero, and its reason.
    #[prost(uint32, tag = "12")]
    fault: u32,
    #[prost(string, tag = "13")]
    fault_reason: String,
    #[prost(bool, tag = "20")]
    is_joining: bool,
    /// The machine of the data directory, as text.
    #[prost(string, tag = "14")]
    machine: String,
}

#[derive(Clone, PartialEq, Message)]
struct GraveRecord {
    #[prost(uint32, tag = "1")]
    node: u32,
}

#[derive(Clone, PartialEq, Message)]
struct EndedRecord {
    #[prost(uint64, tag = "1")]
    epoch: u64,
}

#[derive(Clone, PartialEq, Message)]
struct SessionRecord {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(string, tag = "2")]
    description: String,
    #[prost(uint64, tag = "3")]
    job: u64,
    #[prost(uint32, tag = "4")]
    attempt: u32,
}

/// For a store that has lost its newest changes. Leaves numbers out that it may have given, since servers know its newest
/// table; and of the copies of a chain, each may have missed writes since.
pub async fn skip(kv: &dyn Kv) -> Result<(), MgmtdError> {
    let since_2020 = UNIX_EPOCH + Duration::from_secs(1_577_836_800);
    skip_at(kv, since_2020.elapsed().unwrap_or_default()).await
}

/// `now` is the time since 2020. The lost changes, or an earlier restore from the same backup, may have used any number of
/// ids, so the counters continue from the clock. None grows faster than the clock for long.
async fn skip_at(kv: &dyn Kv, now: Duration) -> Result<(), MgmtdError> {
    let millis = u64::try_from(now.as_millis()).unwrap_or(0);
    transact(kv, |txn| {
        let counters = counters(txn)?;
        for (id, bytes) in under(txn, CHAIN)? {
            let mut chain = decode::<ChainRecord>("cannot decode a chain", &bytes)?;
            chain.doubt(counters.as_ref().map_or(0, |counters| counters.next_target));
            txn.put(&key(CHAIN, &id), &chain.encode_to_vec());
        }
        let Some(mut counters) = counters else { return Ok(()) };
        for counter in [&mut counters.routing_version, &mut counters.next_client, &mut counters.next_epoch] {
            *counter = (*counter + 1000).max(millis);
        }
        // Four target ids a second fit in 32 bits until 2054.
        counters.next_target = (counters.next_target + 1000).max(u32::try_from(millis / 250).unwrap_or(0));
        txn.put(COUNTERS, &counters.encode_to_vec());
        Ok(())
    })
    .await
}

/// The access keys in a manager's store.
pub fn access_keys(txn: &mut Txn) -> Result<Vec<KeyEntry>, MgmtdError> {
    let entry = |(_, bytes): (_, Vec<u8>)| {
        KeyEntry::from_wire(decode("an access key", &bytes)?).map_err(|e| MgmtdError::Corrupt(e.message))
    };
    under(txn, ACCESS_KEY)?.into_iter().map(entry).collect()
}

/// Prepares an empty store for a cluster that has the secret of a lost one. Only `keys` are valid in it. A key's ID is a
/// routing version, so the versions continue beyond all that the lost cluster has used.
pub async fn seed(kv: &dyn Kv, keys: &[KeyEntry]) -> Result<(), MgmtdError> {
    for entry in keys {
        let mut txn = kv.begin();
        set(&mut txn, ACCESS_KEY, &entry.grant.id.to_be_bytes(), Some(entry.to_wire()));
        txn.commit().await?;
    }
    let routing_version = keys.iter().map(|key| key.grant.id).max().unwrap_or(0);
    let mut txn = kv.begin();
    txn.put(COUNTERS, &CountersRecord { routing_version, ..Default::default() }.encode_to_vec());
    txn.commit().await?;
    skip(kv).await
}

const CLUSTER: &[u8] = b"cluster";
const COUNTERS: &[u8] = b"counters";
const CHAIN: &[u8] = b"chain/";
const NODE: &[u8] = b"node/";
const SESSION: &[u8] = b"session/";
const ENDED: &[u8] = b"ended/";
const GRAVE: &[u8] = b"grave/";
const ACCESS_KEY: &[u8] = b"key/";
const TASKS: &[u8] = b"tasks";

fn key(prefix: &[u8], id: &[u8]) -> Vec<u8> {
    [prefix, id].concat()
}

const STATES: [(PublicState, u32); 5] = [
    (PublicState::Serving, 1),
    (PublicState::Syncing, 2),
    (PublicState::Waiting, 3),
    (PublicState::LastSrv, 4),
    (PublicState::Offline, 5),
];

const CAUSES: [Cause; 5] =
    [Cause::Rebuild, Cause::Drain, Cause::Rebalance, Cause::Replace, Cause::EarlyRebuild];

fn state_code(state: PublicState) -> u32 {
    STATES.iter().find(|(s, _)| *s == state).map_or(0, |(_, code)| *code)
}

impl ChainRecord {
    fn new(entry: &ChainEntry, node_of: impl Fn(TargetId) -> NodeId) -> Self {
        let members = &entry.chain.members;
        Self {
            version: entry.chain.version.0,
            targets: members.iter().map(|m| m.target.0).collect(),
            states: members.iter().map(|m| state_code(m.state)).collect(),
            preferred: entry.preferred.iter().map(|t| t.0).collect(),
            nodes: entry.preferred.iter().map(|&t| node_of(t).0).collect(),
            move_to: entry.moving.map_or(0, |m| m.to.0),
            move_from: entry.moving.map_or(0, |m| m.from.0),
            move_cause: entry.moving.map_or(0, |m| m.cause as u32),
            retiring: entry.moving.is_some_and(|m| m.retiring),
            is_doubtful: entry.is_doubtful,
            backup_next_target: entry.backup_next_target,
            group: entry.coding.map_or(0, |c| c.group),
            data_chunks: entry.coding.map_or(0, |c| c.scheme.data()),
            parity_chunks: entry.coding.map_or(0, |c| c.scheme.parity()),
            refilling: entry.coding.is_some_and(|c| c.refilling),
            progress: entry.replicas.progress.iter().map(ProgressRecord::new).collect(),
            standbys: entry.replicas.standbys.iter().map(|t| t.0).collect(),
            accepts_empty: entry.replicas.accepts_empty,
        }
    }

    /// Nobody serves until the manager has chosen whose data count.
    fn doubt(&mut self, next_target: u32) {
        // One that has never served has no data.
        if self.version == 1 {
            return;
        }
        self.version += 1000;
        let last = [state_code(PublicState::Serving), state_code(PublicState::LastSrv)];
        let mut members: Vec<(bool, u32)> =
            self.targets.iter().zip(&self.states).map(|(&t, state)| (!last.contains(state), t)).collect();
        members.sort_by_key(|(is_behind, _)| *is_behind);
        let state = |is_behind| if is_behind { PublicState::Offline } else { PublicState::LastSrv };
        self.states = members.iter().map(|(is_behind, _)| state_code(state(*is_behind))).collect();
        self.targets = members.into_iter().map(|(_, target)| target).collect();
        // A chain that has not restarted since an earlier restore still lacks the targets that that one lost.
        if !std::mem::replace(&mut self.is_doubtful, true) {
            self.backup_next_target = next_target;
        }
        // The chain may have acknowledged writes since the backup.
        self.standbys.clear();
        self.accepts_empty = false;
    }

    fn entry(&self, id: ChainId) -> Result<ChainEntry, String> {
        let state = |code: &u32| STATES.iter().find(|(_, c)| c == code).map(|(s, _)| *s);
        let states: Option<Vec<_>> = self.states.iter().map(state).collect();
        let states = states.ok_or("it has a target state that this release does not know")?;
        let mut sorted = [self.targets.clone(), self.preferred.clone()];
        sorted.iter_mut().for_each(|t| t.sort_unstable());
        if states.len() != self.targets.len()
            || sorted[0] != sorted[1]
            || self.nodes.len() != self.preferred.len()
        {
            return Err("its member lists are inconsistent".into());
        }
        let members = self
            .targets
            .iter()
            .zip(states)
            .map(|(&t, state)| Member { target: TargetId(t), state })
            .collect();
        let chain = Chain { id, version: ChainVersion(self.version), members };
        chain.check()?;
        let moving = match self.move_to {
            0 => None,
            to => {
                let cause = CAUSES.into_iter().find(|c| *c as u32 == self.move_cause);
                let cause = cause.ok_or("its move has a cause that this release does not know")?;
                let from = TargetId(self.move_from);
                Some(Move { to: TargetId(to), from, cause, retiring: self.retiring })
            }
        };
        if moving.is_some_and(|m| chain.state_of(m.to).is_none() || chain.state_of(m.from).is_none()) {
            return Err("its move refers to a target that is not a member".into());
        }
        let preferred = self.preferred.iter().copied().map(TargetId).collect();
        let coding = match self.group {
            0 => None,
            group => {
                let scheme = Scheme::new(self.data_chunks, self.parity_chunks);
                let scheme = scheme.ok_or("it has a coding scheme that this release does not know")?;
                Some(Coding { group, scheme, refilling: self.refilling })
            }
        };
        let replicas = Replicas {
            progress: self.progress.iter().map(ProgressRecord::entry).collect(),
            standbys: self.standbys.iter().copied().map(TargetId).collect(),
            accepts_empty: self.accepts_empty,
        };
        let Self { is_doubtful, backup_next_target, .. } = *self;
        Ok(ChainEntry { chain, preferred, moving, is_doubtful, backup_next_target, coding, replicas })
    }
}

impl NodeRecord {
    fn new(node: &NodeEntry) -> Self {
        let Location { host, rack, zone } = node.location.clone().unwrap_or_default();
        Self {
            host,
            rack,
            zone,
            fault: node.fault.as_ref().map_or(0, |fault| fault.kind as u32),
            fault_reason: node.fault.as_ref().map(|fault| fault.reason.clone()).unwrap_or_default(),
            role: match node.role {
                Role::Storage => 1,
                Role::Meta => 2,
            },
            address: node.address.clone(),
            alive: node.alive,
            incarnation: node.incarnation.0,
            retired: node.retired.iter().map(|i| i.0).collect(),
            draining: node.draining,
            is_joining: node.is_joining,
            disk_id: node.disk.as_ref().map_or(0, |disk| disk.id),
            mount_point: node.disk.as_ref().map(|disk| disk.mount_point.clone()).unwrap_or_default(),
            machine: node.disk.as_ref().map(|disk| disk.machine.to_string()).unwrap_or_default(),
        }
    }

    fn entry(self) -> Result<NodeEntry, String> {
        let fault = [FaultKind::Failed, FaultKind::Slow, FaultKind::Unreachable]
            .into_iter()
            .find(|kind| *kind as u32 == self.fault);
        let Self { host, rack, zone, .. } = self;
        Ok(NodeEntry {
            location: (!host.is_empty()).then_some(Location { host, rack, zone }),
            fault: fault.map(|kind| Fault { kind, reason: self.fault_reason }),
            role: match self.role {
                1 => Role::Storage,
                2 => Role::Meta,
                other => return Err(format!("it has the unknown role {other}")),
            },
            address: self.address,
            alive: self.alive,
            incarnation: Incarnation(self.incarnation),
            retired: self.retired.into_iter().map(Incarnation).collect(),
            draining: self.draining,
            is_joining: self.is_joining,
            disk: (self.disk_id != 0).then_some(DiskEntry {
                id: self.disk_id,
                mount_point: self.mount_point,
                machine: MachineIdentity::parse(&self.machine),
            }),
        })
    }
}

impl SessionRecord {
    fn new(session: &Session) -> Self {
        let (job, attempt) = session.job.map_or((0, 0), |(job, attempt)| (job.0, attempt.0));
        Self { epoch: session.epoch.0, description: session.description.clone(), job, attempt }
    }

    fn entry(self) -> Session {
        let job = (self.job != 0).then_some((JobId(self.job), AttemptEpoch(self.attempt)));
        Session { epoch: SessionEpoch(self.epoch), description: self.description, job }
    }
}

/// Puts the records that a decision names, as the state has them now.
pub fn write(state: &ManagerState, writes: &[Write], txn: &mut Txn) -> Result<(), MgmtdError> {
    for write in writes {
        match write {
            Write::Counters => {
                let record = CountersRecord {
                    routing_version: state.routing_version.0,
                    next_client: state.sessions.next_client,
                    next_epoch: state.sessions.next_epoch,
                    next_target: state.next_target,
                };
                txn.put(COUNTERS, &record.encode_to_vec());
            }
            Write::Chain(id) | Write::Progress(id) => {
                if let Some(entry) = state.chains.get(id) {
                    let node_of = |t| state.owners.get(&t).map_or(NodeId(0), |(node, _)| *node);
                    put_chain(txn, *id, entry, node_of);
                }
            }
            Write::Node(id) => {
                set(txn, NODE, &id.0.to_be_bytes(), state.nodes.get(id).map(NodeRecord::new));
            }
            Write::Grave(target) => {
                let record = state.graves.get(target).map(|(node, _)| GraveRecord { node: node.0 });
                set(txn, GRAVE, &target.0.to_be_bytes(), record);
            }
            Write::Key(id) => {
                set(txn, ACCESS_KEY, &id.to_be_bytes(), state.keys.get(id).map(KeyEntry::to_wire));
            }
            Write::Cluster => {
                if let Some(found) = cluster_record(txn)? {
                    let mut record = ClusterRecord { replication: state.replication, ..found.clone() };
                    if record.replication != found.replication {
                        record.configured_replication = found.configured_replication();
                    }
                    txn.put(CLUSTER, &record.encode_to_vec());
                }
            }
            Write::Tasks => txn.put(TASKS, &state.tasks.encode_to_vec()),
            Write::Session(client) => {
                let record = state.sessions.get(*client).map(SessionRecord::new);
                set(txn, SESSION, &client.0.to_be_bytes(), record);
            }
            Write::Ended(client) => {
                let epoch = state.sessions.ended().later.get(client);
                set(txn, ENDED, &client.0.to_be_bytes(), epoch.map(|epoch| EndedRecord { epoch: epoch.0 }));
            }
        }
    }
    Ok(())
}

/// Stores the record, or deletes its key if there is none.
fn set(txn: &mut Txn, prefix: &[u8], id: &[u8], record: Option<impl Message>) {
    match record {
        Some(record) => txn.put(&key(prefix, id), &record.encode_to_vec()),
        None => txn.delete(&key(prefix, id)),
    }
}

fn cluster_record(txn: &mut Txn) -> Result<Option<ClusterRecord>, MgmtdError> {
    txn.get(CLUSTER)?.map(|bytes| decode("cluster record", &bytes)).transpose()
}

/// The stored format, if the store belongs to `cluster`.
pub(crate) fn stored_format(txn: &mut Txn, cluster: ClusterId) -> Result<Option<u32>, MgmtdError> {
    Ok(cluster_record(txn)?.filter(|found| found.cluster == cluster.to_string()).map(|found| found.format))
}

/// Stores a format, with the next routing version so that running servers and mounts learn it.
pub(crate) fn set_format(txn: &mut Txn, format: u32) -> Result<(), MgmtdError> {
    let cluster = ClusterRecord { format, ..cluster_record(txn)?.unwrap_or_default() };
    let mut counters = counters(txn)?.unwrap_or_default();
    counters.routing_version += 1;
    txn.put(CLUSTER, &cluster.encode_to_vec());
    txn.put(COUNTERS, &counters.encode_to_vec());
    Ok(())
}

fn put_chain(txn: &mut Txn, id: ChainId, entry: &ChainEntry, node_of: impl Fn(TargetId) -> NodeId) {
    txn.put(&key(CHAIN, &id.0.to_be_bytes()), &ChainRecord::new(entry, node_of).encode_to_vec());
}

/// Reads the tables back, or makes the first ones with `first` and stores them.
pub async fn load_or_create(
    kv: &dyn Kv,
    cluster: ClusterId,
    settings: &MgmtdSettings,
    first: impl FnOnce() -> Result<Tables, MgmtdError>,
) -> Result<Tables, MgmtdError> {
    let wanted = ClusterRecord {
        format: format::NEWEST,
        cluster: cluster.to_string(),
        placement_version: fs3_core::placement::PLACEMENT_VERSION,
        replication: settings.effective_replication(),
        chains_per_node: settings.effective_chains_per_node(),
        storage_nodes: {
            let mut nodes: Vec<u32> = settings.storage_nodes.iter().map(|n| n.0).collect();
            nodes.sort_unstable();
            nodes
        },
        configured_replication: 0,
    };
    let mut txn = kv.begin();
    match cluster_record(&mut txn)? {
        Some(found) => {
            check_fit(&found, &wanted, settings)?;
            let mut tables = Tables { replication: found.replication, ..load(&mut txn)? };
            if let Some(configured) = settings.replication {
                apply_replication(configured, found, &mut tables, txn).await?;
            }
            Ok(tables)
        }
        None => {
            let mut tables = first()?;
            if let Some(seeded) = counters(&mut txn)? {
                tables.routing_version = RoutingVersion(seeded.routing_version);
                tables.keys = access_keys(&mut txn)?.into_iter().map(|key| (key.grant.id, key)).collect();
            }
            txn.put(CLUSTER, &wanted.encode_to_vec());
            let counters = CountersRecord {
                routing_version: tables.routing_version.0,
                next_client: tables.next_client,
                next_epoch: tables.next_epoch,
                next_target: tables.next_target,
            };
            txn.put(COUNTERS, &counters.encode_to_vec());
            txn.put(TASKS, &tables.tasks.encode_to_vec());
            for (id, entry) in &tables.chains {
                put_chain(&mut txn, *id, entry, |t| {
                    tables.owners.get(&t).map_or(NodeId(0), |(node, _)| *node)
                });
            }
            for (id, node) in &tables.nodes {
                txn.put(&key(NODE, &id.0.to_be_bytes()), &NodeRecord::new(node).encode_to_vec());
            }
            txn.commit().await?;
            Ok(tables)
        }
    }
}

/// Applies a `replication` that was raised in the configuration. A lower value is ignored, because it may be the outdated
/// file of one member of the manager's group, and a failover must not delete replicas.
async fn apply_replication(
    configured: u32,
    found: ClusterRecord,
    tables: &mut Tables,
    mut txn: Txn,
) -> Result<(), MgmtdError> {
    if configured <= found.configured_replication().max(found.replication) {
        if configured != found.replication {
            tracing::warn!(
                "`replication` is {configured} in the configuration, but the cluster keeps {}: change it with `ff fs \
                 replication {configured}`, or correct the configuration",
                found.replication
            );
        }
        return Ok(());
    }
    tables.check_replication(configured).map_err(MgmtdError::Mismatch)?;
    tables.tasks.change_replication(found.replication, configured);
    tables.replication = configured;
    // Followers learn the factor with the next version.
    tables.routing_version.0 += 1;
    let counters = counters(&mut txn)?.unwrap_or_default();
    let counters = CountersRecord { routing_version: tables.routing_version.0, ..counters };
    let cluster = ClusterRecord { replication: configured, configured_replication: configured, ..found };
    txn.put(COUNTERS, &counters.encode_to_vec());
    txn.put(CLUSTER, &cluster.encode_to_vec());
    txn.put(TASKS, &tables.tasks.encode_to_vec());
    txn.commit().await?;
    Ok(())
}

fn check_fit(
    found: &ClusterRecord,
    wanted: &ClusterRecord,
    settings: &MgmtdSettings,
) -> Result<(), MgmtdError> {
    if found.cluster != wanted.cluster {
        return Err(MgmtdError::Mismatch(format!(
            "the manager's data directory belongs to cluster {}, but this process to {}: check --state",
            found.cluster, wanted.cluster
        )));
    }
    if found.format != format::NEWEST {
        return Err(MgmtdError::Mismatch(format!(
            "the manager's state has format {}, and this release reads {}: start the newer release that wrote it",
            found.format,
            format::NEWEST
        )));
    }
    let differs = |name, found: &dyn std::fmt::Debug, wanted: &dyn std::fmt::Debug| {
        Err(MgmtdError::Mismatch(format!(
            "{name} is {wanted:?} in the configuration, but the cluster was created with {found:?}, and it \
             cannot be changed"
        )))
    };
    if found.storage_nodes != wanted.storage_nodes {
        return differs("storage_nodes", &found.storage_nodes, &wanted.storage_nodes);
    }
    if settings.chains_per_node.is_some() && found.chains_per_node != wanted.chains_per_node {
        return differs("chains_per_node", &found.chains_per_node, &wanted.chains_per_node);
    }
    Ok(())
}

fn counters(txn: &mut Txn) -> Result<Option<CountersRecord>, MgmtdError> {
    txn.get(COUNTERS)?.map(|bytes| decode("counters", &bytes)).transpose()
}

pub(crate) fn load(txn: &mut Txn) -> Result<Tables, MgmtdError> {
    let corrupt = |what: String| MgmtdError::Corrupt(what);
    let counters = counters(txn)?.ok_or_else(|| corrupt("the counters are missing".into()))?;
    let mut tables = Tables {
        routing_version: RoutingVersion(counters.routing_version),
        next_client: counters.next_client,
        next_epoch: counters.next_epoch,
        next_target: counters.next_target,
        ..Tables::default()
    };
    if let Some(tasks) = txn.get(TASKS)? {
        tables.tasks = decode("tasks", &tasks)?;
    }
    tables.keys = access_keys(txn)?.into_iter().map(|key| (key.grant.id, key)).collect();
    for (id, bytes) in under(txn, GRAVE)? {
        let target = TargetId(id_in(&id, "key of a retired target")?);
        let record: GraveRecord = decode(format_args!("retired target {target}"), &bytes)?;
        tables.graves.insert(target, NodeId(record.node));
    }
    for (id, bytes) in under(txn, CHAIN)? {
        let chain = ChainId(id_in(&id, "chain key")?);
        let record: ChainRecord = decode(chain, &bytes)?;
        let entry = record.entry(chain).map_err(|e| corrupt(format!("{chain}: {e}")))?;
        for (target, node) in record.preferred.iter().zip(&record.nodes) {
            if tables.owners.insert(TargetId(*target), (NodeId(*node), chain)).is_some() {
                return Err(corrupt(format!("{} is in two chains", TargetId(*target))));
            }
        }
        tables.chains.insert(chain, entry);
    }
    for (id, bytes) in under(txn, NODE)? {
        let node = NodeId(id_in(&id, "node key")?);
        let record: NodeRecord = decode(node, &bytes)?;
        tables.nodes.insert(node, record.entry().map_err(|e| corrupt(format!("{node}: {e}")))?);
    }
    for (id, bytes) in under(txn, SESSION)? {
        let client = ClientId(id_in(&id, "session key")?);
        tables.sessions.insert(client, decode::<SessionRecord>(client, &bytes)?.entry());
    }
    for (id, bytes) in under(txn, ENDED)? {
        let client = ClientId(id_in(&id, "key of an ended session")?);
        let record: EndedRecord = decode(format_args!("ended session of {client}"), &bytes)?;
        tables.ended.later.insert(client, SessionEpoch(record.epoch));
    }
    Ok(tables)
}

fn under(txn: &mut Txn, prefix: &[u8]) -> Result<firefly_store::Pairs, MgmtdError> {
    let pairs = txn.range(prefix, &key(prefix, &[0xff; 9]), usize::MAX)?;
    Ok(pairs.into_iter().map(|(k, v)| (k[prefix.len()..].to_vec(), v)).collect())
}

fn decode<M: Message + Default>(name: impl Display, bytes: &[u8]) -> Result<M, MgmtdError> {
    M::decode(bytes).map_err(|error| MgmtdError::Corrupt(format!("{name}: {error}")))
}

/// The big-endian ID that follows the prefix of a key.
fn id_in<T: TryFrom<u64>>(mut suffix: &[u8], name: &str) -> Result<T, MgmtdError> {
    let number = matches!(suffix.len(), 4 | 8).then(|| suffix.get_uint(suffix.len()));
    number.and_then(|n| n.try_into().ok()).ok_or_else(|| MgmtdError::Corrupt(format!("invalid {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Tasks;
    use proptest::prelude::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn sample_chain() -> ChainEntry {
        let member = |t, state| Member { target: TargetId(t), state };
        let members = vec![member(2, PublicState::Serving), member(1, PublicState::Syncing)];
        let chain = Chain { id: ChainId(7), version: ChainVersion(300), members };
        let preferred = vec![TargetId(1), TargetId(2)];
        ChainEntry { chain, ..ChainEntry::new(ChainId(7), preferred, None) }
    }

    fn moved_chain() -> ChainEntry {
        let moving =
            Some(Move { to: TargetId(1), from: TargetId(2), cause: Cause::Rebalance, retiring: true });
        ChainEntry { moving, ..sample_chain() }
    }

    #[test]
    fn golden_bytes() {
        let chain = ChainRecord::new(&sample_chain(), |t| NodeId(t.0 + 2));
        assert_eq!(
            hex(&chain.encode_to_vec()),
            "08ac0212020201".to_owned() + "1a020102" + "22020102" + "2a020304"
        );
        let node = NodeRecord {
            role: 1,
            address: "1.2.3.4:5".into(),
            alive: true,
            incarnation: 0x0102,
            retired: vec![3],
            draining: false,
            ..NodeRecord::default()
        };
        let wanted = "0801".to_owned()
            + "1209312e322e332e343a35"
            + "1801"
            + "210201000000000000"
            + "2a080300000000000000";
        assert_eq!(hex(&node.encode_to_vec()), wanted);
        let drained = NodeRecord { draining: true, ..node };
        assert_eq!(hex(&drained.encode_to_vec()), wanted + "3001");
        let moved = ChainRecord::new(&moved_chain(), |t| NodeId(t.0 + 2));
        let end = "300138024003".to_owned() + "4801";
        assert!(hex(&moved.encode_to_vec()).ends_with(&end), "{}", hex(&moved.encode_to_vec()));
        let coding = Coding { group: 2, scheme: Scheme::new(6, 2).unwrap(), refilling: true };
        let coded =
            ChainRecord::new(&ChainEntry { coding: Some(coding), ..sample_chain() }, |t| NodeId(t.0 + 2));
        assert_eq!(
            hex(&coded.encode_to_vec()),
            hex(&chain.encode_to_vec()) + "5802" + "6006" + "6802" + "7001"
        );
        let counters = CountersRecord { routing_version: 9, next_client: 8, next_epoch: 7, next_target: 6 };
        assert_eq!(hex(&counters.encode_to_vec()), "0809100818072006");
        assert_eq!(hex(&GraveRecord { node: 4 }.encode_to_vec()), "0804");
        assert_eq!(hex(&EndedRecord { epoch: 4 }.encode_to_vec()), "0804");
        let tasks = Tasks {
            rebalancing: true,
            rebalance_moves: 2,
            scrub_pass: 3,
            scrubbing: true,
            scrub_rate: 4,
            ..Tasks::default()
        };
        assert_eq!(hex(&tasks.encode_to_vec()), "08011002180320012804");
        assert_eq!(
            hex(&Tasks { is_founding: true, raised_from: 2, ..Tasks::default() }.encode_to_vec()),
            "30013802"
        );
        assert_eq!(hex(&Tasks { raises_replication: true, ..Tasks::default() }.encode_to_vec()), "a00101");
        assert_eq!(hex(&NodeRecord { is_joining: true, ..NodeRecord::default() }.encode_to_vec()), "a00101");
        let session = SessionRecord { epoch: 5, description: "me".into(), job: 6, attempt: 7 };
        assert_eq!(hex(&session.encode_to_vec()), "080512026d6518062007");
        let cluster = ClusterRecord {
            format: 1,
            cluster: "ab".into(),
            placement_version: 1,
            replication: 2,
            chains_per_node: 2,
            storage_nodes: vec![3, 4],
            configured_replication: 0,
        };
        assert_eq!(hex(&cluster.encode_to_vec()), "0801120261621801200228023202".to_owned() + "0304");
    }

    #[test]
    fn golden_bytes_of_disks_and_progress() {
        let progress = Progress {
            start: Incarnation(3),
            position: 4,
            rejected: Incarnation(5),
            complete_until: ChainVersion(6),
        };
        let progress = [(TargetId(2), progress)].into();
        let replicas = Replicas { progress, standbys: vec![TargetId(1)], accepts_empty: true };
        let entry = ChainEntry { replicas, ..sample_chain() };
        let record = ChainRecord::new(&entry, |_| NodeId(1));
        let end = "7a18 0802 110300000000000000 1804 210500000000000000 2806 82010101 880101";
        assert!(hex(&record.encode_to_vec()).ends_with(&end.replace(' ', "")));
        assert_eq!(record.entry(ChainId(7)), Ok(entry));

        let disk = Some(DiskEntry { id: 9, mount_point: "/d".into(), machine: MachineIdentity::default() });
        let mut node = NodeEntry { disk, ..NodeEntry::new(Role::Storage) };
        assert_eq!(
            hex(&NodeRecord::new(&node).encode_to_vec()),
            "0801 390900000000000000 42022f64".replace(' ', "")
        );
        assert_eq!(NodeRecord::new(&node).entry().as_ref(), Ok(&node));
        node.disk.as_mut().unwrap().machine = MachineIdentity::parse("system=1");
        assert!(hex(&NodeRecord::new(&node).encode_to_vec()).ends_with("720873797374656d3d31"));
        assert_eq!(NodeRecord::new(&node).entry(), Ok(node));
    }

    #[tokio::test]
    async fn no_number_that_may_have_been_given_is_given_again() {
        let kv = firefly_store::MemKv::new();
        let known = CountersRecord { routing_version: 1, next_client: 2, next_epoch: 3, next_target: 4 };
        let mut txn = kv.begin();
        txn.put(COUNTERS, &known.encode_to_vec());
        txn.commit().await.unwrap();
        skip_at(&kv, Duration::ZERO).await.unwrap();
        let next =
            CountersRecord { routing_version: 1001, next_client: 1002, next_epoch: 1003, next_target: 1004 };
        assert_eq!(counters(&mut kv.begin()).unwrap(), Some(next));

        // Each restore from one backup continues at its own time.
        for (seconds, id, next_target) in [(1000, 1_000_000, 4000), (1060, 1_060_000, 4240)] {
            let mut txn = kv.begin();
            txn.put(COUNTERS, &known.encode_to_vec());
            txn.commit().await.unwrap();
            skip_at(&kv, Duration::from_secs(seconds)).await.unwrap();
            let next = CountersRecord { routing_version: id, next_client: id, next_epoch: id, next_target };
            assert_eq!(counters(&mut kv.begin()).unwrap(), Some(next));
        }
    }

    #[test]
    fn a_chain_in_doubt_has_nobody_who_serves_and_keeps_its_data() {
        let of = |version, members: &[(u32, PublicState)]| {
            let members = members.iter().map(|&(t, state)| Member { target: TargetId(t), state }).collect();
            let chain = Chain { id: ChainId(7), version: ChainVersion(version), members };
            let preferred = vec![TargetId(1), TargetId(2), TargetId(3)];
            let (is_doubtful, backup_next_target) = if version > 1000 { (true, 40) } else { (false, 0) };
            ChainEntry {
                chain,
                is_doubtful,
                backup_next_target,
                ..ChainEntry::new(ChainId(7), preferred, None)
            }
        };
        use PublicState::{LastSrv, Offline, Serving, Syncing};
        for (before, after) in [
            (
                of(9, &[(2, Serving), (1, Serving), (3, Syncing)]),
                of(1009, &[(2, LastSrv), (1, LastSrv), (3, Offline)]),
            ),
            (
                of(1, &[(1, LastSrv), (2, LastSrv), (3, LastSrv)]),
                of(1, &[(1, LastSrv), (2, LastSrv), (3, LastSrv)]),
            ),
        ] {
            let mut record = ChainRecord::new(&before, |_| NodeId(1));
            record.doubt(40);
            let first_restore = after.backup_next_target;
            assert_eq!(record.entry(ChainId(7)), Ok(after));
            record.doubt(2000);
            assert_eq!(record.backup_next_target, first_restore);
        }
    }

    #[test]
    fn records_round_trip() {
        let entry = sample_chain();
        assert_eq!(ChainRecord::new(&entry, |_| NodeId(1)).entry(ChainId(7)), Ok(entry));
        let moved = moved_chain();
        let record = ChainRecord::new(&moved, |_| NodeId(1));
        assert_eq!(record.entry(ChainId(7)), Ok(moved));
        let coding = Some(Coding { group: 2, scheme: Scheme::new(6, 2).unwrap(), refilling: true });
        let coded = ChainEntry { coding, ..sample_chain() };
        let stored = ChainRecord::new(&coded, |_| NodeId(1));
        assert_eq!(stored.entry(ChainId(7)), Ok(coded));
        assert!(ChainRecord { data_chunks: 40, ..stored }.entry(ChainId(7)).is_err());
        assert!(ChainRecord { move_cause: 9, ..record.clone() }.entry(ChainId(7)).is_err());
        assert!(ChainRecord { move_from: 9, ..record }.entry(ChainId(7)).is_err());
        let session = Session {
            epoch: SessionEpoch(1),
            description: "d".into(),
            job: Some((JobId(2), AttemptEpoch(3))),
        };
        assert_eq!(SessionRecord::new(&session).entry(), session);
    }

    proptest! {
        /// Any bytes that decode give a chain that keeps the rules, or an error.
        #[test]
        fn damaged_chains_are_refused(at in 0usize..20, to in any::<u8>()) {
            let mut bytes = ChainRecord::new(&sample_chain(), |t| NodeId(t.0)).encode_to_vec();
            let at = at % bytes.len();
            bytes[at] = to;
            if let Ok(record) = ChainRecord::decode(bytes.as_slice())
                && let Ok(entry) = record.entry(ChainId(7))
            {
                prop_assert_eq!(entry.chain.check(), Ok(()));
                prop_assert_eq!(entry.preferred.len(), entry.chain.members.len());
            }
        }
    }
}
