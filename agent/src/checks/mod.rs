//! The agent looks after its node: what the kernel says, memory, disk, clock, network, mounts, processes that cannot be
//! ended, and programs of the site's own.
//!
//! What figures and messages mean is decided in [`kernel`] and [`readings`], without looking at anything. Only what
//! surely makes jobs fail is critical: the scheduler gives such a node no work until the same check has passed.

mod kernel;
mod plugins;
mod readings;
mod rounds;
mod teller;

use firefly_metrics::{Sample, names};
use firefly_types::lock;
pub(crate) use rounds::{Rounds, mounted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;
pub(crate) use teller::Teller;

/// Most characters of a text that tells what is wrong.
const EVIDENCE: usize = 200;

/// What a check comes to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// Nothing is wrong.
    #[default]
    Ok,
    /// The check itself does not work.
    Unknown,
    /// Somebody should look.
    Warning,
    /// Jobs fail here.
    Critical,
}

impl State {
    /// As it is told to the scheduler.
    pub(crate) fn word(self) -> &'static str {
        ["ok", "unknown", "warning", "critical"][self as usize]
    }
}

/// What a check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) state: State,
    pub(crate) evidence: String,
}

impl Verdict {
    pub(crate) fn ok() -> Self {
        Self::default()
    }

    pub(crate) fn warning(evidence: impl Into<String>) -> Self {
        Self { state: State::Warning, evidence: evidence.into() }
    }

    pub(crate) fn critical(evidence: impl Into<String>) -> Self {
        Self { state: State::Critical, evidence: evidence.into() }
    }

    pub(crate) fn unknown(evidence: impl Into<String>) -> Self {
        Self { state: State::Unknown, evidence: evidence.into() }
    }
}

/// A verdict, and since when a check has come to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) verdict: Verdict,
    pub(crate) since_unix_ms: u64,
}

/// What each check has found last.
#[derive(Debug, Default)]
pub(crate) struct Board(Mutex<BTreeMap<String, Known>>);

impl Board {
    /// `unix_ms`: when what it tells of began, if that is news.
    pub(crate) fn set(&self, check: &str, verdict: Verdict, unix_ms: u64) {
        let mut all = lock(&self.0);
        match all.get_mut(check) {
            Some(known) if known.verdict.state == verdict.state => known.verdict = verdict,
            _ => _ = all.insert(check.to_owned(), Known { verdict, since_unix_ms: unix_ms }),
        }
    }

    /// A check is not made any more.
    pub(crate) fn remove(&self, check: &str) {
        lock(&self.0).remove(check);
    }

    pub(crate) fn all(&self) -> BTreeMap<String, Known> {
        lock(&self.0).clone()
    }

    pub(crate) fn samples(&self) -> Vec<Sample> {
        let sample = |(check, known): (String, Known)| {
            names::CHECK.is(&[&check], f64::from(known.verdict.state as u8))
        };
        self.all().into_iter().map(sample).collect()
    }
}

/// A text of the kernel's or a program's as one line for people.
pub(crate) fn clean(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(EVIDENCE).collect::<String>().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_as_old_as_its_first_sight() {
        let board = Board::default();
        for (verdict, at) in [(Verdict::ok(), 1), (Verdict::critical("a"), 2), (Verdict::critical("b"), 3)] {
            board.set("disk", verdict, at);
        }
        let known = board.all().remove("disk").unwrap();
        assert_eq!((known.verdict.evidence.as_str(), known.since_unix_ms), ("b", 2));
        assert!(board.samples().contains(&names::CHECK.is(&["disk"], 3.0)));
        assert_eq!(clean("a\u{1b}[31m\tb\n"), "a[31mb");
        assert_eq!(State::Critical.word(), "critical");
    }
}
