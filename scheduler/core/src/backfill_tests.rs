//! Who passes a job that waits, and who gives way to it, against rules that anybody can check by reading.

use crate::policy_tests::{bench, firm, gang};
use crate::unit_tests::{Bench, exit, spec};
use crate::*;
use firefly_types::{JobId, NodeId};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const HOUR: u64 = 3_600_000;

/// Backfill on unreserved nodes, naively: by age; the first that does not fit gets the nodes that are free the
/// soonest by the declared limits; others take what it does not wait for. `preset_tests.rs` tests EASY backfill.
#[derive(Default)]
struct Naive {
    idle: BTreeSet<NodeId>,
    /// By age: nodes wanted, hours declared.
    waiting: BTreeMap<JobId, (usize, u64)>,
    /// Hours declared, nodes still held.
    running: BTreeMap<JobId, (u64, Vec<NodeId>)>,
    head: Option<Head>,
}

struct Head {
    job: JobId,
    nodes: BTreeSet<NodeId>,
    /// Whose end it waits for.
    waits: BTreeSet<JobId>,
}

impl Naive {
    fn start(&mut self, job: JobId, from: &BTreeSet<NodeId>) -> bool {
        let (want, hours) = self.waiting[&job];
        if from.len() < want {
            return false;
        }
        let nodes: Vec<NodeId> = from.iter().copied().take(want).collect();
        self.idle.retain(|n| !nodes.contains(n));
        self.waiting.remove(&job);
        self.running.insert(job, (hours, nodes));
        true
    }

    fn open(&self) -> BTreeSet<NodeId> {
        let held = self.head.as_ref().map(|h| h.nodes.clone()).unwrap_or_default();
        self.idle.difference(&held).copied().collect()
    }

    fn serve(&mut self) {
        while let Some(first) = self.waiting.keys().next().copied() {
            if !self.start(first, &self.open()) && !self.start(first, &self.idle.clone()) {
                break;
            }
            self.head = self.head.take().filter(|h| h.job != first);
        }
        let Some(first) = self.waiting.keys().next().copied() else {
            self.head = None;
            return;
        };
        if self.head.as_ref().is_none_or(|h| h.job != first || h.waits.is_empty()) {
            self.head = Some(self.reserve(first));
        }
        let behind: Vec<JobId> = self.waiting.keys().copied().skip(1).collect();
        for job in &behind {
            self.start(*job, &self.open());
        }
    }

    /// Time stands still in these tests: who declared less is over sooner.
    fn reserve(&self, job: JobId) -> Head {
        let need = self.waiting[&job].0 - self.idle.len();
        let mut soonest: Vec<(u64, JobId)> = self.running.iter().map(|(id, (h, _))| (*h, *id)).collect();
        soonest.sort_unstable();
        let gain = |jobs: &[(u64, JobId)]| jobs.iter().map(|(_, id)| self.running[id].1.len()).sum::<usize>();
        let enough = (1..=soonest.len()).find(|n| gain(&soonest[..*n]) >= need).unwrap();
        soonest.truncate(enough);
        // Whoever is not needed after all, the last to end first.
        for i in (0..enough).rev() {
            let without = [&soonest[..i], &soonest[i + 1..]].concat();
            if gain(&without) >= need {
                soonest = without;
            }
        }
        let theirs = soonest.iter().flat_map(|(_, id)| &self.running[id].1);
        Head {
            job,
            nodes: self.idle.iter().chain(theirs).copied().take(self.waiting[&job].0).collect(),
            waits: soonest.iter().map(|(_, id)| *id).collect(),
        }
    }

    /// One node of a job is free.
    fn leave(&mut self, job: JobId, node: NodeId) {
        let (_, nodes) = self.running.get_mut(&job).unwrap();
        nodes.retain(|n| *n != node);
        if let Some(head) = &mut self.head
            && !nodes.iter().any(|n| head.nodes.contains(n))
        {
            head.waits.remove(&job);
        }
        if nodes.is_empty() {
            self.running.remove(&job);
        }
        self.idle.insert(node);
        self.serve();
    }
}

#[derive(Clone, Copy, Debug)]
enum Op {
    /// Nodes, hours declared.
    Submit(u32, u64),
    EndOldest,
    EndYoungest,
}

fn naive_agrees(nodes: u32, ops: &[Op]) -> Result<(), String> {
    let policy = Policy {
        order: vec![OrderBy::Age],
        backfill: Backfill::Unreserved,
        preemption: Vec::new(),
        packing: Packing::FirstFit,
        overdue_after_ms: 0,
        ..Policy::default()
    };
    let mut bench = Bench::with(policy, &vec![1; nodes as usize]);
    let mut naive = Naive { idle: (1..=nodes).map(NodeId).collect(), ..Naive::default() };
    for (i, op) in ops.iter().enumerate() {
        match *op {
            Op::Submit(want, hours) => {
                let limited = JobSpec { exclusive: true, time_limit_ms: hours * HOUR, ..spec(want, 1, 0, 0) };
                let id = bench.submit_spec(limited);
                naive.waiting.insert(id, (want as usize, hours));
                naive.serve();
            }
            Op::EndOldest | Op::EndYoungest => {
                let mut running = naive.running.keys();
                let job = if matches!(op, Op::EndOldest) { running.next() } else { running.next_back() };
                let Some(job) = job.copied() else { continue };
                if bench.state(job) == JobState::Starting {
                    bench.run(job);
                }
                for (rank, node) in (0..).zip(naive.running[&job].1.clone()) {
                    bench.say(job, rank, exit(0));
                    naive.leave(job, node);
                }
            }
        }
        let active = bench.core.jobs().filter(|j| !j.state.is_final());
        let seats = active.filter_map(|j| Some((j.id, j.attempt()?.seats.iter().map(|s| s.node).collect())));
        let placed: BTreeMap<JobId, Vec<NodeId>> = seats.collect();
        let expected: BTreeMap<JobId, Vec<NodeId>> =
            naive.running.iter().map(|(id, (_, nodes))| (*id, nodes.clone())).collect();
        if placed != expected {
            return Err(format!("after {i} of {ops:?}: {placed:?}, expected {expected:?}"));
        }
    }
    Ok(())
}

/// All sequences of these up to a length.
fn histories<T: Copy>(ops: &[T], longest: u32) -> impl Iterator<Item = Vec<T>> {
    let of = move |length: u32, code: usize| {
        (0..length).map(|i| ops[code / ops.len().pow(i) % ops.len()]).collect::<Vec<T>>()
    };
    (1..=longest).flat_map(move |length| (0..ops.len().pow(length)).map(move |code| of(length, code)))
}

#[test]
fn every_short_backfill_is_the_naive_one() {
    let ops = [Op::Submit(1, 1), Op::Submit(1, 3), Op::Submit(2, 2), Op::Submit(3, 1), Op::EndOldest];
    let mut count = 0;
    for history in histories(&ops, 5) {
        naive_agrees(3, &history).unwrap();
        count += 1;
    }
    println!("{count} histories");
}

/// Gangs with priorities, and whether they can give way.
type Gang = (u32, i32, bool);

/// Whoever is first in line displaces others exactly if that makes room for it, and nobody needlessly: judged
/// by a look at all who may be displaced.
fn displacement_is_right(nodes: u32, jobs: &[Option<Gang>]) -> Result<usize, String> {
    let policy = Policy {
        order: vec![OrderBy::Priority, OrderBy::Age],
        backfill: Backfill::None,
        preemption: vec![Displace::LowerPriority],
        overdue_after_ms: 0,
        quantum_ms: 0,
        quantum_costs: 0,
        suspensions_per_hour: u32::MAX,
        ..Policy::default()
    };
    let (mut b, mut displaced) = (bench(nodes, policy), 0);
    for job in jobs {
        match *job {
            Some((want, priority, true)) => _ = b.submit_spec(gang(want, "a", priority)),
            Some((want, priority, false)) => _ = b.submit_spec(firm(want, "a", priority)),
            None => {
                let first = b.core.jobs().find(|j| j.state == JobState::Running).map(|j| j.id);
                first.into_iter().for_each(|id| _ = b.end(id, 0));
            }
        }
        // Until nothing happens by itself any more.
        loop {
            let of =
                |state| b.core.jobs().filter(move |j| j.state == state).map(|j| j.id).collect::<Vec<_>>();
            for id in of(JobState::Starting) {
                b.run(id);
            }
            b.wait(0);
            let all: Vec<&Job> = b.core.jobs().filter(|j| !j.state.is_final()).collect();
            let size = |j: &&&Job| j.spec.nodes;
            let taken: u32 = all.iter().filter(|j| j.state != JobState::Pending).map(|j| j.spec.nodes).sum();
            let first =
                all.iter().filter(|j| j.state == JobState::Pending).min_by_key(|j| (-j.priority, j.id));
            let leaving: Vec<&&Job> = all.iter().filter(|j| j.state == JobState::Suspending).collect();
            let Some(first) = first else { break };
            let (id, missing) = (first.id, first.spec.nodes.saturating_sub(nodes - taken));
            let may =
                |j: &&&Job| j.spec.suspendable && j.priority < first.priority && j.state != JobState::Pending;
            let room: u32 = all.iter().filter(may).map(|j| size(&j)).sum();
            let gain: u32 = leaving.iter().map(size).sum();
            let told = || format!("{jobs:?}: {id} misses {missing}, could gain {room}, {leaving:?} leave");
            if missing == 0 {
                return Err(format!("{} and waits", told()));
            }
            if room < missing {
                if !leaving.is_empty() {
                    return Err(format!("in vain: {}", told()));
                }
                break;
            }
            let needless = leaving.iter().any(|j| gain - j.spec.nodes >= missing);
            if gain < missing || needless || !leaving.iter().all(may) {
                return Err(format!("not the right ones: {}", told()));
            }
            displaced += leaving.len();
            for victim in leaving.iter().map(|j| j.id).collect::<Vec<_>>() {
                b.end(victim, 85);
            }
            if b.state(id) != JobState::Starting {
                return Err(format!("{id} does not start on what was freed for it; {jobs:?}"));
            }
        }
    }
    Ok(displaced)
}

#[test]
fn every_short_displacement_is_needed_and_enough() {
    let ops = [Some((1, 0, true)), Some((1, 1, false)), Some((2, 1, true)), Some((3, 2, true)), None];
    let displaced: usize = histories(&ops, 5).map(|h| displacement_is_right(3, &h).unwrap()).sum();
    println!("{displaced} gave way");
    assert!(displaced > 1_000);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn long_backfills_are_the_naive_ones(
        nodes in 3..8u32,
        ops in prop::collection::vec(
            prop_oneof![
                4 => (1..4u32, 1..20u64).prop_map(|(nodes, hours)| Op::Submit(nodes, hours)),
                2 => Just(Op::EndOldest),
                1 => Just(Op::EndYoungest),
            ],
            1..60,
        ),
    ) {
        prop_assert_eq!(naive_agrees(nodes, &ops), Ok(()));
    }
}
