//! Tests of jobs with roles, and of jobs that share nodes, GPUs and groups.

use crate::policy_tests::{bench, bench_of, firm, gang, quota, refusal};
use crate::unit_tests::{Bench, exit, spec};
use crate::*;
use JobState::{Failed, Pending, Running, Starting, Stopped, Succeeded, Suspending};
use firefly_types::{JobId, NodeId};
use rand::{RngExt, SeedableRng};

fn shared(nodes: u32, gpus: u32) -> JobSpec {
    JobSpec { gpus_per_node: gpus, is_shared: true, user: "ann".into(), ..spec(nodes, 1, 0, 0) }
}

fn named(name: &str, spec: JobSpec) -> JobSpec {
    JobSpec { role: Some(Role { name: name.into(), ..Role::default() }), ..spec }
}

fn with_server(trainer: JobSpec, server: JobSpec) -> JobSpec {
    JobSpec { roles: vec![named("server", server)], ..named("trainer", trainer) }
}

impl Bench {
    pub(crate) fn submit_roles(&mut self, trainer: JobSpec, server: JobSpec) -> [JobId; 2] {
        let main = self.submit_spec(with_server(trainer, server));
        [main, JobId(main.0 + 1)]
    }

    pub(crate) fn run_roles(&mut self, [main, server]: [JobId; 2]) {
        (0..self.ranks(main)).for_each(|rank| _ = self.say(main, rank, Reported::Prepared));
        assert_eq!(self.state(main), Starting, "it waits for the server's addresses");
        self.run(server);
        assert_eq!(self.state(main), Running);
    }

    fn states<const N: usize>(&self, jobs: [JobId; N]) -> [JobState; N] {
        jobs.map(|job| self.state(job))
    }
}

#[test]
fn gangs_share_nodes_and_leave_idle_ones_whole() {
    let mut b = bench_of(4, Policy::default(), |info, id| info.place.leaf = id.to_string());
    let jobs = [shared(2, 1), shared(2, 2), firm(2, "bob", 0)].map(|spec| b.submit_spec(spec));
    assert_eq!(b.states(jobs), [Starting; 3]);
    assert_eq!(b.nodes_of(jobs[0]), b.nodes_of(jobs[1]));
    let gpus = |job| b.core.job(job).unwrap().attempt().unwrap().seats[0].gpus;
    assert_eq!([gpus(jobs[0]), gpus(jobs[1])], [0b1, 0b110]);
}

#[test]
fn only_a_gang_without_a_gpu_count_keeps_gpu_nodes_whole() {
    let b = bench_of(4, Policy::default(), |info, id| {
        (info.group, info.gpus) = [("gpu".into(), 4), ("cpu".into(), 0)][id as usize % 2].clone()
    });
    let shares = |group: &str, gpus, exclusive| {
        b.core.shares_nodes(&JobSpec {
            group: group.into(),
            gpus_per_node: gpus,
            exclusive,
            ..spec(2, 1, 0, 0)
        })
    };
    assert_eq!([shares("gpu", 1, false), shares("cpu", 0, false)], [true; 2]);
    assert_eq!([shares("gpu", 0, false), shares("cpu,gpu", 0, false), shares("gpu", 1, true)], [false; 3]);
}

#[test]
fn a_job_is_told_that_the_free_part_of_a_node_is_reserved() {
    let mut b = bench(1, Policy::default());
    let [_, head, small] = [shared(1, 1), shared(1, 4), shared(1, 0)].map(|spec| b.submit_spec(spec));
    assert!(b.explain(small).lines.concat().contains(&format!("reserved for {head}")));
}

#[test]
fn a_shared_gang_counts_against_a_quota_of_nodes() {
    let mut b = bench(4, Policy { quotas: vec![quota("ann", 3)], ..Policy::default() });
    let jobs = [(); 2].map(|()| b.submit_spec(shared(2, 1)));
    assert_eq!(b.states(jobs), [Starting, Pending]);
}

#[test]
fn a_shared_gang_preempts_only_what_it_needs() {
    let mut b = bench(2, Policy { quantum_ms: 0, quantum_costs: 0, ..Policy::default() });
    let small = [(); 4].map(|()| b.submit_spec(JobSpec { suspendable: true, ..shared(1, 2) }));
    small.iter().for_each(|job| b.run(*job));
    let urgent = b.submit_spec(JobSpec { priority: 5, ..shared(2, 2) });
    let victims = Vec::from_iter(small.into_iter().filter(|job| b.state(*job) == Suspending));
    assert_eq!(victims.len(), 2);
    victims.iter().for_each(|job| _ = b.end(*job, 85));
    assert_eq!(b.state(urgent), Starting);
}

#[test]
fn shares_fill_one_gpu_and_never_join_a_whole_one() {
    let mut b = bench_of(1, Policy::default(), |info, _| (info.gpus, info.slots) = (2, 8));
    let share = |gpu_share| JobSpec { gpu_share, ..shared(1, 0) };
    let jobs =
        [share(500), shared(1, 1), share(250), share(500), shared(1, 1)].map(|spec| b.submit_spec(spec));
    assert_eq!(b.states(jobs), [Starting, Starting, Starting, Pending, Pending]);
    let gpus = |b: &Bench, job| b.core.job(job).unwrap().attempt().unwrap().seats[0].gpus;
    assert_eq!([0, 1, 2].map(|index| gpus(&b, jobs[index])), [0b01, 0b10, 0b01]);
    assert!(b.explain(jobs[3]).lines.concat().contains("only 0.25 of a GPU free"));
    b.run(jobs[0]);
    b.wait(10);
    b.end(jobs[0], 0);
    assert_eq!((gpus(&b, jobs[3]), b.state(jobs[4])), (0b01, Pending));
    assert_eq!(b.core.job(jobs[0]).unwrap().days.total().gpu_ms, 5_000);
}

#[test]
fn a_job_takes_the_first_of_its_groups_that_has_room() {
    let mut b =
        bench_of(3, Policy::default(), |info, id| info.group = ["a", "b", "c"][id as usize - 1].into());
    let any = JobSpec { group: "b,a".into(), ..firm(1, "ann", 0) };
    let jobs = [(); 3].map(|()| b.submit_spec(any.clone()));
    assert_eq!((b.nodes_of(jobs[0]), b.nodes_of(jobs[1]), b.state(jobs[2])), (vec![2], vec![1], Pending));
    b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
    (1..=3).for_each(|node| _ = b.step(Event::Beat { node: NodeId(node) }));
    b.run(jobs[1]);
    b.end(jobs[1], 0);
    assert_eq!((b.nodes_of(jobs[2]), b.core.job(jobs[2]).unwrap().spec.group.as_str()), (vec![1], "a"));
    assert!(refusal(&mut b, firm(1, "ann", 0)).to_string().contains("choose from a, b, c with --group"));
    assert!(matches!(refusal(&mut b, JobSpec { group: "a,typo".into(), ..any }), Refusal::NoGroup { .. }));
}

#[test]
fn two_experiments_start_whole_and_one_after_the_other() {
    let mut b = bench(3, Policy::default());
    let [first, second] = [(); 2].map(|()| b.submit_roles(shared(1, 4), shared(1, 4)));
    assert_eq!((b.states(first), b.states(second)), ([Starting; 2], [Pending; 2]));
    assert!(b.explain(second[1]).lines.concat().contains("not enough free resources for the role"));
    b.run_roles(first);
    b.end(first[0], 0);
    assert_eq!(b.states(first), [Running; 2], "the job is over when its server is");
    b.end(first[1], 143);
    assert_eq!((b.states(first), b.states(second)), ([Succeeded; 2], [Starting; 2]));
}

#[test]
fn a_role_gives_up_the_only_node_that_suits_another() {
    let mut b = bench_of(2, Policy::default(), |info, id| info.labels = vec![format!("l{id}")]);
    b.wait(100);
    let picky = JobSpec { hardware: "(l1)".to_owned().into(), ..shared(1, 1) };
    let [trainer, server] = b.submit_roles(shared(1, 4), picky.clone());
    assert_eq!([b.nodes_of(trainer), b.nodes_of(server)], [[2], [1]]);
    let too_much = refusal(&mut b, with_server(shared(2, 4), picky)).to_string();
    assert!(too_much.contains("do not fit together"), "{too_much}");
    let too_large = refusal(&mut b, with_server(shared(1, 1), shared(1, 9))).to_string();
    assert!(too_large.starts_with("role server: no node has 9 GPUs"), "{too_large}");
}

#[test]
fn roles_avoid_a_node_with_an_outdated_agent() {
    for outdated in 1..=3 {
        let mut b = bench_of(3, Policy::default(), |info, id| info.is_outdated = id == outdated);
        let roles = b.submit_roles(shared(1, 4), shared(1, 4));
        assert_eq!(b.states(roles), [Starting; 2]);
        assert!(roles.iter().all(|role| b.nodes_of(*role) != [outdated]));
    }
}

#[test]
fn a_failed_server_restarts_alone_on_its_seat_until_its_limit() {
    let mut b = bench(2, Policy::default());
    let job @ [trainer, server] =
        b.submit_roles(shared(1, 4), JobSpec { max_restarts: 1, ranks_per_node: 2, ..shared(1, 4) });
    b.run_roles(job);
    let other = b.submit_spec(JobSpec { priority: 9, ..shared(1, 4) });
    let nodes = b.nodes_of(server);
    b.end(server, 1);
    assert_eq!(
        (b.states([trainer, server, other]), b.nodes_of(server)),
        ([Running, Starting, Pending], nodes)
    );
    assert_eq!(b.core.job(server).unwrap().attempt().unwrap().master_port, 20_001);
    b.run(server);
    let why = b.core.why(trainer, b.now);
    assert!(why[1].starts_with("its role server (j2) runs again; attempt 1 ended: rank 0"), "{why:?}");
    b.end(server, 3);
    b.end(trainer, 143);
    assert_eq!(b.states(job), [Failed; 2]);
    let main = b.core.job(trainer).unwrap();
    assert!(main.reason.starts_with("role server: rank 0 on"), "{}", main.reason);
    assert_eq!((main.epoch().0, main.attempt().unwrap().exit_code), (1, Some(3)));
}

#[test]
fn the_loss_of_a_servers_node_is_not_the_trainers_fault() {
    let mut b = bench(3, Policy::default());
    let job @ [trainer, server] = b.submit_roles(shared(1, 4), shared(1, 4));
    b.run_roles(job);
    b.end(trainer, 1);
    b.step(Event::Fenced { node: NodeId(b.nodes_of(server)[0]), by: "ann".into() });
    b.wait(5);
    assert_eq!((b.states(job), b.core.job(trainer).unwrap().failures), ([Starting; 2], 0));
}

#[test]
fn preempting_a_server_lets_the_trainer_save_first() {
    let mut b = bench_of(2, Policy { quantum_ms: 0, quantum_costs: 0, ..Policy::default() }, |info, id| {
        info.gpus *= id
    });
    let job @ [trainer, server] = b.submit_roles(JobSpec { suspendable: true, ..shared(1, 1) }, shared(1, 8));
    b.run_roles(job);
    let urgent = b.submit_spec(JobSpec { priority: 5, ..shared(1, 8) });
    assert_eq!(b.states(job), [Suspending, Running]);
    b.end(trainer, 85);
    b.end(server, 143);
    assert_eq!(b.states([trainer, server, urgent]), [Pending, Pending, Starting]);
}

#[test]
fn roles_preempt_for_all_of_them_or_not_at_all() {
    for (second, expected) in [(gang(1, "bob", 0), Suspending), (firm(1, "bob", 0), Running)] {
        let mut b = bench(2, Policy { quantum_ms: 0, quantum_costs: 0, ..Policy::default() });
        let others = [gang(1, "bob", 0), second].map(|spec| b.submit_spec(spec));
        others.iter().for_each(|job| b.run(*job));
        b.submit_roles(JobSpec { priority: 5, ..shared(1, 4) }, shared(1, 4));
        assert_eq!(b.states(others), [expected; 2]);
    }
}

#[test]
fn requests_go_to_the_whole_job() {
    let mut b = bench(2, Policy { max_finished_jobs: 1, ..Policy::default() });
    let job @ [trainer, server] = b.submit_roles(JobSpec { hold: true, ..shared(1, 1) }, shared(1, 1));
    b.step(Event::SetPriority { job: server, priority: 7 });
    b.step(Event::Resume { job: server });
    assert_eq!(job.map(|id| b.core.job(id).unwrap().priority), [7; 2]);
    b.run_roles(job);
    let reason = String::new;
    for event in [
        Event::Stop { job: server, reason: reason() },
        Event::Hold { job: server, reason: reason() },
        Event::Suspend { job: server, reason: reason() },
    ] {
        assert!(matches!(b.step(event).pop(), Some(Decision::Answer(Answer::Refused(_)))));
    }
    b.step(Event::Stop { job: trainer, reason: String::new() });
    job.iter().for_each(|role| _ = b.end(*role, 143));
    assert_eq!(b.states(job), [Stopped; 2]);
    b.step(Event::Requeue { job: trainer, reason: String::new(), hold: false });
    b.wait(5);
    assert_eq!(b.states(job), [Starting; 2]);
}

/// Roles in two groups compete, with failing servers, rebooting nodes and restarts of the scheduler.
#[test]
fn a_hundred_competing_jobs_with_roles_all_end_and_leave_nothing() {
    for seed in 0..4 {
        let rng = &mut rand_chacha::ChaCha8Rng::seed_from_u64(seed);
        let policy = Policy {
            preset: Some(Preset::ALL[seed as usize]),
            quantum_ms: 20_000,
            quantum_costs: 0,
            ..Policy::default()
        };
        let mut b = bench_of(6, policy, |info, id| info.group = ["a", "b"][id as usize % 2].into());
        for _ in 0..100 {
            let mut role = || JobSpec {
                group: ["a", "b"][rng.random_range(0..2)].into(),
                user: ["ann", "bob"][rng.random_range(0..2)].into(),
                priority: rng.random_range(0..3),
                suspendable: rng.random(),
                max_restarts: 2,
                ..shared(rng.random_range(1..=3), rng.random_range(1..=2))
            };
            b.submit_roles(role(), role());
        }
        for round in 0.. {
            let active = Vec::from_iter(b.core.active.iter().copied());
            if b.core.jobs().all(|job| job.state.is_final()) {
                break;
            }
            assert!(round < 5_000, "seed {seed}: deadlock");
            for id in active {
                let (job, luck) = (b.core.job(id).unwrap().clone(), rng.random_range(0..30));
                let state = match job.attempt().unwrap().stage {
                    Stage::Preparing => Reported::Prepared,
                    Stage::Suspending | Stage::Ending => exit(85),
                    Stage::Running if luck == 0 => exit(1),
                    Stage::Running if luck > 18 && !job.spec.is_side_role() => exit(0),
                    _ => continue,
                };
                for slot in job.attempt().unwrap().ranks.iter().filter(|slot| slot.state.is_live()) {
                    let report = RankReport {
                        key: job.key_of(slot.rank),
                        state: state.clone(),
                        pid: 1,
                        master_port: 1,
                        ports: Vec::new(),
                    };
                    b.core.step(Event::Rank { node: slot.node, report, more: false }, b.now);
                }
            }
            if rng.random_ratio(1, 20) {
                let node = rng.random_range(1..=6);
                b.join(node, b.core.node(NodeId(node)).unwrap().record.info.clone(), Vec::new());
            }
            if rng.random_ratio(1, 50) {
                b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
                (1..=6).for_each(|node| _ = b.step(Event::Beat { node: NodeId(node) }));
            }
            b.wait(10);
        }
        assert!(b.core.nodes().all(Node::idle), "seed {seed}");
    }
}
