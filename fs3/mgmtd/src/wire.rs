//! Between the wire's messages and the state's own types: requests are validated here, the routing
//! table is built here.

use crate::event::{
    DiskHealth, DiskReport, Event, Heartbeat, Location, Order, Role, TargetAge, TargetStatus, UnknownTarget,
};
use crate::faults::FaultKind;
use crate::moves::Cause;
use crate::state::ManagerState;
use firefly_control::disks::MAX_DOMAIN_NAME;
use firefly_control::{is_any, parse_address};
use firefly_proto::mgmtd as pb;
use firefly_types::key::KeyGrant;
use firefly_types::machine::MachineIdentity;
use firefly_types::{
    AttemptEpoch, ChainId, ChainVersion, ClientId, ErrorKind, Incarnation, JobId, Nanos, NodeId,
    RoutingVersion, SessionEpoch, TargetId, WireError,
};
use fs3_core::chain::{LocalState, PublicState};
use fs3_core::coding::Scheme;
use fs3_core::target::{Resync, Watermark, Watermarks};
use std::collections::BTreeMap;
use std::time::Duration;

/// Workers and counters that a server may tell of.
const MAX_TOLD: usize = 100;
/// Targets in one heartbeat at most.
const MAX_TARGETS: usize = 4096;
/// Probe results in one report.
const MAX_PROBES: usize = 64;
/// Longest description of a client, bytes.
const MAX_DESCRIPTION: usize = 1024;
/// Starts that the label of a data directory may list.
const MAX_STARTS: usize = 256;
/// A target's reason is cut to this many bytes: all of them travel in every routing table.
const MAX_REASON: usize = 160;

fn invalid(message: String) -> WireError {
    WireError::new(ErrorKind::InvalidArgument, message)
}

pub(crate) fn heartbeat(request: pb::HeartbeatRequest) -> Result<Event, WireError> {
    let role = match request.role() {
        pb::NodeRole::Storage => Role::Storage,
        pb::NodeRole::Meta => Role::Meta,
        pb::NodeRole::Unspecified => {
            return Err(invalid("the heartbeat has a role that this release does not know".into()));
        }
    };
    if request.node_id == 0 || request.incarnation == 0 {
        return Err(invalid("a heartbeat needs a node id and an incarnation above 0".into()));
    }
    if parse_address(&request.address) != Some(&request.address) || is_any(&request.address) {
        return Err(invalid(format!(
            "other nodes cannot connect to {:?}: set `advertise` in the server's configuration to a \
             reachable address",
            cut(&request.address, 100)
        )));
    }
    if request.targets.len() > MAX_TARGETS {
        return Err(invalid(format!(
            "the heartbeat reports {} targets; the limit is {MAX_TARGETS}",
            request.targets.len()
        )));
    }
    let mut targets = BTreeMap::new();
    for report in request.targets {
        let target = TargetId(report.target_id);
        let local = match report.state() {
            pb::LocalState::UpToDate => LocalState::UpToDate,
            pb::LocalState::Online => LocalState::Online,
            pb::LocalState::Offline => LocalState::Offline,
            pb::LocalState::Unspecified => {
                return Err(invalid(format!(
                    "{target} is reported in a state that this release does not know"
                )));
            }
        };
        let status = TargetStatus {
            local,
            synced_at: ChainVersion(report.synced_at_version),
            used_bytes: report.used_bytes,
            capacity_bytes: report.capacity_bytes,
            reason: cut(&report.reason, MAX_REASON).to_owned(),
            is_volatile: report.is_volatile,
            scrub: report.scrub.unwrap_or_default(),
            resync: report.resync.map(resync).unwrap_or_default(),
            is_full: report.is_full,
            stalled_by: (report.stalled_by != 0).then_some(TargetId(report.stalled_by)),
            disk: (report.disk_id, report.disk_free_bytes),
            age: TargetAge {
                position: report.log_position,
                is_missing: report.is_missing,
                watermarks: report.watermarks.map(watermarks),
            },
            has_blocked_writes: report.has_blocked_writes,
            forwards: (report.forwards, Duration::from_micros(report.forward_network_us)),
        };
        if targets.insert(target, status).is_some() {
            return Err(invalid(format!("{target} is reported twice")));
        }
    }
    Ok(Event::Heartbeat(Heartbeat {
        node: NodeId(request.node_id),
        role,
        incarnation: Incarnation(request.incarnation),
        address: request.address,
        targets,
        routing_version: RoutingVersion(request.routing_version),
        refilled: request.refilled.into_iter().take(MAX_TARGETS).map(TargetId).collect(),
        disk: request.disk.map(disk).transpose()?,
        unknown: request.unknown_targets.iter().take(MAX_TARGETS).filter_map(unknown_target).collect(),
        location: request.location.map(location).transpose()?,
        health: request.health.map(health).unwrap_or_default(),
        probes: probes(request.probes),
    }))
}

/// The reports within their limits. Those of failing probes are kept first.
pub(crate) fn probes(mut reports: Vec<pb::ProbeReport>) -> Vec<pb::ProbeReport> {
    reports.retain(|report| report.address.len() <= MAX_DOMAIN_NAME + ":65535".len());
    reports.sort_by_key(|report| std::cmp::Reverse(report.unanswered_ms));
    reports.truncate(MAX_PROBES);
    reports.shrink_to_fit();
    reports
}

fn location(location: Location) -> Result<Location, WireError> {
    let Location { host, rack, zone } = &location;
    if host.is_empty() || [host, rack, zone].iter().any(|name| name.len() > MAX_DOMAIN_NAME) {
        return Err(invalid(format!(
            "a disk's location needs a host, and names of at most {MAX_DOMAIN_NAME} bytes"
        )));
    }
    Ok(location)
}

fn health(report: pb::DiskHealth) -> DiskHealth {
    DiskHealth {
        path: cut(&report.path, MAX_REASON).to_owned(),
        space: report.space,
        failure: cut(&report.failure, 2 * MAX_REASON).to_owned(),
        busy: Duration::from_micros(report.busy_us),
        work_bytes: report.work_bytes,
    }
}

fn disk(report: pb::DiskReport) -> Result<DiskReport, WireError> {
    if report.id == 0 || report.starts.contains(&0) || report.starts.len() > MAX_STARTS {
        return Err(invalid(format!(
            "a disk report needs an id above 0 and at most {MAX_STARTS} starts above 0"
        )));
    }
    Ok(DiskReport {
        id: report.id,
        mount_point: cut(&report.mount_point, MAX_DESCRIPTION).to_owned(),
        has_targets: report.has_targets,
        starts: report.starts.into_iter().map(Incarnation).collect(),
        machine: MachineIdentity::parse(&report.machine),
    })
}

fn unknown_target(found: &pb::UnknownTarget) -> Option<UnknownTarget> {
    let coding =
        found.coding.map(|c| Scheme::new(c.data_chunks, c.parity_chunks).map(|scheme| (c.group, scheme)));
    let is_valid =
        found.chain_id != 0 && coding.is_none_or(|coding| coding.is_some_and(|(group, _)| group != 0));
    let (chain, coding) =
        if is_valid { (Some(ChainId(found.chain_id)), coding.flatten()) } else { (None, None) };
    (found.target_id != 0).then_some(UnknownTarget { target: TargetId(found.target_id), chain, coding })
}

fn watermarks(marks: pb::Watermarks) -> Watermarks {
    let channel = |pb::Watermark { client_id, channel, session_epoch, committed, durable }| {
        ((ClientId(client_id), channel), Watermark { epoch: SessionEpoch(session_epoch), committed, durable })
    };
    let channels = marks.channels.into_iter().map(channel).collect();
    Watermarks { oldest: SessionEpoch(marks.oldest_session), channels }
}

/// What needs an operator's attention.
pub(crate) fn recovery_report(state: &ManagerState) -> pb::RecoveryReport {
    let refused = state.refused_disks.iter().map(|(node, disk)| (*node, &disk.problem));
    let refused = refused.chain(state.copy_problems());
    let refused =
        refused.map(|(node, problem)| pb::RefusedDisk { node_id: node.0, problem: problem.clone() });
    let unknown = state.unknown_targets().map(|(node, found)| pb::UnknownTarget {
        target_id: found.target.0,
        node_id: node.0,
        chain_id: found.chain.map_or(0, |chain| chain.0),
        coding: found.coding.map(|(group, scheme)| pb::ChainCoding {
            group,
            data_chunks: scheme.data(),
            parity_chunks: scheme.parity(),
            refilling: false,
        }),
    });
    let down = state.chains.iter().filter(|(_, entry)| entry.is_down() && !entry.chain.is_new());
    let down = down.map(|(id, _)| {
        let survivor = state.survivor(*id);
        pb::DownChain {
            chain_id: id.0,
            survivor: survivor.map_or(0, |best| best.target.0),
            is_complete: survivor.is_some_and(|best| best.is_complete),
            is_empty: survivor.is_some_and(|best| best.is_empty),
        }
    });
    pb::RecoveryReport {
        refused_disks: refused.collect(),
        unknown_targets: unknown.take(crate::MAX_TARGETS as usize).collect(),
        down_chains: down.collect(),
        ..Default::default()
    }
}

fn resync(progress: pb::ResyncProgress) -> Resync {
    let pb::ResyncProgress { chunks, kept, kept_bytes, copied, copied_bytes, removed } = progress;
    Resync { chunks, kept, kept_bytes, copied, copied_bytes, removed }
}

fn resync_info(progress: &Resync) -> pb::ResyncProgress {
    let Resync { chunks, kept, kept_bytes, copied, copied_bytes, removed } = *progress;
    pb::ResyncProgress { chunks, kept, kept_bytes, copied, copied_bytes, removed }
}

pub(crate) fn order(request: pb::AdministerRequest) -> Result<Event, WireError> {
    use pb::administer_request::Order as Wanted;
    let node = |id: u32| match id {
        0 => Err(invalid("a node id must be above 0".into())),
        id => Ok(NodeId(id)),
    };
    let order = match request.order {
        Some(Wanted::AddNode(o)) => Order::AddNode(node(o.node_id)?),
        Some(Wanted::RemoveNode(o)) => Order::RemoveNode(node(o.node_id)?),
        Some(Wanted::DrainNode(o)) if o.cancel => Order::UndrainNode(node(o.node_id)?),
        Some(Wanted::DrainNode(o)) => Order::DrainNode(node(o.node_id)?),
        Some(Wanted::DrainTarget(o)) => Order::DrainTarget(TargetId(o.target_id)),
        Some(Wanted::ReplaceTarget(o)) => Order::ReplaceTarget(TargetId(o.target_id)),
        Some(Wanted::Rebalance(o)) => Order::Rebalance { start: !o.stop },
        Some(Wanted::LayGroups(pb::LayGroups { data_chunks, parity_chunks })) => {
            let scheme = Scheme::new(data_chunks, parity_chunks);
            Order::LayGroups(scheme.ok_or_else(|| {
                invalid(format!(
                    "{data_chunks}+{parity_chunks} is not a valid erasure-coding scheme; an example is \
                         6+2"
                ))
            })?)
        }
        Some(Wanted::SetReplication(o)) => Order::SetReplication(o.replication),
        Some(Wanted::ResumeDisk(o)) => Order::ResumeDisk(node(o.node_id)?),
        Some(Wanted::FinishUpgrade(_)) => Order::FinishUpgrade,
        Some(Wanted::AcceptDisk(o)) => Order::AcceptDisk(node(o.node_id)?),
        Some(Wanted::PromoteTarget(o)) => Order::Promote(TargetId(o.target_id)),
        Some(Wanted::AdoptTarget(o)) => Order::Adopt(TargetId(o.target_id)),
        Some(Wanted::Scrub(o)) => Order::Scrub { start: !o.stop, rate_bytes: o.rate_bytes },
        None => return Err(invalid("this release does not know the requested operation".into())),
    };
    Ok(Event::Order(order))
}

pub(crate) fn open_session(
    request: pb::OpenSessionRequest,
    key: Option<KeyGrant>,
) -> Result<Event, WireError> {
    if request.description.len() > MAX_DESCRIPTION {
        return Err(invalid(format!(
            "the session description has {} bytes; the limit is {MAX_DESCRIPTION}",
            request.description.len()
        )));
    }
    if request.job_id == 0 && request.attempt_epoch != 0 {
        return Err(invalid("an attempt epoch requires a job id".into()));
    }
    let client = (request.client_id != 0).then_some(ClientId(request.client_id));
    if let Some(key) = key {
        // A newer attempt ends the sessions of the job, whoever owns it.
        if request.job_id != 0 {
            return Err(invalid("a client with an access key cannot name a job".into()));
        }
        return Ok(Event::OpenKeySession { client, description: request.description, key });
    }
    Ok(Event::OpenSession {
        client,
        description: request.description,
        job: (request.job_id != 0).then_some((JobId(request.job_id), AttemptEpoch(request.attempt_epoch))),
    })
}

pub(crate) fn session(client: u64, epoch: u64) -> Result<(ClientId, SessionEpoch), WireError> {
    if client == 0 || epoch == 0 {
        return Err(invalid("the client id and session epoch must be above 0; open a session first".into()));
    }
    Ok((ClientId(client), SessionEpoch(epoch)))
}

/// What a server says of itself, for people.
pub(crate) fn report(request: &mut pb::HeartbeatRequest) -> pb::ServerReport {
    let (mut workers, mut counters) =
        (std::mem::take(&mut request.workers), std::mem::take(&mut request.counters));
    workers.truncate(MAX_TOLD);
    counters.truncate(MAX_TOLD);
    for text in workers.iter_mut().flat_map(|w| [&mut w.name, &mut w.detail, &mut w.throttle]) {
        text.truncate(cut(text, MAX_DESCRIPTION).len());
    }
    for counter in &mut counters {
        counter.name.truncate(cut(&counter.name, MAX_DESCRIPTION).len());
    }
    pb::ServerReport { node_id: request.node_id, role: request.role, workers, counters }
}

/// At most `most` bytes of `text`, whole characters.
fn cut(text: &str, most: usize) -> &str {
    &text[..text.floor_char_boundary(most)]
}

fn public(state: PublicState) -> pb::PublicState {
    match state {
        PublicState::Serving => pb::PublicState::Serving,
        PublicState::Syncing => pb::PublicState::Syncing,
        PublicState::Waiting => pb::PublicState::Waiting,
        PublicState::LastSrv => pb::PublicState::Lastsrv,
        PublicState::Offline => pb::PublicState::Offline,
    }
}

/// The routing table as of `now`: versions and states are those published, usage and silence the
/// newest known.
pub fn routing_table(state: &ManagerState, now: Nanos) -> pb::RoutingTable {
    let nodes = state.nodes.iter().map(|(id, node)| pb::NodeInfo {
        node_id: id.0,
        role: match node.role {
            Role::Storage => pb::NodeRole::Storage,
            Role::Meta => pb::NodeRole::Meta,
        } as i32,
        address: node.address.clone(),
        alive: node.alive,
        incarnation: node.incarnation.0,
        silent_ms: state.heard_of(*id, now).map_or(0, |d| d.as_millis() as u64),
        draining: node.draining,
        format_version: fs3_core::format::NEWEST,
        data_dir_id: node.disk.as_ref().map_or(0, |disk| disk.id),
        location: node.location.clone(),
        path: state.contacts.get(id).map(|contact| contact.health.path.clone()).unwrap_or_default(),
        space: state.space(*id),
        fault: node.fault.as_ref().map(|fault| pb::DiskFault {
            kind: match fault.kind {
                FaultKind::Failed => pb::FaultKind::Failed,
                FaultKind::Slow => pb::FaultKind::Slow,
                FaultKind::Unreachable => pb::FaultKind::Unreachable,
            } as i32,
            reason: fault.reason.clone(),
        }),
        is_low_on_space: state.low_space.contains(id),
        is_unconfirmed: state.contacts.get(id).is_some_and(|contact| !contact.confirms(node)),
    });
    let moving = |chain| state.chains.get(&chain).and_then(|entry| entry.moving);
    let targets = state.owners.iter().map(|(id, (node, chain))| {
        let status = state.target_status(*id);
        let defect = state.disqualification(*id);
        let local = match status.map(|s| s.local) {
            _ if defect.is_some() => pb::LocalState::Offline,
            Some(LocalState::UpToDate) => pb::LocalState::UpToDate,
            Some(LocalState::Online) => pb::LocalState::Online,
            Some(LocalState::Offline) => pb::LocalState::Offline,
            None => pb::LocalState::Unspecified,
        };
        let public_state =
            state.chain(*chain).and_then(|c| c.state_of(*id)).map_or(pb::PublicState::Unspecified, public);
        pb::TargetInfo {
            target_id: id.0,
            node_id: node.0,
            chain_id: chain.0,
            state: public_state as i32,
            local_state: local as i32,
            used_bytes: status.map_or(0, |s| s.used_bytes),
            capacity_bytes: status.map_or(0, |s| s.capacity_bytes),
            reason: match (status.map_or("", |s| &s.reason), defect) {
                ("", Some(defect)) => defect.describe().to_owned(),
                ("", None) if state.is_excluded(*id) => {
                    "its server cannot exchange data with its neighbours or clients: see `ff fs disk ls`"
                        .to_owned()
                }
                (reason, _) => reason.to_owned(),
            },
            is_volatile: status.is_some_and(|s| s.is_volatile),
            retiring: moving(*chain).is_some_and(|m| m.retiring && m.from == *id),
            scrub: status.map(|s| s.scrub).filter(|s| *s != pb::ScrubProgress::default()),
            resync: status.filter(|s| s.resync != Resync::default()).map(|s| resync_info(&s.resync)),
            disk_id: status.map_or(0, |s| s.disk.0),
            disk_free_bytes: status.map_or(0, |s| s.disk.1),
        }
    });
    let chains = state.chains.iter().map(|(id, entry)| pb::ChainInfo {
        chain_id: id.0,
        version: entry.chain.version.0,
        targets: entry.chain.members.iter().map(|m| m.target.0).collect(),
        states: entry.chain.members.iter().map(|m| public(m.state) as i32).collect(),
        preferred: entry.preferred.iter().map(|t| t.0).collect(),
        moving: entry.moving.map(|m| pb::MoveInfo {
            from: m.from.0,
            to: m.to.0,
            cause: match m.cause {
                Cause::Rebuild | Cause::EarlyRebuild => pb::MoveCause::Rebuild,
                Cause::Drain => pb::MoveCause::Drain,
                Cause::Rebalance => pb::MoveCause::Rebalance,
                Cause::Replace => pb::MoveCause::Replace,
            } as i32,
        }),
        coding: entry.coding.map(|coding| pb::ChainCoding {
            group: coding.group,
            data_chunks: coding.scheme.data(),
            parity_chunks: coding.scheme.parity(),
            refilling: coding.refilling,
        }),
        accepts_empty: entry.replicas.accepts_empty,
    });
    let ended = state.sessions.ended();
    let graves = state.graves.iter().map(|(t, (n, _))| pb::Grave { target_id: t.0, node_id: n.0 });
    pb::RoutingTable {
        version: state.routing_version.0,
        nodes: nodes.collect(),
        targets: targets.collect(),
        chains: chains.collect(),
        min_write_replicas: state.min_write_replicas(),
        replication: state.replication,
        chunk_bytes: state.settings.chunk_bytes.0 as u32,
        // Chains are numbered in stripe order.
        stripe_chains: state.chains.iter().filter(|(_, e)| e.coding.is_none()).map(|(c, _)| c.0).collect(),
        graves: graves.collect(),
        key_ids: state.keys.keys().copied().collect(),
        scrub: Some(pb::ScrubOrder {
            pass: state.tasks.scrub_pass,
            active: state.tasks.scrubbing,
            rate_bytes: state.tasks.scrub_rate,
        }),
        oldest_session: ended.before.0,
        ended_sessions: ended
            .later
            .iter()
            .map(|(client, epoch)| pb::EndedSession { client_id: client.0, session_epoch: epoch.0 })
            .collect(),
        format_version: fs3_core::format::NEWEST,
        write_during_resync: state.writes_during_resync(),
        rollback_window_ms: state.rollback_window_ms(),
        delta: None,
        space: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> pb::HeartbeatRequest {
        pb::HeartbeatRequest {
            node_id: 3,
            role: pb::NodeRole::Storage as i32,
            incarnation: 1,
            address: "127.0.0.1:9".into(),
            targets: vec![pb::TargetReport { target_id: 1, state: 2, ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn what_a_server_says_of_itself_is_kept_within_bounds() {
        let worker = pb::WorkerInfo { detail: "ü".repeat(MAX_DESCRIPTION), ..Default::default() };
        let counter = pb::Counter { name: "x".repeat(MAX_DESCRIPTION + 1), value: 7 };
        let mut said = request();
        (said.workers, said.counters) = (vec![worker; MAX_TOLD + 1], vec![counter]);
        let told = report(&mut said);
        assert_eq!((told.node_id, told.workers.len(), told.counters[0].value), (3, MAX_TOLD, 7));
        assert!(told.workers[0].detail.len() <= MAX_DESCRIPTION && told.workers[0].detail.ends_with('ü'));
        assert_eq!(told.counters[0].name.len(), MAX_DESCRIPTION);
        assert_eq!(said, request(), "the rest is for the state");
    }

    #[test]
    fn malformed_heartbeats_are_refused() {
        heartbeat(request()).unwrap();
        let refused = |change: fn(&mut pb::HeartbeatRequest)| {
            let mut request = request();
            change(&mut request);
            assert_eq!(heartbeat(request).unwrap_err().kind, ErrorKind::InvalidArgument);
        };
        refused(|r| r.node_id = 0);
        refused(|r| r.incarnation = 0);
        refused(|r| r.role = 0);
        refused(|r| r.disk = Some(pb::DiskReport::default()));
        refused(|r| r.disk = Some(pb::DiskReport { id: 1, starts: vec![0], ..Default::default() }));
        refused(|r| r.role = 77);
        refused(|r| r.address = "nowhere".into());
        refused(|r| r.address = "0.0.0.0:9".into());
        refused(|r| r.address = "127.0.0.1:0".into());
        refused(|r| r.address = "http://127.0.0.1:9".into());
        refused(|r| r.targets[0].state = 0);
        refused(|r| r.targets[0].state = -5);
        refused(|r| r.targets.push(r.targets[0].clone()));
        refused(|r| r.targets = vec![r.targets[0].clone(); MAX_TARGETS + 1]);
    }

    #[test]
    fn texts_are_cut_between_characters() {
        assert_eq!(cut("aé", 2), "a");
        assert_eq!(cut("aé", 3), "aé");
        assert_eq!(cut("aé", 99), "aé");
    }
}
