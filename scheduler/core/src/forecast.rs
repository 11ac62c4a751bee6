//! The forecast of the order and the times in which pending jobs start.
//!
//! It is a dry run: a copy of the core takes the events that follow if nothing new arrives, so the
//! forecast comes from the very decisions that start jobs. Ranks start and stop at once, and each
//! job succeeds at its time limit. A job without a limit ends only when nothing else is left to
//! happen, and the starts after that have a position but no time.

use crate::event::{Answer, Decision, Event, Order, RankReport, Reported};
use crate::job::{Exit, JobState, Stage};
use crate::policy::Policy;
use crate::shared_spec::SharedSpec;
use crate::spec::JobSpec;
use crate::state::Core;
use crate::time::{Now, millis};
use crate::timers::Timer;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The limit on a dry run, counted in events, decisions and the running jobs that a pass may visit.
const MAX_WORK: usize = 50_000;
/// How long after a start a preemption or a delay is awaited, before a job without a limit is taken to end. It is
/// shorter than the default bound on waits, which would otherwise put all jobs into the order of their age.
const MAX_LOOKAHEAD: Duration = Duration::from_hours(12);
/// The time that passes with the end of a job without a limit, so that fair share counts it.
const ASSUMED_RUN_TIME: Duration = Duration::from_mins(1);
/// How long an idle cluster is followed. It is shorter than a drain, which is maintenance without an end.
const MAX_IDLE_TIME: Duration = Duration::from_hours(365 * 24);
const NEVER: Nanos = Nanos(u64::MAX);

/// When and where a job is expected to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedStart {
    /// Its position among the pending jobs of its group, from 1.
    pub position: u32,
    /// `None` if it depends on a job without a time limit.
    pub unix_ms: Option<u64>,
    pub nodes: Vec<NodeId>,
    /// The one of them whose maintenance ends at that time.
    pub maintained: Option<NodeId>,
}

/// The pending jobs that start within a dry run.
pub type Forecast = BTreeMap<JobId, ExpectedStart>;

/// A copy of the core that can run ahead once, on another thread.
pub struct DryRun {
    core: Core,
    now: Now,
    /// The jobs whose ranks have yet to start or stop.
    ordered: VecDeque<JobId>,
    /// The ends of attempts, including those that have been preempted since.
    ends: BTreeSet<(Nanos, JobId, AttemptEpoch)>,
    /// The end of [`MAX_LOOKAHEAD`]. `None` once a job without a limit has been taken to end.
    lookahead: Option<Nanos>,
    /// The end of each planned maintenance, with each of its nodes.
    maintenance_ends: BTreeSet<(u64, NodeId)>,
}

/// The result of a dry run, with the used copy. Freeing that takes nearly as long as the run, and can wait.
pub struct DryRunResult<T> {
    pub result: T,
    _copy: DryRun,
}

impl Core {
    /// Copies the state without the finished jobs, of which there can be millions.
    pub fn dry_run(&self, now: Now) -> DryRun {
        let awaited = self.dependents.targets().flat_map(|id| self.members(id)).map(|job| job.id);
        let jobs = self.queue.jobs().chain(self.waiting.iter().chain(&self.active).copied()).chain(awaited);
        let is_needed = |timer: &Timer| match timer {
            Timer::Silence(node) => self.nodes.get(node).is_some_and(|node| !node.connected),
            Timer::Budgets => false,
            _ => true,
        };
        let core = Core {
            // Connected nodes stay in service without heartbeats, and no job is removed.
            policy: Policy {
                silent_after_ms: 0,
                finished_retention_ms: u64::MAX,
                max_finished_jobs: usize::MAX,
                ..self.policy.clone()
            },
            jobs: self.jobs.subset(jobs.collect()),
            timers: self.timers.filtered(is_needed),
            keys: Default::default(),
            finished: Default::default(),
            accounts: Default::default(),
            nodes: self.nodes.clone(),
            census: self.census.clone(),
            queue: self.queue.clone(),
            waiting: self.waiting.clone(),
            active: self.active.clone(),
            unfenced: self.unfenced.clone(),
            opportunistic: self.opportunistic.clone(),
            growing: self.growing.clone(),
            gathering: self.gathering.clone(),
            crossing: self.crossing.clone(),
            arrays: self.arrays.clone(),
            dependents: self.dependents.clone(),
            unsaved: self.unsaved.clone(),
            capacity: self.capacity.clone(),
            users: self.users.clone(),
            limits: self.limits.clone(),
            ledger: self.ledger.clone(),
            heads: self.heads.clone(),
            reservations: self.reservations.clone(),
            claims: self.claims.clone(),
            asked: self.asked.clone(),
            tried: self.tried.clone(),
            baselines: self.baselines.clone(),
            spans: self.spans.clone(),
            windows: self.windows.clone(),
            over_budget: self.over_budget.clone(),
            // The copy lacks the past usage, so it never checks the budgets.
            next_budget_check: Some(Nanos(0)),
            validations: self.validations.clone(),
            multi_group: self.multi_group.clone(),
            auto_cordons: self.auto_cordons.clone(),
            awake: self.awake.clone(),
            #[cfg(test)]
            reached: Default::default(),
            ..*self
        };
        let lookahead = Some(now.mono.after(MAX_LOOKAHEAD));
        let maintenance_ends =
            self.windows.values().flat_map(|w| w.nodes.iter().map(|node| (w.until_unix_ms, *node))).collect();
        DryRun { core, now, ordered: VecDeque::new(), ends: BTreeSet::new(), lookahead, maintenance_ends }
    }
}

impl DryRun {
    /// The starts of the pending jobs, including those that wait for another job or for a time.
    pub fn forecast(mut self) -> DryRunResult<Forecast> {
        let is_pending = |id: &JobId| self.core.job(*id).is_some_and(|job| job.state == JobState::Pending);
        let pending =
            self.core.queue.jobs().chain(self.core.waiting.iter().copied().filter(is_pending)).collect();
        let decisions = self.core.step(Event::Tick, self.now);
        DryRunResult { result: self.run(pending, decisions), _copy: self }
    }

    /// The id and the start of a job, or of the first job of an array, if it were submitted now.
    pub fn start_of_new(mut self, spec: JobSpec) -> DryRunResult<Option<(JobId, ExpectedStart)>> {
        let spec =
            JobSpec { array: 0, array_numbers: String::new(), array_parallel: 0, pins: Vec::new(), ..spec };
        let decisions = self.core.step(Event::Submit { spec, key: String::new() }, self.now);
        let result = match decisions.last() {
            Some(&Decision::Answer(Answer::Job(id))) => self.run([id].into(), decisions).pop_first(),
            _ => None,
        };
        DryRunResult { result, _copy: self }
    }

    /// Runs until the `awaited` jobs have started. `decisions` are those of the first event.
    fn run(&mut self, mut awaited: BTreeSet<JobId>, mut decisions: Vec<Decision>) -> Forecast {
        let (mut forecast, mut positions, mut work) = (Forecast::new(), BTreeMap::new(), 0);
        for id in self.core.active.clone() {
            self.follow(id);
        }
        self.remove_pins();
        loop {
            work += 1 + decisions.len() + if decisions.is_empty() { 0 } else { self.core.active.len() / 8 };
            for decision in decisions {
                let Decision::Order { order, .. } = decision else { continue };
                let id = order.key().job;
                self.follow(id);
                if matches!(order, Order::Prepare { .. })
                    && awaited.remove(&id)
                    && let Some(job) = self.core.job(id)
                {
                    let position = positions.entry(job.spec.group.clone()).or_insert(0);
                    *position += 1;
                    self.lookahead = self.lookahead.map(|_| self.now.mono.after(MAX_LOOKAHEAD));
                    let unix_ms = self.lookahead.map(|_| self.now.unix_ms);
                    let nodes =
                        Vec::from_iter(job.attempt().into_iter().flat_map(|a| &a.seats).map(|s| s.node));
                    let maintained = nodes
                        .iter()
                        .copied()
                        .find(|node| self.maintenance_ends.contains(&(self.now.unix_ms, *node)));
                    forecast.insert(id, ExpectedStart { position: *position, unix_ms, nodes, maintained });
                }
            }
            if awaited.is_empty() || work >= MAX_WORK {
                return forecast;
            }
            let Some(event) = self.next_event() else { return forecast };
            decisions = self.core.step(event, self.now);
        }
    }

    /// Nobody takes snapshots in a dry run, so no job may wait for them.
    fn remove_pins(&mut self) {
        let mut by_array = BTreeMap::new();
        for id in &self.core.waiting {
            if let Some(job) = self.core.jobs.get_mut(id).filter(|job| !job.spec.pins.is_empty()) {
                let unpinned = || SharedSpec::from(JobSpec { pins: Vec::new(), ..(*job.spec).clone() });
                job.spec = by_array.entry(job.spec.address()).or_insert_with(unpinned).clone();
            }
        }
    }

    /// Plans what the ranks of a job do next.
    fn follow(&mut self, id: JobId) {
        let Some(job) = self.core.jobs.get_mut(&id) else { return };
        // A job succeeds just before its limit would end it.
        let left = (job.spec.time_limit_ms > 0).then(|| job.unused_limit_ms().saturating_sub(1));
        let Some(attempt) = job.attempts.last_mut() else { return };
        match attempt.stage {
            Stage::Preparing | Stage::Suspending | Stage::Ending => {
                self.ordered.extend((self.ordered.back() != Some(&id)).then_some(id));
            }
            Stage::Running => {
                // It reports no progress here, which must not count as a hang.
                attempt.progress_at = NEVER;
                let end = left.map_or(NEVER, |ms| attempt.running_since.after(Duration::from_millis(ms)));
                self.ends.insert((end, id, attempt.epoch));
            }
            Stage::Ended => {}
        }
    }

    /// Advances the clock to the next event. `None` if nothing happens any more.
    fn next_event(&mut self) -> Option<Event> {
        while let Some(id) = self.ordered.pop_front() {
            let state = match self.core.job(id)?.attempt()?.stage {
                Stage::Preparing => Reported::Prepared,
                Stage::Suspending | Stage::Ending => exit(self.core.policy.suspended_exit_code),
                Stage::Running | Stage::Ended => continue,
            };
            return self.reports(id, &state);
        }
        while let Some(&(_, id, epoch)) = self.ends.first()
            && self.core.job(id)?.attempt().is_none_or(|a| a.epoch != epoch || a.stage != Stage::Running)
        {
            self.ends.pop_first();
        }
        let end = match self.ends.first() {
            Some((NEVER, ..)) => self.lookahead.unwrap_or(self.now.mono),
            Some((end, ..)) => *end,
            None => self.now.mono.after(MAX_IDLE_TIME),
        };
        if let Some(deadline) = self.core.next_deadline().filter(|deadline| *deadline < end) {
            self.advance(deadline);
            return Some(Event::Tick);
        }
        let (end, id, _) = self.ends.pop_first()?;
        self.lookahead = self.lookahead.filter(|_| end != NEVER);
        self.advance(if end == NEVER { self.now.mono.after(ASSUMED_RUN_TIME) } else { end });
        self.reports(id, &exit(0))
    }

    /// Advances both clocks by whole milliseconds, so that they stay together.
    fn advance(&mut self, to: Nanos) {
        let ms = millis(to.since(self.now.mono) + Duration::from_nanos(999_999));
        self.now.mono = self.now.mono.after(Duration::from_millis(ms));
        self.now.unix_ms = self.now.unix_ms.saturating_add(ms);
    }

    /// The same report from all live ranks of a job. A report from a lost node would bring that node back.
    fn reports(&self, id: JobId, state: &Reported) -> Option<Event> {
        let job = self.core.job(id)?;
        let is_heard = |node| self.core.node(node).is_some_and(|node| node.connected && node.heard);
        let ranks = job.attempt()?.ranks.iter().filter(|slot| slot.state.is_live() && is_heard(slot.node));
        let reports = ranks.map(|slot| {
            let report = RankReport {
                key: job.key_of(slot.rank),
                state: state.clone(),
                pid: 0,
                master_port: 1,
                ports: Vec::new(),
            };
            Event::Rank { node: slot.node, report, more: false }
        });
        Some(Event::Each(reports.collect()))
    }
}

fn exit(code: i32) -> Reported {
    Reported::Exited(Exit { code: Some(code), ..Exit::default() })
}

#[cfg(test)]
mod tests {
    use crate::unit_tests::{Bench, spec};
    use crate::{After, Dependency, Event, HOUR_MS, JobSpec, Maintenance, Pin, Policy, Preset};
    use firefly_types::{JobId, NodeId};

    /// Submits a job with a time limit in hours. 0 means none.
    fn submit(bench: &mut Bench, nodes: u32, slots: u32, hours: u64) -> JobId {
        bench.submit_spec(JobSpec { time_limit_ms: hours * HOUR_MS, ..spec(nodes, slots, 0, 0) })
    }

    fn hours(unix_ms: u64) -> u64 {
        (unix_ms + HOUR_MS / 2) / HOUR_MS
    }

    /// The position of each job, and its expected wait in hours.
    fn starts<const N: usize>(bench: &Bench, jobs: [JobId; N]) -> [Option<(u32, Option<u64>)>; N] {
        let forecast = bench.core.dry_run(bench.now).forecast().result;
        jobs.map(|id| forecast.get(&id).map(|start| (start.position, start.unix_ms.map(hours))))
    }

    #[test]
    fn a_job_starts_when_the_jobs_ahead_of_it_reach_their_limits() {
        for (preset, expected) in
            [(Preset::Easy, [(2, 3), (3, 5), (1, 1)]), (Preset::Fifo, [(1, 3), (2, 5), (3, 5)])]
        {
            let mut b = Bench::with(Policy { preset: Some(preset), ..Policy::default() }, &[2, 2]);
            for limit in [1, 3] {
                let job = submit(&mut b, 1, 2, limit);
                b.run(job);
            }
            // Only the last job fits into the gap before the gang.
            let jobs =
                [(2, 2, 2), (1, 1, 3), (1, 1, 1)].map(|(n, slots, limit)| submit(&mut b, n, slots, limit));
            assert_eq!(starts(&b, jobs), expected.map(|(position, wait)| Some((position, Some(wait)))));
        }
    }

    #[test]
    fn a_new_job_is_expected_behind_the_jobs_of_its_priority() {
        let mut b = Bench::with(Policy::default(), &[1, 1]);
        let running = submit(&mut b, 2, 1, 1);
        b.run(running);
        let queued = submit(&mut b, 2, 1, 2);
        let expected = |spec: JobSpec| {
            let (id, start) = b.core.dry_run(b.now).start_of_new(spec).result?;
            Some((id.0 - queued.0, hours(start.unix_ms?), start.nodes.len()))
        };
        assert_eq!(expected(spec(2, 1, 0, 0)), Some((1, 3, 2)));
        assert_eq!(expected(spec(1, 1, 5, 0)), Some((1, 1, 1)));
        assert_eq!(expected(JobSpec { user_rank: -1, ..spec(2, 1, 0, 0) }), Some((1, 1, 2)));
        let begin_unix_ms = b.now.unix_ms + 7 * HOUR_MS;
        assert_eq!(expected(JobSpec { begin_unix_ms, ..spec(1, 1, 0, 0) }), Some((1, 7, 1)));
        assert_eq!(expected(JobSpec { hold: true, ..spec(1, 1, 0, 0) }), None);
        assert_eq!(expected(spec(3, 1, 0, 0)), None);
    }

    #[test]
    fn jobs_that_wait_for_a_job_or_a_time_have_their_places() {
        let mut b = Bench::with(Policy::default(), &[1]);
        let running = submit(&mut b, 1, 1, 1);
        b.run(running);
        let hour = JobSpec { time_limit_ms: HOUR_MS, ..spec(1, 1, 0, 0) };
        let after = vec![Dependency::on(running, After::Success)];
        let pins = vec![Pin { path: "/data".into(), ..Pin::default() }];
        let jobs = [
            JobSpec { after, pins, ..hour.clone() },
            JobSpec { begin_unix_ms: b.now.unix_ms + 5 * HOUR_MS, ..hour.clone() },
            JobSpec { hold: true, ..hour.clone() },
            hour,
        ];
        let jobs = jobs.map(|spec| b.submit_spec(spec));
        assert_eq!(starts(&b, jobs), [Some((1, Some(1))), Some((3, Some(5))), None, Some((2, Some(2)))]);
    }

    #[test]
    fn a_start_names_the_maintenance_that_it_waits_for() {
        let mut b = Bench::with(Policy::default(), &[1, 1]);
        let running = submit(&mut b, 1, 1, 2);
        b.run(running);
        let [from_unix_ms, until_unix_ms] = [1, 4].map(|hours| b.now.unix_ms + hours * HOUR_MS);
        let nodes = [NodeId(2)].into();
        b.step(Event::Maintain(Maintenance {
            team: String::new(),
            id: 1,
            nodes,
            from_unix_ms,
            until_unix_ms,
            reason: "fan".into(),
        }));
        let jobs = [(); 2].map(|()| submit(&mut b, 2, 1, 1));
        let forecast = b.core.dry_run(b.now).forecast().result;
        assert_eq!(jobs.map(|id| forecast[&id].maintained), [Some(NodeId(2)), None]);
    }

    #[test]
    fn there_is_no_time_behind_a_job_without_a_limit_and_no_start_without_enough_nodes() {
        let mut b = Bench::with(Policy { agent_lease_ms: HOUR_MS, ..Policy::default() }, &[1, 1]);
        let running =
            b.submit_spec(JobSpec { time_limit_ms: HOUR_MS, progress_timeout_ms: 1_000, ..spec(2, 1, 0, 0) });
        b.run(running);
        let jobs = [(2, 1), (1, 0), (1, 1)].map(|(n, limit)| submit(&mut b, n, 1, limit));
        assert_eq!(starts(&b, jobs), [Some((1, Some(1))), Some((2, Some(2))), Some((3, Some(2)))]);
        b.step(Event::Cordon { node: NodeId(2), cordon: true, reason: "fan".into() });
        assert_eq!(starts(&b, jobs), [None, Some((1, Some(1))), Some((2, None))]);
    }
}
