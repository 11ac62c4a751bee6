//! The signal that warns a rank of its job's time limit.
//!
//! It follows the node's own clock, so that an outage of the scheduler or the agent does not make it late.

use crate::files::Warning;
use crate::{signals, state_file};
use firefly_proto::scheduler::Receivers;
use std::path::Path;
use std::time::{Duration, Instant};

pub(super) struct TimeWarning {
    warning: Warning,
    started: Instant,
    /// From the start. `None` without a time limit.
    delay_ms: Option<u64>,
    is_sent: bool,
}

impl TimeWarning {
    /// To be called when the rank's command starts.
    pub(super) fn start(warning: Warning) -> Self {
        Self { warning, started: Instant::now(), delay_ms: Some(warning.after_ms), is_sent: false }
    }

    /// The signal and its receivers, if it is due now. Only a changed time limit repeats it.
    pub(super) fn take_due(&mut self, rank_dir: &Path) -> Option<(u32, Receivers)> {
        if let Ok(Some(left_ms)) = state_file::read(&rank_dir.join("time_left.json")) {
            let delay_ms = signals::warning_delay_ms(self.warning.before_ms, left_ms);
            self.is_sent &= std::mem::replace(&mut self.delay_ms, delay_ms) == delay_ms;
        }
        let is_due = !self.is_sent && self.started.elapsed() >= Duration::from_millis(self.delay_ms?);
        self.is_sent |= is_due;
        let receivers = if self.warning.script { Receivers::Script } else { Receivers::Commands };
        is_due.then_some((self.warning.signal, receivers))
    }
}
