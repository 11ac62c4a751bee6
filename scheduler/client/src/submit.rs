//! Job submission, and waiting for a submitted job in the foreground.

use crate::attach::{JobOutput, MAX_ATTACHED_RANKS};
use crate::credentials::is_credential;
use crate::follow::{ClosedOutput, Printer, follow_into};
use crate::status::{state_word, to_json, why};
use crate::{Nodes, input};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, STATE_VARIABLE, Usage, sentence};
use firefly_proto::scheduler::{
    GetJobRequest, Job, JobSpec, JobState, LogsRequest, StopJobRequest, SubmitReply, SubmitRequest,
    UpdateJobRequest,
};
use firefly_types::text::visible;
use firefly_types::{Backoff, ErrorKind, JobId, NodeId};
use scheduler_files::{NEW_SNAPSHOT, Snapshot};
use scheduler_job::variables::SECRET_NAMES;
use scheduler_job::{OutputMode, TaskLayout, default_output_name};
use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The exit code after Ctrl-C, as in shells. The job continues.
const EXIT_DETACHED: u8 = 130;

/// The exit code of a program that SIGPIPE has ended.
const EXIT_CLOSED_OUTPUT: u8 = 141;

const DETACH_TIMEOUT: Duration = Duration::from_secs(1);

/// A job that is pending for longer gets an explanation.
const EXPLAIN_DELAY: Duration = Duration::from_secs(2);

/// Options for following a job.
#[derive(Clone, Copy, Debug, Default)]
pub struct FollowOptions {
    /// Prints JSON.
    pub json: bool,
    /// Suppresses the scheduler's messages.
    pub quiet: bool,
    /// Prefixes each line with its rank.
    pub prefix: bool,
    /// Prefixes each line with its task number, in Slurm's format.
    pub tasks: Option<TaskLayout>,
    /// Omits standard output and standard error, if the job writes them to files.
    pub omits: [bool; 2],
    /// Connects rank 0 to this terminal.
    pub pty: bool,
    /// The job does not outlive this command.
    pub ends_with_reader: bool,
}

fn max_ranks(spec: &JobSpec) -> u32 {
    Nodes::of(spec).max().saturating_mul(spec.ranks_per_node)
}

/// The number of jobs in an array.
fn array_size(spec: &JobSpec) -> Option<u32> {
    let listed =
        spec.array_numbers.parse::<scheduler_core::Numbers>().ok().map(|numbers| numbers.iter().count());
    listed.and_then(|count| u32::try_from(count).ok()).or(Some(spec.array)).filter(|count| *count > 0)
}

/// Connects a job to this process's output, and to its standard input if it has any.
pub fn attached(spec: JobSpec, pty: bool) -> Result<JobSpec> {
    let (ranks, array) = (max_ranks(&spec), array_size(&spec));
    let parallel = Some(spec.array_parallel).filter(|limit| *limit > 0).or(array).unwrap_or(1);
    // The log may lack or alter lines. That suffices for a person, or beside a file that the user has named.
    let is_view = std::io::stdout().is_terminal() || !spec.output.is_empty();
    let mode = if is_view && ranks.saturating_mul(parallel) > MAX_ATTACHED_RANKS {
        OutputMode::File
    } else if ranks > MAX_ATTACHED_RANKS {
        bail!(Usage(format!(
            "cannot relay the output of {ranks} ranks into a file or a pipe: the limit is {MAX_ATTACHED_RANKS}; let the \
             job write it with --output FILE"
        )));
    } else {
        OutputMode::Attached
    };
    let input = array.is_none() && input::has_input_to_forward(pty);
    Ok(mode.apply(JobSpec { input, terminal: pty.then(input::terminal), ..spec }))
}

/// Submits a job and follows it to its end. Ctrl-C leaves the job running. Like a local program, the job is stopped
/// when nobody reads its output any more.
pub async fn submit_and_follow(context: &Context, spec: JobSpec, options: FollowOptions) -> Result<ExitCode> {
    let spec = attached(spec, options.pty)?;
    let id = submit(context, spec.clone()).await?;
    if !options.json && !options.quiet {
        eprintln!("ff: {id} submitted");
    }
    tokio::select! {
        result = follow_to_end(context, id, &spec, options) => match result {
            Err(error) if error.is::<ClosedOutput>() => stop_unread(context, id).await,
            result => result.map(|job| exit_code(&job)),
        },
        _ = tokio::signal::ctrl_c() => {
            eprintln!("\nff: detached from {id}, which continues. Follow: ff job logs -f {id}   Stop: ff job stop {id}");
            // Without this, each later attempt or job of an array would first wait for this command.
            let labels = OutputMode::File.apply(JobSpec::default()).labels;
            let request = UpdateJobRequest { job: id.to_string(), labels, ..Default::default() };
            let update = async { anyhow::Ok(context.scheduler().await?.update_job(request).await?) };
            let _ = tokio::time::timeout(DETACH_TIMEOUT, update).await;
            Ok(ExitCode::from(EXIT_DETACHED))
        }
    }
}

async fn stop_unread(context: &Context, id: JobId) -> Result<ExitCode> {
    let mut scheduler = context.scheduler().await?;
    let request = StopJobRequest { job: id.to_string(), reason: "nobody reads its output any more".into() };
    if let Err(status) = scheduler.stop_job(request).await {
        let job = scheduler.get_job(GetJobRequest { job: id.to_string() }).await;
        if !job.is_ok_and(|job| crate::is_final(job.get_ref())) {
            return Err(sentence(&status).context(format!("cannot stop {id}, whose output nobody reads")));
        }
    }
    Ok(ExitCode::from(EXIT_CLOSED_OUTPUT))
}

/// Prints a job's output and forwards its input until it ends. Fails if the job has succeeded with only a part of either,
/// and with [`ClosedOutput`] once nobody reads standard output, unless the job has an output file.
pub async fn follow_to_end(
    context: &Context,
    id: JobId,
    spec: &JobSpec,
    options: FollowOptions,
) -> Result<Job> {
    let FollowOptions { json, quiet, prefix, tasks, omits, pty, ends_with_reader } = options;
    let mut printer = Printer::new(json, prefix);
    (printer.quiet, printer.tasks, printer.omits, printer.ends_with_reader) =
        (quiet, tasks, omits, spec.output.is_empty());
    let array_ranks = array_size(spec).map(|_| max_ranks(spec));
    let has_several_writers = array_ranks.is_some() || (max_ranks(spec) > 1 && !spec.batch);
    let output = JobOutput::new(context, id, printer, json || tasks.is_some() || has_several_writers, pty);
    let (raw, has_input_data) = (pty.then(scheduler_job::Raw::enter), AtomicBool::new(false));
    let forwarding = async {
        if spec.input {
            input::forward(context, id, pty, &has_input_data).await?;
        }
        std::future::pending().await
    };
    let request = LogsRequest { job: id.to_string(), follow: true, ..Default::default() };
    let is_attached = OutputMode::of(spec) == Some(OutputMode::Attached);
    let printing = async {
        tokio::try_join!(follow_into(context, request, &output), output.relay(is_attached, array_ranks))
    };
    let result = tokio::select! {
        result = printing => result.map(drop),
        () = explain_wait(context, id, pty), if !json => Ok(()),
        result = forwarding => result,
    };
    result.with_context(|| match ends_with_reader {
        true => format!("cannot follow {id}"),
        false => format!("detached from {id}, which continues (`ff job logs -f {id}`)"),
    })?;
    drop(raw);
    let job = context.scheduler().await?.get_job(GetJobRequest { job: id.to_string() }).await;
    let job = job.map_err(|s| sentence(&s))?.into_inner();
    if json {
        println!("{}", to_json(&job));
    } else if job.state() != JobState::Succeeded && (quiet || !job.parts.is_empty()) {
        // For a single job, the log has already shown the reason.
        eprintln!("ff: {id} {}: {}", state_word(&job), visible(&job.reason));
    }
    if job.state() != JobState::Succeeded {
        return Ok(job);
    }
    if omits != [true; 2] && output.is_incomplete() {
        let file = match (spec.output.as_str(), job.parts.is_empty()) {
            ("", true) => default_output_name(id.0, None),
            ("", false) => format!("ff-{}_INDEX.out", id.0),
            (pattern, _) => pattern.to_owned(),
        };
        bail!(
            "{id} succeeded, but this command did not receive all of its output; its last part is in {file}"
        );
    }
    if !pty && has_input_data.load(Ordering::Relaxed) {
        if output.was_input_cut.load(Ordering::Relaxed) {
            bail!(
                "{id} got only a part of its input, because the connection to the scheduler broke; run it again"
            );
        }
        if job.attempts.iter().filter(|attempt| attempt.running_unix_ms > 0).count() > 1 {
            bail!(
                "{id} restarted without its input, which cannot be read twice; let the job read a file instead"
            );
        }
    }
    Ok(job)
}

/// The exit code of a command that waited for the job: that of the job's program.
pub fn exit_code(job: &Job) -> ExitCode {
    let code = job.exit_code.and_then(|code| u8::try_from(code).ok()).filter(|code| *code > 0);
    match job.state() {
        JobState::Succeeded => ExitCode::SUCCESS,
        _ => code.map_or(ExitCode::FAILURE, ExitCode::from),
    }
}

/// Explains why the job is pending, if it does not start promptly. Never returns.
async fn explain_wait(context: &Context, id: JobId, pty: bool) {
    tokio::time::sleep(EXPLAIN_DELAY).await;
    // Errors are ignored, because following the log reports them.
    if let Ok(mut scheduler) = context.scheduler().await
        && let Ok(job) = scheduler.get_job(GetJobRequest { job: id.to_string() }).await
        && matches!(job.get_ref().state(), JobState::Pending | JobState::Held)
        && let Ok(why) = why(&mut scheduler, &id.to_string()).await
    {
        // A terminal in raw mode needs an explicit carriage return.
        let end = if pty { "\r" } else { "" };
        eprintln!("ff: {id} is waiting:{end}");
        for line in why.lines {
            eprintln!("ff:   {}{end}", visible(&line));
        }
    }
    std::future::pending().await
}

fn request(context: &Context, mut spec: JobSpec) -> SubmitRequest {
    spec.for_each_role(|role| complete(context, role));
    SubmitRequest { spec: Some(spec), idempotency_key: format!("{:032x}", rand::random::<u128>()) }
}

fn complete(context: &Context, spec: &mut JobSpec) {
    // Jobs that this job submits go to the same cluster.
    if !context.has_token {
        spec.env.entry(STATE_VARIABLE.to_owned()).or_insert(context.state.display().to_string());
    }
    // The scheduler knows node 2 only as n2.
    for name in spec.only_nodes.iter_mut().chain(&mut spec.without_nodes) {
        if let Ok(id) = name.parse::<u32>() {
            *name = NodeId(id).to_string();
        }
    }
    let listed = std::env::var(SECRET_NAMES).unwrap_or_default();
    for (name, value) in &spec.env {
        let is_secret = listed.split(',').any(|other| other.trim() == name) || is_credential(name, value);
        if is_secret && !spec.secret_env.contains(name) {
            spec.secret_env.push(name.clone());
        }
    }
}

/// Prints a reply's warnings, and returns its job.
fn accepted(reply: &SubmitReply) -> JobId {
    reply.warnings.iter().for_each(|warning| eprintln!("ff: {warning}"));
    JobId(reply.job_id)
}

/// The scheduler may have accepted a request whose reply was lost.
#[derive(Debug)]
struct UnknownOutcome;

impl std::fmt::Display for UnknownOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the scheduler did not confirm the job; check `ff job ls` before you submit it again")
    }
}

fn refusal(status: &tonic::Status) -> anyhow::Error {
    match firefly_proto::status::from_status(status).kind {
        // An invalid specification is a usage error.
        ErrorKind::InvalidArgument => Usage(status.message().to_owned()).into(),
        _ => sentence(status).context("the job was not submitted"),
    }
}

/// Fails if the scheduler would refuse the job. Submits nothing.
pub async fn check(context: &Context, mut spec: JobSpec) -> Result<SubmitReply> {
    crate::pins::resolve(context, &mut spec)?;
    resolve_image(context, &mut spec).await?;
    let reply = context.scheduler().await?.check_job(request(context, spec)).await;
    let reply = reply.map_err(|status| refusal(&status))?.into_inner();
    accepted(&reply);
    Ok(reply)
}

/// Pins the job's image, so that every attempt uses the same one.
async fn resolve_image(context: &Context, spec: &mut JobSpec) -> Result<()> {
    for container in
        spec.container.iter_mut().chain(spec.roles.iter_mut().flat_map(|role| &mut role.container))
    {
        // Boxed, so that the futures of all submitting commands do not contain a file system client.
        Box::pin(scheduler_files::resolve(context, container)).await?;
    }
    Ok(())
}

/// Submits a job. It gets a code snapshot of its own if it asks for a new one or names that of another job, whose results
/// it would otherwise overwrite.
pub async fn submit(context: &Context, spec: JobSpec) -> Result<JobId> {
    resubmit(context, spec, "").await
}

/// Submits an earlier job's specification. A new code snapshot keeps the dependencies of the `earlier` one.
pub async fn resubmit(context: &Context, mut spec: JobSpec, earlier: &str) -> Result<JobId> {
    crate::pins::resolve(context, &mut spec)?;
    resolve_image(context, &mut spec).await?;
    let snapshot = if spec.snapshot == NEW_SNAPSHOT {
        Box::pin(Snapshot::take(context, &mut spec, earlier)).await?
    } else if !spec.snapshot.is_empty() {
        Box::pin(Snapshot::renew(context, &mut spec)).await?
    } else {
        // Slurm's commands cannot take a code snapshot, so a refusal would leave them no way to wait.
        if !spec.slurm {
            Box::pin(scheduler_files::dependency_snapshots(context, &spec)).await?;
        }
        return send(context, spec).await;
    };
    let user = spec.user.clone();
    let sent = send(context, spec).await;
    match &sent {
        Ok(job) => Box::pin(snapshot.keep(context, *job, &user)).await,
        Err(error) if error.is::<UnknownOutcome>() => Box::pin(snapshot.leave()).await,
        Err(_) => Box::pin(snapshot.discard()).await,
    }
    sent
}

/// Retries during a scheduler outage use one idempotency key, so only one job is created.
async fn send(context: &Context, spec: JobSpec) -> Result<JobId> {
    let mut scheduler = context.scheduler().await?;
    let has_new_fields = !spec.role.is_empty() || spec.gpu_share > 0 || !spec.reservation.is_empty();
    let request = request(context, spec);
    let started = Instant::now();
    let mut tries = 0;
    loop {
        let reply = match has_new_fields {
            true => scheduler.submit_job(request.clone()).await,
            false => scheduler.submit(request.clone()).await,
        };
        match reply {
            Ok(reply) => return Ok(accepted(reply.get_ref())),
            // The scheduler's own refusals have a message, but the reply to an unknown method has none.
            Err(status) if status.code() == tonic::Code::Unimplemented && status.message().is_empty() => {
                bail!(
                    "cannot submit a job with roles, a share of a GPU or a reservation: the scheduler is too old; upgrade it"
                )
            }
            Err(status) => {
                let kind = firefly_proto::status::from_status(&status).kind;
                tries += 1;
                let delay = Backoff::CLUSTER.delay(tries, started.elapsed(), rand::random());
                match delay.filter(|_| kind.is_retryable()) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None if kind.is_retryable() => return Err(sentence(&status).context(UnknownOutcome)),
                    None => return Err(refusal(&status)),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    const CONTRACT: &str = include_str!("../../../proto/proto/firefly/scheduler.proto");

    /// The messages of a submission, each with the highest field number that `send` has been checked for.
    const KNOWN_FIELDS: [(&str, u32); 6] = [
        ("SubmitRequest", 2),
        ("JobSpec", 72),
        ("Container", 9),
        ("Pin", 4),
        ("Dependency", 7),
        ("Terminal", 2),
    ];

    fn highest_field(contract: &str, message: &str) -> Option<u32> {
        let code: Vec<&str> = contract.lines().filter_map(|line| line.split("//").next()).collect();
        let code = code.join(" ");
        let (body, _) = code.split_once(&format!("message {message} {{"))?.1.split_once('}')?;
        body.split(';').filter_map(|field| field.split_once('=')?.1.trim().parse().ok()).max()
    }

    #[test]
    fn a_submission_has_no_field_that_the_previous_release_would_drop() {
        for (message, known) in KNOWN_FIELDS {
            assert_eq!(
                highest_field(CONTRACT, message),
                Some(known),
                "a scheduler of 0.5.0 would ignore the new field of {message}: make `send` submit a job that sets it \
                 through a call that 0.5.0 refuses, and then update KNOWN_FIELDS"
            );
        }
        let extended = CONTRACT.replace("message Pin {", "message Pin {\n  bool is_new = 5;");
        assert_eq!(highest_field(&extended, "Pin"), Some(5));
    }
}
