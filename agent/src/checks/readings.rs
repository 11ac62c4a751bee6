//! What figures of the machine mean.

use super::{State, Verdict};
use crate::config::CheckSettings;
use firefly_types::ByteSize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// Errors that memory controllers have counted since the machine was started.
pub(crate) fn memory(corrected: u64, uncorrected: u64, settings: &CheckSettings) -> Verdict {
    match (corrected, uncorrected) {
        (_, 1..) => Verdict::critical(format!("uncorrectable memory errors: {uncorrected}")),
        _ if corrected >= settings.corrected_errors => {
            Verdict::warning(format!("corrected memory errors: {corrected}; a memory module is failing"))
        }
        _ => Verdict::ok(),
    }
}

/// Room on the disk where jobs leave their output. `None`: it is read-only.
pub(crate) fn disk(free: Option<u64>, settings: &CheckSettings) -> Verdict {
    let least = settings.least_room.0;
    match free {
        None => Verdict::critical("the disk of the agent's state directory is read-only"),
        Some(free) if free < least => Verdict::critical(format!(
            "out of disk space: {} free in the agent's state directory",
            ByteSize(free)
        )),
        Some(free) if free < least.saturating_mul(16) => Verdict::warning(format!(
            "low disk space: {} free in the agent's state directory",
            ByteSize(free)
        )),
        Some(_) => Verdict::ok(),
    }
}

/// How the node's clock stands to the scheduler's, as far as that is known.
pub(crate) fn clock(difference: Duration, error: Duration, settings: &CheckSettings) -> Verdict {
    let surely = difference.saturating_sub(error);
    if surely < Duration::from_millis(settings.clock_off_ms) {
        return Verdict::ok();
    }
    Verdict::warning(format!("the clock differs from the scheduler's by {:.1} s", difference.as_secs_f64()))
}

/// A network adapter: its speed in Mbit/s, 0 if that is unknown. `None`: it has no link.
pub(crate) type Link = Option<u64>;

/// Adapters compared with the best that was seen of each since the agent was started.
pub(crate) fn network(best: &mut BTreeMap<String, u64>, now: &BTreeMap<String, Link>) -> Verdict {
    for (name, speed) in now.iter().filter_map(|(name, link)| Some((name, (*link)?))) {
        let known = best.entry(name.clone()).or_default();
        *known = speed.max(*known);
    }
    let mut complaints = Vec::new();
    for (name, best) in best {
        match now.get(name).copied().flatten() {
            None => complaints.push(format!("{name} has lost its link")),
            Some(speed) if speed > 0 && speed < *best => {
                complaints.push(format!("{name} runs at {speed} Mbit/s, down from {best}"));
            }
            Some(_) => {}
        }
    }
    if complaints.is_empty() { Verdict::ok() } else { Verdict::warning(complaints.join("; ")) }
}

/// A process that was killed and waits in the kernel, by the text of its `/proc/PID/status`: its name.
pub(crate) fn unkillable(status: &str) -> Option<&str> {
    /// Signal 9 in a set of them.
    const KILL: u64 = 1 << 8;
    let field = |name: &str| status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
    let is_pending =
        |name| field(name).and_then(|set| u64::from_str_radix(set, 16).ok()).unwrap_or(0) & KILL > 0;
    let waits = field("State:")?.starts_with('D') && (is_pending("SigPnd:") || is_pending("ShdPnd:"));
    field("Name:").filter(|_| waits)
}

/// Processes that cannot end, and whether they are of jobs: those keep what the next job needs.
pub(crate) fn processes(stuck: &BTreeMap<(u32, String), bool>) -> Verdict {
    let names = stuck.keys().map(|(pid, name)| format!("{pid} ({name})")).collect::<Vec<_>>().join(", ");
    let evidence = format!("killed processes are stuck in uninterruptible sleep: {names}");
    match stuck.values().any(|of_job| *of_job) {
        true => Verdict::critical(evidence),
        false if stuck.is_empty() => Verdict::ok(),
        false => Verdict::warning(evidence),
    }
}

/// Folders on which a file system with this source is mounted, by the text of /proc/self/mounts.
pub(crate) fn mounts(table: &str, source: &str) -> BTreeSet<PathBuf> {
    let of_source = table.lines().filter_map(|line| line.split_once(' ').filter(|(of, _)| *of == source));
    // Spaces in names are written as numbers there.
    of_source
        .map(|(_, rest)| rest.split(' ').next().unwrap_or_default().replace("\\040", " ").into())
        .collect()
}

/// What the mounts do: each that fails, with the reason. Only those that jobs `need` keep a node from work.
pub(crate) fn mounted(failed: &BTreeMap<PathBuf, String>, need: &[PathBuf]) -> Verdict {
    let told = failed.iter().map(|(place, reason)| format!("the mount {} {reason}", place.display()));
    let evidence = told.collect::<Vec<_>>().join("; ");
    match failed.keys().any(|place| need.contains(place)) {
        true => Verdict::critical(evidence),
        false if failed.is_empty() => Verdict::ok(),
        false => Verdict::warning(evidence),
    }
}

/// What a plug-in says: its exit code (`None`: it did not end by itself) and the first line of its output.
pub(crate) fn plugin(code: Option<i32>, output: &str) -> Verdict {
    let state = match code {
        Some(0) => State::Ok,
        Some(1) => State::Warning,
        Some(2) => State::Critical,
        _ => State::Unknown,
    };
    // Figures for graphs follow a bar.
    let line = output.lines().next().unwrap_or_default();
    let text = super::clean(line.split('|').next().unwrap_or_default());
    let said = if text.is_empty() { "the plugin printed no output".to_owned() } else { text };
    Verdict { state, evidence: if state == State::Ok { String::new() } else { said } }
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
        let least = settings().least_room.0;
        let states =
            [Some(least * 16), Some(least), Some(least - 1), None].map(|free| disk(free, &settings()).state);
        assert_eq!(states, [State::Ok, State::Warning, State::Critical, State::Critical]);
    }

    #[test]
    fn a_clock_is_off_only_if_that_is_sure() {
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
        assert_eq!(slow, Verdict::warning("a runs at 100 Mbit/s, down from 1000"));
        assert_eq!(network(&mut best, &now(None, Some(0))), Verdict::warning("a has lost its link"));
        assert_eq!(network(&mut best, &now(Some(1000), Some(0))).state, State::Ok);
    }

    #[test]
    fn a_mount_that_no_job_needs_is_no_reason_to_stop_work() {
        let table =
            "fs3:a1 /data fuse rw 0 0\nfs3:b2 /other fuse rw 0 0\nfs3:a1 /my\\040files fuse rw 0 0\nodd\n";
        let ours = mounts(table, "fs3:a1");
        assert_eq!(ours, BTreeSet::from(["/data".into(), "/my files".into()]));
        let failed = BTreeMap::from([("/my files".into(), "is gone".to_owned())]);
        let need: [PathBuf; 1] = ["/data".into()];
        assert_eq!(mounted(&failed, &need), Verdict::warning("the mount /my files is gone"));
        assert_eq!(mounted(&failed, &["/my files".into()]).state, State::Critical);
        assert_eq!(mounted(&BTreeMap::new(), &need), Verdict::ok());
    }

    #[test]
    fn only_what_was_killed_and_stays_is_stuck() {
        let status =
            |state: &str, pending: &str| format!("Name:\tpython\nState:\t{state}\nSigPnd:\t{pending}\n");
        assert_eq!(unkillable(&status("D (disk sleep)", "0000000000000100")), Some("python"));
        assert_eq!(unkillable(&status("D (disk sleep)", "0000000000000000")), None, "no SIGKILL is pending");
        assert_eq!(unkillable(&status("S (sleeping)", "0000000000000100")), None);
        assert_eq!(unkillable("State:\nSigPnd:\tx"), None);
        let stuck =
            |all: &[(u32, bool)]| all.iter().map(|(pid, of_job)| ((*pid, "a".to_owned()), *of_job)).collect();
        assert_eq!(processes(&stuck(&[])), Verdict::ok());
        assert_eq!(processes(&stuck(&[(1, false)])).state, State::Warning);
        let both = processes(&stuck(&[(1, false), (2, true)]));
        assert!(both.state == State::Critical && both.evidence.ends_with("1 (a), 2 (a)"), "{both:?}");
    }

    #[test]
    fn plug_ins_speak_as_nagios_wants_it() {
        let critical = plugin(Some(2), "FAN \u{7}3 stands|rpm=0\nmore");
        assert_eq!(critical, Verdict::critical("FAN 3 stands"));
        assert_eq!(plugin(Some(0), "fine"), Verdict::ok());
        assert_eq!(plugin(Some(1), "").evidence, "the plugin printed no output");
        assert_eq!([plugin(Some(3), "").state, plugin(None, "").state], [State::Unknown; 2]);
    }

    proptest! {
        #[test]
        fn any_text_does_no_harm(text in "(State:|SigPnd:|Name:|D|[0-9a-f]{0,20}|\t|\n|fs3:a| |[|]|\\PC){0,30}") {
            let _ = (unkillable(&text), mounts(&text, "fs3:a"), plugin(Some(2), &text));
        }
    }
}
