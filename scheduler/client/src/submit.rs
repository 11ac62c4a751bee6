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

/// Exit code after Ctrl-C, as shells use it: the job goes on.
const EXIT_DETACHED: u8 = 130;

/// Whoever has to wait for longer is told why.
const PATIENCE: Duration = Duration::from_secs(2);

/// How a job is followed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Manner {
    /// For programs.
    pub json: bool,
    /// Nothing of the system's is shown.
    pub quiet: bool,
    /// Say which rank each line is from.
    pub prefix: bool,
    /// Rank 0 has this terminal.
    pub pty: bool,
}

/// Submits a job and follows it to its end.
pub async fn attend(context: &Context, mut spec: JobSpec, manner: Manner) -> Result<ExitCode> {
    let Manner { json, quiet, prefix, pty } = manner;
    spec.input = spec.array == 0 && input::is_given(pty);
    spec.terminal = pty.then(input::terminal);
    let has_input = spec.input;
    let id = submit(context, spec).await?;
    if !json && !quiet {
        eprintln!("ff: {id} submitted");
    }
    let mut printer = Printer::new(json, prefix);
    printer.quiet = quiet;
    let raw = pty.then(input::Raw::new);
    let passed = async {
        if has_input {
            input::forward(context, id, pty).await;
        }
        std::future::pending().await
    };
    let request = LogsRequest { job: id.to_string(), follow: true, ..Default::default() };
    tokio::select! {
        result = follow(context, request, &mut printer) => result?,
        () = tell_wait(context, id, pty), if !json => {}
        () = passed => {}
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
        // Of a single job the log has said it.
        eprintln!("ff: {id} {}: {}", state_word(&job), job.reason);
    }
    Ok(exit_code(&job))
}

/// How a command ends that waited for the job: as its program did.
pub fn exit_code(job: &Job) -> ExitCode {
    let code = job.exit_code.and_then(|code| u8::try_from(code).ok()).filter(|code| *code > 0);
    match job.state() {
        JobState::Succeeded => ExitCode::SUCCESS,
        _ => code.map_or(ExitCode::FAILURE, ExitCode::from),
    }
}

/// Says why a job does not start, if it does not start at once. Never returns.
async fn tell_wait(context: &Context, id: JobId, pty: bool) {
    tokio::time::sleep(PATIENCE).await;
    // What cannot be found out now is not worth an error: the log is being followed.
    if let Ok(mut scheduler) = context.scheduler().await
        && let Ok(job) = scheduler.get_job(GetJobRequest { job: id.to_string() }).await
        && matches!(job.get_ref().state(), JobState::Pending | JobState::Held)
        && let Ok(why) = why(&mut scheduler, &id.to_string()).await
    {
        // A terminal that passes on every key begins no new line by itself.
        let end = if pty { "\r" } else { "" };
        eprintln!("ff: {id} is waiting:{end}");
        for line in why.lines {
            eprintln!("ff:   {line}{end}");
        }
    }
    std::future::pending().await
}

/// Submits; tries again while the scheduler is away, always under one key, so that there is one job.
pub async fn submit(context: &Context, mut spec: JobSpec) -> Result<JobId> {
    let mut scheduler = context.scheduler().await?;
    // What the job submits goes to the same cluster.
    let state = context.state.display().to_string();
    if !context.is_person {
        spec.env.entry(STATE_VARIABLE.to_owned()).or_insert(state);
    }
    let request =
        SubmitRequest { spec: Some(spec), idempotency_key: format!("{:032x}", rand::random::<u128>()) };
    let begun = Instant::now();
    let mut tries = 0;
    loop {
        match scheduler.submit(request.clone()).await {
            Ok(reply) => return Ok(JobId(reply.into_inner().job_id)),
            Err(status) => {
                let kind = firefly_proto::status::from_status(&status).kind;
                tries += 1;
                let delay = Backoff::CLUSTER.delay(tries, begun.elapsed(), rand::random());
                match delay.filter(|_| kind.is_retryable()) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    // What no cluster would take is wrong usage.
                    None if kind == ErrorKind::InvalidArgument => {
                        return Err(Usage(status.message().to_owned()).into());
                    }
                    None => return Err(sentence(&status).context("the job was not submitted")),
                }
            }
        }
    }
}
