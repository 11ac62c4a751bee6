//! A rank's training progress, as `ff job top` shows it.

use super::show::duration;
use firefly_proto::scheduler::{Attempt, Phase, ProcessState, RankProgress};
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const HEADINGS: [&str; 4] = ["STEP", "STEP TIME", "DATA WAIT", "STATE"];
/// A shorter pause between steps is not worth showing.
const MIN_SHOWN_PAUSE: Duration = Duration::from_secs(10);

pub(super) fn state_name(state: ProcessState) -> &'static str {
    match state {
        ProcessState::Unspecified => "",
        ProcessState::Running => "running",
        ProcessState::Sleeping => "sleeping",
        ProcessState::Stopped => "stopped",
        ProcessState::InKernel => "uninterruptible",
    }
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Unspecified => "",
        Phase::Data => "data loading",
        Phase::Checkpoint => "checkpoint",
        Phase::Compilation => "compilation",
        Phase::Collective => "collective",
        Phase::Evaluation => "evaluation",
        Phase::Restore => "restore",
    }
}

/// The step that the program has reported, or else the highest that the probe has counted.
pub(super) fn step(attempt: &Attempt) -> u64 {
    let counted = attempt.ranks.iter().filter_map(|rank| rank.progress.as_ref()?.step).max();
    if attempt.step > 0 { attempt.step } else { counted.unwrap_or(0) }
}

/// The probe's measurement of steps per second, which is that of the slowest rank.
pub(super) fn speed(attempt: &Attempt) -> Option<f64> {
    let ranks =
        attempt.ranks.iter().filter_map(|rank| rank.progress.as_ref()).filter(|rank| rank.step_us > 0);
    // The current step may have taken longer already. An attempt that has ended has no current step.
    let current_us =
        |rank: &RankProgress| if attempt.ended_unix_ms == 0 { rank.idle_ms.saturating_mul(1_000) } else { 0 };
    ranks.map(|rank| rank.step_us.max(current_us(rank))).max().map(|us| 1e6 / us as f64)
}

/// The cells below [`HEADINGS`].
pub(super) fn cells(progress: &RankProgress) -> [String; 4] {
    let step_time = Duration::from_micros(progress.step_us);
    let pause = Duration::from_millis(progress.idle_ms);
    let mut state = state_name(progress.state()).to_owned();
    if !state.is_empty() && pause >= MIN_SHOWN_PAUSE.max(2 * step_time) {
        state += &format!(", no step for {}", duration(pause));
        if progress.phase() != Phase::Unspecified {
            state += &format!(" ({})", phase_name(progress.phase()));
        }
    }
    let data_us = progress.data_us.filter(|_| progress.step_us > 0);
    [
        progress.step.map(|step| step.to_string()).unwrap_or_default(),
        if step_time.is_zero() { String::new() } else { format!("{step_time:.1?}") },
        data_us.map(|us| format!("{:.0}%", 100.0 * us as f64 / progress.step_us as f64)).unwrap_or_default(),
        state,
    ]
}

/// The fields of a rank in `--json`. Unknown values are null.
pub(super) fn fields(progress: &RankProgress) -> [(&'static str, Value); 7] {
    let text = |text: &str| json!((!text.is_empty()).then_some(text));
    [
        ("step", json!(progress.step)),
        ("step_us", json!((progress.step_us > 0).then_some(progress.step_us))),
        ("data_wait_us", json!(progress.data_us)),
        ("since_step_ms", json!(progress.step.map(|_| progress.idle_ms))),
        ("process_state", text(state_name(progress.state()))),
        ("phase", text(phase_name(progress.phase()))),
        ("probe_error", text(&progress.probe_error)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_pause_is_shown_with_its_phase() {
        let mut progress = RankProgress {
            state: ProcessState::Sleeping.into(),
            step: Some(12),
            step_us: 250_000,
            data_us: Some(50_000),
            phase: Phase::Data.into(),
            ..RankProgress::default()
        };
        assert_eq!(cells(&progress), ["12", "250.0ms", "20%", "sleeping"]);
        progress.idle_ms = 40_000;
        assert!(
            cells(&progress)[3].starts_with("sleeping, no step for 40")
                && cells(&progress)[3].ends_with("(data loading)")
        );
        assert_eq!(cells(&RankProgress::default()), ["", "", "", ""]);
    }

    #[test]
    fn the_time_after_the_last_step_does_not_slow_an_attempt_that_has_ended() {
        let progress = Some(RankProgress { step_us: 250_000, idle_ms: 2_000, ..RankProgress::default() });
        let ranks = vec![firefly_proto::scheduler::RankStatus { progress, ..Default::default() }];
        let speeds = [0, 1].map(|ended_unix_ms| {
            speed(&Attempt { ended_unix_ms, ranks: ranks.clone(), ..Attempt::default() })
        });
        assert_eq!(speeds, [Some(0.5), Some(4.0)]);
    }
}
