//! Job submission, and waiting for a submitted job in the foreground.

use crate::follow::{Printer, follow};
use crate::input;
use crate::status::{state_word, to_json, why};
use anyhow::Result;
use firefly_context::{Context, STATE_VARIABLE, Usage, sentence};
use firefly_proto::scheduler::{GetJobRequest, Job, JobSpec, JobState, LogsRequest, SubmitRequest};
use firefly_types::{Backoff, ErrorKind, JobId};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The exit code after Ctrl-C, as in shells. The job continues.
const EXIT_DETACHED: u8 = 130;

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
    /// Connects rank 0 to this terminal.
    pub pty: bool,
}

/// Submits a job and follows it to its end.
pub async fn submit_and_follow(
    context: &Context,
    mut spec: JobSpec,
    options: FollowOptions,
) -> Result<ExitCode> {
    let FollowOptions { json, quiet, prefix, pty } = options;
    spec.input = spec.array == 0 && input::has_input_to_forward(pty);
    spec.terminal = pty.then(input::terminal);
    let has_input = spec.input;
    let id = submit(context, spec).await?;
    if !json && !quiet {
        eprintln!("ff: {id} submitted");
    }
    let mut printer = Printer::new(json, prefix);
    printer.quiet = quiet;
    let raw = pty.then(input::Raw::new);
    let forwarding = async {
        if has_input {
            input::forward(context, id, pty).await;
        }
        std::future::pending().await
    };
    let request = LogsRequest { job: id.to_string(), follow: true, ..Default::default() };
    tokio::select! {
        result = follow(context, request, &mut printer) => result?,
        () = explain_wait(context, id, pty), if !json => {}
        () = forwarding => {}
        _ = tokio::signal::ctrl_c() => {
            eprintln!("\nff: detached from {id}, which continues. Follow: ff job logs -f {id}   Stop: ff job stop {id}");
            return Ok(ExitCode::from(EXIT_DETACHED));
        }
    }
    drop(raw);
    let job = context.scheduler().await?.get_job(GetJobRequest { job: id.to_string() }).await;
    let job = job.map_err(|s| sentence(&s))?.into_inner();
    if json {
        println!("{}", to_json(&job));
    } else if job.state() != JobState::Succeeded && (quiet || !job.parts.is_empty()) {
        // For a single job, the log has already shown the reason.
        eprintln!("ff: {id} {}: {}", state_word(&job), job.reason);
    }
    Ok(exit_code(&job))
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
            eprintln!("ff:   {line}{end}");
        }
    }
    std::future::pending().await
}

/// Submits a job. Retries during a scheduler outage use one idempotency key, so only one job is created.
pub async fn submit(context: &Context, mut spec: JobSpec) -> Result<JobId> {
    let mut scheduler = context.scheduler().await?;
    // Jobs that this job submits go to the same cluster.
    let state = context.state.display().to_string();
    if !context.has_token {
        spec.env.entry(STATE_VARIABLE.to_owned()).or_insert(state);
    }
    let request =
        SubmitRequest { spec: Some(spec), idempotency_key: format!("{:032x}", rand::random::<u128>()) };
    let started = Instant::now();
    let mut tries = 0;
    loop {
        match scheduler.submit(request.clone()).await {
            Ok(reply) => return Ok(JobId(reply.into_inner().job_id)),
            Err(status) => {
                let kind = firefly_proto::status::from_status(&status).kind;
                tries += 1;
                let delay = Backoff::CLUSTER.delay(tries, started.elapsed(), rand::random());
                match delay.filter(|_| kind.is_retryable()) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    // An invalid specification is a usage error.
                    None if kind == ErrorKind::InvalidArgument => {
                        return Err(Usage(status.message().to_owned()).into());
                    }
                    None => return Err(sentence(&status).context("the job was not submitted")),
                }
            }
        }
    }
}
