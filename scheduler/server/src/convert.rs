//! Between the wire's messages and the core's values.

use crate::actor::View;
use crate::auth::job_token;
use crate::roles;
use crate::secrets;
use crate::usage::LiveUsage;
use crate::waiting::Reasons;
use firefly_proto::scheduler as wire;
use firefly_types::{AttemptEpoch, ClusterSecret, ErrorKind, JobId, Rank, WireError};
use scheduler_core::{
    After, Attempt, Binding, Change, Core, Dependency, EndCause, Exit, Explanation, Job, JobSpec, JobState,
    Maintenance, Node, NodeInfo, NodeState, Numbers, Order, Place, RankKey, RankReport, RankSlot, RankState,
    Reported, Role,
};
use scheduler_job::variables::{CODE_CHECK, REDUCE_SECRET};
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::Status;

/// Ranks beyond which a listing leaves them out.
const RANKS_LISTED: usize = 64;
/// Most ranks that a node can claim to take.
const MOST_SLOTS: u32 = 4_096;
/// Time between SIGTERM and SIGKILL for a rank that was asked to save and did not: enough for a last
/// line of its log. Others wait for its node.
const FORCED_GRACE: Duration = Duration::from_secs(2);

/// What user code has said of its progress, and what the agent sees of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Said {
    pub(crate) step: u64,
    pub(crate) saved: Option<(u64, String)>,
    pub(crate) phase: SaidPhase,
    /// All ranks may be ended, so that the job gives way.
    pub(crate) leaves: bool,
    pub(crate) uses_control: bool,
    pub(crate) code_digests: Vec<u32>,
    /// The collective in which it stands still.
    pub(crate) stall: Option<wire::Stall>,
    /// Why it has not ended although it was killed.
    pub(crate) obstacle: Option<String>,
}

/// How far a rank says that it has come in giving way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SaidPhase {
    #[default]
    None,
    Received,
    Saved,
}

pub(crate) fn status(kind: ErrorKind, message: impl Into<String>) -> Status {
    firefly_proto::status::to_status(&WireError::new(kind, message))
}

/// A job's wishes, here or on the wire: what has the same name and type on both sides, and the `rest`.
macro_rules! wishes {
    ($($to:ident)::+, $spec:ident, { $($rest:tt)* }) => {
        $($to)::+ {
            name: $spec.name.clone(),
            working_directory: $spec.working_directory.clone(),
            nodes: $spec.nodes,
            most_nodes: $spec.most_nodes,
            ranks_per_node: $spec.ranks_per_node,
            priority: $spec.priority,
            max_restarts: $spec.max_restarts,
            uid: $spec.uid,
            gid: $spec.gid,
            user: $spec.user.clone(),
            grace_ms: $spec.grace_ms,
            gpus_per_node: $spec.gpus_per_node,
            gpu_share: $spec.gpu_share,
            is_shared: $spec.is_shared,
            reservation: $spec.reservation.clone(),
            hardware: $spec.hardware.clone().into(),
            cores_per_node: $spec.cores_per_node,
            memory_per_node_bytes: $spec.memory_per_node_bytes,
            tmp_per_node_bytes: $spec.tmp_per_node_bytes,
            exclusive: $spec.exclusive,
            suspendable: $spec.suspendable,
            suspend_grace_ms: $spec.suspend_grace_ms,
            time_limit_ms: $spec.time_limit_ms,
            progress_timeout_ms: $spec.progress_timeout_ms,
            one_zone: $spec.one_zone,
            user_rank: $spec.user_rank,
            array: $spec.array,
            array_parallel: $spec.array_parallel,
            array_numbers: $spec.array_numbers.clone(),
            hold: $spec.hold,
            output: $spec.output.clone(),
            error: $spec.error.clone(),
            umask: $spec.umask,
            input: $spec.input,
            only_nodes: $spec.only_nodes.clone(),
            without_nodes: $spec.without_nodes.clone(),
            slurm: $spec.slurm,
            batch: $spec.batch,
            begin_unix_ms: $spec.begin_unix_ms,
            append: $spec.append,
            warn_signal: $spec.warn_signal,
            warn_before_ms: $spec.warn_before_ms,
            warn_script: $spec.warn_script,
            preempt_signal: $spec.preempt_signal,
            validates: $spec.validates,
            tasks: $spec.tasks,
            no_requeue: $spec.no_requeue,
            any_dependency: $spec.any_dependency,
            labels: $spec.labels.clone().into_iter().collect(),
            notify: $spec.notify.clone(),
            mail_address: $spec.mail_address.clone(),
            ports: $spec.ports.clone(),
            idle_timeout_ms: $spec.idle_timeout_ms,
            snapshot: $spec.snapshot.clone(),
            no_probe: $spec.no_probe,
            on_hang: $spec.on_hang.clone(),
            on_node_loss: $spec.on_node_loss.clone(),
            max_same_step_failures: $spec.max_same_step_failures,
            hang_timeout_ms: $spec.hang_timeout_ms,
            on_idle_gpus: $spec.on_idle_gpus.clone(),
            idle_gpus_timeout_ms: $spec.idle_gpus_timeout_ms,
            $($rest)*
        }
    };
}

/// A container, converted to the wire's type or to the core's.
macro_rules! container {
    ($($to:ident)::+, $from:ident) => {
        $($to)::+ {
            image: $from.image,
            digest: $from.digest,
            mounts: $from.mounts,
            workdir: $from.workdir,
            keep_env: $from.keep_env,
            read_only: $from.read_only,
            mount_home: $from.mount_home,
            name: $from.name,
            entrypoint: $from.entrypoint,
        }
    };
}

pub(crate) fn pin_from(wire::Pin { path, snapshot, snapshot_id, inode }: wire::Pin) -> scheduler_core::Pin {
    scheduler_core::Pin { path, snapshot, snapshot_id, inode }
}

pub(crate) fn pin_to(pin: &scheduler_core::Pin) -> wire::Pin {
    let scheduler_core::Pin { path, snapshot, snapshot_id, inode } = pin.clone();
    wire::Pin { path, snapshot, snapshot_id, inode }
}

pub(crate) fn spec_from(spec: wire::JobSpec) -> JobSpec {
    let after = spec.after.into_iter().map(dependency_from).collect();
    let terminal = spec.terminal.map(|t| (t.rows, t.columns));
    let container = spec.container.map(|from| Box::new(container!(scheduler_core::Container, from)));
    let (command, env) = (spec.command, spec.env.into_iter().collect());
    let pins = spec.pins.into_iter().map(pin_from).collect();
    let role = (!spec.role.is_empty()).then(|| Role { name: spec.role, ..Role::default() });
    let (group, roles) = (spec.group, spec.roles.into_iter().map(spec_from).collect());
    wishes!(JobSpec, spec, { group, groups: Vec::new(), role, roles, command, env, after, terminal, container, pins, hint_ms: spec.expected_ms, encrypted_env: BTreeMap::new(), origin: None })
}

/// What it names by `job` is found by whoever knows the jobs.
pub(crate) fn dependency_from(after: wire::Dependency) -> Dependency {
    let what = if after.any_end { After::End } else { After::Success };
    Dependency {
        failure: after.any_end && after.failure,
        start_delay_ms: (after.any_end && after.start).then_some(after.delay_ms),
        corresponding: after.corresponding,
        ..Dependency::on(JobId(after.job_id), what)
    }
}

/// How much of a job a reply contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Of the specification, only the user.
    Owner,
    /// The specification without the environment and the text of a batch script.
    Brief,
    /// The whole specification.
    Spec,
    /// Also every rank, however many.
    Ranks,
}

fn spec_to(spec: &JobSpec, core: &Core, detail: Detail) -> wire::JobSpec {
    let (command, env) = match detail {
        Detail::Owner => return wire::JobSpec { user: spec.user.clone(), ..Default::default() },
        Detail::Brief => (
            spec.command.iter().take(if spec.batch { 1 } else { usize::MAX }).cloned().collect(),
            Default::default(),
        ),
        Detail::Spec | Detail::Ranks => (spec.command.clone(), spec.env.clone().into_iter().collect()),
    };
    let dependency = |d: &Dependency| wire::Dependency {
        job_id: d.job.0,
        any_end: d.after == After::End,
        failure: d.failure,
        job: core.label_of(d),
        start: d.start_delay_ms.is_some(),
        delay_ms: d.start_delay_ms.unwrap_or(0),
        corresponding: d.corresponding,
    };
    let after = spec.after.iter().map(dependency).collect();
    let terminal = spec.terminal.map(|(rows, columns)| wire::Terminal { rows, columns });
    let secret_env = spec.encrypted_env.keys().cloned().collect();
    let container = spec.container.clone().map(|from| container!(wire::Container, from));
    let pins = spec.pins.iter().map(pin_to).collect();
    let (group, role) =
        (spec.group.clone(), spec.role.as_ref().map(|role| role.name.clone()).unwrap_or_default());
    wishes!(wire::JobSpec, spec, { group, role, roles: Vec::new(), command, env, after, terminal, container, pins, secret_env, expected_ms: spec.hint_ms })
}

pub(crate) fn state_to(state: JobState) -> wire::JobState {
    match state {
        JobState::Pending => wire::JobState::Pending,
        JobState::Held => wire::JobState::Held,
        JobState::Starting => wire::JobState::Starting,
        JobState::Running => wire::JobState::Running,
        JobState::Suspending => wire::JobState::Suspending,
        JobState::Stopping => wire::JobState::Stopping,
        JobState::Succeeded => wire::JobState::Succeeded,
        JobState::Failed => wire::JobState::Failed,
        JobState::Stopped => wire::JobState::Stopped,
    }
}

/// A state for people.
pub(crate) fn state_word(state: JobState) -> &'static str {
    state_to(state).name()
}

fn attempt_to(job: JobId, attempt: &Attempt, all_ranks: bool, uses: &LiveUsage) -> wire::Attempt {
    let listed = all_ranks || attempt.ranks.len() <= RANKS_LISTED;
    let ranks = attempt.ranks.iter().filter(|_| listed).map(|slot| {
        let (state, exit) = match &slot.state {
            RankState::Assigned => ("preparing", None),
            RankState::Held => ("held", None),
            RankState::Running => ("running", None),
            RankState::Exited(exit) => ("exited", Some(exit)),
            RankState::Lost | RankState::Fenced => ("lost", None),
        };
        wire::RankStatus {
            rank: slot.rank.0,
            node_id: slot.node.0,
            state: state.into(),
            exit_code: exit.and_then(|e| e.code),
            signal: exit.and_then(|e| e.signal),
            pid: slot.pid,
            used: exit
                .filter(|e| e.most_memory_bytes > 0)
                .map(|e| wire::Used {
                    cpu_ms: e.cpu_ms,
                    memory_bytes: 0,
                    most_memory_bytes: e.most_memory_bytes,
                    ..Default::default()
                })
                .or_else(|| uses.of(job, attempt.epoch.0, slot.rank.0)),
            progress: uses.progress.of(job, attempt.epoch.0, slot.rank.0).filter(|_| all_ranks),
        }
    });
    wire::Attempt {
        epoch: attempt.epoch.0,
        started_unix_ms: attempt.started_unix_ms,
        running_unix_ms: attempt.running_unix_ms,
        ended_unix_ms: attempt.ended_unix_ms,
        end_reason: attempt.end_reason.clone(),
        ranks: ranks.collect(),
        step: attempt.step,
        opportunistic: attempt.opportunistic.is_some(),
        exit_code: attempt.exit_code,
        steps: attempt.steps().iter().cloned().map(step_to).collect(),
        nodes: u32::try_from(attempt.seats.len()).unwrap_or(u32::MAX),
        suspend: attempt.suspend.as_ref().map(|s| wire::SuspendStatus {
            reason: s.reason.clone(),
            received: s.received,
            saved_step: s.saved,
            signal: s.signal,
        }),
        goodput: Default::default(),
    }
}

fn step_to(record: scheduler_core::StepRecord) -> wire::StepRecord {
    let scheduler_core::StepRecord {
        step,
        name,
        started_unix_ms,
        ended_unix_ms,
        exit_code,
        tasks,
        cores,
        node_ranges,
    } = record;
    wire::StepRecord { step, name, started_unix_ms, ended_unix_ms, exit_code, tasks, cores, node_ranges }
}

fn step_from(record: wire::StepRecord) -> scheduler_core::StepRecord {
    let wire::StepRecord { step, name, started_unix_ms, ended_unix_ms, exit_code, tasks, cores, node_ranges } =
        record;
    scheduler_core::StepRecord {
        step,
        name,
        started_unix_ms,
        ended_unix_ms,
        exit_code,
        tasks,
        cores,
        node_ranges,
    }
}

/// How its program ended, if that ended the job.
pub(crate) fn exit_code(job: &Job) -> Option<i32> {
    job.attempt().filter(|_| job.state == JobState::Failed)?.exit_code
}

/// Why a failed job failed, as in `Job.failure`.
fn failure(job: &Job) -> &'static str {
    let Some(attempt) = job.attempt().filter(|_| job.state == JobState::Failed) else {
        return if job.dependency_failed { "dependency" } else { "" };
    };
    let is_starved = |slot: &RankSlot| matches!(&slot.state, RankState::Exited(exit) if exit.out_of_memory);
    match stop_cause(job, attempt) {
        "" if attempt.ranks.iter().any(is_starved) => "out-of-memory",
        cause => cause,
    }
}

/// Why an attempt is being ended, as in `StopRank.cause`.
fn stop_cause(job: &Job, attempt: &Attempt) -> &'static str {
    match attempt.cause {
        Some(EndCause::Suspended) if job.requeue => "requeue",
        Some(EndCause::Suspended | EndCause::SuspendForced) => "preemption",
        Some(EndCause::Stopped) => "cancellation",
        Some(EndCause::TimeLimit) => "time-limit",
        Some(EndCause::Completed | EndCause::RankFailed | EndCause::Hang) | None => "",
        Some(_) => "node-failure",
    }
}

pub(crate) fn listed_to(job: &Job, view: View<'_>, detail: Detail, reasons: &mut Reasons) -> wire::Job {
    let full = detail == Detail::Ranks;
    let saved = view.checkpoints.get(&job.id);
    let (waits_for, binding) = reasons.with_binding(job, view);
    let notice = (view.core.node_loss_notice(job, view.now))
        .or_else(|| view.diagnoses.obstacle(job))
        .or_else(|| view.diagnoses.storage_wait(job.id));
    let mut spec = spec_to(&job.spec, view.core, detail);
    if !job.team.is_empty() {
        spec.labels.insert("account".into(), job.team.clone());
    }
    if job.attempts.is_empty() && !job.spec.groups.is_empty() {
        spec.group = job.spec.groups.join(",");
    }
    let role = |role: &Job| wire::RoleStatus {
        name: role.role_name().into(),
        job_id: role.id.0,
        state: state_to(if role.has_role_succeeded() { JobState::Succeeded } else { role.state }).into(),
        restarts: role.epoch().0.saturating_sub(1),
    };
    wire::Job {
        job_id: job.id.0,
        spec: Some(spec),
        roles: view.core.roles(job).filter(|_| job.spec.role.is_some()).map(role).collect(),
        state: state_to(job.state).into(),
        epoch: job.epoch().0,
        restarts: job.epoch().0.saturating_sub(1),
        counted_restarts: Some(job.failures),
        submitted_unix_ms: job.submitted_unix_ms,
        ended_unix_ms: job.ended_unix_ms,
        reason: notice.unwrap_or_else(|| job.reason.clone()),
        attempts: job.attempts.iter().map(|a| attempt_to(job.id, a, full, view.uses)).collect(),
        version: job.version,
        waits_for,
        binding: binding.into(),
        failure: failure(job).into(),
        requeued_epoch: job.requeued.map_or(0, |(epoch, _)| epoch.0),
        redacted: false,
        expected_start_unix_ms: 0,
        queue_position: 0,
        merged_indices: Vec::new(),
        priority: job.priority,
        saved_step: saved.map_or(job.saved_step, |s| s.step),
        saved_path: saved.map(|s| s.path.clone()).unwrap_or_default(),
        suspensions: job.suspensions,
        label: job.label(),
        array_job_id: job.array.map(|(first, _)| first.0),
        array_index: job.array.map(|(_, number)| number),
        parts: Vec::new(),
        exit_code: exit_code(job),
        incidents: if full { view.diagnoses.incidents(job.id).to_vec() } else { Vec::new() },
        goodput: Default::default(),
    }
}

pub(crate) fn binding_to(binding: &Binding) -> &'static str {
    match binding {
        Binding::None => "none",
        Binding::Held => "held",
        Binding::Dependency(_) => "dependency",
        Binding::MainRole(_) => "main-role",
        Binding::Unproven => "unproven",
        Binding::Delay => "delay",
        Binding::Array => "array",
        Binding::Quota => "quota",
        Binding::CrossZone => "cross-zone",
        Binding::TooFewNodes => "too-few-nodes",
        Binding::Maintenance => "maintenance",
        Binding::Budget => "budget",
        Binding::Reservation => "reservation",
        Binding::Standbys => "standbys",
        Binding::NoRoom => "no-room",
        Binding::Behind(_) => "behind",
    }
}

pub(crate) fn why_to(explanation: Explanation) -> wire::WhyReply {
    let binding = binding_to(&explanation.binding);
    let ids = |jobs: std::collections::BTreeSet<JobId>| jobs.into_iter().map(|j| j.0).collect();
    let kind = |kind: &str| wire::Change { kind: kind.into(), ..wire::Change::default() };
    let change = match explanation.change {
        Change::None => kind("none"),
        Change::Resume => kind("resume"),
        Change::Wait => kind("wait"),
        Change::End(job) => wire::Change { jobs: vec![job.0], ..kind("end") },
        Change::OneOf(jobs) => wire::Change { jobs: ids(jobs), ..kind("one-of") },
        Change::Proof(nodes) => {
            wire::Change { nodes: nodes.into_iter().map(|n| n.0).collect(), ..kind("proof") }
        }
        Change::Quota { user, jobs } => wire::Change { user, jobs: ids(jobs), ..kind("quota") },
        Change::MoreNodes(more_nodes) => wire::Change { more_nodes, ..kind("more-nodes") },
        Change::Free { jobs, nodes } => {
            wire::Change { jobs: ids(jobs), nodes: nodes.into_iter().map(|n| n.0).collect(), ..kind("free") }
        }
    };
    wire::WhyReply {
        lines: explanation.lines,
        binding: binding.into(),
        change: Some(change),
        latest_ms: explanation.latest.map(|l| u64::try_from(l.as_millis()).unwrap_or(u64::MAX)),
        incidents: Default::default(),
    }
}

pub(crate) fn window_to(window: &Maintenance) -> wire::Maintenance {
    wire::Maintenance {
        id: window.id,
        node_ids: window.nodes.iter().map(|n| n.0).collect(),
        from_unix_ms: window.from_unix_ms,
        until_unix_ms: window.until_unix_ms,
        reason: window.reason.clone(),
        team: window.team.clone(),
    }
}

pub(crate) fn nodes_to(view: View<'_>) -> Vec<wire::Node> {
    view.core.nodes().map(|node| node_to(node, view)).collect()
}

pub(crate) fn node_state(node: &Node) -> &'static str {
    match node.state() {
        NodeState::Ready => "ready",
        NodeState::Lost => "lost",
        NodeState::Cordoned => "cordoned",
    }
}

pub(crate) fn node_to(
    node: &Node,
    View { core, now, checks, unavailable, refused_copies, diagnoses, .. }: View<'_>,
) -> wire::Node {
    let jobs: Vec<u64> = node.jobs().map(|job| job.0).collect();
    let info = &node.record.info;
    let open =
        || core.maintenance().filter(|w| w.from_unix_ms <= now.unix_ms && w.nodes.contains(&node.record.id));
    let window = open().min_by_key(|w| &w.team).map(|w| w.reason.clone());
    wire::Node {
        node_id: node.record.id.0,
        host: info.host.clone(),
        state: node_state(node).into(),
        cores: info.cores,
        memory_bytes: info.memory_bytes,
        tmp_bytes: info.tmp_bytes,
        gpus: info.gpus,
        gpu_type: info.gpu_type.clone(),
        gpu_memory_bytes: info.gpu_memory_bytes,
        labels: info.labels.clone(),
        jobs,
        silent_ms: u64::try_from(node.silent(now.mono).as_millis()).unwrap_or(u64::MAX),
        reason: node.cordon_reason().or(window).unwrap_or_default(),
        reserved_for: open().map(|w| &w.team).max().cloned().unwrap_or_default(),
        address: info.address.clone(),
        slots: info.slots,
        slots_used: node.used(),
        group: info.group.clone(),
        zone: info.place.zone.clone(),
        spine: info.place.spine.clone(),
        leaf: info.place.leaf.clone(),
        gpus_used: info.gpus.saturating_sub(node.free().gpus),
        cores_used: info.cores.saturating_sub(node.free().cores),
        memory_used_bytes: info.memory_bytes.saturating_sub(node.free().memory_bytes),
        slow_evidence: diagnoses.slow_evidence(node.record.id, now),
        refused_copy: refused_copies.problem(node.record.id, now.mono).cloned().unwrap_or_default(),
        unavailable: unavailable.get(&node.record.id).into_iter().flatten().cloned().collect(),
        checks: checks
            .get(&node.record.id)
            .into_iter()
            .flatten()
            .filter(|c| c.state != "ok")
            .cloned()
            .collect(),
    }
}

pub(crate) fn info_from(hello: &wire::AgentHello) -> NodeInfo {
    NodeInfo {
        host: hello.host.clone(),
        address: hello.address.clone(),
        cores: hello.cores,
        slots: if hello.slots == 0 { hello.cores } else { hello.slots }.min(MOST_SLOTS),
        memory_bytes: hello.memory_bytes,
        tmp_bytes: hello.tmp_bytes,
        gpus: hello.gpus,
        gpu_type: name(&hello.gpu_type),
        gpu_memory_bytes: hello.gpu_memory_bytes,
        labels: hello.labels.iter().map(|label| name(label)).collect(),
        group: name(&hello.group),
        place: Place { zone: name(&hello.zone), spine: name(&hello.spine), leaf: name(&hello.leaf) },
        can_run_images: hello.can_run_images,
        has_fencing: hello.has_fencing,
        has_check_requests: hello.has_check_requests,
        is_outdated: !hello.has_roles,
        machine: hello.machine.clone(),
    }
}

/// The features that a node lacks, each with the cause.
pub(crate) fn unavailable_from(hello: &wire::AgentHello) -> Vec<(String, String)> {
    hello.unavailable.iter().map(|(feature, cause)| (name(feature), name(cause))).collect()
}

/// Checks of a node. Their texts come from kernels and plug-ins.
pub(crate) fn checks_from(checks: wire::Checks) -> Vec<wire::Check> {
    let check = |check: wire::Check| wire::Check {
        name: name(&check.name),
        evidence: name(&check.evidence),
        ..check
    };
    checks.checks.into_iter().map(check).collect()
}

fn name(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(255).collect()
}

/// `None` for a state that this version does not know.
pub(crate) fn report_from(report: wire::RankReport) -> Option<(RankReport, Said)> {
    let said = Said {
        step: report.step,
        saved: report.saved_step.map(|step| (step, report.saved_path.replace('\0', ""))),
        phase: match report.suspend.as_str() {
            "received" => SaidPhase::Received,
            "saved" => SaidPhase::Saved,
            _ => SaidPhase::None,
        },
        leaves: report.leaves,
        uses_control: report.uses_control,
        code_digests: report.code_digests,
        obstacle: (report.state == "running" && !report.detail.is_empty()).then(|| name(&report.detail)),
        // Its texts come from user code by way of shared memory.
        stall: report.stall.map(|s| wire::Stall {
            group: name(&s.group),
            operation: name(&s.operation),
            ..s
        }),
    };
    let state = match report.state.as_str() {
        "prepared" => Reported::Prepared,
        "running" => Reported::Running,
        "exited" => Reported::Exited(Exit {
            code: report.exit_code,
            signal: report.signal,
            detail: report.detail,
            node_failed: report.node_failed,
            storage_fault: name(&report.storage_fault),
            network_fault: name(&report.network_fault),
            has_unsent_writes: report.has_unsent_writes,
            out_of_memory: report.out_of_memory,
            steps: report.steps.into_iter().map(step_from).collect(),
            preempt_signal: report.preempt_signal,
            cpu_ms: report.used.map_or(0, |used| used.cpu_ms),
            most_memory_bytes: report.used.map_or(0, |used| used.most_memory_bytes),
        }),
        _ => return None,
    };
    let key =
        RankKey { job: JobId(report.job_id), epoch: AttemptEpoch(report.epoch), rank: Rank(report.rank) };
    let master_port = u16::try_from(report.master_port).unwrap_or(0);
    let ports = report.ports.iter().map(|port| u16::try_from(*port).unwrap_or(0)).collect();
    Some((RankReport { key, state, pid: report.pid, master_port, ports }, said))
}

/// An order as the agent gets it; `None` if what it is about is gone by now.
pub(crate) fn order_to(order: Order, view: View<'_>, secret: &ClusterSecret) -> Option<wire::AgentOrder> {
    let core = view.core;
    use wire::agent_order::Order as Wire;
    let RankKey { job, epoch, rank } = order.key();
    let (job_id, epoch, rank) = (job.0, epoch.0, rank.0);
    let order = match order {
        Order::Prepare { node_rank, local_rank, gpus, .. } => {
            let saved = view.checkpoints.get(&job);
            let job = core.job(job)?;
            // Who has whole nodes may choose among their accelerators; a part is a part.
            let chosen = job.spec.whole() && job.spec.env.contains_key("CUDA_VISIBLE_DEVICES");
            // As in Slurm, a job sees the GPUs that it has requested, although its whole nodes may have more.
            let is_limited = job.spec.slurm && !job.spec.exclusive && job.spec.gpus_per_node > 0;
            let own = (0..u64::BITS).map(|position| 1 << position).filter(|gpu| gpus & gpu != 0);
            let gpus = if is_limited { own.take(job.spec.gpus_per_node as usize).sum() } else { gpus };
            let attempt = job.attempt()?;
            // An agent sees one attempt, and that has a fixed number of nodes.
            let mut spec =
                wire::JobSpec { nodes: job.nodes(), most_nodes: 0, ..spec_to(&job.spec, core, Detail::Spec) };
            // The agent refuses to start a rank whose secret variable has no value.
            let decrypt = |name: &String| Some((name.clone(), secrets::decrypt(secret, &job.spec, name)?));
            spec.env.extend(spec.secret_env.iter().filter_map(decrypt));
            // As a secret variable, it is passed on and masked by an agent of 0.5.0 too.
            if !spec.secret_env.iter().any(|name| name == REDUCE_SECRET) {
                spec.secret_env.push(REDUCE_SECRET.into());
                spec.env.entry(REDUCE_SECRET.into()).or_insert_with(|| reduce_secret(secret, &job.spec));
            }
            // A variable, because an agent of 0.5.0 only passes it on.
            if let Some(since_ms) = job.code_in_use_since_ms() {
                let digests = Vec::from_iter(saved.iter().flat_map(|s| &s.code_digests).map(u32::to_string));
                spec.env.insert(CODE_CHECK.into(), format!("{since_ms},{}", digests.join(" ")));
            }
            Wire::Prepare(wire::PrepareRank {
                job_id,
                epoch,
                rank,
                local_rank,
                world_size: u32::try_from(attempt.ranks.len()).unwrap_or(u32::MAX),
                local_world_size: job.spec.ranks_per_node,
                node_rank,
                restart_count: epoch.saturating_sub(1),
                spec: Some(spec),
                job_secret: job_secret(secret, job_id, epoch),
                orphan_lease_ms: core.policy().orphan_lease_ms,
                probe: !job.spec.no_probe && !core.policy().no_probe,
                gpus: if chosen { 0 } else { gpus },
                saved_step: saved.map_or(job.saved_step, |s| s.step),
                saved_path: saved.map(|s| s.path.clone()).unwrap_or_default(),
                array_index: job.array.map(|(_, index)| index),
                array_job_id: job.array.map(|(first, _)| first.0),
                // What one attempt has read, no other can.
                input: reads_input(&job.spec, rank) && job.attempts.iter().all(|a| a.running_unix_ms == 0),
                // Who has whole nodes asks for the least that they must have.
                part: (!job.spec.whole()).then_some(wire::Part {
                    cores: job.spec.cores_per_node,
                    memory_bytes: job.spec.memory_per_node_bytes,
                }),
                time_left_ms: job.unused_limit_ms(),
                submitted_unix_ms: job.submitted_unix_ms,
                job_token: job_token(job, secret).unwrap_or_default(),
                earlier_ports: roles::earlier_ports(job, rank),
            })
        }
        Order::Start { master, master_port, .. } => Wire::Start(wire::StartRank {
            job_id,
            epoch,
            rank,
            master_address: core.node(master)?.record.info.address.clone(),
            master_port: master_port.into(),
            hosts: core.job(job).filter(|j| j.spec.slurm).map(|j| hosts(j, core)).unwrap_or_default(),
            role_variables: core.job(job).map(|job| roles::variables(job, core, hosts)).unwrap_or_default(),
        }),
        Order::Suspend { grace, .. } => {
            let suspend = core.job(job)?.attempt().and_then(|a| a.suspend.as_ref());
            let reason = suspend.map(|s| s.reason.clone()).unwrap_or_default();
            // One rank may handle the preemption for all, and then needs the others.
            let may_signal = core.job(job)?.spec.preempt_signal.is_some()
                || view.control_users.get(&job) != Some(&AttemptEpoch(epoch));
            Wire::Suspend(wire::SuspendRank {
                job_id,
                epoch,
                rank,
                grace_ms: millis(grace),
                reason,
                may_signal,
            })
        }
        Order::Stop { grace, .. } => {
            let attempt = core.job(job).and_then(Job::attempt).filter(|a| a.epoch.0 == epoch);
            let forced = attempt.is_some_and(|a| a.cause == Some(EndCause::SuspendForced));
            let grace = if forced { grace.max(FORCED_GRACE) } else { grace };
            let cause = core.job(job).zip(attempt).map_or("", |(job, attempt)| stop_cause(job, attempt));
            Wire::Stop(wire::StopRank { job_id, epoch, rank, grace_ms: millis(grace), cause: cause.into() })
        }
        Order::Forget { .. } => {
            let job_over = core.job(job).is_none_or(|job| job.state.is_final());
            Wire::Forget(wire::ForgetRank { job_id, epoch, rank, job_over })
        }
    };
    Some(wire::AgentOrder { order: Some(order) })
}

/// Whether a rank reads the job's input. As in Slurm, `srun` copies it to every task.
pub(crate) fn reads_input(spec: &JobSpec, rank: u32) -> bool {
    spec.input && (rank == 0 || (spec.slurm && !spec.batch && spec.terminal.is_none()))
}

/// The names of a job's nodes, in the order of ranks. If nodes share a host, as after `ff up`, the later ones go by their
/// IDs. The first keeps the host name, because scripts use it as the rendezvous address.
pub(crate) fn hosts(job: &Job, core: &Core) -> Vec<String> {
    let mut seen = std::collections::BTreeSet::new();
    let nodes =
        job.attempt().into_iter().flat_map(|a| &a.seats).filter_map(|s| Some(&core.node(s.node)?.record));
    nodes
        .map(|node| if seen.insert(&node.info.host) { node.info.host.clone() } else { node.id.to_string() })
        .collect()
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

/// The secret of one attempt: derived, so that a restarted scheduler gives the same one without
/// having written it anywhere.
pub(crate) fn job_secret(secret: &ClusterSecret, job: u64, epoch: u32) -> String {
    let parts: [&[u8]; 3] = [b"firefly job secret v1", &job.to_be_bytes(), &epoch.to_be_bytes()];
    ClusterSecret::from_bytes(secret.prove(&parts)).to_hex()
}

/// The secret with which all jobs of one user form ffreduce groups. It differs from [`job_secret`], which starts commands.
fn reduce_secret(secret: &ClusterSecret, spec: &JobSpec) -> String {
    let parts: [&[u8]; 3] = [b"firefly reduce secret v1", spec.user.as_bytes(), &spec.uid.to_be_bytes()];
    ClusterSecret::from_bytes(secret.prove(&parts)).to_hex()
}

/// The wishes of a job for one more run: what they waited for is past. Of an array, the jobs that `job` stands for.
pub fn once_more(job: wire::Job) -> Option<wire::JobSpec> {
    let mut spec = job.spec?;
    // Programs find their work by these numbers. Read range by range: a whole list may be longer than people may write.
    let ranges = job.parts.iter().flat_map(|part| part.numbers.split(','));
    let parts = ranges.filter_map(|range| range.parse::<Numbers>().ok());
    let numbers: Numbers =
        parts.flat_map(|part| part.iter().collect::<Vec<_>>()).chain(job.array_index).collect();
    // Who submits it may reach the cluster by another folder.
    spec.env.remove(firefly_types::STATE);
    // An output file without the job's ID in its name has the earlier job's output.
    let is_reused = |name: &str| {
        let has_id = |rest: &str| rest.trim_start_matches(char::is_numeric).starts_with(['j', 'J', 'A']);
        !name.is_empty() && !name.replace("%%", "").split('%').skip(1).any(has_id)
    };
    Some(wire::JobSpec {
        after: Vec::new(),
        append: spec.append || is_reused(&spec.output) || is_reused(&spec.error),
        array: 0,
        array_numbers: numbers.to_string(),
        array_parallel: spec.array_parallel.min(u32::try_from(numbers.iter().count()).unwrap_or(u32::MAX)),
        hold: false,
        begin_unix_ms: 0,
        input: false,
        terminal: None,
        ..spec
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_runs_again_whole_however_scattered_its_failures_were() {
        let part = |failed: bool| {
            let numbers: Numbers = (0..3_000_u32).filter(|n| (n % 7 < 2) == failed).collect();
            wire::ArrayPart { numbers: numbers.to_string(), ..Default::default() }
        };
        let parts = vec![part(true), part(false)];
        let job = wire::Job { spec: Some(Default::default()), parts, ..Default::default() };
        assert_eq!(once_more(job).unwrap().array_numbers, "0-2999");
    }

    #[test]
    fn a_rerun_appends_to_a_file_without_the_jobs_id() {
        let appends = ["", "/%j", "/%4A_%a", "/log", "/%x-%a", "/%%j"].map(|name| {
            let spec = Some(wire::JobSpec { error: name.into(), ..Default::default() });
            once_more(wire::Job { spec, ..Default::default() }).unwrap().append
        });
        assert_eq!(appends, [false, false, false, true, true, true]);
    }

    #[test]
    fn every_wish_survives_the_way_there_and_back() {
        let on = |job_id| wire::Dependency { job_id, job: format!("j{job_id}"), ..Default::default() };
        let spec = wire::JobSpec {
            name: "a".into(),
            command: vec!["b".into()],
            env: [("c".to_owned(), "d".to_owned())].into(),
            working_directory: "/e".into(),
            nodes: 1,
            most_nodes: 22,
            ranks_per_node: 2,
            priority: 3,
            max_restarts: 4,
            uid: 5,
            gid: 6,
            user: "f".into(),
            grace_ms: 7,
            group: "g".into(),
            gpus_per_node: 8,
            hardware: "a100|h100&gpumem:5&(ib)&mixed-gpus".into(),
            cores_per_node: 9,
            memory_per_node_bytes: 10,
            tmp_per_node_bytes: 23,
            exclusive: true,
            suspendable: true,
            suspend_grace_ms: 11,
            time_limit_ms: 12,
            progress_timeout_ms: 13,
            one_zone: true,
            user_rank: 14,
            after: vec![
                wire::Dependency { any_end: true, failure: true, ..on(15) },
                wire::Dependency { corresponding: true, ..on(16) },
                wire::Dependency { any_end: true, start: true, delay_ms: 26, ..on(17) },
            ],
            array: 17,
            array_parallel: 18,
            expected_ms: 19,
            hold: true,
            array_numbers: "0-16".into(),
            output: "/o".into(),
            error: "/e".into(),
            umask: Some(0o27),
            input: true,
            only_nodes: vec!["n1".into()],
            without_nodes: vec!["n2".into()],
            slurm: true,
            batch: true,
            begin_unix_ms: 24,
            append: true,
            warn_signal: 10,
            warn_before_ms: 25,
            warn_script: true,
            preempt_signal: Some(12),
            validates: true,
            tasks: 27,
            no_requeue: true,
            any_dependency: true,
            labels: [("comment".to_owned(), "h".to_owned())].into(),
            secret_env: Vec::new(),
            notify: vec!["end".into()],
            mail_address: "i".into(),
            container: Some(wire::Container {
                image: "j".into(),
                digest: "k".into(),
                mounts: vec!["/l".into()],
                workdir: "/m".into(),
                keep_env: vec!["N".into()],
                read_only: true,
                mount_home: true,
                name: "o".into(),
                entrypoint: true,
            }),
            ports: vec!["p".into()],
            idle_timeout_ms: 28,
            role: "t".into(),
            roles: Vec::new(),
            gpu_share: 45,
            is_shared: true,
            reservation: "vision".into(),
            on_hang: "restart".into(),
            on_node_loss: "fence".into(),
            max_same_step_failures: 43,
            hang_timeout_ms: 41,
            on_idle_gpus: "stop".into(),
            idle_gpus_timeout_ms: 42,
            no_probe: true,
            snapshot: "q".into(),
            pins: vec![wire::Pin { path: "r".into(), snapshot: "s".into(), snapshot_id: 43, inode: 44 }],
            terminal: Some(wire::Terminal { rows: 20, columns: 21 }),
        };
        let core = Core::new(scheduler_core::Policy::default());
        assert_eq!(spec_to(&spec_from(spec.clone()), &core, Detail::Spec), spec);
    }

    #[test]
    fn a_node_tells_its_place_and_an_older_agent_is_never_asked_to_suspend() {
        let hello = wire::AgentHello {
            cores: 4,
            gpus: 8,
            group: "a100".into(),
            zone: "east".into(),
            spine: "s1".into(),
            leaf: "l\n2".into(),
            ..wire::AgentHello::default()
        };
        let info = info_from(&hello);
        let place = Place { zone: "east".into(), spine: "s1".into(), leaf: "l2".into() };
        assert_eq!((info.group.as_str(), &info.place, info.slots, info.gpus), ("a100", &place, 4, 8));
    }
}
