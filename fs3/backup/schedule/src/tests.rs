use super::*;

const HOUR: u64 = 3600;
const START: u64 = 1_000_000;

fn hourly() -> State {
    let timetable = Timetable { interval_s: HOUR, check_interval_s: 24 * HOUR, ..Timetable::default() };
    State { timetable, ..State::default() }
}

/// Runs the tasks that are due, as the runner does. Those in `failing` fail.
fn run(state: &mut State, now: u64, failing: &[Task]) -> Vec<Task> {
    let mut ran = Vec::new();
    for task in Task::ALL {
        if state.is_due(task, now) {
            let attempts = state.history.of_mut(task);
            attempts.begin(now);
            attempts.end(if failing.contains(&task) { Err("no space") } else { Ok(()) }, now);
            ran.push(task);
        }
    }
    ran
}

#[test]
fn each_task_runs_once_in_its_interval() {
    let mut state = hourly();
    assert_eq!(state.health(START).problems, ["no file backup is complete yet"]);
    let mut ran = Vec::new();
    for now in (START..START + 48 * HOUR).step_by(60) {
        ran.extend(run(&mut state, now, &[]));
        assert!(state.health(now).healthy);
    }
    assert_eq!(Task::ALL.map(|task| ran.iter().filter(|it| **it == task).count()), [48, 2, 48]);
}

#[test]
fn a_dead_runner_becomes_unhealthy() {
    let mut state = hourly();
    run(&mut state, START, &[]);
    assert!(state.health(START + 2 * HOUR).healthy);
    assert_eq!(state.health(START + 3 * HOUR).problems, ["the file backup is overdue"]);
    assert_eq!(state.health(START + 49 * HOUR).problems.len(), 2);
}

#[test]
fn a_failure_is_retried_with_growing_delays_and_keeps_the_last_success() {
    let mut state = hourly();
    run(&mut state, START, &[]);
    let times =
        (START + HOUR..START + 5 * HOUR).filter(|now| !run(&mut state, *now, &[Task::Backup]).is_empty());
    let delays: Vec<u64> = times.collect::<Vec<_>>().windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(delays, [10, 20, 40, 80, 160, 320, 640, 1280, 2560, 3600, 3600]);
    let health = state.health(START + 5 * HOUR);
    assert_eq!(health.age_s, Some(5 * HOUR));
    assert_eq!(health.problems, ["the last file backup failed: no space"]);
    run(&mut state, START + 6 * HOUR, &[]);
    assert!(state.health(START + 6 * HOUR).healthy);
}

#[test]
fn a_frequent_task_resumes_within_its_interval_after_a_long_outage() {
    for task in Task::ALL {
        let (mut state, failing) = (hourly(), [task]);
        (state.timetable.interval_s, state.timetable.check_interval_s) = (180, 180);
        for now in START..=START + HOUR + 180 {
            run(&mut state, now, if now < START + HOUR { &failing } else { &[] });
        }
        assert!(state.health(START + HOUR + 180).healthy, "{task:?}");
        assert_eq!(state.history.of(task).unsuccessful, 0, "{task:?}");
    }
}

#[test]
fn interrupted_attempts_are_repeated_and_never_count() {
    let mut state = hourly();
    for now in [START, START + 10, START + 30] {
        assert!(state.is_due(Task::Backup, now));
        state.history.backup.begin(now);
        assert!(!state.is_due(Task::Backup, now + 9));
    }
    let health = state.health(START + 30);
    assert!(health.age_s.is_none() && health.problems[0].contains("interrupted"));
}

#[test]
fn nothing_is_deleted_while_the_check_fails() {
    let mut state = hourly();
    run(&mut state, START, &[]);
    assert_eq!(run(&mut state, START + 24 * HOUR, &[Task::Check]), [Task::Backup, Task::Check]);
    assert!(!state.health(START + 24 * HOUR).healthy);
    assert_eq!(run(&mut state, START + 24 * HOUR + 10, &[]), [Task::Check, Task::Retention]);
}

#[test]
fn a_failure_of_retention_is_reported_only_if_it_lasts() {
    let mut state = hourly();
    let first_report = (START..START + 3 * HOUR).find(|now| {
        run(&mut state, *now, &[Task::Retention]);
        !state.health(*now).healthy
    });
    assert_eq!(first_report, Some(START + 5110));
}

#[test]
fn a_clock_that_was_ahead_does_not_stop_backups() {
    let mut state = hourly();
    run(&mut state, 10 * START, &[]);
    assert!(!state.health(START).healthy);
    assert_eq!(run(&mut state, START, &[]), Task::ALL);
}

#[test]
fn nothing_runs_during_a_recovery() {
    let mut state = hourly();
    state.timetable.is_recovering = true;
    assert_eq!(run(&mut state, START, &[]), []);
    assert!(state.health(START).problems[0].contains("ff backup recover"));
}

#[test]
fn stored_values_decode_and_other_generations_do_not_count() {
    let timetable = br#"{"generation":7,"location":"/b","interval_s":60,"check_interval_s":60,"is_recovering":false,"sealed":"00"}"#;
    let history = r#"{"generation":7,"backup":{"succeeded_s":5,"unsuccessful":0,"latest_s":5,"error":""}}"#;
    let age =
        |timetable, history: &str| State::decode(timetable, history.as_bytes()).unwrap().health(9).age_s;
    assert_eq!(age(timetable, history), Some(4));
    assert_eq!(age(timetable, &history.replace('7', "6")), None);
    assert_eq!(age(timetable, "damaged"), None);
    assert_eq!(age(b"damaged", history), None);
    assert_eq!(State::decode(b"", history.as_bytes()), None);
}

#[test]
fn retention_follows_a_failed_backup_too() {
    let mut state = hourly();
    run(&mut state, START, &[]);
    assert_eq!(run(&mut state, START + HOUR, &[Task::Backup]), [Task::Backup, Task::Retention]);
    assert_eq!(run(&mut state, START + HOUR + 1, &[]), []);
}

#[test]
fn a_backup_that_the_repository_has_lost_is_reported_and_replaced() {
    let mut state = hourly();
    assert!(!state.is_verification_due(START));
    run(&mut state, START, &[]);
    state.note_verification(Ok("fingerprint".into()), START);
    assert_eq!([59, 60].map(|later| state.is_verification_due(START + later)), [false, true]);
    state.note_verification(Err("it is gone".into()), START + 60);
    assert!(state.health(START + 60).problems[0].ends_with("a recovery cannot use it: it is gone"));
    assert_eq!(run(&mut state, START + 70, &[])[0], Task::Backup);
    assert!(state.health(START + 70).healthy);
}
