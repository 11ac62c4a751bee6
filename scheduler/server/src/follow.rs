//! Streaming of job logs to a client, including logs that are still growing.

use crate::actor::{Handle, View};
use crate::arrays::poll_interval;
use crate::auth::Caller;
use crate::convert;
use crate::logs::{Cursor, JobLog, JobLogs};
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId};
use scheduler_core::{Core, Job, RankState};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tonic::Status;

/// Bytes read from a log at once.
const LOG_BYTES: u64 = 64 << 10;
/// How long to wait for the rest of a finished job's log. Its last lines may be in flight, or their
/// node may be lost.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(3);

fn disk(error: &std::io::Error) -> Status {
    convert::status(ErrorKind::Unavailable, format!("cannot read the job's log: {error}"))
}

/// A job whose log is read. If there are several, each has its array index or its role.
pub(crate) struct Source {
    id: JobId,
    number: Option<u32>,
    role: String,
}

/// The logs that a request names. A job with roles has those of all its roles, unless the request selects one.
pub(crate) fn sources(core: &Core, wanted: &str, caller: &Caller) -> Result<Vec<Source>, Status> {
    let selected = Selection::find(core, wanted, caller)?;
    let jobs = selected.jobs().iter().filter_map(|id| core.job(*id));
    let is_array = matches!(selected, Selection::Of { .. });
    let source = |job: &Job| Source {
        id: job.id,
        number: job.array.filter(|_| is_array).map(|(_, number)| number),
        role: String::new(),
    };
    Ok(match jobs.clone().next().filter(|job| job.spec.role.is_some() && !job.spec.is_side_role()) {
        Some(main) if Selection::role(core, wanted, caller).is_none() => {
            core.roles(main).map(|role| Source { role: role.role_name().into(), ..source(role) }).collect()
        }
        _ => jobs.map(source).collect(),
    })
}

/// A reader of the logs of one job, or of several.
pub(crate) struct Follow {
    actor: Handle,
    parts: Vec<Part>,
    request: wire::LogsRequest,
    flow: mpsc::Sender<Result<wire::LogChunk, Status>>,
}

/// One job's log and the read position in it.
struct Part {
    source: Source,
    log: Arc<JobLog>,
    changed: watch::Receiver<u64>,
    cursor: Cursor,
}

impl Part {
    async fn read(&self) -> Result<(Vec<wire::LogChunk>, Cursor), Status> {
        let (log, cursor) = (self.log.clone(), self.cursor);
        tokio::task::spawn_blocking(move || log.read(cursor, LOG_BYTES))
            .await
            .map_err(|e| convert::status(ErrorKind::Internal, e.to_string()))?
            .map_err(|e| disk(&e))
    }
}

impl Follow {
    pub(crate) fn new(
        actor: Handle,
        logs: &JobLogs,
        jobs: Vec<Source>,
        request: wire::LogsRequest,
        flow: mpsc::Sender<Result<wire::LogChunk, Status>>,
    ) -> Result<Self, Status> {
        let mut parts = Vec::new();
        for source in jobs {
            let log = logs.job(source.id).map_err(|e| disk(&e))?;
            parts.push(Part { source, changed: log.subscribe(), log, cursor: Cursor::default() });
        }
        Ok(Self { actor, parts, request, flow })
    }

    pub(crate) async fn run(&mut self) -> Result<(), Status> {
        let (mut ended, mut first) = (None, true);
        // The last lines of a job that has just ended may still be in flight.
        while !self.is_done(&mut ended).await? && ended.is_some() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if self.request.tail > 0 {
            for at in 0..self.parts.len() {
                self.tail(at).await?;
            }
        }
        loop {
            // Check the state before reading, so that no line written before the end is missed.
            let done = self.request.follow && self.is_done(&mut ended).await?;
            // A removed job's log never changes.
            let is_new = |at: &usize| first || self.parts[*at].changed.has_changed().unwrap_or(false);
            let changed = Vec::from_iter((0..self.parts.len()).filter(is_new));
            // The lines of roles belong together, unlike those of an array's jobs.
            let has_roles = self.parts.first().is_some_and(|part| !part.source.role.is_empty());
            for parts in changed.chunks(if has_roles { usize::MAX } else { 1 }) {
                if !self.send_merged(parts).await? {
                    return Ok(());
                }
            }
            first = false;
            if done || !self.request.follow {
                return Ok(());
            }
            // Poll, because a job can end without writing to its log.
            let poll = Duration::from_millis(200);
            match &mut self.parts[..] {
                [only] => {
                    if let Ok(Ok(())) = tokio::time::timeout(poll, only.changed.changed()).await {
                        // Keep the change visible for the next iteration.
                        only.changed.mark_changed();
                    }
                }
                parts => tokio::time::sleep(poll.max(poll_interval(parts.len()))).await,
            }
        }
    }

    /// Sends the new lines of some logs, the oldest first. Returns false if the client has disconnected.
    async fn send_merged(&mut self, parts: &[usize]) -> Result<bool, Status> {
        parts.iter().for_each(|at| self.parts[*at].changed.mark_unchanged());
        let mut unsent = Vec::from_iter(parts.iter().map(|at| (*at, VecDeque::new())));
        loop {
            for (at, chunks) in unsent.iter_mut().filter(|(_, chunks)| chunks.is_empty()) {
                let (read, next) = self.parts[*at].read().await?;
                (*chunks, self.parts[*at].cursor) = (read.into(), next);
            }
            unsent.retain(|(_, chunks)| !chunks.is_empty());
            // Of equal times, the main role's line comes last.
            let Some((at, chunks)) = unsent.iter_mut().rev().min_by_key(|(_, chunks)| chunks[0].unix_ms)
            else {
                return Ok(true);
            };
            if let Some(chunk) = chunks.pop_front().filter(|chunk| self.wanted(chunk))
                && !self.send(*at, chunk).await
            {
                return Ok(false);
            }
        }
    }

    fn wanted(&self, chunk: &wire::LogChunk) -> bool {
        chunk.is_system || self.request.rank.is_none_or(|r| r == chunk.rank)
    }

    /// Returns false if the client has disconnected.
    async fn send(&self, part: usize, chunk: wire::LogChunk) -> bool {
        let Source { number, role, .. } = &self.parts[part].source;
        let chunk = wire::LogChunk { array_index: *number, role: role.clone(), ..chunk };
        self.flow.send(Ok(chunk)).await.is_ok()
    }

    /// Sends the last lines of the current log. It counts lines instead of
    /// keeping them, so that a reader's memory does not depend on the request.
    async fn tail(&mut self, part: usize) -> Result<(), Status> {
        let max_lines = self.request.tail as usize;
        // The reads that contain the last lines: where each begins, and its number of lines.
        let (mut reads, mut lines) = (VecDeque::new(), 0);
        loop {
            let (chunks, next) = self.parts[part].read().await?;
            let begin = std::mem::replace(&mut self.parts[part].cursor, next);
            if chunks.is_empty() {
                break;
            }
            let count = chunks.iter().filter(|c| self.wanted(c)).count();
            reads.push_back((begin, count));
            lines += count;
            while let Some((_, count)) = reads.pop_front_if(|(_, count)| lines - *count >= max_lines) {
                lines -= count;
            }
        }
        let Some((begin, _)) = reads.front() else { return Ok(()) };
        self.parts[part].cursor = *begin;
        let mut skip = lines.saturating_sub(max_lines);
        for _ in 0..reads.len() {
            let (chunks, next) = self.parts[part].read().await?;
            self.parts[part].cursor = next;
            for chunk in chunks.into_iter().filter(|c| self.wanted(c)).skip(std::mem::take(&mut skip)) {
                if !self.send(part, chunk).await {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Whether the jobs have ended and all of their output has arrived.
    async fn is_done(&self, ended: &mut Option<tokio::time::Instant>) -> Result<bool, Status> {
        let ids: Vec<JobId> = self.parts.iter().map(|part| part.source.id).collect();
        let state = |view: View<'_>, id: &JobId| {
            // A job that is no longer kept ended long ago.
            let Some(job) = view.core.job(*id) else { return Some(Vec::new()) };
            let exited = job.attempt().map_or_else(Vec::new, |a| {
                let over = a.ranks.iter().filter(|r| matches!(r.state, RankState::Exited(_)));
                over.map(|r| (a.epoch.0, r.rank.0)).collect()
            });
            job.state.is_final().then_some(exited)
        };
        // `None` while any job is unfinished.
        let poll = move |view: View<'_>| ids.iter().map(|id| state(view, id)).collect::<Option<Vec<_>>>();
        let Some(exited) = self.actor.query(poll).await? else { return Ok(false) };
        let since = ended.get_or_insert_with(tokio::time::Instant::now);
        let complete = self
            .parts
            .iter()
            .zip(exited)
            .all(|(part, exited)| exited.iter().all(|(epoch, rank)| part.log.is_complete(*epoch, *rank)));
        Ok(complete || since.elapsed() > LAST_LINES_TIMEOUT)
    }
}
