//! The result of a command, for people and for programs.

use serde_json::{Map, Value};

/// What a command prints: the lines, or with `--json` the fields.
#[derive(Debug, Default)]
pub struct Report {
    pub lines: Vec<String>,
    pub fields: Map<String, Value>,
}

impl Report {
    pub(crate) fn line(&mut self, line: impl Into<String>) {
        self.lines.push(line.into());
    }

    pub(crate) fn field(&mut self, name: &str, value: impl Into<Value>) {
        self.fields.insert(name.to_owned(), value.into());
    }

    pub(crate) fn append(&mut self, other: Report) {
        self.lines.extend(other.lines);
        self.fields.extend(other.fields);
    }

    /// The report of a dry run that would take these steps.
    pub(crate) fn dry_run(steps: Vec<String>) -> Self {
        let mut report = Self::default();
        report.line("Dry run: nothing was changed. The command would:");
        steps.iter().for_each(|step| report.line(format!("  - {step}")));
        report.field("dry_run", true);
        report.field("steps", steps);
        report
    }
}

/// "1 disk" or "2 disks".
pub(crate) fn count(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
