//! The exact output of a job for the command that submitted it.
//!
//! Each rank sends its output through a session, with back pressure (`agent/src/shim/attachment.rs`). The job log
//! supplies the scheduler's messages, and the lines of ranks that never connected.

use crate::change::next_change;
use crate::follow::{Printer, Sink};
use crate::relay::enter_with;
use crate::status::is_final;
use anyhow::Result;
use firefly_context::Context;
use firefly_proto::scheduler::{Attempt, GetJobRequest, Job, LogChunk};
use firefly_types::{JobId, lock};
use scheduler_job::steps::session_client::{self, OutputPosition};
use scheduler_job::steps::wire::{self, Frame};
use scheduler_job::{INPUT_CUT_NOTICE, LineBuffer, is_gap_notice};
use std::collections::HashMap;
use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A running rank that has refused this many connections is read from the log. It has stopped waiting by then.
const MAX_REFUSALS: u32 = 60;
/// The wait for frames in flight after an attempt's end. The connection to a lost node may never close.
const LAST_FRAMES_TIMEOUT: Duration = Duration::from_secs(3);
/// Bulk output is acknowledged in steps of this size, and smaller frames at once.
const ACK_BYTES: usize = 512 << 10;
const MIN_BULK_FRAME_BYTES: usize = 4 << 10;

/// An attempt and a rank.
type RankKey = (u32, u32);

#[derive(Default)]
struct Sources {
    /// Whether a rank sends its output through a session, once that is known.
    is_attached: HashMap<RankKey, bool>,
    /// No rank of this attempt or an earlier one connects any more.
    finished_epoch: u32,
}

/// The output of one job.
pub(crate) struct JobOutput<'a> {
    context: &'a Context,
    id: JobId,
    printer: Arc<tokio::sync::Mutex<Printer>>,
    /// Several ranks share the destination, or each line gets a prefix.
    needs_whole_lines: bool,
    /// Rank 0 has a terminal, whose output is passed on as it is.
    has_terminal: bool,
    sources: watch::Sender<Sources>,
    /// The ranks whose session ended before their output.
    unfinished: Mutex<Vec<RankKey>>,
    has_used_log: AtomicBool,
    has_log_gap: AtomicBool,
    pub(crate) was_input_cut: AtomicBool,
}

/// The progress in one rank's output, which outlasts its connections.
#[derive(Default)]
struct Progress {
    frames: u64,
    /// For standard output and standard error.
    lines: [LineBuffer; 2],
}

impl<'a> JobOutput<'a> {
    pub(crate) fn new(
        context: &'a Context,
        id: JobId,
        printer: Printer,
        needs_whole_lines: bool,
        has_terminal: bool,
    ) -> Self {
        Self {
            context,
            id,
            printer: Arc::new(printer.into()),
            needs_whole_lines,
            has_terminal,
            sources: watch::Sender::default(),
            unfinished: Mutex::default(),
            has_used_log: false.into(),
            has_log_gap: false.into(),
            was_input_cut: false.into(),
        }
    }

    /// Prints the output of all attempts. Unless the job `is_attached`, it leaves that to the log.
    pub(crate) async fn relay(&self, is_attached: bool) -> Result<()> {
        if is_attached {
            let job = watch::Sender::default();
            tokio::select! {
                () = self.watch(&job) => {}
                result = self.relay_attempts(job.subscribe()) => result?,
            }
        }
        self.sources.send_modify(|sources| sources.finished_epoch = u32::MAX);
        Ok(())
    }

    /// Whether output of the finished `job` is missing. That of a killed rank does not count: it has no defined end.
    pub(crate) fn is_incomplete(&self, job: &Job) -> bool {
        let has_exited = |(epoch, rank): &RankKey| {
            attempt(job, *epoch).and_then(|attempt| attempt.ranks.get(*rank as usize)?.exit_code).is_some()
        };
        lock(&self.unfinished).iter().any(has_exited)
            || (self.has_used_log.load(Ordering::Relaxed) && self.has_log_gap.load(Ordering::Relaxed))
    }

    /// Keeps `job` current. Never returns, because following the log reports a lasting outage.
    async fn watch(&self, job: &watch::Sender<Job>) {
        loop {
            if let Ok(mut scheduler) = self.context.scheduler().await {
                let mut version = 0;
                while let Ok(changed) = next_change(&mut scheduler, self.id.to_string(), version).await {
                    version = changed.version;
                    if is_final(&changed) {
                        job.send_replace(changed);
                        return std::future::pending().await;
                    }
                    job.send_replace(changed);
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn relay_attempts(&self, mut job: watch::Receiver<Job>) -> Result<()> {
        let mut finished = 0;
        loop {
            let next = |job: &Job| {
                let last = job.attempts.last().filter(|attempt| attempt.epoch > finished)?;
                (last.running_unix_ms > 0 || last.ended_unix_ms > 0).then_some((last.epoch, last.ranks.len()))
            };
            let found = next(&*job.wait_for(|job| is_final(job) || next(job).is_some()).await?);
            let Some((epoch, ranks)) = found else { return Ok(()) };
            self.sources.send_modify(|sources| sources.finished_epoch = epoch.saturating_sub(1));
            let ranks = (0..).take(ranks).map(|rank| self.relay_rank((epoch, rank), job.clone()));
            futures::future::try_join_all(ranks).await?;
            finished = epoch;
        }
    }

    async fn relay_rank(&self, key: RankKey, mut job: watch::Receiver<Job>) -> Result<()> {
        let (mut progress, mut has_connected, mut refusals) = (Progress::default(), false, 0);
        let mut is_complete = false;
        while !is_complete && (has_connected || refusals < MAX_REFUSALS) {
            let connected = tokio::select! {
                biased;
                () = rank_end(&mut job, key) => break,
                connected = self.connect(key, progress.frames) => connected,
            };
            match connected {
                Ok(Some(stream)) => {
                    has_connected = true;
                    self.sources.send_modify(|sources| _ = sources.is_attached.insert(key, true));
                    is_complete = self.receive(stream, key, &mut progress, &mut job).await?;
                }
                Ok(None) => break,
                Err(_) => tokio::select! {
                    () = rank_end(&mut job, key) => break,
                    current = self.job_after_delay() => match current {
                        Ok(current) if has_ended(&current, key) => break,
                        current => refusals += u32::from(current.is_ok()),
                    },
                },
            }
        }
        self.sources.send_modify(|sources| _ = sources.is_attached.insert(key, has_connected));
        lock(&self.unfinished).extend((has_connected && !is_complete).then_some(key));
        self.write_lines(key, &mut progress, |lines, _| lines.finish()).await
    }

    /// A watch does not report the end of a single rank.
    async fn job_after_delay(&self) -> Result<Job> {
        tokio::time::sleep(RETRY_DELAY).await;
        let request = GetJobRequest { job: self.id.to_string() };
        Ok(self.context.scheduler().await?.get_job(request).await?.into_inner())
    }

    /// `None` means that the rank cannot send its output from this frame on.
    async fn connect(&self, (epoch, rank): RankKey, frames: u64) -> Result<Option<DuplexStream>> {
        let mut stream = enter_with(self.context, &self.id.to_string(), rank, "output", drop).await?;
        Ok(session_client::attach(&mut stream, OutputPosition { epoch, frames }).await?.then_some(stream))
    }

    /// Prints the frames of one connection. Returns whether they included the end of the output.
    async fn receive(
        &self,
        stream: DuplexStream,
        key: RankKey,
        progress: &mut Progress,
        job: &mut watch::Receiver<Job>,
    ) -> Result<bool> {
        let (mut from, mut to) = tokio::io::split(stream);
        // A task of its own, because a frame must not be cancelled half read.
        let ((received, mut frames), mut reader) = (mpsc::channel(4), JoinSet::new());
        reader.spawn(async move {
            while let Ok(Some(frame)) = wire::read(&mut from).await
                && received.send(frame).await.is_ok()
            {}
        });
        let mut stale = tokio::time::interval(LineBuffer::STALE_INTERVAL);
        stale.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut unacknowledged, mut last_frame) = (0, tokio::time::Instant::now());
        loop {
            let frame = tokio::select! {
                frame = frames.recv() => frame,
                _ = stale.tick() => {
                    if frames.is_empty() && last_frame.elapsed() > LAST_FRAMES_TIMEOUT && has_ended(&job.borrow(), key) {
                        return Ok(false);
                    }
                    self.write_lines(key, progress, LineBuffer::take_stale).await?;
                    continue;
                }
            };
            let (is_stderr, mut bytes) = match frame {
                Some(Frame::Output(bytes)) => (false, bytes),
                Some(Frame::Errors(bytes)) => (true, bytes),
                Some(_) => break,
                None => return Ok(false),
            };
            let (length, is_raw) = (bytes.len(), self.has_terminal && key.1 == 0);
            if self.needs_whole_lines && !is_raw {
                bytes = progress.lines[usize::from(is_stderr)].push(&bytes);
            }
            self.write(LogChunk { line: bytes, is_stderr, is_raw, ..chunk_of(key) }).await?;
            (progress.frames, unacknowledged) = (progress.frames + 1, unacknowledged + length);
            last_frame = tokio::time::Instant::now();
            if unacknowledged >= ACK_BYTES || length < MIN_BULK_FRAME_BYTES {
                unacknowledged = 0;
                // A closed connection shows when the next frame is read.
                let _ = to.write_u64_le(progress.frames).await;
            }
        }
        self.write_lines(key, progress, |lines, _| lines.finish()).await?;
        // If this is lost, the rank ends after its timeout.
        let _ = to.write_u64_le(progress.frames + 1).await;
        Ok(true)
    }

    /// Prints what `take` removes from the unfinished lines. Its second argument says whether they go to a terminal.
    async fn write_lines(
        &self,
        key: RankKey,
        progress: &mut Progress,
        take: fn(&mut LineBuffer, bool) -> Vec<u8>,
    ) -> Result<()> {
        for (is_stderr, is_terminal) in
            [(false, io::stdout().is_terminal()), (true, io::stderr().is_terminal())]
        {
            let line = take(&mut progress.lines[usize::from(is_stderr)], is_terminal);
            self.write(LogChunk { line, is_stderr, ..chunk_of(key) }).await?;
        }
        Ok(())
    }

    async fn write(&self, output: LogChunk) -> Result<()> {
        if output.line.is_empty() {
            return Ok(());
        }
        self.with_printer(move |printer| printer.write_output(output)).await
    }

    /// Prints on another thread, so that a slow reader delays neither signals nor input.
    async fn with_printer(&self, print: impl FnOnce(&Printer) -> Result<()> + Send + 'static) -> Result<()> {
        let printer = self.printer.clone().lock_owned().await;
        tokio::task::spawn_blocking(move || print(&printer)).await?
    }
}

impl Sink for &JobOutput<'_> {
    async fn accept(&mut self, mut chunk: LogChunk) -> Result<()> {
        if !chunk.is_system {
            let source = |sources: &Sources| {
                let known = sources.is_attached.get(&(chunk.epoch, chunk.rank)).copied();
                known.or((chunk.epoch <= sources.finished_epoch).then_some(false))
            };
            let mut sources = self.sources.subscribe();
            if source(&*sources.wait_for(|sources| source(sources).is_some()).await?) == Some(true) {
                return Ok(());
            }
            self.has_used_log.store(true, Ordering::Relaxed);
        }
        self.has_log_gap.fetch_or(is_gap_notice(&chunk), Ordering::Relaxed);
        if chunk.is_system {
            self.was_input_cut
                .fetch_or(chunk.line.starts_with(INPUT_CUT_NOTICE.as_bytes()), Ordering::Relaxed);
            return self
                .with_printer(move |printer| {
                    printer.print(&chunk);
                    Ok(())
                })
                .await;
        }
        chunk.line.extend((!chunk.is_raw).then_some(b'\n'));
        self.write(chunk).await
    }
}

fn chunk_of((epoch, rank): RankKey) -> LogChunk {
    LogChunk { epoch, rank, unix_ms: firefly_types::clock::unix_ms(), ..LogChunk::default() }
}

fn attempt(job: &Job, epoch: u32) -> Option<&Attempt> {
    job.attempts.iter().rfind(|attempt| attempt.epoch == epoch)
}

fn has_ended(job: &Job, (epoch, rank): RankKey) -> bool {
    let slot = attempt(job, epoch).filter(|a| a.ended_unix_ms == 0).and_then(|a| a.ranks.get(rank as usize));
    is_final(job) || slot.is_none_or(|slot| slot.state == "exited")
}

async fn rank_end(job: &mut watch::Receiver<Job>, key: RankKey) {
    let _ = job.wait_for(|job| has_ended(job, key)).await;
}
