//! Every reason for which a job can wait, and the change that is said to help: it is made, and the
//! job starts.

use crate::policy_tests::{bench, bench_of, firm, gang, quota};
use crate::unit_tests::{Bench, exit, spec};
use crate::*;
use firefly_types::JobId;
use std::collections::BTreeMap;

impl Bench {
    /// A job comes to its end, wherever it stands.
    fn finish(&mut self, job: JobId) {
        match self.state(job) {
            JobState::Starting => {
                self.run(job);
                self.end(job, 0);
            }
            JobState::Running => drop(self.end(job, 0)),
            JobState::Suspending => drop(self.end(job, 85)),
            _ => drop(self.step(Event::Stop { job, reason: "enough".into() })),
        }
    }

    fn maintain<const N: usize>(&mut self, nodes: [u32; N], from_s: u64, until_s: u64) {
        let at = |seconds: u64| self.now.unix_ms + 1_000 * seconds;
        let (from_unix_ms, until_unix_ms) = (at(from_s), at(until_s));
        let nodes = nodes.map(firefly_types::NodeId).into();
        let window = Maintenance {
            id: 1,
            nodes,
            from_unix_ms,
            until_unix_ms,
            reason: "fans".into(),
            team: String::new(),
        };
        self.step(Event::Maintain(window));
    }

    fn add_node(&mut self, id: u32, zone: &str) {
        let place = Place { zone: zone.into(), ..Place::default() };
        let info = NodeInfo { slots: 4, cores: 4, gpus: 4, place, ..NodeInfo::default() };
        self.join(id, info, Vec::new());
    }

    /// Makes the change that an explanation names. `one`: which, where any one of several will do.
    fn apply(&mut self, job: JobId, why: &Explanation, one: usize) {
        match &why.change {
            Change::None => {}
            Change::Resume => drop(self.step(Event::Resume { job })),
            Change::End(other) => self.finish(*other),
            Change::Proof(nodes) => nodes.iter().for_each(|n| self.add_node(n.0, "")),
            Change::Wait => drop(self.wait(why.latest.unwrap().as_secs() + 1)),
            Change::Quota { jobs, .. } => jobs.iter().for_each(|j| self.finish(*j)),
            Change::OneOf(jobs) => self.finish(*jobs.iter().nth(one).unwrap()),
            Change::MoreNodes(n) => (0..*n).for_each(|i| self.add_node(100 + i, "z1")),
            Change::Free { jobs, .. } => jobs.iter().for_each(|j| self.finish(*j)),
        }
    }

    fn running(&mut self, spec: JobSpec) -> JobId {
        let job = self.submit_spec(spec);
        self.run(job);
        job
    }
}

/// A site that will have so many nodes, and takes jobs for all of them already.
fn will_have(nodes: u32) -> Policy {
    let groups = [(String::new(), GroupPolicy { nodes, standbys: 0 })].into();
    Policy { groups, ..Policy::default() }
}

/// A cluster in which a job waits for this reason, and how many of the named changes will do, each
/// by itself. A new reason without a case here does not compile.
fn waits_for(binding: &Binding) -> (Bench, JobId, usize) {
    match binding {
        Binding::None => {
            let mut b = bench(1, Policy::default());
            let job = b.submit_spec(gang(1, "a", 0));
            (b, job, 1)
        }
        Binding::Held => {
            let mut b = bench(0, Policy::default());
            let job = b.submit_spec(gang(1, "a", 0));
            b.step(Event::Hold { job, reason: String::new() });
            b.add_node(1, "");
            (b, job, 1)
        }
        Binding::MainRole(_) => {
            let mut b = bench(1, Policy::default());
            let roles @ [_, server] = b.submit_roles(spec(1, 1, 0, 0), spec(1, 1, 0, 0));
            b.run_roles(roles);
            b.end(server, 0);
            (b, server, 0)
        }
        Binding::Dependency(_) => {
            let mut b = bench(2, Policy::default());
            let other = b.running(firm(1, "a", 0));
            let after = vec![Dependency::on(other, After::Success)];
            let job = b.submit_spec(JobSpec { after, ..firm(1, "a", 0) });
            (b, job, 1)
        }
        Binding::Unproven => {
            let mut b = Bench::with(Policy { silent_after_ms: 0, ..Policy::default() }, &[]);
            b.add_node(1, "");
            b.add_node(2, "");
            let job = b.running(firm(1, "a", 0));
            let node = b.core.job(job).unwrap().attempt().unwrap().master();
            b.step(Event::Gone { node });
            b.wait(70);
            b.wait(5);
            (b, job, 1)
        }
        Binding::Delay => {
            let mut b = bench(1, Policy::default());
            let job = b.running(JobSpec { max_restarts: 9, ..firm(1, "a", 0) });
            b.end(job, 1);
            (b, job, 1)
        }
        Binding::Array => {
            let mut b = bench(4, Policy::default());
            let first = b.submit_spec(JobSpec { array: 3, array_parallel: 2, ..firm(1, "a", 0) });
            (b, JobId(first.0 + 2), 2)
        }
        Binding::Quota => {
            let mut b = bench(9, Policy { quotas: vec![quota("a", 4)], ..Policy::default() });
            for nodes in [1, 2, 1] {
                b.running(firm(nodes, "a", 0));
            }
            let job = b.submit_spec(firm(3, "a", 0));
            (b, job, 1)
        }
        Binding::CrossZone => {
            let zone = |info: &mut NodeInfo, id: u32| info.place.zone = format!("z{}", id.div_ceil(2));
            let mut b = bench_of(12, Policy { cross_zone_jobs: 2, ..Policy::default() }, zone);
            b.running(firm(3, "a", 0));
            b.running(firm(3, "b", 0));
            let job = b.submit_spec(firm(3, "c", 0));
            (b, job, 2)
        }
        Binding::TooFewNodes => {
            let zone = |info: &mut NodeInfo, id: u32| info.place.zone = format!("z{}", id.div_ceil(2));
            let mut b = bench_of(3, will_have(4), zone);
            let job = b.submit_spec(JobSpec { one_zone: true, ..firm(4, "a", 0) });
            (b, job, 1)
        }
        Binding::Maintenance => {
            let mut b = bench(2, Policy::default());
            b.maintain([1], 60, 600);
            let job = b.submit_spec(firm(2, "a", 0));
            (b, job, 1)
        }
        Binding::Budget => {
            let mut b = crate::team_tests::lab(&["H100"], |team| team.budget_gpu_hours = Some(0));
            let job = b.submit_spec(crate::team_tests::gpus("ann", 1, ""));
            (b, job, 0)
        }
        Binding::Reservation => {
            let mut b = crate::team_tests::lab(&["H100"], |_| {});
            b.reserve_for("vision", 1, 0);
            let job = b.submit_spec(firm(1, "eve", 0));
            (b, job, 1)
        }
        Binding::Standbys => {
            let groups = [(String::new(), GroupPolicy { nodes: 4, standbys: 1 })].into();
            let mut b = bench(4, Policy { groups, ..Policy::default() });
            b.running(firm(1, "a", 0));
            b.running(firm(2, "a", 0));
            let job = b.submit_spec(firm(1, "b", 0));
            (b, job, 1)
        }
        Binding::NoRoom => {
            let mut b = bench(4, Policy::default());
            for nodes in [1, 1, 2] {
                b.running(firm(nodes, "a", 0));
            }
            let job = b.submit_spec(gang(3, "b", 0));
            (b, job, 1)
        }
        Binding::Behind(_) => {
            let mut b = bench(2, Policy::default());
            b.running(firm(1, "a", 0));
            b.submit_spec(firm(2, "b", 0));
            let job = b.submit_spec(firm(1, "c", 0));
            (b, job, 1)
        }
    }
}

#[test]
fn the_change_that_is_named_for_each_reason_helps() {
    let any = JobId(0);
    let reasons = [
        Binding::None,
        Binding::Held,
        Binding::Dependency(any),
        Binding::MainRole(any),
        Binding::Unproven,
        Binding::Delay,
        Binding::Array,
        Binding::Quota,
        Binding::CrossZone,
        Binding::TooFewNodes,
        Binding::Maintenance,
        Binding::Budget,
        Binding::Reservation,
        Binding::Standbys,
        Binding::NoRoom,
        Binding::Behind(any),
    ];
    for reason in reasons {
        let (b, job, ways) = waits_for(&reason);
        let why = b.explain(job);
        assert_eq!(
            std::mem::discriminant(&why.binding),
            std::mem::discriminant(&reason),
            "{reason:?}: {why:#?}"
        );
        for way in 0..ways {
            let mut b = Bench { core: b.core.clone(), now: b.now };
            assert_eq!(b.state(job) == JobState::Starting, reason == Binding::None, "{reason:?}");
            b.apply(job, &why, way);
            assert_eq!(b.state(job), JobState::Starting, "{reason:?}, way {way}: {why:#?}");
        }
    }
}

#[test]
fn behind_a_head_other_nodes_help_than_those_that_it_waits_for() {
    let mut b = bench(3, Policy::default());
    let running = [1, 2, 3].map(|_| b.running(firm(1, "a", 0)));
    let head = b.submit_spec(firm(2, "b", 0));
    let next = b.submit_spec(firm(1, "c", 0));
    let Change::Free { jobs: first, .. } = b.explain(head).change else { panic!() };
    let Change::Free { jobs, .. } = b.explain(next).change else { panic!() };
    assert_eq!((first.len(), jobs.len()), (2, 1));
    assert!(first.is_disjoint(&jobs) && running.iter().all(|j| first.contains(j) || jobs.contains(j)));
    jobs.iter().for_each(|j| b.finish(*j));
    assert_eq!([b.state(head), b.state(next)], [JobState::Pending, JobState::Starting]);
}

#[test]
fn more_quota_helps_as_much_as_an_end() {
    let (mut b, job, _) = waits_for(&Binding::Quota);
    let Change::Quota { user, jobs } = b.explain(job).change else { panic!() };
    assert_eq!((user.as_str(), jobs.len()), ("a", 2), "the fewest that are enough: 4 - 1 - 2 + 3 <= 4");
    let quotas = vec![quota("a", 7)];
    b.step(Event::Configure(Box::new(Policy { quotas, ..b.core.policy().clone() })));
    assert_eq!(b.state(job), JobState::Starting);
}

#[test]
fn what_is_said_about_time_is_kept() {
    let limit = |minutes: u64| JobSpec { time_limit_ms: minutes * 60_000, ..firm(1, "a", 0) };
    let mut b = bench(3, Policy::default());
    let running: BTreeMap<JobId, u64> = [10, 20, 30].map(|m| (b.running(limit(m)), m)).into();
    let job = b.submit_spec(firm(2, "b", 0));
    let why = b.explain(job);
    assert_eq!(why.latest.map(|l| l.as_secs()), Some(1_200), "the two that end first: {why:#?}");
    let Change::Free { jobs, nodes } = &why.change else { panic!("{why:#?}") };
    assert_eq!(jobs.iter().map(|j| running[j]).collect::<Vec<_>>(), [10, 20]);
    assert_eq!(nodes.len(), 2);
    for _ in 0..2 {
        b.wait(600);
        for job in running.keys() {
            if b.core.job(*job).unwrap().attempt().unwrap().cause == Some(EndCause::TimeLimit)
                && b.state(*job) == JobState::Running
            {
                b.say(*job, 0, exit(143));
            }
        }
    }
    assert_eq!(b.state(job), JobState::Starting);
}

#[test]
fn who_gives_way_may_take_its_own_time_to_save() {
    let mut b = bench(1, Policy::default());
    b.running(JobSpec { suspend_grace_ms: 90_000, ..gang(1, "a", 0) });
    let job = b.submit_spec(firm(1, "b", 1));
    let why = b.explain(job);
    let turn = b.core.policy().quantum_ms / 1_000;
    assert_eq!(why.latest.map(|l| l.as_secs()), Some(turn + 90), "{why:#?}");
}

#[test]
fn maintenance_is_named_while_it_comes_and_while_it_lasts() {
    let mut b = bench(2, will_have(3));
    b.maintain([1, 2], 60, 600);
    let job = b.submit_spec(firm(1, "a", 0));
    for (waited, left) in [(0, 600), (100, 500)] {
        b.wait(waited);
        let why = b.explain(job);
        assert_eq!((&why.binding, &why.change), (&Binding::Maintenance, &Change::Wait), "{why:#?}");
        assert_eq!(why.latest.map(|l| l.as_secs()), Some(left));
        assert!(why.lines.iter().any(|line| line.contains("(fans) makes")), "{why:#?}");
    }
    // Maintenance is not what a job waits for that is too large without it, too.
    let large = b.submit_spec(firm(3, "a", 0));
    assert_eq!(b.explain(large).change, Change::MoreNodes(3));
}

#[test]
fn who_has_its_turn_gives_way_when_that_is_over() {
    // By its quantum, and by its time slice.
    for priority in [1, 0] {
        let mut b = bench(1, Policy::default());
        let running = b.running(gang(1, "a", 0));
        let job = b.submit_spec(firm(1, "b", priority));
        b.wait(1);
        let why = b.explain(job);
        let latest = why.latest.unwrap_or_else(|| panic!("{why:#?}"));
        let turn = latest.as_secs() - u64::from(b.core.policy().suspend_grace_ms) / 1_000;
        b.wait(turn - 1);
        assert_eq!(b.state(running), JobState::Running, "{turn} s: {why:#?}");
        b.wait(1);
        assert_eq!(b.state(running), JobState::Suspending, "{turn} s: {why:#?}");
    }
}
