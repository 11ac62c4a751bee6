//! The probes that members exchange, and the conversion of their contents.

use crate::links::{Member, client};
use crate::probe_schedule::ProbeSchedule;
use firefly_proto::store::{self as proto, ListMembersReply, MemberDisk, MemberLink, ProbeRequest};
use firefly_store::{DiskState, Link, MemberStatus, Probe, Report, Store};
use firefly_types::{ClusterSecret, lock};
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::time::{MissedTickBehavior, timeout};

/// The interval between rounds, and the timeout of each request of a probe.
const ROUND: Duration = Duration::from_secs(1);
const MAX_TIMER_DELAY: Duration = Duration::from_millis(250);
/// A small packet, a nearly full standard frame, more than that, and more than a jumbo frame. The largest would do on
/// hardware, but virtual links forward runs of frames unsplit, whatever their MTU, and drop only single frames.
const PADDING_BYTES: [usize; 4] = [0, 1300, 4 << 10, 12 << 10];
/// Rounds after which large probes get a new connection. A firewall that refuses new connections keeps old ones.
const MAX_CONNECTION_ROUNDS: u32 = 4;

const LINKS: [(Link, MemberLink); 5] = [
    (Link::Ok, MemberLink::Ok),
    (Link::SmallPacketsOnly, MemberLink::SmallPacketsOnly),
    (Link::Unreachable, MemberLink::Unreachable),
    (Link::SendsOnly, MemberLink::SendsOnly),
    (Link::ReceivesOnly, MemberLink::ReceivesOnly),
];
const DISKS: [(DiskState, MemberDisk); 4] = [
    (DiskState::Ok, MemberDisk::Ok),
    (DiskState::Full, MemberDisk::Full),
    (DiskState::Slow, MemberDisk::Slow),
    (DiskState::Failed, MemberDisk::Failed),
];

pub(crate) fn describe(status: MemberStatus) -> proto::Member {
    proto::Member {
        problem: status.problem().unwrap_or_default(),
        link: LINKS.iter().find(|(link, _)| *link == status.link).map_or(0, |(_, link)| *link as i32),
        disk: DISKS.iter().find(|(disk, _)| *disk == status.disk).map_or(0, |(_, disk)| *disk as i32),
        id: status.id,
        address: status.address,
        votes: status.votes,
        leads: status.leads,
        lacks: status.lacks,
        answers: status.answers,
    }
}

fn report(view: ListMembersReply) -> Report {
    let member = |member: proto::Member| {
        let link = LINKS.iter().find(|(_, link)| *link == member.link()).map(|(link, _)| *link);
        (member.id, (member.address, link.unwrap_or_default()))
    };
    Report {
        disk: DISKS
            .iter()
            .find(|(_, disk)| *disk == view.own_disk())
            .map(|(disk, _)| *disk)
            .unwrap_or_default(),
        id: view.own_id,
        group: view.group,
        address: view.own_address,
        is_empty: view.is_empty,
        problem: view.problem,
        members: view.members.into_iter().map(member).collect(),
    }
}

/// Whether a member's view shows no sign of a fault, and no entries in flight.
fn is_healthy(view: &ListMembersReply) -> bool {
    let mut others = view.members.iter().filter(|member| member.id != view.own_id);
    view.members.iter().any(|member| member.leads)
        && others.all(|member| member.link() == MemberLink::Ok && member.lacks.unwrap_or(0) == 0)
}

/// Probes the other members for as long as the store works.
pub(crate) async fn run(
    store: Weak<Store>,
    id: u64,
    address: String,
    secret: ClusterSecret,
    schedule: Arc<Mutex<ProbeSchedule>>,
) -> Option<()> {
    let mut paths: HashMap<(u64, String), Path> = HashMap::new();
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let targets = store.upgrade()?.probe_targets().await.ok()?;
        let caller = ProbeRequest {
            caller_id: id,
            caller_group: store.upgrade()?.group(),
            caller_address: address.clone(),
            padding: Vec::new(),
        };
        paths.retain(|target, _| targets.contains(target));
        targets.into_iter().for_each(|target| _ = paths.entry(target).or_default());
        let applied = store.upgrade()?.stats().applied;
        let is_large = lock(&schedule).next_is_large(applied, paths.values().all(|path| path.is_healthy));
        let mut probes = Vec::new();
        for (target, path) in &mut paths {
            probes.push(path.probe(target.clone(), is_large, &caller, &secret));
        }
        if let Some(probes) = join_all(probes).await.into_iter().collect() {
            store.upgrade()?.observe(probes).await.ok()?;
        }
    }
}

/// The path to one address of a member.
#[derive(Default)]
struct Path {
    /// With the number of rounds in which it has answered.
    connection: Option<(Member, u32)>,
    /// The last probe was answered, with a healthy view.
    is_healthy: bool,
}

impl Path {
    /// Returns `None` if this process had no CPU time, because its timeout then says nothing about the link.
    async fn probe(
        &mut self,
        (id, address): (u64, String),
        is_large: bool,
        caller: &ProbeRequest,
        secret: &ClusterSecret,
    ) -> Option<Probe> {
        self.is_healthy = false;
        let connection = self.connection.take().filter(|(_, age)| !is_large || *age < MAX_CONNECTION_ROUNDS);
        let connection = connection.or_else(|| Some((client(&address, secret).ok()?, 0)));
        let mut probe = Probe { id, address, report: None, passes_large_packets: false };
        let Some((mut member, age)) = connection else { return Some(probe) };
        let mut is_view_healthy = false;
        for &padding_bytes in if is_large { &PADDING_BYTES[..] } else { &PADDING_BYTES[..1] } {
            let started = Instant::now();
            let Ok(Some(view)) = timeout(ROUND, ask(&mut member, caller, padding_bytes)).await else {
                // Connecting has its own deadlines, and continues in the next round.
                self.connection = (age == 0 && padding_bytes == 0).then_some((member, age));
                return (started.elapsed() <= ROUND + MAX_TIMER_DELAY).then_some(probe);
            };
            is_view_healthy = is_healthy(&view);
            probe.report = Some(report(view));
        }
        *self = Self { connection: Some((member, age + 1)), is_healthy: is_view_healthy };
        // A round without large probes follows only one in which every path was healthy.
        Some(Probe { passes_large_packets: true, ..probe })
    }
}

async fn ask(member: &mut Member, caller: &ProbeRequest, padding_bytes: usize) -> Option<ListMembersReply> {
    let request = ProbeRequest { padding: vec![0; padding_bytes], ..caller.clone() };
    member.probe(request).await.ok()?.into_inner().view
}
