//! Per-second I/O rates of a rank's processes, for the job's timeline.

use crate::observe::{IoCounters, io_counters};
use crate::sys::{self, Credentials};
use crate::trace;
use firefly_types::trace::{RATES, Recorder};
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Smaller amounts are not recorded.
const MIN_BYTES: u64 = 64 << 10;

/// Samples the shim's descendants.
pub(crate) struct IoMeter {
    recorder: Recorder,
    before: HashMap<u32, IoCounters>,
    at: Instant,
}

impl IoMeter {
    /// Creates the rank's trace directory with the meter's track. The track comes first, because
    /// the shim must not create files in a directory that the user owns.
    pub(crate) fn open(
        state_dir: &Path,
        key: &str,
        user: Option<&Credentials>,
    ) -> io::Result<(PathBuf, Self)> {
        let dir = trace::make(state_dir, key)?;
        let recorder = Recorder::create(&dir, RATES)?;
        trace::hand_over(&dir, user)?;
        Ok((dir, Self { recorder, before: HashMap::new(), at: Instant::now() }))
    }

    /// Takes a sample if one is due.
    pub(crate) fn sample(&mut self) {
        let took = self.at.elapsed();
        if took < SAMPLE_INTERVAL {
            return;
        }
        self.at = Instant::now();
        let processes = sys::descendants(std::process::id()).into_iter();
        let now: HashMap<u32, IoCounters> =
            processes.filter_map(|pid| Some((pid, io_counters(pid)?))).collect();
        for (i, name) in ["read", "written"].into_iter().enumerate() {
            let bytes = now.iter().map(|(pid, counters)| {
                counters[i].saturating_sub(self.before.get(pid).map_or(0, |before| before[i]))
            });
            let bytes: u64 = bytes.sum();
            if bytes >= MIN_BYTES {
                self.recorder.ended(name, took, bytes);
            }
        }
        self.recorder.flush();
        self.before = now;
    }
}
