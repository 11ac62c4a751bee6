//! What the head of a group waits for.
//!
//! The head is the first job of its group that does not fit. It gets a reservation: a set of nodes
//! that it will start on. Those that are idle stay free for it (others may use them only while
//! giving way on demand), and those that are taken come to it as their jobs end. The set is chosen
//! to be free as early and as cheaply as possible, and is kept until the head starts or a node of
//! it fails: a head that changed its mind with every event could wait for ever.
//!
//! EASY backfill is the exception. Its reservation is recomputed from the time limits whenever
//! resources are released, as in Slurm. The reserved start time then only moves earlier.
//!
//! If displacing alone makes the whole set free, the victims are asked to give way at once. If
//! not, nobody is: preemption that does not let the head start would be loss without gain.

use crate::amount::Amount;
use crate::capacity::{Kept, Standing};
use crate::fit::Span;
use crate::job::{EndCause, Job, Stage};
use crate::pass_state::Reservation;
use crate::policy::Backfill;
use crate::preempt::{Grip, Occupant};
use crate::quota::Owner;
use crate::spec::JobSpec;
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use firefly_types::{JobId, Nanos, NodeId};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Victims beyond which a plan is not trimmed further: trimming looks at all of them for each.
pub(crate) const TRIMMED: usize = 64;
/// Time between two looks at whether a head that waits could displace its way: each costs a look at all that runs.
const LOOKS_AGAIN: Duration = Duration::from_secs(120);
/// Time after which it looks for better nodes even if it could not: that costs several times as much.
const PLANS_AGAIN: Duration = Duration::from_secs(600);
/// Nodes of a group up to which a head that loses one looks for others at once. On 24 nodes and more that would make all
/// others wait longer, by a tenth on average (`cargo bench --bench waits`).
const LOOKS_AT_ONCE: usize = 8;
/// Jobs in a head's way up to which it looks again as soon as one of them may be displaced.
const FEW: usize = 16;

/// How a waiting job can get its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Those that it takes, and those that must stand by then and would not otherwise: if they were not held
    /// as well, others would take them before the gang starts, and it would wait on idle nodes.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) occupants: Vec<Occupant>,
}

/// Nodes that come free when a job leaves.
#[derive(Clone, Debug, Default)]
struct Prize {
    /// The job has them to itself.
    whole: bool,
    nodes: Vec<NodeId>,
    /// The number of each zone, and where its nodes end.
    zones: Vec<(usize, usize)>,
}

impl Prize {
    /// Those in a zone, or in all.
    fn within(&self, zone: Option<usize>) -> &[NodeId] {
        let Some(zone) = zone else { return &self.nodes };
        let Some(at) = self.zones.iter().position(|(z, _)| *z == zone) else { return &[] };
        let from = at.checked_sub(1).map_or(0, |before| self.zones[before].1);
        &self.nodes[from..self.zones[at].1]
    }
}

impl Plan {
    fn worst(&self) -> Option<Grip> {
        self.occupants.iter().map(|o| o.grip).max()
    }

    /// Under EASY backfill only the start time counts, which the last job to leave determines.
    fn cost(&self, backfill: Backfill) -> u64 {
        let costs = self.occupants.iter().map(|o| o.cost);
        if backfill == Backfill::Easy { costs.max().unwrap_or(0) } else { costs.fold(0, u64::saturating_add) }
    }
}

impl Core {
    /// Ends reservations; their nodes are open again.
    pub(crate) fn drop_reservations(&mut self, which: impl Fn((&String, &Reservation)) -> bool) {
        let gone: Vec<String> =
            self.reservations.iter().filter(|(g, r)| which((g, r))).map(|(g, _)| g.clone()).collect();
        for group in gone {
            let Some(reservation) = self.reservations.remove(&group) else { continue };
            for node in reservation.nodes {
                if let Some(n) = self.nodes.get_mut(&node).filter(|n| n.held_for == Some(reservation.job)) {
                    n.held_for = None;
                    self.reindex(node);
                }
            }
        }
    }

    /// Holds these nodes for the head of a group, and lets go of what the group held besides. Most
    /// of a new plan is the old one: only what differs counts as a change of what is free.
    fn hold_nodes(&mut self, group: &str, head: JobId, nodes: &BTreeSet<NodeId>) {
        if let Some(old) = self.reservations.get_mut(group) {
            old.nodes.retain(|n| !nodes.contains(n));
        }
        self.drop_reservations(|(g, _)| g == group);
        for node in nodes {
            let Some(n) = self.nodes.get_mut(node) else { continue };
            if n.held_for.replace(head).is_none() {
                self.reindex(*node);
            }
        }
    }

    /// Sees to it that the head of a group has a valid reservation, and displaces for it.
    pub(crate) fn reserve(&mut self, id: JobId, now: Now, out: &mut Out) {
        self.jobs.settle();
        let Some(group) = self.jobs.get(&id).map(|j| j.spec.group.clone()) else { return };
        if self.still_valid(&group, id, now) {
            return;
        }
        reached!(self, "plans");
        let occupants = self.occupants(id, false, now);
        let Some(plan) = self.plan(id, &occupants, now) else {
            return self.drop_reservations(|(g, _)| *g == group);
        };
        let of_grip = |grip| plan.occupants.iter().filter(move |o| o.grip == grip).map(|o| o.job);
        let waits: BTreeSet<JobId> = of_grip(Grip::Firm).collect();
        let mut leaving: BTreeSet<JobId> = of_grip(Grip::Leaving).collect();
        let in_vain = planted!(self, PreemptsInVain);
        let victims: Vec<JobId> =
            if waits.is_empty() || in_vain { of_grip(Grip::Loose).collect() } else { Vec::new() };
        leaving.extend(&victims);
        let mut seats = BTreeMap::new();
        for job in plan.nodes.iter().filter_map(|n| self.nodes.get(n)).flat_map(|n| n.jobs()) {
            *seats.entry(job).or_default() += 1;
        }
        // Whose nodes are all left to others needs no waiting for.
        leaving.retain(|job| seats.contains_key(job));
        let present = seats.keys().copied().collect();
        let shadow = self.shadow(&waits);
        let has_roles = self.jobs.get(&id).is_some_and(|job| job.spec.role.is_some());
        let crosses = !has_roles && self.in_several_zones(&plan.nodes);
        self.hold_nodes(&group, id, &plan.nodes);
        reached!(self, "reservations");
        let nodes = plan.nodes;
        let Some(job) = self.jobs.get(&id) else { return };
        let (owner, held) = (Owner::of(job), self.held_on(job, nodes.iter().take(job.spec.nodes as usize)));
        let array = job.array.map(|(first, _)| first);
        let reservation = Reservation {
            job: id,
            nodes,
            waits,
            leaving,
            seats,
            present,
            planned: now.mono,
            looked: now.mono,
            owner,
            held,
            array,
            crosses,
            shadow,
            stale: false,
            open: false,
        };
        self.reservations.insert(group, reservation);
        for victim in victims {
            self.displace(victim, id, now, out);
        }
    }

    /// Whether the head still has what it waits for, and somebody whom it waits for.
    fn still_valid(&mut self, group: &str, id: JobId, now: Now) -> bool {
        let Some(r) = self.reservations.get(group).filter(|r| r.job == id && !r.stale) else { return false };
        // A reservation does not hear of jobs that leave other groups.
        let is_in_other_groups = self.jobs.get(&id).is_some_and(|job| self.queued_roles(job).count() > 1);
        if (r.waits.is_empty() && r.leaving.is_empty()) || is_in_other_groups {
            return false;
        }
        let looks = r.open && !r.waits.is_empty();
        if looks && (now.mono >= r.planned.after(PLANS_AGAIN) || self.may_displace_its_way(id, now)) {
            return false;
        }
        if let Some(r) = self.reservations.get_mut(group).filter(|_| looks) {
            (r.looked, r.open) = (now.mono, false);
        }
        true
    }

    /// Whether a gang may find enough nodes at once if all leave that may be displaced.
    fn may_displace_its_way(&self, id: JobId, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|j| j.spec.is_gang() && j.spec.role.is_none()) else {
            return true;
        };
        let reach = Kept::Claimed;
        let idle = self.capacity.available(&job.spec.group, &job.spec.request(), job.spec.whole(), reach);
        idle + self.displaceable(job, now) >= job.spec.nodes as usize
    }

    /// Makes the next pass recompute the group's EASY reservation. A job that ends before its time
    /// limit lets the head start earlier, and backfill must respect the earlier time.
    pub(crate) fn expire_easy_reservation(&mut self, group: &str) {
        if self.policy.backfill != Backfill::Easy || planted!(self, ReservationOutdated) {
            return;
        }
        if let Some(reservation) = self.reservations.get_mut(group).filter(|r| !r.waits.is_empty()) {
            reservation.stale = true;
        }
    }

    /// A job has left a node that a head waits for.
    pub(crate) fn vacated(&mut self, group: &str, head: JobId, job: JobId) {
        let Some(reservation) = self.reservations.get_mut(group).filter(|r| r.job == head) else { return };
        let Some(seats) = reservation.seats.get_mut(&job) else { return };
        *seats -= 1;
        if *seats == 0 {
            reservation.seats.remove(&job);
            reservation.leaving.remove(&job);
            // Nobody is in the way any more who stays: those who are may have to give way now.
            reservation.stale |= reservation.waits.remove(&job) && reservation.waits.is_empty();
        }
    }

    /// An entitled job takes these nodes: whoever before it in line waited for them looks for others. In a large group
    /// not at once if it has to wait for somebody anyway: there each look costs as much as a hundred starts.
    ///
    /// `leads`: the job is before the head, which is looked at next. Without a claim to all of its nodes, what comes free
    /// would go to jobs behind it.
    pub(crate) fn overrun(&mut self, group: &str, id: JobId, nodes: &[NodeId], leads: bool) {
        let easy = self.policy.backfill == Backfill::Easy;
        let looks = leads && (easy || self.census.nodes(group) <= LOOKS_AT_ONCE);
        for node in nodes {
            let Some(n) = self.nodes.get_mut(node) else { continue };
            let Some(head) = n.held_for.filter(|head| *head != id) else { continue };
            reached!(self, "heads passed");
            let Some(n) = self.nodes.get_mut(node) else { continue };
            n.held_for = None;
            let others: Vec<JobId> = n.jobs().collect();
            if let Some(reservation) = self.reservations.get_mut(group).filter(|r| r.job == head) {
                reservation.nodes.remove(node);
                reservation.stale |= looks || reservation.waits.is_empty();
            }
            for job in others {
                self.vacated(group, head, job);
            }
            self.reindex(*node);
        }
    }

    /// Entitled jobs on a head's nodes that were not there when it chose them.
    pub(crate) fn intruders(&self, reservation: &Reservation) -> Vec<JobId> {
        let jobs = reservation.nodes.iter().filter_map(|n| self.nodes.get(n)).flat_map(|n| n.jobs());
        let easy = self.policy.backfill == Backfill::Easy;
        jobs.filter(|j| !easy && !reservation.present.contains(j) && !self.opportunistic.contains(j))
            .collect()
    }

    /// Whether these nodes in service are in several zones.
    pub(crate) fn in_several_zones(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let mut sites = nodes.iter().filter_map(|n| self.capacity.standing(*n)).map(|s| &s.site);
        let first = sites.next();
        sites.any(|s| first.is_some_and(|f| f != s && f.zone != s.zone))
    }

    /// When all of these have used up their time limits.
    fn shadow(&self, waits: &BTreeSet<JobId>) -> Option<Nanos> {
        let ends = waits.iter().map(|id| {
            let job = self.jobs.get(id).filter(|j| j.spec.time_limit_ms > 0)?;
            let attempt = job.attempt()?;
            let left = job.unused_limit_ms();
            Some(attempt.running_since.after(Duration::from_millis(left)))
        });
        ends.collect::<Option<Vec<Nanos>>>()?.into_iter().max()
    }

    /// Asks a running attempt to give way; one that has not begun to run is taken back.
    pub(crate) fn displace(&mut self, victim: JobId, winner: JobId, now: Now, out: &mut Out) {
        reached!(self, "displacements");
        let victim = self.main_role(victim);
        let reason = match self.jobs.get(&winner) {
            Some(w) => format!("{} (priority {}) needs its nodes", w.label(), w.priority),
            None => format!("{winner} needs its nodes"),
        };
        let stage = self.jobs.get(&victim).and_then(Job::attempt).map(|a| a.stage);
        if stage == Some(Stage::Running) {
            self.suspend(victim, reason, false, now, out);
        } else if stage == Some(Stage::Preparing) {
            self.begin_end(victim, EndCause::Suspended, reason, now, out);
        }
    }

    /// The cheapest way to the job's nodes, given the active jobs of its group in order of cost.
    /// `None` if there is none, even when all of them leave.
    pub(crate) fn plan(&self, id: JobId, occupants: &[Occupant], now: Now) -> Option<Plan> {
        let group = &self.jobs.get(&id)?.spec.group;
        self.plan_besides(id, occupants, &BTreeSet::new(), self.policy.standbys(group) as usize, now)
    }

    /// The same without these nodes, and with so many standing by afterwards.
    pub(crate) fn plan_besides(
        &self,
        id: JobId,
        occupants: &[Occupant],
        besides: &BTreeSet<NodeId>,
        standbys: usize,
        now: Now,
    ) -> Option<Plan> {
        let job = self.jobs.get(&id)?;
        if job.spec.role.is_some() {
            return self.plan_roles(job, occupants, besides, now);
        }
        let plans = self.spans(job, now).into_iter().filter_map(|(mut avoid, span)| {
            avoid.extend(besides);
            self.plan_within(job, occupants, avoid, span, standbys)
        });
        plans.min_by_key(|p| (p.worst(), p.cost(self.policy.backfill)))
    }

    fn plan_within(
        &self,
        job: &Job,
        occupants: &[Occupant],
        avoid: BTreeSet<NodeId>,
        span: Span,
        standbys: usize,
    ) -> Option<Plan> {
        let each = job.spec.request();
        if !job.spec.is_gang() {
            return self.plan_room(job, &each, occupants, &avoid);
        }
        let reach = Kept::Claimed;
        let mut places = self.capacity.places(&job.spec, &each, reach, &avoid);
        // Whether a head holds them already decides nothing.
        places.values_mut().for_each(|nodes| nodes.sort_unstable());
        let zones = self.capacity.large_enough(&job.spec.group, &each);
        let standbys = if job.recovering { 0 } else { standbys };
        let want = job.spec.nodes as usize;
        let all_idle = places.values().map(Vec::len).sum::<usize>();
        let filled = match standbys {
            0 => BTreeSet::new(),
            _ => self.filled(job.id, &job.spec.group, want + standbys),
        };
        // By occupant, looked up once for all zones.
        let theirs: Vec<OnceCell<Prize>> = vec![OnceCell::new(); occupants.len()];
        let search = |zone: Option<usize>| {
            let name = zone.and_then(|z| zones.keys().nth(z));
            let idle = places.iter().filter(|(p, _)| name.is_none_or(|z| *z == p.zone));
            let idle: Vec<NodeId> = idle.flat_map(|(_, n)| n.iter().copied()).collect();
            let prize = |i: usize| {
                let all = theirs[i].get_or_init(|| self.prize(&occupants[i], job, &each, &avoid, &zones));
                (all.whole, all.within(zone))
            };
            // Nodes must stand by afterwards: idle, here or elsewhere, or filled by others than those who leave.
            let stand_by = |plan: &Plan, freed: usize| {
                let leaves = |job: &JobId| plan.occupants.iter().any(|o| o.job == *job);
                let stays = |n: &&NodeId| self.nodes.get(n).is_some_and(|n| !n.jobs().any(|j| leaves(&j)));
                let left = all_idle + freed - want;
                match standbys.saturating_sub(left) {
                    0 => standbys,
                    missing => left + filled.iter().filter(stays).take(missing).count(),
                }
            };
            let mut free = want;
            while free <= want + standbys {
                let (plan, freed) = self.plan_gang(&job.spec, free, &idle, occupants, prize)?;
                match standbys.saturating_sub(stand_by(&plan, freed)) {
                    0 => return Some(plan),
                    missing => free += missing,
                }
            }
            None
        };
        match span {
            Span::Crossing => search(None),
            Span::OneZone => {
                let large = zones.values().enumerate().filter(|(_, n)| **n >= want);
                large
                    .filter_map(|(z, _)| search(Some(z)))
                    .min_by_key(|p| (p.worst(), p.cost(self.policy.backfill)))
            }
        }
    }

    /// What another job could use if an active one left.
    fn prize(
        &self,
        occupant: &Occupant,
        job: &Job,
        each: &Amount,
        avoid: &BTreeSet<NodeId>,
        zones: &BTreeMap<&str, usize>,
    ) -> Prize {
        let Some(owner) = self.jobs.get(&occupant.job) else { return Prize::default() };
        let seats = owner.attempt().into_iter().flat_map(|a| a.seats_held());
        let mut prize = Prize { whole: true, ..Prize::default() };
        prize.nodes.reserve(seats.size_hint().1.unwrap_or(0));
        // Ranks are ordered by place: what holds for one node mostly holds for the next, and the nodes of a zone
        // follow each other. Comparing the names for each would be a fifth of all that large sites cost.
        let mut last: Option<(&Standing, bool, Option<usize>)> = None;
        for seat in seats.filter(|s| !avoid.contains(&s.node)) {
            let Some(s) = self.capacity.standing(seat.node) else { continue };
            let fits = match last {
                Some((before, fits, _)) if Arc::ptr_eq(&before.kind, &s.kind) => fits,
                _ => each.fits(&s.kind.full) && s.kind.group == job.spec.group,
            };
            let zone = match last {
                Some((before, _, zone)) if before.site == s.site => zone,
                Some((before, _, zone)) if before.site.zone == s.site.zone => zone,
                _ => zones.keys().position(|z| *z == s.site.zone),
            };
            last = Some((s, fits, zone));
            let has_room = !job.spec.whole() && each.fits(&s.free);
            let Some(zone) = zone.filter(|_| fits && !s.strays && !has_room) else { continue };
            prize.whole &= s.free.slots + seat.amount.slots >= s.kind.full.slots;
            prize.nodes.push(seat.node);
            match prize.zones.last_mut().filter(|(z, _)| *z == zone) {
                Some((_, end)) => *end += 1,
                None => prize.zones.push((zone, prize.nodes.len())),
            }
        }
        prize
    }

    /// The cheapest way to `free` nodes with room for a gang, and how many there are then.
    fn plan_gang<'a>(
        &self,
        spec: &JobSpec,
        free: usize,
        idle: &[NodeId],
        occupants: &[Occupant],
        prize: impl Fn(usize) -> (bool, &'a [NodeId]),
    ) -> Option<(Plan, usize)> {
        let need = free.saturating_sub(idle.len());
        let mut chosen: Vec<(&Occupant, bool, &[NodeId])> = Vec::new();
        // The chosen jobs that share nodes, and those of their nodes that have room without them.
        let (mut leaving, mut cleared) = (BTreeSet::new(), BTreeSet::new());
        let has_room = |node: &NodeId, leaving: &BTreeSet<JobId>| {
            self.nodes.get(node).is_some_and(|node| match spec.whole() {
                true => node.jobs().all(|job| leaving.contains(&job)),
                false => spec.request().fits(&node.free_without(|job| leaving.contains(&job))),
            })
        };
        let mut freed = 0;
        for (i, occupant) in occupants.iter().enumerate() {
            if freed >= need {
                break;
            }
            let (whole, nodes) = prize(i);
            if nodes.is_empty() {
                continue;
            }
            if whole {
                freed += nodes.len();
            } else {
                leaving.insert(occupant.job);
                freed +=
                    nodes.iter().filter(|node| has_room(node, &leaving) && cleared.insert(**node)).count();
            }
            chosen.push((occupant, whole, nodes));
        }
        if freed < need {
            return None;
        }
        // Under EASY backfill, the head reserves busy nodes before idle ones. Idle nodes that it will
        // not need at its start time are then open to jobs of any length.
        let busy_first = self.policy.backfill == Backfill::Easy
            && chosen.iter().all(|(occupant, ..)| occupant.grip != Grip::Loose)
            && chosen.iter().any(|(occupant, ..)| occupant.grip == Grip::Firm);
        if busy_first {
            chosen.retain(|(_, whole, nodes)| *whole || nodes.iter().any(|n| cleared.contains(n)));
        }
        // The dearest that are not needed after all stay.
        let mut i = if busy_first { 0 } else { chosen.len() };
        while i > 0 && chosen.len() <= TRIMMED {
            i -= 1;
            let (occupant, whole, nodes) = chosen[i];
            leaving.remove(&occupant.job);
            let is_lost = |n: &&NodeId| whole || (cleared.contains(*n) && !has_room(n, &leaving));
            let lost = Vec::from_iter(nodes.iter().filter(is_lost));
            if freed - lost.len() >= need {
                freed -= lost.len();
                lost.into_iter().for_each(|node| _ = cleared.remove(node));
                chosen.remove(i);
            } else {
                leaving.insert(occupant.job);
            }
        }
        let theirs = chosen
            .iter()
            .flat_map(|(_, whole, nodes)| nodes.iter().filter(|n| *whole || cleared.contains(*n)));
        let (before, after): (&[NodeId], &[NodeId]) = if busy_first { (&[], idle) } else { (idle, &[]) };
        let nodes = before.iter().chain(theirs).chain(after).copied();
        // A shared node is named by each of its jobs.
        let mut seen = BTreeSet::new();
        let nodes = nodes.filter(|n| cleared.is_empty() || seen.insert(*n)).take(free).collect();
        Some((Plan { nodes, occupants: chosen.into_iter().map(|(o, ..)| o.clone()).collect() }, freed))
    }

    /// The same for a job that shares a node: one node, on which enough must leave.
    fn plan_room(
        &self,
        job: &Job,
        each: &Amount,
        occupants: &[Occupant],
        avoid: &BTreeSet<NodeId>,
    ) -> Option<Plan> {
        let mut leaving: BTreeMap<NodeId, Vec<&Occupant>> = BTreeMap::new();
        for occupant in occupants {
            let Some(attempt) = self.jobs.get(&occupant.job).and_then(Job::attempt) else { continue };
            for seat in attempt.seats_held().filter(|s| !avoid.contains(&s.node)) {
                let is_suitable = |s: &Standing| each.fits(&s.kind.full) && s.kind.group == job.spec.group;
                let node = self
                    .nodes
                    .get(&seat.node)
                    .filter(|_| self.capacity.standing(seat.node).is_some_and(is_suitable));
                let Some(node) = node else { continue };
                let fits = |jobs: &[&Occupant]| {
                    each.fits(&node.free_without(|job| jobs.iter().any(|o| o.job == job)))
                };
                let jobs = leaving.entry(seat.node).or_default();
                jobs.push(occupant);
                if fits(jobs) {
                    // The dearest that are not needed after all stay.
                    for i in (0..jobs.len()).rev() {
                        let spared = jobs.remove(i);
                        if !fits(jobs) {
                            jobs.insert(i, spared);
                        }
                    }
                    return Some(Plan {
                        nodes: [seat.node].into(),
                        occupants: jobs.drain(..).cloned().collect(),
                    });
                }
            }
        }
        None
    }

    /// An attempt may be displaced from now on: a head that waits for somebody looks again, at once
    /// if that lets it start, else now and then.
    pub(crate) fn quantum_over(&mut self, id: JobId, epoch: firefly_types::AttemptEpoch, now: Now) {
        let Some(job) = self.jobs.get(&id).filter(|j| j.epoch() == epoch) else { return };
        let Some(group) = job.attempt().filter(|a| a.stage == Stage::Running).map(|_| &job.spec.group) else {
            return;
        };
        let Some(reservation) = self.reservations.get(group).filter(|r| !r.waits.is_empty()) else { return };
        let again = reservation.looked.after(LOOKS_AGAIN);
        let in_the_way = reservation.waits.len() <= FEW && reservation.waits.contains(&id);
        if !in_the_way && now.mono < again {
            self.timers.set(again, crate::timers::Timer::Quantum(id, epoch));
            return;
        }
        let group = group.clone();
        if let Some(reservation) = self.reservations.get_mut(&group) {
            reservation.open = true;
        }
        // Those behind the head may ask again, too.
        self.asked.clear();
        self.wake(&group, true);
    }
}
