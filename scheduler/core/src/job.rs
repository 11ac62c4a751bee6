//! Jobs, their attempts and the ranks of those.

use crate::amount::{AccountPart, Amount, Usage};
use crate::days::Days;
use crate::fault_actions::RepeatedFailure;
use crate::rank_key::RankKey;
use crate::shared_spec::SharedSpec;
use crate::signal::signal_name;
use crate::spec::{Dependency, JobSpec, is_default};
use crate::time::{Now, millis};
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId, Rank};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Attempts whose details a job keeps; older ones are only counted. Bounds the job's record.
pub(crate) const ATTEMPTS_KEPT: usize = 16;
/// Ranks beyond which only the newest attempt keeps them.
pub(crate) const RANKS_KEPT: usize = 64;
/// Bytes of an exit's detail that are kept.
pub(crate) const DETAIL_BYTES: usize = 300;

/// Where a job stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// Waits: for nodes, for quota, for another job, for the delay of a restart or for proof that
    /// its last attempt is over.
    Pending,
    /// Waits for a person, who held or suspended it, or whom a breaker calls.
    Held,
    /// Placed; ranks are being prepared and held.
    Starting,
    /// User code runs (or its remains are being ended before a restart).
    Running,
    /// Asked to save and give its nodes back; it goes on later.
    Suspending,
    /// Being ended at a person's wish.
    Stopping,
    /// Every rank exited with 0.
    Succeeded,
    /// Failed for good.
    Failed,
    /// Ended by a person.
    Stopped,
}

impl JobState {
    /// Whether nothing can follow.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Stopped)
    }
}

/// A job as its user sees it; restarts do not change its id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// Identity, never reused.
    pub id: JobId,
    /// What was asked.
    #[serde(default = "SharedSpec::omitted", skip_serializing_if = "SharedSpec::is_omitted")]
    pub spec: SharedSpec,
    /// Idempotency key, may be empty.
    pub key: String,
    /// Where it stands.
    pub state: JobState,
    /// Newest last; the newest alone may have ranks that are not over.
    pub attempts: Vec<Attempt>,
    /// Failures that count against `max_restarts`.
    pub failures: u32,
    /// Attempts in a row that did not become stable.
    pub unstable: u32,
    /// When submitted.
    pub submitted_unix_ms: u64,
    /// When it came to its end, or 0.
    pub ended_unix_ms: u64,
    /// Why it is where it is, or empty.
    pub reason: String,
    /// A person's wish to end it, with the reason: an intent that outlives every restart.
    pub stop: Option<String>,
    /// A wish to hold it, with the reason: it is held as soon as it is pending.
    pub hold: Option<String>,
    /// Priority that counts: the one asked for, or less after a demotion.
    pub priority: i32,
    /// Jobs that it still waits for.
    pub waits_for: Vec<Dependency>,
    /// Its array: id of the first job, and its index.
    pub array: Option<(JobId, u32)>,
    /// What it has held, over all attempts, up to the last seat given back.
    pub days: Days,
    /// The part of `days` that was on nodes with a known GPU model, by model.
    #[serde(default, skip_serializing_if = "is_default")]
    pub days_by_gpu_type: BTreeMap<String, Days>,
    /// The team of its user. Empty: the user has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub team: String,
    /// What it had used on each day when its team last changed. That stays with the accounts of that time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub past_accounts: Vec<(u32, AccountPart)>,
    /// Milliseconds that user code has run, over all ended attempts.
    pub ran_ms: u64,
    /// Node-milliseconds that an elastic job has had in these beyond its smallest number of nodes.
    #[serde(default)]
    pub extra_node_ms: u64,
    /// Since when it could have started, milliseconds since 1970; 0: it could not, or runs.
    pub waiting_unix_ms: u64,
    /// Milliseconds that it has waited for room in all, up to its last start.
    #[serde(default)]
    pub waited_ms: u64,
    /// Milliseconds that it would have waited if all went by age, once that time has come.
    #[serde(default)]
    pub by_age_ms: Option<u64>,
    /// The job whose age it has in the queue, after an exchange between jobs that their user has ranked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seniority: Option<JobId>,
    /// Its last attempt was ended by a fault that is not its own: it goes before its equals and
    /// may use standbys.
    pub recovering: bool,
    /// Times that it was suspended.
    pub suspensions: u32,
    /// When it was suspended lately, milliseconds since 1970: bounds how often.
    pub suspended_unix_ms: Vec<u64>,
    /// Measured milliseconds of suspending and starting again, smoothed; 0: not measured.
    pub suspend_cost_ms: u64,
    /// Highest step that it has reported as saved.
    pub saved_step: u64,
    /// Attempts in a row that ended without a new saved step, once it reports steps.
    pub no_progress: u32,
    /// Nodes that it is kept away from, until when (milliseconds since 1970).
    pub avoid: BTreeMap<NodeId, u64>,
    /// The current attempt is being ended so that the job can be requeued.
    #[serde(default, skip_serializing_if = "is_default")]
    pub requeue: bool,
    /// The last attempt before the job was requeued, and `ran_ms` at that time. The time limit starts there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requeued: Option<(AttemptEpoch, u64)>,
    /// The job ended because its dependencies can never be satisfied.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dependency_failed: bool,
    /// Restarts after hangs. They do not count against `max_restarts`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hang_restarts: u64,
    /// Failures that were attributed to storage or the network, since the last checkpoint.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fault_requeues: u64,
    /// The job's run time at the latest of them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ran_ms_at_fault: u64,
    /// The latest failures, if their step is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repeated_failure: Option<RepeatedFailure>,
    /// Grows with every visible change.
    pub version: u64,
    /// Delay before the next attempt.
    pub delay_ms: u64,
    /// When the delay is over; after a restart of the scheduler it starts again.
    #[serde(skip)]
    pub not_before: Nanos,
    /// Since when its wait has exceeded the site's bound.
    #[serde(skip)]
    pub overdue_since: Option<Nanos>,
    /// Of a job that cannot be suspended: since when its wait has been longer than it would be if all went by age.
    #[serde(skip)]
    pub due_since: Option<Nanos>,
    /// Of one that can, while it waits: by how many steps all its waits are beyond what is usual for its size.
    #[serde(skip)]
    pub steps_late: u32,
    /// When these steps are counted again.
    #[serde(skip)]
    pub next_step: Nanos,
    /// When it was suspended before the start under way: the second half of the cost is measured
    /// from placing to running.
    #[serde(skip)]
    pub half_cost_ms: Option<u64>,
}

impl Job {
    /// The Unix time since which the job has run one version of its code. `None` if the current attempt is the first to
    /// run it. Requeuing a job that has ended accepts new code, unlike a job that requeues itself.
    pub fn code_in_use_since_ms(&self) -> Option<u64> {
        let first = self.requeued.map_or(1, |(epoch, _)| {
            let was_running = |a: &Attempt| a.epoch == epoch && a.cause == Some(EndCause::Suspended);
            epoch.0 + u32::from(!self.attempts.iter().any(was_running))
        });
        let (_, earlier) = self.attempts.split_last()?;
        let has_run = |attempt: &Attempt| attempt.running_unix_ms > 0;
        let oldest = earlier.first()?;
        // The first attempt is no longer kept, and the oldest one may itself have refused the code.
        if oldest.epoch.0 > first && (!has_run(oldest) || oldest.cause == Some(EndCause::RankFailed)) {
            return Some(self.submitted_unix_ms);
        }
        earlier.iter().find(|a| a.epoch.0 >= first && has_run(a)).map(|a| a.started_unix_ms)
    }

    /// A job that has just been submitted, outside an array and without dependencies.
    pub(crate) fn new(id: JobId, spec: SharedSpec, now: Now) -> Self {
        Self {
            id,
            key: String::new(),
            state: JobState::Pending,
            attempts: Vec::new(),
            failures: 0,
            unstable: 0,
            submitted_unix_ms: now.unix_ms,
            ended_unix_ms: 0,
            reason: String::new(),
            stop: None,
            hold: spec.hold.then(|| "submitted on hold".to_owned()),
            version: 1,
            delay_ms: 0,
            not_before: now.mono.after(spec.too_early_by(now.unix_ms)),
            priority: spec.priority,
            waits_for: Vec::new(),
            array: None,
            days: Days::default(),
            days_by_gpu_type: BTreeMap::new(),
            team: String::new(),
            past_accounts: Vec::new(),
            ran_ms: 0,
            extra_node_ms: 0,
            waiting_unix_ms: 0,
            waited_ms: 0,
            by_age_ms: None,
            seniority: None,
            recovering: false,
            suspensions: 0,
            suspended_unix_ms: Vec::new(),
            suspend_cost_ms: 0,
            saved_step: 0,
            no_progress: 0,
            avoid: BTreeMap::new(),
            requeue: false,
            requeued: None,
            dependency_failed: false,
            hang_restarts: 0,
            fault_requeues: 0,
            ran_ms_at_fault: 0,
            repeated_failure: None,
            overdue_since: None,
            due_since: None,
            steps_late: 0,
            next_step: Default::default(),
            half_cost_ms: None,
            spec,
        }
    }

    /// The id of the job's array, or the job's own id if it belongs to none.
    pub fn array_or_id(&self) -> JobId {
        self.array.map_or(self.id, |(first, _)| first)
    }

    /// The id by which the queue and the baseline judge its age.
    pub(crate) fn seniority(&self) -> JobId {
        self.seniority.unwrap_or(self.id)
    }

    /// The part of the time limit that finished attempts have not used. 0 without a limit.
    pub fn unused_limit_ms(&self) -> u64 {
        self.time_limit_ms().saturating_sub(self.ran_ms)
    }

    /// The total run time at which the job is ended. 0 means unlimited.
    pub fn time_limit_ms(&self) -> u64 {
        match (self.spec.time_limit_ms, self.requeued) {
            (limit @ 1.., Some((_, ran_ms))) => limit.saturating_add(ran_ms),
            (limit, _) => limit,
        }
    }

    /// Milliseconds that it has waited for room in all.
    pub(crate) fn waited(&self, now: Now) -> u64 {
        let waits = self.waiting_unix_ms > 0;
        self.waited_ms + if waits { now.unix_ms.saturating_sub(self.waiting_unix_ms) } else { 0 }
    }

    /// Nodes that it has; as long as it has none, the fewest that it can start with.
    pub fn nodes(&self) -> u32 {
        let has = self.attempt().filter(|a| a.stage != Stage::Ended).map_or(0, |a| a.seats.len());
        u32::try_from(has).unwrap_or(u32::MAX).max(self.spec.nodes)
    }

    /// How long it would have run in all ended attempts if each had had as many nodes as it has now.
    pub(crate) fn had_ms(&self) -> u64 {
        match (self.extra_node_ms, u64::from(self.nodes())) {
            (0, nodes) if nodes == u64::from(self.spec.nodes) => self.ran_ms,
            (extra, nodes) => self
                .ran_ms
                .saturating_mul(self.spec.nodes.into())
                .saturating_add(extra)
                .checked_div(nodes)
                .unwrap_or(self.ran_ms),
        }
    }

    /// The newest attempt.
    pub fn attempt(&self) -> Option<&Attempt> {
        self.attempts.last()
    }

    /// Epoch of the newest attempt, 0 before the first.
    pub fn epoch(&self) -> AttemptEpoch {
        self.attempt().map_or(AttemptEpoch(0), |a| a.epoch)
    }

    /// Whether the attempt holds its seats although their ranks are over, so that its role can restart on them.
    pub(crate) fn keeps_seats(&self, attempt: &Attempt) -> bool {
        self.spec.is_side_role() && attempt.stage != Stage::Ended
    }

    /// Ranks of the last attempt whose end is not proven.
    pub fn unproven(&self) -> impl Iterator<Item = &RankSlot> {
        let attempt = self.attempt().filter(|a| a.tally.lost > 0);
        attempt.into_iter().flat_map(|a| &a.ranks).filter(|r| r.state == RankState::Lost)
    }

    /// Milliseconds that user code has run, the attempt under way included.
    pub(crate) fn ran(&self, now: Nanos) -> u64 {
        let running = self.attempt().filter(|a| matches!(a.stage, Stage::Running | Stage::Suspending));
        self.ran_ms + running.map_or(0, |a| millis(now.since(a.running_since)))
    }
}

/// One try to run a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attempt {
    /// Its number, from 1.
    pub epoch: AttemptEpoch,
    /// Where it stands.
    pub stage: Stage,
    /// When placed.
    pub started_unix_ms: u64,
    /// When the barrier opened, or 0.
    pub running_unix_ms: u64,
    /// When its last rank was over, or 0.
    pub ended_unix_ms: u64,
    /// What ended it.
    pub cause: Option<EndCause>,
    /// The same for people, with evidence.
    pub end_reason: String,
    /// Port for the rendezvous on the node of rank 0.
    pub master_port: u16,
    /// By node of the gang, in the order of ranks.
    pub seats: Vec<Seat>,
    /// The GPU model of each seat, or only one if all have the same. Only the newest attempt keeps them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) gpu_types: Vec<String>,
    /// Why it must give way on demand, if so.
    pub opportunistic: Option<Opportunistic>,
    /// Whether it was overdue when placed: it is not displaced for being in the way of another.
    pub overdue: bool,
    /// Highest step heard of.
    pub step: u64,
    /// The highest step that was observed while the progress timeout was watched. The program did not report it.
    #[serde(skip)]
    pub observed_step: u64,
    /// See [`crate::Observation::FailureStep`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure_step: Option<u64>,
    /// By rank.
    pub ranks: Vec<RankSlot>,
    /// Since when it is in this stage; after a restart of the scheduler it starts again.
    #[serde(skip)]
    pub since: Nanos,
    /// When its barrier opened.
    #[serde(skip)]
    pub running_since: Nanos,
    /// Last checkpoint (or the start of running): what would be lost counts from here.
    #[serde(skip)]
    pub saved_at: Nanos,
    /// Last sign of progress.
    #[serde(skip)]
    pub progress_at: Nanos,
    /// The suspend handshake.
    pub suspend: Option<Suspend>,
    /// How the rank ended whose failure ended the attempt, as a shell tells it.
    #[serde(default)]
    pub exit_code: Option<i32>,
    /// A node may still send its writes, so fs3 must fence it before the next attempt starts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_fence: bool,
    /// Ranks by state, so that no report costs a look at all of them.
    #[serde(skip)]
    pub(crate) tally: Tally,
}

/// Why an attempt must give way on demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opportunistic {
    /// Its owner's quota was used up.
    OverQuota,
    /// It fills nodes that a job ahead of it waits for, or standbys.
    Fill,
}

/// What one node of a gang gives to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// Which node.
    pub node: NodeId,
    /// How much of it.
    pub amount: Amount,
    /// Thousandths of the node that others cannot use.
    pub milli: u64,
    /// Which accelerators, as a set of bits.
    pub gpus: u64,
    /// Milliseconds since 1970 when it was given back, or 0.
    pub returned_unix_ms: u64,
}

impl Seat {
    /// What holding it for so long is charged. Only a gang that fills the node uses node time.
    pub(crate) fn usage(&self, spec: &JobSpec, ms: u64) -> Usage {
        Usage::of(&self.amount, spec.is_gang() && self.milli == 1_000, ms)
    }
}

/// How far a suspension has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspend {
    /// On whose behalf.
    pub reason: String,
    /// A person asked: the job is held afterwards.
    pub hold: bool,
    /// A rank has seen the request.
    pub received: bool,
    /// A rank has saved, at this step.
    pub saved: Option<u64>,
    /// The signal that asked a rank to save, known from its exit. 0: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub signal: u32,
    /// When it was asked.
    #[serde(skip)]
    pub since: Nanos,
}

/// Ranks of an attempt by state, and its seats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) assigned: u32,
    pub(crate) live: u32,
    pub(crate) lost: u32,
    /// Seats that are not given back, and thousandths of nodes that they keep from others.
    pub(crate) seats: u32,
    pub(crate) milli: u64,
}

impl Attempt {
    /// The GPU model of a seat when it was taken. Empty: it has no GPUs, or an earlier release has placed it.
    pub fn gpu_type(&self, seat: usize) -> &str {
        self.gpu_types.get(seat).or(self.gpu_types.first()).map_or("", String::as_str)
    }

    /// The steps of a batch script that has exited. It runs in the first rank.
    pub fn steps(&self) -> &[crate::StepRecord] {
        match self.ranks.first().map(|slot| &slot.state) {
            Some(RankState::Exited(exit)) => &exit.steps,
            _ => &[],
        }
    }

    /// Whether every rank is over or lost.
    pub fn is_over(&self) -> bool {
        self.tally.live == 0
    }

    /// Changes a rank's state and the tally with it.
    pub(crate) fn set(&mut self, rank: Rank, mut state: RankState) {
        if let RankState::Exited(exit) = &mut state {
            // The details of thousands of ranks would not fit into the job's record. `end_reason` has the first.
            let max_bytes = if self.ranks.len() > RANKS_KEPT { 0 } else { DETAIL_BYTES };
            exit.detail = exit.detail[..exit.detail.floor_char_boundary(max_bytes)].to_owned();
            (exit.storage_fault, exit.network_fault) = Default::default();
        }
        let Some(slot) = self.ranks.get_mut(rank.0 as usize) else { return };
        let count = |tally: &mut Tally, state: &RankState, by: i64| {
            let change = |n: &mut u32, is: bool| {
                if is {
                    *n = u32::try_from(i64::from(*n) + by).unwrap_or(0);
                }
            };
            change(&mut tally.assigned, *state == RankState::Assigned);
            change(&mut tally.live, state.is_live());
            change(&mut tally.lost, *state == RankState::Lost);
        };
        count(&mut self.tally, &slot.state, -1);
        count(&mut self.tally, &state, 1);
        slot.state = state;
    }

    /// The tally from the ranks and seats themselves.
    pub(crate) fn counted(&self) -> Tally {
        let of = |is: fn(&RankState) -> bool| {
            u32::try_from(self.ranks.iter().filter(|r| is(&r.state)).count()).unwrap_or(u32::MAX)
        };
        Tally {
            assigned: of(|s| *s == RankState::Assigned),
            live: of(RankState::is_live),
            lost: of(|s| *s == RankState::Lost),
            seats: u32::try_from(self.seats_held().count()).unwrap_or(u32::MAX),
            milli: self.seats_held().map(|s| s.milli).sum(),
        }
    }

    /// Seats not given back.
    pub(crate) fn seats_held(&self) -> impl Iterator<Item = &Seat> {
        self.seats.iter().filter(|s| s.returned_unix_ms == 0)
    }

    /// Ranks on each seat.
    pub(crate) fn ranks_of_seat(&self, seat: usize) -> std::ops::Range<usize> {
        let each = self.ranks.len() / self.seats.len().max(1);
        seat * each..(seat + 1) * each
    }

    /// Node of rank 0.
    pub fn master(&self) -> NodeId {
        self.ranks.first().map_or(NodeId(0), |r| r.node)
    }
}

/// Stages of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Ranks are being made ready and held.
    Preparing,
    /// The barrier is open.
    Running,
    /// Asked to save and exit.
    Suspending,
    /// Something ended it; the remaining ranks are being stopped.
    Ending,
    /// Every rank is over or lost.
    Ended,
}

/// What ended an attempt: exactly one. The table in `restart.rs` says what follows from each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EndCause {
    /// Every rank exited with 0.
    Completed,
    /// A rank died or failed.
    RankFailed,
    /// A node was silent for too long, or came back without its ranks.
    NodeLost,
    /// Not all ranks were ready in time.
    StartTimeout,
    /// A person.
    Stopped,
    /// It gave its nodes back: it acknowledged the request, or exited with the agreed code.
    Suspended,
    /// It was asked to give its nodes back and did not in time.
    SuspendForced,
    /// An accelerator of its broke.
    GpuFault,
    /// The network of a node of its broke.
    NetworkFault,
    /// The storage of a node of its broke.
    StorageFault,
    /// A node of its broke in another way.
    HostFault,
    /// No progress for too long.
    Hang,
    /// It ran as long as it may.
    TimeLimit,
}

/// One process of an attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankSlot {
    /// Index in the job.
    pub rank: Rank,
    pub node: NodeId,
    /// Where it stands.
    pub state: RankState,
    /// Process id, 0 if unknown.
    pub pid: u32,
    /// The numbers of its named ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
}

/// States of a rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RankState {
    /// Ordered to prepare.
    Assigned,
    /// Held at the barrier.
    Held,
    /// User code runs.
    Running,
    /// Over.
    Exited(Exit),
    /// Its node is gone and its end is not proven: it still occupies its slot.
    Lost,
    /// Was lost; now provably over.
    Fenced,
}

impl RankState {
    /// Whether the rank is expected to run or be stopped.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Assigned | Self::Held | Self::Running)
    }

    /// Whether the rank takes a slot of its node.
    pub fn occupies(&self) -> bool {
        self.is_live() || *self == Self::Lost
    }
}

/// How a process ended. Neither code nor signal: it never ran, `detail` says why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Exit code.
    pub code: Option<i32>,
    /// Signal that ended it.
    pub signal: Option<i32>,
    /// What else is known.
    pub detail: String,
    /// The node could not prepare it, or ended it for a reason of its own, whatever the job is.
    #[serde(default)]
    pub node_failed: bool,
    /// Processor time of all its processes.
    #[serde(default)]
    pub cpu_ms: u64,
    /// The most memory that one of them had; 0: not known.
    #[serde(default)]
    pub most_memory_bytes: u64,
    /// The kernel killed one of its processes for lack of memory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub out_of_memory: bool,
    /// The signal that had asked its processes to save for a preemption. 0: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub preempt_signal: u32,
    /// Evidence that a mount has failed it. Empty: there is none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_fault: String,
    /// The same for the network.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network_fault: String,
    /// A mount may still hold its writes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_unsent_writes: bool,
    /// Of a batch script: its steps.
    #[serde(default, skip_serializing_if = "is_default")]
    pub steps: Vec<crate::StepRecord>,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.signal, self.code) {
            (Some(signal), _) => write!(f, "was killed by signal {signal} ({})", signal_name(signal))?,
            (None, Some(code)) => write!(f, "exited with code {code}")?,
            (None, None) => return write!(f, "ended: {}", self.detail),
        }
        if self.detail.is_empty() { Ok(()) } else { write!(f, ": {}", self.detail) }
    }
}

impl Job {
    /// The key of one of the newest attempt's ranks.
    pub(crate) fn key_of(&self, rank: Rank) -> RankKey {
        RankKey { job: self.id, epoch: self.epoch(), rank }
    }
}
