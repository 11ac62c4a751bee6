//! The manager's decisions as a value: events and the time go in, decisions come out. No clock, no
//! store, no socket; the driver ([`crate::serve`]) makes the writes durable and then publishes.

use crate::coding::Coding;
use crate::config::{MgmtdSettings, Timing};
use crate::disks::{DiskEntry, RefusedCopy, RefusedDisk};
use crate::event::{
    Decisions, DiskHealth, DiskReport, Event, Fence, Heartbeat, Location, Reply, Role, TargetStatus,
    UnknownTarget, Write,
};
use crate::faults::Fault;
use crate::full::note_full;
use crate::keys::KeyEntry;
use crate::moves::Move;
use crate::probe_log::{ProbeLog, Reachability};
use crate::progress::Replicas;
use crate::sessions::{Session, Sessions};
use crate::slowness::Slowness;
use crate::stalls::note_stalls;
use firefly_control::host_of;
use firefly_types::bugs::Injected;
use firefly_types::{
    ChainId, ClientId, ErrorKind, Incarnation, Nanos, NodeId, RoutingVersion, SessionEpoch, TargetId,
    WireError,
};
use fs3_core::chain::{Chain, PublicState, Report, next_chain};
use fs3_core::target::EndedSessions;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Meta servers at most.
const MAX_META_NODES: usize = 256;
/// Pauses of the manager that excuse one silence.
const MAX_PAUSES: u32 = 3;
/// Starts of one node's process that are remembered as over.
const MAX_RETIRED: usize = 16;
/// A sweep looks at all nodes and sessions. Heartbeats and renewals cause at most one per interval, which grows by the
/// duration for every so many nodes. Otherwise the work of a large cluster would grow with the square of its size.
const SWEEP_INTERVAL: (Duration, usize) = (Duration::from_micros(500), 64);

/// A chain and the order that the placement prefers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChainEntry {
    /// As published.
    pub chain: Chain,
    /// The order that the chain is turned back to when all of its members serve. While a target
    /// takes another's place, the new one stands in it and the old one behind.
    pub preferred: Vec<TargetId>,
    /// A target on its way in, and the one that goes for it.
    pub moving: Option<Move>,
    /// The manager has lost its newest changes, and one of the members that served last may have missed writes since.
    pub is_doubtful: bool,
    /// While `is_doubtful`: the first target id that the restored backup had not assigned. Zero if that is not known.
    pub backup_next_target: u32,
    /// The chain is for erasure-coded data.
    pub coding: Option<Coding>,
    /// What is known about the contents of its targets.
    pub replicas: Replicas,
}

/// What is durable of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeEntry {
    /// What it does.
    pub role: Role,
    /// Where it answers; empty before its first heartbeat.
    pub address: String,
    /// Whether it counts as living.
    pub alive: bool,
    /// The start of its process whose targets the chains are about; zero before its first
    /// heartbeat. A process serves only while it finds its own number here.
    pub incarnation: Incarnation,
    /// Starts that are over; a late message of theirs is refused. Newest last.
    pub retired: Vec<Incarnation>,
    /// Its targets are moved elsewhere, and it gets no new ones.
    pub draining: bool,
    /// A storage server's accepted data directory.
    pub disk: Option<DiskEntry>,
    /// Where that disk is.
    pub location: Option<Location>,
    /// Why that disk is out of service.
    pub fault: Option<Fault>,
    /// That disk still waits for the rebalance that gives it its share.
    pub is_joining: bool,
}

/// What operators have ordered and takes long.
///
/// It is stored as it is, so its tags must never change.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Tasks {
    /// Targets are being spread evenly over the nodes.
    #[prost(bool, tag = "1")]
    pub rebalancing: bool,
    /// Moves that the rebalancing has begun since it was ordered.
    #[prost(uint64, tag = "2")]
    pub rebalance_moves: u64,
    /// The newest scrub; zero if there was none.
    #[prost(uint64, tag = "3")]
    pub scrub_pass: u64,
    /// It goes on.
    #[prost(bool, tag = "4")]
    pub scrubbing: bool,
    /// Bytes per second and node.
    #[prost(uint64, tag = "5")]
    pub scrub_rate: u64,
    /// The first chains have not been fitted to the hosts and disk sizes yet.
    #[prost(bool, tag = "6")]
    pub is_founding: bool,
    /// The replication factor that all chains have while a higher one is being reached; otherwise zero.
    #[prost(uint32, tag = "7")]
    pub raised_from: u32,
    /// The cluster started empty, and nobody has chosen a replication factor. It rises to 2 with the second disk, and to 3
    /// with the third host.
    #[prost(bool, tag = "20")]
    pub raises_replication: bool,
}

/// What is not durable of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contact {
    /// The newest start of its process; differs from the published one until the chains have
    /// taken it in.
    pub(crate) incarnation: Incarnation,
    pub(crate) heard: Nanos,
    /// False while `heard` is only the manager's start.
    pub(crate) has_heartbeat: bool,
    /// Grace given since then for the manager's own pauses, and how many those were.
    grace: Duration,
    pauses: u32,
    pub(crate) targets: BTreeMap<TargetId, TargetStatus>,
    /// It gets no lease before it acts on this routing version: there, one of its targets stopped
    /// serving, or a client lost its session.
    fence: RoutingVersion,
    /// The routing version that it acts on.
    acts_on: RoutingVersion,
    /// Its data directory, and the targets there that the routing table does not list.
    pub(crate) disk: Option<DiskReport>,
    pub(crate) unknown: Vec<UnknownTarget>,
    pub(crate) health: DiskHealth,
    /// When it last got a lease, or may have got one from an earlier manager.
    pub(crate) granted: Nanos,
    pub(crate) probes: ProbeLog,
}

impl Contact {
    fn new(incarnation: Incarnation, fence: RoutingVersion, now: Nanos) -> Self {
        Self { incarnation, heard: now, fence, granted: now, ..Self::default() }
    }

    /// Whether the published state of the node is more than an earlier manager's knowledge.
    pub(crate) fn confirms(&self, node: &NodeEntry) -> bool {
        !node.alive || (self.has_heartbeat && self.incarnation == node.incarnation)
    }
}

/// Everything that is durable.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tables {
    /// Of the published routing table.
    pub routing_version: RoutingVersion,
    /// The next new client's id.
    pub next_client: u64,
    /// The next session's epoch.
    pub next_epoch: u64,
    /// The next new target's id; ids are never used again.
    pub next_target: u32,
    /// Replicas of each chunk.
    pub replication: u32,
    /// All chains.
    pub chains: BTreeMap<ChainId, ChainEntry>,
    /// Where each target is.
    pub owners: BTreeMap<TargetId, (NodeId, ChainId)>,
    /// All nodes.
    pub nodes: BTreeMap<NodeId, NodeEntry>,
    /// Open sessions.
    pub sessions: BTreeMap<ClientId, Session>,
    /// Those whose requests are refused.
    pub ended: EndedSessions,
    /// Targets that were taken out of their chains for good, until their nodes have removed them.
    pub graves: BTreeMap<TargetId, NodeId>,
    /// Valid access keys, by id.
    pub keys: BTreeMap<u64, KeyEntry>,
    /// What operators have ordered.
    pub tasks: Tasks,
}

/// Planted bugs, so that the simulator can prove that its checkers see them. Never set in a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plant {
    /// A silent server is replaced before the lease that it was given has run out.
    ReplaceEarly,
    /// A restarted manager judges at once, before the leases that its predecessor gave have run out.
    JudgeAtOnce,
    /// A serving target whose place is taken leaves its chain without having been asked to stop.
    TakeOutUnasked,
    /// A full copy stays in its chain, whatever room the others have.
    KeepFull,
    /// Somebody takes the place of a client that has lost its session before all servers know.
    TrustFence,
    /// A disk is trusted although it does not list the start under which its progress was recorded.
    IgnoreLineage,
    /// A target is trusted although its log is behind the recorded position.
    IgnorePosition,
    /// Replicas that restart a chain together are not compared.
    IgnorePeers,
    /// A target stays a standby although its chain acknowledges writes without it.
    KeepStandbys,
    /// No standby takes over from a lost replica.
    NeverTakeOver,
    /// The targets of an evicted disk leave their chains while its lease still runs.
    EvictLeased,
    /// Placement treats every disk as a host of its own.
    ShareHosts,
    /// A new manager does not know which disks still wait for their rebalance.
    ForgetJoiningDisks,
    /// No server is taken out as unreachable.
    IgnoreProbes,
    /// Every server that does not answer a probe is blamed, and never the sender.
    BlameAccused,
    /// The report of one client takes a server out.
    TrustOneClient,
    /// An unreachable server returns although its probes still fail.
    ReturnUnprobed,
}

/// The manager as a value.
#[derive(Debug)]
pub struct ManagerState {
    pub(crate) plant: Injected<Plant>,
    pub(crate) timing: Timing,
    pub(crate) settings: MgmtdSettings,
    pub(crate) routing_version: RoutingVersion,
    pub(crate) chains: BTreeMap<ChainId, ChainEntry>,
    pub(crate) owners: BTreeMap<TargetId, (NodeId, ChainId)>,
    pub(crate) nodes: BTreeMap<NodeId, NodeEntry>,
    pub(crate) contacts: BTreeMap<NodeId, Contact>,
    pub(crate) sessions: Sessions,
    /// The last time that clients lost their sessions.
    fence: Fence,
    pub(crate) next_target: u32,
    pub(crate) replication: u32,
    /// With the routing version that says so: a node that acts on it has removed the target.
    pub(crate) graves: BTreeMap<TargetId, (NodeId, RoutingVersion)>,
    pub(crate) keys: BTreeMap<u64, KeyEntry>,
    pub(crate) tasks: Tasks,
    /// Chains in which a target takes another's place.
    pub(crate) moving: BTreeSet<ChainId>,
    /// Since when targets are out, as far as this manager knows: after a restart they get their time
    /// again.
    pub(crate) out_since: BTreeMap<TargetId, Nanos>,
    /// Since when disks of targets are full.
    pub(crate) full_since: BTreeMap<TargetId, Nanos>,
    /// Targets that cannot get updates through to the next, and that.
    pub(crate) stalls: BTreeMap<TargetId, TargetId>,
    /// Since when chains wait for the rest of their last serving set.
    pub(crate) reunions: BTreeMap<ChainId, Nanos>,
    /// Targets that were asked to stop serving and are wanted back, and the table that says so: until
    /// their nodes act on it they report them as out.
    pub(crate) taken_back: BTreeMap<TargetId, RoutingVersion>,
    /// Nodes that failed to take a chain's target in, and when: another is tried first.
    pub(crate) failed_moves: BTreeMap<(ChainId, NodeId), Nanos>,
    /// Data directories that servers offer and the manager refuses.
    pub(crate) refused_disks: BTreeMap<NodeId, RefusedDisk>,
    /// Servers on other machines than their disks'.
    pub(crate) refused_copies: BTreeMap<NodeId, RefusedCopy>,
    /// Chains whose log positions have advanced since they were stored, and when they are stored next.
    pub(crate) unstored_progress: BTreeSet<ChainId>,
    pub(crate) stores_progress_at: Nanos,
    /// Chains that have changed in this decision, or whose standbys an earlier manager recorded under its own settings.
    pub(crate) unchecked_standbys: Vec<ChainId>,
    /// Since when chains are down, as far as this manager knows.
    pub(crate) down_since: BTreeMap<ChainId, Nanos>,
    /// Disks with faults that get no lease: see [`crate::faults`].
    pub(crate) evicted: BTreeSet<NodeId>,
    /// Disks that new files avoid.
    pub(crate) low_space: BTreeSet<NodeId>,
    /// The sum of the targets' `last_finding` in the published routing table.
    pub(crate) published_findings: u64,
    pub(crate) slowness: Slowness,
    pub(crate) reachability: Reachability,
    /// The joining disks that the running rebalance includes.
    pub(crate) included_disks: BTreeSet<NodeId>,
    /// One of them has just appeared. The other disks of its server are about to follow.
    pub(crate) has_arrival: bool,
    /// Moves that the rebalance still plans.
    pub(crate) planned_moves: usize,
    /// The first target that was created after the rebalance began, or after this manager started.
    pub(crate) first_moved_target: TargetId,
    sweeps_at: Nanos,
    /// When workers look next, and when the next chain may be turned.
    pub(crate) works_at: Nanos,
    pub(crate) rotates_at: Nanos,
    /// Nothing is promoted or demoted before.
    settles_at: Nanos,
    /// New chains wait for all of their servers until then.
    pub(crate) bootstraps_until: Nanos,
    /// The time of the step under way or of the last one.
    pub(crate) now: Nanos,
    /// Chains to look at: something about their targets has changed.
    pub(crate) dirty: BTreeSet<ChainId>,
}

impl ManagerState {
    /// Takes over `tables`. If any chain has ever served, an earlier manager may have given leases
    /// out, and the takeover wait applies.
    pub fn new(settings: MgmtdSettings, tables: Tables, now: Nanos) -> Self {
        let timing = settings.timing.clone();
        let is_fresh = tables.chains.values().all(|c| c.chain.is_new());
        let settles_at = if is_fresh { now } else { now.after(timing.settle()) };
        // Those that live have not been heard by this manager, but may hold a lease. The fence is
        // not durable, so everybody has to show that they have read the newest table.
        let contact = |node: &NodeEntry| Contact::new(node.incarnation, tables.routing_version, now);
        Self {
            fence: Fence { version: tables.routing_version, until: now.after(timing.dead_after()) },
            contacts: tables.nodes.iter().map(|(id, node)| (*id, contact(node))).collect(),
            sessions: Sessions::restore(
                crate::config::ms(timing.session_ms),
                tables.sessions,
                tables.ended,
                tables.next_client.max(1),
                tables.next_epoch.max(1),
                now,
            ),
            routing_version: RoutingVersion(tables.routing_version.0.max(1)),
            dirty: tables.chains.keys().copied().collect(),
            moving: tables.chains.iter().filter(|(_, e)| e.moving.is_some()).map(|(id, _)| *id).collect(),
            out_since: tables
                .chains
                .values()
                .flat_map(|e| e.chain.members.iter().filter(|m| e.is_out(m.state)))
                .map(|m| (m.target, now))
                .collect(),
            graves: tables.graves.into_iter().map(|(t, n)| (t, (n, tables.routing_version))).collect(),
            next_target: tables.next_target.max(tables.owners.keys().last().map_or(1, |t| t.0 + 1)),
            replication: tables.replication,
            keys: tables.keys,
            tasks: tables.tasks,
            full_since: BTreeMap::new(),
            stalls: BTreeMap::new(),
            reunions: BTreeMap::new(),
            taken_back: BTreeMap::new(),
            failed_moves: BTreeMap::new(),
            refused_disks: BTreeMap::new(),
            refused_copies: BTreeMap::new(),
            unstored_progress: BTreeSet::new(),
            stores_progress_at: now,
            unchecked_standbys: tables
                .chains
                .iter()
                .filter(|(_, entry)| !entry.replicas.standbys.is_empty())
                .map(|(id, _)| *id)
                .collect(),
            down_since: BTreeMap::new(),
            evicted: BTreeSet::new(),
            low_space: BTreeSet::new(),
            published_findings: 0,
            slowness: Slowness::default(),
            reachability: Reachability::default(),
            included_disks: BTreeSet::new(),
            has_arrival: false,
            planned_moves: 0,
            first_moved_target: TargetId(tables.next_target),
            sweeps_at: now,
            works_at: now,
            rotates_at: now,
            chains: tables.chains,
            owners: tables.owners,
            nodes: tables.nodes,
            settles_at,
            bootstraps_until: now.after(crate::config::ms(timing.bootstrap_ms)),
            now,
            timing,
            settings,
            plant: Injected::NONE,
        }
    }

    /// Plants a bug.
    pub fn plant(&mut self, plant: Option<Plant>) {
        self.plant = plant.into();
        if self.plant.is(Plant::JudgeAtOnce) {
            self.settles_at = self.now;
        }
    }

    /// Of the published routing table.
    pub fn routing_version(&self) -> RoutingVersion {
        self.routing_version
    }

    /// Everything that is durable once the writes of all decisions so far are.
    pub fn tables(&self) -> Tables {
        Tables {
            routing_version: self.routing_version,
            next_client: self.sessions.next_client,
            next_epoch: self.sessions.next_epoch,
            next_target: self.next_target,
            replication: self.replication,
            chains: self.chains.clone(),
            owners: self.owners.clone(),
            nodes: self.nodes.clone(),
            sessions: self.sessions.durable(),
            ended: self.sessions.ended().clone(),
            graves: self.graves.iter().map(|(t, (n, _))| (*t, *n)).collect(),
            keys: self.keys.clone(),
            tasks: self.tasks,
        }
    }

    /// A chain as published.
    pub fn chain(&self, id: ChainId) -> Option<&Chain> {
        self.chains.get(&id).map(|entry| &entry.chain)
    }

    /// What is durable of a session.
    pub fn session(&self, client: ClientId) -> Option<&Session> {
        self.sessions.get(client)
    }

    /// Takes in one event. `now` never runs backwards.
    pub fn step(&mut self, event: Event, now: Nanos) -> Decisions {
        let mut work = Work::default();
        self.forgive_own_pause(now);
        self.now = now;
        self.drop_overtaken_standbys(&mut work);
        let is_tick = event == Event::Tick;
        let is_frequent =
            matches!(event, Event::Heartbeat(_) | Event::RenewSession { .. } | Event::ClientProbes { .. });
        let reply = match event {
            Event::Tick => Ok(Reply::Done),
            Event::Order(order) => self.order(order, &mut work).map(Reply::Accepted),
            Event::Ended { node, incarnation } => {
                self.ended(node, incarnation, &mut work);
                Ok(Reply::Done)
            }
            Event::Heartbeat(heartbeat) => self.heartbeat(heartbeat, now, &mut work),
            Event::OpenSession { client, description, job } => {
                let is_of_job = job.is_some();
                self.sessions.open(client, description, job, None, now).map(|(client, epoch, ended)| {
                    work.writes.insert(Write::Counters);
                    work.writes.insert(Write::Session(client));
                    for old in ended {
                        work.note(format!("session of {old} ended: a newer attempt of its job has started"));
                        work.takes_session(old);
                    }
                    // Also for those that ran out a moment ago.
                    Reply::Session { client, epoch, fence: is_of_job.then_some(self.fence) }
                })
            }
            // The key may have been revoked since the server checked it.
            Event::OpenKeySession { key, .. } if !self.keys.contains_key(&key.id) => {
                Err(WireError::new(ErrorKind::PermissionDenied, format!("key {} was revoked", key.id)))
            }
            Event::OpenKeySession { client, description, key } => {
                self.sessions.open(client, description, None, Some(&key), now).map(|(client, epoch, _)| {
                    work.writes.extend([Write::Counters, Write::Session(client)]);
                    Reply::Session { client, epoch, fence: None }
                })
            }
            Event::Keys(request) => self.key_request(request, &mut work),
            Event::RenewSession { client, epoch } => self
                .sessions
                .renew(client, epoch, now)
                .map(|()| Reply::Session { client, epoch, fence: None }),
            Event::ClientProbes { client, origin, probes } => {
                self.record_client_probes(client, origin, probes);
                Ok(Reply::Done)
            }
            Event::RevokeSession { client } => {
                if self.sessions.end(client).is_some() {
                    work.note(format!(
                        "session of {client} revoked: it does not respond, and has files open for writing"
                    ));
                    work.takes_session(client);
                }
                Ok(Reply::Session { client, epoch: SessionEpoch(0), fence: Some(self.fence) })
            }
            Event::CloseSession { client, epoch } => {
                if self.sessions.close(client, epoch) {
                    work.writes.insert(Write::Session(client));
                }
                Ok(Reply::Done)
            }
        };
        if !is_frequent || now >= self.sweeps_at {
            self.sweep(is_tick, &mut work);
        }
        self.drop_overtaken_standbys(&mut work);
        self.conclude(reply, work)
    }

    /// Acts on what is known now.
    fn sweep(&mut self, is_tick: bool, work: &mut Work) {
        let (now, (interval, nodes)) = (self.now, SWEEP_INTERVAL);
        self.sweeps_at = now.after(interval * (self.nodes.len() / nodes) as u32);
        self.take_in_restarts(work);
        if now < self.settles_at {
            return;
        }
        self.bury_the_silent(now, work);
        self.advance_chains(work);
        self.go_on_moving(work);
        self.found(work);
        if is_tick {
            self.run_workers(work);
        }
        for (client, session) in self.sessions.expire(now) {
            work.note(format!("session of {client} ({}) expired", session.description));
            work.takes_session(client);
        }
    }

    /// If the manager itself did not run for a while, the silence of others proves nothing: what
    /// they sent may still stand in its sockets. Each gets that time back, but for a few pauses only,
    /// so that a manager on an overloaded machine still finds the dead.
    fn forgive_own_pause(&mut self, now: Nanos) {
        let pause = now.since(self.now);
        if pause <= crate::config::ms(self.timing.heartbeat_ms) {
            return;
        }
        for contact in self.contacts.values_mut() {
            if contact.pauses < MAX_PAUSES {
                contact.grace += pause;
                contact.pauses += 1;
            }
        }
        self.sessions.grant_grace(pause);
    }

    fn heartbeat(&mut self, mut beat: Heartbeat, now: Nanos, work: &mut Work) -> Result<Reply, WireError> {
        let refuse = |kind, message: String| Err(WireError::new(kind, message));
        let id = beat.node;
        if let Some(node) = self.nodes.get(&id) {
            if node.role != beat.role {
                return refuse(
                    ErrorKind::InvalidArgument,
                    format!(
                        "{id} is a {:?} node, but this process reports the role {:?}",
                        node.role, beat.role
                    ),
                );
            }
        } else if beat.role == Role::Storage {
            return refuse(
                ErrorKind::NotFound,
                format!("{id} is not a storage node of this cluster: add it with `ff fs node add {id}`"),
            );
        } else if self.nodes.values().filter(|n| n.role == Role::Meta).count() >= MAX_META_NODES {
            return refuse(
                ErrorKind::Unavailable,
                format!("the cluster is limited to {MAX_META_NODES} metadata servers"),
            );
        }
        self.refuse_copy(&beat, work)?;
        // What was taken out may still be spoken of by a node that has not read so.
        let graves = &self.graves;
        beat.targets.retain(|t, _| graves.get(t).is_none_or(|(node, _)| *node != id));
        let taken_back = &self.taken_back;
        beat.targets.retain(|t, _| taken_back.get(t).is_none_or(|since| beat.routing_version >= *since));
        let foreign = beat.targets.keys().find(|t| self.owners.get(t).is_none_or(|(owner, _)| *owner != id));
        if let Some(target) = foreign {
            return refuse(
                ErrorKind::InvalidArgument,
                format!("{target} is not on {id}: read the routing table first"),
            );
        }

        let node = self.nodes.entry(id).or_insert_with(|| NodeEntry::new(beat.role));
        let contact =
            self.contacts.entry(id).or_insert_with(|| Contact::new(node.incarnation, RoutingVersion(0), now));
        if node.retired.contains(&beat.incarnation) {
            return refuse(
                ErrorKind::Stale,
                format!("a newer process has started as {id}; this one is fenced and must exit"),
            );
        }
        if beat.incarnation != contact.incarnation {
            // At its old address a new process proves that the one before is over. Elsewhere it may be another
            // server that was given the same id by mistake: it must not push the living one out.
            let may_serve = now.since(contact.heard) <= self.timing.dead_after() + contact.grace;
            if node.alive
                && node.address != beat.address
                && contact.incarnation != Incarnation(0)
                && may_serve
            {
                return refuse(
                    ErrorKind::AlreadyExists,
                    format!(
                        "{id} is already running at {}: give the server at {} its own node_id, unless it has just moved",
                        node.address, beat.address
                    ),
                );
            }
        }
        self.admit_disk(&beat, work)?;
        let (Some(node), Some(contact)) = (self.nodes.get_mut(&id), self.contacts.get_mut(&id)) else {
            return refuse(ErrorKind::Internal, format!("the record of {id} is missing"));
        };
        if beat.incarnation != contact.incarnation {
            if contact.incarnation != Incarnation(0) {
                node.retire(contact.incarnation);
                work.writes.insert(Write::Node(id));
            }
            contact.incarnation = beat.incarnation;
            contact.targets.clear();
            contact.probes = ProbeLog::default();
        }
        // A node has removed its dead when it acts on the table that names them.
        let removed = |(_, (node, since)): &(&TargetId, &(NodeId, RoutingVersion))| {
            *node == id && beat.routing_version >= *since
        };
        let removed: Vec<TargetId> = self.graves.iter().filter(removed).map(|(t, _)| *t).collect();
        for target in removed {
            self.graves.remove(&target);
            work.writes.insert(Write::Grave(target));
            work.publishes = true;
        }
        let refilled = std::mem::take(&mut beat.refilled);
        (contact.heard, contact.has_heartbeat) = (now, true);
        contact.acts_on = beat.routing_version;
        // A heartbeat from before the label listed this start may arrive after a later one.
        let lists_start = |disk: &DiskReport| disk.starts.last() == Some(&beat.incarnation);
        if !contact.disk.as_ref().is_some_and(lists_start) {
            contact.disk = beat.disk;
        }
        contact.unknown = beat.unknown;
        contact.health = beat.health;
        contact.probes.record(beat.probes, now, self.timing.dead_after());
        (contact.grace, contact.pauses) = (Duration::ZERO, 0);
        let has_moved = node.address != beat.address || node.location != beat.location;
        if has_moved {
            (node.address, node.location) = (beat.address, beat.location);
            work.writes.insert(Write::Node(id));
            work.publishes = true;
        }
        let is_changed = |(target, status): &(&TargetId, &TargetStatus)| {
            contact
                .targets
                .get(*target)
                .is_none_or(|old| old.local != status.local || old.synced_at != status.synced_at)
                || status.age.watermarks.is_some()
        };
        let changed: Vec<TargetId> = beat.targets.iter().filter(is_changed).map(|(t, _)| *t).collect();
        self.dirty.extend(changed.iter().filter_map(|t| self.owners.get(t)).map(|(_, chain)| *chain));
        note_full(&mut self.full_since, &beat.targets, now);
        note_stalls(&mut self.stalls, &beat.targets);
        // A target that is missing is no news: a heartbeat from before the node had read the table
        // may arrive after one from later.
        let reported: Vec<TargetId> = beat.targets.keys().copied().collect();
        contact.targets.extend(beat.targets);
        if !node.alive && node.incarnation == contact.incarnation {
            node.alive = true;
            work.note(format!("{id} is back"));
            work.writes.insert(Write::Node(id));
            work.publishes = true;
            self.dirty.extend(chains_of(&self.owners, id));
        }
        if has_moved {
            self.recheck_standbys();
        }
        work.answers = Some(id);
        self.note_failure(id, work);
        self.refilled(&refilled, work);
        reported.into_iter().for_each(|target| self.record_progress(target, work));
        self.adopt_reported(id, work);
        Ok(Reply::Done)
    }

    /// Somebody has seen for certain that the process is over. Its last heartbeats may still stand in
    /// the sockets.
    fn ended(&mut self, id: NodeId, incarnation: Incarnation, work: &mut Work) {
        let (Some(node), Some(contact)) = (self.nodes.get_mut(&id), self.contacts.get(&id)) else { return };
        let is_current = node.incarnation == incarnation && contact.incarnation == incarnation;
        if self.now < self.settles_at || !node.alive || !is_current {
            return;
        }
        node.alive = false;
        node.retire(incarnation);
        work.note(format!("{id}: its process has exited"));
        work.writes.insert(Write::Node(id));
        work.publishes = true;
        self.dirty.extend(chains_of(&self.owners, id));
    }

    /// Processes that have started anew. Each of them proves that the process before is dead, so
    /// its targets leave their chains at once, and come in again as those of the new process. All
    /// that have started leave in one step: after an outage of everything, each member of the last
    /// serving set stays complete, whichever comes first.
    fn take_in_restarts(&mut self, work: &mut Work) {
        let is_settled = self.now >= self.settles_at;
        let has_started = |(id, contact): &(&NodeId, &Contact)| {
            // A meta server has no lease on data that a new manager would have to wait for, and clients wait to hear
            // which one leads.
            let may_change = |node: &&NodeEntry| is_settled || node.role == Role::Meta;
            self.nodes.get(id).filter(may_change).is_some_and(|node| node.incarnation != contact.incarnation)
        };
        let started: BTreeMap<NodeId, Incarnation> =
            self.contacts.iter().filter(has_started).map(|(id, c)| (*id, c.incarnation)).collect();
        let mut left = BTreeSet::new();
        for (id, incarnation) in &started {
            let Some(node) = self.nodes.get_mut(id) else { continue };
            let was_there = node.incarnation != Incarnation(0);
            node.incarnation = *incarnation;
            node.alive = true;
            work.note(format!(
                "{id} has {}",
                if was_there { "restarted" } else { "joined for the first time" }
            ));
            work.writes.insert(Write::Node(*id));
            work.publishes = true;
            self.dirty.extend(chains_of(&self.owners, *id));
            if was_there {
                left.extend(chains_of(&self.owners, *id));
            }
        }
        for id in left {
            let is_gone =
                |t: TargetId| self.owners.get(&t).is_some_and(|(owner, _)| started.contains_key(owner));
            let report = |t| if is_gone(t) { Report::SILENT } else { self.report(t) };
            let chain = &self.chains[&id].chain;
            // A chain that nobody serves has nobody to lose, and may wait for a reunion.
            if !chain.is_new()
                && chain.in_state(PublicState::Serving).next().is_some()
                && let Some(next) = next_chain(chain, report)
            {
                self.adopt(next, work);
            }
        }
    }

    fn bury_the_silent(&mut self, now: Nanos, work: &mut Work) {
        let dead_after = match self.plant.get() {
            Some(Plant::ReplaceEarly) => self.timing.lease() / 2,
            _ => self.timing.dead_after(),
        };
        for (id, node) in self.nodes.iter_mut().filter(|(_, n)| n.alive) {
            let Some(contact) = self.contacts.get(id) else { continue };
            let silence = now.since(contact.heard);
            if silence > dead_after + contact.grace {
                node.alive = false;
                work.note(format!(
                    "{id} is declared dead after {} ms without a heartbeat",
                    silence.as_millis()
                ));
                work.writes.insert(Write::Node(*id));
                work.publishes = true;
                self.dirty.extend(chains_of(&self.owners, *id));
            }
        }
    }

    fn conclude(&mut self, reply: Result<Reply, WireError>, mut work: Work) -> Decisions {
        if work.publishes {
            self.routing_version = RoutingVersion(self.routing_version.0 + 1);
            work.writes.insert(Write::Counters);
            work.writes.extend(self.sessions.publish().into_iter().map(Write::Ended));
        }
        if work.takes_sessions {
            self.fence =
                Fence { version: self.routing_version, until: self.now.after(self.timing.dead_after()) };
            let storage = self.nodes.iter().filter(|(_, node)| node.role == Role::Storage);
            work.fenced.extend(storage.map(|(id, _)| *id));
        }
        for node in work.fenced {
            if let Some(contact) = self.contacts.get_mut(&node) {
                contact.fence = self.routing_version;
            }
        }
        for target in work.buried {
            if let Some((_, since)) = self.graves.get_mut(&target) {
                *since = self.routing_version;
            }
        }
        let leased = work.answers.filter(|id| self.may_serve(*id));
        if let Some(contact) = leased.and_then(|id| self.contacts.get_mut(&id)) {
            contact.granted = self.now;
        }
        let reply = reply.map(|reply| match work.answers {
            None => match reply {
                Reply::Session { client, epoch, fence: Some(_) } => {
                    Reply::Session { client, epoch, fence: Some(self.fence) }
                }
                reply => reply,
            },
            Some(id) => Reply::Lease {
                routing_version: self.routing_version,
                lease: if leased.is_some() { self.timing.lease() } else { Duration::ZERO },
                full: self.judge_full(id),
                aside: self.judge_stalls(id),
            },
        });
        Decisions {
            writes: work.writes.into_iter().collect(),
            publishes: work.publishes,
            reply,
            notes: work.notes,
        }
    }

    /// A lease is for the process that the table names, and only once it acts on the table in
    /// which it last lost a target: else it could serve by the table before.
    fn may_serve(&self, id: NodeId) -> bool {
        match (self.nodes.get(&id), self.contacts.get(&id)) {
            (Some(node), Some(contact)) if !self.evicted.contains(&id) && !self.has_leaving_target(id) => {
                node.alive && node.incarnation == contact.incarnation && contact.acts_on >= contact.fence
            }
            _ => false,
        }
    }

    /// Whether no storage server carries out requests of the sessions that had ended by then.
    pub fn is_in_force(&self, fence: Fence, now: Nanos) -> bool {
        let knows = |(id, node): (&NodeId, &NodeEntry)| {
            // Whoever counts as dead has no lease.
            let is_bound = node.role == Role::Storage && node.alive;
            !is_bound || self.contacts.get(id).is_some_and(|contact| contact.acts_on >= fence.version)
        };
        now >= fence.until || self.nodes.iter().all(knows) || self.plant.is(Plant::TrustFence)
    }

    /// Silence and target reports, for the routing table.
    pub(crate) fn heard_of(&self, id: NodeId, now: Nanos) -> Option<Duration> {
        self.contacts.get(&id).map(|c| now.since(c.heard))
    }

    pub(crate) fn target_status(&self, target: TargetId) -> Option<&TargetStatus> {
        let (owner, _) = self.owners.get(&target)?;
        self.contacts.get(owner)?.targets.get(&target)
    }
}

impl ChainEntry {
    /// A chain that has never served, with its targets in the preferred order.
    pub(crate) fn new(id: ChainId, preferred: Vec<TargetId>, coding: Option<Coding>) -> Self {
        let chain = Chain::new(id, &preferred);
        let replicas = Replicas::default();
        Self { chain, preferred, moving: None, is_doubtful: false, backup_next_target: 0, coding, replicas }
    }

    /// Whether somebody else is to take the place of a member in this state, if that lasts. Of other chains than those for coded
    /// data the last one to serve has no successor.
    pub(crate) fn is_out(&self, state: PublicState) -> bool {
        state == PublicState::Offline || (state == PublicState::LastSrv && self.coding.is_some())
    }
}

impl NodeEntry {
    /// A node that has not been heard yet.
    pub fn new(role: Role) -> Self {
        Self {
            role,
            address: String::new(),
            alive: false,
            incarnation: Incarnation(0),
            retired: Vec::new(),
            draining: false,
            disk: None,
            location: None,
            fault: None,
            is_joining: false,
        }
    }

    /// Whether it may get new targets.
    pub(crate) fn is_usable(&self) -> bool {
        self.role == Role::Storage && self.alive && !self.draining && self.fault.is_none()
    }

    /// The names of its host, rack and zone. Racks in different zones may have the same name.
    pub(crate) fn domains(&self) -> [(&str, &str); 3] {
        match &self.location {
            Some(Location { host, rack, zone }) => [("", host), (zone, rack), ("", zone)],
            None => [("", host_of(&self.address)), ("", ""), ("", "")],
        }
    }

    fn retire(&mut self, incarnation: Incarnation) {
        if !self.retired.contains(&incarnation) {
            self.retired.push(incarnation);
            let excess = self.retired.len().saturating_sub(MAX_RETIRED);
            self.retired.drain(..excess);
        }
    }
}

/// What one step has brought about so far.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) writes: BTreeSet<Write>,
    pub(crate) publishes: bool,
    notes: Vec<String>,
    pub(crate) fenced: BTreeSet<NodeId>,
    pub(crate) later: BTreeSet<ChainId>,
    /// Clients have lost their sessions.
    takes_sessions: bool,
    /// Targets taken out for good.
    pub(crate) buried: BTreeSet<TargetId>,
    /// The node whose heartbeat is answered.
    answers: Option<NodeId>,
}

impl Work {
    pub(crate) fn takes_session(&mut self, client: ClientId) {
        self.writes.extend([Write::Session(client), Write::Ended(client)]);
        (self.publishes, self.takes_sessions) = (true, true);
    }

    pub(crate) fn note(&mut self, note: String) {
        self.notes.push(note);
    }
}

pub(crate) fn chains_of(
    owners: &BTreeMap<TargetId, (NodeId, ChainId)>,
    node: NodeId,
) -> impl Iterator<Item = ChainId> + '_ {
    owners.values().filter(move |(owner, _)| *owner == node).map(|(_, chain)| *chain)
}
