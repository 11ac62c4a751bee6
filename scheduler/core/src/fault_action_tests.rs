//! Restarts after hangs, the end of retries, and observed progress.

use crate::policy_tests::{bench, firm};
use crate::unit_tests::Bench;
use crate::*;
use firefly_types::{JobId, NodeId};

fn observe(bench: &mut Bench, job: JobId, observation: Observation) {
    let epoch = bench.core.job(job).unwrap().epoch();
    bench.step(Event::Observed { job, epoch, observation });
}

fn node_of(bench: &Bench, job: JobId) -> NodeId {
    bench.core.job(job).unwrap().attempt().unwrap().master()
}

fn hang(bench: &mut Bench, job: JobId) {
    let node = Some(node_of(bench, job));
    observe(bench, job, Observation::Hang { node, reason: "rank 0 hangs".into() });
}

#[test]
fn a_hang_soon_after_a_change_of_address_requeues_the_job() {
    for (on_hang, address, seconds, cause) in [
        ("", "10.0.0.9", 60, Some(EndCause::NetworkFault)),
        ("", "", 60, None),
        ("", "10.0.0.9", 3_600, None),
        ("report", "10.0.0.9", 60, None),
    ] {
        let mut b = bench(2, Policy::default());
        let job = b.submit_spec(JobSpec { on_hang: on_hang.into(), ..firm(2, "a", 0) });
        b.run(job);
        b.wait(1);
        let (node, key) = (node_of(&b, job), b.core.job(job).unwrap().key_of(firefly_types::Rank(0)));
        let info = NodeInfo { address: address.into(), ..b.core.node(node).unwrap().record.info.clone() };
        let ranks = b.core.ranks_on(node).into_iter().map(|(_, rank)| RankReport {
            key: RankKey { rank, ..key },
            state: Reported::Running,
            pid: 1,
            master_port: 1,
            ports: Vec::new(),
        });
        b.join(node.0, info, ranks.collect());
        b.wait(seconds);
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        observe(&mut b, job, Observation::Stall);
        assert_eq!(b.core.job(job).unwrap().attempt().unwrap().cause, cause, "{on_hang} {address} {seconds}");
    }
}

#[test]
fn a_hang_restarts_the_job_on_another_node_up_to_a_limit() {
    let mut b = bench(2, Policy { max_hang_restarts: 2, strikes: 1, ..Policy::default() });
    let job = b.submit_spec(JobSpec { on_hang: "restart".into(), ..firm(1, "a", 0) });
    let mut nodes = Vec::new();
    for _ in 0..3 {
        b.run(job);
        nodes.push(node_of(&b, job));
        hang(&mut b, job);
        b.end(job, 143);
        b.wait(10);
    }
    assert_ne!(nodes[0], nodes[1]);
    let failed = b.core.job(job).unwrap();
    assert_eq!(failed.state, JobState::Failed);
    assert_eq!(failed.reason, "rank 0 hangs (the limit of 2 restarts after hangs is reached)");
    assert!(b.core.nodes().all(|node| node.record.cordon.is_none()));
}

#[test]
fn a_site_restarts_only_jobs_that_allow_it() {
    let site = Policy { on_hang: HangAction::Restart, ..Policy::default() };
    let plain = firm(1, "a", 0);
    assert_eq!(plain.hang_action(&Policy::default()), HangAction::Report);
    assert_eq!(plain.hang_action(&site), HangAction::Restart);
    for spec in [
        JobSpec { on_hang: "report".into(), ..plain.clone() },
        JobSpec { no_requeue: true, ..plain.clone() },
        JobSpec { terminal: Some((24, 80)), ..plain.clone() },
    ] {
        assert_eq!(spec.hang_action(&site), HangAction::Report);
    }
    assert!(JobSpec { on_hang: "stop".into(), ..plain.clone() }.validate().is_err());
    assert!(JobSpec { on_hang: "restart".into(), no_requeue: true, ..plain }.validate().is_err());
}

#[test]
fn failures_at_one_step_use_all_restarts_by_default() {
    let mut b = bench(1, Policy::default());
    let job = b.submit_spec(JobSpec { max_restarts: 5, ..firm(1, "a", 0) });
    for _ in 0..6 {
        b.run(job);
        assert_eq!(b.state(job), JobState::Running);
        observe(&mut b, job, Observation::FailureStep(Some(7)));
        b.end(job, 1);
        b.wait(300);
    }
    assert!(b.core.job(job).unwrap().reason.contains("the restart limit of 5"));
}

#[test]
fn a_site_can_end_retries_after_three_failures_at_one_step() {
    let mut b = bench(1, Policy { max_same_step_failures: 3, ..Policy::default() });
    let job = b.submit_spec(JobSpec { max_restarts: 20, ..firm(1, "a", 0) });
    for step in [Some(7), Some(7), None, Some(7), Some(7), Some(9), Some(9), Some(9)] {
        b.run(job);
        assert_eq!(b.state(job), JobState::Running);
        // Visible steps must not start the `no_progress` rule.
        observe(&mut b, job, Observation::Activity { step: 5 });
        observe(&mut b, job, Observation::FailureStep(step));
        b.end(job, 1);
        b.wait(300);
    }
    let failed = b.core.job(job).unwrap();
    assert_eq!(failed.state, JobState::Failed);
    assert!(failed.reason.contains("3 consecutive attempts failed after step 9"), "{}", failed.reason);
}

#[test]
fn the_lower_limit_of_a_job_and_its_site_ends_failures_at_one_step() {
    for (site, own, attempts) in [(0, 2, 2), (3, 2, 2), (3, 5, 3)] {
        let mut b = bench(1, Policy { max_same_step_failures: site, ..Policy::default() });
        let job = b.submit_spec(JobSpec { max_restarts: 20, max_same_step_failures: own, ..firm(1, "a", 0) });
        for _ in 0..attempts {
            b.run(job);
            assert_eq!(b.state(job), JobState::Running);
            observe(&mut b, job, Observation::FailureStep(Some(7)));
            b.end(job, 1);
            b.wait(300);
        }
        assert_eq!(b.state(job), JobState::Failed);
    }
}

#[test]
fn activity_defers_the_progress_timeout() {
    let mut b = bench(1, Policy::default());
    let job = b.submit_spec(JobSpec { progress_timeout_ms: 60_000, ..firm(1, "a", 0) });
    b.run(job);
    b.wait(59);
    observe(&mut b, job, Observation::Activity { step: 574 });
    b.wait(69);
    assert_eq!(b.core.job(job).unwrap().attempt().unwrap().cause, None);
    b.wait(1);
    assert_eq!(b.core.job(job).unwrap().attempt().unwrap().end_reason, "no progress for 60 s after step 574");
}

#[test]
fn timeouts_outside_a_second_and_a_month_are_refused() {
    for (ms, is_valid) in
        [(0, true), (999, false), (1_000, true), (31 * 86_400_000, false), (u64::MAX, false)]
    {
        for (hang_timeout_ms, idle_gpus_timeout_ms) in [(ms, 0), (0, ms)] {
            let spec = JobSpec { hang_timeout_ms, idle_gpus_timeout_ms, ..firm(1, "a", 0) };
            let policy = Policy { hang_timeout_ms, idle_gpus_timeout_ms, ..Policy::default() };
            assert_eq!([spec.validate().is_ok(), policy.validate().is_ok()], [is_valid; 2], "{ms}");
        }
    }
}
