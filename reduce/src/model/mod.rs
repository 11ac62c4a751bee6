//! What an all-reduce takes on a cluster that is not there.
//!
//! Every rank has the engine that ships, with its plans, slots and messages; the model stands in for the network
//! ([`Network`]), for the processors ([`Node`]) and for time. Payloads are never moved: kernels only count what they would
//! touch. So a group of 1,440 ranks fits into one process, and a change of an algorithm shows here first.
//!
//! What is left out: computing beside it, faults, other jobs, and that a rank sees what a neighbour writes to shared memory
//! only when it is written whole.

mod link;
mod network;

use crate::ReduceError;
use crate::bootstrap::allow_descriptors;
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
use firefly_net::{Channel, Completion};
use firefly_types::lock;
use link::{Arrivals, ModelLink, Posted};
use network::Links;
pub use network::Network;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// What a node's processors can do.
#[derive(Clone, Debug)]
pub struct Node {
    /// Ranks on it.
    pub ranks: usize,
    /// Bytes per second that all of them read and write in memory.
    pub memory: f64,
    /// Bytes per second that one thread does.
    pub thread: f64,
    /// A thread's time for each message.
    pub message: Duration,
}

impl Node {
    /// That of Fire-Flyer 2: eight GPUs, and 320 GB/s of memory in practice. What a thread does was measured on another
    /// machine, with `cargo bench --bench kernels` and with messages over a queue pair in mind.
    pub fn fire_flyer_2() -> Self {
        Self { ranks: 8, memory: 320e9, thread: 20e9, message: Duration::from_nanos(500) }
    }
}

/// What an all-reduce took.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outcome {
    /// Until the last rank had the result.
    pub time: Duration,
    /// Messages between nodes.
    pub messages: u64,
    /// Bytes that went from one zone to another.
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
    posted: Arc<Mutex<Vec<Posted>>>,
    /// By peer.
    arrivals: HashMap<u32, Arc<Mutex<Arrivals>>>,
    /// Its thread works until then.
    busy: u64,
    /// It looks again then, if not before.
    wakes: Option<u64>,
    done: Option<u64>,
}

enum Event {
    Wake,
    Arrives { from: u32, message: firefly_net::Incoming },
    Left { to: u32, token: u64 },
}

/// An event at a rank; the number keeps the order of those at one moment.
struct Due {
    at: u64,
    number: u64,
    rank: u32,
    event: Event,
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}
impl Eq for Due {}
impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// Bytes that a rank's thread has read and written so far.
fn touched(engine: &Engine) -> u64 {
    let Some(arena) = &engine.arena else { return engine.reduced_bytes() * 3 / 2 };
    let (in_node, ranks) = (arena.counted.get(), arena.size() as u64);
    let between = engine.reduced_bytes() - in_node.reduced;
    // Of what was read from others, what was not reduced was copied.
    let copied = in_node.staged + in_node.read.saturating_sub(in_node.reduced / ranks * (ranks - 1));
    2 * copied + in_node.reduced + in_node.reduced / ranks + between * 3 / 2
}

struct World<'a> {
    node: &'a Node,
    links: Links,
    ranks: Vec<Rank>,
    /// By node: until when its memory is busy.
    memory: Vec<u64>,
    due: BinaryHeap<Reverse<Due>>,
    number: u64,
    messages: u64,
}

/// An all-reduce of `bytes` of f32 over `nodes` nodes.
///
/// # Errors
/// The system gives no shared memory, or the engine reports an error: a bug.
pub fn all_reduce(
    network: &Network,
    node: &Node,
    nodes: usize,
    bytes: usize,
    options: &Options,
) -> Result<Outcome, ReduceError> {
    let began = Instant::now();
    let size = nodes * node.ranks;
    allow_descriptors(size as u32);
    let links = Links::new(network, nodes);
    let keys: Vec<usize> = (0..size).map(|rank| rank / node.ranks).collect();
    let zones: Vec<usize> = keys.iter().map(|&node| links.zone(node)).collect();
    let placement = Placement::new(&keys).in_zones(&zones);
    let count = bytes / DType::F32.size();
    // All ranks have the same memory, which nobody touches.
    let mut memory = Lines::new(bytes);
    let buffer = [RawBuf { ptr: memory.as_mut_ptr(), count }];
    let operation = Operation::AllReduce(ReduceOp::Sum);
    let request = Request { operation, dtype: DType::F32, input: &buffer, output: &buffer };
    let mut ranks = Vec::with_capacity(size);
    for number in 0..nodes {
        let local: Vec<u32> = (number * node.ranks..(number + 1) * node.ranks).map(|r| r as u32).collect();
        let segments = local.iter().map(|&rank| Ok(Arc::new(Segment::create(rank, 0, local.len())?.0)));
        let segments = segments.collect::<Result<Vec<_>, ReduceError>>()?;
        for (place, &rank) in local.iter().enumerate() {
            let posted = Arc::<Mutex<Vec<Posted>>>::default();
            let mut arrivals: HashMap<u32, Arc<Mutex<Arrivals>>> = HashMap::new();
            // Speakers of one piece have the same place on their nodes.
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
            let arena = (local.len() > 1)
                .then(|| Arena::new(place, local.clone(), segments.clone(), Vec::new(), false));
            let segment = Some(segments[place].clone());
            let mut engine = Engine::new(names, wire, arena, segment, Vec::new(), Vec::new(), None, began);
            engine.tier = Tier::Counting;
            let plan = request.plan(&Shape::new(rank, placement.clone(), options.clone()))?;
            let op = Arc::new(OpState::new(1, None));
            let timeout = Duration::from_secs(3600);
            engine.accept(Submission { plan, op, submitted: began, timeout, begun: false });
            ranks.push(Rank { engine, node: number, posted, arrivals, busy: 0, wakes: None, done: None });
        }
    }
    let mut world =
        World { node, links, ranks, memory: vec![0; nodes], due: BinaryHeap::new(), number: 0, messages: 0 };
    (0..size as u32).for_each(|rank| world.wake(rank, 0));
    world.run(began)?;
    let ends = world.ranks.iter().map(|rank| rank.done);
    let Some(end) = ends.collect::<Option<Vec<u64>>>().and_then(|ends| ends.into_iter().max()) else {
        let waits = |r: &Rank| r.done.is_none();
        let stuck = world.ranks.iter().position(waits).unwrap_or(0);
        return Err(ReduceError::protocol(format!("deadlock in the model: rank {stuck} never completes")));
    };
    Ok(Outcome { time: Duration::from_nanos(end), messages: world.messages, crossed: world.links.crossed })
}

impl World<'_> {
    fn add(&mut self, at: u64, rank: u32, event: Event) {
        self.number += 1;
        self.due.push(Reverse(Due { at, number: self.number, rank, event }));
    }

    /// Has a rank look at `at`, or when it is through with its work.
    fn wake(&mut self, rank: u32, at: u64) {
        let it = &mut self.ranks[rank as usize];
        let at = at.max(it.busy);
        if it.done.is_none() && it.wakes.is_none_or(|before| at < before) {
            it.wakes = Some(at);
            self.add(at, rank, Event::Wake);
        }
    }

    fn run(&mut self, began: Instant) -> Result<(), ReduceError> {
        while let Some(Reverse(Due { at, rank, event, .. })) = self.due.pop() {
            let it = &mut self.ranks[rank as usize];
            match event {
                Event::Wake if it.wakes == Some(at) => {
                    it.wakes = None;
                    self.step(rank, at, began + Duration::from_nanos(at))?;
                }
                // It has looked before.
                Event::Wake => {}
                Event::Arrives { from, message } => {
                    lock(&it.arrivals[&from]).messages.push_back(message);
                    it.engine.rouse(&[from]);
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

    /// Lets a rank do what it can do now, and takes the time that it needs for it.
    fn step(&mut self, rank: u32, at: u64, now: Instant) -> Result<(), ReduceError> {
        let it = &mut self.ranks[rank as usize];
        let before = touched(&it.engine);
        let moved = it.engine.progress(now);
        let touched = touched(&it.engine) - before;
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
        for Posted { to, token, message } in posted.drain(..) {
            let to_node = self.ranks[to as usize].node;
            let trip = self.links.carry(node, to_node, firefly_net::HEADER_BYTES + message.len, end);
            self.messages += 1;
            self.add(trip.left, rank, Event::Left { to, token });
            self.add(trip.there, to, Event::Arrives { from: rank, message });
        }
        if moved {
            self.wake(rank, end);
        }
        if touched > 0 {
            let first = node * self.node.ranks;
            (first..first + self.node.ranks).for_each(|other| self.wake(other as u32, end));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
