//! The attribution of exits, and restarts after the loss of a node.

use crate::policy_tests::firm;
use crate::unit_tests::{Bench, exit, spec};
use crate::*;
use firefly_types::{AttemptEpoch, JobId, NodeId};
use std::time::Duration;

fn join(b: &mut Bench, node: u32) {
    let info =
        NodeInfo { slots: 4, cores: 4, has_fencing: true, has_check_requests: true, ..NodeInfo::default() };
    b.join(node, info, Vec::new());
}

fn bench(nodes: u32) -> Bench {
    let mut b = Bench::with(Policy { max_fault_requeues: 2, ..Policy::default() }, &[]);
    (1..=nodes).for_each(|node| join(&mut b, node));
    b
}

fn running(b: &mut Bench, spec: JobSpec) -> JobId {
    let job = b.submit_spec(spec);
    b.run(job);
    job
}

fn pass(b: &mut Bench, seconds: u32, alive: &[u32]) {
    (0..seconds).for_each(|_| _ = b.pass(Duration::from_secs(1), alive));
}

fn answer_checks(b: &mut Bench) {
    b.step(Event::Checked { node: NodeId(1), check: REQUESTED_CHECKS.into(), failed: None });
}

#[track_caller]
fn assert_why(b: &Bench, job: JobId, text: &str) {
    let why = b.core.why(job, b.now).join("\n");
    assert!(why.contains(text), "{why}");
}

#[test]
fn failures_with_evidence_are_free_up_to_a_limit() {
    let mut b = bench(1);
    let job = b.submit_spec(firm(1, "a", 0));
    for expected in ["uses no restart", "uses no restart", "the limit of 2 requeues"] {
        b.run(job);
        b.say(
            job,
            0,
            Reported::Exited(Exit { code: Some(2), storage_fault: "EIO".into(), ..Exit::default() }),
        );
        assert_why(&b, job, expected);
        answer_checks(&mut b);
        pass(&mut b, 5, &[1]);
    }
    assert_eq!(b.state(job), JobState::Failed);
}

#[test]
fn rare_faults_do_not_exhaust_the_requeues_of_a_job_that_reports_no_checkpoints() {
    for (hours, state) in [(1, JobState::Failed), (13, JobState::Starting)] {
        let mut b = bench(1);
        let job = b.submit_spec(firm(1, "a", 0));
        for _ in 0..3 {
            b.run(job);
            b.pass(Duration::from_secs(hours * 3600), &[1]);
            let exit = Exit { code: Some(2), storage_fault: "EIO".into(), ..Exit::default() };
            b.say(job, 0, Reported::Exited(exit));
            answer_checks(&mut b);
            pass(&mut b, 5, &[1]);
        }
        assert_eq!(b.state(job), state, "a fault every {hours} h");
    }
}

#[test]
fn the_evidence_of_a_peer_excuses_a_failure_but_does_not_undo_a_success() {
    for (code, state) in [(1, JobState::Pending), (0, JobState::Succeeded)] {
        let mut b = bench(2);
        let job = running(&mut b, firm(2, "a", 0));
        b.say(job, 0, exit(code));
        b.say(
            job,
            1,
            Reported::Exited(Exit { code: Some(0), network_fault: "cut off".into(), ..Exit::default() }),
        );
        assert_eq!(b.state(job), state);
    }
}

#[test]
fn a_node_is_checked_after_failures_of_two_users() {
    let mut b = bench(1);
    for user in ["a", "a", "b"] {
        let job = running(&mut b, firm(1, user, 0));
        b.end(job, 1);
    }
    let job = b.submit_spec(firm(1, "c", 0));
    assert_why(&b, job, "n1 runs its health checks");
    answer_checks(&mut b);
    assert_eq!(b.state(job), JobState::Starting);
}

#[test]
fn every_restart_after_a_node_loss_waits_for_a_fence() {
    for (action, is_declared_off, seconds, notice) in [
        ("", false, 620, "restarts in 620 s, or after `ff node off n1`"),
        ("", true, 1, "n1 is lost"),
        ("fence", false, 15, "is fenced and restarts in 15 s"),
    ] {
        let mut b = bench(1);
        // A silent node must not cause a progress timeout either.
        let job = running(
            &mut b,
            JobSpec { on_node_loss: action.into(), progress_timeout_ms: 8_000, ..firm(1, "a", 0) },
        );
        join(&mut b, 2);
        pass(&mut b, 10, &[2]);
        assert_why(&b, job, "j1 is running");
        assert_why(&b, job, notice);
        pass(&mut b, seconds - 1, &[2]);
        assert_eq!(b.core.due_fences().count(), 0);
        if is_declared_off {
            b.step(Event::Fenced { node: NodeId(1), by: "an operator".into() });
        }
        pass(&mut b, 3, &[2]);
        assert_why(&b, job, "it waits until fs3 has fenced attempt 1");
        b.step(Event::AttemptFenced { job, epoch: AttemptEpoch(1), is_enforced: true });
        assert_eq!(b.state(job), JobState::Starting);
    }
}

#[test]
fn without_fences_in_fs3_a_job_waits_for_the_orphan_lease() {
    let mut b = bench(1);
    let job = running(&mut b, JobSpec { on_node_loss: "fence".into(), ..firm(1, "a", 0) });
    join(&mut b, 2);
    pass(&mut b, 30, &[2]);
    b.step(Event::AttemptFenced { job, epoch: AttemptEpoch(1), is_enforced: false });
    assert_why(&b, job, "restarts in 600 s");
    pass(&mut b, 600, &[2]);
    assert_eq!(b.state(job), JobState::Starting);
}

#[test]
fn one_reboot_under_many_jobs_cordons_no_node() {
    for seconds in [10, 100] {
        let mut b = bench(1);
        (0..4).for_each(|_| _ = running(&mut b, spec(1, 1, 0, 0)));
        pass(&mut b, seconds, &[]);
        join(&mut b, 1);
        assert!(b.core.nodes().all(Node::in_service));
    }
}

#[test]
fn a_job_returns_to_its_rebooted_node_unless_that_flaps() {
    let mut b = bench(1);
    let job = b.submit_spec(firm(1, "a", 0));
    join(&mut b, 2);
    running(&mut b, firm(1, "b", 0));
    for state in [JobState::Starting, JobState::Pending] {
        b.run(job);
        join(&mut b, 1);
        pass(&mut b, 10, &[1, 2]);
        assert_eq!(b.state(job), state);
    }
}

#[test]
fn reboots_between_two_checkpoints_hold_no_job() {
    let mut b = bench(1);
    let job = b.submit_spec(firm(1, "a", 0));
    for epoch in 1..=4 {
        b.run(job);
        b.step(Event::Progress { job, epoch: AttemptEpoch(epoch), step: 5, saved: false });
        join(&mut b, 1);
        pass(&mut b, 20, &[1]);
        assert_eq!(b.state(job), JobState::Starting);
    }
}
