//! Tests of logs at their limits.

use super::*;

const JOB: JobId = JobId(1);

/// The line with this number, in a log of lines of 100 bytes.
fn line(number: u64) -> wire::AgentLog {
    let chunks = vec![wire::LogChunk { line: format!("{number:100}").into_bytes(), ..Default::default() }];
    wire::AgentLog { job_id: JOB.0, chunks, start: number * 100, offset: (number + 1) * 100 }
}

fn text(logs: &JobLogs) -> Vec<String> {
    let (log, mut cursor, mut lines) = (logs.job(JOB).unwrap(), Cursor::default(), Vec::new());
    loop {
        let (chunks, next) = log.read(cursor, 100).unwrap();
        if chunks.is_empty() {
            return lines;
        }
        cursor = next;
        lines.extend(chunks.iter().map(|chunk| String::from_utf8_lossy(&chunk.line).trim().to_owned()));
    }
}

#[test]
fn output_that_cannot_be_written_is_acknowledged_and_reported_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (path, aside) = (dir.path().join("logs"), dir.path().join("aside"));
    let logs = JobLogs::open(path.clone(), 1 << 20).unwrap();
    assert_eq!(logs.append_or_drop(1, 0, line(0)), 100);
    fs::rename(&path, &aside).unwrap();
    assert_eq!([1, 2].map(|number| logs.append_or_drop(1, 0, line(number))), [200, 300]);
    fs::rename(&aside, &path).unwrap();
    assert_eq!(logs.append_or_drop(1, 0, line(3)), 400);
    assert_eq!(text(&logs), ["0", "[200 bytes of output were lost here]", "3"]);
}

#[test]
fn the_log_of_a_running_job_loses_its_start_and_continues() {
    let dir = tempfile::tempdir().unwrap();
    let logs = JobLogs::open(dir.path().into(), 40_000).unwrap();
    (0..300).for_each(|number| _ = logs.append_or_drop(1, 0, line(number)));
    logs.sweep(vec![LogOwner { job: JOB, user: "bob".into(), ended: None }], 20_000);
    assert!((10_000..=20_000).contains(&logs.sizes()[&JOB]));
    logs.append_or_drop(1, 0, line(300));
    let text = text(&logs);
    assert!(text[0].contains("was truncated") && text.ends_with(&["299".into(), "300".into()]), "{text:?}");
}

#[test]
fn a_job_that_requeues_itself_forever_keeps_a_bounded_log() {
    let dir = tempfile::tempdir().unwrap();
    let open = || JobLogs::open(dir.path().into(), 40_000).unwrap();
    let logs = open();
    for epoch in 1..=2_000 {
        logs.append_or_drop(epoch, 0, line(0));
        logs.job(JOB).unwrap().set_end(epoch, 0, 100);
    }
    for logs in [logs, open()] {
        let log = logs.job(JOB).unwrap();
        let state = lock(&log.state);
        assert!(state.bytes() < 41_000 && state.offsets.len() < 200 && state.ends.len() < 200);
        assert_eq!(state.offsets.values().sum::<u64>(), 200_000, "the total output is still known");
    }
}
