//! The driver of `scheduler-diagnosis`: one state machine for each job that runs or has a stored diagnosis.

use crate::stacks::Stacks;
use firefly_metrics::{Sample, names};
use firefly_proto::scheduler::{self as wire, IncidentKind};
use firefly_types::{AttemptEpoch, JobId, NodeId};
use scheduler_core::{
    Core, EndCause, Event, Exit, HangAction, IdleGpuAction, Job, Now, Observation, Policy, RankReport,
    Reported, Stage,
};
use scheduler_diagnosis::{Diagnosis, Outcome, Output, Record, Settings, SlowNodes};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::sync::mpsc;

const TICK_INTERVAL_MS: i64 = 1_000;
/// Each event costs a scheduling pass and a line in the event log.
const MIN_ACTIVITY_INTERVAL_MS: i64 = 2_000;
/// A slow disk delays a restart by at most this time.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of notifications for one attempt. The log has all incidents.
const MAX_NOTIFICATIONS: u32 = 10;
const KINDS: [IncidentKind; 5] = [
    IncidentKind::Hang,
    IncidentKind::Straggler,
    IncidentKind::Crash,
    IncidentKind::IdleGpus,
    IncidentKind::NonFinite,
];

/// Work for the actor.
#[allow(clippy::large_enum_variant, reason = "they last for one step")]
pub(crate) enum Task {
    Store(JobId, Record),
    Log(JobId, AttemptEpoch, String),
    Notify(JobId, wire::Incident),
    Event(Event),
}

/// The result of a background task.
enum Reply {
    Stacks { request: u64, stacks: Vec<wire::RankStacks> },
    Saved,
}

/// The driver's state for an attempt that runs.
#[derive(Default)]
struct Watch {
    activity_at: Option<i64>,
    notifications: u32,
    is_saving: bool,
    /// The restart that waits until the stacks are saved.
    restart: Option<Observation>,
    /// Why killed ranks have not ended.
    obstacles: BTreeMap<u32, String>,
}

pub(crate) struct Diagnoses {
    jobs: HashMap<JobId, Diagnosis>,
    watched: BTreeMap<JobId, Watch>,
    slow_nodes: SlowNodes,
    /// Incidents since this scheduler became the leader.
    counts: BTreeMap<IncidentKind, u64>,
    /// Stored diagnoses that must be written again.
    corrected: Vec<Task>,
    ticked_at: i64,
    stacks: Stacks,
    sender: mpsc::UnboundedSender<(JobId, u32, Reply)>,
    replies: mpsc::UnboundedReceiver<(JobId, u32, Reply)>,
}

fn clocks(now: Now) -> scheduler_diagnosis::Now {
    scheduler_diagnosis::Now { mono_ms: (now.mono.0 / 1_000_000).cast_signed(), unix_ms: now.unix_ms }
}

fn settings(job: &Job, policy: &Policy) -> Settings {
    let or_default = |own: u64, default: u64| if own > 0 { own } else { default };
    Settings {
        hang_timeout_ms: or_default(job.spec.hang_timeout_ms, policy.hang_timeout_ms),
        idle_gpus_timeout_ms: or_default(job.spec.idle_gpus_timeout_ms, policy.idle_gpus_timeout_ms),
        is_interactive: job.spec.is_interactive(),
        is_server: job.spec.is_side_role() && job.spec.hang_timeout_ms == 0 && job.spec.on_hang.is_empty(),
        restarts: job.spec.hang_action(policy) == HangAction::Restart,
    }
}

/// Whether an exit is the rank's own failure, and no reaction to the end of its attempt.
fn is_own_failure(exit: &Exit, stage: Stage) -> bool {
    match (stage, exit.signal) {
        (Stage::Running, signal) => signal.is_some() || exit.code != Some(0),
        (_, signal) => exit.out_of_memory || signal.is_some_and(|signal| ![9, 15].contains(&signal)),
    }
}

impl Diagnoses {
    pub(crate) fn new(core: &Core, stored: Vec<(JobId, Record)>, stacks: Stacks, now: Now) -> Self {
        let (sender, replies) = mpsc::unbounded_channel();
        let (jobs, watched, slow_nodes, counts, corrected) = Default::default();
        let mut all =
            Self { jobs, watched, slow_nodes, counts, corrected, ticked_at: 0, stacks, sender, replies };
        // A recovery (`take_over`) ends attempts and removes jobs without touching these records.
        for (id, record) in stored {
            let Some(job) = core.job(id) else {
                all.corrected.push(Task::Store(id, Record::default()));
                continue;
            };
            record.incidents.iter().for_each(|incident| all.slow_nodes.add(id, job.spec.largest(), incident));
            let open = record.incidents.iter().find(|incident| incident.ended_unix_ms == 0);
            let attempt = open.map(|open| job.attempts.iter().find(|attempt| attempt.epoch.0 == open.epoch));
            let mut diagnosis = Diagnosis::restore(record);
            if let Some(attempt) = attempt.filter(|attempt| attempt.is_none_or(|a| a.stage == Stage::Ended)) {
                let unix_ms = attempt.map_or(0, |attempt| attempt.ended_unix_ms);
                diagnosis.finish(Outcome::Other, clocks(Now { unix_ms, ..now }));
                all.corrected.push(Task::Store(id, diagnosis.record().clone()));
            }
            all.jobs.insert(id, diagnosis);
        }
        for job in core.jobs() {
            let tasks = all.job_changed(job, core.policy(), now);
            all.corrected.extend(tasks);
        }
        all
    }

    /// Follows the stage of a job's newest attempt. The tasks contain no events.
    pub(crate) fn job_changed(&mut self, job: &Job, policy: &Policy, now: Now) -> Vec<Task> {
        let (now, mut tasks) = (clocks(now), Vec::new());
        let running =
            job.attempt().filter(|attempt| attempt.running_unix_ms > 0 && attempt.stage != Stage::Ended);
        if let Some(diagnosis) = self.jobs.get_mut(&job.id)
            && let Some(epoch) = diagnosis.epoch().filter(|epoch| Some(*epoch) != running.map(|a| a.epoch.0))
        {
            let cause = job
                .attempts
                .iter()
                .find(|attempt| attempt.epoch.0 == epoch)
                .and_then(|attempt| attempt.cause);
            let outcome = match cause {
                // The exception shows whether the program has a bug besides the fault.
                Some(EndCause::RankFailed | EndCause::StorageFault | EndCause::NetworkFault) => {
                    Outcome::RankFailed
                }
                _ => Outcome::Other,
            };
            let outputs = diagnosis.finish(outcome, now);
            if *diagnosis.record() == Record::default() {
                self.jobs.remove(&job.id);
            }
            self.perform(job, AttemptEpoch(epoch), outputs, policy, now, &mut tasks);
            self.watched.remove(&job.id);
        }
        let Some(attempt) = running else { return tasks };
        let diagnosis = self.jobs.entry(job.id).or_default();
        if diagnosis.epoch().is_none() {
            diagnosis.begin(attempt.epoch.0, attempt.ranks.iter().map(|slot| slot.node.0));
            for slot in &attempt.ranks {
                diagnosis.process(slot.rank.0, slot.pid);
                if !slot.state.is_live() {
                    diagnosis.exited(slot.rank.0, None);
                }
            }
            self.watched.insert(job.id, Watch::default());
        }
        if attempt.stage != Stage::Running {
            let outputs = diagnosis.ending(now);
            self.perform(job, attempt.epoch, outputs, policy, now, &mut tasks);
        }
        tasks
    }

    pub(crate) fn remove(&mut self, job: JobId) {
        self.jobs.remove(&job);
        self.watched.remove(&job);
    }

    pub(crate) fn activity(&mut self, activity: &wire::RankActivity, now: Now) {
        if let Some(diagnosis) = self.jobs.get_mut(&JobId(activity.job_id)) {
            diagnosis.report(activity, clocks(now));
        }
    }

    /// Takes the state of a rank of the job's newest attempt. The core must get the returned event before the report.
    pub(crate) fn rank_changed(
        &mut self,
        job: &Job,
        report: &RankReport,
        stall: Option<wire::Stall>,
        policy: &Policy,
    ) -> Option<Event> {
        let (diagnosis, attempt, rank) = (self.jobs.get_mut(&job.id)?, job.attempt()?, report.key.rank.0);
        diagnosis.process(rank, report.pid);
        diagnosis.stall(rank, stall);
        let Reported::Exited(exit) = &report.state else { return None };
        diagnosis.exited(rank, is_own_failure(exit, attempt.stage).then(|| exit.to_string()));
        let can_restart = job.spec.max_restarts > 0 || job.spec.hang_action(policy) == HangAction::Restart;
        let step = diagnosis.failure_step();
        let is_new = can_restart && diagnosis.epoch().is_some() && step != attempt.failure_step;
        is_new.then_some(Event::Observed {
            job: job.id,
            epoch: attempt.epoch,
            observation: Observation::FailureStep(step),
        })
    }

    pub(crate) fn tick(&mut self, core: &Core, now: Now) -> Vec<Task> {
        let (now, mut tasks) = (clocks(now), std::mem::take(&mut self.corrected));
        if now.mono_ms - self.ticked_at < TICK_INTERVAL_MS {
            return tasks;
        }
        self.ticked_at = now.mono_ms;
        while let Ok((job, epoch, reply)) = self.replies.try_recv() {
            let diagnosis = self.jobs.get_mut(&job).filter(|diagnosis| diagnosis.epoch() == Some(epoch));
            match (diagnosis.zip(self.watched.get_mut(&job)), reply) {
                (Some((diagnosis, _)), Reply::Stacks { request, stacks }) => {
                    diagnosis.stacks(request, stacks)
                }
                (Some((_, watch)), Reply::Saved) => watch.is_saving = false,
                (None, _) => {}
            }
        }
        for id in self.watched.keys().copied().collect::<Vec<_>>() {
            let (Some(job), Some(diagnosis)) = (core.job(id), self.jobs.get_mut(&id)) else { continue };
            let outputs = diagnosis.tick(&settings(job, core.policy()), now);
            let stall = diagnosis.open_hang().map(|_| Observation::Stall);
            self.perform(job, job.epoch(), outputs, core.policy(), now, &mut tasks);
            let Some(watch) = self.watched.get_mut(&id).filter(|watch| !watch.is_saving) else { continue };
            for observation in stall.into_iter().chain(watch.restart.take()) {
                tasks.push(Task::Event(Event::Observed { job: id, epoch: job.epoch(), observation }));
            }
        }
        tasks
    }

    fn perform(
        &mut self,
        job: &Job,
        epoch: AttemptEpoch,
        outputs: Vec<Output>,
        policy: &Policy,
        now: scheduler_diagnosis::Now,
        tasks: &mut Vec<Task>,
    ) {
        let id = job.id;
        for output in outputs {
            let Some(watch) = self.watched.get_mut(&id) else { return };
            match output {
                Output::Store => {
                    tasks.extend(self.jobs.get(&id).map(|d| Task::Store(id, d.record().clone())))
                }
                Output::Log(line) => tasks.push(Task::Log(id, epoch, line)),
                Output::Incident(incident) => {
                    tasks.extend(incident.lines.iter().map(|line| Task::Log(id, epoch, line.clone())));
                    *self.counts.entry(incident.kind()).or_default() += 1;
                    self.slow_nodes.add(id, job.spec.largest(), &incident);
                    let action =
                        (incident.kind() == IncidentKind::IdleGpus).then(|| job.spec.idle_gpu_action(policy));
                    if action == Some(IdleGpuAction::Stop) {
                        tasks.push(Task::Event(Event::Stop {
                            job: job.main_role(),
                            reason: incident.lines.join("; "),
                        }));
                    }
                    let is_wanted = action == Some(IdleGpuAction::Notify)
                        || job.spec.notify.iter().any(|event| event == "incident");
                    if is_wanted && watch.notifications < MAX_NOTIFICATIONS {
                        watch.notifications += 1;
                        tasks.push(Task::Notify(id, incident));
                    }
                }
                Output::CollectStacks { request, ranks } => self.collect_stacks(job, request, &ranks),
                Output::SaveStacks(stacks) => {
                    watch.is_saving = true;
                    self.save_stacks(id, epoch, stacks);
                }
                Output::Restart { node, reason } => {
                    watch.restart = Some(Observation::Hang { node: node.map(NodeId), reason });
                }
                Output::Activity { step } => {
                    let is_due =
                        watch.activity_at.is_none_or(|at| now.mono_ms - at >= MIN_ACTIVITY_INTERVAL_MS);
                    if job.spec.progress_timeout_ms > 0 && is_due {
                        watch.activity_at = Some(now.mono_ms);
                        let observation = Observation::Activity { step };
                        tasks.push(Task::Event(Event::Observed { job: id, epoch, observation }));
                    }
                }
            }
        }
    }

    fn collect_stacks(&self, job: &Job, request: u64, ranks: &[u32]) {
        let Some(attempt) = job.attempt() else { return };
        let placed = ranks.iter().filter_map(|rank| Some((*rank, attempt.ranks.get(*rank as usize)?.node)));
        let (id, epoch, sender) = (job.id, attempt.epoch.0, self.sender.clone());
        let mut replies = self.stacks.collect(id, epoch, placed.collect(), false);
        tokio::spawn(async move {
            let mut stacks = Vec::new();
            while let Some(rank) = replies.recv().await {
                stacks.push(rank);
            }
            // The scheduler may have stopped.
            let _ = sender.send((id, epoch, Reply::Stacks { request, stacks }));
        });
    }

    fn save_stacks(&self, job: JobId, epoch: AttemptEpoch, saved: Vec<wire::RankStacks>) {
        let (stacks, sender) = (self.stacks.clone(), self.sender.clone());
        tokio::spawn(async move {
            let result = tokio::time::timeout(SAVE_TIMEOUT, stacks.save(job, saved)).await;
            if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                tracing::warn!(%job, %error, "cannot save the stacks of a hang; check the scheduler's disk");
            }
            // As above.
            let _ = sender.send((job, epoch.0, Reply::Saved));
        });
    }

    /// The incidents of all attempts. The newest is last.
    pub(crate) fn incidents(&self, job: JobId) -> &[wire::Incident] {
        self.jobs.get(&job).map_or(&[], |diagnosis| &diagnosis.record().incidents)
    }

    pub(crate) fn set_obstacle(&mut self, job: JobId, rank: u32, obstacle: Option<String>) {
        if let Some(watch) = self.watched.get_mut(&job) {
            watch.obstacles.remove(&rank);
            watch.obstacles.extend(obstacle.map(|obstacle| (rank, obstacle)));
        }
    }

    /// A description of the first killed rank that cannot end.
    pub(crate) fn obstacle(&self, job: &Job) -> Option<String> {
        let (rank, obstacle) = self.watched.get(&job.id)?.obstacles.first_key_value()?;
        Some(format!(
            "rank {rank} on {} cannot end: {obstacle}",
            job.attempt()?.ranks.get(*rank as usize)?.node
        ))
    }

    /// See [`Diagnosis::storage_wait`].
    pub(crate) fn storage_wait(&self, job: JobId) -> Option<String> {
        self.jobs.get(&job)?.storage_wait()
    }

    /// See [`Diagnosis::stall_lines`].
    pub(crate) fn stall_lines(&self, job: JobId, now: Now) -> Vec<String> {
        self.jobs.get(&job).map(|diagnosis| diagnosis.stall_lines(clocks(now))).unwrap_or_default()
    }

    /// See [`Diagnosis::explain`].
    pub(crate) fn explain(&self, job: JobId, now: Now) -> Vec<String> {
        self.jobs.get(&job).map(|diagnosis| diagnosis.explain(clocks(now))).unwrap_or_default()
    }

    /// Why a node is suspected of being slow. Empty if it is not.
    pub(crate) fn slow_evidence(&self, node: NodeId, now: Now) -> String {
        self.slow_nodes.evidence(node.0, now.unix_ms).unwrap_or_default()
    }

    pub(crate) fn samples(&self, core: &Core, now: Now) -> Vec<Sample> {
        let count = |kind: IncidentKind| {
            names::INCIDENTS.counts(&[kind.name()], self.counts.get(&kind).copied().unwrap_or(0))
        };
        let slow =
            core.nodes().filter_map(|node| self.slow_nodes.evidence(node.record.id.0, now.unix_ms)).count();
        KINDS.into_iter().map(count).chain([names::SLOW_NODES.counts(&[], slow as u64)]).collect()
    }
}
