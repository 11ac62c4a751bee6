//! Yesterday again: a log of the daemon, replayed under the same policy or another.
//!
//! A log is JSON lines: the first is a [`Start`], every further one an [`Entry`].

use scheduler_core::{Decision, Difference, Entry, LOG_VERSION, Order, Outcome, Policy, Replay, Start};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::BufRead;

/// The first line holds the whole state of a scheduler.
const MAX_LINE_BYTES: u64 = 1 << 30;

/// Why a log cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// It cannot be read.
    #[error("{file}, line {line}: {source}")]
    Read {
        /// Name of the file.
        file: String,
        /// From 1.
        line: u64,
        /// Why.
        source: std::io::Error,
    },
    /// A line is not what it should be.
    #[error("{file}, line {line}, column {column}: {what}")]
    Line {
        /// Name of the file.
        file: String,
        /// From 1.
        line: u64,
        /// From 1.
        column: usize,
        /// What is wrong.
        what: String,
    },
    /// Another release wrote it.
    #[error("{file} has format {found}, this program reads {LOG_VERSION}: use the release that wrote it")]
    Version {
        /// Name of the file.
        file: String,
        /// Its format.
        found: u32,
    },
}

/// What a replay came to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Replayed {
    /// Steps of the log.
    pub entries: u64,
    /// Steps at which something else was decided.
    pub different: u64,
    /// Whether the last line was cut off: the daemon was writing it when it died.
    pub torn: bool,
    /// How the day went, by the log.
    pub then: Outcome,
    /// How it goes now.
    pub now: Outcome,
    /// Submission of the jobs that the log saw, milliseconds since 1970.
    pub submitted: BTreeMap<firefly_types::JobId, u64>,
}

impl Replayed {
    /// Mean milliseconds from submission to the first start of jobs that started in both, then and
    /// now; nothing if there are none.
    pub fn mean_first_start_ms(&self) -> Option<(f64, f64)> {
        let both = self.submitted.iter().filter_map(|(job, at)| {
            let (then, now) = (self.then.first_start.get(job)?, self.now.first_start.get(job)?);
            Some((then.saturating_sub(*at) as f64, now.saturating_sub(*at) as f64))
        });
        let (n, then, now) =
            both.fold((0.0, 0.0, 0.0), |(n, a, b), (then, now)| (n + 1.0, a + then, b + now));
        (n > 0.0).then(|| (then / n, now / n))
    }
}

/// Replays a log, under another policy if one is given. `see` gets each difference.
pub fn replay_log(
    mut input: impl BufRead,
    file: &str,
    policy: Option<Policy>,
    see: &mut dyn FnMut(&Difference),
) -> Result<Replayed, LogError> {
    let mut replay: Option<Replay> = None;
    let mut result = Replayed::default();
    let mut lines = std::iter::from_fn(|| read_line(&mut input).transpose()).zip(1..).peekable();
    while let Some((text, line)) = lines.next() {
        let text = text.map_err(|source| LogError::Read { file: file.into(), line, source })?;
        let Some(replay) = &mut replay else {
            let version: Versioned = parse(&text, file, line)?;
            if version.version != LOG_VERSION {
                return Err(LogError::Version { file: file.into(), found: version.version });
            }
            replay = Some(Replay::new(parse::<Start>(&text, file, line)?, policy.clone()));
            continue;
        };
        let entry: Entry = match parse(&text, file, line) {
            Ok(entry) => entry,
            Err(_) if lines.peek().is_none() => {
                result.torn = true;
                break;
            }
            Err(error) => return Err(error),
        };
        for decision in &entry.decisions {
            if let Decision::Persist(scheduler_core::Record::Job(job)) = decision {
                result.submitted.entry(job.id).or_insert(job.submitted_unix_ms);
            }
        }
        result.entries += 1;
        if let Some(difference) = replay.step(&entry) {
            result.different += 1;
            see(&difference);
        }
    }
    let Some(replay) = replay else {
        return Err(LogError::Line {
            file: file.into(),
            line: 1,
            column: 1,
            what: "the log is empty".into(),
        });
    };
    (result.then, result.now) = (replay.then, replay.now);
    Ok(result)
}

#[derive(serde::Deserialize)]
struct Versioned {
    version: u32,
}

fn read_line(input: &mut impl BufRead) -> std::io::Result<Option<String>> {
    let mut text = String::new();
    if std::io::Read::take(input, MAX_LINE_BYTES).read_line(&mut text)? as u64 == MAX_LINE_BYTES {
        let cause =
            format!("the line exceeds the size limit of {} MiB; check the path", MAX_LINE_BYTES >> 20);
        return Err(std::io::Error::other(cause));
    }
    let is_end = text.is_empty();
    text.truncate(text.trim_end().len());
    Ok((!is_end).then_some(text))
}

fn parse<T: DeserializeOwned>(text: &str, file: &str, line: u64) -> Result<T, LogError> {
    serde_json::from_str(text).map_err(|e| LogError::Line {
        file: file.into(),
        line,
        column: e.column(),
        what: e.to_string(),
    })
}

/// An event in one line: its JSON, shortened.
pub fn describe_event(event: &scheduler_core::Event) -> String {
    let text = serde_json::to_string(event).unwrap_or_default();
    if text.chars().count() <= 160 { text } else { text.chars().take(159).chain(['…']).collect() }
}

/// What people look for in decisions: who starts where, who is asked to give way, who ends. Records
/// and notes follow from these.
pub fn describe(decisions: &[Decision]) -> Vec<String> {
    let mut lines: BTreeMap<(firefly_types::JobId, &'static str), u32> = BTreeMap::new();
    let mut answers = Vec::new();
    for decision in decisions {
        match decision {
            Decision::Order { order, .. } => {
                let verb = match order {
                    Order::Prepare { .. } => "starts",
                    Order::Start { .. } => "passes its barrier",
                    Order::Suspend { .. } => "is preempted",
                    Order::Stop { .. } => "is stopped",
                    Order::Forget { .. } => "is forgotten",
                };
                *lines.entry((order.key().job, verb)).or_default() += 1;
            }
            Decision::Answer(answer) => answers.push(format!("{answer:?}")),
            Decision::Persist(_) | Decision::Note { .. } => {}
        }
    }
    let mut all: Vec<String> =
        lines.into_iter().map(|((job, verb), ranks)| format!("{job} {verb} ({ranks} ranks)")).collect();
    all.extend(answers);
    if all.is_empty() && !decisions.is_empty() {
        all.push(format!("{} records or notes", decisions.len()));
    }
    all
}
