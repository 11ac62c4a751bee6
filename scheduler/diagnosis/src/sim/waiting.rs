//! Jobs whose trainers wait for other processes, and hangs beside unrelated activity.

use super::cluster::{Action, Cluster, pid};
use super::training::Training;
use super::{Check, MAX_DETECTION_MS, MAX_WARNING_MS, NO_PHASE, ensure, on_rank_0, restarts, run};
use crate::Output;
use firefly_proto::scheduler::Failure;

fn restartable(seed: u64) -> Training {
    let mut job = Training::new(seed, false);
    job.cluster.settings.restarts = true;
    job.train(50);
    job
}

fn why(cluster: &Cluster) -> String {
    cluster.diagnosis.explain(cluster.now()).join("\n")
}

pub(super) fn computation(seed: u64) -> Check {
    let cluster = &mut restartable(seed).cluster;
    cluster.run(100_000, on_rank_0(Action::Compute));
    ensure!(cluster.incidents().is_empty() && why(cluster).contains("rank 0 computes"), cluster);
    Ok(())
}

/// Work that never ends gets a note, then a report, and a restart only once it has stopped.
pub(super) fn long_work(seed: u64) -> Check {
    let cluster = &mut restartable(seed).cluster;
    let action = [Action::Sleep, Action::WaitForQueue, Action::Log][seed as usize % 3];
    cluster.helper_period_ms = (action == Action::Sleep).then_some(1);
    cluster.run(200_000, on_rank_0(action));
    ensure!(cluster.incidents().is_empty() && why(cluster).starts_with("no step for 3 min"), cluster);
    cluster.run(1_000_000, on_rank_0(action));
    ensure!(cluster.incidents().len() == 1 && restarts(cluster).is_empty(), cluster);
    cluster.helper_period_ms = None;
    cluster.run(450_000, on_rank_0(Action::Sleep));
    ensure!(restarts(cluster).len() == 1, cluster);
    Ok(())
}

/// A hang beside a monitoring script, or in an event loop. The loop may be a server, so it is not restarted.
pub(super) fn hidden_hang(seed: u64) -> Check {
    let cluster = &mut restartable(seed).cluster;
    let action = if seed.is_multiple_of(2) { Action::Sleep } else { Action::Await };
    cluster.helper_period_ms = Some(20_000);
    cluster.run(MAX_DETECTION_MS, |_| (action, NO_PHASE));
    ensure!(cluster.incidents().len() == 1, cluster);
    cluster.run(320_000, |_| (action, NO_PHASE));
    ensure!(restarts(cluster).len() == usize::from(action == Action::Sleep), cluster);
    Ok(())
}

#[test]
fn activity_delays_a_report_only_for_some_time() {
    [computation, long_work, hidden_hang].into_iter().for_each(run);
}

#[test]
fn a_restart_follows_its_warning_after_the_stated_time() {
    let cluster = &mut restartable(1).cluster;
    cluster.run(MAX_DETECTION_MS, on_rank_0(Action::Sleep));
    assert!(why(cluster).contains("will be restarted in"), "{}", why(cluster));
    cluster.run(MAX_WARNING_MS, on_rank_0(Action::Sleep));
    let is_warning =
        |output: &Output| matches!(output, Output::Log(line) if line.contains("restarted in 90 s"));
    let (warned_ms, _) = cluster.outputs.iter().find(|(_, output)| is_warning(output)).unwrap();
    assert!(restarts(cluster)[0].0 >= warned_ms + 90_000);
}

#[test]
fn an_exception_is_named_before_its_process_exits() {
    let cluster = &mut restartable(1).cluster;
    let (unix_ns, exception) = (cluster.now().unix_ms * 1_000_000, "ValueError: bad label".into());
    cluster.processes[0].failure = Some(Failure { pid: pid(0), unix_ns, exception, ..Failure::default() });
    for ms in [6_000, MAX_DETECTION_MS] {
        cluster.run(ms, on_rank_0(Action::Sleep));
        assert_eq!(why(cluster).matches("bad label").count(), 1, "{}", why(cluster));
    }
}

#[test]
fn a_spinning_job_that_turns_idle_gets_the_delay_of_an_idle_one() {
    let cluster = &mut restartable(1).cluster;
    while !why(cluster).contains("will be restarted in") {
        assert!(cluster.ms < 1_000_000);
        cluster.run(1_000, on_rank_0(Action::Spin));
    }
    cluster.run(80_000, on_rank_0(Action::Sleep));
    assert_eq!(restarts(cluster), []);
    cluster.run(MAX_DETECTION_MS, on_rank_0(Action::Sleep));
    assert_eq!(restarts(cluster).len(), 1);
}

#[test]
fn a_stopped_process_that_has_continued_may_wait_for_a_helper() {
    let cluster = &mut restartable(1).cluster;
    cluster.helper_period_ms = Some(1);
    while cluster.incidents().is_empty() {
        assert!(cluster.ms < 1_000_000);
        cluster.run(1_000, on_rank_0(Action::Stopped));
    }
    cluster.run(600_000, on_rank_0(Action::Sleep));
    assert_eq!(restarts(cluster), []);
}

#[test]
fn a_busy_helper_delays_a_restart_by_an_hour_and_then_by_twice_as_long() {
    let mut job = restartable(1);
    for (attempt, minutes) in [(1, 60), (2, 130)] {
        job.cluster.helper_period_ms = Some(1);
        job.cluster.run(minutes * 60_000, on_rank_0(Action::Sleep));
        assert_eq!(restarts(&job.cluster).len(), attempt - 1);
        job.cluster.run(if attempt == 1 { 360_000 } else { 2_100_000 }, on_rank_0(Action::Sleep));
        assert_eq!(restarts(&job.cluster).len(), attempt);
        let outputs = job.cluster.diagnosis.finish(crate::Outcome::Other, job.cluster.now());
        job.cluster.apply(outputs);
        job.cluster.start_attempt();
        job.train(50);
    }
}

#[test]
fn a_role_that_waits_for_requests_has_no_hang() {
    for is_server in [true, false] {
        let cluster = &mut restartable(1).cluster;
        (cluster.settings.is_interactive, cluster.settings.is_server) = (true, is_server);
        cluster.run(MAX_DETECTION_MS, on_rank_0(Action::Sleep));
        assert_eq!(cluster.incidents().is_empty(), is_server);
    }
}
