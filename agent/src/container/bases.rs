//! The base namespaces and volumes that a shim holds for its rank's lifetime.

use super::volume::Limiter;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A shim's loop also runs for each piece of output.
const MIN_ADJUST_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Base {
    pub(super) _namespace: File,
    pub(super) limiter: Limiter,
    /// Whether the job's log is still to learn of a full volume.
    pub(super) reports_full: bool,
}

#[derive(Default)]
pub(crate) struct Bases {
    pub(super) by_dir: BTreeMap<PathBuf, Base>,
    pub(super) warnings: Vec<String>,
    adjusted: Option<Instant>,
}

impl Bases {
    pub(crate) fn count(&self) -> usize {
        self.by_dir.len()
    }

    /// Renews the volumes' allowances, and returns new lines for the job's log. `is_last` is set when the rank ends.
    pub(crate) fn check(&mut self, is_last: bool) -> Vec<String> {
        if is_last || self.adjusted.is_none_or(|at| at.elapsed() >= MIN_ADJUST_INTERVAL) {
            self.adjusted = Some(Instant::now());
            let siblings = self.count() as u64;
            for Base { limiter, reports_full, .. } in self.by_dir.values_mut() {
                if *reports_full && let Some(notice) = limiter.full_notice() {
                    *reports_full = false;
                    self.warnings.push(notice);
                }
                // After a failure, the previous allowance applies.
                let _ = limiter.adjust(siblings);
            }
        }
        std::mem::take(&mut self.warnings)
    }
}
