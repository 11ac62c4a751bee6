//! A problem that a check has found, with its fix.

use firefly_types::text::visible;
use serde::{Deserialize, Serialize};
use std::fmt;

pub(crate) const MOUNT_FIX: &str =
    "if its process has exited, run `ff fs mount DIR` on that machine; see docs/mounting.md";

/// The impact of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Worth knowing, and harmless in many clusters.
    Note,
    /// Some jobs or features fail, or will fail later.
    Warning,
    /// Servers, mounts or jobs fail.
    Error,
}

/// One problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub severity: Severity,
    /// The name of the check, such as `mtu`.
    pub check: String,
    /// The machines at fault. Empty for the whole cluster, and in the result of [`crate::check_machine`].
    pub machine: String,
    pub problem: String,
    /// The command or step that fixes it. A command is meant for that machine, as root.
    pub fix: String,
}

impl Finding {
    pub fn error(check: &str, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        let (check, machine) = (check.to_owned(), String::new());
        Self { severity: Severity::Error, check, machine, problem: problem.into(), fix: fix.into() }
    }

    pub fn warning(check: &str, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(check, problem, fix) }
    }

    pub fn note(check: &str, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: Severity::Note, ..Self::error(check, problem, fix) }
    }

    /// The same finding, attributed to `machine`.
    pub fn on(self, machine: impl Into<String>) -> Self {
        Self { machine: machine.into(), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = ["note", "warning", "error"][self.severity as usize];
        let separator = if self.machine.is_empty() { "" } else { ": " };
        // Other machines supply these texts.
        let [machine, problem, fix] = [&self.machine, &self.problem, &self.fix].map(|text| visible(text));
        write!(f, "{severity}: {machine}{separator}{problem}\n  fix: {fix}")
    }
}
