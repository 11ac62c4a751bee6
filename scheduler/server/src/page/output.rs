//! A job's log on the page. It may be long: the end comes first, what stands before it when somebody wants that, and a search
//! goes back piece by piece.

use super::routes::Query;
use super::visitor::{Refusal, Visitor};
use crate::convert::status;
use crate::logs::{Cursor, JobLog};
use crate::select::Selection;
use firefly_proto::scheduler::LogChunk;
use firefly_types::ErrorKind;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// Bytes of log that one answer has, about.
const PIECE: u64 = 48 << 10;
/// Bytes that one answer to a search looks at.
const SEARCHED: u64 = 8 << 20;
/// Lines that one answer to a search has.
const MOST_FOUND: usize = 300;
/// Characters of a line that are shown.
const MOST_LINE: usize = 4_000;
/// So long is an answer held back until there is something new.
const PATIENCE: Duration = Duration::from_secs(20);

/// Which lines are wanted.
#[derive(Clone)]
struct Filter {
    rank: Option<u32>,
    /// In small letters.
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

/// When, of which attempt and rank, on which stream, and the line.
fn line(chunk: &LogChunk) -> Value {
    let text = String::from_utf8_lossy(&chunk.line);
    let text = match text.char_indices().nth(MOST_LINE) {
        Some((end, _)) => format!("{} … and {} more bytes", &text[..end], text.len() - end),
        None => text.into_owned(),
    };
    let stream = match (chunk.is_system, chunk.is_stderr) {
        (true, _) => 2,
        (false, stderr) => i32::from(stderr),
    };
    json!([chunk.unix_ms, chunk.epoch, chunk.rank, stream, text])
}

fn disk(error: &std::io::Error) -> Refusal {
    Refusal(status(ErrorKind::Unavailable, format!("cannot read the job's log: {error}")))
}

/// Work that waits for the disk.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Refusal> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Refusal(status(ErrorKind::Internal, error.to_string())))?
        .map_err(|error| disk(&error))
}

/// `before=PLACE`: what stands before it; `after=PLACE`: what comes after it, as soon as there is something; neither: the
/// end. `rank`, `find`: only lines that are so.
pub(super) async fn answer(visitor: &Visitor, job: String, query: &Query) -> Result<Value, Refusal> {
    let caller = visitor.caller.clone();
    let find = move |view: crate::actor::View<'_>| match Selection::find(view.core, &job, &caller)? {
        Selection::One(id) => Ok((id, view.core.job(id).is_none_or(|job| job.state.is_final()))),
        Selection::Of { .. } => {
            Err(status(ErrorKind::InvalidArgument, "an array has no combined log: select one of its jobs"))
        }
    };
    let (id, is_over) = visitor.site.actor.query(find).await??;
    let log = visitor.site.logs.job(id).map_err(|error| disk(&error))?;
    let filter = Filter { rank: query.number("rank"), find: query.text("find").to_lowercase() };
    if let Some(after) = query.number::<Cursor>("after") {
        return follow(visitor, log, after, filter, is_over).await;
    }
    let before = query.number::<Cursor>("before");
    on_disk(move || back(&log, before, &filter)).await
}

/// Lines before a place, or the last ones.
fn back(log: &JobLog, before: Option<Cursor>, filter: &Filter) -> std::io::Result<Value> {
    let mut until = before.map(|before| log.settle(before)).transpose()?;
    let (mut lines, mut looked, mut end) = (Vec::new(), 0, None);
    let from = loop {
        let piece = log.read_back(until, PIECE)?;
        end = end.or(Some(piece.until));
        looked += PIECE;
        lines.extend(piece.chunks.iter().rev().filter(|chunk| filter.wants(chunk)).map(line));
        // Of one rank among thousands, or of a rare word, a piece has little or nothing.
        let is_enough = lines.len() >= MOST_FOUND || looked >= SEARCHED;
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

/// Lines after a place. Waits for them as long as the job can write some.
async fn follow(
    visitor: &Visitor,
    log: Arc<JobLog>,
    after: Cursor,
    filter: Filter,
    is_over: bool,
) -> Result<Value, Refusal> {
    let mut changed = log.subscribe();
    let waits = tokio::time::sleep(if is_over { Duration::ZERO } else { PATIENCE });
    tokio::pin!(waits);
    let mut at = None;
    loop {
        changed.mark_unchanged();
        let read = log.clone();
        let (chunks, next) =
            on_disk(move || read.read(at.map_or_else(|| read.settle(after), Ok)?, PIECE)).await?;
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
            ended = visitor.site.gate.ended(&visitor.caller) => return Err(ended.into()),
            () = visitor.site.stop.cancelled() => {
                return Err(Refusal(status(ErrorKind::Unavailable, "the scheduler is stopping")));
            }
        }
    }
}
