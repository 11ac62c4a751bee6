//! The search for uncaught Python exceptions at the end of a rank's output. This module does no I/O.

use super::text::is_library;
use crate::spool::Line;
use firefly_proto::scheduler as wire;
use std::collections::BTreeMap;

const HEADING: &str = "Traceback (most recent call last):";
/// A process that has written more after an exception has survived it.
const MAX_FOLLOWING_LINES: usize = 100;
/// Launchers raise these after a worker has failed, and every process may raise the last two when it is stopped.
const FOLLOW_UP_TYPES: [&str; 4] =
    ["ChildFailedError", "CalledProcessError", "SignalException", "KeyboardInterrupt"];
const COMMUNICATION_WORDS: [&str; 7] = [
    "DistBackendError",
    "DistNetworkError",
    "DistStoreError",
    "gloo/transport",
    "NCCL error",
    "NCCL communicator",
    "ffreduce",
];

/// The last exception of each process, with the local time of its output in `unix_ns`.
pub(super) fn find(lines: &[Line]) -> Vec<wire::Failure> {
    let mut streams: BTreeMap<_, Vec<(u64, &str)>> = BTreeMap::new();
    for line in lines.iter().filter(|line| !line.raw) {
        let (rank, text) = split_rank(std::str::from_utf8(&line.bytes).unwrap_or_default());
        streams.entry((rank, line.stderr)).or_default().push((line.unix_ms, text));
    }
    // A job with one output file has only standard output.
    let has_stderr = lines.iter().any(|line| line.stderr && line.bytes.ends_with(HEADING.as_bytes()));
    let mut found = Vec::new();
    for ((process_rank, _), lines) in streams.into_iter().filter(|((_, stderr), _)| *stderr == has_stderr) {
        let starts = (0..lines.len()).rev().filter(|start| lines[*start].1.ends_with(HEADING));
        let mut end = lines.len();
        for start in starts {
            let block = &lines[start..std::mem::replace(&mut end, start)];
            let Some((failure, length)) = parse(block) else { continue };
            let kind = failure.exception.split(':').next().unwrap_or_default();
            if block.len() - length > MAX_FOLLOWING_LINES {
                break;
            } else if !FOLLOW_UP_TYPES.iter().any(|name| kind.ends_with(name)) {
                found.push(wire::Failure { process_rank, ..failure });
                break;
            }
            found.extend(killed_worker(block));
        }
    }
    found
}

/// Removes the prefix `[rank3]: `, which torch gives to each line of a traceback.
fn split_rank(line: &str) -> (Option<u32>, &str) {
    let split = || {
        let (rank, text) = line.split_once("[rank")?.1.split_once("]:")?;
        Some((Some(rank.parse().ok()?), text.strip_prefix(' ').unwrap_or(text)))
    };
    split().unwrap_or((None, line))
}

/// The exception at the start of `block`, and the number of its lines.
fn parse(block: &[(u64, &str)]) -> Option<(wire::Failure, usize)> {
    let last = (1..block.len()).find(|index| is_exception(block[*index].1))?;
    let lines = || block[..=last].iter().map(|(_, text)| *text);
    let frames: Vec<_> = lines().filter_map(frame).collect();
    let (file, line, function) = frames.iter().rfind(|(file, ..)| !is_library(file)).or(frames.last())?;
    let (unix_ms, exception) = (block[0].0, block[last].1);
    let failure = wire::Failure {
        unix_ns: unix_ms.saturating_mul(1_000_000),
        exception: exception.into(),
        location: format!("{}:{line} in {function}", file.rsplit('/').next().unwrap_or(file)),
        traceback: lines().collect::<Vec<_>>().join("\n"),
        is_communication: COMMUNICATION_WORDS.iter().any(|word| exception.contains(word)),
        ..wire::Failure::default()
    };
    Some((failure, last + 1))
}

/// Whether a line is `Type` or `Type: message`. The output of other threads can interrupt a traceback.
fn is_exception(line: &str) -> bool {
    let kind = line.split(':').next().unwrap_or_default();
    kind.starts_with(|c: char| c.is_alphabetic() || c == '_')
        && kind.chars().all(|c| c.is_alphanumeric() || "_.<>".contains(c))
}

/// The file, line and function of `  File "train.py", line 4, in main`.
fn frame(line: &str) -> Option<(&str, &str, &str)> {
    let (file, rest) = line.strip_prefix("  File \"")?.split_once("\", line ")?;
    let (line, function) = rest.split_once(", in ").unwrap_or((rest, "<module>"));
    Some((file, line, function))
}

/// The first failed worker in torchrun's summary, if a signal has killed it. Such a worker prints nothing itself.
fn killed_worker(block: &[(u64, &str)]) -> Option<wire::Failure> {
    let summary = &block[block.iter().position(|(_, text)| text.starts_with("Root Cause"))?..];
    let value = |name| {
        summary
            .iter()
            .find_map(|(_, text)| text.split_once(':').filter(|(key, _)| key.trim() == name))
            .map(|(_, v)| v.trim())
    };
    let (signal, pid) = value("traceback")?.strip_prefix("Signal ")?.split_once(" received by PID ")?;
    Some(wire::Failure {
        pid: pid.parse().ok()?,
        process_rank: value("rank")?.split(' ').next()?.parse().ok(),
        unix_ns: block[0].0.saturating_mul(1_000_000),
        exception: format!("killed by signal {signal}"),
        ..wire::Failure::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<String> {
        let line = |text: &str| Line { stderr: true, raw: false, unix_ms: 1, bytes: text.into() };
        let describe = |f: wire::Failure| {
            format!("{:?} {} at {} {}", f.process_rank, f.exception, f.location, f.is_communication)
        };
        find(&text.lines().map(line).collect::<Vec<_>>()).into_iter().map(describe).collect()
    }

    fn traceback(prefix: &str, exception: &str) -> String {
        let frames = [
            "  File \"/w/train.py\", line 4, in main",
            "    f()",
            "  File \"/v/site-packages/a.py\", line 9, in f",
        ];
        [HEADING].iter().chain(&frames).chain(&[exception]).map(|line| format!("{prefix}{line}\n")).collect()
    }

    #[test]
    fn the_last_exception_of_a_chain_is_located_in_the_users_code() {
        let text = traceback("", "KeyError: 1") + "\nDuring handling:\n\n" + &traceback("", "ValueError: x");
        assert_eq!(found(&text), ["None ValueError: x at train.py:4 in main false"]);
        assert!(found(&(text + &"step\n".repeat(101))).is_empty(), "the program has continued");
    }

    #[test]
    fn interleaved_workers_are_separated_and_their_launcher_is_ignored() {
        let first = traceback("[rank1]: ", "ValueError: x");
        let second = traceback("[rank0]: ", "RuntimeError: [gloo/transport/tcp/pair.cc] closed");
        let mixed: String = first.lines().zip(second.lines()).map(|(a, b)| format!("{a}\n{b}\n")).collect();
        let all = found(&(mixed + &traceback("", "torch.errors.ChildFailedError: ")));
        assert!(all.len() == 2 && all[0].starts_with("Some(0) RuntimeError") && all[0].ends_with("true"));
        assert_eq!(all[1], "Some(1) ValueError: x at train.py:4 in main false");
    }

    #[test]
    fn an_exception_that_hydra_has_caught_is_found() {
        let advice = "\nSet the environment variable HYDRA_FULL_ERROR=1 for a complete stack trace.\n";
        let text =
            format!("Error executing job with overrides: []\n{}{advice}", traceback("", "ValueError: x"));
        assert_eq!(found(&text), ["None ValueError: x at train.py:4 in main false"]);
    }

    #[test]
    fn torchrun_names_a_killed_worker() {
        let summary = "Failures:\n  rank      : 0 (local_rank: 0)\n  traceback : Signal 15 (SIGTERM) received by PID 7\n\
                       Root Cause (first observed failure):\n[0]:\n  rank      : 3 (local_rank: 1)\n  \
                       traceback : Signal 11 (SIGSEGV) received by PID 8\n";
        let text = traceback("", "torch.errors.ChildFailedError: ") + summary;
        assert_eq!(found(&text), ["Some(3) killed by signal 11 (SIGSEGV) at  false"]);
    }
}
