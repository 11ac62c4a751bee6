//! Job logs for the web UI. The tail is sent first, earlier parts on demand, and searches go
//! backwards in chunks.

use super::routes::Query;
use super::session::{ApiError, WebSession};
use crate::convert::status;
use crate::logs::{Cursor, JobLog};
use crate::select::Selection;
use firefly_proto::scheduler::LogChunk;
use firefly_types::ErrorKind;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// Approximate log bytes per response.
const CHUNK_BYTES: u64 = 48 << 10;
/// Log bytes scanned per search request.
const MAX_SEARCH_BYTES: u64 = 8 << 20;
/// Maximum matching lines per search response.
const MAX_MATCHES: usize = 300;
/// Longer lines are truncated.
const MAX_LINE_CHARS: usize = 4_000;
/// How long a request waits for new lines.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// A filter for log lines.
#[derive(Clone)]
struct Filter {
    rank: Option<u32>,
    /// In lower case.
    find: String,
}

impl Filter {
    fn wants(&self, chunk: &LogChunk) -> bool {
        let of_rank = chunk.is_system || self.rank.is_none_or(|rank| rank == chunk.rank);
        of_rank
            && (self.find.is_empty()
                || String::from_utf8_lossy(&chunk.line).to_lowercase().contains(&self.find))
    }
}

/// A line as time, attempt, rank, stream and text.
fn line(chunk: &LogChunk) -> Value {
    let text = String::from_utf8_lossy(&chunk.line);
    let text = match text.char_indices().nth(MAX_LINE_CHARS) {
        Some((end, _)) => format!("{} … and {} more bytes", &text[..end], text.len() - end),
        None => text.into_owned(),
    };
    let stream = match (chunk.is_system, chunk.is_stderr) {
        (true, _) => 2,
        (false, stderr) => i32::from(stderr),
    };
    json!([chunk.unix_ms, chunk.epoch, chunk.rank, stream, text])
}

fn disk(error: &std::io::Error) -> ApiError {
    ApiError(status(ErrorKind::Unavailable, format!("cannot read the job's log: {error}")))
}

/// Runs blocking disk I/O.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| ApiError(status(ErrorKind::Internal, error.to_string())))?
        .map_err(|error| disk(&error))
}

/// Returns the lines before the cursor `before`, waits for lines after the cursor `after`, or with
/// neither returns the tail. `rank` and `find` filter the lines.
pub(super) async fn answer(session: &WebSession, job: String, query: &Query) -> Result<Value, ApiError> {
    let caller = session.caller.clone();
    let find = move |view: crate::actor::View<'_>| match Selection::find(view.core, &job, &caller)? {
        Selection::One(id) => Ok((id, view.core.job(id).is_none_or(|job| job.state.is_final()))),
        Selection::Of { .. } => {
            Err(status(ErrorKind::InvalidArgument, "an array has no combined log: select one of its jobs"))
        }
    };
    let (id, is_over) = session.site.actor.query(find).await??;
    let log = session.site.logs.job(id).map_err(|error| disk(&error))?;
    let filter = Filter { rank: query.number("rank"), find: query.text("find").to_lowercase() };
    if let Some(after) = query.number::<Cursor>("after") {
        return follow(session, log, after, filter, is_over).await;
    }
    let before = query.number::<Cursor>("before");
    on_disk(move || back(&log, before, &filter)).await
}

/// The lines before a cursor, or the last lines.
fn back(log: &JobLog, before: Option<Cursor>, filter: &Filter) -> std::io::Result<Value> {
    let mut until = before.map(|before| log.settle(before)).transpose()?;
    let (mut lines, mut scanned, mut end) = (Vec::new(), 0, None);
    let from = loop {
        let piece = log.read_back(until, CHUNK_BYTES)?;
        end = end.or(Some(piece.until));
        scanned += CHUNK_BYTES;
        lines.extend(piece.chunks.iter().rev().filter(|chunk| filter.wants(chunk)).map(line));
        // With a filter, one chunk may contain few matches or none.
        let is_enough = lines.len() >= MAX_MATCHES || scanned >= MAX_SEARCH_BYTES;
        if piece.from.is_none() || is_enough || (filter.rank.is_none() && filter.find.is_empty()) {
            break piece.from;
        }
        until = piece.from;
    };
    lines.reverse();
    Ok(json!({
        "lines": lines,
        "from": from.map(|from| from.to_string()),
        "until": end.unwrap_or_default().to_string(),
    }))
}

/// The lines after a cursor. Waits for new ones while the job is unfinished.
async fn follow(
    session: &WebSession,
    log: Arc<JobLog>,
    after: Cursor,
    filter: Filter,
    is_over: bool,
) -> Result<Value, ApiError> {
    let mut changed = log.subscribe();
    let waits = tokio::time::sleep(if is_over { Duration::ZERO } else { LONG_POLL_TIMEOUT });
    tokio::pin!(waits);
    let mut at = None;
    loop {
        changed.mark_unchanged();
        let read = log.clone();
        let (chunks, next) =
            on_disk(move || read.read(at.map_or_else(|| read.settle(after), Ok)?, CHUNK_BYTES)).await?;
        let lines: Vec<Value> = chunks.iter().filter(|chunk| filter.wants(chunk)).map(line).collect();
        let is_end = chunks.is_empty();
        at = Some(next);
        let answer = || json!({ "lines": lines, "until": next.to_string(), "over": is_over && is_end });
        if !lines.is_empty() || (is_over && is_end) {
            return Ok(answer());
        }
        if !is_end {
            continue;
        }
        tokio::select! {
            _ = changed.changed() => {}
            () = &mut waits => return Ok(answer()),
            ended = session.site.gate.ended(&session.caller) => return Err(ended.into()),
            () = session.site.stop.cancelled() => {
                return Err(ApiError(status(ErrorKind::Unavailable, "the scheduler is stopping")));
            }
        }
    }
}
