//! The limit of every field that the scheduler receives. A test compares this table with `scheduler.proto`.
//!
//! Text from jobs in an agent's report is truncated, never refused: a refusal would disconnect the node.

use super::rules::{
    Bytes, Entries, Excess, First, Limited, Nested, Number, Optional, Rule, Truncate, at_most,
};
use firefly_proto::scheduler as wire;
use prost::Message;
use scheduler_job::steps::records::{MAX_RANGE_NUMBERS, MAX_RECORDS};
use scheduler_job::variables::MAX_CODE_DIGESTS;
use wire::agent_report::Report;

pub(super) const MAX_NAME_BYTES: usize = 255;
pub(super) const MAX_REASON_BYTES: usize = 1_024;
/// The encoded size of a whole specification. With it, a job's record fits into one transaction.
pub(super) const MAX_SPEC_BYTES: usize = 512 << 10;
/// The size of a gRPC message. Data is passed on, and never stored in the journal.
pub(super) const MAX_MESSAGE_BYTES: usize = 4 << 20;
const MAX_PATH_BYTES: usize = 4_096;
const MAX_NODES: usize = 16_384;
const MAX_RANKS: usize = 8_192;

const NAME: Bytes = Bytes(MAX_NAME_BYTES);
const PATH: Bytes = Bytes(MAX_PATH_BYTES);
/// A job's id or name, with array indices.
const JOB: Bytes = Bytes(4_096);
/// Part of a text whose total the core limits, with a more helpful message.
const TEXT: Bytes = Bytes(MAX_SPEC_BYTES);
const DATA: Bytes = Bytes(MAX_MESSAGE_BYTES);
const REASON: Truncate = Truncate(MAX_REASON_BYTES);
const LABEL: Truncate = Truncate(MAX_NAME_BYTES);
const LABELS: Entries<Bytes> = Entries(1_024, TEXT);
const SAMPLES: First<Number> = First(128, Number);
const DEPENDENCIES: Entries<Nested> = Entries(256, Nested);

/// Implements [`Limited`] with a rule for each field. A function in brackets runs first, for the message as a whole.
macro_rules! limits {
    ($($message:ident $([$whole:ident])? { $($field:ident: $rule:expr),* $(,)? })*) => {
        $(impl Limited for wire::$message {
            fn limit(&mut self) -> Result<(), Excess> {
                $($whole(self)?;)?
                $($rule.apply(&mut self.$field).map_err(|excess| excess.within(stringify!($field)))?;)*
                Ok(())
            }
        })*

        /// Each message, with its limited fields.
        #[cfg(test)]
        pub(super) const TABLE: &[(&str, &[&str])] = &[$((stringify!($message), &[$(stringify!($field)),*])),*];
    };
}

limits! {
    SubmitRequest { spec: Optional(Nested), idempotency_key: Bytes(256) }
    JobSpec [limit_encoded_size] {
        name: NAME,
        command: Entries(32_768, TEXT),
        env: Entries(16_384, TEXT),
        working_directory: PATH,
        user: NAME,
        group: NAME,
        after: DEPENDENCIES,
        array_numbers: Bytes(1_024),
        output: PATH,
        error: PATH,
        only_nodes: Entries(MAX_NODES, NAME),
        without_nodes: Entries(MAX_NODES, NAME),
        hardware: NAME,
        labels: LABELS,
        secret_env: Entries(1_024, NAME),
        notify: Entries(16, NAME),
        mail_address: NAME,
        container: Optional(Nested),
        ports: Entries(16, NAME),
        snapshot: PATH,
        on_hang: NAME,
        on_idle_gpus: NAME,
        pins: Entries(16, Nested),
        on_node_loss: NAME,
        role: NAME,
        reservation: NAME,
        roles: Entries(scheduler_core::MAX_ROLES, Nested),
    }
    Pin { path: PATH, snapshot: PATH }
    Container {
        image: PATH,
        digest: NAME,
        mounts: Entries(1_024, TEXT),
        workdir: PATH,
        keep_env: Entries(4_096, NAME),
        name: NAME,
    }
    Dependency { job: JOB }
    Dependencies { after: DEPENDENCIES }
    UpdateJobRequest [limit_encoded_size] {
        job: JOB,
        name: Optional(NAME),
        labels: LABELS,
        dependencies: Optional(Nested),
    }
    RequeueJobRequest { job: JOB }
    GetJobRequest { job: JOB }
    WatchJobRequest { job: JOB }
    StopJobRequest { job: JOB, reason: REASON }
    HoldJobRequest { job: JOB, reason: REASON }
    SignalJobRequest { job: JOB }
    ReorderJobRequest { job: JOB, reason: REASON }
    LogsRequest { job: JOB }
    TraceRequest { job: JOB, ranks: Entries(MAX_RANKS, Number) }
    StacksRequest { job: JOB, ranks: Entries(MAX_RANKS, Number) }
    ListJobsRequest { user: NAME, job_ids: Entries(200_000, Number), array_indices: Entries(10_000, Number) }
    AccountsRequest { user: NAME, job: JOB, account: NAME }
    LossesRequest { user: NAME }
    AuditRequest { about: JOB }
    InputChunk { job: JOB, data: Bytes(1 << 20) }
    RelayData { data: DATA }
    EnterJobData { job: JOB, purpose: REASON, data: DATA }
    CloseRequest { reason: REASON }
    CordonNodeRequest { reason: REASON }
    Maintenance { node_ids: Entries(MAX_NODES, Number), reason: REASON, team: NAME }
    CreateTokenRequest { user: NAME }
    GetCallerRequest {}
    ListNodesRequest {}
    RemoveNodeRequest {}
    DeclareNodeOffRequest {}
    ListMaintenanceRequest {}
    CancelMaintenanceRequest {}
    PolicyRequest {}
    ListTokensRequest {}
    RevokeTokenRequest {}
    OpenPageRequest {}
    GetFileKeyRequest {}
    RenewTokenRequest {}
    UserAccessRequest { change: Optional(Nested) }
    GetHealthRequest {}

    AgentReport { report: Optional(Nested) }
    AgentHello {
        host: NAME,
        address: NAME,
        running: Entries(16_384, Nested),
        group: LABEL,
        zone: LABEL,
        spine: LABEL,
        leaf: LABEL,
        gpu_type: LABEL,
        labels: First(64, LABEL),
        unavailable: First(64, REASON),
        machine: PATH,
    }
    RankReport [drop_oversized_checkpoint] {
        state: LABEL,
        detail: REASON,
        saved_path: PATH,
        suspend: LABEL,
        stall: Optional(Nested),
        storage_fault: LABEL,
        network_fault: LABEL,
        steps: First(MAX_RECORDS, Nested),
        code_digests: First(MAX_CODE_DIGESTS, Number),
        ports: First(16, Number),
    }
    StepRecord { name: LABEL, node_ranges: First(MAX_RANGE_NUMBERS, Number) }
    Stall { group: LABEL, operation: LABEL, waiting_for: First(32, Number) }
    AgentLog { chunks: Entries(MAX_MESSAGE_BYTES / 2, Nested) }
    LogChunk { line: DATA, role: LABEL }
    RankTrace { lanes: First(4_096, Nested), missing: REASON }
    TraceLane { name: LABEL, events: First(100_000, Nested) }
    TraceEvent { name: LABEL }
    Activities { ranks: First(16_384, Nested) }
    RankActivity { blocked: First(8, Number), trainers: First(256, Nested), failure: Optional(Nested) }
    Trainer { samples: Optional(Nested), groups: First(64, Nested), error: REASON }
    StepSamples {
        total_us: SAMPLES,
        wait_us: SAMPLES,
        data_us: SAMPLES,
        gc_us: SAMPLES,
        other_us: SAMPLES,
        run_queue_us: SAMPLES,
        cpu_us: SAMPLES,
    }
    GroupProgress {
        name: LABEL,
        members: First(16_384, Number),
        operation: LABEL,
        location: REASON,
        backend: LABEL,
    }
    Failure { exception: REASON, location: REASON, traceback: Truncate(8 << 10) }
    RankStacks { processes: First(256, Nested), error: REASON }
    ProcessStacks { program: LABEL, threads: First(64, Nested), error: REASON }
    ThreadStack {
        name: LABEL,
        system_call: LABEL,
        kernel_function: LABEL,
        file: REASON,
        frames: First(128, Nested),
    }
    Frame { function: LABEL, file: REASON }
    Checks { checks: First(256, Nested) }
    Check { name: LABEL, state: LABEL, evidence: REASON }
    TunnelData { error: REASON, data: DATA }
}

impl Limited for Report {
    fn limit(&mut self) -> Result<(), Excess> {
        match self {
            Self::Hello(hello) => hello.limit(),
            Self::Rank(report) | Self::Used(report) => report.limit(),
            Self::Log(log) => log.limit(),
            Self::Trace(trace) => trace.limit(),
            Self::Checks(checks) => checks.limit(),
            Self::Activities(activities) => activities.limit(),
            Self::Stacks(stacks) => stacks.limit(),
            Self::Ping(_) | Self::Input(_) => Ok(()),
        }
    }
}

impl Limited for wire::user_access_request::Change {
    fn limit(&mut self) -> Result<(), Excess> {
        match self {
            Self::Revoke(user) | Self::Restore(user) => NAME.apply(user),
            Self::UnixAuth(_) => Ok(()),
        }
    }
}

fn limit_encoded_size(message: &impl Message) -> Result<(), Excess> {
    at_most(message.encoded_len(), MAX_SPEC_BYTES, "bytes")
}

/// A truncated path would name another checkpoint.
fn drop_oversized_checkpoint(report: &mut wire::RankReport) -> Result<(), Excess> {
    if report.saved_path.len() > MAX_PATH_BYTES {
        (report.saved_step, report.saved_path) = (None, String::new());
    }
    Ok(())
}
