//! Recently affected processes. Their ancestors are recorded at once, because a process often exits after an error.

use super::signals::lineage;
use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// An older event does not explain a program's failure.
const MAX_AGE: Duration = Duration::from_secs(60);
/// Bounds the reads of /proc for a thread that gets many errors.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Three lists must fit in an extended attribute.
const MAX_PROCESSES: usize = 2048;

#[derive(Debug, Default)]
pub(crate) struct ProcessLog(Mutex<HashMap<u32, Instant>>);

impl ProcessLog {
    pub(crate) fn record(&self, thread: u32) {
        if lock(&self.0).get(&thread).is_some_and(|at| at.elapsed() < MIN_INTERVAL) {
            return;
        }
        let lineage = lineage(thread);
        let mut all = lock(&self.0);
        all.extend(lineage.into_iter().map(|pid| (pid, Instant::now())));
        while all.len() > MAX_PROCESSES {
            let oldest = all.values().min().copied();
            all.retain(|_, at| Some(*at) != oldest);
        }
    }

    pub(crate) fn recent(&self) -> Vec<u32> {
        lock(&self.0).iter().filter(|(_, at)| at.elapsed() < MAX_AGE).map(|(pid, _)| *pid).collect()
    }
}
