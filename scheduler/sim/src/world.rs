//! The simulated cluster: people who submit, agents that carry out orders, nodes that break. It
//! speaks to the core as the daemon does, event by event.
//!
//! Two things are shorter than in reality. Signs of life are left out: a node that dies is reported
//! by its broken connection and, a minute later, proven off by its management controller, where the
//! real core would also count silence. And each node of a job runs one process, as a launcher like
//! torchrun does.

mod attempt;

use crate::books::Books;
use crate::cluster::Cluster;
use crate::faults::{HOUR, Incident, Kind, SECOND};
use crate::task::{End, Size, Task};
use attempt::Run;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId};
use scheduler_core::{Answer, Core, Decision, Event, Fault, JobSpec, JobState, Now, Policy, Record};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// Milliseconds since 1970 at which every simulation begins: a Monday.
const BEGIN_UNIX_MS: u64 = 1_767_571_200_000;
/// From the break to the agent's report.
const DETECT: u64 = 10 * SECOND;
/// From the break to the broken connection of a machine that is off.
const DISCONNECT: u64 = 5 * SECOND;
/// From the break to the proof that it is off.
const FENCE: u64 = 60 * SECOND;
/// Time in which an operator looks at nodes that were set aside, and at held jobs.
const ROUNDS: u64 = HOUR;

/// What one job has come to.
#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) task: u32,
    pub(crate) size: Size,
    pub(crate) submitted: u64,
    pub(crate) first_start: Option<u64>,
    waiting_since: Option<u64>,
    /// Waits because it had to give way, apart from others.
    gave_way: bool,
    /// All waits.
    pub(crate) waited: u64,
    /// Those after it had to give way.
    pub(crate) waited_aside: u64,
    /// Work that is safe.
    pub(crate) done: u64,
    pub(crate) ended: Option<(u64, JobState)>,
    run: Option<Box<Run>>,
}

#[derive(Clone, Debug, Default)]
struct Host {
    gpus: u64,
    held: u64,
    jobs: Vec<JobId>,
    off: bool,
    cordoned_since: Option<u64>,
    broken_until: u64,
    fault: Option<Kind>,
}

impl Host {
    fn standing(&self) -> (u64, u64, bool) {
        let out =
            if self.off || self.cordoned_since.is_some() { self.gpus - self.held.min(self.gpus) } else { 0 };
        (self.held, out, !self.jobs.is_empty())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    Submit,
    Break,
    /// The next phase of an attempt.
    Run(JobId, AttemptEpoch, u32),
    Detected(u32),
    Disconnected(u32),
    Fenced(u32),
    Repaired(u32),
    Rounds,
}

/// Counts: events and decisions of the whole run, the others within the window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) events: u64,
    pub(crate) decisions: u64,
    pub(crate) starts: u64,
    pub(crate) suspensions: u64,
    pub(crate) refused: u64,
    pub(crate) interruptions: u64,
}

pub(crate) struct World<'a> {
    core: Core,
    cluster: &'a Cluster,
    tasks: &'a [Task],
    incidents: &'a [Incident],
    seed: u64,
    pub(crate) now: u64,
    queue: BinaryHeap<Reverse<(u64, u64, Next)>>,
    sequence: u64,
    next_task: usize,
    next_incident: usize,
    pub(crate) lives: Vec<Life>,
    hosts: Vec<Host>,
    /// GPUs of the largest node of each group: tells a part of a node from a whole one.
    full: BTreeMap<&'a str, u32>,
    held_jobs: Vec<JobId>,
    pub(crate) books: Books,
    pub(crate) counts: Counts,
    pub(crate) first_refusal: Option<String>,
}

fn machine(node: NodeId) -> usize {
    node.0 as usize - 1
}

fn node(machine: usize) -> NodeId {
    NodeId(u32::try_from(machine + 1).unwrap_or(u32::MAX))
}

impl<'a> World<'a> {
    pub(crate) fn new(
        cluster: &'a Cluster,
        tasks: &'a [Task],
        incidents: &'a [Incident],
        policy: Policy,
        seed: u64,
        window: (u64, u64),
    ) -> Self {
        let host = |m: &crate::cluster::Machine| Host { gpus: m.gpus.into(), ..Host::default() };
        let mut full = BTreeMap::new();
        for machine in &cluster.machines {
            let most = full.entry(machine.group.as_str()).or_insert(0);
            *most = machine.gpus.max(*most);
        }
        let mut world = Self {
            full,
            core: Core::new(policy),
            cluster,
            tasks,
            incidents,
            seed,
            now: 0,
            queue: BinaryHeap::new(),
            sequence: 0,
            next_task: 0,
            next_incident: 0,
            lives: Vec::with_capacity(tasks.len()),
            hosts: cluster.machines.iter().map(host).collect(),
            held_jobs: Vec::new(),
            books: Books::new(window.0, window.1, cluster.gpus()),
            counts: Counts::default(),
            first_refusal: None,
        };
        for index in 0..cluster.machines.len() {
            world.hello(index);
        }
        world.plan_submit();
        world.plan_break();
        world.at(ROUNDS, Next::Rounds);
        world
    }

    fn at(&mut self, time: u64, next: Next) {
        self.sequence += 1;
        self.queue.push(Reverse((time, self.sequence, next)));
    }

    fn clock(&self) -> Now {
        Now { mono: Nanos((self.now + SECOND) * 1_000_000), unix_ms: BEGIN_UNIX_MS + self.now }
    }

    /// When the core wants to look at the clock.
    fn deadline(&self) -> Option<u64> {
        self.core.next_deadline().map(|at| at.0.div_ceil(1_000_000).saturating_sub(SECOND))
    }

    pub(crate) fn nodes(&self) -> usize {
        self.hosts.len()
    }

    /// Runs until `until`.
    pub(crate) fn run(&mut self, until: u64) {
        loop {
            let planned = self.queue.peek().map(|Reverse((at, ..))| *at);
            let deadline = self.deadline().map(|at| at.max(self.now));
            let Some(next) = planned.into_iter().chain(deadline).min().filter(|at| *at <= until) else {
                break;
            };
            self.now = next;
            if planned == Some(next) {
                if let Some(Reverse((_, _, next))) = self.queue.pop() {
                    self.happens(next);
                }
            } else {
                self.tell(Event::Tick);
            }
        }
        self.now = until;
    }

    /// Closes the books: what is under way counts as it stands.
    pub(crate) fn close(&mut self) -> Result<(), String> {
        self.books.advance(self.now);
        for index in 0..self.lives.len() {
            let life = &mut self.lives[index];
            if let Some(since) = life.waiting_since {
                life.wait_until(self.now, since);
            }
            if let Some(mut run) = self.lives[index].run.take() {
                self.account(&mut run);
                self.lives[index].run = Some(run);
                self.save(JobId(index as u64 + 1));
            }
        }
        self.books.check()
    }

    /// One event through the core, and what follows from it.
    fn tell(&mut self, event: Event) -> Option<Answer> {
        let decisions = self.core.step(event, self.clock());
        self.counts.events += 1;
        self.counts.decisions += decisions.len() as u64;
        let mut answer = None;
        for decision in decisions {
            match decision {
                Decision::Order { node, order } => self.obey(machine(node), &order),
                Decision::Persist(Record::Job(job)) if job.state.is_final() => self.ended(job.id, job.state),
                Decision::Persist(Record::Job(job)) if job.state == JobState::Held => {
                    self.held_jobs.push(job.id);
                }
                Decision::Persist(Record::Node(record)) => {
                    let (index, now) = (machine(record.id), self.now);
                    self.change(index, |host| {
                        host.cordoned_since = record.cordon.map(|_| host.cordoned_since.unwrap_or(now));
                    });
                }
                Decision::Answer(a) => answer = Some(a),
                Decision::Persist(_) | Decision::Note { .. } => {}
            }
        }
        answer
    }

    fn change(&mut self, index: usize, change: impl FnOnce(&mut Host)) {
        let Some(host) = self.hosts.get_mut(index) else { return };
        let before = host.standing();
        change(host);
        self.books.node(self.now, before, host.standing());
    }

    fn hello(&mut self, index: usize) {
        let info = self.cluster.machines[index].info(index);
        self.tell(Event::Hello { node: node(index), info, inventory: Vec::new() });
    }

    fn happens(&mut self, next: Next) {
        match next {
            Next::Submit => self.submit(),
            Next::Break => self.breaks(),
            Next::Run(job, epoch, stamp) => self.next_phase(job, epoch, stamp),
            Next::Detected(index) => self.detected(index as usize),
            Next::Disconnected(index) => {
                self.tell(Event::Gone { node: node(index as usize) });
            }
            Next::Fenced(index) => self.fenced(index as usize),
            Next::Repaired(index) => self.repaired(index as usize),
            Next::Rounds => self.rounds(),
        }
    }

    // ---- people ----

    fn plan_submit(&mut self) {
        if let Some(task) = self.tasks.get(self.next_task) {
            self.at((task.submit_s * SECOND).max(self.now), Next::Submit);
        }
    }

    fn submit(&mut self) {
        let (index, task) = (self.next_task, &self.tasks[self.next_task]);
        self.next_task += 1;
        let full = self.full.get(task.group.as_str()).copied().unwrap_or(0);
        let size = task.size(full);
        let id = JobId(self.lives.len() as u64 + 1);
        self.lives.push(Life {
            task: u32::try_from(index).unwrap_or(u32::MAX),
            size,
            submitted: self.now,
            first_start: None,
            waiting_since: Some(self.now),
            gave_way: false,
            waited: 0,
            waited_aside: 0,
            done: 0,
            ended: None,
            run: None,
        });
        self.books.waits(self.now, size, true);
        let spec = spec(task, size);
        match self.tell(Event::Submit { spec, key: String::new() }) {
            Some(Answer::Job(given)) => debug_assert_eq!(given, id, "jobs are numbered in order"),
            other => {
                self.books.waits(self.now, size, false);
                self.lives.pop();
                self.counts.refused += 1;
                if let Some(Answer::Refused(why)) = other {
                    self.first_refusal.get_or_insert_with(|| why.to_string());
                }
            }
        }
        self.plan_submit();
    }

    /// An operator looks at nodes that were set aside although nothing is broken, and at jobs that
    /// a breaker holds.
    fn rounds(&mut self) {
        for index in 0..self.hosts.len() {
            let host = &self.hosts[index];
            let rested = host.cordoned_since.is_some_and(|since| self.now >= since + ROUNDS);
            if rested && self.now >= host.broken_until {
                self.uncordon(index);
            }
        }
        for job in std::mem::take(&mut self.held_jobs) {
            self.tell(Event::Resume { job });
        }
        self.at(self.now + ROUNDS, Next::Rounds);
    }

    fn uncordon(&mut self, index: usize) {
        self.tell(Event::Cordon { node: node(index), cordon: false, reason: String::new() });
    }

    // ---- faults ----

    fn plan_break(&mut self) {
        if let Some(incident) = self.incidents.get(self.next_incident) {
            self.at(incident.at.max(self.now), Next::Break);
        }
    }

    fn breaks(&mut self) {
        let Incident { machine: index, kind, lasts, .. } = self.incidents[self.next_incident];
        self.next_incident += 1;
        self.plan_break();
        let who = u32::try_from(index).unwrap_or(u32::MAX);
        if self.hosts[index].off || self.now < self.hosts[index].broken_until {
            return;
        }
        let jobs = self.hosts[index].jobs.clone();
        match kind {
            Kind::Stall => {
                for job in jobs {
                    self.stall(job, lasts);
                }
                return;
            }
            Kind::Hang => {
                for job in jobs {
                    let watched = progress_timeout(self.task(job)) > 0;
                    if watched {
                        self.stuck(job);
                    }
                }
                return;
            }
            _ => {}
        }
        let until = self.now + lasts.max(2 * FENCE);
        self.hosts[index].broken_until = until;
        self.hosts[index].fault = Some(kind);
        self.at(until, Next::Repaired(who));
        if kind != Kind::FalseAlarm {
            for job in jobs {
                self.stuck(job);
            }
        }
        if kind == Kind::Host {
            self.change(index, |host| host.off = true);
            self.at(self.now + DISCONNECT, Next::Disconnected(who));
            self.at(self.now + FENCE, Next::Fenced(who));
        } else {
            self.at(self.now + DETECT, Next::Detected(who));
        }
    }

    /// The agent's checks see the fault.
    fn detected(&mut self, index: usize) {
        let Some(kind) = self.hosts[index].fault.filter(|_| !self.hosts[index].off) else { return };
        self.interrupted(index);
        let fault = if matches!(kind, Kind::Link | Kind::Leaf) { Fault::Network } else { Fault::Gpu };
        let evidence = format!("{kind:?}");
        self.tell(Event::Health { node: node(index), fault, critical: true, evidence });
    }

    fn interrupted(&mut self, index: usize) {
        if self.books.open(self.now) {
            self.counts.interruptions += self.hosts[index].jobs.len() as u64;
        }
    }

    fn fenced(&mut self, index: usize) {
        let jobs = self.hosts[index].jobs.clone();
        self.interrupted(index);
        for job in jobs {
            let here = |run: &Run| run.seats.iter().position(|s| s.0 as usize == index && !s.2);
            if let Some(rank) = self.lives[life(job)].run.as_deref().and_then(here) {
                self.process_over(job, rank);
            }
        }
        self.tell(Event::Fenced { node: node(index), by: "its management controller".into() });
    }

    fn repaired(&mut self, index: usize) {
        if self.now < self.hosts[index].broken_until {
            return;
        }
        self.hosts[index].fault = None;
        if self.hosts[index].off {
            self.change(index, |host| host.off = false);
            self.hello(index);
        }
        if self.hosts[index].cordoned_since.is_some() {
            self.uncordon(index);
        }
    }
}

impl Life {
    /// Whether it holds nodes.
    pub(crate) fn holds(&self) -> bool {
        self.run.is_some()
    }

    fn wait_until(&mut self, now: u64, since: u64) {
        self.waited += now - since;
        if std::mem::take(&mut self.gave_way) {
            self.waited_aside += now - since;
        }
    }
}

fn life(job: JobId) -> usize {
    job.0 as usize - 1
}

/// Checkpoints tell of progress: two of them missing, and the job hangs.
fn progress_timeout(task: &Task) -> u64 {
    if (1..=600).contains(&task.checkpoint_s) { (2 * task.checkpoint_s + task.load_s) * SECOND } else { 0 }
}

fn spec(task: &Task, size: Size) -> JobSpec {
    JobSpec {
        command: vec!["train".into()],
        user: task.user.clone(),
        group: task.group.clone(),
        nodes: task.nodes,
        ranks_per_node: 1,
        gpus_per_node: task.gpus,
        cores_per_node: task.cores,
        memory_per_node_bytes: task.memory_mib << 20,
        exclusive: size == Size::Node,
        is_shared: true,
        priority: task.priority,
        // Code that fails would fail again; hangs are worth another try.
        max_restarts: if task.end == End::Failed { 0 } else { 1_000 },
        suspendable: task.checkpoint_s > 0,
        time_limit_ms: task.limit_s * SECOND,
        progress_timeout_ms: progress_timeout(task),
        hint_ms: task.run_s * SECOND,
        ..JobSpec::default()
    }
}
