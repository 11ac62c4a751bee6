//! Reporting of health check results to the scheduler.

use super::{CheckResult, TimedResult, kernel, readings};
use crate::config::CheckSettings;
use crate::status::AgentStatus;
use crate::sys;
use crate::trace::Clock;
use firefly_proto::scheduler as wire;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Unchanged results are sent again after this time, because the scheduler may have been unable to
/// act on them.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks which results the scheduler has received.
pub(crate) struct HealthReporter {
    settings: CheckSettings,
    sent: Option<(Instant, u64, BTreeMap<String, TimedResult>)>,
}

impl HealthReporter {
    pub(crate) fn new(settings: CheckSettings) -> Self {
        Self { settings, sent: None }
    }

    /// Makes the next report complete, for a new connection.
    pub(crate) fn reset(&mut self) {
        self.sent = None;
    }

    /// The report to send, if one is due. There is none until the scheduler's clock is known.
    pub(crate) fn next_report(&mut self, agent: &AgentStatus, clock: &Clock) -> Option<wire::Checks> {
        let (behind, error) = clock.behind()?;
        let difference = Duration::from_nanos(u64::try_from(behind.abs()).unwrap_or(u64::MAX));
        agent.checks.set("clock", readings::clock(difference, error, &self.settings), sys::unix_ms());
        // Before the results, which must not be older.
        let request = agent.answered_check_request.load(std::sync::atomic::Ordering::Acquire);
        let mut all = agent.checks.all();
        // A disabled check is reported as healthy, so that an earlier failure no longer cordons the
        // node.
        let healthy = || TimedResult { result: CheckResult::ok(), since_unix_ms: 0 };
        all.extend(self.settings.disabled.iter().map(|check| (check.clone(), healthy())));
        if self.sent.as_ref().is_some_and(|(at, answered, sent)| {
            at.elapsed() < RESEND_INTERVAL && (*answered, sent) == (request, &all)
        }) {
            return None;
        }
        let behind_ms = i64::try_from(behind / 1_000_000).unwrap_or(0);
        let messages = kernel::names();
        let check = |(name, known): (&String, &TimedResult)| wire::Check {
            name: name.clone(),
            state: known.result.state.word().into(),
            evidence: known.result.evidence.clone(),
            since_unix_ms: known.since_unix_ms.saturating_add_signed(behind_ms),
            is_past: messages.contains(name.as_str()),
        };
        let checks = all.iter().map(check).collect();
        self.sent = Some((Instant::now(), request, all));
        Some(wire::Checks { checks, request })
    }
}
