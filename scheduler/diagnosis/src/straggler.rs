//! The detection of a rank that slows the others down.
//!
//! A step lasts equally long on all ranks, so only a rank's own time is compared: the step without its waits. The
//! reference is the median of the ranks with the same work. A pipeline stage has no such peers, so its reference is
//! its own first steps.

use crate::bugs::{Bug, has_bug};
use crate::output::{Context, Output};
use crate::ranks::Rank;
use crate::record::close;
use crate::steps::{BLOCK_STEPS, Block, Parts, median};
use crate::text::rank_at;
use firefly_proto::scheduler::{Incident, IncidentKind};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A window has this many groups of blocks. All but one of them must be slow.
const WINDOW_GROUPS: usize = 7;
/// The blocks in a group. The longer window finds rarer pauses, and slowdowns in noisier jobs.
const GROUP_BLOCKS: [usize; 2] = [1, 3];
const MAX_HISTORY: usize = WINDOW_GROUPS * GROUP_BLOCKS[1];
/// The slowdown of a window that is reported.
const MIN_SLOWDOWN: f64 = 0.1;
/// The slowdown from which a group counts as slow.
const MIN_GROUP_SLOWDOWN: f64 = 0.04;
/// Printing a progress bar costs less than this.
const MIN_EXCESS_US: f64 = 2_000.0;
/// The excess in standard errors. It is high because thousands of ranks are tested every few steps.
const MIN_SIGNIFICANCE: f64 = 6.0;
/// The blocks from which the reference of a process without peers is taken.
const BASELINE_BLOCKS: usize = 3;
/// Rare pauses can dominate so few blocks, so a lower reference from up to this many replaces it.
const MAX_BASELINE_BLOCKS: usize = 9;
/// Where all processes wait for CPUs, the kernel's scheduler alone makes one wait up to this many times longer.
const MAX_RUN_QUEUE_RATIO: f64 = 3.0;
/// The time between two writes of the growing loss.
const STORE_INTERVAL_MS: i64 = 60_000;

/// One block of a process, compared with its reference.
#[derive(Clone, Copy, Debug, Default)]
struct Comparison {
    excess: Parts,
    /// The time by which a step was longer for it.
    delay: f64,
    total: f64,
    /// The time for which the reference waited for a CPU.
    usual_run_queue: f64,
    /// The variance that chance gives to the excess of one step.
    variance: f64,
}

#[derive(Clone, Debug, Default)]
struct History {
    node: u32,
    pid: u32,
    step: u64,
    baseline: Vec<Block>,
    comparisons: VecDeque<Comparison>,
}

/// A process that is slow throughout a window.
#[derive(Clone, Copy, Debug)]
struct Finding {
    mean: Comparison,
    group_blocks: usize,
}

fn mean(comparisons: &[Comparison]) -> Comparison {
    let mean = |value: &dyn Fn(&Comparison) -> f64| {
        comparisons.iter().map(value).sum::<f64>() / comparisons.len().max(1) as f64
    };
    Comparison {
        excess: Parts::from_fn(|part| mean(&|c| part(&c.excess))),
        delay: mean(&|c| c.delay),
        total: mean(&|c| c.total),
        usual_run_queue: mean(&|c| c.usual_run_queue),
        variance: mean(&|c| c.variance),
    }
}

impl Comparison {
    fn new(block: &Block, reference: &Parts, delay: f64, variance: f64) -> Self {
        let excess = Parts::from_fn(|part| part(&block.parts) - part(reference));
        Self { excess, delay, total: block.total, usual_run_queue: reference.run_queue, variance }
    }

    fn slowdown(&self) -> f64 {
        self.delay / (self.total - self.delay).max(self.total / 100.0).max(1.0)
    }

    /// Where all processes wait for CPUs about alike, none of them is the cause, so those waits are left out.
    fn without_shared_overload(self) -> Self {
        let waiting = self.excess.run_queue.clamp(0.0, self.delay.max(0.0));
        if waiting >= (MAX_RUN_QUEUE_RATIO - 1.0) * self.usual_run_queue || has_bug(Bug::OverloadIgnored) {
            return self;
        }
        Self { delay: self.delay - waiting, total: self.total - waiting - self.usual_run_queue, ..self }
    }
}

/// The median of each time. Pauses only lengthen a block, so the slowest blocks of a long baseline are left out.
fn median_block(blocks: &[Block]) -> Block {
    let mut sorted = blocks.to_vec();
    sorted.sort_by(|a, b| a.parts.own().total_cmp(&b.parts.own()));
    sorted.truncate(MAX_BASELINE_BLOCKS.div_ceil(2));
    Block {
        total: median(blocks.iter().map(|block| block.total)),
        variance: median(sorted.iter().map(|block| block.variance)),
        ..sorted[(sorted.len() - 1) / 2]
    }
}

impl History {
    /// The reference of a process without peers. A slowdown that begins in its later blocks does not raise it.
    fn reference(&self) -> Option<Block> {
        let (first, all) =
            (median_block(self.baseline.get(..BASELINE_BLOCKS)?), median_block(&self.baseline));
        let lower = if all.parts.own() < first.parts.own() { all } else { first };
        Some(Block { total: first.total.min(all.total), variance: first.variance.min(all.variance), ..lower })
    }

    fn latest(&self, blocks: usize) -> Option<Vec<Comparison>> {
        let start = self.comparisons.len().checked_sub(blocks)?;
        Some(self.comparisons.range(start..).copied().collect())
    }

    fn finding(&self) -> Option<Finding> {
        // This excludes most processes cheaply.
        self.comparisons.back().filter(|latest| latest.slowdown() >= MIN_GROUP_SLOWDOWN)?;
        GROUP_BLOCKS.into_iter().find_map(|group_blocks| {
            let blocks = self.latest(WINDOW_GROUPS * group_blocks)?;
            let mut groups: Vec<Comparison> = blocks.chunks(group_blocks).map(mean).collect();
            // The older groups can precede the onset, and a peer's pause can hide the delay in one.
            let mut recent = groups[2..].to_vec();
            recent.sort_by(|a, b| a.slowdown().total_cmp(&b.slowdown()));
            let recent = mean(&recent[usize::from(recent[0].slowdown() < recent[2].slowdown() * 0.7)..]);
            groups.sort_by(|a, b| a.slowdown().total_cmp(&b.slowdown()));
            // The fastest group may precede the onset, and the slowest may be a single event.
            let mean = mean(&groups[1..WINDOW_GROUPS - 1]).without_shared_overload();
            let error = (mean.variance / (blocks.len() as u64 * BLOCK_STEPS) as f64).sqrt();
            let is_significant =
                groups[1].slowdown() >= MIN_GROUP_SLOWDOWN && mean.delay >= MIN_SIGNIFICANCE * error;
            let is_large = mean.slowdown() >= MIN_SLOWDOWN && mean.delay >= MIN_EXCESS_US;
            (is_large && (is_significant || has_bug(Bug::NoiseIgnored)))
                .then_some(Finding { mean: recent, group_blocks })
        })
    }
}

/// A process's block, with the process's rank in the program.
type Member = (u32, Block);

#[derive(Clone, Debug, Default)]
pub(crate) struct Stragglers {
    /// By rank in the program.
    histories: BTreeMap<u32, History>,
    /// The basis of the open incident. It is absent after a restart of the scheduler.
    reported: Option<Finding>,
    /// The number of later estimates in its slowdown.
    estimates: f64,
    stored_at: i64,
    /// The largest set of processes without peers that have completed the same block.
    stages: BTreeSet<u32>,
}

impl Stragglers {
    /// Compares the blocks that all processes have completed.
    pub(crate) fn tick(&mut self, ranks: &mut [Rank], context: &mut Context<'_>) {
        while self.compare_next_block(ranks) {
            self.follow_incident(context);
            self.find(context);
        }
    }

    fn compare_next_block(&mut self, ranks: &mut [Rank]) -> bool {
        let mut trainers = Vec::new();
        for rank in ranks.iter_mut() {
            for trainer in rank.trainers.iter_mut().filter(|t| t.status.world_size > 1) {
                if !trainer.blocks.pending.is_empty() {
                    trainers.push((rank.node, trainer));
                } else if trainer.blocks.has_samples() && trainer.is_observed() && !rank.has_ended {
                    return false;
                }
            }
        }
        let Some(index) = trainers.iter().filter_map(|(_, t)| Some(t.blocks.pending.front()?.index)).min()
        else {
            return false;
        };
        let mut classes: BTreeMap<Option<u64>, Vec<Member>> = BTreeMap::new();
        for (node, trainer) in trainers {
            let Some(block) = trainer.blocks.pending.pop_front_if(|block| block.index == index) else {
                continue;
            };
            let status = &trainer.status;
            let history = self.histories.entry(status.process_rank).or_default();
            if (history.node, history.pid) != (node, status.pid) {
                *history = History { node, pid: status.pid, ..History::default() };
            }
            let steps = (index + 1).saturating_mul(BLOCK_STEPS);
            history.step = status.resumed_step.unwrap_or(0).saturating_add(steps);
            let has_peers = !status.is_pipelined || has_bug(Bug::PipelineStagesCompared);
            classes
                .entry(has_peers.then_some(status.workload))
                .or_default()
                .push((status.process_rank, block));
        }
        let mut unique = classes.remove(&None).unwrap_or_default();
        for class in classes.into_values() {
            if class.len() > 1 {
                self.compare_with_peers(class);
            } else {
                unique.extend(class);
            }
        }
        self.compare_with_baselines(&unique);
        true
    }

    fn compare_with_peers(&mut self, mut class: Vec<Member>) {
        if class.iter().any(|(_, block)| !block.has_wait) {
            class.iter_mut().for_each(|(_, block)| block.parts.computation = 0.0);
        }
        class.sort_by(|a, b| a.1.parts.own().total_cmp(&b.1.parts.own()));
        let middle = (class.len() - 1) / 2;
        let usual = Parts::from_fn(|part| median(class.iter().map(|(_, block)| part(&block.parts))));
        // A median of estimates from two or three steps would be too low.
        let sampling =
            class.iter().map(|(_, block)| block.sampling_variance).sum::<f64>() / class.len() as f64;
        let usual_variance = median(class.iter().map(|(_, block)| block.variance));
        for (position, (rank, block)) in class.iter().enumerate() {
            // No process is its own reference, or the faster of two could never be below it.
            let reference = class[if position == middle { middle + 1 } else { middle }].1;
            let delay = block.parts.own() - reference.parts.own();
            // The median of two is the lower one.
            let variance =
                2.0 * (if class.len() == 2 { reference.variance } else { usual_variance } + sampling);
            self.push(*rank, Comparison::new(block, &usual, delay, variance));
        }
    }

    fn compare_with_baselines(&mut self, members: &[Member]) {
        // The work changes over time, so all baselines must come from the same steps.
        let stages = BTreeSet::from_iter(members.iter().map(|(rank, _)| *rank));
        if stages.len() > self.stages.len() {
            self.stages.clone_from(&stages);
            self.histories.values_mut().for_each(|history| history.baseline.clear());
        }
        let is_complete = stages == self.stages;
        let mut known = Vec::new();
        for (rank, block) in members.iter().filter(|(_, block)| block.has_wait) {
            let Some(history) = self.histories.get_mut(rank) else { continue };
            known.extend(history.reference().map(|reference| (*rank, block, reference)));
            if history.baseline.len() < MAX_BASELINE_BLOCKS && is_complete {
                history.baseline.push(*block);
            }
        }
        if known.len() < 2 {
            return;
        }
        // Longer sequences or larger batches slow all stages down.
        let ratio = |block: &Block, first: &Block| block.parts.own() / first.parts.own().max(1.0);
        let mut ratios = Vec::from_iter(known.iter().map(|(_, block, first)| ratio(block, first)));
        ratios.sort_by(f64::total_cmp);
        // The slowest stage may be a straggler, which would raise the median.
        let growth = ratios[(ratios.len() - 2) / 2].midpoint(ratios[(ratios.len() - 1) / 2]).max(1.0);
        let longest = known.iter().map(|(.., first)| first.parts.own()).fold(0.0, f64::max);
        for (rank, block, first) in known {
            let reference = Parts::from_fn(|part| part(&first.parts) * growth);
            // A stage with time to spare delays nobody.
            let max_delay = (block.total - first.total * growth).max(block.parts.own() - longest * growth);
            let delay = (block.parts.own() - reference.own()).min(max_delay);
            // The error of the baseline does not average out.
            let variance = first.variance * growth * growth + block.sampling_variance;
            let variance = variance * (1 + MAX_HISTORY / BASELINE_BLOCKS) as f64;
            self.push(rank, Comparison::new(block, &reference, delay, variance));
        }
    }

    fn push(&mut self, rank: u32, comparison: Comparison) {
        let Some(History { comparisons, .. }) = self.histories.get_mut(&rank) else { return };
        if comparisons.len() == MAX_HISTORY {
            comparisons.pop_front();
        }
        comparisons.push_back(comparison);
    }

    /// Adds the latest block to the open incident's loss, or ends the incident.
    fn follow_incident(&mut self, context: &mut Context<'_>) {
        let Some(incident) = context.record.open(IncidentKind::Straggler) else { return };
        let Some(history) = incident.process_rank.and_then(|rank| self.histories.get(&rank)) else { return };
        let blocks = 3 * self.reported.map_or(GROUP_BLOCKS[1], |finding| finding.group_blocks);
        if let Some(latest) = history.comparisons.back() {
            let usual = median(history.comparisons.iter().map(|c| c.delay));
            incident.lost_ms +=
                lost_ms(latest, self.reported.map_or(usual, |finding| finding.mean.delay.max(usual)));
        }
        if let Some(finding) = history.finding() {
            // The first estimate is from few steps.
            self.estimates += 1.0;
            incident.slowdown += (finding.mean.slowdown() - incident.slowdown) / (self.estimates + 1.0);
        }
        // Ordinary pauses must not keep a large incident open.
        let max_usual = (incident.slowdown / 3.0).clamp(MIN_GROUP_SLOWDOWN, MIN_SLOWDOWN);
        if history.latest(blocks).is_some_and(|latest| mean(&latest).slowdown() < max_usual) {
            let line = format!("rank {} is no longer a straggler", incident.process_rank.unwrap_or(0));
            context.outputs.push(Output::Log(line));
            self.end_incident(context);
        } else if context.now.mono_ms - self.stored_at >= STORE_INTERVAL_MS {
            self.stored_at = context.now.mono_ms;
            context.store();
        }
    }

    fn end_incident(&mut self, context: &mut Context<'_>) {
        if let Some(incident) = context.record.open(IncidentKind::Straggler) {
            close(incident, context.now.unix_ms);
        }
        // The losses of these blocks have been counted.
        self.histories.values_mut().for_each(|history| history.comparisons.clear());
        context.store();
    }

    /// Opens an incident for the slowest process. A step waits only for that one, so there is one at a time.
    fn find(&mut self, context: &mut Context<'_>) {
        let findings: BTreeMap<u32, Finding> =
            self.histories.iter().filter_map(|(rank, history)| Some((*rank, history.finding()?))).collect();
        let Some((&rank, &finding)) =
            findings.iter().max_by(|a, b| a.1.mean.delay.total_cmp(&b.1.mean.delay))
        else {
            return;
        };
        if let Some(open) = context.record.open(IncidentKind::Straggler) {
            if open.process_rank != Some(rank) && finding.mean.slowdown() > 2.0 * open.slowdown {
                self.end_incident(context);
            }
            return;
        }
        let history = &self.histories[&rank];
        let (neighbours, others): (Vec<_>, Vec<_>) =
            self.histories.iter().partition(|(_, h)| h.node == history.node);
        let is_slow = |history: &History| {
            let latest = history.latest(WINDOW_GROUPS * finding.group_blocks);
            latest.is_some_and(|latest| mean(&latest).delay > finding.mean.delay / 2.0)
        };
        let is_node_slow =
            neighbours.len() > 1 && !others.is_empty() && neighbours.iter().all(|(_, h)| is_slow(h));
        let (cause, explanation) = cause(&finding.mean, is_node_slow);
        let window = history.latest(WINDOW_GROUPS * finding.group_blocks).unwrap_or_default();
        let window_ms = window.iter().map(|c| c.total).sum::<f64>() * BLOCK_STEPS as f64 / 1e3;
        let line = format!(
            "straggler at step {}: {} makes each step {:.0} % ({:.0} ms) slower; {explanation}",
            history.step,
            rank_at(rank, history.pid, history.node),
            finding.mean.slowdown() * 100.0,
            finding.mean.delay / 1e3,
        );
        context.report(Incident {
            kind: IncidentKind::Straggler.into(),
            began_unix_ms: context.now.unix_ms.saturating_sub(window_ms as u64),
            process_rank: Some(rank),
            node_id: Some(history.node),
            pid: history.pid,
            step: Some(history.step),
            cause: cause.into(),
            slowdown: finding.mean.slowdown(),
            lost_ms: window
                .iter()
                .map(|block| lost_ms(block, finding.mean.delay))
                .fold(0, u64::saturating_add),
            lines: vec![line],
            ..Incident::default()
        });
        (self.reported, self.estimates, self.stored_at) = (Some(finding), 0.0, context.now.mono_ms);
    }
}

/// The loss in one block. Far more than the usual delay is a hang, which has its own incident.
fn lost_ms(block: &Comparison, usual_delay: f64) -> u64 {
    let max_delay = 4.0 * usual_delay.max(0.0);
    (block.delay.clamp(0.0, max_delay).min(u32::MAX.into()) * BLOCK_STEPS as f64 / 1e3).round() as u64
}

fn cause(Comparison { excess, .. }: &Comparison, is_node_slow: bool) -> (&'static str, &'static str) {
    if excess.data >= excess.gc.max(excess.computation) {
        ("data", "it waits longer for data loading")
    } else if excess.gc >= excess.computation {
        ("gc", "it spends longer in garbage collection")
    } else if excess.run_queue > excess.computation / 2.0 && excess.cpu < excess.computation / 8.0 {
        // On a crowded node, more computation also means more waiting for a CPU, so the CPU time must be unchanged.
        ("node", "it waits for a CPU on its node")
    } else if is_node_slow {
        ("node", "all ranks on its node are slow")
    } else {
        ("computation", "its computation takes longer")
    }
}
