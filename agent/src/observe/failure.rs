//! The first failure among a rank's processes. Its `unix_ns` holds the time since boot until it is reported.

use super::text::{self, MAX_LINE_BYTES};
use super::traceback;
use super::trainers::Trainers;
use crate::files::{Status, Stop};
use crate::worker::Worker;
use crate::{spool, state_file, sys};
use firefly_proto::scheduler as wire;
use scheduler_job::Masker;
use std::path::Path;

/// A rank that lives this long after an exception has survived it, so a later one is no follow-up error.
const FOLLOW_UP_WINDOW_NS: u64 = 60_000_000_000;
const MAX_LOG_LINES: usize = 2_000;

/// The cause among failures that are close in time. Errors of communication follow from others.
fn first(failures: Vec<wire::Failure>) -> Option<wire::Failure> {
    let own = failures.iter().filter(|failure| !failure.is_communication);
    let since = own.map(|failure| failure.unix_ns).max().unwrap_or(0).saturating_sub(FOLLOW_UP_WINDOW_NS);
    let recent = failures.into_iter().filter(|failure| failure.unix_ns >= since);
    recent.min_by_key(|failure| (failure.is_communication, failure.unix_ns))
}

/// The first exception that the probe has recorded. `known` is the previous result, whose file may no longer be read.
pub(super) fn of_probe(
    trainers: &Trainers,
    masker: &Masker,
    known: Option<wire::Failure>,
) -> Option<wire::Failure> {
    let recorded = trainers.iter().filter_map(|probed| {
        let exception = probed.exception()?;
        Some(wire::Failure {
            pid: probed.pid,
            process_rank: probed.state.rank(),
            unix_ns: exception.at_ns,
            clock_error_ns: 0,
            exception: text::line(masker, &exception.exception, MAX_LINE_BYTES),
            location: text::line(masker, &exception.location, MAX_LINE_BYTES),
            traceback: text::traceback(masker, &exception.traceback),
            step: exception.step,
            is_communication: exception.is_communication,
        })
    });
    // A script or torchrun has started another trainer since, so the rank has survived the earlier exceptions.
    let restarted =
        trainers.iter().filter(|probed| probed.state.steps > 0).map(|probed| probed.created_ns()).max();
    first(recorded.chain(known).filter(|failure| Some(failure.unix_ns) > restarted).collect())
}

/// The failure of an ended rank. The log and the status are masked already.
pub(super) fn at_exit(
    _: &Worker,
    rank_dir: &Path,
    status: &Status,
    of_probe: Option<wire::Failure>,
) -> Option<wire::Failure> {
    if status.exit_code == Some(0) {
        return of_probe;
    }
    let now_ns = u64::try_from(sys::boottime().as_nanos()).unwrap_or(0);
    let boot_unix_ns = firefly_types::clock::unix_ns().saturating_sub(now_ns);
    let exit_ns = if status.exit_boot_ns > 0 { status.exit_boot_ns } else { now_ns };
    let no_secrets = Masker::for_text(&[].into());
    let lines = spool::tail(rank_dir, MAX_LOG_LINES).unwrap_or_default();
    let printed = traceback::find(&lines).into_iter().map(|failure| wire::Failure {
        unix_ns: failure.unix_ns.saturating_sub(boot_unix_ns),
        exception: text::line(&no_secrets, &failure.exception, MAX_LINE_BYTES),
        location: text::line(&no_secrets, &failure.location, MAX_LINE_BYTES),
        traceback: text::traceback(&no_secrets, &failure.traceback),
        ..failure
    });
    let printed = printed.filter(|failure| exit_ns.saturating_sub(failure.unix_ns) < FOLLOW_UP_WINDOW_NS);
    let was_stopped =
        status.interrupted || matches!(state_file::read::<Stop>(&rank_dir.join("stop.json")), Ok(Some(_)));
    let of_status = describe(status).filter(|_| !was_stopped).map(|exception| wire::Failure {
        pid: status.process.map_or(0, |process| process.pid.cast_unsigned()),
        unix_ns: exit_ns,
        exception: text::line(&no_secrets, &exception, MAX_LINE_BYTES),
        ..wire::Failure::default()
    });
    choose(status, of_probe, first(printed.collect()), of_status)
}

fn choose(
    status: &Status,
    of_probe: Option<wire::Failure>,
    printed: Option<wire::Failure>,
    of_status: Option<wire::Failure>,
) -> Option<wire::Failure> {
    // Python exits with a code after an uncaught exception, unless a library aborts during the exit.
    if of_status.is_some()
        && (status.out_of_memory || status.signal.is_some_and(|signal| signal != libc::SIGABRT))
    {
        return of_probe.filter(|failure| !failure.is_communication && !status.out_of_memory).or(of_status);
    }
    match (of_probe, printed) {
        // A worker that a signal has killed leaves only the communication errors of its peers to the probe.
        (Some(recorded), Some(printed)) if recorded.is_communication && printed.traceback.is_empty() => {
            Some(printed)
        }
        (recorded, printed) => recorded.or(printed).or(of_status),
    }
}

/// The fatal signal, or else the shim's explanation, such as the message of the error file.
fn describe(status: &Status) -> Option<String> {
    match status.signal {
        Some(signal) if !status.out_of_memory => {
            let name = crate::signals::name(signal).map(|name| format!(" ({name})"));
            Some(format!("killed by signal {signal}{}", name.unwrap_or_default()))
        }
        _ => Some(status.detail.clone()).filter(|detail| !detail.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fuzzing::FileBuilder;
    use super::super::probe_file::DETAILS;
    use super::*;
    use crate::spool::{Line, Writer};
    use scheduler_job::variables::JOB_SECRET;

    #[test]
    fn the_probes_first_own_exception_is_masked_and_a_restart_supersedes_it() {
        let (dir, mut trainers) = (tempfile::tempdir().unwrap(), Trainers::default());
        let masker = Masker::for_text(&[(JOB_SECRET.into(), "0123456789".into())].into());
        let mut known = None;
        let mut add = |pid: u32, created_ns, details: &str| {
            let file = FileBuilder::new(pid, created_ns).steps(1..=1).slot(&DETAILS, 1, details.as_bytes());
            std::fs::write(dir.path().join(format!("{pid}.probe")), file.0).unwrap();
            trainers.update(&Worker::for_test(), dir.path(), &[]);
            known = of_probe(&trainers, &masker, known.take());
            known.clone().map(|failure| failure.exception)
        };
        let closed = r#"{"failure": {"at_ns": 10, "exception": "closed", "is_communication": true}}"#;
        assert_eq!(add(11, 1, closed).unwrap(), "closed");
        assert_eq!(
            add(12, 1, r#"{"failure": {"at_ns": 20, "exception": "key 0123456789"}}"#).unwrap(),
            "key ***"
        );
        assert_eq!(add(13, 1, r#"{"failure": {"at_ns": 30, "exception": "later"}}"#).unwrap(), "key ***");
        assert_eq!(add(14, 40, "{}"), None);
    }

    #[test]
    fn without_the_probe_the_log_or_the_status_explains_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let failure = |exit_code, signal| {
            let status =
                Status { exit_code, signal, detail: "from the error file".into(), ..Status::default() };
            at_exit(&Worker::for_test(), dir.path(), &status, None).map(|failure| failure.exception)
        };
        assert_eq!(failure(Some(1), None).unwrap(), "from the error file");
        let line =
            |text: &str| Line { stderr: true, raw: false, unix_ms: sys::unix_ms(), bytes: text.into() };
        let lines = ["Traceback (most recent call last):", "  File \"a.py\", line 1, in f", "ValueError: x"];
        Writer::new(dir.path()).append(&lines.map(line));
        assert_eq!(failure(Some(1), None).unwrap(), "ValueError: x");
        assert_eq!(failure(None, Some(libc::SIGABRT)).unwrap(), "ValueError: x");
        assert_eq!(failure(None, Some(libc::SIGSEGV)).unwrap(), "killed by signal 11 (SIGSEGV)");
        assert_eq!(failure(Some(0), None), None);
        state_file::write(&dir.path().join("stop.json"), &Stop::default(), 0o600).unwrap();
        assert_eq!(
            failure(None, Some(libc::SIGTERM)).unwrap(),
            "ValueError: x",
            "it was stopped while it exited"
        );
    }
}
