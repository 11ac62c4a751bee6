//! Classification of node measurements.

use super::{CheckResult, State};
use crate::config::CheckSettings;
use firefly_mountinfo::MountEntry;
use firefly_types::ByteSize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// Checks the memory controllers' error counts since boot.
pub(crate) fn memory(corrected: u64, uncorrected: u64, settings: &CheckSettings) -> CheckResult {
    match (corrected, uncorrected) {
        (_, 1..) => CheckResult::critical(format!("uncorrectable memory errors: {uncorrected}")),
        _ if corrected >= settings.corrected_errors => {
            CheckResult::warning(format!("corrected memory errors: {corrected}; a memory module is failing"))
        }
        _ => CheckResult::ok(),
    }
}

/// Checks the free space on the disk that holds job output. `None` means that it is read-only.
/// Only the agent can use `root_reserve`, so a job that fills a shared disk does not cordon the node.
pub(crate) fn disk(free: Option<u64>, root_reserve: u64, settings: &CheckSettings) -> CheckResult {
    let min = settings.min_free_space.0;
    match free {
        None => CheckResult::critical("the disk of the agent's state directory is read-only"),
        Some(free) if free.saturating_add(root_reserve) < min => CheckResult::critical(format!(
            "out of disk space: {} free in the agent's state directory",
            ByteSize(free)
        )),
        Some(free) if free < min.saturating_mul(16) => CheckResult::warning(format!(
            "low disk space: {} free in the agent's state directory",
            ByteSize(free)
        )),
        Some(_) => CheckResult::ok(),
    }
}

/// Checks the clock offset from the scheduler, allowing for the measurement error.
pub(crate) fn clock(difference: Duration, error: Duration, settings: &CheckSettings) -> CheckResult {
    let min_offset = difference.saturating_sub(error);
    if min_offset < Duration::from_millis(settings.max_clock_skew_ms) {
        return CheckResult::ok();
    }
    CheckResult::warning(format!(
        "the clock differs from the scheduler's by {:.1} s",
        difference.as_secs_f64()
    ))
}

/// A network adapter's speed in Mbit/s, or 0 if unknown. `None` means that the link is down.
pub(crate) type Link = Option<u64>;

/// Compares each adapter with its highest speed since the agent started.
pub(crate) fn network(best: &mut BTreeMap<String, u64>, now: &BTreeMap<String, Link>) -> CheckResult {
    for (name, speed) in now.iter().filter_map(|(name, link)| Some((name, (*link)?))) {
        let known = best.entry(name.clone()).or_default();
        *known = speed.max(*known);
    }
    let mut problems = Vec::new();
    for (name, best) in best {
        match now.get(name).copied().flatten() {
            None => problems.push(format!("{name} has lost its link")),
            Some(speed) if speed > 0 && speed < *best => {
                problems.push(format!("{name} runs at {speed} Mbit/s, down from {best}"));
            }
            Some(_) => {}
        }
    }
    if problems.is_empty() { CheckResult::ok() } else { CheckResult::warning(problems.join("; ")) }
}

/// The process name, if `/proc/PID/status` shows uninterruptible sleep with SIGKILL pending.
pub(crate) fn unkillable(status: &str) -> Option<&str> {
    /// The bit of SIGKILL in a signal mask.
    const KILL: u64 = 1 << 8;
    let field = |name: &str| status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
    let is_pending =
        |name| field(name).and_then(|set| u64::from_str_radix(set, 16).ok()).unwrap_or(0) & KILL > 0;
    let waits = field("State:")?.starts_with('D') && (is_pending("SigPnd:") || is_pending("ShdPnd:"));
    field("Name:").filter(|_| waits)
}

/// Checks unkillable processes. Those of jobs are critical, because they hold resources that the
/// next job needs.
pub(crate) fn processes(stuck: &BTreeMap<(u32, String), bool>) -> CheckResult {
    let names = stuck.keys().map(|(pid, name)| format!("{pid} ({name})")).collect::<Vec<_>>().join(", ");
    let evidence = format!("killed processes are stuck in uninterruptible sleep: {names}");
    match stuck.values().any(|of_job| *of_job) {
        true => CheckResult::critical(evidence),
        false if stuck.is_empty() => CheckResult::ok(),
        false => CheckResult::warning(evidence),
    }
}

/// The mount points of `source`.
pub(crate) fn mounts(table: Vec<MountEntry>, source: &str) -> BTreeSet<PathBuf> {
    // Other mounts can have an empty source too.
    let of_source = table.into_iter().filter(|entry| !source.is_empty() && entry.source == source);
    of_source.map(|entry| entry.mountpoint).collect()
}

/// Checks the failed mounts, given with their reasons. Only those that jobs `need` are critical.
pub(crate) fn mounted(failed: &BTreeMap<PathBuf, String>, need: &[PathBuf]) -> CheckResult {
    let messages =
        failed.iter().map(|(mount_point, reason)| format!("the mount {} {reason}", mount_point.display()));
    let evidence = messages.collect::<Vec<_>>().join("; ");
    match failed.keys().any(|mount_point| need.contains(mount_point)) {
        true => CheckResult::critical(evidence),
        false if failed.is_empty() => CheckResult::ok(),
        false => CheckResult::warning(evidence),
    }
}

/// Interprets a plugin's exit code (`None` if it was killed) and its first line of output.
pub(crate) fn plugin(code: Option<i32>, output: &str) -> CheckResult {
    let state = match code {
        Some(0) => State::Ok,
        Some(1) => State::Warning,
        Some(2) => State::Critical,
        _ => State::Unknown,
    };
    // Performance data follows a `|`.
    let line = output.lines().next().unwrap_or_default();
    let text = super::clean(line.split('|').next().unwrap_or_default());
    let message = if text.is_empty() { "the plugin printed no output".to_owned() } else { text };
    CheckResult { state, evidence: if state == State::Ok { String::new() } else { message } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn settings() -> CheckSettings {
        CheckSettings::default()
    }

    #[test]
    fn memory_and_disks_have_limits() {
        assert_eq!(memory(10, 0, &settings()).state, State::Ok);
        assert_eq!(memory(1_000_000, 0, &settings()).state, State::Warning);
        assert_eq!(memory(0, 1, &settings()).state, State::Critical);
        let min = settings().min_free_space.0;
        let states =
            [Some(min * 16), Some(min), Some(min - 1), None].map(|free| disk(free, 0, &settings()).state);
        assert_eq!(disk(Some(0), min, &settings()).state, State::Warning);
        assert_eq!(states, [State::Ok, State::Warning, State::Critical, State::Critical]);
    }

    #[test]
    fn clock_check_allows_for_measurement_error() {
        let s = Duration::from_secs;
        assert_eq!(clock(s(5), s(0), &settings()).state, State::Warning);
        assert_eq!(
            clock(s(5), s(5), &settings()).state,
            State::Ok,
            "the offset is within the measurement error"
        );
    }

    #[test]
    fn a_link_is_compared_with_its_best() {
        let mut best = BTreeMap::new();
        let now = |a, b| BTreeMap::from([("a".to_owned(), a), ("b".to_owned(), b)]);
        // An adapter that has never had a link is not in use.
        assert_eq!(network(&mut best, &now(Some(1000), None)).state, State::Ok);
        let slow = network(&mut best, &now(Some(100), None));
        assert_eq!(slow, CheckResult::warning("a runs at 100 Mbit/s, down from 1000"));
        assert_eq!(network(&mut best, &now(None, Some(0))), CheckResult::warning("a has lost its link"));
        assert_eq!(network(&mut best, &now(Some(1000), Some(0))).state, State::Ok);
    }

    #[test]
    fn only_required_mounts_are_critical() {
        let table = b"2 1 0:1 / /data rw - fuse fs3:a1 rw\n3 1 0:2 / /caf\xe9 rw - fuse fs3:b2 rw\n\
                      4 1 0:1 / /my\\040files rw - fuse fs3:a1 rw\nodd\n";
        let ours = mounts(firefly_mountinfo::parse(table), "fs3:a1");
        assert_eq!(ours, BTreeSet::from(["/data".into(), "/my files".into()]));
        let failed = BTreeMap::from([("/my files".into(), "is gone".to_owned())]);
        let need: [PathBuf; 1] = ["/data".into()];
        assert_eq!(mounted(&failed, &need), CheckResult::warning("the mount /my files is gone"));
        assert_eq!(mounted(&failed, &["/my files".into()]).state, State::Critical);
        assert_eq!(mounted(&BTreeMap::new(), &need), CheckResult::ok());
    }

    #[test]
    fn only_killed_processes_in_d_state_are_stuck() {
        let status =
            |state: &str, pending: &str| format!("Name:\tpython\nState:\t{state}\nSigPnd:\t{pending}\n");
        assert_eq!(unkillable(&status("D (disk sleep)", "0000000000000100")), Some("python"));
        assert_eq!(unkillable(&status("D (disk sleep)", "0000000000000000")), None, "no SIGKILL is pending");
        assert_eq!(unkillable(&status("S (sleeping)", "0000000000000100")), None);
        assert_eq!(unkillable("State:\nSigPnd:\tx"), None);
        let stuck =
            |all: &[(u32, bool)]| all.iter().map(|(pid, of_job)| ((*pid, "a".to_owned()), *of_job)).collect();
        assert_eq!(processes(&stuck(&[])), CheckResult::ok());
        assert_eq!(processes(&stuck(&[(1, false)])).state, State::Warning);
        let both = processes(&stuck(&[(1, false), (2, true)]));
        assert!(both.state == State::Critical && both.evidence.ends_with("1 (a), 2 (a)"), "{both:?}");
    }

    #[test]
    fn plugin_output_follows_nagios_conventions() {
        let critical = plugin(Some(2), "FAN \u{7}3 stands|rpm=0\nmore");
        assert_eq!(critical, CheckResult::critical("FAN 3 stands"));
        assert_eq!(plugin(Some(0), "fine"), CheckResult::ok());
        assert_eq!(plugin(Some(1), "").evidence, "the plugin printed no output");
        assert_eq!([plugin(Some(3), "").state, plugin(None, "").state], [State::Unknown; 2]);
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "(State:|SigPnd:|Name:|D|[0-9a-f]{0,20}|\t|\n|fs3:a| |[|]|\\PC){0,30}") {
            let _ = (unkillable(&text), mounts(firefly_mountinfo::parse(text.as_bytes()), "fs3:a"), plugin(Some(2), &text));
        }
    }
}
