//! The results of the node's health checks.

use firefly_metrics::{Sample, names};
use firefly_types::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Maximum length of a problem description, in characters.
const MAX_EVIDENCE_CHARS: usize = 200;

/// The severity of a check result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// Healthy.
    #[default]
    Ok,
    /// The check itself failed.
    Unknown,
    /// An operator should investigate.
    Warning,
    /// Jobs fail on this node.
    Critical,
}

impl State {
    /// The name sent to the scheduler.
    pub(crate) fn word(self) -> &'static str {
        ["ok", "unknown", "warning", "critical"][self as usize]
    }
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckResult {
    pub(crate) state: State,
    pub(crate) evidence: String,
}

impl CheckResult {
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

/// A check result, and the time at which its state began.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TimedResult {
    pub(crate) result: CheckResult,
    pub(crate) since_unix_ms: u64,
}

/// The latest result of each check.
#[derive(Debug, Default)]
pub(crate) struct CheckResults(Mutex<BTreeMap<String, TimedResult>>);

impl CheckResults {
    /// Records a result. `unix_ms` is its start time, used only if the state has changed.
    pub(crate) fn set(&self, check: &str, result: CheckResult, unix_ms: u64) {
        let mut all = lock(&self.0);
        match all.get_mut(check) {
            Some(known) if known.result.state == result.state => known.result = result,
            _ => _ = all.insert(check.to_owned(), TimedResult { result, since_unix_ms: unix_ms }),
        }
    }

    /// Removes a check that no longer runs.
    pub(crate) fn remove(&self, check: &str) {
        lock(&self.0).remove(check);
    }

    pub(crate) fn all(&self) -> BTreeMap<String, TimedResult> {
        lock(&self.0).clone()
    }

    pub(crate) fn samples(&self) -> Vec<Sample> {
        let sample = |(check, known): (String, TimedResult)| {
            names::CHECK.is(&[&check], f64::from(known.result.state as u8))
        };
        self.all().into_iter().map(sample).collect()
    }
}

/// Reduces text from the kernel or a plugin to one printable line.
pub(crate) fn clean(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_EVIDENCE_CHARS).collect::<String>().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_keeps_its_start_time() {
        let results = CheckResults::default();
        for (result, at) in
            [(CheckResult::ok(), 1), (CheckResult::critical("a"), 2), (CheckResult::critical("b"), 3)]
        {
            results.set("disk", result, at);
        }
        let known = results.all().remove("disk").unwrap();
        assert_eq!((known.result.evidence.as_str(), known.since_unix_ms), ("b", 2));
        assert!(results.samples().contains(&names::CHECK.is(&["disk"], 3.0)));
        assert_eq!(clean("a\u{1b}[31m\tb\n"), "a[31mb");
        assert_eq!(State::Critical.word(), "critical");
    }
}
