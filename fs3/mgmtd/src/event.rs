//! What happens to a manager and what it decides: the vocabulary of [`crate::ManagerState`].

use crate::keys::{KeyEntry, KeyRequest};
use crate::probe_log::ClientOrigin;
use firefly_types::key::KeyGrant;
use firefly_types::machine::MachineIdentity;
use firefly_types::{
    AttemptEpoch, ChainId, ChainVersion, ClientId, Incarnation, JobId, Nanos, NodeId, RoutingVersion,
    SessionEpoch, TargetId, WireError,
};
use fs3_core::chain::LocalState;
use fs3_core::coding::Scheme;
use fs3_core::target::{Resync, Watermarks};
use std::collections::BTreeMap;
use std::time::Duration;

// These are plain data, so a second type would only repeat their messages.
pub use firefly_proto::mgmtd::{DiskSpace, Location, ProbeReport, ScrubProgress};

/// What a node does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Holds targets.
    Storage,
    /// Serves the namespace.
    Meta,
}

/// One target as its node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TargetStatus {
    /// Its own view.
    pub local: LocalState,
    /// Chain version for which its filling has finished; zero if none.
    pub synced_at: ChainVersion,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Bytes in all.
    pub capacity_bytes: u64,
    /// Why it is offline.
    pub reason: String,
    /// On memory that a power cut empties.
    pub is_volatile: bool,
    /// How far its scrub is.
    pub scrub: ScrubProgress,
    /// How it was filled last, or how far that is.
    pub resync: Resync,
    /// Its disk had no room for a write a short while ago.
    pub is_full: bool,
    /// The next target of its chain, if updates do not get through to that.
    pub stalled_by: Option<TargetId>,
    /// Which file system it lies on, zero if unknown, and bytes that all its targets together may take there.
    pub disk: (u64, u64),
    /// How new its contents are.
    pub age: TargetAge,
    /// It is the head, and has recently refused a write because its chain has too few replicas.
    pub has_blocked_writes: bool,
    /// Updates that it has forwarded since it was opened, and their time on the network.
    pub forwards: (u64, Duration),
}

/// The condition of a disk, as its server sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskHealth {
    /// The data directory.
    pub path: String,
    pub space: Option<DiskSpace>,
    /// The error with which the disk has failed; empty if it works.
    pub failure: String,
    /// The time with requests in flight since the disk was opened.
    pub busy: Duration,
    /// The bytes moved in that time, plus a fixed amount for each request.
    pub work_bytes: u64,
}

/// Evidence of how new a target's contents are.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TargetAge {
    /// Its log position; zero if it is not open.
    pub position: u64,
    /// It should hold its chain's data, and its directory is empty.
    pub is_missing: bool,
    /// Reported while its chain may be down.
    pub watermarks: Option<Watermarks>,
}

/// A storage server's data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskReport {
    /// The random number in its label; not zero.
    pub id: u64,
    /// Mount point of the file system that holds it.
    pub mount_point: String,
    /// It held targets when the server started.
    pub has_targets: bool,
    /// Recent starts that have opened targets in it, oldest first; none is zero.
    pub starts: Vec<Incarnation>,
    /// The machine that it is in.
    pub machine: MachineIdentity,
}

/// A target directory that the routing table does not list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnknownTarget {
    pub target: TargetId,
    /// The chain in which it has served, if it has a label.
    pub chain: Option<ChainId>,
    /// That chain's erasure-coding group and scheme.
    pub coding: Option<(u32, Scheme)>,
}

/// A node says that it lives. Validated: ids and incarnation are not zero, the address parses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    pub node: NodeId,
    /// What it does.
    pub role: Role,
    /// Which start of its process.
    pub incarnation: Incarnation,
    /// Where its net service answers.
    pub address: String,
    /// Its targets, all that it knows of; one that it has never reported counts as offline.
    pub targets: BTreeMap<TargetId, TargetStatus>,
    /// The routing version that it acts on.
    pub routing_version: RoutingVersion,
    /// Targets of coded data that have everything again, says a meta server.
    pub refilled: Vec<TargetId>,
    /// A storage server's data directory; `None` if its disk was too full for a label.
    pub disk: Option<DiskReport>,
    /// Targets in that directory which the routing table does not list.
    pub unknown: Vec<UnknownTarget>,
    /// Where a storage server's disk is.
    pub location: Option<Location>,
    /// The condition of that disk.
    pub health: DiskHealth,
    /// Its server's probes of other servers.
    pub probes: Vec<ProbeReport>,
}

/// What happens to a manager.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "most events are heartbeats")]
pub enum Event {
    /// Time passes. Comes at least every [`crate::Timing::tick`].
    Tick,
    /// A node says that it lives.
    Heartbeat(Heartbeat),
    /// It is certain that a node's process has ended.
    Ended {
        /// Whose.
        node: NodeId,
        /// Which start of it.
        incarnation: Incarnation,
    },
    /// An operator's order.
    Order(Order),
    /// A client wants a session.
    OpenSession {
        /// Which client; `None` asks for a new id.
        client: Option<ClientId>,
        /// For people.
        description: String,
        /// The job whose process the client is, and which attempt.
        job: Option<(JobId, AttemptEpoch)>,
    },
    /// A client with an access key wants a session.
    OpenKeySession {
        /// Which client; `None` asks for a new id.
        client: Option<ClientId>,
        description: String,
        key: KeyGrant,
    },
    /// An administrator manages access keys.
    Keys(KeyRequest),
    /// A client prolongs its session.
    RenewSession {
        /// Which client.
        client: ClientId,
        /// Which session of it.
        epoch: SessionEpoch,
    },
    /// A client reports its probes of storage servers.
    ClientProbes {
        /// Which client.
        client: ClientId,
        origin: ClientOrigin,
        probes: Vec<ProbeReport>,
    },
    /// The metadata server is about to let others write the files of an unresponsive client.
    RevokeSession {
        /// Which client.
        client: ClientId,
    },
    /// A client ends its session.
    CloseSession {
        /// Which client.
        client: ClientId,
        /// Which session of it.
        epoch: SessionEpoch,
    },
}

/// What an operator may want. The order is durable when it is answered; workers carry it out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// A storage node joins.
    AddNode(NodeId),
    /// A storage node that holds nothing leaves.
    RemoveNode(NodeId),
    /// A node's targets are moved elsewhere, and it gets no new ones.
    DrainNode(NodeId),
    /// The node is used again.
    UndrainNode(NodeId),
    /// A target is moved to another node.
    DrainTarget(TargetId),
    /// A target is replaced by a new one on the same node.
    ReplaceTarget(TargetId),
    /// Targets are spread evenly over the nodes, or no longer.
    Rebalance {
        /// Begin, or stop.
        start: bool,
    },
    /// Everything stored is checked, or no longer.
    Scrub {
        /// Begin a pass, or stop.
        start: bool,
        /// Bytes per second and node; zero is the default.
        rate_bytes: u64,
    },
    /// There are to be chains for data that are coded so.
    LayGroups(Scheme),
    /// Changes nothing, because [`crate::migrate`] has raised the format already.
    FinishUpgrade,
    /// The data directory that was refused becomes the server's disk.
    AcceptDisk(NodeId),
    /// The target's chain, which is down, restarts from it.
    Promote(TargetId),
    /// An unknown target becomes a member of its chain.
    Adopt(TargetId),
    /// Every replicated chain gets this many replicas.
    SetReplication(u32),
    /// A disk that was taken out as slow returns to service.
    ResumeDisk(NodeId),
}

/// The answer to whoever caused the event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// Nothing to say.
    Done,
    /// To a heartbeat.
    Lease {
        /// Newest routing version, this event's changes included.
        routing_version: RoutingVersion,
        /// Right to serve from the sending of the heartbeat; zero gives none.
        lease: Duration,
        /// Full targets of the node, and whether each gives way to copies that have room.
        full: Vec<(TargetId, bool)>,
        /// Those that stand aside, since updates do not get through between them and a neighbour.
        aside: Vec<TargetId>,
    },
    /// To an order: what is going to happen.
    Accepted(String),
    /// The keys that were created, revoked or listed.
    Keys(Vec<KeyEntry>),
    /// A session was opened or prolonged.
    Session {
        /// Whose.
        client: ClientId,
        epoch: SessionEpoch,
        /// To be answered once this is in force, see [`crate::ManagerState::is_in_force`].
        fence: Option<Fence>,
    },
}

/// Sessions were taken from their clients: from some moment on, no server carries out their requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fence {
    /// The routing table that says so.
    pub version: RoutingVersion,
    /// By then the leases of those who have not read it are over.
    pub until: Nanos,
}

/// A record of the state that changed and must be durable before anybody learns of the decision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Write {
    /// The versions and counters.
    Counters,
    /// One chain.
    Chain(ChainId),
    /// One chain, of which only log positions have changed. No answer has to wait for it.
    Progress(ChainId),
    /// One node.
    Node(NodeId),
    /// One session, or its absence.
    Session(ClientId),
    /// The last session that a client has lost, until that is of no interest.
    Ended(ClientId),
    /// One target that was taken out for good, or that its node has removed.
    Grave(TargetId),
    /// One access key, or its absence.
    Key(u64),
    /// What was ordered and takes long.
    Tasks,
    /// The cluster's replication factor.
    Cluster,
}

/// What a manager decides on one event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decisions {
    /// Records to make durable, all together, before anything else. Sorted, each once.
    pub writes: Vec<Write>,
    /// A new routing table is to be published once the writes are durable.
    pub publishes: bool,
    /// The answer, once the writes are durable.
    pub reply: Result<Reply, WireError>,
    /// What a person should be able to read later.
    pub notes: Vec<String>,
}
