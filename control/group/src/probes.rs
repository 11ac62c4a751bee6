//! The probes that members exchange, and the conversion of their contents.

use crate::links::{Member, client};
use firefly_proto::store::{
    self as proto, ListMembersReply, ListMembersRequest, MemberDisk, MemberLink, ProbeRequest,
};
use firefly_store::{DiskState, Link, MemberStatus, Probe, Report, Store};
use firefly_types::ClusterSecret;
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::Weak;
use std::time::{Duration, Instant};
use tokio::time::{MissedTickBehavior, timeout};
use tonic::Code;

/// The interval between rounds, and the timeout of a probe.
const ROUND: Duration = Duration::from_secs(1);
const MAX_TIMER_DELAY: Duration = Duration::from_millis(250);
/// A nearly full standard frame, more than that, and more than a jumbo frame. The largest would do on hardware, but virtual
/// links forward runs of frames unsplit, whatever their MTU, and drop only single frames.
const PADDING_BYTES: [usize; 3] = [1300, 4 << 10, 12 << 10];
/// Rounds after which a connection is replaced. A firewall that refuses new connections keeps old ones.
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

/// Probes the other members for as long as the store works.
pub(crate) async fn run(store: Weak<Store>, id: u64, address: String, secret: ClusterSecret) -> Option<()> {
    // The connections whose last probe succeeded, with their age in rounds.
    let mut sound: HashMap<(u64, String), (Member, u32)> = HashMap::new();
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
        let probes: Vec<_> = targets
            .into_iter()
            .map(|target| {
                let connection = sound.remove(&target);
                probe(target, connection, &caller, &secret)
            })
            .collect();
        let started = Instant::now();
        let (probes, connections): (Vec<Probe>, Vec<_>) = join_all(probes).await.into_iter().unzip();
        let kept = probes.iter().zip(connections);
        sound = kept.filter_map(|(probe, kept)| Some(((probe.id, probe.address.clone()), kept?))).collect();
        // This process had no CPU time, so its timeouts say nothing about the links.
        let was_starved = started.elapsed() > ROUND + MAX_TIMER_DELAY;
        if !was_starved {
            store.upgrade()?.observe(probes).await.ok()?;
        }
    }
}

/// Also returns the connection, if it has carried large packets.
async fn probe(
    (id, address): (u64, String),
    connection: Option<(Member, u32)>,
    caller: &ProbeRequest,
    secret: &ClusterSecret,
) -> (Probe, Option<(Member, u32)>) {
    let is_suspect = connection.is_none();
    let connection = connection.filter(|(_, age)| *age < MAX_CONNECTION_ROUNDS);
    let large = async {
        let (mut member, age) = connection.or_else(|| Some((client(&address, secret).ok()?, 0)))?;
        let mut view = None;
        for padding_bytes in PADDING_BYTES {
            view = Some(ask(&mut member, caller, padding_bytes).await?);
        }
        Some((view?, (member, age + 1)))
    };
    // On a connection of its own, because a lost packet blocks everything behind it.
    let small = async {
        let mut member = is_suspect.then(|| client(&address, secret).ok())??;
        ask(&mut member, caller, 0).await
    };
    let (large, small) = tokio::join!(timeout(ROUND, large), timeout(ROUND, small));
    let (view, connection) = large.ok().flatten().unzip();
    let report = view.or(small.ok().flatten()).map(report);
    (Probe { id, address, report, passes_large_packets: connection.is_some() }, connection)
}

async fn ask(member: &mut Member, caller: &ProbeRequest, padding_bytes: usize) -> Option<ListMembersReply> {
    match member.probe(ProbeRequest { padding: vec![0; padding_bytes], ..caller.clone() }).await {
        Ok(reply) => reply.into_inner().view,
        // The member runs a release before 0.4.0.
        Err(status) if status.code() == Code::Unimplemented => {
            Some(member.list_members(ListMembersRequest {}).await.ok()?.into_inner())
        }
        Err(_) => None,
    }
}
