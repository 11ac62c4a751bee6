//! A performance model of collectives on a simulated cluster.
//! Every rank runs the real engine, with its plans, slots and messages. The model replaces the
//! network ([`Network`]), the CPUs ([`Node`]) and time. Payloads are never moved, and kernels only
//! count the bytes that they would touch. A group of 1,440 ranks therefore fits in one process.
//! The model omits concurrent computation, faults, other jobs, and the delay until a neighbour's
//! write to shared memory is complete.

mod device;
mod link;
mod network;

use crate::ReduceError;
use crate::bootstrap::allow_descriptors;
use crate::device::{Ticket, Waker};
use crate::dtype::{DType, ReduceOp};
use crate::engine::{Engine, Names, Submission};
use crate::kernels::Tier;
use crate::op::OpState;
use crate::options::Options;
use crate::placement::Placement;
use crate::request::{Operation, RawBuf, Request, Shape};
use crate::scratch::Lines;
use crate::shm::arena::Arena;
use crate::shm::segment::Segment;
use crate::wire::Wire;
pub use device::GpuCollective;
use device::ModelGpu;
use firefly_net::{Channel, Completion};
use firefly_types::lock;
use link::{Arrivals, ModelLink, Posted};
use network::Links;
pub use network::Network;
use rustix::event::{EventfdFlags, eventfd};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The CPU and memory performance of a node.
#[derive(Clone, Debug)]
pub struct Node {
    /// The number of ranks.
    pub ranks: usize,
    /// Total memory bandwidth, in bytes per second.
    pub memory: f64,
    /// The memory bandwidth of one thread, in bytes per second.
    pub thread: f64,
    /// CPU time per message.
    pub message: Duration,
}

impl Node {
    /// A Fire-Flyer 2 node: eight GPUs, and 320 GB/s of memory bandwidth in practice. The
    /// per-thread figures come from another machine (`cargo bench --bench kernels`) and assume
    /// messages over a queue pair.
    pub fn fire_flyer_2() -> Self {
        Self { ranks: 8, memory: 320e9, thread: 20e9, message: Duration::from_nanos(500) }
    }
}

/// The cost of a collective.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outcome {
    /// The time until the last rank had the result.
    pub time: Duration,
    /// Messages between nodes.
    pub messages: u64,
    /// Bytes sent between zones.
    pub crossed: u64,
}

impl Outcome {
    /// Bytes per second, for a message of `bytes`.
    pub fn bandwidth(&self, bytes: usize) -> f64 {
        bytes as f64 / self.time.as_secs_f64()
    }
}

struct Rank {
    engine: Engine,
    node: usize,
    gpu: Arc<ModelGpu>,
    posted: Arc<Mutex<Vec<Posted>>>,
    /// By peer.
    arrivals: HashMap<u32, Arc<Mutex<Arrivals>>>,
    /// The time until which its thread is busy.
    busy: u64,
    /// Its next scheduled wake-up.
    wakes: Option<u64>,
    done: Option<u64>,
}

enum Event {
    Wake,
    Departs { to: u32, message: firefly_net::Incoming },
    Arrives { from: u32, message: firefly_net::Incoming },
    Left { to: u32, token: u64 },
    Copied(Ticket),
}

/// A scheduled event. The number orders simultaneous events.
struct Scheduled {
    at: u64,
    number: u64,
    rank: u32,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// Bytes that a rank's thread has read and written so far. `copied` are those of its GPU.
fn touched(engine: &Engine, copied: u64) -> u64 {
    if copied > 0 {
        return engine.traffic.read + engine.traffic.written - copied;
    }
    let Some(arena) = &engine.arena else { return engine.reduced_bytes() * 3 / 2 };
    let (in_node, ranks) = (arena.counted.get(), arena.size() as u64);
    let between = engine.reduced_bytes() - in_node.reduced;
    // Bytes read from other ranks were either reduced or copied.
    let copied = in_node.staged + in_node.read.saturating_sub(in_node.reduced / ranks * (ranks - 1));
    2 * copied + in_node.reduced + in_node.reduced / ranks + between * 3 / 2
}

struct Simulation<'a> {
    node: &'a Node,
    /// The bandwidth of copies, if the tensors are on GPUs.
    pcie: Option<f64>,
    links: Links,
    ranks: Vec<Rank>,
    /// The time until which each node's memory is busy.
    memory: Vec<u64>,
    due: BinaryHeap<Reverse<Scheduled>>,
    number: u64,
    messages: u64,
}

/// An all-reduce of `bytes` of f32 over `nodes` nodes.
///
/// # Errors
/// Shared memory cannot be allocated, or the engine reports an error, which is a bug.
pub fn all_reduce(
    network: &Network,
    node: &Node,
    nodes: usize,
    bytes: usize,
    options: &Options,
) -> Result<Outcome, ReduceError> {
    simulate(network, node, nodes, bytes, options, None)
}

/// A collective on GPU tensors over `nodes` nodes. `bytes` is the size of the whole tensor.
///
/// # Errors
/// As [`all_reduce`].
pub fn on_gpus(
    network: &Network,
    node: &Node,
    nodes: usize,
    bytes: usize,
    options: &Options,
    collective: GpuCollective,
) -> Result<Outcome, ReduceError> {
    simulate(network, node, nodes, bytes, options, Some(collective))
}

fn simulate(
    network: &Network,
    node: &Node,
    nodes: usize,
    bytes: usize,
    options: &Options,
    on_gpus: Option<GpuCollective>,
) -> Result<Outcome, ReduceError> {
    let began = Instant::now();
    let size = nodes * node.ranks;
    allow_descriptors(size as u32);
    let links = Links::new(network, nodes);
    let keys: Vec<usize> = (0..size).map(|rank| rank / node.ranks).collect();
    let zones: Vec<usize> = keys.iter().map(|&node| links.zone(node)).collect();
    let placement = Placement::new(&keys).in_zones(&zones);
    let sum = (Operation::AllReduce(ReduceOp::Sum), DType::F32);
    let (operation, dtype) = on_gpus.map_or(sum, |gpus| (gpus.operation, gpus.dtype));
    let count = bytes / dtype.size();
    // All ranks share one buffer, which is never touched.
    let mut memory = Lines::new(bytes);
    let [whole, block] = [count, count / size].map(|count| [RawBuf { ptr: memory.as_mut_ptr(), count }]);
    let input = if operation == Operation::AllGather { &block } else { &whole };
    let output = if matches!(operation, Operation::ReduceScatter(_)) { &block } else { &whole };
    let request = Request { operation, dtype, input, output };
    let doorbell = eventfd(0, EventfdFlags::CLOEXEC).map_err(|e| ReduceError::system("eventfd", e))?;
    let waker = Arc::new(Waker::new(doorbell));
    let mut ranks = Vec::with_capacity(size);
    for number in 0..nodes {
        let local: Vec<u32> = (number * node.ranks..(number + 1) * node.ranks).map(|r| r as u32).collect();
        let segments = local.iter().map(|&rank| Ok(Arc::new(Segment::create(rank, 0, local.len())?.0)));
        let segments = segments.collect::<Result<Vec<_>, ReduceError>>()?;
        for (place, &rank) in local.iter().enumerate() {
            let posted = Arc::<Mutex<Vec<Posted>>>::default();
            let mut arrivals: HashMap<u32, Arc<Mutex<Arrivals>>> = HashMap::new();
            // Ranks exchange data only with ranks that have the same local index.
            let link = |peer: usize| -> Option<(Box<dyn Channel>, bool)> {
                if peer / node.ranks == number || peer % node.ranks != place {
                    return None;
                }
                let arrivals = arrivals.entry(peer as u32).or_default().clone();
                let link = ModelLink { peer: peer as u32, posted: posted.clone(), arrivals };
                Some((Box::new(link), false))
            };
            let wire = Wire::new(rank, 0, (0..size).map(link).collect(), began);
            let address = IpAddr::from([0, 0, 0, 0]);
            let names = Arc::new(Names { group: "model".into(), rank, size: size as u32, address });
            let arena =
                (local.len() > 1).then(|| Arena::new(place, local.clone(), segments.clone(), Vec::new()));
            let segment = Some(segments[place].clone());
            let mut engine = Engine::new(names, wire, arena, segment, Vec::new(), Vec::new(), None, began);
            engine.tier = Tier::Counting;
            let (shape, gpu) =
                (Shape::new(rank, placement.clone(), options.clone()), Arc::<ModelGpu>::default());
            let plan = match on_gpus {
                None => request.plan(&shape)?,
                Some(gpus) => {
                    engine.prepare_devices(&waker, crate::shm::segment::DEVICE_SLOT_BYTES)?;
                    *lock(&shape.device_sums) = gpus.sums;
                    request.plan_on_device(&shape, gpu.clone(), 0)?
                }
            };
            let op = Arc::new(OpState::new(1, None));
            let timeout = Duration::from_secs(3600);
            engine.accept(Submission { plan, op, submitted: began, timeout, begun: false });
            ranks.push(Rank {
                engine,
                node: number,
                gpu,
                posted,
                arrivals,
                busy: 0,
                wakes: None,
                done: None,
            });
        }
    }
    let mut simulation = Simulation {
        node,
        pcie: on_gpus.map(|gpus| gpus.pcie),
        links,
        ranks,
        memory: vec![0; nodes],
        due: BinaryHeap::new(),
        number: 0,
        messages: 0,
    };
    (0..size as u32).for_each(|rank| simulation.wake(rank, 0));
    simulation.run(began)?;
    let ends = simulation.ranks.iter().map(|rank| rank.done);
    let Some(end) = ends.collect::<Option<Vec<u64>>>().and_then(|ends| ends.into_iter().max()) else {
        let waits = |r: &Rank| r.done.is_none();
        let stuck = simulation.ranks.iter().position(waits).unwrap_or(0);
        return Err(ReduceError::protocol(format!("deadlock in the model: rank {stuck} never completes")));
    };
    Ok(Outcome {
        time: Duration::from_nanos(end),
        messages: simulation.messages,
        crossed: simulation.links.crossed,
    })
}

impl Simulation<'_> {
    fn add(&mut self, at: u64, rank: u32, event: Event) {
        self.number += 1;
        self.due.push(Reverse(Scheduled { at, number: self.number, rank, event }));
    }

    /// Schedules a rank to run at `at`, or as soon as it is no longer busy.
    fn wake(&mut self, rank: u32, at: u64) {
        let it = &mut self.ranks[rank as usize];
        let at = at.max(it.busy);
        // A rank that is done must still free its staging slots.
        if (it.done.is_none() || self.pcie.is_some()) && it.wakes.is_none_or(|before| at < before) {
            it.wakes = Some(at);
            self.add(at, rank, Event::Wake);
        }
    }

    fn run(&mut self, began: Instant) -> Result<(), ReduceError> {
        while let Some(Reverse(Scheduled { at, rank, event, .. })) = self.due.pop() {
            let it = &mut self.ranks[rank as usize];
            match event {
                Event::Wake if it.wakes == Some(at) => {
                    it.wakes = None;
                    self.step(rank, at, began + Duration::from_nanos(at))?;
                }
                // An earlier wake-up has superseded this one.
                Event::Wake => {}
                Event::Departs { to, message } => {
                    let (from, bytes) = (it.node, firefly_net::HEADER_BYTES + message.len);
                    let arrival = self.links.carry(from, self.ranks[to as usize].node, bytes, at);
                    self.add(arrival, to, Event::Arrives { from: rank, message });
                }
                Event::Arrives { from, message } => {
                    lock(&it.arrivals[&from]).messages.push_back(message);
                    it.engine.rouse(&[from]);
                    self.wake(rank, at);
                }
                Event::Copied(ticket) => {
                    ticket.ended();
                    self.wake(rank, at);
                }
                Event::Left { to, token } => {
                    lock(&it.arrivals[&to]).completions.push(Completion::Sent { token });
                    it.engine.rouse(&[to]);
                    self.wake(rank, at);
                }
            }
        }
        Ok(())
    }

    /// Runs a rank's engine once, and charges the time that the work takes.
    fn step(&mut self, rank: u32, at: u64, now: Instant) -> Result<(), ReduceError> {
        let it = &mut self.ranks[rank as usize];
        let before = touched(&it.engine, it.gpu.copied_bytes());
        let moved = it.engine.progress(now);
        let touched = touched(&it.engine, it.gpu.copied_bytes()) - before;
        let mut posted = std::mem::take(&mut *lock(&it.posted));
        let of_messages = self.node.message.as_nanos() as u64 * posted.len() as u64;
        let of_bytes = (touched as f64 / self.node.thread * 1e9) as u64;
        let memory = &mut self.memory[it.node];
        if touched > 0 {
            *memory = at.max(*memory) + (touched as f64 / self.node.memory * 1e9) as u64;
        }
        it.busy = (at + of_messages + of_bytes).max(if touched > 0 { *memory } else { 0 });
        let (end, node) = (it.busy, it.node);
        let mut finished = Vec::new();
        it.engine.take_finished(&mut finished);
        for (_, outcome) in finished {
            outcome?;
            it.done = Some(end);
        }
        for (ends, bytes, ticket) in self.pcie.map(|pcie| it.gpu.start(end, pcie)).unwrap_or_default() {
            let memory = &mut self.memory[node];
            *memory = end.max(*memory) + (bytes as f64 / self.node.memory * 1e9) as u64;
            self.add(ends.max(self.memory[node]), rank, Event::Copied(ticket));
        }
        for Posted { to, token, message } in posted.drain(..) {
            let sending = self.links.reserve(node, firefly_net::HEADER_BYTES + message.len, end);
            self.messages += 1;
            self.add(sending.start, rank, Event::Departs { to, message });
            self.add(sending.end, rank, Event::Left { to, token });
        }
        if moved {
            self.wake(rank, end);
        }
        if touched > 0 || moved && self.pcie.is_some() {
            let first = node * self.node.ranks;
            (first..first + self.node.ranks).for_each(|other| self.wake(other as u32, end));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
