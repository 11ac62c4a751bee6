//! Tests of elastic jobs.

use crate::policy_tests::{bench, bench_of, firm, gang, quota, refusal};
use crate::unit_tests::{Bench, exit};
use crate::*;
use firefly_types::JobId;

/// A job that runs on a range of node counts.
fn elastic(min: u32, max: u32, user: &str) -> JobSpec {
    JobSpec { most_nodes: max, ..gang(min, user, 0) }
}

/// A suspension costs 20 s, so the quantum is 10 min.
const QUANTUM: u64 = 600;

impl Bench {
    fn nodes(&self, job: JobId) -> u32 {
        let job = self.core.job(job).unwrap();
        if job.state == JobState::Pending { 0 } else { job.nodes() }
    }

    /// Completes a requested suspension: the job saves a checkpoint and exits.
    fn complete_suspension(&mut self, job: JobId) {
        assert_eq!(self.state(job), JobState::Suspending);
        self.say(job, 0, Reported::Saved(7));
        self.end(job, 0);
    }
}

#[test]
fn a_job_takes_idle_nodes_and_waits_only_for_its_minimum() {
    let mut b = bench(6, Policy::default());
    let other = b.submit_spec(firm(2, "a", 0));
    let job = b.submit_spec(elastic(2, 8, "b"));
    assert_eq!(b.nodes(job), 4, "the two that are taken are not waited for");
    let attempt = b.core.job(job).unwrap().attempt().unwrap();
    assert_eq!((attempt.ranks.len(), attempt.opportunistic), (4, None));
    b.run(job);
    b.end(job, 0);
    let small = b.submit_spec(elastic(1, 3, "b"));
    assert_eq!(b.nodes(small), 3, "no more than it can use");
    b.run(small);
    // One node is free, but the job needs at least two.
    let waits = b.submit_spec(elastic(2, 3, "c"));
    assert_eq!(b.state(waits), JobState::Pending);
    assert!(b.explain(waits).lines.iter().any(|l| l.contains("needs 2:3 whole nodes")));
    b.run(other);
    b.say(other, 0, exit(0));
    assert_eq!(b.nodes(waits), 0, "the other node of the job that ends may be free in a moment");
    b.say(other, 1, exit(0));
    assert_eq!(b.nodes(waits), 3);
}

#[test]
fn a_node_that_does_not_come_free_is_not_waited_for() {
    let mut b = bench(2, Policy::default());
    let other = b.submit_spec(firm(2, "a", 0));
    let job = b.submit_spec(elastic(1, 2, "b"));
    b.run(other);
    b.say(other, 0, exit(0));
    b.wait(1);
    assert_eq!(b.nodes(job), 0);
    b.wait(1);
    assert_eq!(b.nodes(job), 1);
}

#[test]
fn wrong_ranges_are_refused_and_a_large_one_is_not() {
    let mut b = bench(4, Policy::default());
    b.wait(120);
    let error = |b: &mut Bench, min, max| refusal(b, elastic(min, max, "a")).to_string();
    assert!(error(&mut b, 8, 2).contains("2:8"));
    assert!(error(&mut b, 0, 4).contains("at least one node"));
    assert!(error(&mut b, 5, 8).contains("the job requests 5 nodes, but the cluster has only 4"));
    let job = b.submit_spec(elastic(4, 800, "a"));
    assert_eq!(b.nodes(job), 4);
}

#[test]
fn elastic_jobs_leave_nodes_for_queued_jobs_and_share_the_rest() {
    let mut b = bench(8, Policy::default());
    let all = b.submit_spec(firm(8, "a", 0));
    let [one, two] = ["b", "c"].map(|user| b.submit_spec(elastic(1, 8, user)));
    let fixed = b.submit_spec(firm(2, "d", 0));
    let low = b.submit_spec(firm(2, "e", -1));
    b.run(all);
    b.end(all, 0);
    let nodes = [one, two, fixed, low].map(|job| b.nodes(job));
    assert_eq!(nodes, [3, 3, 2, 0], "a lower priority keeps nothing from them");
}

#[test]
fn quotas_and_zones_limit_the_size() {
    let policy = Policy { quotas: vec![quota("a", 3)], borrow: false, ..Policy::default() };
    let mut b = bench(6, policy);
    let job = b.submit_spec(elastic(2, 6, "a"));
    assert_eq!(b.nodes(job), 3);
    b.core.check_quotas().unwrap();
    let mut b = bench_of(6, Policy::default(), |info, id| {
        info.place.zone = if id <= 2 { "x" } else { "y" }.into();
    });
    let job = b.submit_spec(elastic(1, 6, "a"));
    assert_eq!(b.nodes(job), 4, "it stays in one zone");
}

#[test]
fn after_a_failure_a_job_resumes_on_the_remaining_nodes() {
    for max in [4, 0] {
        let mut b = bench(4, Policy::default());
        let spec = JobSpec { max_restarts: 1, ..elastic(if max > 0 { 1 } else { 4 }, max, "a") };
        let job = b.submit_spec(spec);
        b.run(job);
        b.step(Event::Cordon { node: firefly_types::NodeId(4), cordon: true, reason: "broken".into() });
        b.say(job, 3, exit(1));
        b.end(job, 143);
        b.wait(2);
        // A fixed-size job must wait for a fourth node.
        assert_eq!(b.nodes(job), if max > 0 { 3 } else { 0 });
    }
}

#[test]
fn a_lost_node_is_used_again_when_it_is_back_but_not_a_third_time() {
    let mut b = Bench::with(Policy::default(), &[]);
    let info = || NodeInfo { slots: 1, cores: 1, ..NodeInfo::default() };
    for node in [1, 2] {
        b.join(node, info(), Vec::new());
    }
    let job = b.submit_spec(elastic(1, 2, "a"));
    let pass = |b: &mut Bench, seconds: u64, beat: &[u32]| {
        (0..seconds / 4).for_each(|_| _ = b.pass(std::time::Duration::from_secs(4), beat));
    };
    for comes_back in [true, false] {
        assert_eq!(b.nodes(job), 2);
        b.run(job);
        pass(&mut b, 64, &[1]);
        b.say(job, 0, exit(143));
        pass(&mut b, 600, &[1]);
        assert_eq!(b.nodes(job), 1, "it continues on the other node");
        b.run(job);
        b.join(2, info(), Vec::new());
        pass(&mut b, QUANTUM + 40, &[1, 2]);
        let grows = b.state(job) == JobState::Suspending;
        assert_eq!(grows, comes_back);
        if grows {
            b.complete_suspension(job);
        }
    }
}

#[test]
fn a_preempted_job_resumes_at_once_on_fewer_nodes() {
    let mut b = bench(4, Policy::default());
    let job = b.submit_spec(elastic(1, 4, "a"));
    b.run(job);
    b.wait(QUANTUM);
    let urgent = b.submit_spec(firm(1, "b", 5));
    b.complete_suspension(job);
    assert_eq!((b.nodes(urgent), b.nodes(job)), (1, 3));
    // Usage is charged by the nodes that each attempt had.
    b.run(job);
    b.wait(10);
    b.end(job, 0);
    let used = b.core.job(job).unwrap().days.total().node_ms;
    assert_eq!(used, 1_000 * (4 * QUANTUM + 3 * 10));
}

#[test]
fn a_job_grows_once_nodes_have_been_idle_long_enough() {
    let mut b = bench(4, Policy::default());
    let other = b.submit_spec(firm(1, "a", 0));
    let job = b.submit_spec(elastic(1, 4, "b"));
    b.run(other);
    b.run(job);
    assert_eq!(b.nodes(job), 3);
    b.wait(2 * QUANTUM);
    b.end(other, 0);
    // The node must be idle for 60 s, the cost of pausing three nodes for 20 s.
    b.wait(59);
    assert_eq!(b.state(job), JobState::Running);
    assert!(b.core.why(job, b.now).iter().any(|l| l.contains("restarts on 4 nodes in 1 s")));
    // Another job may take the node meanwhile, which restarts the timer.
    let short = b.submit_spec(firm(1, "c", 0));
    b.run(short);
    b.end(short, 0);
    b.wait(59);
    assert_eq!(b.state(job), JobState::Running);
    b.wait(1);
    b.complete_suspension(job);
    assert_eq!(b.nodes(job), 4);
    b.run(job);
    b.wait(10 * QUANTUM);
    assert_eq!(b.state(job), JobState::Running, "there is nothing more to gain");
}

#[test]
fn growth_needs_suspension_a_finished_quantum_and_a_gain() {
    // The time at which a job on one of two nodes grows, if it does.
    let grows = |policy: Policy, spec: JobSpec, waiting: Option<JobSpec>| {
        let mut b = bench(2, policy);
        let other = b.submit_spec(firm(1, "a", 0));
        let job = b.submit_spec(spec);
        b.run(other);
        b.run(job);
        waiting.map(|spec| b.submit_spec(spec));
        b.end(other, 0);
        let asked = |b: &Bench| b.state(job) != JobState::Running;
        (0..200)
            .find(|_| {
                asked(&b) || {
                    b.wait(30);
                    false
                }
            })
            .map(|rounds| rounds * 30)
    };
    let job = || elastic(1, 2, "b");
    assert_eq!(grows(Policy::default(), job(), None), Some(QUANTUM));
    let rarely = Policy { quantum_costs: 60, ..Policy::default() };
    assert_eq!(grows(rarely, job(), None), Some(2 * QUANTUM), "by what a pause costs");
    assert_eq!(grows(Policy::default(), JobSpec { suspendable: false, ..job() }, None), None);
    assert_eq!(grows(Policy { suspensions_per_hour: 0, ..Policy::default() }, job(), None), None);
    let limited = |seconds| JobSpec { time_limit_ms: seconds * 1_000, ..job() };
    assert_eq!(grows(Policy::default(), limited(QUANTUM + 30), None), Some(QUANTUM));
    assert_eq!(grows(Policy::default(), limited(QUANTUM + 15), None).filter(|t| *t <= QUANTUM), None);
    let gang = JobSpec { priority: -1, ..firm(2, "c", 0) };
    assert_eq!(grows(Policy::default(), job(), Some(gang)), None, "another job waits for nodes");
}
