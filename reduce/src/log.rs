//! The log of the C libraries: each distinct warning once on standard error, and details if `NCCL_DEBUG` asks for them.

use crate::nccl_settings::NcclSettings;
use std::collections::HashSet;
use std::fmt::{Debug, Write};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::sync::{Mutex, Once, PoisonError};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Maximum number of lines, so that a recurring warning with changing numbers cannot flood the log.
const MAX_LINES: usize = 50;

#[derive(Default)]
struct Lines {
    printed: Mutex<HashSet<String>>,
}

/// An event's message and its other fields.
#[derive(Default)]
struct Text {
    message: String,
    details: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.details, "; {name}: {value:?}"),
        };
    }
}

impl Lines {
    /// Records a line. Returns true if it is new and the limit has not been reached.
    fn should_print(&self, line: &str) -> bool {
        let mut printed = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        printed.len() < MAX_LINES && printed.insert(line.to_owned())
    }
}

impl Subscriber for Lines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text::default();
        event.record(&mut text);
        let line = format!("{}{}", text.message, text.details);
        if self.should_print(&line) {
            // One write keeps the lines of several ranks apart. A closed stream must not stop the trainer.
            let _ = std::io::stderr().write_all(format!("ffreduce: {line}\n").as_bytes());
        }
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Installs the subscriber, unless the program has its own.
pub fn install() {
    static BEGUN: Once = Once::new();
    BEGUN.call_once(|| {
        let _ = tracing::subscriber::set_global_default(Lines::default());
    });
}

/// Logs a line if `NCCL_DEBUG` is `INFO` or `TRACE`, to `NCCL_DEBUG_FILE` if that is set.
pub fn info(message: impl FnOnce() -> String) {
    let settings = NcclSettings::read();
    let level = settings.text("NCCL_DEBUG").unwrap_or_default();
    if !["INFO", "TRACE"].iter().any(|verbose| level.eq_ignore_ascii_case(verbose)) {
        return;
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let (host, process) = (host.trim().split('.').next().unwrap_or_default(), std::process::id().to_string());
    let line = format!("{host}:{process} ffreduce INFO {}\n", message());
    let file = settings.text("NCCL_DEBUG_FILE").map(|path| path.replace("%h", host).replace("%p", &process));
    // NCCL does not open its log for appending, so it would overwrite these lines.
    let file = file.filter(|path| !is_open(path));
    let written =
        file.map(|path| OpenOptions::new().create(true).append(true).open(path)?.write_all(line.as_bytes()));
    if !matches!(written, Some(Ok(()))) {
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
}

/// Whether this process has the file open.
fn is_open(path: &str) -> bool {
    let Ok(file) = std::fs::canonicalize(path) else { return false };
    let mut descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    descriptors.any(|descriptor| descriptor.path().read_link().is_ok_and(|target| target == file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_printed_once() {
        let lines = Lines::default();
        assert!(lines.should_print("a") && !lines.should_print("a") && lines.should_print("b"));
        assert_eq!((0..2 * MAX_LINES).filter(|n| lines.should_print(&n.to_string())).count(), MAX_LINES - 2);
    }
}
