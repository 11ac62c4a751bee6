//! Job log streaming that survives scheduler outages.

use crate::status::is_final;
use anyhow::{Context as _, Result};
use firefly_console::out::Out;
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{GetJobRequest, LogChunk, LogsRequest};
use firefly_types::{Backoff, ErrorKind};
use scheduler_job::TaskLayout;
use std::collections::HashMap;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// The receiver of a job's log.
pub(crate) trait Sink {
    async fn accept(&mut self, chunk: LogChunk) -> Result<()>;
}

impl Sink for &Printer {
    async fn accept(&mut self, chunk: LogChunk) -> Result<()> {
        self.print(&chunk);
        Ok(())
    }
}

/// Prints a job's log. When following, reconnects after a scheduler outage.
pub async fn follow(context: &Context, request: LogsRequest, printer: &Printer) -> Result<()> {
    follow_into(context, request, printer).await
}

pub(crate) async fn follow_into(context: &Context, request: LogsRequest, mut sink: impl Sink) -> Result<()> {
    let mut seen = Seen::new();
    let mut outage: Option<Instant> = None;
    let mut tries = 0;
    loop {
        let before = seen.clone();
        let result = follow_once(context, &request, &mut seen, &mut sink).await;
        let Err((error, is_outage)) = result else { return Ok(()) };
        if !(request.follow && is_outage) {
            return Err(error);
        }
        // The job outlives a scheduler outage, so keep retrying for as long as its ranks do.
        let outage_start = *outage.get_or_insert_with(|| {
            eprintln!(
                "ff: the scheduler is not responding; {} continues, reconnecting to its output",
                request.job
            );
            Instant::now()
        });
        if seen != before {
            tries = 0;
            outage = Some(Instant::now());
        }
        tries += 1;
        let backoff =
            Backoff { most: Duration::from_secs(2), total: Duration::from_secs(600), ..Backoff::CLUSTER };
        match backoff.delay(tries, outage_start.elapsed(), rand::random()) {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return Err(error),
        }
    }
}

/// The number of lines printed so far, by array index and role.
type Seen = HashMap<(Option<u32>, String), u64>;

/// Reads one log stream. The error's flag says whether to retry.
async fn follow_once(
    context: &Context,
    request: &LogsRequest,
    seen: &mut Seen,
    sink: &mut impl Sink,
) -> std::result::Result<(), (anyhow::Error, bool)> {
    let retryable = |status: &tonic::Status| {
        let kind = firefly_proto::status::from_status(status).kind;
        // A stream that breaks when the scheduler exits fails as internal or cancelled.
        kind.is_retryable() || matches!(kind, ErrorKind::Cancelled | ErrorKind::Internal)
    };
    let mut scheduler = context.scheduler().await.map_err(|e| (e, true))?;
    let reply = scheduler.logs(request.clone()).await.map_err(|s| (sentence(&s), retryable(&s)))?;
    let mut stream = reply.into_inner();
    let mut skip = seen.clone();
    loop {
        match stream.message().await {
            Ok(Some(chunk)) => {
                // A new stream repeats the log from its start.
                let source = (chunk.array_index, chunk.role.clone());
                if let Some(skip) = skip.get_mut(&source).filter(|skip| **skip > 0) {
                    *skip -= 1;
                    continue;
                }
                *seen.entry(source).or_default() += 1;
                sink.accept(chunk).await.map_err(|e| (e, false))?;
            }
            Ok(None) if request.follow => {
                // The stream also ends when the scheduler stops.
                let job = GetJobRequest { job: request.job.clone() };
                let job =
                    scheduler.get_job(job).await.map_err(|s| (sentence(&s), retryable(&s)))?.into_inner();
                if is_final(&job) {
                    return Ok(());
                }
                return Err((anyhow::anyhow!("the log stream ended before the job finished"), true));
            }
            Ok(None) => return Ok(()),
            Err(status) => return Err((sentence(&status), retryable(&status))),
        }
    }
}

/// The error that the reader of standard output has gone.
#[derive(Debug)]
pub struct ClosedOutput;

impl std::fmt::Display for ClosedOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("standard output was closed")
    }
}

/// Prints lines of a job.
pub struct Printer {
    json: bool,
    prefix: bool,
    colour: bool,
    /// Suppresses the scheduler's messages.
    pub(crate) quiet: bool,
    /// Prefixes each line with its task, as `srun --label` does.
    pub(crate) tasks: Option<TaskLayout>,
    /// Omits the job's standard output and standard error.
    pub(crate) omits: [bool; 2],
    /// A closed standard output ends the command. Otherwise the job's further output is discarded.
    pub(crate) ends_with_reader: bool,
}

impl Printer {
    /// With `prefix`, each line starts with its rank.
    pub fn new(json: bool, prefix: bool) -> Self {
        let colour = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Self { json, prefix, colour, quiet: false, tasks: None, omits: [false; 2], ends_with_reader: false }
    }

    /// Prints a piece of a rank's output, whose `line` holds any number of lines with their newlines.
    pub(crate) fn write_output(&self, mut output: LogChunk) -> Result<()> {
        let mut bytes = std::mem::take(&mut output.line);
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let lines = lines.map(|line| line.strip_suffix(b"\n").unwrap_or(line));
        if self.json {
            lines.for_each(|line| self.print(&LogChunk { line: line.to_vec(), ..output.clone() }));
            return Ok(());
        }
        if self.omits[usize::from(output.is_stderr)] {
            return Ok(());
        }
        if !output.is_raw && (self.prefix || self.tasks.is_some() || output.array_index.is_some()) {
            let mut prefix = self.render(&output);
            prefix.pop();
            let is_terminal =
                if output.is_stderr { io::stderr().is_terminal() } else { io::stdout().is_terminal() };
            // On a terminal, a progress bar's carriage returns would erase the prefix.
            let parts = lines
                .flat_map(|line| [&prefix[..], if is_terminal { last_state(line) } else { line }, b"\n"]);
            bytes = parts.collect::<Vec<_>>().concat();
        }
        let (name, written) = match output.is_stderr {
            true => ("error", io::stderr().write_all(&bytes)),
            false => ("output", io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush())),
        };
        match written {
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => {
                anyhow::ensure!(output.is_stderr || !self.ends_with_reader, ClosedOutput);
                Ok(())
            }
            written => written.with_context(|| format!("cannot write to standard {name}")),
        }
    }

    /// Prints one line. The job's stdout goes to stdout; its stderr and the scheduler's messages go to stderr.
    pub fn print(&self, chunk: &LogChunk) {
        if self.json {
            let line = serde_json::json!({
                "number": chunk.array_index,
                "role": Some(&chunk.role).filter(|role| !role.is_empty()),
                "epoch": chunk.epoch,
                "rank": (!chunk.is_system).then_some(chunk.rank),
                "unix_ms": chunk.unix_ms,
                "stream": if chunk.is_system { "system" } else if chunk.is_stderr { "stderr" } else { "stdout" },
                "line": String::from_utf8_lossy(&chunk.line),
            });
            println!("{line}");
            return;
        }
        let is_omitted = if chunk.is_system { self.quiet } else { self.omits[usize::from(chunk.is_stderr)] };
        if is_omitted {
            return;
        }
        // `Out` handles a closed stdout, and output to a closed stderr is discarded.
        let _ = if chunk.is_raw {
            Out.write_all(&chunk.line).and_then(|()| Out.flush())
        } else if chunk.is_stderr || chunk.is_system {
            std::io::stderr().write_all(&self.render(chunk))
        } else {
            Out.write_all(&self.render(chunk))
        };
    }

    fn render(&self, chunk: &LogChunk) -> Vec<u8> {
        // Colours that are readable on dark and light backgrounds.
        const COLOURS: [u8; 6] = [36, 32, 33, 35, 34, 31];
        let mut text = Vec::with_capacity(chunk.line.len() + 24);
        // The job's index in its array.
        if let Some(number) = chunk.array_index {
            text.extend_from_slice(format!("[{number}] ").as_bytes());
        }
        if !chunk.role.is_empty() {
            text.extend_from_slice(format!("[{}] ", chunk.role).as_bytes());
        }
        if chunk.is_system {
            let (on, off) = if self.colour { ("\x1b[2m", "\x1b[0m") } else { ("", "") };
            text.extend_from_slice(on.as_bytes());
            text.extend_from_slice(b"-- ");
            // It may quote a reason or a name from another user.
            text.extend_from_slice(
                firefly_types::text::visible(&String::from_utf8_lossy(&chunk.line)).as_bytes(),
            );
            text.extend_from_slice(off.as_bytes());
        } else {
            if let Some(layout) = self.tasks {
                let width = layout.tasks.saturating_sub(1).to_string().len();
                let task = layout.task_of(chunk.rank).unwrap_or(chunk.rank);
                text.extend_from_slice(format!("{task:width$}: ").as_bytes());
            } else if self.prefix {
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

/// The last of the states that a line draws over each other.
fn last_state(line: &[u8]) -> &[u8] {
    line.rsplit(|byte| *byte == b'\r').find(|state| !state.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_prefixed_with_rank_and_array_index() {
        let printer = Printer {
            json: false,
            prefix: true,
            colour: false,
            ends_with_reader: false,
            quiet: false,
            tasks: None,
            omits: [false; 2],
        };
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
