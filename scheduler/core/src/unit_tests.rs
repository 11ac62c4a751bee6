//! Promises one by one.

use crate::*;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId, Rank};
use std::time::Duration;

/// A core with nodes, driven event by event; every invariant is checked after each.
pub(crate) struct Bench {
    pub(crate) core: Core,
    pub(crate) now: Now,
}

impl Bench {
    fn new(slots: &[u32]) -> Self {
        Self::with(Policy::default(), slots)
    }

    pub(crate) fn with(policy: Policy, slots: &[u32]) -> Self {
        let core = Core::new(policy);
        let mut bench = Self { core, now: Now { mono: Nanos(1), unix_ms: 1 } };
        for (i, slots) in slots.iter().enumerate() {
            bench.hello(u32::try_from(i).unwrap() + 1, *slots, Vec::new());
        }
        bench
    }

    pub(crate) fn hello(&mut self, node: u32, slots: u32, inventory: Vec<RankReport>) -> Vec<Decision> {
        let info = NodeInfo { slots, cores: slots, ..NodeInfo::default() };
        self.join(node, info, inventory)
    }

    pub(crate) fn join(&mut self, node: u32, info: NodeInfo, inventory: Vec<RankReport>) -> Vec<Decision> {
        self.step(Event::Hello { node: NodeId(node), info, inventory })
    }

    pub(crate) fn step(&mut self, event: Event) -> Vec<Decision> {
        let decisions = self.core.step(event, self.now);
        self.core.check().unwrap();
        decisions
    }

    /// Time passes; `beat` nodes are heard.
    pub(crate) fn pass(&mut self, time: Duration, beat: &[u32]) -> Vec<Decision> {
        self.now.mono = self.now.mono.after(time);
        self.now.unix_ms += u64::try_from(time.as_millis()).unwrap();
        for node in beat {
            self.step(Event::Beat { node: NodeId(*node) });
        }
        self.step(Event::Tick)
    }

    fn submit(&mut self, nodes: u32, each: u32, priority: i32, max_restarts: u32) -> JobId {
        self.submit_spec(spec(nodes, each, priority, max_restarts))
    }

    pub(crate) fn submit_spec(&mut self, spec: JobSpec) -> JobId {
        match self.step(Event::Submit { spec, key: String::new() }).pop() {
            Some(Decision::Answer(Answer::Job(id))) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn say(&mut self, job: JobId, rank: u32, state: Reported) -> Vec<Decision> {
        let attempt = self.core.job(job).unwrap().attempt().unwrap();
        let node = attempt.ranks[rank as usize].node;
        let key = RankKey { job, epoch: attempt.epoch, rank: Rank(rank) };
        let report = RankReport { key, state, pid: 7, master_port: 20_001, ports: Vec::new() };
        self.step(Event::Rank { node, report, more: false })
    }

    pub(crate) fn state(&self, job: JobId) -> JobState {
        self.core.job(job).unwrap().state
    }

    /// Ranks of the newest attempt.
    pub(crate) fn ranks(&self, job: JobId) -> u32 {
        u32::try_from(self.core.job(job).unwrap().attempt().unwrap().ranks.len()).unwrap()
    }

    pub(crate) fn run(&mut self, job: JobId) {
        for rank in 0..self.ranks(job) {
            self.say(job, rank, Reported::Prepared);
        }
        assert_eq!(self.state(job), JobState::Running);
    }
}

pub(crate) fn spec(nodes: u32, each: u32, priority: i32, max_restarts: u32) -> JobSpec {
    JobSpec {
        command: vec!["x".into()],
        nodes,
        ranks_per_node: each,
        priority,
        max_restarts,
        ..JobSpec::default()
    }
}

pub(crate) fn orders(decisions: &[Decision]) -> Vec<&Order> {
    decisions
        .iter()
        .filter_map(|d| match d {
            Decision::Order { order, .. } => Some(order),
            _ => None,
        })
        .collect()
}

pub(crate) fn exit(code: i32) -> Reported {
    Reported::Exited(Exit { code: Some(code), ..Exit::default() })
}

#[test]
fn a_cluster_stop_requeues_jobs_without_using_a_restart() {
    for (requeue, no_requeue, state) in
        [(true, false, JobState::Pending), (true, true, JobState::Stopped), (false, false, JobState::Stopped)]
    {
        for code in [0, 143] {
            let mut b = Bench::new(&[4, 4]);
            let job = b.submit_spec(JobSpec { no_requeue, ..spec(1, 1, 0, 0) });
            b.run(job);
            b.step(Event::Close { reason: "stop".into(), requeue });
            b.say(job, 0, exit(code));
            b.pass(Duration::from_secs(1), &[1, 2]);
            assert_eq!((b.state(job), b.core.job(job).unwrap().failures), (state, 0));
        }
    }
}

#[test]
fn the_barrier_opens_when_the_last_rank_is_held() {
    let mut b = Bench::new(&[2, 2]);
    let job = b.submit(2, 2, 0, 0);
    for rank in 0..3 {
        let d = b.say(job, rank, Reported::Prepared);
        assert!(orders(&d).is_empty(), "{d:?}");
    }
    let d = b.say(job, 3, Reported::Prepared);
    assert!(matches!(d[0], Decision::Persist(_)), "the intent comes first: {d:?}");
    let starts = orders(&d);
    assert_eq!(starts.len(), 4);
    assert!(starts.iter().all(|o| matches!(o, Order::Start { master: NodeId(1), master_port: 20_001, .. })));
    for rank in 0..4 {
        b.say(job, rank, Reported::Running);
        assert_eq!(b.state(job), JobState::Running);
        b.say(job, rank, exit(0));
    }
    assert_eq!(b.state(job), JobState::Succeeded);
}

#[test]
fn a_death_is_named_and_the_job_restarts_with_the_next_epoch() {
    let mut b = Bench::new(&[1, 1]);
    let job = b.submit(2, 1, 0, 1);
    b.run(job);
    let d = b.say(job, 1, Reported::Exited(Exit { signal: Some(9), ..Exit::default() }));
    assert!(matches!(orders(&d)[..], [Order::Stop { key: RankKey { rank: Rank(0), .. }, .. }]), "{d:?}");
    b.say(job, 0, exit(143));
    let j = b.core.job(job).unwrap();
    assert_eq!(j.attempts[0].end_reason, "rank 1 on n2 was killed by signal 9 (SIGKILL)");
    assert_eq!(j.state, JobState::Pending);
    b.pass(Duration::from_secs(2), &[1, 2]);
    assert_eq!(b.core.job(job).unwrap().epoch(), AttemptEpoch(2));
    b.run(job);
    b.say(job, 0, exit(3));
    b.say(job, 1, exit(0));
    let j = b.core.job(job).unwrap();
    assert_eq!((j.state, j.failures), (JobState::Failed, 1));
    assert_eq!(j.reason, "rank 0 on n1 exited with code 3 (the restart limit of 1 is reached)");
}

#[test]
fn a_lost_node_costs_no_restart_and_the_next_attempt_waits_for_proof() {
    let mut b = Bench::new(&[1, 1, 1]);
    let job = b.submit(2, 1, 0, 0);
    b.run(job);
    b.pass(Duration::from_secs(61), &[1, 3]);
    assert_eq!(b.core.job(job).unwrap().attempt().unwrap().cause, Some(EndCause::NodeLost));
    b.say(job, 0, exit(143));
    b.pass(Duration::from_secs(2), &[1, 3]);
    assert_eq!(b.state(job), JobState::Pending, "rank 1 may still run on n2");
    let why = b.core.why(job, b.now).join("\n");
    assert!(why.contains("rank 1 of attempt 1 may still run on n2"), "{why}");
    // The node comes back and knows nothing of it: that is the proof.
    b.hello(2, 1, Vec::new());
    assert_eq!(b.core.job(job).unwrap().epoch(), AttemptEpoch(2));
}

#[test]
fn the_orphan_lease_is_proof_too() {
    let mut b = Bench::new(&[1, 1, 1]);
    let job = b.submit(2, 1, 0, 0);
    b.run(job);
    b.pass(Duration::from_secs(61), &[1, 3]);
    b.say(job, 0, exit(143));
    b.pass(Duration::from_secs(560), &[1, 3]);
    assert_eq!(b.state(job), JobState::Pending);
    b.pass(Duration::from_secs(10), &[1, 3]);
    let j = b.core.job(job).unwrap();
    assert_eq!((j.epoch(), j.failures), (AttemptEpoch(2), 0));
}

#[test]
fn a_large_job_is_not_starved_by_small_ones_behind_it() {
    let mut b = Bench::new(&[2, 2]);
    let first = b.submit(1, 2, 0, 0);
    let large = b.submit(2, 2, 0, 0);
    let small = b.submit(1, 1, 0, 0);
    assert_eq!(
        [b.state(first), b.state(large), b.state(small)],
        [JobState::Starting, JobState::Pending, JobState::Pending]
    );
    let why = b.core.why(small, b.now).join("\n");
    assert!(why.contains(&format!("free nodes are reserved for {large} (priority 0)")), "{why}");
    let why = b.core.why(large, b.now).join("\n");
    assert!(why.contains("n1: 0 of 2 slots free (used by j1)"), "{why}");
    // Higher priority goes first.
    let urgent = b.submit(1, 1, 5, 0);
    assert_eq!(b.state(urgent), JobState::Starting);
}

#[test]
fn a_job_larger_than_the_cluster_waits_without_holding_back_others() {
    let groups = [(String::new(), GroupPolicy { nodes: 3, standbys: 0 })].into();
    let mut b = Bench::with(Policy { groups, ..Policy::default() }, &[2]);
    let huge = b.submit(3, 1, 9, 0);
    let small = b.submit(1, 1, 0, 0);
    assert_eq!([b.state(huge), b.state(small)], [JobState::Pending, JobState::Starting]);
    let why = b.core.why(huge, b.now).join("\n");
    assert!(why.contains("it needs 2 more with at least 1 slot"), "{why}");
}

#[test]
fn a_crash_loop_slows_down() {
    let mut b = Bench::new(&[1]);
    let job = b.submit(1, 1, 0, 10);
    let mut delays = Vec::new();
    for _ in 0..6 {
        b.run(job);
        b.say(job, 0, exit(1));
        delays.push(b.core.job(job).unwrap().delay_ms);
        b.pass(Duration::from_millis(*delays.last().unwrap()), &[1]);
    }
    assert_eq!(delays, [1_000, 2_000, 4_000, 8_000, 16_000, 32_000]);
}

#[test]
fn a_restarted_scheduler_adopts_what_runs() {
    let mut b = Bench::new(&[1, 1]);
    let job = b.submit(2, 1, 0, 0);
    b.run(job);
    b.core = Core::restore(Policy::default(), b.core.records(), b.now);
    b.core.check().unwrap();
    let key = |rank| RankKey { job, epoch: AttemptEpoch(1), rank: Rank(rank) };
    let report =
        |rank, state| RankReport { key: key(rank), state, pid: 1, master_port: 0, ports: Vec::new() };
    assert!(orders(&b.hello(1, 1, vec![report(0, Reported::Running)])).is_empty());
    // The start order to n2 was lost with the old scheduler.
    let d = b.hello(2, 1, vec![report(1, Reported::Prepared)]);
    assert!(matches!(orders(&d)[..], [Order::Start { .. }]), "{d:?}");
    b.say(job, 0, exit(0));
    b.say(job, 1, exit(0));
    assert_eq!(b.state(job), JobState::Succeeded);
}

#[test]
fn a_rank_of_an_older_attempt_is_ended_at_once() {
    let mut b = Bench::new(&[1]);
    let job = b.submit(1, 1, 0, 1);
    b.run(job);
    b.say(job, 0, exit(1));
    b.pass(Duration::from_secs(1), &[1]);
    let key = RankKey { job, epoch: AttemptEpoch(1), rank: Rank(0) };
    let stale = RankReport { key, state: Reported::Running, pid: 1, master_port: 0, ports: Vec::new() };
    let d = b.step(Event::Rank { node: NodeId(1), report: stale, more: false });
    assert!(matches!(orders(&d)[..], [Order::Stop { grace: Duration::ZERO, .. }]), "{d:?}");
}

#[test]
fn one_key_is_one_job_and_nonsense_is_refused() {
    let mut b = Bench::new(&[]);
    let submit = |b: &mut Bench, key: &str, spec| b.step(Event::Submit { spec, key: key.into() }).pop();
    let first = submit(&mut b, "a", spec(1, 1, 0, 0));
    assert_eq!(submit(&mut b, "a", spec(1, 1, 0, 0)), first);
    assert_ne!(submit(&mut b, "b", spec(1, 1, 0, 0)), first);
    let named = |name: &str| JobSpec { name: name.into(), ..spec(1, 1, 0, 0) };
    let env = |key: &str| JobSpec { env: [(key.into(), "x".into())].into(), ..spec(1, 1, 0, 0) };
    for bad in [
        spec(0, 1, 0, 0),
        spec(1, 0, 0, 0),
        spec(u32::MAX, u32::MAX, 0, 0),
        JobSpec { command: vec![], ..spec(1, 1, 0, 0) },
        JobSpec { working_directory: "here".into(), ..spec(1, 1, 0, 0) },
        JobSpec { command: vec!["a\0b".into()], ..spec(1, 1, 0, 0) },
        named("j3"),
        named("12"),
        env("RANK"),
        env("A=B"),
        env(""),
    ] {
        let answer = submit(&mut b, "", bad.clone());
        assert!(matches!(answer, Some(Decision::Answer(Answer::Refused(Refusal::Invalid(_))))), "{bad:?}");
    }
    let d = b.step(Event::Stop { job: JobId(99), reason: String::new() }).pop();
    assert_eq!(d, Some(Decision::Answer(Answer::Refused(Refusal::NoJob(JobId(99))))));
}

#[test]
fn a_stop_ends_every_rank_and_wins_over_a_restart() {
    let mut b = Bench::new(&[1, 1]);
    let job = b.submit(2, 1, 0, 5);
    b.run(job);
    b.say(job, 1, exit(1));
    b.step(Event::Stop { job, reason: "enough".into() });
    assert_eq!(b.state(job), JobState::Stopping);
    b.say(job, 0, exit(143));
    assert_eq!(b.state(job), JobState::Stopped);
    assert_eq!(b.core.job(job).unwrap().reason, "enough");
}

#[test]
fn a_cordoned_node_keeps_its_ranks_and_gets_no_new_ones() {
    let mut b = Bench::new(&[2]);
    let job = b.submit(1, 1, 0, 0);
    b.step(Event::Cordon { node: NodeId(1), cordon: true, reason: "fan".into() });
    b.run(job);
    let second = b.submit(1, 1, 0, 0);
    assert_eq!(b.state(second), JobState::Pending);
    assert!(b.core.why(second, b.now).join("\n").contains("n1 is cordoned: fan"));
    b.step(Event::Cordon { node: NodeId(1), cordon: false, reason: String::new() });
    assert_eq!(b.state(second), JobState::Starting);
}

#[test]
fn a_node_is_removed_once_nothing_can_run_on_it() {
    let mut b = Bench::new(&[1, 1]);
    let job = b.submit(2, 1, 0, 0);
    b.run(job);
    let node = NodeId(2);
    let refused = |b: &mut Bench, why: &str| match b.step(Event::RemoveNode { node }).pop() {
        Some(Decision::Answer(Answer::Refused(refusal))) => {
            assert!(refusal.to_string().contains(why), "{refusal}")
        }
        other => panic!("{other:?}"),
    };
    refused(&mut b, "is connected");
    b.step(Event::Gone { node });
    refused(&mut b, "may still be running j1");
    b.say(job, 0, exit(0));
    b.say(job, 1, exit(0));
    b.step(Event::Gone { node });
    let decisions = b.step(Event::RemoveNode { node });
    assert!(decisions.contains(&Decision::Persist(Record::RemoveNode(node))), "{decisions:?}");
    assert_eq!(b.core.nodes().count(), 1);
    refused(&mut b, "no node n2");
    b.hello(2, 1, Vec::new());
    assert_eq!(b.core.nodes().count(), 2, "it has come back after all");
}

#[test]
fn a_node_that_cannot_prepare_a_rank_is_set_aside_and_the_job_goes_elsewhere() {
    let mut b = Bench::new(&[4, 4, 4]);
    let job = b.submit(1, 1, 0, 0);
    let node = b.core.job(job).unwrap().attempt().unwrap().master();
    let detail = format!("{node} cannot prepare it: No space left on device");
    b.say(job, 0, Reported::Exited(Exit { detail, node_failed: true, ..Exit::default() }));
    let cordon = b.core.node(node).unwrap().record.cordon.clone();
    assert!(cordon.is_some_and(|c| c.contains("No space left") && c.contains("ff node uncordon")));
    b.pass(Duration::from_secs(2), &[1, 2, 3]);
    let again = b.core.job(job).unwrap();
    assert_eq!((again.state, again.failures, again.epoch()), (JobState::Starting, 0, AttemptEpoch(2)));
    assert_ne!(again.attempt().unwrap().master(), node);
    // What the job itself cannot do is its own failure.
    b.say(job, 0, exit(126));
    assert_eq!(b.state(job), JobState::Failed);
}

#[test]
fn a_rank_that_its_node_ends_is_no_failure_and_no_success_of_the_job() {
    let by_node =
        |code, signal| Reported::Exited(Exit { code, signal, node_failed: true, ..Exit::default() });
    let without_shim = Reported::Exited(Exit { detail: "its shim was killed".into(), ..Exit::default() });
    for end in [by_node(None, Some(15)), by_node(Some(0), None), by_node(Some(1), None), without_shim] {
        let mut b = Bench::new(&[4]);
        let job = b.submit(1, 1, 0, 0);
        b.run(job);
        b.say(job, 0, end.clone());
        b.pass(Duration::from_secs(2), &[1]);
        let again = b.core.job(job).unwrap();
        assert_eq!((again.state, again.failures, again.epoch().0), (JobState::Starting, 0, 2), "{end:?}");
    }
}

#[test]
fn a_rank_that_fails_because_its_peers_node_is_gone_is_no_failure_of_the_job() {
    let lease = Duration::from_millis(Policy::default().agent_lease_ms);
    let shut_down = Reported::Exited(Exit { signal: Some(15), node_failed: true, ..Exit::default() });
    for news in ["shut down", "back without it", "silent", "stopped as ordered"] {
        let mut b = Bench::new(&[4, 4]);
        let job = b.submit(2, 1, 0, 0);
        b.run(job);
        let node = |b: &Bench, rank: usize| b.core.job(job).unwrap().attempt().unwrap().ranks[rank].node.0;
        let (survivor, gone) = (node(&b, 0), node(&b, 1));
        b.say(job, 0, exit(1));
        match news {
            "shut down" => b.say(job, 1, shut_down.clone()),
            "back without it" => b.hello(gone, 4, Vec::new()),
            "silent" => {
                b.pass(lease + Duration::from_secs(1), &[survivor]);
                b.hello(gone, 4, Vec::new())
            }
            _ => b.say(job, 1, Reported::Exited(Exit { signal: Some(15), ..Exit::default() })),
        };
        assert_eq!(b.state(job) == JobState::Failed, news == "stopped as ordered", "{news}");
    }
}

#[test]
fn what_no_node_can_ever_give_is_refused_once_nodes_have_stopped_coming() {
    let mut b = Bench::new(&[2, 4]);
    let wish = |spec: JobSpec| Event::Submit { spec, key: String::new() };
    let refused = |b: &mut Bench, spec| match b.step(wish(spec)).pop() {
        Some(Decision::Answer(Answer::Refused(refusal))) => refusal.to_string(),
        _ => String::new(),
    };
    assert_eq!(refused(&mut b, spec(1, 9, 0, 0)), "", "more may come");
    b.pass(Duration::from_secs(61), &[1, 2]);
    for (wanted, told) in [
        (spec(1, 9, 0, 0), "no node has 9 slots for ranks: the maximum is 4"),
        (spec(2, 3, 0, 0), "nodes that large is 1"),
        (JobSpec { gpus_per_node: 1, ..spec(1, 1, 0, 0) }, "no node has 1 GPUs"),
        (JobSpec { cores_per_node: 5, ..spec(1, 1, 0, 0) }, "no node has 5 cores"),
        (JobSpec { memory_per_node_bytes: 1 << 40, ..spec(1, 1, 0, 0) }, "1048576 MiB of memory"),
        (JobSpec { tmp_per_node_bytes: 1, ..spec(1, 1, 0, 0) }, "no node supports a private /tmp"),
    ] {
        let refusal = refused(&mut b, wanted);
        assert!(refusal.contains(told), "{told:?} is not in {refusal:?}");
    }
    assert_eq!(refused(&mut b, spec(2, 2, 0, 0)), "");
}

#[test]
fn room_for_a_tmp_is_shared_out_like_the_rest_of_a_node() {
    let mut b = Bench::with(Policy::default(), &[]);
    let info = |tmp_bytes| NodeInfo { slots: 8, cores: 8, tmp_bytes, ..NodeInfo::default() };
    b.join(1, info(0), Vec::new());
    b.join(2, info(10 << 30), Vec::new());
    let wants = |bytes| JobSpec { tmp_per_node_bytes: bytes, ..spec(1, 1, 0, 0) };
    let place = |b: &Bench, job| b.core.job(job).unwrap().attempt().map(|a| a.master().0);
    let [first, second, third, plain] =
        [6 << 30, 4 << 30, 6 << 30, 0].map(|bytes| b.submit_spec(wants(bytes)));
    assert_eq!([first, second, third].map(|job| place(&b, job)), [Some(2), Some(2), None]);
    assert!(place(&b, plain).is_some());
    let why = b.core.why(third, b.now).join("\n");
    assert!(why.contains("6144 MiB for a /tmp"), "{why}");
    b.run(first);
    b.say(first, 0, exit(0));
    assert_eq!(place(&b, third), Some(2));
}

#[test]
fn a_queued_job_is_told_that_nodes_now_reserve_memory() {
    let mut b = Bench::with(Policy::default(), &[]);
    let info = |mib: u64| NodeInfo { slots: 1, cores: 1, memory_bytes: mib << 20, ..NodeInfo::default() };
    b.join(1, info(4096), Vec::new());
    b.submit_spec(spec(1, 1, 0, 0));
    let queued = b.submit_spec(JobSpec { memory_per_node_bytes: 4096 << 20, ..spec(1, 1, 0, 0) });
    b.join(1, info(3584), Vec::new());
    let why = b.core.why(queued, b.now).join("\n");
    assert!(why.contains("the maximum is 3584; nodes reserve some memory"), "{why}");
}

#[test]
fn a_job_does_not_start_before_its_time_and_keeps_no_other_back() {
    let mut b = Bench::new(&[2]);
    let later = b.submit_spec(JobSpec { begin_unix_ms: b.now.unix_ms + 3_000, ..spec(1, 1, 0, 0) });
    let other = b.submit(1, 1, 0, 0);
    b.pass(Duration::from_millis(2_999), &[1]);
    assert_eq!((b.state(later), b.state(other)), (JobState::Pending, JobState::Starting));
    assert!(b.core.why(later, b.now).concat().contains("may start in 1 s"));
    b.pass(Duration::from_millis(1), &[1]);
    assert_eq!(b.state(later), JobState::Starting);
}

#[test]
fn a_job_runs_where_it_wants_to_and_says_so_when_that_is_taken() {
    let mut b = Bench::with(Policy::default(), &[]);
    for node in 1..=3 {
        let host = format!("gpu{node}.site");
        b.join(node, NodeInfo { slots: 1, cores: 1, host, ..NodeInfo::default() }, Vec::new());
    }
    let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
    let on = |only: &[&str], without: &[&str]| JobSpec {
        only_nodes: names(only),
        without_nodes: names(without),
        ..spec(1, 1, 0, 0)
    };
    let place = |b: &Bench, job| b.core.job(job).unwrap().attempt().map(|a| a.master().0);
    let first = b.submit_spec(on(&["gpu2"], &[]));
    let second = b.submit_spec(on(&["gpu2.site"], &[]));
    let third = b.submit_spec(on(&[], &["n1", "gpu2"]));
    assert_eq!((place(&b, first), place(&b, second), place(&b, third)), (Some(2), None, Some(3)));
    let why = b.core.why(second, b.now).join("\n");
    assert!(why.contains("excluded by the job's node list"), "{why}");
    // Others go on past it.
    let plain = b.submit_spec(spec(1, 1, 0, 0));
    assert_eq!(place(&b, plain), Some(1));
    b.run(first);
    b.say(first, 0, exit(0));
    assert_eq!(place(&b, second), Some(2));
    let refused = b.step(Event::Submit { spec: on(&["gpu9"], &[]), key: String::new() }).pop();
    assert!(matches!(refused, Some(Decision::Answer(Answer::Refused(Refusal::Invalid(_))))), "{refused:?}");
}
