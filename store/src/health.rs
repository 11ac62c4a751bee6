//! One member's knowledge of the others' addresses, links and disks, from rounds of probes. It has no clock and no I/O.
//!
//! Raft's own messages prove little: they are small, they travel on old connections, and anybody can send them.

use firefly_types::bugs::Injected;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Consecutive failed probes after which a link is bad, or an address is abandoned.
const MAX_MISSES: u32 = 3;
/// Consecutive rounds with a better member after which the leader hands over.
const HANDOVER_ROUNDS: u32 = 2;
/// Rounds between a member's consecutive attempts to hand over. Each attempt interrupts writes. Overload looks like a fault
/// of whichever member leads, so the pauses grow.
const HANDOVER_PAUSE_ROUNDS: [u64; 3] = [10, 60, 300];
/// Rounds after the end of a pause until the pauses start again from the shortest.
const HANDOVER_MEMORY_ROUNDS: u64 = 60;
/// Rounds for which a disk counts as slow after a slow write.
const SLOW_DISK_ROUNDS: u64 = 10;
/// Alternative addresses that are remembered for each member.
const MAX_HINTS: usize = 4;

/// The link from this member to another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// It has not been probed, or only the last one or two probes have failed.
    #[default]
    Unknown,
    /// The last probe was answered.
    Ok,
    /// Large packets are lost.
    SmallPacketsOnly,
    /// No probe is answered.
    Unreachable,
    /// The other member reaches this one, but not the reverse.
    SendsOnly,
    /// This member reaches the other one, but not the reverse.
    ReceivesOnly,
}

impl Link {
    pub(crate) fn is_bad(self) -> bool {
        !matches!(self, Self::Unknown | Self::Ok)
    }
}

/// The state of the disk that holds a member's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskState {
    /// The member has not reported it.
    #[default]
    Unknown,
    /// It works and has space.
    Ok,
    /// It has too little space for additions.
    Full,
    /// A recent write took more than a second.
    Slow,
    /// An error has stopped the store.
    Failed,
}

impl DiskState {
    pub(crate) fn is_bad(self) -> bool {
        !matches!(self, Self::Unknown | Self::Ok)
    }
}

/// How far another member is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its number.
    pub id: u64,
    /// Where it answers the others; empty for a store that has been alone.
    pub address: String,
    /// It has a say. A member that is being added has none until it has caught up.
    pub votes: bool,
    /// It leads.
    pub leads: bool,
    /// Entries that it lacks; `None` where only the leader knows.
    pub lacks: Option<u64>,
    /// It has recently answered the leader, and its link is not known to be bad.
    pub answers: Option<bool>,
    /// It has recently answered a Raft message of this member.
    pub(crate) responds: bool,
    /// This member's link to it.
    pub link: Link,
    /// Its disk.
    pub disk: DiskState,
    /// Why it takes no part in the group, in its own words.
    pub(crate) notice: String,
    /// It has acknowledged something to this leader.
    pub has_answered: bool,
}

/// A member's reply to a probe.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Its member ID.
    pub id: u64,
    /// Its group; 0 if it is unknown.
    pub group: u64,
    /// The address that it advertises.
    pub address: String,
    /// Its disk.
    pub disk: DiskState,
    /// It has no data.
    pub is_empty: bool,
    /// Why it takes no part in the group; empty if it does.
    pub problem: String,
    /// Its address of each member, and its link to it.
    pub members: BTreeMap<u64, (String, Link)>,
}

/// The outcome of one probe.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The member that was expected.
    pub id: u64,
    /// Where it was expected.
    pub address: String,
    /// The reply, if there was one.
    pub report: Option<Report>,
    /// Large packets were answered too.
    pub passes_large_packets: bool,
}

#[derive(Default)]
struct Peer {
    link: Link,
    /// Consecutive rounds without a reply to large packets.
    misses: u32,
    /// Consecutive rounds in which the member was not at its address with its data.
    absences: u32,
    /// Its reply in the last round.
    report: Option<Report>,
    /// The address that it last advertised. It differs from the group's if that is another name of the same machine.
    advertised: String,
    /// The round in which it last probed this member.
    called_in: Option<u64>,
    /// Other addresses at which it may be.
    hints: VecDeque<String>,
}

/// What follows from a round of probes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Decisions {
    /// Members that are now at another address.
    pub(crate) moves: Vec<(u64, String)>,
    /// The member that should lead instead of this one.
    pub(crate) successor: Option<u64>,
}

/// Bugs that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthBug {
    /// A member's address changes although it still answers at the known one.
    MoveWhileLive,
    /// A leader with a fault hands over to a member that is no better.
    HandOverToAnybody,
    /// The pause between handovers does not grow.
    NoBackoff,
}

#[derive(Default)]
pub(crate) struct Health {
    own: u64,
    round: u64,
    peers: BTreeMap<u64, Peer>,
    disk: DiskState,
    slow_until: u64,
    /// Consecutive rounds in which another member would have been a better leader.
    outranked: u32,
    /// The round of its last attempt to hand over, and the index of the pause that follows it.
    last_handover: Option<(u64, usize)>,
    pub(crate) bug: Injected<HealthBug>,
}

impl Health {
    pub(crate) fn new(own: u64) -> Self {
        Self { own, ..Self::default() }
    }

    /// Notes that member `id` may be at `address`. Anybody can claim that, so only a probe changes the address.
    pub(crate) fn hint(&mut self, id: u64, address: &str) {
        let is_wildcard = address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified());
        let Some(peer) = self.peers.get_mut(&id).filter(|_| !address.is_empty() && !is_wildcard) else {
            return;
        };
        if !peer.hints.iter().any(|hint| hint == address) {
            peer.hints.truncate(MAX_HINTS - 1);
            peer.hints.push_front(address.to_owned());
        }
    }

    /// Notes a probe from `id`, which advertises `address` and is known at `known`.
    pub(crate) fn called(&mut self, id: u64, address: &str, known: &str) {
        self.hint(id, address);
        if let Some(peer) =
            self.peers.get_mut(&id).filter(|peer| [known, &peer.advertised].contains(&address))
        {
            peer.called_in = Some(self.round);
        }
    }

    pub(crate) fn note_slow_disk(&mut self) {
        self.slow_until = self.round + SLOW_DISK_ROUNDS;
    }

    /// The members and addresses to probe in the next round.
    pub(crate) fn targets(&mut self, members: &[MemberStatus], own_address: &str) -> Vec<(u64, String)> {
        self.peers.retain(|id, _| members.iter().any(|member| member.id == *id));
        let mut targets = Vec::new();
        for MemberStatus { id, address, .. } in members.iter().filter(|member| !member.address.is_empty()) {
            if *id == self.own && address == own_address {
                self.peers.remove(id);
                continue;
            }
            self.peers.entry(*id).or_default();
            if *id == self.own {
                // Only a probe shows whether the group's address is outdated, or is another name of this machine.
                self.hint(*id, own_address);
            }
            targets.push((*id, address.clone()));
            let peer = &self.peers[id];
            let is_absent = peer.absences > 0 || self.bug.is(HealthBug::MoveWhileLive);
            let hints = peer.hints.iter().filter(|hint| is_absent && *hint != address);
            targets.extend(hints.map(|hint| (*id, hint.clone())));
        }
        targets
    }

    /// Takes in a round of probes. `members` is the group's present view.
    pub(crate) fn observe(
        &mut self,
        group: u64,
        members: &[MemberStatus],
        mut probes: Vec<Probe>,
        is_disk_full: bool,
    ) -> Decisions {
        self.round += 1;
        self.disk = match (is_disk_full, self.round <= self.slow_until) {
            (true, _) => DiskState::Full,
            (false, true) => DiskState::Slow,
            (false, false) => DiskState::Ok,
        };
        for probe in &mut probes {
            // The address may belong to another machine by now.
            probe.report.take_if(|report| report.id != probe.id || ![0, group].contains(&report.group));
        }
        for member in members {
            if let Some(probe) = probes.iter().find(|p| p.id == member.id && p.address == member.address) {
                self.record(probe);
            }
        }
        for report in probes.iter().filter_map(|probe| probe.report.as_ref()) {
            for (id, (address, _)) in &report.members {
                self.hint(*id, address);
            }
        }
        let moves: Vec<_> = members
            .iter()
            .filter_map(|member| Some((member.id, self.new_address(member, &probes)?)))
            .collect();
        for (id, _) in &moves {
            self.peers.insert(*id, Peer::default());
        }
        Decisions { moves, successor: self.successor(members) }
    }

    fn record(&mut self, probe: &Probe) {
        let Some(peer) = self.peers.get_mut(&probe.id) else { return };
        let report = probe.report.as_ref();
        peer.misses = if report.is_some() && probe.passes_large_packets { 0 } else { peer.misses + 1 };
        peer.absences = if report.is_some_and(|report| !report.is_empty) { 0 } else { peer.absences + 1 };
        let reverse = report.and_then(|report| report.members.get(&self.own)).map(|(_, link)| *link);
        peer.link = match peer.misses {
            0 if matches!(reverse, Some(Link::Unreachable | Link::SendsOnly)) => Link::ReceivesOnly,
            0 => Link::Ok,
            1..MAX_MISSES => Link::Unknown,
            _ if report.is_some() => Link::SmallPacketsOnly,
            _ if peer.called_in.is_some_and(|round| self.round - round <= 2) => Link::SendsOnly,
            _ => Link::Unreachable,
        };
        if let Some(report) = report {
            peer.advertised.clone_from(&report.address);
        }
        peer.report = report.cloned();
    }

    /// The address at which a member has answered with its data, after it has left its known one.
    fn new_address(&self, member: &MemberStatus, probes: &[Probe]) -> Option<String> {
        let sees_it = |report: &Report| {
            report
                .members
                .get(&member.id)
                .is_some_and(|(at, link)| *at == member.address && *link == Link::Ok)
        };
        let peer = self.peers.get(&member.id)?;
        // If only this member's link is down, the claim comes from a copy.
        let is_seen = peer.report.is_none() && self.reports().any(sees_it);
        let has_left = (peer.absences >= MAX_MISSES && !is_seen) || self.bug.is(HealthBug::MoveWhileLive);
        let is_there = |report: &Report| !report.is_empty && report.problem.is_empty();
        let others = probes.iter().filter(|probe| probe.id == member.id && probe.address != member.address);
        let mut answers = others.filter(|probe| has_left && probe.report.as_ref().is_some_and(is_there));
        answers.next().map(|probe| probe.address.clone())
    }

    /// The other members' replies of the last round.
    fn reports(&self) -> impl Iterator<Item = &Report> {
        self.peers.iter().filter(|(id, _)| **id != self.own).filter_map(|(_, peer)| peer.report.as_ref())
    }

    /// The members to which `id` has a bad link, in either direction. With `is_strict`, doubt counts as a fault.
    fn faults(&self, id: u64, members: &[MemberStatus], is_strict: bool) -> usize {
        let link = |from: u64, to: u64| match from == self.own {
            true => Some(self.link(to)),
            false => Some(self.peers.get(&from)?.report.as_ref()?.members.get(&to)?.1),
        };
        let is_fault = |other: &u64| {
            let outbound = link(id, *other).unwrap_or_default();
            outbound.is_bad()
                || (is_strict && outbound != Link::Ok)
                || link(*other, id).is_some_and(Link::is_bad)
        };
        let voters: BTreeSet<u64> = members.iter().filter(|m| m.votes && m.id != id).map(|m| m.id).collect();
        voters.into_iter().filter(is_fault).count()
    }

    /// A member that is better than this leader in links or disk, and worse in neither. That order has no cycle, so
    /// leadership does not flap.
    fn successor(&mut self, members: &[MemberStatus]) -> Option<u64> {
        let leads = members.iter().any(|member| member.id == self.own && member.leads);
        let own = (self.faults(self.own, members, false), self.disk == DiskState::Full);
        let better = |member: &MemberStatus| {
            let report = self.peers.get(&member.id)?.report.as_ref()?;
            let is_usable = !matches!(report.disk, DiskState::Unknown | DiskState::Failed);
            let theirs = (self.faults(member.id, members, true), report.disk.is_bad());
            let is_better = theirs.0 <= own.0 && (own.1 || !theirs.1) && theirs != own;
            let is_better = is_better || (self.bug.is(HealthBug::HandOverToAnybody) && own != (0, false));
            (is_usable && is_better && report.problem.is_empty()).then_some((theirs, member.lacks, member.id))
        };
        let candidates = members.iter().filter(|m| leads && m.id != self.own && m.votes && m.responds);
        let best = candidates.filter_map(better).min();
        self.outranked = if best.is_some() { self.outranked + 1 } else { 0 };
        best.filter(|_| self.outranked >= HANDOVER_ROUNDS && self.begin_handover(own.1)).map(|(.., id)| id)
    }

    /// Records an attempt to hand over, unless the last one is too recent. A fault that overload cannot imitate
    /// (`is_certain`) waits only for the shortest pause.
    pub(crate) fn begin_handover(&mut self, is_certain: bool) -> bool {
        let is_certain = is_certain || self.bug.is(HealthBug::NoBackoff);
        let mut next = 0;
        if let Some((round, index)) = self.last_handover {
            let (elapsed, pause) = (self.round - round, HANDOVER_PAUSE_ROUNDS[index]);
            if elapsed < if is_certain { HANDOVER_PAUSE_ROUNDS[0] } else { pause } {
                return false;
            }
            if elapsed < pause + HANDOVER_MEMORY_ROUNDS {
                next = (index + 1).min(HANDOVER_PAUSE_ROUNDS.len() - 1);
            }
        }
        self.last_handover = Some((self.round, next));
        true
    }

    pub(crate) fn link(&self, id: u64) -> Link {
        if id == self.own { Link::Ok } else { self.peers.get(&id).map_or(Link::Unknown, |peer| peer.link) }
    }

    pub(crate) fn disk(&self, id: u64) -> DiskState {
        if id == self.own {
            self.disk
        } else {
            self.report(id).map_or(DiskState::Unknown, |report| report.disk)
        }
    }

    /// Why a member takes no part in the group, in its own words.
    pub(crate) fn notice(&self, id: u64) -> String {
        self.report(id).map(|report| report.problem.clone()).unwrap_or_default()
    }

    fn report(&self, id: u64) -> Option<&Report> {
        self.peers.get(&id).filter(|_| id != self.own)?.report.as_ref()
    }
}

impl MemberStatus {
    /// What is wrong with the member, with the next step.
    pub fn problem(&self) -> Option<String> {
        let problem = match (self.link, self.disk) {
            _ if !self.notice.is_empty() => &self.notice,
            (Link::SmallPacketsOnly, _) => {
                "only small packets pass between it and the leader: check the MTU with `ff doctor`"
            }
            (Link::SendsOnly, _) => {
                "it reaches the leader, but the leader cannot connect to it: check its address and firewall with \
                 `ff doctor`"
            }
            (Link::ReceivesOnly, _) => {
                "the leader reaches it, but it cannot connect to the leader: check the firewalls with `ff doctor`"
            }
            _ if self.answers == Some(false) => {
                "it does not respond: start its machine, or see docs/recovery.md if that is lost for good"
            }
            (_, DiskState::Full) => "the disk of its data directory is full: free some space there",
            (_, DiskState::Slow) => {
                "its disk took more than a second for a write: check the disk and its load"
            }
            _ => return None,
        };
        Some(problem.to_owned())
    }
}
