//! The exact output of a job for the command that submitted it.
//!
//! Each rank sends its output through a session, with back pressure (`agent/src/shim/attachment.rs`). The job log
//! supplies the scheduler's messages, and the lines of ranks that never connected. The jobs of an array are relayed
//! like single jobs, each from the time when it starts.

use crate::change::next_change;
use crate::follow::{Printer, Sink};
use crate::relay::enter_with;
use crate::status::is_final;
use anyhow::Result;
use firefly_context::Context;
use firefly_proto::scheduler::{Attempt, GetJobRequest, Job, JobState, LogChunk};
use firefly_types::JobId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use scheduler_core::Numbers;
use scheduler_job::steps::session_client::{self, OutputPosition};
use scheduler_job::steps::wire::{self, Frame};
use scheduler_job::{INPUT_CUT_NOTICE, LineBuffer, is_gap_notice};
use std::collections::{HashMap, HashSet};
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;

/// Each rank needs a session, and by default a user has twice this number.
pub(crate) const MAX_ATTACHED_RANKS: u32 = 512;
/// A request for an agent that is restarting gets no reply for as long as the rank waits for this command. The timeout
/// grows with each try, for a cluster that is merely slow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A running rank that has refused this many connections is read from the log. It has stopped waiting by then.
const MAX_REFUSALS: u32 = 60;
/// The wait for frames in flight after an attempt's end. The connection to a lost node may never close.
const LAST_FRAMES_TIMEOUT: Duration = Duration::from_secs(3);
/// Bulk output is acknowledged in steps of this size, and smaller frames at once.
const ACK_BYTES: usize = 512 << 10;
const MIN_BULK_FRAME_BYTES: usize = 4 << 10;

/// A job's index in its array, an attempt and a rank.
type RankKey = (Option<u32>, u32, u32);

#[derive(Default)]
struct Sources {
    /// Whether a rank sends its output through a session, once that is known.
    is_attached: HashMap<RankKey, bool>,
    /// By array index: no rank of this attempt or an earlier one connects any more.
    finished_epochs: HashMap<Option<u32>, u32>,
    /// No rank at all connects any more.
    is_finished: bool,
}

/// The output of a job or an array.
pub(crate) struct JobOutput<'a> {
    context: &'a Context,
    id: JobId,
    printer: Arc<tokio::sync::Mutex<Printer>>,
    /// Several ranks share the destination, or each line gets a prefix.
    needs_whole_lines: bool,
    /// Rank 0 has a terminal, whose output is passed on as it is.
    has_terminal: bool,
    sources: watch::Sender<Sources>,
    /// The session of a rank that has exited ended before its output.
    has_session_gap: AtomicBool,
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
            has_session_gap: false.into(),
            has_used_log: false.into(),
            has_log_gap: false.into(),
            was_input_cut: false.into(),
        }
    }

    /// Prints the output of all attempts. Unless the job `is_attached`, it leaves that to the log. `array_ranks` is the
    /// number of ranks in each job of an array.
    pub(crate) async fn relay(&self, is_attached: bool, array_ranks: Option<u32>) -> Result<()> {
        match array_ranks {
            _ if !is_attached => {}
            Some(ranks) => self.watching(None, async |array| self.relay_array(array, ranks).await).await?,
            None => self.relay_job(None).await?,
        }
        self.sources.send_modify(|sources| sources.is_finished = true);
        Ok(())
    }

    /// Whether output of the finished job is missing.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.has_session_gap.load(Ordering::Relaxed)
            || (self.has_used_log.load(Ordering::Relaxed) && self.has_log_gap.load(Ordering::Relaxed))
    }

    fn name(&self, index: Option<u32>) -> String {
        index.map_or_else(|| self.id.to_string(), |index| format!("{}[{index}]", self.id))
    }

    /// Runs `work` with the current state of a job. Following the log reports a lasting outage.
    async fn watching(
        &self,
        index: Option<u32>,
        work: impl AsyncFnOnce(watch::Receiver<Job>) -> Result<()>,
    ) -> Result<()> {
        let job = watch::Sender::default();
        let watch = async {
            while !is_final(&job.borrow()) {
                if let Ok(mut scheduler) = self.context.scheduler().await {
                    let mut version = 0;
                    while !is_final(&job.borrow())
                        && let Ok(changed) = next_change(&mut scheduler, self.name(index), version).await
                    {
                        version = changed.version;
                        job.send_replace(changed);
                    }
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            result = watch => result,
            result = work(job.subscribe()) => result,
        }
    }

    async fn relay_array(&self, mut array: watch::Receiver<Job>, ranks: u32) -> Result<()> {
        let sessions = &Semaphore::new((MAX_ATTACHED_RANKS / ranks.max(1)).max(1) as usize);
        let (mut seen, mut jobs) = (HashSet::new(), FuturesUnordered::new());
        while !(is_final(&array.borrow()) && jobs.is_empty() && !array.has_changed()?) {
            tokio::select! {
                Some(result) = jobs.next() => result?,
                changed = array.changed() => {
                    changed?;
                    let parts = array.borrow_and_update().parts.clone();
                    for part in parts.iter().filter(|part| !matches!(part.state(), JobState::Pending | JobState::Held)) {
                        let is_over = matches!(part.state(), JobState::Succeeded | JobState::Failed | JobState::Stopped);
                        let numbers: Numbers = part.numbers.parse().map_err(anyhow::Error::msg)?;
                        for index in numbers.iter().filter(|index| seen.insert(*index)).map(Some) {
                            if is_over {
                                self.finish_epoch(index, u32::MAX);
                                continue;
                            }
                            jobs.push(async move {
                                let _permit = sessions.acquire().await?;
                                self.relay_job(index).await
                            });
                        }
                    }
                }
            }
        }
        Ok(())
    }

    async fn relay_job(&self, index: Option<u32>) -> Result<()> {
        self.watching(index, async |job| self.relay_attempts(index, job).await).await?;
        self.finish_epoch(index, u32::MAX);
        Ok(())
    }

    fn finish_epoch(&self, index: Option<u32>, epoch: u32) {
        self.sources.send_modify(|sources| _ = sources.finished_epochs.insert(index, epoch));
    }

    async fn relay_attempts(&self, index: Option<u32>, mut job: watch::Receiver<Job>) -> Result<()> {
        let (mut finished, mut unfinished) = (0, Vec::new());
        loop {
            let next = |job: &Job| {
                let last = job.attempts.last().filter(|attempt| attempt.epoch > finished)?;
                (last.running_unix_ms > 0 || last.ended_unix_ms > 0).then_some((last.epoch, last.ranks.len()))
            };
            let found = next(&*job.wait_for(|job| is_final(job) || next(job).is_some()).await?);
            let Some((epoch, ranks)) = found else { break };
            self.finish_epoch(index, epoch.saturating_sub(1));
            let ranks = (0..).take(ranks).map(|rank| self.relay_rank((index, epoch, rank), job.clone()));
            unfinished.extend(futures::future::try_join_all(ranks).await?.into_iter().flatten());
            finished = epoch;
        }
        // The output of a killed rank has no defined end.
        let has_exited = |(_, epoch, rank): &RankKey| {
            attempt(&job.borrow(), *epoch)
                .and_then(|attempt| attempt.ranks.get(*rank as usize)?.exit_code)
                .is_some()
        };
        self.has_session_gap.fetch_or(unfinished.iter().any(has_exited), Ordering::Relaxed);
        Ok(())
    }

    /// Returns the rank if its session has ended before its output.
    async fn relay_rank(&self, key: RankKey, mut job: watch::Receiver<Job>) -> Result<Option<RankKey>> {
        let (mut progress, mut has_connected, mut refusals) = (Progress::default(), false, 0);
        let (mut is_complete, mut timeout) = (false, CONNECT_TIMEOUT);
        while !is_complete && (has_connected || refusals < MAX_REFUSALS) {
            let connected = tokio::select! {
                biased;
                () = rank_end(&mut job, key) => break,
                connected = tokio::time::timeout(timeout, self.connect(key, progress.frames)) => connected,
            };
            let Ok(connected) = connected else {
                timeout += CONNECT_TIMEOUT;
                continue;
            };
            match connected {
                Ok(Some(stream)) => {
                    (has_connected, timeout) = (true, CONNECT_TIMEOUT);
                    self.sources.send_modify(|sources| _ = sources.is_attached.insert(key, true));
                    is_complete = self.receive(stream, key, &mut progress, &mut job).await?;
                }
                Ok(None) => break,
                Err(_) => tokio::select! {
                    () = rank_end(&mut job, key) => break,
                    current = self.job_after_delay(key.0) => match current {
                        Ok(current) if has_ended(&current, key) => break,
                        current => refusals += u32::from(current.is_ok()),
                    },
                },
            }
        }
        self.sources.send_modify(|sources| _ = sources.is_attached.insert(key, has_connected));
        self.write_lines(key, &mut progress, |lines, _| lines.finish()).await?;
        Ok((has_connected && !is_complete).then_some(key))
    }

    /// A watch does not report the end of a single rank.
    async fn job_after_delay(&self, index: Option<u32>) -> Result<Job> {
        tokio::time::sleep(RETRY_DELAY).await;
        let request = GetJobRequest { job: self.name(index) };
        Ok(self.context.scheduler().await?.get_job(request).await?.into_inner())
    }

    /// `None` means that the rank cannot send its output from this frame on.
    async fn connect(&self, (index, epoch, rank): RankKey, frames: u64) -> Result<Option<DuplexStream>> {
        let mut stream = enter_with(self.context, &self.name(index), rank, "output", drop).await?;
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
            let (length, is_raw) = (bytes.len(), self.has_terminal && key.2 == 0);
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
                let known = sources.is_attached.get(&(chunk.array_index, chunk.epoch, chunk.rank)).copied();
                let is_over = sources.finished_epochs.get(&chunk.array_index) >= Some(&chunk.epoch);
                known.or((is_over || sources.is_finished).then_some(false))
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

fn chunk_of((array_index, epoch, rank): RankKey) -> LogChunk {
    LogChunk { array_index, epoch, rank, unix_ms: firefly_types::clock::unix_ms(), ..LogChunk::default() }
}

fn attempt(job: &Job, epoch: u32) -> Option<&Attempt> {
    job.attempts.iter().rfind(|attempt| attempt.epoch == epoch)
}

fn has_ended(job: &Job, (_, epoch, rank): RankKey) -> bool {
    let slot = attempt(job, epoch).filter(|a| a.ended_unix_ms == 0).and_then(|a| a.ranks.get(rank as usize));
    is_final(job) || slot.is_none_or(|slot| slot.state == "exited")
}

async fn rank_end(job: &mut watch::Receiver<Job>, key: RankKey) {
    let _ = job.wait_for(|job| has_ended(job, key)).await;
}
