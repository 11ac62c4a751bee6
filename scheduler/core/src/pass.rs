//! The pass: who starts now.
//!
//! ```text
//! 1  entitled   in the site's order, within quotas, on nodes that nobody waits for. The first of
//!               a group that does not fit is its head: it gets a reservation (`reserve.rs`), and
//!               with it the right to displace (`preempt.rs`).
//!               Behind it, the smallest also on nodes that it waits for, as long as it has to wait
//!               for others anyway: it looks for new ones then.
//! 2  filling    whoever is left, in the same order, also beyond quota, on nodes that are held for
//!               a head or as standbys: only what can give way on demand.
//!               What cannot give way, but ends by its time limit before the head can start, too.
//! 3  claiming   while the head has to wait anyway, one job behind it at a time may have others give
//!               way, too (`claim.rs`).
//! 4  promotion  what filled becomes entitled where nobody waits any more and the quota allows.
//! 5  growth     an elastic job may go on with more nodes (`elastic.rs`).
//! ```
//!
//! A pass runs only in groups where something changed. Behind the head it looks at classes of those
//! shapes that the free nodes could hold; a shape that did not fit is not tried again before the
//! index of free capacity says that something grew.

use crate::amount::Amount;
use crate::capacity::Kept;
use crate::fit::Block;
use crate::job::{Opportunistic, Stage};
use crate::order;
use crate::policy::Backfill;
use crate::queue::{ClassId, Entry, RuledOut, Scope, Shape, ShapeId};
use crate::quota::Owner;
use crate::role_placement::Placement;
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use crate::users::Turn;
use firefly_types::{JobId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How many times as many nodes a head wants as whoever takes some of those that it waits for: to a smaller
/// one each is dear.
const PASSED: u32 = 4;

/// Who is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Everybody in turn, until one does not fit: the head.
    Leading,
    /// Those behind the head, on nodes that nobody waits for.
    Entitled,
    /// The smallest of them, also on nodes that the head waits for.
    Passing,
    /// What can give way on demand.
    Filling,
    /// What cannot, and ends by its time limit before the head can start.
    InTime,
    /// Those for one of whom others may have to give way although it is not first.
    Claiming,
}

/// A job that is offered room.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    id: JobId,
    class: ClassId,
    /// The job whose turn it is: the candidate itself, or one that its user has ranked behind it.
    holder: JobId,
}

impl Core {
    /// Something changed that may let jobs of this group start. `anew`: somebody else may be first
    /// in line now; otherwise the head stays the head.
    pub(crate) fn wake(&mut self, group: &str, anew: bool) {
        if planted!(self, FreedRoomUnnoticed) && !anew {
            return;
        }
        if let Some(all) = self.awake.get_mut(group) {
            *all |= anew;
        } else {
            self.awake.insert(group.to_owned(), anew);
        }
    }

    /// The same for every group.
    pub(crate) fn wake_all(&mut self) {
        let groups: Vec<String> = self.queue.groups().cloned().collect();
        for group in groups.iter().chain(&self.heads.keys().cloned().collect::<Vec<_>>()) {
            self.wake(group, true);
        }
    }

    /// Starts what can start in groups where anything changed since the last time.
    pub(crate) fn pass(&mut self, now: Now, out: &mut Out) {
        if self.closed {
            return;
        }
        self.start_validations(now, out);
        if !self.awake.is_empty() {
            self.users.bring_forward(now.mono);
        }
        // Ending a victim that had not begun to run frees nodes at once: one more round then.
        // Whatever is still to be done after some rounds waits for the next event.
        for _ in 0..4 {
            if self.awake.is_empty() {
                return;
            }
            self.wake_groups_of_roles();
            let awake = std::mem::take(&mut self.awake);
            // Groups share little but the limit on jobs across zones: the first in line goes first.
            let lane = |group: &String| self.queue.first_lane(group);
            let mut groups: Vec<_> = awake.iter().map(|(g, anew)| (lane(g), g, *anew)).collect();
            groups.sort_unstable();
            for (_, group, anew) in groups {
                self.pass_group(group, anew, now, out);
            }
            self.start_in_other_groups(&awake, now, out);
        }
        if !self.awake.is_empty() {
            reached!(self, "unfinished passes");
        }
    }

    fn pass_group(&mut self, group: &str, anew: bool, now: Now, out: &mut Out) {
        if self.capacity.large_enough(group, &Amount::default()).is_empty() {
            // After a restart everybody waits for the nodes to come back.
            self.heads.remove(group);
            return self.drop_reservations(|(g, _)| g == group);
        }
        let mut skip = BTreeSet::new();
        if anew || !self.keep_head(group, now, out) {
            self.heads.remove(group);
            self.serve(group, Mode::Leading, &mut skip, now, out);
        }
        let head = self.heads.get(group).copied();
        if !planted!(self, ReservationLeftBehind) {
            self.drop_reservations(|(g, r)| g == group && head != Some(r.job));
        }
        self.settle_claims(group, now, out);
        if head.is_some_and(|head| self.gathering.contains_key(&head)) {
            return;
        }
        if head.is_some() && self.policy.backfill != Backfill::None {
            self.serve(group, Mode::Entitled, &mut skip, now, out);
        }
        // As fillers they would all have to leave at the moment at which the head starts, when room is scarce.
        let waits = |core: &Self| core.reservations.get(group).is_some_and(|r| !r.waits.is_empty());
        if let Some(head) = head.filter(|_| self.policy.backfill == Backfill::Opportunistic && waits(self))
            && self.largest_passing(group) > 0
        {
            self.serve(group, Mode::Passing, &mut BTreeSet::new(), now, out);
            if self.reservations.get(group).is_some_and(|r| r.stale) {
                self.reserve(head, now, out);
            }
        }
        if matches!(self.policy.backfill, Backfill::Opportunistic | Backfill::Easy) {
            self.serve(group, Mode::Filling, &mut BTreeSet::new(), now, out);
        }
        let timed = |core: &Self| core.reservations.get(group).is_some_and(|r| r.shadow.is_some());
        if self.policy.backfill == Backfill::Opportunistic
            && self.uses_baseline()
            && waits(self)
            && timed(self)
        {
            self.serve(group, Mode::InTime, &mut BTreeSet::new(), now, out);
        }
        if self.may_claim(group) {
            self.serve(group, Mode::Claiming, &mut BTreeSet::new(), now, out);
        }
        if self.policy.backfill == Backfill::Opportunistic && head.is_none() {
            self.promote(group, now, out);
        }
        self.grow(group, now, out);
    }

    /// Nodes up to which a job may take those that the head waits for; 0: none does.
    fn largest_passing(&self, group: &str) -> u32 {
        let nodes = self.census.nodes(group) * self.policy.overtake_permille as usize / 1_000;
        let head = self.heads.get(group).and_then(|head| self.jobs.get(head)).map_or(0, |j| j.spec.nodes);
        u32::try_from(nodes).ok().filter(|n| n.saturating_mul(PASSED) <= head).unwrap_or(0)
    }

    /// Whether the head of the group is still one that does not fit.
    fn keep_head(&mut self, group: &str, now: Now, out: &mut Out) -> bool {
        let Some(head) = self.heads.get(group).copied() else { return false };
        let candidate = self.candidate(head, &Scope::Group(group), &BTreeSet::new(), &mut RuledOut::new());
        let Some(head) = candidate.filter(|candidate| candidate.id == head) else { return false };
        matches!(self.offer(group, head, Mode::Leading, now, out), Err(Block::NoRoom | Block::Standby))
    }

    /// The job that is offered the turn of `holder` next. `None` once the holder has had its own offer.
    fn candidate(
        &self,
        holder: JobId,
        scope: &Scope<'_>,
        skip: &BTreeSet<ClassId>,
        ruled_out: &mut RuledOut,
    ) -> Option<Candidate> {
        let own = self.queue.class_of(holder).filter(|class| !skip.contains(class))?;
        let preferred = self.queue.ranked_before(self.jobs.get(&holder)?, scope, skip, ruled_out);
        let (id, class) = preferred.filter(|_| !planted!(self, UserRankIgnored)).unwrap_or((holder, own));
        Some(Candidate { id, class, holder })
    }

    /// Offers what is free to the jobs of a group, in the site's order.
    fn serve(&mut self, group: &str, mode: Mode, skip: &mut BTreeSet<ClassId>, now: Now, out: &mut Out) {
        let Some(mut scope) = self.scope(group, mode, now) else { return };
        // A head that has a claim keeps its turn among its equals: usage changes all the time, and
        // what comes free for one must not go to another.
        let owed = self
            .reservations
            .get(group)
            .filter(|r| mode == Mode::Leading && (!r.open || !r.leaving.is_empty()));
        let owed = owed.map(|r| r.job).filter(|_| order::by_user(&self.policy.order));
        let (mut last, mut ruled_out) = (None, RuledOut::new());
        while let Some(lane) = self.queue.lane_after(&scope, last.as_ref()) {
            last = Some(lane);
            while let Some(job) = owed.filter(|job| self.queue.lane_of(*job) == Some(lane))
                && let Some(candidate) = self.candidate(job, &scope, skip, &mut ruled_out)
            {
                match self.offer(group, candidate, mode, now, out) {
                    Err(Block::NoRoom | Block::Standby) => return,
                    Err(_) => {
                        skip.insert(candidate.class);
                    }
                    Ok(()) => break,
                }
            }
            let users = self.queue.users(&scope, &lane);
            let turn = |core: &Self, user| core.users.turn(user, now.mono).rounded();
            // Of users who have had about the same the one goes first whose job is the oldest.
            let mut turns: BTreeSet<(Turn, JobId, u32)> =
                users.into_iter().map(|(user, next)| (turn(self, user), next, user)).collect();
            // By user, whom they offered to last: the next one is behind it, since many may be in vain.
            let mut offered: BTreeMap<u32, Entry> = BTreeMap::new();
            while let Some((before, next, user)) = turns.pop_first() {
                let after = offered.get(&user);
                let Some(entry) = self.queue.next(&scope, &lane, user, after, skip) else { continue };
                let (_, id, _) = entry;
                if id > next {
                    turns.insert((before, id, user));
                    continue;
                }
                let Some(candidate) = self.candidate(id, &scope, skip, &mut ruled_out) else { continue };
                if candidate.id == id {
                    offered.insert(user, entry);
                }
                match self.offer(group, candidate, mode, now, out) {
                    Ok(()) => {
                        // Whoever got something goes behind those who now have less.
                        turns.insert((turn(self, user), id, user));
                        if !self.still_fit(&mut scope, group, mode) {
                            return;
                        }
                    }
                    Err(Block::NoRoom | Block::Standby) if mode == Mode::Leading => return,
                    Err(_) => {
                        skip.insert(candidate.class);
                        turns.insert((before, id, user));
                        self.narrow(&mut scope, candidate.class, group, mode);
                    }
                }
            }
        }
    }

    /// Whom it makes sense to look at: behind the head only those whom the free nodes could hold.
    /// `None`: nobody.
    fn scope<'a>(&mut self, group: &'a str, mode: Mode, now: Now) -> Option<Scope<'a>> {
        if mode == Mode::Leading {
            return Some(Scope::Group(group));
        }
        let (filling, reach) = (mode == Mode::Filling, self.reach(group, mode));
        if mode == Mode::Claiming {
            return self.claimants(group, now).map(Scope::Shapes);
        }
        let generation = self.capacity.generation;
        let idle = self.capacity.idle(group, &Amount::default(), reach);
        let largest = if mode == Mode::Passing { self.largest_passing(group) } else { u32::MAX };
        let must_suspend = filling && self.policy.backfill == Backfill::Opportunistic;
        let (mut fitting, mut in_vain) = (Vec::new(), Vec::new());
        for (id, shape) in self.queue.shapes(group) {
            let too_many = shape.whole && shape.nodes as usize > idle;
            let tried = self.tried.get(&id).is_some_and(|t| t.in_vain(filling, reach, generation));
            if too_many || tried || shape.nodes > largest || (must_suspend && !shape.suspendable) {
                continue;
            }
            if shape.whole || self.has_shared_room(shape, reach) {
                fitting.push(id);
            } else {
                in_vain.push(id);
            }
        }
        for id in in_vain {
            self.remember(id, filling, reach, generation);
        }
        (!fitting.is_empty()).then_some(Scope::Shapes(fitting))
    }

    /// A start has taken something away: only those whom the free nodes could hold before, and still can,
    /// are left to look at. Returns whether anybody is.
    fn still_fit(&mut self, scope: &mut Scope<'_>, group: &str, mode: Mode) -> bool {
        let Scope::Shapes(shapes) = scope else { return true };
        let reach = self.reach(group, mode);
        let idle = self.capacity.idle(group, &Amount::default(), reach);
        shapes.retain(|id| {
            self.queue.shape(*id).is_some_and(|shape| match shape.whole {
                true => shape.nodes as usize <= idle,
                false => self.has_shared_room(shape, reach),
            })
        });
        !shapes.is_empty()
    }

    /// Whether enough nodes have room for a job that shares them.
    fn has_shared_room(&self, shape: &Shape, reach: Kept) -> bool {
        match shape.nodes {
            1 => self.capacity.room(&shape.group, &shape.each, reach, &BTreeSet::new()).is_some(),
            nodes => self.capacity.available(&shape.group, &shape.each, false, reach) >= nodes as usize,
        }
    }

    /// Where a job of a shape did not fit, none of the others does: a look at each would cost more
    /// than all that a pass does else.
    fn narrow(&self, scope: &mut Scope<'_>, class: ClassId, group: &str, mode: Mode) {
        let (Scope::Shapes(shapes), Some(shape)) = (scope, self.queue.shape_of(class)) else { return };
        if mode == Mode::Claiming {
            match self.may_claim(group) {
                true => shapes.retain(|s| *s != shape || !self.asked.contains_key(s)),
                false => shapes.clear(),
            }
            return;
        }
        let (filling, kept) = (mode == Mode::Filling, self.reach(group, mode));
        let tried = self.tried.get(&shape);
        if tried.is_some_and(|t| t.in_vain(filling, kept, self.capacity.generation)) {
            shapes.retain(|s| *s != shape);
        }
    }

    fn remember(&mut self, shape: ShapeId, filling: bool, kept: Kept, generation: u64) {
        if self.tried.len() > 100_000 {
            // Shapes come and go; this only bounds the memory.
            self.tried.clear();
        }
        let tried = self.tried.entry(shape).or_default();
        *(if filling { &mut tried.filling } else { &mut tried.entitled }) = Some((generation, kept));
    }

    /// Nodes that may be taken.
    fn reach(&self, group: &str, mode: Mode) -> Kept {
        match mode {
            Mode::Leading => Kept::Claimed,
            Mode::Passing | Mode::Claiming | Mode::InTime => Kept::Held,
            Mode::Entitled if planted!(self, HeadOvertaken) => Kept::Held,
            Mode::Entitled => Kept::Open,
            // Nodes whose occupants are leaving for the head will be needed in a moment.
            Mode::Filling => match self.reservations.get(group) {
                Some(r) if r.waits.is_empty() => Kept::Open,
                _ => Kept::Held,
            },
        }
    }

    /// Starts a job if it may and fits. The first that does not fit is the head of its group: it
    /// gets a claim to nodes.
    fn offer(
        &mut self,
        group: &str,
        candidate: Candidate,
        mode: Mode,
        now: Now,
        out: &mut Out,
    ) -> Result<(), Block> {
        let Candidate { id, class, holder } = candidate;
        reached!(self, "offers");
        let is_head = self.heads.get(group) == Some(&id);
        if mode == Mode::Claiming {
            if !is_head && self.may_fill(id, now) && self.claim(id, now, out) {
                self.asked_in_vain(class, now);
            }
            return Err(Block::NoRoom);
        }
        let may = match mode {
            Mode::Passing => !is_head && self.jobs.get(&id).is_some_and(|job| job.spec.role.is_none()),
            Mode::Filling => self.may_fill(id, now),
            Mode::InTime => !is_head && self.ends_in_time(id, now),
            _ => true,
        };
        if !may {
            return Err(Block::NoRoom);
        }
        let started = self.try_start(candidate, mode, self.reach(group, mode), now, out);
        if mode == Mode::Filling && is_head && started.is_ok() {
            // There was room for it, if not for standbys besides: it fills those, and somebody else is the head.
            reached!(self, "heads on standbys");
            self.wake(group, true);
        }
        if mode == Mode::Leading && matches!(started, Err(Block::NoRoom | Block::Standby)) {
            self.take_turn(id, holder, now, out);
            self.heads.insert(group.to_owned(), id);
            // It has a better one now.
            self.drop_claim(id);
            // Where nothing passes a head, and it displaces nobody, it needs no claim.
            if self.policy.backfill != Backfill::None || !self.policy.preemption.is_empty() {
                self.reserve(id, now, out);
            }
        }
        started
    }

    fn may_fill(&self, id: JobId, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id) else { return false };
        match self.policy.backfill {
            // One role that had to give way would take all others with it.
            Backfill::Opportunistic if job.spec.role.is_some() => false,
            Backfill::Opportunistic => {
                job.spec.suspendable && job.suspended_lately(now) < self.policy.suspensions_per_hour as usize
            }
            Backfill::Easy => self.ends_in_time(id, now),
            Backfill::None | Backfill::Unreserved => false,
        }
    }

    /// Whether a job is over before the head's nodes are free.
    fn ends_in_time(&self, id: JobId, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id) else { return false };
        let left = job.unused_limit_ms();
        let ends = now.mono.after(Duration::from_millis(left));
        let shadow = self.reservations.get(&job.spec.group).and_then(|r| r.shadow);
        job.spec.time_limit_ms > 0 && shadow.is_some_and(|s| ends <= s)
    }

    /// What filled becomes entitled.
    fn promote(&mut self, group: &str, now: Now, out: &mut Out) {
        for id in self.opportunistic.clone() {
            let Some(job) = self.jobs.get(&id).filter(|j| j.spec.group == group) else { continue };
            let idle = self.capacity.idle(group, &job.spec.request(), Kept::Open);
            if idle < self.policy.standbys(group) as usize {
                continue;
            }
            if !job.attempt().is_some_and(|a| matches!(a.stage, Stage::Preparing | Stage::Running)) {
                continue;
            }
            let held = job.held(&self.policy);
            let owner = Owner::of(job);
            if !self.quota_allows(id, &owner, held) {
                continue;
            }
            reached!(self, "promotions");
            self.ledger.charge(owner, held);
            self.opportunistic.remove(&id);
            if let Some(job) = self.jobs.get_mut(&id) {
                job.version += 1;
                if let Some(attempt) = job.attempts.last_mut() {
                    attempt.opportunistic = None;
                }
            }
            out.dirty_jobs.insert(id);
            self.watch_attempt(id, now);
        }
    }

    /// Tells the head of a group that a job starts on nodes that it may be waiting for.
    fn take_from_head(&mut self, group: &str, id: JobId, nodes: &[NodeId], mode: Mode) {
        if mode == Mode::InTime {
            // The head goes on waiting for these nodes: this one is off them by then.
            if let Some(reservation) = self.reservations.get_mut(group) {
                reservation.present.insert(id);
            }
        } else if mode != Mode::Filling && !planted!(self, HeadOvertaken) {
            self.overrun(group, id, nodes, mode == Mode::Leading);
        }
    }

    /// Starts all roles of a job. `mode` is that of the pass in which `offered` had its turn.
    fn start_roles(&mut self, offered: JobId, placement: &Placement, mode: Mode, now: Now, out: &mut Out) {
        reached!(self, "jobs with roles");
        self.drop_reservations(|(_, r)| placement.iter().any(|(id, _)| *id == r.job));
        let served = self.jobs.get(&offered).map(|job| job.spec.group.clone());
        for (id, nodes) in placement {
            let Some(job) = self.jobs.get_mut(id) else { continue };
            if job.spec.is_side_role() {
                (job.failures, job.hang_restarts) = (0, 0);
            }
            let group = job.spec.group.clone();
            self.take_from_head(
                &group,
                *id,
                nodes,
                if served.as_ref() == Some(&group) { mode } else { Mode::Leading },
            );
            self.leave_line(*id);
            self.start(*id, nodes, None, now, out);
        }
    }

    fn try_start(
        &mut self,
        Candidate { id, class, holder }: Candidate,
        mode: Mode,
        kept: Kept,
        now: Now,
        out: &mut Out,
    ) -> Result<(), Block> {
        let (generation, filling) = (self.capacity.generation, mode == Mode::Filling);
        // Who may not start at all is never a head, whatever is known of the room for it.
        self.own_limits(self.jobs.get(&id).ok_or(Block::TooLarge)?, filling)?;
        let Some(shape) = self.queue.shape_of(class) else { return Err(Block::TooLarge) };
        let Some(job) = self.jobs.get(&id) else { return Err(Block::TooLarge) };
        if job.spec.role.is_some() {
            // Only a job that may become the head needs the search to tell whether it can ever fit.
            let is_head = self.reservations.get(&job.spec.group).is_some_and(|r| r.job == id && !r.stale);
            if (mode != Mode::Leading || is_head) && !self.each_role_has_room(job, kept) {
                return Err(Block::NoRoom);
            }
            let placement = self.place_roles(job, kept, now).map_err(|(block, _)| block)?;
            self.take_turn(id, holder, now, out);
            self.start_roles(id, &placement, mode, now, out);
            return Ok(());
        }
        let in_vain = self.tried.get(&shape).is_some_and(|t| t.in_vain(filling, kept, generation));
        if in_vain && (filling || !self.made_way(job)) {
            return Err(Block::NoRoom);
        }
        match self.choose(job, filling, kept, now) {
            Ok(nodes) if self.gathers(id, nodes.len(), now) => Err(Block::NoRoom),
            Ok(nodes) => {
                let job = self.jobs.get(&id).ok_or(Block::TooLarge)?;
                let opportunistic = if filling && self.policy.backfill == Backfill::Opportunistic {
                    let beyond = !self.quota_allows(id, &Owner::of(job), self.held_on(job, nodes.iter()));
                    Some(if beyond { Opportunistic::OverQuota } else { Opportunistic::Fill })
                } else {
                    None
                };
                let group = job.spec.group.clone();
                self.take_from_head(&group, id, &nodes, mode);
                self.take_turn(id, holder, now, out);
                self.start(id, &nodes, opportunistic, now, out);
                Ok(())
            }
            Err(block) => {
                self.gathering.remove(&id);
                let job = self.jobs.get(&id).ok_or(Block::TooLarge)?;
                // Near a maintenance window it depends on the job's own time limit, or on the nodes that it names.
                if matches!(block, Block::NoRoom | Block::Standby) && self.barred_nodes(job, now).is_empty() {
                    self.remember(shape, filling, kept, generation);
                }
                Err(block)
            }
        }
    }
}
