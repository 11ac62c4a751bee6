//! Whether a job may start, and where: its owner's and its array's limits, its span, its nodes.

use crate::amount::Amount;
use crate::capacity::{Idle, Kept};
use crate::job::Job;
use crate::pack;
use crate::pass_state::Reservation;
use crate::policy::{Backfill, Packing};
use crate::quota::{GpusByType, Held, Owner, held_by_seat};
use crate::state::{Core, planted};
use crate::time::Now;
use firefly_types::{JobId, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Why a job does not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Block {
    /// Its array has enough running.
    Array,
    /// Its owner holds as much as is allowed.
    Quota,
    /// Enough jobs span zones, and no zone is large enough.
    CrossZone,
    /// It would not fit even if all nodes in service were idle.
    TooLarge,
    /// It does not fit now.
    NoRoom,
    /// It fits only on nodes kept for recoveries.
    Standby,
}

/// Whether a gang stays in one zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    OneZone,
    /// No zone could hold it.
    Crossing,
}

impl Core {
    /// What is promised to the heads that were found so far, other than this job. Those that were
    /// heads before and come later in the order bind nobody before them.
    fn promises<'a>(&'a self, id: JobId) -> impl Iterator<Item = &'a Reservation> {
        let found = move |(group, r): (&String, &'a Reservation)| {
            (r.job != id && self.heads.get(group) == Some(&r.job)).then_some(r)
        };
        self.reservations.iter().filter_map(found)
    }

    /// The GPUs that a team holds, and those promised to its heads other than this job and its roles.
    pub(crate) fn held_by_team(&self, id: JobId, team: &str) -> GpusByType {
        let promises = self.promises(id).filter(|r| self.main_role(r.job) != self.main_role(id));
        let all = self.ledger.iter().chain(promises.map(|r| (&r.owner, &r.held)));
        let held = all.filter(|(owner, _)| owner.team == team).map(|(_, held)| held.by_type);
        held.fold(GpusByType::default(), GpusByType::plus)
    }

    /// Whether the job may hold so much, besides what its owner's other jobs hold and what is
    /// promised to those of them that are heads: a head must not lose its turn to its owner.
    pub(crate) fn quota_allows(&self, id: JobId, owner: &Owner, more: Held) -> bool {
        if let Some(team) = self.policy.gpu_quotas(&owner.team).filter(|_| !planted!(self, GpuQuotaIgnored))
            && !self.held_by_team(id, &owner.team).admits(more.by_type, team)
        {
            return false;
        }
        let Some(quota) = self.limits.of(owner) else { return true };
        let promised = self.promises(id).filter(|r| r.owner == *owner);
        let held = promised.fold(self.ledger.held(owner), |sum, r| sum.plus(r.held));
        let more = if planted!(self, QuotaOffByOne) {
            Held { nodes: more.nodes.saturating_sub(1), gpus: more.gpus.saturating_sub(1), ..more }
        } else {
            more
        };
        quota.allows(held.plus(more))
    }

    pub(crate) fn held_on<'a>(&self, job: &Job, nodes: impl Iterator<Item = &'a NodeId>) -> Held {
        let whole = job.spec.whole();
        nodes.filter_map(|n| self.nodes.get(n)).fold(Held::default(), |sum, n| {
            let amount = if whole { n.record.info.amount() } else { job.spec.request() };
            sum.plus(held_by_seat(&amount, &n.record.info.gpu_type, job, &self.policy))
        })
    }

    /// Whether jobs that fill may go beyond their owners' quotas.
    pub(crate) fn lends(&self, filling: bool) -> bool {
        filling && self.policy.backfill == Backfill::Opportunistic && self.policy.borrow
    }

    /// Whether the limits of its array and of its owner let a job start, wherever there is room.
    pub(crate) fn own_limits(&self, job: &Job, filling: bool) -> Result<(), Block> {
        let spec = &job.spec;
        if let Some((first, _)) = job.array.filter(|_| spec.array_parallel > 0) {
            let promised = self.promises(job.id).filter(|r| r.array == Some(first));
            let running = self.arrays.get(&first).copied().unwrap_or(0) as usize + promised.count();
            if running >= spec.array_parallel as usize {
                return Err(Block::Array);
            }
        }
        let least_held = |role: &Job| self.least_held_in(&role.team, &role.spec);
        let is_allowed = match spec.role {
            _ if self.lacks_budget(job) => false,
            Some(_) => self.quota_allows_roles(job, least_held),
            None => self.lends(filling) || self.quota_allows(job.id, &Owner::of(job), least_held(job)),
        };
        is_allowed.ok_or(Block::Quota)
    }

    /// Nodes for a job, in the order of ranks, or what is in the way. `kept`: also nodes that are
    /// kept for others, up to this kind.
    pub(crate) fn choose(
        &self,
        job: &Job,
        filling: bool,
        kept: Kept,
        now: Now,
    ) -> Result<Vec<NodeId>, Block> {
        self.own_limits(job, filling)?;
        let barred =
            if self.lends(filling) { self.closed_nodes(job, now) } else { self.barred_nodes(job, now) };
        let spans = self.spans_without(job, barred, now);
        if spans.is_empty() && self.is_short_of_gpu_quota(job, now) {
            return Err(Block::Quota);
        }
        if spans.first().ok_or(Block::TooLarge)?.1 == Span::Crossing && self.crossing_full(job.id) {
            return Err(Block::CrossZone);
        }
        // A team fills its reserved nodes first, because nobody else can use them.
        if let Some(outside) = self.nodes_not_reserved_for(&job.team, now).filter(|_| !job.spec.is_elastic())
        {
            let barred = &outside | &self.barred_nodes(job, now);
            let mut inside =
                self.spans_without(job, barred, now).into_iter().filter(|(_, span)| *span == Span::OneZone);
            if let Some(nodes) = inside
                .find_map(|(avoid, span)| self.choose_in_quota(job, Kept::Open, &avoid, span, filling).ok())
            {
                return Ok(nodes);
            }
        }
        // Open nodes first; those that somebody waits for only if need be.
        let mut block = Block::NoRoom;
        for kept in Kept::ALL.into_iter().take_while(|k| *k <= kept) {
            let choices =
                spans.iter().map(|(avoid, span)| self.choose_in_quota(job, kept, avoid, *span, filling));
            // The most nodes, or else the obstacle that is nearest to a start.
            let worst_last = |choice: &Result<Vec<NodeId>, Block>| match choice {
                Ok(nodes) => (0, Reverse(nodes.len())),
                Err(Block::NoRoom) => (2, Reverse(0)),
                Err(_) => (1, Reverse(0)),
            };
            match choices.min_by_key(worst_last) {
                Some(end @ (Ok(_) | Err(Block::Quota))) => return end,
                other => block = other.and_then(Result::err).unwrap_or(block),
            }
        }
        Err(block)
    }

    fn choose_in_quota(
        &self,
        job: &Job,
        kept: Kept,
        avoid: &BTreeSet<NodeId>,
        span: Span,
        filling: bool,
    ) -> Result<Vec<NodeId>, Block> {
        let spec = &job.spec;
        let mut most = spec.largest() as usize;
        loop {
            let nodes =
                self.choose_within(job, &spec.group, &spec.request(), kept, avoid, span, filling, most)?;
            if self.lends(filling)
                || self.quota_allows(job.id, &Owner::of(job), self.held_on(job, nodes.iter()))
            {
                return Ok(nodes);
            }
            // An elastic job may have taken more than its owner may hold.
            match self.within_quota(job, nodes.iter()) {
                fewer if fewer >= spec.nodes as usize && fewer < nodes.len().min(most) => most = fewer,
                _ => return Err(Block::Quota),
            }
        }
    }

    #[allow(clippy::too_many_arguments, reason = "one search, told apart only by these")]
    fn choose_within(
        &self,
        job: &Job,
        group: &str,
        each: &Amount,
        reach: Kept,
        avoid: &BTreeSet<NodeId>,
        span: Span,
        filling: bool,
        most: usize,
    ) -> Result<Vec<NodeId>, Block> {
        let standbys = if filling { 0 } else { self.standbys_besides(job) };
        let want = job.spec.nodes as usize;
        let share = planted!(self, GangSharesNodes) && job.spec.largest() == 1;
        if !job.spec.is_gang() || share {
            let overcommit = planted!(self, RoomOvercommitted);
            let each = if overcommit { Amount { slots: 1, gpus: 0, ..*each } } else { *each };
            let node = self.capacity.room(group, &each, reach, avoid).ok_or(Block::NoRoom)?;
            let on_idle = self.capacity.standing(node).is_some_and(|s| s.idle);
            if on_idle && standbys > 0 && self.capacity.idle(group, &Amount::default(), reach) <= standbys {
                // These few are kept; a node that others use already may have room, too.
                let any = Amount::default();
                let kept = self.capacity.idle_places(group, &any, reach, avoid);
                let kept: BTreeSet<NodeId> =
                    kept.into_values().flatten().chain(avoid.iter().copied()).collect();
                let node = self.capacity.room(group, &each, reach, &kept);
                return node.map(|n| vec![n]).ok_or(Block::Standby);
            }
            return Ok(vec![node]);
        }
        let idle = self.capacity.available(group, each, job.spec.whole(), reach);
        let partial = planted!(self, PartialGang) && idle > 0;
        if idle < want && !partial {
            return Err(Block::NoRoom);
        }
        let mut places = self.capacity.places(&job.spec, each, reach, avoid);
        let want = match job.spec.is_elastic() {
            true => {
                let spare = idle.saturating_sub(standbys);
                self.elastic_size(job, &mut places, spare, span, filling, most)
            }
            false => want,
        };
        let want = if partial { want.min(places.values().map(Vec::len).sum()) } else { want };
        let may_cross = span == Span::Crossing;
        let found = match self.policy.packing {
            Packing::Topology if job.spec.whole() => pack::gang(&places, want, may_cross),
            Packing::Topology => pack::sharing_gang(&places, want, may_cross, |node| {
                self.capacity.standing(node).is_some_and(|s| !s.idle && each.is_part_of(&s.kind.full))
            }),
            Packing::FirstFit if may_cross => pack::first_fit(&places, want),
            Packing::FirstFit => by_zone(&places).values().find_map(|zone| pack::first_fit(zone, want)),
        };
        let mut nodes = found.ok_or(Block::NoRoom)?;
        if idle - want < standbys && idle - want + self.filled(job.id, group, standbys).len() < standbys {
            return Err(Block::Standby);
        }
        // Ranks are ordered by place, so that neighbours in rank are neighbours on the network.
        self.sort_by_place(&mut nodes);
        Ok(nodes)
    }

    pub(crate) fn sort_by_place(&self, nodes: &mut [NodeId]) {
        let place = |id: &NodeId| self.nodes.get(id).map(|n| &n.record.info.place);
        nodes.sort_unstable_by(|a, b| place(a).cmp(&place(b)).then(a.cmp(b)));
    }

    /// Whether others gave way for this job and have left. They would have done so in vain if it had to wait
    /// then for standbys that were taken meanwhile.
    pub(crate) fn made_way(&self, job: &Job) -> bool {
        let claim = self.reservations.get(&job.spec.group).filter(|r| r.job == job.id && !r.stale);
        claim.is_some_and(|r| r.waits.is_empty() && r.leaving.is_empty())
    }

    /// Nodes that must stand by beside this job.
    fn standbys_besides(&self, job: &Job) -> usize {
        match self.policy.standbys(&job.spec.group) as usize {
            0 => 0,
            _ if job.recovering || self.made_way(job) => 0,
            standbys => standbys,
        }
    }

    /// Nodes of a group, `most` at most, on which everybody gives way on demand. They stand by as well
    /// as idle ones: were they not counted, each start would drive those out who fill them, and they
    /// would come back at once. Nodes that another head waits for are promised already.
    pub(crate) fn filled(&self, waiting: JobId, group: &str, most: usize) -> BTreeSet<NodeId> {
        let jobs = self.opportunistic.iter().filter_map(|id| self.jobs.get(id));
        let seats =
            jobs.filter(|j| j.spec.group == group).filter_map(Job::attempt).flat_map(|a| a.seats_held());
        let mut nodes = BTreeSet::new();
        for seat in seats {
            if nodes.len() >= most {
                break;
            }
            let Some(node) = self.nodes.get(&seat.node) else { continue };
            let promised = [node.held_for, node.claimed_by].into_iter().flatten().any(|job| job != waiting);
            if !promised && node.in_service() && node.jobs().all(|j| self.opportunistic.contains(&j)) {
                nodes.insert(seat.node);
            }
        }
        nodes
    }

    /// Whether this job may not span zones besides those that do, and the heads that are about to:
    /// a filling job must not take the turn of the head that it fills for.
    pub(crate) fn crossing_full(&self, id: JobId) -> bool {
        let promised = self.promises(id).filter(|r| r.crosses).count();
        let spanning = self.crossing.len() + promised;
        spanning >= self.policy.cross_zone_jobs as usize && !planted!(self, CrossZoneUncounted)
    }

    /// The equally good results of [`Core::span`], one for each GPU model that the job can get. Empty: it is too large.
    pub(crate) fn spans(&self, job: &Job, now: Now) -> Vec<(BTreeSet<NodeId>, Span)> {
        self.spans_without(job, self.barred_nodes(job, now), now)
    }

    /// Whether only its team's GPU quotas leave the job too few nodes.
    pub(crate) fn is_short_of_gpu_quota(&self, job: &Job, now: Now) -> bool {
        self.policy.gpu_quotas(&job.team).is_some()
            && self.spans(job, now).is_empty()
            && !self.spans_without(job, self.closed_nodes(job, now), now).is_empty()
    }

    fn spans_without(&self, job: &Job, barred: BTreeSet<NodeId>, now: Now) -> Vec<(BTreeSet<NodeId>, Span)> {
        let models = self.gpu_choices(&job.spec);
        if models.is_empty() {
            return Vec::from_iter(self.span(job, barred, now));
        }
        let span = |(model, _): &(&str, u32)| {
            let others = self.nodes.values().filter(|node| node.record.info.gpu_type != *model);
            self.span(job, others.map(|node| node.record.id).chain(barred.iter().copied()).collect(), now)
                .ok()
        };
        let mut spans = Vec::from_iter(models.iter().filter_map(span));
        let drawbacks = |(avoid, span): &(BTreeSet<NodeId>, Span)| {
            let is_suspect = |(node, until): (&NodeId, &u64)| *until > now.unix_ms && !avoid.contains(node);
            (*span == Span::Crossing, job.avoid.iter().any(is_suspect))
        };
        let fewest = spans.iter().map(drawbacks).min();
        spans.retain(|span| Some(drawbacks(span)) == fewest);
        spans
    }

    /// Nodes that the job stays away from, and whether it must span zones. An error if it could
    /// not run on the nodes in service even if they were idle.
    fn span(
        &self,
        job: &Job,
        closing: BTreeSet<NodeId>,
        now: Now,
    ) -> Result<(BTreeSet<NodeId>, Span), Block> {
        let spec = &job.spec;
        let each = spec.request();
        let want = spec.nodes as usize;
        let zones = self.capacity.large_enough(&spec.group, &each);
        let fits = |avoid: &BTreeSet<NodeId>| {
            let mut left = zones.clone();
            for node in avoid {
                if let Some(standing) = self.capacity.standing(*node)
                    && standing.kind.group == spec.group
                    && each.fits(&standing.kind.full)
                    && let Some(n) = left.get_mut(standing.site.zone.as_str())
                {
                    *n -= 1;
                }
            }
            if left.values().any(|n| *n >= want) {
                Some(Span::OneZone)
            } else if !spec.one_zone
                && self.policy.cross_zone_jobs > 0
                && left.values().sum::<usize>() >= want
            {
                Some(Span::Crossing)
            } else {
                None
            }
        };
        let mut avoid = closing.clone();
        avoid.extend(job.avoid.iter().filter(|(_, until)| **until > now.unix_ms).map(|(n, _)| *n));
        // A node under suspicion is better than none; one that closes is not.
        match fits(&avoid) {
            Some(span) if span == Span::OneZone || avoid.len() == closing.len() => Ok((avoid, span)),
            other => match fits(&closing) {
                Some(Span::OneZone) => Ok((closing, Span::OneZone)),
                span => other.map(|s| (avoid, s)).or(span.map(|s| (closing, s))).ok_or(Block::TooLarge),
            },
        }
    }
}

fn by_zone<'a>(places: &Idle<'a>) -> BTreeMap<&'a str, Idle<'a>> {
    let mut zones: BTreeMap<&str, Idle<'a>> = BTreeMap::new();
    for (place, nodes) in places {
        zones.entry(&place.zone).or_default().insert(*place, nodes.clone());
    }
    zones
}
