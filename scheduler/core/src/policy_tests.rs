//! The policy's promises one by one.

use crate::unit_tests::{Bench, exit, orders, spec};
use crate::*;
use firefly_types::{AttemptEpoch, JobId, NodeId, Rank};
use std::collections::BTreeSet;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// A bench whose nodes stay heard for ever: these tests are about policy, not silence.
fn quiet(policy: Policy) -> Policy {
    const FOREVER: u64 = 1 << 40;
    Policy { silent_after_ms: FOREVER, agent_lease_ms: FOREVER, ..policy }
}

pub(crate) fn bench(n: u32, policy: Policy) -> Bench {
    bench_of(n, policy, |_, _| {})
}

pub(crate) fn bench_of(n: u32, policy: Policy, change: impl Fn(&mut NodeInfo, u32)) -> Bench {
    let mut bench = Bench::with(quiet(policy), &[]);
    for id in 1..=n {
        let mut info = NodeInfo { slots: 4, cores: 4, gpus: 4, ..NodeInfo::default() };
        change(&mut info, id);
        bench.join(id, info, Vec::new());
    }
    bench
}

/// A job on whole nodes that can be suspended.
pub(crate) fn gang(nodes: u32, user: &str, priority: i32) -> JobSpec {
    JobSpec { user: user.into(), exclusive: true, suspendable: true, ..spec(nodes, 1, priority, 0) }
}

pub(crate) fn firm(nodes: u32, user: &str, priority: i32) -> JobSpec {
    JobSpec { suspendable: false, ..gang(nodes, user, priority) }
}

impl Bench {
    pub(crate) fn end(&mut self, job: JobId, code: i32) -> Vec<Decision> {
        (0..self.ranks(job)).flat_map(|r| self.say(job, r, exit(code))).collect()
    }

    pub(crate) fn wait(&mut self, seconds: u64) -> Vec<Decision> {
        self.pass(Duration::from_secs(seconds), &[])
    }

    pub(crate) fn explain(&self, job: JobId) -> Explanation {
        self.core.explain(job, self.now).unwrap()
    }

    pub(crate) fn nodes_of(&self, job: JobId) -> Vec<u32> {
        self.core.job(job).unwrap().attempt().into_iter().flat_map(|a| &a.seats).map(|s| s.node.0).collect()
    }
}

/// Jobs that are asked to give way by these decisions.
fn asked(decisions: &[Decision]) -> BTreeSet<JobId> {
    let suspends = orders(decisions).into_iter().filter(|o| matches!(o, Order::Suspend { .. }));
    suspends.map(|o| o.key().job).collect()
}

pub(crate) fn refusal(bench: &mut Bench, spec: JobSpec) -> Refusal {
    match bench.step(Event::Submit { spec, key: String::new() }).pop() {
        Some(Decision::Answer(Answer::Refused(refusal))) => refusal,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn quota(user: &str, nodes: u32) -> Quota {
    Quota { user: user.into(), nodes: Some(nodes), ..Quota::default() }
}

#[test]
fn beyond_its_quota_a_user_waits_unless_the_job_can_give_way() {
    let policy = Policy { quotas: vec![quota("a", 1)], ..Policy::default() };
    let mut b = bench(3, policy);
    let first = b.submit_spec(firm(1, "a", 0));
    let second = b.submit_spec(firm(1, "a", 0));
    assert_eq!([b.state(first), b.state(second)], [JobState::Starting, JobState::Pending]);
    let why = b.explain(second);
    assert_eq!(why.binding, Binding::Quota);
    assert_eq!(why.change, Change::Quota { user: "a".into(), jobs: [first].into() });
    // On idle nodes, giving way on demand.
    let borrower = b.submit_spec(gang(2, "a", 0));
    b.run(borrower);
    let attempt = b.core.job(borrower).unwrap().attempt().unwrap();
    assert_eq!(attempt.opportunistic, Some(Opportunistic::OverQuota));
    b.core.check_quotas().unwrap();
    // Who is entitled gets the nodes at once, whatever the priorities.
    let d = b.step(Event::Submit { spec: firm(1, "b", -5), key: String::new() });
    assert_eq!(asked(&d), [borrower].into());
    // The change that was named is true.
    b.run(first);
    b.end(first, 0);
    assert_eq!(b.state(second), JobState::Starting);
}

#[test]
fn what_fills_gives_way_when_the_head_fits_and_goes_on_later() {
    let mut b = bench(2, Policy::default());
    let running = b.submit_spec(firm(1, "a", 0));
    b.run(running);
    let head = b.submit_spec(firm(2, "b", 0));
    let filler = b.submit_spec(gang(1, "c", 0));
    let firm_one = b.submit_spec(firm(1, "d", 0));
    assert_eq!(b.state(head), JobState::Pending);
    assert_eq!(b.state(firm_one), JobState::Pending, "it could not give way");
    b.run(filler);
    assert_eq!(b.core.job(filler).unwrap().attempt().unwrap().opportunistic, Some(Opportunistic::Fill));
    assert_eq!(b.explain(firm_one).binding, Binding::NoRoom);
    let why = b.explain(head);
    assert_eq!(
        why.change,
        Change::Free { jobs: [running, filler].into(), nodes: [NodeId(1), NodeId(2)].into() }
    );
    b.wait(10);
    let d = b.end(running, 0);
    assert_eq!(asked(&d), [filler].into());
    assert_eq!(b.state(filler), JobState::Suspending);
    b.say(filler, 0, Reported::Saved(7));
    b.now.mono = b.now.mono.after(SECOND);
    b.say(filler, 0, exit(0));
    let j = b.core.job(filler).unwrap();
    assert_eq!(j.attempts[0].cause, Some(EndCause::Suspended));
    assert_eq!((j.state, j.suspensions, j.saved_step, j.failures), (JobState::Pending, 1, 7, 0));
    assert_eq!(b.state(head), JobState::Starting);
    b.run(head);
    b.end(head, 0);
    assert_eq!(b.core.job(filler).unwrap().epoch(), AttemptEpoch(2), "it goes on where there is room");
    b.wait(1);
    b.run(filler);
    assert!(b.core.job(filler).unwrap().suspend_cost_ms >= 1_000, "the cost was measured");
}

#[test]
fn one_rank_can_speak_for_all_when_the_job_gives_way() {
    let mut b = bench(2, Policy::default());
    let job = b.submit_spec(gang(2, "a", 0));
    b.run(job);
    b.say(job, 1, Reported::Leaves);
    assert_eq!(b.state(job), JobState::Running, "nobody has asked");
    b.step(Event::Suspend { job, reason: String::new() });
    b.say(job, 0, Reported::Saved(7));
    let stops = |d: &[Decision]| {
        d.iter().filter(|d| matches!(d, Decision::Order { order: Order::Stop { .. }, .. })).count()
    };
    let d = b.say(job, 1, Reported::Leaves);
    assert_eq!(stops(&d), 2);
    for rank in [0, 1] {
        b.say(job, rank, Reported::Exited(Exit { signal: Some(15), ..Exit::default() }));
    }
    let j = b.core.job(job).unwrap();
    assert_eq!(j.attempts[0].cause, Some(EndCause::Suspended));
    assert_eq!((j.state, j.suspensions, j.saved_step, j.failures), (JobState::Held, 1, 7, 0));
}

#[test]
fn after_a_signal_every_exit_is_a_preemption() {
    // The exit code and the preemption signal of each rank, in the order of their reports.
    for (exits, reason) in [
        ([(0, 15), (0, 0)], "lunch; after SIGTERM, every rank exited with code 0"),
        ([(143, 15), (0, 15)], "lunch; after SIGTERM, rank 0 on n1 exited with code 143"),
        ([(1, 0), (0, 10)], "lunch; after SIGUSR1, rank 0 on n1 exited with code 1"),
    ] {
        let mut b = bench(2, Policy::default());
        let job = b.submit_spec(gang(2, "a", 0));
        b.run(job);
        b.step(Event::Suspend { job, reason: "lunch".into() });
        for (rank, (code, preempt_signal)) in (0..).zip(exits) {
            let d = b.say(
                job,
                rank,
                Reported::Exited(Exit { code: Some(code), preempt_signal, ..Exit::default() }),
            );
            let stops = orders(&d).into_iter().any(|order| matches!(order, Order::Stop { .. }));
            assert!(preempt_signal == 0 || !stops, "the other rank keeps its grace period");
        }
        let j = b.core.job(job).unwrap();
        assert_eq!((j.state, j.suspensions, j.failures), (JobState::Held, 1, 0));
        assert_eq!(j.attempts[0].end_reason, reason);
    }
}

#[test]
fn a_requeue_during_a_suspension_counts_as_one_and_keeps_the_hold() {
    let mut b = bench(1, Policy::default());
    let job = b.submit_spec(gang(1, "a", 0));
    b.run(job);
    b.step(Event::Suspend { job, reason: String::new() });
    b.step(Event::Requeue { job, reason: String::new(), hold: false });
    b.end(job, 255);
    let j = b.core.job(job).unwrap();
    assert_eq!((j.state, j.suspensions), (JobState::Held, 1));
}

#[test]
fn nobody_is_displaced_in_vain_or_before_the_quantum() {
    let mut b = bench(2, Policy::default());
    let (low, stays) = (b.submit_spec(gang(1, "a", 0)), b.submit_spec(firm(1, "b", 0)));
    b.run(low);
    b.run(stays);
    b.wait(3_600);
    let d = b.step(Event::Submit { spec: firm(2, "c", 5), key: String::new() });
    assert!(asked(&d).is_empty(), "it would not fit: {stays} stays");
    let d = b.end(stays, 0);
    assert_eq!(asked(&d), [low].into(), "now it fits");
    // A fresh one: not before its quantum, which is 30 times the assumed cost of 20 s.
    let mut b = bench(1, Policy::default());
    let low = b.submit_spec(gang(1, "a", 0));
    b.run(low);
    b.submit_spec(firm(1, "c", 5));
    assert!(asked(&[b.wait(299), b.wait(300)].concat()).is_empty());
    let d = b.wait(1);
    assert_eq!(asked(&d), [low].into());
}

#[test]
fn the_quantum_grows_with_the_measured_cost() {
    let mut b = bench(1, Policy { suspend_cost_ms: 1_000, ..Policy::default() });
    let low = b.submit_spec(gang(1, "a", 0));
    b.run(low);
    for (cost, quantum) in [(1_000, 600), (60_000, 1_800), (600_000, 18_000)] {
        b.core.jobs.get_mut(&low).unwrap().suspend_cost_ms = cost;
        assert_eq!(b.core.quantum(b.core.job(low).unwrap().suspend_cost_ms).as_secs(), quantum);
    }
}

#[test]
fn the_victim_is_the_one_that_loses_least() {
    let mut b = bench(3, Policy::default());
    let jobs: Vec<JobId> = (0..3).map(|_| b.submit_spec(gang(1, "a", 0))).collect();
    for job in &jobs {
        b.run(*job);
    }
    b.wait(3_600);
    let epoch = AttemptEpoch(1);
    b.step(Event::Progress { job: jobs[1], epoch, step: 5, saved: true });
    b.wait(60);
    b.step(Event::Progress { job: jobs[2], epoch, step: 5, saved: false });
    let d = b.step(Event::Submit { spec: firm(1, "c", 5), key: String::new() });
    assert_eq!(asked(&d), [jobs[1]].into(), "only it has saved");
}

#[test]
fn a_large_job_of_low_priority_starts_within_the_bound() {
    let policy = Policy { overdue_after_ms: 3_600_000, ..Policy::default() };
    let mut b = bench(4, policy);
    let large = gang(4, "low", -9);
    let mut running: Vec<JobId> = (0..4).map(|i| b.submit_spec(gang(1, &format!("u{i}"), 9))).collect();
    let large = b.submit_spec(large);
    let mut waited = 0;
    // More work of high priority than fits, all the time.
    while b.state(large) == JobState::Pending && waited < 100_000 {
        while b.core.queued() < 3 {
            running.push(b.submit_spec(gang(1, "busy", 9)));
        }
        for job in running.clone() {
            match b.state(job) {
                JobState::Starting if b.core.job(job).unwrap().attempt().unwrap().cause.is_none() => {
                    b.run(job)
                }
                JobState::Starting => drop(b.end(job, 143)),
                JobState::Suspending => drop(b.end(job, 85)),
                JobState::Running if waited % 600 == 0 => drop(b.end(job, 0)),
                _ => {}
            }
        }
        running.retain(|j| b.core.job(*j).is_some_and(|j| !j.state.is_final()));
        b.wait(60);
        waited += 60;
    }
    let bound = 3_600 + 1_800 + 60;
    assert_eq!(b.state(large), JobState::Starting);
    assert!((3_600..=bound + 60).contains(&waited), "{waited} s");
}

#[test]
fn equals_take_turns_by_time_slice() {
    // On the only node of a group: a twentieth of it runs for twenty times as long.
    let mut b = bench(1, Policy { time_slice_ms: 20 * 1_800_000, ..Policy::default() });
    let first = b.submit_spec(gang(1, "a", 0));
    b.run(first);
    let second = b.submit_spec(gang(1, "b", 0));
    let asked_at = |b: &mut Bench, minutes: u64| {
        assert!(asked(&b.wait(minutes * 60 - 1)).is_empty());
        asked(&b.wait(1))
    };
    assert_eq!(asked_at(&mut b, 30), [first].into(), "for one who has had no slice yet");
    let why = b.core.why(first, b.now).join(" ");
    assert!(why.contains("being suspended: j2"), "{why}");
    b.end(first, 85);
    b.run(second);
    // The first has used up one slice, too: the second has its own and four times as long.
    assert_eq!(asked_at(&mut b, 120), [second].into());
}

/// On one node slices end after 1.5, 6, 24, 96 and 384 minutes. Returns a job that has run for 100 minutes and has
/// given way, and the new job that runs instead.
fn after_giving_way(b: &mut Bench) -> (JobId, JobId) {
    let old = b.submit_spec(gang(1, "a", 0));
    b.run(old);
    b.wait(100 * 60);
    let new = b.submit_spec(gang(1, "b", 0));
    b.end(old, 85);
    b.run(new);
    (old, new)
}

/// After how many minutes somebody is asked to give way, and who.
fn next_asked(b: &mut Bench) -> Option<(u64, BTreeSet<JobId>)> {
    (1..=300).map(|minutes| (minutes, asked(&b.wait(60)))).find(|(_, jobs)| !jobs.is_empty())
}

#[test]
fn beyond_their_first_slices_jobs_go_by_how_long_they_have_waited() {
    let mut b = bench(1, Policy::default());
    let (old, new) = after_giving_way(&mut b);
    let latest = b.explain(old).latest;
    assert_eq!(next_asked(&mut b), Some((96, [new].into())), "once it is not young, though it has had less");
    assert!(latest.is_none_or(|l| l >= Duration::from_secs(96 * 60)), "{latest:?}");
    b.end(new, 85);
    b.run(old);
    // Late from 20 minutes on, and by another step with each quarter more: 95, 119. The other would have waited for
    // 106 minutes after a quantum.
    assert_eq!(next_asked(&mut b), Some((120, [old].into())));
}

#[test]
fn a_late_job_gives_way_to_a_young_one() {
    let mut b = bench(1, Policy::default());
    let (old, new) = after_giving_way(&mut b);
    b.wait(90 * 60);
    b.end(new, 0);
    b.run(old);
    b.submit_spec(gang(1, "c", 0));
    assert_eq!(next_asked(&mut b), Some((10, [old].into())), "after its quantum");
}

#[test]
fn without_due_in_the_order_only_slices_decide() {
    let mut policy = Policy::default();
    policy.order.retain(|rule| *rule != OrderBy::Due);
    let mut b = bench(1, policy);
    after_giving_way(&mut b);
    assert_eq!(next_asked(&mut b), None, "both have used up four");
    assert!(next_asked(&mut b).is_some_and(|(minutes, _)| minutes == 384 - 300));
}

#[test]
fn who_holds_little_runs_longer() {
    // Four hours for one node of four, so eighty minutes for three.
    let policy = Policy { time_slice_ms: 20 * 3_600_000, ..Policy::default() };
    let mut b = bench(4, policy);
    let small = b.submit_spec(gang(1, "a", 0));
    let large = b.submit_spec(gang(3, "a", 0));
    [small, large].into_iter().for_each(|job| b.run(job));
    b.submit_spec(gang(1, "b", 0));
    // A head looks at its chances now and then: the first look comes well before.
    assert!(asked(&b.wait(60 * 60)).is_empty() && asked(&b.wait(20 * 60 - 1)).is_empty());
    assert_eq!(asked(&b.wait(1)), [large].into());
    // As the group grows, so do slices: with eight nodes one of them is had for eight hours.
    let mut b = bench(4, b.core.policy().clone());
    let small: Vec<JobId> = (0..4).map(|_| b.submit_spec(gang(1, "a", 0))).collect();
    small.iter().for_each(|job| b.run(*job));
    let info = NodeInfo { slots: 1, cores: 1, ..NodeInfo::default() };
    for id in 5..=8 {
        b.join(id, info.clone(), Vec::new());
    }
    let others: Vec<JobId> = (0..4).map(|_| b.submit_spec(gang(1, "a", 0))).collect();
    others.iter().for_each(|job| b.run(*job));
    b.submit_spec(gang(1, "b", 0));
    assert!(asked(&b.wait(7 * 3_600)).is_empty() && asked(&b.wait(3_600 - 1)).is_empty());
    assert_eq!(asked(&b.wait(1)).len(), 1);
}

#[test]
fn fair_share_alternates_between_users_within_one_pass() {
    let mut b = bench(0, Policy::default());
    let jobs: Vec<JobId> =
        ["a", "a", "a", "b", "b"].into_iter().map(|u| b.submit_spec(gang(1, u, 0))).collect();
    let info = NodeInfo { slots: 4, cores: 4, ..NodeInfo::default() };
    for id in 1..=4 {
        b.join(id, info.clone(), Vec::new());
    }
    let started: Vec<bool> = jobs.iter().map(|j| b.state(*j) == JobState::Starting).collect();
    assert_eq!(started, [true, true, false, true, true]);
}

#[test]
fn a_site_orders_its_rules() {
    let started_first = |order: Vec<OrderBy>| {
        let mut b = bench(2, Policy { order, ..Policy::default() });
        // All become ready in one moment, with all nodes free.
        let before = b.submit_spec(firm(2, "z", 0));
        b.run(before);
        let after = vec![Dependency::on(before, After::End)];
        let specs = [
            JobSpec { hint_ms: 9, ..gang(2, "a", 0) },
            JobSpec { hint_ms: 5, ..gang(1, "a", 0) },
            JobSpec { hint_ms: 7, user_rank: -1, ..gang(2, "a", 1) },
        ];
        let jobs = specs.map(|s| b.submit_spec(JobSpec { after: after.clone(), ..s }));
        b.end(before, 0);
        jobs.into_iter().position(|j| b.state(j) == JobState::Starting).unwrap()
    };
    assert_eq!(started_first(vec![OrderBy::Age]), 0);
    assert_eq!(started_first(vec![OrderBy::Smallest, OrderBy::Age]), 1);
    assert_eq!(started_first(vec![OrderBy::Shortest]), 1);
    assert_eq!(started_first(vec![OrderBy::Priority, OrderBy::Age]), 2);
    assert_eq!(started_first(vec![OrderBy::UserRank, OrderBy::Smallest]), 2);
}

#[test]
fn a_job_is_demoted_after_its_time() {
    let demotions = vec![Demotion { from: 20, to: 10, after_ms: 1_800_000 }];
    let mut b = bench(1, Policy { demotions, ..Policy::default() });
    let job = b.submit_spec(gang(1, "a", 20));
    b.run(job);
    b.wait(1_799);
    assert_eq!(b.core.job(job).unwrap().priority, 20);
    b.wait(1);
    assert_eq!(b.core.job(job).unwrap().priority, 10);
}

#[test]
fn a_start_leaves_those_alone_who_fill_the_standbys() {
    let groups = [(String::new(), GroupPolicy { nodes: 3, standbys: 1 })].into();
    let mut b = bench(3, Policy { groups, ..Policy::default() });
    let (one, _two) = (b.submit_spec(firm(1, "a", 0)), b.submit_spec(firm(1, "a", 0)));
    let (filler, head) = (b.submit_spec(gang(1, "b", 0)), b.submit_spec(gang(1, "c", 0)));
    assert_eq!(b.state(filler), JobState::Starting, "the last node stands by, and is filled");
    assert_eq!(b.state(head), JobState::Pending);
    b.run(one);
    b.run(filler);
    b.end(one, 0);
    // The filler's node stands by as well as an idle one would.
    assert_eq!((b.state(head), b.state(filler)), (JobState::Starting, JobState::Running));
}

/// Nodes that others gave up for a gang would stand idle for as long as the standbys are missing.
#[test]
fn who_gave_way_did_not_do_so_in_vain_when_a_standby_is_gone_meanwhile() {
    let groups = [(String::new(), GroupPolicy { nodes: 3, standbys: 1 })].into();
    let mut b = bench(3, Policy { groups, ..Policy::default() });
    let part = |suspendable| JobSpec { gpus_per_node: 1, suspendable, ..spec(1, 1, 0, 0) };
    let low = b.submit_spec(gang(2, "a", 0));
    let filler = b.submit_spec(part(true));
    b.run(low);
    b.run(filler);
    b.wait(600);
    let d = b.step(Event::Submit { spec: gang(2, "b", 5), key: String::new() });
    assert_eq!(asked(&d), [low].into());
    let Some(Decision::Answer(Answer::Job(high))) = d.last().cloned() else { panic!("{d:?}") };
    // It shares the standby with whoever fills it, and cannot give way.
    let firm = b.submit_spec(part(false));
    assert_eq!(b.nodes_of(firm), b.nodes_of(filler));
    b.end(low, 85);
    let entitled = b.core.job(high).unwrap().attempt().map(|a| a.opportunistic.is_none());
    assert_eq!((b.state(high), entitled), (JobState::Starting, Some(true)));
}

/// What stands by after a gang's start is held for it like its own nodes, or others would be there first.
#[test]
fn a_gang_that_needs_more_room_for_standbys_does_not_wait_on_idle_nodes() {
    let groups = [(String::new(), GroupPolicy { nodes: 3, standbys: 1 })].into();
    let mut b = bench(3, Policy { groups, ..Policy::default() });
    let low = [(); 2].map(|()| b.submit_spec(gang(1, "a", 0)));
    low.into_iter().for_each(|job| b.run(job));
    b.wait(600);
    let high = b.submit_spec(gang(2, "b", 5));
    assert!(low.iter().all(|job| b.state(*job) == JobState::Suspending));
    let part = |suspendable| JobSpec { gpus_per_node: 1, suspendable, ..spec(1, 1, 0, 0) };
    let late = [low[1], low[0]].map(|job| {
        b.end(job, 85);
        [true, false].map(|suspendable| b.submit_spec(part(suspendable)))
    });
    assert_eq!(b.state(high), JobState::Starting, "{:?}", b.explain(high));
    assert!(b.core.job(high).unwrap().attempt().unwrap().opportunistic.is_none());
    assert_eq!(b.state(late[0][0]), JobState::Starting, "on the standby");
}

#[test]
fn standbys_are_for_those_that_a_fault_has_ended() {
    let groups = [(String::new(), GroupPolicy { nodes: 3, standbys: 1 })].into();
    let mut b = bench(3, Policy { groups, ..Policy::default() });
    let one = b.submit_spec(firm(1, "a", 0));
    let two = b.submit_spec(firm(1, "a", 0));
    let three = b.submit_spec(firm(1, "a", 0));
    assert_eq!(b.state(three), JobState::Pending);
    assert_eq!(b.explain(three).binding, Binding::Standbys);
    b.run(one);
    b.run(two);
    let node = NodeId(b.nodes_of(one)[0]);
    let evidence = "Xid 79".to_owned();
    b.step(Event::Health { node, fault: Fault::Gpu, critical: true, evidence });
    b.say(one, 0, exit(143));
    let j = b.core.job(one).unwrap();
    assert_eq!(j.attempts[0].cause, Some(EndCause::GpuFault));
    assert!(b.core.node(node).unwrap().record.cordon.as_deref().unwrap().contains("Xid 79"));
    b.wait(2);
    assert_eq!(b.state(one), JobState::Starting, "on the standby");
    assert_ne!(b.nodes_of(one)[0], node.0);
    assert_eq!(b.state(three), JobState::Pending);
}

#[test]
fn a_node_that_harms_several_jobs_is_set_aside_and_alarms_are_capped() {
    let policy = Policy { auto_cordon_percent: 20, auto_cordon_leaf_percent: 50, ..Policy::default() };
    let mut b = bench(10, policy);
    let jobs: Vec<JobId> = (0..10).map(|_| b.submit_spec(firm(1, "a", 0))).collect();
    for job in &jobs {
        b.run(*job);
    }
    let fault = |b: &mut Bench, node: u32, critical| {
        let evidence = "flap".to_owned();
        b.step(Event::Health { node: NodeId(node), fault: Fault::Network, critical, evidence });
    };
    let cordoned = |b: &Bench| b.core.nodes().filter(|n| n.record.cordon.is_some()).count();
    // The same job again and again is one strike.
    for _ in 0..5 {
        fault(&mut b, 1, false);
    }
    assert_eq!(cordoned(&b), 0);
    for node in 1..=10 {
        fault(&mut b, node, true);
    }
    assert_eq!(cordoned(&b), 2, "a fifth of ten");
    assert!(jobs.iter().all(|j| b.core.job(*j).unwrap().attempt().unwrap().cause.is_some()));
}

#[test]
fn one_leaf_with_many_alarms_keeps_most_of_its_nodes() {
    let policy = Policy { auto_cordon_percent: 100, auto_cordon_leaf_percent: 40, ..Policy::default() };
    let leaf = |info: &mut NodeInfo, id: u32| info.place.leaf = format!("l{}", id.div_ceil(5));
    let mut b = bench_of(10, policy, leaf);
    for node in (1..=10).map(NodeId) {
        b.step(Event::Health { node, fault: Fault::Network, critical: true, evidence: "flap".into() });
    }
    let cordoned: Vec<u32> =
        b.core.nodes().filter(|n| n.record.cordon.is_some()).map(|n| n.record.id.0).collect();
    assert_eq!(cordoned, [1, 2, 6, 7], "two of five on each leaf");
}

#[test]
fn a_job_keeps_away_from_where_it_came_to_harm_if_others_will_do() {
    let mut b = bench(3, Policy::default());
    let job = b.submit_spec(JobSpec { max_restarts: 9, ..firm(1, "a", 0) });
    b.run(job);
    let harmed = b.nodes_of(job)[0];
    let node = NodeId(harmed);
    b.step(Event::Health { node, fault: Fault::Network, critical: false, evidence: "flap".into() });
    assert_eq!(b.core.node(node).unwrap().record.cordon, None, "one job is no proof");
    let again = |b: &mut Bench| {
        b.end(job, 1);
        b.wait(300);
        b.run(job);
        b.nodes_of(job)[0]
    };
    let elsewhere = again(&mut b);
    assert_ne!(elsewhere, harmed);
    // Others are not kept from it.
    let other = b.submit_spec(firm(2, "b", 0));
    assert!(b.nodes_of(other).contains(&harmed));
    b.run(other);
    b.end(other, 0);
    for id in (1..=3).filter(|id| *id != harmed) {
        b.step(Event::Cordon { node: NodeId(id), cordon: true, reason: "fans".into() });
    }
    assert_eq!(again(&mut b), harmed, "no other will do");
}

#[test]
fn nobody_gives_way_more_often_than_the_site_allows() {
    let policy = Policy { suspensions_per_hour: 2, quantum_ms: 0, quantum_costs: 0, ..Policy::default() };
    let mut b = bench(1, policy);
    let low = b.submit_spec(gang(1, "a", 0));
    b.run(low);
    let displace = |b: &mut Bench| {
        b.wait(60);
        let d = b.step(Event::Submit { spec: firm(1, "b", 5), key: String::new() });
        let Some(Decision::Answer(Answer::Job(high))) = d.last().cloned() else { panic!("{d:?}") };
        (high, asked(&d))
    };
    for _ in 0..2 {
        let (high, victims) = displace(&mut b);
        assert_eq!(victims, [low].into());
        b.end(low, 85);
        b.run(high);
        b.end(high, 0);
        b.run(low);
    }
    let (high, nobody) = displace(&mut b);
    assert_eq!(nobody, [].into(), "twice is enough");
    // The first time was two minutes ago.
    assert_eq!(asked(&b.wait(3_600 - 121)), [].into());
    assert_eq!(asked(&b.wait(121)), [low].into(), "{:?}", b.explain(high));
}

#[test]
fn jobs_of_an_exempt_priority_never_give_way_unless_they_fill() {
    let mut b = bench(2, Policy { exempt_priority: 7, ..Policy::default() });
    let [exempt, other] = [7, 6].map(|priority| b.submit_spec(gang(1, "a", priority)));
    [exempt, other].into_iter().for_each(|job| b.run(job));
    b.wait(3_600);
    let mut displaced_for = |nodes| {
        let d = b.step(Event::Submit { spec: firm(nodes, "b", 9), key: String::new() });
        asked(&d)
    };
    assert_eq!(displaced_for(2), [].into(), "{exempt} stays");
    assert_eq!(displaced_for(1), [].into(), "behind a head that waits");
    let mut b = bench(2, b.core.policy().clone());
    let [exempt, other] = [7, 6].map(|priority| b.submit_spec(gang(1, "a", priority)));
    [exempt, other].into_iter().for_each(|job| b.run(job));
    b.wait(3_600);
    let d = b.step(Event::Submit { spec: firm(1, "b", 9), key: String::new() });
    assert_eq!(asked(&d), [other].into());
}

#[test]
fn loops_are_broken() {
    let mut b = bench(1, Policy::default());
    let spec = JobSpec { max_restarts: 99, ..gang(1, "a", 0) };
    let job = b.submit_spec(spec);
    for step in 1..=3 {
        b.run(job);
        let epoch = b.core.job(job).unwrap().epoch();
        b.step(Event::Progress { job, epoch, step, saved: false });
        b.say(job, 0, exit(1));
        b.wait(300);
    }
    let j = b.core.job(job).unwrap();
    assert_eq!(j.state, JobState::Held);
    assert!(j.reason.contains("3 consecutive attempts ended without a new checkpoint"), "{}", j.reason);
    assert_eq!(b.explain(job).change, Change::Resume);
    b.step(Event::Resume { job });
    assert_eq!(b.state(job), JobState::Starting);
    // It has crashed three times in a row: it displaces nobody.
    b.run(job);
    b.say(job, 0, exit(1));
    let low = b.submit_spec(gang(1, "b", -1));
    b.run(low);
    b.step(Event::SetPriority { job, priority: 9 });
    let d = b.wait(100_000);
    assert!(asked(&d).is_empty());
}

#[test]
fn arrays_dependencies_and_limits() {
    let mut b = bench(4, Policy::default());
    let array = JobSpec { array: 3, array_parallel: 2, ..firm(1, "a", 0) };
    let first = b.submit_spec(array);
    let jobs = [first, JobId(first.0 + 1), JobId(first.0 + 2)];
    assert_eq!(jobs.map(|j| b.state(j)), [JobState::Starting, JobState::Starting, JobState::Pending]);
    assert_eq!(b.explain(jobs[2]).binding, Binding::Array);
    let after = |job, after| vec![Dependency { only: true, ..Dependency::on(job, after) }];
    let good = b.submit_spec(JobSpec { after: after(jobs[0], After::Success), ..firm(1, "a", 0) });
    let bad = b.submit_spec(JobSpec { after: after(jobs[1], After::Success), ..firm(1, "a", 0) });
    let chained = b.submit_spec(JobSpec { after: after(bad, After::Success), ..firm(1, "a", 0) });
    let any = b.submit_spec(JobSpec { after: after(bad, After::End), ..firm(1, "a", 0) });
    assert_eq!(b.explain(good).binding, Binding::Dependency(jobs[0]));
    b.run(jobs[0]);
    b.run(jobs[1]);
    b.end(jobs[0], 0);
    assert_eq!([b.state(good), b.state(jobs[2])], [JobState::Starting, JobState::Starting]);
    b.end(jobs[1], 1);
    assert_eq!([b.state(bad), b.state(chained)], [JobState::Failed, JobState::Failed]);
    assert_eq!(b.state(any), JobState::Starting);
    assert!(matches!(
        refusal(&mut b, JobSpec { after: after(bad, After::Success), ..firm(1, "a", 0) }),
        Refusal::NotNow(_)
    ));
    let limited = b.submit_spec(JobSpec { time_limit_ms: 60_000, ..firm(1, "a", 0) });
    b.run(limited);
    b.wait(59);
    assert_eq!(b.state(limited), JobState::Running);
    b.wait(1);
    b.say(limited, 0, exit(143));
    let j = b.core.job(limited).unwrap();
    assert_eq!((j.state, j.attempts[0].cause), (JobState::Failed, Some(EndCause::TimeLimit)));
}

#[test]
fn a_hang_is_ended() {
    let mut b = bench(1, Policy::default());
    let job = b.submit_spec(JobSpec { progress_timeout_ms: 60_000, ..firm(1, "a", 0) });
    b.run(job);
    b.wait(59);
    b.step(Event::Progress { job, epoch: AttemptEpoch(1), step: 1, saved: false });
    b.wait(59);
    assert_eq!(b.core.job(job).unwrap().attempt().unwrap().cause, None);
    b.wait(1);
    assert_eq!(b.core.job(job).unwrap().attempt().unwrap().cause, Some(EndCause::Hang));
}

#[test]
fn a_job_that_is_not_suspendable_cannot_be_suspended() {
    let mut b = bench(1, Policy::default());
    let job = b.submit_spec(firm(1, "a", 0));
    b.run(job);
    let refused = b.step(Event::Suspend { job, reason: String::new() }).pop();
    assert!(matches!(refused, Some(Decision::Answer(Answer::Refused(Refusal::NotNow(_))))), "{refused:?}");
}

#[test]
fn maintenance_comes_on_time() {
    let mut b = bench(2, Policy::default());
    let (one, two) = (b.submit_spec(gang(1, "a", 0)), b.submit_spec(firm(1, "a", 0)));
    assert_eq!([b.nodes_of(one), b.nodes_of(two)], [[1], [2]]);
    b.run(one);
    b.run(two);
    let from = b.now.unix_ms + 3_600_000;
    let window = Maintenance {
        team: String::new(),
        id: 1,
        nodes: [NodeId(1), NodeId(2)].into(),
        from_unix_ms: from,
        until_unix_ms: from + 3_600_000,
        reason: "fans".into(),
    };
    b.step(Event::Maintain(window));
    b.end(two, 0);
    // A job that cannot be suspended starts only if it ends before the window.
    let long = b.submit_spec(firm(1, "a", 0));
    assert_eq!(b.explain(long).binding, Binding::Maintenance, "{:?}", b.explain(long));
    let short = b.submit_spec(JobSpec { time_limit_ms: 600_000, ..firm(1, "b", 0) });
    assert_eq!(b.state(short), JobState::Starting);
    b.run(short);
    b.end(short, 0);
    let d = b.wait(3_600);
    assert_eq!(asked(&d), [one].into());
    b.say(one, 0, exit(85));
    assert_eq!([b.state(one), b.state(long)], [JobState::Pending, JobState::Pending]);
    b.wait(3_600);
    assert_eq!([b.state(one), b.state(long)], [JobState::Starting, JobState::Starting]);
}

#[test]
fn one_job_at_a_time_spans_zones_and_only_if_it_must() {
    let zone = |info: &mut NodeInfo, id: u32| info.place.zone = format!("z{}", id.div_ceil(2));
    let mut b = bench_of(6, Policy::default(), zone);
    let spans = b.submit_spec(firm(3, "a", 0));
    let next = b.submit_spec(firm(3, "b", 0));
    assert_eq!([b.state(spans), b.state(next)], [JobState::Starting, JobState::Pending]);
    let why = b.explain(next);
    assert_eq!((why.binding, why.change), (Binding::CrossZone, Change::OneOf([spans].into())));
    let stays = b.submit_spec(JobSpec { one_zone: true, ..firm(3, "c", 0) });
    assert_eq!(b.explain(stays).change, Change::MoreNodes(1));
    // It would fit across, but a zone could hold it: it waits for one.
    let fits = b.submit_spec(firm(2, "d", 0));
    assert_eq!(b.state(fits), JobState::Starting);
    let more = b.submit_spec(firm(2, "e", 0));
    assert_eq!(b.explain(more).binding, Binding::NoRoom);
    b.run(spans);
    b.end(spans, 0);
    assert_eq!(b.state(more), JobState::Starting, "before {next}: {:?}", b.explain(next));
}

#[test]
fn accelerators_of_a_shared_node_are_given_once() {
    let mut b = bench(1, Policy::default());
    let share = |gpus| JobSpec { gpus_per_node: gpus, ..spec(1, 1, 0, 0) };
    let jobs = [b.submit_spec(share(1)), b.submit_spec(share(2)), b.submit_spec(share(2))];
    let set = |b: &Bench, j: JobId| b.core.job(j).unwrap().attempt().unwrap().seats[0].gpus;
    assert_eq!([set(&b, jobs[0]), set(&b, jobs[1])], [0b0001, 0b0110]);
    assert_eq!(b.state(jobs[2]), JobState::Pending);
    b.run(jobs[0]);
    b.end(jobs[0], 0);
    assert_eq!(set(&b, jobs[2]), 0b1001);
}

#[test]
fn a_recorded_day_replays_to_the_same_decisions_and_another_policy_differs() {
    let start = |b: &Bench| Start {
        version: LOG_VERSION,
        now: b.now,
        policy: b.core.policy().clone(),
        records: b.core.records(),
    };
    let mut b = bench(0, Policy::default());
    let start = start(&b);
    let mut entries: Vec<Entry> = Vec::new();
    let mut step = |b: &mut Bench, event: Event| {
        let decisions = b.step(event.clone());
        entries.push(Entry { now: b.now, event, decisions });
    };
    for id in 1..=2 {
        let info = NodeInfo { slots: 4, cores: 4, ..NodeInfo::default() };
        step(&mut b, Event::Hello { node: NodeId(id), info, inventory: Vec::new() });
    }
    for spec in [firm(1, "a", 0), firm(2, "b", 0), gang(1, "c", 0)] {
        step(&mut b, Event::Submit { spec, key: String::new() });
        b.now.mono = b.now.mono.after(SECOND);
    }
    let key = RankKey { job: JobId(1), epoch: AttemptEpoch(1), rank: Rank(0) };
    for state in [Reported::Prepared, Reported::Running, exit(0)] {
        let report = RankReport { key, state, pid: 1, master_port: 20_000, ports: Vec::new() };
        step(&mut b, Event::Rank { node: NodeId(1), report, more: false });
    }
    let differences = |policy: Option<Policy>| {
        let mut replay = Replay::new(start.clone(), policy);
        let found: Vec<Difference> = entries.iter().filter_map(|e| replay.step(e)).collect();
        (found, replay)
    };
    let (same, replay) = differences(None);
    assert_eq!(same, []);
    assert_eq!(replay.then, replay.now);
    let strict = Policy { backfill: Backfill::Unreserved, ..start.policy.clone() };
    let (found, replay) = differences(Some(strict));
    assert_eq!(found[0].entry, 4, "the filling job does not start");
    assert!(
        found[0].missing.iter().any(|d| matches!(d, Decision::Order { order: Order::Prepare { .. }, .. }))
    );
    // Then the filling job had to give way; now the head starts at once.
    assert_eq!((replay.then.starts, replay.now.starts), (2, 2));
    assert_eq!((replay.then.suspensions, replay.now.suspensions), (0, 0));
}

/// The head may wait for hours; who has had little need not wait as long behind it.
#[test]
fn who_has_had_much_gives_way_also_to_those_behind_a_head_that_must_wait() {
    let mut b = bench(6, Policy::default());
    let (stays, old) = (b.submit_spec(firm(4, "a", 0)), b.submit_spec(gang(2, "b", 0)));
    b.run(stays);
    b.run(old);
    let head = b.submit_spec(gang(4, "c", 0));
    let asked_for = |b: &mut Bench, spec| {
        let d = b.step(Event::Submit { spec, key: String::new() });
        let Some(Decision::Answer(Answer::Job(id))) = d.last().cloned() else { panic!("{d:?}") };
        (id, asked(&d))
    };
    let (early, nobody) = asked_for(&mut b, gang(1, "d", 0));
    assert_eq!(nobody, [].into(), "all have had as little so far");
    // As soon as it has used up a time slice.
    assert_eq!(asked(&b.wait(1_200)), [old].into());
    assert_eq!(b.state(old), JobState::Suspending);
    let why = b.explain(early);
    assert!(
        why.lines.iter().any(|l| l.starts_with("it takes over") && l.ends_with(&format!("from {old}"))),
        "{why:?}"
    );
    let (late, nobody) = asked_for(&mut b, gang(1, "e", 0));
    assert_eq!(nobody, [].into());
    let both = [early, late];
    b.end(old, 85);
    assert_eq!(both.map(|j| b.state(j)), [JobState::Starting; 2]);
    assert_eq!(b.state(head), JobState::Pending, "it waits for {stays}");
    both.into_iter().for_each(|j| b.run(j));
    // Nor does the head wait longer for that. (Or else this one would fill the first nodes that come free.)
    b.step(Event::Stop { job: old, reason: String::new() });
    b.end(stays, 0);
    assert_eq!(b.state(head), JobState::Starting);
}
