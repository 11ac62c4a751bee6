//! Job logs for the web UI. The tail is sent first, earlier parts on demand, and searches go
//! backwards in chunks.

use super::routes::Query;
use super::session::{ApiError, WebSession};
use crate::convert::status;
use crate::limits::{Permit, StreamKind};
use crate::logs::{Cursor, JobLog};
use crate::select::Selection;
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use firefly_proto::scheduler::LogChunk;
use firefly_types::ErrorKind;
use serde_json::{Value, json};
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// Approximate log bytes per response.
const CHUNK_BYTES: u64 = 48 << 10;
/// Approximate log bytes per read of a download.
const DOWNLOAD_CHUNK_BYTES: u64 = 256 << 10;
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

/// A line as time, attempt, rank, stream and text. The streams are 0 for standard output, 1 for
/// standard error, 2 for the scheduler and 3 for a terminal.
fn line(chunk: &LogChunk, find: &str) -> Value {
    let text = String::from_utf8_lossy(&chunk.line);
    let text = if chunk.is_raw { text.into_owned() } else { shortened(&text, find) };
    let stream = match (chunk.is_system, chunk.is_stderr) {
        (true, _) => 2,
        (false, _) if chunk.is_raw => 3,
        (false, stderr) => i32::from(stderr),
    };
    json!([chunk.unix_ms, chunk.epoch, chunk.rank, stream, text])
}

/// The start of a long line, or the part around the first match of `find` if that lies beyond.
fn shortened(text: &str, find: &str) -> String {
    let lower = text.to_lowercase();
    let match_end = lower.find(find).map_or(0, |at| lower[..at + find.len()].chars().count());
    let skipped = if match_end > MAX_LINE_CHARS { match_end - MAX_LINE_CHARS / 2 } else { 0 };
    let offset = |chars| text.char_indices().nth(chars).map_or(text.len(), |(offset, _)| offset);
    let (start, end) = (offset(skipped), offset(skipped + MAX_LINE_CHARS));
    let before = if start > 0 { format!("{start} earlier bytes … ") } else { String::new() };
    let after =
        if end < text.len() { format!(" … and {} more bytes", text.len() - end) } else { String::new() };
    format!("{before}{}{after}", &text[start..end])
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

/// The log of a job, and its state.
struct OpenLog {
    log: Arc<JobLog>,
    is_over: bool,
    has_several_ranks: bool,
    permit: Permit,
}

async fn open(session: &WebSession, job: String) -> Result<OpenLog, ApiError> {
    let permit = session.open_stream(StreamKind::Log).await?;
    let caller = session.caller.clone();
    let find = move |view: crate::actor::View<'_>| {
        let Selection::One(id) = Selection::find(view.core, &job, &caller)? else {
            return Err(status(
                ErrorKind::InvalidArgument,
                "an array has no combined log: select one of its jobs",
            ));
        };
        let job = view.core.job(id);
        let several = job.is_some_and(|job| job.attempts.iter().any(|attempt| attempt.ranks.len() > 1));
        Ok((id, job.is_none_or(|job| job.state.is_final()), several))
    };
    let (id, is_over, has_several_ranks) = session.site.actor.query(find).await??;
    let log = session.site.logs.job(id).map_err(|error| disk(&error))?;
    Ok(OpenLog { log, is_over, has_several_ranks, permit })
}

/// The whole log as text. `rank` filters the lines, and `times` adds timestamps.
pub(super) async fn download(session: &WebSession, job: String, query: &Query) -> Result<Response, ApiError> {
    let OpenLog { log, has_several_ranks, permit, .. } = open(session, job).await?;
    let filter = Filter { rank: query.number("rank"), find: String::new() };
    let (times, ranks) = (!query.text("times").is_empty(), has_several_ranks && filter.rank.is_none());
    // The end is fixed now, or the download of a running job's log might never finish.
    let tail = log.clone();
    let end = on_disk(move || tail.read_back(None, 1)).await?.until;
    let pieces = futures::stream::try_unfold(Some(Cursor::default()), move |cursor| {
        // The download counts until its body is dropped.
        let _ = &permit;
        let (log, filter) = (log.clone(), filter.clone());
        async move {
            let Some(cursor) = cursor else { return Ok(None) };
            let read = move || {
                let (chunks, next) = log.read(cursor, DOWNLOAD_CHUNK_BYTES)?;
                let mut text = Vec::new();
                for chunk in chunks.iter().filter(|chunk| filter.wants(chunk)) {
                    write_line(&mut text, chunk, times, ranks)?;
                }
                Ok(Some((text, (cursor < next && next < end).then_some(next))))
            };
            on_disk(read).await.map_err(|ApiError(status)| status)
        }
    });
    let mut response = Response::new(Body::from_stream(pieces));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

fn write_line(text: &mut Vec<u8>, chunk: &LogChunk, times: bool, ranks: bool) -> std::io::Result<()> {
    // A terminal's output is not split at line ends, so a prefix could land inside a line.
    if chunk.is_raw {
        return text.write_all(&chunk.line);
    }
    if times {
        let time =
            i64::try_from(chunk.unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        write!(text, "{:.3} ", time.unwrap_or_default())?;
    }
    if chunk.is_system {
        write!(text, "[firefly] ")?;
    } else if ranks {
        write!(text, "[{}] ", chunk.rank)?;
    }
    text.write_all(&chunk.line)?;
    writeln!(text)
}

/// Returns the lines before the cursor `before`, waits for lines after the cursor `after`, or with
/// neither returns the tail. `rank` and `find` filter the lines.
pub(super) async fn answer(session: &WebSession, job: String, query: &Query) -> Result<Value, ApiError> {
    let OpenLog { log, is_over, permit: _permit, .. } = open(session, job).await?;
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
        lines.extend(
            piece
                .chunks
                .iter()
                .rev()
                .filter(|chunk| filter.wants(chunk))
                .map(|chunk| line(chunk, &filter.find)),
        );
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
        let lines: Vec<Value> = chunks
            .iter()
            .filter(|chunk| filter.wants(chunk))
            .map(|chunk| line(chunk, &filter.find))
            .collect();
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
