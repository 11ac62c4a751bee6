//! What the core costs at the size of the largest sites: `cargo bench -p scheduler-core`.
//!
//! One cluster is filled and then lives on: jobs end, people submit, stop and reorder, nodes come,
//! go and break, one event after the other, and every answer that nodes would give follows. Each
//! call of [`Core::step`] is timed by itself. Times of one run are comparable with each other only.
//! `-- 10000 50` measures one size with as many rounds of everything, `-- 10000 50 10000` the same with
//! as many running jobs.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use scheduler_core::*;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use firefly_types::{JobId, Nanos, NodeId};

const GPUS: u32 = 8;
/// Of ten thousand nodes; other sizes have as much of everything in proportion.
const QUEUED: u32 = 50_000;
const RUNNING: u32 = 2_000;
const LARGEST: u32 = 1_024;
const USERS: u32 = 200;
const SEED: u64 = 1;

struct Site {
    core: Core,
    now: Now,
    rng: ChaCha8Rng,
    nodes: u32,
    /// What nodes will say to the orders that they got.
    replies: VecDeque<(&'static str, Event)>,
    times: BTreeMap<&'static str, Vec<Duration>>,
}

fn policy(quantum_ms: u64) -> Policy {
    // Beats are events of their own here: no node is lost for want of them.
    let mut policy = Policy { quantum_ms, silent_after_ms: 0, ..Policy::default() };
    policy.quotas = (0..USERS)
        .map(|u| Quota { user: format!("user{u}"), nodes: Some(200 + 10 * u), ..Quota::default() })
        .collect();
    policy.quotas.push(Quota { group: "b".into(), priority: Some(30), nodes: Some(64), ..Quota::default() });
    for team in 0..USERS / 10 {
        let users = (0..10).map(|u| (format!("user{}", team * 10 + u), 1 + u % 3)).collect();
        policy.teams.insert(format!("team{team}"), Team { shares: 1 + team % 4, users, ..Team::default() });
    }
    policy
}

fn info(id: u32, nodes: u32) -> NodeInfo {
    NodeInfo {
        host: format!("node{id:05}"),
        address: format!("10.{}.{}.{}", id >> 16, (id >> 8) & 255, id & 255),
        cores: 128,
        slots: GPUS,
        memory_bytes: 1 << 40,
        tmp_bytes: 1 << 40,
        machine: String::new(),
        gpus: GPUS,
        gpu_type: String::new(),
        gpu_memory_bytes: 0,
        labels: Vec::new(),
        group: if id < nodes / 5 { "b" } else { "a" }.into(),
        place: Place {
            zone: format!("zone{}", id % 2),
            spine: format!("spine{}", id / 640),
            leaf: format!("leaf{}", id / 64),
        },
        can_run_images: true,
        has_fencing: false,
        has_check_requests: false,
        is_outdated: false,
    }
}

impl Site {
    /// All nodes are taken by so many jobs, and everybody else waits.
    fn new(nodes: u32, running: u32) -> Self {
        let now = Now { mono: Nanos(1_000_000_000), unix_ms: 1_700_000_000_000 };
        let mut site = Self {
            core: Core::new(policy(900_000)),
            now,
            rng: ChaCha8Rng::seed_from_u64(SEED),
            nodes,
            replies: VecDeque::new(),
            times: BTreeMap::new(),
        };
        for id in 0..nodes {
            site.hello(id);
        }
        for (group, share) in [("a", 4), ("b", 1)] {
            let sizes = sizes(share * nodes / 5, share * running / 5, share * LARGEST / 4 * nodes / 10_000);
            for (i, size) in (0..).zip(sizes) {
                // The largest belong to those who may hold so much.
                let user = format!("user{}", USERS - 1 - i % USERS);
                let spec = spec(&user, group, size, GPUS, 0);
                site.step("submit", Event::Submit { spec, key: String::new() });
                site.serve();
            }
        }
        while site.core.queued() < (QUEUED * nodes / 10_000) as usize {
            let spec = site.random_spec();
            site.step("submit", Event::Submit { spec, key: String::new() });
            site.serve();
        }
        site.times.clear();
        site
    }

    fn hello(&mut self, id: u32) {
        let info = info(id, self.nodes);
        let inventory = Vec::new();
        self.step("hello, new node", Event::Hello { node: NodeId(id), info, inventory });
    }

    fn random_spec(&mut self) -> JobSpec {
        let rng = &mut self.rng;
        let user = format!("user{}", rng.random_range(0..USERS));
        let group = if rng.random_ratio(1, 5) { "b" } else { "a" };
        let most = if group == "a" { 10 } else { 7 };
        // Few share a node: who waits is much like who runs, so that what runs stays as it is.
        let (nodes, gpus) = match rng.random_range(0..10) {
            0 => (1, 1 << rng.random_range(0..3)),
            1..6 => (1, GPUS),
            _ => (((1 << rng.random_range(1..=most)) * self.nodes / 10_000).max(2), GPUS),
        };
        let priority = [0, 0, 0, 10, 10, 20, 30][rng.random_range(0..7)];
        let mut spec = spec(&user, group, nodes, gpus, priority);
        spec.exclusive = gpus == GPUS && rng.random();
        spec.suspendable = rng.random_ratio(7, 10);
        spec.time_limit_ms = [0, 0, 4, 24, 72][rng.random_range(0..5)] * 3_600_000;
        spec.user_rank = rng.random_range(-1..2);
        spec
    }

    /// One timed event; what nodes say to its orders is kept for later.
    fn step(&mut self, what: &'static str, event: Event) {
        let started = Instant::now();
        let decisions = self.core.step(event, self.now);
        let took = started.elapsed();
        self.times.entry(what).or_default().push(took);
        for decision in decisions {
            let Decision::Order { node, order } = decision else { continue };
            let key = order.key();
            let (what, state) = match order {
                Order::Prepare { .. } => ("rank held", Reported::Prepared),
                Order::Start { .. } => ("rank runs", Reported::Running),
                Order::Suspend { .. } => ("rank gave way", exit(85)),
                Order::Stop { .. } => ("rank stopped", exit(143)),
                Order::Forget { .. } => continue,
            };
            let report = RankReport { key, state, pid: 1, master_port: 20_000, ports: Vec::new() };
            self.replies.push_back((what, Event::Rank { node, report, more: false }));
        }
    }

    /// A question, which holds up whoever submits meanwhile.
    fn ask(&mut self, what: &'static str, look: impl FnOnce(&Core, Now) -> usize) {
        let started = Instant::now();
        std::hint::black_box(look(&self.core, self.now));
        self.times.entry(what).or_default().push(started.elapsed());
    }

    fn serve(&mut self) {
        while let Some((what, event)) = self.replies.pop_front() {
            self.step(what, event);
        }
    }

    fn pass_time(&mut self, ms: u64) {
        self.now.mono = self.now.mono.after(Duration::from_millis(ms));
        self.now.unix_ms += ms;
    }

    fn job(&mut self, fits: impl Fn(&Job) -> bool) -> JobId {
        let newest = self.core.jobs().next_back().map_or(1, |j| j.id.0);
        loop {
            let id = JobId(self.rng.random_range(1..=newest));
            if self.core.job(id).is_some_and(&fits) {
                return id;
            }
        }
    }

    fn running(&mut self) -> JobId {
        let state =
            |job: &Job| job.state == JobState::Running && job.attempt().is_some_and(|a| a.cause.is_none());
        // Few of all jobs run: a look at all is untimed.
        let all: Vec<JobId> = self.core.jobs().filter(|j| state(j)).map(|j| j.id).collect();
        all[self.rng.random_range(0..all.len())]
    }

    /// Something of every kind. Where a large gang ends, many small jobs may follow: now and then
    /// everything goes back to the first state, or the site would soon be another one.
    fn live(&mut self, rounds: u32) {
        let pending = |j: &Job| j.state == JobState::Pending;
        let (first, since) = (self.core.clone(), self.now);
        for round in 0..rounds {
            if round % 8 == 0 {
                (self.core, self.now) = (first.clone(), since);
            }
            self.pass_time(500);
            let node = NodeId(self.rng.random_range(0..self.nodes));
            // First, or another event would pay for the timers.
            self.step("tick", Event::Tick);
            self.step("beat", Event::Beat { node });

            // A job ends, rank by rank.
            let job = self.running();
            let attempt = self.core.job(job).and_then(Job::attempt).expect("it runs");
            let (epoch, ranks) = (attempt.epoch, attempt.ranks.clone());
            self.step("progress", Event::Progress { job, epoch, step: u64::from(round), saved: false });
            self.step(
                "progress, saved",
                Event::Progress { job, epoch, step: u64::from(round) + 1, saved: true },
            );
            // What it touches is in the processor's caches by now.
            self.step(
                "progress, at once again",
                Event::Progress { job, epoch, step: u64::from(round) + 1, saved: false },
            );
            for slot in ranks {
                let key = RankKey { job, epoch, rank: slot.rank };
                let report = RankReport { key, state: exit(0), pid: 1, master_port: 0, ports: Vec::new() };
                self.step("rank ended", Event::Rank { node: slot.node, report, more: false });
            }
            self.serve();

            let reason = || "bench".to_owned();
            let job = self.job(pending);
            self.ask("WHY, pending", |core, now| core.why(job, now).len());
            let user = format!("user{}", round % USERS);
            self.ask("LIST, one's own", |core, _| {
                core.jobs_of(&user).filter(|job| job.ended_unix_ms == 0).count()
            });
            self.step("set priority", Event::SetPriority { job, priority: 10 });
            let job = self.job(pending);
            self.step("set user rank", Event::SetUserRank { job, rank: -2 });
            let job = self.job(pending);
            self.step("hold", Event::Hold { job, reason: reason() });
            self.step("resume", Event::Resume { job });
            let job = self.job(pending);
            self.step("stop, pending", Event::Stop { job, reason: reason() });
            if round % 4 == 0 {
                let job = self.running();
                self.step("stop, running", Event::Stop { job, reason: reason() });
                self.serve();
                let job = self.running();
                self.step("suspend", Event::Suspend { job, reason: reason() });
                self.serve();
                self.step("resume", Event::Resume { job });
            }
            self.step("cordon", Event::Cordon { node, cordon: true, reason: reason() });
            self.step("uncordon", Event::Cordon { node, cordon: false, reason: reason() });
            let fault = Fault::Network;
            self.step("health, warning", Event::Health { node, fault, critical: false, evidence: reason() });
            if round % 8 == 0 {
                let fault = Fault::Gpu;
                self.step(
                    "health, critical",
                    Event::Health { node, fault, critical: true, evidence: reason() },
                );
                self.serve();
                self.step("uncordon", Event::Cordon { node, cordon: false, reason: reason() });
                let window = Maintenance {
                    team: String::new(),
                    id: 1,
                    nodes: [node].into(),
                    from_unix_ms: self.now.unix_ms + 1_000,
                    until_unix_ms: self.now.unix_ms + 5_000,
                    reason: reason(),
                };
                self.step("maintain", Event::Maintain(window));
                self.step("cancel maintenance", Event::CancelMaintenance { id: 1 });
            }
            self.step("gone", Event::Gone { node });
            let inventory = self.inventory(node);
            let info = info(node.0, self.nodes);
            self.step("hello, known node", Event::Hello { node, info, inventory });
            self.serve();
            if round % 16 == 0 {
                self.ask("FORECAST", |core, now| core.dry_run(now).forecast().result.len());
                let node = NodeId((node.0 + 1) % self.nodes);
                self.step("fenced", Event::Fenced { node, by: reason() });
                self.serve();
                self.hello(node.0);
                self.serve();
            }
            while self.core.queued() < (QUEUED * self.nodes / 10_000) as usize {
                let spec = self.random_spec();
                self.step("submit", Event::Submit { spec, key: String::new() });
                self.serve();
            }
        }
    }

    /// What the node's agent knows.
    fn inventory(&self, node: NodeId) -> Vec<RankReport> {
        let mut ranks = Vec::new();
        for job in self.core.node(node).into_iter().flat_map(Node::jobs).filter_map(|j| self.core.job(j)) {
            let Some(attempt) = job.attempt() else { continue };
            for slot in attempt.ranks.iter().filter(|r| r.node == node && r.state.is_live()) {
                let key = RankKey { job: job.id, epoch: attempt.epoch, rank: slot.rank };
                ranks.push(RankReport {
                    key,
                    state: Reported::Running,
                    pid: 1,
                    master_port: 0,
                    ports: Vec::new(),
                });
            }
        }
        ranks
    }

    /// Everything anew: what a changed policy and a restart cost.
    fn full(&mut self, rounds: u32) {
        for round in 0..rounds {
            self.pass_time(500);
            let policy = Box::new(policy(900_000 + u64::from(round % 2)));
            self.step("FULL PASS (changed policy)", Event::Configure(policy));
            self.serve();
        }
        for round in 0..rounds.div_ceil(5) {
            self.pass_time(500);
            let mut policy = Box::new(self.core.policy().clone());
            policy.order = vec![OrderBy::Overdue, OrderBy::Priority, OrderBy::FairShare, OrderBy::Age];
            policy.order.truncate(if round % 2 == 0 { 4 } else { 3 });
            self.step("FULL PASS (all jobs in a new order)", Event::Configure(policy));
            self.serve();
        }
        for _ in 0..rounds.div_ceil(10) {
            let records = self.core.records();
            let policy = self.core.policy().clone();
            let inventories: Vec<_> = (0..self.nodes).map(|n| self.inventory(NodeId(n))).collect();
            let started = Instant::now();
            let mut core = Core::restore(policy, records, self.now);
            core.step(Event::Tick, self.now);
            self.times.entry("RESTART (all records)").or_default().push(started.elapsed());
            self.core = core;
            let started = Instant::now();
            for (id, inventory) in (0..).zip(inventories) {
                let info = info(id, self.nodes);
                self.step("hello, after a restart", Event::Hello { node: NodeId(id), info, inventory });
            }
            self.times.entry("all nodes come back").or_default().push(started.elapsed());
            self.serve();
        }
    }

    /// Time alone: quanta end, whoever waits displaces others, heads look again for better nodes.
    fn age(&mut self) {
        for _ in 0..400 {
            self.pass_time(5_000);
            self.step("tick, 5 s each, beyond the quantum", Event::Tick);
            self.serve();
        }
    }

    /// A hundred jobs with roles wait, half of them first in line, while other jobs end.
    fn with_roles(&mut self) {
        let role =
            |name: &str, spec| JobSpec { role: Some(Role { name: name.into(), ..Role::default() }), ..spec };
        for round in 0..100 {
            let (user, priority) = (format!("user{round}"), 40 * (round % 2));
            let roles = vec![role("rollout", spec(&user, "a", 64, GPUS, priority))];
            let spec = JobSpec { roles, ..role("trainer", spec(&user, "a", 1, 1, priority)) };
            self.step("WITH ROLES: submit", Event::Submit { spec, key: String::new() });
            self.serve();
        }
        let before = std::mem::take(&mut self.times);
        for _ in 0..20 {
            let job = self.running();
            self.step("stop, running", Event::Stop { job, reason: "bench".into() });
            self.serve();
        }
        let ends = std::mem::replace(&mut self.times, before).remove("rank stopped");
        self.times.extend(ends.map(|times| ("WITH ROLES: rank stopped", times)));
    }

    fn describe(&self, when: &str) {
        let running = self.core.jobs().filter(|j| j.state == JobState::Running);
        let (jobs, held) =
            running.fold((0, 0), |(jobs, nodes), j| (jobs + 1, nodes + u64::from(j.spec.nodes)));
        println!(
            "{when}: {} nodes with {GPUS} GPUs, {} queued, {jobs} running on {held} seats; the process has {} MiB",
            self.nodes,
            self.core.queued(),
            resident() >> 20
        );
    }

    fn print(&self) {
        println!("{:<36} {:>8} {:>10} {:>10} {:>10}", "event", "count", "p50 µs", "p99 µs", "most µs");
        for (what, times) in &self.times {
            let (p50, p99, most) = quantiles(times);
            println!("{what:<36} {:>8} {p50:>10.1} {p99:>10.1} {most:>10.1}", times.len());
        }
    }
}

fn spec(user: &str, group: &str, nodes: u32, gpus: u32, priority: i32) -> JobSpec {
    let env = [("NCCL_DEBUG", "WARN"), ("PYTHONPATH", "/fs3/home/user/src"), ("RUN", "baseline-7b")];
    JobSpec {
        name: "train-7b".into(),
        command: ["python", "-m", "train", "--config", "configs/7b.yaml"].map(String::from).into(),
        env: env.into_iter().map(|(k, v)| (k.into(), v.into())).collect(),
        working_directory: "/fs3/home/user/src".into(),
        nodes,
        ranks_per_node: gpus,
        gpus_per_node: gpus,
        cores_per_node: 8 * gpus,
        is_shared: true,
        priority,
        user: user.into(),
        group: group.into(),
        suspendable: true,
        max_restarts: 3,
        ..JobSpec::default()
    }
}

fn exit(code: i32) -> Reported {
    Reported::Exited(Exit { code: Some(code), ..Exit::default() })
}

/// Median, 99th percentile and the most, in microseconds.
fn quantiles(times: &[Duration]) -> (f64, f64, f64) {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let at = |share: f64| {
        let i = ((sorted.len() as f64 * share).ceil() as usize).clamp(1, sorted.len()) - 1;
        sorted[i].as_secs_f64() * 1e6
    };
    (at(0.5), at(0.99), at(1.0))
}

/// Bytes of this process that are in memory, or 0 where the system does not say.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
    line.and_then(|l| l.trim().trim_end_matches("kB").trim().parse::<u64>().ok()).unwrap_or(0) << 10
}

/// Sizes of gangs that take all these nodes: one of the largest, twice as many of each half as long as
/// enough is left for the others, and those as equal as possible.
fn sizes(mut nodes: u32, mut jobs: u32, largest: u32) -> Vec<u32> {
    let mut sizes = Vec::new();
    let (mut size, mut many) = (largest, 1);
    while size > 1 && many < jobs && size * many + (jobs - many) <= nodes {
        sizes.extend((0..many).map(|_| size));
        (nodes, jobs) = (nodes - size * many, jobs - many);
        (size, many) = (size / 2, many * 2);
    }
    for left in (1..=jobs).rev() {
        let size = nodes.div_ceil(left);
        sizes.push(size);
        nodes -= size;
    }
    sizes
}

fn main() {
    let mut medians: Vec<BTreeMap<&'static str, f64>> = Vec::new();
    let given: Vec<u32> = std::env::args().skip(1).filter_map(|a| a.parse().ok()).collect();
    let rounds = given.get(1).copied().unwrap_or(200);
    let sites = match given.first() {
        Some(&nodes) => vec![(nodes, given.get(2).copied().unwrap_or(RUNNING * nodes / 10_000))],
        None => vec![(1_000, RUNNING / 10), (10_000, RUNNING)],
    };
    for (nodes, running) in sites {
        let started = Instant::now();
        let mut site = Site::new(nodes, running);
        println!("\nfilled in {:.1} s; seed {SEED}", started.elapsed().as_secs_f64());
        site.describe("at first");
        site.live(rounds);
        site.describe("after some events");
        site.full(rounds / 4);
        site.describe("after full passes and restarts");
        site.age();
        site.with_roles();
        site.print();
        medians.push(site.times.iter().map(|(what, t)| (*what, quantiles(t).0)).collect());
    }
    let [small, large] = &medians[..] else { return };
    println!("\ngrowth of the median from 1,000 to 10,000 nodes (and ten times the jobs)");
    for (what, small) in small {
        println!("{what:<36} {:>8.1}", large.get(what).copied().unwrap_or_default() / small);
    }
}
