//! The background workers. None of them keeps anything of its own: what is left to do follows from
//! the tables, so a restart loses nothing, and an order that was answered is carried out.

use crate::coding::Refill;
use crate::event::Write;
use crate::faults::FaultKind;
use crate::moves::Cause;
use crate::planner::Planner;
use crate::rebalance::Rebalance;
use crate::replication::Replicate;
use crate::state::{ManagerState, Work};
use firefly_control::{Activity, Status, Worker, worker_info};
use firefly_proto::mgmtd::WorkerInfo;
use firefly_types::{ByteSize, ChainId, NodeId, TargetId};
use fs3_core::chain::{PublicState, rotate_chain};
use fs3_core::target::Resync;
use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) trait ManagerWorker: Worker<ManagerState> + Sync {
    /// Does what may be done now; called often.
    fn work(&self, state: &mut ManagerState, planner: &mut Planner, work: &mut Work);
}

const WORKERS: [&dyn ManagerWorker; 7] = [&Rotate, &Rebuild, &Refill, &Drain, &Rebalance, &Scrub, &Replicate];

/// One chain in this many is rotated at a time.
const ROTATION_SHARE: usize = 128;

impl ManagerState {
    pub(crate) fn run_workers(&mut self, work: &mut Work) {
        if self.now < self.works_at {
            return;
        }
        self.works_at = self.now.after(crate::config::ms(self.timing.heartbeat_ms));
        self.store_progress(work);
        self.recover_chains(work);
        self.trim_chains(work);
        self.find_slow_disks(work);
        self.judge_reachability(work);
        self.find_low_space(work);
        let mut planner = Planner::new(self);
        self.evict(&planner);
        self.follow_growth(&planner, work);
        for worker in WORKERS {
            worker.work(self, &mut planner, work);
        }
    }

    /// How far each worker is.
    pub fn workers(&self) -> Vec<WorkerInfo> {
        WORKERS.iter().map(|worker| worker_info(*worker, self)).collect()
    }

    /// Whether the node may receive another target now.
    pub(crate) fn has_intake(&self, planner: &Planner, node: NodeId) -> bool {
        planner.index(node).map(|at| &planner.disks[at]).is_some_and(|disk| {
            disk.incoming < self.settings.moves_per_node as usize || self.has_growth_intake(disk)
        })
    }

    pub(crate) fn moves_of(&self, cause: Cause) -> usize {
        let of = |id: &&ChainId| {
            self.chains.get(id).and_then(|e| e.moving).is_some_and(|m| m.cause.kind() == cause)
        };
        self.moving.iter().filter(of).count()
    }

    /// How far those targets are that take others' places for this cause.
    pub(crate) fn copying(&self, cause: Cause) -> String {
        let moves = self.moving.iter().filter_map(|id| self.chains.get(id)?.moving);
        let filled = moves.filter(|m| m.cause.kind() == cause).filter_map(|m| self.target_status(m.to));
        let (mut copied, mut bytes, mut chunks) = (0, 0, 0);
        for Resync { copied: c, copied_bytes, chunks: all, kept, .. } in filled.map(|s| s.resync) {
            (copied, bytes, chunks) = (copied + c, bytes + copied_bytes, chunks + all - kept.min(all));
        }
        format!("{copied} of {chunks} chunks copied ({})", ByteSize(bytes))
    }

    pub(crate) fn intake_throttle(&self) -> String {
        format!("{} target(s) at a time per receiving node (moves_per_node)", self.settings.moves_per_node)
    }
}

/// Turns chains back to their preferred order: after a server has returned, its targets stand at
/// the ends of their chains, and the heads, which take all writes, on fewer nodes.
struct Rotate;

impl Rotate {
    fn turned(state: &ManagerState) -> impl Iterator<Item = ChainId> + '_ {
        let is_turned = |entry: &crate::ChainEntry| {
            entry.moving.is_none() && rotate_chain(&entry.chain, &entry.preferred).is_some()
        };
        state.chains.iter().filter(move |(_, entry)| is_turned(entry)).map(|(id, _)| *id)
    }

    fn fills(state: &ManagerState) -> usize {
        state.chains.values().filter(|e| e.chain.in_state(PublicState::Syncing).next().is_some()).count()
    }
}

impl Worker<ManagerState> for Rotate {
    fn name(&self) -> &'static str {
        "rotate"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        let chains = state.chains.len().div_ceil(ROTATION_SHARE);
        format!(
            "{chains} chain(s) per {} ms, paused while targets resync (rotate_ms)",
            state.timing.rotate_ms
        )
    }

    fn status(&self, state: &ManagerState) -> Status {
        let (turned, fills) = (Self::turned(state).count() as u64, Self::fills(state));
        match (turned, fills) {
            (0, _) => Status::idle("every healthy chain is in its preferred order"),
            (_, 0) => Status {
                activity: Activity::Working,
                done: 0,
                total: turned,
                detail: format!("{turned} chains to rotate"),
            },
            _ => Status {
                activity: Activity::Blocked,
                done: 0,
                total: turned,
                detail: format!("{turned} chains to rotate after {fills} chains have resynced"),
            },
        }
    }
}

impl ManagerWorker for Rotate {
    fn work(&self, state: &mut ManagerState, _: &mut Planner, work: &mut Work) {
        if state.now < state.rotates_at || Self::fills(state) > 0 {
            return;
        }
        for id in Self::turned(state).take(state.chains.len().div_ceil(ROTATION_SHARE)).collect::<Vec<_>>() {
            state.rotates_at = state.now.after(crate::config::ms(state.timing.rotate_ms));
            let entry = &state.chains[&id];
            if let Some(next) = rotate_chain(&entry.chain, &entry.preferred) {
                state.adopt(next, work);
            }
        }
    }
}

/// Gives the places of targets that have been out too long to new ones on other nodes.
struct Rebuild;

impl Rebuild {
    /// Targets that are out while their chain serves, and whether their time is over.
    fn lost(state: &ManagerState) -> Vec<(TargetId, bool)> {
        let after = crate::config::ms(state.timing.rebuild_after_ms);
        let serves = |t: &TargetId| {
            let entry = state.owners.get(t).and_then(|(_, id)| state.chains.get(id));
            entry.is_some_and(|e| (e.moving.is_none() || state.has_stalled_move(e.chain.id)) && !e.is_down())
        };
        let out = state.out_since.iter().filter(|(t, _)| serves(t));
        let is_due =
            |t: TargetId, out: Duration| out >= after || state.must_move(t) || Self::blocks_writers(state, t);
        out.map(|(t, since)| (*t, is_due(*t, state.now.since(*since)))).collect()
    }

    /// Lets the target's chain try again on the disks that have failed it. Of three machines, only one can take a replica.
    fn forget_failed_moves(state: &mut ManagerState, target: TargetId) {
        let id = state.owners.get(&target).map(|(_, id)| *id);
        let (now, delay) = (state.now, crate::config::ms(state.timing.early_rebuild_ms));
        state.failed_moves.retain(|(chain, _), at| Some(*chain) != id || now.since(*at) < delay);
    }

    /// Whether writers have been waiting for the target for `early_rebuild_ms`. If its server is unreachable, they also
    /// waited while that was detected.
    fn blocks_writers(state: &ManagerState, target: TargetId) -> bool {
        let (Some((_, id)), Some(since)) = (state.owners.get(&target), state.out_since.get(&target)) else {
            return false;
        };
        let head = state.chain(*id).and_then(|chain| chain.in_state(PublicState::Serving).next());
        let is_unreachable = state.fault_of(target) == Some(FaultKind::Unreachable);
        let detection = if is_unreachable { 2 * state.timing.lease() } else { Duration::ZERO };
        state.now.since(*since) + detection >= crate::config::ms(state.timing.early_rebuild_ms)
            && !state.is_writable(*id)
            && head
                .and_then(|head| state.current_status(head))
                .is_some_and(|status| status.has_blocked_writes)
    }
}

impl Worker<ManagerState> for Rebuild {
    fn name(&self) -> &'static str {
        "rebuild"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        state.intake_throttle()
    }

    fn status(&self, state: &ManagerState) -> Status {
        let lost = Self::lost(state);
        let overdue: Vec<TargetId> = lost.iter().filter(|(_, over)| *over).map(|(t, _)| *t).collect();
        let total = overdue.len() as u64;
        let planner = Planner::new(state);
        let why = overdue.iter().find_map(|t| planner.destination(*t, true).err());
        let minutes = crate::config::ms(state.timing.rebuild_after_ms).as_secs_f64() / 60.0;
        let under_way = state.moves_of(Cause::Rebuild) as u64;
        if under_way > 0 && why.is_none() {
            let detail = format!(
                "{total} targets are waiting for a rebuild, {under_way} in progress: {}",
                state.copying(Cause::Rebuild)
            );
            return Status { activity: Activity::Working, done: 0, total: total + under_way, detail };
        }
        match (lost.len(), overdue.len(), why) {
            (0, ..) => Status::idle("no target is offline"),
            (n, 0, _) => Status::idle(format!(
                "{n} targets are offline; each is rebuilt elsewhere after {minutes:.1} min"
            )),
            (_, _, Some(why)) => Status { activity: Activity::Blocked, done: 0, total, detail: why },
            (..) => Status {
                activity: Activity::Working,
                done: 0,
                total,
                detail: format!("{total} targets are waiting for a rebuild"),
            },
        }
    }
}

impl ManagerWorker for Rebuild {
    fn work(&self, state: &mut ManagerState, planner: &mut Planner, work: &mut Work) {
        let due: BTreeSet<TargetId> =
            Self::lost(state).into_iter().filter(|(_, is_due)| *is_due).map(|(t, _)| t).collect();
        for target in due.iter().copied() {
            let out = state.out_since.get(&target).map_or(Duration::ZERO, |since| state.now.since(*since));
            let is_early = out < crate::config::ms(state.timing.rebuild_after_ms);
            let destination = planner.destination(target, true);
            if destination.is_err() && Self::blocks_writers(state, target) {
                Self::forget_failed_moves(state, target);
            }
            if let Ok(node) = destination
                && (state.has_intake(planner, node) || Self::blocks_writers(state, target))
            {
                // A chain has one move at a time. `trim_chains` removes the lost target after the stalled one.
                if let Some(&(_, id)) =
                    state.owners.get(&target).filter(|(_, id)| state.has_stalled_move(*id))
                {
                    let members = state.chains[&id].chain.members.iter();
                    if members.filter(|member| !due.contains(&member.target)).count() <= state.copies(id) {
                        state.add_replica(planner, target, node, work);
                    }
                    continue;
                }
                state.start_move(
                    planner,
                    target,
                    node,
                    if is_early { Cause::EarlyRebuild } else { Cause::Rebuild },
                    work,
                );
            }
        }
    }
}

/// Moves the targets of nodes that are to be emptied.
struct Drain;

impl Drain {
    fn left(state: &ManagerState) -> Vec<TargetId> {
        // A disk with a fault serves the chains that need it, until they have been copied. Its other targets are rebuilt.
        let is_needed = |node: &NodeId, target: TargetId| {
            state.needs_evacuation(*node)
                && !state.evicted.contains(node)
                && state.state_of(target) == Some(PublicState::Serving)
        };
        let drains = |node: &NodeId| state.nodes.get(node).is_some_and(|n| n.draining);
        state
            .owners
            .iter()
            .filter(|(t, (node, _))| drains(node) || is_needed(node, **t))
            .map(|(t, _)| *t)
            .collect()
    }

    /// A target that goes away, or one that comes to a node that has begun to be emptied since.
    fn is_moving(state: &ManagerState, target: TargetId) -> bool {
        state.owners.get(&target).and_then(|(_, id)| state.chains.get(id)).is_some_and(|e| e.moving.is_some())
    }
}

impl Worker<ManagerState> for Drain {
    fn name(&self) -> &'static str {
        "drain"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        state.intake_throttle()
    }

    fn status(&self, state: &ManagerState) -> Status {
        let left = Self::left(state);
        let under_way = state.moves_of(Cause::Drain) + state.moves_of(Cause::Replace);
        if left.is_empty() && under_way == 0 {
            return Status::idle("no node is draining");
        }
        let planner = Planner::new(state);
        let mut waiting = left.iter().filter(|t| !Self::is_moving(state, **t));
        let why = waiting.find_map(|t| planner.destination(*t, false).err());
        let cause =
            if state.moves_of(Cause::Replace) > 0 && left.is_empty() { Cause::Replace } else { Cause::Drain };
        let detail = format!(
            "{} targets to move, {under_way} in progress: {}",
            left.len().max(under_way),
            state.copying(cause)
        );
        Status {
            activity: if why.is_some() { Activity::Blocked } else { Activity::Working },
            done: 0,
            total: left.len().max(under_way) as u64,
            detail: why.map_or(detail.clone(), |why| format!("{detail}; {why}")),
        }
    }
}

impl ManagerWorker for Drain {
    fn work(&self, state: &mut ManagerState, planner: &mut Planner, work: &mut Work) {
        for target in Self::left(state) {
            if !Self::is_moving(state, target)
                && let Ok(node) = planner.destination(target, false)
                && state.has_intake(planner, node)
            {
                state.start_move(planner, target, node, Cause::Drain, work);
            }
        }
    }
}

/// The scrub. Storage servers run it continuously. The manager sums up their reports, publishes their findings, and
/// ends a pass that an operator has ordered.
struct Scrub;

/// The reports of the serving targets.
#[derive(Default)]
struct ScrubTotals {
    targets: u64,
    done: u64,
    overdue: u64,
    sum: crate::ScrubProgress,
}

impl Scrub {
    fn totals(state: &ManagerState) -> ScrubTotals {
        let mut totals = ScrubTotals::default();
        for target in state.chains.values().flat_map(|e| e.chain.in_state(PublicState::Serving)) {
            totals.targets += 1;
            let Some(scrub) = state.target_status(target).map(|status| status.scrub) else { continue };
            let sum = &mut totals.sum;
            sum.last_finding = sum.last_finding.wrapping_add(scrub.last_finding);
            sum.chunks_bad += scrub.chunks_bad;
            totals.overdue += u64::from(scrub.is_overdue);
            if !state.tasks.scrubbing || scrub.pass == state.tasks.scrub_pass {
                totals.done += u64::from(scrub.done);
                sum.chunks_checked += scrub.chunks_checked;
                sum.chunks_total += scrub.chunks_total;
                sum.bytes_checked += scrub.bytes_checked;
                sum.blocks_repaired += scrub.blocks_repaired;
            }
        }
        totals
    }
}

impl Worker<ManagerState> for Scrub {
    fn name(&self) -> &'static str {
        "scrub"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        match state.tasks.scrubbing {
            true => format!("{}/s per disk", ByteSize(state.tasks.scrub_rate)),
            false => "a pass at least weekly, in at most 4 % of a busy disk's time".into(),
        }
    }

    fn status(&self, state: &ManagerState) -> Status {
        let ScrubTotals { targets, done, overdue, sum } = Self::totals(state);
        let (activity, pass) = match (state.tasks.scrubbing, overdue) {
            (true, _) => (Activity::Working, format!("pass {}", state.tasks.scrub_pass)),
            (false, 1..) => (Activity::Blocked, format!("overdue on {overdue} targets")),
            (false, 0) if done < targets => (Activity::Working, "continuous".into()),
            (false, 0) => (Activity::Idle, "continuous".into()),
        };
        let detail = format!(
            "{pass}: {done} of {targets} targets, {} chunks, {}; {} blocks repaired, {} chunks corrupt",
            sum.chunks_checked,
            ByteSize(sum.bytes_checked),
            sum.blocks_repaired,
            sum.chunks_bad
        );
        if activity == Activity::Idle {
            return Status::idle(detail);
        }
        Status { activity, done: sum.chunks_checked, total: sum.chunks_total, detail }
    }
}

impl ManagerWorker for Scrub {
    fn work(&self, state: &mut ManagerState, _: &mut Planner, work: &mut Work) {
        let ScrubTotals { targets, done, sum, .. } = Self::totals(state);
        // The metadata server learns from the routing table that there are files to name or to rebuild.
        work.publishes |=
            std::mem::replace(&mut state.published_findings, sum.last_finding) != sum.last_finding;
        if state.tasks.scrubbing && targets > 0 && done == targets {
            state.tasks.scrubbing = false;
            work.writes.insert(Write::Tasks);
            work.publishes = true;
            work.note(format!(
                "scrub {} is done: {} chunks, {} blocks repaired, {} chunks corrupt",
                state.tasks.scrub_pass, sum.chunks_checked, sum.blocks_repaired, sum.chunks_bad
            ));
        }
    }
}
