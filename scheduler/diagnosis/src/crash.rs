//! The first exception among all ranks. The others usually fail because a peer has gone.

use crate::bugs::{Bug, has_bug};
use crate::ranks::{Rank, millis};
use crate::text::{after_step, optional, quote, rank_at};
use crate::time::Now;
use firefly_proto::scheduler::{Failure, Incident, IncidentKind};

/// A rank that progresses this long after a failure has survived it, as when only a helper process crashed.
const MAX_PROGRESS_AFTER_FAILURE_MS: i64 = 10_000;
/// The uncertainty of a failure's time, when it is compared with the arrival of an exit status.
const MAX_CLOCK_ERROR_MS: i64 = 1_000;
/// A program that has not begun to train exits within this time of its fatal exception.
const MAX_EXIT_DELAY_MS: i64 = 5_000;
/// Texts of errors with which a launcher reports the failure of a worker.
const LAUNCHER_ERRORS: [&str; 3] = ["ChildFailedError", "ProcessRaisedException", "ProcessExitedException"];
/// Texts of errors that the end of a peer or of the attempt causes.
const FOLLOW_UP_ERRORS: [&str; 4] =
    ["SignalException", "SIGTERM", "Connection closed by peer", "DistNetworkError"];

#[derive(Clone, Debug)]
struct Candidate {
    rank: u32,
    at: i64,
    is_follow_up: bool,
    failure: Failure,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Crashes {
    first: Option<Candidate>,
    /// The time at which the attempt began to end. Later exceptions are reactions to that.
    ending_at: Option<i64>,
    /// The ranks that have reported a failure.
    failed: std::collections::BTreeSet<u32>,
    /// The first rank that failed without an exception, and how.
    silent_exit: Option<(u32, String)>,
}

fn was_survived(candidate: &Candidate, ranks: &[Rank]) -> bool {
    let progress_at = ranks.get(candidate.rank as usize).and_then(Rank::progress_at);
    progress_at > Some(candidate.at + MAX_PROGRESS_AFTER_FAILURE_MS)
}

impl Crashes {
    pub(crate) fn failure(&mut self, rank: u32, failure: &Failure, ranks: &[Rank], now: Now) {
        let at = now.mono_ms - millis(now.unix_ms.saturating_sub(failure.unix_ns / 1_000_000));
        let is_follow_up = failure.is_communication
            || FOLLOW_UP_ERRORS.iter().chain(&LAUNCHER_ERRORS).any(|text| failure.exception.contains(text))
            || self.ending_at.is_some_and(|ending_at| at > ending_at + MAX_CLOCK_ERROR_MS);
        let is_follow_up = is_follow_up && !has_bug(Bug::FollowUpErrorsCount);
        let failure = Failure { traceback: String::new(), ..failure.clone() };
        let candidate = Candidate { rank, at, is_follow_up, failure };
        if was_survived(&candidate, ranks) {
            return;
        }
        self.failed.insert(rank);
        let order = |candidate: &Candidate| (candidate.is_follow_up, candidate.failure.unix_ns);
        if self.first(ranks).is_none_or(|first| order(&candidate) < order(first)) {
            self.first = Some(candidate);
        }
    }

    /// A rank has failed by itself. `how` completes a sentence about it.
    pub(crate) fn exited(&mut self, rank: u32, how: String) {
        if !self.failed.contains(&rank) {
            self.silent_exit.get_or_insert((rank, how));
        }
    }

    pub(crate) fn ending(&mut self, now: Now) {
        self.ending_at.get_or_insert(now.mono_ms);
    }

    fn first(&self, ranks: &[Rank]) -> Option<&Candidate> {
        self.first.as_ref().filter(|first| !was_survived(first, ranks))
    }

    /// The rank and the failure that no peer has caused.
    pub(crate) fn original(&self, ranks: &[Rank]) -> Option<(u32, &Failure)> {
        self.first(ranks).filter(|first| !first.is_follow_up).map(|first| (first.rank, &first.failure))
    }

    /// The exception of a trainer in an attempt that still runs. Another thread may keep its process alive.
    pub(crate) fn pending(&self, ranks: &[Rank]) -> Option<String> {
        let (number, failure) = self.original(ranks)?;
        let who =
            rank_at(failure.process_rank.unwrap_or(number), failure.pid, ranks.get(number as usize)?.node);
        let place = optional(" at ", &quote(&failure.location));
        Some(format!("{who} had an uncaught exception{place}: {}", quote(&failure.exception)))
    }

    /// The report on a failed attempt, unless the exit status already says everything.
    pub(crate) fn incident(&self, ranks: &[Rank], now: Now) -> Option<Incident> {
        let Candidate { rank, at, is_follow_up, failure } = self.first(ranks)?;
        if failure.location.is_empty() && ranks.iter().all(|rank| rank.trainers.is_empty()) {
            return None;
        }
        // An earlier command of a script has failed, and the script has continued.
        let has_trainers = ranks.iter().any(|rank| !rank.trainers.is_empty());
        if !has_trainers && self.ending_at.unwrap_or(now.mono_ms) - at > MAX_EXIT_DELAY_MS {
            return None;
        }
        let incident = Incident {
            kind: IncidentKind::Crash.into(),
            began_unix_ms: now.unix_time(*at),
            ended_unix_ms: now.unix_ms,
            ..Incident::default()
        };
        if let Some((rank, how)) = self.silent_exit.as_ref().filter(|_| *is_follow_up) {
            let Rank { node, pid, .. } = *ranks.get(*rank as usize)?;
            let line = format!(
                "crash: {} {}; the errors of the other ranks followed",
                rank_at(*rank, pid, node),
                quote(how)
            );
            let (process_rank, node_id) = (Some(*rank), Some(node));
            return Some(Incident {
                process_rank,
                node_id,
                pid,
                cause: "exit".into(),
                lines: vec![line],
                ..incident
            });
        }
        // The worker has caught its exception, so the rank and the line are unknown.
        if LAUNCHER_ERRORS.iter().any(|text| failure.exception.contains(text)) {
            return None;
        }
        let (process_rank, node) = (failure.process_rank.unwrap_or(*rank), ranks.get(*rank as usize)?.node);
        let location = quote(&failure.location);
        let mut lines = vec![format!(
            "crash{}: {} failed first{}: {}",
            after_step(failure.step),
            rank_at(process_rank, failure.pid, node),
            optional(", at ", &location),
            quote(&failure.exception)
        )];
        if *is_follow_up {
            lines.push(
                "this error usually follows a fault of a peer or the network, but no rank reported one"
                    .into(),
            );
        }
        Some(Incident {
            process_rank: Some(process_rank),
            node_id: Some(node),
            pid: failure.pid,
            step: failure.step,
            cause: if *is_follow_up { "communication" } else { "exception" }.into(),
            location,
            lines,
            ..incident
        })
    }
}
