//! What makes no sense is refused with the reason; a clock that is set confuses nobody.

use crate::policy_tests::{bench, firm, gang, quota, refusal};
use crate::unit_tests::{Bench, exit, orders};
use crate::*;
use firefly_types::NodeId;

#[test]
fn impossible_requests_are_refused_with_the_reason() {
    let groups = [("a100".to_owned(), GroupPolicy { nodes: 4, standbys: 0 })].into();
    let policy = Policy { groups, quotas: vec![quota("a", 2)], borrow: false, ..Policy::default() };
    let mut b = bench(1, policy);
    let of = |spec: JobSpec| JobSpec { group: "a100".into(), ..spec };
    let said = |b: &mut Bench, spec| refusal(b, spec).to_string();
    assert!(
        said(&mut b, JobSpec { group: "h100".into(), ..firm(1, "b", 0) }).contains("the groups are a100")
    );
    assert!(said(&mut b, of(firm(5, "b", 0))).contains("has only 4 in group \"a100\":"));
    // As many as have come, where nobody says how many will.
    let early = b.submit_spec(firm(2, "b", 0));
    assert_eq!(b.state(early), JobState::Pending, "others may be starting, too");
    b.wait(60);
    assert!(said(&mut b, firm(2, "b", 0)).contains("requests 2 nodes, but the cluster has only 1"));
    // Where it is said how many there will be, nobody waits for more once they are there. Who comes all the same counts.
    let groups = [(String::new(), GroupPolicy { nodes: 2, standbys: 0 })].into();
    let two = Policy { groups, ..Policy::default() };
    let large = JobSpec { gpus_per_node: 64, ..firm(1, "b", 0) };
    assert!(said(&mut bench(2, two.clone()), large).contains("no node has 64 GPUs"));
    let mut three = bench(3, two);
    let job = three.submit_spec(firm(3, "b", 0));
    assert_eq!(three.state(job), JobState::Starting);
    // A site that lends does so to those who can give it back.
    let mut b2 = bench(3, Policy { quotas: vec![quota("a", 2)], ..Policy::default() });
    assert!(matches!(refusal(&mut b2, firm(3, "a", 0)), Refusal::BeyondQuota { .. }));
    let borrower = b2.submit_spec(gang(3, "a", 0));
    assert_eq!(b2.state(borrower), JobState::Starting);
    let contradictions = [
        JobSpec { time_limit_ms: 10, progress_timeout_ms: 20, ..firm(1, "b", 0) },
        JobSpec { suspend_grace_ms: 5, ..firm(1, "b", 0) },
        JobSpec { array: 2, array_parallel: 3, ..firm(1, "b", 0) },
        JobSpec { gpus_per_node: 65, ..firm(1, "b", 0) },
        JobSpec { group: "*".into(), ..firm(1, "b", 0) },
    ];
    for spec in contradictions {
        assert!(matches!(refusal(&mut b, spec.clone()), Refusal::Invalid(_)), "{spec:?}");
    }
    for policy in [
        Policy { order: vec![OrderBy::Age, OrderBy::Age], ..Policy::default() },
        Policy { half_life_ms: 0, ..Policy::default() },
        Policy { demotions: vec![Demotion { from: 1, to: 1, after_ms: 0 }], ..Policy::default() },
    ] {
        let answer = b.step(Event::Configure(Box::new(policy.clone()))).pop();
        assert!(matches!(answer, Some(Decision::Answer(Answer::Refused(_)))), "{policy:?}");
    }
}

/// A day with everything that is measured in time, at times that a caller sets otherwise.
fn day(set: impl Fn(u32, &mut Now)) -> (Vec<Vec<Order>>, Usage) {
    let policy = Policy { overdue_after_ms: 7_200_000, avoid_ms: 3_600_000, ..Policy::default() };
    let mut b = bench(3, policy);
    b.now.unix_ms = 1_700_000_000_000;
    let mut all = Vec::new();
    let mut moment = 0;
    let mut step = |b: &mut Bench, event: Event, seconds: u64| {
        set(moment, &mut b.now);
        moment += 1;
        let mut decisions = b.step(event);
        decisions.extend(b.wait(seconds));
        // What was ordered to be prepared runs a minute later; who is asked to go does.
        for order in orders(&decisions).into_iter().cloned().collect::<Vec<_>>() {
            let state = match order {
                Order::Prepare { .. } => Reported::Prepared,
                Order::Suspend { .. } | Order::Stop { .. } => exit(85),
                _ => continue,
            };
            let job = order.key().job;
            let same = b.core.job(job).is_some_and(|j| j.epoch() == order.key().epoch);
            if same {
                decisions.extend(b.say(job, order.key().rank.0, state));
            }
        }
        all.push(orders(&decisions).into_iter().cloned().collect());
    };
    let submit = |spec: JobSpec| Event::Submit { spec, key: String::new() };
    step(&mut b, submit(gang(2, "a", 5)), 60);
    step(&mut b, submit(gang(1, "a", 5)), 60);
    let limited = JobSpec { time_limit_ms: 5_400_000, max_restarts: 2, ..gang(1, "b", 5) };
    step(&mut b, submit(limited), 60);
    // It waits until it is overdue, then displaces.
    step(&mut b, submit(gang(3, "c", 0)), 3_600);
    let evidence = "flap".to_owned();
    let fault = Fault::Network;
    step(&mut b, Event::Health { node: NodeId(1), fault, critical: false, evidence }, 3_600);
    for _ in 0..8 {
        step(&mut b, Event::Tick, 1_800);
    }
    let mut used = Usage::default();
    b.core.charges(b.now).for_each(|charge| used.add(&charge.used));
    (all, used)
}

#[test]
fn a_clock_that_is_set_changes_nothing_but_times() {
    const DAY_MS: u64 = 86_400_000;
    let plain = day(|_, _| {});
    assert!(plain.0.iter().flatten().any(|o| matches!(o, Order::Suspend { .. })), "{:?}", plain.0);
    for at in 0..13 {
        let back = day(|moment, now| {
            if moment == at {
                now.unix_ms -= DAY_MS;
            }
        });
        assert_eq!(back, plain, "set back before event {at}");
        let ahead = day(|moment, now| now.unix_ms += if moment == at { DAY_MS } else { 0 });
        assert_eq!(ahead, plain, "set ahead before event {at}");
    }
    // The steady clock never runs back; if it did, time would stand still.
    let mut b = bench(1, Policy::default());
    let job = b.submit_spec(gang(1, "a", 0));
    b.run(job);
    b.wait(100);
    b.now.mono = firefly_types::Nanos(1);
    assert!(b.wait(1).is_empty());
    assert_eq!(b.state(job), JobState::Running);
}
