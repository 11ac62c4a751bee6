//! An attempt from the choice of its nodes to the barrier: what is booked, ordered and watched.

use crate::event::Order;
use crate::job::{
    ATTEMPTS_KEPT, Attempt, EndCause, Job, JobState, Opportunistic, RANKS_KEPT, RankSlot, RankState, Seat,
    Stage, Tally,
};
use crate::node::Node;
use crate::order;
use crate::quota::Owner;
use crate::rank_key::RankKey;
use crate::state::{Core, Out, reached};
use crate::time::{HOUR_MS, Now};
use crate::timers::Timer;
use firefly_types::{AttemptEpoch, JobId, NodeId, Rank};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The value of [`Attempt::gpu_types`].
pub(crate) fn gpu_types(seats: &[Seat], nodes: &BTreeMap<NodeId, Node>) -> Vec<String> {
    let model = |seat: &Seat| {
        let node = nodes.get(&seat.node).filter(|_| seat.amount.gpus + seat.amount.partial_gpu() > 0);
        node.map_or("", |node| node.record.info.gpu_type.as_str())
    };
    let mut models = Vec::from_iter(seats.iter().map(model));
    if let Some(first) = models.first().filter(|first| models.iter().all(|model| model == *first)) {
        models.truncate(usize::from(!first.is_empty()));
    }
    models.into_iter().map(str::to_owned).collect()
}

impl Core {
    /// Places a job.
    pub(crate) fn start(
        &mut self,
        id: JobId,
        nodes: &[NodeId],
        opportunistic: Option<Opportunistic>,
        now: Now,
        out: &mut Out,
    ) {
        self.queue.remove(id);
        self.waiting.remove(&id);
        self.gathering.remove(&id);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let epoch = AttemptEpoch(job.epoch().0 + 1);
        let (each, whole) = (job.spec.ranks_per_node, job.spec.whole());
        let user = self.users.known(&job.spec.user).unwrap_or(0);
        let mut ranks = Vec::with_capacity(nodes.len() * each as usize);
        let mut seats = Vec::with_capacity(nodes.len());
        let mut zones = BTreeSet::new();
        for (index, id_of_node) in nodes.iter().enumerate() {
            let Some(node) = self.nodes.get_mut(id_of_node) else { continue };
            let full = node.record.info.amount();
            let amount = if whole { full } else { job.spec.request() };
            let gpus = node.choose_gpus(&amount);
            let milli = if whole { 1_000 } else { amount.milli_of(&full) };
            node.take(id, u32::try_from(index).unwrap_or(u32::MAX), amount, gpus, whole);
            zones.insert(node.record.info.place.zone.clone());
            seats.push(Seat { node: *id_of_node, amount, milli, gpus, returned_unix_ms: 0 });
            self.users.take(user, milli, now.mono);
            for _ in 0..each {
                let rank = Rank(u32::try_from(ranks.len()).unwrap_or(u32::MAX));
                ranks.push(RankSlot {
                    rank,
                    node: *id_of_node,
                    state: RankState::Assigned,
                    pid: 0,
                    ports: Vec::new(),
                });
            }
        }
        let list: Vec<String> = nodes.iter().take(64).map(NodeId::to_string).collect();
        let more = if nodes.len() > 64 { format!(" and {} more", nodes.len() - 64) } else { String::new() };
        let way = match opportunistic {
            Some(Opportunistic::OverQuota) => ", over its quota: it can be preempted at any time",
            Some(Opportunistic::Fill) => ", as backfill on reserved nodes: it can be preempted at any time",
            None => "",
        };
        out.notes.push((id, epoch, format!("attempt {} starts on {}{more}{way}", epoch.0, list.join(" "))));
        if job.attempts.len() >= ATTEMPTS_KEPT {
            job.attempts.remove(0);
        }
        // Of a large job, only the newest attempt keeps its ranks: bounds the record.
        for old in job.attempts.iter_mut().filter(|a| a.ranks.len() > RANKS_KEPT) {
            old.ranks.clear();
            old.seats.clear();
        }
        job.attempts.iter_mut().for_each(|old| old.gpu_types.clear());
        let count = u32::try_from(ranks.len()).unwrap_or(u32::MAX);
        job.attempts.push(Attempt {
            epoch,
            stage: Stage::Preparing,
            started_unix_ms: now.unix_ms,
            running_unix_ms: 0,
            ended_unix_ms: 0,
            cause: None,
            end_reason: String::new(),
            master_port: 0,
            gpu_types: gpu_types(&seats, &self.nodes),
            seats,
            opportunistic,
            overdue: job.overdue_since.is_some(),
            step: 0,
            observed_step: 0,
            failure_step: None,
            ranks,
            since: now.mono,
            running_since: now.mono,
            saved_at: now.mono,
            progress_at: now.mono,
            suspend: None,
            exit_code: None,
            needs_fence: false,
            tally: Tally::default(),
        });
        if let Some(attempt) = job.attempts.last_mut() {
            attempt.tally = attempt.counted();
        }
        job.state = JobState::Starting;
        job.reason.clear();
        job.waited_ms = job.waited(now);
        job.waiting_unix_ms = 0;
        job.overdue_since = None;
        job.due_since = None;
        job.version += 1;
        if opportunistic.is_some() {
            self.opportunistic.insert(id);
            reached!(self, "opportunistic starts");
        } else {
            self.ledger.charge(Owner::of(job), job.held(&self.policy));
        }
        if zones.len() > 1 {
            self.crossing.insert(id);
            reached!(self, "jobs across zones");
        }
        if let Some((first, _)) = job.array {
            *self.arrays.entry(first).or_default() += 1;
        }
        self.active.insert(id);
        self.watch_growth(id);
        self.watch_budget(id, now);
        // After the nodes were taken: those that were held for it never look free to others.
        self.drop_reservations(|(_, r)| r.job == id);
        self.drop_claim(id);
        for node in nodes {
            if let Some(other) = self.nodes.get(node).and_then(|n| n.claimed_by) {
                reached!(self, "claims passed");
                self.drop_claim(other);
            }
        }
        for node in nodes {
            self.reindex(*node);
        }
        out.dirty_jobs.insert(id);
        // Or else a crash now would bring back ranks that have given up the slots just taken.
        out.dirty_jobs.append(&mut self.unsaved);
        self.watch_attempt(id, now);
        for rank in 0..count {
            let key = RankKey { job: id, epoch, rank: Rank(rank) };
            let node = self.jobs.get(&id).and_then(|j| j.attempt()).map(|a| a.ranks[rank as usize].node);
            out.orders.extend(node.zip(self.prepare_order(key)));
        }
    }

    /// The order that prepares a rank of a newest attempt.
    pub(crate) fn prepare_order(&self, key: RankKey) -> Option<Order> {
        let job = self.jobs.get(&key.job)?;
        let each = job.spec.ranks_per_node.max(1);
        let node_rank = key.rank.0 / each;
        let gpus = job.attempt()?.seats.get(node_rank as usize).map_or(0, |s| s.gpus);
        Some(Order::Prepare { key, node_rank, local_rank: key.rank.0 % each, gpus })
    }

    /// Sets the timers that an attempt's state calls for.
    pub(crate) fn watch_attempt(&mut self, id: JobId, now: Now) {
        let Some(job) = self.jobs.get(&id) else { return };
        let Some(attempt) = job.attempt() else { return };
        let epoch = attempt.epoch;
        let ms = Duration::from_millis;
        let mut timers = Vec::new();
        let mut set = |at, timer| timers.push((at, timer));
        match attempt.stage {
            Stage::Preparing => {
                set(attempt.since.after(ms(self.policy.start_timeout_ms)), Timer::Start(id, epoch));
            }
            Stage::Running | Stage::Suspending => {
                if job.spec.time_limit_ms > 0 {
                    let left = job.unused_limit_ms();
                    set(attempt.running_since.after(ms(left)), Timer::Limit(id, epoch));
                }
                if job.spec.progress_timeout_ms > 0 {
                    let at = attempt.progress_at.after(ms(job.spec.progress_timeout_ms));
                    set(at, Timer::Progress(id, epoch));
                }
                for rule in self.policy.demotions.iter().filter(|r| r.from == job.priority) {
                    let left = rule.after_ms.saturating_sub(job.ran_ms);
                    set(attempt.running_since.after(ms(left)), Timer::Demotion(id, epoch));
                }
                if attempt.stage == Stage::Suspending {
                    let since = attempt.suspend.as_ref().map_or(now.mono, |s| s.since);
                    set(since.after(self.suspend_grace(job)), Timer::Suspend(id, epoch));
                } else if job.spec.suspendable {
                    if self.growing.contains_key(&id) {
                        set(now.mono, Timer::Grow(id, epoch));
                    }
                    let from = attempt.running_since;
                    set(from.after(self.quantum(job.suspend_cost_ms)), Timer::Quantum(id, epoch));
                    let ends = order::slice_ends(self.time_slices(&job.spec.group).of(job), job.nodes());
                    let had = job.had_ms();
                    for end in ends.filter(|e| *e > had) {
                        set(from.after(ms(end - had)), Timer::Quantum(id, epoch));
                    }
                    // Whoever gave way as often as the site allows may have to again when the first of these
                    // times is an hour ago.
                    let most = self.policy.suspensions_per_hour as usize;
                    let first = most.checked_sub(1).and_then(|n| job.suspended_unix_ms.iter().rev().nth(n));
                    let left = first.map(|at| at.saturating_add(HOUR_MS).saturating_sub(now.unix_ms));
                    if let Some(left) = left.filter(|left| *left > 0) {
                        set(now.mono.after(ms(left)), Timer::Quantum(id, epoch));
                    }
                }
            }
            Stage::Ending | Stage::Ended => {}
        }
        for (at, timer) in timers {
            self.timers.set(at, timer);
        }
    }

    pub(crate) fn start_timeout(&mut self, id: JobId, epoch: AttemptEpoch, now: Now, out: &mut Out) {
        let Some(attempt) = self.jobs.get(&id).and_then(Job::attempt) else { return };
        if attempt.epoch != epoch || attempt.stage != Stage::Preparing {
            return;
        }
        let timeout = Duration::from_millis(self.policy.start_timeout_ms);
        let late = attempt.ranks.iter().find(|r| r.state == RankState::Assigned);
        let (who, node) = match late {
            Some(slot) => (format!("rank {} on {}", slot.rank.0, slot.node), slot.node),
            None => ("the port of rank 0".to_owned(), attempt.master()),
        };
        let reason = format!("{who} was not ready within {} s", timeout.as_secs());
        self.blame(node, id, &reason, now, out);
        self.begin_end(id, EndCause::StartTimeout, reason, now, out);
    }
}
