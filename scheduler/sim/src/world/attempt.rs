//! What agents and user code do: an attempt from the order to prepare to the last process's end.

use super::{World, life, node};
use crate::books::Use;
use crate::faults::{HOUR, Kind, MINUTE, SECOND};
use crate::random::fixed;
use crate::task::{End, Task};
use firefly_types::{AttemptEpoch, JobId, Rank};
use scheduler_core::{Event, Exit, JobState, Order, RankKey, RankReport, Reported};

/// From the order to stop to the last process's end.
const STOP: u64 = 1_500;
/// From the wish to suspend to the step boundary at which user code sees it.
const NOTICE: u64 = 2 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Preparing,
    AtBarrier,
    Opening,
    Loading,
    Working,
    /// Without storage.
    Stalled,
    /// Broken or hung.
    Stuck,
    Saving,
    Stopping,
}

/// An attempt as its processes see it.
#[derive(Clone, Debug)]
pub(super) struct Run {
    epoch: AttemptEpoch,
    phase: Phase,
    /// Distinguishes plans: only the newest counts.
    stamp: u32,
    /// By rank: machine, GPUs, whether its process is over.
    pub(super) seats: Vec<(u32, u32, bool)>,
    left: u32,
    /// GPUs of the processes that are not over.
    gpus: u64,
    /// Until when the books are kept.
    mark: u64,
    /// Work since the last checkpoint, and its GPU-milliseconds within the window.
    unsaved: u64,
    unsaved_gpu_ms: u64,
}

impl<'a> World<'a> {
    pub(super) fn task(&self, job: JobId) -> &'a Task {
        &self.tasks[self.lives[life(job)].task as usize]
    }

    pub(super) fn obey(&mut self, index: usize, order: &Order) {
        let key = order.key();
        match *order {
            Order::Prepare { gpus, .. } => self.prepare(index, key, gpus),
            // The rest is about the whole gang: rank 0 stands for all.
            Order::Start { .. } if key.rank.0 == 0 => self.plan(key.job, key.epoch, Phase::Opening, 50),
            Order::Suspend { .. } if key.rank.0 == 0 => {
                let life = &mut self.lives[life(key.job)];
                let Some(run) = life.run.as_ref().filter(|r| r.epoch == key.epoch) else { return };
                life.gave_way = true;
                self.counts.suspensions += u64::from(self.books.open(self.now));
                let save = match run.phase {
                    Phase::Working | Phase::Stalled => self.task(key.job).save_s * SECOND,
                    Phase::Opening | Phase::Loading => 0,
                    _ => return,
                };
                self.plan(key.job, key.epoch, Phase::Saving, NOTICE + save);
            }
            Order::Stop { .. } => {
                let run = self.lives[life(key.job)].run.as_ref();
                if run.is_some_and(|r| r.epoch == key.epoch && r.phase != Phase::Stopping) {
                    self.plan(key.job, key.epoch, Phase::Stopping, STOP);
                    self.lose(key.job);
                }
            }
            Order::Start { .. } | Order::Suspend { .. } | Order::Forget { .. } => {}
        }
    }

    fn prepare(&mut self, index: usize, key: RankKey, gpus: u64) {
        let (now, gpus) = (self.now, gpus.count_ones());
        let life = &mut self.lives[life(key.job)];
        if life.run.as_ref().is_none_or(|r| r.epoch != key.epoch) {
            debug_assert!(life.run.is_none(), "two attempts at a time");
            life.first_start.get_or_insert(now);
            if let Some(since) = life.waiting_since.take() {
                life.wait_until(now, since);
                self.books.waits(now, life.size, false);
            }
            life.run = Some(Box::new(Run {
                epoch: key.epoch,
                phase: Phase::Preparing,
                stamp: 0,
                seats: Vec::new(),
                left: 0,
                gpus: 0,
                mark: now,
                unsaved: 0,
                unsaved_gpu_ms: 0,
            }));
            self.counts.starts += u64::from(self.books.open(now));
            // Launchers, mounts and checks of large gangs wait for the slowest node.
            let nodes = f64::from(self.task(key.job).nodes.max(1));
            let slowest = fixed(self.seed, key.job.0, key.epoch.0.into());
            let ms = 5_000.0 + 1_500.0 * nodes.log2() + 5_000.0 * slowest;
            self.plan(key.job, key.epoch, Phase::Preparing, ms as u64);
        }
        if let Some(run) = &mut self.lives[super::life(key.job)].run {
            run.seats.push((u32::try_from(index).unwrap_or(u32::MAX), gpus, false));
            run.left += 1;
            run.gpus += u64::from(gpus);
        }
        self.change(index, |host| {
            host.held += u64::from(gpus);
            host.jobs.push(key.job);
        });
        debug_assert!(self.hosts[index].held <= self.hosts[index].gpus, "GPUs given twice");
    }

    /// The attempt goes into a phase that ends after `ms`.
    fn plan(&mut self, job: JobId, epoch: AttemptEpoch, phase: Phase, ms: u64) {
        let Some(mut run) = self.lives[life(job)].run.take() else { return };
        if run.epoch == epoch {
            self.account(&mut run);
            run.phase = phase;
            run.stamp += 1;
            self.at(self.now + ms, super::Next::Run(job, epoch, run.stamp));
        }
        self.lives[life(job)].run = Some(run);
    }

    /// Writes down what the attempt's GPUs did since the last time.
    pub(super) fn account(&mut self, run: &mut Run) {
        let gpu_ms = self.books.clip(run.mark, self.now) * run.gpus;
        let what = match run.phase {
            Phase::Working => {
                run.unsaved += self.now - run.mark;
                run.unsaved_gpu_ms += gpu_ms;
                run.mark = self.now;
                return;
            }
            Phase::Preparing | Phase::AtBarrier | Phase::Opening | Phase::Loading => Use::Start,
            Phase::Stalled | Phase::Stuck => Use::Stuck,
            Phase::Saving => Use::Save,
            Phase::Stopping => Use::Stop,
        };
        run.mark = self.now;
        self.books.used(what, gpu_ms);
    }

    /// All work so far is safe.
    pub(super) fn save(&mut self, job: JobId) {
        let life = &mut self.lives[life(job)];
        let Some(run) = &mut life.run else { return };
        life.done += std::mem::take(&mut run.unsaved);
        self.books.used(Use::Useful, std::mem::take(&mut run.unsaved_gpu_ms));
    }

    /// What was not saved is lost.
    fn lose(&mut self, job: JobId) {
        let Some(run) = &mut self.lives[life(job)].run else { return };
        run.unsaved = 0;
        self.books.used(Use::Lost, std::mem::take(&mut run.unsaved_gpu_ms));
    }

    pub(super) fn stuck(&mut self, job: JobId) {
        let Some(run) = &self.lives[life(job)].run else { return };
        if matches!(run.phase, Phase::Loading | Phase::Working | Phase::Stalled | Phase::Saving) {
            // Until somebody notices.
            self.plan(job, run.epoch, Phase::Stuck, 100 * 365 * 24 * HOUR);
        }
    }

    pub(super) fn stall(&mut self, job: JobId, ms: u64) {
        let Some(run) = &self.lives[life(job)].run else { return };
        if run.phase == Phase::Working {
            self.plan(job, run.epoch, Phase::Stalled, ms);
        }
    }

    pub(super) fn next_phase(&mut self, job: JobId, epoch: AttemptEpoch, stamp: u32) {
        let Some(run) = self.lives[life(job)].run.as_ref().filter(|r| r.epoch == epoch && r.stamp == stamp)
        else {
            return;
        };
        match run.phase {
            Phase::Preparing => self.prepared(job, epoch),
            Phase::Opening => {
                self.all_say(job, epoch, &Reported::Running);
                self.plan(job, epoch, Phase::Loading, self.task(job).load_s * SECOND);
            }
            Phase::Loading | Phase::Stalled => self.work(job, epoch),
            Phase::Working => self.worked(job, epoch),
            Phase::Saving => self.saved(job, epoch),
            Phase::Stopping => {
                let exit = Exit { signal: Some(15), ..Exit::default() };
                self.all_say(job, epoch, &Reported::Exited(exit));
            }
            Phase::AtBarrier | Phase::Stuck => {}
        }
    }

    fn prepared(&mut self, job: JobId, epoch: AttemptEpoch) {
        self.plan(job, epoch, Phase::AtBarrier, MINUTE);
        let seats = self.lives[life(job)].run.iter().flat_map(|r| &r.seats);
        let broken = seats.map(|s| s.0 as usize).find(|m| {
            let host = &self.hosts[*m];
            self.now < host.broken_until && host.fault != Some(Kind::FalseAlarm)
        });
        match broken {
            // The agent's check before the start sees it; a machine that is off says nothing.
            Some(index) => self.detected(index),
            None => self.all_say(job, epoch, &Reported::Prepared),
        }
    }

    /// Goes on working until the next checkpoint or the end.
    fn work(&mut self, job: JobId, epoch: AttemptEpoch) {
        let (task, life) = (self.task(job), &self.lives[life(job)]);
        let unsaved = life.run.as_ref().map_or(0, |r| r.unsaved);
        let rest = (task.run_s * SECOND).saturating_sub(life.done + unsaved);
        let checkpoint = match task.checkpoint_s {
            0 => u64::MAX,
            s => (s * SECOND).saturating_sub(unsaved),
        };
        self.plan(job, epoch, Phase::Working, rest.min(checkpoint));
    }

    fn worked(&mut self, job: JobId, epoch: AttemptEpoch) {
        if let Some(mut run) = self.lives[life(job)].run.take() {
            self.account(&mut run);
            self.lives[life(job)].run = Some(run);
        }
        self.save(job);
        let (task, done) = (self.task(job), self.lives[life(job)].done);
        if done < task.run_s * SECOND {
            self.tell(Event::Progress { job, epoch, step: done / SECOND + 1, saved: true });
            return self.work(job, epoch);
        }
        match task.end {
            End::Done => {
                self.all_say(job, epoch, &Reported::Exited(Exit { code: Some(0), ..Exit::default() }))
            }
            End::Failed => {
                let Some((rank, index)) = self.reachable(job).first().copied() else { return };
                let exit = Exit { code: Some(1), ..Exit::default() };
                self.report(index, job, epoch, rank, Reported::Exited(exit), false);
            }
            End::Cancelled => {
                self.tell(Event::Stop { job, reason: "seen enough".into() });
            }
        }
    }

    fn saved(&mut self, job: JobId, epoch: AttemptEpoch) {
        self.save(job);
        let step = self.lives[life(job)].done / SECOND + 1;
        self.say(job, epoch, 0, Reported::SuspendReceived);
        self.say(job, epoch, 0, Reported::Saved(step));
        self.all_say(job, epoch, &Reported::Exited(Exit { code: Some(85), ..Exit::default() }));
    }

    /// A process is over: its GPUs are free before the core hears of it.
    pub(super) fn process_over(&mut self, job: JobId, rank: usize) {
        let Some(mut run) = self.lives[life(job)].run.take() else { return };
        self.account(&mut run);
        let (index, gpus, _) = run.seats[rank];
        run.seats[rank].2 = true;
        run.gpus -= u64::from(gpus);
        run.left -= 1;
        self.change(index as usize, |host| {
            host.held -= u64::from(gpus);
            host.jobs.retain(|j| *j != job);
        });
        let life = &mut self.lives[life(job)];
        if run.left > 0 {
            life.run = Some(run);
        } else {
            self.books.used(Use::Lost, run.unsaved_gpu_ms);
            life.waiting_since = Some(self.now);
            self.books.waits(self.now, life.size, true);
        }
    }

    fn say(&mut self, job: JobId, epoch: AttemptEpoch, rank: usize, state: Reported) {
        let seat = self.lives[life(job)].run.as_ref().and_then(|r| r.seats.get(rank));
        if let Some(&(index, ..)) = seat {
            self.report(index as usize, job, epoch, rank, state, false);
        }
    }

    /// `more`: others speak at the same moment.
    fn report(
        &mut self,
        index: usize,
        job: JobId,
        epoch: AttemptEpoch,
        rank: usize,
        state: Reported,
        more: bool,
    ) {
        if let Reported::Exited(_) = state {
            self.process_over(job, rank);
        }
        let rank = Rank(u32::try_from(rank).unwrap_or(u32::MAX));
        let master_port = if rank.0 == 0 { 20_000 } else { 0 };
        let report =
            RankReport { key: RankKey { job, epoch, rank }, state, pid: 1, master_port, ports: Vec::new() };
        self.tell(Event::Rank { node: node(index), report, more });
    }

    /// Every process that is not over, on a machine that is on.
    fn reachable(&self, job: JobId) -> Vec<(usize, usize)> {
        let seats = self.lives[life(job)].run.iter().flat_map(|r| r.seats.iter().enumerate());
        let live = seats.filter(|(_, s)| !s.2 && !self.hosts[s.0 as usize].off);
        live.map(|(rank, s)| (rank, s.0 as usize)).collect()
    }

    fn all_say(&mut self, job: JobId, epoch: AttemptEpoch, state: &Reported) {
        let mut all = self.reachable(job).into_iter().peekable();
        while let Some((rank, index)) = all.next() {
            self.report(index, job, epoch, rank, state.clone(), all.peek().is_some());
        }
    }

    pub(super) fn ended(&mut self, job: JobId, state: JobState) {
        let life = &mut self.lives[life(job)];
        if life.ended.is_none() {
            life.ended = Some((self.now, state));
            if life.waiting_since.take().is_some() {
                self.books.waits(self.now, life.size, false);
            }
        }
    }
}
