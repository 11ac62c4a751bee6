//! `ff run`: submit a job and follow it.

mod file;
mod input;
pub(crate) mod nodes;
mod spec;

use crate::connect::sentence;
use crate::context::{Context, Global, STATE_VARIABLE, Usage};
use crate::hai::HaiJob;
use crate::out::Out;
use crate::slurm::BatchScript;
use anyhow::Result;
use firefly_proto::scheduler::{GetJobRequest, Job, JobSpec, JobState, LogChunk, LogsRequest, SubmitRequest};
use firefly_types::{Backoff, ErrorKind, JobId};
use std::collections::HashMap;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub(crate) use input::is_given;
pub(crate) use input::terminal;
pub(crate) use nodes::Nodes;
pub(crate) use spec::{Array, Predecessor, caller, clock, is_own, plain};
pub use spec::{Span, SpecArgs, priority, priority_name};

/// Exit code after Ctrl-C, as shells use it: the job goes on.
const EXIT_DETACHED: u8 = 130;
/// Whoever has to wait for longer is told why.
const PATIENCE: Duration = Duration::from_secs(2);

/// Submit a job and follow it
///
/// Runs COMMAND as one process per rank, with the environment that torchrun sets (RANK, WORLD_SIZE,
/// LOCAL_RANK, MASTER_ADDR, MASTER_PORT, …). No rank starts before all are ready. If one fails, all
/// are ended, and the job starts again as often as --max-restarts allows.
///
/// A script with #SBATCH lines (`ff run ./job.sh`) runs once, with the options in it, and its `srun` starts commands in the
/// processes. With `--` before it, it runs like any other command. So does a job file of HAI (`ff run job.yml`), which runs
/// once on each of its nodes.
///
/// Lines of the job are shown as they come, with the rank before each. What is piped into `ff run` is rank 0's standard
/// input (`< /dev/null` keeps it, in a loop that reads a list). Ctrl-C stops following, not
/// the job: it says how to follow again and how to stop.
///
/// A job that does not start within two seconds says what it waits for, like `ff job why`.
///
/// Exit code: 0 if the job succeeded, else that of the program (128 and the signal if one ended it); 1 if the job
/// failed in another way or was stopped, 2 for wrong usage, 130 after Ctrl-C.
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "Examples:\n  ff run python train.py\n  ff run -n 2 -r 4 --max-restarts 3 python train.py --epochs 10\n  ff run --pty --gpus 1 bash\n  ff run -d --name eval -- ./eval.sh   (then: ff job logs -f eval)\n  ff run -n 2:8 --suspendable -- python train.py   (as many nodes as can be had)\n  ff run -n 16 --group a100 --suspendable=120 --time-limit 2d -- python pretrain.py\n  ff run -d --gpus 1 --cores 8 --array 100%10 -- ./sweep.sh   (index in $FIREFLY_ARRAY_INDEX)"
)]
pub struct RunArgs {
    #[command(flatten)]
    spec: SpecArgs,

    /// Submit only; print the job's id and return
    #[arg(short = 'd', long)]
    detach: bool,

    /// Give rank 0 a terminal, which is this one: `ff run --pty bash`
    ///
    /// Every key goes to the job, also Ctrl-C.
    #[arg(long, conflicts_with_all = ["detach", "array"])]
    pty: bool,

    /// What to run; no shell is involved. All that follows is its own
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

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

/// Runs `ff run`.
pub async fn run(args: RunArgs, global: &Global) -> Result<ExitCode> {
    let wanted = Wanted::read(&args.spec, args.command)?;
    let context = global.open()?;
    let spec = wanted.into_spec(&args.spec, &context).await?;
    if args.detach {
        let id = submit(&context, spec).await?;
        announce(&context, id, global.json)?;
        return Ok(ExitCode::SUCCESS);
    }
    let prefix = !spec.batch && Nodes::of(&spec).most().saturating_mul(spec.ranks_per_node) > 1;
    attend(&context, spec, Manner { json: global.json, quiet: args.pty, prefix, pty: args.pty }).await
}

/// What a command line asks for, before a cluster is looked for.
pub(crate) enum Wanted {
    /// Every process runs the command.
    Command(Box<JobSpec>),
    /// A batch script.
    Script(Box<BatchScript>),
    /// A job file of HAI.
    Hai(Box<HaiJob>),
}

impl Wanted {
    /// A file with `#SBATCH` lines is a batch script, and one of YAML a job of HAI, unless `--` stands before it.
    pub(crate) fn read(spec: &SpecArgs, mut command: Vec<String>) -> Result<Self> {
        let arguments: Vec<_> = std::env::args_os().collect();
        let before = arguments.len().checked_sub(command.len() + 1).and_then(|at| arguments.get(at));
        if before.is_none_or(|before| before != "--") {
            if let Some(script) = BatchScript::find(&command)? {
                return Ok(Self::Script(Box::new(script)));
            }
            if let Some(job) = HaiJob::find(&command)? {
                return Ok(Self::Hai(Box::new(job)));
            }
            let folder = spec.workdir.clone().unwrap_or_default();
            command = file::as_command(command, &folder, &std::env::var_os("PATH").unwrap_or_default());
        }
        Ok(Self::Command(Box::new(spec.to_spec(command)?)))
    }

    pub(crate) async fn into_spec(self, spec: &SpecArgs, context: &Context) -> Result<JobSpec> {
        match self {
            Self::Command(spec) => Ok(*spec),
            Self::Script(script) => spec.over_script(script.spec(context).await?),
            Self::Hai(job) => job.into_spec(spec, context).await,
        }
    }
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
    let mut printer = Printer { quiet, ..Printer::new(json, prefix) };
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
            eprintln!("\nff: not following {id} any more; it goes on. Follow: ff job logs -f {id}   Stop: ff job stop {id}");
            return Ok(ExitCode::from(EXIT_DETACHED));
        }
    }
    drop(raw);
    let job = context.scheduler().await?.get_job(GetJobRequest { job: id.to_string() }).await;
    let job = job.map_err(|s| sentence(&s))?.into_inner();
    if json {
        println!("{}", super::job::to_json(&job));
    } else if job.state() != JobState::Succeeded && (quiet || !job.parts.is_empty()) {
        // Of a single job the log has said it.
        eprintln!("ff: {id} {}: {}", super::job::state_word(&job), job.reason);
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
        && let Ok(why) = super::job::why(&mut scheduler, &id.to_string()).await
    {
        // A terminal that passes on every key begins no new line by itself.
        let end = if pty { "\r" } else { "" };
        eprintln!("ff: {id} waits:{end}");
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

/// Prints the id of a job that runs on without us.
pub fn announce(context: &Context, id: JobId, json: bool) -> Result<()> {
    let _ = context;
    if json {
        println!("{}", serde_json::json!({ "job": id.to_string(), "job_id": id.0 }));
    } else {
        println!("{id}");
        if std::io::stderr().is_terminal() {
            eprintln!("follow: ff job logs -f {id}   stop: ff job stop {id}");
        }
    }
    Ok(())
}

/// Prints a job's log. When following, an outage of the scheduler is bridged.
pub async fn follow(context: &Context, request: LogsRequest, printer: &mut Printer) -> Result<()> {
    let mut seen = Seen::new();
    let mut outage: Option<Instant> = None;
    let mut tries = 0;
    loop {
        let result = follow_once(context, &request, &mut seen, printer).await;
        let Err((error, is_outage)) = result else { return Ok(()) };
        if !(request.follow && is_outage) {
            return Err(error);
        }
        // The cluster may be down for good, but the job is not: keep trying as long as a
        // scheduler outage may last.
        let begun = *outage.get_or_insert_with(|| {
            eprintln!(
                "ff: the scheduler does not answer; {} goes on, waiting to follow it again",
                request.job
            );
            Instant::now()
        });
        if printer.progress() {
            tries = 0;
            outage = Some(Instant::now());
        }
        tries += 1;
        let patience =
            Backoff { most: Duration::from_secs(2), total: Duration::from_secs(600), ..Backoff::CLUSTER };
        match patience.delay(tries, begun.elapsed(), rand::random()) {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return Err(error),
        }
    }
}

/// Lines that were printed; in an array, of each job.
type Seen = HashMap<Option<u32>, u64>;

/// One stream. The error says whether another try makes sense.
async fn follow_once(
    context: &Context,
    request: &LogsRequest,
    seen: &mut Seen,
    printer: &mut Printer,
) -> std::result::Result<(), (anyhow::Error, bool)> {
    let retryable = |status: &tonic::Status| {
        let kind = firefly_proto::status::from_status(status).kind;
        // A stream that the scheduler's end cut off reads as an internal or cancelled one.
        kind.is_retryable() || matches!(kind, ErrorKind::Cancelled | ErrorKind::Internal)
    };
    let mut scheduler = context.scheduler().await.map_err(|e| (e, true))?;
    let reply = scheduler.logs(request.clone()).await.map_err(|s| (sentence(&s), retryable(&s)))?;
    let mut stream = reply.into_inner();
    let mut skip = seen.clone();
    loop {
        match stream.message().await {
            Ok(Some(chunk)) => {
                // A new stream begins at the beginning.
                if let Some(skip) = skip.get_mut(&chunk.array_index).filter(|skip| **skip > 0) {
                    *skip -= 1;
                    continue;
                }
                *seen.entry(chunk.array_index).or_default() += 1;
                printer.print(&chunk);
            }
            Ok(None) if request.follow => {
                // The end of the job, or of the scheduler?
                let job = GetJobRequest { job: request.job.clone() };
                let job =
                    scheduler.get_job(job).await.map_err(|s| (sentence(&s), retryable(&s)))?.into_inner();
                if is_final(&job) {
                    return Ok(());
                }
                return Err((anyhow::anyhow!("the log broke off"), true));
            }
            Ok(None) => return Ok(()),
            Err(status) => return Err((sentence(&status), retryable(&status))),
        }
    }
}

/// Whether nothing can follow.
pub fn is_final(job: &Job) -> bool {
    matches!(job.state(), JobState::Succeeded | JobState::Failed | JobState::Stopped)
}

/// Prints lines of a job.
pub struct Printer {
    json: bool,
    prefix: bool,
    colour: bool,
    moved: bool,
    /// Nothing of the system's is shown.
    quiet: bool,
}

impl Printer {
    /// `prefix`: say which rank each line is from.
    pub fn new(json: bool, prefix: bool) -> Self {
        let colour = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Self { json, prefix, colour, moved: false, quiet: false }
    }

    /// Whether anything was printed since the last call.
    fn progress(&mut self) -> bool {
        std::mem::take(&mut self.moved)
    }

    /// Prints one line: the job's output to stdout, its errors and what the system says to stderr.
    pub fn print(&mut self, chunk: &LogChunk) {
        self.moved = true;
        if self.json {
            let line = serde_json::json!({
                "number": chunk.array_index,
                "epoch": chunk.epoch,
                "rank": (!chunk.is_system).then_some(chunk.rank),
                "unix_ms": chunk.unix_ms,
                "stream": if chunk.is_system { "system" } else if chunk.is_stderr { "stderr" } else { "stdout" },
                "line": String::from_utf8_lossy(&chunk.line),
            });
            println!("{line}");
            return;
        }
        if chunk.is_system && self.quiet {
            return;
        }
        // `Out` sees to it that nobody may read; who has closed standard error wants none of it.
        let _ = if chunk.is_raw {
            Out.write_all(&chunk.line).and_then(|()| Out.flush())
        } else if chunk.is_stderr || chunk.is_system {
            std::io::stderr().write_all(&self.render(chunk))
        } else {
            Out.write_all(&self.render(chunk))
        };
    }

    fn render(&self, chunk: &LogChunk) -> Vec<u8> {
        // Six colours that are readable on dark and light ground.
        const COLOURS: [u8; 6] = [36, 32, 33, 35, 34, 31];
        let mut text = Vec::with_capacity(chunk.line.len() + 24);
        // Of an array: which job's line it is.
        if let Some(number) = chunk.array_index {
            text.extend_from_slice(format!("[{number}] ").as_bytes());
        }
        if chunk.is_system {
            let (on, off) = if self.colour { ("\x1b[2m", "\x1b[0m") } else { ("", "") };
            text.extend_from_slice(on.as_bytes());
            text.extend_from_slice(b"-- ");
            text.extend_from_slice(&chunk.line);
            text.extend_from_slice(off.as_bytes());
        } else {
            if self.prefix {
                let rank = chunk.rank;
                let prefix = if self.colour {
                    format!("\x1b[{}mr{rank} |\x1b[0m ", COLOURS[rank as usize % COLOURS.len()])
                } else {
                    format!("r{rank} | ")
                };
                text.extend_from_slice(prefix.as_bytes());
            }
            text.extend_from_slice(&chunk.line);
        }
        text.push(b'\n');
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_say_whose_they_are() {
        let printer = Printer { json: false, prefix: true, colour: false, moved: false, quiet: false };
        let chunk = LogChunk { rank: 3, line: b"loss 0.1".to_vec(), ..LogChunk::default() };
        assert_eq!(printer.render(&chunk), b"r3 | loss 0.1\n");
        let alone = Printer { prefix: false, ..printer };
        assert_eq!(alone.render(&chunk), b"loss 0.1\n");
        let of_array = LogChunk { array_index: Some(7), ..chunk };
        assert_eq!(printer.render(&of_array), b"[7] r3 | loss 0.1\n");
        let system = LogChunk { is_system: true, line: b"attempt 2 starts".to_vec(), ..LogChunk::default() };
        assert_eq!(alone.render(&system), b"-- attempt 2 starts\n");
    }
}
